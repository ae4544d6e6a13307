//! The row store: the I/O shell around the [`Directory`]. It supplies rows from a replica set and
//! members from the cluster, and publishes the result to readers. It knows no public handle.
//!
//! A write runs in the caller's task and updates the directory, the index and the replica set, so
//! the caller can read it immediately. One background task forwards remote writes and membership
//! changes. That task makes no decisions.

mod confirm;
mod follow;
mod monitors;
mod sessions;
mod writes;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use purlin_cluster::{Cluster, MembersRpc, Remote};
use purlin_core::{Clock, Instant, NodeId, Rng, event_log::EventLog};
use purlin_net::rpc::ServeError;
use purlin_process::{Address, Metadata, ProcessId, Processes, RemoteServer, Unwatch};
use purlin_replica::{
    ReplicaSet,
    follower::{FollowerHandle, FollowerTask, Origins},
};

use crate::{
    config::{Dependencies, DistConfig},
    conflict::{ConflictResolver, NameLost, OnConflict},
    directory::{Directory, Input, Output},
    error::KindMismatch,
    history::Event,
    index::Index,
    reservations::Reservations,
    row::{EndReason, Entry, Space},
    stats::{Counters, increment},
};

pub use confirm::SyncTo;

/// The rows of all nodes, as this node sees and writes them.
pub(crate) struct RowStore {
    pub(crate) me: NodeId,
    pub(crate) config: DistConfig,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) weak: Weak<Self>,
    pub(crate) cluster: Cluster,
    pub(crate) rpc: MembersRpc,
    pub(crate) remote: Remote,
    pub(crate) processes: Processes,
    pub(crate) rows: ReplicaSet,
    pub(crate) index: Index,
    pub(crate) names: EventLog<Event>,
    pub(crate) groups: EventLog<Event>,
    pub(crate) presences: EventLog<Event>,
    state: Mutex<State>,
    pub(crate) conflicts: ConflictResolver,
    follower: FollowerHandle,
    pub(crate) rng: Mutex<Rng>,
    pub(crate) counts: Counters,
    /// The leased names of this node.
    pub(crate) leased: Reservations,
}

struct State {
    directory: Directory,
    bound: BTreeMap<ProcessId, ProcessRows>,
    /// Non-default conflict policies, by row number.
    on_conflict: BTreeMap<u64, OnConflict>,
    next_row: u64,
    /// Row removals that the replica set rejected and that await a retry.
    unreplicated: BTreeMap<u64, EndReason>,
    leases: BTreeMap<u64, SessionLease>,
    /// The leased row of each session.
    sessions: BTreeMap<Session, u64>,
    /// Lease expiry times and their row numbers, earliest first.
    expiries: BTreeSet<(Instant, u64)>,
    /// Entry limits of name scopes (keyed by [`Space::Unique`]) and of group scopes.
    quotas: BTreeMap<(Space, Arc<str>), usize>,
}

/// Topic, key and session.
type Session = (Arc<str>, Arc<str>, Arc<str>);

/// The lease of a row that is not tied to a process.
struct SessionLease {
    session: Session,
    until: Instant,
}

/// The rows of one process, which are removed when it exits.
struct ProcessRows {
    rows: BTreeMap<(Space, Arc<str>, Arc<str>), u64>,
    monitor: Option<Unwatch>,
}

/// The contents of a row to be written.
pub(crate) struct NewRow<'a> {
    pub(crate) space: Space,
    pub(crate) scope: &'a Arc<str>,
    pub(crate) key: &'a str,
    pub(crate) metadata: Metadata,
    pub(crate) on_conflict: OnConflict,
}

impl State {
    fn new(directory: Directory) -> Self {
        Self {
            directory,
            bound: BTreeMap::new(),
            on_conflict: BTreeMap::new(),
            next_row: 1,
            unreplicated: BTreeMap::new(),
            leases: BTreeMap::new(),
            sessions: BTreeMap::new(),
            expiries: BTreeSet::new(),
            quotas: BTreeMap::new(),
        }
    }
}

