//! The outbox on a real server. The cases share it, because its start takes a second.

use std::sync::Arc;

use purlin_store::FaultyDisk;
use purlin_testkit::{TestPostgres, until, until_async};
use purlin_work::{
    Enqueue, Kind,
    engine::{Capacity, Command},
    outbox::Outbox,
    store::{Store, StoreError},
    testing::TestWork,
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
    draining_continues_after_a_database_crash(&mut server).await;
}

impl Schema {
    async fn outbox(&self, store: &Arc<dyn Store>) -> Outbox {
        Box::pin(Outbox::start(&self.url, store.clone())).await.unwrap()
    }

    async fn insert(&mut self, first: u64, last: u64) {
        let job = "json_build_object('kind', 'number', 'args', n)";
        let rows = format!("SELECT {job} FROM generate_series({first}, {last}) n");
        self.run(&format!("INSERT INTO purlin_outbox (job) {rows}")).await;
    }

    /// Waits until no row is waiting, and checks that the jobs are those from 1 to `last`.
    async fn assert_drained(&mut self, store: &Arc<dyn Store>, last: u64) {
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
            store.execute(commands).await?;
            Err(StoreError::Unknown("lost".into()))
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
