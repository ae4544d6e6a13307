//! Cluster-wide process groups: membership, member selection and broadcast.

use std::{
    borrow::Cow,
    fmt,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures_util::{StreamExt as _, stream};
use purlin_core::{HlcTimestamp, NodeId};
use purlin_process::{
    Address, CallError, CastError, Handle, Metadata, Pid, RemoteMessage, RemoteServer,
};

use crate::{
    conflict::OnConflict,
    cursor::Cursor,
    error::{DistError, KindMismatch, check_scope},
    history::{Filter, Watch},
    index::ScopeIndex,
    local_process::LocalProcess,
    row::{Entry, Space},
    store::{NewRow, RowStore},
};

/// Maximum concurrent calls of one [`Groups::multi_call`].
const CALLS_AT_ONCE: usize = 256;

/// The result of [`Groups::publish`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PublishReport {
    /// The number of members that the message was sent to.
    pub sent: usize,
    /// The members whose cast failed, each with its error.
    pub refused: Vec<(Pid, CastError)>,
    /// Members of another kind, to which nothing was sent.
    pub skipped: usize,
}

/// The groups of one scope. Cheap to clone.
///
/// A process is in a group at most once, and joining again replaces its metadata. It is removed
/// from its groups when it exits.
///
/// # Guarantees
/// Healthy: a member is visible locally when `join` returns, and on other nodes a round trip later.
/// Partitioned: once the other side is down, each side sees only its own members, until the heal.
/// Restarted: nothing is persisted, so processes must join again.
///
/// # Source
/// OTP's `pg`: scopes, local members, monitors. Unlike in `pg`, members have metadata, and a
/// process counts once however often it joins.
#[derive(Clone)]
pub struct Groups {
    store: Arc<RowStore>,
    scope: Arc<str>,
    /// The scope's index, cached once the scope has entries. Reads never create a scope.
    scope_index: OnceLock<Arc<ScopeIndex>>,
}

impl fmt::Debug for Groups {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Groups").field("scope", &self.scope).finish_non_exhaustive()
    }
}

impl Groups {
    pub(crate) fn new(store: Arc<RowStore>, scope: &str) -> Self {
        Self { store, scope: scope.into(), scope_index: OnceLock::new() }
    }

