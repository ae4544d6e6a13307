//! Runs commands and HTTP calls as jobs and workflow steps, and connects jobs to topics.
//!
//! A node serves the [`WorkFile`] that its setting `work.file` names. `docs/operations/work-file.md`
//! describes the format, and `work.toml` in this crate is an example. Each try of a command starts
//! two processes, so write a worker in Rust for thousands of jobs a second.
//!
//! In reading order:
//! - `file`: [`WorkFile`]; `table` reads its TOML, and `template` its placeholders
//! - `registration`: stores the entries of a file
//! - `action`: one try, of a `command` or of an HTTP `request`; `json` reads its values
//! - `script`: the commands that would run a value as code
//! - `workflow`: a list of steps as a workflow
//! - `pipeline`: the tables `[pipelines.NAME]`, with the feature `pipelines`
//! - `topics`: [`Trigger`] and [`publish_endings`]; `scopes`: triggers on the event store

#![cfg(unix)]

mod action;
mod applied;
mod capability;
mod command;
mod file;
mod json;
mod long_output;
#[cfg(feature = "pipelines")]
mod pipeline;
mod registration;
mod request;
#[cfg(feature = "events")]
mod scopes;
mod script;
mod table;
mod template;
#[cfg(test)]
mod tests;
mod topics;
mod workflow;

pub use self::capability::{ExternalCapability, ExternalService};
pub use self::{
    action::Host,
    file::{FileError, WorkFile},
    topics::{Trigger, publish_endings},
};
