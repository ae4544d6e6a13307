//! Connects the spans of calls to a span exporter.
//!
//! `tracing` has no trace ids and no sampling. The exporter installs a [`Tracer`] that supplies both.
//! Without one, every enabled span is opened and the trace context is passed on unchanged.

use std::sync::OnceLock;

use purlin_core::TraceContext;
use tracing::Span;

/// The name prefixes of Purlin's own methods. Most of their calls are periodic, and would use up the
/// sample. They continue a trace but never start one.
const INTERNAL: [&str; 6] = ["raft.", "purlin.", "cluster.", "dist.", "supervisor.", "cache."];

static TRACER: OnceLock<&'static dyn Tracer> = OnceLock::new();

/// Samples spans and reads their ids.
pub trait Tracer: Sync {
    /// Decides whether to record a span in `trace` or, without one, in the current task's trace.
    /// A new trace may start only if `may_start` returns true.
    fn sample(&self, trace: Option<&TraceContext>, may_start: &dyn Fn() -> bool)
    -> Option<Sampled>;

    /// Returns the context that makes `span` the parent of other spans.
    fn context(&self, span: &Span) -> Option<TraceContext>;
}

/// The decision to record a span.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sampled {
    /// The span's parent, or `None` if the span starts a trace.
    pub parent: Option<TraceContext>,
}

/// Installs the tracer of this process. Only the first call has an effect.
pub fn install(tracer: &'static dyn Tracer) {
    TRACER.get_or_init(|| tracer);
}

/// Calls [`Tracer::sample`] of the installed tracer.
#[inline]
pub fn sample(trace: Option<&TraceContext>, may_start: &dyn Fn() -> bool) -> Option<Sampled> {
    match TRACER.get() {
        Some(tracer) => tracer.sample(trace, may_start),
        None => Some(Sampled { parent: trace.copied() }),
    }
}

/// Calls [`Tracer::context`] of the installed tracer.
#[must_use]
pub fn context(span: &Span) -> Option<TraceContext> {
    TRACER.get()?.context(span)
}

/// Whether a call of `method` may start a trace.
pub(super) fn may_start(method: &str) -> bool {
    !INTERNAL.iter().any(|prefix| method.starts_with(prefix))
}