    fn scope_index(&self) -> Option<Cow<'_, Arc<ScopeIndex>>> {
        self.store.index.get_cached(Space::Group, &self.scope, &self.scope_index)
    }

    /// The groups of the scope `scope`.
    ///
    /// # Errors
    /// As [`Registry::scope`](crate::Registry::scope).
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
        let scopes = self.store.index.list(Space::Group, prefix, after, limit);
        scopes.into_iter().map(|(scope, _)| scope).collect()
    }

    /// Limits the scope's memberships, counted across all nodes and checked when this node adds
    /// one. See [`Registry::set_quota`](crate::Registry::set_quota).
    pub fn set_quota(&self, max: Option<usize>) {
        self.store.set_quota(Space::Group, &self.scope, max);
    }

    /// Adds a local process to `group` until it exits or leaves.
    ///
    /// # Errors
    /// [`DistError`], but never [`DistError::NameTaken`]; nothing was changed.
    pub fn join<'a>(
        &self,
        group: &str,
        process: impl Into<LocalProcess<'a>>,
        metadata: Metadata,
    ) -> Result<Arc<Entry>, DistError> {
        let (space, on_conflict) = (Space::Group, OnConflict::Tell);
        let new_row = NewRow { space, scope: &self.scope, key: group, metadata, on_conflict };
        self.store.add(&new_row, &process.into().0)
    }

    /// Replaces the metadata of a local process in `group`, if its version is still `expected`.
    ///
    /// # Errors
    /// As [`Registry::update_shared`](crate::Registry::update_shared).
    pub fn update<'a>(
        &self,
        group: &str,
        process: impl Into<LocalProcess<'a>>,
        expected: HlcTimestamp,
        metadata: Metadata,
    ) -> Result<Arc<Entry>, DistError> {
        let slot = (Space::Group, &self.scope, group);
        self.store.update_shared(slot, process.into().0.id(), expected, metadata)
    }

    /// Removes a local process from `group`. Returns whether it was a member.
    pub fn leave<'a>(&self, group: &str, process: impl Into<LocalProcess<'a>>) -> bool {
        self.store.remove(Space::Group, &self.scope, group, process.into().0.id())
    }

    /// All members of `group`, in the order of their nodes. Local; takes no lock.
    #[must_use]
    pub fn members(&self, group: &str) -> Vec<Arc<Entry>> {
        self.page(group, None, usize::MAX)
    }

    /// Lists up to `limit` members of `group`, after the cursor `after`.
    #[must_use]
    pub fn page(&self, group: &str, after: Option<&Cursor>, limit: usize) -> Vec<Arc<Entry>> {
        let after = after.map(|cursor| cursor.position().1);
        self.scope_index()
            .map(|scope_index| scope_index.of_key(group, after, limit))
            .unwrap_or_default()
    }

    /// The members of `group` that run on this node.
    #[must_use]
    pub fn local_members(&self, group: &str) -> Vec<Arc<Entry>> {
        self.members_on(group, &self.store.me)
    }

    /// Returns the members of `group` on `node`, in time linear in their number.
    #[must_use]
    pub fn members_on(&self, group: &str, node: &NodeId) -> Vec<Arc<Entry>> {
        self.scope_index().map(|scope_index| scope_index.of_key_on(group, node)).unwrap_or_default()
    }

    /// How many members `group` has. Costs one lookup.
    #[must_use]
    pub fn count(&self, group: &str) -> usize {
        self.scope_index().map_or(0, |scope_index| scope_index.count(group))
    }

    /// How many members `group` has on this node. Costs one lookup.
    #[must_use]
    pub fn local_count(&self, group: &str) -> usize {
        self.count_on(group, &self.store.me)
    }

    /// How many members `group` has on `node`. Costs one lookup.
    #[must_use]
    pub fn count_on(&self, group: &str, node: &NodeId) -> usize {
        self.scope_index().map_or(0, |scope_index| scope_index.count_on(group, node))
    }

    /// Returns each node's number of memberships across all groups and scopes, in time linear in
    /// the number of nodes.
    #[must_use]
    pub fn counts(&self) -> Vec<(NodeId, usize)> {
        self.store.counts(Space::Group).into_iter().collect()
    }

    /// Up to `limit` groups that begin with `prefix`, in order, after the group `after`, with how
    /// many members each has.
    #[must_use]
    pub fn list(&self, prefix: &str, after: Option<&str>, limit: usize) -> Vec<(Arc<str>, usize)> {
        self.scope_index()
            .map(|scope_index| scope_index.keys(prefix, after, limit))
            .unwrap_or_default()
    }

    /// Returns the nearest member of `group`. Prefers this node, then this zone, then this region,
    /// then the lowest round-trip time. Members on draining nodes are a last resort.
    #[must_use]
    pub fn nearest(&self, group: &str) -> Option<Arc<Entry>> {
        let view = self.store.cluster.view();
        let me = view.get(&self.store.me.name);
        let distance = |entry: &Arc<Entry>| {
            let theirs = view.get(&entry.at.owner.name);
            let is_draining = theirs.is_some_and(|member| member.meta.draining);
            let differs = |of: fn(&purlin_cluster::Meta) -> &Option<String>| {
                let (mine, theirs) = (me.map(|it| of(&it.meta)), theirs.map(|it| of(&it.meta)));
                mine != theirs || mine.is_none_or(Option::is_none)
            };
            (
                is_draining,
                entry.at.owner != self.store.me,
                differs(|meta| &meta.zone),
                differs(|meta| &meta.region),
                theirs.and_then(|member| member.rtt).unwrap_or(Duration::MAX),
                entry.at.clone(),
            )
        };
        self.members(group).into_iter().min_by_key(distance)
    }

    /// Picks a random member of `group`, weighted by its `weight` metadata (a non-negative integer,
    /// default 1). Members on draining nodes are a last resort.
    #[must_use]
    pub fn pick(&self, group: &str) -> Option<Arc<Entry>> {
        let weight = |entry: &Entry| entry.metadata.get("weight")?.parse().ok();
        self.pick_by(group, |entry| weight(entry).unwrap_or(1))
    }

    /// Picks a random member of `group`, weighted by `weight`. Never picks a member of weight 0.
    #[must_use]
    pub fn pick_by(&self, group: &str, weight: impl Fn(&Entry) -> u32) -> Option<Arc<Entry>> {
        let view = self.store.cluster.view();
        let is_draining = |entry: &Arc<Entry>| {
            view.get(&entry.at.owner.name).is_some_and(|member| member.meta.draining)
        };
        let (draining, staying): (Vec<_>, Vec<_>) =
            self.members(group).into_iter().partition(is_draining);
        let draw = |members: Vec<Arc<Entry>>| {
            let weights: Vec<u64> = members.iter().map(|entry| u64::from(weight(entry))).collect();
            let all: u64 = weights.iter().sum();
            let mut left = self.store.rng.lock().next_u64().checked_rem(all)?;
            let drawn = weights.into_iter().position(|weight| {
                let is_drawn = left < weight;
                left = left.saturating_sub(weight);
                is_drawn
            });
            drawn.and_then(|at| members.get(at).cloned())
        };
        draw(staying).or_else(|| draw(draining))
    }

    /// Returns the address of a local or remote member, for calls and casts.
    ///
    /// # Errors
    /// [`KindMismatch`] when it is not an `S`.
    pub fn address<S: RemoteServer>(&self, member: &Entry) -> Result<Address<S>, KindMismatch> {
        self.store.address(member)
    }

    /// Casts `message` to every member of `group` that is an `S`. As with [`Address::try_cast`],
    /// delivery is at most once and never waits for a slow member.
    pub fn publish<S, M>(&self, group: &str, message: &M) -> PublishReport
    where
        S: RemoteServer + Handle<M>,
        M: RemoteMessage + Clone,
    {
        let mut published = PublishReport::default();
        for member in self.members(group) {
            let Ok(address) = self.address::<S>(&member) else {
                published.skipped += 1;
                continue;
            };
            match address.try_cast(message.clone()) {
                Ok(()) => published.sent += 1,
                Err(error) => published.refused.push((address.pid().clone(), error)),
            }
        }
        published
    }

    /// Calls every member of `group` that is an `S` with `message`, up to 256 concurrently, and
    /// returns each result. `within` is the timeout of each call.
    ///
    /// # Errors
    /// Each call can fail independently: see [`Address::call_within`].
    ///
    /// # Cancel safety
    /// Dropping the future abandons the replies. The calls may still run.
    pub async fn multi_call<S, M>(
        &self,
        group: &str,
        message: &M,
        within: Duration,
    ) -> Vec<(Pid, Result<M::Reply, CallError>)>
    where
        S: RemoteServer + Handle<M>,
        M: RemoteMessage + Clone,
    {
        let members = self.members(group).into_iter();
        let calls = members.filter_map(|member| self.address::<S>(&member).ok()).map(|address| {
            let message = message.clone();
            async move {
                let reply = address.call_within(message, within).await;
                (address.pid().clone(), reply)
            }
        });
        stream::iter(calls).buffer_unordered(CALLS_AT_ONCE).collect().await
    }

    /// Returns the revision of the latest group event.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.store.groups.last()
    }

    /// Watches joins and leaves in `group` after revision `after`. Pass 0 for all retained events.
    #[must_use]
    pub fn monitor(&self, group: &str, after: u64) -> Watch {
        let filter = Filter::Key(Arc::clone(&self.scope), group.into());
        Watch::new(&self.store.groups, filter, after)
    }

    /// Watches all groups that begin with `prefix`, like [`Groups::monitor`].
    #[must_use]
    pub fn watch(&self, prefix: &str, after: u64) -> Watch {
        let filter = Filter::Prefix(Arc::clone(&self.scope), prefix.into());
        Watch::new(&self.store.groups, filter, after)
    }
}

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::Published;
