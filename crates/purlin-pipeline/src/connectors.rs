//! Sources and sinks for Purlin's own topics, events, tables and jobs.
//!
//! Each connector has a builder that takes the capability's handle. Its `Options` type deserializes from a
//! table of the work file: `check` refuses invalid options without I/O, and `open` builds the connector.
//!
//! The sinks for events, tables and jobs commit [`Batch::idempotency_key`](crate::Batch::idempotency_key)
//! with each write, so a message that is delivered again has no second effect.

mod event_sink;
mod event_source;
mod job_sink;
mod job_source;
mod keys;
mod log;
mod table_sink;
mod table_source;
mod text;
mod topic_sink;
mod topic_source;

pub use self::{
    event_sink::{EventSink, EventSinkOptions},
    event_source::{EventSource, EventSourceOptions},
    job_sink::{JobSink, JobSinkOptions},
    job_source::{JobSource, JobSourceOptions},
    table_sink::{TableSink, TableSinkOptions},
    table_source::{TableSource, TableSourceOptions},
    text::Text,
    topic_sink::{TopicSink, TopicSinkOptions},
    topic_source::{TopicSource, TopicSourceOptions},
};
