//! The export of a node's metrics over OTLP. `logging` starts the export of its spans.

use purlin::{Node, otel::MetricsExporter};
use purlin_command::Failure;
use purlin_server::MetricsSource;

/// Reads the `OTEL_*` variables, and returns a function that starts the export for a node. A node with
/// an invalid endpoint therefore fails before it joins the cluster.
pub(crate) fn prepare_metrics() -> Result<impl FnOnce(&Node), Failure> {
    let exporter = MetricsExporter::from_env("purlin").map_err(Failure::not_done)?;
    Ok(|node: &Node| {
        let Some(exporter) = exporter else { return };
        // Without a recorder, the node has already logged that it has no metrics.
        let Ok(source) = MetricsSource::new(node.clone()) else { return };
        let node = node.clone();
        tokio::spawn(async move { exporter.run(node, || source.render()).await });
    })
}
