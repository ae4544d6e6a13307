//! Cluster-wide tracking of the keys, typically users, that are present in each topic.
//!
//! A presence should neither outlive its client nor leave and rejoin at every deploy. Each presence
//! is tied to a process, a handle or a lease. The presences of a failed node disappear when the
//! membership declares it down, without a separate timer. The leaves of a drained node are delayed
//! to let its clients reconnect.

use std::{fmt, future::Future, sync::Arc, time::Duration};

use futures_util::StreamExt as _;
use purlin_core::{Clock, NodeId};
use purlin_process::Metadata;

use crate::{
    conflict::OnConflict,
    cursor::Cursor,
    diff_stream::DiffStream,
    diffs::Diff,
    error::DistError,
    fetch::{FetchConfig, FetchResult, Fetcher},
    history::{Filter, Watch},
    local_process::LocalProcess,
    row::{EndReason, Entry, Space},
    store::{NewRow, RowStore},
};

/// Default delay for the leaves of a drained node: the time that clients need to reconnect,
/// including jitter.
pub const DRAIN_LEAVE_DELAY: Duration = Duration::from_secs(5);

/// Tracks which keys are present in which topics. Cheap to clone.
///
/// One key may be present several times, as a user with two devices is; each has its own metadata.
///
/// # Guarantees
/// Healthy: a presence is visible locally when `track` returns, and on other nodes a round trip
/// later. Node killed: its presences disappear when the membership declares it down. Drained: they
/// disappear when it leaves, and diffs delay those leaves. Partitioned: once the other side is
/// down, each side sees only its own presences. The rest reappear after the heal without being
/// resent. Restarted: nothing is persisted.
///
/// # Source
/// Phoenix.Tracker and Phoenix.Presence. Unlike them, this leaves failure detection to the
/// membership and never sends full state: digests identify the rows that a node lacks.
#[derive(Clone)]
pub struct Presence {
    store: Arc<RowStore>,
}

impl fmt::Debug for Presence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Presence").finish_non_exhaustive()
    }
}

/// A presence that lasts as long as this handle.
#[must_use = "dropping it ends the presence"]
pub struct PresenceGuard {
    store: Arc<RowStore>,
    number: u64,
}

impl fmt::Debug for PresenceGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tracked").field("number", &self.number).finish_non_exhaustive()
    }
}

impl PresenceGuard {
    /// Replaces the presence's metadata.
    ///
    /// # Errors
    /// [`DistError::Metadata`] or [`DistError::State`]; nothing was changed.
    pub fn update(&self, metadata: Metadata) -> Result<Arc<Entry>, DistError> {
        self.store.update_row(self.number, metadata)
    }
}

impl Drop for PresenceGuard {
    fn drop(&mut self) {
        self.store.end_row(self.number, EndReason::Asked);
    }
}

/// Diffs are handed to a callback until this is dropped.
#[must_use = "dropping it ends the callbacks"]
#[derive(Debug)]
pub struct DiffSubscription(tokio::task::AbortHandle);

impl Drop for DiffSubscription {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Presence {
    pub(crate) fn new(store: Arc<RowStore>) -> Self {
        Self { store }
    }

    /// Makes `key` present in `topic` until the local `process` exits or [`Presence::untrack`] is
    /// called. Calling it again replaces the metadata.
    ///
    /// # Units and limits
    /// `topic` has 1 to 255 bytes and `key` 1 to 1,024, without zero bytes.
    /// [`DistConfig`](crate::DistConfig) limits the metadata and the presences per node and per
    /// key.
    ///
    /// # Errors
    /// [`DistError`], but never [`DistError::NameTaken`]; nothing was changed.
    pub fn track<'a>(
        &self,
        topic: &str,
        key: &str,
        process: impl Into<LocalProcess<'a>>,
        metadata: Metadata,
    ) -> Result<Arc<Entry>, DistError> {
        self.store.add(&new_row(&topic.into(), key, metadata), &process.into().0)
    }

