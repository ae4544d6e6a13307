//! Replaces a leader that is down before openraft's lease has expired.
//!
//! A follower that acknowledges a request promises not to vote for some time, and the leader's lease
//! rests on that promise. openraft always waits for `election_max`. But only lease reads need the
//! lease, so a leader asks for a [`Lease::Short`] unless it has recently served a lease read.
//!
//! If the promise has ended and membership reports the leader as down, a member votes *early*: it
//! skips openraft's wait. Membership can be wrong, so it only decides when an early vote is useful.
//! The promise alone makes the vote safe:
//!
//! | a request of the leader arrives | then |
//! |---|---|
//! | before the member decides to vote | the promise is extended, and the member does not vote |
//! | until openraft has the vote | the request is rejected, so it extends no lease |
//! | later | openraft handles it after the vote, and refuses its term if the vote was granted |

use std::{collections::BTreeSet, time::Duration};

use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use openraft::raft::{VoteRequest, VoteResponse};
use parking_lot::Mutex;
use purlin_core::NodeName;
use purlin_net::{ChannelId, PartitionKey, rpc::CallOptions};
use tokio::time::Instant;

use super::{
    Engine, EngineConfig,
    members::Voters,
    types::{LeaderId, Types, Vote},
    wire,
};

/// How much later the promises of the other followers may end.
const PROMISE_SPREAD: Duration = Duration::from_millis(2);

/// The length of the promise that a leader's request asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lease {
    /// `election_min`.
    Short,
    /// `election_max`. Earlier releases know only this one.
    Long,
}

impl Lease {
    pub(super) fn length(self, config: &EngineConfig) -> Duration {
        match self {
            Self::Short => config.election_min,
            Self::Long => config.election_max,
        }
    }
}

/// This member's promise not to vote.
#[derive(Debug, Default)]
pub(super) struct Promise(Mutex<PromiseState>);

#[derive(Debug, Default)]
struct PromiseState {
    /// When the last request of a leader arrived.
    renewed_at: Option<Instant>,
    ends_at: Option<Instant>,
    early_votes: usize,
}

/// Rejects the leader's requests until it is dropped.
struct EarlyVote<'a>(&'a Promise);

impl Drop for EarlyVote<'_> {
    fn drop(&mut self) {
        self.0.0.lock().early_votes -= 1;
    }
}

impl Promise {
    /// Extends the promise for a request. Returns `false` if the request must be rejected.
    pub(super) fn extend(&self, now: Instant, length: Duration) -> bool {
        let mut state = self.0.lock();
        if state.early_votes == 0 {
            (state.renewed_at, state.ends_at) = (Some(now), state.ends_at.max(Some(now + length)));
        }
        state.early_votes == 0
    }

    /// Returns `None` while the promise holds.
    fn begin_vote(&self, now: Instant) -> Option<EarlyVote<'_>> {
        let mut state = self.0.lock();
        if state.ends_at.is_some_and(|at| at > now) {
            return None;
        }
        state.early_votes += 1;
        Some(EarlyVote(self))
    }
}

impl Engine {
    /// Whether membership reports the leader, which is another node, as down or left.
    pub(crate) fn is_leader_down(&self) -> bool {
        let leader = self.leader().filter(|leader| *leader != self.0.me);
        let member = leader.and_then(|leader| self.0.rpc.cluster().member(&leader));
        member.is_some_and(|member| !member.is_reachable())
    }

    /// Returns the time until this member should start an election to replace a leader that is
    /// down. `rank` voters go first, because simultaneous candidates would split the vote.
    pub(crate) fn campaign_delay(&self, rank: u32) -> Duration {
        self.promise_left() + self.0.config.heartbeat / 2 * rank + PROMISE_SPREAD
    }

