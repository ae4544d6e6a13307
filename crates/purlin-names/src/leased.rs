//! Names that only one process may have at a time: each registration is a fenced lease.
//!
//! [`Registry`] stays available on both sides of a partition, so two processes can get the same
//! name. Here the name is first leased from a service that grants it to one node at a time, and the
//! holder is stopped before the lease can pass to another node. Each registration has a *fencing
//! token*, greater than that of every earlier registration of the name. A system that rejects
//! tokens below the greatest it has seen is safe from a paused process that resumes after its lease
//! has expired.
//!
//! Registering costs one request to the service and fails while the service is unreachable. Lookups
//! are local and may be slightly stale, because they read the entry that the holder publishes in
//! the registry. [`LeasedNames::holder`] asks the service instead.
//!
//! # Engines
//! Any implementation of [`Leases`](crate::lease::Leases). `purlin-services` provides
//! [`InMemoryLeases`](crate::lease::InMemoryLeases), for one OS process. Safety across nodes,
//! partitions and restarts requires consensus, as in `Node::leases` of the `purlin` crate.
//!
//! # Source
//! Leases: Gray and Cheriton 1989. Tokens: Burrows 2006 ("sequencers"); Kleppmann 2016.

use std::{
    fmt,
    sync::{Arc, Weak},
};

use purlin_core::{NodeId, watch};
use purlin_process::{AnyProcess, ExitReason, Metadata};
use purlin_services::{
    keeper::usable_for,
    lease::{Fencing, HeldLease, LeaseError, RETRY_INTERVAL},
};

use crate::{
    conflict::OnConflict,
    error::{DistError, check_key, check_scope},
    local_process::LocalProcess,
    registry::{RegisterOptions, Registry},
    reservations::{Name, Reservation},
    row::{Entry, Space},
    store::{NewRow, RowStore},
};

/// Prefix of the registry scopes in which the holders of leased names are published.
const SCOPE_PREFIX: &str = "leased/";
/// The metadata key that stores the fencing token of a leased name.
pub const TOKEN: &str = "purlin.token";

/// The leased names of one scope, each held by one process at a time. Cheap to clone. Created by
/// [`Registry::linearizable`].
///
/// # Guarantees
/// If the service meets the guarantees of [`Leases`](crate::lease::Leases), at most one running
/// process holds a name at a time. The exceptions are a process that chose [`OnConflict::Tell`],
/// never reaches an await point, or was paused with its whole node. Its fencing token then
/// identifies it as stale. Partitioned: on a side that cannot reach the service, registration fails
/// and holders lose their names within the TTL. Node killed: the name is freed when the lease
/// expires. Node drained or process exited: the name is freed immediately. Restarted: nothing is
/// persisted, so processes must register again.
///
/// ```no_run
/// # mod purlin { pub use purlin_names as names; }
/// # use std::{sync::Arc, time::Duration};
/// use purlin::names::{Registry, lease::{Fencing, Leases}};
/// # use purlin_process::{AnyProcess, Metadata};
/// # async fn example(registry: &Registry, leases: Arc<dyn Leases>, ledger: &AnyProcess)
/// # -> Result<(), Box<dyn std::error::Error>> {
/// let names = registry.linearizable(Fencing { leases, ttl: Duration::from_secs(10) })?;
/// let held = names.register("ledger", ledger, Metadata::default()).await?;
/// println!("{ledger:?} has fencing token {}", held.token);
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct LeasedNames {
    store: Arc<RowStore>,
    /// The registry scope in which holders are published.
    registry: Registry,
    fencing: Fencing,
}

impl fmt::Debug for LeasedNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeasedNames")
            .field("scope", &self.registry.scope_name())
            .field("fencing", &self.fencing)
            .finish_non_exhaustive()
    }
}

/// A process with a leased name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeasedName {
    /// The holder's registry entry. Its metadata includes the token under [`TOKEN`].
    pub entry: Arc<Entry>,
    /// The fencing token, greater than that of every earlier registration of the name.
    pub token: u64,
}

impl LeasedName {
    fn of(entry: Arc<Entry>) -> Option<Self> {
        let token = entry.metadata.get(TOKEN)?.parse().ok()?;
        Some(Self { entry, token })
    }
}

/// Sent as [`Info::Message`](purlin_process::Info::Message) to a process that lost the lease of its
/// name, if it registered with [`OnConflict::Tell`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseLost {
    /// The lost name.
    pub key: Arc<str>,
    /// The fencing token of the lost lease.
    pub token: u64,
    /// The reason why the lease was lost.
    pub why: String,
}

