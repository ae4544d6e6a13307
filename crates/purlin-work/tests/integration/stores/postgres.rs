//! The PostgreSQL store on a real server. The cases share it, because its start takes a second.

use std::{
    cell::{Cell, RefCell},
    sync::Arc,
};

use futures_util::future::join3;
use purlin_core::{Incarnation, NodeId, Outcome, Rng};
use purlin_fixtures::{TIMEOUT, TestPostgres, eventually, until, until_async};
use purlin_work::{
    Job, JobError, Keys, Kind, Settings, Work, Worker, conformance,
    engine::{
        Action, Command, KindSpec, Query, QueryResult, Reply, RunnerId, RunnerSpec, Selection,
    },
    store::{DatabaseUrl, PostgresConfig, PostgresStore, Store, StoreError},
    testing::TestClock,
};
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection, Row as _};

use super::{add, numbers};

/// An empty schema, with a connection for the test's own statements.
pub(super) struct Schema {
    pub(super) url: String,
    pub(super) connection: PgConnection,
}

impl Schema {
    pub(super) async fn create(server: &TestPostgres, name: &str) -> Self {
        let url = format!("{}?options=-csearch_path%3D{name}", server.url());
        let mut schema = Self::connect(&url).await;
        schema.run(&format!("CREATE SCHEMA {name}")).await;
        schema
    }

    pub(super) async fn connect(url: &str) -> Self {
        let connection = Box::pin(PgConnection::connect(url)).await.unwrap();
        Self { url: url.to_owned(), connection }
    }

    pub(super) async fn run(&mut self, sql: &str) {
        self.connection.execute(AssertSqlSafe(sql)).await.unwrap();
    }

    pub(super) async fn number(&mut self, sql: &str) -> i64 {
        self.connection.fetch_all(AssertSqlSafe(sql)).await.unwrap()[0].get(0)
    }

    pub(super) async fn open(&self) -> Arc<dyn Store> {
        Arc::new(open(&self.url).await.unwrap())
    }
}

async fn open(url: &str) -> Result<PostgresStore, StoreError> {
    let mut config = PostgresConfig::new(url);
    config.snapshot_every_bytes = 20_000;
    eventually("PostgreSQL answers", async || {
        let opened = Box::pin(PostgresStore::open(config.clone())).await;
        Some(opened).filter(|opened| !matches!(opened, Err(StoreError::Unavailable(_))))
    })
    .await
}

#[tokio::test]
async fn the_postgres_store_conforms_and_survives_faults() {
    if !TestPostgres::is_available() {
        return;
    }
    let mut server = TestPostgres::start().await;
    conforms(&mut server).await;
    a_crash_under_load_loses_and_repeats_nothing(&mut server).await;
    an_old_transaction_stops_neither_commands_nor_truncation(&server).await;
    nodes_follow_a_database_that_lost_commits(&server).await;
    fencing_tokens_rise_after_lost_commits_that_no_node_has_seen(&server).await;
    adoption_leaves_no_plain_arguments_and_no_batch_of_a_new_version(&server).await;
    a_move_keeps_a_job_that_was_retried_since_it_was_read(&server).await;
    a_direct_connection_listens(&server).await;
    a_rotated_password_is_read_from_its_file(&server).await;
    a_read_only_server_is_unavailable_if_the_url_asks_for_a_primary(&server).await;
    tables_of_format_1_open_unless_damaged(&server).await;
    data_of_a_newer_release_is_refused(&server).await;
    no_text_contains_the_password(&mut server).await;
}

async fn conforms(server: &mut TestPostgres) {
    let mut schema = Schema::create(server, "conformance").await;
    // The store must override both defaults.
    schema.url += "%20-csynchronous_commit%3Doff%20-cdefault_transaction_isolation%3Dserializable";
    let mut is_first = true;
    let report = conformance::run(async || {
        if !std::mem::take(&mut is_first) {
            server.restart().await;
        }
        tokio::join!(schema.open(), schema.open()).into()
    });
    assert_eq!(report.await.failed, []);
}

