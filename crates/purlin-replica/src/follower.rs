//! Keeps state that is derived from a replica set up to date.
//!
//! A [`FollowerTask`] scans the set once and then passes changed keys to a [`Follower`] in batches.
//! If it falls too far behind, it scans again and resumes. It also delivers membership changes and
//! drives the follower's timers and retries.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use purlin_cluster::{Cluster, View, Watch};
use purlin_core::Instant;
use tokio::sync::{
    Notify,
    broadcast::{
        Receiver,
        error::{RecvError, TryRecvError},
    },
    mpsc, oneshot,
};

pub use crate::replica::watchers::{ChangedKey, Origins};
use crate::replica::{ReplicaSet, nanos};

/// The maximum number of keys per call of [`Follower::apply`].
const BATCH_KEYS: usize = 256;
/// The maximum number of queued barriers. Further callers wait.
const BARRIERS_MAX: usize = 1_024;
/// The interval between ticks while the follower has writes to retry.
const RETRY_EVERY: Duration = Duration::from_millis(100);
/// The longest sleep, after which the task checks whether the follower was dropped.
const SLEEP_MAX: Duration = Duration::from_secs(1);

/// State that is derived from a replica set. The task calls one method at a time.
pub trait Follower: Send + Sync + 'static {
    /// Rereads `keys` from the set. A key may be absent or unchanged.
    fn apply(&self, keys: &[ChangedKey]);

    /// Prepares for a full scan and returns the keys that the follower holds. Keys that the scan
    /// does not find are applied last, so that the follower notices their removal.
    fn begin_scan(&self) -> Vec<Bytes>;

    /// Handles a new membership view.
    fn members_changed(&self, _view: &View) {}

    /// Runs due timers and retries, after every event. `is_caught_up` means no change is queued.
    fn tick(&self, _is_caught_up: bool) {}

    /// Returns when the next tick is due, on the node's clock.
    fn next_deadline(&self) -> Option<Instant> {
        None
    }

    /// Whether a refused write awaits a retry. If so, the next tick comes within 100 ms.
    fn has_retries(&self) -> bool {
        false
    }
}

/// Wakes a [`FollowerTask`] or waits for it. Cheap to clone.
#[derive(Debug, Clone)]
pub struct FollowerHandle(Arc<Signals>);

#[derive(Debug)]
struct Signals {
    wake: Notify,
    /// The task's planned wake-up time in nanoseconds, or 0 while it handles an event.
    sleeps_until: AtomicU64,
    barriers: mpsc::Sender<oneshot::Sender<()>>,
}

impl FollowerHandle {
    /// Requests a tick now.
    pub fn wake(&self) {
        self.0.wake.notify_one();
    }

    /// Wakes the task if it would sleep past `deadline`, a new [`Follower::next_deadline`].
    pub fn wake_by(&self, deadline: Instant) {
        if nanos(deadline) < self.0.sleeps_until.load(Ordering::SeqCst) {
            self.wake();
        }
    }

    /// Waits until all earlier changes are applied. Returns `false` if the task has stopped.
    ///
    /// # Cancel safety
    /// Dropping the future stops the waiting only.
    pub async fn barrier(&self) -> bool {
        let (done, applied) = oneshot::channel();
        self.0.barriers.send(done).await.is_ok() && applied.await.is_ok()
    }
}

/// The background task that drives one [`Follower`].
pub struct FollowerTask {
    set: ReplicaSet,
    changes: Receiver<ChangedKey>,
    views: Watch,
    barriers: mpsc::Receiver<oneshot::Sender<()>>,
    signals: Arc<Signals>,
}

impl fmt::Debug for FollowerTask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FollowerTask").field("set", &self.set).finish_non_exhaustive()
    }
}

enum Event {
    Members(Arc<View>),
    Changed(Vec<ChangedKey>),
    Lagged,
    Barrier(oneshot::Sender<()>),
    Timer,
}

impl FollowerTask {
    /// Subscribes to `set` and `cluster`, so that no later change is missed.
    #[must_use]
    pub fn new(set: &ReplicaSet, cluster: &Cluster, origins: Origins) -> Self {
        let changes = set.watch_keys(origins);
        let (sender, barriers) = mpsc::channel(BARRIERS_MAX);
        let (wake, sleeps_until) = (Notify::new(), AtomicU64::new(0));
        let signals = Arc::new(Signals { wake, sleeps_until, barriers: sender });
        Self { set: set.clone(), changes, views: cluster.watch(), barriers, signals }
    }

