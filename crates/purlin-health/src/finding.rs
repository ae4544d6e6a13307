//! What one node has detected, and how it is described to operators.

use purlin_core::{Instant, NodeName};
use serde::{Deserialize, Serialize};

use crate::{Detector, Measurement};

/// The most members that a finding names.
pub(crate) const PEERS_MAX: usize = 8;
const SUBJECT_CHARS_MAX: usize = 100;

/// The result of one detector on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Finding {
    pub(crate) detector: Detector,
    /// The unreachable members, the failing member, or the latest leader.
    pub(crate) peers: Vec<NodeName>,
    pub(crate) subject: String,
    /// When the fault began, on the origin's monotonic clock.
    pub(crate) since_ms: u64,
    /// See [`Finding::measurements`].
    pub(crate) values: [i64; 3],
}

impl Finding {
    pub(crate) fn new(detector: Detector, since: Instant, values: [i64; 3]) -> Self {
        let since_ms = millis(since.since_start());
        Self { detector, peers: Vec::new(), subject: String::new(), since_ms, values }
    }

    /// Sets the subject, shortened and without control characters.
    pub(crate) fn about(self, subject: &str) -> Self {
        let printable = subject.chars().map(|c| if c.is_control() { '?' } else { c });
        Self { subject: printable.take(SUBJECT_CHARS_MAX).collect(), ..self }
    }

    pub(crate) fn measurements(&self) -> Vec<Measurement> {
        let names = match self.detector {
            Detector::SlowNode => ["round_trip_us", "cluster_median_us", "observers"],
            Detector::OneWayPartition => ["unanswered_datagrams", "links_lost", "links"],
            Detector::GrayFailure => ["calls_failed", "calls", "callers"],
            Detector::ClockOffset => ["ahead_ms", "error_ms", "observers"],
            Detector::RepeatedElections => ["elections", "window_s", "groups"],
            Detector::GrowingQueue => ["length", "length_at_start", "limit"],
            Detector::MetastableOverload => ["calls_per_s", "goodput_per_s", "peak_goodput_per_s"],
        };
        let measurement = |(name, value): (&str, i64)| Measurement { name: name.to_owned(), value };
        names.into_iter().zip(self.values).map(measurement).collect()
    }

    /// Describes the fault of `node` in one sentence.
    pub(crate) fn text(&self, node: &NodeName) -> String {
        let (subject, [first, second, third]) = (&self.subject, self.values);
        let plural = if third == 1 { "" } else { "s" };
        match self.detector {
            Detector::SlowNode => format!(
                "{node} is slow: its round trips take {} ms and the cluster's median is {}.{} ms, \
                 so it gets no new children and no leadership",
                first / 1_000,
                second / 1_000,
                second % 1_000 / 100
            ),
            Detector::OneWayPartition => format!(
                "one-way partition from {node} to {} ({second} of its {third} link{plural}): at \
                 least {first} datagrams arrived at {node} and none got back, so calls between \
                 them can fail",
                self.peers.iter().map(NodeName::as_str).collect::<Vec<_>>().join(", ")
            ),
            Detector::GrayFailure => format!(
                "gray failure: {node} answers probes, but failed {first} of {second} calls to \
                 {subject} from {third} member{plural}"
            ),
            Detector::ClockOffset => format!(
                "the clock of {node} is {} ms (±{second}) {} {third} other member{plural}, which \
                 distorts timestamps and expiry times",
                first.unsigned_abs(),
                if first > 0 { "ahead of" } else { "behind" }
            ),
            Detector::RepeatedElections => format!(
                "group {subject} had {first} elections within {second} s, and writes wait during \
                 each; {node} won the last ({third} group{plural} affected)"
            ),
            Detector::GrowingQueue => format!(
                "growing queue on {node}: {subject} went from {second} to {first}, and the limit \
                 is {third}"
            ),
            Detector::MetastableOverload => format!(
                "{node} stays overloaded: it receives {first} calls a second and answers {second} \
                 in time (peak {third}); it recovers only if callers send fewer"
            ),
        }
    }
}

/// Converts a count to a value of a finding.
pub(crate) fn number(count: impl TryInto<i64>) -> i64 {
    count.try_into().unwrap_or(i64::MAX)
}

pub(crate) fn millis(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