async fn a_crash_under_load_loses_and_repeats_nothing(server: &mut TestPostgres) {
    let schema = Schema::create(server, "crash").await;
    let stores = [schema.open().await, schema.open().await];
    let outcomes = RefCell::new(Vec::new());
    let (done, next, stops) = ([Cell::new(0), Cell::new(0)], Cell::new(0), Cell::new(false));
    let write = async |node: usize| {
        until_async("the load ends", async || {
            loop {
                let number = next.replace(next.get() + 1);
                let outcome = add(&*stores[node], number).await.map_err(|error| error.outcome());
                outcomes.borrow_mut().push((number, outcome));
                if outcome.is_err() || stops.get() {
                    return stops.get();
                }
                done[node].update(|done| done + 1);
            }
        })
        .await;
    };
    let crash = async {
        let both_write = || until("both write", || done.iter().all(|done| done.get() > 40));
        both_write().await;
        server.restart().await;
        done.iter().for_each(|done| done.set(0));
        both_write().await;
        stops.set(true);
    };
    join3(write(0), write(1), crash).await;
    let found = numbers(&*schema.open().await).await;
    for (number, outcome) in outcomes.take() {
        let copies = found.iter().filter(|found| **found == number).count();
        let is_allowed =
            matches!((outcome, copies), (Ok(()) | Err(Outcome::Unknown), 1) | (Err(_), 0));
        assert!(is_allowed, "job {number}: {outcome:?}, stored {copies} times");
    }
    for store in stores {
        assert_eq!(numbers(&*store).await, found);
    }
}

async fn a_move_keeps_a_job_that_was_retried_since_it_was_read(server: &TestPostgres) {
    let mut schema = Schema::create(server, "moves").await;
    let (mover, other) = (schema.open().await, schema.open().await);
    let act =
        |action| Command::Act { request: String::new(), action, jobs: Selection::Ids(vec![1]) };
    let surplus = async || match mover.query(&Query::Surplus { keep: 0 }).await.unwrap() {
        QueryResult::Records { jobs, .. } => {
            [Command::Move { jobs: vec![(1, jobs[0].fingerprint)] }]
        }
        other => panic!("{other:?}"),
    };
    add(&*other, 7).await.unwrap();
    other.execute(&[act(Action::Cancel)]).await.unwrap();

    // The first retry is known to the mover. The second is not announced, so it usually is not.
    let quiet = "CREATE FUNCTION pg_notify(text, text) RETURNS void LANGUAGE sql AS ''; \
                 ALTER FUNCTION purlin_work_append SET search_path = moves, pg_catalog";
    for is_announced in [true, false] {
        let stale = surplus().await;
        let read_at = schema.number("SELECT purlin_work_clock()").await;
        schema.run(if is_announced { "SELECT" } else { quiet }).await;
        // The time of the job's end is a part of its fingerprint.
        while schema.number("SELECT purlin_work_clock()").await < read_at + 2_000 {}
        other.execute(&[act(Action::Retry), act(Action::Cancel)]).await.unwrap();
        if is_announced {
            surplus().await;
        }
        assert_eq!(mover.execute(&stale).await.unwrap(), [Reply::Changed { count: 0, next: None }]);
        assert_eq!(numbers(&*other).await, [7]);
    }
    mover.execute(&surplus().await).await.unwrap();
    assert_eq!(numbers(&*other).await, [0; 0]);
    assert_eq!(schema.number("SELECT count(*) FROM purlin_work_snapshots").await, 0);
}

async fn an_old_transaction_stops_neither_commands_nor_truncation(server: &TestPostgres) {
    let mut schema = Schema::create(server, "old_transaction").await;
    let store = schema.open().await;
    let mut old = Schema::connect(&schema.url).await;
    old.run("BEGIN ISOLATION LEVEL REPEATABLE READ").await;
    old.run("SELECT txid_current() FROM purlin_work_log").await;
    add(&*store, 7).await.unwrap();
    until_async("the log is truncated", async || {
        store.execute(&vec![Command::Tick; 300]).await.unwrap();
        schema.number("SELECT min(number) FROM purlin_work_log").await > 0
    })
    .await;
    assert_eq!(numbers(&*schema.open().await).await, [7]);
    // Counting index entries shows that the deleted rows cost nothing, without measuring time.
    let entries = "SELECT pg_stat_get_xact_tuples_returned('purlin_work_log_pkey'::regclass)";
    schema.run("BEGIN; SET LOCAL enable_seqscan = off").await;
    let before = schema.number(entries).await;
    schema.run("SELECT purlin_work_append('')").await;
    assert_eq!(schema.number(entries).await - before, 1);
}

