//! The context of a running job.

use std::{
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;
use purlin_core::WallTime;
use purlin_work_engine::{Command, JobDetail, JobId};
use serde::de::DeserializeOwned;
use tokio_util::sync::CancellationToken;

use crate::{JobError, Kind, Work, WorkError, error::Verdict, log::LogBuffer};

/// One try of a job, as its handler sees it. Cheap to clone.
#[derive(Clone)]
pub struct Job(Arc<Context>);

struct Context {
    work: Work,
    claimed: JobDetail,
    /// Set when the handler starts.
    kind: OnceLock<Kind>,
    /// The token of the latest claim. A try that outlives its lease may get several.
    token: AtomicU64,
    log: Mutex<LogBuffer>,
    decrypted: Result<Option<String>, String>,
    /// A child of `interrupted`. A cancelled workflow keeps running, so only this one fires for it.
    cancelled: CancellationToken,
    interrupted: CancellationToken,
    cancel_requested: AtomicBool,
    observes_cancellation: AtomicBool,
}

impl Job {
    /// Returns the job's id.
    #[must_use]
    pub fn id(&self) -> JobId {
        self.0.claimed.job.id
    }

    /// Returns the name of the job's kind.
    #[must_use]
    pub fn kind(&self) -> &str {
        &self.0.claimed.job.kind
    }

    /// Returns the job's queue.
    #[must_use]
    pub fn queue(&self) -> &str {
        &self.0.claimed.job.queue
    }

    /// Returns the number of this try, from 1. A snooze, a drain or a lost lease repeats a number.
    #[must_use]
    pub fn attempt(&self) -> u32 {
        self.0.claimed.job.attempt
    }

    /// Returns the number of the last try.
    #[must_use]
    pub fn tries(&self) -> u32 {
        self.0.claimed.job.tries
    }

    /// Returns the fencing token, which is greater than that of every earlier claim.
    ///
    /// Store it with your writes, and refuse a write with a smaller token. It rises during a try
    /// that [outlives its lease](Kind::outlive_lease).
    #[must_use]
    pub fn token(&self) -> u64 {
        self.0.token.load(Ordering::Relaxed)
    }

    /// Returns an idempotency key that is the same at every try.
    #[must_use]
    pub fn key(&self) -> String {
        // The time distinguishes equal ids of different clusters.
        format!("job-{}-{:x}", self.id(), self.0.claimed.job.created_at)
    }

    /// Returns the decrypted arguments as JSON text.
    #[must_use]
    pub fn args_json(&self) -> &str {
        match &self.0.decrypted {
            Ok(Some(args)) => args,
            _ => &self.0.claimed.job.args,
        }
    }

    /// Decodes the arguments.
    ///
    /// # Errors
    /// Returning this error costs no try, and leaves the job to other nodes. If none can decode the
    /// arguments, the job is parked until a node registers its kind again.
    pub fn args<A: DeserializeOwned>(&self) -> Result<A, JobError> {
        crate::kind::json::read(self.args_json()).map_err(|error| self.undecodable(&error))
    }

    /// Returns the tags.
    #[must_use]
    pub fn tags(&self) -> &[String] {
        &self.0.claimed.job.tags
    }

    /// Returns the metadata as JSON text.
    #[must_use]
    pub fn metadata(&self) -> Option<&str> {
        self.0.claimed.job.metadata.as_deref()
    }

    /// Returns the key for fair turns and limits.
    #[must_use]
    pub fn tenant(&self) -> Option<&str> {
        self.0.claimed.job.tenant.as_deref()
    }

    /// Returns the jobs for which this job waited. A callback waits for its batch.
    #[must_use]
    pub fn dependencies(&self) -> &[JobId] {
        &self.0.claimed.depends_on
    }

    /// Returns the cron tick for which the job was enqueued.
    #[must_use]
    pub fn cron_tick(&self) -> Option<WallTime> {
        self.0.claimed.job.cron_tick_at.map(WallTime::from_millis)
    }

    /// Returns the service, to enqueue further jobs.
    #[must_use]
    pub fn work(&self) -> &Work {
        &self.0.work
    }

    /// Stores the job's progress, from 0 to 100. Each call waits for a flush.
    ///
    /// # Errors
    /// The write is refused after this try has ended or lost its lease.
    pub async fn progress(&self, percent: u8, note: &str) -> Result<(), WorkError> {
        let (id, token) = (self.id(), self.token());
        self.work().submit(Command::Progress { id, token, percent, note: note.into() }).await?;
        Ok(())
    }

    /// Adds a line to the output of this try, which `purlin jobs logs` and the console show.
    ///
    /// It does not wait. The output is stored every two seconds, and with the try's result.
    ///
    /// # Limits
    /// The last 16 KiB of each of the last ten tries are kept, as plain text.
    pub fn log(&self, line: impl fmt::Display) {
        self.log_bytes(format!("{line}\n").as_bytes());
    }

    /// Like [`Job::log`], for output that need not be UTF-8 or end with a line.
    pub fn log_bytes(&self, bytes: &[u8]) {
        self.0.log.lock().push(bytes);
    }

    /// Completes when the handler must stop: on cancellation, timeout, drain or a lost lease. It
    /// also completes after the handler has returned, for tasks that the handler spawned.
    ///
    /// A handler that has used this method or [`Job::is_cancelled`] then has an eighth of the lease
    /// to return an error, after which its future is dropped. Any other handler is dropped at once.
    /// Returning `Ok` completes the job.
    pub async fn cancelled(&self) {
        self.0.observes_cancellation.store(true, Ordering::Relaxed);
        self.0.cancelled.cancelled().await;
    }

    /// Returns whether the handler must stop. See [`Job::cancelled`].
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.0.observes_cancellation.store(true, Ordering::Relaxed);
        self.0.cancelled.is_cancelled() || self.is_past_lease()
    }

    /// Returns whether a user cancelled the job, as opposed to a timeout, a drain or a lost lease.
    #[must_use]
    pub fn cancel_requested(&self) -> bool {
        self.0.cancel_requested.load(Ordering::Acquire)
    }

    /// Returns whether this node is draining. A long job can then save its state and snooze.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.work().inner.status.borrow().draining
    }

    pub(crate) fn new(work: Work, claimed: JobDetail) -> Self {
        let interrupted = CancellationToken::new();
        Self(Arc::new(Context {
            decrypted: work.open(&claimed.job.kind, &claimed.job.args),
            kind: OnceLock::new(),
            token: claimed.job.token.into(),
            log: Mutex::default(),
            cancelled: interrupted.child_token(),
            interrupted,
            cancel_requested: claimed.job.cancel_requested.into(),
            observes_cancellation: false.into(),
            work,
            claimed,
        }))
    }

    pub(crate) fn claimed(&self) -> &JobDetail {
        &self.0.claimed
    }

    pub(crate) fn set_kind(&self, kind: Kind) {
        self.0.kind.get_or_init(|| kind);
    }

    pub(crate) fn set_token(&self, token: u64) {
        self.0.token.store(token, Ordering::Relaxed);
    }

    /// Returns whether the handler must not be polled again, because its lease may have expired.
    pub(crate) fn is_past_lease(&self) -> bool {
        self.work().is_past_lease() && !self.0.kind.get().is_some_and(Kind::outlives_lease)
    }

    /// Returns the command that stores the output, if that has changed since the last call.
    pub(crate) fn take_log(&self) -> Option<Command> {
        let output = self.0.log.lock().take_change()?;
        let is_secret =
            self.0.decrypted != Ok(None) || self.0.kind.get().is_some_and(Kind::is_encrypted);
        self.work().log_command(&self.0.claimed.job, output, is_secret)
    }

    pub(crate) fn decryption_error(&self) -> Option<&String> {
        self.0.decrypted.as_ref().err()
    }

    /// Describes a decoding error. The decoder quotes values, so its text is omitted for secrets.
    pub(crate) fn undecodable(&self, error: &dyn fmt::Display) -> JobError {
        JobError(Verdict::Unfit(match self.0.decrypted {
            Ok(None) => format!("the arguments do not fit this node's handler: {error}"),
            _ => "the encrypted arguments do not fit this node's handler".into(),
        }))
    }

    pub(crate) fn set_cancel_requested(&self) {
        self.0.cancel_requested.store(true, Ordering::Release);
        self.0.cancelled.cancel();
    }

    /// Completes when the runner is about to drop the handler, and asks for the time to return.
    pub(crate) async fn interrupted(&self) {
        self.0.observes_cancellation.store(true, Ordering::Relaxed);
        self.0.interrupted.cancelled().await;
    }

    /// Completes [`Job::cancelled`]. Returns whether the handler observes it.
    pub(crate) fn interrupt(&self) -> bool {
        self.0.interrupted.cancel();
        self.0.observes_cancellation.load(Ordering::Relaxed)
    }
}

impl fmt::Debug for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The arguments may be secret.
        write!(f, "Job({} {}, token {})", self.kind(), self.id(), self.token())
    }
}
