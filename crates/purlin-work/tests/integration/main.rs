//! The integration tests of jobs, workflows and stores.

#![allow(clippy::unwrap_used, reason = "a failed test panics")]

mod jobs;
mod stores;
mod workflows;
