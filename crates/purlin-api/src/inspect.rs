//! The processes and the configuration of a node.

mod bodies;

use purlin_endpoint::{Access, Audit, GrantRule, Traffic, content::Json, endpoints};

pub use self::bodies::*;

endpoints! {
    /// Lists this node's processes, oldest first. With `everywhere`, also lists those of every member.
    ListProcesses = GET "/v1/processes" {
        id: "processes" in "inspect",
        access: Access::Read,
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Application,
        audit: Audit::Never,
        query: {
            /// Only processes whose name, kind or pid contains this text, ignoring case
            search: String,
            /// Maximum results per node, 1 to 10,000; default 10,000
            limit: usize,
            /// `true`: also query every member, with a timeout of 2 s
            everywhere: bool,
            /// `true`: request a state summary from the first 256 processes, with a timeout of 250 ms
            summaries: bool,
        },
        response: 200 Json<ProcessesReport>,
        errors: [],
    }

    /// Lists this node's configuration keys, each with its value and source. Secrets are stored in
    /// files, and only the file names are shown.
    GetConfig = GET "/v1/config" {
        id: "config" in "inspect",
        access: Access::Read,
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Application,
        audit: Audit::Never,
        response: 200 Json<ConfigReport>,
        errors: [],
    }
}
