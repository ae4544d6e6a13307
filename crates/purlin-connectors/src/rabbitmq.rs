//! RabbitMQ, over AMQP 0-9-1.

mod message;
mod sequence;
mod sink;
mod source;

use std::time::Duration;

use lapin::{
    AsyncTcpStream, Channel, ConnectionProperties,
    options::QueueDeclareOptions,
    tcp::{AMQPUriTcpExt as _, RustlsConnector},
    types::{AMQPValue, FieldTable, ShortString},
    uri::{AMQPScheme, AMQPUri},
};
use purlin_pipeline_engine::Failure;
use serde::Deserialize;

pub use self::{sink::RabbitMqSink, source::RabbitMqSource};
use crate::connection::{Connection, Endpoint, Schemes, invalid_url};

const SCHEMES: Schemes = ["amqp", "amqps"];
/// The time within which the broker must accept a connection or answer a question.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// The broker returns the messages of a node that it cannot reach after about twice this time.
const HEARTBEAT_SECONDS: u16 = 10;

/// The type of a durable queue that a connector declares.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RabbitMqQueue {
    /// A queue on one of the broker's nodes.
    Classic,
    /// A queue that the broker replicates with Raft.
    Quorum,
}

impl RabbitMqQueue {
    async fn declare(self, channel: &Channel, queue: &str) -> lapin::Result<()> {
        let mut arguments = FieldTable::default();
        if self == Self::Quorum {
            arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
        }
        let options = QueueDeclareOptions::durable();
        channel.queue_declare(queue.into(), options, arguments).await.map(drop)
    }
}

/// Opens a connection that the broker lists as `name`. It is never recovered.
async fn connect(connection: &Connection, name: &str) -> Result<lapin::Connection, Failure> {
    let Endpoint { url, tls } = connection.load(SCHEMES).await?;
    let invalid = |_may_quote_the_url| Failure::unavailable(invalid_url(SCHEMES));
    let mut uri: AMQPUri = url.parse().map_err(invalid)?;
    uri.query.heartbeat.get_or_insert(HEARTBEAT_SECONDS);
    // lapin's own TLS would also trust the system's authorities beside `ca_file`.
    uri.scheme = AMQPScheme::AMQP;
    let tls = tls.map(RustlsConnector::from);
    let open = async move |uri: AMQPUri, runtime| -> lapin::Result<AsyncTcpStream<_>> {
        let stream = uri.connect_async(&runtime).await?;
        let Some(tls) = &tls else { return Ok(stream) };
        Ok(stream.into_rustls(tls, &uri.authority.host).await?)
    };
    let runtime = lapin::runtime::default_runtime().map_err(unavailable)?;
    let properties =
        ConnectionProperties::default().with_connection_name(format!("purlin {name}").into());
    let address = format!("{}:{}", uri.authority.host, uri.authority.port);
    let connected = answer(Box::pin(lapin::Connection::connector(uri, runtime, open, properties)));
    connected
        .await
        .map_err(|why| Failure::unavailable(format!("cannot connect to {address}: {why}")))
}

async fn answer<T>(request: impl Future<Output = lapin::Result<T>>) -> Result<T, Failure> {
    let late = |_| Failure::unavailable(format!("RabbitMQ: no answer within {ANSWER_WITHIN:?}"));
    tokio::time::timeout(ANSWER_WITHIN, request).await.map_err(late)?.map_err(unavailable)
}

fn unavailable(error: lapin::Error) -> Failure {
    Failure::unavailable(format!("RabbitMQ: {error}"))
}

/// Checks the name of a queue, an exchange or a header.
fn check_name(option: &str, name: &str) -> Result<(), String> {
    match ShortString::try_new(name) {
        Ok(_) if !name.is_empty() => Ok(()),
        _ => Err(format!("{option} must have 1 to 255 bytes, not {}", name.len())),
    }
}
