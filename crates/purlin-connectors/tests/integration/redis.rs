//! Redis streams. Each test starts its own server.

use std::{ops::Range, time::Duration};

use purlin_connectors::{Connection, RedisSink, RedisSource};
use purlin_fixtures::{TestServer, eventually, own_address, until_async};
use purlin_pipeline_engine::{
    FailureKind::Unavailable,
    MESSAGE_BYTES_MAX, Message, Notation, Pipeline, Sink, Source,
    conformance::{
        Ability, Case, Proxy, SinkSystem, SourceSystem, System, check_sink, check_source,
    },
    testing::{Fault, TestRun, TestSink, TestStore},
};
use redis::{Client, Cmd, FromRedisValue, Value, aio::MultiplexedConnection, cmd};
use tempfile::TempDir;
use tokio::sync::Mutex;

use crate::brokers::{
    assert_fails, assert_refused, certificates, connection, numbered, start,
    tls_and_a_changed_password_work, until_error, write,
};

const CLAIM_AFTER: Duration = Duration::from_secs(1);
const NEVER: Duration = Duration::from_secs(3_600);

type Entries = Vec<(String, Vec<(String, Vec<u8>)>)>;

/// Each stream has the group `g`.
struct Redis {
    server: Mutex<TestServer>,
    client: Client,
    proxy: Proxy,
    connection: Connection,
    _dir: TempDir,
}

#[tokio::test]
async fn no_fault_makes_the_source_lose_a_message() {
    let Some(redis) = Redis::start().await else { return };
    assert_eq!(check_source(&redis, Case::ALL).await, Case::ALL);
}

#[tokio::test]
async fn no_fault_makes_the_sink_lose_a_message() {
    let Some(redis) = Redis::start().await else { return };
    check_sink(&redis, Case::ALL).await;
}

