//! Exports spans and metrics to an OpenTelemetry collector over OTLP/HTTP.
//!
//! Purlin opens a span for each HTTP request, call, Raft command and supervised start, at level
//! debug with the target [`SPAN_TARGET`]. The library installs no subscriber, so a program adds the
//! layer of an [`Exporter`]:
//!
//! ```no_run
//! use purlin::otel::Exporter;
//! use tracing_subscriber::{filter::LevelFilter, prelude::*};
//!
//! let exporter = Exporter::new("http://127.0.0.1:4318", "orders")?.instance("n1");
//! // Filter the log layer only. A global filter at level info would disable the spans.
//! let logs = tracing_subscriber::fmt::layer().with_filter(LevelFilter::INFO);
//! tracing_subscriber::registry().with(exporter.layer()).with(logs).init();
//! // Run the node here.
//! exporter.shutdown();
//! # Ok::<(), purlin::otel::ExportError>(())
//! ```
//!
//! A `MetricsExporter` sends the metrics that `/metrics` serves. It needs the feature `cluster` too.

mod collector;
#[cfg(feature = "cluster")]
mod exposition;
mod layer;
#[cfg(feature = "cluster")]
mod metrics_exporter;
mod sampling;
mod span_queue;
mod variables;

use std::{
    sync::{Arc, mpsc},
    time::Duration,
};

use opentelemetry::trace::TracerProvider as _;
use opentelemetry_sdk::trace::SdkTracerProvider;
use parking_lot::Mutex;
use tracing::Subscriber;
use tracing_subscriber::{Layer, registry::LookupSpan};

use self::{
    collector::{Collector, Signal},
    sampling::{ParentSampler, Policy},
    span_queue::{Enqueue, SpanQueue},
    variables::Variables,
};

#[cfg(feature = "cluster")]
pub use self::metrics_exporter::MetricsExporter;

/// The `tracing` target of the exported spans. A program may use it for its own spans too.
pub const SPAN_TARGET: &str = "purlin::span";

/// How long the last spans may take to send.
const SHUTDOWN_WITHIN: Duration = Duration::from_secs(5);

/// Why an exporter could not be created.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ExportError {
    /// The collector's URL begins with neither `http://` nor `https://`.
    #[error("OTLP endpoint must begin with http:// or https://, as in http://127.0.0.1:4318")]
    Scheme,
    /// The URL, a header or a certificate is invalid, or the export thread could not start.
    #[error("cannot set up the OTLP exporter: {0}")]
    Setup(String),
}

/// Sends spans to a collector in batches, from a background thread. Dropping it sends the remaining
/// spans and ends the export.
///
/// # Sampling
/// A span is recorded if its parent is. Without a parent, the process starts at most 10 traces a
/// second. `OTEL_TRACES_SAMPLER` selects another rule. The rule applies to the whole process.
///
/// # Limits
/// At most 2,048 spans are queued (`OTEL_BSP_MAX_QUEUE_SIZE`). Further spans are dropped and counted
/// in `purlin_otel_spans_total`, so a slow collector never delays the node.
#[derive(Debug)]
pub struct Exporter {
    provider: SdkTracerProvider,
    policy: Policy,
    queue: Arc<SpanQueue>,
    /// Disconnects when the export thread has ended.
    ended: Mutex<mpsc::Receiver<()>>,
}

impl Exporter {
    /// Creates an exporter for the collector at the base URL `endpoint`. Does not connect yet.
    ///
    /// # Errors
    /// [`ExportError`] if `endpoint` is not a valid `http://` or `https://` URL.
    pub fn new(endpoint: &str, service_name: &str) -> Result<Self, ExportError> {
        Self::start(&Signal::Traces.url(endpoint), service_name, Variables::from_env())
    }

    /// Creates an exporter for `OTEL_EXPORTER_OTLP_TRACES_ENDPOINT` or, if that is unset, for
    /// `OTEL_EXPORTER_OTLP_ENDPOINT`. Returns `None` if both are unset, or if `OTEL_TRACES_EXPORTER`
    /// is `none`. `OTEL_SERVICE_NAME` overrides `service_name`.
    ///
    /// # Errors
    /// As [`Exporter::new`].
    pub fn from_env(service_name: &str) -> Result<Option<Self>, ExportError> {
        let variables = Variables::from_env();
        let Some(url) = variables.url(Signal::Traces) else { return Ok(None) };
        let name = variables.service_name(service_name);
        Self::start(&url, &name, variables).map(Some)
    }

    /// Sets `service.instance.id`, which shows on which node a span ran. Pass the node's name.
    /// `OTEL_RESOURCE_ATTRIBUTES` overrides it.
    #[must_use]
    pub fn instance(self, id: &str) -> Self {
        self.queue.set_instance(id);
        self
    }

    /// Returns a layer that exports the spans with the target [`SPAN_TARGET`]. A span that is
    /// created with a valid `traceparent` field continues that trace.
    #[must_use]
    pub fn layer<S>(&self) -> impl Layer<S> + Send + Sync + use<S>
    where
        S: Subscriber + for<'a> LookupSpan<'a> + Send + Sync,
    {
        self.policy.install();
        layer::new(self.provider.tracer("purlin"))
    }

    /// Sends the remaining spans and ends the export. Blocks the thread for at most five seconds.
    pub fn shutdown(self) {
        drop(self);
    }

    fn start(url: &str, service_name: &str, mut variables: Variables) -> Result<Self, ExportError> {
        let collector = Collector::new(Signal::Traces, url, &mut variables)?;
        let policy = Policy::read(&mut variables);
        let queue = Arc::new(SpanQueue::new(service_name, &mut variables));
        let runtime = tokio::runtime::Builder::new_current_thread();
        let (running, ended) = mpsc::channel();
        let exported = Arc::clone(&queue);
        let export = move || {
            let (_running, mut runtime) = (running, runtime);
            match runtime.enable_all().build() {
                Ok(runtime) => runtime.block_on(export(&exported, collector, &variables)),
                Err(error) => tracing::error!(%error, "cannot export spans"),
            }
        };
        let thread = std::thread::Builder::new().name("purlin-otel".to_owned()).spawn(export);
        thread.map_err(|error| ExportError::Setup(error.to_string()))?;
        let provider = SdkTracerProvider::builder()
            .with_sampler(ParentSampler)
            .with_span_processor(Enqueue(Arc::clone(&queue)))
            .build();
        Ok(Self { provider, policy, queue, ended: Mutex::new(ended) })
    }
}

impl Drop for Exporter {
    fn drop(&mut self) {
        self.queue.close();
        let ended = self.ended.get_mut().recv_timeout(SHUTDOWN_WITHIN);
        if ended == Err(mpsc::RecvTimeoutError::Timeout) {
            tracing::warn!("cannot export the last spans: the collector does not respond");
        }
    }
}

/// Sends the queued spans until the queue is closed. The periodic work continues during a slow request.
async fn export(queue: &SpanQueue, collector: Collector, variables: &Variables) {
    let every_second = async {
        let second = Duration::from_secs(1);
        // The program installs its subscriber after it has created the exporter.
        tokio::time::sleep(second).await;
        variables.log_ignored();
        loop {
            sampling::refill();
            queue.publish_metrics();
            tokio::time::sleep(second).await;
        }
    };
    tokio::select! {
        biased;
        () = every_second => {}
        () = queue.send_until_closed(collector) => {}
    }
}

#[cfg(test)]
mod tests;
