//! The services that all caches of a node share: clocks, the cluster, placement and invalidation.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use purlin_cluster::{Cluster, MembersRpc, View, Why};
use purlin_core::{Clock, Hlc, HlcTimestamp, Instant, NodeId, Rng};
use purlin_net::{CallOptions, rpc::Rejection};
use purlin_replica::ReplicaSet;
use tokio::sync::Notify;

use crate::{
    error::CacheError,
    invalidation::Invalidation,
    invalidator::{Neighbours, Recorded},
    placement::{Host, Placement},
    wire::{TOLD, Told},
};

pub(crate) struct Node {
    me: NodeId,
    /// `None` on a node without a cluster.
    peers: Option<Peers>,
    pub(crate) hlc: Arc<Hlc>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) rng: Mutex<Rng>,
    placement: RwLock<Placement>,
    /// The epoch of the view behind `placement`, plus one.
    looked: AtomicU64,
    pub(crate) neighbours: Neighbours,
    /// Notified when the set of members that hold entries changes.
    pub(crate) rehoused: Notify,
}

/// The cluster services that distributed caches use.
pub(crate) struct Peers {
    pub(crate) cluster: Cluster,
    pub(crate) rpc: MembersRpc,
    pub(crate) replica: ReplicaSet,
}

impl Node {
    pub(crate) fn new(
        me: NodeId,
        peers: Option<Peers>,
        hlc: Arc<Hlc>,
        clock: Arc<dyn Clock>,
        rng: Rng,
    ) -> Self {
        Self {
            placement: RwLock::new(Placement::new(me.name.clone(), clock.now())),
            looked: AtomicU64::new(0),
            neighbours: Neighbours::new(me.incarnation.0),
            rehoused: Notify::new(),
            rng: Mutex::new(rng),
            me,
            peers,
            hlc,
            clock,
        }
    }

    pub(crate) fn me(&self) -> &NodeId {
        &self.me
    }

    /// Returns the cluster services, or `None` on a node without a cluster.
    pub(crate) fn peers(&self) -> Option<&Peers> {
        self.peers.as_ref()
    }

    pub(crate) fn rpc(&self) -> &MembersRpc {
        &self.peers.as_ref().expect("a node alone places and tells nothing elsewhere").rpc
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.peers.as_ref().is_some_and(|peers| peers.cluster.is_draining())
    }

    pub(crate) fn now(&self) -> Instant {
        self.clock.now()
    }

    pub(crate) fn stamp(&self) -> Result<HlcTimestamp, CacheError> {
        Ok(self.hlc.now(self.clock.wall())?)
    }

    /// Updates the placement and the set of writers from a membership view.
    pub(crate) fn look(&self, view: &View) {
        let mut placement = self.placement.write();
        let seen = view.epoch.0 + 1;
        // A concurrent call may already have applied a newer view.
        if self.looked.load(Ordering::Relaxed) > seen {
            return;
        }
        let hosts = view.members.iter().filter(|m| m.is_reachable() && !m.meta.draining);
        let hosts = hosts.map(|m| Host { node: m.id.clone(), zone: m.meta.zone.clone() }).collect();
        let is_rehoused = placement.hosts(hosts, self.now());
        // A member that stopped responding may still be writing on the other side of a partition. A
        // member whose address refuses connections has stopped.
        let writers = view.members.iter().filter(|m| {
            m.id != *self.me()
                && (m.is_reachable()
                    || (m.state == purlin_cluster::State::Down && m.why == Some(Why::Silent)))
        });
        self.neighbours.members(writers.map(|m| m.id.clone()), self.now());
        self.looked.store(seen, Ordering::Release);
        drop(placement);
        if is_rehoused {
            self.rehoused.notify_waiters();
        }
    }

    /// Records that this node's entries were rebalanced for the membership version `turn`.
    pub(crate) fn settle(&self, turn: u64) {
        self.placement.write().settle(turn);
    }

    /// Returns the placement for the latest view. An operation therefore uses a new member as soon
    /// as this node knows of it, even if the membership task has not run yet.
    pub(crate) fn placement(&self) -> RwLockReadGuard<'_, Placement> {
        if let Some(peers) = &self.peers {
            let view = peers.cluster.view();
            if self.looked.load(Ordering::Acquire) != view.epoch.0 + 1 {
                self.look(&view);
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
    pub(crate) fn tell(&self, write: Invalidation) -> Result<(), CacheError> {
        let recorded = self.neighbours.record(&write, self.now())?;
        self.spread_word(recorded, write);
        Ok(())
    }

    /// Runs `change` and, if it reports a modification, logs and sends the invalidation `write`.
    ///
    /// # Errors
    /// As [`Node::tell`]; then nothing was done.
    pub(crate) fn write_and_tell<R>(
        &self,
        write: Invalidation,
        change: impl FnOnce() -> (R, bool),
    ) -> Result<R, CacheError> {
        let (end, recorded) = self.neighbours.write_and_record(&write, self.now(), change)?;
        if let Some(recorded) = recorded {
            self.spread_word(recorded, write);
        }
        Ok(end)
    }

    fn spread_word(&self, Recorded { at, readers }: Recorded, write: Invalidation) {
        let told = Told { at, write };
        for reader in readers {
            // A reader that misses this message gets the invalidation with its next poll.
            if let Err(error) = self.rpc().cast(&reader.name, TOLD, &told, CallOptions::default()) {
                tracing::debug!(%reader, %error, "not told of a write");
            }
        }
    }
}
