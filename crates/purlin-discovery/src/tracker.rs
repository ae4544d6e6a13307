//! Decides when a source is written, read and retried, and what is reported. No I/O.
//!
//! A source runs in rounds. A round renews the registration if that is due, and then reads the list.
//! In this order, at least one of two nodes that start together reads the other's address.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use purlin_cluster::discovery::Schedule;
use purlin_core::{Instant, Rng};

use crate::backend::{Failure, Listing};

/// The shortest time between the starts of two rounds. It limits the load of a flapping source.
const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(250);
/// How often an error is reported while a source keeps failing.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// The longest pause that a server can request.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);

/// The requests of one round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Round {
    pub(crate) registers: bool,
    /// How long the read may wait for a change.
    pub(crate) wait: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Output {
    List(BTreeSet<SocketAddr>),
    Error(String),
    /// The source works again after an error.
    Recovered,
    Zone(String),
    /// A request failed or an entry was skipped, whether or not an error is reported.
    CountError,
}

#[derive(Debug)]
pub(crate) struct Tracker {
    /// `refresh_max` is also the interval between renewals.
    schedule: Schedule,
    rng: Rng,
    /// `None` if the node does not register.
    register_at: Option<Instant>,
    round_at: Instant,
    failed_reads: u32,
    failed_registrations: u32,
    /// The error of the latest registration.
    unregistered: Option<Failure>,
    list: Option<BTreeSet<SocketAddr>>,
    zone: Option<String>,
    /// When the current series of errors was last reported.
    reported_at: Option<Instant>,
}

impl Tracker {
    pub(crate) fn new(ttl: Duration, registers: bool, rng: Rng) -> Self {
        let (refresh_min, refresh_max) = (ROUND_INTERVAL_MIN, ttl / 3);
        Self {
            schedule: Schedule { refresh_min, refresh_max, ..Schedule::default() },
            rng,
            register_at: registers.then_some(Instant::ZERO),
            round_at: Instant::ZERO,
            failed_reads: 0,
            failed_registrations: 0,
            unregistered: None,
            list: None,
            zone: None,
            reported_at: None,
        }
    }

    /// Returns when the next round is due.
    pub(crate) fn round_at(&self) -> Instant {
        self.round_at
    }

    pub(crate) fn begin_round(&mut self, now: Instant) -> Round {
        self.round_at = now + ROUND_INTERVAL_MIN;
        let interval = self.schedule.refresh_max;
        let Some(register_at) = &mut self.register_at else {
            return Round { registers: false, wait: interval };
        };
        // Renewing a little early saves a round that would have no time to wait.
        let registers = *register_at <= self.round_at;
        if registers {
            *register_at = now + interval;
        }
        Round { registers, wait: register_at.saturating_since(now) }
    }

    /// Shortens the wait of `round` after a failure, so that the registration is retried soon.
    pub(crate) fn on_registered(
        &mut self,
        now: Instant,
        result: Result<(), Failure>,
        round: &mut Round,
    ) {
        self.unregistered = result.err();
        let Some(failure) = &self.unregistered else {
            self.failed_registrations = 0;
            return;
        };
        self.failed_registrations = self.failed_registrations.saturating_add(1);
        let backoff = self.schedule.retry_delay(self.failed_registrations, &mut self.rng);
        round.wait = round.wait.min(backoff.max(failure.retry_after.min(RETRY_AFTER_MAX)));
        self.register_at = Some(now + round.wait);
    }

    pub(crate) fn on_read(&mut self, now: Instant, read: Result<Listing, Failure>) -> Vec<Output> {
        let mut out = Vec::new();
        let failure = match read {
            Ok(listing) => self.on_listing(listing, &mut out),
            Err(failure) => {
                self.back_off(now, &failure);
                Some(failure.reason)
            }
        };
        match failure {
            Some(reason) => self.report(now, reason, &mut out),
            None => out.extend(self.reported_at.take().map(|_| Output::Recovered)),
        }
        out
    }

    /// Applies a successful read. Returns the error that remains.
    fn on_listing(&mut self, listing: Listing, out: &mut Vec<Output>) -> Option<String> {
        let Listing { addresses, problem, zone } = listing;
        self.failed_reads = 0;
        let unregistered = self.unregistered.as_ref();
        let error = unregistered.map(|it| format!("cannot register this node: {}", it.reason));
        let error = error.or_else(|| problem.map(|it| it.reason));
        // A list clears the node's last discovery error, so it is repeated after a recovery.
        let has_recovered = error.is_none() && self.reported_at.is_some();
        if has_recovered || self.list.as_ref() != Some(&addresses) {
            self.list = Some(addresses.clone());
            out.push(Output::List(addresses));
        }
        if zone.is_some() && zone != self.zone {
            out.extend(zone.clone().map(Output::Zone));
            self.zone = zone;
        }
        error
    }

