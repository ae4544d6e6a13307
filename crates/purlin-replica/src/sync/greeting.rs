//! Greetings, in which neighbours exchange protocol versions and interests, and changes of
//! interest.
//!
//! Widening the interest takes effect immediately, and the new entries arrive by anti-entropy.
//! Narrowing it takes effect immediately for writers. The entries are dropped only after a
//! comparison shows that a replica that still wants them has them all. So no order of changes on
//! several nodes can drop the last copy, and keys that no other replica wants remain.

use purlin_core::{Instant, NodeId};

use super::{Handshake, Output, PeerInterest, Sync};
use crate::{
    context::CONTEXTS_MAX,
    interest::Interest,
    journal::Record,
    wire::{Greeting, Message, Versions},
};

/// The change of interest was refused; nothing was changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("too many interest changes are still being fetched (limit {CONTEXTS_MAX}): retry later")]
pub struct InterestBacklogFull;

impl Sync {
    /// Returns the keys that this replica currently keeps and the keys that it wants to keep.
    #[must_use]
    pub fn interest(&self) -> (&Interest, &Interest) {
        (&self.keeps, &self.wants)
    }

    /// Changes which keys this replica keeps.
    ///
    /// # Errors
    /// [`InterestBacklogFull`] if too many earlier additions of keys are still being fetched.
    pub fn set_interest(
        &mut self,
        now: Instant,
        wants: Interest,
        out: &mut Vec<Output>,
    ) -> Result<(), InterestBacklogFull> {
        if wants == self.wants {
            return Ok(());
        }
        if !wants.is_within(&self.keeps) {
            let keeps = self.keeps.union(&wants);
            if !self.store.history_mut().widen(keeps.clone()) {
                return Err(InterestBacklogFull);
            }
            self.keeps = keeps.clone();
            self.persist(out, || Record::Widened(keeps));
        }
        self.wants = wants;
        self.announce(now, out);
        Ok(())
    }

    /// Sends the current interest to all neighbours and restarts anti-entropy with each.
    fn announce(&mut self, now: Instant, out: &mut Vec<Output>) {
        self.number += 1;
        for peer in self.peers.values_mut() {
            peer.pull = None;
            peer.compare = true;
            if let Some(theirs) = &peer.theirs {
                peer.shared = self.keeps.intersection(&theirs.keeps);
            }
        }
        self.update_shared_digests();
        let nodes: Vec<NodeId> = self.peers.keys().cloned().collect();
        for node in &nodes {
            self.greet(now, node, out);
        }
    }

    /// Maintains a digest tree for each proper subset of our keys that is shared with a neighbour.
    pub(super) fn update_shared_digests(&mut self) {
        let shared = self.peers.values().filter(|peer| peer.theirs.is_some());
        let others = shared.map(|peer| &peer.shared).filter(|shared| **shared != self.keeps);
        let wanted = others.cloned().collect();
        self.store.update_shared_digests(wanted);
    }

    pub(super) fn greet(&mut self, now: Instant, node: &NodeId, out: &mut Vec<Output>) {
        let Some(peer) = self.peers.get_mut(node) else { return };
        let is_answered = peer.acknowledged == self.number && peer.theirs.is_some();
        let may_answer = !matches!(peer.handshake, Handshake::Incompatible(_));
        peer.greet_at = (!is_answered && may_answer).then(|| now + self.config.resend_after);
        let greeting = Greeting {
            speaks: Versions::OURS,
            number: self.number,
            heard: peer.theirs.as_ref().map_or(0, |theirs| theirs.number),
            asks: peer.acknowledged < self.number,
            keeps: self.keeps.clone(),
            wants: self.wants.clone(),
            keeps_own: self.keeps_own,
        };
        out.push(Output::Send(node.clone(), Message::Greet(greeting)));
    }

