//! Publish and subscribe. Delivery is at most once.

use std::collections::BTreeMap;

use bytes::Bytes;
use purlin_api::topics;
use serde::Deserialize;

use crate::{
    Client, Error, Request, payload,
    stream::{ResumeScope, Watch},
};

impl Client {
    /// Publishes one message. The result says where it was sent, not whether it was handled.
    pub async fn publish(
        &self,
        topic: &str,
        payload: impl Into<Bytes>,
    ) -> Result<Published, Error> {
        self.json(Request::to(topics::Publish::new(topic), payload)).await
    }

    /// Subscribes to a topic or pattern. `*` matches one level, and a final `**` any number.
    ///
    /// Topics keep no messages, so every reconnection yields a gap.
    pub async fn subscribe(&self, pattern: &str) -> Result<Watch<Message>, Error> {
        self.watch(Request::to(topics::Subscribe::new(pattern), ()), ResumeScope::SameNode).await
    }
}

/// Where a message was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Published {
    /// The subscribers on the contacted node that received it.
    pub local_subscribers: u64,
    /// The other nodes to which it was sent.
    pub remote_nodes: u64,
    /// The subscribers and nodes that it did not reach.
    pub undelivered: u64,
}

/// A published message.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Message {
    /// The topic to which it was published.
    pub topic: String,
    /// The content.
    #[serde(flatten, deserialize_with = "payload::required")]
    pub payload: Bytes,
    /// The node that published it, as `NAME@INCARNATION`.
    pub publisher: String,
    /// The headers, such as `traceparent`.
    #[serde(default)]
    pub headers: BTreeMap<String, String>,
}
