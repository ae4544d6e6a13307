//! Exports Purlin's spans to an OpenTelemetry collector over OTLP/HTTP.
//!
//! Purlin opens a span for each call, Raft command and supervised start, at level debug with the
//! target [`SPAN_TARGET`]. The library installs no subscriber, so a program adds the layer:
//!
//! ```no_run
//! use purlin::otel::Exporter;
//! use tracing_subscriber::{filter::LevelFilter, prelude::*};
//!
//! let exporter = Exporter::new("http://127.0.0.1:4318", "orders")?;
//! // Filter the log layer only. A global filter at level info would disable the spans.
//! let logs = tracing_subscriber::fmt::layer().with_filter(LevelFilter::INFO);
//! tracing_subscriber::registry().with(exporter.layer()).with(logs).init();
//! // Run the node here.
//! exporter.shutdown();
//! # Ok::<(), purlin::otel::ExportError>(())
//! ```

use std::{collections::HashMap, fmt};

use opentelemetry::{propagation::TextMapPropagator as _, trace::TracerProvider as _};
use opentelemetry_otlp::{SpanExporter, WithExportConfig as _};
use opentelemetry_sdk::{Resource, propagation::TraceContextPropagator, trace::SdkTracerProvider};
use tracing::{
    Level, Subscriber,
    field::{Field, Visit},
    span::{Attributes, Id, Record},
};
use tracing_subscriber::{Layer, filter::Targets, layer::Context, registry::LookupSpan};

/// The `tracing` target of the exported spans. A program may use it for its own spans too.
pub const SPAN_TARGET: &str = "purlin::span";

/// The span field that holds a W3C trace context.
const TRACEPARENT: &str = "traceparent";

/// Why an [`Exporter`] could not be created.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ExportError {
    /// The collector's URL does not begin with `http://`. The exporter has no TLS; use a local
    /// collector that forwards the spans.
    #[error("OTLP endpoint must begin with http://, as in http://127.0.0.1:4318")]
    Scheme,
    /// The URL or an `OTEL_*` variable is invalid, or the HTTP client could not start.
    #[error("cannot set up the OTLP exporter: {0}")]
    Setup(String),
}

/// Sends spans to a collector in batches, from a background thread. Dropping it sends the remaining
/// spans and ends the export.
///
/// # Limits
/// At most 2,048 spans are queued (`OTEL_BSP_MAX_QUEUE_SIZE`); further spans are dropped. A slow
/// collector therefore never delays the node. `OTEL_TRACES_SAMPLER` selects the sampling.
#[derive(Debug)]
pub struct Exporter {
    provider: SdkTracerProvider,
}

impl Exporter {
    /// Creates an exporter for the collector at the base URL `endpoint`. Does not connect yet.
    ///
    /// # Errors
    /// [`ExportError`] if `endpoint` is not a valid `http://` URL.
    pub fn new(endpoint: &str, service_name: &str) -> Result<Self, ExportError> {
        Self::for_url(&format!("{}/v1/traces", endpoint.trim_end_matches('/')), service_name)
    }

    /// Creates an exporter for `OTEL_EXPORTER_OTLP_TRACES_ENDPOINT` or, if that is unset, for
    /// `OTEL_EXPORTER_OTLP_ENDPOINT`. Returns `None` if both are unset. `OTEL_SERVICE_NAME`
    /// overrides `service_name`.
    ///
    /// # Errors
    /// As [`Exporter::new`].
    pub fn from_env(service_name: &str) -> Result<Option<Self>, ExportError> {
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let name = variable("OTEL_SERVICE_NAME").unwrap_or_else(|| service_name.to_owned());
        if let Some(url) = variable("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT") {
            return Self::for_url(&url, &name).map(Some);
        }
        variable("OTEL_EXPORTER_OTLP_ENDPOINT").map(|base| Self::new(&base, &name)).transpose()
    }

    /// Returns a layer that exports the spans with the target [`SPAN_TARGET`]. A span that is
    /// created with a valid `traceparent` field continues that trace.
    #[must_use]
    pub fn layer<S>(&self) -> impl Layer<S> + Send + Sync + use<S>
    where
        S: Subscriber + for<'a> LookupSpan<'a> + Send + Sync,
    {
        let layer = tracing_opentelemetry::layer().with_tracer(self.provider.tracer("purlin"));
        WithRemoteParent(layer).with_filter(Targets::new().with_target(SPAN_TARGET, Level::DEBUG))
    }

    /// Sends the remaining spans and ends the export. Blocks the thread for at most five seconds.
    pub fn shutdown(self) {
        drop(self);
    }

