//! The identifier of a message type on the wire.

use std::fmt;

use purlin_core::Fnv1a;
use serde::{Deserialize, Serialize};

/// The kind of a message on the wire: a hash of [`Message::NAME`](crate::Message::NAME).
///
/// The name, not the order of declaration, is what two releases must agree on.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MessageKind(pub u64);

impl MessageKind {
    /// The kind of messages called `name` (64-bit FNV-1a).
    #[must_use]
    pub const fn of(name: &str) -> Self {
        Self(Fnv1a::hash(name.as_bytes()))
    }
}

impl fmt::Display for MessageKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for MessageKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}
