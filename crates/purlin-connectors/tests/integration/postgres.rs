//! The PostgreSQL source and sink, against a real server.

use std::{collections::BTreeSet, fs, path::Path, time::Duration};

use purlin_connectors::{PostgresSink, PostgresSource};
use purlin_fixtures::{TestPostgres, until_async};
use purlin_pipeline_engine::{
    Batch, Failure, FailureKind, Ledger, MESSAGE_BYTES_MAX, Message, Pipeline, Sink, Source,
    conformance::{Ability, Case, SinkSystem, SourceSystem, System, check_sink, check_source},
    testing::{TestRun, TestSink},
};
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection, Row as _};
use tokio::sync::Mutex;

const POLL: Duration = Duration::from_millis(10);

struct Server {
    process: Mutex<TestPostgres>,
    url: String,
}

/// A connection that the connectors do not share.
struct Client(PgConnection);

impl Client {
    /// Runs `script`, and returns the first column of its rows.
    async fn run(&mut self, script: &str) -> Vec<String> {
        let rows = self.0.fetch_all(AssertSqlSafe(script.to_owned())).await.unwrap();
        rows.iter().map(|row| row.get_unchecked(0)).collect()
    }
}

impl Server {
    async fn start(script: &str) -> Option<Self> {
        TestPostgres::is_available().then_some(())?;
        let process = TestPostgres::start().await;
        let server = Self { url: process.url(), process: process.into() };
        server.run(script).await;
        Some(server)
    }

    async fn client(&self) -> Client {
        let url = format!("{}?application_name=test", self.url);
        Client(Box::pin(PgConnection::connect(&url)).await.unwrap())
    }

    async fn run(&self, script: &str) -> Vec<String> {
        self.client().await.run(script).await
    }

    fn reader(&self, table: &str) -> PostgresSource {
        PostgresSource::new(table).url(&self.url).poll(POLL)
    }

    fn writer(&self, table: &str) -> PostgresSink {
        PostgresSink::new(table).url(&self.url)
    }
}

impl System for Server {
    fn abilities(&self) -> &[Ability] {
        &[Ability::Deduplicates, Ability::Kill, Ability::Cut]
    }

    async fn create(&self, target: &str) {
        let columns = "id bigserial PRIMARY KEY, mark text NOT NULL, number int";
        self.run(&format!("CREATE TABLE {target} ({columns})")).await;
    }

    async fn kill(&self) {
        self.process.lock().await.crash().await;
    }

    async fn restart(&self) {
        self.process.lock().await.restart().await;
    }

    async fn cut(&self) {
        let connectors = "pg_stat_activity WHERE application_name = 'purlin'";
        self.run(&format!("SELECT pg_terminate_backend(pid) FROM {connectors}")).await;
    }
}

impl SourceSystem for Server {
    fn source(&self, target: &str) -> impl Source {
        self.reader(target)
    }

    async fn publish(&self, target: &str, messages: &[Message]) {
        let row = |message| format!("('{}'::json->>'mark')", text(message));
        let rows = Vec::from_iter(messages.iter().map(row)).join(",");
        self.run(&format!("INSERT INTO {target} (mark) VALUES {rows}")).await;
    }
}

impl SinkSystem for Server {
    fn sink(&self, target: &str) -> impl Sink {
        self.writer(target)
    }

    async fn read_back(&self, target: &str) -> Vec<Message> {
        let marks = self.run(&format!("SELECT mark FROM {target} ORDER BY id")).await;
        marks.into_iter().map(Message::new).collect()
    }

