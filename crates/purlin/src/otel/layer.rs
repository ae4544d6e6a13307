//! The `tracing` layer that turns sampled spans into OpenTelemetry spans.

use std::fmt;

use opentelemetry::trace::{SpanContext, SpanId, TraceContextExt as _, TraceFlags, TraceId};
use opentelemetry_sdk::trace::SdkTracer;
use purlin_core::TraceContext;
use tracing::{
    Level, Metadata, Subscriber,
    field::{Field, Visit},
    level_filters::LevelFilter,
    span::{Attributes, Id, Record},
    subscriber::Interest,
};
use tracing_subscriber::{
    Layer,
    layer::{Context, Filter},
    registry::LookupSpan,
};

use super::{SPAN_TARGET, sampling};

/// The span field that holds a W3C trace context.
const TRACEPARENT: &str = "traceparent";

pub(super) fn new<S>(tracer: SdkTracer) -> impl Layer<S> + Send + Sync + use<S>
where
    S: Subscriber + for<'a> LookupSpan<'a> + Send + Sync,
{
    // These attributes would describe Purlin's source and threads, not the operation.
    let layer = tracing_opentelemetry::layer().with_tracer(tracer).with_location(false);
    let layer = layer.with_threads(false).with_target(false).with_tracked_inactivity(false);
    WithRemoteParent(layer).with_filter(SampledSpans)
}

/// Enables the sampled spans that have the target [`SPAN_TARGET`].
struct SampledSpans;

fn is_exported(metadata: &Metadata<'_>) -> bool {
    metadata.is_span()
        && metadata.target().starts_with(SPAN_TARGET)
        && *metadata.level() <= Level::DEBUG
}

impl<S> Filter<S> for SampledSpans {
    fn enabled(&self, metadata: &Metadata<'_>, _context: &Context<'_, S>) -> bool {
        // A filter cannot read a field's value. Calls and requests were sampled by their creator.
        is_exported(metadata)
            && (metadata.fields().field(TRACEPARENT).is_some() || sampling::records_span())
    }

    fn callsite_enabled(&self, metadata: &'static Metadata<'static>) -> Interest {
        if is_exported(metadata) { Interest::sometimes() } else { Interest::never() }
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::DEBUG)
    }
}

/// Gives a new span the parent in its `traceparent` field, or else the current task's trace.
struct WithRemoteParent<L>(L);

impl<S: Subscriber, L: Layer<S>> Layer<S> for WithRemoteParent<L> {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let mut field = TraceparentField(None);
        attributes.record(&mut field);
        let inherited = || attributes.is_contextual().then(|| sampling::parent(None)).flatten();
        let Some(parent) = field.0.or_else(inherited) else {
            return self.0.on_new_span(attributes, id, context);
        };
        // The wrapped layer uses the current OpenTelemetry context as the parent, but only for a span
        // that does not name its parent.
        let _current = (sampling::entered() != Some(parent)).then(|| remote(parent).attach());
        self.0.on_new_span(
            &Attributes::new(attributes.metadata(), attributes.values()),
            id,
            context,
        );
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        self.0.on_record(id, values, context);
    }

    fn on_enter(&self, id: &Id, context: Context<'_, S>) {
        self.0.on_enter(id, context);
    }

    fn on_exit(&self, id: &Id, context: Context<'_, S>) {
        self.0.on_exit(id, context);
    }

    fn on_close(&self, id: Id, context: Context<'_, S>) {
        // The wrapped layer ends a span at its last exit. A call's span is not entered while it waits.
        self.0.on_enter(&id, context.clone());
        self.0.on_exit(&id, context.clone());
        self.0.on_close(id, context);
    }
}

fn remote(parent: TraceContext) -> opentelemetry::Context {
    opentelemetry::Context::new().with_remote_span_context(SpanContext::new(
        TraceId::from_bytes(parent.trace_id),
        SpanId::from_bytes(parent.parent_id),
        TraceFlags::new(parent.flags),
        true,
        opentelemetry::trace::TraceState::default(),
    ))
}

/// A span's `traceparent` field, if it is valid.
struct TraceparentField(Option<TraceContext>);

impl Visit for TraceparentField {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_debug(field, &format_args!("{value}"));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if field.name() == TRACEPARENT {
            self.0 = format!("{value:?}").parse().ok();
        }
    }
}
