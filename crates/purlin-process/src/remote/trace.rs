//! The trace context of the current task.

use std::future::Future;

use purlin_core::TraceContext;

tokio::task_local! {
    pub(crate) static TRACE: TraceContext;
}

/// Runs `work` as part of `trace`. Its local and remote calls and casts propagate the trace.
pub async fn with_trace<F: Future>(trace: TraceContext, work: F) -> F::Output {
    TRACE.scope(trace, work).await
}

/// Returns the current task's trace, if any.
#[must_use]
pub fn current_trace() -> Option<TraceContext> {
    TRACE.try_with(|trace| *trace).ok()
}
