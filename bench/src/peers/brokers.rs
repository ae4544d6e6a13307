//! The bare clients of four brokers, with the acknowledgements of Purlin's connectors.
//!
//! A writer sends a batch, and waits until the broker has confirmed all of it. A reader
//! acknowledges each message, in batches where the protocol has them. Neither keeps a ledger.
//! Kafka is librdkafka's mock cluster, which runs in the same process.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use async_nats::jetstream::{self, consumer::pull};
use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, TryStreamExt as _};
use lapin::options::{BasicAckOptions, BasicPublishOptions, QueueDeclareOptions};
use purlin_fixtures::TestServer;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::producer::{DefaultProducerContext, FutureProducer, FutureRecord};
use rdkafka::{ClientConfig, mocking::MockCluster};
use tokio::sync::SetOnce;

use crate::failure::Fallible;

pub(crate) const PAYLOAD: &[u8] = &[b'x'; 100];
/// The messages of one write, and of one acknowledgement or read.
const WRITTEN: u64 = 2_000;
const READ: u64 = 512;
/// The mock keeps only 5 MB of each.
const PARTITIONS: i32 = 32;

/// Times a number of messages. It starts after the first ones, so that connecting does not count.
#[derive(Debug)]
pub(crate) struct Stopwatch {
    messages: u64,
    seen: AtomicU64,
    first: OnceLock<(Instant, u64)>,
    seconds: SetOnce<f64>,
}

impl Stopwatch {
    pub(crate) fn new(messages: u64) -> Arc<Self> {
        let (seen, first, seconds) = Default::default();
        Arc::new(Self { messages, seen, first, seconds })
    }

    pub(crate) fn add(&self, messages: usize) {
        let seen = self.seen.fetch_add(messages as u64, Ordering::Relaxed) + messages as u64;
        let (began, untimed) = *self.first.get_or_init(|| (Instant::now(), seen));
        if seen >= self.messages {
            let each = began.elapsed().as_secs_f64() / (seen - untimed) as f64;
            let _was_set = self.seconds.set(each * self.messages as f64);
        }
    }

    fn is_running(&self) -> bool {
        !self.seconds.initialized()
    }

    /// Waits for the last message, and returns the time for all.
    pub(crate) async fn seconds(&self) -> f64 {
        *self.seconds.wait().await
    }
}

pub(crate) enum Broker {
    Kafka(MockCluster<'static, DefaultProducerContext>),
    RabbitMq(TestServer),
    JetStream(TestServer),
    Redis(TestServer),
}

impl Broker {
    pub(crate) async fn start(kind: &str) -> Fallible<Self> {
        Ok(match kind {
            "kafka" => Self::Kafka(MockCluster::new(1)?),
            "rabbitmq" => Self::RabbitMq(TestServer::rabbitmq("").await),
            "jetstream" => Self::JetStream(TestServer::nats("").await),
            _ => Self::Redis(TestServer::redis().await),
        })
    }

    pub(crate) fn url(&self) -> String {
        match self {
            Self::Kafka(cluster) => cluster.bootstrap_servers(),
            Self::RabbitMq(server) => server.url("amqp"),
            Self::JetStream(server) => server.url("nats"),
            Self::Redis(server) => format!("redis://:{}@{}", TestServer::SECRET, server.address()),
        }
    }

    /// Creates a topic, a durable classic queue, or a stream.
    pub(crate) async fn create(&self, name: &str) -> Fallible<()> {
        match self {
            Self::Kafka(cluster) => cluster.create_topic(name, PARTITIONS, 1)?,
            Self::RabbitMq(_) => {
                let connection =
                    lapin::Connection::connect(&self.url(), Default::default()).await?;
                let (channel, options) =
                    (connection.create_channel().await?, QueueDeclareOptions::durable());
                channel.queue_declare(name.into(), options, Default::default()).await?;
            }
            Self::JetStream(server) => drop(connect_nats(server).await?.create_stream(name).await?),
            Self::Redis(_) => {}
        }
        Ok(())
    }

