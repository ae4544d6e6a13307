//! One try of a message's steps, or of a batch.

use std::{any::Any, panic::AssertUnwindSafe, sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use purlin_core::error::panic_message;
use purlin_guard::{Completion, Reason, Refusal};

use crate::{
    Failure, FailureKind,
    route::{Destination, Value},
};

/// Turns a panic into a failure.
pub(super) fn contain<T>(
    attempt: impl Future<Output = Result<T, Failure>>,
) -> impl Future<Output = Result<T, Failure>> {
    let caught = AssertUnwindSafe(attempt).catch_unwind();
    caught.map(|result| result.unwrap_or_else(|panic| Err(panicked(&*panic))))
}

pub(super) fn panicked(panic: &(dyn Any + Send)) -> Failure {
    format!("panicked: {}", panic_message(panic).unwrap_or("no message")).into()
}

/// Returns the delay that a rate limit asks for, which is at least one tick of the timer.
pub(super) fn rate_delay(refusal: &Refusal) -> Option<Duration> {
    match refusal.reason {
        Reason::RateLimited { retry_after } => Some(retry_after.max(Duration::from_millis(1))),
        _ => None,
    }
}

pub(super) async fn write(
    sink: &Destination,
    writer: Arc<str>,
    values: Vec<Value>,
) -> Result<(), Failure> {
    let permit = loop {
        match sink.guard.as_ref().map(|guard| guard.admit()).transpose() {
            Ok(permit) => break permit,
            Err(refusal) => match rate_delay(&refusal) {
                Some(delay) => tokio::time::sleep(delay.min(Duration::from_secs(1))).await,
                None => return Err(Failure::unavailable(refusal).in_step(&sink.name)),
            },
        }
    };
    let limit = sink.guard.as_ref().map_or(Duration::MAX, |guard| guard.attempt_timeout());
    let limit = limit.min(sink.batching.timeout);
    let written = contain(async { (sink.write)(writer, values).await });
    let (completion, result) = match tokio::time::timeout(limit, written).await {
        Ok(Err(failure)) if failure.kind() != FailureKind::Rejected => {
            (Completion::Failure, Err(failure))
        }
        Ok(result) => (Completion::Success, result),
        Err(_) => {
            (Completion::Late, Err(Failure::unavailable(format!("no answer within {limit:?}"))))
        }
    };
    permit.into_iter().for_each(|permit| permit.finish(completion));
    result.map_err(|failure| failure.in_step(&sink.name))
}
