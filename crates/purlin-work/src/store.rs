//! The [`Store`] trait and its three back ends.
//!
//! A store only orders commands, stamps them with the time and keeps them. The engine makes every
//! decision, so jobs behave the same on each back end.
//!
//! | back end | feature | keeps commands in | serves |
//! |---|---|---|---|
//! | [`EmbeddedStore`] | | a log on the node's disk | one node |
//! | `ReplicatedStore` | `replicated` | a Raft group | a cluster |
//! | `PostgresStore` | `postgres` | a table | all nodes that reach the database |
//!
//! Check another implementation with the module `conformance`, behind the feature of that name.

mod embedded;
pub(crate) mod format;
pub(crate) mod numbering;
pub(crate) mod pinned;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
mod replica;
#[cfg(feature = "replicated")]
mod replicated;

use std::{fmt, time::Duration};

use futures_util::future::BoxFuture;
#[cfg(feature = "postgres")]
pub(crate) use purlin_backend::database;
pub use purlin_backend::{BATCH_BYTES_MAX, StoreError};
#[cfg(feature = "postgres")]
pub use purlin_backend::{DatabaseUrl, postgres_options};
use purlin_host::cut::Participant;
use purlin_work_engine::{Command, Query, QueryResult, Reply};

pub use self::embedded::{EmbeddedConfig, EmbeddedStore};
#[cfg(feature = "postgres")]
pub use self::postgres::{PostgresConfig, PostgresStore};
#[cfg(feature = "replicated")]
pub use self::replicated::{ReplicatedStore, WorkMachine};

/// The result of a request to a [`Store`].
pub type StoreFuture<'a, T> = BoxFuture<'a, Result<T, StoreError>>;

/// Orders and stores the commands of one engine.
pub trait Store: fmt::Debug + Send + Sync + 'static {
    /// Returns the name of the back end, such as `embedded`.
    fn name(&self) -> &'static str;

    /// Stores `commands`, applies them in order, and returns one reply for each.
    ///
    /// # Errors
    /// [`StoreError::outcome`] says whether the batch may have been stored. A batch above
    /// [`BATCH_BYTES_MAX`] is not done.
    ///
    /// # Guarantees
    /// A batch is stored completely or not at all, and at most once per call. No other command
    /// comes between its commands. No reply, query or poll shows it before it is durable.
    ///
    /// # Cancel safety
    /// If the future is dropped, the outcome is unknown.
    fn execute<'a>(&'a self, commands: &'a [Command]) -> StoreFuture<'a, Vec<Reply>>;

    /// Answers `query` from a state that includes every batch acknowledged before this call.
    ///
    /// # Errors
    /// The store is unreachable or closed.
    fn query<'a>(&'a self, query: &'a Query) -> StoreFuture<'a, QueryResult>;

    /// Repeats `query` after each batch until its answer is news. After `within` it returns the
    /// current answer, even if that is not news.
    ///
    /// The answer includes every batch that this handle acknowledged before the call. It may lack
    /// recent batches of other nodes.
    ///
    /// # Errors
    /// The store is unreachable or closed.
    fn poll<'a>(&'a self, query: &'a Query, within: Duration) -> StoreFuture<'a, QueryResult>;

    /// Ends waiting polls, refuses further requests, and releases files and connections.
    fn close(&self) -> BoxFuture<'_, ()>;

    /// Returns a number that identifies the history on every node, unless the store is local.
    #[doc(hidden)]
    fn history(&self) -> StoreFuture<'_, Option<u64>> {
        Box::pin(async { Ok(None) })
    }

    /// Returns what takes part in a cut, unless the store is a Raft group.
    #[doc(hidden)]
    fn pin(&self) -> StoreFuture<'_, Vec<Box<dyn Participant>>> {
        Box::pin(async { Ok(Vec::new()) })
    }
}
