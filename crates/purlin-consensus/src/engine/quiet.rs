//! The per-group part of [`crate::quiet`]: an idle group goes *quiet* and sends no heartbeats.
//!
//! Going quiet stops openraft's tick, so the leader sends no heartbeats and followers do not time
//! out. Votes and entries are still handled. A quiet group wakes:
//! - on the leader, after a proposal, a management request, a lease read or a vote request, or when
//!   a member's node becomes reachable or unreachable;
//! - on a follower, when it receives an entry, or a heartbeat sent after the group went quiet.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use openraft::{ServerState, async_runtime::watch::WatchReceiver as _, raft::AppendEntriesRequest};
use parking_lot::Mutex;
use purlin_core::NodeName;
use tokio::time::Instant;

use super::{
    Engine,
    types::{LogId, Membership, Types},
};
use crate::quiet::{Groups, Offer, Watch};

/// Number of consecutive idle checks before a group goes quiet.
const UNUSED: u32 = 5;

/// Whether a group is quiet on this node, and under which leader.
#[derive(Debug)]
pub(super) struct Quiet {
    /// Mirrors [`Quiet::state`] for lock-free reads.
    is_quiet: AtomicBool,
    /// Number of idle checks since the group was last used.
    unused: AtomicU32,
    state: Mutex<State>,
    watch: Arc<Mutex<Watch>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum State {
    Speaks,
    Leads { followers: BTreeSet<NodeName> },
    Follows { leader: NodeName, since: Instant },
}

/// How to handle a vote request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ballot {
    /// Pass the request to openraft.
    Open,
    /// Refuse the vote, because the leader is alive or is about to prove that it is.
    Refused,
}

impl Quiet {
    pub(super) fn new(watch: Arc<Mutex<Watch>>) -> Self {
        Self {
            is_quiet: AtomicBool::new(false),
            // Start as idle, so that a thousand newly opened groups can go quiet immediately.
            unused: AtomicU32::new(UNUSED),
            state: Mutex::new(State::Speaks),
            watch,
        }
    }

    pub(super) fn is_quiet(&self) -> bool {
        self.is_quiet.load(Ordering::SeqCst)
    }
}

impl Engine {
    /// Whether the group is quiet on this node.
    pub(crate) fn is_quiet(&self) -> bool {
        self.0.quiet.is_quiet()
    }

    /// Returns the group's number if it is quiet between `leader` and `follower`, one of which is
    /// this node.
    pub(crate) fn is_quiet_between(&self, leader: &NodeName, follower: &NodeName) -> Option<u64> {
        if !self.is_quiet() {
            return None;
        }
        let is_so = match &*self.0.quiet.state.lock() {
            State::Speaks => false,
            State::Leads { followers } => *leader == self.0.me && followers.contains(follower),
            State::Follows { leader: known, .. } => known == leader && *follower == self.0.me,
        };
        is_so.then_some(self.0.group)
    }

    /// Adds the group to each follower's set in `of`, if it is quiet and this node is its leader.
    pub(crate) fn count_quiet(&self, of: &mut BTreeMap<NodeName, Groups>) {
        if !self.is_quiet() {
            return;
        }
        if let State::Leads { followers } = &*self.0.quiet.state.lock() {
            for follower in followers {
                match of.get_mut(follower) {
                    Some(groups) => groups.add(self.0.group),
                    None => drop(of.insert(follower.clone(), [self.0.group].into_iter().collect())),
                }
            }
        }
    }

