//! Presences.

mod bodies;
#[cfg(feature = "names")]
mod conversions;

use std::collections::BTreeMap;

use purlin_endpoint::{
    Access, Audit, GrantRule, Role, Service, Traffic,
    content::{Events, Json, Optional},
    endpoints,
};

pub use self::bodies::*;
use crate::{errors, state::RemovedReport};

endpoints! {
    /// Lists the topics that have presences, with their counts.
    ListTopics = GET "/v1/presence" {
        id: "topics" in "presence",
        access: Access::Read,
        grant: GrantRule::Query(Service::Presence, "prefix"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        query: {
            /// Only topics with this prefix; default: all
            prefix: String,
            /// Cursor: the `next` value of the previous page
            after: String,
            /// 1 to 10,000, default 1,000
            limit: u32,
        },
        response: 200 Json<PresencesReport>,
        errors: [errors::READ],
    }

    /// Lists the presences in a topic, in this node's view. An unknown topic is empty.
    List = GET "/v1/presence/{topic}" {
        id: "presence_list" in "presence",
        access: Access::Read,
        grant: GrantRule::Path(Service::Presence, "topic"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// Slashes as %2F
            topic: Segment,
        },
        query: {
            /// Cursor: the `next` value of the previous page
            after: String,
            /// 1 to 10,000, default 1,000
            limit: u32,
        },
        response: 200 Json<PresenceReport>,
        errors: [errors::READ],
    }

    /// Lists the presences of one key in a topic.
    Get = GET "/v1/presence/{topic}/{key}" {
        id: "presence_get" in "presence",
        access: Access::Read,
        grant: GrantRule::Path(Service::Presence, "topic"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// Slashes as %2F
            topic: Segment,
            /// Slashes may be literal or %2F
            key: Rest,
        },
        response: 200 Json<PresenceReport>,
        errors: [errors::READ],
    }

    /// Tracks a key in a topic for `ttl_ms`. Repeat the request before then to renew the presence.
    ///
    /// The optional body is the metadata, a JSON object of strings. This node owns the presence, so
    /// renew it on the same node. `session` distinguishes several presences of one key, such as a
    /// user's devices.
    Track = PUT "/v1/presence/{topic}/{key}" {
        id: "presence_put" in "presence",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::Presence, "topic"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// 1 to 255 bytes; slashes as %2F
            topic: Segment,
            /// 1 to 1,024 bytes; slashes may be literal or %2F
            key: Rest,
        },
        query: {
            /// Distinguishes presences of one key; at most 255 bytes, default empty
            session: String,
            /// 100 to 86,400,000, default 30,000
            ttl_ms: u64,
        },
        body: Optional<Json<BTreeMap<String, String>>> = "At most 4 KiB of names and values",
        response: 200 Json<PresenceTracked>,
        errors: [errors::PRESENCE_WRITE],
    }

    /// Removes the presence of a key and session from a topic, if this node owns it.
    Untrack = DELETE "/v1/presence/{topic}/{key}" {
        id: "presence_remove" in "presence",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Path(Service::Presence, "topic"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// Slashes as %2F
            topic: Segment,
            /// Slashes may be literal or %2F
            key: Rest,
        },
        query: {
            /// The session given when the presence was tracked; default empty
            session: String,
        },
        response: 200 Json<RemovedReport>,
        errors: [errors::PRESENCE_WRITE],
    }

    /// Streams the presence changes of a topic. Events work as in `/v1/registry-watch`.
    Watch = GET "/v1/presence-watch" {
        id: "presence_watch" in "presence",
        access: Access::Read,
        grant: GrantRule::Query(Service::Presence, "topic"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        required: {
            /// The topic
            topic: String,
        },
        headers: {
            /// The id of the last event seen
            last_event_id: "Last-Event-ID",
        },
        response: 200 Events<PresenceChange> = "Server-Sent Events",
        errors: [errors::READ],
    }

    /// Streams all presences of a topic in `page` events, then their changes in `diff` events.
    ///
    /// Diffs may also arrive between pages, so none is missed. A client that reconnects to the same
    /// node with `Last-Event-ID` receives the changes after that id. If the node no longer retains
    /// them, or the id is from another node, the stream restarts with a `first` page. Leaves caused by
    /// a drain are delayed by `calm_ms`, so that clients can reconnect to another node.
    Synchronize = GET "/v1/presence-sync" {
        id: "sync" in "presence",
        access: Access::Read,
        grant: GrantRule::Query(Service::Presence, "topic"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        required: {
            /// The topic
            topic: String,
        },
        query: {
            /// Delay for leaves caused by a drain: 0 to 60,000, default 5,000
            calm_ms: u64,
        },
        headers: {
            /// The last id seen
            last_event_id: "Last-Event-ID",
        },
        response: 200 Events<PresencePage> = "Server-Sent Events",
        errors: [errors::READ],
    }

    /// Streams presence counts, in total and per node, for the topics that start with `prefix`. Sends
    /// all topics first, then those that change. Individual presences are not sent.
    ///
    /// A client that reconnects to the same node with `Last-Event-ID` receives the topics that changed
    /// after that id.
    WatchCounts = GET "/v1/presence-counts" {
        id: "counts" in "presence",
        access: Access::Read,
        grant: GrantRule::Query(Service::Presence, "prefix"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        query: {
            /// Only topics with this prefix; default: all
            prefix: String,
            /// Minimum interval between events: 10 to 60,000, default 100
            every_ms: u64,
        },
        headers: {
            /// The last id seen
            last_event_id: "Last-Event-ID",
        },
        response: 200 Events<PresenceCounts> = "Server-Sent Events",
        errors: [errors::READ],
    }
}
