//! Runs all groups of a node, with one shared log and one set of RPC handlers.
//!
//! This file opens groups and reports their status. `config` and `error` define settings and
//! errors. `inbox` dispatches incoming messages, and `management` sends management requests to
//! leaders. `admission`, `voter_choice` and `leaving` add, choose and remove members. `reopen` and
//! `recovery` restore a group, and `ending` deletes it. `quiet` stops the heartbeats of idle
//! groups. `founding` reports which founding of a group a log belongs to. `damage` opens and
//! replaces a group's snapshot or file of rows, and `damaged_log` its log. `placed` serves the groups
//! whose members a balancer chooses. `replicas` serves the catalogue of groups. `pauses` checks for
//! a recovery when the node resumes. `cut` and `pins` read all groups at one moment.

mod admission;
mod config;
mod cut;
mod damage;
mod damaged_log;
mod ending;
mod error;
mod founding;
mod inbox;
mod leaving;
mod management;
mod pauses;
mod pins;
mod placed;
mod quiet;
mod recovery;
mod reopen;
mod replicas;
mod space;
mod voter_choice;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures_util::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use purlin_cluster::{Cluster, MembersRpc, Remote};
use purlin_core::{Clock, Fnv1a, NodeName, Rng};
use purlin_store::{
    Disk,
    shared::{GroupId, SharedLog},
};

use crate::{
    ErasedMachine,
    disk::read_checked,
    election_backoff::ElectionBackoff,
    engine::{Engine, EngineDependencies, Snapshots, wire},
    group::{
        ELIGIBLE, Group, GroupState, GroupStatus, PROPOSE, QUERY, READ_INDEX, Recoveries, Role,
        SUPPORTED, TURN,
    },
    hosted::Hosted,
    leader_tasks,
    machine::Machine,
    quiet::LeaderLiveness,
};

use admission::Admission;
pub use config::{RaftConfig, RowsConfig, Timing};
#[doc(hidden)]
pub use cut::{PinnedGroup, Pins, Void};
use damage::Opening;
pub use ending::ENDED_MAX;
use ending::Tombstone;
pub use error::{GroupError, ManageError, StartError};
use inbox::{Inbox, RequestKind};
use management::{MANAGE, TransferOnDrain, into_result};
use pauses::Pauses;
pub use recovery::Recovery;
use reopen::{ReopenMode, ReopenTask};
#[doc(hidden)]
pub use replicas::{Digest, LAG_MAX, RecoveryPart, Registrar, Replica, VoteState};

pub use crate::message_sink::MessageSink;

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::node::{Courier, Ground};

/// Maximum size of a group's name, in bytes.
pub const GROUP_NAME_BYTES_MAX: usize = 63;

/// The dependencies of a node's groups.
#[derive(Debug)]
pub struct Dependencies {
    /// The cluster membership.
    pub cluster: Cluster,
    /// RPC to other members.
    pub rpc: MembersRpc,
    /// The node's clock.
    pub clock: Arc<dyn Clock>,
    /// The disk for the log and the snapshots.
    pub disk: Arc<dyn Disk>,
    /// Delivers the messages that machines send.
    pub courier: Arc<dyn MessageSink>,
    /// Access to remote processes, which machines may monitor.
    pub remote: Remote,
    /// Randomness, for election timeouts.
    pub rng: Rng,
}

/// Runs and manages all Raft groups of a node. Cheap to clone.
#[derive(Clone)]
pub struct Raft(Arc<Inner>);