    pub(super) fn handle_greeting(
        &mut self,
        now: Instant,
        from: &NodeId,
        greeting: Greeting,
        out: &mut Vec<Output>,
    ) {
        let Some(version) = Versions::OURS.common(greeting.speaks) else {
            let is_new = self.handshake(from) != Some(Handshake::Incompatible(greeting.speaks));
            self.set_incompatible(from, greeting.speaks, out);
            if is_new {
                let (heard, speaks) = (greeting.speaks.newest, Versions::OURS);
                out.push(Output::Send(from.clone(), Message::Unreadable { heard, speaks }));
            }
            return;
        };
        let Some(peer) = self.peers.get_mut(from) else { return };
        let known = peer.theirs.as_ref().map_or(0, |theirs| theirs.number);
        if greeting.number < known {
            // A newer greeting has already arrived.
            return;
        }
        peer.handshake = Handshake::Agreed(version);
        // A reordered greeting must not undo a later acknowledgement.
        peer.acknowledged = peer.acknowledged.max(greeting.heard);
        let is_new = greeting.number > known;
        // The peer may have dropped and re-added us without our noticing. It does not stream the
        // writes that it made in between.
        let is_reconnect = greeting.heard == 0;
        if is_new || is_reconnect {
            // In-flight messages were built for the peer's previous interest.
            peer.in_flight = None;
            peer.pull = None;
            peer.compare = true;
        }
        if is_new {
            peer.shared = self.keeps.intersection(&greeting.keeps);
            peer.theirs = Some(PeerInterest {
                number: greeting.number,
                keeps: greeting.keeps,
                wants: greeting.wants,
                keeps_own: greeting.keeps_own,
            });
        }
        let is_acknowledged = peer.acknowledged == self.number;
        if is_acknowledged {
            peer.greet_at = None;
        }
        if is_new {
            self.update_shared_digests();
        }
        if greeting.asks || greeting.heard < self.number {
            self.greet(now, from, out);
        }
        if is_acknowledged && self.peers.get(from).is_some_and(|peer| peer.compare) {
            self.compare(now, from, out);
        }
        self.flush(now, out);
    }

    fn handshake(&self, node: &NodeId) -> Option<Handshake> {
        self.peers.get(node).map(|peer| peer.handshake)
    }

    /// Marks a neighbour as having no protocol version in common with this release.
    pub(super) fn set_incompatible(
        &mut self,
        node: &NodeId,
        speaks: Versions,
        out: &mut Vec<Output>,
    ) {
        self.counters.incompatible += 1;
        let last = self.log.last();
        let Some(peer) = self.peers.get_mut(node) else { return };
        let handshake = Handshake::Incompatible(speaks);
        if std::mem::replace(&mut peer.handshake, handshake) != handshake {
            out.push(Output::Incompatible(node.clone(), speaks));
        }
        peer.confirmed = last;
        peer.in_flight = None;
        peer.pull = None;
        peer.compare = false;
        peer.greet_at = None;
        self.trim();
    }

    /// Handles a message with an unsupported version. Replies in the format that every release can
    /// read.
    pub(super) fn handle_unreadable(&mut self, from: &NodeId, heard: u8, out: &mut Vec<Output>) {
        if !self.peers.contains_key(from) {
            self.counters.strangers += 1;
            return;
        }
        self.set_incompatible(from, Versions { oldest: heard, newest: heard }, out);
        let speaks = Versions::OURS;
        out.push(Output::Send(from.clone(), Message::Unreadable { heard, speaks }));
    }

    /// Drops unwanted keys if `with` has them and wants them. Called after a comparison found both
    /// states equal.
    pub(super) fn drop_unwanted(&mut self, now: Instant, with: &NodeId, out: &mut Vec<Output>) {
        if self.keeps == self.wants {
            return;
        }
        let last = self.log.last();
        let Some(peer) = self.peers.get(with) else { return };
        let Some(theirs) = &peer.theirs else { return };
        let has_all = peer.shared == self.keeps && peer.confirmed == last;
        if !has_all || !self.keeps.is_within(&theirs.wants.union(&self.wants)) {
            return;
        }
        let keys = self.wants.clone();
        let dropped = self.store.narrow(&keys);
        self.persist(out, || Record::Narrowed(keys.clone()));
        self.keeps = keys;
        self.keeps_own = false;
        for one in &dropped {
            self.update_expiry(&one.slot);
        }
        if !dropped.is_empty() {
            out.push(Output::Dropped(dropped));
        }
        self.announce(now, out);
    }
}