    fn for_url(url: &str, service_name: &str) -> Result<Self, ExportError> {
        if !url.starts_with("http://") {
            return Err(ExportError::Scheme);
        }
        let exporter = SpanExporter::builder().with_http().with_endpoint(url).build();
        let provider = SdkTracerProvider::builder()
            .with_batch_exporter(exporter.map_err(|error| ExportError::Setup(error.to_string()))?)
            .with_resource(Resource::builder().with_service_name(service_name.to_owned()).build())
            .build();
        Ok(Self { provider })
    }
}

impl Drop for Exporter {
    fn drop(&mut self) {
        if let Err(error) = self.provider.shutdown() {
            tracing::warn!(%error, "cannot export the last spans");
        }
    }
}

/// Makes the `traceparent` field of a new span its parent in the wrapped OpenTelemetry layer.
struct WithRemoteParent<L>(L);

impl<S: Subscriber, L: Layer<S>> Layer<S> for WithRemoteParent<L> {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let mut headers = TraceHeaders::default();
        attributes.record(&mut headers);
        // The wrapped layer uses the current OpenTelemetry context as the parent.
        let _current = TraceContextPropagator::new().extract(&headers.0).attach();
        self.0.on_new_span(attributes, id, context);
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
        self.0.on_close(id, context);
    }
}

/// A span's `traceparent` field, in the form that the propagator reads.
#[derive(Default)]
struct TraceHeaders(HashMap<String, String>);

impl Visit for TraceHeaders {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_debug(field, &format_args!("{value}"));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if field.name() == TRACEPARENT {
            self.0.insert(TRACEPARENT.to_owned(), format!("{value:?}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufRead as _, BufReader, Read as _, Write as _},
        net::TcpListener,
        sync::mpsc,
        time::Duration,
    };

    use tracing::debug_span;
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    /// Answers one OTLP request and returns its protobuf body as lossy text.
    fn receive(listener: &TcpListener) -> String {
        let mut stream = BufReader::new(listener.accept().unwrap().0);
        let lines = stream.by_ref().lines().map(Result::unwrap);
        let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
        assert_eq!(head[0], "POST /v1/traces HTTP/1.1");
        let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")).unwrap();
        let mut body = vec![0; length.parse().unwrap()];
        stream.read_exact(&mut body).unwrap();
        stream.get_mut().write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").unwrap();
        String::from_utf8_lossy(&body).into_owned()
    }

    /// Returns what a collector on loopback receives for the spans that `work` opens.
    fn exported(work: impl FnOnce()) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}/", listener.local_addr().unwrap());
        let (sender, body) = mpsc::channel();
        std::thread::spawn(move || sender.send(receive(&listener)));
        let exporter = Exporter::new(&endpoint, "orders").unwrap();
        let subscriber = tracing_subscriber::registry().with(exporter.layer());
        tracing::subscriber::with_default(subscriber, work);
        exporter.shutdown();
        body.recv_timeout(Duration::from_secs(60)).unwrap()
    }

    // Runs inside a runtime, where a misplaced blocking HTTP client would panic.
    #[tokio::test]
    async fn only_spans_with_the_span_target_reach_the_collector() {
        let body = exported(|| {
            debug_span!(target: SPAN_TARGET, "call", method = "cart.add").in_scope(|| ());
            debug_span!("unrelated").in_scope(|| ());
        });
        assert!(body.contains("orders") && body.contains("cart.add"), "{body:?}");
        assert!(!body.contains("unrelated"), "{body:?}");
    }

    #[test]
    fn a_span_with_a_traceparent_continues_that_trace() {
        // The ids are sent as bytes: 0x54 is `T` and 0x50 is `P`.
        let traceparent = format!("00-{}-{}-01", "54".repeat(16), "50".repeat(8));
        let body = exported(|| {
            debug_span!(target: SPAN_TARGET, "call", traceparent)
                .in_scope(|| debug_span!(target: SPAN_TARGET, "child").in_scope(|| ()));
            debug_span!(target: SPAN_TARGET, "separate", traceparent = "invalid").in_scope(|| ());
        });
        assert_eq!(body.matches(&"T".repeat(16)).count(), 2, "{body:?}");
        assert_eq!(body.matches(&"P".repeat(8)).count(), 1, "{body:?}");
        assert!(body.contains("separate"), "{body:?}");
    }

    #[test]
    fn an_endpoint_that_is_not_an_http_url_is_refused() {
        for endpoint in ["", "not a url", "http://not a url"] {
            assert!(Exporter::new(endpoint, "orders").is_err(), "{endpoint}");
        }
    }
}
