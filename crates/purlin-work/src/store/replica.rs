//! A node's copy of the engine, for the back ends that apply their own log.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use purlin_core::watch;
use purlin_store::hold::Hold;
use purlin_work_engine::{Engine, Now, Query, QueryResult, Reply};
use tokio::sync::{OwnedRwLockReadGuard, RwLock};

use super::{StoreError, format};

/// The default for the log size that triggers a snapshot.
pub(super) const SNAPSHOT_EVERY_BYTES: u64 = 32 << 20;

/// The engine after all durable batches, and the polls that wait for the next batch.
pub(super) struct Replica {
    /// The lock is asynchronous, because writing a snapshot holds it for up to a second.
    engine: Arc<RwLock<Engine>>,
    /// Why the replica has stopped. Also notifies the polls of each batch.
    stopped: watch::Sender<Option<StoreError>>,
    clock: Box<dyn Fn() -> Now + Send + Sync>,
    /// Its position counts the batches.
    pub(super) hold: Hold,
    batches: AtomicU64,
}

impl Replica {
    pub(super) fn new(engine: Engine, clock: Box<dyn Fn() -> Now + Send + Sync>) -> Self {
        Self {
            engine: Arc::new(RwLock::new(engine)),
            stopped: watch::Sender::new(None),
            clock,
            hold: Hold::default(),
            batches: AtomicU64::new(0),
        }
    }

    pub(super) fn now(&self) -> Now {
        (self.clock)()
    }

    /// Fails if the replica has stopped.
    pub(super) fn check(&self) -> Result<(), StoreError> {
        self.stopped.borrow().clone().map_or(Ok(()), Err)
    }

    /// Makes all waiting and later requests fail with `error`.
    pub(super) fn stop(&self, error: StoreError) {
        self.stopped.send_replace(Some(error));
    }

    /// Applies a durable batch. If that fails the replica stops, because it must not skip a batch.
    pub(super) async fn apply(
        &self,
        number: u64,
        now: Now,
        batch: &[u8],
    ) -> Result<Vec<Reply>, StoreError> {
        self.hold.enter(self.batches.fetch_add(1, Ordering::Relaxed) + 1).await;
        let mut engine = self.engine.write().await;
        let replies = apply(&mut engine, number, now, batch).map_err(StoreError::Unusable);
        if let Err(error) = &replies {
            tracing::error!(%error, "the job store has stopped");
            self.stop(error.clone());
        }
        drop(engine);
        self.stopped.send_modify(|_| {});
        replies
    }

    #[cfg(feature = "postgres")]
    pub(super) async fn replace(&self, engine: Engine) {
        *self.engine.write().await = engine;
        self.stopped.send_modify(|_| {});
    }

    /// Borrows the engine. Batches wait until the guard is dropped.
    pub(super) async fn read(&self) -> Result<OwnedRwLockReadGuard<Engine>, StoreError> {
        let engine = Arc::clone(&self.engine).read_owned().await;
        self.check().map(|()| engine)
    }

    pub(super) async fn query(&self, query: &Query) -> Result<QueryResult, StoreError> {
        Ok(self.read().await?.query(self.now(), query))
    }

    pub(super) async fn poll(
        &self,
        query: &Query,
        within: Duration,
    ) -> Result<QueryResult, StoreError> {
        let mut changes = self.stopped.subscribe();
        let mut timeout = pin!(tokio::time::sleep(within));
        loop {
            let answer = self.query(query).await?;
            if answer.is_news() {
                return Ok(answer);
            }
            tokio::select! {
                biased;
                () = &mut timeout => return self.query(query).await,
                _ = changes.changed() => {}
            }
        }
    }
}

/// Applies a batch from its stored bytes, so that the first run and a replay cannot differ.
pub(super) fn apply(
    engine: &mut Engine,
    number: u64,
    now: Now,
    batch: &[u8],
) -> Result<Vec<Reply>, String> {
    let failed = |why: &str| format!("cannot apply batch {number} of the job log: {why}");
    let commands = format::decode(batch).map_err(|why| failed(&why))?;
    let run = || commands.into_iter().map(|command| engine.apply(now, command)).collect();
    catch_unwind(AssertUnwindSafe(run))
        .map_err(|_panic| failed("the engine panicked: keep the data and report this bug"))
}

/// Returns the log size at which the next snapshot is due. It grows with the last snapshot, so
/// that the cost of snapshots stays proportional to the commands.
pub(super) fn snapshot_threshold(every_bytes: u64, snapshot_bytes: u64) -> u64 {
    every_bytes.max(snapshot_bytes / 2)
}

/// Runs `work` on another thread if it `blocks`. A simulated disk must not use threads.
pub(super) async fn offload<T: Send + 'static>(
    blocks: bool,
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    if !blocks {
        return work();
    }
    tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string())?
}

/// Converts an error that occurred after the batch may have been stored.
pub(super) fn unknown(error: &dyn std::fmt::Display) -> StoreError {
    StoreError::Unknown(format!("the commands may have been stored: {error}"))
}
