//! Feature `flags`: feature flags.

use purlin_replica::{Flags, FlagsCapability};

use super::Node;

impl Node {
    /// Level 4: feature flags, evaluated locally. Guarantee: same as [`Node::crdt`], including
    /// durability.
    #[must_use]
    pub fn flags(&self) -> &Flags {
        self.built_in::<FlagsCapability>()
    }
}
