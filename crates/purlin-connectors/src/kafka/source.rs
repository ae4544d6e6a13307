//! Reads a topic as a member of a consumer group.

use std::{path::Path, sync::Arc, thread};

use purlin_pipeline_engine::{Acks, BoxFuture, Description, Failure, Feed, Source};
use serde::Deserialize;
use tokio::{
    runtime::Handle,
    sync::{mpsc, oneshot},
};

use super::{KafkaConnection, member::Member};

/// Reads a Kafka topic. Each node is a member of one consumer group, so Kafka divides the partitions.
///
/// ```
/// use purlin_connectors::{KafkaConnection, KafkaSasl, KafkaSource};
///
/// let brokers = KafkaConnection::new("kafka-1:9093,kafka-2:9093")
///     .tls()
///     .sasl(KafkaSasl::ScramSha512, "billing", "/run/secrets/kafka");
/// let orders = KafkaSource::new("orders", brokers).group("billing");
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
#[must_use]
pub struct KafkaSource {
    #[serde(rename = "kafka")]
    pub(super) topic: String,
    #[serde(flatten)]
    pub(super) connection: KafkaConnection,
    pub(super) group: Option<String>,
    #[serde(default)]
    pub(super) start_at_end: bool,
}

impl KafkaSource {
    /// Reads `topic`.
    pub fn new(topic: impl Into<String>, connection: KafkaConnection) -> Self {
        Self { topic: topic.into(), connection, group: None, start_at_end: false }
    }

    /// Sets the consumer group, which only this pipeline may use. Default: the pipeline's name.
    pub fn group(self, group: impl Into<String>) -> Self {
        Self { group: Some(group.into()), ..self }
    }

    /// Makes a new group skip the records that the topic already has.
    pub fn start_at_end(self) -> Self {
        Self { start_at_end: true, ..self }
    }

    /// Resolves relative paths against `dir`. Reads no file.
    ///
    /// # Errors
    /// An option is invalid.
    pub fn checked(self, dir: &Path) -> Result<Self, String> {
        if self.group.as_ref().is_some_and(String::is_empty) {
            return Err("group must not be empty".to_owned());
        }
        Ok(Self { connection: self.connection.checked(dir, &self.topic)?, ..self })
    }

    async fn session(&self, feed: Feed, mut acks: Acks) -> Result<(), Failure> {
        let source = self.clone().checked(Path::new("")).map_err(Failure::unavailable)?;
        // The thread leaves the group and ends when the receiver of the chunks is closed or dropped.
        let ((sender, mut chunks), (end, mut ended)) = (mpsc::channel(4), oneshot::channel());
        let member = Member::new(source, feed, sender, Handle::current());
        let assigned = Arc::clone(&member.assigned);
        let poller = thread::Builder::new()
            .name(format!("kafka-{}", self.topic))
            .spawn(|| member.run(end))?;
        let deliver = async {
            while let Some((partition, deliveries)) = chunks.recv().await {
                poller.thread().unpark();
                partition.deliver(deliveries).await;
            }
        };
        let acknowledge = async {
            while let Some(ack) = acks.next().await {
                assigned.acknowledge(&ack);
            }
        };
        tokio::select! {
            biased;
            result = &mut ended => return result?,
            () = acknowledge => {}
            () = deliver => {}
        }
        chunks.close();
        poller.thread().unpark();
        ended.await?
    }
}

impl Source for KafkaSource {
    fn describe(&self) -> Description {
        Description::new("kafka", &self.topic, "the consumer group's offset moves past the record")
    }

    fn run(&self, feed: Feed, acks: Acks) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(self.session(feed, acks))
    }
}
