//! Records closed spans as text. The subscriber is global, so each test uses its own trace.

use std::{fmt, sync::Once};

use parking_lot::Mutex;
use purlin_core::TraceContext;
use purlin_fixtures::until;
use tracing::{
    Level,
    field::{Field, Visit},
    span::{Attributes, Id, Record},
};
use tracing_subscriber::{Layer, Registry, filter::Targets, layer::Context, prelude::*};

static CLOSED: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Starts recording and returns the trace context with the given number.
pub(crate) fn start_trace(number: u8) -> TraceContext {
    static INSTALL: Once = Once::new();
    let filter = Targets::new().with_target("purlin::span", Level::DEBUG);
    INSTALL.call_once(|| Registry::default().with(Recorder.with_filter(filter)).init());
    TraceContext { trace_id: [number; 16], parent_id: [1; 8], flags: 1 }
}

/// Waits for the two spans of `trace` to close, and returns them sorted by name.
pub(crate) async fn closed(trace: TraceContext) -> [String; 2] {
    let (trace, mut spans) = (trace.to_string(), Vec::new());
    until("both spans close", || {
        spans = CLOSED.lock().iter().filter(|span| span.contains(&trace)).cloned().collect();
        spans.len() >= 2
    })
    .await;
    spans.sort();
    spans.try_into().unwrap()
}

struct SpanText(String);

impl Visit for SpanText {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.0 += &format!(" {field}={value:?}").replace('"', "");
    }
}

struct Recorder;

impl Layer<Registry> for Recorder {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, Registry>) {
        let mut text = SpanText(attributes.metadata().name().to_owned());
        attributes.record(&mut text);
        context.span(id).unwrap().extensions_mut().insert(text);
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, Registry>) {
        values.record(context.span(id).unwrap().extensions_mut().get_mut::<SpanText>().unwrap());
    }

    fn on_close(&self, id: Id, context: Context<'_, Registry>) {
        let text = context.span(&id).unwrap().extensions_mut().remove::<SpanText>();
        CLOSED.lock().extend(text.map(|text| text.0));
    }
}
