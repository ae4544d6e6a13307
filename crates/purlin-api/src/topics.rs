//! Publish and subscribe.

mod bodies;

use purlin_endpoint::{
    Access, Audit, GrantRule, Role, Service, Traffic,
    content::{Data, Events, Json, Media},
    endpoints,
};

pub use self::bodies::*;

/// The media types of a body with one message, or with one message per line.
#[derive(Debug)]
pub enum Messages {}

impl Media for Messages {
    const TYPES: &'static [&'static str] =
        &["application/octet-stream", "application/x-ndjson", "text/plain", "text/x-lines"];
}

endpoints! {
    /// Lists this node's topics, with message rates and subscriber counts.
    List = GET "/v1/topics" {
        id: "topics_list" in "topics",
        access: Access::Read,
        grant: GrantRule::Whole(Service::Topics),
        traffic: Traffic::Application,
        audit: Audit::Never,
        response: 200 Json<TopicsReport>,
        errors: [],
    }

    /// Publishes the body: as one message, or as one message per line.
    ///
    /// By default the whole body is the payload, and its `content-type` is passed on unless it is a
    /// form or `application/octet-stream`. With `content-type: text/x-lines` or `application/x-ndjson`,
    /// or with `?split=lines`, the body is streamed and each line, without its line feed, is one
    /// message. Empty lines are empty messages. Push-back subscribers on any node slow the upload.
    /// Delivery is at most once. The response reports where messages were sent, not whether they were
    /// handled.
    Publish = POST "/v1/topics/{topic}" {
        id: "publish" in "topics",
        access: Access::Write(Role::Operate),
        grant: GrantRule::Topics("topic"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// Slashes may be literal or %2F
            topic: Rest,
        },
        query: {
            /// `lines`: one message per line
            split: String,
            /// For subscribers that conflate: only the newest message of a key is kept
            key: String,
        },
        body: Data<Messages> = "The payload, or lines",
        response: 200 Json<PublishReport>,
        errors: [&[
            (403, "A request without a token has a foreign Host or Origin"),
            (408, "The body is incomplete; `published` counts the lines already published"),
            (413, "The body is too large"),
            (415, "The content encoding is not supported"),
            (503, "Subscribers are full; `published` counts the lines already published"),
        ]],
    }

    /// Subscribes to a topic or pattern. `*` matches one level, and a final `**` any number of levels.
    ///
    /// Events: `ready` once, then `message`, `lag` where messages are missing, and `end`. Messages are
    /// not retained for disconnected clients, so a stream cannot be resumed. When the buffer is full,
    /// the default policy `push-back` loses nothing and slows publishers down for a bounded time,
    /// `drop-oldest` drops the oldest message, and `disconnect` ends the stream. `conflate` keeps only
    /// the newest message per key. A token with the role read cannot use `push-back`, and its default is
    /// `drop-oldest`. Topics under `purlin/jobs/` need the grant `jobs`.
    Subscribe = GET "/v1/topics/{pattern}/stream" {
        id: "stream" in "topics",
        access: Access::Read,
        grant: GrantRule::Topics("pattern"),
        traffic: Traffic::Application,
        audit: Audit::Never,
        path: {
            /// Slashes may be literal or %2F
            pattern: Rest,
        },
        query: {
            /// `push-back` (default), `drop-oldest`, `conflate` or `disconnect`
            policy: String,
            /// Buffer size in messages: 1 to 65536, default 1024
            buffer: u32,
        },
        response: 200 Events<MessageReport> = "Server-Sent Events",
        errors: [&[(404, "The path does not end in /stream"), (503, "Too many streams")]],
    }
}
