//! Caches.

mod bodies;
#[cfg(feature = "cache")]
mod conversions;

use purlin_endpoint::{
    Access, Audit, GrantRule, Role, Service, Traffic,
    content::{Binary, Data, Json},
    endpoints,
};

pub use self::bodies::*;

endpoints! {
    /// Lists this node's caches, including those in which it only stores entries for other nodes.
    List = GET "/v1/caches" {
        id: "caches_list" in "caches",
        access: Access::Read,
        grant: GrantRule::Whole(Service::Caches),
        traffic: Traffic::Application,
        audit: Audit::Never,
        query: {
            /// `true`: also query every member, with a timeout of 2 s
            everywhere: bool,
        },
        response: 200 Json<CachesReport>,
        errors: [],
    }

    /// Returns the statistics of a cache on this node.
    GetStats = GET "/v1/caches/{cache}" {
        id: "stats" in "caches",
        access: Access::Read,
        grant: GrantRule::Path(Service::Caches, "cache"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The name
            cache: Segment,
        },
        response: 200 Json<CacheReport>,
        errors: [&[(404, "The cache is not open on this node")]],
    }

    /// Returns the raw value of a key. `Purlin-Expires-In-Ms` gives its remaining time to live.
    ///
    /// If the cache is not open on this node, the key is looked up on the other nodes.
    Get = GET "/v1/caches/{cache}/{key}" {
        id: "caches_get" in "caches",
        access: Access::Read,
        grant: GrantRule::Path(Service::Caches, "cache"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The name
            cache: Segment,
            /// Slashes may be literal or %2F
            key: Rest,
        },
        response: 200 Data<Binary> = "The value",
        errors: [&[(404, "Not found"), (503, "No replica responded")]],
    }

    /// Stores the body as the value of a key. If needed, opens the cache with the default bounds.
    Put = PUT "/v1/caches/{cache}/{key}" {
        id: "caches_put" in "caches",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::Caches, "cache"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// 1 to 64 letters, digits, '.', '_' or '-'
            cache: Segment,
            /// 1 to 1,024 bytes; slashes may be literal or %2F
            key: Rest,
        },
        query: {
            /// Time to live in milliseconds, from 1 ms to a year; default: the cache's setting
            ttl_ms: u64,
            /// `true`: only if there is no value
            if_absent: bool,
            /// `true`: only if there is a value
            if_present: bool,
            /// The kind of cache to open, if it is not open yet: `partitioned` (default), `replicated`, `near` or `local`
            kind: String,
        },
        body: Data<Binary> = "At most 1 MiB",
        response: 200 Json<CacheWritten>,
        errors: [&[
            (403, "A request without a token has a foreign Host or Origin"),
            (408, "The body did not arrive"),
            (413, "The body is too large"),
            (415, "The content encoding is not supported"),
            (503, "The write did not reach all replicas; with outcome `unknown` it may have reached some"),
            (507, "The cache limit is reached"),
        ]],
    }

    /// Increments a value, removes and returns it, or resets its time to live, on the node that stores
    /// it. A request applies once, but a retry after an unknown outcome may apply it again.
    Change = POST "/v1/caches/{cache}/{key}" {
        id: "change" in "caches",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::Caches, "cache"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// 1 to 64 letters, digits, '.', '_' or '-'; opened with the default limits if necessary
            cache: Segment,
            /// 1 to 1,024 bytes; slashes may be literal or %2F
            key: Rest,
        },
        required: {
            /// `increment`: adds `by` to a decimal value, where a missing key counts as 0; `take`: removes and returns the value; `touch`: restarts the time to live
            op: String,
        },
        query: {
            /// For `increment`; default 1
            by: i64,
            /// Time to live in milliseconds for `touch` or a newly created number, from 1 ms to a year; default: the cache's setting
            ttl_ms: u64,
        },
        response: 200 Json<CacheAnswer>,
        errors: [&[
            (403, "A request without a token has a foreign Host or Origin"),
            (409, "The value is not a number, or the sum exceeds 64 bits"),
            (503, "The write did not reach all replicas; with outcome `unknown` it may have reached some"),
            (507, "The cache limit is reached"),
        ]],
    }

    /// Removes a key. Succeeds even if the key is absent.
    Remove = DELETE "/v1/caches/{cache}/{key}" {
        id: "caches_remove" in "caches",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::Caches, "cache"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The name
            cache: Segment,
            /// Slashes may be literal or %2F
            key: Rest,
        },
        response: 200 Json<CacheWritten>,
        errors: [&[
            (403, "A request without a token has a foreign Host or Origin"),
            (503, "The write did not reach all replicas; with outcome `unknown` it may have reached some"),
        ]],
    }

    /// Clears a cache on all reachable nodes.
    Clear = DELETE "/v1/caches/{cache}" {
        id: "clear" in "caches",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::Caches, "cache"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The name
            cache: Segment,
        },
        response: 200 Json<CacheWritten>,
        errors: [&[
            (403, "A request without a token has a foreign Host or Origin"),
            (503, "A node did not confirm; with outcome `unknown` others may have been cleared"),
        ]],
    }
}
