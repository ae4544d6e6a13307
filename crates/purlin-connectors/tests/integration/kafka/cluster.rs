//! A broker with an independent client: librdkafka's mock, or the broker at `PURLIN_KAFKA_BROKER`.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use purlin_connectors::{KafkaConnection, KafkaSink, KafkaSource};
use purlin_fixtures::TIMEOUT;
use purlin_pipeline_engine::{
    Message, Sink, Source,
    conformance::{Ability, Proxy, SinkSystem, SourceSystem, System},
};
use rdkafka::{
    ClientConfig, Message as _, Offset, TopicPartitionList,
    admin::{AdminClient, AdminOptions, NewTopic, TopicReplication},
    consumer::{BaseConsumer, Consumer as _},
    message::{Header, Headers as _, OwnedHeaders},
    mocking::MockCluster,
    producer::{DefaultProducerContext, FutureProducer, FutureRecord},
};
use tokio::task::spawn_blocking;

use super::gateway;

pub(super) const PARTITIONS: i32 = 3;
const SIZE_MAX: usize = 300_000;

/// Each topic has a consumer group of the same name.
pub(super) struct Kafka {
    pub(super) address: SocketAddr,
    proxy: Proxy,
    pub(super) producer: FutureProducer,
    mock: Option<MockCluster<'static, DefaultProducerContext>>,
}

impl Kafka {
    pub(super) async fn mock() -> Self {
        // The mock starts before any connector, which would do this.
        #[cfg(feature = "kafka-tls")]
        openssl_sys::init();
        let mock = MockCluster::new(1).expect("it starts");
        Self::at(&mock.bootstrap_servers(), Some(mock)).await
    }

    /// The broker must be empty, accept a session timeout of 3 s, and advertise the address in the variable.
    pub(super) async fn external_or_mock() -> Self {
        match std::env::var("PURLIN_KAFKA_BROKER") {
            Ok(address) => Self::at(&address, None).await,
            Err(_) => Self::mock().await,
        }
    }

    async fn at(address: &str, mock: Option<MockCluster<'static, DefaultProducerContext>>) -> Self {
        let address: SocketAddr = address.parse().expect("the broker is IP:PORT");
        assert!(address.ip().is_loopback(), "the broker must be on loopback");
        let producer =
            config(address).set("enable.idempotence", "true").create().expect("it is valid");
        Self { address, proxy: gateway::plain(address).await, producer, mock }
    }

    pub(super) fn cluster(&self) -> &MockCluster<'static, DefaultProducerContext> {
        self.mock.as_ref().expect("the test needs the mock")
    }

    pub(super) fn connection(&self) -> KafkaConnection {
        KafkaConnection::new(self.proxy.address().to_string())
    }

    /// Appends one batch to a partition, or by the keys of `messages`.
    pub(super) async fn append(&self, topic: &str, partition: Option<i32>, messages: &[Message]) {
        let send = |message: &Message| {
            let id = message.id().map(|id| ("purlin-id", id.as_bytes()));
            let headers = message.headers().iter().map(|(name, value)| (&**name, &value[..]));
            let add =
                |all: OwnedHeaders, (key, value)| all.insert(Header { key, value: Some(value) });
            let mut record = FutureRecord::<[u8], [u8]>::to(topic).payload(message.payload());
            record.headers = Some(headers.chain(id).fold(OwnedHeaders::new(), add));
            (record.partition, record.key) = (partition, message.key().map(|key| &key[..]));
            self.producer.send_result(record).map_err(|it| it.0).expect("the queue has space")
        };
        for report in Vec::from_iter(messages.iter().map(send)) {
            report.await.expect("the producer runs").expect("the broker accepts it");
        }
    }

    /// Runs `work` with a new consumer, and with the first offset and the end of each partition.
    pub(super) async fn inspect<T: Send + 'static>(
        &self,
        topic: &str,
        work: impl FnOnce(&BaseConsumer, TopicPartitionList, Vec<(i64, i64)>) -> T + Send + 'static,
    ) -> T {
        let (mut config, topic) = (config(self.address), Arc::<str>::from(topic));
        config.set("group.id", &*topic).set("enable.auto.commit", "false");
        let inspect = move || {
            let consumer: BaseConsumer = config.create().expect("it is valid");
            let mut list = TopicPartitionList::new();
            list.add_partition_range(&topic, 0, PARTITIONS - 1);
            let ends = |id| consumer.fetch_watermarks(&topic, id, TIMEOUT).expect("it answers");
            work(&consumer, list, (0..PARTITIONS).map(ends).collect())
        };
        spawn_blocking(inspect).await.expect("it does not panic")
    }

    /// Reads all records, each with its partition and whether it has a value.
    pub(super) async fn records(&self, topic: &str) -> Vec<(i32, bool, Message)> {
        self.inspect(topic, |consumer, mut list, ends| {
            list.set_all_offsets(Offset::Beginning).expect("it is valid");
            consumer.assign(&list).expect("it is valid");
            let read = |_| {
                let record = consumer.poll(TIMEOUT).expect("it arrives").expect("it is valid");
                let mut message = Message::new(record.payload().unwrap_or_default().to_vec());
                message =
                    record.key().into_iter().fold(message, |it, key| it.with_key(key.to_vec()));
                for Header { key, value } in record.headers().iter().flat_map(|it| it.iter()) {
                    let value = value.unwrap_or_default();
                    message = match key {
                        "purlin-id" => message.with_id(String::from_utf8_lossy(value)),
                        _ => message.with_header(key, value.to_vec()),
                    };
                }
                (record.partition(), record.payload().is_some(), message)
            };
            ends.into_iter().flat_map(|(start, end)| start..end).map(read).collect()
        })
        .await
    }
}

