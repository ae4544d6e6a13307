//! One origin's stream on one node: its position in that origin's tree, and the repair of the tree.

use std::{collections::BTreeMap, time::Duration};

use purlin_core::{Instant, NodeId};

use super::{
    Counts, Outputs,
    budget::Budget,
    frame::{Frame, Offer},
    link::Link,
    log::Log,
};

/// How long a node without a parent collects offers, so that it can choose the shortest path.
const COLLECT_FOR: Duration = Duration::from_millis(20);

/// How long a parent may deliver nothing while a neighbour is ahead. Each repair doubles it, up to
/// the maximum, so that a slow network does not cause one repair after another.
const PATIENCE_MIN: Duration = Duration::from_millis(100);
const PATIENCE_MAX: Duration = Duration::from_millis(1_600);

/// How far a parent that still delivers may lag behind a neighbour.
const LAG_MAX: Duration = Duration::from_secs(2);

/// How long after a repair the patience stays raised, and shorter paths are ignored.
const SETTLE_FOR: Duration = Duration::from_secs(10);

/// How long a stream pauses after its origin exceeded its budget.
const THROTTLE_FOR: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Stream {
    pub(super) log: Log,
    pub(super) budget: Budget,
    pub(super) probe: Option<Probe>,
    /// Since when the origin is not a member.
    pub(super) former_since: Option<Instant>,
    parent: Option<NodeId>,
    /// The distance from the origin.
    hops: u8,
    /// The last number sent to each child.
    children: BTreeMap<NodeId, u64>,
    /// The position and distance of each neighbour that is ahead.
    ahead: BTreeMap<NodeId, (u64, u8)>,
    /// Present while `ahead` is not empty.
    wait: Option<Wait>,
    /// When the last repair was, and the patience since then.
    repaired: Option<(Instant, Duration)>,
    pruned_at: Option<Instant>,
}

#[derive(Debug)]
struct Wait {
    repair_at: Instant,
    /// A position that a neighbour had at `since`.
    target: u64,
    since: Instant,
    /// The parent has skipped an entry, so waiting longer cannot help.
    has_hole: bool,
}

/// The origin's latest probe. The links on which it first arrived form a tree, so no node is
/// counted twice.
#[derive(Debug)]
pub(super) struct Probe {
    pub(super) seq: u64,
    pub(super) from: NodeId,
    pub(super) sums: BTreeMap<NodeId, u64>,
}

impl Probe {
    pub(super) fn sum(&self) -> u64 {
        self.sums.values().copied().fold(0, u64::wrapping_add)
    }
}

impl Stream {
    pub(super) fn offer(&self, origin: &NodeId) -> Option<Offer> {
        let seq = self.log.head();
        let offer = || Offer { origin: origin.clone(), seq, hops: self.hops };
        (seq > 0 && self.former_since.is_none()).then(offer)
    }

    pub(super) fn repair_at(&self) -> Option<Instant> {
        self.wait.as_ref().map(|wait| wait.repair_at)
    }

    pub(super) fn start_probe(&mut self, seq: u64, from: &NodeId) {
        self.probe = Some(Probe { seq, from: from.clone(), sums: BTreeMap::new() });
    }

    /// Leaves the tree of a former member. Returns since when it is one.
    pub(super) fn suspend(&mut self, now: Instant) -> Instant {
        (self.parent, self.wait) = (None, None);
        self.children.clear();
        self.ahead.clear();
        *self.former_since.get_or_insert(now)
    }

    pub(super) fn unlink(&mut self, node: &NodeId) {
        self.parent.take_if(|parent| parent == node);
        self.children.remove(node);
        self.ahead.remove(node);
        self.wait.take_if(|_| self.ahead.is_empty());
    }

    pub(super) fn add_child(&mut self, node: &NodeId, after: u64) {
        self.children.insert(node.clone(), after);
    }

    pub(super) fn remove_child(&mut self, node: &NodeId) {
        self.children.remove(node);
    }

    /// Sends each child the entries that it lacks. Returns `false` if a link refused one.
    pub(super) fn forward(
        &mut self,
        now: Instant,
        origin: &NodeId,
        counts: &mut Counts,
        out: &mut impl Outputs,
    ) -> bool {
        let mut is_done = true;
        for (child, sent) in &mut self.children {
            for entry in self.log.after(now, *sent) {
                let last = entry.last;
                let frame = Frame::Entry { origin: origin.clone(), hops: self.hops, entry };
                if !out.send(child, &frame) {
                    is_done = false;
                    break;
                }
                *sent = last;
                counts.sent += 1;
            }
        }
        is_done
    }

    /// Records the position of a neighbour. Returns whether this node's distance became shorter.
    pub(super) fn on_offer(
        &mut self,
        now: Instant,
        from: &NodeId,
        offer: &Offer,
        links: &BTreeMap<NodeId, Link>,
        out: &mut impl Outputs,
    ) -> bool {
        let head = self.log.head();
        if offer.seq > head {
            self.ahead.insert(from.clone(), (offer.seq, offer.hops));
            let delay = if self.parent.is_some() { self.patience(now) } else { COLLECT_FOR };
            let wait =
                Wait { repair_at: now + delay, target: offer.seq, since: now, has_hole: false };
            self.wait.get_or_insert(wait);
        }
        offer.seq == head && self.shorten(now, &offer.origin, from, offer.hops, links, out)
    }

    /// Handles an entry that does not continue the stream.
    pub(super) fn on_unusable_entry(
        &mut self,
        now: Instant,
        origin: &NodeId,
        from: &NodeId,
        is_early: bool,
        out: &mut impl Outputs,
    ) {
        if self.parent.as_ref() != Some(from) {
            self.prune(now, origin, from, out);
        } else if let Some(wait) = &mut self.wait {
            wait.has_hole |= is_early;
        }
    }

