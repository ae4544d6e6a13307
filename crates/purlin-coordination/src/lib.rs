//! Keys, locks, elections, semaphores, sequences and barriers on one Raft group.
//!
//! Every write costs a round trip to a majority and a disk flush, and the minority side of a
//! partition refuses requests. Use replicated data for state that must stay writable there.
//!
//! In reading order:
//! - [`machine`]: the deterministic state machine, with its commands and queries
//! - [`client`]: [`Coordinator`], which sends requests, waits for grants and renews leases
//! - `catalogue`: the record of all Raft groups, for readiness, safe stops and recovery

#[doc(hidden)]
pub mod backup;
mod capability;
#[doc(hidden)]
pub mod catalogue;
pub mod client;
mod deprecated;
pub mod machine;

pub use capability::{CoordinationCapability, CoordinationService, RaftSection};
pub use client::Coordinator;
pub use machine::Coordination;
