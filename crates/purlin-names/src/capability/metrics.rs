//! The metrics that this capability records.

use purlin_host::Metric;

pub(super) const METRICS: &[Metric] = &[
    Metric::counter(
        "purlin_dist_compared_total",
        "",
        "Full comparisons of the registry with its replica set",
    ),
    Metric::counter(
        "purlin_dist_conflicts_lost_total",
        "",
        "Name conflicts lost by this node's processes",
    ),
    Metric::counter(
        "purlin_dist_rows_malformed_total",
        "",
        "Registry rows of other nodes that could not be decoded",
    ),
    Metric::counter(
        "purlin_dist_rows_restored_total",
        "",
        "Registry rows rewritten after other nodes removed them",
    ),
    Metric::counter(
        "purlin_dist_rows_swept_total",
        "",
        "Registry rows removed because their owner will not return",
    ),
];