async fn nodes_follow_a_database_that_lost_commits(server: &TestPostgres) {
    let mut schema = Schema::create(server, "failover").await;
    let store = schema.open().await;
    add(&*store, 1).await.unwrap();
    add(&*store, 2).await.unwrap();
    schema.run("DELETE FROM purlin_work_log WHERE number = 2").await;
    add(&*schema.open().await, 3).await.unwrap();
    add(&*store, 4).await.unwrap();
    assert_eq!(numbers(&*store).await, [1, 3, 4]);
}

async fn fencing_tokens_rise_after_lost_commits_that_no_node_has_seen(server: &TestPostgres) {
    let mut schema = Schema::create(server, "tokens").await;
    add(&*schema.open().await, 1).await.unwrap();
    let mut tokens = Vec::new();
    for session in 0..3 {
        let id = RunnerId { node: "n1".into(), incarnation: 1, session };
        let kinds = vec![KindSpec { name: "number".into(), ..KindSpec::default() }];
        let spec = RunnerSpec { id: id.clone(), lease_ms: 10_000, kinds, ..RunnerSpec::default() };
        let commands = [Command::Register(spec), Command::Claim { runner: id, number: 1, max: 1 }];
        let replies = schema.open().await.execute(&commands).await.unwrap();
        let [_, Reply::Claimed(jobs)] = &replies[..] else { panic!("{replies:?}") };
        tokens.push(jobs[0].job.token);
        schema.run("DELETE FROM purlin_work_log WHERE number > 1; SELECT pg_sleep(0.002)").await;
    }
    assert!(tokens.is_sorted_by(|a, b| a < b) && tokens[2] < 1 << 53, "{tokens:?}");
}

async fn adoption_leaves_no_plain_arguments_and_no_batch_of_a_new_version(server: &TestPostgres) {
    let mut schema = Schema::create(server, "adoption").await;
    let node = async |name: &str, seed| {
        let node = NodeId::new(name.parse().unwrap(), Incarnation(1));
        let mut settings = Settings::new(node, Arc::new(TestClock::new()), Rng::from_seed(seed));
        settings.keys = Keys::parse(&"a".repeat(64)).unwrap();
        settings.request_timeout = TIMEOUT;
        Work::start(schema.open().await, settings)
    };
    let (producer, work) = (node("n1", 1).await, node("n2", 2).await);
    let job = producer.job("pay", "hunter2").enqueue().await.unwrap();
    let run = async |job: Job, card: String| {
        job.log(&card);
        Ok::<_, JobError>(card.len())
    };
    let worker = Worker::new().job(Kind::new("pay").queue("bank").encrypted(), run);
    work.register(worker).await.unwrap();
    assert_eq!(job.wait(TIMEOUT).await.unwrap(), 7);
    assert_eq!(job.status().await.unwrap().queue, "bank");
    assert_eq!(job.logs().await.unwrap()[0].text, "hunter2\n");
    let found = "SELECT count(*) FROM (
            SELECT batch, get_byte(batch, 1) FROM purlin_work_log
            UNION ALL SELECT record, 1 FROM purlin_work_snapshots
        ) AS stored (bytes, version) WHERE position('hunter2' IN bytes) > 0 OR version > 1";
    assert_eq!(schema.number(found).await, 0);
}

async fn a_direct_connection_listens(server: &TestPostgres) {
    let mut schema = Schema::create(server, "listening").await;
    schema.url += "&application_name=listener";
    let _store = schema.open().await;
    let listeners = "SELECT count(*) FROM pg_stat_activity
        WHERE application_name = 'listener' AND (query LIKE 'LISTEN%' OR query = 'SELECT 1')";
    until_async("the store listens", async || schema.number(listeners).await == 1).await;
}

