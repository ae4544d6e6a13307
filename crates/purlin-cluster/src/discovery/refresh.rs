//! The lookup schedule of a discovery source, and the list to use between lookups. No I/O.
//!
//! If a name server does not answer, the known addresses are kept. An answer of "no such name" may
//! be correct, or the server may have temporarily lost a zone, so the addresses are kept for a
//! configured time. Answers are refreshed after their TTL, within bounds. Failed lookups are
//! retried with backoff.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use purlin_core::{Instant, Rng, backoff::Backoff};

/// How often a source repeats its lookup, and how long it keeps the results.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Schedule {
    /// The shortest time between two lookups, however short an answer's time to live; also the
    /// first pause after a failure. Default 1 s; use at least 0.1 s.
    pub refresh_min: Duration,
    /// The longest time between two lookups, however long an answer's time to live, and the
    /// longest pause after failures. Default 30 s, which bounds how late a new node is noticed.
    pub refresh_max: Duration,
    /// How long the last list stays in use after the source answers that no records exist. Default
    /// 5 minutes, estimated to be longer than replacing a zone takes.
    pub keep_absent: Duration,
}

impl Default for Schedule {
    fn default() -> Self {
        Self {
            refresh_min: Duration::from_secs(1),
            refresh_max: Duration::from_secs(30),
            keep_absent: Duration::from_secs(300),
        }
    }
}

impl Schedule {
    /// Returns the delay after `failures` consecutive failures, which doubles from `refresh_min` to
    /// `refresh_max`. Half of it is random, so that nodes that failed together do not retry together.
    pub fn retry_delay(&self, failures: u32, rng: &mut Rng) -> Duration {
        let full = self.clamp(Backoff::new(self.refresh_min, self.refresh_max).after(failures));
        full / 2 + rng.jitter(full / 2)
    }

    fn clamp(&self, wanted: Duration) -> Duration {
        wanted.min(self.refresh_max).max(self.refresh_min)
    }
}

/// The result of a lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LookupResult {
    /// Addresses, valid for `ttl`.
    Found { addrs: BTreeSet<SocketAddr>, ttl: Duration },
    /// No records exist. This answer is valid for `ttl`.
    #[cfg_attr(not(feature = "dns"), allow(dead_code, reason = "only DNS reports absent names"))]
    Absent { ttl: Duration },
    /// The source did not answer, or returned an error.
    Failed,
}

/// A change or error to report to the caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Report {
    /// The list changed.
    List(BTreeSet<SocketAddr>),
    /// No records exist; the last list is kept for `kept_for`.
    Absent { kept_for: Duration },
    /// The lookup failed and is retried after `retry_in`.
    Failed { retry_in: Duration },
}

/// Tracks a source's current list and when its next lookup is due.
#[derive(Debug)]
pub(crate) struct Refresh {
    schedule: Schedule,
    rng: Rng,
    /// The current list; `None` before the first.
    list: Option<BTreeSet<SocketAddr>>,
    /// When the source first answered that no records exist, since it last returned addresses.
    absent_since: Option<Instant>,
    failures: u32,
    due: Instant,
}

impl Refresh {
    /// Creates the state with the first lookup due immediately.
    pub(crate) fn new(schedule: Schedule, rng: Rng) -> Self {
        Self { schedule, rng, list: None, absent_since: None, failures: 0, due: Instant::ZERO }
    }

    /// When the next lookup is due.
    pub(crate) fn due(&self) -> Instant {
        self.due
    }

    /// Applies the result of a lookup that ended at `now`.
    pub(crate) fn on_lookup(&mut self, now: Instant, answer: LookupResult) -> Option<Report> {
        match answer {
            LookupResult::Found { addrs, ttl } => {
                (self.failures, self.absent_since) = (0, None);
                self.due = now + self.schedule.clamp(ttl);
                self.replace(addrs)
            }
            LookupResult::Absent { ttl } => self.on_absent(now, ttl),
            LookupResult::Failed => {
                self.failures = self.failures.saturating_add(1);
                let retry_in = self.schedule.retry_delay(self.failures, &mut self.rng);
                self.due = now + retry_in;
                Some(Report::Failed { retry_in })
            }
        }
    }

    fn on_absent(&mut self, now: Instant, ttl: Duration) -> Option<Report> {
        self.failures = 0;
        let first = self.absent_since.is_none();
        let since = *self.absent_since.get_or_insert(now);
        let has_list = self.list.as_ref().is_some_and(|list| !list.is_empty());
        let remaining = self.schedule.keep_absent.saturating_sub(now.saturating_since(since));
        let kept_for = if has_list { remaining } else { Duration::ZERO };
        let again_in = self.schedule.clamp(ttl);
        self.due = now + if kept_for.is_zero() { again_in } else { again_in.min(kept_for) };
        if has_list && kept_for.is_zero() {
            return self.replace(BTreeSet::new());
        }
        // Report the absence only once.
        first.then_some(Report::Absent { kept_for })
    }

