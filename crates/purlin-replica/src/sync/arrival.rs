//! Whether everything written here has arrived at the neighbours: what a node makes sure of before it
//! leaves.
//!
//! A neighbour is sent single writes from the moment it appears, and confirms them. What was written
//! before, or fell off the log, it only finds by comparing; that it has done so is known from what it
//! says it has seen.

use purlin_core::{Instant, NodeId, hlc::NodeTag};

use super::{Output, Standing, Sync};
use crate::{knowledge::Claim, wire::Message};

/// Writes that a neighbour is not sent one by one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Missed {
    /// The number of the last of this run's writes among them; 0 if there are only those of earlier runs.
    upto: u64,
    /// When it is to be told again to compare.
    ask_at: Instant,
}

impl Missed {
    /// All writes of this run up to the number `upto`, and those of earlier runs.
    pub(super) fn upto(upto: u64) -> Self {
        Self { upto, ask_at: Instant::ZERO }
    }
}

impl Sync {
    /// What a neighbour may lack that is sent only single writes from now on; `None` if nothing was ever
    /// written here.
    pub(super) fn missed(&self) -> Option<Missed> {
        let has_earlier = self.earlier_runs().next().is_some();
        let upto = self.store.written();
        (upto > 0 || has_earlier).then(|| Missed::upto(upto))
    }

    /// The earlier runs of this node of whose writes something is kept here.
    fn earlier_runs(&self) -> impl Iterator<Item = NodeTag> + '_ {
        let own = self.lives.own().filter(|life| *life != self.me);
        own.filter(|life| self.store.alive(*life) > 0)
    }

    /// Takes in what `from` says it has seen.
    pub(super) fn note_arrived(&mut self, from: &NodeId, theirs: &[Claim]) {
        let Some(Missed { upto, .. }) = self.peers.get(from).and_then(|peer| peer.missed) else {
            return;
        };
        let ours = self.store.context();
        let has_all = theirs.iter().all(|claim| {
            let mut seen = claim.seen.iter();
            let has_mine = upto == 0 || seen.any(|(life, all)| *life == self.me && all >= upto);
            has_mine && self.earlier_runs().all(|life| claim.seen.covers_life(ours, &life))
        });
        if has_all {
            self.set_arrived(from);
        }
    }

    /// `at` holds all that is held here.
    pub(super) fn set_arrived(&mut self, at: &NodeId) {
        if let Some(peer) = self.peers.get_mut(at) {
            peer.missed = None;
        }
    }

    /// How many neighbours may lack something that was written here. Those that find it only by comparing
    /// are told to, now and then. A neighbour that has not answered the greeting counts only if
    /// `waits_for_silent`: it may keep no such set.
    pub fn neighbours_behind(
        &mut self,
        now: Instant,
        waits_for_silent: bool,
        out: &mut Vec<Output>,
    ) -> usize {
        let last = self.log.last();
        let mut behind = 0;
        for (node, peer) in &mut self.peers {
            match peer.standing {
                Standing::Incompatible(_) => continue,
                Standing::Greeted => {
                    behind += usize::from(waits_for_silent);
                    continue;
                }
                Standing::Speaks(_) => {}
            }
            if peer.theirs.is_some() && peer.shared.is_none() {
                // It keeps none of the keys here, so it lacks nothing, and no comparison would ever say so.
                peer.missed = None;
            }
            if let Some(missed) = &mut peer.missed
                && missed.ask_at <= now
            {
                missed.ask_at = now + self.config.resend_after;
                out.push(Output::Send(node.clone(), Message::Behind));
            }
            behind += usize::from(peer.missed.is_some() || peer.confirmed < last);
        }
        behind
    }
}