/// Why a process was not given a leased name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LeaseNameError {
    /// The key, metadata or process is invalid, or a limit was reached. Nothing was changed.
    #[error(transparent)]
    Refused(#[from] DistError),
    /// Another process holds the name, or its lease is still being released. Nothing was changed.
    #[error("name {key:?} is leased to node {by}")]
    Taken {
        /// The requested name.
        key: String,
        /// The node that holds the lease.
        by: NodeId,
    },
    /// The service did not reply in time. This node may hold the lease until it expires, but the
    /// process was not registered.
    #[error("name {key:?} may have been leased: {why}{mark}", mark = self.outcome().mark())]
    Unknown {
        /// The requested name.
        key: String,
        /// The underlying error.
        why: String,
    },
}

purlin_core::outcomes!(LeaseNameError {
    Refused(error) => NotDone, error.advice();
    Taken => NotDone, GiveUp;
    // If the lease was granted, a retry from this node gets the same lease.
    Unknown => Unknown, Retry;
});

impl Registry {
    /// Returns this scope's leased names, a separate namespace in which each name has one holder at
    /// a time. All nodes must use the same lease service in `fencing`. See
    /// [`leased`](crate::leased) for the available services.
    ///
    /// # Errors
    /// [`DistError::Length`] if the scope's name is too long once prefixed with `leased/`.
    pub fn linearizable(&self, fencing: Fencing) -> Result<LeasedNames, DistError> {
        LeasedNames::new(&self.store, self.scope_name(), fencing)
    }
}

impl LeasedNames {
    fn new(store: &Arc<RowStore>, scope: &str, fencing: Fencing) -> Result<Self, DistError> {
        let scope = format!("{SCOPE_PREFIX}{scope}");
        check_scope("scope", &scope)?;
        let registry = Registry::new(Arc::clone(store), &scope);
        Ok(Self { store: Arc::clone(store), registry, fencing: fencing.checked() })
    }

    fn name(&self, key: &str) -> Name {
        (self.registry.scope_name().into(), key.into())
    }

    /// Returns the lease name for `key`.
    fn lease_name(&self, key: &str) -> String {
        format!("name/{}/{key}", self.registry.scope_name())
    }

