//! Refusals, and the classification of a dependency's errors.

use std::{convert::Infallible, error::Error, io, sync::Arc, time::Duration};

use purlin_core::{Advice, Outcome, error::OutcomeMark};
use serde::{Deserialize, Serialize};

/// A guard refused a call. The call was not done, and may be retried after a pause.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[error("guard {guard:?} refused the call: {reason}")]
#[non_exhaustive]
pub struct Refusal {
    /// The guard's name.
    pub guard: Arc<str>,
    /// The part of the guard that refused.
    pub reason: Reason,
}

/// Why a guard refused a call.
// Members exchange this type as postcard, so new variants go last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Reason {
    /// Too many recent attempts failed.
    #[error("the circuit breaker is open; retry in {retry_after:.1?}")]
    BreakerOpen {
        /// The longest time until the next probe is admitted.
        retry_after: Duration,
    },
    /// The fixed concurrency limit is reached.
    #[error("the bulkhead is full (limit {limit}); retry after a pause")]
    BulkheadFull {
        /// The configured limit.
        limit: u32,
    },
    /// The adaptive concurrency limit is reached.
    #[error("too many concurrent calls (adaptive limit {limit}); retry after a pause")]
    Shed {
        /// The current limit for the call's priority.
        limit: u32,
    },
    /// The rate limit is reached.
    #[error("the rate limit is reached; retry after a pause")]
    RateLimited {
        /// The time until the next attempt is admitted at the current rate.
        retry_after: Duration,
    },
}

/// What the end of an attempt shows about the dependency.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Completion {
    /// The dependency answered in time. This includes its rejection of an invalid request.
    Success,
    /// The dependency failed. Counts toward opening the breaker.
    Failure,
    /// The deadline passed. Counts toward opening the breaker and lowering the adaptive limit.
    Late,
    /// The dependency shed the call. Counts only toward lowering the adaptive limit, because an
    /// open breaker would also stop the calls that the dependency can serve.
    Overloaded,
    /// The attempt ended without evidence about the dependency.
    Cancelled,
}

/// An error that a guard can classify. The defaults describe a failure with an unknown outcome.
///
/// Wrap the errors of other crates in [`Classified`].
pub trait AttemptError {
    /// Returns whether the attempt may have had an effect.
    fn outcome(&self) -> Outcome {
        Outcome::Unknown
    }

    /// Returns whether another attempt could succeed.
    fn is_transient(&self) -> bool {
        true
    }

    /// Returns what the error shows about the dependency.
    fn completion(&self) -> Completion {
        Completion::Failure
    }
}

impl AttemptError for Infallible {}

impl AttemptError for Box<dyn Error + Send + Sync> {}

// Even a refused connection is unknown: an earlier step of the attempt may have had an effect.
impl AttemptError for io::Error {}

/// Any error with its classification, for example `.map_err(Classified::NotDone)`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Classified<E> {
    /// The dependency failed, and the attempt had no effect.
    #[error("{0}{mark}", mark = Outcome::NotDone.mark())]
    NotDone(E),
    /// The dependency failed, and the attempt may have had an effect.
    #[error("{0}{mark}", mark = Outcome::Unknown.mark())]
    Unknown(E),
    /// The dependency rejected an invalid request. It is never retried and opens no breaker.
    #[error("{0}{mark}", mark = Outcome::NotDone.mark())]
    Invalid(E),
}

impl<E> AttemptError for Classified<E> {
    fn outcome(&self) -> Outcome {
        if matches!(self, Self::Unknown(_)) { Outcome::Unknown } else { Outcome::NotDone }
    }

    fn is_transient(&self) -> bool {
        !matches!(self, Self::Invalid(_))
    }

    fn completion(&self) -> Completion {
        if self.is_transient() { Completion::Failure } else { Completion::Success }
    }
}

/// Why a guarded call has no result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum GuardError<E> {
    /// The guard refused the call. Nothing ran.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// An attempt was dropped at its timeout. It may have had an effect.
    #[error("no result within {0:?}{mark}", mark = Outcome::Unknown.mark())]
    Timeout(Duration),
    /// An attempt returned this error.
    // `Display` has no bound `E: AttemptError`, so only a mark of `E` can rule out an effect.
    #[error("{0}{mark}", mark = OutcomeMark::unknown_unless_marked())]
    Failed(E),
}

impl<E: AttemptError> GuardError<E> {
    /// Returns whether any attempt of the call may have had an effect.
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Refused(_) => Outcome::NotDone,
            Self::Timeout(_) => Outcome::Unknown,
            Self::Failed(error) => error.outcome(),
        }
    }

    /// Returns whether and how the caller may retry.
    pub fn advice(&self) -> Advice {
        match self.outcome() {
            _ if !self.is_transient() => Advice::GiveUp,
            Outcome::NotDone => Advice::Retry,
            Outcome::Unknown => Advice::SameRequestIdOnly,
        }
    }
}

impl<E: AttemptError> AttemptError for GuardError<E> {
    fn outcome(&self) -> Outcome {
        Self::outcome(self)
    }

    fn is_transient(&self) -> bool {
        !matches!(self, Self::Failed(error) if !error.is_transient())
    }

    fn completion(&self) -> Completion {
        match self {
            Self::Refused(_) => Completion::Overloaded,
            Self::Timeout(_) => Completion::Late,
            Self::Failed(error) => error.completion(),
        }
    }
}
