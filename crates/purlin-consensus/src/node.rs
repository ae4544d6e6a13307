//! Runs all groups of a node, with one shared log and one set of RPC handlers.
//!
//! This file opens groups and reports their status. `config` and `error` define settings and
//! errors. `inbox` dispatches incoming messages, and `orders` sends management requests to leaders.
//! `admission`, `placing` and `leaving` add, choose and remove members. `revival` and `recovery`
//! restore a group, and `ending` deletes it. `silence` stops the heartbeats of idle groups.

mod admission;
mod config;
mod ending;
mod error;
mod inbox;
mod leaving;
mod orders;
mod placing;
mod recovery;
mod revival;
mod silence;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    future::Future,
    pin::Pin,
    sync::Arc,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use purlin_cluster::{Cluster, MembersRpc, Remote};
use purlin_core::{Clock, Fnv1a, NodeName, Rng};
use purlin_store::{
    Disk,
    shared::{GroupId, SharedLog},
};

use crate::{
    Erased,
    attempts::Attempts,
    duties,
    engine::{Checked, Engine, Ground as EngineGround, Snapshots, wire},
    group::{
        Group, GroupStatus, PROPOSE, QUESTION, READ_INDEX, ROOM, Role, SUPPORTED, Shell, TURN,
    },
    hosted::Hosted,
    machine::{Destination, EffectKey, Machine},
    quiet::Watch,
};

use admission::Admission;
pub use config::{RaftConfig, Timing};
pub use ending::ENDED_MAX;
use ending::Epitaph;
pub use error::{GroupError, ManageError, StartError};
use inbox::{Asked, Inbox};
use orders::{HandOver, MANAGE, managed_as};
pub use recovery::Recovery;
use revival::{Before, Revival};

/// Maximum size of a group's name, in bytes.
pub const GROUP_NAME_BYTES_MAX: usize = 63;

/// Delivers the messages that machines send with [`Effects::send`](crate::Effects::send).
pub trait Courier: Send + Sync + fmt::Debug + 'static {
    /// Delivers one message, retrying until all current receivers have it.
    ///
    /// The future is dropped on timeout ([`Effects::send`](crate::Effects::send)) or when the
    /// leader changes. The next leader delivers the message again, with the same key.
    ///
    /// # Errors
    /// A human-readable reason if the message can never be delivered. It is not retried.
    fn carry(
        &self,
        group: &str,
        key: EffectKey,
        to: &Destination,
        body: &Bytes,
    ) -> Pin<Box<dyn Future<Output = Result<(), String>> + Send + '_>>;
}

/// The dependencies of a node's groups.
#[derive(Debug)]
pub struct Ground {
    /// The cluster membership.
    pub cluster: Cluster,
    /// RPC to other members.
    pub rpc: MembersRpc,
    /// The node's clock.
    pub clock: Arc<dyn Clock>,
    /// The disk for the log and the snapshots.
    pub disk: Arc<dyn Disk>,
    /// Delivers the messages that machines send.
    pub courier: Arc<dyn Courier>,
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
    cluster: Cluster,
    rpc: MembersRpc,
    clock: Arc<dyn Clock>,
    disk: Arc<dyn Disk>,
    courier: Arc<dyn Courier>,
    remote: Remote,
    rng: Mutex<Rng>,
    log: Mutex<Option<SharedLog>>,
    groups: RwLock<BTreeMap<u64, Running>>,
    /// Tombstones of permanently ended groups.
    ended: Mutex<BTreeMap<u64, Epitaph>>,
    leader_zones: Arc<[String]>,
    handing_on: Arc<tokio::sync::Mutex<()>>,
    /// A random ID for this incarnation of the node.
    start: u64,
    /// Tracks the liveness of the nodes that lead this node's quiet groups.
    watch: Arc<Mutex<Watch>>,
    /// One group is opened at a time.
    opening: tokio::sync::Mutex<()>,
}

