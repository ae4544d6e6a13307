//! Publishes persistent messages with publisher confirms.

use std::{path::Path, sync::Arc};

use futures_util::{StreamExt as _, future::join_all, stream::FuturesOrdered};
use lapin::{Channel, Confirmation, ErrorKind, options::BasicPublishOptions};
use purlin_pipeline_engine::{Batch, Batching, BoxFuture, Description, Failure, Sink};
use serde::Deserialize;
use tokio::sync::Mutex;

use super::{RabbitMqQueue, SCHEMES, answer, check_name, connect, message, unavailable};
use crate::Connection;

/// Writes to a RabbitMQ queue or exchange.
///
/// ```
/// use purlin_connectors::{Connection, RabbitMqSink};
///
/// let connection = Connection::url_file("rabbitmq.url");
/// let priced = RabbitMqSink::new("orders.priced", connection).exchange("billing");
/// ```
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
#[must_use]
pub struct RabbitMqSink {
    #[serde(rename = "rabbitmq")]
    routing_key: String,
    #[serde(flatten)]
    connection: Connection,
    exchange: Option<String>,
    declare: Option<RabbitMqQueue>,
    #[serde(skip)]
    link: Arc<Mutex<Option<Link>>>,
}

#[derive(Debug)]
struct Link {
    connection: lapin::Connection,
    /// A write has a channel to itself, because a returned message does not say which publish it answers.
    /// Only a write that succeeds puts its channel back.
    idle: Vec<Channel>,
}

impl RabbitMqSink {
    /// Publishes with `routing_key`. Without an [exchange](Self::exchange), that is the name of a queue.
    pub fn new(routing_key: impl Into<String>, connection: Connection) -> Self {
        let (routing_key, link) = (routing_key.into(), Arc::default());
        Self { routing_key, connection, exchange: None, declare: None, link }
    }

    /// Publishes to the exchange `name`, which must exist.
    pub fn exchange(self, name: impl Into<String>) -> Self {
        Self { exchange: Some(name.into()), ..self }
    }

    /// Creates the queue if it does not exist.
    pub fn declare(self, kind: RabbitMqQueue) -> Self {
        Self { declare: Some(kind), ..self }
    }

    /// Resolves relative paths against `dir`. Reads no file.
    ///
    /// # Errors
    /// The option that is invalid.
    pub fn checked(self, dir: &Path) -> Result<Self, String> {
        self.check()?;
        Ok(Self { connection: self.connection.checked(dir, SCHEMES)?, ..self })
    }

    fn check(&self) -> Result<(), String> {
        let Some(exchange) = &self.exchange else {
            return check_name("the name of the queue", &self.routing_key);
        };
        if self.declare.is_some() {
            return Err("declare creates a queue, so it cannot be set with exchange".to_owned());
        }
        if !self.routing_key.is_empty() {
            check_name("the routing key", &self.routing_key)?;
        }
        check_name("exchange", exchange)
    }

    /// Returns a channel that no other write uses, and the size of the largest frame.
    async fn channel(&self, writer: &str) -> Result<(Channel, usize), Failure> {
        self.check().map_err(Failure::unavailable)?;
        let mut current = self.link.lock().await;
        let link = match current.take().filter(|it| it.connection.status().connected()) {
            Some(link) => link,
            None => Link { connection: connect(&self.connection, writer).await?, idle: Vec::new() },
        };
        let Link { connection, idle } = current.insert(link);
        // A blocked connection cannot be closed, so each new one would stay open.
        if connection.status().blocked() {
            return Err(Failure::unavailable("RabbitMQ is short of memory or disk space"));
        }
        let frame_max = connection.configuration().frame_max() as usize;
        if let Some(channel) = idle.pop().filter(|it| it.status().connected()) {
            return Ok((channel, frame_max));
        }
        let channel = answer(connection.create_channel()).await?;
        answer(channel.confirm_select(Default::default())).await?;
        if let Some(kind) = self.declare {
            answer(kind.declare(&channel, &self.routing_key)).await?;
        }
        Ok((channel, frame_max))
    }

    async fn publish(&self, batch: Batch) -> Result<(), Failure> {
        let (channel, frame_max) = self.channel(batch.writer()).await?;
        let exchange = self.exchange.as_deref().unwrap_or_default();
        let options = BasicPublishOptions { mandatory: true, immediate: false };
        // The first poll of each publish queues its frames, and these polls are in order.
        let mut publishes = FuturesOrdered::new();
        for message in batch.iter() {
            let properties =
                message::encode(message, || batch.idempotency_key(message), frame_max)?;
            let (exchange, key) = (exchange.into(), self.routing_key.as_str().into());
            let payload = message.payload();
            publishes.push_back(channel.basic_publish(exchange, key, options, payload, properties));
        }
        let sent: Vec<_> = publishes.collect().await;
        let confirmations = join_all(sent.into_iter().map(async |sent| sent?.await)).await;
        // When the broker closes the channel, only some publishes get its reason.
        let reason =
            confirmations.iter().filter_map(|it| it.as_ref().err()).find(|it| it.is_amqp_error());
        if let Some(reason) = reason {
            return Err(classify(reason.clone()));
        }
        for confirmation in confirmations {
            let why = match confirmation.map_err(unavailable)? {
                Confirmation::Ack(None) => continue,
                Confirmation::Ack(Some(_)) => "has no queue for",
                Confirmation::Nack(_) | Confirmation::NotRequested => {
                    "has a full or failed queue for"
                }
            };
            return Err(Failure::unavailable(format!("RabbitMQ {why} {}", self.target())));
        }
        self.link.lock().await.iter_mut().for_each(|link| link.idle.push(channel.clone()));
        Ok(())
    }

    fn target(&self) -> String {
        match &self.exchange {
            Some(exchange) => format!("{exchange}/{}", self.routing_key),
            None => self.routing_key.clone(),
        }
    }
}

impl Sink for RabbitMqSink {
    fn describe(&self) -> Description {
        let meaning = "the broker has routed the persistent message and confirmed it: a durable \
                       classic queue has written it to disk, and a quorum queue has flushed it on a \
                       majority";
        Description::new("rabbitmq", self.target(), meaning)
    }

    fn batching(&self) -> Batching {
        let mut batching = Batching::default();
        // Each write waits for the broker's disk.
        batching.size = 2_000;
        batching
    }

    fn write(&self, batch: Batch) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(self.publish(batch))
    }
}

fn classify(error: lapin::Error) -> Failure {
    match error.kind() {
        // The code, PRECONDITION_FAILED, also has causes that no message is at fault for.
        ErrorKind::ProtocolError(it) if it.get_message().as_str().contains("message size") => {
            Failure::rejected(unavailable(error))
        }
        _ => unavailable(error),
    }
}
