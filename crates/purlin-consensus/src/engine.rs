//! The consensus engine, which wraps openraft. No code outside this module names openraft's types.
//!
//! This module adds the following to openraft:
//! - one log shared by all groups of a node ([`log`]), snapshot files ([`snapshots`]), and
//!   snapshots triggered by bytes as well as entry count ([`compaction`]);
//! - state in a file of rows, for machines on disk ([`rows`]), and a bound on the memory of a [`replay`];
//! - a hash of the state at one entry, which members compare ([`digests`]);
//! - the state at a cut, for a backup ([`pin`]);
//! - seeded randomness and deterministic wake-ups ([`runtime`]);
//! - a filter for its logs ([`logs`]);
//! - members identified by their log instead of their node, which detects a lost disk
//!   ([`identity`]) or a disk restored from a stale copy ([`watermarks`]);
//! - a restarted member does not vote until any leader lease it may have acknowledged has expired;
//! - faster reads: the leader confirms its term directly with the voters ([`confirm`]), in one
//!   round for all waiting reads and without openraft's task. A lease read takes two shared locks;
//! - manual recovery of a group that lost its majority, which excludes the lost logs
//!   ([`recovery`]);
//! - a leader that receives no replies stops sending heartbeats and entries ([`gate`]);
//! - a leader that is down is replaced before openraft's lease has expired ([`failover`]);
//! - an idle group causes no messages and no wake-ups ([`quiet`], [`elections`]);
//! - heartbeats are answered while earlier entries are still being flushed, and a member with a
//!   hung state machine still votes ([`appends`]);
//! - snapshots are installed one at a time ([`inbox`]), and members change only when an entry of
//!   the leader's own term is applied ([`members`]).
//!
//! # Overlaps with openraft
//! openraft 0.10.2 covers some of the list above. Each part below can go if its tests pass without it:
//! - It keeps a vote's lease across a restart: `abstain_until` and `Engine::abstains`.
//! - It serves reads under a local lease: `LeaderGate::leased` and the acknowledgements in [`gate`].
//! - A purge does not overtake replication: the check of the first index in `Log::limited_get_log_entries`.
//! - Its idle groups are cheaper: [`quiet`], but measure a thousand groups first.
//! - It answers heartbeats early, and orders snapshots and membership changes: `Engine::append` without
//!   its backlog limit, `installing` and `Engine::own_term_applied`.
//!
//! Voters without a log, often called witnesses, are not supported here or in openraft. Three
//! voters need three disks.

mod appends;
mod codec;
mod compaction;
pub(crate) mod confirm;
pub(crate) mod digests;
mod elections;
mod failover;
mod gate;
pub(crate) mod identity;
mod inbox;
mod leadership;
mod log;
pub(crate) mod logs;
mod low_priority;
mod machine;
mod members;
mod network;
mod pin;
pub(crate) mod progress;
mod proposals;
mod quiet;
pub(crate) mod recovery;
mod replay;
mod rows;
mod runtime;
mod snapshots;
mod status;
mod types;
mod watermarks;
pub(crate) mod wire;

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::FutureExt as _;
use openraft::{
    Config, Raft, SnapshotPolicy, StepDownPolicy, async_runtime::watch::WatchReceiver as _,
    errors::RaftError,
};
use parking_lot::Mutex;
use purlin_cluster::MembersRpc;
use purlin_core::{Clock, NodeName};
use purlin_store::shared::GroupLog;
use tokio::{sync::Notify, time::Instant};

use crate::{
    erased::ErasedMachine,
    hosted::{LogClock, Stamp},
    machine::Refused,
    quiet::LeaderLiveness,
};

use self::{
    appends::Appends,
    confirm::{Rounds, VoteAndLogBounds},
    elections::ElectionTimer,
    failover::Promise,
    gate::LeaderGate,
    log::Log,
    logs::{DropWithoutLogs, without_logs},
    low_priority::PendingProposals,
    machine::{AppliedState, Machine},
    network::Network,
    progress::Progress,
    quiet::Quiet,
    recovery::RecoveryState,
    rows::RowStore,
    runtime::seeded,
    types::{LogId, MemberNode, Types, Vote},
    watermarks::Watermarks,
};
pub(crate) use self::{
    identity::Identity,
    log::durable,
    network::call_any_size,
    pin::Pin,
    rows::OpenRows,
    snapshots::{SnapshotCheck, Snapshots},
};
use inbox::IncomingSnapshot;
pub(crate) use leadership::Leadership;
pub use leadership::Role;
pub(crate) use members::ChangeError;
pub(crate) use proposals::Proposed;
pub(crate) use status::Follower;

