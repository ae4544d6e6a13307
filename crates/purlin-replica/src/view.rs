//! The readers' lock-free view of all live entries, by key or in key order.
//!
//! A single-key read should cost one hash lookup, but a scan needs order. So there is a hash index
//! and an ordered index. Overwriting a value updates only the hash index.

use std::{ops::Bound, sync::Arc};

use bytes::Bytes;
use crossbeam_skiplist::SkipSet;
use purlin_core::WallTime;

use crate::{cell::Cell, index::Index, slot::Slot, store::Store};

/// The entries of a replica, for readers. Written under the writer's lock and read without it.
#[derive(Default)]
pub(crate) struct View {
    entries: Index<Cell>,
    keys: SkipSet<Arc<[u8]>>,
}

impl std::fmt::Debug for View {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("View").field("keys", &self.keys.len()).finish_non_exhaustive()
    }
}

impl View {
    /// Builds a view of all entries of `store`.
    pub(crate) fn of(store: &Store) -> Self {
        let view = Self::default();
        store.iter().for_each(|(slot, cell)| view.publish(slot, Some(cell)));
        view
    }

    /// Publishes `now` as the value of `slot`. `None` removes the entry.
    pub(crate) fn publish(&self, slot: &Slot, now: Option<&Cell>) {
        match now {
            Some(cell) => {
                if self.entries.insert(Arc::clone(slot.shared_key()), cell.clone()) {
                    self.keys.insert(Arc::clone(slot.shared_key()));
                }
            }
            None => {
                if self.entries.remove(slot.key()) {
                    self.keys.remove(slot.key());
                }
            }
        }
    }

    /// Returns the last value published for `slot`, even if it has expired.
    pub(crate) fn published(&self, slot: &Slot) -> Option<Cell> {
        self.entries.read(slot.key(), Cell::clone)
    }

    /// Returns the value of `key` unless it has expired. Calls `now` only if the value has an
    /// expiry time.
    pub(crate) fn get(&self, key: &[u8], now: impl FnOnce() -> WallTime) -> Option<Cell> {
        let live = |cell: &Cell| {
            // An expired entry is removed slightly later, and must be hidden until then.
            let expires = cell.register().and_then(|written| written.expires);
            expires.is_none_or(|expires| now() < expires).then(|| cell.clone())
        };
        self.entries.read(key, live)?
    }

    /// Up to `limit` live entries whose keys begin with `prefix`, after the key `after`.
    pub(crate) fn scan(
        &self,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
        now: WallTime,
    ) -> Vec<(Bytes, Cell)> {
        let start = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            Some(_) | None => Bound::Included(prefix),
        };
        self.keys
            .range::<[u8], _>((start, Bound::Unbounded))
            .take_while(|entry| entry.value().starts_with(prefix))
            .filter_map(|entry| {
                let key = entry.value();
                Some((Bytes::copy_from_slice(key), self.get(key, || now)?))
            })
            .take(limit)
            .collect()
    }

    /// Returns the number of entries, including expired ones that are not yet removed.
    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use purlin_core::{Dot, Hlc, Incarnation, NodeId, NodeName, Rng, hlc::NodeTag};

    use super::*;
    use crate::cell::StampedValue;

    #[test]
    fn a_view_returns_the_last_published_values() {
        let node = NodeId::new(NodeName::parse("a").unwrap(), Incarnation(1));
        let at = Hlc::new(&node).now(WallTime::from_millis(1)).unwrap();
        let (view, mut model, mut rng) = (View::default(), BTreeMap::new(), Rng::from_seed(1));
        for counter in 1..50_000_u64 {
            let key = format!("k{}", rng.below(20_000));
            let slot = Slot::new(key.clone()).unwrap();
            if rng.chance(0.3) {
                view.publish(&slot, None);
                model.remove(&key);
            } else {
                let value = counter.to_string().into();
                let dot = Dot { node: NodeTag(1), counter };
                let cell = Cell::one(dot, StampedValue { at, expires: None, value });
                view.publish(&slot, Some(&cell));
                model.insert(key, cell);
            }
        }
        let now = WallTime::from_millis(1);
        assert_eq!(view.len(), model.len());
        for n in 0..20_000 {
            let key = format!("k{n}");
            assert_eq!(view.get(key.as_bytes(), || now), model.get(&key).cloned());
        }
        let published = view.scan(b"k1", Some(b"k12"), 100, now);
        let wanted =
            model.range("k12".to_owned()..).filter(|(key, _)| key.as_str() > "k12").take(100);
        let wanted: Vec<_> =
            wanted.map(|(key, cell)| (Bytes::from(key.clone()), cell.clone())).collect();
        assert_eq!(published, wanted);
    }
}
