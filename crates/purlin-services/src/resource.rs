//! The names of locks, semaphores and elections.

use minicbor::{Decode, Encode};

use crate::{error::Refused, limits, validate};

/// The kind of a resource. Each kind has its own namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub enum Kind {
    /// A lock, exclusive or shared.
    #[n(0)]
    Lock,
    /// A counting semaphore.
    #[n(1)]
    Semaphore,
    /// An election, which has one leader at a time.
    #[n(2)]
    Election,
}

/// A lock, a semaphore or an election, by name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Resource {
    /// The kind of resource.
    #[n(0)]
    pub kind: Kind,
    /// The name: 1 to 256 bytes without control characters.
    #[n(1)]
    pub name: String,
}

impl Resource {
    /// The resource of this kind and name.
    #[must_use]
    pub fn new(kind: Kind, name: &str) -> Self {
        Self { kind, name: name.to_owned() }
    }

    /// Checks the name.
    ///
    /// # Errors
    /// [`Refused`], naming field, value and bound.
    pub fn check(&self) -> Result<(), Refused> {
        validate::text("name", &self.name, limits::NAME_BYTES_MAX)
    }
}
