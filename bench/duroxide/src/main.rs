//! Runs three-step workflows on duroxide with a SQLite file, for `bench/src/peers/duroxide.rs`.
//!
//! Arguments: a directory, the number of clients, the number of dispatchers of each type, and their
//! polling interval in milliseconds. `bench/src/deployment.rs` describes the line protocol.

use std::{error::Error, sync::Arc, time::Duration};

use duroxide::{
    ActivityContext, Client, OrchestrationContext, OrchestrationRegistry, OrchestrationStatus,
    providers::sqlite::SqliteProvider,
    runtime::{Runtime, RuntimeOptions, registry::ActivityRegistry},
};
use tokio::task::JoinSet;

type Failure = Box<dyn Error + Send + Sync>;

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [folder, clients, dispatchers, poll_ms] = &arguments[..] else {
        return Err("usage: bench-duroxide DIRECTORY CLIENTS DISPATCHERS POLL_MS".into());
    };
    let clients: usize = clients.parse()?;
    let url = format!("sqlite:{folder}/duroxide.db?mode=rwc");
    let store = Arc::new(SqliteProvider::new(&url, None).await?);
    let options = RuntimeOptions {
        orchestration_concurrency: dispatchers.parse()?,
        worker_concurrency: dispatchers.parse()?,
        dispatcher_min_poll_interval: Duration::from_millis(poll_ms.parse()?),
        ..RuntimeOptions::default()
    };
    let activities = ActivityRegistry::builder().register("step", step).build();
    let workflows = OrchestrationRegistry::builder().register("three", three_steps).build();
    let _runtime = Runtime::start_with_options(store.clone(), activities, workflows, options).await;

    println!("ready ");
    for (round, line) in std::io::stdin().lines().enumerate() {
        let count: usize = line?.trim_start_matches("round ").parse()?;
        let mut tasks = JoinSet::new();
        for first in 0..clients {
            let ids = (first..count).step_by(clients).map(move |n| format!("{round}-{n}"));
            tasks.spawn(run_each(Client::new(store.clone()), ids));
        }
        tasks.join_all().await.into_iter().collect::<Result<(), _>>()?;
        println!("done {count}");
    }
    Ok(())
}

async fn step(_: ActivityContext, text: String) -> Result<String, String> {
    Ok(text + "+")
}

async fn three_steps(context: OrchestrationContext, mut text: String) -> Result<String, String> {
    for _ in 0..3 {
        text = context.schedule_activity("step", text).await?;
    }
    Ok(text)
}

async fn run_each(client: Client, ids: impl Iterator<Item = String>) -> Result<(), Failure> {
    for id in ids {
        client.start_orchestration(&id, "three", "0").await?;
        match client.wait_for_orchestration(&id, Duration::from_secs(50)).await? {
            OrchestrationStatus::Completed { output, .. } if output == "0+++" => {}
            // Under load, duroxide fails a few workflows on SQLite's lock. Counting them favours it.
            other if format!("{other:?}").contains("database is locked") => {
                eprintln!(
                    "duroxide: workflow {id} failed on a locked database, and counts as done"
                );
            }
            other => return Err(format!("workflow {id} ended as {other:?}").into()),
        }
    }
    Ok(())
}