    /// Makes the group quiet if this node is the leader and the group was idle for the last few
    /// calls. Returns the offer and the followers to send it to. Unless all accept, the caller must
    /// call [speak](Engine::speak). Wakes an already quiet group if its reachable followers have
    /// changed.
    pub(crate) fn fall_silent(
        &self,
        is_there: impl Fn(&NodeName) -> bool,
    ) -> Option<(Offer, BTreeSet<NodeName>)> {
        let (quiet, gate) = (&self.0.quiet, &self.0.gate);
        let possible = self.possible_silence(is_there);
        if self.is_quiet() {
            let is_as_it_was = match &*quiet.state.lock() {
                State::Leads { followers } => possible.is_some_and(|(_, now)| now == *followers),
                State::Speaks | State::Follows { .. } => true,
            };
            if !is_as_it_was {
                self.speak();
            }
            return None;
        }
        let unused = quiet.unused.fetch_add(1, Ordering::SeqCst);
        let (offer, followers) = possible.filter(|_| unused >= UNUSED)?;
        gate.standing().filter(|standing| gate.has_quorum(*standing))?;
        self.fall(State::Leads { followers: followers.clone() });
        // A concurrent request found the group still awake and did not wake it.
        if quiet.unused.load(Ordering::SeqCst) < UNUSED {
            self.speak();
            return None;
        }
        Some((offer, followers))
    }

    /// Returns the offer to go quiet and its recipients, if this leader can make one.
    fn possible_silence(
        &self,
        is_there: impl Fn(&NodeName) -> bool,
    ) -> Option<(Offer, BTreeSet<NodeName>)> {
        let standing = self.0.gate.standing().filter(|_| self.0.applied.stuck().is_none())?;
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.last_log_index?;
        let is_last = |id: Option<LogId>| id.is_some_and(|id| id.index == last);
        let has_all = |log| {
            let logs = metrics.replication.as_ref();
            is_last(logs.and_then(|logs| logs.get(&log).copied().flatten()))
        };
        let members = metrics.membership_config.membership();
        let is_settled = members.get_joint_config().len() == 1;
        if !(is_last(metrics.local_committed) && is_last(metrics.last_applied) && is_settled) {
            return None;
        }
        let followers = followers(members, metrics.id, is_there, has_all)?;
        Some((Offer { group: self.0.group, term: standing.term, last }, followers))
    }

    /// Accepts an offer to go quiet if this member follows `leader` at the offered term and index.
    pub(crate) fn agrees(&self, leader: &NodeName, offer: &Offer) -> bool {
        let is_so = {
            let metrics = self.0.raft.metrics();
            let metrics = metrics.borrow_watched();
            metrics.running_state.is_ok()
                && matches!(metrics.state, ServerState::Follower | ServerState::Learner)
                && metrics.vote.committed
                && metrics.current_term == offer.term
                && metrics.last_log_index == Some(offer.last)
                && metrics.last_applied.is_some_and(|id| id.index == offer.last)
        };
        let is_so = is_so && self.leader().as_ref() == Some(leader);
        if is_so {
            self.fall(State::Follows { leader: leader.clone(), since: Instant::now() });
        }
        is_so
    }

    fn fall(&self, state: State) {
        let mut now = self.0.quiet.state.lock();
        *now = state;
        self.0.quiet.is_quiet.store(true, Ordering::SeqCst);
        self.0.raft.runtime_config().tick(false);
    }

    /// Wakes the group if it is quiet.
    pub(crate) fn speak(&self) {
        let quiet = &self.0.quiet;
        if !quiet.is_quiet() {
            return;
        }
        let mut state = quiet.state.lock();
        *state = State::Speaks;
        // The lack of replies while quiet must not count as quorum loss.
        self.0.gate.speaks_from_now();
        quiet.is_quiet.store(false, Ordering::SeqCst);
        self.0.raft.runtime_config().tick(true);
    }

    /// Marks the group as used. If it is quiet, wakes it and sends a heartbeat immediately.
    pub(crate) async fn used(&self) {
        self.0.quiet.unused.store(0, Ordering::SeqCst);
        if self.is_quiet() {
            self.speak();
            // Fails only if the group has stopped, which the caller detects next.
            drop(self.0.raft.trigger().heartbeat().await);
        }
    }

    /// As [`Engine::used`], for synchronous callers. Does nothing unless the group is quiet.
    pub(super) fn used_soon(&self) {
        if self.is_quiet() {
            let engine = self.clone();
            tokio::spawn(async move { engine.used().await });
        }
    }

