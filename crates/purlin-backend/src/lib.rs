//! What the capabilities with a store of their own share. It is not meant for applications.
//!
//! Such a store is on the node's disk, in a Raft group or in PostgreSQL. This crate chooses among
//! them and opens them. It knows nothing about the commands or the state of a store.
//!
//! # In reading order
//! - [`StoreSpec`], [`StoreKind`]: which store the settings select
//! - [`Record`]: the file that prevents an accidental change of the store
//! - [`FirstUse`], [`Deferred`]: no task and no file exists until the store is used
//! - `GroupManager`, with the feature `replicated`: forms a group with the members of `main`
//! - `GroupClient`, with the same feature: sends commands and queries to a machine on disk
//! - `database`, with the feature `postgres`: connections that work behind a pooler

mod choice;
#[cfg(feature = "replicated")]
mod client;
#[cfg(feature = "postgres")]
#[doc(hidden)]
pub mod database;
mod deferred;
mod error;
mod failover;
mod first_use;
#[cfg(feature = "replicated")]
mod group;
pub mod json;
mod record;

#[cfg(feature = "replicated")]
#[doc(hidden)]
pub use self::client::confirm_index;
#[cfg(feature = "postgres")]
pub use self::database::{DatabaseUrl, postgres_options};
pub use self::{
    choice::{StoreKind, StoreSpec, scrub_every},
    deferred::{Deferred, wait_after},
    error::{BATCH_BYTES_MAX, StoreError},
    failover::FailoverCheck,
    first_use::FirstUse,
    record::{Founders, Record},
};
#[cfg(feature = "replicated")]
pub use self::{
    client::{GroupClient, Merging, POLL_TIMEOUT, REQUEST_TIMEOUT},
    group::GroupManager,
};
