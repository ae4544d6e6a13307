//! Sends the metrics of a process to a collector at intervals.

use std::{fmt, time::Duration};

use opentelemetry_proto::tonic::{
    collector::metrics::v1::ExportMetricsServiceRequest,
    common::v1::InstrumentationScope,
    metrics::v1::{ResourceMetrics, ScopeMetrics},
    resource::v1::Resource,
};
use prost::Message as _;
use purlin_core::WallTime;

use super::{
    ExportError,
    collector::{self, Collector, Signal},
    exposition::{self, Period},
    variables::Variables,
};
use crate::Node;

/// Sends metrics to a collector, every minute or every `OTEL_METRIC_EXPORT_INTERVAL` milliseconds.
///
/// It converts the Prometheus text of the process's recorder, so the collector receives the same
/// names, labels and values as a scrape. `purlin_server::MetricsSource` renders that text.
///
/// # Limits
/// One request runs at a time, and nothing is queued. Values are cumulative, so a failed request loses
/// only resolution. Requests are counted in `purlin_otel_exports_total`.
pub struct MetricsExporter {
    collector: Collector,
    resource: Resource,
    interval: Duration,
    variables: Variables,
}

impl fmt::Debug for MetricsExporter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MetricsExporter").field("interval", &self.interval).finish_non_exhaustive()
    }
}

impl MetricsExporter {
    /// Creates an exporter for the collector at the base URL `endpoint`. Does not connect yet.
    ///
    /// # Errors
    /// [`ExportError`] if `endpoint` is not a valid `http://` or `https://` URL.
    pub fn new(endpoint: &str, service_name: &str) -> Result<Self, ExportError> {
        Self::for_url(&Signal::Metrics.url(endpoint), service_name, Variables::from_env())
    }

    /// Creates an exporter for `OTEL_EXPORTER_OTLP_METRICS_ENDPOINT` or, if that is unset, for
    /// `OTEL_EXPORTER_OTLP_ENDPOINT`. Returns `None` if both are unset, or if
    /// `OTEL_METRICS_EXPORTER` is `none`. `OTEL_SERVICE_NAME` overrides `service_name`.
    ///
    /// # Errors
    /// As [`MetricsExporter::new`].
    pub fn from_env(service_name: &str) -> Result<Option<Self>, ExportError> {
        let variables = Variables::from_env();
        let Some(url) = variables.url(Signal::Metrics) else { return Ok(None) };
        let name = variables.service_name(service_name);
        Self::for_url(&url, &name, variables).map(Some)
    }

    /// Sends the Prometheus text that `render` returns, now and after each interval. Never returns;
    /// drop the future to end the export. The node's name becomes `service.instance.id`.
    pub async fn run<F: Future<Output = String>>(mut self, node: Node, render: impl Fn() -> F) {
        self.variables.log_ignored();
        collector::add_instance(&mut self.resource, node.id().name.as_str());
        let nanos = |time: WallTime| time.as_millis().saturating_mul(1_000_000);
        let uptime = u64::try_from(node.uptime().as_nanos()).unwrap_or(0);
        let start = nanos(node.clock().wall()).saturating_sub(uptime);
        let mut ticks = tokio::time::interval(self.interval);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let text = render().await;
            let request = self.encode(&text, Period { start, end: nanos(node.clock().wall()) });
            self.collector.send(request).await;
        }
    }

    fn for_url(url: &str, name: &str, mut variables: Variables) -> Result<Self, ExportError> {
        Ok(Self {
            collector: Collector::new(Signal::Metrics, url, &mut variables)?,
            resource: collector::resource(name),
            interval: variables.millis("OTEL_METRIC_EXPORT_INTERVAL", 60_000),
            variables,
        })
    }

    fn encode(&self, text: &str, period: Period) -> Vec<u8> {
        let scope = InstrumentationScope { name: "purlin".to_owned(), ..Default::default() };
        let metrics = exposition::convert(text, period);
        let resource_metrics = vec![ResourceMetrics {
            resource: Some(self.resource.clone()),
            scope_metrics: vec![ScopeMetrics { scope: Some(scope), metrics, ..Default::default() }],
            ..Default::default()
        }];
        ExportMetricsServiceRequest { resource_metrics }.encode_to_vec()
    }
}
