//! The seam between a node and its capabilities.
//!
//! Topics, caches, Raft and jobs are capabilities. Each implements two traits in its own crate, and
//! the node knows nothing else about it. An application adds a capability of its own in the same
//! way, and registers it with the node's builder. The guide page "Add a capability" has an example.
//!
//! Code that only uses a node needs none of this. Write a capability for a part that the node must
//! configure, stop, monitor or back up.
//!
//! # In reading order
//! - [`Capability`]: what is known before the start, such as keys and metrics, and the start
//! - [`Service`]: a running capability: its stop, [`Objection`], [`Backup`], [`Alarm`]s and [`Facts`]
//! - [`Host`]: what the node provides: clock, randomness, [`DataDir`], cluster, other capabilities
//! - [`config`]: keys and their values
//!
//! Hidden items serve Purlin's own crates, and may change in any release.

mod alarm;
mod backup;
mod capability;
pub mod config;
#[doc(hidden)]
pub mod contents;
#[doc(hidden)]
pub mod cut;
mod data_dir;
mod facts;
#[doc(hidden)]
pub mod high_water;
mod host;
#[cfg(feature = "cluster")]
#[doc(hidden)]
pub mod known_members;
#[cfg(feature = "cluster")]
#[doc(hidden)]
pub mod measure;
mod memory;
mod metric;
#[doc(hidden)]
pub mod node;
mod reserved;
#[doc(hidden)]
pub mod restoring;
#[doc(hidden)]
pub mod selection;
mod service;

pub use futures_util::{future::BoxFuture, stream::BoxStream};
#[doc(hidden)]
pub use purlin_process::{deploy, shape};

pub use self::{
    alarm::Alarm,
    backup::{Backup, BackupError, BackupPart, Page, Pages},
    capability::{BoxError, Capability, Grant},
    data_dir::{DataDir, DataDirError},
    facts::Facts,
    host::{Host, Missing, WeakHost},
    memory::resident_bytes,
    metric::Metric,
    reserved::{GroupMembers, Reserved},
    service::{Objection, Service, StopPhase},
};
