//! Feature flags.

mod bodies;

use purlin_endpoint::{Access, Audit, GrantRule, Role, Service, Traffic, content::Json, endpoints};

pub use self::bodies::*;
use crate::{
    errors,
    state::{RemovedReport, WrittenReport},
};

endpoints! {
    /// Lists flags in name order, each with its definition and last change.
    List = GET "/v1/flags" {
        id: "flags_list" in "flags",
        access: Access::Read,
        grant: GrantRule::Query(Service::Flags, "prefix"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        query: {
            /// Only names with this prefix
            prefix: String,
            /// Cursor: the `next` value of the previous page
            after: String,
            /// 1 to 10,000, default 1,000
            limit: u32,
        },
        response: 200 Json<FlagsReport>,
        errors: [errors::READ],
    }

    /// Returns a flag's definition and its audit trail, newest change first. The audit trail needs the
    /// token. Without the token, the response has `audit_note` instead of `audit`.
    Get = GET "/v1/flags/{name}" {
        id: "flags_get" in "flags",
        access: Access::Read,
        grant: GrantRule::Path(Service::Flags, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// Letters, digits, `-`, `_`, `.` and `/`
            name: Rest,
        },
        response: 200 Json<FlagReport>,
        errors: [errors::READ],
    }

    /// Creates or replaces a flag's definition. The change is on this node's disk before the response,
    /// and reaches every connected node one round trip later.
    Put = PUT "/v1/flags/{name}" {
        id: "flags_put" in "flags",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::Flags, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// 1 to 256 letters, digits, `-`, `_`, `.` and `/`
            name: Rest,
        },
        query: {
            /// Only if the flag has this version on this node
            if_version: String,
        },
        headers: {
            /// The author of the change, unless the body has `who`
            who: "Purlin-Who",
            /// The reason for the change, unless the body has `why`
            why: "Purlin-Why",
        },
        body: Json<FlagDefinition>,
        response: 200 Json<WrittenReport>,
        errors: [errors::WRITE],
    }

    /// Removes a flag, which then evaluates to off. Its audit trail is kept.
    Remove = DELETE "/v1/flags/{name}" {
        id: "flags_remove" in "flags",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::Flags, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The flag
            name: Rest,
        },
        headers: {
            /// The author of the change
            who: "Purlin-Who",
            /// The reason for the change
            why: "Purlin-Why",
        },
        response: 200 Json<RemovedReport>,
        errors: [errors::WRITE],
    }

    /// Turns the kill switch on or off. While it is on, the flag is off for all actors.
    Kill = POST "/v1/flags/{name}/kill" {
        id: "kill" in "flags",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::Flags, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The flag
            name: Rest,
        },
        body: Json<KillRequest>,
        response: 200 Json<FlagReport>,
        errors: [errors::WRITE],
    }

    /// Evaluates a flag for an actor and explains the result. Contacts no other node. An unknown flag
    /// is off.
    Evaluate = POST "/v1/flags/{name}/evaluate" {
        id: "evaluate" in "flags",
        // An evaluation changes nothing.
        access: Access::Write(Role::Read),
        grant: GrantRule::Path(Service::Flags, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The flag
            name: Rest,
        },
        body: Json<AskerRequest>,
        response: 200 Json<EvaluationReport>,
        errors: [errors::READ],
    }
}
