//! Programs written against each release compile and work.
//!
//! Add to these files for each release. Never edit them to fit a change of the library: users cannot
//! be asked to make that edit.

#![allow(deprecated, reason = "released names stay as deprecated aliases")]

mod jobs;
mod paths;
mod program;
#[cfg(all(feature = "etcd", feature = "otel", feature = "postgres", feature = "redis"))]
mod second_paths;