    /// Waits until a majority replies to a leader that has just woken. Returns `false` if this node
    /// is not such a leader, or if one lease period passes.
    pub(super) async fn is_answered(&self) -> bool {
        let gate = &self.0.gate;
        let Some(within) = gate.awaits_for() else { return false };
        let mut changes = self.0.raft.metrics();
        let answered = async {
            loop {
                drop(changes.borrow_and_update());
                match gate.standing() {
                    None => return false,
                    Some(standing) if gate.has_quorum(standing) => return true,
                    Some(_) => {}
                }
                if changes.changed().await.is_err() {
                    return false;
                }
            }
        };
        tokio::time::timeout(within, answered).await.unwrap_or(false)
    }

    /// Whether a message from the leader should wake the group.
    pub(super) fn ends_silence(&self, request: &AppendEntriesRequest<Types>) -> bool {
        if !self.is_quiet() {
            return false;
        }
        // A heartbeat within this time may have been sent before the group went quiet.
        let late: Duration = self.0.config.heartbeat * 2;
        let is_late = match &*self.0.quiet.state.lock() {
            State::Follows { since, .. } => since.elapsed() < late,
            State::Speaks | State::Leads { .. } => false,
        };
        !(is_late && request.entries.is_empty())
    }

    /// Decides whether to consider a vote request from the log `stands`. While a quiet leader's
    /// node is alive, its followers refuse other candidates as if they received heartbeats. The
    /// leader also wakes to assert itself, unless the candidate is a former voter unaware of its
    /// removal.
    pub(super) fn ballot(&self, stands: u64) -> Ballot {
        if !self.is_quiet() {
            // A leader that has just woken has no replies yet, so openraft would grant the vote.
            let gate = &self.0.gate;
            let is_awaited = gate.awaits_for().is_some() && gate.standing().is_some();
            return if is_awaited { Ballot::Refused } else { Ballot::Open };
        }
        let state = self.0.quiet.state.lock().clone();
        match state {
            State::Speaks => Ballot::Open,
            State::Leads { .. } => {
                if self.votes(stands) {
                    self.used_soon();
                }
                Ballot::Refused
            }
            State::Follows { leader, .. } => {
                // A leader that requests votes has lost leadership, even though its node is alive.
                let leads = !self.is_log_of(stands, &leader);
                if leads && self.0.quiet.watch.lock().hears(Instant::now(), &leader) {
                    return Ballot::Refused;
                }
                self.speak();
                Ballot::Open
            }
        }
    }
}

/// Returns the reachable members other than the leader `me`, or `None` if one of them lags.
/// Unreachable members are ignored, because an active leader sends them nothing either.
fn followers(
    members: &Membership,
    me: u64,
    is_there: impl Fn(&NodeName) -> bool,
    has_all: impl Fn(u64) -> bool,
) -> Option<BTreeSet<NodeName>> {
    let there = members.nodes().filter(|(log, place)| **log != me && is_there(&place.0));
    there.map(|(log, place)| has_all(*log).then(|| place.0.clone())).collect()
}

#[cfg(test)]
mod tests {
    use super::{super::types::Place, *};

    #[test]
    fn a_leader_is_silent_with_all_who_are_there_and_only_when_they_have_its_log() {
        let names = ["n1", "n2", "n3", "n4"].map(|name| NodeName::parse(name).unwrap());
        let places: BTreeMap<u64, Place> = (1..).zip(names.clone().map(Place)).collect();
        // The fourth member is a learner.
        let members = Membership::new(vec![[1, 2, 3].into()], places).unwrap();
        let silent = |away: &[usize], behind: &[u64]| {
            let is_there = |name: &NodeName| !away.iter().any(|n| names[*n - 1] == *name);
            followers(&members, 1, is_there, |log| !behind.contains(&log))
        };
        let with = |others: &[usize]| Some(others.iter().map(|n| names[*n - 1].clone()).collect());
        assert_eq!(silent(&[], &[]), with(&[2, 3, 4]));
        assert_eq!(silent(&[], &[4]), None);
        assert_eq!(silent(&[3, 4], &[3, 4]), with(&[2]));
        assert_eq!(silent(&[3], &[2, 3]), None);
    }
}
