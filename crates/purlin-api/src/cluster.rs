//! The node and its cluster: members, alarms, activity, drains and removals.

mod bodies;

use purlin_endpoint::{
    Access, Audit, GrantRule, Role, Service, Traffic,
    content::{Events, Json, Optional},
    endpoints,
};

pub use self::bodies::*;
use crate::errors;

endpoints! {
    /// Returns this node's identity, state and resource usage.
    GetNode = GET "/v1/node" {
        id: "node" in "cluster",
        access: Access::Read,
        grant: GrantRule::Whole(Service::Members),
        traffic: Traffic::Critical,
        audit: Audit::Never,
        ignores_query: true,
        response: 200 Json<NodeReport>,
        errors: [],
    }

    /// Lists the members in this node's view, with state, round-trip time and suspecting members.
    ListMembers = GET "/v1/members" {
        id: "cluster_members" in "cluster",
        access: Access::Read,
        grant: GrantRule::Whole(Service::Members),
        traffic: Traffic::Critical,
        audit: Audit::Never,
        ignores_query: true,
        response: 200 Json<MembersReport>,
        errors: [],
    }

    /// Lists the cluster's current alarms, each with its effect. Queries every member, with a timeout
    /// of one second, and gives Raft groups 1.5 s to confirm their leaders.
    ListAlarms = GET "/v1/alarms" {
        id: "alarms" in "cluster",
        access: Access::Read,
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Emergency,
        audit: Audit::Never,
        ignores_query: true,
        response: 200 Json<AlarmsReport>,
        errors: [],
    }

    /// Lists the links between members. Queries every reachable member, with a timeout of one second.
    ListLinks = GET "/v1/links" {
        id: "links" in "cluster",
        access: Access::Read,
        grant: GrantRule::Whole(Service::Members),
        traffic: Traffic::Application,
        audit: Audit::Never,
        ignores_query: true,
        response: 200 Json<LinksReport>,
        errors: [],
    }

    /// Measures the round-trip time to a member over the cluster transport.
    Ping = GET "/v1/ping/{node}" {
        id: "ping" in "cluster",
        access: Access::Read,
        grant: GrantRule::Whole(Service::Members),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// A member's name
            node: Segment,
        },
        ignores_query: true,
        response: 200 Json<PingReport>,
        errors: [&[
            (404, "No such member"),
            (422, "Not a node name"),
            (503, "The member cannot be reached"),
            (504, "The ping timed out"),
        ]],
    }

    /// Drains this node: it stops accepting work, hands off its state and leaves the cluster.
    ///
    /// Responds as soon as the drain has started. Pass the deadline in the query or in a JSON body.
    Drain = POST "/v1/drain" {
        id: "drain" in "cluster",
        access: Access::Token(Role::Operate),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Emergency,
        audit: Audit::Always,
        query: {
            /// 1 to 3,600,000; default: the node's configuration
            deadline_ms: u64,
            /// Drain even if a Raft group loses its majority, or no other node can finish some workflows
            force: bool,
            /// Only check whether the drain would be refused
            dry_run: bool,
        },
        body: Optional<Json<DrainRequest>>,
        response: 202 Json<DrainReport>,
        also: [(204, "With `dry_run`: the drain would start")],
        errors: [&[
            (408, "The body did not arrive"),
            (409, "`needs_majority`: a Raft group would lose its majority. `last_runner`: workflows would have no node, or that is unknown"),
            (413, "The body is too large"),
            (415, "The media type or encoding is not supported"),
        ]],
    }

    /// Removes a member from its Raft groups. Other nodes take over its votes where possible.
    ///
    /// The member may be alive or down. Each group needs a majority. Safe to repeat.
    Retire = POST "/v1/members/{node}/retire" {
        id: "retire" in "cluster",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// A member's name
            node: Segment,
        },
        query: {
            /// Refuse if the member is running
            if_down: bool,
        },
        response: 200 Json<RetireReport>,
        errors: [errors::GROUP],
    }

    /// Removes a member that is down or has left from every node's member list. Retire it first.
    ///
    /// Its certificate stays valid, so the node joins again if it is restarted.
    Forget = POST "/v1/members/{node}/forget" {
        id: "forget" in "cluster",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        path: {
            /// A member's name
            node: Segment,
        },
        response: 200 Json<ForgottenReport>,
        errors: [&[
            (404, "`no_member`: this node lists no such member"),
            (409, "`not_down` or `not_retired`"),
            (422, "The name is invalid"),
            (503, "This node is stopping"),
        ]],
    }

    /// Reports the resource usage and traffic of every member, now and over time. Queries every member,
    /// with a timeout of one second.
    ///
    /// Each node takes a sample every 10 seconds and keeps six hours in memory. A long window is thinned to
    /// about 120 samples per node.
    GetActivity = GET "/v1/activity" {
        id: "activity" in "cluster",
        access: Access::Read,
        grant: GrantRule::Whole(Service::Metrics),
        traffic: Traffic::Scrape,
        audit: Audit::Never,
        query: {
            /// Seconds of history, 0 to 21,600; default 0, which gives only the current sample
            window_s: u32,
        },
        response: 200 Json<ActivityReport>,
        errors: [],
    }

    /// Lists the guards of all members, with their circuit breakers, limits and counters. Queries every
    /// member, with a timeout of one second.
    ListGuards = GET "/v1/guards" {
        id: "guards" in "cluster",
        access: Access::Read,
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Never,
        ignores_query: true,
        response: 200 Json<GuardsReport>,
        errors: [],
    }

    /// Streams membership changes, verdicts and chaos faults: first the retained events, then new ones.
    ///
    /// Each event is named by its `kind` and has an id. A client that reconnects with `Last-Event-ID`
    /// receives exactly the events after that id. If the node no longer retains them all, it first
    /// sends a `gap` event.
    WatchEvents = GET "/v1/events" {
        id: "cluster_events" in "cluster",
        access: Access::Read,
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Application,
        audit: Audit::Never,
        query: {
            /// `false`: end after the retained events; default true
            follow: bool,
        },
        headers: {
            /// The id of the last event seen
            last_event_id: "Last-Event-ID",
        },
        response: 200 Events<EventReport> = "Server-Sent Events",
        also: [(204, "With `follow=false`: there is no event after `Last-Event-ID`")],
        errors: [&[(503, "Too many streams")]],
    }

    /// Streams the console's data. `node` and `topics` are sent every second. `alarms`, `links` and
    /// `state` are sent when they change, at most once a second. `members` and `flags` are sent when
    /// they change. Each event of `/v1/events` is sent as `event`, with its id.
    ///
    /// The node samples only while a client is connected to this stream.
    WatchLive = GET "/v1/live" {
        id: "console_live" in "console",
        access: Access::Read,
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Application,
        audit: Audit::Never,
        headers: {
            /// The id of the last `event` seen
            last_event_id: "Last-Event-ID",
        },
        response: 200 Events<String> = "Server-Sent Events",
        errors: [&[(503, "Too many streams")]],
    }
}
