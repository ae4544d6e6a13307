//! Handles the frames of neighbours.

use purlin_core::{Instant, NodeId};

use super::{
    Outputs, Plumtree,
    frame::{Announcement, Body, Entry, Frame, Offer},
    link::FRAME_RATE,
};

/// The number of links above which no node is accepted that is a neighbour only in its own view.
const LINKS_MAX: usize = 64;

/// How many offers cost as much of a link's budget as one frame.
const OFFERS_PER_FRAME: usize = 16;

impl Plumtree {
    /// Applies a frame. The caller has checked that `from` may take part.
    pub(crate) fn on_frame(
        &mut self,
        now: Instant,
        from: &NodeId,
        frame: Frame,
        out: &mut impl Outputs,
    ) {
        if matches!(&frame, Frame::Announce(it) if it.is_neighbour) && self.links.len() < LINKS_MAX
        {
            self.link(now, from);
        }
        let Some(link) = self.links.get(from) else { return };
        if !link.budget.allows(now, FRAME_RATE) {
            return self.on_flood(now, from);
        }
        let cost = match frame {
            Frame::Announce(announcement) => {
                let cost = 1 + announcement.offers.len() / OFFERS_PER_FRAME;
                self.on_announcement(now, from, announcement, out);
                cost
            }
            Frame::Graft { origin, after } => {
                let stream = self.streams.get_mut(&origin);
                if let Some(stream) = stream.filter(|stream| stream.former_since.is_none()) {
                    stream.add_child(from, after);
                    self.forward(now, &origin, out);
                }
                1
            }
            Frame::Prune { origin } => {
                if let Some(stream) = self.streams.get_mut(&origin) {
                    stream.remove_child(from);
                }
                1
            }
            // A new entry counts against the budget of its origin instead.
            Frame::Entry { origin, hops, entry } => {
                usize::from(!self.on_entry(now, from, &origin, hops, entry, out))
            }
            Frame::Confirm { origin, seq, sum } => {
                self.on_confirm(now, from, origin, seq, sum);
                1
            }
        };
        if let Some(link) = self.links.get_mut(from) {
            link.budget.charge(now, FRAME_RATE, cost);
        }
    }

    fn on_announcement(
        &mut self,
        now: Instant,
        from: &NodeId,
        announcement: Announcement,
        out: &mut impl Outputs,
    ) {
        self.link(now, from).on_announcement(now, &announcement);
        if announcement.wants_complete {
            self.wake_to_announce(now);
        }
        for offer in announcement.offers {
            self.on_offer(now, from, offer, out);
        }
    }

    pub(super) fn on_offer(
        &mut self,
        now: Instant,
        from: &NodeId,
        offer: Offer,
        out: &mut impl Outputs,
    ) {
        if offer.origin == self.me {
            self.handed_over = self.handed_over.max(offer.seq);
            return;
        }
        if !self.members.contains(&offer.origin) {
            return self.link(now, from).keep_early_offer(offer);
        }
        let stream = self.streams.entry(offer.origin.clone()).or_default();
        if stream.on_offer(now, from, &offer, &self.links, out) {
            self.changed.insert(offer.origin.clone());
            self.wake_to_announce(now);
        }
        self.watch(&offer.origin);
    }

    /// Returns whether the entry was accepted.
    fn on_entry(
        &mut self,
        now: Instant,
        from: &NodeId,
        origin: &NodeId,
        hops: u8,
        mut entry: Entry,
        out: &mut impl Outputs,
    ) -> bool {
        self.link(now, from).delivered_at = Some(now);
        if *origin == self.me || !entry.is_valid() {
            return false;
        }
        let Some(stream) = self.streams.get_mut(origin).filter(|it| it.former_since.is_none())
        else {
            out.send(from, &Frame::Prune { origin: origin.clone() });
            return false;
        };
        let head = stream.log.head();
        if entry.last <= head {
            self.counts.duplicates += 1;
            stream.on_unusable_entry(now, origin, from, false, out);
            return false;
        }
        let is_early = entry.first > head + 1;
        if is_early || !stream.budget.allows(now, self.config.accept_rate) {
            let offer = Offer { origin: origin.clone(), seq: entry.last, hops };
            stream.on_offer(now, from, &offer, &self.links, out);
            if is_early {
                stream.on_unusable_entry(now, origin, from, true, out);
            } else {
                stream.throttle(now, origin, out);
                self.on_flood(now, origin);
            }
            self.watch(origin);
            return false;
        }
        entry.start_after(head);
        stream.budget.charge(now, self.config.accept_rate, entry.bytes());
        stream.on_next_entry(now, origin, from, hops, out);
        // The first entry that a node receives may summarise the time before it joined.
        if matches!(entry.body, Body::Lost(_)) && entry.age <= now - self.started_at {
            self.counts.lost = self.counts.lost.saturating_add(entry.last - head);
        }
        out.deliver(origin, &entry);
        self.append(now, origin, from, entry, out);
        if let Some(stream) = self.streams.get_mut(origin) {
            stream.on_progress(now, origin, &self.links, out);
        }
        self.watch(origin);
        true
    }

    fn on_confirm(&mut self, now: Instant, from: &NodeId, origin: NodeId, seq: u64, sum: u64) {
        let probe = self.streams.get_mut(&origin).and_then(|stream| stream.probe.as_mut());
        if let Some(probe) = probe.filter(|probe| probe.seq == seq) {
            probe.sums.insert(from.clone(), sum);
            self.confirming.insert(origin);
            self.wake_to_announce(now);
        }
    }

    fn on_flood(&mut self, now: Instant, node: &NodeId) {
        self.counts.throttled += 1;
        self.flooding.insert(node.clone(), now);
    }
}
