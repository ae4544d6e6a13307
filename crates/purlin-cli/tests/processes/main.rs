//! Tests that run the `purlin` binary as real processes, and kill, pause, drain and feed them bad
//! input.
//!
//! All tests share one test binary, so it is linked only once. Only `support` knows how to start
//! the processes.

#![expect(clippy::unwrap_used, reason = "a failed setup should fail the test")]

mod access;
mod advise;
mod agreement;
mod backup;
mod backup_overwrite;
mod backup_postgres;
mod backup_repeats;
mod beam;
mod catalogue;
mod cells;
mod chart;
mod client_reference;
mod clients;
mod code_review;
mod commands;
mod contexts;
mod discovery;
mod documents;
mod embedded_programs;
mod eventstore;
mod experiments;
mod failure;
mod job_commands;
mod join;
mod monitoring;
mod names;
mod node;
mod operations;
#[cfg(feature = "otel")]
mod otlp;
mod pipeline_file;
mod pipelines;
mod programs;
mod raft_log;
mod recovery;
mod reference;
mod released_paths;
mod removals;
mod replicated;
mod returning_nodes;
mod review_records;
mod revocation;
mod rust_client;
mod service_manager;
mod settings;
mod shards;
mod status;
mod stored;
mod support;
mod tables;
mod topics;
mod tour;
mod up;
mod work_file;
