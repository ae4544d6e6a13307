//! The workload of conditional appends, which Purlin and the baselines share.

use std::sync::LazyLock;

use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use crate::failure::Failure;
use crate::worker::Worker;

/// The type of every event.
pub(crate) const KIND: &str = "Counted";
/// The size of every event's data.
pub(crate) const DATA_BYTES: usize = 200;
/// The data of every event, as JSON.
pub(crate) static DATA: LazyLock<String> =
    LazyLock::new(|| format!(r#"{{"amount":1,"note":"{}"}}"#, "x".repeat(DATA_BYTES - 22)));

/// One client of an event store.
pub(crate) trait Appender: Send + 'static {
    /// Appends one event to the tag or stream `key`, unless it has an event after `last`. Returns the
    /// new event's position for a tag, or its version for a stream. `last` starts at 0.
    fn append(&mut self, key: &str, last: u64)
    -> impl Future<Output = Result<u64, Failure>> + Send;
}

/// Checks that the store enforces the condition, reports `ready`, and runs rounds. Each client has its
/// own key, so no measured append conflicts.
pub(crate) fn run_rounds(
    worker: &Worker,
    runtime: &Runtime,
    mut clients: Vec<impl Appender>,
) -> Result<(), Failure> {
    runtime.block_on(check_condition(&mut clients[0]))?;
    worker.ready("");
    let count = clients.len() as u64;
    let mut writers: Vec<_> =
        (0..).zip(clients).map(|(number, client)| Writer { client, number, last: 0 }).collect();
    while let Some(appends) = worker.next_round() {
        let mut tasks = JoinSet::new();
        for writer in writers {
            let share = (appends + writer.number) / count;
            tasks.spawn_on(writer.append(share), runtime.handle());
        }
        writers = runtime.block_on(tasks.join_all()).into_iter().collect::<Result<_, _>>()?;
        worker.done(appends);
    }
    Ok(())
}

async fn check_condition(client: &mut impl Appender) -> Result<(), Failure> {
    let last = client.append("check", 0).await?;
    if client.append("check", 0).await.is_ok() {
        return Err(Failure::Role("an append with a stale condition was stored".to_owned()));
    }
    client.append("check", last).await.map(drop)
}

struct Writer<A> {
    client: A,
    number: u64,
    last: u64,
}

impl<A: Appender> Writer<A> {
    async fn append(mut self, count: u64) -> Result<Self, Failure> {
        let key = format!("account-{}", self.number);
        for _ in 0..count {
            self.last = self.client.append(&key, self.last).await?;
        }
        Ok(self)
    }
}
