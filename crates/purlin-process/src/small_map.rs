//! A map optimized for zero or one entry that also scales to a hundred thousand.

use std::collections::BTreeMap;

/// A map that does not allocate for its first entry. A B-tree node has capacity for eleven entries,
/// but nearly every process has at most one link and one monitor.
#[derive(Debug, Default)]
pub(crate) enum SmallMap<K, V> {
    #[default]
    None,
    One(K, V),
    /// Used from the second entry on, even if the map shrinks again.
    Many(BTreeMap<K, V>),
}

impl<K: Ord, V> SmallMap<K, V> {
    /// Inserts `value`, dropping any previous value of `key`.
    pub(crate) fn insert(&mut self, key: K, value: V) {
        *self = match std::mem::take(self) {
            Self::None => Self::One(key, value),
            Self::One(held, _) if held == key => Self::One(key, value),
            Self::One(held, first) => Self::Many(BTreeMap::from([(held, first), (key, value)])),
            Self::Many(mut all) => {
                all.insert(key, value);
                Self::Many(all)
            }
        };
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        match self {
            Self::None => None,
            Self::One(held, _) if held != key => None,
            Self::One(..) => match std::mem::take(self) {
                Self::One(_, value) => Some(value),
                Self::None | Self::Many(_) => None,
            },
            Self::Many(all) => all.remove(key),
        }
    }

    pub(crate) fn len(&self) -> usize {
        match self {
            Self::None => 0,
            Self::One(..) => 1,
            Self::Many(all) => all.len(),
        }
    }

    /// Returns the entries in key order.
    pub(crate) fn into_entries(self) -> impl Iterator<Item = (K, V)> {
        let (one, many) = match self {
            Self::None => (None, BTreeMap::new()),
            Self::One(key, value) => (Some((key, value)), BTreeMap::new()),
            Self::Many(all) => (None, all),
        };
        one.into_iter().chain(many)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_small_map_behaves_like_a_btree_map(steps in prop::collection::vec((any::<bool>(), 0_u8..4, any::<u8>()), 0..40)) {
            let (mut small_map, mut model) = (SmallMap::default(), BTreeMap::new());
            for (insert, key, value) in steps {
                if insert {
                    small_map.insert(key, value);
                    model.insert(key, value);
                } else {
                    prop_assert_eq!(small_map.remove(&key), model.remove(&key));
                }
                prop_assert_eq!(small_map.len(), model.len());
            }
            prop_assert!(small_map.into_entries().eq(model));
        }
    }
}
