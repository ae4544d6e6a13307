//! The gossip queue: which membership updates to send, and how often.
//!
//! The queue stores member names, not the updates themselves. Each packet is built from the current
//! state, so an update that becomes stale while queued is never sent.

use std::collections::{BTreeMap, BTreeSet};

use purlin_core::NodeName;

/// The capacity of the queue. At the limit, the most often sent entry is dropped. Full sync
/// delivers dropped updates.
pub(crate) const RUMOURS_MAX: usize = 2_048;

/// The kind of an update. Updates with equal send counts are sent in the order of these variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// A state change. Sent first, because it is small and a suspicion timer may depend on it.
    Standing,
    /// A member is new or changed its metadata.
    Whole,
}

#[derive(Debug, Clone, Copy)]
struct Spread {
    sent: u32,
    /// Whether the update triggers dedicated gossip packets, in addition to being piggybacked.
    is_urgent: bool,
}

/// Identifies a queued update by member and kind.
pub(crate) type Key = (NodeName, Kind);

/// The queue of updates to gossip. Each is sent a bounded number of times.
#[derive(Debug, Default)]
pub(crate) struct Rumours {
    waiting: BTreeMap<Key, Spread>,
    /// The entries of `waiting`, least often sent first.
    order: BTreeSet<(u32, Kind, NodeName)>,
    urgent: usize,
}

impl Rumours {
    /// Queues the current state of `name` for gossip and resets its send count.
    pub(crate) fn spread(&mut self, name: NodeName, kind: Kind, is_urgent: bool) {
        if kind == Kind::Whole {
            // A `Whole` update includes the member's standing.
            self.remove(&(name.clone(), Kind::Standing));
            self.insert((name, kind), is_urgent);
        } else {
            let whole = (name, Kind::Whole);
            match self.remove(&whole) {
                Some(spread) => self.insert(whole, spread.is_urgent || is_urgent),
                None => self.insert((whole.0, kind), is_urgent),
            }
        }
        if self.waiting.len() > RUMOURS_MAX
            && let Some((_, kind, name)) = self.order.last().cloned()
        {
            self.remove(&(name, kind));
        }
    }

    pub(crate) fn forget(&mut self, name: &NodeName) {
        self.remove(&(name.clone(), Kind::Standing));
        self.remove(&(name.clone(), Kind::Whole));
    }

    /// Up to `count` queued updates, least often sent first.
    pub(crate) fn first(&self, count: usize) -> Vec<Key> {
        self.order.iter().take(count).map(|(_, kind, name)| (name.clone(), *kind)).collect()
    }

    /// Counts one transmission of an update, and removes the update after `limit` transmissions.
    pub(crate) fn sent(&mut self, key: &Key, limit: u32) {
        let Some(spread) = self.remove(key) else { return };
        let sent = spread.sent + 1;
        if sent < limit {
            self.put(key.clone(), Spread { sent, ..spread });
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
        self.put(key, Spread { sent: 0, is_urgent });
    }

    fn put(&mut self, key: Key, spread: Spread) {
        self.urgent += usize::from(spread.is_urgent);
        self.order.insert((spread.sent, key.1, key.0.clone()));
        self.waiting.insert(key, spread);
    }

    fn remove(&mut self, key: &Key) -> Option<Spread> {
        let spread = self.waiting.remove(key)?;
        self.urgent -= usize::from(spread.is_urgent);
        self.order.remove(&(spread.sent, key.1, key.0.clone()));
        Some(spread)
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
    fn news_is_passed_on_a_bounded_number_of_times() {
        let mut rumours = Rumours::default();
        rumours.spread(name(1), Kind::Standing, true);
        let key = (name(1), Kind::Standing);
        for _ in 0..transmissions(3) {
            assert_eq!(rumours.first(9), std::slice::from_ref(&key));
            rumours.sent(&key, transmissions(3));
        }
        assert!(rumours.is_empty() && !rumours.has_urgent());
    }

    #[test]
    fn the_least_often_sent_goes_first_and_states_before_metadata() {
        let mut rumours = Rumours::default();
        rumours.spread(name(1), Kind::Whole, false);
        rumours.spread(name(2), Kind::Standing, true);
        rumours.spread(name(3), Kind::Standing, true);
        rumours.sent(&(name(2), Kind::Standing), 9);
        let order: Vec<_> = rumours.first(9).into_iter().map(|(name, _)| name).collect();
        assert_eq!(order, [name(3), name(1), name(2)]);
    }

    #[test]
    fn everything_about_a_member_includes_its_state() {
        let mut rumours = Rumours::default();
        rumours.spread(name(1), Kind::Standing, true);
        rumours.spread(name(1), Kind::Whole, false);
        rumours.spread(name(1), Kind::Standing, true);
        assert_eq!(rumours.first(9), [(name(1), Kind::Whole)]);
        assert!(rumours.has_urgent());
    }

    #[test]
    fn the_queue_is_bounded() {
        let mut rumours = Rumours::default();
        for n in 0..RUMOURS_MAX + 5 {
            rumours.spread(name(n), Kind::Standing, false);
        }
        assert_eq!(rumours.len(), RUMOURS_MAX);
    }
}