struct Inner {
    me: NodeName,
    config: RaftConfig,
    rows: RowsConfig,
    cluster: Cluster,
    rpc: MembersRpc,
    clock: Arc<dyn Clock>,
    disk: Arc<dyn Disk>,
    courier: Arc<dyn MessageSink>,
    remote: Remote,
    rng: Mutex<Rng>,
    log: Mutex<Option<SharedLog>>,
    groups: RwLock<BTreeMap<u64, OpenGroup>>,
    /// Tombstones of permanently ended groups.
    ended: Mutex<BTreeMap<u64, Tombstone>>,
    leader_zones: Arc<[String]>,
    transfer_lock: Arc<tokio::sync::Mutex<()>>,
    /// A random ID for this incarnation of the node.
    start: u64,
    /// Tracks the liveness of the nodes that lead this node's quiet groups.
    watch: Arc<Mutex<LeaderLiveness>>,
    /// One group is opened at a time.
    opening: tokio::sync::Mutex<()>,
    registrar: Arc<OnceLock<Box<dyn Registrar>>>,
    recoveries: Recoveries,
    pauses: Arc<Mutex<Pauses>>,
    /// The groups that have no engine here, because their snapshot is damaged and cannot be replaced yet.
    unusable: Mutex<BTreeSet<u64>>,
    reservations: tokio::sync::Mutex<space::Reservations>,
    /// The first unreadable entry of each log that had one when its group was last opened.
    damaged_logs: Mutex<BTreeMap<u64, u64>>,
    cuts: pins::Cuts,
}

#[derive(Clone)]
struct OpenGroup {
    kind: Kind,
    group_state: Arc<GroupState>,
    /// The group's initial voters, if this node is one of them.
    founders: Option<BTreeSet<NodeName>>,
    /// The background tasks, if this node is a member.
    tasks: Option<Arc<GroupTasks>>,
}

/// The type of state machine that a group runs.
#[derive(Clone, Copy)]
struct Kind {
    name: &'static str,
    /// The highest machine version that this release supports.
    supported: u32,
    compares_state: bool,
    make: fn() -> Box<dyn ErasedMachine>,
}

impl Kind {
    fn of<M: Machine>() -> Self {
        Self {
            name: M::NAME,
            supported: M::VERSION,
            compares_state: M::COMPARES_STATE,
            make: || Box::new(Hosted::<M>::new()),
        }
    }
}

/// The background tasks of one engine.
struct GroupTasks {
    leader_tasks: leader_tasks::LeaderTasks,
    #[expect(dead_code, reason = "dropping the handle stops the task")]
    admission: Admission,
    #[expect(dead_code, reason = "dropping the handle stops the task")]
    reopen_task: ReopenTask,
}

impl Drop for GroupTasks {
    fn drop(&mut self) {
        self.leader_tasks.stop();
    }
}

impl fmt::Debug for Raft {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} groups on {}", self.0.groups.read().len(), self.0.me)
    }
}

/// The number of the group called `name`: the same on all nodes.
///
/// # Source
/// Fowler, Noll and Vo, FNV-1a.
#[must_use]
pub fn group_id(name: &str) -> u64 {
    Fnv1a::hash(name.as_bytes())
}

impl Raft {
    /// Opens the node's log and registers the RPC handlers. Open groups with [`Raft::group`].
    ///
    /// # Errors
    /// [`StartError`].
    pub fn start(config: RaftConfig, dependencies: Dependencies) -> Result<Self, StartError> {
        Self::start_with(config, RowsConfig::default(), dependencies)
    }

    /// As [`Raft::start`], with settings for the groups whose state is on disk.
    ///
    /// # Errors
    /// [`StartError`].
    pub fn start_with(
        config: RaftConfig,
        rows: RowsConfig,
        dependencies: Dependencies,
    ) -> Result<Self, StartError> {
        Self::start_repairing(&BTreeSet::new(), config, rows, dependencies)
    }

