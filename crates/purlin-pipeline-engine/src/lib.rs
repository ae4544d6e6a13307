//! Runs one pipeline on one node: a source, steps, batches and sinks.
//!
//! Applications use it through `purlin::pipelines`. A connector needs only this crate.
//!
//! # Guarantees
//! Delivery is at least once. A message is *settled* when every sink has accepted it, a step has filtered
//! it, or it is stored as a dead letter. The [`Ledger`] then records it, and only then is the source
//! acknowledged. A position that the source has passed and the ledger lacks is therefore a [`Hole`].
//!
//! # In reading order
//! - [`Message`], [`Failure`]; [`Source`] and [`Sink`]: what a connector implements
//! - [`Pipeline`], [`Flow`], [`Route`]: the definition; `process`: runs the steps of one message
//! - `core`: lanes, batches and acknowledgements. No I/O.
//! - [`Ledger`]: the record of one partition. No I/O.
//! - [`runner`]: runs the core, the steps and the connectors
//! - `testing` and `conformance`, with the feature `testing`: test kits for pipelines and for connectors

#[cfg(any(test, feature = "testing"))]
pub mod conformance;
mod core;
mod failure;
mod flow;
mod ledger;
mod message;
mod pipeline;
mod process;
mod ranges;
mod route;
#[doc(hidden)]
pub mod runner;
mod sink;
mod source;
mod status;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;

pub use futures_util::future::BoxFuture;

pub use self::{
    failure::{Failure, FailureKind},
    flow::Flow,
    ledger::{Counts, Hole, Ledger, Notation},
    message::{Input, MESSAGE_BYTES_MAX, Message, Origin, Output, Received},
    pipeline::{Limits, OnFailure, Pipeline},
    ranges::Ranges,
    route::Route,
    sink::{Batch, Batching, Sink},
    source::{
        Ack, Acks, CHUNK_BYTES, CHUNK_MESSAGES, Delivery, Description, Feed, Numbering,
        PROGRESS_EVERY, Partition, Placement, Progress, Source,
    },
    status::{
        DeadLetter, Halt, HotKey, PartitionStatus, SinkStatus, Stage, State, Status, TraceEntry,
    },
};
