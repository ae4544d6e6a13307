//! Monotonic instants for intervals, wall time for display, and deadlines for calls.
//!
//! Intervals use [`Instant`], which never goes back. [`WallTime`] can jump, so no decision relies
//! on it alone. Use [`crate::hlc`] to order events across nodes. Protocol cores take `now` as an
//! argument. Only a [`Clock`], owned by an I/O shell, reads the real time.
//!
//! # Leases
//! On most systems the monotonic clock, and with it every runtime timer, stops while the machine is
//! suspended. The other nodes' clocks keep running, so a lease can expire during the suspension. A
//! lease holder must therefore read [`Clock::continuous`], and wait for expiry with [`reached`].

use std::{
    fmt,
    future::{Future, poll_fn},
    ops::{Add, Sub},
    pin::Pin,
    task::{Poll, ready},
    time::Duration,
};

use serde::{Deserialize, Serialize};

/// A moment on one node's monotonic clock: nanoseconds since an arbitrary start.
///
/// Comparable only with instants of the same clock; means nothing on another node, which is why
/// it cannot be serialised.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Instant(u64);

impl Instant {
    /// The start of the clock.
    pub const ZERO: Self = Self(0);

    /// The moment `since_start` after the clock's start. Saturates after 584 years.
    #[must_use]
    pub fn from_start(since_start: Duration) -> Self {
        Self::ZERO + since_start
    }

    /// Returns the time since the clock's start.
    #[must_use]
    pub fn since_start(self) -> Duration {
        Duration::from_nanos(self.0)
    }

    /// Returns the time since `earlier`, or zero if `earlier` is later than this instant.
    #[must_use]
    pub fn saturating_since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// Returns the time until the multiple of `period` that is nearest to one `period` from now.
    ///
    /// Waking a thread costs more than most periodic checks. Tasks that sleep this long wake
    /// together if their periods have a common divisor.
    #[doc(hidden)]
    #[must_use]
    pub fn until_tick(self, period: Duration) -> Duration {
        let step = (Self::ZERO + period).0.max(1);
        Self((self + period / 2).0.saturating_add(1).div_ceil(step).saturating_mul(step)) - self
    }
}

impl Add<Duration> for Instant {
    type Output = Self;
    #[inline]
    fn add(self, by: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(by.as_nanos()).unwrap_or(u64::MAX)))
    }
}

impl Sub for Instant {
    type Output = Duration;
    /// Saturates at zero: see [`Instant::saturating_since`].
    fn sub(self, earlier: Self) -> Duration {
        self.saturating_since(earlier)
    }
}

impl fmt::Debug for Instant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "+{:?}", self.since_start())
    }
}

/// A reading of the wall clock: milliseconds since 1970-01-01 UTC. It may jump either way.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct WallTime(u64);

impl WallTime {
    /// The reading `millis` milliseconds after the Unix epoch.
    #[must_use]
    pub const fn from_millis(millis: u64) -> Self {
        Self(millis)
    }

    /// Milliseconds since the Unix epoch.
    #[must_use]
    pub const fn as_millis(self) -> u64 {
        self.0
    }

    /// Returns the target of a restored counter: this time in microseconds, or `gap` above a `last` that is
    /// beyond it. Counters grow more slowly than that time, so it is above those of all earlier restores too.
    #[doc(hidden)]
    #[must_use]
    pub fn counter_after_gap(self, last: u64, gap: u64) -> u64 {
        let now = self.0.saturating_mul(1_000);
        if last < now { now } else { last.saturating_add(gap) }
    }
}

/// The time source of an I/O shell: the system clock in production, virtual time in a simulation.
pub trait Clock: Send + Sync + fmt::Debug {
    /// The monotonic clock; never goes back.
    fn now(&self) -> Instant;
    /// The wall clock; may jump.
    fn wall(&self) -> WallTime;
    /// Reads a monotonic clock that also counts the time during which the machine was suspended.
    /// Leases use this clock. Its readings are comparable only with each other. The default is
    /// [`Clock::now`], which suits clocks that never stop.
    fn continuous(&self) -> Instant {
        self.now()
    }
}

/// The longest interval between clock readings in [`reached`]. One long timer is not enough,
/// because a suspension delays a timer by the time spent suspended.
const CLOCK_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Completes when the [continuous](Clock::continuous) time of `clock` reaches `at`. `sleep` creates
/// a timer on the caller's runtime.
///
/// The clock is read at every poll. If a `select` polls this future first, the other branches make
/// no progress after `at`, even if the machine was suspended and no timer has fired yet.
///
/// # Cancel safety
/// Safe: it only waits.
pub fn reached<'a, S: Future<Output = ()> + Send + 'a>(
    clock: &'a dyn Clock,
    at: Instant,
    sleep: impl Fn(Duration) -> S + Send + 'a,
) -> impl Future<Output = ()> + Send + 'a {
    let end = Deadline { at };
    let mut timer: Option<Pin<Box<S>>> = None;
    poll_fn(move |cx| {
        while let Some(left) = end.remaining(clock.continuous()) {
            let running =
                timer.get_or_insert_with(|| Box::pin(sleep(left.min(CLOCK_POLL_INTERVAL))));
            ready!(running.as_mut().poll(cx));
            timer = None;
        }
        Poll::Ready(())
    })
}

/// The operating system's clocks.
#[derive(Debug, Clone, Copy)]
pub struct SystemClock {
    start: std::time::Instant,
    /// The reading of the continuous clock at `start`, if the system has such a clock.
    continuous_start: Option<Duration>,
}

