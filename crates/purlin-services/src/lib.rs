//! Backend-independent traits for keys, locks and elections.
//!
//! Code written against these traits runs on a group of this cluster (`Coordinator`) or on an
//! existing etcd (`Etcd`, with the façade crate's `etcd` feature). The traits promise only what
//! both backends guarantee, and one test suite checks both. Shared locks, semaphores, sequences,
//! barriers and stale reads are available only on `Coordinator`.
//!
//! ```
//! # mod purlin { pub use purlin_services as services; }
//! use purlin::services::lock::{Holding, LockError, LockOptions, LockService};
//!
//! /// Closes the books on one node at a time. A former holder that resumes after a pause cannot
//! /// write.
//! async fn close_books(locks: &impl LockService) -> Result<(), LockError> {
//!     let guard = locks.lock("books", LockOptions::default()).await?;
//!     guard.fenced_write_boxed("books/closed", "2031").await?;
//!     Ok(())
//! }
//! ```
//!
//! # Three outcomes
//! Every error reports whether the operation may have taken effect: [`kv::KvError::outcome`],
//! [`lock::LockError::outcome`]. On either backend, a write that times out after it was sent is
//! *unknown*.
//!
//! # In reading order
//! - [`kv`], [`lock`], [`election`]: one trait each, with its data and errors
//! - [`follow`]: streams of key changes and leader changes
//! - [`feed`]: the snapshot and the changes of any store
//! - [`resource`], [`limits`], [`error`]: names, limits and errors that all backends share
//! - [`keeper`]: renews a lease and decides when its holder must stop
//! - [`lease`]: named leases held by nodes, for singletons and leased names
//! - [`fence`]: checks fencing tokens at an external resource

#[doc(hidden)]
pub mod cbor_bytes;
mod deprecated;
pub mod election;
pub mod error;
pub mod feed;
pub mod fence;
pub mod follow;
pub mod keeper;
pub mod kv;
pub mod lease;
pub mod limits;
pub mod lock;
mod log_time;
pub mod resource;
#[doc(hidden)]
pub mod validate;

use std::time::Duration;

pub use election::ElectionService;
pub use follow::Follow;
pub use kv::KvStore;
pub use lock::{Holding, LockService};
pub use log_time::LogTime;

/// The default timeout of a call.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
