//! Runs a pipeline. For Purlin's own crates.
//!
//! - `shell`: the task that owns the core; `steps`: starts steps; `attempt`: one try of a batch
//! - `inline`: whether steps and writes need a task
//! - `session`: keeps the source connected; `sources`: passes its notices and acknowledgements
//! - `recorder`: writes the ledger and the dead letters
//! - `spill`: the files of stalled lanes

mod attempt;
mod inline;
mod recorder;
pub(crate) mod session;
mod shell;
mod sources;
mod spill;
mod steps;

use std::{fmt, path::PathBuf, sync::Arc, time::Duration};

use purlin_core::WallTime;
use purlin_store::Disk;
use tokio::sync::{mpsc, oneshot};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use self::shell::{Request, Shell};
use crate::{
    BoxFuture, DeadLetter, Failure, Ledger, Limits, Message, Pipeline, Status, TraceEntry,
};

/// Changes the ledger with this index, at this time. It may run several times, each on the stored value.
pub type Change<'a> = &'a (dyn Fn(usize, &mut Ledger, WallTime) + Send + Sync);

/// The durable state of one pipeline, which all its nodes share.
pub trait Store: Send + Sync + fmt::Debug + 'static {
    /// Changes the ledger of each partition atomically and durably, and returns the results in order. A
    /// missing ledger starts as the default. After an error, any of the changes may be stored.
    fn update<'a>(
        &'a self,
        partitions: &'a [Arc<str>],
        change: Change<'a>,
    ) -> BoxFuture<'a, Result<Vec<Ledger>, Failure>>;

    /// Returns all ledgers, by the name of their partition.
    fn ledgers(&self) -> BoxFuture<'_, Result<Vec<(String, Ledger)>, Failure>>;

    /// Stores dead letters durably. After an error, the same letters are passed again.
    fn bury<'a>(&'a self, letters: &'a [DeadLetter]) -> BoxFuture<'a, Result<(), Failure>>;

    /// Waits until this node holds the lease of `part`. The future that it returns keeps the lease, and ends
    /// when the lease is lost. Dropping that future releases the lease.
    fn lease<'a>(&'a self, part: &'a str) -> BoxFuture<'a, BoxFuture<'static, ()>>;
}

/// What a pipeline needs from its node.
#[derive(Debug, Clone)]
pub struct Context {
    /// The node's name.
    pub node: Arc<str>,
    /// A random number, which no other run of this pipeline has.
    pub writer: u64,
    /// The ledger, the dead letters and the leases.
    pub store: Arc<dyn Store>,
    /// The disk and the existing directory for the files of stalled lanes.
    pub spill: Option<(Arc<dyn Disk>, PathBuf)>,
    /// The limits with which the pipeline starts.
    pub limits: Limits,
}

/// A pipeline that runs on this node. Dropping it stops the pipeline without a drain.
///
/// Each request returns `None` if the pipeline has stopped.
#[derive(Debug)]
pub struct Runner {
    requests: mpsc::Sender<Request>,
    /// Cancelled when the task has ended.
    ended: CancellationToken,
    _task: AbortOnDropHandle<()>,
}

impl Runner {
    /// Starts `pipeline` on the current runtime.
    ///
    /// # Errors
    /// As [`Pipeline::check`].
    pub fn start(pipeline: Pipeline, context: Context) -> Result<Self, String> {
        pipeline.check()?;
        context.limits.check()?;
        let ((requests, receiver), ended) = (mpsc::channel(64), CancellationToken::new());
        let running = ended.clone().drop_guard();
        let task = tokio::spawn(async move {
            Box::pin(Shell::run(pipeline, context, receiver)).await;
            drop(running);
        });
        Ok(Self { requests, ended, _task: AbortOnDropHandle::new(task) })
    }

    /// Returns the status.
    pub async fn status(&self) -> Option<Status> {
        self.ask(|shell| shell.status()).await
    }

    /// Returns the recent deliveries whose lane, key or id is `key`.
    pub async fn trace(&self, key: Vec<u8>) -> Option<Vec<TraceEntry>> {
        self.ask(move |shell| shell.core.trace(shell.now, &key, &shell.pipeline.sinks)).await
    }

    /// Changes the limits, which must have passed [`Limits::check`].
    pub async fn set_limits(&self, limits: Limits) -> Option<()> {
        self.ask(move |shell| shell.set_limits(limits)).await
    }

    /// Makes dead letters of the halted messages at this place, or of all. Returns their number.
    pub async fn skip(&self, partition: Option<String>, position: Option<u64>) -> Option<usize> {
        self.ask(move |shell| shell.core.skip(shell.now, partition.as_deref(), position)).await
    }

    /// Gives the halted messages their tries again. Returns their number.
    pub async fn retry_halted(&self) -> Option<usize> {
        self.ask(|shell| shell.core.retry_halted()).await
    }

    /// Starts the session again that reads `partition`, after [`Ledger::rewind`].
    pub async fn restart(&self, partition: String) -> Option<()> {
        self.ask(move |shell| shell.restart(Some(&partition), "its position was moved")).await
    }

    /// Passes a dead letter through all steps and routes, and waits for the result. The ledger is not
    /// changed. If the future is dropped, the message continues.
    pub async fn replay(&self, message: Message) -> Option<Result<(), Failure>> {
        self.ask(|shell| shell.replay(message)).await?.await.ok()
    }

    /// Stops reading, finishes or returns every message, and closes the source. Steps and writes that are
    /// still running after `grace` are abandoned.
    pub async fn drain(&self, grace: Duration) {
        self.ask(move |shell| shell.core.begin_drain(shell.now, grace)).await;
        self.ended.cancelled().await;
    }

    /// Stops without a drain, and waits until every step and write has ended or been dropped.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) async fn crash(self) {
        self.ask(|shell| shell.is_crashing = true).await;
        self.ended.cancelled().await;
    }

    async fn ask<T: Send + 'static>(
        &self,
        question: impl FnOnce(&mut Shell) -> T + Send + 'static,
    ) -> Option<T> {
        let (reply, answer) = oneshot::channel();
        self.requests.send(Box::new(|shell| drop(reply.send(question(shell))))).await.ok()?;
        answer.await.ok()
    }
}
