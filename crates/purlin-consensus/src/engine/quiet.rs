//! The per-group part of [`crate::quiet`]: an idle group goes *quiet* and sends no heartbeats.
//!
//! Going quiet stops openraft's timers, so the leader sends no heartbeats and followers do not time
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
use crate::quiet::{GroupsDigest, LeaderLiveness, Offer};

/// Number of consecutive idle checks before a group goes quiet.
const IDLE_CHECKS: u32 = 5;

/// Whether a group is quiet on this node, and under which leader.
#[derive(Debug)]
pub(super) struct Quiet {
    /// Mirrors [`Quiet::state`] for lock-free reads.
    is_quiet: AtomicBool,
    /// Number of idle checks since the group was last used.
    idle_checks: AtomicU32,
    state: Mutex<State>,
    watch: Arc<Mutex<LeaderLiveness>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum State {
    Awake,
    QuietLeader { followers: BTreeSet<NodeName> },
    QuietFollower { leader: NodeName, since: Instant },
}

/// How to handle a vote request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum VoteDecision {
    /// Pass the request to openraft.
    Open,
    /// Refuse the vote, because the leader is alive or is about to prove that it is.
    Refused,
}

impl Quiet {
    pub(super) fn new(watch: Arc<Mutex<LeaderLiveness>>) -> Self {
        Self {
            is_quiet: AtomicBool::new(false),
            // Start as idle, so that a thousand newly opened groups can go quiet immediately.
            idle_checks: AtomicU32::new(IDLE_CHECKS),
            state: Mutex::new(State::Awake),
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
        let is_match = match &*self.0.quiet.state.lock() {
            State::Awake => false,
            State::QuietLeader { followers } => {
                *leader == self.0.me && followers.contains(follower)
            }
            State::QuietFollower { leader: known, .. } => known == leader && *follower == self.0.me,
        };
        is_match.then_some(self.0.group)
    }

    /// Adds the group to each follower's set in `of`, if it is quiet and this node is its leader.
    pub(crate) fn count_quiet(&self, of: &mut BTreeMap<NodeName, GroupsDigest>) {
        if !self.is_quiet() {
            return;
        }
        if let State::QuietLeader { followers } = &*self.0.quiet.state.lock() {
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
    /// call [wake](Engine::wake). Wakes an already quiet group if its reachable followers have
    /// changed.
    pub(crate) fn try_go_quiet(
        &self,
        is_reachable: impl Fn(&NodeName) -> bool,
    ) -> Option<(Offer, BTreeSet<NodeName>)> {
        let (quiet, gate) = (&self.0.quiet, &self.0.gate);
        let possible = self.quiet_offer(is_reachable);
        if self.is_quiet() {
            let is_unchanged = match &*quiet.state.lock() {
                State::QuietLeader { followers } => {
                    possible.is_some_and(|(_, now)| now == *followers)
                }
                State::Awake | State::QuietFollower { .. } => true,
            };
            if !is_unchanged {
                self.wake();
            }
            return None;
        }
        let idle_checks = quiet.idle_checks.fetch_add(1, Ordering::SeqCst);
        let (offer, followers) = possible.filter(|_| idle_checks >= IDLE_CHECKS)?;
        gate.leader_status().filter(|status| gate.has_quorum(*status))?;
        self.set_quiet(State::QuietLeader { followers: followers.clone() });
        // A concurrent request found the group still awake and did not wake it.
        if quiet.idle_checks.load(Ordering::SeqCst) < IDLE_CHECKS {
            self.wake();
            return None;
        }
        Some((offer, followers))
    }

    /// Returns the offer to go quiet and its recipients, if this leader can make one.
    fn quiet_offer(
        &self,
        is_reachable: impl Fn(&NodeName) -> bool,
    ) -> Option<(Offer, BTreeSet<NodeName>)> {
        let status = self.0.gate.leader_status().filter(|_| self.0.applied.stuck().is_none())?;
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
        let followers = followers(members, metrics.id, is_reachable, has_all)?;
        Some((Offer { group: self.0.group, term: status.term, last }, followers))
    }

    /// Accepts an offer to go quiet if this member follows `leader` at the offered term and index.
    pub(crate) fn accept_offer(&self, leader: &NodeName, offer: &Offer) -> bool {
        let is_match = {
            let metrics = self.0.raft.metrics();
            let metrics = metrics.borrow_watched();
            metrics.running_state.is_ok()
                && matches!(metrics.state, ServerState::Follower | ServerState::Learner)
                && metrics.vote.committed
                && metrics.current_term == offer.term
                && metrics.last_log_index == Some(offer.last)
                && metrics.last_applied.is_some_and(|id| id.index == offer.last)
        };
        let is_match = is_match && self.leader().as_ref() == Some(leader);
        if is_match {
            self.set_quiet(State::QuietFollower { leader: leader.clone(), since: Instant::now() });
        }
        is_match
    }

    fn set_quiet(&self, state: State) {
        let mut now = self.0.quiet.state.lock();
        *now = state;
        self.0.quiet.is_quiet.store(true, Ordering::SeqCst);
        self.0.raft.runtime_config().tick(false);
        self.0.election_timer.pause();
    }

    /// Wakes the group if it is quiet.
    pub(crate) fn wake(&self) {
        let quiet = &self.0.quiet;
        if !quiet.is_quiet() {
            return;
        }
        let mut state = quiet.state.lock();
        *state = State::Awake;
        // The lack of replies while quiet must not count as quorum loss.
        self.0.gate.record_wake();
        quiet.is_quiet.store(false, Ordering::SeqCst);
        self.0.raft.runtime_config().tick(true);
        self.0.election_timer.resume();
    }

    /// Marks the group as used. If it is quiet, wakes it and sends a heartbeat immediately.
    pub(crate) async fn mark_used(&self) {
        self.0.quiet.idle_checks.store(0, Ordering::SeqCst);
        if self.is_quiet() {
            self.wake();
            // Fails only if the group has stopped, which the caller detects next.
            drop(self.0.raft.trigger().heartbeat().await);
        }
    }

    /// As [`Engine::mark_used`], for synchronous callers. Does nothing unless the group is quiet.
    pub(super) fn wake_in_background(&self) {
        if self.is_quiet() {
            let engine = self.clone();
            tokio::spawn(async move { engine.mark_used().await });
        }
    }

    /// Waits until a majority replies to a leader that has just woken. Returns `false` if this node
    /// is not such a leader, or if one lease period passes.
    pub(super) async fn regains_quorum(&self) -> bool {
        let gate = &self.0.gate;
        let Some(within) = gate.wake_grace_left() else { return false };
        let mut changes = self.0.raft.metrics();
        let answered = async {
            loop {
                drop(changes.borrow_and_update());
                match gate.leader_status() {
                    None => return false,
                    Some(status) if gate.has_quorum(status) => return true,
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
    pub(super) fn should_wake(&self, request: &AppendEntriesRequest<Types>) -> bool {
        if !self.is_quiet() {
            return false;
        }
        // A heartbeat within this time may have been sent before the group went quiet.
        let late: Duration = self.0.config.heartbeat * 2;
        let is_late = match &*self.0.quiet.state.lock() {
            State::QuietFollower { since, .. } => since.elapsed() < late,
            State::Awake | State::QuietLeader { .. } => false,
        };
        !(is_late && request.entries.is_empty())
    }

    /// Decides whether to consider a vote request from the log `candidate`. While a quiet leader's
    /// node is alive, its followers refuse other candidates as if they received heartbeats. The
    /// leader also wakes to assert itself, unless the candidate is a former voter unaware of its
    /// removal.
    pub(super) fn vote_decision(&self, candidate: u64) -> VoteDecision {
        if !self.is_quiet() {
            // A leader that has just woken has no replies yet, so openraft would grant the vote.
            let gate = &self.0.gate;
            let is_awaited = gate.wake_grace_left().is_some() && gate.leader_status().is_some();
            return if is_awaited { VoteDecision::Refused } else { VoteDecision::Open };
        }
        let state = self.0.quiet.state.lock().clone();
        match state {
            State::Awake => VoteDecision::Open,
            State::QuietLeader { .. } => {
                if self.votes(candidate) {
                    self.wake_in_background();
                }
                VoteDecision::Refused
            }
            State::QuietFollower { leader, .. } => {
                // A leader that requests votes has lost leadership, even though its node is alive.
                let leads = !self.is_log_of(candidate, &leader);
                if leads && self.0.quiet.watch.lock().is_alive(Instant::now(), &leader) {
                    return VoteDecision::Refused;
                }
                self.wake();
                VoteDecision::Open
            }
        }
    }
}

/// Returns the reachable members other than the leader `me`, or `None` if one of them lags.
/// Unreachable members are ignored, because an active leader sends them nothing either.
fn followers(
    members: &Membership,
    me: u64,
    is_reachable: impl Fn(&NodeName) -> bool,
    has_all: impl Fn(u64) -> bool,
) -> Option<BTreeSet<NodeName>> {
    let reachable =
        members.nodes().filter(|(log, member_node)| **log != me && is_reachable(&member_node.0));
    reachable.map(|(log, member_node)| has_all(*log).then(|| member_node.0.clone())).collect()
}

#[cfg(test)]
mod tests {
    use super::{super::types::MemberNode, *};

    #[test]
    fn a_leader_goes_quiet_only_when_all_reachable_members_have_its_log() {
        let names = ["n1", "n2", "n3", "n4"].map(|name| NodeName::parse(name).unwrap());
        let member_nodes: BTreeMap<u64, MemberNode> =
            (1..).zip(names.clone().map(MemberNode)).collect();
        // The fourth member is a learner.
        let members = Membership::new(vec![[1, 2, 3].into()], member_nodes).unwrap();
        let quiet_with = |away: &[usize], behind: &[u64]| {
            let is_reachable = |name: &NodeName| !away.iter().any(|n| names[*n - 1] == *name);
            followers(&members, 1, is_reachable, |log| !behind.contains(&log))
        };
        let with = |others: &[usize]| Some(others.iter().map(|n| names[*n - 1].clone()).collect());
        assert_eq!(quiet_with(&[], &[]), with(&[2, 3, 4]));
        assert_eq!(quiet_with(&[], &[4]), None);
        assert_eq!(quiet_with(&[3, 4], &[3, 4]), with(&[2]));
        assert_eq!(quiet_with(&[3], &[2, 3]), None);
    }
}
