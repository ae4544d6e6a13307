//! The types that the topic modules use to define benchmark cases and their result rows.
//!
//! A row compares two medians from the same run. A [`Comparison`] holds the contenders for one
//! workload and the rows computed from their medians. Purlin is the first contender, and the others
//! are baselines (`peers` in the code). One measurement of Purlin is compared with every baseline.
//! A [`Measurement`] compares Purlin with a fixed limit instead. To add a row, write or reuse the
//! contenders' `start` functions and add a [`RowSpec`].

use std::fmt;
use std::time::Duration;

use crate::deployment::Deployment;
use crate::failure::Failure;
use crate::harness::Harness;
use crate::machine::Software;

/// A benchmark case.
#[derive(Debug)]
pub(crate) enum Case {
    /// Several contenders doing the same work in turns.
    Comparison(Comparison),
    /// A measurement of Purlin alone, compared with a fixed limit.
    Measurement(Measurement),
}

impl Case {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Comparison(comparison) => comparison.name,
            Self::Measurement(measurement) => measurement.name,
        }
    }

    pub(crate) fn about(&self) -> &'static str {
        match self {
            Self::Comparison(comparison) => comparison.about,
            Self::Measurement(measurement) => measurement.about,
        }
    }

    /// Returns the name of each row with a description of its target and baselines.
    pub(crate) fn rows(&self) -> Vec<(&'static str, String)> {
        match self {
            Self::Comparison(comparison) => comparison
                .rows
                .iter()
                .map(|row| (row.name, format!("{} {}", row.bar, row.peers.join(" | "))))
                .collect(),
            Self::Measurement(measurement) => {
                measurement.rows.iter().map(|row| (row.name, row.describe_limit())).collect()
            }
        }
    }
}

/// One workload, run by Purlin and by the baselines in interleaved rounds.
#[derive(Debug)]
pub(crate) struct Comparison {
    pub(crate) name: &'static str,
    /// A one-line description of one operation.
    pub(crate) about: &'static str,
    /// The implementations to compare. The first is Purlin.
    pub(crate) contenders: &'static [Contender],
    pub(crate) rows: &'static [RowSpec],
}

/// One implementation in a comparison: a set of OS processes that run rounds on request.
pub(crate) struct Contender {
    pub(crate) name: &'static str,
    /// The third-party programs that must be installed.
    pub(crate) needs: &'static [Software],
    /// Starts the contender's processes. They stay idle between rounds until the comparison ends.
    pub(crate) start: fn(&Harness) -> Result<Deployment, Failure>,
}

impl fmt::Debug for Contender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Contender").field("name", &self.name).finish_non_exhaustive()
    }
}

/// A row that compares Purlin with the best baseline in `peers`.
#[derive(Debug)]
pub(crate) struct RowSpec {
    pub(crate) name: &'static str,
    pub(crate) unit: Unit,
    /// Names of contenders in the same comparison. The best of their medians is the baseline.
    pub(crate) peers: &'static [&'static str],
    pub(crate) bar: Bar,
}

/// Defines a contender that needs no third-party program.
pub(crate) const fn contender(
    name: &'static str,
    start: fn(&Harness) -> Result<Deployment, Failure>,
) -> Contender {
    Contender { name, needs: &[], start }
}

/// Defines a row whose ratio must be at least `least`.
pub(crate) const fn rate(
    name: &'static str,
    unit: Unit,
    peers: &'static [&str],
    least: f64,
) -> RowSpec {
    RowSpec { name, unit, peers, bar: Bar::AtLeast(least) }
}

/// The unit in which a round's result is reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unit {
    /// Time per operation in nanoseconds; less is better.
    Nanos,
    /// Time per operation in microseconds; less is better.
    Micros,
    /// The median latency of a round's operations in microseconds; less is better. The driver times
    /// each operation, see [`crate::deployment`].
    P50Micros,
    /// The 99th percentile latency, measured like [`Unit::P50Micros`].
    P99Micros,
    /// Items per second; more is better. The fields are the item's name and the items per
    /// operation: a message published to 16 subscribers is 16 deliveries.
    PerSecond(&'static str, u64),
}

impl Unit {
    /// Converts `count` operations in `elapsed` to this unit.
    pub(crate) fn express(self, count: u64, elapsed: Duration) -> f64 {
        let seconds = elapsed.as_secs_f64();
        match self {
            Self::Nanos => seconds * 1e9 / count as f64,
            Self::Micros | Self::P50Micros | Self::P99Micros => seconds * 1e6 / count as f64,
            Self::PerSecond(_, per_operation) => (count * per_operation) as f64 / seconds,
        }
    }

    /// Is `left` the better value of the two?
    pub(crate) fn is_better(self, left: f64, right: f64) -> bool {
        match self {
            Self::Nanos | Self::Micros | Self::P50Micros | Self::P99Micros => left < right,
            Self::PerSecond(..) => left > right,
        }
    }
}