async fn a_rotated_password_is_read_from_its_file(server: &TestPostgres) {
    let mut schema = Schema::create(server, "rotated").await;
    schema.run("CREATE ROLE app LOGIN PASSWORD 'old'; GRANT ALL ON SCHEMA rotated TO app").await;
    let login = format!("purlin:{}", TestPostgres::PASSWORD);
    let [old, new] = ["app:old", "app:new"].map(|user| schema.url.replace(&login, user));
    let file = tempfile::NamedTempFile::new().unwrap();
    let config = PostgresConfig::at(DatabaseUrl::new(old).reread_from(file.path()));
    let store = Box::pin(PostgresStore::open(config)).await.unwrap();
    schema.run("ALTER ROLE app PASSWORD 'new'").await;
    schema
        .run("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app'")
        .await;
    let tick = async || store.execute(&[Command::Tick]).await;
    let is_refused = async || matches!(tick().await, Err(StoreError::Unusable(_)));
    until_async("the old password is refused", is_refused).await;
    std::fs::write(&file, new).unwrap();
    until_async("the new password is used", async || tick().await.is_ok()).await;
}

async fn a_read_only_server_is_unavailable_if_the_url_asks_for_a_primary(server: &TestPostgres) {
    let url = Schema::create(server, "read_only").await.url
        + "%20-cdefault_transaction_read_only%3Don&target_session_attrs=read-write";
    let error = Box::pin(PostgresStore::open(PostgresConfig::new(url))).await.unwrap_err();
    assert!(matches!(error, StoreError::Unavailable(text) if text.ends_with("is read-only")));
}

async fn tables_of_format_1_open_unless_damaged(server: &TestPostgres) {
    let mut schema = Schema::create(server, "stored").await;
    let stored = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/stored/postgres-1.sql");
    schema.run(&std::fs::read_to_string(stored).unwrap()).await;
    let store = schema.open().await;
    add(&*store, 20).await.unwrap();
    assert_eq!(numbers(&*store).await, Vec::from_iter(0..=20));
    a_node_behind_the_truncation_loads_the_snapshot(server).await;
    schema.run("DELETE FROM purlin_work_log WHERE number = 19").await;
    assert_refused(&schema.url, "lack batch 19").await;
    schema.run("DELETE FROM purlin_work_snapshots").await;
    assert_refused(&schema.url, "lack the snapshot").await;
}

async fn a_node_behind_the_truncation_loads_the_snapshot(server: &TestPostgres) {
    let mut schema = Schema::create(server, "lagging").await;
    let store = schema.open().await;
    let advance = "DELETE FROM purlin_work_log;
        INSERT INTO purlin_work_log TABLE stored.purlin_work_log;
        INSERT INTO purlin_work_snapshots TABLE stored.purlin_work_snapshots";
    schema.run(advance).await;
    add(&*store, 21).await.unwrap();
    assert_eq!(numbers(&*store).await, Vec::from_iter(0..=21));
}

async fn data_of_a_newer_release_is_refused(server: &TestPostgres) {
    let mut schema = Schema::create(server, "newer").await;
    let store = schema.open().await;
    schema.run(r"SELECT purlin_work_append('\x016300000080')").await;
    add(&*store, 1).await.unwrap_err();
    assert!(matches!(add(&*store, 2).await, Err(StoreError::Unusable(_))));
    assert_refused(&schema.url, "engine version 99").await;
    schema.run("UPDATE purlin_formats SET format = 2").await;
    assert_refused(&schema.url, "format 2, and this release reads 1: start a newer release").await;
}

async fn no_text_contains_the_password(server: &mut TestPostgres) {
    let url = server.url();
    assert_refused(&url.replace('@', "x@"), "password authentication failed").await;
    assert_refused(&format!("{url}x"), "does not exist").await;
    let store = open(&url).await.unwrap();
    server.crash().await;
    let errors = [add(&store, 1).await.unwrap_err(), add(&store, 2).await.unwrap_err()];
    assert_eq!(errors[1].outcome(), Outcome::NotDone);
    let text = format!("{errors:?} {store:?} {:?}", PostgresConfig::new(url));
    assert!(!text.contains(TestPostgres::PASSWORD), "{text}");
}

async fn assert_refused(url: &str, cause: &str) {
    let error = open(url).await.unwrap_err().to_string();
    assert!(error.contains(cause) && !error.contains(TestPostgres::PASSWORD), "{error}");
}
