//! The strongly consistent key-value store, and leases.

mod bodies;

use purlin_endpoint::{
    Access, Audit, GrantRule, Role, Service, Traffic,
    content::{Binary, Data, Events, Json},
    endpoints,
};

pub use self::bodies::*;
use crate::{errors, locks::ReleasedReport};

/// A lease has a guessable number and no owner. Its end removes keys and releases claims.
const LEASE_GRANTS: GrantRule = GrantRule::All(&[
    GrantRule::Whole(Service::Kv),
    GrantRule::Whole(Service::Locks),
    GrantRule::Whole(Service::Elections),
]);

endpoints! {
    /// Returns the raw value of a key, with the headers `Purlin-Version` and `Purlin-Revision`.
    ///
    /// `read=linearizable` (default) sees every write acknowledged before the read began. `lease` gives
    /// the same guarantee if clocks run at nearly the same rate, and is cheaper on the leader. `stale`
    /// reads this node's copy, and is the only mode available on the minority side of a partition.
    Get = GET "/v1/kv/{key}" {
        id: "kv_get" in "kv",
        access: Access::Read,
        grant: GrantRule::Path(Service::Kv, "key"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// Slashes may be literal or %2F
            key: Rest,
        },
        query: {
            /// `linearizable` (default), `lease` or `stale`
            read: String,
            /// The sharded store; default: the group `main`
            store: String,
        },
        response: 200 Data<Binary> = "The value",
        errors: [errors::COORDINATION_READ],
    }

    /// Stores the body as the value of a key.
    Put = PUT "/v1/kv/{key}" {
        id: "kv_put" in "kv",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::Kv, "key"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// 1 to 512 bytes; slashes may be literal or %2F
            key: Rest,
        },
        query: {
            /// Only if the key currently has this version; 0: only if it is absent
            if_version: u64,
            /// Time to live in milliseconds, from 100 ms to 30 days
            ttl_ms: u64,
            /// Remove the key when this lease ends. Leases come from `/v1/kv-leases`, locks and elections. Excludes `ttl_ms`
            lease: String,
            /// The sharded store; default: the group `main`
            store: String,
        },
        body: Data<Binary> = "At most 1 MiB",
        response: 200 Json<KvWritten>,
        errors: [errors::COORDINATION_WRITE],
    }

    /// Removes a key.
    Remove = DELETE "/v1/kv/{key}" {
        id: "kv_remove" in "kv",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::Kv, "key"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// Slashes may be literal or %2F
            key: Rest,
        },
        query: {
            /// Only if the key currently has this version
            if_version: u64,
            /// The sharded store; default: the group `main`
            store: String,
        },
        response: 200 Json<KvDeleted>,
        errors: [errors::COORDINATION_WRITE],
    }

    /// Lists a page of the keys that start with a prefix, in order. Each page is a consistent snapshot.
    List = GET "/v1/kv" {
        id: "kv_list" in "kv",
        access: Access::Read,
        grant: GrantRule::Query(Service::Kv, "prefix"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        query: {
            /// Only keys with this prefix
            prefix: String,
            /// Cursor: the `next` value of the previous page
            after: String,
            /// 1 to 1,000 (default); a page also ends at about 1 MiB
            limit: u32,
            /// `linearizable` (default; `lease` is the same here) or `stale`
            read: String,
        },
        response: 200 Json<KvPage>,
        errors: [errors::COORDINATION_READ],
    }

    /// Runs a transaction atomically: the `then` operations if all `if` conditions hold, otherwise the
    /// `else` operations.
    Transact = POST "/v1/kv-txn" {
        id: "txn" in "kv",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Body(Service::Kv),
        traffic: Traffic::Application,
        audit: Audit::Never,
        query: {
            /// The sharded store; default: the group `main`
            store: String,
        },
        body: Json<TxnRequest> = "At most 2 MiB",
        response: 200 Json<TxnReport>,
        errors: [errors::COORDINATION_WRITE],
    }

    /// Grants a lease. Keys written with the lease are removed when it ends.
    ///
    /// The client must renew the lease well before `expires_in_ms` has elapsed.
    GrantLease = POST "/v1/kv-leases" {
        id: "grant" in "kv",
        access: Access::Write(Role::Operate),
        grant: LEASE_GRANTS,
        traffic: Traffic::Application,
        audit: Audit::Never,
        query: {
            /// Lease duration in milliseconds, from 100 ms to 30 days; default 10,000
            ttl_ms: u64,
            /// A display name for the client, at most 256 bytes
            owner: String,
            /// The sharded store; default: the group `main`
            store: String,
            /// Needed with `store`: the tag of the keys that will use the lease
            tag: String,
        },
        response: 200 Json<LeaseReport>,
        errors: [errors::COORDINATION_WRITE],
    }

    /// Renews a lease for its full time to live, counted from now.
    RenewLease = POST "/v1/kv-leases/{lease}/renew" {
        id: "kv_renew" in "kv",
        access: Access::Write(Role::Operate),
        grant: LEASE_GRANTS,
        // A shed renewal would cost the client its lease.
        traffic: Traffic::Critical,
        audit: Audit::Never,
        path: {
            /// The lease
            lease: Segment,
        },
        query: {
            /// The sharded store; default: the group `main`
            store: String,
        },
        response: 200 Json<LeaseReport>,
        errors: [errors::COORDINATION_WRITE, &[
            (410, "The lease has ended, and its keys were removed"),
        ]],
    }

    /// Revokes a lease and removes its keys.
    RevokeLease = DELETE "/v1/kv-leases/{lease}" {
        id: "revoke" in "kv",
        access: Access::Write(Role::Operate),
        grant: LEASE_GRANTS,
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The lease
            lease: Segment,
        },
        query: {
            /// The sharded store; default: the group `main`
            store: String,
        },
        response: 200 Json<ReleasedReport>,
        errors: [errors::COORDINATION_WRITE],
    }

    /// Streams every change to the keys that start with a prefix, in order.
    ///
    /// Events: `ready` once, then `change`. A `gap` event means that changes were compacted before they
    /// could be sent: read the keys again. Ids are revisions, which are the same on every node, so a
    /// client can resume on any node with `Last-Event-ID`. A partly received revision is sent again in
    /// full.
    Watch = GET "/v1/kv-watch" {
        id: "kv_watch" in "kv",
        access: Access::Read,
        grant: GrantRule::Query(Service::Kv, "prefix"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        query: {
            /// Only keys with this prefix
            prefix: String,
            /// Start after this revision; default: the current revision
            from: u64,
        },
        headers: {
            /// The id of the last event seen
            last_event_id: "Last-Event-ID",
        },
        response: 200 Events<KvChange> = "Server-Sent Events",
        errors: [errors::COORDINATION_READ, &[(410, "The requested revision was compacted")]],
    }
}
