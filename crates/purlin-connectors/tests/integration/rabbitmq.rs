//! RabbitMQ. It starts slowly, so one test runs all cases on one server.

use std::{fs, path::Path};

use futures_util::future::{join, join_all};
use lapin::{
    BasicProperties, Channel,
    options::{BasicGetOptions, QueueDeclareOptions},
    types::{AMQPValue, FieldTable},
};
use purlin_connectors::{Connection, RabbitMqQueue, RabbitMqSink, RabbitMqSource};
use purlin_fixtures::{TestServer, own_address, until};
use purlin_pipeline_engine::{
    FailureKind::{Rejected, Unavailable},
    Message, Sink, Source,
    conformance::{
        Ability, Case, Proxy, SinkSystem, SourceSystem, System, check_sink, check_source,
    },
    testing::{Fault, TestSink, TestStore},
};
use tempfile::TempDir;
use tokio::sync::{Barrier, Mutex, Notify};

use crate::brokers::*;

const SIZE_MAX: usize = 300_000;

struct Server {
    process: Mutex<TestServer>,
    url: String,
    /// The source's and the sink's case share one restart.
    both: Barrier,
}

struct Rabbit<'a> {
    server: &'a Server,
    proxy: Proxy,
    connection: Connection,
    kind: RabbitMqQueue,
    is_numbered: bool,
    dir: TempDir,
    created: Mutex<Vec<String>>,
    /// Notified if the restarted broker lacks one of the `created` queues.
    lost_queue: Notify,
}

#[tokio::test(flavor = "multi_thread")]
async fn no_fault_loses_a_message() {
    if !TestServer::is_available("rabbitmq-server", "PURLIN_RABBITMQ_REQUIRED") {
        return;
    }
    let (dir, tls) = (certificates(), own_address());
    let process = TestServer::rabbitmq(&format!(
        "listeners.ssl.1 = {tls}\nssl_options.cacertfile = {0}/ca.pem\n\
         ssl_options.certfile = {0}/server.pem\nssl_options.keyfile = {0}/server.key\n\
         ssl_options.verify = verify_peer\nssl_options.fail_if_no_peer_cert = true\n\
         max_message_size = {SIZE_MAX}\nconsumer_timeout = 8000",
        dir.path().display()
    ))
    .await;
    let server =
        Server { url: process.url("amqp"), process: process.into(), both: Barrier::new(2) };
    let (quorum, classic) = (RabbitMqQueue::Quorum, RabbitMqQueue::Classic);
    let cases = Vec::from_iter(Case::ALL.iter().copied().filter(|it| *it != Case::BrokerKilled));
    let variants = [(quorum, false), (quorum, true), (classic, false), (classic, true)];
    let conformance = variants.map(async |(kind, is_numbered)| {
        let rabbit = Rabbit::new(&server, kind, is_numbered).await;
        check_source(&rabbit, &cases).await;
        if !is_numbered {
            check_sink(&rabbit, &cases).await;
        }
    });
    let rabbit = Rabbit::new(&server, quorum, true).await;
    let tls_url = format!("amqps://purlin:{}@{tls}", TestServer::SECRET);
    tokio::join!(
        join_all(conformance),
        Box::pin(tls_and_a_changed_password_work(
            dir.path(),
            &tls_url,
            |it| RabbitMqSource::new("tls", it).declare(classic),
            |it| RabbitMqSink::new("tls", it).declare(classic),
        )),
        Box::pin(an_acknowledgement_timeout_starts_a_new_session(&rabbit)),
        Box::pin(a_running_source_reads_its_password_again(&server)),
        Box::pin(a_deleted_queue_starts_a_new_session(&rabbit)),
        Box::pin(a_message_that_no_queue_takes_is_not_written(&rabbit)),
        Box::pin(a_message_without_a_number_is_counted(&rabbit)),
    );
    Box::pin(a_large_batch_keeps_its_order_and_is_acknowledged(&rabbit)).await;
    Box::pin(a_killed_broker_loses_no_message(&server)).await;
}

