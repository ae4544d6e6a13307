//! The gossip queue: which membership updates to send, and how often.
//!
//! The queue stores member names, not the updates themselves. Each packet is built from the current
//! state, so an update that becomes stale while queued is never sent.

use std::collections::{BTreeMap, BTreeSet};

use purlin_core::NodeName;

/// The capacity of the queue. At the limit, the most often sent entry is dropped. Full sync
/// delivers dropped updates.
pub(crate) const QUEUED_MAX: usize = 2_048;

/// The kind of an update. Updates with equal send counts are sent in the order of these variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum UpdateKind {
    /// A state change. Sent first, because it is small and a suspicion timer may depend on it.
    Status,
    /// A member is new or changed its metadata.
    Full,
}

#[derive(Debug, Clone, Copy)]
struct QueueEntry {
    sent: u32,
    /// Whether the update triggers dedicated gossip packets, in addition to being piggybacked.
    is_urgent: bool,
}

/// Identifies a queued update by member and kind.
pub(crate) type Key = (NodeName, UpdateKind);

/// The queue of updates to gossip. Each is sent a bounded number of times.
#[derive(Debug, Default)]
pub(crate) struct GossipQueue {
    waiting: BTreeMap<Key, QueueEntry>,
    /// The entries of `waiting`, least often sent first.
    order: BTreeSet<(u32, UpdateKind, NodeName)>,
    urgent: usize,
}

impl GossipQueue {
    /// Queues the current state of `name` for gossip and resets its send count.
    pub(crate) fn enqueue(&mut self, name: NodeName, kind: UpdateKind, is_urgent: bool) {
        if kind == UpdateKind::Full {
            // A `Full` update includes the member's status.
            self.remove(&(name.clone(), UpdateKind::Status));
            self.insert((name, kind), is_urgent);
        } else {
            let full = (name, UpdateKind::Full);
            match self.remove(&full) {
                Some(entry) => self.insert(full, entry.is_urgent || is_urgent),
                None => self.insert((full.0, kind), is_urgent),
            }
        }
        if self.waiting.len() > QUEUED_MAX
            && let Some((_, kind, name)) = self.order.last().cloned()
        {
            self.remove(&(name, kind));
        }
    }

    pub(crate) fn forget(&mut self, name: &NodeName) {
        self.remove(&(name.clone(), UpdateKind::Status));
        self.remove(&(name.clone(), UpdateKind::Full));
    }

    /// Up to `count` queued updates, least often sent first.
    pub(crate) fn first(&self, count: usize) -> Vec<Key> {
        self.order.iter().take(count).map(|(_, kind, name)| (name.clone(), *kind)).collect()
    }

    /// Counts one transmission of an update, and removes the update after `limit` transmissions.
    pub(crate) fn sent(&mut self, key: &Key, limit: u32) {
        let Some(entry) = self.remove(key) else { return };
        let sent = entry.sent + 1;
        if sent < limit {
            self.put(key.clone(), QueueEntry { sent, ..entry });
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(crate) fn has_urgent(&self) -> bool {
        self.urgent > 0
    }

    fn insert(&mut self, key: Key, is_urgent: bool) {
        self.remove(&key);
        self.put(key, QueueEntry { sent: 0, is_urgent });
    }

    fn put(&mut self, key: Key, entry: QueueEntry) {
        self.urgent += usize::from(entry.is_urgent);
        self.order.insert((entry.sent, key.1, key.0.clone()));
        self.waiting.insert(key, entry);
    }

    fn remove(&mut self, key: &Key) -> Option<QueueEntry> {
        let entry = self.waiting.remove(key)?;
        self.urgent -= usize::from(entry.is_urgent);
        self.order.remove(&(entry.sent, key.1, key.0.clone()));
        Some(entry)
    }

    #[cfg(test)]
    fn len(&self) -> usize {
        assert_eq!(self.waiting.len(), self.order.len());
        self.waiting.len()
    }
}

/// How many times each node sends one update. If every receiver sends it `c·log n` times, it
/// reaches almost all members (SWIM §4.3). Full sync covers the rest.
pub(crate) fn transmissions(members: usize) -> u32 {
    3 + usize::BITS - members.leading_zeros()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(n: usize) -> NodeName {
        NodeName::parse(&format!("n{n}")).unwrap()
    }

    #[test]
    fn an_update_is_gossiped_a_bounded_number_of_times() {
        let mut gossip_queue = GossipQueue::default();
        gossip_queue.enqueue(name(1), UpdateKind::Status, true);
        let key = (name(1), UpdateKind::Status);
        for _ in 0..transmissions(3) {
            assert_eq!(gossip_queue.first(9), std::slice::from_ref(&key));
            gossip_queue.sent(&key, transmissions(3));
        }
        assert!(gossip_queue.is_empty() && !gossip_queue.has_urgent());
    }

    #[test]
    fn updates_are_ordered_by_send_count_then_kind() {
        let mut gossip_queue = GossipQueue::default();
        gossip_queue.enqueue(name(1), UpdateKind::Full, false);
        gossip_queue.enqueue(name(2), UpdateKind::Status, true);
        gossip_queue.enqueue(name(3), UpdateKind::Status, true);
        gossip_queue.sent(&(name(2), UpdateKind::Status), 9);
        let order: Vec<_> = gossip_queue.first(9).into_iter().map(|(name, _)| name).collect();
        assert_eq!(order, [name(3), name(1), name(2)]);
    }

    #[test]
    fn a_full_update_replaces_a_queued_status_update() {
        let mut gossip_queue = GossipQueue::default();
        gossip_queue.enqueue(name(1), UpdateKind::Status, true);
        gossip_queue.enqueue(name(1), UpdateKind::Full, false);
        gossip_queue.enqueue(name(1), UpdateKind::Status, true);
        assert_eq!(gossip_queue.first(9), [(name(1), UpdateKind::Full)]);
        assert!(gossip_queue.has_urgent());
    }

    #[test]
    fn the_queue_is_bounded() {
        let mut gossip_queue = GossipQueue::default();
        for n in 0..QUEUED_MAX + 5 {
            gossip_queue.enqueue(name(n), UpdateKind::Status, false);
        }
        assert_eq!(gossip_queue.len(), QUEUED_MAX);
    }
}
