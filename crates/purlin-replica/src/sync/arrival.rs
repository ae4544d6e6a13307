//! Tracks whether all local writes have reached the neighbours. A node checks this before it
//! leaves.
//!
//! A neighbour receives and confirms deltas from the moment it connects. It gets earlier or evicted
//! writes only by anti-entropy. The causal context that it reports shows whether it has them.

use purlin_core::{Instant, NodeId, hlc::NodeTag};

use super::{Output, Standing, Sync};
use crate::{knowledge::Claim, wire::Message};

/// Writes that are not streamed to a neighbour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Missed {
    /// The counter of this incarnation's last such write, or 0 if all are from earlier
    /// incarnations.
    upto: u64,
    /// When to ask the neighbour again to run anti-entropy.
    ask_at: Instant,
}

impl Missed {
    /// Covers this incarnation's writes up to the counter `upto` and all writes of earlier
    /// incarnations.
    pub(super) fn upto(upto: u64) -> Self {
        Self { upto, ask_at: Instant::ZERO }
    }
}

impl Sync {
    /// Returns the writes that a neighbour may lack if streaming starts now, or `None` if this node
    /// has none.
    pub(super) fn missed(&self) -> Option<Missed> {
        let has_earlier = self.earlier_runs().next().is_some();
        let upto = self.store.written();
        (upto > 0 || has_earlier).then(|| Missed::upto(upto))
    }

    /// Returns this node's earlier incarnations that still have stored writes.
    fn earlier_runs(&self) -> impl Iterator<Item = NodeTag> + '_ {
        let own = self.lives.own().filter(|life| *life != self.me);
        own.filter(|life| self.store.alive(*life) > 0)
    }

    /// Clears the missed writes of `from` if its causal contexts cover them.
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

    /// Records that the neighbour `at` has all the writes that it missed.
    pub(super) fn set_arrived(&mut self, at: &NodeId) {
        if let Some(peer) = self.peers.get_mut(at) {
            peer.missed = None;
        }
    }

    /// Returns the number of neighbours that may lack a local write, and periodically asks those
    /// that need anti-entropy to run it. A neighbour that has not answered the greeting may not run
    /// this set, so it counts only if `waits_for_silent` is set.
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
                // The peer shares no keys, so it lacks nothing. No comparison will run to confirm
                // that.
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
