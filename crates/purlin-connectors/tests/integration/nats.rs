//! NATS JetStream. Each test starts its own server.

use std::{collections::BTreeSet, fs, time::Duration};

use async_nats::{
    ConnectOptions, HeaderMap,
    jetstream::{self, Context, consumer::pull, stream},
};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use futures_util::future::join_all;
use nkeys::KeyPair;
use purlin_connectors::{Connection, NatsSink, NatsSource};
use purlin_fixtures::{TestServer, own_address, until};
use purlin_pipeline_engine::{
    FailureKind::{Rejected, Unavailable},
    Message, Sink, Source,
    conformance::{
        Ability, Case, Proxy, SinkSystem, SourceSystem, System, check_sink, check_source,
    },
    testing::{Fault, TestSink, TestStore},
};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::Mutex;

use crate::brokers::*;

const SIZE_MAX: i32 = 300_000;

/// A stream `T` stores `T.wanted`, and `T.other` for the tests with a filter.
struct Nats {
    server: Mutex<TestServer>,
    address: String,
    proxy: Proxy,
    connection: Connection,
    is_filtered: bool,
    _dir: TempDir,
}

#[tokio::test]
async fn no_fault_makes_the_source_lose_a_message() {
    let Some(nats) = Nats::start(false).await else { return };
    assert_eq!(check_source(&nats, Case::ALL).await, Case::ALL);
}

#[tokio::test]
async fn no_fault_makes_a_filter_cause_a_hole() {
    let Some(nats) = Nats::start(true).await else { return };
    check_source(&nats, Case::ALL).await;
}

#[tokio::test]
async fn no_fault_makes_the_sink_lose_or_repeat_a_message() {
    let Some(nats) = Nats::start(false).await else { return };
    check_sink(&nats, Case::ALL).await;
}

#[tokio::test]
async fn a_filter_hides_no_purge_and_leaves_the_ledger_small() {
    let Some(nats) = Nats::start(true).await else { return };
    let (store, sink) = (TestStore::default(), TestSink::default());
    let floor = || store.partitions().values().map(|ledger| ledger.floor).sum::<u64>();
    nats.create("s").await;
    nats.publish("s", &numbered(0..3_000)).await;
    let run = start(&store, nats.source("s"), &sink);
    run.until(|_| store.counts().done == 3_000).await;
    assert!(store.partitions().values().all(|ledger| ledger.closed.as_slice().len() == 1));
    // Only messages that were settled, or that have another subject.
    nats.delete("s").await;
    run.until(|_| floor() == 6_001).await;
    run.drain().await;
    assert_eq!(store.holes(), []);

    nats.publish("s", &numbered(0..5)).await;
    nats.delete("s").await;
    let run = start(&store, nats.source("s"), &sink);
    run.until(|_| !store.holes().is_empty()).await;
    assert_eq!(store.holes()[0].positions, 6_001..6_011);
}

#[tokio::test]
async fn two_filters_on_a_work_queue_cause_no_hole() {
    let Some(nats) = Nats::start(true).await else { return };
    let (subjects, retention) = (vec!["s.*".into()], stream::RetentionPolicy::WorkQueue);
    let config = stream::Config { name: "s".into(), subjects, retention, ..Default::default() };
    nats.context().await.create_stream(config).await.unwrap();
    nats.publish("s", &numbered(0..3_000)).await;
    let runs = ["wanted", "other"].map(|name| {
        let source = NatsSource::new("s", nats.connection.clone()).consumer(name);
        start(&TestStore::default(), source.subject(format!("s.{name}")), &TestSink::default())
    });
    for run in &runs {
        run.until(|_| run.store().partitions().values().any(|it| it.floor == 6_001)).await;
        assert_eq!((run.store().counts().done, run.store().holes()), (3_000, vec![]));
    }
}

#[tokio::test]
async fn two_nodes_share_more_bytes_than_one_request_brings() {
    let Some(nats) = Nats::start(false).await else { return };
    let (store, sink) = (TestStore::default(), TestSink::default());
    nats.create("s").await;
    nats.publish("s", &vec![Message::new(vec![0; 250_000]); 120]).await;
    let source = NatsSource::new("s", nats.connection.clone());
    let runs = [(); 2].map(|()| start(&store, source.clone(), &sink));
    runs[0].until(|_| store.counts().done == 120).await;
    assert_eq!((store.counts().read, store.holes()), (120, vec![]));
}