/// The system's monotonic clock that counts suspended time.
#[cfg(unix)]
fn read_continuous() -> Option<Duration> {
    use nix::time::{ClockId, clock_gettime};
    #[cfg(any(target_os = "linux", target_os = "android"))]
    const CLOCK: ClockId = ClockId::CLOCK_BOOTTIME;
    // On macOS this clock counts suspended time, unlike the clock behind `std::time::Instant`.
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    const CLOCK: ClockId = ClockId::CLOCK_MONOTONIC;
    clock_gettime(CLOCK).ok().map(Duration::from)
}

/// `std::time::Instant` counts suspended time on Windows.
#[cfg(not(unix))]
fn read_continuous() -> Option<Duration> {
    None
}

impl SystemClock {
    /// A clock that starts now.
    #[must_use]
    #[expect(clippy::disallowed_methods, reason = "only `SystemClock` reads the monotonic clock")]
    pub fn new() -> Self {
        // Read the continuous clock first, so that it is never behind the monotonic clock.
        let continuous_start = read_continuous();
        Self { start: std::time::Instant::now(), continuous_start }
    }
}

impl Default for SystemClock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock for SystemClock {
    fn now(&self) -> Instant {
        Instant::from_start(self.start.elapsed())
    }

    fn continuous(&self) -> Instant {
        match (self.continuous_start, read_continuous()) {
            (Some(start), Some(now)) => Instant::from_start(now.saturating_sub(start)),
            _ => self.now(),
        }
    }

    #[expect(clippy::disallowed_methods, reason = "only `SystemClock` reads the wall clock")]
    fn wall(&self) -> WallTime {
        // A time before 1970 reads as 0. Incarnations and HLC timestamps still increase in that
        // case.
        let since =
            std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
        WallTime(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }
}

/// The instant after which a caller no longer wants the reply, on this node's monotonic clock.
///
/// Nodes send each other the *remaining* time, never the instant, because their clocks differ. No
/// node has to estimate another's clock, and time in transit is not deducted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Deadline {
    /// The instant at which the deadline passes.
    pub at: Instant,
}

impl Deadline {
    /// Creates the deadline at `now + within`.
    #[must_use]
    pub fn after(now: Instant, within: Duration) -> Self {
        Self { at: now + within }
    }

    /// Returns the time left at `now`, or `None` once the deadline has passed.
    #[must_use]
    pub fn remaining(self, now: Instant) -> Option<Duration> {
        (self.at > now).then(|| self.at - now)
    }

    /// Whether the deadline has passed at `now`.
    #[must_use]
    pub fn is_past(self, now: Instant) -> bool {
        self.at <= now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_of_a_period_coincide() {
        let ms = Duration::from_millis;
        let tick = |now| (Instant::from_start(ms(now)).until_tick(ms(100)) + ms(now)).as_millis();
        assert_eq!([0, 1, 49, 50, 99, 100].map(tick), [100, 100, 100, 200, 200, 200]);
    }

    #[test]
    fn a_deadline_is_past_exactly_when_nothing_remains() {
        let deadline = Deadline::after(Instant::ZERO, Duration::from_secs(1));
        let just_before = Instant::from_start(Duration::from_nanos(999_999_999));
        assert_eq!(deadline.remaining(just_before), Some(Duration::from_nanos(1)));
        assert!(!deadline.is_past(just_before));
        assert_eq!(deadline.remaining(deadline.at), None);
        assert!(deadline.is_past(deadline.at));
    }

    #[test]
    fn instants_saturate_instead_of_wrapping() {
        let end = Instant::ZERO + Duration::MAX;
        assert_eq!(end + Duration::from_secs(1), end);
        assert_eq!(Instant::ZERO - end, Duration::ZERO);
    }

    #[test]
    fn the_system_clock_does_not_go_back() {
        let clock = SystemClock::new();
        let first = clock.now();
        assert!(clock.now() >= first);
        assert!(clock.wall() > WallTime::from_millis(1_700_000_000_000));
        let first = clock.continuous();
        assert!(clock.continuous() >= first);
        // A suspension can put the continuous clock ahead of the monotonic clock, never behind it.
        let (now, continuous) = (clock.now(), clock.continuous());
        assert!(continuous + Duration::from_millis(1) >= now, "{continuous:?} is behind {now:?}");
    }

    /// The clock of a suspended machine: continuous time advances, timers stand still.
    #[derive(Debug, Default)]
    struct SuspendedClock(std::sync::atomic::AtomicU64);

    impl Clock for SuspendedClock {
        fn now(&self) -> Instant {
            Instant::ZERO
        }

        fn wall(&self) -> WallTime {
            WallTime::default()
        }

        fn continuous(&self) -> Instant {
            let secs = self.0.load(std::sync::atomic::Ordering::SeqCst);
            Instant::from_start(Duration::from_secs(secs))
        }
    }

    #[test]
    fn a_moment_is_reached_at_the_first_poll_after_a_suspension_although_no_timer_has_fired() {
        let clock = SuspendedClock::default();
        let end = Instant::from_start(Duration::from_secs(10));
        let mut waiting = std::pin::pin!(reached(&clock, end, |_| std::future::pending::<()>()));
        let mut cx = std::task::Context::from_waker(std::task::Waker::noop());
        assert!(waiting.as_mut().poll(&mut cx).is_pending());
        clock.0.store(9, std::sync::atomic::Ordering::SeqCst);
        assert!(waiting.as_mut().poll(&mut cx).is_pending());
        clock.0.store(3_600, std::sync::atomic::Ordering::SeqCst);
        assert!(waiting.as_mut().poll(&mut cx).is_ready());
    }
}
