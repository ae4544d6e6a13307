//! Purlin's keys, locks and elections, backed by an existing etcd cluster.
//!
//! [`Etcd`] implements the traits of [`purlin_services`], so code written against them runs
//! on either etcd or a Purlin group. One test suite checks both backends.
//!
//! ```no_run
//! # mod purlin {
//! #     pub use purlin_etcd as etcd;
//! #     pub use purlin_services as services;
//! # }
//! use purlin::etcd::{Etcd, EtcdConfig};
//! use purlin::services::lock::{Holding, LockError, LockOptions, LockService};
//!
//! // Works with any backend.
//! async fn close_books(locks: &impl LockService) -> Result<(), LockError> {
//!     let guard = locks.lock("books", LockOptions::default()).await?;
//!     guard.fenced_write_boxed("books/closed", "2031").await?;
//!     Ok(())
//! }
//!
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let etcd = Etcd::new(EtcdConfig::at(["http://127.0.0.1:2379"]))?;
//! close_books(&etcd).await?;
//! # Ok(()) }
//! ```
//!
//! # Differences from a Purlin group
//! - etcd counts leases in whole seconds, with a minimum of about two. A time to live is rounded
//!   up.
//! - Restoring a backup rolls back the state, including fencing tokens.
//! - When the leader's disk hangs or the leader changes, releases before 3.5.23 may expire a
//!   renewed lease or confirm the renewal of an expired one. The holder notices late, but its
//!   [`fenced_write`](purlin_services::Holding::fenced_write) calls are still refused.
//! - A transaction has at most 128 operations in total (`--max-txn-ops`), and a request at most 1.5
//!   MiB (`--max-request-bytes`). A larger request is refused and has no effect.
//! - A write that finds the database full (`--quota-backend-bytes`) may have been done. Its outcome
//!   is unknown.
//! - A user needs read permission on the keys that it writes, because a write returns the previous
//!   version. A user with only write permission is refused.
//! - Keys that are not valid UTF-8 belong to other programs and are skipped.
//! - Locks are ordinary keys. The lock `NAME` uses the prefix `purlin/locks/NAME/`, and an election
//!   uses `purlin/elections/NAME/`. The format matches etcd's own clients, so
//!   `etcdctl lock purlin/locks/NAME` waits in the same queue.
//!
//! In reading order:
//! - `config`: [`EtcdConfig`]
//! - `connection`: failover between members, and the outcome of failed calls
//! - `kv`: translates key operations and transactions to etcd requests
//! - `lease`: keys that exist while their writer renews a lease
//! - `watch`: [`EtcdWatch`]
//! - `claims`: locks and elections: [`EtcdGuard`] and [`EtcdObserver`]
//! - `wire`: the messages

mod claims;
mod config;
mod connection;
mod kv;
mod lease;
mod watch;
mod wire;

use std::{sync::Arc, time::Duration};

pub use claims::{EtcdGuard, EtcdObserver};
pub use config::{ConfigError, EtcdConfig, EtcdTls, EtcdUser};
pub use watch::EtcdWatch;

use connection::Connections;

/// A client for an etcd cluster. Clones share one connection.
///
/// # Guarantees
/// Those of the traits it implements: [`KvStore`](purlin_services::KvStore),
/// [`LockService`](purlin_services::LockService) and
/// [`ElectionService`](purlin_services::ElectionService).
#[derive(Debug, Clone)]
pub struct Etcd {
    connections: Arc<Connections>,
    within: Duration,
}

impl Etcd {
    /// Creates a client, which connects on first use.
    ///
    /// # Errors
    /// [`ConfigError`].
    pub fn new(config: EtcdConfig) -> Result<Self, ConfigError> {
        let EtcdConfig { within, .. } = config;
        Ok(Self { connections: Arc::new(Connections::new(&config)?), within })
    }

    /// Returns a handle whose calls time out after `within`.
    #[must_use]
    pub fn within(&self, within: Duration) -> Self {
        Self { within, ..self.clone() }
    }
}
