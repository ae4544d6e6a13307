//! Names of processes, known on every node.
//!
//! A registry that queries another node for each lookup depends on that node's latency and
//! availability. A registry without read-your-writes forces callers to retry. Here lookups are
//! local and lock-free, and a registration is immediately visible on its own node. Each result
//! includes its node's incarnation, which identifies processes from before a restart.

use std::{
    borrow::Cow,
    fmt,
    ops::Bound,
    sync::{Arc, OnceLock},
    time::Duration,
};

use purlin_core::{HlcTimestamp, NodeId};
use purlin_process::{Address, AnyProcess, Metadata, Pid, RemoteServer};

use crate::{
    error::{DistError, SyncError, check_scope},
    history::{Filter, Watch},
    index::ScopeIndex,
    merge::Merge,
    row::{Entry, Space},
    store::{NewRow, RowStore, SyncTo},
};

pub use crate::{
    conflict::{NameLost, OnConflict},
    cursor::{Cursor, CursorError},
    error::KindMismatch,
    local_process::LocalProcess,
};

/// A name conflict that a local process lost. The winner already holds the name.
#[derive(Debug, Clone)]
pub struct NameConflict {
    /// The losing process, which is still running.
    pub process: AnyProcess,
    /// The loser's registration.
    pub mine: Arc<Entry>,
    /// The winner's registration.
    pub winner: Arc<Entry>,
    /// The registry for the name's scope on the loser's node.
    pub registry: Registry,
}

/// Options for registering a name.
#[derive(Debug, Clone, Default)]
pub struct RegisterOptions {
    /// Metadata that lookups return with the process.
    pub metadata: Metadata,
    /// What happens to the process if it loses the name.
    pub on_conflict: OnConflict,
}

impl From<Metadata> for RegisterOptions {
    fn from(metadata: Metadata) -> Self {
        Self { metadata, ..Self::default() }
    }
}

/// The names of one scope. Cheap to clone.
///
/// A name belongs to one process, and a *shared* key to any number. Both kinds of registration are
/// visible on every node and are removed when their process exits.
///
/// # Guarantees
/// Healthy: a registration is visible locally when the call returns, and on other nodes a round
/// trip later ([`Registry::sync_to`] waits for that). A lookup never returns a local process that
/// has stopped accepting messages. Partitioned: each side keeps registering names, and hides those
/// of the other side once it is down. After the heal they reappear without being resent. If a name
/// has two holders, the later one wins on all nodes ([`directory`](crate::directory#conflicts)).
/// Node killed: its names disappear when the membership declares it down. Drained: they disappear
/// when it leaves. Restarted: nothing is persisted, so processes must register again.
///
/// Do not use a name for mutual exclusion: both sides of a partition may hold it. Use the leased
/// names of [`Registry::linearizable`], or consensus-based locks and elections.
///
/// ```
/// # mod purlin { pub use purlin_names as names; }
/// use purlin::names::Registry;
/// # use purlin_process::{AnyProcess, Metadata};
/// fn register_cart(registry: &Registry, cart: &AnyProcess) -> Result<(), purlin::names::DistError> {
///     registry.register("cart:42", cart, Metadata::from_iter([("shop", "oslo")]))?;
///     let found = registry.lookup("cart:42").expect("a writer reads what it wrote");
///     assert_eq!(found.metadata.get("shop"), Some("oslo"));
///     Ok(())
/// }
/// ```
#[derive(Clone)]
pub struct Registry {
    pub(crate) store: Arc<RowStore>,
    scope: Arc<str>,
    /// The scope's index, cached once the scope has entries. Reads never create a scope.
    scope_index: OnceLock<Arc<ScopeIndex>>,
}

impl fmt::Debug for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Registry").field("scope", &self.scope).finish_non_exhaustive()
    }
}

impl Registry {
    pub(crate) fn new(store: Arc<RowStore>, scope: &str) -> Self {
        Self { store, scope: scope.into(), scope_index: OnceLock::new() }
    }