/// A group's timeouts and limits. See [`crate::node::Timing`] for the trade-offs.
#[derive(Debug, Clone)]
pub(crate) struct EngineConfig {
    pub(crate) heartbeat: Duration,
    pub(crate) election_min: Duration,
    pub(crate) election_max: Duration,
    /// Number of applied entries that triggers the next snapshot.
    pub(crate) snapshot_every: u64,
    /// Number of applied bytes that triggers the next snapshot.
    pub(crate) snapshot_every_bytes: u64,
    /// Number of entries kept before the snapshot index, for members that lag slightly.
    pub(crate) keep_behind: u64,
    /// Maximum total size of the proposals that wait for a majority, in bytes.
    pub(crate) proposed_bytes_max: usize,
    /// Maximum size of a received snapshot, in bytes.
    pub(crate) snapshot_bytes_max: u64,
    /// Size of the page cache of a file of rows, in bytes.
    pub(crate) disk_cache_bytes: usize,
    /// Bytes of changed rows that trigger a checkpoint.
    pub(crate) checkpoint_bytes: usize,
    /// The pause between two scrubs of a file of rows.
    pub(crate) scrub_every: Duration,
}

impl EngineConfig {
    /// How many entries a new member may lag behind when it becomes a voter.
    fn lag_max(&self) -> u64 {
        self.keep_behind.saturating_mul(2).max(1024)
    }

    /// How many entries lie between two snapshots. `id` is the random number of this member's log.
    ///
    /// It is up to a quarter less than `snapshot_every`, so that the members rarely pause together.
    fn snapshot_interval(&self, id: u64) -> u64 {
        self.snapshot_every - id % (self.snapshot_every / 4 + 1)
    }

    /// How many commands may wait for the state machine.
    ///
    /// While this queue is full, openraft blocks: it handles no votes and cannot be stopped. The
    /// capacity therefore exceeds the worst case, which is one command per pending proposal (at
    /// least one byte each) plus a follower's backlog ([`appends`]).
    fn machine_queue(&self) -> u64 {
        let proposals = self.proposed_bytes_max.min(1 << 28) as u64;
        proposals + 2 * appends::BACKLOG_MAX
    }
}

/// The dependencies of an engine.
pub(crate) struct EngineDependencies {
    pub(crate) group: u64,
    pub(crate) me: NodeName,
    pub(crate) rpc: MembersRpc,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) log: GroupLog,
    pub(crate) snapshots: Snapshots,
    pub(crate) machine: Box<dyn ErasedMachine>,
    /// The machine's file, if it is on disk.
    pub(crate) rows: Option<OpenRows>,
    pub(crate) seed: u64,
    /// The log number to assign if the log has none yet.
    pub(crate) id: u64,
    /// Tracks the liveness of the nodes that lead this node's quiet groups.
    pub(crate) watch: Arc<Mutex<LeaderLiveness>>,
}

/// Why a proposal was not done or has an unknown outcome.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ProposeError {
    /// This node is not the leader. Nothing was done.
    NotLeader(Option<NodeName>),
    /// This node is the leader, but no majority has replied for one lease period. Nothing was done.
    NoQuorum,
    /// The machine refused it. Nothing was done.
    Refused(Refused),
    /// Too many proposals are pending. Nothing was done.
    Full { waiting: usize, max: usize },
    /// The disk of this node is full. Nothing was done.
    NoSpace,
    /// The group has stopped on this node. Nothing was done.
    Stopped,
    /// The leader changed after the entry was appended. The entry may still be committed.
    Lost,
}

/// Why nothing was read. Reads change nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ReadError {
    NotLeader(Option<NodeName>),
    NoQuorum,
    Stopped,
}

/// One group's engine on this node. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Engine(Arc<Inner>);

