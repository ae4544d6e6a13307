//! Supervised programs.

mod bodies;
#[cfg(feature = "programs")]
mod conversions;

use purlin_endpoint::{
    Access, Audit, GrantRule, Role, Service, Traffic,
    content::{Events, Json},
    endpoints,
};

pub use self::bodies::*;
use crate::errors;

endpoints! {
    /// Lists the cluster's supervised programs, in this node's view.
    List = GET "/v1/supervised" {
        id: "programs_list" in "programs",
        access: Access::Read,
        grant: GrantRule::Query(Service::Programs, "prefix"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        query: {
            /// Only names with this prefix; default: all
            prefix: String,
            /// Cursor: the `next` value of the previous page
            after: String,
            /// 1 to 10,000, default 1,000
            limit: u32,
        },
        response: 200 Json<SupervisedReport>,
        errors: [errors::READ],
    }

    /// Returns a program's placement and status.
    Get = GET "/v1/supervised/{name}" {
        id: "programs_get" in "programs",
        access: Access::Read,
        grant: GrantRule::Path(Service::Programs, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The name
            name: Segment,
        },
        response: 200 Json<ProgramReport>,
        errors: [errors::READ],
    }

    /// Starts a supervised program on a node of the cluster, and waits until it runs.
    ///
    /// If its node goes down, the program is restarted on another node. Repeating an identical request
    /// changes nothing, except that it restarts a quarantined program. The program runs as the node's
    /// user unless `user` is set. Needs the token.
    Run = PUT "/v1/supervised/{name}" {
        id: "programs_put" in "programs",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Path(Service::Programs, "name"),
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// 1 to 128 of a-z, A-Z, 0-9, '.', '_' and '-', the first a letter or digit
            name: Segment,
        },
        body: Json<RunRequest>,
        response: 200 Json<RanReport> = "An identical program already exists",
        also: [(201, "The program is running")],
        errors: [errors::PROGRAM],
    }

    /// Stops a program permanently. Sends its stop signal, kills it after the grace period if needed,
    /// and waits for it to exit. Its output remains readable.
    Stop = DELETE "/v1/supervised/{name}" {
        id: "programs_remove" in "programs",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Path(Service::Programs, "name"),
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The name
            name: Segment,
        },
        response: 200 Json<StoppedReport>,
        errors: [errors::PROGRAM],
    }

    /// Streams a program's output from the node that runs it, or that has its latest output.
    ///
    /// Events: `source` names the node of the following lines, `line` carries a line and has an id, and
    /// `gap` marks missing lines. A client can resume with `Last-Event-ID`. If the program restarts on
    /// another node, the stream continues from that node. The stream ends after the last line of a
    /// stopped program or, with `follow=false`, after the last existing line. Needs the token, because
    /// output may contain secrets.
    ReadLogs = GET "/v1/supervised/{name}/logs" {
        id: "logs" in "programs",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Path(Service::Programs, "name"),
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The name
            name: Segment,
        },
        query: {
            /// `false`: end after the last existing line; default true
            follow: bool,
            /// Start with this many of the last lines, 0 to 1,000,000; default: all lines in memory
            tail: u32,
            /// Read the output stored on this node; default: the node with the latest output
            node: String,
        },
        headers: {
            /// The id of the last line seen
            last_event_id: "Last-Event-ID",
        },
        response: 200 Events<LogLineReport> = "Server-Sent Events",
        also: [(204, "With `follow=false`: no line follows `Last-Event-ID`")],
        errors: [errors::READ],
    }
}