/// After `kill -9`, RabbitMQ 3.10 may never elect a leader for a new quorum queue, so the queues are classic.
/// It has also come back without routing to a durable classic queue. The test declares its queues itself, so
/// a run in which the broker has lost one says nothing about the connectors, and is repeated.
async fn a_killed_broker_loses_no_message(server: &Server) {
    for _ in 0..3 {
        let (rabbit, killed) =
            (Rabbit::new(server, RabbitMqQueue::Classic, true).await, [Case::BrokerKilled]);
        tokio::select! {
            biased;
            () = rabbit.lost_queue.notified() => {}
            _ = Box::pin(join(check_source(&rabbit, &killed), check_sink(&rabbit, &killed))) => return,
        }
    }
    panic!("the broker lost a queue in each restart: {}", server.process.lock().await.log());
}

async fn an_acknowledgement_timeout_starts_a_new_session(rabbit: &Rabbit<'_>) {
    let (store, sink) = (TestStore::default(), TestSink::default());
    rabbit.create("timeout").await;
    rabbit.publish("timeout", &numbered(0..3)).await;
    sink.faults().always(Fault::Hang);
    let run = start(&store, rabbit.source("timeout"), &sink);
    run.until(|status| status.counts.read > 3).await;
    sink.faults().clear();
    run.until(|_| store.counts().done == 3 && store.counts().repeated > 0).await;
    run.drain().await;
    assert_eq!((store.holes(), rabbit.read_back("timeout").await), (vec![], vec![]));
}

async fn a_running_source_reads_its_password_again(server: &Server) {
    let rabbit = Rabbit::new(server, RabbitMqQueue::Classic, false).await;
    rabbit.create("password").await;
    let run = start(&TestStore::default(), rabbit.source("password"), &TestSink::default());
    run.until(|status| !status.partitions.is_empty()).await;
    let path = rabbit.dir.path().join("url");
    let url = fs::read_to_string(&path).expect("it was written");
    fs::write(&path, url.replace(TestServer::SECRET, "expired-secret")).expect("it is writable");
    rabbit.proxy.cut();
    let error = until_error(&run, "ACCESS_REFUSED").await.error.unwrap_or_default();
    let address = rabbit.proxy.address().to_string();
    assert!(error.contains(&address) && !error.contains("-secret"), "{error}");
    fs::write(&path, url).expect("it is writable");
    rabbit.publish("password", &numbered(0..1)).await;
    run.until(|status| status.counts.done == 1).await;
}

async fn a_deleted_queue_starts_a_new_session(rabbit: &Rabbit<'_>) {
    let source = RabbitMqSource::new("deleted", rabbit.connection.clone());
    let run = start(&TestStore::default(), source, &TestSink::default());
    for count in 1..=2 {
        until_error(&run, "NOT_FOUND").await;
        rabbit.create("deleted").await;
        rabbit.publish("deleted", &numbered(0..1)).await;
        run.until(|status| status.counts.done == count).await;
        let channel = rabbit.channel().await;
        channel.queue_delete("deleted".into(), Default::default()).await.expect("it is deleted");
    }
}

async fn a_message_that_no_queue_takes_is_not_written(rabbit: &Rabbit<'_>) {
    let sink = RabbitMqSink::new("late", rabbit.connection.clone());
    let (routed, missing) = (sink.clone().exchange("amq.direct"), sink.clone().exchange("missing"));
    assert_fails(write(&sink, numbered(0..3)).await, Unavailable, "no queue for late");
    assert_fails(write(&routed, numbered(0..3)).await, Unavailable, "amq.direct/late");
    assert_fails(write(&missing, numbered(0..3)).await, Unavailable, "NOT_FOUND");

    let (channel, mut limit) = (rabbit.channel().await, FieldTable::default());
    limit.insert("x-max-length".into(), AMQPValue::LongInt(3));
    limit.insert("x-overflow".into(), AMQPValue::LongString("reject-publish".into()));
    let (name, none) = (|| "late".into(), FieldTable::default());
    channel.queue_declare(name(), QueueDeclareOptions::durable(), limit).await.expect("it is new");
    let bound = channel.queue_bind(name(), "amq.direct".into(), name(), Default::default(), none);
    bound.await.expect("it is bound");
    write(&routed, numbered(0..3)).await.expect("the queue has space");
    assert_fails(write(&routed, numbered(3..4)).await, Unavailable, "full");
    let wide = Message::new("").with_header("wide", vec![0; 200_000]);
    assert_fails(write(&routed, vec![wide]).await, Rejected, "frame_max");
    assert_eq!(rabbit.read_back("late").await.len(), 3);
}

