//! Former names, kept so that programs written for earlier releases still compile.

use bytes::Bytes;
use purlin_core::{HlcTimestamp, Instant, NodeId};
use purlin_net::Method;

use crate::{
    coherence::Coherence,
    entry::Entry,
    flight::{Flights, StaleFlag},
    invalidation::{Catchup, Invalidation, Position},
    placement::Placement,
    store::Store,
    wire,
};

#[doc(hidden)]
#[deprecated(note = "renamed to `ChangeResult`")]
pub type Answer = crate::entry::ChangeResult;

#[doc(hidden)]
#[deprecated(note = "renamed to `Lifetime`")]
pub type Life = crate::entry::Lifetime;

#[doc(hidden)]
pub use crate::entry::Content as Held;

#[doc(hidden)]
#[deprecated(note = "renamed to `LoadResult`")]
pub type Landed = crate::flight::LoadResult;

#[doc(hidden)]
#[deprecated(note = "renamed to `StaleFlag`")]
pub type Spoiled = StaleFlag;

#[doc(hidden)]
#[deprecated(note = "renamed to `LoadHandle`")]
pub type Ticket = crate::flight::LoadHandle;

#[doc(hidden)]
#[deprecated(note = "renamed to `InvalidationPush`")]
pub type Told = wire::InvalidationPush;

#[doc(hidden)]
#[deprecated(note = "renamed to `PollRequest`")]
pub type Question = wire::PollRequest;

#[doc(hidden)]
pub use crate::wire::StoreCondition as How;

#[doc(hidden)]
#[deprecated(note = "renamed to `INVALIDATE`")]
pub const TOLD: Method<wire::InvalidationPush, ()> = wire::INVALIDATE;

#[doc(hidden)]
#[deprecated(note = "renamed to `POLL`")]
pub const MISSED: Method<wire::PollRequest, Catchup> = wire::POLL;

impl Coherence {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `positions`")]
    pub fn questions(&self) -> impl Iterator<Item = (&NodeId, Option<Position>)> {
        self.positions()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `record_push`")]
    pub fn told(&mut self, by: &NodeId, at: Position) {
        self.record_push(by, at);
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `record_response`")]
    pub fn answered(&mut self, by: &NodeId, at: Instant, catchup: Catchup) -> Vec<Invalidation> {
        self.record_response(by, at, catchup)
    }
}

impl StaleFlag {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `is_stale`")]
    #[must_use]
    pub fn is_spoiled(&self) -> bool {
        self.is_stale()
    }
}

impl Flights {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `mark_stale`")]
    pub fn spoil(&self, key: &[u8]) {
        self.mark_stale(key);
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `mark_all_stale`")]
    pub fn spoil_all(&self) {
        self.mark_all_stale();
    }
}

impl Placement {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `epoch`")]
    #[must_use]
    pub fn turn(&self) -> u64 {
        self.epoch()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `mark_rebalanced`")]
    pub fn settle(&mut self, epoch: u64) {
        self.mark_rebalanced(epoch);
    }
}

impl Store {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `fill_remote`")]
    pub fn fill_from_elsewhere(
        &self,
        key: Bytes,
        entry: Entry,
        seen: Option<HlcTimestamp>,
        began: HlcTimestamp,
    ) -> bool {
        self.fill_remote(key, entry, seen, began)
    }
}
