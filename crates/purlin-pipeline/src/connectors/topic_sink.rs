//! Publishes messages to a topic.

use std::time::Duration;

use purlin_host::Host;
use purlin_pubsub::{
    PubSub, PubSubCapability, Publication, PublishError, Topic, TopicHandle,
    message::{HEADERS_BYTES_MAX, HEADERS_MAX, KEY},
};
use serde::Deserialize;
use tokio::time::Instant;

use super::Text;
use crate::{Batch, BoxFuture, Description, Failure, Message, Sink};

/// How long a batch waits for full subscribers and connections. They then miss its other messages.
const WAIT: Duration = Duration::from_secs(5);

/// Publishes each message, with its headers and with its key as the header `key`.
///
/// # Guarantees
/// At most once: nothing is stored, and no subscriber confirms. A message that the source delivers again
/// is published again.
#[derive(Debug, Clone)]
#[must_use]
pub struct TopicSink {
    pubsub: PubSub,
    options: TopicSinkOptions,
}

/// A [`TopicSink`] in the work file: `{ topic = "orders/new", headers = false }`.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TopicSinkOptions {
    topic: Text,
    headers: Option<bool>,
}

impl TopicSinkOptions {
    /// Checks the options without I/O.
    ///
    /// # Errors
    /// The first invalid option.
    pub fn check(&self) -> Result<(), String> {
        Topic::parse(&self.topic.example()).map(drop).map_err(|why| why.to_string())
    }

    /// Builds the sink.
    ///
    /// # Errors
    /// An option is invalid, or the node has no topics.
    pub fn open(self, host: &Host) -> Result<TopicSink, String> {
        self.check()?;
        let pubsub = host.get::<PubSubCapability>().map_err(|why| why.to_string())?;
        Ok(TopicSink { pubsub: pubsub.clone(), options: self })
    }
}

impl TopicSink {
    /// Publishes to `topic`.
    pub fn new(pubsub: &PubSub, topic: impl Into<Text>) -> Self {
        let options = TopicSinkOptions { topic: topic.into(), headers: None };
        Self { pubsub: pubsub.clone(), options }
    }

    /// Publishes only the payload. Use it if the key or the headers are binary or exceed 1 KiB.
    pub fn without_headers(mut self) -> Self {
        self.options.headers = Some(false);
        self
    }

    fn prepare(&self, message: &Message) -> Result<(TopicHandle, Publication), Failure> {
        let topic =
            self.pubsub.topic(&self.options.topic.of(message)?).map_err(Failure::rejected)?;
        let (bytes, limit) =
            (message.payload().len(), self.pubsub.limits().message_bytes_max.get());
        if bytes > limit {
            return Err(Failure::rejected(PublishError::TooLarge { bytes, limit }));
        }
        let publication = Publication::new(message.payload().clone());
        if self.options.headers == Some(false) {
            return Ok((topic, publication));
        }
        let headers = message.headers().iter().map(|(name, value)| (name.as_str(), value));
        let mut headers = headers.chain(message.key().map(|key| (KEY, key)));
        let publication = headers.try_fold(publication, |publication, (name, value)| {
            let text = str::from_utf8(value).ok().filter(|_| (1..=255).contains(&name.len()))?;
            Some(publication.header(name, text)).filter(|it| {
                it.headers().len() <= HEADERS_MAX && it.headers().bytes() <= HEADERS_BYTES_MAX
            })
        });
        publication.map(|publication| (topic, publication)).ok_or_else(|| {
            Failure::rejected(format!(
                "a topic takes at most {HEADERS_MAX} headers of UTF-8 with {HEADERS_BYTES_MAX} bytes \
                 in all, including the key: remove some, or set headers = false"
            ))
        })
    }

    async fn publish(&self, batch: Batch) -> Result<(), Failure> {
        self.options.check().map_err(Failure::unavailable)?;
        // A rejected batch is written again in parts, so nothing may be published before all is checked.
        let prepared: Result<Vec<_>, _> = batch.iter().map(|it| self.prepare(it)).collect();
        let began = Instant::now();
        for (topic, publication) in prepared? {
            match topic.publish_within(publication, WAIT.saturating_sub(began.elapsed())).await {
                Ok(_) | Err(PublishError::Full { .. }) => {}
                Err(error) => return Err(Failure::unavailable(error)),
            }
        }
        Ok(())
    }
}

impl Sink for TopicSink {
    fn describe(&self) -> Description {
        let acknowledgement = "at most once: the message was published, and nothing is stored; a \
            subscriber that is absent, disconnected or full misses it";
        Description::new("topic", self.options.topic.to_string(), acknowledgement)
    }

    fn write(&self, batch: Batch) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(self.publish(batch))
    }
}
