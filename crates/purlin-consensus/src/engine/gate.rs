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

use super::{runtime::ValueReceiver, types::Types};

/// The usable fraction of the time during which followers refuse to vote for another candidate. The
/// remaining tenth allows for clock drift.
const LEASE_PARTS: (u32, u32) = (9, 10);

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
pub(crate) struct Gate {
    clock: Arc<dyn Clock>,
    lease: Duration,
    /// The length of each alternating phase of not sending and retrying.
    phase: Duration,
    metrics: OnceLock<ValueReceiver<RaftMetrics<Types>>>,
    /// The last term whose lease was released by a leadership transfer.
    given_up: AtomicU64,
    /// Whether a recovery has excluded this log. If so, it never acts as the leader again.
    is_closed: AtomicBool,
    answers: Mutex<Answers>,
    /// The latest term in which this leader has sent, and the time of its first send in that term.
    began: Mutex<(u64, Option<Instant>)>,
    /// When the group last woke from being quiet.
    spoke: Mutex<Option<Instant>>,
}

/// For one term, the send time of the latest acknowledged request, by log number.
#[derive(Debug, Default)]
struct Answers {
    term: u64,
    asked: BTreeMap<u64, Instant>,
}

impl Answers {
    /// Returns the latest send time acknowledged by a majority of each of `configs`, counting `me`.
    fn confirmed(&self, me: u64, configs: &[BTreeSet<u64>]) -> Option<Instant> {
        let of_one = |voters: &BTreeSet<u64>| {
            let others = (voters.len() / 2 + 1).checked_sub(usize::from(voters.contains(&me)))?;
            let asked = || {
                let others = voters.iter().filter(|voter| **voter != me);
                others.map(|voter| self.asked.get(voter).copied())
            };
            // Quadratic but allocation-free: there are few voters, and this runs for every command.
            let is_by_enough =
                |at: &Option<Instant>| asked().filter(|other| other >= at).count() >= others;
            // `None` if this node alone is a majority.
            if others == 0 { None } else { asked().filter(is_by_enough).max() }
        };
        configs.iter().filter_map(of_one).min().flatten()
    }
}

/// A leader's term and quorum status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Standing {
    pub(crate) term: u64,
    /// The send time of the latest request that a majority has acknowledged.
    pub(crate) confirmed: Option<Instant>,
    /// Whether this node is the only voter.
    pub(crate) is_alone: bool,
}

impl Gate {
    /// `lease` is how long a follower refuses other candidates after a message from its leader.
    pub(super) fn new(clock: Arc<dyn Clock>, lease: Duration, phase: Duration) -> Self {
        Self {
            clock,
            lease,
            phase,
            metrics: OnceLock::new(),
            given_up: AtomicU64::new(0),
            is_closed: AtomicBool::new(false),
            answers: Mutex::default(),
            began: Mutex::new((0, None)),
            spoke: Mutex::new(None),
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
    pub(crate) fn standing(&self) -> Option<Standing> {
        let metrics = self.metrics.get()?.borrow_watched();
        let is_closed = self.is_closed.load(Ordering::SeqCst);
        if is_closed || metrics.state != ServerState::Leader || metrics.running_state.is_err() {
            return None;
        }
        let members = metrics.membership_config.membership();
        let voters = members.get_joint_config();
        let is_alone = voters.iter().flatten().all(|voter| *voter == metrics.id);
        let answers = self.answers.lock();
        let confirmed = (answers.term == metrics.current_term)
            .then(|| answers.confirmed(metrics.id, voters))
            .flatten();
        Some(Standing { term: metrics.current_term, confirmed, is_alone })
    }

    /// Records that the member with log `log` acknowledged a request of `term` sent at `asked`.
    pub(super) fn answered(&self, term: u64, log: u64, asked: Instant) {
        let mut answers = self.answers.lock();
        if answers.term < term {
            *answers = Answers { term, asked: BTreeMap::new() };
        }
        if answers.term == term {
            let latest = answers.asked.entry(log).or_insert(asked);
            *latest = asked.max(*latest);
        }
    }

    /// Returns the current term if this node holds a valid leader lease.
    pub(crate) fn leased(&self) -> Option<u64> {
        let Standing { term, confirmed, is_alone } = self.standing()?;
        if self.given_up.load(Ordering::SeqCst) >= term {
            return None;
        }
        let lease = self.lease * LEASE_PARTS.0 / LEASE_PARTS.1;
        let is_held = is_alone || confirmed.is_some_and(|at| self.now() < at + lease);
        is_held.then_some(term)
    }

    /// Whether a majority has answered within a lease.
    pub(crate) fn has_quorum(&self, standing: Standing) -> bool {
        standing.is_alone || standing.confirmed.is_some_and(|at| self.now() < at + self.lease)
    }

    /// Disables lease reads for `term`.
    pub(super) fn give_up_lease(&self, term: u64) {
        self.given_up.fetch_max(term, Ordering::SeqCst);
    }

    /// Permanently stops this node from acting as the leader and from sending entries.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
    }

    /// Records that a quiet group woke up, so that the quiet period does not count as quorum loss.
    pub(super) fn speaks_from_now(&self) {
        *self.spoke.lock() = Some(self.now());
    }

    /// Returns the time left to wait for the first replies after a quiet group woke up.
    pub(super) fn awaits_for(&self) -> Option<Duration> {
        let spoke = (*self.spoke.lock())?;
        Deadline::after(spoke, self.lease).remaining(self.now())
    }

    /// Whether entries may be sent now.
    pub(super) fn may_send(&self) -> bool {
        if self.is_closed.load(Ordering::SeqCst) {
            return false;
        }
        let Some(Standing { term, confirmed, is_alone }) = self.standing() else { return true };
        let now = self.now();
        let since = confirmed.unwrap_or_else(|| self.began(term, now));
        let since = self.spoke.lock().map_or(since, |spoke| since.max(spoke));
        let age = now.saturating_since(since);
        is_alone || age < self.lease || is_trying(age - self.lease, self.phase)
    }

    /// When this node first had something to send as the leader of `term`.
    fn began(&self, term: u64, now: Instant) -> Instant {
        let mut began = self.began.lock();
        if began.0 != term {
            *began = (term, Some(now));
        }
        began.1.unwrap_or(now)
    }
}

/// Whether a leader without a quorum is in a retry phase. Phases alternate, starting with a pause.
fn is_trying(since: Duration, phase: Duration) -> bool {
    (since.as_nanos() / phase.as_nanos().max(1)) % 2 == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_has_confirmed_what_the_slowest_of_it_was_asked() {
        let at = |secs| Instant::from_start(Duration::from_secs(secs));
        let mut answers = Answers { term: 1, asked: [(2, at(2)), (3, at(3))].into() };
        let three = BTreeSet::from([1, 2, 3]);
        assert_eq!(answers.confirmed(1, std::slice::from_ref(&three)), Some(at(3)));
        let five = BTreeSet::from([1, 2, 3, 4, 5]);
        assert_eq!(answers.confirmed(1, &[three.clone(), five.clone()]), Some(at(2)));
        // A leader that is not a voter does not count towards the majority.
        assert_eq!(answers.confirmed(9, std::slice::from_ref(&three)), Some(at(2)));
        assert_eq!(answers.confirmed(1, &[BTreeSet::from([1]), three.clone()]), Some(at(3)));
        answers.asked.remove(&2);
        assert_eq!(answers.confirmed(1, &[three, five]), None);
    }
}