    /// As [`Raft::start_with`]. If `voters` names another node, a damaged log is rolled back. The caller must
    /// set a registrar, so that a group whose entries are all lost does not start empty.
    #[doc(hidden)]
    pub fn start_repairing(
        voters: &BTreeSet<NodeName>,
        config: RaftConfig,
        rows: RowsConfig,
        dependencies: Dependencies,
    ) -> Result<Self, StartError> {
        config.timing.check()?;
        let Dependencies { cluster, rpc, clock, disk, courier, remote, mut rng } = dependencies;
        let snapshots = config.dir.join("snapshots");
        disk.create_dir(&snapshots).map_err(|error| StartError::Io { path: snapshots, error })?;
        let has_peers = voters.iter().any(|voter| *voter != cluster.node().name);
        let log = damaged_log::open_log(&disk, &config, has_peers)?;
        let leader_timeout = config.timing.election_max;
        let leader_zones = config.leader_zones.clone().into();
        let inner = Arc::new(Inner {
            me: cluster.node().name.clone(),
            recoveries: Recoveries::new(clock.wall().as_millis()),
            pauses: Pauses::new(clock.continuous()),
            config,
            rows,
            cluster,
            rpc,
            clock,
            disk,
            courier,
            remote,
            leader_zones,
            transfer_lock: Arc::default(),
            start: rng.next_u64(),
            watch: Arc::new(Mutex::new(LeaderLiveness::new(leader_timeout))),
            rng: Mutex::new(rng),
            ended: Mutex::new(ending::load_tombstones(&log)),
            log: Mutex::new(Some(log)),
            groups: RwLock::default(),
            opening: tokio::sync::Mutex::default(),
            registrar: Arc::default(),
            unusable: Mutex::default(),
            reservations: tokio::sync::Mutex::default(),
            damaged_logs: Mutex::default(),
            cuts: pins::Cuts::default(),
        });
        pins::serve(&inner)?;
        let rpc = inner.rpc.rpc();
        for (kind, method) in wire::Kind::ALL {
            let inbox = Inbox { kind: RequestKind::Member(kind), owner: Arc::downgrade(&inner) };
            rpc.serve_raw(method.name(), Arc::new(inbox))?;
        }
        let others = [
            (RequestKind::Propose, PROPOSE),
            (RequestKind::Turn, TURN),
            (RequestKind::Index, READ_INDEX),
            (RequestKind::Query, QUERY),
            (RequestKind::Supported, SUPPORTED),
            (RequestKind::Eligible, ELIGIBLE),
            (RequestKind::Identity, wire::IDENTIFY),
            (RequestKind::Invite, wire::INVITE),
            (RequestKind::Epoch, wire::EPOCH),
            (RequestKind::Ended, wire::ENDED),
            (RequestKind::Manage, MANAGE),
        ];
        for (kind, method) in others {
            let inbox = Inbox { kind, owner: Arc::downgrade(&inner) };
            rpc.serve_raw(method.name(), Arc::new(inbox))?;
        }
        quiet::start(&inner)?;
        inner.cluster.on_drain(Arc::new(TransferOnDrain(Arc::downgrade(&inner))));
        let raft = Self(inner);
        let clears = raft.clone();
        tokio::spawn(async move { clears.clear_ended().await });
        Ok(raft)
    }

    /// Opens the group `name` with machine `M`. A new group is created with `voters`.
    ///
    /// Every voter must call this with the same `voters`. The group starts only after all have,
    /// because a missing voter might hold the last log of an existing group. A non-voter gets a
    /// handle that forwards commands. Once the group has started, its log defines the members, and
    /// `voters` only lists the nodes to contact first. To choose voters automatically, use
    /// `Coordinator::founders`, which returns the same set
    /// on every node.
    ///
    /// # Errors
    /// [`GroupError`].
    ///
    /// # Cancel safety
    /// Dropping the future may leave the group running on this node. Call again.
    pub async fn group<M: Machine>(
        &self,
        name: &str,
        voters: &BTreeSet<NodeName>,
    ) -> Result<Group<M>, GroupError> {
        self.register_boxed(name, Kind::of::<M>(), voters, false).await.map(Group::new)
    }

    /// As [`Raft::group`], for a node that will become a member. It never creates the group, and
    /// waits for a leader to add it. `members` lists the nodes to contact until then.
    ///
    /// # Errors
    /// [`GroupError`].
    ///
    /// # Cancel safety
    /// As [`Raft::group`].
    pub async fn join<M: Machine>(
        &self,
        name: &str,
        members: &BTreeSet<NodeName>,
    ) -> Result<Group<M>, GroupError> {
        self.register_boxed(name, Kind::of::<M>(), members, true).await.map(Group::new)
    }