    /// Removes the presence of `key` in `topic` that is tied to `process`. Returns whether it
    /// existed.
    pub fn untrack<'a>(
        &self,
        topic: &str,
        key: &str,
        process: impl Into<LocalProcess<'a>>,
    ) -> bool {
        self.store.remove(Space::Presence, &topic.into(), key, process.into().0.id())
    }

    /// Makes `key` present in `topic` for as long as the handle is kept.
    ///
    /// # Errors
    /// As [`Presence::track`].
    pub fn track_while_held(
        &self,
        topic: &str,
        key: &str,
        metadata: Metadata,
    ) -> Result<PresenceGuard, DistError> {
        let entry = self.store.add_detached(&new_row(&topic.into(), key, metadata))?;
        Ok(PresenceGuard { store: Arc::clone(&self.store), number: entry.at.number })
    }

    /// Makes `key` present in `topic` as `session` for the duration `lease`. Calling it again
    /// renews the lease and replaces the metadata. Use it for clients that have no local process.
    ///
    /// # Units and limits
    /// As [`Presence::track`]; `session` has at most 255 bytes and tells apart several presences of
    /// one key. The lease runs on this node's monotonic clock.
    ///
    /// # Errors
    /// As [`Presence::track`].
    pub fn lease(
        &self,
        topic: &str,
        key: &str,
        session: &str,
        metadata: Metadata,
        lease: Duration,
    ) -> Result<Arc<Entry>, DistError> {
        self.store.lease(&new_row(&topic.into(), key, metadata), session, lease)
    }

    /// Removes the presence of `key` in `topic` as `session`. Returns whether this node had it.
    #[expect(clippy::must_use_candidate, reason = "called for its effect")]
    pub fn release(&self, topic: &str, key: &str, session: &str) -> bool {
        self.store.release(topic, key, session)
    }

    /// Lists up to `limit` presences in `topic`, ordered by key, after the cursor `after`. Local;
    /// takes no lock.
    #[must_use]
    pub fn list(&self, topic: &str, after: Option<&Cursor>, limit: usize) -> Vec<Arc<Entry>> {
        let Some(scope_index) = self.store.index.get(Space::Presence, topic) else {
            return Vec::new();
        };
        scope_index.entries("", after.map(Cursor::position), limit)
    }

    /// The presences of `key` in `topic`.
    #[must_use]
    pub fn get(&self, topic: &str, key: &str) -> Vec<Arc<Entry>> {
        let Some(scope_index) = self.store.index.get(Space::Presence, topic) else {
            return Vec::new();
        };
        scope_index.of_key(key, None, usize::MAX)
    }

    /// Returns the number of presences in `topic`. Costs one lookup.
    #[must_use]
    pub fn count(&self, topic: &str) -> usize {
        self.store
            .index
            .get(Space::Presence, topic)
            .map_or(0, |scope_index| scope_index.entry_count())
    }

    /// Returns each node's number of presences across all topics, in time linear in the number of
    /// nodes.
    #[must_use]
    pub fn counts(&self) -> Vec<(NodeId, usize)> {
        self.store.counts(Space::Presence).into_iter().collect()
    }

    /// Up to `limit` topics that begin with `prefix`, in order, after the topic `after`, with how
    /// many presences each has.
    #[must_use]
    pub fn topics(
        &self,
        prefix: &str,
        after: Option<&str>,
        limit: usize,
    ) -> Vec<(Arc<str>, usize)> {
        let topics = self.store.index.list(Space::Presence, prefix, after, limit);
        topics.into_iter().map(|(topic, scope_index)| (topic, scope_index.entry_count())).collect()
    }

    /// Returns the revision of the latest presence event.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.store.presences.last()
    }

    /// Watches the changes in `topic` after revision `after`. Pass 0 for all retained events.
    /// Leaves caused by a drain are not delayed.
    #[must_use]
    pub fn watch(&self, topic: &str, after: u64) -> Watch {
        Watch::new(&self.store.presences, Filter::Prefix(topic.into(), "".into()), after)
    }

    /// Calls `handler` with each future diff of `topic`, until the returned handle is dropped.
    ///
    /// Pending changes are combined into one [`Diff`]. Leaves of drained nodes are held back for
    /// `leave_delay` ([`DRAIN_LEAVE_DELAY`] is a good default), and a key that rejoins in time is reported as
    /// an update. Calls run one at a time in a separate task and never affect other readers. A slow
    /// handler receives larger diffs, and eventually diffs marked as `missed`. If the handler's
    /// future panics, the handler is called again with the next diff. If the future never
    /// completes, no more calls are made, and it is dropped with the handle.
    ///
    /// # Units and limits
    /// A diff has at most about 1,000 changes. A slow handler's backlog consists of the node's
    /// shared event history ([`DistConfig::events_max`](crate::DistConfig::events_max)) and at most
    /// [`HELD_MAX`](crate::diffs::HELD_MAX) held-back leaves.
    pub fn on_diff<F, Fut>(
        &self,
        topic: &str,
        leave_delay: Duration,
        handler: F,
    ) -> DiffSubscription
    where
        F: Fn(Diff) -> Fut + Send + 'static,
        Fut: Future<Output = ()> + Send + 'static,
    {
        let watch = self.watch(topic, self.revision());
        let mut diffs = DiffStream::new(watch, leave_delay, Arc::clone(&self.store.clock));
        let topic: Arc<str> = topic.into();
        let task = tokio::spawn(async move {
            while let Some(diff) = diffs.next().await {
                // Use a separate task, so that a panic in the future does not end this loop.
                let mut handling = tokio::spawn(handler(diff));
                let _end = DiffSubscription(handling.abort_handle());
                if (&mut handling).await.is_err() {
                    tracing::error!(%topic, "the handler of a presence diff panicked");
                }
            }
        });
        DiffSubscription(task.abort_handle())
    }

    /// Returns each node's number of presences in `topic`, in time linear in the number of those
    /// nodes.
    #[must_use]
    pub fn counts_in(&self, topic: &str) -> Vec<(NodeId, usize)> {
        let scope_index = self.store.index.get(Space::Presence, topic);
        scope_index.map(|scope_index| scope_index.node_counts()).unwrap_or_default()
    }

    /// Creates a [`Fetcher`] that loads external data, such as user names and pictures, through
    /// `fetch`. Requests are batched, coalesced and cached.
    pub fn fetcher<V, F, Fut>(&self, config: FetchConfig, fetch: F) -> Fetcher<V>
    where
        V: Clone + Send + Sync + 'static,
        F: Fn(Vec<Arc<str>>) -> Fut + Send + 'static,
        Fut: Future<Output = FetchResult<V>> + Send + 'static,
    {
        Fetcher::start(config, Arc::clone(&self.store.clock), fetch)
    }

    pub(crate) fn watch_topics(&self, prefix: &str, after: u64) -> Watch {
        Watch::new(&self.store.presences, Filter::Scopes(prefix.into()), after)
    }

    pub(crate) fn clock(&self) -> &Arc<dyn Clock> {
        &self.store.clock
    }
}

fn new_row<'a>(topic: &'a Arc<str>, key: &'a str, metadata: Metadata) -> NewRow<'a> {
    let (space, on_conflict) = (Space::Presence, OnConflict::Tell);
    NewRow { space, scope: topic, key, metadata, on_conflict }
}

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::{CALM_FOR, Handling, Tracked};
