//! Deadlines of calls without a timer per call.
//!
//! Every call has a deadline, but almost none expires. Registering and cancelling a runtime timer
//! would be a large share of the cost of a local call. Instead, a sweeper task checks the mailboxes
//! that hold calls every 10 ms. Each mailbox keeps a lower bound of its deadlines, so a check is
//! one comparison until a deadline is due. The sweeper sleeps while no calls are pending.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use purlin_core::{Clock, Instant};
use tokio::sync::Notify;

/// The sweep interval, which bounds how late a deadline is detected, apart from scheduler delay. A
/// call with a timeout below [`PRECISE_BELOW`] gets its own timer.
pub(crate) const TICK: Duration = Duration::from_millis(10);

/// For timeouts below this, one tick of delay would be too inaccurate.
pub(crate) const PRECISE_BELOW: Duration = Duration::from_millis(100);

/// Timeouts of at least this length may use a clock reading that is one tick old.
const COARSE_FROM: Duration = Duration::from_secs(1);

/// Something that holds calls with deadlines.
pub trait Swept: Send + Sync {
    /// Expires the calls that are due at `now`. Returns whether to sweep again at the next tick.
    fn sweep(&self, now: Instant) -> bool;
}

/// The sweeper of one process system.
pub(crate) struct Deadlines {
    clock: Arc<dyn Clock>,
    shared: Arc<Shared>,
}

struct Shared {
    /// The sweeper's last reading of the clock, in nanoseconds; recent while anything is watched.
    recent: AtomicU64,
    watched: Mutex<Vec<Arc<dyn Swept>>>,
    running: AtomicBool,
    wake: Arc<Notify>,
}

impl Drop for Shared {
    fn drop(&mut self) {
        // Wake the sweeper, so that it fails to upgrade its weak reference and exits.
        self.wake.notify_one();
    }
}

impl std::fmt::Debug for Deadlines {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Deadlines").field("watched", &self.shared.watched.lock().len()).finish()
    }
}

impl Deadlines {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            shared: Arc::new(Shared {
                recent: AtomicU64::new(0),
                watched: Mutex::new(Vec::new()),
                running: AtomicBool::new(false),
                wake: Arc::new(Notify::new()),
            }),
        }
    }

    /// Returns the deadline `within` from now. Reads the clock if `fresh` is set or the timeout is
    /// short. Otherwise uses the sweeper's last reading and adds one tick to compensate for its
    /// age.
    #[inline]
    pub(crate) fn deadline(&self, within: Duration, fresh: bool) -> Instant {
        if fresh || within < COARSE_FROM {
            let now = self.clock.now();
            if fresh {
                self.shared.recent.store(nanos(now), Ordering::Relaxed);
            }
            now + within
        } else {
            let recent = Duration::from_nanos(self.shared.recent.load(Ordering::Relaxed));
            Instant::from_start(recent) + within + TICK
        }
    }

    /// Drops all watched objects. They may own the process system, and that reference cycle would
    /// leak once the sweeper has been dropped with its runtime.
    pub(crate) fn forget(&self) {
        // Drop them outside the lock: they may hold the last reference to the process system.
        let watched = std::mem::take(&mut *self.shared.watched.lock());
        drop(watched);
    }

    /// Sweeps `swept` at every tick until its [`Swept::sweep`] returns `false`.
    pub(crate) fn watch(&self, swept: Arc<dyn Swept>) {
        let mut watched = self.shared.watched.lock();
        let first = watched.is_empty();
        watched.push(swept);
        drop(watched);
        if !self.shared.running.swap(true, Ordering::AcqRel) {
            let wake = Arc::clone(&self.shared.wake);
            tokio::spawn(run(Arc::clone(&self.clock), Arc::downgrade(&self.shared), wake));
        } else if first {
            self.shared.wake.notify_one();
        }
    }
}

/// Clears the flag when the runtime drops the sweeper, so that another runtime can start one.
struct Running(Weak<Shared>);

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(shared) = self.0.upgrade() {
            shared.running.store(false, Ordering::Release);
        }
    }
}

async fn run(clock: Arc<dyn Clock>, shared: Weak<Shared>, wake: Arc<Notify>) {
    let _running = Running(Weak::clone(&shared));
    while let Some(idle) = shared.upgrade().map(|shared| shared.watched.lock().is_empty()) {
        if idle {
            wake.notified().await;
        } else {
            tokio::time::sleep(TICK).await;
            if let Some(shared) = shared.upgrade() {
                sweep(clock.now(), &shared);
            }
        }
    }
}

fn sweep(now: Instant, shared: &Shared) {
    shared.recent.store(nanos(now), Ordering::Relaxed);
    let mut watched = std::mem::take(&mut *shared.watched.lock());
    watched.retain(|swept| swept.sweep(now));
    shared.watched.lock().append(&mut watched);
}

fn nanos(at: Instant) -> u64 {
    u64::try_from(at.since_start().as_nanos()).unwrap_or(u64::MAX)
}
