//! Locks and elections.

mod bodies;

use purlin_endpoint::{
    Access, Audit, GrantRule, Role, Service, Traffic,
    content::{Binary, Data, Events, Json},
    endpoints,
};

pub use self::bodies::*;
use crate::errors;

endpoints! {
    /// Acquires a lock, waiting in its queue for up to `wait_ms`.
    ///
    /// The client must renew the lease well before `expires_in_ms` has elapsed, and stop the protected
    /// work if it cannot. While the request waits, the node renews the lease. If the client
    /// disconnects, the request is removed from the queue.
    Acquire = POST "/v1/locks/{name}" {
        id: "acquire" in "locks",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::Locks, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// 1 to 256 bytes
            name: Segment,
        },
        query: {
            /// `exclusive` (default) or `shared`
            mode: String,
            /// Lease duration in milliseconds, from 100 ms to 30 days; default 10,000
            ttl_ms: u64,
            /// How long to wait: 0 (default) to 600,000
            wait_ms: u64,
            /// A display name for the client, at most 256 bytes
            owner: String,
            /// The sharded store; default: the group `main`
            store: String,
        },
        response: 200 Json<GrantReport>,
        errors: [errors::COORDINATION_WRITE],
    }

    /// Renews a lock's lease for its full time to live, counted from now.
    Renew = POST "/v1/locks/{name}/renew" {
        id: "locks_renew" in "locks",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::Locks, "name"),
        // A shed renewal would cost the client its lease.
        traffic: Traffic::Critical,
        audit: Audit::Never,
        path: {
            /// The lock
            name: Segment,
        },
        required: {
            /// The lease of the grant
            lease: String,
        },
        query: {
            /// The sharded store; default: the group `main`
            store: String,
        },
        response: 200 Json<GrantReport>,
        errors: [errors::COORDINATION_WRITE, &[
            (410, "The lease has ended: stop the protected work"),
        ]],
    }

    /// Releases a lock.
    Release = DELETE "/v1/locks/{name}" {
        id: "locks_release" in "locks",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::Locks, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The lock
            name: Segment,
        },
        required: {
            /// The lease of the grant
            lease: String,
        },
        query: {
            /// The sharded store; default: the group `main`
            store: String,
        },
        response: 200 Json<ReleasedReport>,
        errors: [errors::COORDINATION_WRITE],
    }

    /// Returns the holders and waiters of a lock.
    Get = GET "/v1/locks/{name}" {
        id: "locks_get" in "locks",
        access: Access::Read,
        grant: GrantRule::Path(Service::Locks, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The lock
            name: Segment,
        },
        query: {
            /// The sharded store; default: the group `main`
            store: String,
        },
        response: 200 Json<LockReport>,
        errors: [errors::COORDINATION_READ],
    }

    /// Lists a page of the locks that have holders or waiters, in name order.
    List = GET "/v1/locks" {
        id: "locks_list" in "locks",
        access: Access::Read,
        grant: GrantRule::Whole(Service::Locks),
        traffic: Traffic::Application,
        audit: Audit::Never,
        query: {
            /// Cursor: the `next` value of the previous page
            after: String,
            /// 1 to 1,000, default 1,000
            limit: u32,
        },
        response: 200 Json<LocksReport>,
        errors: [errors::COORDINATION_READ],
    }

    /// Lists a page of the elections that have a leader or candidates, in name order.
    ListElections = GET "/v1/elections" {
        id: "elections" in "elections",
        access: Access::Read,
        grant: GrantRule::Whole(Service::Elections),
        traffic: Traffic::Application,
        audit: Audit::Never,
        query: {
            /// Cursor: the `next` value of the previous page
            after: String,
            /// 1 to 1,000, default 1,000
            limit: u32,
        },
        response: 200 Json<ElectionsReport>,
        errors: [errors::COORDINATION_READ],
    }

    /// Campaigns in an election, and responds once the candidate is elected. The body is the value that
    /// observers see while it is the leader.
    ///
    /// As for a lock, the client renews the lease.
    Campaign = POST "/v1/elections/{name}" {
        id: "campaign" in "elections",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::Elections, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// 1 to 256 bytes
            name: Segment,
        },
        query: {
            /// Lease duration in milliseconds, from 100 ms to 30 days; default 10,000
            ttl_ms: u64,
            /// How long to wait: 0 (default) to 600,000
            wait_ms: u64,
            /// A display name for the candidate, at most 256 bytes
            owner: String,
        },
        body: Data<Binary> = "At most 4 KiB",
        response: 200 Json<GrantReport>,
        errors: [errors::COORDINATION_WRITE],
    }

    /// Renews the leader's lease.
    RenewLeadership = POST "/v1/elections/{name}/renew" {
        id: "renew_office" in "elections",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::Elections, "name"),
        // A shed renewal would cost the client its lease.
        traffic: Traffic::Critical,
        audit: Audit::Never,
        path: {
            /// The election
            name: Segment,
        },
        required: {
            /// The lease of the grant
            lease: String,
        },
        response: 200 Json<GrantReport>,
        errors: [errors::COORDINATION_WRITE, &[
            (410, "The lease has ended: stop the protected work"),
        ]],
    }

    /// Resigns the leadership of an election.
    Resign = DELETE "/v1/elections/{name}" {
        id: "resign" in "elections",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::Elections, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The election
            name: Segment,
        },
        required: {
            /// The lease of the grant
            lease: String,
        },
        response: 200 Json<ReleasedReport>,
        errors: [errors::COORDINATION_WRITE],
    }

    /// Streams the leader of an election. If it changes several times in quick succession, only the
    /// last change may be sent.
    ///
    /// Events: `change`, starting with the current leader. The id is the fencing token.
    Observe = GET "/v1/elections/{name}" {
        id: "observe" in "elections",
        access: Access::Read,
        grant: GrantRule::Path(Service::Elections, "name"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The election
            name: Segment,
        },
        response: 200 Events<LeaderReport> = "Server-Sent Events",
        errors: [errors::COORDINATION_READ],
    }
}