#[tokio::test]
async fn a_deleted_message_is_a_hole() {
    let Some(nats) = Nats::start(false).await else { return };
    nats.create("s").await;
    nats.publish("s", &numbered(0..3)).await;
    nats.stream("s").await.delete_message(2).await.unwrap();
    let store = TestStore::default();
    let run = start(&store, nats.source("s"), &TestSink::default());
    run.until(|_| !store.holes().is_empty()).await;
    assert_eq!((store.holes()[0].positions.clone(), store.counts().done), (2..3, 2));
}

#[tokio::test]
async fn a_message_that_waits_longer_than_ack_wait_is_not_delivered_again() {
    let Some(nats) = Nats::start(false).await else { return };
    nats.create("s").await;
    nats.publish("s", &numbered(0..3)).await;
    let sink = TestSink::default();
    sink.faults().next(1, Fault::Slow(Duration::from_secs(3)));
    let source = NatsSource::new("s", nats.connection.clone()).ack_wait(Duration::from_secs(2));
    let run = start(&TestStore::default(), source, &sink);
    run.until(|status| status.counts.done == 3).await;
    assert_eq!(
        nats.stream("s").await.consumer_info("test").await.unwrap().delivered.consumer_sequence,
        3
    );
}

#[tokio::test]
async fn a_stream_that_is_created_anew_is_another_partition() {
    let Some(nats) = Nats::start(false).await else { return };
    let store = TestStore::default();
    nats.server.lock().await.kill();
    let run = start(&store, nats.source("s"), &TestSink::default());
    until_error(&run, &format!("cannot connect to {}", nats.proxy.address())).await;
    nats.restart().await;
    for count in [3, 6] {
        nats.create("s").await;
        nats.publish("s", &numbered(0..3)).await;
        run.until(|_| store.counts().done == count).await;
        nats.context().await.delete_stream("s").await.unwrap();
    }
    assert_eq!((store.partitions().len(), store.holes()), (2, vec![]));
}

#[tokio::test]
async fn a_stream_whose_time_of_creation_changes_stays_one_partition() {
    let Some(nats) = Nats::start(false).await else { return };
    let (store, sink) = (TestStore::default(), TestSink::default());
    let read_until = async |count| {
        nats.publish("s", &numbered(0..3)).await;
        let run = start(&store, nats.source("s"), &sink);
        run.until(|_| store.counts().done >= count).await;
        run.drain().await;
    };
    // The server writes a consumer's state a little later. Its sixth byte is the last delivered position.
    let restart = async || {
        let state =
            nats.server.lock().await.dir().join("data/jetstream/$G/streams/s/obs/test/o.dat");
        until("the consumer is on disk", || fs::read(&state).is_ok_and(|it| it.get(5) == Some(&3)))
            .await;
        nats.kill().await;
        nats.restart().await;
    };
    nats.create("s").await;
    read_until(3).await;
    restart().await;
    // After this update and another restart, server 2.9 reports the time of the first restart.
    let before = nats.stream("s").await.cached_info().clone();
    let config = stream::Config { max_messages: 1_000, ..before.config };
    nats.context().await.update_stream(config).await.unwrap();
    restart().await;
    read_until(6).await;
    // Without the consumer, only the ledger's mark knows the new time.
    nats.stream("s").await.delete_consumer("test").await.unwrap();
    read_until(9).await;
    assert_eq!((store.partitions().len(), store.holes()), (1, vec![]));
}

#[tokio::test]
async fn a_connection_that_stops_answering_is_replaced() {
    let Some(nats) = Nats::start(false).await else { return };
    nats.create("s").await;
    let run = start(&TestStore::default(), nats.source("s"), &TestSink::default());
    run.until(|status| !status.partitions.is_empty()).await;
    nats.proxy.stall();
    until_error(&run, "NATS").await;
    nats.proxy.resume();
    nats.publish("s", &numbered(0..3)).await;
    run.until(|status| status.counts.done >= 3).await;
}

