//! The former names of renamed items.

use std::time::Duration;

use purlin_core::{Instant, NodeName};

use crate::{
    Cluster, Member, Selector,
    discovery::SeedFile,
    swim::{MemberSnapshot, Swim},
};

#[doc(hidden)]
pub use crate::swim::DownReason as Why;

/// The former name of [`crate::swim::MemberSnapshot`].
#[deprecated(note = "renamed to `MemberSnapshot`")]
pub type Sighting = MemberSnapshot;

/// The former name of [`crate::discovery::conformance::Violation`].
#[deprecated(note = "renamed to `Violation`")]
pub type Breach = crate::discovery::conformance::Violation;

impl Cluster {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `last_received_at`")]
    #[must_use]
    pub fn heard_at(&self) -> Instant {
        self.last_received_at()
    }
}

impl Swim {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `snapshots`")]
    #[must_use]
    pub fn sightings(&self) -> Vec<MemberSnapshot> {
        self.snapshots()
    }
}

impl Selector {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `except`")]
    #[must_use]
    pub fn but(self, me: NodeName) -> Self {
        self.except(me)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `matches`")]
    #[must_use]
    pub fn fits(&self, member: &Member) -> bool {
        self.matches(member)
    }
}

impl SeedFile {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `POLL_INTERVAL`")]
    pub const LOOK_EVERY: Duration = Self::POLL_INTERVAL;
}