    fn poison(&self) -> Option<Message> {
        Some(Message::new(r#"{"mark":null}"#))
    }
}

fn text(message: &Message) -> &str {
    str::from_utf8(message.payload()).unwrap()
}

fn read(source: PostgresSource) -> (TestRun, TestSink) {
    let sink = TestSink::default();
    (TestRun::start(Pipeline::read::<Message>("test", source).to(sink.clone())), sink)
}

/// Waits until `count` messages are in the ledger, and returns all payloads.
async fn payloads((run, sink): &(TestRun, TestSink), count: u64) -> Vec<String> {
    run.until(|_| run.store().counts().done >= count).await;
    sink.messages().iter().map(|message| text(message).to_owned()).collect()
}

async fn until_error((run, _): &(TestRun, TestSink), part: &str) {
    run.until(|status| status.error.as_ref().is_some_and(|it| it.contains(part))).await;
}

/// Writes messages whose ids are their payloads.
async fn write(sink: &PostgresSink, payloads: &[&str]) -> Result<(), Failure> {
    let message = |payload: &&str| Message::new((*payload).to_owned()).with_id(*payload);
    sink.write(Batch::new("test/rows", payloads.iter().map(message).collect())).await
}

#[track_caller]
fn assert_fails(result: Result<(), Failure>, kind: FailureKind, part: &str) {
    let failure = result.unwrap_err();
    assert!(failure.kind() == kind && failure.to_string().contains(part), "{failure:?}");
}

#[tokio::test]
async fn the_source_conforms() {
    let Some(server) = Server::start("").await else { return };
    // The source cannot see deleted rows.
    assert_eq!(check_source(&server, Case::ALL).await.len(), Case::ALL.len() - 1);
}

#[tokio::test]
async fn the_sink_conforms() {
    let Some(server) = Server::start("").await else { return };
    assert!(check_sink(&server, Case::ALL).await.contains(&Case::BrokerKilled));
}

#[tokio::test]
async fn a_late_commit_is_not_skipped_and_an_unused_position_is_no_hole() {
    let Some(server) = Server::start("CREATE TABLE t (id serial PRIMARY KEY)").await else {
        return;
    };
    const INSERT: &str = "INSERT INTO t DEFAULT VALUES";
    let (reading, mut late, mut done) = (read(server.reader("t")), server.client().await, 0);
    // The second writer has drawn its position, and has neither a transaction id nor the table's lock.
    let writers = [
        (INSERT, "COMMIT", 2),
        ("SELECT nextval('t_id_seq')", "INSERT INTO t VALUES (currval('t_id_seq')); COMMIT", 2),
        (INSERT, "ROLLBACK", 1),
    ];
    for (begin, end, rows) in writers {
        late.run(&format!("BEGIN; {begin}")).await;
        server.run(INSERT).await;
        reading.0.until(|status| status.partitions.iter().any(|it| it.lag > Some(0))).await;
        // The source has passed the gap several times when it has started this many statements.
        let latest = "SELECT query_start FROM pg_stat_activity WHERE application_name = 'purlin'";
        let (mut watcher, mut starts) = (server.client().await, BTreeSet::new());
        until_async("the source has polled", async || {
            starts.extend(watcher.run(latest).await);
            starts.len() > 10
        })
        .await;
        assert_eq!(reading.0.status().await.counts.read, done);
        late.run(end).await;
        done += rows;
        payloads(&reading, done).await;
        reading.0.until(|status| status.partitions[0].lag == Some(0)).await;
    }
    assert_eq!(payloads(&reading, 5).await, [1, 2, 3, 4, 6].map(|id| format!(r#"{{"id":{id}}}"#)));
    assert_eq!(reading.0.store().holes(), []);
}

#[tokio::test]
async fn concurrent_writers_lose_no_row() {
    let script = "CREATE TABLE t (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY)";
    let Some(server) = Server::start(script).await else { return };
    let reading = read(server.reader("t"));
    let write = async |writer: u32| {
        let mut client = server.client().await;
        for round in 0..100 {
            client
                .run("BEGIN; INSERT INTO t DEFAULT VALUES; SELECT pg_sleep(random() / 200)")
                .await;
            client
                .run(if (writer + round).is_multiple_of(5) { "ROLLBACK" } else { "COMMIT" })
                .await;
        }
    };
    futures_util::future::join_all((0..8).map(write)).await;
    let rows = server.run("SELECT row_to_json(t) FROM t ORDER BY id").await;
    assert_eq!(payloads(&reading, 640).await, rows);
    assert_eq!(reading.0.store().holes(), []);
}

#[tokio::test]
async fn a_restarted_sequence_begins_another_partition() {
    let script =
        "CREATE TABLE t (id serial PRIMARY KEY); INSERT INTO t SELECT FROM generate_series(1, 5)";
    let Some(server) = Server::start(script).await else { return };
    let reading = read(server.reader("t"));
    payloads(&reading, 5).await;
    let store = reading.0.store();
    let until_partition = async |name| {
        reading.0.until(|_| store.partitions().get(name).is_some_and(|it| it.start.is_some())).await
    };
    // The source waits for the table, and must not hold the sequence meanwhile.
    let (mut owner, waiting) =
        (server.client().await, "SELECT pid FROM pg_locks WHERE NOT granted");
    owner.run("BEGIN; LOCK t").await;
    until_async("the source waits", async || !server.run(waiting).await.is_empty()).await;
    owner.run("SET LOCAL lock_timeout = 1; TRUNCATE t RESTART IDENTITY; COMMIT").await;
    until_partition("t#2").await;
    server.run("INSERT INTO t SELECT FROM generate_series(1, 3)").await;
    assert_eq!(payloads(&reading, 8).await[5], r#"{"id":1}"#);
    assert_eq!(store.holes(), []);

    // The new row precedes the position, so the audit must say that it may be missing.
    server.run("TRUNCATE t RESTART IDENTITY; INSERT INTO t DEFAULT VALUES").await;
    until_partition("t#3").await;
    assert!(store.holes()[0].cause.contains("t#3 starts at 2"), "{:?}", store.holes());
    reading.0.rewind("t#3", 0).await;
    reading.0.until(|_| reading.1.messages().len() == 9).await;
}

#[tokio::test]
async fn a_sequence_that_is_restarted_after_the_last_row_leaves_no_hole() {
    let script =
        "CREATE TABLE t (id serial PRIMARY KEY); INSERT INTO t SELECT FROM generate_series(1, 5)";
    let Some(server) = Server::start(script).await else { return };
    let reading = read(server.reader("t"));
    payloads(&reading, 5).await;
    let (store, mut watcher) = (reading.0.store(), server.client().await);
    for (count, restart, partitions) in [(6, 100, 1), (7, 4, 2)] {
        let script =
            format!("DELETE FROM t WHERE id > 3; ALTER SEQUENCE t_id_seq RESTART {restart}");
        watcher.run(&script).await;
        let has_noticed = |it: &Ledger| !it.is_finished && it.source_end == Some(4);
        let partitions_are_stored = |_: &_| {
            store.partitions().len() == partitions && store.partitions().values().any(has_noticed)
        };
        reading.0.until(partitions_are_stored).await;
        watcher.run("INSERT INTO t DEFAULT VALUES").await;
        assert_eq!(
            payloads(&reading, count).await.pop().unwrap(),
            format!(r#"{{"id":{restart}}}"#)
        );
    }
    assert_eq!(store.holes(), []);
}

#[tokio::test]
async fn the_source_refuses_a_column_by_which_it_could_skip_rows() {
    let script = "CREATE TABLE t (id int GENERATED ALWAYS AS IDENTITY (CACHE 20) PRIMARY KEY,
        repeats int, name text UNIQUE)";
    let Some(server) = Server::start(script).await else { return };
    until_error(&read(server.reader("t")), "give it CACHE 1").await;
    for column in ["repeats", "name"] {
        until_error(&read(server.reader("t").position(column)), "with a unique index").await;
    }
    until_error(&read(server.reader("T")), r#"relation "T" does not exist"#).await;
}

#[tokio::test]
async fn values_and_odd_names_pass_from_a_table_to_a_table_unchanged() {
    let script = r#"ALTER DATABASE postgres SET extra_float_digits = -5; CREATE SCHEMA "My s";
        CREATE TABLE "My s"."a""'; --\" ("N o" bigint PRIMARY KEY, t text, "r""" numeric, f float8,
            b bytea, j json, list int[], at timestamptz);
        CREATE TABLE "My s"."b.c" (LIKE "My s"."a""'; --\" INCLUDING ALL);
        INSERT INTO "My s"."a""'; --\" VALUES (9007199254740993, E'é\n''"', 12345678901234567890123.10,
            0.1::float8 + 0.2, '\x00ff', '{"z": 1.10,  "a": []}', '{1,NULL}', '2020-01-02 03:04:05.678901Z')"#;
    let Some(server) = Server::start(script).await else { return };
    let reading = read(server.reader(r#"My s.a"'; --\"#).position("N o").key("t"));
    let expected = concat!(
        r#"{"N o":9007199254740993,"t":"é\n'\"","r\"":12345678901234567890123.10,"f":0.30000000000000004,"#,
        r#""b":"\\x00ff","j":{"z": 1.10,  "a": []},"list":[1,null],"at":"2020-01-02T03:04:05.678901+00:00"}"#,
    );
    assert_eq!(payloads(&reading, 1).await, [expected]);
    assert_eq!(reading.1.messages()[0].key().unwrap(), "é\n'\"");
    write(&server.writer("My s.b.c"), &[expected]).await.unwrap();
    assert_eq!(payloads(&read(server.reader("My s.b.c").position("N o")), 1).await, [expected]);
}

#[tokio::test]
async fn a_row_above_the_limit_becomes_a_dead_letter() {
    let script = format!(
        "CREATE TABLE t (id serial PRIMARY KEY, body text);
        INSERT INTO t (body) VALUES (repeat('x', {MESSAGE_BYTES_MAX})), ('small')"
    );
    let Some(server) = Server::start(&script).await else { return };
    let reading = read(server.reader("t").columns(["body"]));
    assert_eq!(payloads(&reading, 1).await, [r#"{"body":"small"}"#]);
    assert_eq!(reading.0.store().counts().dead, 1);
}

#[tokio::test]
async fn a_redelivery_in_other_batches_adds_no_row_until_its_key_expires() {
    let script = "CREATE TABLE t (id serial, body text)";
    let Some(server) = Server::start(script).await else { return };
    let (sink, long) = (server.writer("t").column("body"), "é".repeat(3_000));
    write(&sink, &["a", "b", &long]).await.unwrap();
    let (one, other) = (["b", "c", "c", "d"], [&*long, "d", "c"]);
    let both = tokio::join!(write(&sink, &one), write(&sink, &other));
    assert_eq!(both, (Ok(()), Ok(())));
    let bodies = async || server.run("SELECT left(body, 1) FROM t ORDER BY body").await.concat();
    assert_eq!(bodies().await, "abcdé");

    server.run("UPDATE purlin_pipeline_keys SET expires_at = now()").await;
    write(&sink, &["e"]).await.unwrap();
    assert_eq!(server.run("SELECT count(*) FROM purlin_pipeline_keys").await, ["1"]);
    sink.write(Batch::new("test/rows", vec![Message::new("f"); 2])).await.unwrap();
    assert_eq!(bodies().await, "abcdeffé");
}

#[tokio::test]
async fn an_abandoned_write_leaves_neither_a_row_nor_a_key() {
    let Some(server) = Server::start("CREATE TABLE t (body text)").await else { return };
    let (sink, mut holder) = (server.writer("t").column("body"), server.client().await);
    holder.run("BEGIN; LOCK t IN EXCLUSIVE MODE").await;
    let waiting = "SELECT pid FROM pg_locks WHERE NOT granted";
    tokio::select! {
        written = write(&sink, &["a"]) => panic!("the write has ended with {written:?}"),
        () = until_async("the write waits", async || !server.run(waiting).await.is_empty()) => {}
    }
    holder.run("COMMIT").await;
    write(&sink, &["a"]).await.unwrap();
    assert_eq!(server.run("SELECT body FROM t").await, ["a"]);
}

#[tokio::test]
async fn fields_become_columns_and_a_row_at_fault_is_rejected() {
    let script =
        "CREATE TABLE t (id int GENERATED ALWAYS AS IDENTITY, n int DEFAULT 7 CHECK (n > 0),
        s varchar(2) UNIQUE DEFERRABLE INITIALLY DEFERRED, b bytea, j jsonb, v tsvector)";
    let Some(server) = Server::start(script).await else { return };
    let sink = server.writer("t");
    write(&sink, &["{}", r#"{"n":1}"#, r#"{"n":null,"s":"a"}"#, r#"{"s":"b"}"#]).await.unwrap();
    let faults = [
        (r#"{"m":1}"#, r#"no column "m""#),
        (r#"{"n":1.5}"#, "invalid input syntax"),
        (r#"{"n":0}"#, "check constraint"),
        (r#"{"s":"abc"}"#, "too long"),
        (r#"{"s":"a"}"#, "duplicate key"),
        (r#"{"s":"\u0000"}"#, "Unicode escape"),
        (r#"{"id":9}"#, "cannot insert"),
        (r#"{"v":"'a"}"#, "syntax error"),
        (r#"{"n":1},{"n":2}"#, "not a JSON object"),
    ];
    for (payload, cause) in faults {
        assert_fails(write(&sink, &[r#"{"n":2}"#, payload]).await, FailureKind::Rejected, cause);
    }
    write(&sink, &[r#"{"n":2}"#]).await.unwrap();
    let binary = || Batch::new("test/rows", vec![Message::new(&b"\xff\0"[..])]);
    assert_fails(sink.write(binary()).await, FailureKind::Rejected, "not UTF-8");
    sink.clone().column("b").write(binary()).await.unwrap();
    write(&sink.clone().column("j"), &["[1.10]"]).await.unwrap();
    assert_fails(
        write(&sink.clone().column("s"), &["abc"]).await,
        FailureKind::Rejected,
        "too long",
    );
    assert_fails(write(&sink.column("x"), &["a"]).await, FailureKind::Unavailable, "no column");
    assert_fails(write(&server.writer("u"), &["{}"]).await, FailureKind::Unavailable, "not exist");
    let rows = server.run("SELECT concat_ws(' ', n, s, b, j) FROM t ORDER BY id").await;
    assert_eq!(rows, ["7", "1", "a", "7 b", "2", r"7 \xff00", "7 [1.10]"]);
}

#[tokio::test]
async fn a_batch_waits_for_a_missing_partition() {
    let script = "CREATE TABLE t (n int CHECK (n <> 2)) PARTITION BY RANGE (n)";
    let Some(server) = Server::start(script).await else { return };
    let sink = server.writer("t");
    assert_fails(write(&sink, &[r#"{"n":1}"#]).await, FailureKind::Unavailable, "no partition");
    server.run("CREATE TABLE t1 PARTITION OF t FOR VALUES FROM (0) TO (9)").await;
    write(&sink, &[r#"{"n":1}"#]).await.unwrap();
    assert_fails(write(&sink, &[r#"{"n":2}"#]).await, FailureKind::Rejected, "check constraint");
    assert_eq!(server.run("SELECT n FROM t").await, ["1"]);
}

#[tokio::test]
async fn null_is_a_json_value_unless_it_is_the_field_of_an_optional_column() {
    let script = "CREATE DOMAIN document AS jsonb NOT NULL;
        CREATE TABLE whole (id serial, j json, b jsonb);
        CREATE TABLE fields (optional jsonb, required json NOT NULL, d document)";
    let Some(server) = Server::start(script).await else { return };
    write(&server.writer("whole").column("j"), &["null", r#""\u00e9\/""#]).await.unwrap();
    write(&server.writer("whole").column("b"), &[" null"]).await.unwrap();
    let rows = server.run("SELECT concat(j, '|', b) FROM whole ORDER BY id").await;
    assert_eq!(rows, ["null|", r#""\u00e9\/"|"#, "|null"]);

    let (sink, nulls) = (server.writer("fields"), r#"{"optional":null,"required":null,"d":null}"#);
    assert_fails(write(&sink, &[nulls, r#"{"d":1}"#]).await, FailureKind::Rejected, "not-null");
    write(&sink, &[nulls]).await.unwrap();
    let row = server.run("SELECT concat(optional, '|', required, '|', d) FROM fields").await;
    assert_eq!(row, ["|null|null"]);
}

#[tokio::test]
async fn a_password_that_changes_while_rows_pass_loses_and_repeats_none() {
    let script = "CREATE ROLE app SUPERUSER LOGIN PASSWORD 'first-secret';
        CREATE TABLE t (id serial PRIMARY KEY); CREATE TABLE u (id int)";
    let Some(server) = Server::start(script).await else { return };
    let (mut process, dir) = (server.process.into_inner(), tempfile::tempdir().unwrap());
    let (address, file) = (process.address(), dir.path().join("url"));
    // This also makes the server ask for passwords.
    process.require_tls(&address.ip().to_string()).await;
    let set_password = |password| {
        fs::write(&file, format!("postgres://app:{password}@{address}/postgres?sslmode=require"))
            .unwrap();
    };
    set_password("first-secret");
    let url = fs::read_to_string(&file).unwrap() + "&application_name=test";
    let mut admin = Client(Box::pin(PgConnection::connect(&url)).await.unwrap());
    let (source, sink) = (PostgresSource::new("t").poll(POLL), PostgresSink::new("u"));
    let run = TestRun::start(
        Pipeline::read::<Message>("test", source.url_file(&file)).to(sink.url_file(&file)),
    );
    const INSERT: &str = "INSERT INTO t DEFAULT VALUES";
    admin.run(INSERT).await;
    run.until(|status| status.counts.done == 1).await;
    let cut =
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'purlin'";
    admin.run("ALTER ROLE app PASSWORD 'second-secret'").await;
    admin.run(&format!("{cut}; {INSERT}")).await;
    let is_refused = |error: &String| error.contains("password authentication failed");
    let status = run.until(|status| status.error.as_ref().is_some_and(is_refused)).await;
    assert!(!format!("{status:?}").contains("secret"), "{status:?}");
    set_password("second-secret");
    run.until(|_| run.store().counts().done == 2).await;
    assert_eq!(admin.run("SELECT id FROM u ORDER BY id").await, ["1", "2"]);
    assert_eq!((run.store().counts().dead, run.store().holes()), (0, vec![]));
}

#[tokio::test]
async fn the_documented_privileges_suffice_over_tls_and_with_a_changed_password() {
    let script = "CREATE ROLE app LOGIN PASSWORD 'second-secret'; REVOKE CREATE ON SCHEMA public FROM PUBLIC;
        CREATE TABLE t (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, body text, hidden text);
        CREATE TABLE purlin_pipeline_keys (key bytea PRIMARY KEY, expires_at timestamptz NOT NULL);
        GRANT SELECT (id, body), INSERT (body) ON t TO app; GRANT SELECT ON SEQUENCE t_id_seq TO app;
        GRANT SELECT, INSERT, DELETE ON purlin_pipeline_keys TO app";
    let Some(server) = Server::start(script).await else { return };
    let (mut process, dir) = (server.process.into_inner(), tempfile::tempdir().unwrap());
    let address = process.address();
    let ca = process.require_tls(&address.ip().to_string()).await;
    let set_password = |password| {
        let options = format!("sslmode=verify-full&sslrootcert={}", ca.display());
        let url = format!("postgres://app:{password}@{address}/postgres?{options}\n");
        fs::write(dir.path().join("url"), url).unwrap();
    };
    set_password("first-secret");
    let options = "postgres = 't'\nurl_file = 'url'\n";
    let sink = toml::from_str::<PostgresSink>(options).unwrap().checked(dir.path()).unwrap();
    let source =
        toml::from_str::<PostgresSource>(&format!("{options}columns = ['body']\npoll = '10ms'"));
    let reading = read(source.unwrap().checked(dir.path()).unwrap());
    let refused = write(&sink, &[r#"{"body":"a"}"#]).await;
    assert!(!format!("{refused:?}{sink:?}").contains("secret"), "{refused:?}");
    assert_fails(refused, FailureKind::Unavailable, "password authentication failed");
    until_error(&reading, "password authentication failed").await;

    set_password("second-secret");
    write(&sink, &[r#"{"body":"a"}"#]).await.unwrap();
    assert_eq!(payloads(&reading, 1).await, [r#"{"body":"a"}"#]);
    assert_fails(
        write(&sink, &[r#"{"hidden":"a"}"#]).await,
        FailureKind::Unavailable,
        "permission",
    );
}

#[tokio::test]
async fn both_work_behind_a_pooler() {
    let script = "CREATE TABLE t (id serial PRIMARY KEY, body text)";
    let Some(server) = Server::start(script).await else { return };
    let Some((_pooler, url)) = server.process.lock().await.pooler(2).await else { return };
    let reading = read(server.reader("t").url(&url));
    let sink = server.writer("t").url(&url).column("body");
    for payloads in [["a", "b"], ["b", "c"], ["c", "d"]] {
        write(&sink, &payloads).await.unwrap();
    }
    assert_eq!(payloads(&reading, 4).await[3], r#"{"id":4,"body":"d"}"#);
}

#[test]
fn invalid_options_are_refused_without_a_server() {
    let error = |options: &str| {
        let source = toml::from_str::<PostgresSource>(&format!("postgres = 't'\n{options}"));
        source.map_err(|why| why.to_string()).and_then(|it| it.checked(Path::new("."))).unwrap_err()
    };
    assert!(error("").contains("url_file"));
    assert!(error("url = 'postgres://db'").contains("unknown field"));
    assert!(error("url_file = 'u'\npoll = '1h'").contains("poll must be"));
    assert!(error("url_file = 'u'\nkey = ''").contains("invalid name"));
    let sink = PostgresSink::new("t").url_file("u").remember(Duration::ZERO);
    assert!(sink.checked(Path::new(".")).unwrap_err().contains("remember must be"));
}
