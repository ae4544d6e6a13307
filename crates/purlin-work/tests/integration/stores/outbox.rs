//! The outbox on a real server. The cases share it, because its start takes a second.

use std::{sync::Arc, time::Duration};

use purlin_core::{Incarnation, NodeId, Rng};
use purlin_fixtures::{TestPostgres, until, until_async};
use purlin_store::FaultyDisk;
use purlin_work::{
    Enqueue, Kind, Settings, Work, WorkError,
    engine::{Capacity, Command, JobRef, RefusalKind},
    outbox::Outbox,
    store::{DatabaseUrl, Store, StoreError},
    testing::{TestClock, TestWork},
    workflow::{WorkflowHandle, keyed},
};
use sqlx::Connection as _;

use super::{Intercepted, embedded, in_memory, numbers, postgres::Schema, replicated::Cluster};

#[tokio::test]
async fn each_committed_row_becomes_exactly_one_job() {
    if !TestPostgres::is_available() {
        return;
    }
    let mut server = TestPostgres::start().await;
    let mut cluster = Cluster::new(1);
    let [_, replicated] = Box::pin(cluster.restart()).await;
    let embedded = Arc::new(embedded::open(&FaultyDisk::new(1)).await.unwrap());
    let postgres = Schema::create(&server, "store").await.open().await;
    for store in [replicated, embedded, postgres] {
        let mut schema = Schema::create(&server, store.name()).await;
        only_committed_rows_become_jobs(&mut schema, &store).await;
        a_lost_reply_enqueues_nothing_twice(&mut schema, &store).await;
        poison_rows_stay_visible_and_delay_nothing(&mut schema, &store).await;
        cluster.stop().await;
    }
    rows_wait_while_the_store_is_full(&server).await;
    a_restored_marked_row_waits_for_an_operator(&server).await;
    let postgres = Schema::create(&server, "other_store").await.open().await;
    for (name, store) in [("new", in_memory()), ("old", of_version_1()), ("sql", postgres)] {
        rows_that_a_failover_brings_back_are_not_enqueued_again(&server, name, store).await;
    }
    a_table_of_format_1_is_drained_and_loses_its_trigger(&server).await;
    a_role_that_cannot_drop_the_trigger_still_drains(&server).await;
    a_row_that_many_rows_overtook_is_drained(&server).await;
    for has_url in [true, false] {
        a_job_is_found_by_key_right_after_its_commit(&server, has_url).await;
    }
    draining_continues_after_a_database_crash(&mut server).await;
}

impl Schema {
    pub(super) async fn outbox(&self, store: &Arc<dyn Store>) -> Outbox {
        Box::pin(Outbox::start(&self.url, store.clone())).await.unwrap()
    }

    pub(super) async fn insert(&mut self, first: u64, last: u64) {
        let job = "json_build_object('kind', 'number', 'args', n)";
        let rows = format!("SELECT {job} FROM generate_series({first}, {last}) n");
        self.run(&format!("INSERT INTO purlin_outbox (job) {rows}")).await;
    }

    /// Waits until no row is waiting, and checks that the jobs are those from 1 to `last`.
    pub(super) async fn assert_drained(&mut self, store: &Arc<dyn Store>, last: u64) {
        let waiting = "SELECT count(*) FROM purlin_outbox WHERE error IS NULL";
        until_async("the outbox is drained", async || self.number(waiting).await == 0).await;
        let mut found = numbers(&**store).await;
        found.sort_unstable();
        assert_eq!(found, Vec::from_iter(1..=last), "{}", store.name());
    }
}

async fn only_committed_rows_become_jobs(schema: &mut Schema, store: &Arc<dyn Store>) {
    let work = TestWork::manual();
    let job = |number: u64| Enqueue::<()>::new(&work, &Kind::new("number"), &number);
    let error = job(0).enqueue_in(&mut schema.connection).await.unwrap_err();
    assert!(error.to_string().contains("work.outbox_url_file"), "{error}");
    let _outboxes = tokio::join!(schema.outbox(store), schema.outbox(store));
    job(0).priority(99).enqueue_in(&mut schema.connection).await.unwrap_err();

    // This transaction has the lowest id, and commits after all later rows are drained.
    let mut other = Schema::connect(&schema.url).await;
    let mut old = other.connection.begin().await.unwrap();
    job(521).enqueue_in(&mut old).await.unwrap();
    let mut rolled_back = schema.connection.begin().await.unwrap();
    job(0).enqueue_in(&mut rolled_back).await.unwrap();
    rolled_back.rollback().await.unwrap();
    schema.insert(1, 520).await;
    schema.assert_drained(store, 520).await;
    old.commit().await.unwrap();
    schema.assert_drained(store, 521).await;
}