impl fmt::Display for Unit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nanos => f.write_str("ns"),
            Self::Micros => f.write_str("us"),
            Self::P50Micros => f.write_str("us p50"),
            Self::P99Micros => f.write_str("us p99"),
            Self::PerSecond(what, _) => write!(f, "{what}/s"),
        }
    }
}

/// The target for the ratio of Purlin's result to the baseline's.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Bar {
    /// For times and sizes.
    AtMost(f64),
    /// For rates.
    AtLeast(f64),
    /// The row is only reported.
    None,
}

impl Bar {
    pub(crate) fn holds(self, ratio: f64) -> bool {
        match self {
            Self::AtMost(limit) => ratio <= limit,
            Self::AtLeast(limit) => ratio >= limit,
            Self::None => true,
        }
    }
}

impl fmt::Display for Bar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rounded = |limit: &f64| (limit * 1e3).round() / 1e3;
        match self {
            Self::AtMost(limit) => write!(f, "<= {}", rounded(limit)),
            Self::AtLeast(limit) => write!(f, ">= {}", rounded(limit)),
            Self::None => f.write_str("none"),
        }
    }
}

/// A measurement of Purlin alone, compared with a fixed limit.
pub(crate) struct Measurement {
    pub(crate) name: &'static str,
    pub(crate) about: &'static str,
    pub(crate) rows: &'static [LimitRow],
    /// Takes the readings. `quick` selects a shorter run.
    pub(crate) read: fn(&Harness, quick: bool) -> Result<Readings, Failure>,
}

impl fmt::Debug for Measurement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Measurement")
            .field("name", &self.name)
            .field("rows", &self.rows)
            .finish_non_exhaustive()
    }
}

/// One list of readings per row, in the order of the measurement's rows.
pub(crate) type Readings = Vec<Vec<f64>>;

/// A measured row. Its worst reading must be within the limit. A row with an infinite
/// limit is only reported.
#[derive(Debug)]
pub(crate) struct LimitRow {
    pub(crate) name: &'static str,
    pub(crate) unit: &'static str,
    pub(crate) limit: f64,
}

/// Defines a row without a limit.
pub(crate) const fn reported(name: &'static str, unit: &'static str) -> LimitRow {
    LimitRow { name, unit, limit: f64::INFINITY }
}

/// Returns one reading for each row.
pub(crate) fn readings<const ROWS: usize>(values: [f64; ROWS]) -> Readings {
    values.map(|value| vec![value]).into()
}

impl LimitRow {
    fn describe_limit(&self) -> String {
        if self.limit.is_finite() {
            format!("{} {}", Bar::AtMost(self.limit), self.unit)
        } else {
            format!("reported, {}", self.unit)
        }
    }

    /// Returns `reading` as a fraction of the limit. Above 1 the row fails.
    pub(crate) fn share(&self, reading: f64) -> f64 {
        // Avoid 0 / 0: with a limit of zero, a zero reading passes and any higher reading fails.
        if reading == 0.0 { 0.0 } else { reading / self.limit }
    }
}

#[cfg(test)]
mod tests {
    use super::{Bar, LimitRow, Unit};
    use std::time::Duration;

    #[test]
    fn a_bar_on_its_limit_holds() {
        assert!(Bar::AtMost(1.5).holds(1.5));
        assert!(!Bar::AtMost(1.5).holds(1.51));
        assert!(Bar::AtLeast(0.7).holds(0.7));
        assert!(!Bar::AtLeast(0.7).holds(0.69));
    }

    #[test]
    fn a_limit_may_be_zero_or_infinite() {
        let row = |limit| LimitRow { name: "row", unit: "ns", limit };
        assert_eq!(row(0.0).share(0.0), 0.0);
        assert!(row(0.0).share(1.0) > 1.0);
        assert_eq!(row(f64::INFINITY).share(1e9), 0.0);
        assert_eq!(row(4.0).share(2.0), 0.5);
        assert_eq!(row(4.0).describe_limit(), "<= 4 ns");
        assert_eq!(row(f64::INFINITY).describe_limit(), "reported, ns");
    }

    #[test]
    fn a_rate_is_the_inverse_of_its_time() {
        let elapsed = Duration::from_millis(500);
        assert_eq!(Unit::Nanos.express(1_000, elapsed), 500_000.0);
        assert_eq!(Unit::Micros.express(1_000, elapsed), 500.0);
        assert_eq!(Unit::PerSecond("calls", 1).express(1_000, elapsed), 2_000.0);
        assert_eq!(Unit::PerSecond("deliveries", 16).express(1_000, elapsed), 32_000.0);
        assert!(Unit::Nanos.is_better(1.0, 2.0));
        assert!(Unit::PerSecond("calls", 1).is_better(2.0, 1.0));
    }
}
