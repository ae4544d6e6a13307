//! The JSON bodies of these endpoints.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Response to `POST /v1/topics/{topic}`: this node accepted and forwarded the messages.
///
/// Delivery is at most once. Subscribers that connect later or are unreachable now do not receive
/// them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PublishReport {
    /// The topic.
    pub topic: String,
    /// The number of messages published: 1, or the number of lines in a streamed body.
    pub published: u64,
    /// The total payload size of these messages.
    pub bytes: u64,
    /// Subscriptions on this node that got the last message.
    pub local_subscribers: u64,
    /// Other nodes the last message was sent to.
    pub remote_nodes: u64,
    /// Messages that were not sent to at least one node because it was unreachable.
    pub undelivered: u64,
    /// A short human-readable summary.
    pub summary: String,
}

/// The data of the `ready` event, the first of every topic stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StreamReport {
    /// The subscribed topic or pattern.
    pub pattern: String,
    /// `push-back`, `drop-oldest`, `conflate` or `disconnect`.
    #[cfg_attr(feature = "openapi", schema(example = "push-back"))]
    pub policy: String,
    /// The maximum number of messages buffered for this client.
    pub buffer: u32,
    /// Whether every connected node already knew of the subscription when the stream began: if
    /// not, the first messages published on others may be missed.
    pub everywhere: bool,
}

/// The data of a `message` event of `GET /v1/topics/{pattern}/stream`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MessageReport {
    /// The topic that the message was published to.
    pub topic: String,
    /// The payload, if it is UTF-8 text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub payload: Option<String>,
    /// The payload in base64 (RFC 4648, padded), if it is not UTF-8. Exactly one of `payload` and
    /// `payload_base64` is present.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub payload_base64: Option<String>,
    /// The id of the publishing node.
    pub publisher: String,
    /// Headers the publisher set, if any.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, String>,
}

/// `GET /v1/topics`: this node's traffic per topic.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TopicsReport {
    /// Messages per second over all topics, as last sampled.
    pub rate_per_s: f64,
    /// Topics with subscribers or recent messages here; the busiest first, at most 256.
    pub topics: Vec<TopicReport>,
}

/// One topic as the answering node sees it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TopicReport {
    /// The topic.
    pub topic: String,
    /// Messages per second, over the last second or so.
    pub rate_per_s: f64,
    /// Messages since this node started (published here, or received for a subscriber here).
    pub messages: u64,
    /// The total payload size of these messages.
    pub bytes: u64,
    /// Subscriptions on this node to exactly this topic; those of patterns are not counted.
    pub local_subscribers: u64,
    /// Messages queued for local subscribers, including pattern subscribers. A message counts once
    /// per subscriber.
    pub delivered: u64,
    /// Messages dropped or replaced in subscribers' queues here.
    pub lost: u64,
    /// A short human-readable summary.
    pub summary: String,
}