#[derive(Clone)]
struct Running {
    kind: Kind,
    shell: Arc<Shell>,
    /// The group's initial voters, if this node is one of them.
    founders: Option<BTreeSet<NodeName>>,
    /// The background tasks, if this node is a member.
    attendants: Option<Arc<Attendants>>,
}

/// The type of state machine that a group runs.
#[derive(Clone, Copy)]
struct Kind {
    name: &'static str,
    /// The highest machine version that this release supports.
    supported: u32,
    make: fn() -> Box<dyn Erased>,
}

impl Kind {
    fn of<M: Machine>() -> Self {
        Self { name: M::NAME, supported: M::VERSION, make: || Box::new(Hosted::<M>::new()) }
    }
}

/// The background tasks of one engine.
struct Attendants {
    duties: duties::Duties,
    #[expect(dead_code, reason = "it ends when it is dropped")]
    admission: Admission,
    #[expect(dead_code, reason = "it ends when it is dropped")]
    revival: Revival,
}

impl Drop for Attendants {
    fn drop(&mut self) {
        self.duties.stop();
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
    pub fn start(config: RaftConfig, ground: Ground) -> Result<Self, StartError> {
        config.timing.check()?;
        let Ground { cluster, rpc, clock, disk, courier, remote, mut rng } = ground;
        let snapshots = config.dir.join("snapshots");
        disk.create_dir(&snapshots).map_err(|error| StartError::Io { path: snapshots, error })?;
        let log = SharedLog::open(Arc::clone(&disk), &config.dir.join("log"), config.log.clone())?;
        let patience = config.timing.election_max;
        let leader_zones = config.leader_zones.clone().into();
        let inner = Arc::new(Inner {
            me: cluster.node().name.clone(),
            config,
            cluster,
            rpc,
            clock,
            disk,
            courier,
            remote,
            leader_zones,
            handing_on: Arc::default(),
            start: rng.next_u64(),
            watch: Arc::new(Mutex::new(Watch::new(patience))),
            rng: Mutex::new(rng),
            ended: Mutex::new(ending::remembered(&log)),
            log: Mutex::new(Some(log)),
            groups: RwLock::default(),
            opening: tokio::sync::Mutex::default(),
        });
        let rpc = inner.rpc.rpc();
        for (kind, method) in wire::Kind::ALL {
            let inbox = Inbox { kind: Asked::Member(kind), of: Arc::downgrade(&inner) };
            rpc.serve_raw(method.name(), Arc::new(inbox))?;
        }
        let others = [
            (Asked::Propose, PROPOSE),
            (Asked::Turn, TURN),
            (Asked::Index, READ_INDEX),
            (Asked::Question, QUESTION),
            (Asked::Supported, SUPPORTED),
            (Asked::Room, ROOM),
            (Asked::Identity, wire::IDENTIFY),
            (Asked::Invited, wire::INVITE),
            (Asked::Epoch, wire::EPOCH),
            (Asked::Ended, wire::ENDED),
            (Asked::Manage, MANAGE),
        ];
        for (kind, method) in others {
            let inbox = Inbox { kind, of: Arc::downgrade(&inner) };
            rpc.serve_raw(method.name(), Arc::new(inbox))?;
        }
        silence::start(&inner)?;
        inner.cluster.on_drain(Arc::new(HandOver(Arc::downgrade(&inner))));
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
    ) -> BoxFuture<'a, Result<Arc<Shell>, GroupError>> {
        Box::pin(async move {
            let shell = self.register(name, kind, voters, joins).await?;
            if joins && shell.member().is_err() {
                // This node had only a client handle, so start an engine.
                self.reopen(shell.id, Before::Nothing).await?;
            }
            Ok(shell)
        })
    }

