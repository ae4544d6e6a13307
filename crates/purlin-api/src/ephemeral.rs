//! Replicated values that are kept in memory and can expire.

mod bodies;

use purlin_endpoint::{
    Access, Audit, GrantRule, Role, Service, Traffic,
    content::{Binary, Data, Events, Json},
    endpoints,
};

pub use self::bodies::*;
use crate::{
    errors,
    state::{RemovedReport, WrittenReport},
};

endpoints! {
    /// Returns a raw value, with the headers `Purlin-Version`, `Purlin-Origin` and
    /// `Purlin-Expires-In-Ms`.
    Get = GET "/v1/ephemeral/{key}" {
        id: "ephemeral_get" in "ephemeral",
        access: Access::Read,
        grant: GrantRule::Path(Service::Ephemeral, "key"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// Slashes may be literal or %2F
            key: Rest,
        },
        response: 200 Data<Binary> = "The value",
        errors: [errors::READ],
    }

    /// Stores the body as the value of a key. Conditions are checked only against this node's replica.
    /// Writes on both sides of a partition may succeed, and the later one wins.
    Put = PUT "/v1/ephemeral/{key}" {
        id: "ephemeral_put" in "ephemeral",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::Ephemeral, "key"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// 1 to 1,024 bytes; slashes may be literal or %2F
            key: Rest,
        },
        query: {
            /// Time to live in milliseconds, from 1 ms to a year; default: no expiry
            ttl_ms: u64,
            /// Only if the key currently has this version
            if_version: String,
            /// `true`: only if there is no value
            if_absent: bool,
        },
        body: Data<Binary> = "At most 1 MiB",
        response: 200 Json<WrittenReport>,
        errors: [errors::WRITE],
    }

    /// Removes a value. Writes that this node has not yet received survive.
    Remove = DELETE "/v1/ephemeral/{key}" {
        id: "ephemeral_remove" in "ephemeral",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::Ephemeral, "key"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The key
            key: Rest,
        },
        query: {
            /// Only if the key currently has this version
            if_version: String,
        },
        response: 200 Json<RemovedReport>,
        errors: [errors::WRITE],
    }

    /// Lists a page of the values whose keys start with a prefix, in key order.
    List = GET "/v1/ephemeral" {
        id: "ephemeral_list" in "ephemeral",
        access: Access::Read,
        grant: GrantRule::Query(Service::Ephemeral, "prefix"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        query: {
            /// Only keys with this prefix
            prefix: String,
            /// Cursor: the `next` value of the previous page
            after: String,
            /// 1 to 10,000, default 1,000; a page also ends at 4 MiB
            limit: u32,
        },
        response: 200 Json<EphemeralReport>,
        errors: [errors::READ],
    }

    /// Streams changes to ephemeral values.
    ///
    /// Events: `ready` once, then `change`. A `lag` event means that the client was too slow and missed
    /// changes: list the prefix again. Changes before `ready` are not sent, so list the prefix to get
    /// the initial state.
    Watch = GET "/v1/ephemeral-watch" {
        id: "ephemeral_watch" in "ephemeral",
        access: Access::Read,
        grant: GrantRule::Query(Service::Ephemeral, "prefix"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        query: {
            /// Only keys with this prefix
            prefix: String,
        },
        response: 200 Events<EphemeralChange> = "Server-Sent Events",
        errors: [errors::READ],
    }
}
