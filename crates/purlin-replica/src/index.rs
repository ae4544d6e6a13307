//! A hash index that can be read without a lock while a writer replaces values.
//!
//! Almost every read is for a single key, which should cost one hash lookup instead of a search of
//! an ordered list. Callers that need key order maintain it separately. Memory latency dominates a
//! lookup, so short keys are stored inline with their values and compared without another fetch.
//!
//! # Source
//! The table is papaya's: open addressing, incremental resizing, and memory reclamation by what
//! seize calls hazard eras. The hash is foldhash, which processes sixteen bytes at a time.

use std::{
    fmt,
    hash::{Hash, Hasher},
    sync::Arc,
};

use foldhash::fast::FixedState;
use papaya::{Equivalent, HashMap};

/// The maximum length of an inline key, chosen so that inlining does not make `Key` larger.
const SHORT_BYTES_MAX: usize = 22;

/// A hash map for any number of concurrent readers and writers. Writers of the same key must order
/// their writes themselves.
///
/// Replaced and removed values are dropped later, in batches of a few dozen, once no reader can
/// still hold them.
pub struct Index<V> {
    /// Uses a fixed hash seed so that simulations are deterministic, including when replaced values
    /// are dropped.
    values: HashMap<Key, V, FixedState>,
}

impl<V> Default for Index<V> {
    fn default() -> Self {
        Self { values: HashMap::default() }
    }
}

impl<V> fmt::Debug for Index<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Index").finish_non_exhaustive()
    }
}

impl<V> Index<V> {
    /// Calls `read` on the value under `key`. Keep `read` short: while it runs, no replaced value
    /// of any index is dropped.
    pub fn read<T>(&self, key: &[u8], read: impl FnOnce(&V) -> T) -> Option<T> {
        self.values.pin().get(&KeyRef(key)).map(read)
    }

    /// Inserts `value` under `key`. Returns `true` if the key is new.
    pub fn insert(&self, key: Arc<[u8]>, value: V) -> bool {
        self.values.pin().insert(Key::of(key), value).is_none()
    }

    /// Removes `key`. Returns `true` if it was present.
    pub fn remove(&self, key: &[u8]) -> bool {
        self.values.pin().remove(&KeyRef(key)).is_some()
    }
}

/// A stored key. Recomputing its hash when the table grows is cheaper than storing the hash.
enum Key {
    Short { length: u8, bytes: [u8; SHORT_BYTES_MAX] },
    Long(Arc<[u8]>),
}

impl Key {
    fn of(key: Arc<[u8]>) -> Self {
        match u8::try_from(key.len()) {
            Ok(length) if key.len() <= SHORT_BYTES_MAX => {
                let mut bytes = [0; SHORT_BYTES_MAX];
                bytes[..key.len()].copy_from_slice(&key);
                Self::Short { length, bytes }
            }
            Ok(_) | Err(_) => Self::Long(key),
        }
    }

    fn bytes(&self) -> &[u8] {
        match self {
            Self::Short { length, bytes } => &bytes[..usize::from(*length)],
            Self::Long(key) => key,
        }
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            // Both usually point to the same allocation, so the bytes need not be loaded.
            (Self::Long(key), Self::Long(other)) if Arc::ptr_eq(key, other) => true,
            _ => self.bytes() == other.bytes(),
        }
    }
}

impl Eq for Key {}

impl Hash for Key {
    fn hash<H: Hasher>(&self, state: &mut H) {
        KeyRef(self.bytes()).hash(state);
    }
}

/// A borrowed key for lookups.
struct KeyRef<'a>(&'a [u8]);

impl Hash for KeyRef<'_> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        // Omit the length prefix, which matters only when several values are hashed together.
        state.write(self.0);
    }
}

impl Equivalent<Key> for KeyRef<'_> {
    fn equivalent(&self, key: &Key) -> bool {
        *self.0 == *key.bytes()
    }
}

#[cfg(test)]
mod tests {
    use std::{
        collections::BTreeMap,
        sync::atomic::{AtomicBool, Ordering},
    };

    use purlin_core::Rng;

    use super::*;

    #[test]
    fn an_index_behaves_like_a_map() {
        let (index, mut model, mut rng) = (Index::default(), BTreeMap::new(), Rng::from_seed(1));
        for n in 0..50_000 {
            let key = format!("k{}", rng.below(5_000));
            if rng.chance(0.3) {
                assert_eq!(index.remove(key.as_bytes()), model.remove(&key).is_some());
            } else {
                assert_eq!(index.insert(key.as_bytes().into(), n), model.insert(key, n).is_none());
            }
        }
        for n in 0..5_000 {
            let key = format!("k{n}");
            assert_eq!(index.read(key.as_bytes(), |value| *value), model.get(&key).copied());
        }
    }

    #[test]
    fn keys_of_different_lengths_are_distinct() {
        let index = Index::default();
        let key = |length: usize| -> Arc<[u8]> { vec![0; length].into() };
        assert!((0..100).all(|length| index.insert(key(length), length)));
        for length in 0..100 {
            assert_eq!(index.read(&key(length), |value| *value), Some(length));
            assert!(!index.insert(key(length), length));
        }
        assert!((0..100).all(|length| index.remove(&key(length))));
        assert_eq!(size_of::<Key>(), 24);
    }

    #[test]
    fn a_concurrent_reader_never_misses_a_key_that_is_being_replaced() {
        let (index, done) = (Index::default(), AtomicBool::new(false));
        let key = |n: u64| -> Arc<[u8]> { n.to_be_bytes().into() };
        assert!((0..100).all(|n| index.insert(key(n), 0_u64)));
        std::thread::scope(|scope| {
            scope.spawn(|| {
                // The table grows during this loop, which moves the entries that are being read.
                for n in 0..100_000 {
                    index.insert(key(n), n);
                    index.insert(key(n % 100), n);
                }
                done.store(true, Ordering::Release);
            });
            let mut last = [0; 100];
            while !done.load(Ordering::Acquire) {
                for (n, last) in (0..).zip(&mut last) {
                    let found =
                        index.read(&key(n), |value| *value).expect("the key is never removed");
                    assert!(found >= *last, "{n}: {found} after {last}");
                    *last = found;
                }
            }
        });
    }
}
