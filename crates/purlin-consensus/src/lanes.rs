//! Schedules effects: in order for each destination, and independently between destinations.
//!
//! The log confirms effects by the last key of the completed prefix. If the leader simply ran them
//! in that order, one unresponsive node would block all other destinations.

use std::collections::{BTreeMap, VecDeque, btree_map::Entry};

use tokio::time::Instant;

use crate::{
    erased::Issued,
    machine::{Destination, Effect, EffectKey},
};

/// An effect that the leader has read from the outbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Taken {
    pub(crate) issued: Issued,
    /// The start of the delivery timeout: when the effect was read, or the destination's last
    /// acknowledgement if that is later.
    pub(crate) since: Instant,
}

impl Taken {
    /// Returns the effect's queue. Follow-up commands share the queue `None`.
    fn lane(&self) -> Option<Destination> {
        match &self.issued.effect {
            Effect::Send { to, .. } => Some(to.clone()),
            Effect::Append => None,
        }
    }
}

/// The effects that the leader has read from the outbox and not yet confirmed.
#[derive(Debug, Default)]
pub(crate) struct Lanes {
    /// The queued effects of each destination that has an effect in flight.
    waiting: BTreeMap<Option<Destination>, VecDeque<Taken>>,
    /// Whether each effect has completed, starting at the first incomplete one.
    ran: BTreeMap<EffectKey, bool>,
    last: Option<EffectKey>,
    through: Option<EffectKey>,
}

impl Lanes {
    /// Returns the key of the last effect added.
    pub(crate) fn last(&self) -> Option<EffectKey> {
        self.last
    }

    /// Returns the key up to which all effects have completed.
    pub(crate) fn through(&self) -> Option<EffectKey> {
        self.through
    }

    /// Adds the next effect in key order. Returns it if it can run immediately.
    pub(crate) fn take(&mut self, taken: Taken) -> Option<Taken> {
        let key = taken.issued.key;
        self.last = Some(key);
        self.ran.insert(key, false);
        match self.waiting.entry(taken.lane()) {
            Entry::Vacant(lane) => {
                lane.insert(VecDeque::new());
                Some(taken)
            }
            Entry::Occupied(mut lane) => {
                lane.get_mut().push_back(taken);
                None
            }
        }
    }

    /// Marks an effect as completed and returns the next one for the same destination.
    pub(crate) fn ran(&mut self, taken: &Taken) -> Option<Taken> {
        self.ran.insert(taken.issued.key, true);
        while let Some(first) = self.ran.first_entry()
            && *first.get()
        {
            self.through = Some(first.remove_entry().0);
        }
        let Entry::Occupied(mut lane) = self.waiting.entry(taken.lane()) else { return None };
        let Some(next) = lane.get_mut().pop_front() else {
            lane.remove();
            return None;
        };
        Some(Taken { since: next.since.max(taken.since), ..next })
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

    fn message(index: u64, to: &str, since: Instant) -> Taken {
        let to = Destination::Node(to.parse().unwrap());
        let effect = Effect::Send { to, body: Bytes::new() };
        Taken { issued: Issued { key: key(index), effect }, since }
    }

    #[test]
    fn a_node_that_does_not_answer_holds_up_only_what_is_for_it() {
        let now = Instant::now();
        let mut lanes = Lanes::default();
        let [lost, late, other, next] =
            [(1, "n1"), (2, "n1"), (3, "n2"), (4, "n2")].map(|(n, to)| message(n, to, now));
        let append = Taken { issued: Issued { key: key(5), effect: Effect::Append }, since: now };
        assert_eq!(lanes.take(lost.clone()), Some(lost.clone()));
        assert_eq!(lanes.take(late.clone()), None);
        assert_eq!(lanes.take(other.clone()), Some(other.clone()));
        assert_eq!(lanes.take(next.clone()), None);
        assert_eq!(lanes.take(append.clone()), Some(append.clone()));
        assert_eq!(lanes.ran(&other), Some(next.clone()));
        assert_eq!(lanes.ran(&next), None);
        assert_eq!(lanes.ran(&append), None);
        assert_eq!((lanes.last(), lanes.through()), (Some(key(5)), None));
        assert_eq!(lanes.ran(&lost), Some(late.clone()));
        assert_eq!(lanes.through(), Some(key(1)));
        assert_eq!(lanes.ran(&late), None);
        assert_eq!(lanes.through(), Some(key(5)));
        assert!(lanes.waiting.is_empty() && lanes.ran.is_empty());
    }

    #[test]
    fn a_destination_that_confirms_one_message_has_its_time_again_for_the_next() {
        let now = Instant::now();
        let mut lanes = Lanes::default();
        let [one, two] = [1, 2].map(|n| message(n, "n1", now));
        let mut one = lanes.take(one).unwrap();
        lanes.take(two);
        one.since = now + Duration::from_secs(9);
        assert_eq!(lanes.ran(&one).unwrap().since, one.since);
    }
}
