//! The former names of renamed items, kept so that existing programs compile.

#![allow(missing_docs, reason = "each deprecation note names the documented item")]

use std::sync::Arc;

use purlin_core::{HlcTimestamp, Instant};
use purlin_services::lease::Leases;

use crate::{
    FencingToken, HandoffState, KindError, Placement, Supervisor, WaitReporter,
    core::{Core, Output},
    split::{Connectivity, SplitResolver},
};

#[deprecated(note = "renamed to `StartContext`")]
pub type Birth<T> = crate::kind::StartContext<T>;
#[deprecated(note = "renamed to `HandoffState`")]
pub type Handed = HandoffState;
#[deprecated(note = "renamed to `Placement`")]
pub type Place = Placement;
#[doc(hidden)]
pub use crate::record::PlacementState as PlaceState;
#[deprecated(note = "renamed to `Dependencies`")]
pub type Footing = crate::Dependencies;
#[deprecated(note = "renamed to `WaitReporter`")]
pub type Needs = WaitReporter;
#[deprecated(note = "renamed to `ListedChild`")]
pub type Listed = crate::ListedChild;
#[doc(hidden)]
pub use crate::handle::StopOutcome as Stopped;
#[deprecated(note = "renamed to `RecordedEvent`")]
pub type Happened = crate::events::RecordedEvent;
#[doc(hidden)]
pub use crate::core::AfterHandoff as Then;
#[doc(hidden)]
pub use crate::core::EventKind as What;
#[doc(hidden)]
pub use crate::core::StopReason as StopWhy;
#[deprecated(note = "renamed to `StartRequest`")]
pub type StartHere = crate::core::StartRequest;
#[doc(hidden)]
pub use crate::core::StartResponse as StartAnswer;
#[deprecated(note = "renamed to `MemberInfo`")]
pub type Seen = crate::core::MemberInfo;

pub(crate) mod placement {
    #[deprecated(note = "renamed to `Constraints`")]
    pub type Wish = crate::placement::Constraints;
    #[doc(hidden)]
    pub use crate::placement::ConstraintError as WishError;
    #[doc(hidden)]
    pub use crate::placement::MoveReason as Why;
    #[deprecated(note = "renamed to `PlacedChild`")]
    pub type Placed<'a> = crate::placement::PlacedChild<'a>;
    #[deprecated(note = "renamed to `CONSTRAINTS_MAX`")]
    pub const PINS_MAX: usize = crate::placement::CONSTRAINTS_MAX;
    #[deprecated(note = "renamed to `CONSTRAINT_BYTES_MAX`")]
    pub const WISH_TEXT_BYTES_MAX: usize = crate::placement::CONSTRAINT_BYTES_MAX;
}

pub(crate) mod split {
    #[doc(hidden)]
    pub use crate::split::DecisionReason as Why;
    #[deprecated(note = "renamed to `Decision`")]
    pub type Opinion = crate::split::Decision;
    #[deprecated(note = "renamed to `Connectivity`")]
    pub type Sight = crate::split::Connectivity;
    #[doc(hidden)]
    pub use crate::split::LeaseStatus as LeaseSight;
    #[deprecated(note = "renamed to `MemberAttributes`")]
    pub type Fact = crate::split::MemberAttributes;
    #[deprecated(note = "renamed to `FailureScenario`")]
    pub type Cut = crate::split::FailureScenario;
    #[deprecated(note = "renamed to `SplitResolver`")]
    pub type Split = crate::split::SplitResolver;
}

#[deprecated(note = "renamed to `SingletonRun`")]
pub type Turn = crate::singleton::SingletonRun;

impl Supervisor {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `set_lease_service`")]
    pub fn ask_leases(&self, leases: Arc<dyn Leases>) {
        self.set_lease_service(leases);
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `wait_reporter`")]
    #[must_use]
    pub fn needs(&self) -> WaitReporter {
        self.wait_reporter()
    }
}

impl KindError {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `is_transient`")]
    #[must_use]
    pub fn is_passing(&self) -> bool {
        self.is_transient()
    }
}

impl SplitResolver {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `isolation_check_at`")]
    #[must_use]
    pub fn listen_at(&self, connectivity: &Connectivity) -> Instant {
        self.isolation_check_at(connectivity)
    }
}

impl Core {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `handle_timers`")]
    pub fn woke(&mut self, now: Instant, out: &mut Vec<Output>) {
        self.handle_timers(now, out);
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `handoff_finished`")]
    pub fn handed(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        fence: FencingToken,
        handoff: Result<Option<HandoffState>, (Arc<str>, bool)>,
        out: &mut Vec<Output>,
    ) {
        self.handoff_finished(now, id, fence, handoff, out);
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `spec_checked`")]
    pub fn knows(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        version: HlcTimestamp,
        is_known: Option<bool>,
        out: &mut Vec<Output>,
    ) {
        self.spec_checked(now, id, version, is_known, out);
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `placement_changed`")]
    pub fn place_changed(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        placement: Option<(HlcTimestamp, Placement)>,
        out: &mut Vec<Output>,
    ) {
        self.placement_changed(now, id, placement, out);
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `placement_written`")]
    pub fn place_written(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        version: HlcTimestamp,
        placement: Placement,
        out: &mut Vec<Output>,
    ) {
        self.placement_written(now, id, version, placement, out);
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `placement_replied`")]
    pub fn place_answered(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        placement: (HlcTimestamp, Placement),
        out: &mut Vec<Output>,
    ) {
        self.placement_replied(now, id, placement, out);
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `can_drain_progress`")]
    #[must_use]
    pub fn is_emptying(&self) -> bool {
        self.can_drain_progress()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `set_waiting_for`")]
    pub fn set_needs(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        needs: Option<Arc<str>>,
        out: &mut Vec<Output>,
    ) {
        self.set_waiting_for(now, id, needs, out);
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `next_token`")]
    #[must_use]
    pub fn next_fence(&self, id: &str) -> FencingToken {
        self.next_token(id)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `local_count`")]
    #[must_use]
    pub fn here(&self) -> usize {
        self.local_count()
    }
}
