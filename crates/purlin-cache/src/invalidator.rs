//! Invalidation of near caches and near copies: the shell around [`Coherence`] and [`Log`].

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use parking_lot::{Mutex, RwLock};
use purlin_core::{Clock, Deadline, Instant, NodeId};
use tokio::sync::Notify;

use crate::{
    coherence::{Coherence, Trust},
    error::CacheError,
    invalidation::{Catchup, Invalidation, Log, Position},
    wire::PollRequest,
};

/// A reader that has not polled for this many leases is no longer sent invalidations.
const FORGET_AFTER_LEASES: u32 = 3;

/// How long a leaving node waits for readers to fetch its last invalidations.
const FINISH_WITHIN: Duration = Duration::from_secs(10);

/// This node's invalidation state, as a reader of other nodes' logs and as the writer of its own.
pub(crate) struct Invalidator {
    log: Mutex<Log>,
    coherence: Mutex<Coherence>,
    trust: RwLock<Trust>,
    /// The nodes that poll this one, each with its last poll time and the time until which it is
    /// sent invalidations.
    readers: Mutex<BTreeMap<NodeId, Reader>>,
    /// The shortest lease of the near caches here, in nanoseconds; `u64::MAX` without any.
    lease_ns: AtomicU64,
    pub(crate) opened: Notify,
    /// Locked exclusively to finish the log, and shared while a write is applied and logged.
    finish_lock: RwLock<()>,
}

/// The position of a logged invalidation and the readers to send it to.
pub(crate) struct LoggedInvalidation {
    pub(crate) at: Position,
    pub(crate) readers: Vec<NodeId>,
}

struct Reader {
    polled_at: Instant,
    until: Instant,
}

impl Invalidator {
    pub(crate) fn new(stream: u64) -> Self {
        let coherence = Coherence::default();
        Self {
            log: Mutex::new(Log::new(stream)),
            trust: RwLock::new(coherence.trust()),
            coherence: Mutex::new(coherence),
            readers: Mutex::new(BTreeMap::new()),
            lease_ns: AtomicU64::new(u64::MAX),
            opened: Notify::new(),
            finish_lock: RwLock::new(()),
        }
    }

    /// Registers the lease of a newly opened cache.
    pub(crate) fn register_lease(&self, lease: Duration) {
        let ns = u64::try_from(lease.as_nanos()).unwrap_or(u64::MAX);
        self.lease_ns.fetch_min(ns, Ordering::Relaxed);
        self.opened.notify_one();
    }

    pub(crate) fn shortest_lease(&self) -> Option<Duration> {
        let ns = self.lease_ns.load(Ordering::Relaxed);
        (ns != u64::MAX).then(|| Duration::from_nanos(ns))
    }

    pub(crate) fn members(&self, writers: impl Iterator<Item = NodeId>, now: Instant) {
        let mut coherence = self.coherence.lock();
        coherence.writers(writers, now);
        *self.trust.write() = coherence.trust();
    }

    pub(crate) fn covers(&self, known_at: Instant, lease: Duration, now: Instant) -> bool {
        self.trust.read().covers(known_at, lease, now)
    }

    /// Returns each writer to poll, with the last position applied from its log.
    pub(crate) fn positions(&self) -> Vec<(NodeId, Option<Position>)> {
        self.coherence.lock().positions().map(|(node, at)| (node.clone(), at)).collect()
    }

    /// Records that an invalidation that `writer` pushed has been applied.
    pub(crate) fn record_push(&self, writer: &NodeId, at: Position) {
        self.coherence.lock().record_push(writer, at);
    }

    /// Handles a poll response. Applies the missed invalidations before it renews the trust.
    pub(crate) fn catch_up(
        &self,
        writer: &NodeId,
        polled_at: Instant,
        catchup: Catchup,
        apply: impl Fn(&Invalidation),
    ) {
        let mut coherence = self.coherence.lock();
        let missed = coherence.record_response(writer, polled_at, catchup);
        missed.iter().for_each(apply);
        *self.trust.write() = coherence.trust();
        if !missed.is_empty() {
            tracing::debug!(%writer, missed = missed.len(), "applied missed invalidations");
        }
    }

    /// Finishes this node's invalidation log and waits until every reader has polled it again.
    pub(crate) async fn finish(&self, clock: &dyn Clock, deadline: Deadline) -> Result<(), String> {
        {
            let _no_writer = self.finish_lock.write();
            self.log.lock().finish();
        }
        let finished_at = clock.now();
        let deadline = deadline.min(Deadline::after(finished_at, FINISH_WITHIN));
        loop {
            let now = clock.now();
            let waiting: Vec<String> = {
                let readers = self.readers.lock();
                let waits = |reader: &Reader| reader.polled_at <= finished_at && now < reader.until;
                readers.iter().filter(|(_, r)| waits(r)).map(|(node, _)| node.to_string()).collect()
            };
            if waiting.is_empty() {
                return Ok(());
            }
            if deadline.is_past(now) {
                let names = waiting.join(", ");
                return Err(format!(
                    "{names} did not fetch the last invalidations and will discard all copies"
                ));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Answers a reader's poll and registers the reader for invalidations.
    pub(crate) fn handle_poll(&self, from: NodeId, request: PollRequest, now: Instant) -> Catchup {
        let lease = Duration::from_millis(request.lease_ms.min(3_600_000));
        let until = now + lease * FORGET_AFTER_LEASES;
        // We read the log under the readers' lock, and a writer lists the readers after appending.
        // So each write is either in this response or pushed to this reader.
        let mut readers = self.readers.lock();
        readers.insert(from, Reader { polled_at: now, until });
        self.log.lock().since(request.at)
    }

    /// Runs `write` and, if it reports a change, logs `invalidation`. The log cannot be finished
    /// between the two steps.
    ///
    /// # Errors
    /// Fails if this node is leaving and has finished its log. Nothing was done.
    pub(crate) fn write_and_record<R>(
        &self,
        invalidation: &Invalidation,
        now: Instant,
        write: impl FnOnce() -> (R, bool),
    ) -> Result<(R, Option<LoggedInvalidation>), CacheError> {
        let _until_recorded = self.finish_lock.read();
        self.check_writable()?;
        let (outcome, is_changed) = write();
        let recorded = is_changed.then(|| {
            self.record(invalidation, now).expect("the log cannot finish while the lock is held")
        });
        Ok((outcome, recorded))
    }

    pub(crate) fn check_writable(&self) -> Result<(), CacheError> {
        if self.log.lock().is_final() { Err(draining_error()) } else { Ok(()) }
    }

    pub(crate) fn record(
        &self,
        write: &Invalidation,
        now: Instant,
    ) -> Result<LoggedInvalidation, CacheError> {
        let at = self.log.lock().record(write.clone()).ok_or_else(draining_error)?;
        let mut readers = self.readers.lock();
        readers.retain(|_, reader| now < reader.until);
        Ok(LoggedInvalidation { at, readers: readers.keys().cloned().collect() })
    }
}

fn draining_error() -> CacheError {
    CacheError::Unreachable("this node is draining: write on another node".into())
}
