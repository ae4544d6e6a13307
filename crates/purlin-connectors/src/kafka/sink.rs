//! Writes batches to a topic.

use std::{
    fmt,
    path::Path,
    sync::{Arc, Mutex, OnceLock, PoisonError},
    thread,
};

use purlin_pipeline_engine::{Batch, Batching, BoxFuture, Description, Failure, Sink};
use rdkafka::{
    ClientContext,
    config::RDKafkaLogLevel,
    error::{KafkaError, RDKafkaErrorCode},
    producer::{DeliveryResult, Producer as _, ProducerContext, ThreadedProducer},
};
use serde::Deserialize;
use tokio::sync::{SetOnce, oneshot};

use super::{Errors, KafkaConnection, log, not_created, record};
use crate::blocking::blocking;

const PROPERTIES: &[(&str, &str)] = &[
    ("acks", "all"),
    ("enable.idempotence", "true"),
    // Java's partitioner. librdkafka's default sends most keys to another partition.
    ("partitioner", "murmur2_random"),
    // A batch arrives complete, and bounds the client's queue.
    ("linger.ms", "1"),
    ("queue.buffering.max.messages", "0"),
    ("queue.buffering.max.kbytes", "2147483647"),
    // The topic's own limit decides which message is too large.
    ("message.max.bytes", "33554432"),
    ("allow.auto.create.topics", "false"),
    ("topic.metadata.propagation.max.ms", "3000"),
];

/// Writes to a Kafka topic. A message's key chooses its partition, as in Java's client.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[must_use]
pub struct KafkaSink {
    #[serde(rename = "kafka")]
    topic: String,
    #[serde(flatten)]
    connection: KafkaConnection,
    /// A write takes a client, and returns it only if none of its records can still be sent.
    #[serde(skip)]
    idle: Mutex<Vec<Client>>,
}

impl KafkaSink {
    /// Writes to `topic`, which must exist.
    pub fn new(topic: impl Into<String>, connection: KafkaConnection) -> Self {
        Self { topic: topic.into(), connection, idle: Mutex::default() }
    }

    /// Resolves relative paths against `dir`. Reads no file.
    ///
    /// # Errors
    /// An option is invalid.
    pub fn checked(self, dir: &Path) -> Result<Self, String> {
        Ok(Self { connection: self.connection.checked(dir, &self.topic)?, ..self })
    }

    async fn client(&self) -> Result<Client, Failure> {
        let idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner).pop();
        if let Some(client) = idle.filter(|it| !it.producer().context().failure.initialized()) {
            return Ok(client);
        }
        let (connection, topic) = (self.connection.clone(), self.topic.clone());
        blocking(move || {
            let producer =
                connection.config(&topic, PROPERTIES)?.create_with_context(Context::default());
            Ok(Client(Some(producer.map_err(not_created)?)))
        })
        .await
    }

    async fn send(&self, batch: &Batch) -> Result<(), Failure> {
        let client = self.client().await?;
        let (sender, reported) = oneshot::channel();
        let reports = Arc::new(Reports { error: OnceLock::new(), sender: Some(sender) });
        for message in batch.iter() {
            let record = record::write(&self.topic, message, Arc::clone(&reports));
            if let Err((error, _)) = client.producer().send(record) {
                reports.error.get_or_init(|| error);
                break;
            }
        }
        drop(reports);
        let error = tokio::select! {
            biased;
            error = reported => error?,
            why = client.producer().context().failure.wait() => return Err(Failure::unavailable(why)),
        };
        let why = |error| format!("cannot write to the topic {}: {error}", self.topic);
        if let Some(error) = error.as_ref().filter(|it| !is_rejection(it)) {
            return Err(Failure::unavailable(why(error)));
        }
        self.idle.lock().unwrap_or_else(PoisonError::into_inner).push(client);
        error.as_ref().map_or(Ok(()), |error| Err(Failure::rejected(why(error))))
    }
}

impl Sink for KafkaSink {
    fn describe(&self) -> Description {
        let meaning = "all replicas in sync have the record; they may not have flushed it to disk";
        Description::new("kafka", &self.topic, meaning)
    }

    fn batching(&self) -> Batching {
        let mut batching = Batching::default();
        batching.size = 5_000;
        batching
    }

    fn write(&self, batch: Batch) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move { self.send(&batch).await })
    }
}

fn is_rejection(error: &KafkaError) -> bool {
    use RDKafkaErrorCode::{InvalidRecord, MessageBatchTooLarge, MessageSizeTooLarge};
    let code = error.rdkafka_error_code();
    matches!(code, Some(InvalidRecord | MessageBatchTooLarge | MessageSizeTooLarge))
}

/// The delivery reports of one batch. Each record holds a reference, so the last report drops it.
struct Reports {
    error: OnceLock<KafkaError>,
    sender: Option<oneshot::Sender<Option<KafkaError>>>,
}

impl Drop for Reports {
    fn drop(&mut self) {
        self.sender.take().map(|sender| sender.send(self.error.take()));
    }
}

#[derive(Default)]
struct Context {
    errors: Errors,
    failure: SetOnce<String>,
}

impl ClientContext for Context {
    fn log(&self, _: RDKafkaLogLevel, facility: &str, line: &str) {
        log(facility, line);
    }

    fn error(&self, error: KafkaError, reason: &str) {
        self.errors.failure(&error, reason).map(|why| self.failure.set(why));
    }
}

impl ProducerContext for Context {
    type DeliveryOpaque = Arc<Reports>;

    fn delivery(&self, result: &DeliveryResult<'_>, reports: Arc<Reports>) {
        if let Err((error, _)) = result {
            reports.error.get_or_init(|| error.clone());
        }
    }
}

/// A producer that discards its unsent records and closes on another thread, because closing blocks.
struct Client(Option<ThreadedProducer<Context>>);

impl Client {
    fn producer(&self) -> &ThreadedProducer<Context> {
        self.0.as_ref().expect("only `drop` takes the producer")
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let producer = self.0.take();
        drop(thread::Builder::new().name("kafka-close".to_owned()).spawn(move || drop(producer)));
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Client")
    }
}
