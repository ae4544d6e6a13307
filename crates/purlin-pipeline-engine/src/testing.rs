//! Tests a pipeline without a node or a broker.
//!
//! An application enables the feature `pipelines-testing` of `purlin`, and imports `purlin::pipelines` in
//! place of `purlin_pipeline_engine`.
//!
//! ```
//! use purlin_pipeline_engine::{
//!     Pipeline, Stage,
//!     testing::{Fault, TestRun, TestSink, TestSource},
//! };
//!
//! # #[tokio::main(flavor = "current_thread")] async fn main() {
//! let (source, sink) = (TestSource::default(), TestSink::default());
//! let flow = Pipeline::read::<u32>("sums", source.clone()).filter("large", |sum| *sum > 10);
//! let run = TestRun::start(flow.to(sink.clone()));
//!
//! sink.faults().next(1, Fault::Unavailable);
//! let (small, large) = (source.push_json(&5), source.push_json(&50));
//! assert_eq!(run.outcome(&small).await, Stage::Filtered);
//! assert_eq!(run.outcome(&large).await, Stage::Done);
//! assert_eq!(sink.values::<u32>(), [50]);
//! # }
//! ```
//!
//! To test an application's pipeline, call `Pipeline::from` and replace its ends with [`Pipeline::with_source`],
//! [`Pipeline::with_sink`] and [`Pipeline::with_batch`]. Everything here also works in tokio's paused time.
//!
//! A function that waits for a condition panics after two minutes.

mod faults;
mod replace;
mod sink;
mod source;
mod store;

use std::{fmt, sync::Arc, time::Duration};

use purlin_core::backoff::Backoff;
use purlin_store::disk::FaultyDisk;
use tokio::time::{Instant, sleep};

pub use self::{
    faults::{Fault, Faults},
    sink::TestSink,
    source::{Pushed, TestSource},
    store::TestStore,
};
use crate::{
    DeadLetter, Failure, Limits, Pipeline, Stage, Status, TraceEntry,
    runner::{Context, Runner},
};

const WAIT_MAX: Duration = Duration::from_secs(120);
const POLL: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(50));
const STOPPED: &str = "the pipeline has stopped";

/// Repeats `look` until it succeeds, and returns its value.
///
/// # Panics
/// After two minutes, with `what` and the last error.
pub async fn eventually<T, E: fmt::Debug, F: Future<Output = Result<T, E>>>(
    what: &str,
    mut look: impl FnMut() -> F,
) -> T {
    let (began, mut backoff) = (Instant::now(), POLL);
    loop {
        match look().await {
            Ok(value) => return value,
            Err(last) => assert!(began.elapsed() < WAIT_MAX, "expected {what}, but: {last:#?}"),
        }
        sleep(backoff.advance()).await;
    }
}

/// A pipeline that runs as on one node.
///
/// Dropping it stops the pipeline, but does not wait: a write may still finish. If the test continues,
/// call [`TestRun::crash`].
///
/// Its methods panic after [`TestRun::drain`], except [`TestRun::store`] and [`TestRun::crash`].
#[derive(Debug)]
pub struct TestRun {
    pub(crate) runner: Runner,
    store: TestStore,
}

impl TestRun {
    /// Starts `pipeline` on the current runtime, with an empty store.
    ///
    /// # Panics
    /// If [`Pipeline::check`] fails.
    #[must_use]
    pub fn start(pipeline: impl Into<Pipeline>) -> Self {
        Self::start_on(&TestStore::default(), "test", pipeline)
    }

    /// Starts `pipeline` as `node`. Runs with the same store are one pipeline on several nodes, or one
    /// pipeline before and after a restart.
    ///
    /// # Panics
    /// If [`Pipeline::check`] fails.
    #[must_use]
    pub fn start_on(store: &TestStore, node: &str, pipeline: impl Into<Pipeline>) -> Self {
        Self::start_with_disk(store, node, pipeline.into(), FaultyDisk::new(0).mount())
    }

    pub(crate) fn start_with_disk(
        store: &TestStore,
        node: &str,
        pipeline: Pipeline,
        disk: Arc<dyn purlin_store::Disk>,
    ) -> Self {
        let context = Context {
            node: node.into(),
            writer: store.next_writer(),
            store: Arc::new(store.clone()),
            spill: Some((disk, "spill".into())),
            limits: pipeline.limits(),
        };
        let runner = Runner::start(pipeline, context).expect("the pipeline must be valid");
        Self { runner, store: store.clone() }
    }

    /// Returns the ledgers and the dead letters.
    #[must_use]
    pub fn store(&self) -> &TestStore {
        &self.store
    }

    /// Returns the status.
    pub async fn status(&self) -> Status {
        self.runner.status().await.expect(STOPPED)
    }

    /// Waits until `is_reached`, and returns that status. The condition may also look at other things.
    pub async fn until(&self, is_reached: impl Fn(&Status) -> bool) -> Status {
        let look = || async {
            let status = self.status().await;
            if is_reached(&status) { Ok(status) } else { Err((status, &self.store)) }
        };
        eventually("the pipeline to reach a condition", look).await
    }

    /// Waits until the source has the acknowledgement of `pushed`. Returns [`Stage::Done`],
    /// [`Stage::Filtered`] or [`Stage::Dead`].
    ///
    /// # Panics
    /// If another run has settled the message, or this one has settled 20,000 since.
    pub async fn outcome(&self, pushed: &Pushed) -> Stage {
        self.until(|_| pushed.is_acknowledged()).await;
        let trace = self.trace(&pushed.id).await;
        let entry = trace.iter().rfind(|entry| entry.origin.position == pushed.position());
        entry.expect("the run must remember the message").stage
    }

    /// Returns the recent deliveries whose lane, key or id is `key`.
    pub async fn trace(&self, key: &str) -> Vec<TraceEntry> {
        self.runner.trace(key.into()).await.expect(STOPPED)
    }

    /// Changes the limits.
    ///
    /// # Panics
    /// If [`Limits::check`] fails.
    pub async fn set_limits(&self, change: impl FnOnce(&mut Limits)) {
        let mut limits = self.status().await.limits;
        change(&mut limits);
        limits.check().expect("the limits must be valid");
        self.runner.set_limits(limits).await.expect(STOPPED);
    }

    /// Makes dead letters of the halted messages. Returns their number.
    pub async fn skip(&self) -> usize {
        self.runner.skip(None, None).await.expect(STOPPED)
    }

    /// Gives the halted messages their tries again. Returns their number.
    pub async fn retry_halted(&self) -> usize {
        self.runner.retry_halted().await.expect(STOPPED)
    }

    /// Passes a dead letter through all steps and routes. It stays in the store.
    ///
    /// # Errors
    /// The last failure of a step or sink.
    pub async fn replay(&self, letter: &DeadLetter) -> Result<(), Failure> {
        self.runner.replay(letter.message.clone()).await.expect(STOPPED)
    }

    /// Makes the log `partition` continue at `position`.
    pub async fn rewind(&self, partition: &str, position: u64) {
        self.store.rewind(partition, position);
        self.runner.restart(partition.to_owned()).await.expect(STOPPED);
    }

    /// Stops reading, finishes or returns every message within 10 s, and closes the source.
    pub async fn drain(&self) {
        self.runner.drain(Duration::from_secs(10)).await;
    }

    /// Stops the pipeline as a crash of its node does: nothing is finished, acknowledged or recorded.
    ///
    /// Returns when no step or write of this run can continue. Only work that a connector has passed to
    /// another thread or to its server can still take effect.
    pub async fn crash(self) {
        self.runner.crash().await;
    }
}
