//! What the detectors report: verdicts and the matrix of all pairs.

use serde::{Deserialize, Serialize};

/// The longest row that a report has in full.
const COMPLETE_LINKS_MAX: usize = 64;
/// How many of its first links a longer row keeps, and how many of its other broken ones.
const ABRIDGED_LINKS: usize = 16;

/// A kind of fault that is detected while the cluster runs.
// The order of the variants is part of the wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub enum Detector {
    /// A node answers far more slowly than the others.
    #[serde(rename = "SLOW-001")]
    SlowNode,
    /// Packets between two nodes arrive in one direction only.
    #[serde(rename = "NET-001")]
    OneWayPartition,
    /// A node answers probes, but calls to it fail.
    #[serde(rename = "GRAY-001")]
    GrayFailure,
    /// A node's wall clock differs from the others.
    #[serde(rename = "CLOCK-001")]
    ClockOffset,
    /// A Raft group changes its leader repeatedly.
    #[serde(rename = "ELECT-001")]
    RepeatedElections,
    /// A queue fills faster than it is emptied.
    #[serde(rename = "QUEUE-001")]
    GrowingQueue,
    /// A node stays busy with requests, and few of them succeed.
    #[serde(rename = "LOAD-001")]
    MetastableOverload,
}

impl Detector {
    /// All detectors.
    pub const ALL: &[Self] = &[
        Self::SlowNode,
        Self::OneWayPartition,
        Self::GrayFailure,
        Self::ClockOffset,
        Self::RepeatedElections,
        Self::GrowingQueue,
        Self::MetastableOverload,
    ];

    /// The id of the matching check of `purlin review`, such as `SLOW-001`.
    #[must_use]
    pub fn id(self) -> &'static str {
        self.names().0
    }

    /// The code of the alarm and the name of its page, such as `slow_node`.
    #[must_use]
    pub fn code(self) -> &'static str {
        self.names().1
    }

    fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::SlowNode => ("SLOW-001", "slow_node"),
            Self::OneWayPartition => ("NET-001", "one_way_partition"),
            Self::GrayFailure => ("GRAY-001", "gray_failure"),
            Self::ClockOffset => ("CLOCK-001", "clock_offset"),
            Self::RepeatedElections => ("ELECT-001", "repeated_elections"),
            Self::GrowingQueue => ("QUEUE-001", "growing_queue"),
            Self::MetastableOverload => ("LOAD-001", "metastable_overload"),
        }
    }
}

/// A fault that is present now, with its evidence.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = DetectorVerdict))]
#[non_exhaustive]
pub struct Verdict {
    /// The detector that found the fault.
    pub id: Detector,
    /// The affected nodes. For a one-way partition: the sender, then the nodes it cannot reach.
    pub nodes: Vec<String>,
    /// The affected queue, group or service. Empty if the fault concerns the whole node.
    pub subject: String,
    /// When the fault began, in Unix milliseconds on the reporting node's clock.
    pub since_ms: u64,
    /// The measurements behind the verdict.
    pub numbers: Vec<Measurement>,
    /// The fault, its numbers and its effect in one sentence.
    pub text: String,
}

/// One number of a verdict.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct Measurement {
    /// What was measured, with its unit, such as `round_trip_us`.
    pub name: String,
    /// The measured value.
    pub value: i64,
}

/// What one node measures: its row of the matrix of all pairs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = DetectorRow))]
#[non_exhaustive]
pub struct Row {
    /// The measuring node.
    pub node: String,
    /// One link per other member, sorted by name. If there are more than 64, a report has only the
    /// first 16, and up to 16 broken ones.
    pub links: Vec<Link>,
}

impl Row {
    /// Shortens a long row, so that a report does not grow with the square of the cluster's size.
    pub(crate) fn abridged(mut self) -> Self {
        if self.links.len() > COMPLETE_LINKS_MAX {
            let mut broken = self.links.split_off(ABRIDGED_LINKS);
            broken.retain(|link| matches!(link.reach, Reach::InboundOnly | Reach::None));
            // Every row has the members that are down. Only this row has its one-way faults.
            broken.sort_by_key(|link| link.reach == Reach::None);
            broken.truncate(ABRIDGED_LINKS);
            broken.sort_by(|a, b| a.to.cmp(&b.to));
            self.links.extend(broken);
        }
        self
    }
}

/// The path from a row's node to another member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = DetectorLink))]
#[non_exhaustive]
pub struct Link {
    /// The other member.
    pub to: String,
    /// The directions in which datagrams arrive.
    pub reach: Reach,
    /// The latest round trip in microseconds.
    pub rtt_us: Option<u64>,
    /// How far the member's wall clock is ahead of this node's, in milliseconds.
    pub clock_offset_ms: Option<i64>,
    /// The true offset is within this many milliseconds of `clock_offset_ms`.
    pub clock_error_ms: Option<u64>,
}

/// The directions in which datagrams arrive between a row's node and another member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Reach {
    /// The member answers probes.
    Both,
    /// The member's datagrams arrive, but it receives none from the row's node.
    InboundOnly,
    /// Nothing arrives from the member.
    None,
    /// Not measured: the member is new, runs an older release, or has its detectors off.
    Unknown,
}

/// `GET /v1/detectors`: the verdicts, and the measurements of all members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = DetectorsReport))]
#[non_exhaustive]
pub struct Report {
    /// The answering node.
    pub node: String,
    /// Whether the answering node runs detectors. If not, it has no verdicts.
    pub enabled: bool,
    /// The current verdicts.
    pub verdicts: Vec<Verdict>,
    /// One row per member that answered, sorted by name.
    pub matrix: Vec<Row>,
    /// Members that are down, or sent no valid answer in time.
    pub unanswered: Vec<String>,
    /// Members without detectors: an older release, or a build without the `health` feature.
    pub unsupported: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(links: usize) -> Row {
        let link = |n: usize| Link {
            to: format!("n{n:04}"),
            reach: match n {
                500..600 => Reach::None,
                900 => Reach::InboundOnly,
                _ => Reach::Both,
            },
            rtt_us: None,
            clock_offset_ms: None,
            clock_error_ms: None,
        };
        Row { node: "me".to_owned(), links: (0..links).map(link).collect() }
    }

    #[test]
    fn only_a_long_row_is_cut_to_its_first_and_its_broken_links() {
        assert_eq!(row(64).abridged(), row(64));
        let kept = row(1_000).abridged().links.into_iter().map(|link| link.to);
        let expected = (0..16).chain(500..515).chain([900]).map(|n| format!("n{n:04}"));
        assert_eq!(Vec::from_iter(kept), Vec::from_iter(expected));
    }
}
