//! Near caches: the shell around [`Coherence`] and [`Log`].

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::{Mutex, RwLock};
use purlin_core::{Deadline, Instant, NodeId};
use purlin_net::CallOptions;
use tokio::sync::Notify;

use crate::{
    cache::Place,
    caches::Inner,
    coherence::{Coherence, Trust},
    config::Kind,
    entry::Entry,
    error::CacheError,
    invalidation::{Catchup, Invalidation, Log, Position},
    wire::{MISSED, Question, TOLD, Told},
};

/// How many times per lease each other writer is polled.
const QUESTIONS_PER_LEASE: u32 = 4;

/// A reader that has not polled for this many leases is no longer sent invalidations.
const FORGET_AFTER_LEASES: u32 = 3;

/// How long a leaving node waits for readers to fetch its last invalidations.
const FAREWELL_WITHIN: Duration = Duration::from_secs(10);

/// This node's invalidation state, as a reader of other nodes' logs and as the writer of its own.
pub(crate) struct Neighbours {
    log: Mutex<Log>,
    coherence: Mutex<Coherence>,
    trust: RwLock<Trust>,
    /// The nodes that poll this one, each with its last poll time and the time until which it is
    /// sent invalidations.
    readers: Mutex<BTreeMap<NodeId, Reader>>,
    /// The shortest lease of the near caches here, in nanoseconds; `u64::MAX` without any.
    lease_ns: AtomicU64,
    opened: Notify,
    /// Locked exclusively to finish the log, and shared while a write is applied and logged.
    farewell: RwLock<()>,
}

/// The position of a logged invalidation and the readers to send it to.
struct Recorded {
    at: Position,
    readers: Vec<NodeId>,
}

struct Reader {
    asked_at: Instant,
    until: Instant,
}

impl Neighbours {
    pub(crate) fn new(stream: u64) -> Self {
        let coherence = Coherence::default();
        Self {
            log: Mutex::new(Log::new(stream)),
            trust: RwLock::new(coherence.trust()),
            coherence: Mutex::new(coherence),
            readers: Mutex::new(BTreeMap::new()),
            lease_ns: AtomicU64::new(u64::MAX),
            opened: Notify::new(),
            farewell: RwLock::new(()),
        }
    }

    /// Registers the lease of a newly opened cache.
    pub(crate) fn lease(&self, lease: Duration) {
        let ns = u64::try_from(lease.as_nanos()).unwrap_or(u64::MAX);
        self.lease_ns.fetch_min(ns, Ordering::Relaxed);
        self.opened.notify_one();
    }

    fn shortest_lease(&self) -> Option<Duration> {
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

    /// Answers a reader's poll and registers the reader for invalidations.
    pub(crate) fn asked(&self, from: NodeId, question: Question, now: Instant) -> Catchup {
        let lease = Duration::from_millis(question.lease_ms.min(3_600_000));
        let until = now + lease * FORGET_AFTER_LEASES;
        // We read the log under the readers' lock, and a writer lists the readers after appending.
        // So each write is either in this response or pushed to this reader.
        let mut readers = self.readers.lock();
        readers.insert(from, Reader { asked_at: now, until });
        self.log.lock().since(question.at)
    }

    /// Runs `write` and, if it reports a change, logs `invalidation`. The log cannot be finished
    /// between the two steps.
    ///
    /// # Errors
    /// Fails if this node is leaving and has finished its log. Nothing was done.
    fn write_and_record<R>(
        &self,
        invalidation: &Invalidation,
        now: Instant,
        write: impl FnOnce() -> (R, bool),
    ) -> Result<(R, Option<Recorded>), CacheError> {
        let _until_recorded = self.farewell.read();
        self.may_write()?;
        let (end, is_news) = write();
        let recorded = is_news.then(|| {
            self.record(invalidation, now).expect("no farewell while its lock is held for reading")
        });
        Ok((end, recorded))
    }

    pub(crate) fn may_write(&self) -> Result<(), CacheError> {
        if self.log.lock().is_final() { Err(no_more_writes()) } else { Ok(()) }
    }

    fn record(&self, write: &Invalidation, now: Instant) -> Option<Recorded> {
        let at = self.log.lock().record(write.clone())?;
        let mut readers = self.readers.lock();
        readers.retain(|_, reader| now < reader.until);
        Some(Recorded { at, readers: readers.keys().cloned().collect() })
    }
}

fn no_more_writes() -> CacheError {
    CacheError::Unreachable("this node is being drained and has said its last write".into())
}

impl Inner {
    /// Logs an invalidation and sends it to all nodes that may have a copy.
    ///
    /// # Errors
    /// Fails if this node is leaving and has finished its log.
    pub(crate) fn tell(&self, write: Invalidation) -> Result<(), CacheError> {
        let recorded = self.neighbours.record(&write, self.now()).ok_or_else(no_more_writes)?;
        self.spread_word(recorded, write);
        Ok(())
    }