/// A rebalance of the mock takes the session timeout less 1 s.
pub(super) fn source(topic: &str, connection: KafkaConnection) -> KafkaSource {
    let timeouts = [
        ("session.timeout.ms", "3000"),
        ("heartbeat.interval.ms", "200"),
        ("fetch.wait.max.ms", "20"),
    ];
    let connection = timeouts.into_iter().fold(connection, |it, (name, ms)| it.property(name, ms));
    KafkaSource::new(topic, connection).group(topic)
}

fn config(broker: SocketAddr) -> ClientConfig {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", broker.to_string()).set("reconnect.backoff.max.ms", "200");
    config
}

impl System for Kafka {
    fn abilities(&self) -> &[Ability] {
        use Ability::{Binary, Cut, Headers, Ids, Keys, Kill};
        &[Kill, Binary, Cut, Headers, Ids, Keys][usize::from(self.mock.is_none())..]
    }

    async fn create(&self, target: &str) {
        if let Some(mock) = &self.mock {
            return mock.create_topic(target, PARTITIONS, 1).expect("it is new");
        }
        let admin: AdminClient<_> = config(self.address).create().expect("it is valid");
        let topic = NewTopic::new(target, PARTITIONS, TopicReplication::Fixed(1));
        let options = AdminOptions::new().request_timeout(Some(Duration::from_secs(10)));
        let created = admin.create_topics([&topic], &options).await.expect("it answers");
        assert!(created.iter().all(Result::is_ok), "{created:?}");
    }

    async fn kill(&self) {
        self.cluster().broker_down(1).expect("it exists");
    }

    async fn restart(&self) {
        self.cluster().broker_up(1).expect("it exists");
    }

    fn proxy(&self) -> Option<&Proxy> {
        Some(&self.proxy)
    }
}

impl SourceSystem for Kafka {
    fn source(&self, target: &str) -> impl Source {
        source(target, self.connection())
    }

    async fn publish(&self, target: &str, messages: &[Message]) {
        self.append(target, None, messages).await;
    }

    async fn unacknowledged(&self, target: &str) -> Option<u64> {
        self.inspect(target, |consumer, list, ends| {
            let committed = consumer.committed_offsets(list, TIMEOUT).expect("it answers");
            let offsets = committed.elements().into_iter().map(|it| it.offset().to_raw());
            let open = offsets
                .zip(ends)
                .map(|(offset, (start, end))| end - offset.unwrap_or(0).max(start));
            open.sum::<i64>().try_into().ok()
        })
        .await
    }
}

impl SinkSystem for Kafka {
    fn sink(&self, target: &str) -> impl Sink {
        KafkaSink::new(
            target,
            self.connection().property("message.max.bytes", SIZE_MAX.to_string()),
        )
    }

    async fn read_back(&self, target: &str) -> Vec<Message> {
        self.records(target).await.into_iter().map(|(_, _, message)| message).collect()
    }

    fn poison(&self) -> Option<Message> {
        Some(Message::new(vec![b'x'; SIZE_MAX + 1]))
    }
}