impl RowStore {
    /// Loads the rows of the replica set and starts following it.
    pub(crate) fn start(
        config: DistConfig,
        dependencies: Dependencies,
        rng: Rng,
    ) -> Result<Arc<Self>, ServeError> {
        let Dependencies { cluster, rpc, remote, processes, rows } = dependencies;
        let me = cluster.node().clone();
        rows.follow(&cluster);
        let task = FollowerTask::new(&rows, &cluster, Origins::Remote);
        let store = Arc::new_cyclic(|weak| Self {
            me: me.clone(),
            config,
            clock: Arc::clone(processes.clock()),
            weak: Weak::clone(weak),
            cluster,
            rpc,
            remote,
            processes,
            rows,
            index: Index::default(),
            names: EventLog::new(config.events_max),
            groups: EventLog::new(config.events_max),
            presences: EventLog::new(config.events_max),
            state: Mutex::new(State::new(Directory::new(me, config.unknown_for))),
            conflicts: ConflictResolver::new(),
            follower: task.handle(),
            rng: Mutex::new(rng),
            counts: Counters::default(),
            leased: Reservations::default(),
        });
        confirm::serve(&store)?;
        task.start(&store);
        Ok(store)
    }

    /// Returns the address of an entry's process.
    pub(crate) fn address<S: RemoteServer>(
        &self,
        entry: &Entry,
    ) -> Result<Address<S>, KindMismatch> {
        let pid = entry.pid().expect("every name and group member has a process");
        if &*entry.kind == S::KIND {
            return Ok(self.remote.address(&pid));
        }
        let (key, found) = (entry.key.to_string(), entry.kind.to_string());
        Err(KindMismatch { key, pid, found, wanted: S::KIND })
    }

    /// How many visible entries of a kind each node has.
    pub(crate) fn counts(&self, space: Space) -> BTreeMap<NodeId, usize> {
        let state = self.state.lock();
        let counts = state.directory.counts(space).map(|(node, count)| (node.clone(), count));
        counts.collect()
    }

    fn step(&self, state: &mut State, input: Input) {
        let mut out = Vec::new();
        state.directory.step(self.clock.now(), input, &mut out);
        for output in out {
            match output {
                Output::Changed(change) => {
                    self.index.apply(&change);
                    let events = match change.entry().space {
                        Space::Unique | Space::Shared => &self.names,
                        Space::Group => &self.groups,
                        Space::Presence => &self.presences,
                    };
                    let at = self.clock.wall();
                    events.push(|revision| Event { revision, at, change });
                }
                Output::Lost { mine, winner } => self.handle_lost_name(state, &mine, winner),
                Output::Sweep(at) => {
                    if let Ok(was_there) = self.rows.remove(at.to_bytes()) {
                        if was_there {
                            increment(&self.counts.swept);
                        }
                        // Local writes produce no change notification. Update the directory here,
                        // or the next sweep would repeat this batch.
                        self.step(state, Input::Row(at, None));
                    }
                }
                Output::Restore(entry) => {
                    increment(&self.counts.restored);
                    if let Err(error) = self.publish(state, Entry::clone(&entry)) {
                        // The next comparison with the replica set finds it missing again.
                        tracing::warn!(at = ?entry.at, %error, "cannot restore a row");
                    }
                }
            }
        }
    }

    fn handle_lost_name(&self, state: &mut State, mine: &Arc<Entry>, winner: Arc<Entry>) {
        if state.directory.row(&mine.at).is_none() {
            return;
        }
        increment(&self.counts.conflicts_lost);
        let policy = state.on_conflict.get(&mine.at.number).copied().unwrap_or_default();
        self.end(state, mine.at.number, EndReason::Conflict);
        let Some(process) = mine.local.clone() else { return };
        tracing::warn!(key = %mine.key, ?process, winner = ?winner.pid(), "name lost in a conflict");
        self.conflicts.resolve(process, NameLost { mine: Arc::clone(mine), winner }, policy);
    }
}
