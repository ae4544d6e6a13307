//! The number of one period in which a tenant has one home.

use minicbor::{Decode, Encode};

/// It grows by one with each change of the home. Its encoding is that of its number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(transparent)]
pub(crate) struct Epoch(#[n(0)] pub(crate) u64);

impl Epoch {
    /// The epoch of an empty copy. It precedes the first epoch of every tenant.
    pub(crate) const NONE: Self = Self(0);

    pub(crate) fn next(self) -> Self {
        Self(self.0 + 1)
    }
}
