//! What the [overlay](crate::overlay) reads from a replica and changes in it.

use purlin_core::postcard;
use purlin_core::{Fnv1a, Instant, NodeId};

use super::{Output, Sync};
use crate::interest::Interest;

impl Sync {
    /// Makes the replica forward while it has links of the overlay.
    pub(crate) fn set_linked(&mut self, is_linked: bool) {
        self.is_linked = is_linked;
    }

    pub(crate) fn neighbours(&self) -> impl Iterator<Item = &NodeId> {
        self.peers.keys()
    }

    /// Returns a number that grows with each change of the interest.
    pub(crate) fn interest_version(&self) -> u32 {
        self.number
    }

    /// Returns the keys that both this replica and the neighbour `with` keep.
    pub(crate) fn shared_keys(&self, with: &NodeId) -> Option<&Interest> {
        self.peers.get(with).map(|peer| &peer.shared)
    }

    /// Returns a hash of everything that a comparison with `with` would send.
    pub(crate) fn fingerprint(&self, with: &NodeId) -> u64 {
        let root = self.store.digests(self.shared_keys(with).unwrap_or(&self.keeps)).root();
        let state = (root, self.store.history().contexts(), self.ended());
        Fnv1a::hash(&postcard::to_extend(&state, Vec::new()).expect("numbers can be written"))
    }

    /// Whether a comparison with `with` has completed that began when [`Counters::compared`] was
    /// `compared` or more.
    ///
    /// [`Counters::compared`]: super::Counters::compared
    pub(crate) fn has_compared_since(&self, with: &NodeId, compared: u64) -> bool {
        self.peers.get(with).is_some_and(|peer| peer.completed > compared)
    }

    /// Starts a comparison with `with`, or another one after the current one.
    pub(crate) fn fetch_from(&mut self, now: Instant, with: &NodeId, out: &mut Vec<Output>) {
        self.compare(now, with, out);
    }

    /// Records whether a comparison with `with` is known to change nothing. Periodic anti-entropy
    /// skips such a neighbour.
    pub(crate) fn set_settled(&mut self, now: Instant, with: &NodeId, is_settled: bool) {
        let Some(peer) = self.peers.get_mut(with) else { return };
        peer.is_settled = is_settled && peer.last_caught_up.is_some();
        if peer.is_settled {
            peer.last_caught_up = Some(now);
        }
    }
}
