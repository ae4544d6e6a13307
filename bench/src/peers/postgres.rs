//! The PostgreSQL baseline: a minimal job table with `FOR UPDATE SKIP LOCKED`.
//!
//! The server has its default settings, so it flushes each commit. Each client has its own loopback
//! connection without TLS, and repeats three prepared statements: insert, claim and complete. As in
//! Purlin, each is durable before the next. Clients never poll an empty queue, and completed rows
//! are deleted instead of kept. Both choices favour PostgreSQL.

use futures_util::future::try_join_all;
use purlin_fixtures::TestPostgres;
use sqlx::{Connection as _, PgConnection, postgres::PgConnectOptions};

use crate::deployment::{Deployment, Process};
use crate::failure::Failure;
use crate::harness::Harness;
use crate::worker::{Arguments, Worker, client_runtime, runtime};

const SCHEMA: &str = "
    CREATE TABLE jobs (
        id bigserial PRIMARY KEY,
        args text NOT NULL,
        attempt int NOT NULL DEFAULT 0,
        claimed_at timestamptz
    );
    CREATE INDEX ON jobs (id) WHERE claimed_at IS NULL";

/// The table is nearly empty when the statements are planned. Without these settings, the plans
/// would read all dead rows.
const SETTINGS: [&str; 4] = [
    "enable_seqscan=off",
    "enable_bitmapscan=off",
    "jit=off",
    "plan_cache_mode=force_generic_plan",
];

const INSERT: &str = "INSERT INTO jobs (args) SELECT unnest($1::text[])";
const CLAIM: &str = "
    UPDATE jobs SET claimed_at = now(), attempt = attempt + 1
    WHERE id = ANY (ARRAY(
        SELECT id FROM jobs WHERE claimed_at IS NULL ORDER BY id LIMIT $1 FOR UPDATE SKIP LOCKED
    ))
    RETURNING id, args";
const COMPLETE: &str = "DELETE FROM jobs WHERE id = ANY ($1)";

/// Starts a server, and `clients` clients that handle `batch` jobs in each statement.
pub(crate) fn start(harness: &Harness, clients: u64, batch: u64) -> Result<Deployment, Failure> {
    let server = start_server(harness)?;
    let arguments = [server.ready.as_str(), &clients.to_string(), &batch.to_string()];
    Ok(Deployment::with_driver(harness.role("postgres-client", &arguments)?).passive(server))
}

/// Starts a server. Its `ready` line is its URL.
pub(crate) fn start_server(harness: &Harness) -> Result<Process, Failure> {
    if !TestPostgres::is_available() {
        return Err(Failure::Missing { program: "initdb", package: "postgresql" });
    }
    harness.role("postgres-server", &[])
}

/// Returns the planner settings of this baseline as a value of `PGOPTIONS`, for job libraries.
pub(crate) fn planner_options() -> String {
    SETTINGS.map(|setting| format!("-c {setting}")).join(" ")
}

pub(crate) fn server(worker: &mut Worker, _: &Arguments) -> Result<(), Failure> {
    let server = runtime()?.block_on(TestPostgres::start());
    worker.ready(&server.url());
    while worker.next_line().is_some() {}
    Ok(())
}

pub(crate) fn client(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let (url, clients, batch) = (arguments.text(0)?, arguments.number(1)?, arguments.number(2)?);
    let runtime = client_runtime()?;
    let mut connections =
        runtime.block_on(connect(url, clients)).map_err(Failure::role("connecting"))?;
    worker.ready("");
    while let Some(jobs) = worker.next_round() {
        let round = async {
            // Autovacuum would not start within the few seconds of a run.
            sqlx::raw_sql("VACUUM (TRUNCATE false) jobs").execute(&mut connections[0]).await?;
            let clients = (0..)
                .zip(&mut connections)
                .map(|(client, connection)| run_jobs(connection, (jobs + client) / clients, batch));
            try_join_all(clients).await
        };
        worker.done(runtime.block_on(round).map_err(Failure::role("running jobs"))?.iter().sum());
    }
    Ok(())
}

async fn connect(url: &str, clients: u64) -> sqlx::Result<Vec<PgConnection>> {
    let settings = SETTINGS.iter().filter_map(|setting| setting.split_once('='));
    let options = url.parse::<PgConnectOptions>()?.options(settings);
    let mut connections = Vec::new();
    for _ in 0..clients {
        connections.push(PgConnection::connect_with(&options).await?);
    }
    sqlx::raw_sql(SCHEMA).execute(&mut connections[0]).await?;
    Ok(connections)
}

/// Inserts, claims and completes `jobs` jobs, and returns the number completed.
async fn run_jobs(connection: &mut PgConnection, jobs: u64, batch: u64) -> sqlx::Result<u64> {
    let mut completed = 0;
    while completed < jobs {
        let end = jobs.min(completed + batch);
        let args: Vec<String> = (completed..end).map(|n| format!("{{\"number\":{n}}}")).collect();
        sqlx::query(INSERT).bind(args).execute(&mut *connection).await?;
        // A claim returns fewer rows if another client has locked some of those in its snapshot.
        while completed < end {
            let claim = sqlx::query_as(CLAIM).bind((end - completed).cast_signed());
            let claimed: Vec<(i64, String)> = claim.fetch_all(&mut *connection).await?;
            let ids: Vec<i64> = claimed.iter().map(|(id, _)| *id).collect();
            let deleted = sqlx::query(COMPLETE).bind(ids).execute(&mut *connection).await?;
            completed += deleted.rows_affected();
        }
    }
    Ok(completed)
}