    /// Boxed and not generic, so that the engine's start-up is compiled only in this crate.
    #[inline(never)]
    fn register_boxed<'a>(
        &'a self,
        name: &'a str,
        kind: Kind,
        voters: &'a BTreeSet<NodeName>,
        joins: bool,
    ) -> BoxFuture<'a, Result<Arc<GroupState>, GroupError>> {
        Box::pin(async move {
            let group_state = self.register(name, kind, voters, joins).await?;
            if joins && group_state.member().is_err() && !self.is_unusable(group_state.id) {
                // This node had only a client handle, so start an engine.
                self.reopen(group_state.id, ReopenMode::Join).await?;
            }
            Ok(group_state)
        })
    }

    async fn register(
        &self,
        name: &str,
        kind: Kind,
        voters: &BTreeSet<NodeName>,
        joins: bool,
    ) -> Result<Arc<GroupState>, GroupError> {
        check_name(name)?;
        check_voters(name, voters)?;
        let id = group_id(name);
        let _guard = self.0.opening.lock().await;
        if let Some(running) = self.0.groups.read().get(&id) {
            return reuse(name, kind, running);
        }
        if self.is_ended(name) {
            return Err(GroupError::Ended(name.to_owned()));
        }
        let running = self.0.groups.read().len();
        if running >= self.0.config.groups_max {
            return Err(GroupError::TooMany(running));
        }
        let log = self.0.log.lock().clone().ok_or(GroupError::Stopped)?;
        if self.has_tombstone(id) {
            let forgotten = self.forget_end(&log, id).await;
            forgotten.map_err(|error| GroupError::Io { group: name.to_owned(), error })?;
        }
        // Run an engine if this node is a configured voter, is joining or already has a log.
        let is_voter = voters.contains(&self.0.me);
        let engine = match is_voter || joins || log.groups().contains(&GroupId(id)) {
            true => {
                let opening = Opening { name, id, kind, contacts: voters, previous: None };
                match self.open(opening, &log).await {
                    Err(_) if self.is_unusable(id) => None,
                    opened => Some(opened?),
                }
            }
            false => None,
        };
        let (rpc, disk_space) = (self.0.rpc.clone(), log.health());
        let founders = (!joins && is_voter).then(|| voters.clone());
        let mut group_state = GroupState::new(
            name.to_owned(),
            id,
            self.0.recoveries.clone(),
            voters.clone(),
            rpc,
            disk_space,
            engine.clone(),
        );
        group_state.registrar = Arc::clone(&self.0.registrar);
        let group_state = Arc::new(group_state);
        let running =
            OpenGroup { kind, group_state: Arc::clone(&group_state), founders, tasks: None };
        self.start_tasks(running, engine);
        Ok(group_state)
    }

    /// Registers the group, and starts its background tasks if it has an engine.
    fn start_tasks(&self, mut running: OpenGroup, engine: Option<Engine>) {
        let (group_state, founders) = (Arc::clone(&running.group_state), running.founders.clone());
        running.tasks = engine.map(|engine| {
            let dependencies = leader_tasks::TaskDependencies {
                cluster: self.0.cluster.clone(),
                courier: Arc::clone(&self.0.courier),
                remote: self.0.remote.clone(),
                supported: running.kind.supported,
                leader_zones: Arc::clone(&self.0.leader_zones),
                transfer_lock: Arc::clone(&self.0.transfer_lock),
            };
            let Timing { election_min, election_max, .. } = self.0.config.timing;
            let backoff =
                ElectionBackoff::new(election_min..election_max, self.0.rng.lock().fork());
            let (of, name) = (Arc::downgrade(&self.0), group_state.name.clone());
            Arc::new(GroupTasks {
                leader_tasks: leader_tasks::LeaderTasks::start(
                    Arc::clone(&group_state),
                    engine.clone(),
                    dependencies,
                    backoff,
                ),
                admission: Admission::start(of.clone(), name, engine.clone(), founders),
                reopen_task: ReopenTask::start(of, group_state.id, engine),
            })
        });
        self.0.groups.write().insert(group_state.id, running);
    }

    async fn open(&self, opening: Opening<'_>, log: &SharedLog) -> Result<Engine, GroupError> {
        let opened = async {
            // Only a failure suggests damage, and the search for it reads the whole log.
            if opening.previous.is_some() {
                self.discard_damaged_log(&opening, log).await?;
            } else {
                let opened = self.open_engine(&opening, log).await;
                if opened.is_ok() || !self.discard_damaged_log(&opening, log).await? {
                    return opened;
                }
            }
            self.open_engine(&opening, log).await
        };
        Box::pin(opened)
            .await
            .inspect(|_| _ = self.0.unusable.lock().remove(&opening.id))
            .map_err(|error| GroupError::Io { group: opening.name.to_owned(), error })
    }

    async fn open_engine(&self, opening: &Opening<'_>, log: &SharedLog) -> std::io::Result<Engine> {
        let (inner, id) = (&self.0, opening.id);
        let machine = (opening.kind.make)();
        let rows = match machine.disk_rows() {
            Some(_) => Some(Box::pin(self.open_rows(opening, log)).await?),
            None => Box::pin(self.check_snapshot(opening, log)).await.map(|()| None)?,
        };
        let (seed, drawn) = {
            let mut rng = inner.rng.lock();
            (rng.next_u64(), rng.next_u64())
        };
        let dependencies = EngineDependencies {
            group: id,
            me: inner.me.clone(),
            rpc: inner.rpc.clone(),
            clock: Arc::clone(&inner.clock),
            log: log.group(GroupId(id)),
            snapshots: self.snapshots(id),
            machine,
            rows,
            seed,
            id: drawn,
            watch: Arc::clone(&inner.watch),
        };
        Engine::open(inner.config.engine(inner.rows), dependencies).await
    }

    fn snapshots(&self, id: u64) -> Snapshots {
        let dir = self.0.config.dir.join("snapshots");
        Snapshots::new(Arc::clone(&self.0.disk), &dir, id)
    }

    /// Returns the sorted names of the groups that this node has opened.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        let mut names: Vec<_> =
            self.0.groups.read().values().map(|running| running.group_state.name.clone()).collect();
        names.sort();
        names
    }

    /// Returns the status of each group that this node is a member of, sorted by name.
    #[must_use]
    pub fn statuses(&self) -> Vec<GroupStatus> {
        let group_states: Vec<_> =
            self.0.groups.read().values().map(|running| Arc::clone(&running.group_state)).collect();
        let mut statuses: Vec<_> =
            group_states.iter().filter_map(|group_state| group_state.status()).collect();
        statuses.sort_by(|a, b| a.name.cmp(&b.name));
        statuses
    }

    /// Returns one sentence for each group that is unhealthy on this node, although it may be
    /// healthy on others. A missing leader is not a fault of this node and is not reported.
    #[must_use]
    pub fn health_problems(&self) -> Vec<String> {
        let mut health_problems: Vec<_> =
            self.statuses().iter().filter_map(GroupStatus::health_problem).collect();
        let has_failed = self.0.log.lock().as_ref().is_some_and(|log| log.health().has_failed());
        if health_problems.is_empty() && has_failed {
            health_problems.push(
                "a flush failed: all groups are stopped on this node until it is restarted".into(),
            );
        }
        health_problems
    }

    /// Checks that a majority of the voters of group `name` acknowledges a leader, which every
    /// commit needs. Works on any node with a handle to the group, writes nothing, and leaves a
    /// quiet group quiet. Concurrent calls share one check.
    ///
    /// # Errors
    /// [`ManageError::NoQuorum`] if no leader was confirmed within `within`, and
    /// [`ManageError::NoGroup`].
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    pub async fn confirm_majority(&self, name: &str, within: Duration) -> Result<(), ManageError> {
        let group_state = self.group_state(name)?;
        match Box::pin(group_state.check_majority(within)).await {
            true => Ok(()),
            false => Err(ManageError::NoQuorum(name.to_owned())),
        }
    }

    /// Takes a snapshot of group `name` on this node, in the background.
    ///
    /// # Errors
    /// [`ManageError`].
    #[purlin_macros::compiled_once]
    pub async fn snapshot(&self, name: &str) -> Result<(), ManageError> {
        match self.engine(name)?.snapshot().await {
            Ok(()) => Ok(()),
            Err(error) => into_result(name, error.into()).map(drop),
        }
    }

    /// Returns the last applied index of group `name` on this node, and a hash of its state for
    /// comparison between members. Costs as much as a snapshot. For a machine on disk, it reads all
    /// rows, and commands wait meanwhile.
    ///
    /// # Errors
    /// [`ManageError::NoGroup`], or [`ManageError::Refused`] if the rows cannot be read.
    pub fn digest(&self, name: &str) -> Result<(u64, u64), ManageError> {
        let (index, digest) = self.engine(name)?.read_local(|machine| match machine.disk_rows() {
            Some(rows) => read_checked(rows, || machine.digest()),
            None => Ok(machine.digest()),
        });
        Ok((index, digest.map_err(|fault| ManageError::Refused(fault.to_string()))?))
    }

    fn group_state(&self, name: &str) -> Result<Arc<GroupState>, ManageError> {
        let groups = self.0.groups.read();
        let running =
            groups.get(&group_id(name)).filter(|running| running.group_state.name == name);
        running
            .map(|running| Arc::clone(&running.group_state))
            .ok_or_else(|| ManageError::NoGroup(name.to_owned()))
    }

    fn engine(&self, name: &str) -> Result<Engine, ManageError> {
        let group_state = self.group_state(name)?;
        group_state.engine().ok_or_else(|| ManageError::NoGroup(name.to_owned()))
    }

    /// Publishes the groups' status as metrics. Call it periodically, for example on every scrape.
    pub fn publish_metrics(&self) {
        for status in self.statuses() {
            let labels = [("group", status.name.clone())];
            let gauge = |name, value: u64| {
                #[expect(clippy::cast_precision_loss, reason = "gauges need not be exact")]
                metrics::gauge!(name, &labels).set(value as f64);
            };
            gauge("purlin_raft_term", status.term);
            gauge("purlin_raft_committed_index", status.committed.unwrap_or(0));
            gauge("purlin_raft_applied_index", status.applied.unwrap_or(0));
            gauge("purlin_raft_leads", u64::from(status.role == Role::Leader));
            gauge(
                "purlin_raft_without_quorum",
                u64::from(status.role == Role::LeaderWithoutQuorum),
            );
            let lag = status.followers.iter().map(|follower| follower.lag).max();
            gauge("purlin_raft_follower_lag_max_entries", lag.unwrap_or(0));
            gauge("purlin_raft_outbox_effects", status.outbox as u64);
            gauge("purlin_raft_sessions", status.sessions as u64);
            metrics::counter!("purlin_raft_leader_changes_total", &labels)
                .absolute(status.leader_changes);
        }
    }

    /// Stops all groups on this node and closes the log. All acknowledged commands are on disk.
    #[purlin_macros::compiled_once]
    pub async fn stop(&self) {
        // Wait for any group that is being opened, and block further opens.
        let _guard = self.0.opening.lock().await;
        self.0.cuts.clear();
        let groups = std::mem::take(&mut *self.0.groups.write());
        let group_states: Vec<_> =
            groups.into_values().map(|running| running.group_state).collect();
        // This comes first, or a command that a stopping engine refuses would be forwarded.
        group_states.iter().for_each(|it| _ = it.shut_down.send_replace(true));
        for engine in group_states.iter().filter_map(|it| it.engine()) {
            engine.stop().await;
        }
        self.0.log.lock().take();
    }
}

fn check_name(name: &str) -> Result<(), GroupError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte);
    match name.len() {
        1..=GROUP_NAME_BYTES_MAX if name.bytes().all(is_allowed) => Ok(()),
        _ => Err(GroupError::Name(name.to_owned())),
    }
}

fn check_voters(name: &str, voters: &BTreeSet<NodeName>) -> Result<(), GroupError> {
    if voters.is_empty() {
        return Err(GroupError::NoVoters(name.to_owned()));
    }
    Ok(())
}

fn reuse(name: &str, kind: Kind, running: &OpenGroup) -> Result<Arc<GroupState>, GroupError> {
    if running.kind.name != kind.name {
        let (running, asked) = (running.kind.name, kind.name);
        return Err(GroupError::OtherMachine { group: name.to_owned(), running, asked });
    }
    Ok(Arc::clone(&running.group_state))
}
