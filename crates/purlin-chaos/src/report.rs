//! The result of an experiment.

use std::fmt;

use serde::Serialize;

/// How an experiment ended.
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
}

/// The result of an experiment, with its evidence.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Report {
    /// The name of the experiment.
    pub experiment: String,
    /// How the experiment ended.
    pub verdict: Verdict,
    /// The reason, unless the verdict is `Passed` or `Planned`.
    pub why: Option<String>,
    /// The planned steps.
    pub plan: Vec<String>,
    /// The steps that began.
    pub steps: Vec<StepReport>,
    /// The nodes that did not confirm the end of the experiment. They heal when their lease expires.
    pub unconfirmed: Vec<String>,
    /// The duration of the run.
    pub lasted_ms: u64,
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
            Verdict::NotRecovered => "failed",
            Verdict::NoEffect => "did not have its expected effect",
            Verdict::Interrupted => "was interrupted",
            Verdict::Unknown => "has an unknown result",
        };
        write!(f, "{} {verdict}", self.experiment)?;
        self.why.as_ref().map_or(Ok(()), |why| write!(f, ": {why}"))
    }
}