    fn scope_index(&self) -> Option<Cow<'_, Arc<ScopeIndex>>> {
        self.store.index.get_cached(Space::Unique, &self.scope, &self.scope_index)
    }

    /// Returns the registry for `scope`. Each scope is a separate namespace.
    ///
    /// # Errors
    /// [`DistError::Length`] or [`DistError::ZeroByte`]. A scope is created by its first entry, so
    /// the limit on scopes is checked at registration.
    pub fn scope(&self, scope: &str) -> Result<Self, DistError> {
        check_scope("scope", scope)?;
        Ok(Self::new(Arc::clone(&self.store), scope))
    }

    /// Returns the scope's name.
    #[must_use]
    pub fn scope_name(&self) -> &str {
        &self.scope
    }

    /// Lists up to `limit` scopes that begin with `prefix`, after `after`.
    #[must_use]
    pub fn scopes(&self, prefix: &str, after: Option<&str>, limit: usize) -> Vec<Arc<str>> {
        let scopes = self.store.index.list(Space::Unique, prefix, after, limit);
        scopes.into_iter().map(|(scope, _)| scope).collect()
    }

    /// Limits the scope's names and shared-key entries, counted across all nodes and checked when
    /// this node adds one. Existing entries are kept. Each node enforces only its own quota, so set
    /// it on all nodes. With `None`, the default, only the per-node limits apply.
    pub fn set_quota(&self, max: Option<usize>) {
        self.store.set_quota(Space::Unique, &self.scope, max);
    }

    /// Registers a local process as `key` until it exits or is unregistered.
    ///
    /// `options` is either [`Metadata`] or [`RegisterOptions`]. Only local state is checked for an
    /// existing holder, so two nodes may succeed concurrently. The later registration then wins.
    ///
    /// # Units and limits
    /// `key` has 1 to 1,024 bytes and no zero byte. [`DistConfig`](crate::DistConfig) limits the
    /// metadata and the entries per node.
    ///
    /// # Errors
    /// [`DistError`]; nothing was changed.
    pub fn register<'a>(
        &self,
        key: &str,
        process: impl Into<LocalProcess<'a>>,
        options: impl Into<RegisterOptions>,
    ) -> Result<Arc<Entry>, DistError> {
        let RegisterOptions { metadata, on_conflict } = options.into();
        let new_row =
            NewRow { space: Space::Unique, scope: &self.scope, key, metadata, on_conflict };
        self.store.add(&new_row, &process.into().0)
    }

    /// Unregisters the name `key`, which a local process must hold.
    ///
    /// # Errors
    /// [`DistError::Absent`], or [`DistError::Elsewhere`] when another node's process has it.
    pub fn unregister(&self, key: &str) -> Result<(), DistError> {
        self.store.remove_name(&self.scope, key)
    }

    /// Registers a local process under the shared key `key` until it exits or is unregistered.
    /// Calling it again replaces the metadata.
    ///
    /// # Errors
    /// [`DistError`], but never [`DistError::NameTaken`]; nothing was changed.
    pub fn register_shared<'a>(
        &self,
        key: &str,
        process: impl Into<LocalProcess<'a>>,
        metadata: Metadata,
    ) -> Result<Arc<Entry>, DistError> {
        let (space, on_conflict) = (Space::Shared, OnConflict::Tell);
        let new_row = NewRow { space, scope: &self.scope, key, metadata, on_conflict };
        self.store.add(&new_row, &process.into().0)
    }

    /// Removes a local process from the shared key `key`. Returns whether it was registered.
    pub fn unregister_shared<'a>(&self, key: &str, process: impl Into<LocalProcess<'a>>) -> bool {
        self.store.remove(Space::Shared, &self.scope, key, process.into().0.id())
    }

    /// Replaces the metadata of a local process under the shared key `key`, if its version is still
    /// `expected`. Returns the updated entry.
    ///
    /// # Errors
    /// [`DistError::Overwritten`] if the version differs, [`DistError::Absent`] or
    /// [`DistError::Metadata`]. Nothing was changed.
    pub fn update_shared<'a>(
        &self,
        key: &str,
        process: impl Into<LocalProcess<'a>>,
        expected: HlcTimestamp,
        metadata: Metadata,
    ) -> Result<Arc<Entry>, DistError> {
        let slot = (Space::Shared, &self.scope, key);
        self.store.update_shared(slot, process.into().0.id(), expected, metadata)
    }

    /// Replaces the metadata of the locally held name `key`, if its version is still `expected`.
    /// Returns the updated entry.
    ///
    /// # Errors
    /// [`DistError::Overwritten`] if the version differs, [`DistError::Absent`],
    /// [`DistError::Elsewhere`] or [`DistError::Metadata`]. Nothing was changed.
    pub fn update(
        &self,
        key: &str,
        expected: HlcTimestamp,
        metadata: Metadata,
    ) -> Result<Arc<Entry>, DistError> {
        self.store.update_name(&self.scope, key, Some(expected), |_| metadata)
    }

    /// Atomically updates the metadata of the locally held name `key`. `change` runs under a lock,
    /// so it must be short and must not call this registry.
    ///
    /// # Errors
    /// As [`Registry::update`], but never [`DistError::Overwritten`].
    pub fn update_with(
        &self,
        key: &str,
        change: impl FnOnce(&Metadata) -> Metadata,
    ) -> Result<Arc<Entry>, DistError> {
        self.store.update_name(&self.scope, key, None, change)
    }

    /// Returns the entry of the name `key`. Local; takes no lock.
    #[must_use]
    pub fn lookup(&self, key: &str) -> Option<Arc<Entry>> {
        self.scope_index()?.name(key)
    }

    /// The process with the name `key`. Local; takes no lock.
    #[must_use]
    pub fn whereis(&self, key: &str) -> Option<Pid> {
        self.lookup(key)?.pid()
    }

    /// Returns the address of the local or remote process named `key`, or `None` if there is none.
    ///
    /// The result may be slightly stale. Messages to a process that has exited, or to an earlier
    /// incarnation of its node, are rejected with that reason.
    ///
    /// # Errors
    /// [`KindMismatch`] when it is not an `S`.
    pub fn address<S: RemoteServer>(&self, key: &str) -> Result<Option<Address<S>>, KindMismatch> {
        self.lookup(key).map(|entry| self.store.address(&entry)).transpose()
    }

    /// Lists up to `limit` processes under the shared key `key`, ordered by node, after the cursor
    /// `after`.
    #[must_use]
    pub fn lookup_shared(
        &self,
        key: &str,
        after: Option<&Cursor>,
        limit: usize,
    ) -> Vec<Arc<Entry>> {
        let after = after.map(|cursor| cursor.position().1);
        self.scope_index()
            .map(|scope_index| scope_index.of_key(key, after, limit))
            .unwrap_or_default()
    }

    /// How many processes are under the shared key `key`. Costs one lookup.
    #[must_use]
    pub fn count_shared(&self, key: &str) -> usize {
        self.scope_index().map_or(0, |scope_index| scope_index.count(key))
    }

    /// Lists up to `limit` names that begin with `prefix`, in order, after the name `after`. Reads
    /// local state and is not a consistent snapshot.
    #[must_use]
    pub fn scan(&self, prefix: &str, after: Option<&str>, limit: usize) -> Vec<Arc<Entry>> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let until = Bound::Unbounded;
        self.scope_index()
            .map(|scope_index| scope_index.names(prefix, from, until, limit))
            .unwrap_or_default()
    }

    /// Up to `limit` names from `from` to `until`, in order.
    #[must_use]
    pub fn range(&self, from: Bound<&str>, until: Bound<&str>, limit: usize) -> Vec<Arc<Entry>> {
        self.scope_index()
            .map(|scope_index| scope_index.names("", from, until, limit))
            .unwrap_or_default()
    }

    /// Lists up to `limit` entries of shared keys that begin with `prefix`, after the cursor
    /// `after`.
    #[must_use]
    pub fn scan_shared(
        &self,
        prefix: &str,
        after: Option<&Cursor>,
        limit: usize,
    ) -> Vec<Arc<Entry>> {
        let after = after.map(Cursor::position);
        self.scope_index()
            .map(|scope_index| scope_index.entries(prefix, after, limit))
            .unwrap_or_default()
    }

    /// Returns each node's number of names across all scopes. The counts are maintained
    /// incrementally, so the cost is linear in the number of nodes.
    #[must_use]
    pub fn counts(&self) -> Vec<(NodeId, usize)> {
        self.store.counts(Space::Unique).into_iter().collect()
    }

    /// Returns the revision of the latest name event. Watch from it to receive only new events.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.store.names.last()
    }

    /// Watches the names and shared keys that begin with `prefix`, after revision `after`. Pass 0
    /// for all retained events.
    ///
    /// A revision is valid only for the node incarnation that issued it.
    #[must_use]
    pub fn watch(&self, prefix: &str, after: u64) -> Watch {
        let filter = Filter::Prefix(Arc::clone(&self.scope), prefix.into());
        Watch::new(&self.store.names, filter, after)
    }

    /// Watches the single key `key`, like [`Registry::watch`].
    #[must_use]
    pub fn watch_key(&self, key: &str, after: u64) -> Watch {
        let filter = Filter::Key(Arc::clone(&self.scope), key.into());
        Watch::new(&self.store.names, filter, after)
    }

    /// Waits until this node's registrations, joins and presences so far are visible on other
    /// nodes. Returns the nodes that confirmed.
    ///
    /// # Errors
    /// [`SyncError`] if too few nodes confirm within `within`. It lists those that did. The others
    /// may still have received the writes.
    ///
    /// # Cancel safety
    /// Safe: dropping it only stops waiting.
    pub async fn sync_to(&self, to: SyncTo, within: Duration) -> Result<Vec<NodeId>, SyncError> {
        self.store.sync_to(to, within).await
    }

    /// Sets the callback that runs when a local process loses a name conflict in this scope.
    /// Replaces any previous callback. See [`Merge`].
    pub fn on_conflict(&self, merge: impl Merge<NameConflict>) {
        // The store owns the callback, so a strong reference would be a cycle.
        let weak = Arc::downgrade(&self.store);
        let callback = move |(process, NameLost { mine, winner })| {
            let registry = weak.upgrade().map(|store| Self::new(store, &mine.scope));
            let merging = registry
                .map(|registry| merge.merge(NameConflict { process, mine, winner, registry }));
            async move {
                if let Some(merging) = merging {
                    merging.await;
                }
            }
        };
        self.store.conflicts.set_merge(&self.scope, Arc::new(callback));
    }
}

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::{AnotherKind, ProcessOf};
