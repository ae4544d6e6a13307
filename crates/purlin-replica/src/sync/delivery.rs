//! Tracks whether all local writes have reached the neighbours. A node checks this before it
//! leaves.
//!
//! A neighbour receives and confirms deltas from the moment it connects. It gets earlier or evicted
//! writes only by anti-entropy. The causal context that it reports shows whether it has them.

use purlin_core::{Instant, NodeId, hlc::NodeTag};

use super::{Handshake, Output, Sync};
use crate::{context::ScopedContext, log::Seq, wire::Message};

/// Writes that are not streamed to a neighbour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MissedWrites {
    /// The counter of this incarnation's last such write, or 0 if all are from earlier
    /// incarnations.
    upto: u64,
    /// When to send the neighbour the next anti-entropy request.
    request_at: Instant,
}

/// Whether another replica has this one's writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// At least one neighbour has them, or there is none to deliver.
    Done,
    /// Neighbours keep the same keys, but none is known to have them.
    Behind,
    /// No neighbour has answered the greeting with the same keys. Some may still do so.
    Greeting,
    /// No neighbour keeps the same keys.
    Alone,
}

impl MissedWrites {
    /// Covers this incarnation's writes up to the counter `upto` and all writes of earlier
    /// incarnations.
    pub(super) fn upto(upto: u64) -> Self {
        Self { upto, request_at: Instant::ZERO }
    }
}

impl Sync {
    /// Returns the writes that a neighbour may lack if streaming starts now, or `None` if this node
    /// has none.
    pub(super) fn missed(&self) -> Option<MissedWrites> {
        let has_earlier = self.earlier_incarnations().next().is_some();
        let upto = self.store.written();
        (upto > 0 || has_earlier).then(|| MissedWrites::upto(upto))
    }

    /// Returns this node's earlier incarnations that still have stored writes.
    fn earlier_incarnations(&self) -> impl Iterator<Item = NodeTag> + '_ {
        let own = self.incarnations.own().filter(|incarnation| *incarnation != self.me);
        own.filter(|incarnation| self.store.stored_dots(*incarnation) > 0)
    }

    /// Clears the missed writes of `from` if its causal contexts cover them.
    pub(super) fn check_delivered(&mut self, from: &NodeId, theirs: &[ScopedContext]) {
        let Some(MissedWrites { upto, .. }) = self.peers.get(from).and_then(|peer| peer.missed)
        else {
            return;
        };
        let ours = self.store.context();
        let has_all = theirs.iter().all(|context| {
            let mut seen = context.seen.iter();
            let has_mine =
                upto == 0 || seen.any(|(incarnation, all)| *incarnation == self.me && all >= upto);
            has_mine
                && self
                    .earlier_incarnations()
                    .all(|incarnation| context.seen.covers_incarnation(ours, &incarnation))
        });
        if has_all {
            self.mark_delivered(from);
        }
    }

    /// Records that the neighbour `at` has all the writes that it missed.
    pub(super) fn mark_delivered(&mut self, at: &NodeId) {
        if let Some(peer) = self.peers.get_mut(at) {
            peer.missed = None;
        }
    }

    /// Returns the position of the last local write, for [`Sync::delivery`].
    pub(crate) fn last_written(&self) -> Seq {
        self.last_written
    }

    /// Checks the writes up to the position `upto`, and asks the neighbours that lack some to fetch them.
    pub(crate) fn delivery(&mut self, now: Instant, upto: Seq, out: &mut Vec<Output>) -> Delivery {
        self.neighbours_behind(now, false, out);
        let mut sharing = self.peers.values().filter(|peer| peer.shares_keys()).peekable();
        let has_sharing = sharing.peek().is_some();
        let is_delivered =
            sharing.any(|peer| peer.has_fetched && peer.missed.is_none() && peer.confirmed >= upto);
        // A removal has no dot, so a replica that has been in use may have one to deliver.
        let has_no_writes =
            self.missed().is_none() && (!self.has_caught_up || self.store.context().is_empty());
        match () {
            () if is_delivered || has_no_writes => Delivery::Done,
            () if has_sharing => Delivery::Behind,
            () if self.peers.values().any(|it| it.handshake == Handshake::Pending) => {
                Delivery::Greeting
            }
            () => Delivery::Alone,
        }
    }

    /// Returns the number of neighbours that may lack a local write, and periodically asks those
    /// that need anti-entropy to run it. A neighbour that has not answered the greeting may not run
    /// this set, so it counts only if `waits_for_handshake` is set.
    pub fn neighbours_behind(
        &mut self,
        now: Instant,
        waits_for_handshake: bool,
        out: &mut Vec<Output>,
    ) -> usize {
        // Forwarded writes do not count, because they may never stop.
        let last = self.last_written;
        let mut behind = 0;
        for (node, peer) in &mut self.peers {
            match peer.handshake {
                Handshake::Incompatible(_) => continue,
                Handshake::Pending => {
                    behind += usize::from(waits_for_handshake);
                    continue;
                }
                Handshake::Agreed(_) => {}
            }
            if peer.theirs.is_some() && peer.shared.is_none() {
                // The peer shares no keys, so it lacks nothing. No comparison will run to confirm
                // that.
                peer.missed = None;
            }
            if let Some(missed) = &mut peer.missed
                && missed.request_at <= now
            {
                missed.request_at = now + self.config.resend_after;
                out.push(Output::Send(node.clone(), Message::Behind));
            }
            behind += usize::from(peer.missed.is_some() || peer.confirmed < last);
        }
        behind
    }
}
