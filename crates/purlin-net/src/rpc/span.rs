//! The `tracing` spans of remote calls.

use purlin_core::{NodeId, Outcome, TraceContext};
use tracing::{Span, field, level_filters::LevelFilter, span::EnteredSpan};

use super::tracer;

/// The span of one side of a call. While the debug level is off, creating it is one atomic load.
#[derive(Debug, Clone, Default)]
pub struct CallSpan(Option<Box<Span>>);

impl CallSpan {
    /// Opens the span `call` on the calling node. `method` runs only if the span is enabled.
    #[inline]
    pub fn caller(
        peer: &NodeId,
        trace: Option<&TraceContext>,
        method: &dyn Fn() -> String,
    ) -> Self {
        if is_debug_enabled() { Self::open_caller(peer, trace, method) } else { Self(None) }
    }

    /// Opens the span `handle_call` on the called node. `method` runs only if the span is enabled.
    #[inline]
    pub fn callee(
        peer: &NodeId,
        trace: Option<&TraceContext>,
        method: &dyn Fn() -> String,
    ) -> Self {
        if is_debug_enabled() { Self::open_callee(peer, trace, method) } else { Self(None) }
    }

    /// Whether a subscriber records the span.
    #[inline]
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    /// Returns the trace context for the next hop: that of this span if it is exported, else `trace`.
    #[inline]
    #[must_use]
    pub fn context_or(&self, trace: Option<TraceContext>) -> Option<TraceContext> {
        self.0.as_deref().and_then(tracer::context).or(trace)
    }

    /// Makes the span current until the guard is dropped.
    #[inline]
    pub(crate) fn enter(&self) -> Option<EnteredSpan> {
        self.0.as_deref().cloned().map(Span::entered)
    }

    /// Records the call's outcome and closes the span.
    #[inline]
    pub(crate) fn finish(self, outcome: Result<(), Outcome>) {
        if let Some(span) = self.0 {
            span.record("outcome", outcome.err().map_or("done", Outcome::as_str));
        }
    }

    #[cold]
    fn open_caller(
        peer: &NodeId,
        trace: Option<&TraceContext>,
        method: &dyn Fn() -> String,
    ) -> Self {
        let sampled = tracer::sample(trace, &|| tracer::may_start(&method()));
        let Some(sampled) = sampled else { return Self(None) };
        let trace = sampled.parent.as_ref();
        Self::new(tracing::debug_span!(
            target: "purlin::span",
            "call",
            otel.kind = "client",
            %peer,
            method = method(),
            traceparent = trace.map(ToString::to_string),
            outcome = field::Empty,
        ))
    }

    #[cold]
    fn open_callee(
        peer: &NodeId,
        trace: Option<&TraceContext>,
        method: &dyn Fn() -> String,
    ) -> Self {
        if tracer::sample(trace, &|| false).is_none() {
            return Self(None);
        }
        Self::new(tracing::debug_span!(
            target: "purlin::span",
            parent: None,
            "handle_call",
            otel.kind = "server",
            %peer,
            method = method(),
            traceparent = trace.map(ToString::to_string),
        ))
    }

    fn new(span: Span) -> Self {
        Self((!span.is_disabled()).then(|| Box::new(span)))
    }
}

#[inline]
fn is_debug_enabled() -> bool {
    LevelFilter::current() >= LevelFilter::DEBUG
}
