//! Raft consensus: the same commands, in the same order, on a majority of configured members.
//!
//! The layers below this crate keep local views, such as which nodes are alive and who owns a name.
//! Views may differ across a partition, which is not acceptable for a lock. Here a group of
//! configured members agrees on a log of commands. Each member applies the log to a deterministic
//! state machine, so all reach the same state. The minority side refuses requests.
//!
//! In reading order:
//! - [`machine`]: the state machine that a user writes: [`Machine`], [`Meta`] and [`Effects`]
//! - [`disk`]: [`DiskMachine`], a state machine whose state is in a file
//! - [`snapshot`]: state as a sequence of records, written and read back; `stored`: their bound
//! - [`hosted`]: the pure wrapper around a user's machine, which adds sessions, timers, monitors,
//!   an outbox, versions and panic handling
//! - [`erased`]: the type-erased hosted machine that the engine drives
//! - [`replay`]: a determinism check for a machine's tests
//! - `engine`: votes, replication and leader leases; wraps openraft
//! - [`node`]: [`Raft`], which runs all groups of a node
//! - `quiet`: stops the heartbeats of idle groups
//! - [`group`]: [`Group`], the handle for commands and reads
//! - [`placement`]: chooses voters so that a majority survives the loss of one zone
//! - `election_backoff`: backoff after a failed election
//! - `preference`: the preferred zone for a leader
//! - `effect_queues`: the order in which a machine's effects may run
//! - `leader_tasks`: the leader's background work; `message_sink`: where it sends messages
//!
//! # Source
//! Ongaro and Ousterhout 2014 (Raft), Ongaro 2014 §6.3 (sessions); Schneider 1990 (the state
//! machine approach).

mod deprecated;
pub mod disk;
mod effect_queues;
mod election_backoff;
mod engine;
#[doc(hidden)]
pub mod erased;
pub mod error;
pub mod group;
pub mod hosted;
mod leader_tasks;
pub mod machine;
mod message_sink;
pub mod node;
pub mod placement;
mod preference;
mod quiet;
pub mod replay;
pub mod snapshot;
mod stored;

pub use disk::{DiskMachine, OnDisk, Rows};
pub use engine::logs::show_engine_logs;
pub use erased::ErasedMachine;
pub use error::{CommandError, ReadError};
pub use group::{Committed, Group, GroupStatus, ReadResult, Role};
pub use hosted::Hosted;
pub use machine::{Effects, LogTime, Machine, Meta};
/// The encoding of commands, replies and snapshots. Import it by this name to use its derives.
pub use minicbor;
pub use node::{Dependencies, ManageError, Raft, RaftConfig, Recovery, RowsConfig, Timing};

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::{
    erased::Erased,
    group::{Done, Seen},
    node::Ground,
};
