//! Tracks the leader lease, and stops a leader without a quorum from sending.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use openraft::{RaftMetrics, ServerState, async_runtime::watch::WatchReceiver as _};
use parking_lot::Mutex;
use purlin_core::{Clock, Deadline, Instant};

use super::{EngineConfig, failover::Lease, runtime::ValueReceiver, types::Types};

/// The usable fraction of the time during which followers refuse to vote for another candidate. The
/// remaining tenth allows for clock drift.
const LEASE_PARTS: (u32, u32) = (9, 10);
/// After a lease read, the leader asks for long leases for this many times their length. The number
/// is a guess: less frequent reads gain little from a long lease.
const LONG_LEASES_AFTER_A_READ: u32 = 5;

/// Decides whether a group's leader may serve lease reads and whether it may send.
///
/// # Quorum loss
/// A leader that can send but not receive commits nothing, yet its messages prevent an election.
/// The group would stall for as long as the partition lasts. After one lease period without a
/// majority, the leader therefore stops sending long enough for the others to elect a new leader.
/// It then sends again for the same time, in case the network has recovered. openraft does this for
/// heartbeats. The gate also covers entries.
///
/// # Leases
/// A reply confirms leadership as of the time when *its own* request was sent. openraft matches
/// replies by log position, so it can credit an old reply to a newer request with the same last
/// entry. A leader that resumes from a pause could then trust an expired lease. The gate therefore
/// tracks replies itself. Its clock runs during a system suspend, as the other members' clocks do.
pub(crate) struct LeaderGate {
    clock: Arc<dyn Clock>,
    lease: Duration,
    short_lease: Duration,
    /// When this node, as the leader, last received a lease read.
    read_at: Mutex<Option<Instant>>,
    /// The length of each alternating phase of not sending and retrying.
    phase: Duration,
    metrics: OnceLock<ValueReceiver<RaftMetrics<Types>>>,
    /// The last term whose lease was released by a leadership transfer.
    released_term: AtomicU64,
    /// Whether a recovery has excluded this log. If so, it never acts as the leader again.
    is_closed: AtomicBool,
    acks: Mutex<Acks>,
    /// The latest term in which this leader has sent, and the time of its first send in that term.
    first_send: Mutex<(u64, Option<Instant>)>,
    /// When the group last woke from being quiet.
    woke_at: Mutex<Option<Instant>>,
}

/// The requests that the members have acknowledged in one term.
#[derive(Debug, Default)]
struct Acks {
    term: u64,
    sent_at: Times,
    /// Until when the leader may rely on each member's promise not to vote.
    promised_until: Times,
}

/// One time for each member, by log number.
#[derive(Debug, Default)]
struct Times(BTreeMap<u64, Instant>);

impl Times {
    fn raise(&mut self, log: u64, to: Instant) {
        let latest = self.0.entry(log).or_insert(to);
        *latest = to.max(*latest);
    }

    /// Returns the latest time that a majority of each of `configs` has reached, counting `me`.
    fn of_majority(&self, me: u64, configs: &[BTreeSet<u64>]) -> Option<Instant> {
        let of_one = |voters: &BTreeSet<u64>| {
            let others = (voters.len() / 2 + 1).checked_sub(usize::from(voters.contains(&me)))?;
            let times = || {
                let others = voters.iter().filter(|voter| **voter != me);
                others.map(|voter| self.0.get(voter).copied())
            };
            // Quadratic but allocation-free: there are few voters, and this runs for every command.
            let is_by_enough =
                |at: &Option<Instant>| times().filter(|other| other >= at).count() >= others;
            // `None` if this node alone is a majority.
            if others == 0 { None } else { times().filter(is_by_enough).max() }
        };
        configs.iter().filter_map(of_one).min().flatten()
    }
}

/// A leader's term and quorum status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LeaderStatus {
    pub(crate) term: u64,
    /// The send time of the latest request that a majority has acknowledged.
    pub(crate) confirmed: Option<Instant>,
    /// Whether this node is the only voter.
    pub(crate) is_sole_voter: bool,
}

impl LeaderGate {
    pub(super) fn new(clock: Arc<dyn Clock>, config: &EngineConfig) -> Self {
        Self {
            clock,
            lease: Lease::Long.length(config),
            short_lease: Lease::Short.length(config),
            read_at: Mutex::new(None),
            phase: config.election_max * 3,
            metrics: OnceLock::new(),
            released_term: AtomicU64::new(0),
            is_closed: AtomicBool::new(false),
            acks: Mutex::default(),
            first_send: Mutex::new((0, None)),
            woke_at: Mutex::new(None),
        }
    }

    /// The clock that leases run on.
    pub(super) fn now(&self) -> Instant {
        self.clock.continuous()
    }

    pub(super) fn watch(&self, metrics: ValueReceiver<RaftMetrics<Types>>) {
        // Called only once, when the group starts.
        drop(self.metrics.set(metrics));
    }

    /// Returns the leader status, or `None` if this node is not the leader.
    pub(crate) fn leader_status(&self) -> Option<LeaderStatus> {
        self.status_by(|acks| &acks.sent_at)
    }

