//! Tests that run the `purlin` binary as real processes, and kill, pause, drain and feed them bad
//! input.
//!
//! All tests share one test binary, so it is linked only once. Only `support` knows how to start
//! the processes.

#![expect(clippy::unwrap_used, reason = "a test that cannot set up its scene has failed")]

mod agreement;
mod commands;
mod failure;
mod names;
mod node;
mod programs;
mod raft_log;
mod replicated;
mod status;
mod stored;
mod support;
mod topics;
mod up;
