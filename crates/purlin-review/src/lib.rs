//! Production-readiness checks for a Purlin cluster: facts in, report out.
//!
//! This crate performs no I/O and reads no clock. `Node::review` collects the facts of a live
//! cluster, and `purlin review` prints the report. A review is a single measurement, so it does not
//! replace alerts on metrics.
//!
//! In reading order:
//! - [`Check`]: the catalogue, which is read from `checks.txt`
//! - [`ClusterFacts`], [`NodeFacts`] and [`Records`]: the input
//! - [`review`] and its [`Report`], which can be written as JSON, Markdown, SARIF or JUnit XML
//! - [`AcceptedRisks`]: findings that a team tolerates until a date
//! - [`Topology`]: whether the cluster would survive the loss of given nodes

mod accepted;
mod catalogue;
mod deprecated;
mod evaluation;
mod facts;
#[doc(hidden)]
pub mod formats;
mod records;
mod report;
mod rules;
#[cfg(test)]
mod tests;
mod text;
mod topology;

pub use self::{
    accepted::AcceptedRisks,
    catalogue::Check,
    evaluation::review,
    facts::{
        CellFacts, ClusterFacts, EventFacts, GroupFacts, MemberFacts, NodeFacts, PipelineFacts,
        ReplicaFacts, Reply, TableFacts, Timeouts, Usage, VerdictFacts, WorkFacts,
    },
    records::{Change, Drill, HISTORY_MAX, OperatorAnswer, Records, Snapshot},
    report::{Finding, Outcome, Report, Severity, Unanswered},
    text::parse_date,
    topology::{Danger, Member, Quorum, Topology},
};
#[doc(hidden)]
pub use {deprecated::Answer, text::one_line};

/// An invalid check id, answer or file. Nothing was changed. The text names the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InputError(String);