#[tokio::test]
async fn a_consumer_that_could_lose_messages_is_refused() {
    let Some(nats) = Nats::start(false).await else { return };
    nats.create("s").await;
    let named = |name: &str| pull::Config { durable_name: Some(name.into()), ..Default::default() };
    for (config, name, text) in [
        (pull::Config { max_deliver: 3, ..named("a") }, "a", "limit of deliveries"),
        (pull::Config { filter_subject: "s.other".into(), ..named("b") }, "b", "subject filter"),
    ] {
        let request = json!({ "stream_name": "s", "config": config });
        let (context, subject) =
            (nats.context().await, format!("CONSUMER.DURABLE.CREATE.s.{name}"));
        context.request::<_, _, Value>(subject, &request).await.unwrap();
        let source = NatsSource::new("s", nats.connection.clone()).consumer(name);
        until_error(&start(&TestStore::default(), source, &TestSink::default()), text).await;
    }
}

#[tokio::test]
async fn a_message_that_no_stream_takes_is_not_written() {
    let Some(nats) = Nats::start(false).await else { return };
    let sink = nats.sink("s");
    assert_fails(write(&sink, numbered(0..3)).await, Unavailable, "no stream stores it");
    nats.create("s").await;
    assert_fails(write(&sink, vec![Message::new(vec![0; 2 << 20])]).await, Rejected, "size");
    let binary = Message::new("").with_header("a", &b"\xff"[..]);
    assert_fails(write(&sink, vec![binary]).await, Rejected, "cannot carry");
    let command = Message::new("").with_header("Nats-Expected-Stream", "another");
    write(&sink, vec![command]).await.unwrap();
    assert_eq!(nats.read_back("s").await.len(), 1);
}

#[tokio::test]
async fn tls_and_a_changed_password_need_no_restart() {
    if !is_available() {
        return;
    }
    let dir = certificates();
    let path = |name| dir.path().join(name);
    let (ca, cert, key) = (path("ca.pem"), path("server.pem"), path("server.key"));
    let tls =
        format!("tls {{ ca_file: {ca:?}, cert_file: {cert:?}, key_file: {key:?}, verify: true }}");
    let server = TestServer::nats(&tls).await;
    let options =
        ConnectOptions::with_user_and_password("purlin".into(), TestServer::SECRET.into());
    // The test's own client needs a provider if the build has several.
    #[expect(deprecated, reason = "the provider of purlin-net")]
    drop(rustls::crypto::ring::default_provider().install_default());
    let options = options.add_root_certificates(ca);
    let options = options.add_client_certificate(path("client.pem"), path("client.key"));
    let client = options.connect(server.address().to_string()).await.unwrap();
    jetstream::new(client).create_stream("s").await.unwrap();
    let (source, sink) = (|it| NatsSource::new("s", it), |it| NatsSink::new("s", it));
    Box::pin(tls_and_a_changed_password_work(dir.path(), &server.url("tls"), source, sink)).await;
}

#[tokio::test]
async fn a_token_a_key_and_a_credentials_file_authenticate() {
    if !is_available() {
        return;
    }
    let (operator, account) = (KeyPair::new_operator(), KeyPair::new_account());
    let (user, unlimited) =
        (KeyPair::new_user(), json!({ "subs": -1, "payload": -1, "data": -1, "conn": -1 }));
    let trust = format!(
        "operator: {}\nresolver: MEMORY\nresolver_preload {{ {}: {} }}",
        jwt(&operator, &operator, "operator", json!({})),
        account.public_key(),
        jwt(&operator, &account, "account", json!({ "limits": unlimited })),
    );
    let key = format!("authorization {{ users: [{{ nkey: {} }}] }}", user.public_key());
    let (seed, user_jwt) = (user.seed().unwrap(), jwt(&account, &user, "user", unlimited));
    let creds =
        format!("-----BEGIN NATS USER JWT-----\n{user_jwt}\n-----\n\n-----\n{seed}\n-----\n");
    for (config, token, file) in [
        ("authorization { token: \"a/b\" }", "a%2Fb@", None),
        (&key, "", Some(seed)),
        (&trust, "", Some(creds)),
    ] {
        let (dir, address) = (tempfile::tempdir().unwrap(), own_address());
        fs::write(dir.path().join("conf"), format!("listen: \"{address}\"\n{config}")).unwrap();
        let server = TestServer::start(dir, address, "nats-server -c conf".to_owned()).await;
        let mut sink = NatsSink::new("s", Connection::url(format!("nats://{address}")));
        assert_fails(write(&sink, numbered(0..1)).await, Unavailable, "authorization");
        sink = NatsSink::new(
            "s",
            connection(server.dir(), "url", &format!("nats://{token}{address}")),
        );
        if let Some(text) = file {
            fs::write(server.dir().join("creds"), text).unwrap();
            sink = sink.credentials_file(server.dir().join("creds"));
        }
        assert_fails(write(&sink, numbered(0..1)).await, Unavailable, "no stream stores it");
    }
}