    fn promise_left(&self) -> Duration {
        let ends_at = self.0.promise.0.lock().ends_at;
        ends_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(Instant::now()))
    }

    fn begin_early_vote(&self) -> Option<EarlyVote<'_>> {
        let may_vote = !self.abstains() && self.is_leader_down();
        may_vote.then(|| self.0.promise.begin_vote(Instant::now()))?
    }

    /// Answers a request for a vote, or returns `None` if this member may not vote early.
    pub(super) async fn vote_early(
        &self,
        request: &VoteRequest<Types>,
        is_pre_vote: bool,
    ) -> Option<VoteResponse<Types>> {
        let _voting = self.begin_early_vote()?;
        self.wake();
        if is_pre_vote {
            let (vote, last_log) = (self.vote(), self.last_log());
            let is_later = request.vote.leader_id.term > vote.leader_id.term;
            let is_granted = is_later && request.last_log_id >= last_log;
            return Some(VoteResponse::new(vote, last_log, is_granted));
        }
        // openraft skips its wait for a transfer of leadership.
        let request =
            VoteRequest { leadership_transfer_from: Some(self.vote()), ..request.clone() };
        super::without_logs(self.0.raft.vote(request)).await.ok()
    }

    /// Whether openraft still waits for the leader, and would start no election.
    pub(super) fn is_early(&self) -> bool {
        let renewed_at = self.0.promise.0.lock().renewed_at;
        renewed_at.is_some_and(|at| at.elapsed() < self.0.config.election_max)
    }

    /// Starts an election if a majority would vote early.
    pub(super) async fn campaign_early(&self) {
        let may_lead = self.votes(self.0.id) && !self.0.rpc.cluster().has_left();
        if !may_lead || !self.promise_left().is_zero() {
            return;
        }
        let vote = self.vote();
        if self.wins_pre_vote(vote.leader_id.term + 1).await
            && let Some(_voting) = self.begin_early_vote()
            && self.vote() == vote
        {
            // Fails only if the group has stopped.
            drop(self.0.raft.trigger().elect(false).await);
        }
    }

    async fn wins_pre_vote(&self, term: u64) -> bool {
        let vote = Vote { leader_id: LeaderId { term, voted_for: self.0.id }, committed: false };
        let request = VoteRequest::new(vote, self.last_log());
        let voters = Voters::of(self);
        let ask = |(log, name): &(u64, NodeName)| {
            let (peer, to) = (self.0.rpc.peer(name).ok()?, self.address(*log));
            let (within, key) = (self.0.config.heartbeat, PartitionKey(self.0.group));
            let options = CallOptions { within, trace: None, key, channel: ChannelId::CONTROL };
            let call = self.0.rpc.rpc().call_raw(&peer, wire::VOTE.id(), options, |into| {
                wire::put_vote_request(into, to, &request, true);
            });
            Some(call.ok()?.map(move |reply| {
                let response = wire::take_vote_response(&reply.ok()?).ok()?;
                response.vote_granted.then_some(to.log)
            }))
        };
        let mut replies: FuturesUnordered<_> = voters.others.iter().filter_map(ask).collect();
        let mut granted = BTreeSet::from([self.0.id]);
        while !voters.is_majority(&granted) {
            let Some(reply) = replies.next().await else { return false };
            granted.extend(reply);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_short_request_does_not_shorten_a_long_promise() {
        let (promise, start) = (Promise::default(), Instant::now());
        assert!(promise.extend(start, 4 * SECOND));
        assert!(promise.extend(start + SECOND, 2 * SECOND));
        assert!(promise.begin_vote(start + 3 * SECOND).is_none());
        assert!(promise.begin_vote(start + 4 * SECOND).is_some());
    }

    #[test]
    fn the_leader_is_rejected_during_an_early_vote() {
        let (promise, now) = (Promise::default(), Instant::now());
        let voting = promise.begin_vote(now);
        assert!(!promise.extend(now, SECOND));
        drop(voting);
        assert!(promise.extend(now, SECOND));
    }
}
