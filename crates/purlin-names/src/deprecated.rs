//! The former names of renamed items, kept so that existing programs compile.

#![allow(missing_docs, reason = "each deprecation note names the documented item")]

use std::time::Duration;

use purlin_core::Instant;

use crate::{
    diffs::DiffBuilder,
    feed::{CountFeed, Feed},
};

#[doc(hidden)]
pub use crate::directory::ChangeReason as Why;
#[doc(hidden)]
pub use crate::directory::MemberStatus as Standing;
#[doc(hidden)]
pub use crate::row::EndReason as End;
#[doc(hidden)]
pub use crate::row::RowValue as Word;
#[deprecated(note = "renamed to `Dependencies`")]
pub type Ground = crate::dist::Dependencies;
#[deprecated(note = "renamed to `NameConflict`")]
pub type Lost = crate::dist::NameConflict;
#[doc(hidden)]
pub use crate::feed::FeedItem as Fed;
#[deprecated(note = "renamed to `CountBatch`")]
pub type Counted = crate::feed::CountBatch;
#[deprecated(note = "renamed to `CountFeed`")]
pub type Counts = CountFeed;
#[deprecated(note = "renamed to `DiffSubscription`")]
pub type Handling = crate::presence::DiffSubscription;
#[deprecated(note = "renamed to `PresenceGuard`")]
pub type Tracked = crate::presence::PresenceGuard;
#[deprecated(note = "renamed to `DRAIN_LEAVE_DELAY`")]
pub const CALM_FOR: Duration = crate::presence::DRAIN_LEAVE_DELAY;
#[deprecated(note = "renamed to `KindMismatch`")]
pub type AnotherKind = crate::registry::KindMismatch;
#[deprecated(note = "renamed to `LocalProcess`")]
pub type ProcessOf<'a> = crate::registry::LocalProcess<'a>;
#[deprecated(note = "renamed to `LeasedName`")]
pub type Leased = crate::leased::LeasedName;
#[deprecated(note = "renamed to `PublishReport`")]
pub type Published = crate::groups::PublishReport;
#[deprecated(note = "renamed to `FetchResult`")]
pub type Fetched<V> = crate::fetch::FetchResult<V>;
#[deprecated(note = "renamed to `DiffBuilder`")]
pub type Diffs = DiffBuilder;

impl Feed {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `cursor`")]
    #[must_use]
    pub fn place(&self) -> Option<u64> {
        self.cursor()
    }
}

impl CountFeed {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `cursor`")]
    #[must_use]
    pub fn place(&self) -> Option<u64> {
        self.cursor()
    }
}

impl DiffBuilder {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `resume_revision`")]
    #[must_use]
    pub fn told_until(&self, read: u64) -> u64 {
        self.resume_revision(read)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `handle_timers`")]
    pub fn woke(&mut self, now: Instant) {
        self.handle_timers(now);
    }
}