    /// Runs `change` and, if it reports a modification, logs and sends the invalidation `write`.
    ///
    /// # Errors
    /// As [`Inner::tell`]; then nothing was done.
    pub(crate) fn write_and_tell<R>(
        &self,
        write: Invalidation,
        change: impl FnOnce() -> (R, bool),
    ) -> Result<R, CacheError> {
        let (end, recorded) = self.neighbours.write_and_record(&write, self.now(), change)?;
        if let Some(recorded) = recorded {
            self.spread_word(recorded, write);
        }
        Ok(end)
    }

    fn spread_word(&self, Recorded { at, readers }: Recorded, write: Invalidation) {
        let told = Told { at, write };
        for reader in readers {
            // A reader that misses this message gets the invalidation with its next poll.
            if let Err(error) = self.rpc().cast(&reader.name, TOLD, &told, CallOptions::default()) {
                tracing::debug!(%reader, %error, "not told of a write");
            }
        }
    }

    /// Handles an invalidation that a writer pushed.
    pub(crate) fn told(&self, by: &NodeId, told: Told) {
        self.apply(&told.write);
        self.neighbours.coherence.lock().told(by, told.at);
    }

    fn apply(&self, write: &Invalidation) {
        let core = self.open.read().get(&write.cache).cloned();
        let Some(core) = core else { return };
        if let Some(copies) = core.copies.get() {
            write.key.as_ref().map_or_else(|| copies.change_all(), |key| copies.change(key));
        }
        let Place::Store(store) = &core.place else { return };
        if core.config.read().kind != Kind::Near {
            return;
        }
        write.key.as_ref().map_or_else(|| core.flights.spoil_all(), |key| core.flights.spoil(key));
        // Remove the entry regardless of its version, because versions depend on clocks. A needless
        // removal costs one load, but a missed one serves stale data.
        match (&write.key, self.stamp()) {
            (Some(key), Ok(version)) => {
                store.set(key.clone(), Entry::removed(version, self.now()));
            }
            (None, Ok(version)) => store.clear(version),
            (Some(_) | None, Err(error)) => {
                tracing::error!(%error, cache = write.cache, "cannot stamp; clearing");
                store.clear(write.version);
            }
        }
    }

    async fn ask(&self, writer: NodeId, at: Option<Position>, lease: Duration) {
        let asked_at = self.now();
        let lease_ms = u64::try_from(lease.as_millis()).unwrap_or(u64::MAX);
        let within = lease / QUESTIONS_PER_LEASE;
        let question = Question { at, lease_ms };
        match self.rpc().call(&writer.name, MISSED, &question, within).await {
            Ok(catchup) => {
                let missed = {
                    let mut coherence = self.neighbours.coherence.lock();
                    let missed = coherence.answered(&writer, asked_at, catchup);
                    // Apply the invalidations before publishing the renewed trust.
                    for write in &missed {
                        self.apply(write);
                    }
                    *self.neighbours.trust.write() = coherence.trust();
                    missed
                };
                if !missed.is_empty() {
                    tracing::debug!(%writer, missed = missed.len(), "heard of missed writes");
                }
            }
            Err(error) => tracing::debug!(%writer, %error, "not heard"),
        }
    }
}

/// Polls every other writer for missed invalidations, at the rate that the shortest lease requires.
pub(crate) async fn keep_asking(inner: Weak<Inner>) {
    loop {
        let Some(strong) = inner.upgrade() else { return };
        let Some(lease) = strong.neighbours.shortest_lease() else {
            // Wait at most a second, so that the task exits soon after the last handle is dropped.
            let opened = strong.neighbours.opened.notified();
            drop(tokio::time::timeout(Duration::from_secs(1), opened).await);
            continue;
        };
        let next = tokio::time::Instant::now() + lease / QUESTIONS_PER_LEASE;
        let questions: Vec<_> = {
            let coherence = strong.neighbours.coherence.lock();
            coherence.questions().map(|(node, at)| (node.clone(), at)).collect()
        };
        let asked = questions.into_iter().map(|(node, at)| strong.ask(node, at, lease));
        futures_util::future::join_all(asked).await;
        drop(strong);
        tokio::time::sleep_until(next).await;
    }
}

/// Finishes this node's invalidation log and waits until every reader has polled it again.
pub(crate) async fn say_farewell(inner: &Arc<Inner>, deadline: Deadline) -> Result<(), String> {
    {
        let _nobody_writes = inner.neighbours.farewell.write();
        inner.neighbours.log.lock().finish();
    }
    let finished_at = inner.now();
    let deadline = deadline.min(Deadline::after(finished_at, FAREWELL_WITHIN));
    loop {
        let now = inner.now();
        let waiting: Vec<String> = {
            let readers = inner.neighbours.readers.lock();
            let waits = |reader: &Reader| reader.asked_at <= finished_at && now < reader.until;
            readers.iter().filter(|(_, r)| waits(r)).map(|(node, _)| node.to_string()).collect()
        };
        if waiting.is_empty() {
            return Ok(());
        }
        if deadline.is_past(now) {
            let who = waiting.join(", ");
            return Err(format!("{who} did not hear the last writes and will forget all copies"));
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