    fn back_off(&mut self, now: Instant, failure: &Failure) {
        self.failed_reads = self.failed_reads.saturating_add(1);
        let backoff = self.schedule.retry_delay(self.failed_reads, &mut self.rng);
        self.round_at = now + backoff.max(failure.retry_after.min(RETRY_AFTER_MAX));
        // The source may return without its data.
        self.register_at = self.register_at.map(|_| now);
    }

    fn report(&mut self, now: Instant, reason: String, out: &mut Vec<Output>) {
        out.push(Output::CountError);
        if self.reported_at.is_none_or(|at| now.saturating_since(at) >= REPORT_INTERVAL) {
            self.reported_at = Some(now);
            out.push(Output::Error(reason));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(5);

    fn tracker() -> Tracker {
        Tracker::new(3 * INTERVAL, true, Rng::from_seed(1))
    }

    fn at(seconds: u64) -> Instant {
        Instant::from_start(Duration::from_secs(seconds))
    }

    fn listing() -> Listing {
        Listing { addresses: ["10.0.0.1:7400".parse().unwrap()].into(), ..Listing::default() }
    }

    fn list() -> Output {
        Output::List(listing().addresses)
    }

    fn down() -> Failure {
        Failure::new(&"down")
    }

    #[test]
    fn a_read_waits_only_until_the_next_renewal() {
        let mut tracker = tracker();
        assert_eq!(tracker.begin_round(at(0)), Round { registers: true, wait: INTERVAL });
        let wait = Duration::from_secs(3);
        assert_eq!(tracker.begin_round(at(2)), Round { registers: false, wait });
        assert_eq!(tracker.begin_round(at(5)), Round { registers: true, wait: INTERVAL });
    }

    #[test]
    fn an_outage_reports_an_error_twice_a_minute_and_no_list() {
        let mut tracker = tracker();
        assert_eq!(tracker.on_read(at(0), Ok(listing())), [list()]);
        assert_eq!(tracker.on_read(at(0), Ok(listing())), []);
        let outputs = (1..=60).flat_map(|second| tracker.on_read(at(second), Err(down())));
        let reports: Vec<_> = outputs.filter(|it| *it != Output::CountError).collect();
        assert_eq!(reports, [Output::Error("down".into()), Output::Error("down".into())]);
        assert_eq!(tracker.on_read(at(61), Ok(listing())), [list(), Output::Recovered]);
    }

    #[test]
    fn retries_back_off_up_to_the_renewal_interval() {
        let mut tracker = tracker();
        let mut pause = || {
            tracker.on_read(at(0), Err(down()));
            tracker.round_at() - at(0)
        };
        let pauses = [(); 40].map(|()| pause());
        assert!(pauses[0] <= ROUND_INTERVAL_MIN && pauses[39] >= INTERVAL / 2);
        assert!(pauses.iter().all(|pause| *pause <= INTERVAL));
    }

    #[test]
    fn a_server_can_request_a_pause_of_at_most_a_minute() {
        let mut tracker = tracker();
        for (asked, granted) in [(20, 20), (u64::MAX, 60)] {
            let retry_after = Duration::from_secs(asked);
            tracker.on_read(at(0), Err(Failure { retry_after, ..down() }));
            assert_eq!(tracker.round_at(), at(granted));
        }
    }

    #[test]
    fn a_node_registers_again_after_a_failed_read() {
        let mut tracker = tracker();
        tracker.begin_round(at(0));
        tracker.on_read(at(1), Err(down()));
        assert!(tracker.begin_round(at(2)).registers);
    }

    #[test]
    fn a_failed_registration_is_retried_with_a_backoff_although_reads_succeed() {
        let (mut tracker, mut now) = (tracker(), at(0));
        let mut wait = |result| {
            let mut round = tracker.begin_round(now);
            assert!(round.registers);
            tracker.on_registered(now, result, &mut round);
            now = now + round.wait;
            tracker.on_read(now, Ok(listing()));
            round.wait
        };
        let waits = [(); 20].map(|()| wait(Err(down())));
        assert!(waits[0] <= ROUND_INTERVAL_MIN && waits[19] >= INTERVAL / 2, "{waits:?}");
        assert_eq!(wait(Ok(())), INTERVAL);
        assert!(wait(Err(down())) <= ROUND_INTERVAL_MIN);
    }

    #[test]
    fn a_node_that_cannot_register_still_uses_the_list() {
        let mut tracker = tracker();
        let mut round = tracker.begin_round(at(0));
        tracker.on_registered(at(0), Err(down()), &mut round);
        let error = Output::Error("cannot register this node: down".into());
        assert_eq!(tracker.on_read(at(0), Ok(listing())), [list(), Output::CountError, error]);
    }

    #[test]
    fn a_flapping_source_is_read_four_times_a_second() {
        let mut tracker = tracker();
        let mut rounds = 0;
        while tracker.round_at() < at(1) {
            let now = tracker.round_at();
            tracker.begin_round(now);
            tracker.on_read(now, Ok(if rounds % 2 == 0 { listing() } else { Listing::default() }));
            rounds += 1;
        }
        assert_eq!(rounds, 4);
    }
}
