//! Forwards what a replica has received to its other neighbours.
//!
//! Only the part that was new to this replica is forwarded. A delta therefore crosses each link at
//! most once in each direction, and batches do not grow on their way around a cycle.
//!
//! A receiver treats a dot in a delta's context as removed unless the delta also has its value. So
//! a forwarded context has only the dots of its own values and dots that are known to be removed.
//!
//! A forwarded delta may remove a value without carrying the newer value that replaced it, because
//! the sender has forwarded that one earlier. A new neighbour has missed those earlier deltas, and
//! the key would vanish there for a moment. So it joins no delta before it has compared states.

use purlin_core::{Instant, NodeId, WallTime, hlc::NodeTag};
use purlin_crdt::{CausalContext, Dots};

use super::{Output, Sync, stream::BatchHeader, weight};
use crate::{
    cell::Cell,
    context::ScopedContext,
    journal::Record,
    slot::Slot,
    store::{Entries, Joined, Update},
    wire::Message,
};

/// The most removed dots from one comparison that are forwarded as a delta. Encoding a delta visits
/// each dot, so neighbours get more than these by a comparison of their own.
const ABSORBED_DOTS_MAX: usize = 65_536;

/// The comparison that must end before a neighbour's deltas are joined.
#[derive(Debug)]
pub(super) struct FetchFirst {
    /// The count of comparisons that began too early.
    compared: u64,
    /// The neighbour's batch in flight.
    batch: Option<(BatchHeader, Update)>,
    is_over: bool,
}

impl FetchFirst {
    pub(super) fn after(compared: u64) -> Self {
        Self { compared, batch: None, is_over: false }
    }

    pub(super) fn comparison_ended(&mut self, number: u64) {
        self.is_over |= number > self.compared;
    }
}

impl Sync {
    /// Returns `update` if it can be joined now. Otherwise keeps it for [`Sync::join_held_back`].
    pub(super) fn hold_back(
        &mut self,
        from: &NodeId,
        header: BatchHeader,
        update: Update,
    ) -> Option<Update> {
        let must_wait = self.forwards() && header.by == self.number;
        let peer = self.peers.get_mut(from).filter(|peer| peer.compare || peer.pull.is_some());
        let Some(first) = peer.and_then(|peer| peer.fetch_first.as_mut()).filter(|_| must_wait)
        else {
            return Some(update);
        };
        first.batch = Some((header, update));
        None
    }

    /// Joins the batch of `from` that has waited for a comparison, once that has ended.
    pub(super) fn join_held_back(
        &mut self,
        now: Instant,
        wall: WallTime,
        from: &NodeId,
        out: &mut Vec<Output>,
    ) {
        let Some(peer) = self.peers.get_mut(from) else { return };
        let ended = peer.fetch_first.take_if(|first| first.is_over);
        if let Some((header, update)) = ended.and_then(|first| first.batch) {
            self.handle_updates(now, wall, from, header, update, out);
        }
    }

    /// Fetches the values that `from` has and will not stream.
    pub(super) fn handle_behind(&mut self, now: Instant, from: &NodeId, out: &mut Vec<Output>) {
        let Some(peer) = self.peers.get_mut(from) else { return };
        let batch = peer.fetch_first.take().and_then(|first| first.batch);
        peer.fetch_first = Some(FetchFirst { batch, ..FetchFirst::after(self.counters.compared) });
        self.compare(now, from, out);
    }

    pub(super) fn forwards(&self) -> bool {
        self.config.forward || self.is_linked
    }

    /// Whether the results of comparisons are forwarded as deltas. A replica that has just started
    /// fetches the whole state, which its other neighbours usually have.
    pub(super) fn forwards_fetched(&self) -> bool {
        self.forwards() && self.has_caught_up
    }