async fn a_message_without_a_number_is_counted(rabbit: &Rabbit<'_>) {
    let (store, sink) =
        (TestStore::default(), RabbitMqSink::new("mixed", rabbit.connection.clone()));
    let messages = ["7", "eight", "8"].map(|number| Message::new("").with_header("number", number));
    write(&sink.declare(rabbit.kind), messages.into()).await.expect("the queue is declared");
    let run = start(&store, rabbit.source("mixed"), &TestSink::default());
    run.until(|_| store.counts().done == 3).await;
    let ledgers = store.partitions();
    assert_eq!((ledgers["mixed"].counts.done, ledgers["mixed/numbered"].start), (1, Some(7)));
}

async fn a_large_batch_keeps_its_order_and_is_acknowledged(rabbit: &Rabbit<'_>) {
    let (store, sink, sent) = (TestStore::default(), TestSink::default(), numbered(0..3_000));
    rabbit.create("large").await;
    write(&rabbit.sink("large"), sent.clone()).await.expect("it is confirmed");
    let run = start(&store, RabbitMqSource::new("large", rabbit.connection.clone()), &sink);
    run.until(|status| status.counts.done == 3_000).await;
    run.drain().await;
    assert!(sink.messages().iter().map(Message::payload).eq(sent.iter().map(Message::payload)));
    assert_eq!(rabbit.read_back("large").await, []);
}

#[test]
fn invalid_options_are_refused() {
    for (options, text) in [
        ("url = 'amqp://a', urlfile = 'a'", "unknown field `urlfile`"),
        ("url = 'amqp://a', url_file = 'a'", "either url or url_file"),
        ("url = 'amqp://user:secret@a'", "set url_file"),
        ("url = 'http://a'", "amqp://"),
        ("url = 'amqp://a', ca_file = 'ca.pem'", "amqps://"),
        ("url = 'amqps://a', cert_file = 'a.pem'", "key_file"),
        ("url = 'amqp://a', declare = 'stream'", "quorum"),
        ("url = 'amqp://a', sequence_header = ''", "1 to 255 bytes"),
    ] {
        assert_refused(RabbitMqSource::checked, &format!("rabbitmq = 'q', {options}"), text);
    }
    let table = "rabbitmq = 'q', url = 'amqp://a', exchange = 'e', declare = 'quorum'";
    assert_refused(RabbitMqSink::checked, table, "cannot be set with exchange");
    let sink: RabbitMqSink = toml::from_str("rabbitmq = 'q'\nurl_file = 'a.url'").unwrap();
    assert!(format!("{:?}", sink.checked(Path::new("/etc"))).contains("/etc/a.url"));
}

impl<'a> Rabbit<'a> {
    async fn new(server: &'a Server, kind: RabbitMqQueue, is_numbered: bool) -> Self {
        let address = server.process.lock().await.address();
        let proxy = Proxy::to(address).await.expect("a port is free");
        let url = server.url.replace(&address.to_string(), &proxy.address().to_string());
        let dir = tempfile::tempdir().expect("it is created");
        let connection = connection(dir.path(), "url", &url);
        Self {
            server,
            proxy,
            connection,
            kind,
            is_numbered,
            dir,
            created: Mutex::default(),
            lost_queue: Notify::new(),
        }
    }

    async fn channel(&self) -> Channel {
        let connection = lapin::Connection::connect(&self.server.url, Default::default()).await;
        connection.expect("it connects").create_channel().await.expect("it opens")
    }
}