    /// Returns the seconds for writing `messages`, and for reading them.
    pub(crate) async fn write_and_read(&self, name: &str, messages: u64) -> Fallible<[f64; 2]> {
        let watches = [(); 2].map(|()| Stopwatch::new(messages));
        let (url, name, both) = (self.url(), name.to_owned(), watches.clone());
        let task = match self {
            Self::Kafka(_) => tokio::spawn(kafka(url, name, both)),
            Self::RabbitMq(_) => tokio::spawn(Box::pin(rabbitmq(url, name, both))),
            Self::JetStream(server) => {
                tokio::spawn(Box::pin(nats(connect_nats(server).await?, name, both)))
            }
            Self::Redis(_) => tokio::spawn(redis(url, name, both)),
        };
        task.await??;
        Ok([watches[0].seconds().await, watches[1].seconds().await])
    }
}

type Watches = [Arc<Stopwatch>; 2];

async fn kafka(url: String, topic: String, [written, read]: Watches) -> Fallible<()> {
    let config = |properties: &[(&str, &str)]| {
        let mut config = ClientConfig::new();
        let all = properties.iter().copied().chain([("bootstrap.servers", &*url)]);
        config.extend(all.map(|(name, value)| (name.to_owned(), value.to_owned())));
        config
    };
    let producer: FutureProducer =
        config(&[("enable.idempotence", "true"), ("linger.ms", "1")]).create()?;
    while written.is_running() {
        let record = || FutureRecord::<(), _>::to(&topic).payload(PAYLOAD);
        let send = |_| producer.send_result(record()).map_err(|(error, _)| error);
        let sent = (0..WRITTEN).map(send).collect::<Result<Vec<_>, _>>()?;
        let count = sent.len();
        for report in sent {
            report.await?.map_err(|(error, _)| error)?;
        }
        written.add(count);
    }
    let consumer: BaseConsumer = config(&[
        ("group.id", &topic),
        ("auto.offset.reset", "earliest"),
        ("auto.commit.interval.ms", "200"),
        ("fetch.queue.backoff.ms", "10"),
    ])
    .create()?;
    consumer.subscribe(&[&topic])?;
    tokio::task::block_in_place(|| {
        while read.is_running() {
            // A rebalance also yields `None`.
            if consumer.poll(Duration::from_secs(1)).transpose()?.is_some() {
                read.add(1);
            }
        }
        Ok(())
    })
}

async fn rabbitmq(url: String, queue: String, [written, read]: Watches) -> Fallible<()> {
    let connection = lapin::Connection::connect(&url, Default::default()).await?;
    let (channel, queue) = (connection.create_channel().await?, queue.as_str());
    channel.confirm_select(Default::default()).await?;
    let options = BasicPublishOptions { mandatory: true, immediate: false };
    let persistent = || lapin::BasicProperties::default().with_delivery_mode(2);
    while written.is_running() {
        let send =
            |_| channel.basic_publish("".into(), queue.into(), options, PAYLOAD, persistent());
        let sent = try_join_all((0..WRITTEN).map(send)).await?;
        written.add(try_join_all(sent).await?.len());
    }
    channel.basic_qos(10_000, Default::default()).await?;
    let consume =
        channel.basic_consume(queue.into(), "".into(), Default::default(), Default::default());
    let mut consumer = consume.await?;
    while read.is_running() {
        let tag = consumer.next().await.ok_or("the consumer was cancelled")??.delivery_tag;
        read.add(1);
        if tag.is_multiple_of(READ) || !read.is_running() {
            channel.basic_ack(tag, BasicAckOptions { multiple: true }).await?;
        }
    }
    Ok(connection.close(200, "OK".into()).await?)
}

async fn connect_nats(server: &TestServer) -> Fallible<jetstream::Context> {
    let options = async_nats::ConnectOptions::with_user_and_password(
        "purlin".into(),
        TestServer::SECRET.into(),
    );
    Ok(jetstream::new(options.connect(server.address().to_string()).await?))
}

async fn nats(context: jetstream::Context, name: String, [written, read]: Watches) -> Fallible<()> {
    let subject = async_nats::Subject::from(&*name);
    while written.is_running() {
        let mut sent = Vec::new();
        for number in written.seen.load(Ordering::Relaxed)..written.messages {
            // The connector also lets the server drop a repeated message.
            let mut headers = async_nats::HeaderMap::new();
            headers.insert(async_nats::header::NATS_MESSAGE_ID, number.to_string());
            let payload = Bytes::from_static(PAYLOAD);
            sent.push(context.publish_with_headers(subject.clone(), headers, payload).await?);
            if sent.len() as u64 == WRITTEN {
                break;
            }
        }
        written.add(try_join_all(sent.into_iter().map(IntoFuture::into_future)).await?.len());
    }
    let durable_name = Some(name.clone());
    let config = pull::Config { durable_name, max_ack_pending: -1, ..pull::Config::default() };
    let consumer = context.create_consumer_on_stream(config, &name).await?;
    let mut messages = consumer.stream().max_messages_per_batch(2_048).messages().await?;
    while read.is_running() {
        messages.try_next().await?.ok_or("the consumer has ended")?.ack().await?;
        read.add(1);
    }
    Ok(context.client().flush().await?)
}

async fn redis(url: String, stream: String, [written, read]: Watches) -> Fallible<()> {
    type Entries = Vec<(String, Vec<(Vec<u8>, Vec<u8>)>)>;
    let mut redis = redis::Client::open(url)?.get_multiplexed_async_connection().await?;
    while written.is_running() {
        let mut commands = redis::pipe();
        for _ in 0..WRITTEN {
            commands.cmd("XADD").arg((&stream, "*", "payload", PAYLOAD));
        }
        commands.exec_async(&mut redis).await?;
        written.add(commands.len());
    }
    redis::cmd("XGROUP").arg(("CREATE", &stream, "g", 0)).exec_async(&mut redis).await?;
    let mut next = redis::cmd("XREADGROUP");
    next.arg(("GROUP", "g", "c", "COUNT", READ, "STREAMS", &stream, ">"));
    while read.is_running() {
        let mut streams: Vec<(String, Entries)> = next.query_async(&mut redis).await?;
        let entries = streams.pop().ok_or("no entry")?.1;
        let ids = Vec::from_iter(entries.into_iter().map(|(id, _)| id));
        redis::cmd("XACK").arg((&stream, "g", &ids)).exec_async(&mut redis).await?;
        read.add(ids.len());
    }
    Ok(())
}
