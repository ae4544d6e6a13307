//! Runs rounds with concurrent clients that each do one operation at a time.

use std::time::{Duration, Instant};

use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use crate::failure::{Failure, Fallible};
use crate::worker::{Timings, Worker};

/// One client of Purlin or of a baseline.
pub(crate) trait Client: Send + 'static {
    /// Does one operation, and fails if its result is wrong.
    fn operate(&mut self) -> impl Future<Output = Fallible<()>> + Send;

    /// Checks the effect of the last operation. Runs on one client at the end of each round.
    fn check(&mut self) -> impl Future<Output = Fallible<()>> + Send {
        async { Ok(()) }
    }
}

/// Reports `ready`, and divides the operations of each round among `clients`.
pub(crate) fn run_rounds(
    worker: &Worker,
    runtime: &Runtime,
    mut clients: Vec<impl Client>,
) -> Result<(), Failure> {
    worker.ready("");
    let count = clients.len() as u64;
    worker.timed_rounds(|operations| {
        let mut tasks = JoinSet::new();
        for (number, client) in (0..).zip(clients.drain(..)) {
            tasks.spawn_on(operate(client, (operations + number) / count), runtime.handle());
        }
        let mut timings = Timings::default();
        for result in runtime.block_on(tasks.join_all()) {
            let (client, times) = result.map_err(Failure::role("running a client"))?;
            clients.push(client);
            timings.0.extend(times);
        }
        runtime.block_on(clients[0].check()).map_err(Failure::role("checking a round"))?;
        Ok(timings)
    })
}

async fn operate<C: Client>(mut client: C, operations: u64) -> Fallible<(C, Vec<Duration>)> {
    let mut times = Vec::new();
    for _ in 0..operations {
        let began = Instant::now();
        client.operate().await?;
        times.push(began.elapsed());
    }
    Ok((client, times))
}
