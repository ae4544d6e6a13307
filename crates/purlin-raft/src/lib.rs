//! Raft consensus, and the keys, locks and elections built on it.
//!
//! - [`client`]: keys, locks, elections, semaphores, sequences and barriers
//! - [`services`]: traits for code that runs on either a Raft group or etcd
//! - [`machine`], [`group`], [`node`]: write and run your own replicated state machine
//!
//! This crate only re-exports `purlin-consensus`, `purlin-coordination` and `purlin-services`.

#[doc(inline)]
pub use purlin_consensus::*;
#[doc(inline)]
pub use purlin_coordination::{client, machine as coordination};
#[doc(inline)]
pub use purlin_services as services;
