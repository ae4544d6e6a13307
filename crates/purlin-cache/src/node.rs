//! The services that all caches of a node share: clocks, the cluster, placement and invalidation.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use purlin_cluster::{Cluster, DownReason, MembersRpc, State, View, view::Member};
use purlin_core::{Clock, Hlc, HlcTimestamp, Instant, NodeId, Rng};
use purlin_net::{CallOptions, rpc::Rejection};
use purlin_replica::ReplicaSet;
use tokio::sync::Notify;

use crate::{
    error::CacheError,
    invalidation::Invalidation,
    invalidator::{Invalidator, LoggedInvalidation},
    placement::{Host, Placement},
    removal::replication::Removals,
    wire::{INVALIDATE, InvalidationPush},
};

pub(crate) struct Node {
    me: NodeId,
    /// `None` on a node without a cluster.
    services: Option<ClusterServices>,
    pub(crate) hlc: Arc<Hlc>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) rng: Mutex<Rng>,
    placement: RwLock<Placement>,
    /// The epoch of the view behind `placement`, plus one.
    view_epoch: AtomicU64,
    pub(crate) invalidator: Invalidator,
    pub(crate) removals: Removals,
    has_silent_member: AtomicBool,
    /// Notified when the set of members that hold entries changes.
    pub(crate) hosts_changed: Notify,
}

/// The cluster services that distributed caches use.
pub(crate) struct ClusterServices {
    pub(crate) cluster: Cluster,
    pub(crate) rpc: MembersRpc,
    pub(crate) replica: ReplicaSet,
}

/// Whether `member` has stopped responding. It may still run on the other side of a partition,
/// unlike a member whose address refuses connections.
pub(crate) fn is_silent(member: &Member) -> bool {
    member.state == State::Down && member.why == Some(DownReason::Silent)
}

impl Node {
    pub(crate) fn new(
        me: NodeId,
        services: Option<ClusterServices>,
        hlc: Arc<Hlc>,
        clock: Arc<dyn Clock>,
        rng: Rng,
    ) -> Self {
        Self {
            placement: RwLock::new(Placement::new(me.name.clone(), clock.now())),
            view_epoch: AtomicU64::new(0),
            invalidator: Invalidator::new(me.incarnation.0),
            removals: Removals::new(&*clock),
            has_silent_member: AtomicBool::new(false),
            hosts_changed: Notify::new(),
            rng: Mutex::new(rng),
            me,
            services,
            hlc,
            clock,
        }
    }

    pub(crate) fn me(&self) -> &NodeId {
        &self.me
    }

    /// Returns the cluster services, or `None` on a node without a cluster.
    pub(crate) fn services(&self) -> Option<&ClusterServices> {
        self.services.as_ref()
    }

    pub(crate) fn rpc(&self) -> &MembersRpc {
        &self.services.as_ref().expect("only a cluster member calls other nodes").rpc
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.services.as_ref().is_some_and(|services| services.cluster.is_draining())
    }

    pub(crate) fn has_silent_member(&self) -> bool {
        self.has_silent_member.load(Ordering::Relaxed)
    }

    pub(crate) fn now(&self) -> Instant {
        self.clock.now()
    }

    pub(crate) fn stamp(&self) -> Result<HlcTimestamp, CacheError> {
        Ok(self.hlc.now(self.clock.wall())?)
    }

    /// Updates the placement and the set of writers from a membership view.
    pub(crate) fn apply_view(&self, view: &View) {
        let mut placement = self.placement.write();
        let seen = view.epoch.0 + 1;
        // A concurrent call may already have applied a newer view.
        if self.view_epoch.load(Ordering::Relaxed) > seen {
            return;
        }
        let hosts = view.members.iter().filter(|m| m.is_reachable() && !m.meta.draining);
        let hosts = hosts.map(|m| Host { node: m.id.clone(), zone: m.meta.zone.clone() }).collect();
        let is_changed = placement.hosts(hosts, self.now());
        self.has_silent_member.store(view.members.iter().any(is_silent), Ordering::Relaxed);
        let writers = view
            .members
            .iter()
            .filter(|m| m.id != *self.me() && (m.is_reachable() || is_silent(m)));
        self.invalidator.members(writers.map(|m| m.id.clone()), self.now());
        self.view_epoch.store(seen, Ordering::Release);
        drop(placement);
        if is_changed {
            self.hosts_changed.notify_waiters();
        }
    }

    /// Records that this node's entries were rebalanced for the membership version `epoch`.
    pub(crate) fn mark_rebalanced(&self, epoch: u64) {
        self.placement.write().mark_rebalanced(epoch);
    }

    /// Returns the placement for the latest view. An operation therefore uses a new member as soon
    /// as this node knows of it, even if the membership task has not run yet.
    pub(crate) fn placement(&self) -> RwLockReadGuard<'_, Placement> {
        if let Some(services) = &self.services {
            let view = services.cluster.view();
            if self.view_epoch.load(Ordering::Acquire) != view.epoch.0 + 1 {
                self.apply_view(&view);
            }
        }
        self.placement.read()
    }

    /// Advances the local clock past a timestamp from another node.
    pub(crate) fn observe(&self, version: HlcTimestamp) -> Result<(), Rejection> {
        self.hlc
            .observe(version, self.clock.wall())
            .map(drop)
            .map_err(|error| Rejection::here(error.to_string()))
    }

    /// Makes this node the only host, for use without a cluster.
    pub(crate) fn host_alone(&self) {
        self.placement.write().hosts(vec![Host { node: self.me.clone(), zone: None }], self.now());
    }

    /// Logs an invalidation and sends it to all nodes that may have a copy.
    ///
    /// # Errors
    /// Fails if this node is leaving and has finished its log.
    pub(crate) fn invalidate(&self, write: Invalidation) -> Result<(), CacheError> {
        let recorded = self.invalidator.record(&write, self.now())?;
        self.push(recorded, write);
        Ok(())
    }

    /// Runs `change` and, if it reports a modification, logs and sends the invalidation `write`.
    ///
    /// # Errors
    /// As [`Node::invalidate`]; then nothing was done.
    pub(crate) fn write_and_invalidate<R>(
        &self,
        write: Invalidation,
        change: impl FnOnce() -> (R, bool),
    ) -> Result<R, CacheError> {
        let (outcome, recorded) = self.invalidator.write_and_record(&write, self.now(), change)?;
        if let Some(recorded) = recorded {
            self.push(recorded, write);
        }
        Ok(outcome)
    }

    fn push(&self, LoggedInvalidation { at, readers }: LoggedInvalidation, write: Invalidation) {
        let push = InvalidationPush { at, write };
        for reader in readers {
            // A reader that misses this message gets the invalidation with its next poll.
            if let Err(error) =
                self.rpc().cast(&reader.name, INVALIDATE, &push, CallOptions::default())
            {
                tracing::debug!(%reader, %error, "failed to push an invalidation");
            }
        }
    }
}