impl System for Rabbit<'_> {
    fn abilities(&self) -> &[Ability] {
        use Ability::{Binary, Cut, Delete, Headers, Ids, Keys, Kill};
        &[Delete, Binary, Cut, Headers, Ids, Keys, Kill][usize::from(!self.is_numbered)..]
    }

    async fn create(&self, target: &str) {
        let (kind, mut arguments) =
            (format!("{:?}", self.kind).to_lowercase(), FieldTable::default());
        arguments.insert("x-queue-type".into(), AMQPValue::LongString(kind.into()));
        let (channel, durable) = (self.channel().await, QueueDeclareOptions::durable());
        channel.queue_declare(target.into(), durable, arguments).await.expect("it is new");
        self.created.lock().await.push(target.to_owned());
    }

    async fn kill(&self) {
        if self.server.both.wait().await.is_leader() {
            let mut process = self.server.process.lock().await;
            // The broker confirms a declaration up to two seconds before it writes it.
            let dir = process.dir().join("data/rabbit@localhost");
            let is_written = |queue: &str| {
                let files = fs::read_dir(&dir).into_iter().flatten().flatten();
                let mut texts = files.filter_map(|file| fs::read(file.path()).ok());
                texts.any(|text| String::from_utf8_lossy(&text).contains(queue))
            };
            let queues = ["source_brokerkilled", "sink_brokerkilled"];
            until("the queues are on disk", || queues.iter().all(|it| is_written(it))).await;
            process.kill();
        }
        self.server.both.wait().await;
    }

    async fn restart(&self) {
        if self.server.both.wait().await.is_leader() {
            self.server.process.lock().await.restart().await;
        }
        self.server.both.wait().await;
        let (channel, created) = (self.channel().await, self.created.lock().await.clone());
        for queue in created {
            let passive = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::durable() };
            if channel.queue_declare(queue.into(), passive, FieldTable::default()).await.is_err() {
                self.lost_queue.notify_one();
                std::future::pending::<()>().await;
            }
        }
    }

    fn proxy(&self) -> Option<&Proxy> {
        Some(&self.proxy)
    }
}

impl SourceSystem for Rabbit<'_> {
    fn source(&self, target: &str) -> impl Source {
        let source = RabbitMqSource::new(target, self.connection.clone());
        if self.is_numbered { source.sequence_header("number") } else { source }
    }

    async fn publish(&self, target: &str, messages: &[Message]) {
        let (channel, mut confirms) = (self.channel().await, Vec::new());
        channel.confirm_select(Default::default()).await.expect("it confirms");
        for message in messages {
            let (mut headers, text) =
                (FieldTable::default(), String::from_utf8_lossy(message.payload()));
            let mut digits = text.split("mark-").skip(1).flat_map(|it| it.split(['"', ' ']));
            let number = digits.next().and_then(|it| it.parse().ok()).expect("it has a mark");
            headers.insert("number".into(), AMQPValue::LongLongInt(number));
            let own = message.headers().iter().map(|(name, value)| (name.as_str(), value));
            for (name, value) in own.chain(message.key().map(|key| ("purlin-key", key))) {
                headers.insert(name.into(), AMQPValue::LongString(value.to_vec().into()));
            }
            let properties = BasicProperties::default().with_delivery_mode(2).with_headers(headers);
            let properties = properties.with_message_id(message.id().unwrap_or_default().into());
            let (options, payload) = (Default::default(), message.payload());
            let sent =
                channel.basic_publish("".into(), target.into(), options, payload, properties);
            confirms.push(sent.await.expect("it is sent"));
        }
        assert!(join_all(confirms).await.iter().all(|it| it.as_ref().is_ok_and(|it| it.is_ack())));
    }

    async fn delete(&self, target: &str) {
        self.channel()
            .await
            .queue_purge(target.into(), Default::default())
            .await
            .expect("it exists");
    }
}

impl SinkSystem for Rabbit<'_> {
    fn sink(&self, target: &str) -> impl Sink {
        RabbitMqSink::new(target, self.connection.clone())
    }

    async fn read_back(&self, target: &str) -> Vec<Message> {
        let (channel, mut messages) = (self.channel().await, Vec::new());
        let get = async || channel.basic_get(target.into(), BasicGetOptions { no_ack: true }).await;
        while let Some(got) = get().await.expect("the queue exists") {
            assert_eq!(*got.properties.delivery_mode(), Some(2), "it is persistent");
            let id = got.properties.message_id().clone().unwrap_or_default();
            let mut message = Message::new(got.data.clone()).with_id(id);
            for (name, value) in got.properties.headers().iter().flatten() {
                let value = value.as_long_string().map(|it| it.as_bytes().to_vec());
                message = match name.as_str() {
                    "purlin-key" => message.with_key(value.unwrap_or_default()),
                    name => message.with_header(name, value.unwrap_or_default()),
                };
            }
            messages.push(message);
        }
        messages
    }

    fn poison(&self) -> Option<Message> {
        Some(Message::new(vec![0; SIZE_MAX + 1]))
    }
}
