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
//! - `database`, with the feature `postgres`: connections that work behind a pooler

mod choice;
#[cfg(feature = "postgres")]
#[doc(hidden)]
pub mod database;
mod deferred;
mod error;
mod first_use;
#[cfg(feature = "replicated")]
mod group;
mod record;

#[cfg(feature = "postgres")]
pub use self::database::{DatabaseUrl, postgres_options};
#[cfg(feature = "replicated")]
pub use self::group::GroupManager;
pub use self::{
    choice::{StoreKind, StoreSpec},
    deferred::{Deferred, wait_after},
    error::{BATCH_BYTES_MAX, StoreError},
    first_use::FirstUse,
    record::{Founders, Record},
};