    async fn register(
        &self,
        name: &str,
        kind: Kind,
        voters: &BTreeSet<NodeName>,
        joins: bool,
    ) -> Result<Arc<Shell>, GroupError> {
        check_name(name)?;
        check_voters(name, voters)?;
        let id = group_id(name);
        let _alone = self.0.opening.lock().await;
        if let Some(running) = self.0.groups.read().get(&id) {
            return reuse(name, kind, running);
        }
        if self.has_ended(id) {
            return Err(GroupError::Ended(name.to_owned()));
        }
        let running = self.0.groups.read().len();
        if running >= self.0.config.groups_max {
            return Err(GroupError::TooMany(running));
        }
        let log = self.0.log.lock().clone().ok_or(GroupError::Stopped)?;
        // Run an engine if this node is a configured voter, is joining or already has a log.
        let is_voter = voters.contains(&self.0.me);
        let engine = match is_voter || joins || log.groups().contains(&GroupId(id)) {
            true => Some(self.open(name, id, kind, &log).await?),
            false => None,
        };
        let (me, rpc, room) = (self.0.me.clone(), self.0.rpc.clone(), log.room());
        let founders = (!joins && is_voter).then(|| voters.clone());
        let shell = Shell::new(name.to_owned(), id, me, voters.clone(), rpc, room, engine.clone());
        let shell = Arc::new(shell);
        let running = Running { kind, shell: Arc::clone(&shell), founders, attendants: None };
        self.attend(running, engine);
        Ok(shell)
    }

    /// Registers the group, and starts its background tasks if it has an engine.
    fn attend(&self, mut running: Running, engine: Option<Engine>) {
        let (shell, founders) = (Arc::clone(&running.shell), running.founders.clone());
        running.attendants = engine.map(|engine| {
            let around = duties::Around {
                cluster: self.0.cluster.clone(),
                courier: Arc::clone(&self.0.courier),
                remote: self.0.remote.clone(),
                supported: running.kind.supported,
                leader_zones: Arc::clone(&self.0.leader_zones),
                handing_on: Arc::clone(&self.0.handing_on),
            };
            let Timing { election_min, election_max, .. } = self.0.config.timing;
            let attempts = Attempts::new(election_min..election_max, self.0.rng.lock().fork());
            let (of, name) = (Arc::downgrade(&self.0), shell.name.clone());
            Arc::new(Attendants {
                duties: duties::Duties::start(Arc::clone(&shell), engine.clone(), around, attempts),
                admission: Admission::start(of.clone(), name, engine.clone(), founders),
                revival: Revival::start(of, shell.id, engine),
            })
        });
        self.0.groups.write().insert(shell.id, running);
    }

    async fn open(
        &self,
        name: &str,
        id: u64,
        kind: Kind,
        log: &SharedLog,
    ) -> Result<Engine, GroupError> {
        let inner = &self.0;
        let io = |error| GroupError::Io { group: name.to_owned(), error };
        let first = log.group(GroupId(id)).bounds().start;
        match self.snapshots(id).check(first).await.map_err(io)? {
            Checked::Fine => {}
            Checked::Older => {
                tracing::warn!(
                    group = name,
                    "its snapshot is damaged: it goes on from an older state"
                );
            }
            Checked::Lost => {
                tracing::error!(
                    group = name,
                    "its snapshot is damaged, and its log does not go back far enough: it comes back as a \
                     new member"
                );
                self.throw_log_away(log, id).await.map_err(io)?;
            }
        }
        let (seed, drawn) = {
            let mut rng = inner.rng.lock();
            (rng.next_u64(), rng.next_u64())
        };
        let ground = EngineGround {
            group: id,
            me: inner.me.clone(),
            rpc: inner.rpc.clone(),
            clock: Arc::clone(&inner.clock),
            log: log.group(GroupId(id)),
            snapshots: self.snapshots(id),
            machine: (kind.make)(),
            seed,
            id: drawn,
            watch: Arc::clone(&inner.watch),
        };
        Engine::open(inner.config.engine(), ground).await.map_err(io)
    }

    fn snapshots(&self, id: u64) -> Snapshots {
        let dir = self.0.config.dir.join("snapshots");
        Snapshots::new(Arc::clone(&self.0.disk), &dir, id)
    }

