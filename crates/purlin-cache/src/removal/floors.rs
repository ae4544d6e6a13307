//! The lowest version that each recently removed key may have. Does no I/O.

use std::collections::HashMap;

use purlin_core::{Fnv1a, HlcTimestamp};
use serde::{Deserialize, Serialize};

use super::Removal;
use crate::entry::is_same_value;

/// The number of removals after which the older generation of floors is discarded, unless the logs
/// hold more.
const GENERATION_MIN: usize = 32_768;

/// The versions of a key that were removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Floor {
    /// All lower versions were removed.
    pub(crate) before: HlcTimestamp,
    /// A lower version that remains: that of the value which the remover itself wrote.
    pub(crate) except: Option<HlcTimestamp>,
}

impl Floor {
    fn removes(self, version: HlcTimestamp) -> bool {
        version < self.before && !self.except.is_some_and(|kept| is_same_value(kept, version))
    }

    /// Returns the floor that removes what either of the two removes.
    fn merge(self, other: Self) -> Self {
        let (high, low) = if self.before < other.before { (other, self) } else { (self, other) };
        Self { except: high.except.filter(|&kept| !low.removes(kept)), ..high }
    }
}

/// The floors of all caches of a node, in two generations.
///
/// Keys are hashed, so a collision causes a miss. The caller passes the removals that are still in
/// a log to [`Floors::restore`] after each new generation, so that none of those is forgotten.
#[derive(Debug, Default)]
pub(crate) struct Floors {
    current: HashMap<u64, Floor>,
    previous: HashMap<u64, Floor>,
    /// The numbers of new and of restored removals in the current generation.
    raised: usize,
    restored: usize,
    needs_restore: bool,
    /// The highest floor that is known now, and the highest one that may have been discarded.
    highest: Option<HlcTimestamp>,
    highest_previous: Option<HlcTimestamp>,
    highest_discarded: Option<HlcTimestamp>,
}

/// Keys are never empty, so the empty key stands for the whole cache.
fn slot(cache: &str, key: &[u8]) -> u64 {
    Fnv1a::new().update(cache.as_bytes()).update(b"\0").update(key).finish()
}

impl Floors {
    /// Adds a new removal.
    pub(crate) fn raise(&mut self, removal: &Removal) {
        if self.raised >= GENERATION_MIN.max(self.restored) {
            self.begin_generation();
        }
        self.raised += 1;
        self.insert(removal);
    }

    /// Discards the previous generation.
    fn begin_generation(&mut self) {
        self.previous = std::mem::take(&mut self.current);
        self.highest_discarded = std::mem::replace(&mut self.highest_previous, self.highest);
        (self.raised, self.restored, self.needs_restore) = (0, 0, true);
    }

    /// Returns `true` once after each new generation.
    pub(crate) fn take_needs_restore(&mut self) -> bool {
        std::mem::take(&mut self.needs_restore)
    }

    /// Adds a removal of an earlier generation to the current one.
    pub(crate) fn restore(&mut self, removal: &Removal) {
        self.restored += 1;
        self.insert(removal);
    }

    fn insert(&mut self, Removal { cache, key, floor }: &Removal) {
        self.highest = self.highest.max(Some(floor.before));
        let slot = slot(cache, key.as_deref().unwrap_or_default());
        self.current.entry(slot).and_modify(|known| *known = known.merge(*floor)).or_insert(*floor);
    }

    /// Returns the version of a removal that covers `version` of `key`, if there is one.
    pub(crate) fn removed_at(
        &self,
        cache: &str,
        key: &[u8],
        version: HlcTimestamp,
    ) -> Option<HlcTimestamp> {
        self.of(cache, key).filter(|floor| floor.removes(version)).map(|floor| floor.before).max()
    }

    /// Whether any version of `key` was removed.
    pub(crate) fn has_any(&self, cache: &str, key: &[u8]) -> bool {
        self.of(cache, key).next().is_some()
    }

    fn of(&self, cache: &str, key: &[u8]) -> impl Iterator<Item = Floor> {
        let slots = [slot(cache, key), slot(cache, b"")];
        let floors = slots.map(|slot| [self.current.get(&slot), self.previous.get(&slot)]);
        floors.into_iter().flatten().flatten().copied()
    }

    /// Whether a removal after `version` may have been discarded.
    pub(crate) fn has_forgotten_since(&self, version: HlcTimestamp) -> bool {
        self.highest_discarded > Some(version)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;

    fn version(time: u64) -> HlcTimestamp {
        HlcTimestamp::from_bytes((u128::from(time) << 64).to_be_bytes())
    }

    fn floor() -> impl Strategy<Value = Floor> {
        (1..8_u64, proptest::option::of(0..8_u64)).prop_map(|(before, except)| Floor {
            before: version(before),
            except: except.filter(|&except| except < before).map(version),
        })
    }

    proptest! {
        #[test]
        fn merged_floors_remove_exactly_what_one_of_them_removes(
            floors in proptest::collection::vec(floor(), 1..5),
        ) {
            let merged = floors.iter().copied().reduce(Floor::merge).unwrap();
            for version in (0..9).map(version) {
                let is_removed = floors.iter().any(|floor| floor.removes(version));
                prop_assert_eq!(merged.removes(version), is_removed);
            }
        }
    }

    #[test]
    fn floors_keep_two_generations_and_report_what_they_forgot() {
        let mut floors = Floors::default();
        let generation = GENERATION_MIN as u64;
        for time in 1..=3 * generation {
            let key = Bytes::from(time.to_string());
            floors.raise(&Removal::new("c", Some(&key), version(time)));
        }
        assert_eq!(floors.current.len() + floors.previous.len(), 2 * GENERATION_MIN);
        assert!(floors.has_forgotten_since(version(generation - 1)));
        assert!(!floors.has_forgotten_since(version(generation)));
        assert!(floors.has_any("c", (generation + 1).to_string().as_bytes()));
    }
}
