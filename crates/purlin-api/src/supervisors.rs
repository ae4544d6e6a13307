//! Distributed supervisors and their children.

mod bodies;
#[cfg(feature = "supervisor")]
pub(crate) mod conversions;

use purlin_endpoint::{
    Access, Audit, GrantRule, Role, Service, Traffic,
    content::{Events, Json},
    endpoints,
};

pub use self::bodies::*;
use crate::{errors, programs::StoppedReport};

/// The supervisor that runs the programs. Its children also need the grant `programs`.
pub const PROGRAMS: &str = "exec";

const OWN_GRANT: GrantRule = GrantRule::Path(Service::Supervisors, "name");
const SUPERVISOR_GRANT: GrantRule = GrantRule::By("name", |name| match name {
    PROGRAMS => GrantRule::All(&[GrantRule::Whole(Service::Programs), OWN_GRANT]),
    _ => OWN_GRANT,
});
const CHILDREN_GRANT: GrantRule = GrantRule::By("name", |name| match name {
    PROGRAMS => GrantRule::All(&[GrantRule::Query(Service::Programs, "prefix"), OWN_GRANT]),
    _ => OWN_GRANT,
});
const CHILD_GRANT: GrantRule = GrantRule::By("name", |name| match name {
    PROGRAMS => GrantRule::All(&[GrantRule::Path(Service::Programs, "id"), OWN_GRANT]),
    _ => OWN_GRANT,
});

fn role_to_change(supervisor: &str) -> Role {
    if supervisor == PROGRAMS { Role::Administer } else { Role::Operate }
}

/// Only an administrator removes a child of one of Purlin's own supervisors, such as a singleton.
fn role_to_stop(supervisor: &str) -> Role {
    if supervisor.starts_with("purlin.") { Role::Administer } else { role_to_change(supervisor) }
}

endpoints! {
    /// Lists the cluster's supervisors, in this node's view.
    List = GET "/v1/supervisors" {
        id: "supervisors_list" in "supervisors",
        access: Access::Read,
        grant: GrantRule::Whole(Service::Supervisors),
        traffic: Traffic::Application,
        audit: Audit::Never,
        response: 200 Json<SupervisorsReport>,
        errors: [errors::READ],
    }

    /// Lists a supervisor's children in id order.
    ListChildren = GET "/v1/supervisors/{name}/children" {
        id: "children" in "supervisors",
        access: Access::Read,
        grant: CHILDREN_GRANT,
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The supervisor
            name: Segment,
        },
        query: {
            /// Only ids with this prefix; default: all
            prefix: String,
            /// Cursor: the `next` value of the previous page
            after: String,
            /// 1 to 10,000, default 1,000
            limit: u32,
        },
        response: 200 Json<ChildrenReport>,
        errors: [errors::READ],
    }

    /// Restarts a quarantined or interrupted child and clears its failure history.
    ReleaseChild = POST "/v1/supervisors/{name}/children/{id}/release" {
        id: "supervisors_release" in "supervisors",
        access: Access::TokenBy("name", role_to_change),
        grant: CHILD_GRANT,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The supervisor
            name: Segment,
            /// The child's id, with slashes as %2F
            id: Segment,
        },
        response: 200 Json<ChildReport> = "The child is starting",
        errors: [errors::CHILD],
    }

    /// Stops a child permanently. It is not restarted on any node.
    StopChild = DELETE "/v1/supervisors/{name}/children/{id}" {
        id: "stop" in "supervisors",
        access: Access::TokenBy("name", role_to_stop),
        grant: CHILD_GRANT,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The supervisor
            name: Segment,
            /// The child's id, with slashes as %2F
            id: Segment,
        },
        response: 200 Json<StoppedReport>,
        errors: [errors::READ],
    }

    /// Moves a child to another node and waits for the move to finish. Its state is handed off if its
    /// kind supports that.
    MoveChild = POST "/v1/supervisors/{name}/children/{id}/move" {
        id: "move_child" in "supervisors",
        access: Access::TokenBy("name", role_to_change),
        grant: CHILD_GRANT,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The supervisor
            name: Segment,
            /// The child's id, with slashes as %2F
            id: Segment,
        },
        required: {
            /// The destination node
            to: String,
        },
        response: 200 Json<MoveReport> = "The child has moved",
        errors: [errors::CHILD],
    }

    /// Lists the moves that would balance the load and satisfy all placement constraints. Moves
    /// nothing.
    GetPlan = GET "/v1/supervisors/{name}/plan" {
        id: "plan" in "supervisors",
        access: Access::Read,
        grant: SUPERVISOR_GRANT,
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The supervisor
            name: Segment,
        },
        query: {
            /// 1 to 100,000 moves, default 1,000
            limit: u32,
        },
        response: 200 Json<PlanReport>,
        errors: [errors::READ],
    }

    /// Starts rebalancing now, at the configured rate.
    Rebalance = POST "/v1/supervisors/{name}/rebalance" {
        id: "rebalance" in "supervisors",
        access: Access::TokenBy("name", role_to_change),
        grant: SUPERVISOR_GRANT,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The supervisor
            name: Segment,
        },
        response: 202 Json<RebalanceReport> = "Rebalancing has started",
        errors: [errors::READ],
    }

    /// Pauses rebalancing on all nodes. Failover and drains continue.
    Pause = POST "/v1/supervisors/{name}/pause" {
        id: "pause" in "supervisors",
        access: Access::TokenBy("name", role_to_change),
        grant: SUPERVISOR_GRANT,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The supervisor
            name: Segment,
        },
        response: 200 Json<SupervisorReport>,
        errors: [errors::READ],
    }

    /// Resumes rebalancing after a pause.
    Resume = POST "/v1/supervisors/{name}/resume" {
        id: "supervisors_resume" in "supervisors",
        access: Access::TokenBy("name", role_to_change),
        grant: SUPERVISOR_GRANT,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// The supervisor
            name: Segment,
        },
        response: 200 Json<SupervisorReport>,
        errors: [errors::READ],
    }

    /// Streams the events of a supervisor's children, as this node observes them.
    ///
    /// Events: `ready` once, then `child` with an id. A client that reconnects with `Last-Event-ID`
    /// receives exactly the events after that id. If the node no longer retains them all, it first
    /// sends a `gap` event.
    Watch = GET "/v1/supervisors/{name}/events" {
        id: "supervisors_events" in "supervisors",
        access: Access::Read,
        grant: SUPERVISOR_GRANT,
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// The supervisor
            name: Segment,
        },
        query: {
            /// Without `Last-Event-ID`: start with this many recent events; 0 to 10,000, default 0
            recent: u64,
        },
        headers: {
            /// The id of the last event seen
            last_event_id: "Last-Event-ID",
        },
        response: 200 Events<ChildEvent> = "Server-Sent Events",
        errors: [errors::READ],
    }
}