struct Inner {
    group: u64,
    me: NodeName,
    /// The number that identifies this member's log.
    id: u64,
    /// Whether this member once had a log that was discarded.
    was_discarded: bool,
    /// A machine on disk starts at its checkpoint, which is before this entry.
    committed_at_start: Option<LogId>,
    config: EngineConfig,
    raft: DropWithoutLogs<Raft<Types, Machine>>,
    rpc: MembersRpc,
    clock: Arc<dyn Clock>,
    applied: Arc<AppliedState>,
    gate: Arc<LeaderGate>,
    bounds: Arc<VoteAndLogBounds>,
    watermarks: Arc<Watermarks>,
    progress: Progress,
    /// Counts only the committed entries that this member has.
    local_progress: Progress,
    recovery_state: Arc<Mutex<RecoveryState>>,
    /// Keeps the shared log open. `None` after the group is stopped on this node.
    log: Mutex<Option<GroupLog>>,
    /// The same log, for reading entries.
    entries: Mutex<Option<Log>>,
    rounds: Rounds,
    promise: Promise,
    election_timer: Arc<ElectionTimer>,
    quiet: Quiet,
    /// Notified whenever this member requests votes.
    pre_vote_sent: Arc<Notify>,
    /// Notified when this member rejects a candidate whose log is behind its own.
    stale_candidate: Notify,
    /// Notified when another member is waiting for the commit index.
    commit_wanted: Arc<Notify>,
    log_clock: Mutex<(u64, LogClock)>,
    /// This member does not vote before this time. See the module documentation.
    abstain_until: Option<Instant>,
    proposed: PendingProposals,
    /// Whether the log's disk has free space.
    disk_space: purlin_store::shared::LogHealth,
    /// Notified when a command is refused because the disk is full.
    refused_for_disk_full: Notify,
    appends: Appends,
    incoming: Mutex<Option<IncomingSnapshot>>,
    /// Held while a snapshot of the leader is installed.
    installing: tokio::sync::Mutex<()>,
    snapshots: Snapshots,
    /// When and why a received snapshot last could not be written to disk.
    snapshot_write_failure: Mutex<Option<(Instant, String)>>,
    /// While the log has uncommitted entries: the commit index, and when `observe_commits` first saw it.
    commit_wait: Mutex<Option<(Option<u64>, Instant)>>,
    snapshot_bytes_sent: Arc<AtomicU64>,
    /// The results of [`Engine::announce_voters`].
    next_voters: Mutex<Vec<Weak<BTreeSet<NodeName>>>>,
    /// Set when a leader reports that this node is not a member. Cleared by the next append.
    is_removed: AtomicBool,
    /// Whether the last leader that reported its logs was of another founding of the group.
    is_foreign: AtomicBool,
    /// Notified when a leader may list another log under this node's name.
    replaced: Notify,
}