#[tokio::test]
async fn several_nodes_leave_no_hole_while_the_sink_trims() {
    let Some(redis) = Redis::start().await else { return };
    let (store, sink) = (TestStore::default(), TestSink::default());
    let runs = ["a", "b", "c"].map(|node| redis.node(node, CLAIM_AFTER, &store, &sink));
    runs[0].until(|status| !status.partitions.is_empty()).await;
    let (writer, [first, others @ ..]) =
        (RedisSink::new("s", redis.connection.clone()).trim_to(1), runs);
    let mut first = Some(first);
    for part in 0..50 {
        write(&writer, numbered(part * 100..part * 100 + 100)).await.expect("it is written");
        first.take_if(|_| part == 25);
    }
    let is_complete =
        || store.partitions().get("s").is_some_and(|it| Some(it.floor) == it.source_end);
    others[0].until(|_| store.counts().done == 5_000 && is_complete()).await;
    assert_eq!(store.holes(), []);
    assert_eq!(store.partitions()["s"].closed.as_slice().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn overlapping_writes_and_reads_keep_their_order() {
    let Some(redis) = Redis::start().await else { return };
    let (store, sink) = (TestStore::default(), TestSink::default());
    let sent = Vec::from_iter(numbered(0..6_000).into_iter().map(|it| it.with_key("lane")));
    write(&redis.sink("s"), sent.clone()).await.expect("it is written");
    redis.node("a", NEVER, &store, &sink).until(|_| store.counts().done == 6_000).await;
    assert!(sink.messages().iter().map(Message::payload).eq(sent.iter().map(Message::payload)));
    assert_eq!((store.counts().read, store.holes()), (6_000, vec![]));
}

#[tokio::test]
async fn entries_are_claimed_only_from_a_consumer_that_has_stopped() {
    let Some(redis) = Redis::start().await else { return };
    let (store, hanging, sink) = (TestStore::default(), TestSink::default(), TestSink::default());
    hanging.faults().always(Fault::Hang);
    redis.add(1..11).await;
    let first = redis.node("a", CLAIM_AFTER, &store, &hanging);
    first.until(|status| status.counts.read == 10).await;
    let second = redis.node("b", CLAIM_AFTER, &store, &sink);
    first.until(|status| status.oldest_ms > 2_500).await;
    assert_eq!(second.status().await.counts.read, 0);
    first.crash().await;
    second.until(|_| store.counts().done == 10).await;
    assert_eq!((store.counts().repeated, store.holes()), (10, Vec::new()));
    let consumers = async || redis.run::<Vec<Value>>("XINFO CONSUMERS s g").await.len();
    until_async("the stopped consumer is deleted", async || consumers().await == 1).await;
}

#[tokio::test]
async fn a_drain_returns_its_entries_at_once() {
    let Some(redis) = Redis::start().await else { return };
    let (store, failing, sink) = (TestStore::default(), TestSink::default(), TestSink::default());
    failing.faults().always(Fault::Unavailable);
    redis.add(1..11).await;
    let first = redis.node("a", NEVER, &store, &failing);
    first.until(|status| status.counts.read == 10).await;
    first.drain().await;
    redis.node("b", NEVER, &store, &sink).until(|_| store.counts().done == 10).await;
}

#[tokio::test]
async fn the_ledger_names_pending_and_unread_entries_that_were_trimmed() {
    let Some(redis) = Redis::start().await else { return };
    let (store, sink) = redis.after_a_crash(1..4, 4..7).await;
    redis.add(7..12).await;
    redis.run::<()>("XTRIM s MINID 10").await;
    let run = redis.node("a", NEVER, &store, &sink);
    run.until(|_| store.counts().done == 5).await;
    let expected = [
        "6-1..10-0: 3 entries were trimmed or deleted before they were read",
        "3-1..6-1: 3 entries were trimmed or deleted while they were pending",
    ];
    assert_eq!(holes(&store), expected);
    let consumers = async || redis.run::<Vec<Value>>("XINFO CONSUMERS s g").await.len();
    until_async("Redis forgets the losses", async || consumers().await == 1).await;
    // Trimming up to the last entry that was read loses nothing.
    run.drain().await;
    redis.run::<()>("XTRIM s MAXLEN 0").await;
    redis.add(12..13).await;
    redis.node("a", NEVER, &store, &sink).until(|_| store.counts().done == 6).await;
    assert_eq!(holes(&store), expected);
}

#[tokio::test]
async fn a_loss_survives_the_node_that_found_it() {
    let Some(redis) = Redis::start().await else { return };
    let (store, sink) = redis.after_a_crash(1..4, 4..4).await;
    redis.add(4..9).await;
    redis.run::<()>("XTRIM s MINID 7").await;
    // This node's ledger is discarded, as if the node was killed before it could write.
    let hanging = TestSink::default();
    hanging.faults().always(Fault::Hang);
    redis
        .node("a", NEVER, &TestStore::default(), &hanging)
        .until(|status| status.counts.read == 2)
        .await;
    redis.node("a", NEVER, &store, &sink).until(|_| store.counts().done == 5).await;
    assert_eq!(
        holes(&store),
        ["3-1..7-0: 3 entries were trimmed or deleted before they were read"]
    );
}

#[tokio::test]
async fn the_ledger_names_single_entries_that_were_deleted() {
    let Some(redis) = Redis::start().await else { return };
    let (store, sink) = redis.after_a_crash(1..4, 4..7).await;
    redis.add(7..11).await;
    redis.run::<()>("XDEL s 2-0 5-0 8-0 9-0").await;
    let run = redis.node("a", NEVER, &store, &sink);
    run.until(|_| store.counts().done == 7).await;
    redis
        .run::<()>("EVAL redis.call('XADD','s','11-0','a','b');redis.call('XDEL','s','11-0') 0")
        .await;
    run.until(|_| store.holes().len() == 3).await;
    let starts =
        ["4-1..5-1: 1 entries", "7-1..9-1: XDEL deleted 9-0", "10-1..11-1: XDEL deleted 11-0"];
    assert!(
        holes(&store).iter().zip(starts).all(|(hole, start)| hole.starts_with(start)),
        "{store:?}"
    );
}

#[tokio::test]
async fn the_ledger_shows_a_deleted_stream_and_a_restart_from_an_older_file() {
    let Some(redis) = Redis::start().await else { return };
    let (store, sink) = redis.after_a_crash(1..4, 4..7).await;
    redis.run::<()>("DEL s").await;
    redis.add(1..3).await;
    redis.run::<()>("XGROUP CREATE s g $").await;
    redis.add(9..10).await;
    let run = redis.node("a", NEVER, &store, &sink);
    run.until(|_| store.counts().done == 4).await;
    run.drain().await;
    assert!(holes(&store)[0].starts_with("3-1..6-1: Redis no longer has"), "{store:?}");

    redis.run::<()>("DEL s").await;
    redis.add(20..21).await;
    redis.node("a", NEVER, &store, &sink).until(|_| store.counts().done == 5).await;
    assert!(holes(&store)[1].starts_with("9-1..20-0: the stream or its group"), "{store:?}");
}

#[tokio::test]
async fn a_new_group_has_no_hole_before_its_start() {
    let Some(redis) = Redis::start().await else { return };
    redis.add(1..6).await;
    redis.run::<()>("XTRIM s MINID 3").await;
    let source = |group| RedisSource::new("s", redis.connection.clone()).group(group);
    let ([all, new], sink) = ([(); 2].map(|()| TestStore::default()), TestSink::default());
    let runs =
        [start(&all, source("all"), &sink), start(&new, source("new").start_at_end(), &sink)];
    runs[1].until(|status| !status.partitions.is_empty()).await;
    redis.add(6..7).await;
    runs[0].until(|_| (all.counts().done, new.counts().done) == (4, 1)).await;
    assert_eq!([all.holes(), new.holes()], [[], []]);
}

#[tokio::test]
async fn the_sink_trims_nothing_that_a_group_needs() {
    let Some(redis) = Redis::start().await else { return };
    let sink = RedisSink::new("s", redis.connection.clone()).trim_to(150);
    let write_and_trim = async || {
        write(&sink, numbered(0..1)).await.expect("it is written");
        redis.run::<Entries>("XRANGE s - + COUNT 1").await.remove(0).0
    };
    redis.add(1..1_001).await;
    for line in [
        "XGROUP CREATE s unread 250",
        "XGROUP CREATE s pending 450",
        "XREADGROUP GROUP pending c STREAMS s >",
    ] {
        redis.run::<()>(line).await;
    }
    // Redis trims whole nodes of 100 entries.
    assert_eq!(write_and_trim().await, "201-0");
    redis.run::<()>("XGROUP SETID s unread $").await;
    assert_eq!(write_and_trim().await, "401-0");
    redis.run::<()>("XGROUP DESTROY s pending").await;
    assert_eq!(write_and_trim().await, "801-0");
}

#[tokio::test]
async fn a_full_server_refuses_the_sink_and_still_feeds_the_source() {
    let Some(redis) = Redis::start().await else { return };
    let (store, sink) = redis.after_a_crash(1..4, 4..7).await;
    redis.add(7..10).await;
    redis.run::<()>("CONFIG SET maxmemory 1").await;
    assert_fails(write(&redis.sink("s"), numbered(0..2)).await, Unavailable, "OOM");
    redis.node("a", NEVER, &store, &sink).until(|_| store.counts().done == 9).await;
}

#[tokio::test]
async fn entries_of_other_programs_are_usable() {
    let Some(redis) = Redis::start().await else { return };
    let fields = [("z", &b"1.10"[..]), ("user", b"7"), ("raw", b"\xff\0")];
    redis.query::<()>(cmd("XADD").arg(("s", "*", &fields[..]))).await;
    redis.run::<()>("XADD s * kind paid body {} user 8").await;
    redis.query::<()>(cmd("XADD").arg(("s", "*", "body", vec![0_u8; MESSAGE_BYTES_MAX + 1]))).await;
    let (store, sink) = (TestStore::default(), TestSink::default());
    let source =
        RedisSource::new("s", redis.connection.clone()).payload_field("body").key_field("user");
    let run = start(&store, source, &sink);
    run.until(|_| (store.counts().done, store.counts().dead) == (2, 1)).await;
    let parts = |it: &Message| format!("{:?}", (it.payload(), it.key(), it.headers()));
    let expected = [
        Message::new(r#"{"z":"1.10","user":"7","raw":[255,0]}"#).with_key("7"),
        Message::new("{}").with_key("8").with_header("kind", "paid"),
    ];
    assert_eq!(Vec::from_iter(sink.messages().iter().map(parts)), expected.each_ref().map(parts));
    redis.run::<()>("XADD s 99999999999999999-0 a b").await;
    until_error(&run, "let Redis choose the ids").await;
}

#[tokio::test]
async fn a_server_can_start_late() {
    let Some(redis) = Redis::start().await else { return };
    redis.kill().await;
    let (store, sink) = (TestStore::default(), redis.sink("s"));
    let run = redis.node("a", NEVER, &store, &TestSink::default());
    until_error(&run, "cannot connect").await;
    assert_fails(write(&sink, numbered(0..1)).await, Unavailable, "cannot connect");
    redis.restart().await;
    write(&sink, numbered(0..1)).await.expect("it connects again");
    run.until(|status| store.counts().done == 1 && status.error.is_none()).await;
}

/// The user has only the rights that the manual lists.
#[tokio::test]
async fn tls_works_and_a_changed_password_is_read() {
    if !is_available() {
        return;
    }
    let (dir, address, secret) = (certificates(), own_address(), TestServer::SECRET);
    let (host, port) = (address.ip(), address.port());
    let command_line = format!(
        "redis-server --bind {host} --port 0 --tls-port {port} --tls-cert-file server.pem --tls-key-file \
         server.key --tls-ca-cert-file ca.pem --user default off --user purlin on >{secret} ~s +@stream +eval \
         +multi +exec +exists +time"
    );
    let server = TestServer::start(dir, address, command_line).await;
    let url = format!("rediss://purlin:{secret}@{address}");
    let (source, sink) = (|it| RedisSource::new("s", it), |it| RedisSink::new("s", it).trim_to(10));
    Box::pin(tls_and_a_changed_password_work(server.dir(), &url, source, sink)).await;
}

#[test]
fn invalid_options_are_refused() {
    for (options, text) in [
        ("grup = 'g'", "unknown field `grup`"),
        ("group = ''", "group must not be empty"),
        ("claim_after = '1ms'", "at least"),
        ("claim_after = 'soon'", "duration"),
        ("payload_field = 'key'", "must differ"),
    ] {
        assert_refused(
            RedisSource::checked,
            &format!("redis = 's', url = 'redis://r', {options}"),
            text,
        );
    }
    assert_refused(RedisSink::checked, "redis = '', url = 'redis://r'", "1 to 300 bytes");
    assert_refused(RedisSink::checked, "redis = 's', url = 'redis://r', trim_to = 0", "above 0");
    assert_refused(RedisSink::checked, "redis = 's', url = 'redis://:secret@r'", "url_file");
}

fn is_available() -> bool {
    TestServer::is_available("redis-server", "PURLIN_REDIS_REQUIRED")
}

fn holes(store: &TestStore) -> Vec<String> {
    let id = |position| Notation::StreamId.format(position);
    let holes = store.holes().into_iter();
    holes
        .map(|it| format!("{}..{}: {}", id(it.positions.start), id(it.positions.end), it.cause))
        .collect()
}

impl Redis {
    async fn start() -> Option<Self> {
        let (address, dir) =
            (is_available().then(own_address)?, || tempfile::tempdir().expect("it works"));
        let (host, port) = (address.ip(), address.port());
        // Each command is written to the file before its answer, which is enough for `kill -9`.
        let command_line = format!(
            "redis-server --bind {host} --port {port} --protected-mode no --appendonly yes --appendfsync no"
        );
        let server = TestServer::start(dir(), address, command_line).await.into();
        let (proxy, dir) = (Proxy::to(address).await.expect("a port is free"), dir());
        let connection = connection(dir.path(), "url", &format!("redis://{}", proxy.address()));
        let client = Client::open(format!("redis://{address}")).expect("it is a URL");
        Some(Self { server, client, proxy, connection, _dir: dir })
    }

    async fn connect(&self) -> MultiplexedConnection {
        let config = redis::AsyncConnectionConfig::new().set_response_timeout(None);
        let connect = async || {
            let mut redis =
                self.client.get_multiplexed_async_connection_with_config(&config).await.ok()?;
            // The server refuses this while it loads its file.
            cmd("DBSIZE").exec_async(&mut redis).await.ok().map(|()| redis)
        };
        Box::pin(eventually("Redis answers", connect)).await
    }

    async fn query<T: FromRedisValue>(&self, command: &Cmd) -> T {
        command.query_async(&mut self.connect().await).await.expect("the command is valid")
    }

    async fn run<T: FromRedisValue>(&self, line: &str) -> T {
        self.query(Cmd::new().arg(Vec::from_iter(line.split(' ')))).await
    }

    /// Adds an entry to `s` in each of these milliseconds.
    async fn add(&self, times: Range<u64>) {
        let mut redis = self.connect().await;
        for time in times {
            cmd("XADD")
                .arg(("s", time, "payload", time))
                .exec_async(&mut redis)
                .await
                .expect("it is new");
        }
    }

    fn node(
        &self,
        name: &str,
        claim_after: Duration,
        store: &TestStore,
        sink: &TestSink,
    ) -> TestRun {
        let source =
            RedisSource::new("s", self.connection.clone()).group("g").claim_after(claim_after);
        TestRun::start_on(store, name, Pipeline::read::<Message>("test", source).to(sink.clone()))
    }

    /// Adds entries to `s`, and kills the node `a` when some are settled and the others are pending.
    async fn after_a_crash(
        &self,
        settled: Range<u64>,
        pending: Range<u64>,
    ) -> (TestStore, TestSink) {
        let (store, sink) = (TestStore::default(), TestSink::default());
        self.add(settled.clone()).await;
        let run = self.node("a", CLAIM_AFTER, &store, &sink);
        run.until(|_| store.counts().done == settled.end - settled.start).await;
        until_async("they are acknowledged", async || self.unacknowledged("s").await == Some(0))
            .await;
        sink.faults().always(Fault::Hang);
        self.add(pending.clone()).await;
        let end = Notation::StreamId.parse(&format!("{}-1", pending.end - 1));
        let is_known = || store.partitions()["s"].source_end == end;
        run.until(|status| status.counts.read == pending.end - settled.start && is_known()).await;
        (store, TestSink::default())
    }
}

impl System for Redis {
    fn abilities(&self) -> &[Ability] {
        use Ability::{Binary, Cut, Delete, Headers, Ids, Keys, Kill};
        &[Binary, Cut, Delete, Headers, Ids, Keys, Kill]
    }

    async fn create(&self, _: &str) {}

    async fn kill(&self) {
        self.server.lock().await.kill();
    }

    async fn restart(&self) {
        self.server.lock().await.restart().await;
        self.connect().await;
    }

    fn proxy(&self) -> Option<&Proxy> {
        Some(&self.proxy)
    }
}

impl SourceSystem for Redis {
    fn source(&self, target: &str) -> impl Source {
        RedisSource::new(target, self.connection.clone()).group("g")
    }

    async fn publish(&self, target: &str, messages: &[Message]) {
        let mut commands = redis::pipe();
        for message in messages {
            commands.cmd("XADD").arg((target, "*", "payload", &message.payload()[..]));
            commands.arg(message.key().map(|key| ("key", &key[..])));
            commands.arg(message.id().map(|id| ("purlin-id", id)));
            commands.arg(Vec::from_iter(
                message.headers().iter().map(|(name, value)| (name, &value[..])),
            ));
        }
        commands.exec_async(&mut self.connect().await).await.expect("they are added");
    }

    async fn unacknowledged(&self, target: &str) -> Option<u64> {
        let [group]: [std::collections::HashMap<String, Option<String>>; 1] = self
            .run::<Vec<_>>(&format!("XINFO GROUPS {target}"))
            .await
            .try_into()
            .expect("it has one group");
        let field = |name: &str| group[name].as_deref().expect("Redis reports it");
        let unread: Entries =
            self.run(&format!("XRANGE {target} ({} +", field("last-delivered-id"))).await;
        Some(field("pending").parse::<u64>().expect("it is a number") + unread.len() as u64)
    }

    async fn delete(&self, target: &str) {
        self.run::<()>(&format!("XTRIM {target} MAXLEN 0")).await;
    }
}

impl SinkSystem for Redis {
    fn sink(&self, target: &str) -> impl Sink {
        RedisSink::new(target, self.connection.clone())
    }

    async fn read_back(&self, target: &str) -> Vec<Message> {
        let set = |message: Message, (name, value): (String, Vec<u8>)| match name.as_str() {
            "payload" => message.with_payload(value),
            "key" => message.with_key(value),
            "purlin-id" => message.with_id(String::from_utf8_lossy(&value)),
            _ => message.with_header(name.strip_prefix("header:").expect("it is a header"), value),
        };
        let entries: Entries = self.run(&format!("XRANGE {target} - +")).await;
        entries
            .into_iter()
            .map(|(_, fields)| fields.into_iter().fold(Message::default(), set))
            .collect()
    }
}