    /// As [`Self::leader_status`], but `confirmed` is taken from `times`.
    fn status_by(&self, times: impl Fn(&Acks) -> &Times) -> Option<LeaderStatus> {
        let metrics = self.metrics.get()?.borrow_watched();
        let is_closed = self.is_closed.load(Ordering::SeqCst);
        if is_closed || metrics.state != ServerState::Leader || metrics.running_state.is_err() {
            return None;
        }
        let members = metrics.membership_config.membership();
        let voters = members.get_joint_config();
        let is_sole_voter = voters.iter().flatten().all(|voter| *voter == metrics.id);
        let acks = self.acks.lock();
        let confirmed = (acks.term == metrics.current_term)
            .then(|| times(&acks).of_majority(metrics.id, voters))
            .flatten();
        Some(LeaderStatus { term: metrics.current_term, confirmed, is_sole_voter })
    }

    /// Returns the lease that a request sent at `now` asks for. Either is safe at any time, because
    /// each reply is recorded with the lease of its request.
    pub(super) fn lease_at(&self, now: Instant) -> Lease {
        let kept_for = self.lease * LONG_LEASES_AFTER_A_READ;
        let is_read = self.read_at.lock().is_some_and(|at| now < at + kept_for);
        if is_read { Lease::Long } else { Lease::Short }
    }

    /// Records that the member with log `log` acknowledged a request of `term` sent at `sent_at`.
    pub(super) fn record_ack(&self, term: u64, log: u64, sent_at: Instant, lease: Lease) {
        let mut acks = self.acks.lock();
        if acks.term < term {
            *acks = Acks { term, ..Acks::default() };
        }
        if acks.term == term {
            let length = if lease == Lease::Short { self.short_lease } else { self.lease };
            acks.sent_at.raise(log, sent_at);
            acks.promised_until.raise(log, sent_at + length * LEASE_PARTS.0 / LEASE_PARTS.1);
        }
    }

    /// Returns the current term if this node holds a valid leader lease.
    pub(crate) fn leased(&self) -> Option<u64> {
        let LeaderStatus { term, confirmed: ends_at, is_sole_voter } =
            self.status_by(|acks| &acks.promised_until)?;
        let now = self.now();
        *self.read_at.lock() = Some(now);
        if self.released_term.load(Ordering::SeqCst) >= term {
            return None;
        }
        let is_held = is_sole_voter || ends_at.is_some_and(|at| now < at);
        is_held.then_some(term)
    }

    /// Whether a majority has answered within a lease.
    pub(crate) fn has_quorum(&self, status: LeaderStatus) -> bool {
        status.is_sole_voter || status.confirmed.is_some_and(|at| self.now() < at + self.lease)
    }

    /// Disables lease reads for `term`.
    pub(super) fn give_up_lease(&self, term: u64) {
        self.released_term.fetch_max(term, Ordering::SeqCst);
    }

    /// Permanently stops this node from acting as the leader and from sending entries.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
    }

    /// Records that a quiet group woke up, so that the quiet period does not count as quorum loss.
    pub(super) fn record_wake(&self) {
        *self.woke_at.lock() = Some(self.now());
    }

    /// Returns the time left to wait for the first replies after a quiet group woke up.
    pub(super) fn wake_grace_left(&self) -> Option<Duration> {
        let woke_at = (*self.woke_at.lock())?;
        Deadline::after(woke_at, self.lease).remaining(self.now())
    }

    /// Whether entries may be sent now.
    pub(super) fn may_send(&self) -> bool {
        if self.is_closed.load(Ordering::SeqCst) {
            return false;
        }
        let Some(LeaderStatus { term, confirmed, is_sole_voter }) = self.leader_status() else {
            return true;
        };
        let now = self.now();
        let since = confirmed.unwrap_or_else(|| self.first_send(term, now));
        let since = self.woke_at.lock().map_or(since, |woke_at| since.max(woke_at));
        let age = now.saturating_since(since);
        is_sole_voter || age < self.lease || is_retry_phase(age - self.lease, self.phase)
    }

    /// When this node first had something to send as the leader of `term`.
    fn first_send(&self, term: u64, now: Instant) -> Instant {
        let mut first_send = self.first_send.lock();
        if first_send.0 != term {
            *first_send = (term, Some(now));
        }
        first_send.1.unwrap_or(now)
    }
}

/// Whether a leader without a quorum is in a retry phase. Phases alternate, starting with a pause.
fn is_retry_phase(since: Duration, phase: Duration) -> bool {
    (since.as_nanos() / phase.as_nanos().max(1)) % 2 == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lease_counts_from_the_oldest_ack_of_a_majority() {
        let at = |secs| Instant::from_start(Duration::from_secs(secs));
        let mut acks = Times([(2, at(2)), (3, at(3))].into());
        let three = BTreeSet::from([1, 2, 3]);
        assert_eq!(acks.of_majority(1, std::slice::from_ref(&three)), Some(at(3)));
        let five = BTreeSet::from([1, 2, 3, 4, 5]);
        assert_eq!(acks.of_majority(1, &[three.clone(), five.clone()]), Some(at(2)));
        // A leader that is not a voter does not count towards the majority.
        assert_eq!(acks.of_majority(9, std::slice::from_ref(&three)), Some(at(2)));
        assert_eq!(acks.of_majority(1, &[BTreeSet::from([1]), three.clone()]), Some(at(3)));
        acks.0.remove(&2);
        assert_eq!(acks.of_majority(1, &[three, five]), None);
    }
}
