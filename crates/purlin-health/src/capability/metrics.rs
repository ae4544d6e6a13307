//! The metrics that this capability records.

use purlin_host::Metric;

pub(super) const METRICS: &[Metric] = &[
    Metric::counter(
        "purlin_detector_raised_total",
        "id",
        "Verdicts that this node has seen raised",
    ),
    Metric::gauge(
        "purlin_detector_value",
        "id",
        "The largest first number among a detector's current verdicts, without its sign",
    ),
    Metric::gauge(
        "purlin_detector_verdicts",
        "id",
        "Current verdicts in the cluster, as this node knows them",
    ),
];
