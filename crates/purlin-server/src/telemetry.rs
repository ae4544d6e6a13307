//! The Prometheus recorder, and the descriptions of all of Purlin's metrics.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use purlin::Node;
pub use purlin::host::Metric as MetricDescription;

use crate::{host::NodeAdapter, shapes::ProcessCost, usage::UsageMeter};

/// Why metrics cannot be collected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MetricsError {
    /// The program installed another `metrics` recorder first; `/metrics` then answers 501 and
    /// the program's own exporter has the figures.
    #[error("another metrics recorder is already installed in this process")]
    AnotherRecorder,
    /// The server was started with `install_recorder(false)`; `/metrics` then answers 501.
    #[error("the server was started without a metrics recorder")]
    NotInstalled,
}

/// Lists the metrics of all Purlin crates, sorted by name.
pub fn metric_descriptions() -> impl Iterator<Item = MetricDescription> {
    let own = include_str!("../metrics.tsv").lines().map(parse_description);
    let mut all: Vec<_> = own.chain(purlin::built_in_metrics()).collect();
    all.sort_by_key(|metric| metric.name);
    all.into_iter()
}

/// Parses a line of `metrics.tsv`, which has the metrics that belong to no capability.
fn parse_description(line: &'static str) -> MetricDescription {
    let mut columns = line.split('\t');
    let [name, kind, labels, help] =
        [(); 4].map(|()| columns.next().expect("metrics.tsv has four columns"));
    let mut metric = MetricDescription::gauge(name, labels, help);
    metric.kind = kind;
    metric
}

/// Histogram bucket bounds in seconds, covering durations from an in-memory read to a drain.
const SECONDS: [f64; 15] = [
    0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0,
    30.0,
];

/// How often histogram samples are folded into their buckets; until then each takes 8 bytes.
pub(crate) const UPKEEP: Duration = Duration::from_secs(10);

static RECORDER: OnceLock<Result<PrometheusHandle, MetricsError>> = OnceLock::new();

/// Makes this process collect metrics for `/metrics`. Call it before starting a node: figures
/// recorded earlier are lost. [`crate::serve()`] calls it by default; calling it again changes nothing.
///
/// One recorder serves the whole process, so several nodes in one program share their counters.
///
/// # Errors
/// [`MetricsError::AnotherRecorder`] when the program already has one; nothing is changed.
pub fn install_metrics() -> Result<(), MetricsError> {
    RECORDER.get_or_init(install).as_ref().map(|_| ()).map_err(|&error| error)
}

/// Renders a node's metrics as `GET /metrics` does, for an exporter that sends them elsewhere.
#[derive(Debug, Clone)]
pub struct MetricsSource {
    host: Arc<NodeAdapter>,
    recorder: &'static PrometheusHandle,
}

impl MetricsSource {
    /// Creates the source of the metrics of `node`.
    ///
    /// # Errors
    /// [`MetricsError`] unless [`install_metrics`] has succeeded.
    pub fn new(node: Node) -> Result<Self, MetricsError> {
        describe(&node);
        Ok(Self { recorder: installed_recorder()?, host: Arc::new(NodeAdapter::new(node)) })
    }

    /// Returns all metrics of the process in the Prometheus text format.
    pub async fn render(&self) -> String {
        let process = UsageMeter::default().read(self.host.node().clock().now());
        scrape(&self.host, &process, self.recorder).await
    }
}

/// Updates the metrics that are computed on demand, and renders all metrics.
pub(crate) async fn scrape(
    host: &NodeAdapter,
    process: &ProcessCost,
    recorder: &PrometheusHandle,
) -> String {
    host.node().host().refresh_metrics().await;
    host.measure(process);
    recorder.render()
}

/// Returns the recorder that [`install_metrics`] installed. Never installs one.
pub(crate) fn installed_recorder() -> Result<&'static PrometheusHandle, MetricsError> {
    RECORDER.get().ok_or(MetricsError::NotInstalled)?.as_ref().map_err(|&error| error)
}

fn install() -> Result<PrometheusHandle, MetricsError> {
    let recorder = PrometheusBuilder::new()
        .set_buckets_for_metric(Matcher::Suffix("_seconds".to_owned()), &SECONDS)
        .expect("the list of bounds is not empty")
        .build_recorder();
    let handle = recorder.handle();
    metrics::set_global_recorder(recorder).map_err(|_occupied| MetricsError::AnotherRecorder)?;
    describe_each(metric_descriptions());
    export_zeros(metric_descriptions());
    Ok(handle)
}

/// Registers the metrics of Purlin and of the application's capabilities with the process's recorder.
pub(crate) fn describe(node: &Node) {
    let declared = || node.host().declarations().flat_map(|it| it.metrics).copied();
    describe_each(metric_descriptions().chain(declared()));
    export_zeros(declared());
}

/// Prometheus sees no increase in a counter that first appears with the value 1.
fn export_zeros(metrics: impl Iterator<Item = MetricDescription>) {
    let counters = metrics.filter(|it| it.kind == "counter" && it.labels.is_empty());
    counters.for_each(|counter| metrics::counter!(counter.name).increment(0));
}

fn describe_each(metrics: impl Iterator<Item = MetricDescription>) {
    for MetricDescription { name, kind, help, .. } in metrics {
        match kind {
            "counter" => metrics::describe_counter!(name, help),
            "gauge" => metrics::describe_gauge!(name, help),
            _ => metrics::describe_histogram!(name, help),
        }
    }
}