    fn replace(&mut self, addrs: BTreeSet<SocketAddr>) -> Option<Report> {
        if self.list.as_ref() == Some(&addrs) {
            return None;
        }
        self.list = Some(addrs.clone());
        Some(Report::List(addrs))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::from_start(Duration::from_secs(seconds))
    }

    fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn refresh() -> Refresh {
        let schedule =
            Schedule { refresh_min: secs(2), refresh_max: secs(60), keep_absent: secs(100) };
        Refresh::new(schedule, Rng::from_seed(7))
    }

    fn addrs(ports: &[u16]) -> BTreeSet<SocketAddr> {
        ports.iter().map(|port| SocketAddr::from(([10, 0, 0, 1], *port))).collect()
    }

    fn found(ports: &[u16], ttl: u64) -> LookupResult {
        LookupResult::Found { addrs: addrs(ports), ttl: secs(ttl) }
    }

    #[test]
    fn a_list_is_reported_only_when_it_changes() {
        let mut refresh = refresh();
        assert_eq!(refresh.on_lookup(at(10), found(&[1], 20)), Some(Report::List(addrs(&[1]))));
        assert_eq!(refresh.due(), at(30));
        assert_eq!(refresh.on_lookup(at(30), found(&[1], 20)), None);
        assert_eq!(
            refresh.on_lookup(at(50), found(&[1, 2], 20)),
            Some(Report::List(addrs(&[1, 2])))
        );
    }

    #[test]
    fn a_time_to_live_is_kept_within_the_bounds() {
        let mut refresh = refresh();
        refresh.on_lookup(at(0), found(&[1], 0));
        assert_eq!(refresh.due(), at(2));
        refresh.on_lookup(at(2), found(&[1], 86_400));
        assert_eq!(refresh.due(), at(62));
    }

    #[test]
    fn failed_lookups_back_off_up_to_the_maximum() {
        let mut refresh = refresh();
        refresh.on_lookup(at(0), found(&[1], 5));
        let mut now = at(5);
        for full in [2, 4, 8, 16, 32, 60, 60, 60] {
            let Some(Report::Failed { retry_in }) = refresh.on_lookup(now, LookupResult::Failed)
            else {
                panic!("a failure is reported")
            };
            assert!((secs(full) / 2..=secs(full)).contains(&retry_in), "{retry_in:?} of {full}");
            now = refresh.due();
        }
        assert_eq!(refresh.on_lookup(now, found(&[1], 5)), None, "the list stayed in use");
        let Some(Report::Failed { retry_in }) = refresh.on_lookup(now, LookupResult::Failed) else {
            panic!()
        };
        assert!(retry_in <= secs(2), "a successful lookup resets the backoff");
    }

    #[test]
    fn a_name_that_vanishes_keeps_its_addresses_for_the_stated_time() {
        let mut refresh = refresh();
        refresh.on_lookup(at(0), found(&[1], 5));
        assert_eq!(
            refresh.on_lookup(at(5), LookupResult::Absent { ttl: secs(60) }),
            Some(Report::Absent { kept_for: secs(100) })
        );
        assert_eq!(refresh.on_lookup(at(65), LookupResult::Absent { ttl: secs(60) }), None);
        assert_eq!(refresh.due(), at(105), "looked up again when `keep_absent` expires");
        assert_eq!(
            refresh.on_lookup(at(105), LookupResult::Absent { ttl: secs(60) }),
            Some(Report::List(addrs(&[])))
        );
        assert_eq!(refresh.on_lookup(at(165), LookupResult::Absent { ttl: secs(60) }), None);
    }

    #[test]
    fn a_name_that_returns_in_time_causes_no_list_change() {
        let mut refresh = refresh();
        refresh.on_lookup(at(0), found(&[1], 5));
        refresh.on_lookup(at(5), LookupResult::Absent { ttl: secs(60) });
        assert_eq!(refresh.on_lookup(at(65), found(&[1], 5)), None);
        assert_eq!(
            refresh.on_lookup(at(70), LookupResult::Absent { ttl: secs(60) }),
            Some(Report::Absent { kept_for: secs(100) })
        );
    }

    #[test]
    fn an_absent_name_is_reported_once() {
        let mut refresh = refresh();
        assert_eq!(
            refresh.on_lookup(at(0), LookupResult::Absent { ttl: secs(9) }),
            Some(Report::Absent { kept_for: secs(0) })
        );
        assert_eq!(refresh.due(), at(9));
        assert_eq!(refresh.on_lookup(at(9), LookupResult::Absent { ttl: secs(9) }), None);
        assert_eq!(refresh.on_lookup(at(18), found(&[1], 5)), Some(Report::List(addrs(&[1]))));
    }
}