async fn a_lost_reply_enqueues_nothing_twice(schema: &mut Schema, store: &Arc<dyn Store>) {
    let lossy: Arc<dyn Store> = Arc::new(Intercepted(store.clone(), |store, commands| {
        Box::pin(async {
            let replies = store.execute(commands).await?;
            match commands {
                [Command::Import { sequence: 1.., .. } | Command::ImportRows { .. }] => {
                    Err(StoreError::Unknown("lost".into()))
                }
                _ => Ok(replies),
            }
        })
    }));
    schema.insert(522, 525).await;
    let outbox = schema.outbox(&lossy).await;
    until("a reply is lost", || outbox.status().error.as_deref() == Some("lost")).await;
    drop(outbox);
    schema.insert(526, 530).await;
    let _outbox = schema.outbox(store).await;
    schema.assert_drained(store, 530).await;
}

async fn poison_rows_stay_visible_and_delay_nothing(schema: &mut Schema, store: &Arc<dyn Store>) {
    let poison = r#"INSERT INTO purlin_outbox (job) VALUES
        ('{"kind": "number", "arg": 532}'), ('not JSON'), (repeat('x', 600000)), ('{}'),
        ('{"kind": "number", "run_if": "\u0000"}'), ('{"kind": "number", "priority": 99}')"#;
    schema.run(poison).await;
    schema.insert(531, 531).await;
    let outbox = schema.outbox(store).await;
    schema.assert_drained(store, 531).await;
    until("the rows are reported", || outbox.status().failed_rows == 6).await;
    assert!(outbox.status().first_failure.unwrap().contains(r#"unknown key "arg""#));
    schema.run("UPDATE purlin_outbox SET job = replace(job, 'arg', 'args'), error = NULL").await;
    schema.assert_drained(store, 532).await;
    until("one row is repaired", || outbox.status().failed_rows == 5).await;
}

async fn rows_wait_while_the_store_is_full(server: &TestPostgres) {
    let (mut schema, store) = (Schema::create(server, "full_store").await, in_memory());
    let limit = async |jobs_max| {
        let capacity = Some(Capacity { jobs_max, ..Capacity::default() });
        store.execute(&[Command::Configure { capacity, retention: None }]).await.unwrap();
    };
    limit(3).await;
    let outbox = schema.outbox(&store).await;
    schema.insert(1, 5).await;
    until("the store is full", || outbox.status().error.is_some()).await;
    limit(10).await;
    schema.assert_drained(&store, 5).await;
    until("the error is cleared", || outbox.status().error.is_none()).await;
}

async fn a_restored_marked_row_waits_for_an_operator(server: &TestPostgres) {
    let (mut schema, store) = (Schema::create(server, "restored").await, in_memory());
    let outbox = schema.outbox(&store).await;
    schema.insert(1, 1).await;
    schema.assert_drained(&store, 1).await;
    drop(outbox);
    schema.insert(1, 1).await;
    schema.run("UPDATE purlin_outbox SET import = setval('purlin_outbox_imports', 1)").await;
    schema.insert(2, 2).await;
    let outbox = schema.outbox(&store).await;
    schema.assert_drained(&store, 2).await;
    until("the row is reported", || outbox.status().failed_rows == 1).await;
}

async fn rows_that_a_failover_brings_back_are_not_enqueued_again(
    server: &TestPostgres,
    name: &str,
    store: Arc<dyn Store>,
) {
    let mut schema = Schema::create(server, &format!("failover_{name}")).await;
    drop(schema.outbox(&store).await);
    schema.insert(1, 3).await;
    schema.run("CREATE TABLE standby AS SELECT * FROM purlin_outbox").await;
    let outbox = schema.outbox(&store).await;
    schema.assert_drained(&store, 3).await;
    drop(outbox);
    // The standby has the mark of row 1 only. It lacks row 3, whose id a new row receives.
    let failover = r#"UPDATE standby SET import = 1 WHERE id = 1;
        UPDATE standby SET job = '{"kind": "number", "args": 4}', created_at = now() WHERE id = 3;
        INSERT INTO purlin_outbox OVERRIDING SYSTEM VALUE SELECT * FROM standby"#;
    schema.run(failover).await;
    let _outbox = schema.outbox(&store).await;
    schema.assert_drained(&store, 4).await;
    assert_eq!(schema.number("SELECT count(*) FROM purlin_outbox").await, 0);
}

fn of_version_1() -> Arc<dyn Store> {
    Arc::new(Intercepted(in_memory(), |store, commands| {
        match commands.iter().all(|command| command.since() == 1) {
            true => store.execute(commands),
            false => Box::pin(async { Err(StoreError::Unusable("too new".into())) }),
        }
    }))
}

async fn stored_table(server: &TestPostgres, name: &str) -> Schema {
    let mut schema = Schema::create(server, name).await;
    schema.run(include_str!("../../stored/outbox-1.sql")).await;
    schema
}

async fn a_table_of_format_1_is_drained_and_loses_its_trigger(server: &TestPostgres) {
    let (mut schema, store) = (stored_table(server, "stored").await, in_memory());
    let mut application = Schema::connect(&schema.url).await;
    application.run("BEGIN").await;
    application.insert(3, 3).await;
    let outbox = schema.outbox(&store).await;
    schema.assert_drained(&store, 2).await;
    let notifying = "SELECT count(*) FROM pg_proc
        WHERE pronamespace = 'stored'::regnamespace AND prosrc LIKE '%pg_notify%'";
    assert_eq!(schema.number(notifying).await, 0, "an open transaction delays nothing");
    application.run("COMMIT").await;
    schema.assert_drained(&store, 3).await;
    drop(outbox);
    let triggers = "SELECT count(*) FROM pg_trigger WHERE tgrelid = 'purlin_outbox'::regclass";
    until_async("a start drops the trigger", async || {
        drop(schema.outbox(&store).await);
        schema.number(triggers).await == 0
    })
    .await;
    assert_eq!(schema.number("SELECT max(format)::bigint FROM purlin_formats").await, 1);
}

async fn a_role_that_cannot_drop_the_trigger_still_drains(server: &TestPostgres) {
    let (mut schema, store) = (stored_table(server, "granted").await, in_memory());
    let password = TestPostgres::PASSWORD;
    let grants = format!(
        "CREATE ROLE node LOGIN PASSWORD '{password}'; GRANT USAGE ON SCHEMA granted TO node;
         GRANT SELECT ON purlin_formats TO node; GRANT SELECT, UPDATE, DELETE ON purlin_outbox TO node;
         GRANT USAGE, UPDATE ON purlin_outbox_imports TO node"
    );
    schema.run(&grants).await;
    let node = Schema::connect(&schema.url.replace("//purlin:", "//node:")).await;
    let _outbox = node.outbox(&store).await;
    schema.assert_drained(&store, 2).await;
}

async fn a_row_that_many_rows_overtook_is_drained(server: &TestPostgres) {
    let (mut schema, store) = (Schema::create(server, "overtaken").await, in_memory());
    let _outbox = schema.outbox(&store).await;
    let mut slow = Schema::connect(&schema.url).await;
    slow.run("BEGIN").await;
    slow.insert(2, 2).await;
    schema.run("SELECT setval(pg_get_serial_sequence('purlin_outbox', 'id'), 1000000)").await;
    schema.insert(1, 1).await;
    schema.assert_drained(&store, 1).await;
    slow.run("COMMIT").await;
    schema.assert_drained(&store, 2).await;
}

async fn a_job_is_found_by_key_right_after_its_commit(server: &TestPostgres, has_url: bool) {
    let (mut schema, store) =
        (Schema::create(server, &format!("by_key_{has_url}")).await, in_memory());
    let _outbox = schema.outbox(&store).await;
    let node = NodeId::new("n1".parse().unwrap(), Incarnation(1));
    let mut settings = Settings::new(node, Arc::new(TestClock::new()), Rng::from_seed(1));
    settings.outbox = has_url.then(|| DatabaseUrl::new(&schema.url));
    settings.request_timeout = Duration::from_secs(60);
    let work = Work::start(store, settings);
    let job = keyed(work.job("order", &()), "first");
    job.enqueue_in(&mut schema.connection).await.unwrap();
    WorkflowHandle::<()>::find(&work, "order", "first").await.unwrap();

    keyed(work.job("order", &()), "second").enqueue_in(&mut schema.connection).await.unwrap();
    let to = JobRef::Key { kind: "order".into(), key: "second".into() };
    let (request, name) = (work.request_key(), "paid".to_owned());
    let sent = work.execute(Command::Signal { request, to, name, payload: "1".into() }).await;
    assert!(!matches!(sent, Err(WorkError::Refused(why)) if why.kind == RefusalKind::NotFound));
    let missing = WorkflowHandle::<()>::find(&work, "order", "third").await;
    assert!(matches!(missing, Err(WorkError::Refused(_))));
}

async fn draining_continues_after_a_database_crash(server: &mut TestPostgres) {
    let (mut schema, store) = (Schema::create(server, "crash").await, in_memory());
    let _outboxes = tokio::join!(schema.outbox(&store), schema.outbox(&store));
    schema.insert(1, 2_000).await;
    until_async("draining has begun", async || !numbers(&*store).await.is_empty()).await;
    server.restart().await;
    let mut schema = Schema::connect(&schema.url).await;
    schema.insert(2_001, 2_010).await;
    schema.assert_drained(&store, 2_010).await;
}