#[test]
fn invalid_options_are_refused() {
    for (options, text) in [
        ("nats = 'S', durable = 'a'", "unknown field `durable`"),
        ("nats = 'a.b'", "the name of the stream"),
        ("nats = 'S', subject = 'a b'", "subject must"),
        ("nats = 'S', ack_wait = 'soon'", "not a duration"),
        ("nats = 'S', ack_wait = '1ms'", "between"),
    ] {
        assert_refused(NatsSource::checked, &format!("url = 'nats://a', {options}"), text);
    }
    assert_refused(NatsSink::checked, "nats = 'a.*', url = 'nats://a'", "the subject");
    assert_refused(NatsSink::checked, "nats = 'a', url = 'nats://secret@a'", "set url_file");
}

fn is_available() -> bool {
    TestServer::is_available("nats-server", "PURLIN_NATS_REQUIRED")
}

fn jwt(issuer: &KeyPair, subject: &KeyPair, kind: &str, mut nats: Value) -> String {
    (nats["type"], nats["version"]) = (json!(kind), json!(2));
    let claims = json!({ "iss": issuer.public_key(), "sub": subject.public_key(), "nats": nats });
    let parts = [json!({ "typ": "JWT", "alg": "ed25519-nkey" }), claims];
    let signed = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    let signature = issuer.sign(signed.as_bytes()).expect("it has a seed");
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature))
}

impl Nats {
    async fn start(is_filtered: bool) -> Option<Self> {
        let server = is_available().then(|| TestServer::nats(""))?.await;
        let proxy = Proxy::to(server.address()).await.expect("a port is free");
        let (address, dir) = (server.address().to_string(), tempfile::tempdir().expect("it works"));
        let url = server.url("nats").replace(&address, &proxy.address().to_string());
        let connection = connection(dir.path(), "url", &url);
        Some(Self { server: server.into(), address, proxy, connection, is_filtered, _dir: dir })
    }

    async fn context(&self) -> Context {
        let options =
            ConnectOptions::with_user_and_password("purlin".into(), TestServer::SECRET.into());
        jetstream::new(options.connect(&self.address).await.expect("it connects"))
    }

    async fn stream(&self, target: &str) -> stream::Stream {
        self.context().await.get_stream(target).await.expect("it exists")
    }
}

impl System for Nats {
    fn abilities(&self) -> &[Ability] {
        use Ability::{Binary, Cut, Deduplicates, Delete, Headers, Ids, Keys, Kill};
        // With a filter, a hole also has the positions of other subjects.
        &[Delete, Binary, Cut, Deduplicates, Headers, Ids, Keys, Kill]
            [usize::from(self.is_filtered)..]
    }

    async fn create(&self, target: &str) {
        let (name, subjects) = (target.to_owned(), vec![format!("{target}.*")]);
        let config =
            stream::Config { name, subjects, max_message_size: SIZE_MAX, ..Default::default() };
        self.context().await.create_stream(config).await.expect("it is new");
    }

    async fn kill(&self) {
        self.server.lock().await.kill();
    }

    async fn restart(&self) {
        self.server.lock().await.restart().await;
    }

    fn proxy(&self) -> Option<&Proxy> {
        Some(&self.proxy)
    }
}

