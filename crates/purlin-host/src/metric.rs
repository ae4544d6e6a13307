//! The description of a metric.

/// The description of a metric that a node exports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Metric {
    /// The metric's name, such as `purlin_raft_term`.
    pub name: &'static str,
    /// `counter`, `gauge` or `histogram`.
    pub kind: &'static str,
    /// The label names, separated by commas. Empty if the metric has no labels.
    pub labels: &'static str,
    /// The help text.
    pub help: &'static str,
}

impl Metric {
    /// Describes a counter. One without labels is exported as 0 before its first increment.
    #[must_use]
    pub const fn counter(name: &'static str, labels: &'static str, help: &'static str) -> Self {
        Self { name, kind: "counter", labels, help }
    }

    /// Describes a gauge.
    #[must_use]
    pub const fn gauge(name: &'static str, labels: &'static str, help: &'static str) -> Self {
        Self { name, kind: "gauge", labels, help }
    }

    /// Describes a histogram. One whose name ends in `_seconds` gets buckets for durations.
    #[must_use]
    pub const fn histogram(name: &'static str, labels: &'static str, help: &'static str) -> Self {
        Self { name, kind: "histogram", labels, help }
    }
}