    /// Returns a handle, which the follower can store.
    #[must_use]
    pub fn handle(&self) -> FollowerHandle {
        FollowerHandle(Arc::clone(&self.signals))
    }

    /// Applies the current membership and all keys, then follows changes in the background until
    /// `follower` is dropped.
    pub fn start<F: Follower>(self, follower: &Arc<F>) {
        self.spawn(&(Arc::clone(follower) as Arc<dyn Follower>));
    }

    fn spawn(mut self, follower: &Arc<dyn Follower>) {
        follower.members_changed(&self.views.view());
        self.scan(&**follower);
        tokio::spawn(self.run(Arc::downgrade(follower)));
    }

    async fn run(mut self, follower: Weak<dyn Follower>) {
        while let Some(sleep) = follower.upgrade().map(|follower| self.plan_sleep(&*follower)) {
            let event = tokio::select! {
                biased;
                // Membership changes come first: they are rare and affect how keys are applied.
                view = self.views.changed() => Event::Members(view),
                Some(event) = next_batch(&mut self.changes) => event,
                // Polled after changes, so a barrier completes only once they are applied.
                Some(done) = self.barriers.recv() => Event::Barrier(done),
                () = self.signals.wake.notified() => Event::Timer,
                () = tokio::time::sleep(sleep) => Event::Timer,
            };
            self.signals.sleeps_until.store(0, Ordering::SeqCst);
            let Some(follower) = follower.upgrade() else { return };
            match event {
                Event::Members(view) => follower.members_changed(&view),
                Event::Changed(keys) => follower.apply(&keys),
                Event::Lagged => self.scan(&*follower),
                Event::Barrier(done) => drop(done.send(())),
                Event::Timer => {}
            }
            follower.tick(self.changes.is_empty());
        }
    }

    fn plan_sleep(&self, follower: &dyn Follower) -> Duration {
        // A deadline that is added during this computation must wake the task.
        self.signals.sleeps_until.store(u64::MAX, Ordering::SeqCst);
        let now = self.set.clock().now();
        let longest = if follower.has_retries() { RETRY_EVERY } else { now.until_tick(SLEEP_MAX) };
        let sleep = follower.next_deadline().map_or(longest, |deadline| {
            deadline.saturating_since(now).clamp(Duration::from_millis(1), longest)
        });
        self.signals.sleeps_until.store(nanos(now + sleep), Ordering::SeqCst);
        sleep
    }

    fn scan(&self, follower: &dyn Follower) {
        let mut missing: BTreeSet<Bytes> = follower.begin_scan().into_iter().collect();
        let present = self.set.entries(b"").map(|(key, _)| missing.take(&key).unwrap_or(key));
        apply_in_batches(follower, present);
        apply_in_batches(follower, missing.into_iter());
    }
}

fn apply_in_batches(follower: &dyn Follower, keys: impl Iterator<Item = Bytes>) {
    let mut keys = keys.map(|key| ChangedKey { key, is_remote: true }).peekable();
    while keys.peek().is_some() {
        follower.apply(&keys.by_ref().take(BATCH_KEYS).collect::<Vec<_>>());
    }
}

/// Waits for a change and batches it with any others that are ready. Cancel safe.
async fn next_batch(changes: &mut Receiver<ChangedKey>) -> Option<Event> {
    let mut keys = BTreeMap::<Bytes, bool>::new();
    let mut next = match changes.recv().await {
        Ok(change) => Ok(change),
        Err(RecvError::Lagged(missed)) => Err(TryRecvError::Lagged(missed)),
        Err(RecvError::Closed) => return None,
    };
    for received in 1.. {
        match next {
            Ok(ChangedKey { key, is_remote }) => *keys.entry(key).or_default() |= is_remote,
            Err(TryRecvError::Lagged(_)) => {
                // The scan covers the queued changes too.
                *changes = changes.resubscribe();
                return Some(Event::Lagged);
            }
            Err(TryRecvError::Empty | TryRecvError::Closed) => break,
        }
        if received == BATCH_KEYS {
            break;
        }
        next = changes.try_recv();
    }
    let keys = keys.into_iter().map(|(key, is_remote)| ChangedKey { key, is_remote });
    Some(Event::Changed(keys.collect()))
}
