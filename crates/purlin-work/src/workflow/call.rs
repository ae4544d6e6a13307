//! The future of one operation of a flow, and its error.

use std::{
    fmt,
    marker::PhantomData,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use purlin_core::{Advice, Outcome, text::parse_duration};
use purlin_work_engine::Json;
use serde::de::DeserializeOwned;

use super::{
    Flow,
    execution::{CallId, Operation, Request},
};
use crate::{Kind, backoff::millis};

/// A step, timer, signal, child or stored value. It starts when it is first polled.
///
/// # Cancel safety
/// Dropping a call prevents further tries. A running try finishes, and its result is stored.
#[derive(Debug)]
#[must_use = "a call does nothing until it is awaited"]
pub struct Call<T, K = ()> {
    raw: RawCall,
    types: PhantomData<fn() -> (T, K)>,
}

/// Marks a [`Call`] that waits for a signal.
#[derive(Debug)]
pub enum SignalCall {}

/// Marks a [`Call`] that waits for a child.
#[derive(Debug)]
pub enum ChildCall {}

#[derive(Debug)]
struct RawCall {
    flow: Flow,
    state: State,
}

#[derive(Debug)]
enum State {
    New(Box<Request>),
    Invalid(FlowError),
    Open(CallId),
}

impl<T, K> Call<T, K> {
    pub(super) fn new(flow: &Flow, name: &str, operation: Result<Operation, FlowError>) -> Self {
        let state = match operation {
            Ok(operation) => State::New(Box::new(Request {
                name: name.into(),
                key: None,
                is_in_loop: false,
                operation,
            })),
            Err(error) => State::Invalid(FlowError::new(format!("`{name}`: {error}"))),
        };
        Self { raw: RawCall { flow: flow.clone(), state }, types: PhantomData }
    }

    /// Stores the result under `key` instead of under the call's occurrence. Use it in loops, and
    /// where a deploy may add an earlier call with the same name. A repeated key parks the
    /// workflow.
    pub fn key(mut self, key: impl fmt::Display) -> Self {
        if let State::New(request) = &mut self.raw.state {
            request.key = Some(key.to_string());
        }
        self
    }

    /// Declares that a loop makes this call, so it never receives the result of another input.
    /// `#[workflow]` adds this to the steps in the loops and closures of `run`.
    pub fn in_loop(mut self) -> Self {
        if let State::New(request) = &mut self.raw.state {
            request.is_in_loop = true;
        }
        self
    }
}

impl<T> Call<T, SignalCall> {
    /// Fails with [`FlowErrorKind::TimedOut`] unless the signal is sent within `limit`, such as
    /// `"2d"`. The limit counts from the first time that the workflow reached this call.
    pub fn within(mut self, limit: impl IntoDuration) -> Self {
        match (limit.into_duration(), self.raw.operation()) {
            (Ok(limit), Some(Operation::Signal { within_ms, .. })) => {
                *within_ms = Some(millis(limit))
            }
            (Err(error), Some(_)) => self.raw.state = State::Invalid(error),
            _ => {}
        }
        self
    }
}

impl<T> Call<T, ChildCall> {
    /// Names the undo of this workflow that reverses the child if the child has completed.
    pub fn undo(mut self, name: &str) -> Self {
        if let Some(Operation::Child { undo, .. }) = self.raw.operation() {
            *undo = Some(name.to_owned());
        }
        self
    }

    /// Enqueues the child as `kind`, instead of with the options that a node has registered.
    pub fn options(mut self, kind: &Kind) -> Self {
        if let Some(Operation::Child { options, .. }) = self.raw.operation() {
            *options = Some(kind.clone());
        }
        self
    }
}

impl<T: DeserializeOwned, K> Future for Call<T, K> {
    type Output = Result<T, FlowError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let (id, json) = ready!(self.raw.poll(context))?;
        match crate::kind::json::read(&json) {
            Ok(value) => Poll::Ready(Ok(value)),
            // `run` must not see this as a failed step, because it would undo a sound workflow.
            Err(error) => {
                self.raw.flow.0.lock().decline_result(id, &error);
                Poll::Pending
            }
        }
    }
}

impl RawCall {
    fn operation(&mut self) -> Option<&mut Operation> {
        let State::New(request) = &mut self.state else { return None };
        Some(&mut request.operation)
    }

    fn poll(&mut self, context: &Context<'_>) -> Poll<Result<(CallId, Json), FlowError>> {
        let mut execution = self.flow.0.lock();
        let opened = match &self.state {
            State::New(request) => execution.open_call(request),
            State::Invalid(error) => Err(error.clone()),
            State::Open(id) => Ok(*id),
        };
        let id = match opened {
            Ok(id) => id,
            // `run` must not receive a fault of the program, because it would undo the steps.
            Err(error) => {
                execution.decline(error.message.clone());
                self.state = State::Invalid(error);
                return Poll::Pending;
            }
        };
        self.state = State::Open(id);
        execution.poll_call(id, context.waker()).map_ok(|json| (id, json))
    }
}

impl Drop for RawCall {
    fn drop(&mut self) {
        if let State::Open(id) = self.state {
            self.flow.0.lock().drop_call(id);
        }
    }
}

/// A call failed and will not be retried. If `run` returns the error, the workflow undoes its steps.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}{mark}", mark = self.outcome().mark())]
pub struct FlowError {
    pub(super) kind: FlowErrorKind,
    pub(super) message: String,
}

/// The cause of a [`FlowError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum FlowErrorKind {
    /// A step had no effect, or a child was discarded or cancelled.
    Failed,
    /// A step failed, but may have had its effect. If it has an undo, the workflow reverses that
    /// effect before it ends, even if `run` succeeds.
    Unknown,
    /// No signal was sent in time.
    TimedOut,
    /// `run` created the error.
    Other,
}

impl FlowError {
    /// Creates an error for `run` to return.
    #[must_use]
    pub fn new(message: impl fmt::Display) -> Self {
        Self { kind: FlowErrorKind::Other, message: message.to_string() }
    }

    /// Returns the cause.
    #[must_use]
    pub fn kind(&self) -> FlowErrorKind {
        self.kind
    }

    /// Returns whether the call may have had its effect.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        if self.kind == FlowErrorKind::Unknown { Outcome::Unknown } else { Outcome::NotDone }
    }

    /// Returns [`Advice::GiveUp`], because the call has used its tries.
    #[must_use]
    pub fn advice(&self) -> Advice {
        Advice::GiveUp
    }
}

/// A [`Duration`], or text such as `"250ms"`, `"30s"`, `"5m"`, `"1h30m"` or `"2d"`.
pub trait IntoDuration {
    /// Returns the duration.
    ///
    /// # Errors
    /// The text does not consist of whole numbers with units.
    fn into_duration(self) -> Result<Duration, FlowError>;
}

impl IntoDuration for Duration {
    fn into_duration(self) -> Result<Duration, FlowError> {
        Ok(self)
    }
}

impl IntoDuration for &str {
    fn into_duration(self) -> Result<Duration, FlowError> {
        parse_duration(self).ok_or_else(|| {
            FlowError::new(format!(
                "{self:?} is not a duration: write it like 30s, 5m, 1h30m or 2d"
            ))
        })
    }
}
