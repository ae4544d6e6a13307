//! Virtual time: the simulation's global time and each host's clocks.
//!
//! Each host's tokio runtime has a paused clock, which jumps to the next timer when no task can
//! run. While a host runs, its time comes from that clock. Otherwise its time is the moment at
//! which it last ran. Runtimes have different time origins, so a host must never read another
//! host's runtime clock. `HostTime` checks which host is running.
//!
//! Virtual time advances in whole milliseconds, the resolution of tokio's timers.

use std::{
    cell::Cell,
    fmt,
    sync::atomic::{AtomicI64, AtomicU64, Ordering},
    sync::{Arc, OnceLock},
    time::Duration,
};

use purlin_core::{Clock, Instant, WallTime};

/// The wall-clock time at the start of a simulation: 2026-01-01 00:00 UTC.
pub const EPOCH: WallTime = WallTime::from_millis(1_767_225_600_000);

thread_local! {
    /// The host incarnation that is running on this thread; 0 if none.
    static RUNNING: Cell<u64> = const { Cell::new(0) };
}

/// A guard that marks a host incarnation as running on this thread.
pub(crate) struct Running {
    before: u64,
}

impl Running {
    pub(crate) fn enter(incarnation: u64) -> Self {
        Self { before: RUNNING.replace(incarnation) }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        RUNNING.set(self.before);
    }
}

/// Converts between the runtime clock of one host incarnation and simulation time.
#[derive(Debug)]
pub(crate) struct HostTime {
    incarnation: u64,
    /// The simulation time at which this incarnation started.
    began: Duration,
    /// The runtime clock's reading at that time.
    base: OnceLock<tokio::time::Instant>,
    /// The simulation time at which the host last ran, in nanoseconds.
    last_ran: AtomicU64,
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).expect("a simulation is shorter than 584 years")
}

impl HostTime {
    pub(crate) fn new(incarnation: u64, began: Duration) -> Self {
        Self { incarnation, began, base: OnceLock::new(), last_ran: AtomicU64::new(nanos(began)) }
    }

    /// Records the runtime clock's current reading as the origin. Must be called inside the
    /// runtime.
    pub(crate) fn begin(&self) {
        self.base.get_or_init(tokio::time::Instant::now);
    }

    /// Converts the simulation time `at` to an instant of the runtime clock.
    pub(crate) fn reading(&self, at: Duration) -> tokio::time::Instant {
        let base = self.base.get().expect("HostTime::begin is called first");
        *base + at.saturating_sub(self.began)
    }

    pub(crate) fn now(&self) -> Duration {
        match self.base.get() {
            Some(base) if RUNNING.get() == self.incarnation => self.began + base.elapsed(),
            _ => self.last_ran(),
        }
    }

    /// Stores the host's current time for callers outside its runtime.
    pub(crate) fn set_last_ran(&self, at: Duration) {
        self.last_ran.store(nanos(at), Ordering::Relaxed);
    }

    /// Returns the time at which the host last ran.
    pub(crate) fn last_ran(&self) -> Duration {
        Duration::from_nanos(self.last_ran.load(Ordering::Relaxed))
    }
}

/// The offset of a host's wall clock from true time. It persists across restarts.
#[derive(Debug, Default)]
pub(crate) struct Skew(AtomicI64);

impl Skew {
    /// Sets the offset in milliseconds. A positive offset is ahead.
    pub(crate) fn set(&self, millis: i64) {
        self.0.store(millis, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> i64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A host's clocks. The monotonic clock is exact, and the wall clock is offset by its [`Skew`].
pub(crate) struct HostClock {
    pub(crate) time: Arc<HostTime>,
    pub(crate) skew: Arc<Skew>,
}

impl fmt::Debug for HostClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "simulated clock at {:?}, {} ms off", self.time.now(), self.skew.get())
    }
}

impl Clock for HostClock {
    fn now(&self) -> Instant {
        Instant::from_start(self.time.now())
    }

    fn wall(&self) -> WallTime {
        let passed = u64::try_from(self.time.now().as_millis()).expect("milliseconds fit");
        let shown = (EPOCH.as_millis() + passed).saturating_add_signed(self.skew.get());
        WallTime::from_millis(shown)
    }
}
