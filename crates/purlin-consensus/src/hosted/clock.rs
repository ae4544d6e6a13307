//! The group's clock, which its leaders maintain.

use std::time::Duration;

use purlin_core::Instant;

use crate::machine::LogTime;

/// The minimum interval between ticks that only record the passing of time.
const SAY_EVERY_MIN: Duration = Duration::from_secs(1);

/// Derives the group's time from the leader's monotonic clock.
///
/// # Why it never runs ahead
/// Let an entry be stamped `T` at real time `r`. For entries `a` before `b` in one log,
/// `T(b) − T(a) ≤ r(b) − r(a)`. Suppose `a` grants a lease of length `d` to a holder that started
/// counting before `r(a)`. The holder then considers it expired whenever `T(b) ≥ T(a) + d`. Proof:
/// - Within one term, both stamps come from the same monotonic clock.
/// - A new leader starts its clock at real time `s` from `base`, the time of its applied state
///   *after* the election. That is the stamp of some entry `c` appended before `s`. Entry `a` of an
///   earlier term was also appended before `s`. If `c` is not after `a`, then `base ≤ T(a)`, since
///   log time never decreases, and `T(b) − T(a) ≤ r(b) − s ≤ r(b) − r(a)`. Otherwise
///   `T(c) − T(a) ≤ r(c) − r(a)` by induction, and `T(b) − T(c) = r(b) − s ≤ r(b) − r(c)`.
/// - A stamp is ignored if its term had ended when the entry was appended. The state machine
///   detects this by comparing the stamp's term with the entry's.
///
/// The proof assumes that all nodes' monotonic clocks run at the same rate. Holders subtract a
/// margin for drift.
#[derive(Debug, Clone, Copy, Default)]
pub struct LogClock {
    led: Option<(u64, LogTime, Instant)>,
}

impl LogClock {
    /// The group's time at `now`, for a request taken in `term`.
    ///
    /// `applied` is the state machine's time, read after this node became the leader of `term`.
    /// Only the first call in a term uses it.
    pub fn read(&mut self, term: u64, applied: LogTime, now: Instant) -> LogTime {
        let (base, since) = match self.led {
            Some((led, base, since)) if led == term => (base, since),
            _ => {
                self.led = Some((term, applied, now));
                (applied, now)
            }
        };
        // Round down: a slow clock only extends a lease, but a fast clock would end it early.
        let passed = u64::try_from(now.saturating_since(since).as_millis()).unwrap_or(u64::MAX);
        LogTime::from_millis(base.as_millis().saturating_add(passed))
    }
}

/// Returns how long after `time`, the last entry's stamp, the leader appends an early tick if the
/// machine's next timer is due at `timer`.
///
/// A new leader resumes from the last stamp in the log, so unrecorded time is lost. Repeated leader
/// changes could then delay a lease's expiry forever. With early ticks, one change loses at most a
/// quarter of the remaining time, or one second if that is more. This costs a few entries per timer
/// in an idle group, and none if there is no timer.
#[must_use]
pub fn say_after(time: LogTime, timer: LogTime) -> Duration {
    (time.until(timer) / 4).max(SAY_EVERY_MIN)
}
