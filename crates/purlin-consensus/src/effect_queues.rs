//! Schedules effects: in order for each destination, and independently between destinations.
//!
//! The log confirms effects by the last key of the completed prefix. If the leader simply ran them
//! in that order, one unresponsive node would block all other destinations.

use std::collections::{BTreeMap, VecDeque, btree_map::Entry};

use tokio::time::Instant;

use crate::{
    erased::IssuedEffect,
    machine::{Destination, Effect, EffectKey},
};

/// An effect that the leader has read from the outbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PendingEffect {
    pub(crate) issued: IssuedEffect,
    /// The start of the delivery timeout: when the effect was read, or the destination's last
    /// acknowledgement if that is later.
    pub(crate) since: Instant,
}

impl PendingEffect {
    /// Returns the effect's queue. Follow-up commands share the queue `None`.
    fn queue(&self) -> Option<Destination> {
        match &self.issued.effect {
            Effect::Send { to, .. } => Some(to.clone()),
            Effect::Append => None,
        }
    }
}

/// The effects that the leader has read from the outbox and not yet confirmed.
#[derive(Debug, Default)]
pub(crate) struct EffectQueues {
    /// The queued effects of each destination that has an effect in flight.
    waiting: BTreeMap<Option<Destination>, VecDeque<PendingEffect>>,
    /// Whether each effect has completed, starting at the first incomplete one.
    completed: BTreeMap<EffectKey, bool>,
    last: Option<EffectKey>,
    through: Option<EffectKey>,
}

impl EffectQueues {
    /// Returns the key of the last effect added.
    pub(crate) fn last(&self) -> Option<EffectKey> {
        self.last
    }

    /// Returns the key up to which all effects have completed.
    pub(crate) fn through(&self) -> Option<EffectKey> {
        self.through
    }

    /// Adds the next effect in key order. Returns it if it can run immediately.
    pub(crate) fn take(&mut self, pending: PendingEffect) -> Option<PendingEffect> {
        let key = pending.issued.key;
        self.last = Some(key);
        self.completed.insert(key, false);
        match self.waiting.entry(pending.queue()) {
            Entry::Vacant(queue) => {
                queue.insert(VecDeque::new());
                Some(pending)
            }
            Entry::Occupied(mut queue) => {
                queue.get_mut().push_back(pending);
                None
            }
        }
    }

    /// Marks an effect as completed and returns the next one for the same destination.
    pub(crate) fn complete(&mut self, pending: &PendingEffect) -> Option<PendingEffect> {
        self.completed.insert(pending.issued.key, true);
        while let Some(first) = self.completed.first_entry()
            && *first.get()
        {
            self.through = Some(first.remove_entry().0);
        }
        let Entry::Occupied(mut queue) = self.waiting.entry(pending.queue()) else { return None };
        let Some(next) = queue.get_mut().pop_front() else {
            queue.remove();
            return None;
        };
        Some(PendingEffect { since: next.since.max(pending.since), ..next })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;

    use super::*;

    fn key(index: u64) -> EffectKey {
        EffectKey { index, n: 0 }
    }

    fn message(index: u64, to: &str, since: Instant) -> PendingEffect {
        let to = Destination::Node(to.parse().unwrap());
        let effect = Effect::Send { to, body: Bytes::new() };
        PendingEffect { issued: IssuedEffect { key: key(index), effect }, since }
    }

    #[test]
    fn an_unresponsive_destination_delays_only_its_own_messages() {
        let now = Instant::now();
        let mut queues = EffectQueues::default();
        let [lost, late, other, next] =
            [(1, "n1"), (2, "n1"), (3, "n2"), (4, "n2")].map(|(n, to)| message(n, to, now));
        let append = PendingEffect {
            issued: IssuedEffect { key: key(5), effect: Effect::Append },
            since: now,
        };
        assert_eq!(queues.take(lost.clone()), Some(lost.clone()));
        assert_eq!(queues.take(late.clone()), None);
        assert_eq!(queues.take(other.clone()), Some(other.clone()));
        assert_eq!(queues.take(next.clone()), None);
        assert_eq!(queues.take(append.clone()), Some(append.clone()));
        assert_eq!(queues.complete(&other), Some(next.clone()));
        assert_eq!(queues.complete(&next), None);
        assert_eq!(queues.complete(&append), None);
        assert_eq!((queues.last(), queues.through()), (Some(key(5)), None));
        assert_eq!(queues.complete(&lost), Some(late.clone()));
        assert_eq!(queues.through(), Some(key(1)));
        assert_eq!(queues.complete(&late), None);
        assert_eq!(queues.through(), Some(key(5)));
        assert!(queues.waiting.is_empty() && queues.completed.is_empty());
    }

    #[test]
    fn an_acknowledgement_restarts_the_delivery_timeout() {
        let now = Instant::now();
        let mut queues = EffectQueues::default();
        let [one, two] = [1, 2].map(|n| message(n, "n1", now));
        let mut one = queues.take(one).unwrap();
        queues.take(two);
        one.since = now + Duration::from_secs(9);
        assert_eq!(queues.complete(&one).unwrap().since, one.since);
    }
}
