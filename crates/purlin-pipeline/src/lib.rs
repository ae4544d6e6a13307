//! Pipelines: messages from a source pass through steps and batches to sinks, at least once, with an audit.
//!
//! Use one to consume a broker, a table or a file. For work that your own code creates, use jobs.
//!
//! # In reading order
//! - [`Pipeline`], [`Source`], [`Sink`]: the definition, from `purlin-pipeline-engine`
//! - [`Pipelines`]: starts pipelines on a node; [`PipelineHandle`]: operates one from any member
//! - [`Audit`], [`Letter`]: what the ledger proves, and the dead letters
//! - `run`, `leases`: one pipeline on one node; `control`: the commands between members
//! - `store`: the tables of ledgers, limits and dead letters

mod audit;
mod capability;
mod connectors;
mod control;
mod error;
mod handle;
mod leases;
mod letters;
mod pipelines;
mod report;
mod run;
mod store;

pub use purlin_connectors::*;
pub use purlin_pipeline_engine::*;

#[doc(hidden)]
pub use self::capability::backup::read_page as read_backup_page;
pub use self::{
    audit::{Audit, MissingRange, PartitionAudit, Verdict},
    capability::{PipelinesCapability, PipelinesService},
    connectors::*,
    error::PipelineError,
    handle::PipelineHandle,
    letters::{Letter, LetterContent, LetterPage, Replayed},
    pipelines::Pipelines,
    report::{
        Applied, NodeStatus, NodeTrace, Overrides, PipelineStatus, RateLimit, SinkInfo, Trace,
        Unanswered,
    },
};
