//! Keys ordered by hash. Digests and anti-entropy transfers use this order.

use std::{cmp::Ordering, fmt, sync::Arc};

use bytes::Bytes;
use purlin_ring::key_hash;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The most bytes a key may have.
pub const KEY_BYTES_MAX: usize = 1_024;

/// The key is empty or too long. Nothing was changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("key of {0} bytes is outside 1 to {KEY_BYTES_MAX}")]
pub struct KeyError(pub usize);

/// A key with its hash, ordered by hash first.
///
/// Hash order spreads any keys evenly over the digest tree, and makes every piece of a state a
/// contiguous range.
#[derive(Clone, PartialEq, Eq)]
pub struct Slot {
    hash: u64,
    key: Arc<[u8]>,
}

impl Ord for Slot {
    fn cmp(&self, other: &Self) -> Ordering {
        other.cmp_to(self.hash, &self.key).reverse()
    }
}

impl PartialOrd for Slot {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Slot {
    /// The slot of `key`.
    ///
    /// # Errors
    /// [`KeyError`] when it is empty or longer than [`KEY_BYTES_MAX`].
    pub fn new(key: impl Into<Bytes>) -> Result<Self, KeyError> {
        Self::of(&key.into())
    }

    /// The slot of `key`, which is copied.
    pub(crate) fn of(key: &[u8]) -> Result<Self, KeyError> {
        if key.is_empty() || key.len() > KEY_BYTES_MAX {
            return Err(KeyError(key.len()));
        }
        Ok(Self { hash: key_hash(key).0, key: Arc::from(key) })
    }

    /// Compares this slot with the slot that has the given hash and key.
    pub(crate) fn cmp_to(&self, hash: u64, key: &[u8]) -> Ordering {
        // Both usually point to the same allocation, so the bytes need not be loaded.
        let by_key =
            || if std::ptr::eq(&*self.key, key) { Ordering::Equal } else { (*self.key).cmp(key) };
        self.hash.cmp(&hash).then_with(by_key)
    }

    /// The first slot, present or not, whose hash is `hash`.
    #[must_use]
    pub(crate) fn first_of(hash: u64) -> Self {
        Self { hash, key: Arc::from([]) }
    }

    /// The key.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// Returns the key's allocation, which can be shared without copying.
    pub(crate) fn shared_key(&self) -> &Arc<[u8]> {
        &self.key
    }

    #[must_use]
    pub(crate) fn hash(&self) -> u64 {
        self.hash
    }
}

impl fmt::Debug for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", String::from_utf8_lossy(&self.key))
    }
}

impl Serialize for Slot {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        output.serialize_bytes(&self.key)
    }
}

impl<'de> Deserialize<'de> for Slot {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        Self::new(Bytes::deserialize(input)?).map_err(serde::de::Error::custom)
    }
}
