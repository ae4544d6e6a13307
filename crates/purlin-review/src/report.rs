//! The result of a review.

use std::fmt;

use purlin_core::WallTime;
use serde::{Deserialize, Serialize};

use crate::{Change, InputError, Snapshot, Topology};

/// The outcome of every check, with the members that did not answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Report {
    /// The cluster's name.
    pub cluster: String,
    /// The node that ran the review.
    pub node: String,
    /// When the review ran, in milliseconds since the Unix epoch.
    pub at: WallTime,
    /// The members whose facts are missing.
    pub unanswered: Vec<Unanswered>,
    /// One finding per check, worst first.
    pub findings: Vec<Finding>,
    /// The time of the earlier review that `changes` refers to.
    pub compared_with: Option<WallTime>,
    /// The outcomes that changed since that review.
    pub changes: Vec<Change>,
    /// Remarks on accepted risks that have expired or match no finding.
    pub warnings: Vec<String>,
    /// Members, voters and replicas, for [`Topology::survives`].
    pub topology: Topology,
}

/// A member whose facts are missing from a report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Unanswered {
    /// The member's name.
    pub node: String,
    /// Why its facts are missing.
    pub reason: String,
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Finding {
    /// The stable id of the check, such as `QUORUM-001`.
    pub id: String,
    /// The question that the check answers. Yes means pass.
    pub question: String,
    /// The outcome.
    pub outcome: Outcome,
    /// How much a failure of this check matters.
    pub severity: Severity,
    /// What was found, or why the check was skipped. At most ten lines.
    pub evidence: Vec<String>,
    /// The first of the consecutive stored reviews that found a problem.
    pub since: Option<WallTime>,
    /// The consequence. Empty unless a problem was found.
    pub impact: String,
    /// The remedy, with commands and configuration lines in backticks. Empty if none is needed.
    pub fix: String,
    /// The reason and expiry date, if the risk is accepted.
    pub accepted: Option<String>,
}

/// The outcome of a check. Worse outcomes are greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// The check found no problem.
    Pass,
    /// The check does not apply, or facts are missing.
    Skipped,
    /// The cluster works, but has a risk.
    Issues,
    /// The cluster is unsafe or impaired now.
    Fail,
}

/// How much a failure of a check matters. Worse severities are greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Wasted resources, or harder operation.
    Low,
    /// Degraded service.
    Medium,
    /// One more event can cause an outage or lose data.
    High,
    /// An outage or data loss.
    Critical,
}

impl Report {
    /// Returns the finding of the check `id`.
    #[must_use]
    pub fn finding(&self, id: &str) -> Option<&Finding> {
        self.findings.iter().find(|finding| finding.id == id)
    }

    /// Returns the findings with issues or a failure whose risk is not accepted, worst first.
    pub fn problems(&self) -> impl Iterator<Item = &Finding> {
        self.findings.iter().filter(|finding| finding.is_problem())
    }

    /// Sets `changes` from the last snapshot at or before `since`, or else from the oldest one.
    pub fn compare(&mut self, history: &[Snapshot], since: WallTime) {
        let earlier = history.iter().rfind(|old| old.at <= since).or_else(|| history.first());
        self.compared_with = earlier.map(|earlier| earlier.at);
        self.changes = earlier.map(|old| Snapshot::of(self).changes_since(old)).unwrap_or_default();
    }

    /// Encodes the report as one line of JSON.
    #[must_use]
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("a report is plain data")
    }

    /// Decodes the JSON of a report.
    ///
    /// # Errors
    /// [`InputError`] if the bytes are not a report.
    pub fn from_json(bytes: &[u8]) -> Result<Self, InputError> {
        serde_json::from_slice(bytes)
            .map_err(|error| InputError(format!("invalid report: {error}")))
    }
}

impl Finding {
    /// Whether the check has issues or failed, and its risk is not accepted.
    #[must_use]
    pub fn is_problem(&self) -> bool {
        self.outcome >= Outcome::Issues && self.accepted.is_none()
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(["pass", "skipped", "issues", "fail"][*self as usize])
    }
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(["low", "medium", "high", "critical"][*self as usize])
    }
}