impl SourceSystem for Nats {
    fn source(&self, target: &str) -> impl Source {
        let source = NatsSource::new(target, self.connection.clone()).consumer("test");
        let source = source.ack_wait(Duration::from_millis(500));
        if self.is_filtered { source.subject(format!("{target}.wanted")) } else { source }
    }

    async fn publish(&self, target: &str, messages: &[Message]) {
        let context = self.context().await;
        for messages in messages.chunks(500) {
            let mut acks = Vec::new();
            for message in messages {
                let mut headers = HeaderMap::new();
                let own = message.headers().iter().map(|(name, value)| (name.as_str(), &value[..]));
                let key = message.key().map(|key| ("purlin-key", &key[..]));
                for (name, value) in
                    own.chain(key).chain(message.id().map(|id| ("Nats-Msg-Id", id.as_bytes())))
                {
                    headers.insert(name, &*String::from_utf8_lossy(value));
                }
                let (subject, payload) = (format!("{target}.wanted"), message.payload().clone());
                acks.push(context.publish_with_headers(subject, headers, payload).await);
                if self.is_filtered {
                    acks.push(context.publish(format!("{target}.other"), "other".into()).await);
                }
            }
            let stored = join_all(acks.into_iter().map(async |ack| ack?.await)).await;
            assert!(stored.iter().all(Result::is_ok), "{stored:?}");
        }
    }

    async fn unacknowledged(&self, target: &str) -> Option<u64> {
        let info = self.stream(target).await.consumer_info("test").await.expect("it exists");
        Some(info.num_pending + info.num_ack_pending as u64)
    }

    async fn delete(&self, target: &str) {
        self.stream(target).await.purge().await.expect("it is purged");
    }
}

impl SinkSystem for Nats {
    fn sink(&self, target: &str) -> impl Sink {
        NatsSink::new(format!("{target}.wanted"), self.connection.clone())
    }

    async fn read_back(&self, target: &str) -> Vec<Message> {
        let (stream, mut messages) = (self.stream(target).await, Vec::new());
        for sequence in 1..=stream.cached_info().state.last_sequence {
            let stored = stream.get_raw_message(sequence).await.expect("it exists");
            let headers = Vec::from_iter(stored.headers.iter());
            messages.push(headers.iter().fold(
                Message::new(stored.payload),
                |message, (name, values)| match (name.as_ref(), values[0].to_string()) {
                    ("purlin-key", key) => message.with_key(key),
                    ("purlin-id", id) => message.with_id(id),
                    (name, value) => message.with_header(name, value),
                },
            ));
        }
        messages
    }

    fn poison(&self) -> Option<Message> {
        Some(Message::new(vec![0; SIZE_MAX as usize + 1]))
    }
}

/// The first restore is noticed at the start. After the second, the stream grows before the pipeline starts.
#[tokio::test]
async fn a_restored_stream_gives_its_new_messages_new_identities() {
    if !is_available() {
        return;
    }
    let (mut server, store, received) =
        (TestServer::nats("").await, TestStore::default(), TestSink::default());
    let url = connection(server.dir(), "url", &server.url("nats"));
    let options = ConnectOptions::new();
    let options = options.user_and_password("purlin".into(), TestServer::SECRET.into());
    let client = options.connect(server.address().to_string()).await.unwrap();
    jetstream::new(client).create_stream("s").await.unwrap();
    let copy = async |server: &mut TestServer, script: &str| {
        server.kill();
        let mut shell = std::process::Command::new("sh");
        assert!(shell.args(["-c", script]).current_dir(server.dir()).status().unwrap().success());
        server.restart().await;
    };
    copy(&mut server, "cp -a data saved").await;
    for numbers in [0..3, 3..5, 5..9] {
        write(&NatsSink::new("s", url.clone()), numbered(numbers.clone())).await.unwrap();
        let source = NatsSource::new("s", url.clone()).ack_wait(Duration::from_millis(500));
        let run = start(&store, source, &received);
        run.until(|_| store.counts().done == numbers.end).await;
        run.drain().await;
        copy(&mut server, "rm -r data && cp -a saved data").await;
    }
    let messages = received.messages();
    assert_eq!(BTreeSet::from_iter(messages.iter().map(Message::identity)).len(), 9);
    assert_eq!((store.partitions().len(), store.holes()), (3, Vec::new()));
}