impl fmt::Debug for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "group {} on {}", self.0.group, self.0.me)
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl Engine {
    /// Starts the group on this node from what its log and snapshots hold.
    pub(crate) async fn open(
        config: EngineConfig,
        dependencies: EngineDependencies,
    ) -> io::Result<Self> {
        let EngineDependencies {
            group,
            me,
            rpc,
            clock,
            log,
            snapshots,
            machine,
            rows,
            seed,
            id,
            watch,
        } = dependencies;
        let id = identity::id_of(&log, id).await?;
        let was_discarded = identity::is_discarded(&log);
        let bounds = Arc::new(VoteAndLogBounds::default());
        let disk_space = log.health();
        let recovery_state = RecoveryState::of(&log)?;
        let (shared, is_excluded) = (log.clone(), recovery_state.is_excluded);
        let recovery_state = Arc::new(Mutex::new(recovery_state));
        let watermarks = Arc::new(Watermarks::default());
        let rows = rows.map(|rows| RowStore::new(rows, snapshots.clone(), config.clone()));
        let applied = AppliedState::open(group, machine, rows)?;
        let log =
            Log::open(log, Arc::clone(&bounds), Arc::clone(&watermarks), Arc::clone(&applied))?;
        let committed_at_start = log.committed()?;
        // A member with a vote or entries may have acknowledged a leader lease just before it
        // stopped. It must also ask the others whether its log is complete before it votes.
        let abstains = is_excluded || !bounds.is_empty();
        let abstain_until = abstains.then(|| Instant::now() + config.election_max);
        let engine = Config {
            cluster_name: format!("group {group}"),
            heartbeat_interval: millis(config.heartbeat),
            election_timeout_min: millis(config.election_min),
            election_timeout_max: millis(config.election_max),
            install_snapshot_timeout: 60_000,
            max_payload_entries: 1024,
            replication_lag_threshold: config.lag_max(),
            snapshot_policy: match applied.rows {
                // Each checkpoint triggers a snapshot.
                Some(_) => SnapshotPolicy::Never,
                None => SnapshotPolicy::LogsSinceLast(config.snapshot_interval(id)),
            },
            // Disables openraft's own purging. See `compaction`.
            max_in_snapshot_log_to_keep: u64::MAX,
            api_channel_size: Some(4096),
            // An upper limit: see `Runtime::mpsc_recv_deadline`.
            api_batch_linger_ms: Some(1),
            notification_channel_size: Some(4096),
            state_machine_channel_size: Some(config.machine_queue()),
            // Lets followers flush in parallel with the leader.
            broadcast_submitted_on_append: Some(true),
            enable_elect: !abstains,
            removed_leader_step_down: StepDownPolicy::After(millis(config.heartbeat)),
            // The gate handles quorum loss, because it knows when a group is deliberately quiet.
            quorum_loss_probe_interval: None,
            enable_pre_vote: Some(true),
            // A member that lost its disk must not crash the leader. This crate keeps such a member
            // from voting.
            allow_log_reversion: Some(true),
            enable_leader_restore: Some(false),
            ..Config::default()
        };
        let engine = Arc::new(engine.validate().map_err(io::Error::other)?);
        let gate = Arc::new(LeaderGate::new(Arc::clone(&clock), &config));
        if is_excluded {
            gate.close();
        }
        let snapshot_bytes_sent = Arc::new(AtomicU64::new(0));
        let (pre_vote_sent, commit_wanted) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
        let network = Network {
            group,
            rpc: rpc.clone(),
            gate: Arc::clone(&gate),
            applied: Arc::clone(&applied),
            recovery_state: Arc::clone(&recovery_state),
            snapshot_bytes: Arc::clone(&snapshot_bytes_sent),
            pre_vote_sent: Arc::clone(&pre_vote_sent),
            commit_wanted: Arc::clone(&commit_wanted),
        };
        let state = Machine::new(Arc::clone(&applied), snapshots.clone(), log.clone());
        let entries = Mutex::new(Some(log.clone()));
        let start = Raft::new(id, engine, network, log, state);
        let raft = seeded(seed, without_logs(start)).await.map_err(io::Error::other)?;
        let election_timer = ElectionTimer::new(raft.clone(), !abstains, config.heartbeat, id);
        let raft = DropWithoutLogs::new(raft);
        gate.watch(raft.metrics());
        if let Some(until) = abstain_until {
            let (timer, recovery_state) =
                (Arc::clone(&election_timer), Arc::clone(&recovery_state));
            tokio::spawn(async move {
                tokio::time::sleep_until(until).await;
                timer.allow(!recovery_state.lock().is_excluded);
            });
        }
        Ok(Self(Arc::new(Inner {
            group,
            me,
            id,
            was_discarded,
            committed_at_start,
            config,
            raft,
            rpc,
            clock,
            applied,
            gate,
            bounds,
            watermarks,
            progress: Progress::default(),
            local_progress: Progress::default(),
            recovery_state,
            log: Mutex::new(Some(shared)),
            entries,
            rounds: Rounds::default(),
            promise: Promise::default(),
            election_timer,
            quiet: Quiet::new(watch),
            pre_vote_sent,
            stale_candidate: Notify::new(),
            commit_wanted,
            log_clock: Mutex::default(),
            abstain_until,
            proposed: PendingProposals::default(),
            disk_space,
            refused_for_disk_full: Notify::new(),
            appends: Appends::default(),
            incoming: Mutex::new(None),
            installing: tokio::sync::Mutex::default(),
            snapshots,
            snapshot_write_failure: Mutex::new(None),
            commit_wait: Mutex::new(None),
            snapshot_bytes_sent,
            next_voters: Mutex::default(),
            is_removed: AtomicBool::new(false),
            is_foreign: AtomicBool::new(false),
            replaced: Notify::new(),
        })))
    }

    /// The group's number.
    pub(crate) fn group(&self) -> u64 {
        self.0.group
    }

    pub(crate) fn me(&self) -> &NodeName {
        &self.0.me
    }

    /// Returns the applied state of the group's machine.
    pub(crate) fn applied(&self) -> &Arc<AppliedState> {
        &self.0.applied
    }

    /// Initializes the group with these voters and log numbers, which include this member's. Does
    /// nothing if the log is not empty.
    pub(crate) async fn begin(&self, voters: &BTreeMap<NodeName, u64>) -> Result<(), ProposeError> {
        let members: BTreeMap<u64, MemberNode> =
            voters.iter().map(|(name, id)| (*id, MemberNode(name.clone()))).collect();
        match without_logs(self.0.raft.initialize(members)).await {
            // An API error means that this member has entries or a vote, which take precedence.
            Ok(()) | Err(RaftError::APIError(_)) => Ok(()),
            Err(RaftError::Fatal(_)) => Err(ProposeError::Stopped),
        }
    }

    /// Wakes a quiet group and returns the term in which this node leads it. Waking is needed
    /// because openraft refuses proposals unless a majority has replied recently.
    async fn leader_term(&self) -> Result<u64, ProposeError> {
        let gate = &self.0.gate;
        self.mark_used().await;
        let Some(status) = gate.leader_status() else {
            return Err(match self.not_leader() {
                ReadError::Stopped => ProposeError::Stopped,
                ReadError::NotLeader(leader) => ProposeError::NotLeader(leader),
                ReadError::NoQuorum => ProposeError::NoQuorum,
            });
        };
        if !gate.has_quorum(status) && status.confirmed.is_some() && !self.regains_quorum().await {
            return Err(ProposeError::NoQuorum);
        }
        Ok(status.term)
    }

    /// Whether the local disk has space for more entries.
    pub(crate) fn has_disk_space(&self) -> bool {
        self.0.disk_space.has_space() && !self.rows().is_some_and(RowStore::lacks_space)
    }

    /// Estimates the disk space of another copy: the stored state, and the log that it may be built from.
    pub(crate) async fn copy_bytes(&self) -> u64 {
        let stored = self.0.snapshots.stored_bytes().await;
        let applied = self.0.applied.bytes_since_snapshot.load(Ordering::Relaxed);
        let is_purged = self.0.raft.metrics().borrow_watched().purged.is_some();
        let log = match (is_purged, self.rows()) {
            (false, _) => applied.max(stored),
            (true, None) => applied,
            // A checkpoint lacks only the latest entries.
            (true, Some(_)) => 0,
        };
        stored + log.min(self.0.config.snapshot_every_bytes)
    }

    /// Waits until a command is refused here because the disk is full.
    ///
    /// # Cancel safety
    /// Safe.
    pub(crate) async fn disk_full(&self) {
        while self.has_disk_space() {
            self.0.refused_for_disk_full.notified().await;
        }
    }

    /// Reads under this node's lease.
    pub(crate) fn read_leased<R>(
        &self,
        read: impl FnOnce(&dyn ErasedMachine) -> R,
    ) -> Result<(u64, R), ReadError> {
        let state = self.0.applied.read();
        // Check the lease while holding the state lock, so that it covers the state being read.
        let leased = self.0.gate.leased();
        match (leased, state.position()) {
            // An entry of this term is applied, so everything before it is.
            (Some(term), Some((applied, index))) if applied == term => {
                Ok((index, read(&*state.machine)))
            }
            _ => {
                drop(state);
                Err(self.no_lease())
            }
        }
    }

    fn no_lease(&self) -> ReadError {
        self.wake_in_background();
        match self.0.gate.leader_status() {
            Some(_) => ReadError::NoQuorum,
            None => self.not_leader(),
        }
    }

    fn not_leader(&self) -> ReadError {
        match self.0.raft.metrics().borrow_watched().running_state {
            Ok(()) if !self.is_excluded() => {}
            _ => return ReadError::Stopped,
        }
        ReadError::NotLeader(self.leader())
    }

    /// Returns the index that a linearizable read must see. Works only on the leader, which first
    /// confirms its leadership with a majority.
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    pub(crate) async fn read_index(&self) -> Result<u64, ReadError> {
        let Some(status) = self.0.gate.leader_status() else { return Err(self.not_leader()) };
        let position = self.0.applied.read_async().await.position();
        let index = match position {
            Some((term, index)) if term == status.term => index,
            // A new leader must first apply the blank entry of its term.
            _ => return Err(ReadError::NoQuorum),
        };
        if !status.is_sole_voter {
            self.confirm(status.term).await?;
        }
        Ok(index)
    }

    /// As [`Engine::read_index`], for another member that will wait to apply that index.
    pub(crate) async fn read_index_for_other(&self) -> Result<u64, ReadError> {
        self.0.commit_wanted.notify_waiters();
        self.read_index().await
    }

    /// Reads the local state, which may be stale.
    pub(crate) fn read_local<R>(&self, read: impl FnOnce(&dyn ErasedMachine) -> R) -> (u64, R) {
        self.0.applied.read().read_with(read)
    }

    /// As [`Engine::read_local`], for tasks: see [`AppliedState::read_async`].
    pub(crate) async fn read_local_async<R>(
        &self,
        read: impl FnOnce(&dyn ErasedMachine) -> R,
    ) -> (u64, R) {
        self.0.applied.read_async().await.read_with(read)
    }

    /// Returns the current time on the group's clock, if this node is the leader.
    pub(crate) fn log_time(&self) -> Option<crate::LogTime> {
        let status = self.0.gate.leader_status()?;
        Some(self.stamp(status.term).time)
    }

    fn stamp(&self, term: u64) -> Stamp {
        let mut clock = self.0.log_clock.lock();
        if self.0.applied.has_loaded.swap(false, Ordering::Relaxed) {
            *clock = Default::default();
        }
        // The base is needed only once per term. See `LogClock`.
        let mut base = crate::LogTime::ZERO;
        if clock.0 != term {
            let state = self.0.applied.read();
            base = state.machine.status().time;
            // A machine on disk may be replaying entries that are hours newer than its checkpoint.
            // A clock started now would hold the group's time still for those hours.
            if self.rows().is_some() && state.position().is_none_or(|(last, _)| last < term) {
                return Stamp { term, time: base, wall: self.0.clock.wall() };
            }
        }
        clock.0 = term;
        let time = clock.1.read(term, base, self.0.clock.now());
        Stamp { term, time, wall: self.0.clock.wall() }
    }

    /// Whether this member must neither vote nor start an election. See the module documentation.
    fn abstains(&self) -> bool {
        self.is_excluded() || self.0.abstain_until.is_some_and(|until| Instant::now() < until)
    }

    fn vote(&self) -> Vote {
        self.0.raft.metrics().borrow_watched().vote
    }

    /// Returns the log number of the voter `name`.
    fn voter(&self, name: &NodeName) -> Option<u64> {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership();
        identity::ids_of(members, name).find(|id| members.voter_ids().any(|voter| voter == *id))
    }

    /// Takes a snapshot now.
    pub(crate) async fn snapshot(&self) -> Result<(), ProposeError> {
        if let Some(store) = self.rows() {
            store.request_checkpoint();
        }
        check_running(&self.0.raft.trigger().snapshot().await)
    }

    /// Resets the replication backoff for `members`, which are reachable again.
    pub(crate) async fn retry(&self, members: &[NodeName]) {
        let ids: Vec<u64> = {
            let metrics = self.0.raft.metrics();
            let metrics = metrics.borrow_watched();
            let known = metrics.membership_config.membership();
            members.iter().flat_map(|name| identity::ids_of(known, name)).collect()
        };
        drop(self.0.raft.trigger().reset_backoff(ids).await);
    }

    /// Bytes of snapshots sent, and snapshots installed here.
    pub(crate) fn snapshot_counters(&self) -> (u64, u64) {
        let sent = self.0.snapshot_bytes_sent.load(Ordering::Relaxed);
        (sent, self.0.applied.installed.load(Ordering::Relaxed))
    }

    /// Waits until the group has ended on this node, for whatever reason.
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    pub(crate) async fn ended(&self) {
        let mut changes = self.0.raft.server_metrics();
        while changes.changed().await.is_ok() {
            changes.borrow_and_update();
        }
    }

    /// Whether the group has ended on this node.
    pub(crate) fn has_ended(&self) -> bool {
        self.ended().now_or_never().is_some()
    }

    /// Stops the group on this node and keeps its log.
    pub(crate) async fn stop(&self) {
        // An error is a task panic, which has already been reported.
        drop(without_logs(self.0.raft.shutdown()).await);
        self.0.rounds.end();
        self.0.snapshots.close().await;
        if let Some(store) = self.rows() {
            store.close().await;
        }
        self.0.log.lock().take();
        self.0.entries.lock().take();
    }
}

fn check_running<E>(sent: &Result<(), E>) -> Result<(), ProposeError> {
    if sent.is_ok() { Ok(()) } else { Err(ProposeError::Stopped) }
}