    /// Joins a streamed update. Returns `None` if this replica had already observed all of it.
    /// `is_whole` is false if the sender omitted keys but not their dots.
    pub(super) fn join_streamed(&mut self, update: &Update, is_whole: bool) -> Option<Joined> {
        let mut joined = Joined::new(self.forwards());
        if !self.forwards() || !self.store.history().is_uniform() {
            self.store.join_into(update, &mut joined);
            return Some(joined);
        }
        let unseen = self.store.history().unseen_dots(update.context());
        self.store.join_into(update, &mut joined);
        if is_whole {
            joined.add_dots(&unseen);
        }
        (!joined.changed.is_empty() || !unseen.is_empty()).then_some(joined)
    }

    /// Joins entries from another cluster, and sends the new part to all neighbours as a local write
    /// would. Changes nothing if an entry is invalid.
    pub(crate) fn join_foreign(
        &mut self,
        (now, wall): (Instant, WallTime),
        from: &NodeId,
        entries: Vec<(Slot, Cell)>,
        (seen, removed): (&CausalContext<NodeTag>, &Dots<NodeTag>),
        out: &mut Vec<Output>,
    ) -> Result<(), String> {
        if let (_, Some(reason)) = self.find_invalid(wall, &entries.iter().cloned().collect()) {
            return Err(reason);
        }
        let (changed, delta) = self.store.join_foreign(&entries, seen, removed);
        if let Some(delta) = delta {
            self.persist(out, || Record::Update(delta.clone()));
            self.enqueue_received(from, delta);
            self.after_change(from, changed, out);
            self.flush(now, out);
        }
        Ok(())
    }

    /// Queues the new part of a join for all neighbours except `from`.
    pub(super) fn forward(&mut self, from: &NodeId, joined: &mut Joined) {
        if let Some(update) = joined.take_delta() {
            self.enqueue_received(from, update);
        }
    }

    fn enqueue_received(&mut self, from: &NodeId, update: Update) {
        // Counting each dot as a byte keeps a batch below the decoder's limit on dots.
        let bytes = weight(update.store()).saturating_add(count(update.context()));
        self.log.push(update, bytes, Some(from.clone()));
    }

    /// Merges the causal contexts of `from` after a comparison, and forwards the dots that this
    /// adds. Otherwise they would stay as gaps in the contexts of other replicas.
    pub(super) fn absorb(
        &mut self,
        from: &NodeId,
        seen: &[ScopedContext],
        author: Option<NodeTag>,
        out: &mut Vec<Output>,
    ) {
        // Only a replica of all keys knows that a dot without a value was removed.
        let is_full = self.keeps.is_all() && self.store.history().is_uniform();
        let before = (self.forwards_fetched() && is_full).then(|| self.store.history().clone());
        self.store.absorb(seen, author);
        let Some(before) = before else { return };
        let removed = before.unseen(self.store.context());
        match count(&removed) {
            0 => {}
            1..=ABSORBED_DOTS_MAX => {
                self.enqueue_received(from, Update::new(Entries::default(), removed));
            }
            _ => self.request_comparisons(out),
        }
    }

    /// Sends what a completed comparison with `from` has added, and starts the next comparison if
    /// one was requested meanwhile.
    pub(super) fn after_comparison(&mut self, now: Instant, from: &NodeId, out: &mut Vec<Output>) {
        let is_first = !std::mem::replace(&mut self.has_caught_up, true);
        if !self.forwards() {
            return;
        }
        if is_first && !self.store.context().is_empty() {
            self.request_comparisons(out);
        }
        if self.peers.get(from).is_some_and(|peer| peer.compare) {
            self.compare(now, from, out);
        }
        self.flush(now, out);
    }

    fn request_comparisons(&self, out: &mut Vec<Output>) {
        out.extend(self.peers.keys().map(|node| Output::Send(node.clone(), Message::Behind)));
    }
}

fn count(dots: &Dots<NodeTag>) -> usize {
    let lengths = dots.spans().map(|(_, first, last)| (last - first).saturating_add(1));
    usize::try_from(lengths.fold(0, u64::saturating_add)).unwrap_or(usize::MAX)
}
