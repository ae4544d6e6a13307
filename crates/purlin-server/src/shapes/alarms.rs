//! JSON bodies for alarms.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// `GET /v1/alarms`: the cluster's current alarms, errors first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AlarmsReport {
    /// The answering node.
    pub node: String,
    /// The active alarms. Empty if there are no problems.
    pub alarms: Vec<AlarmReport>,
    /// Members that did not report their alarms in time.
    pub unanswered: Vec<String>,
}

/// One current problem and its effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AlarmReport {
    /// `no_majority`, `no_leader`, `voter_down`,
    /// `disk`, `certificate`, `group`, `program`, `slow_node`,
    /// `one_way_partition`, `gray_failure`, `clock_offset`, `repeated_elections`, `growing_queue`,
    /// `metastable_overload`, `tokens`, `work_file`, `outbox`, `chaos_experiment` or `other_history`.
    #[schema(example = "no_majority")]
    pub code: String,
    /// Whether the alarm is an error or a warning.
    pub severity: Severity,
    /// Cause, effect and, where there is one, remedy, in one sentence.
    pub text: String,
    /// The affected node, or `null` for a cluster-wide alarm.
    pub node: Option<String>,
}

/// The severity of an alarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Requests are being refused, or a component is not running.
    Error,
    /// Requests will be refused unless an operator acts, or a failed operation is being retried.
    Warning,
}
