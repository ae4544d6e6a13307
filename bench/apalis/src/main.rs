//! Enqueues and runs jobs with apalis on PostgreSQL, for `bench/src/peers/apalis.rs`.
//!
//! Arguments: the database's URL, the number of clients, the jobs in one enqueue, the connections
//! of the clients, and the jobs in one fetch. `bench/src/deployment.rs` describes the line
//! protocol.

use std::sync::atomic::{AtomicU64, Ordering};
use std::{ops::Range, time::Duration};

use apalis::prelude::*;
use apalis_postgres::{Config, PgPool, PostgresStorage};
use serde::{Deserialize, Serialize};
use sqlx::postgres::PgPoolOptions;
use tokio::task::JoinSet;

const POLL: Duration = Duration::from_millis(2);

/// The jobs whose handler has run in this round.
static HANDLED: AtomicU64 = AtomicU64::new(0);

#[derive(Serialize, Deserialize)]
struct Input {
    number: u64,
}

#[tokio::main]
async fn main() -> Result<(), BoxDynError> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [url, clients, batch, connections, fetched] = &arguments[..] else {
        return Err("usage: bench-apalis URL CLIENTS BATCH CONNECTIONS FETCHED".into());
    };
    let (clients, batch): (u64, u64) = (clients.parse()?, batch.parse()?);
    let options = || PgPoolOptions::new().test_before_acquire(false);
    let pool = options().max_connections(connections.parse()?).connect(url).await?;
    PostgresStorage::setup(&pool).await?;
    let config = Config::default().queue("default").batch_size(fetched.parse()?).lock_tasks(false);
    // The worker has its own connections, so that it never waits behind the clients.
    let backend = PostgresStorage::new(&options().connect(url).await?).with_config(config.clone());
    let backend = backend.with_pubsub().poll_with_interval(Duration::from_millis(100));
    let worker = WorkerBuilder::new("bench").backend(backend).build(handle);
    tokio::spawn(async {
        eprintln!("apalis: the worker ended: {:?}", worker.run().await);
        std::process::exit(1);
    });
    let storage = PostgresStorage::new(&pool).with_config(config);

    println!("ready ");
    for line in std::io::stdin().lines() {
        let jobs: u64 = line?.trim_start_matches("round ").parse()?;
        sqlx::raw_sql("TRUNCATE apalis.jobs").execute(&pool).await?;
        HANDLED.store(0, Ordering::Relaxed);
        let shares = (0..clients).map(|at| jobs * at / clients..jobs * (at + 1) / clients);
        let tasks: JoinSet<_> = shares.map(|it| enqueue(storage.clone(), it, batch)).collect();
        tasks.join_all().await.into_iter().collect::<Result<(), _>>()?;
        println!("done {}", completed(&pool, jobs).await?);
    }
    Ok(())
}

async fn handle(_: Input) {
    HANDLED.fetch_add(1, Ordering::Relaxed);
}

async fn enqueue(
    mut storage: PostgresStorage<Input>,
    numbers: Range<u64>,
    batch: u64,
) -> Result<(), BoxDynError> {
    for first in numbers.clone().step_by(batch.try_into()?) {
        let jobs = (first..numbers.end.min(first + batch)).map(|number| Input { number });
        storage.push_bulk(jobs.collect()).await?;
    }
    Ok(())
}

/// Waits until `jobs` jobs have run and their results are stored. Returns how many succeeded.
async fn completed(pool: &PgPool, jobs: u64) -> Result<i64, BoxDynError> {
    const COUNTS: &str = "
        SELECT count(*) FILTER (WHERE status = 'Done'), count(*) FILTER (WHERE done_at IS NULL)
        FROM apalis.jobs";
    loop {
        if HANDLED.load(Ordering::Relaxed) >= jobs
            && let (done, 0_i64) = sqlx::query_as(COUNTS).fetch_one(pool).await?
        {
            return Ok(done);
        }
        tokio::time::sleep(POLL).await;
    }
}
