//! The result of an experiment, or of a run on a temporary cluster.

use std::{collections::BTreeMap, fmt, path::PathBuf};

use serde::Serialize;

/// How a run ended. The last four verdicts judge a history, which only a temporary cluster has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Verdict {
    /// Every fault took effect, and the steady state held before, during and after it.
    Passed,
    /// A dry run found no reason to refuse the experiment.
    Planned,
    /// No fault was injected.
    Refused,
    /// The steady state was violated, so the faults were healed early.
    Aborted,
    /// The steady state did not return in time.
    NotRecovered,
    /// A fault did not have the expected effect, so the experiment proves nothing.
    NoEffect,
    /// An operator, a limit or an expired lease ended the experiment early.
    Interrupted,
    /// The driver lost its connection. The faults end with their leases.
    #[default]
    Unknown,
    /// The history is linearizable, and no lock had two holders.
    Holds,
    /// The history violates a guarantee.
    Violated,
    /// The checker gave up on the history.
    Undecided,
    /// A node exited although no fault ended it.
    NodeEnded,
}

/// The result of an experiment, with its evidence.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Report {
    /// The name of the experiment.
    pub experiment: String,
    /// How the experiment ended.
    pub verdict: Verdict,
    /// The reason, unless the verdict is `Passed`, `Planned` or `Holds`.
    pub why: Option<String>,
    /// The planned steps.
    pub plan: Vec<String>,
    /// The steps that began.
    pub steps: Vec<StepReport>,
    /// The nodes that did not confirm the end of the experiment. They heal when their lease expires.
    pub unconfirmed: Vec<String>,
    /// The duration of the run.
    pub lasted_ms: u64,
    /// What the clients of a temporary cluster observed. An experiment has no clients.
    #[serde(flatten)]
    pub workload: Option<WorkloadReport>,
}

/// The clients' operations in a run on a temporary cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct WorkloadReport {
    /// The seed that reproduces the schedule.
    pub seed: u64,
    /// Client operations, counted by outcome.
    pub operations: Counts,
    /// The longest interval in which no operation had the outcome done.
    pub longest_silence_ms: u64,
    /// Injected faults, counted by kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// The number of packets dropped by injected faults.
    pub packets_dropped: u64,
    /// Where the history is, if it was kept.
    pub history: Option<PathBuf>,
    /// Where the nodes' files and logs are, if they were kept.
    pub folder: Option<PathBuf>,
}

/// Operation counts by outcome.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Counts {
    /// Operations that a node acknowledged.
    pub done: u64,
    /// Operations that had no effect.
    pub not_done: u64,
    /// Operations that may have taken effect.
    pub unknown: u64,
}

impl Counts {
    /// Returns the number of operations of any outcome.
    #[must_use]
    pub fn all(self) -> u64 {
        self.done + self.not_done + self.unknown
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} done, {} not done, {} unknown", self.done, self.not_done, self.unknown)
    }
}

/// The result of one step.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct StepReport {
    /// Describes the faults.
    pub faults: String,
    /// The nodes on which the faults were injected.
    pub targets: Vec<String>,
    /// What the agents measured while the faults were active.
    pub evidence: Vec<String>,
    /// The longest time for which a probe failed on a node that had to keep working.
    pub longest_outage_ms: u64,
    /// The time from healing until the steady state was confirmed.
    pub recovery_ms: Option<u64>,
}

/// Shows the verdict in one line.
impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = match self.verdict {
            Verdict::Passed => "passed: the steady state held before, during and after each fault",
            Verdict::Planned => "can run; this dry run injected nothing",
            Verdict::Refused => "was refused",
            Verdict::Aborted => "was aborted",
            Verdict::NotRecovered | Verdict::Violated | Verdict::NodeEnded => "failed",
            Verdict::NoEffect => "did not have its expected effect",
            Verdict::Interrupted => "was interrupted",
            Verdict::Unknown | Verdict::Undecided => "has an unknown result",
            Verdict::Holds => {
                let all = self.workload.as_ref().map_or(0, |it| it.operations.all());
                return write!(
                    f,
                    "holds: {all} operations are linearizable; no lock had two holders"
                );
            }
        };
        write!(f, "{} {verdict}", self.experiment)?;
        self.why.as_ref().map_or(Ok(()), |why| write!(f, ": {why}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fields(report: &Report) -> String {
        let json = serde_json::to_value(report).unwrap();
        let mut names: Vec<_> = json.as_object().unwrap().keys().cloned().collect();
        names.sort();
        names.join(" ")
    }

    #[test]
    fn only_a_temporary_cluster_adds_the_fields_of_its_workload() {
        let mut report = Report::default();
        assert_eq!(fields(&report), "experiment lasted_ms plan steps unconfirmed verdict why");
        report.workload = Some(WorkloadReport::default());
        assert_eq!(
            fields(&report),
            "experiment faults folder history lasted_ms longest_silence_ms operations \
             packets_dropped plan seed steps unconfirmed verdict why"
        );
    }
}
