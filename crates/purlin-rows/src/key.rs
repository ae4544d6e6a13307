//! The key of a row in memory. A short one needs no allocation, and compares as two numbers.

use std::{borrow::Borrow, cmp::Ordering, ops::Deref, sync::Arc};

/// The most bytes that fit beside the length in the size of the other variant.
const SHORT_BYTES: usize = 22;

/// It has the order of its bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Key {
    /// The bytes are padded with zeros.
    Short {
        len: u8,
        bytes: [u8; SHORT_BYTES],
    },
    Long(Arc<[u8]>),
}

impl Key {
    pub(crate) fn new(key: &[u8]) -> Self {
        Self::short(key).unwrap_or_else(|| Self::Long(key.into()))
    }

    pub(crate) fn short(key: &[u8]) -> Option<Self> {
        let mut bytes = [0; SHORT_BYTES];
        bytes.get_mut(..key.len())?.copy_from_slice(key);
        Some(Self::Short { len: u8::try_from(key.len()).ok()?, bytes })
    }

    /// Returns numbers with the order of the key. The length orders keys that differ only in final zeros.
    fn rank(&self) -> Option<(u128, u64, u8)> {
        let Self::Short { len, bytes } = self else { return None };
        let (first, last) = (*bytes.first_chunk()?, *bytes.last_chunk()?);
        Some((u128::from_be_bytes(first), u64::from_be_bytes(last), *len))
    }
}

impl Deref for Key {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Short { len, bytes } => &bytes[..usize::from(*len)],
            Self::Long(bytes) => bytes,
        }
    }
}

impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl Ord for Key {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        match self.rank().zip(other.rank()) {
            Some((own, other)) => own.cmp(&other),
            None => (**self).cmp(&**other),
        }
    }
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_the_order_of_their_bytes() {
        let mut all = Vec::new();
        for len in 0..SHORT_BYTES + 3 {
            all.push(vec![0; len]);
            all.extend((0..len).map(|at| (0..len).map(|it| u8::from(it == at) << 7).collect()));
        }
        for (left, right) in all.iter().flat_map(|left| all.iter().map(move |it| (left, it))) {
            assert_eq!(Key::new(left).cmp(&Key::new(right)), left.cmp(right), "{left:?} {right:?}");
        }
    }
}