    /// Leaves the tree for a while, because the origin has exceeded its budget.
    pub(super) fn throttle(&mut self, now: Instant, origin: &NodeId, out: &mut impl Outputs) {
        if let Some(parent) = self.parent.take() {
            out.send(&parent, &Frame::Prune { origin: origin.clone() });
        }
        if let Some(wait) = &mut self.wait {
            wait.repair_at = now + THROTTLE_FOR;
        }
    }

    /// Records the sender of the next entry, before that is stored.
    pub(super) fn on_next_entry(
        &mut self,
        now: Instant,
        origin: &NodeId,
        from: &NodeId,
        hops: u8,
        out: &mut impl Outputs,
    ) {
        if self.parent.as_ref() == Some(from) {
            self.hops = hops.saturating_add(1);
        } else {
            self.prune(now, origin, from, out);
        }
    }

    /// Postpones or ends the repair after an entry was stored.
    pub(super) fn on_progress(
        &mut self,
        now: Instant,
        origin: &NodeId,
        links: &BTreeMap<NodeId, Link>,
        out: &mut impl Outputs,
    ) {
        let head = self.log.head();
        let reached = self.ahead.extract_if(.., |_, (seq, _)| *seq <= head);
        let usable = reached.filter(|(node, _)| is_reliable(now, node, links));
        if let Some((node, (_, hops))) = usable.min_by_key(|(_, (_, hops))| *hops) {
            self.shorten(now, origin, &node, hops, links, out);
        }
        let patience = self.patience(now);
        let newest = self.ahead.values().map(|(seq, _)| *seq).max();
        self.wait = self.wait.take().zip(newest).map(|(wait, newest)| {
            let (target, since) =
                if wait.target <= head { (newest, now) } else { (wait.target, wait.since) };
            let repair_at = (now + patience).min(since + LAG_MAX);
            Wait { repair_at, target, since, has_hole: false }
        });
    }

    /// Grafts onto the best neighbour that is ahead, if that is due.
    pub(super) fn repair(
        &mut self,
        now: Instant,
        origin: &NodeId,
        links: &mut BTreeMap<NodeId, Link>,
        counts: &mut Counts,
        out: &mut impl Outputs,
    ) {
        let mut patience = self.patience(now);
        let Some(wait) = self.wait.as_mut().filter(|wait| wait.repair_at <= now) else { return };
        if let Some(parent) = &self.parent {
            if let Some(link) = links.get_mut(parent).filter(|_| self.ahead.contains_key(parent)) {
                // The entry is probably queued behind those of other origins. A second copy would
                // only add to the load.
                let is_busy = link.delivered_at.is_some_and(|at| now - at < patience);
                if is_busy && !wait.has_hole && now < wait.since + LAG_MAX {
                    wait.repair_at = (now + patience).min(wait.since + LAG_MAX);
                    return;
                }
                link.failed_at = Some(now);
            }
            patience = (patience * 2).min(PATIENCE_MAX);
            self.repaired = Some((now, patience));
            counts.repairs += 1;
        }
        (wait.repair_at, wait.since, wait.has_hole) = (now + patience, now, false);
        let best = self.ahead.iter().min_by_key(|(node, (_, hops))| {
            (links.get(*node).and_then(|link| link.recent_failure(now)), *hops)
        });
        if let Some((node, &(_, hops))) = best {
            self.graft(origin, &node.clone(), hops, out);
        }
    }

    /// Takes a shorter path through `node`, if it has one. Returns whether it did.
    fn shorten(
        &mut self,
        now: Instant,
        origin: &NodeId,
        node: &NodeId,
        hops: u8,
        links: &BTreeMap<NodeId, Link>,
        out: &mut impl Outputs,
    ) -> bool {
        let Some(parent) = self.parent.as_ref().filter(|_| hops.saturating_add(1) < self.hops)
        else {
            return false;
        };
        if parent == node {
            self.hops = hops + 1;
        } else if self.recent_repair(now).is_none() && is_reliable(now, node, links) {
            self.graft(origin, node, hops, out);
        } else {
            return false;
        }
        true
    }

    /// If the graft is lost, the next repair sends another.
    fn graft(&mut self, origin: &NodeId, node: &NodeId, hops: u8, out: &mut impl Outputs) {
        if let Some(old) = self.parent.replace(node.clone()).filter(|old| old != node) {
            out.send(&old, &Frame::Prune { origin: origin.clone() });
        }
        self.hops = hops.saturating_add(1);
        out.send(node, &Frame::Graft { origin: origin.clone(), after: self.log.head() });
    }

    /// Prunes a sender that is not the parent, but not once for each entry in transit.
    fn prune(&mut self, now: Instant, origin: &NodeId, node: &NodeId, out: &mut impl Outputs) {
        if self.pruned_at.is_none_or(|at| now - at >= PATIENCE_MIN) {
            self.pruned_at = Some(now);
            out.send(node, &Frame::Prune { origin: origin.clone() });
        }
    }

    fn patience(&self, now: Instant) -> Duration {
        self.recent_repair(now).unwrap_or(PATIENCE_MIN)
    }

    fn recent_repair(&self, now: Instant) -> Option<Duration> {
        self.repaired.filter(|(at, _)| now - *at < SETTLE_FOR).map(|(_, patience)| patience)
    }
}

fn is_reliable(now: Instant, node: &NodeId, links: &BTreeMap<NodeId, Link>) -> bool {
    links.get(node).is_some_and(|link| link.recent_failure(now).is_none())
}