    /// Registers a local process as `key` until it exits, is unregistered or loses the lease.
    ///
    /// The lease is renewed five times per TTL. If renewal fails, the process is stopped with the
    /// reason, without handling its queued messages, and killed if it does not stop. Both happen
    /// before another node can acquire the lease. With [`OnConflict::Tell`], the process receives
    /// [`LeaseLost`] instead.
    ///
    /// # Units and limits
    /// As [`Registry::register`]. The request times out after the usable part of the TTL. Each name
    /// costs one task and five renewals per TTL, so this suits hundreds of names, not millions.
    ///
    /// # Errors
    /// [`LeaseNameError`]; no process has been given the name.
    ///
    /// # Cancel safety
    /// Dropping the future registers nothing. If the service has already granted the lease, other
    /// nodes can get the name once it expires.
    pub async fn register<'a>(
        &self,
        key: &str,
        process: impl Into<LocalProcess<'a>>,
        options: impl Into<RegisterOptions>,
    ) -> Result<LeasedName, LeaseNameError> {
        self.register_process(key, process.into().0.into_owned(), options.into()).await
    }

    async fn register_process(
        &self,
        key: &str,
        process: AnyProcess,
        options: RegisterOptions,
    ) -> Result<LeasedName, LeaseNameError> {
        check_key("key", key)?;
        // Run the local checks before contacting the service.
        self.store.check_metadata(&options.metadata)?;
        if process.pid().node != self.store.me {
            let node = process.pid().node.clone();
            return Err(DistError::Elsewhere { key: process.pid().to_string(), node }.into());
        }
        let taken = |by: NodeId| LeaseNameError::Taken { key: key.to_owned(), by };
        let Some(reservation) = self.store.leased.reserve(self.name(key)) else {
            return Err(taken(self.store.me.clone()));
        };
        let lease = self.lease(key).await.map_err(|error| match error {
            LeaseError::Held { by, .. } => taken(by),
            _ => LeaseNameError::Unknown { key: key.to_owned(), why: error.to_string() },
        })?;
        let token = (TOKEN.to_owned(), lease.token().to_string());
        let pairs = options.metadata.iter().map(|(key, value)| (key.to_owned(), value.to_owned()));
        let metadata: Metadata = pairs.filter(|(key, _)| key != TOKEN).chain([token]).collect();
        let on_conflict = options.on_conflict;
        let scope = Arc::clone(&reservation.name.0);
        let new_row = NewRow { space: Space::Shared, scope: &scope, key, metadata, on_conflict };
        let weak = Arc::downgrade(&self.store);
        let entry = match self.store.add(&new_row, &process) {
            Ok(entry) => entry,
            Err(error) => {
                tokio::spawn(release(weak, lease, reservation));
                return Err(error.into());
            }
        };
        let stop = reservation
            .set_holder(Some(process.id()))
            .expect("this handle keeps the reservations alive");
        let leased = LeasedName { entry, token: lease.token() };
        tokio::spawn(hold(weak, lease, reservation, process, on_conflict, stop));
        Ok(leased)
    }

    async fn lease(&self, key: &str) -> Result<HeldLease, LeaseError> {
        let (name, fencing, clock) = (self.lease_name(key), &self.fencing, &self.store.clock);
        let requested_at = clock.continuous();
        let request = fencing.leases.acquire(&name, &self.store.me, fencing.ttl);
        let late = || LeaseError::Unreachable("the request timed out".to_owned());
        let lease = tokio::time::timeout(usable_for(fencing.ttl), request)
            .await
            .map_err(|_late| late())??;
        let held = HeldLease::new(fencing, clock, lease, requested_at);
        if held.is_held() { Ok(held) } else { Err(late()) }
    }

    /// Unregisters the locally held name `key` and waits until its lease is released, so that any
    /// node can acquire it.
    ///
    /// # Errors
    /// [`DistError::Absent`] if no local process holds the name.
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the release.
    pub async fn unregister(&self, key: &str) -> Result<(), DistError> {
        let stopped = self.store.leased.request_release(&self.name(key));
        let mut stopped = stopped.ok_or_else(|| DistError::Absent(key.to_owned()))?;
        // The sender is dropped once the name is released.
        while stopped.changed().await.is_ok() {}
        Ok(())
    }

    /// Returns the holder of `key` from local state, without locking. If several entries exist,
    /// returns the one with the greatest token.
    ///
    /// The result lags registration and removal by a round trip, and a failed node's holder stays
    /// visible until that node is down. Pass the token with every request made under the name.
    #[must_use]
    pub fn lookup(&self, key: &str) -> Option<LeasedName> {
        let entries = self.registry.lookup_shared(key, None, usize::MAX).into_iter();
        entries.filter_map(LeasedName::of).max_by_key(|leased| leased.token)
    }

    /// Asks the lease service which node currently holds `key`.
    ///
    /// # Errors
    /// [`LeaseError`].
    pub async fn holder(&self, key: &str) -> Result<Option<NodeId>, LeaseError> {
        self.fencing.leases.holder(&self.lease_name(key)).await
    }
}

/// Renews the lease while the process holds the name, then unregisters it and releases the lease.
async fn hold(
    store: Weak<RowStore>,
    lease: HeldLease,
    reservation: Reservation,
    process: AnyProcess,
    on_conflict: OnConflict,
    mut stop: watch::Receiver<bool>,
) {
    let lost = tokio::select! {
        biased;
        // Polled first, so that the process is stopped as soon as the lease is lost.
        why = lease.keep() => Some(why.to_string()),
        _stop = stop.wait_for(|stop| *stop) => None,
        _ended = process.exited() => None,
    };
    let (scope, key) = reservation.name.clone();
    if let Some(store) = store.upgrade() {
        store.remove(Space::Shared, &scope, &key, process.id());
    }
    if let Some(why) = lost {
        tracing::warn!(%scope, %key, ?process, %why, "lease of a name lost");
        match on_conflict {
            OnConflict::Tell => {
                // Fails if the process is exiting or its mailbox is full. Fencing still applies.
                process.send_info(LeaseLost { key, token: lease.token(), why }).ok();
            }
            OnConflict::Stop => {
                let why = format!("lost the lease of the name {key:?}: {why}");
                // Use a stop signal: a message would let the queued messages be handled first.
                process.stop(ExitReason::stopped(why));
                let within = lease.grace_period();
                if tokio::time::timeout(within, process.exited()).await.is_err() {
                    process.kill();
                    process.exited().await;
                }
            }
        }
    }
    reservation.set_holder(None);
    release(store, lease, reservation).await;
}

/// Releases a lease, and frees the name locally only after the service confirms. Otherwise the next
/// local process could get the same lease and token.
async fn release(store: Weak<RowStore>, lease: HeldLease, reservation: Reservation) {
    while lease.release().await.is_err() {
        tokio::time::sleep(RETRY_INTERVAL).await;
        if store.strong_count() == 0 {
            break;
        }
    }
    drop(reservation);
}

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::Leased;
