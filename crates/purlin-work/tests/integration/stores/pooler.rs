//! The store and the outbox behind a real PgBouncer in transaction mode.

use std::time::Duration;

use purlin_fixtures::{TIMEOUT, TestPostgres, until_async};
use purlin_work::{
    Enqueue, Kind, conformance,
    engine::{Command, Query, QueryResult},
    store::postgres_options,
    testing::TestWork,
};
use sqlx::{ConnectOptions as _, Connection as _};

use super::{add, in_memory, postgres::Schema};

/// Counts what clients have left in a session. PgBouncer itself sets the excluded parameters.
const LEFT_IN_SESSION: &str = "SELECT
    (SELECT count(*) FROM pg_settings WHERE source = 'session'
        AND name NOT IN ('application_name', 'client_encoding', 'DateStyle', 'TimeZone'))
    + (SELECT count(*) FROM pg_prepared_statements)
    + (SELECT count(*) FROM pg_listening_channels())";

const SESSIONS: u8 = 3;

#[tokio::test]
async fn jobs_work_through_a_transaction_pooler_and_leave_nothing_in_its_sessions() {
    if !TestPostgres::is_available() {
        return;
    }
    let server = TestPostgres::start().await;
    let Some((_pooler, url)) = server.pooler(SESSIONS).await else { return };
    let defaults = "ALTER DATABASE postgres SET default_transaction_isolation = serializable;
        ALTER DATABASE postgres SET synchronous_commit = off;
        ALTER DATABASE postgres SET bytea_output = escape";
    let mut direct = Schema::connect(&server.url()).await;
    direct.run(defaults).await;
    let client = async || {
        let connection = Box::pin(postgres_options(&url).unwrap().connect()).await.unwrap();
        Schema { url: url.clone(), connection }
    };
    let mut pooled = client().await;

    let report = conformance::run(async || tokio::join!(pooled.open(), pooled.open()).into());
    assert_eq!(report.await.failed, []);

    let (writer, reader) = (pooled.open().await, pooled.open().await);
    let snapshots = "SELECT count(*) FROM purlin_work_snapshots";
    until_async("a snapshot is written", async || {
        writer.execute(&vec![Command::Tick; 3_000]).await.unwrap();
        direct.number(snapshots).await > 0
    })
    .await;
    add(&*writer, 1).await.unwrap();
    let written = writer.query(&Query::Kinds).await.unwrap();
    assert!(matches!(written, QueryResult::Kinds(_)));
    let is_current = async || reader.poll(&Query::Kinds, Duration::ZERO).await.unwrap() == written;
    until_async("another node follows without a request", is_current).await;

    let (store, work) = (in_memory(), TestWork::manual());
    let _outboxes = tokio::join!(pooled.outbox(&store), pooled.outbox(&store));
    for number in 1..=5 {
        let mut transaction = pooled.connection.begin().await.unwrap();
        let job = Enqueue::<()>::new(&work, &Kind::new("number"), &number);
        job.enqueue_in(&mut transaction).await.unwrap();
        transaction.commit().await.unwrap();
    }
    direct.assert_drained(&store, 5).await;

    // Open transactions occupy one session each, so this inspects all of them.
    let mut holders = Vec::new();
    for _ in 0..SESSIONS {
        let mut holder = client().await;
        tokio::time::timeout(TIMEOUT, holder.run("BEGIN")).await.unwrap();
        assert_eq!(holder.number(LEFT_IN_SESSION).await, 0);
        holders.push(holder);
    }
}
