//! Persistent subscriptions: a stored position for each lane, claims, and dead letters.
//!
//! A consumer claims one batch of a lane at a time. The claim is a change of the lane's record, and
//! has a fencing token and an end. Consumers therefore compete without knowing of each other, and an
//! idle subscription writes nothing. Clocks only decide when a claim may be taken over.
//!
//! - `lane`: the pure state of a lane; `state`: the records of one subscription
//! - `consumer`: claims and their ends; `run`: a handler as a task
//! - `operate`: status, dead letters and what an operator may change

mod consumer;
mod lane;
mod operate;
mod run;
pub(crate) mod state;

use std::time::Duration;

use purlin_core::Fnv1a;
use serde::{Deserialize, Serialize};

pub use self::{
    consumer::{Batch, Consumer},
    operate::{DeadLetter, LaneStatus, SubscriptionStatus},
    run::Running,
};
pub(crate) use self::{
    run::describe_panic,
    state::{DEAD_LETTERS, State},
};
use crate::{
    Event, EventError, Query,
    limits::{EVENTS_MAX, LANES_MAX, check_text},
};

/// The definition of a persistent subscription. Pass it to [`Scope::subscribe`](crate::Scope::subscribe).
///
/// # Guarantees
/// Each matching event is delivered until it is acknowledged, parked or skipped, so a handler must be
/// safe to repeat. A lane has at most one claimed batch, and delivers its events in order. With one
/// lane there is thus one active consumer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[must_use]
pub struct Subscription {
    pub(crate) name: String,
    pub(crate) query: Query,
    pub(crate) lanes: u32,
    pub(crate) lane_tag: Option<String>,
    batch: usize,
    tries: u32,
    on_failure: OnFailure,
    ack_within_ms: u64,
    /// `None` starts at the head.
    after: Option<u64>,
}

/// What happens to an event that has failed on every try.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum OnFailure {
    /// It is tried again without a limit. Its lane waits, which keeps the order.
    Retry,
    /// It becomes a dead letter, which an operator can replay. Its lane continues.
    Park,
    /// It is logged and counted. Its lane continues.
    Skip,
}

impl Subscription {
    /// Defines a subscription to all past and future events that `query` selects.
    pub fn new(name: impl Into<String>, query: Query) -> Self {
        Self {
            name: name.into(),
            query,
            lanes: 1,
            lane_tag: None,
            batch: 100,
            tries: 10,
            on_failure: OnFailure::Park,
            ack_within_ms: 30_000,
            after: Some(0),
        }
    }

    /// Sets the number of lanes, from 1 to 64. The events of one stream share a lane.
    ///
    /// After a change, all lanes continue from the position of the slowest one.
    pub fn lanes(self, lanes: u32) -> Self {
        Self { lanes, ..self }
    }

    /// Chooses the lane by an event's first tag that begins with `prefix`, if it has one.
    pub fn lane_tag(self, prefix: impl Into<String>) -> Self {
        Self { lane_tag: Some(prefix.into()), ..self }
    }

    /// Sets the most events in one batch. The default is 100. A batch that fails is halved, until the
    /// failing event is alone.
    pub fn batch(self, batch: usize) -> Self {
        Self { batch, ..self }
    }

    /// Sets how often an event is tried alone before [`OnFailure`] applies. The default is 10. The delay
    /// between tries doubles from 100 ms to 30 s.
    pub fn tries(self, tries: u32) -> Self {
        Self { tries, ..self }
    }

    /// Sets what happens after the last try. The default is [`OnFailure::Park`].
    pub fn on_failure(self, on_failure: OnFailure) -> Self {
        Self { on_failure, ..self }
    }

    /// Sets how long a claim lasts. A batch that is not acknowledged by then has failed. The default is
    /// 30 s. Keep it well above the difference between the nodes' wall clocks.
    pub fn ack_within(self, within: Duration) -> Self {
        Self { ack_within_ms: u64::try_from(within.as_millis()).unwrap_or(u64::MAX), ..self }
    }

    /// Starts a new subscription after this position. An existing one keeps its position.
    pub fn after(self, position: u64) -> Self {
        Self { after: Some(position), ..self }
    }

    /// Starts a new subscription after the events that are stored when it is created.
    pub fn only_new(self) -> Self {
        Self { after: None, ..self }
    }

    fn lane_of(&self, event: &Event) -> usize {
        if self.lanes == 1 {
            return 0;
        }
        let tag =
            self.lane_tag.as_ref().and_then(|it| event.tags().find(|tag| tag.starts_with(it)));
        let hash = Fnv1a::hash(tag.or_else(|| event.stream()).unwrap_or_default().as_bytes());
        // The low bits of FNV depend only on the low bits of the input.
        usize::try_from((hash ^ hash >> 32) % u64::from(self.lanes)).expect("there are few lanes")
    }

    /// Whether this is one generation of a projection. No other name may contain `@`.
    fn is_projection(&self) -> bool {
        self.name.contains('@')
    }

    /// Checks the definition and the name of its scope, without the store.
    ///
    /// # Errors
    /// [`EventError::Invalid`] names the problem.
    #[doc(hidden)]
    pub fn check_in(&self, scope: &str) -> Result<(), EventError> {
        crate::limits::check_name("scope", scope)?;
        crate::limits::check_name("subscription", &self.name)?;
        self.check()
    }

    pub(crate) fn check(&self) -> Result<(), EventError> {
        self.query.check()?;
        self.lane_tag.iter().try_for_each(|prefix| check_text("the lane tag", prefix))?;
        for (what, value, min, max) in [
            ("lanes", self.lanes.into(), 1, LANES_MAX.into()),
            ("batch", self.batch as u64, 1, EVENTS_MAX as u64),
            ("tries", self.tries.into(), 1, 1_000_000),
            ("ack_within in milliseconds", self.ack_within_ms, 100, 86_400_000),
        ] {
            if !(min..=max).contains(&value) {
                return Err(EventError::Invalid(format!(
                    "{what} must be {min} to {max}, not {value}"
                )));
            }
        }
        Ok(())
    }
}
