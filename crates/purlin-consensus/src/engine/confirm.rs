//! Confirms leadership for linearizable reads by asking the voters directly.
//!
//! A read of the leader's state is linearizable if no newer leader existed when the read began.
//! Every acknowledged command has then been applied by this leader. The paper confirms this with a
//! round of heartbeats, which openraft routes through its own task on both sides. But the leader
//! only needs to know whether a member has voted in a later term. That term is kept in an atomic
//! ([`VoteAndLogBounds`]), which is raised before a vote is persisted or sent. The connection's
//! reader task reads it directly.
//!
//! This is safe because an election and a confirmation each need a majority, so some member is in
//! both. That member confirmed after the read began, and had not voted in a later term by then. No
//! newer leader can therefore have been elected before the read began.
//!
//! A round first asks only the majority that confirmed the last one. With three voters, that halves
//! the messages.
//!
//! # Source
//! Ongaro 2014 §6.4 (read index).

use std::{
    collections::BTreeSet,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::{
    FutureExt as _, StreamExt as _,
    future::{BoxFuture, Shared},
    stream::FuturesUnordered,
};
use parking_lot::Mutex;
use purlin_core::NodeName;
use purlin_core::postcard;
use purlin_net::{ChannelId, PartitionKey, rpc::CallOptions};
use tokio::time::Instant;

use super::{Engine, ProposeError, ReadError, members::Voters, wire};

/// How long a round waits for the fastest voters before it also asks the others.
const ASK_OTHERS_AFTER: Duration = Duration::from_millis(5);
/// How often a round asks all voters at once, to find the fastest.
const COMPARE_EVERY: Duration = Duration::from_millis(50);

/// The highest term in which this member has voted, and the furthest its log has reached.
#[derive(Debug, Default)]
pub(super) struct VoteAndLogBounds {
    term: AtomicU64,
    next: AtomicU64,
}

impl VoteAndLogBounds {
    /// A vote for `term` is about to be given, or was found on disk.
    pub(super) fn raise(&self, term: u64) {
        self.term.fetch_max(term, Ordering::SeqCst);
    }

    /// The entries before `next` are about to be written, or were found on disk.
    pub(super) fn raise_next_index(&self, next: u64) {
        self.next.fetch_max(next, Ordering::SeqCst);
    }

    /// The index after the highest entry that this log has held.
    pub(super) fn next(&self) -> u64 {
        self.next.load(Ordering::SeqCst)
    }

    /// Whether this member has no vote and no entries.
    pub(super) fn is_empty(&self) -> bool {
        self.follows(0) && self.next() == 0
    }

    /// Whether this member has not voted in any term after `term`.
    pub(super) fn follows(&self, term: u64) -> bool {
        self.term.load(Ordering::SeqCst) <= term
    }
}

type Outcome = Shared<BoxFuture<'static, Result<(), ReadError>>>;

/// Batches confirmations. All reads that arrive before a round starts share that round.
#[derive(Default)]
pub(super) struct Rounds {
    latest: Mutex<Option<Round>>,
    fastest: Mutex<Fastest>,
}

/// The majority that confirmed the last round.
#[derive(Default)]
struct Fastest {
    voters: BTreeSet<u64>,
    /// When a round last asked all voters.
    compared_at: Option<Instant>,
}

#[derive(Clone)]
struct Round {
    term: u64,
    /// Set just before the requests are sent. No read may join the round after that.
    has_begun: Arc<AtomicBool>,
    outcome: Outcome,
}

impl Rounds {
    /// Drops the last round. An abandoned round and the engine would otherwise keep each other
    /// alive.
    pub(super) fn end(&self) {
        let last = self.latest.lock().take();
        drop(last);
    }

    /// Returns the voters that a round asks first. With an empty set, it asks all at once.
    fn fastest(&self) -> BTreeSet<u64> {
        let (mut fastest, now) = (self.fastest.lock(), Instant::now());
        if fastest.compared_at.is_none_or(|at| at + COMPARE_EVERY <= now) {
            *fastest = Fastest { voters: BTreeSet::new(), compared_at: Some(now) };
        }
        fastest.voters.clone()
    }
}

impl Engine {
    /// Confirms with a majority that no leader after `term` had been elected when this was called.
    pub(super) async fn confirm(&self, term: u64) -> Result<(), ReadError> {
        let outcome = {
            let mut latest = self.0.rounds.latest.lock();
            match latest.as_ref() {
                Some(round) if round.term == term && !round.has_begun.load(Ordering::SeqCst) => {
                    round.outcome.clone()
                }
                before => {
                    // One round runs at a time. The next one collects reads in the meantime.
                    let before = before.map(|round| round.outcome.clone());
                    let round = self.round(term, before);
                    latest.insert(round).outcome.clone()
                }
            }
        };
        purlin_core::repolled(outcome).await
    }

    /// On the leader, asks the voter `name` whether it is running and has seen no later term.
    pub(crate) async fn is_followed_by(&self, name: &NodeName) -> Result<bool, ProposeError> {
        let term = self.leader_term().await?;
        match self.voter(name).and_then(|log| self.confirm_with(log, name, term)) {
            Some(reply) => Ok(reply.await),
            None => Ok(false),
        }
    }

    fn round(&self, term: u64, before: Option<Outcome>) -> Round {
        let has_begun = Arc::new(AtomicBool::new(false));
        let (engine, begins) = (self.clone(), Arc::clone(&has_begun));
        let outcome = async move {
            if let Some(before) = before
                && before.peek().is_none()
            {
                // The previous round's result does not apply to these reads.
                drop(before.await);
            }
            begins.store(true, Ordering::SeqCst);
            engine.confirm_with_voters(term).await
        };
        Round { term, has_begun, outcome: outcome.boxed().shared() }
    }

    async fn confirm_with_voters(&self, term: u64) -> Result<(), ReadError> {
        let inner = &self.0;
        let mut voters = Voters::of(self);
        let mut confirmed = BTreeSet::new();
        if inner.bounds.follows(term) {
            confirmed.insert(inner.id);
        }
        let others = std::mem::take(&mut voters.others);
        let ask = |(log, name): (u64, NodeName)| {
            Some(self.confirm_with(log, &name, term)?.map(move |follows| (log, follows)))
        };
        let fastest = inner.rounds.fastest();
        let (first, mut rest): (Vec<_>, _) =
            others.into_iter().partition(|(log, _)| fastest.contains(log));
        let mut calls: FuturesUnordered<_> = first.into_iter().filter_map(ask).collect();
        let mut overdue = pin!(tokio::time::sleep(ASK_OTHERS_AFTER));
        while !voters.is_majority(&confirmed) {
            let reply = tokio::select! {
                biased;
                reply = calls.next() => reply,
                () = &mut overdue, if !rest.is_empty() => None,
            };
            match reply {
                Some((log, true)) => drop(confirmed.insert(log)),
                None if rest.is_empty() => return Err(self.no_lease()),
                Some((_, false)) | None => calls.extend(rest.drain(..).filter_map(ask)),
            }
        }
        inner.rounds.fastest.lock().voters = confirmed;
        // If leadership was transferred or lost during the round, the local state may be stale.
        match inner.gate.leader_status() {
            Some(status) if status.term == term => Ok(()),
            _ => Err(self.not_leader()),
        }
    }

    fn confirm_with(
        &self,
        log: u64,
        name: &NodeName,
        term: u64,
    ) -> Option<impl Future<Output = bool> + use<>> {
        let inner = &self.0;
        let peer = inner.rpc.peer(name).ok()?;
        let within: Duration = inner.config.election_max;
        let key = PartitionKey(inner.group);
        let options = CallOptions { within, trace: None, key, channel: ChannelId::RPC };
        let to = self.address(log);
        let call = inner
            .rpc
            .rpc()
            .call_raw(&peer, wire::CONFIRM.id(), options, |into| {
                wire::put_confirm(into, to, term);
            })
            .ok()?;
        Some(call.map(|reply| {
            reply.is_ok_and(|reply| postcard::from_bytes::<bool>(&reply).unwrap_or(false))
        }))
    }
}

/// Whether `confirmed` holds a majority of each set of voters.
pub(super) fn is_majority(configs: &[BTreeSet<u64>], confirmed: &BTreeSet<u64>) -> bool {
    !configs.is_empty()
        && configs.iter().all(|voters| voters.intersection(confirmed).count() * 2 > voters.len())
}