    /// Returns the sorted names of the groups that this node has opened.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        let mut names: Vec<_> =
            self.0.groups.read().values().map(|running| running.shell.name.clone()).collect();
        names.sort();
        names
    }

    /// Returns the status of each group that this node is a member of, sorted by name.
    #[must_use]
    pub fn statuses(&self) -> Vec<GroupStatus> {
        let shells: Vec<_> =
            self.0.groups.read().values().map(|running| Arc::clone(&running.shell)).collect();
        let mut statuses: Vec<_> = shells.iter().filter_map(|shell| shell.status()).collect();
        statuses.sort_by(|a, b| a.name.cmp(&b.name));
        statuses
    }

    /// Returns one sentence for each group that is unhealthy on this node, although it may be
    /// healthy on others. A missing leader is not a fault of this node and is not reported.
    #[must_use]
    pub fn ailments(&self) -> Vec<String> {
        let mut ailments: Vec<_> =
            self.statuses().iter().filter_map(GroupStatus::ailment).collect();
        let has_failed = self.0.log.lock().as_ref().is_some_and(|log| log.room().has_failed());
        if ailments.is_empty() && has_failed {
            ailments
                .push("a flush failed: the groups stop here until the node is restarted".into());
        }
        ailments
    }

    /// Takes a snapshot of group `name` on this node, in the background.
    ///
    /// # Errors
    /// [`ManageError`].
    pub async fn snapshot(&self, name: &str) -> Result<(), ManageError> {
        match self.engine(name)?.snapshot().await {
            Ok(()) => Ok(()),
            Err(error) => managed_as(name, error.into()).map(drop),
        }
    }

    /// Returns the last applied index of group `name` on this node, and a hash of its state for
    /// comparison between members. Costs as much as a snapshot.
    ///
    /// # Errors
    /// [`ManageError::NoGroup`].
    pub fn digest(&self, name: &str) -> Result<(u64, u64), ManageError> {
        Ok(self.engine(name)?.read_here(|machine| machine.digest()))
    }

    fn shell(&self, name: &str) -> Result<Arc<Shell>, ManageError> {
        let groups = self.0.groups.read();
        let running = groups.get(&group_id(name)).filter(|running| running.shell.name == name);
        running
            .map(|running| Arc::clone(&running.shell))
            .ok_or_else(|| ManageError::NoGroup(name.to_owned()))
    }

    fn engine(&self, name: &str) -> Result<Engine, ManageError> {
        let shell = self.shell(name)?;
        shell.engine().ok_or_else(|| ManageError::NoGroup(name.to_owned()))
    }

    /// Publishes the groups' status as metrics. Call it periodically, for example on every scrape.
    pub fn publish_metrics(&self) {
        for status in self.statuses() {
            let labels = [("group", status.name.clone())];
            let gauge = |name, value: u64| {
                #[expect(clippy::cast_precision_loss, reason = "a metric")]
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
    pub async fn stop(&self) {
        // Wait for any group that is being opened, and block further opens.
        let _alone = self.0.opening.lock().await;
        let groups = std::mem::take(&mut *self.0.groups.write());
        let shells: Vec<_> = groups.into_values().map(|running| running.shell).collect();
        for shell in shells {
            if let Some(engine) = shell.engine() {
                engine.stop().await;
            }
            shell.shut_down.send_replace(true);
        }
        self.0.log.lock().take();
    }
}

fn check_name(name: &str) -> Result<(), GroupError> {
    let is_fine = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte);
    match name.len() {
        1..=GROUP_NAME_BYTES_MAX if name.bytes().all(is_fine) => Ok(()),
        _ => Err(GroupError::Name(name.to_owned())),
    }
}

fn check_voters(name: &str, voters: &BTreeSet<NodeName>) -> Result<(), GroupError> {
    if voters.is_empty() {
        return Err(GroupError::NoVoters(name.to_owned()));
    }
    Ok(())
}

fn reuse(name: &str, kind: Kind, running: &Running) -> Result<Arc<Shell>, GroupError> {
    if running.kind.name != kind.name {
        let (running, asked) = (running.kind.name, kind.name);
        return Err(GroupError::OtherMachine { group: name.to_owned(), running, asked });
    }
    Ok(Arc::clone(&running.shell))
}
