//! Tests `purlin_jobs`, and the SQL of the operator's guide.

use std::time::Duration;

use purlin::LocalNode;
use purlin_testkit::{TestPostgres, until, until_async};
use purlin_work::{
    engine::{Command, NewJob},
    sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection, Row as _},
};

use super::{has_alarm, moved_jobs_behave_like_jobs_in_memory};

#[tokio::test]
async fn purlin_jobs_mirrors_the_store_and_holds_its_history() {
    if !TestPostgres::is_available() {
        return;
    }
    let mut server = TestPostgres::start().await;
    let mut schema = Schema::create(&server, "history").await;
    let node = schema.node("n1").await;
    schema.until_rows("true", 0).await;
    schema.run(&documented("CREATE INDEX CONCURRENTLY")).await;
    Box::pin(moved_jobs_behave_like_jobs_in_memory(node.jobs())).await;
    Box::pin(a_backup_contains_the_history(&server, &node)).await;
    node.shutdown(Duration::ZERO).await;
    Box::pin(the_documented_sql_enqueues_and_joins_through_a_pooler(&server)).await;
    Box::pin(the_mirror_repairs_itself(&server)).await;
    server.crash().await;
}

struct Schema {
    url: String,
    connection: PgConnection,
}

impl Schema {
    async fn create(server: &TestPostgres, name: &str) -> Self {
        let url = format!("{}?options=-csearch_path%3D{name}", server.url());
        let connection = Box::pin(PgConnection::connect(&url)).await.unwrap();
        let mut schema = Self { url, connection };
        schema.run(&format!("CREATE SCHEMA IF NOT EXISTS {name}")).await;
        schema
    }

    async fn node(&self, name: &str) -> LocalNode {
        let node = LocalNode::builder().name(name).postgres_url(&self.url);
        let node = node.set("work.ended_in_memory", "10").set("work.indexed_args", "order");
        node.start().await.unwrap()
    }

    async fn run(&mut self, sql: &str) {
        self.connection.execute(AssertSqlSafe(sql)).await.unwrap();
    }

    /// Returns `None` while a table is missing.
    async fn number(&mut self, sql: &str) -> Option<i64> {
        Some(self.connection.fetch_all(AssertSqlSafe(sql)).await.ok()?[0].get(0))
    }

    async fn until_rows(&mut self, condition: &str, rows: i64) {
        let count = format!("SELECT count(*) FROM purlin_jobs WHERE {condition}");
        until_async(&count, async || self.number(&count).await == Some(rows)).await;
    }
}

fn repository_file(path: &str) -> String {
    std::fs::read_to_string(format!("{}/../../{path}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

/// Returns the block of SQL in the guide that begins with `start`.
fn documented(start: &str) -> String {
    let guide = repository_file("docs/operations/jobs.md");
    let block = guide.split("```sql\n").find(|block| block.starts_with(start)).unwrap();
    block.split_once(";\n```").unwrap().0.to_owned()
}

async fn a_backup_contains_the_history(server: &TestPostgres, old: &LocalNode) {
    let new = Schema::create(server, "restored").await.node("n1").await;
    let [from, to] = [old, &new].map(|node| {
        node.host().backup_parts().into_iter().find(|(name, _)| *name == "work").unwrap().1
    });
    let mut pages = from.export(old.host());
    while let Some(page) = std::future::poll_fn(|cx| pages.as_mut().poll_next(cx)).await {
        to.restore(new.host(), page.unwrap()).await.unwrap();
    }
    assert_eq!(new.jobs().handle::<()>(13).logs().await.unwrap()[0].text.trim(), "order 13");
    new.shutdown(Duration::ZERO).await;
}

async fn the_documented_sql_enqueues_and_joins_through_a_pooler(server: &TestPostgres) {
    let pooler = server.pooler(3).await;
    let mut schema = Schema::create(server, "public").await;
    schema.url = pooler.as_ref().map_or_else(|| server.url(), |(_, url)| url.clone());
    let node = schema.node("n1").await;
    let rows = "SELECT count(*) FROM purlin_outbox";
    until_async("the outbox exists", async || schema.number(rows).await.is_some()).await;
    schema.run(&documented("INSERT INTO purlin_outbox")).await;
    let row = "queue = 'mail' AND state = 'scheduled' AND unique_key = 'receipt-7'";
    schema.until_rows(&format!("{row} AND run_at = created_at + interval '1 minute'"), 1).await;
    schema.run("CREATE TABLE orders AS SELECT generate_series(1, 9)::bigint AS id").await;
    assert_eq!(schema.number(&documented("SELECT orders.id")).await, Some(7));
    node.shutdown(Duration::ZERO).await;
}

async fn the_mirror_repairs_itself(server: &TestPostgres) {
    let mut schema = Schema::create(server, "repair").await;
    schema.run(&repository_file("crates/purlin-work/tests/stored/postgres-1.sql")).await;
    let first = schema.node("n1").await;
    schema.until_rows("kind = 'number'", 20).await;

    // One command with more events than the engine keeps, and values that PostgreSQL refuses.
    let node = schema.node("n2").await;
    let second = node.jobs();
    let mut jobs = vec![NewJob::new("burst", "{}"); 8_300];
    jobs[0] = NewJob { run_at: Some(u64::MAX), tenant: Some("\0'".into()), ..jobs[0].clone() };
    jobs[1].args = r#"["\u0000", 1e999999]"#.into();
    second.execute(Command::Enqueue { request: String::new(), jobs }).await.unwrap();
    schema.until_rows("kind = 'burst'", 8_300).await;

    first.shutdown(Duration::ZERO).await;
    schema.run("ALTER TABLE purlin_jobs RENAME TO hidden").await;
    second.handle::<()>(1).cancel().await.unwrap();
    until("the failure is an alarm", || has_alarm(second)).await;
    schema
        .run("UPDATE hidden SET id = 99999 WHERE id = 2; ALTER TABLE hidden RENAME TO purlin_jobs")
        .await;
    schema.until_rows("id = 1 AND state = 'cancelled' OR id = 2", 2).await;
    schema.until_rows("id = 99999", 0).await;
    until("the alarm is cleared", || !has_alarm(second)).await;

    schema.run("UPDATE purlin_jobs SET expires_at = now() WHERE id = 1").await;
    second.handle::<()>(2).cancel().await.unwrap();
    schema.until_rows("id = 1", 0).await;
    node.shutdown(Duration::ZERO).await;
}
