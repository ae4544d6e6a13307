//! A cluster node: access to its components, drain and shutdown.

use std::{
    fmt, io,
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use purlin_cache::{Cache, CacheConfig, CacheError, Caches};
use purlin_cluster::{Cluster, DrainProgress, MembersRpc, Remote};
use purlin_core::{Clock, Hlc, Instant, NodeId, watch};
use purlin_dist::{
    Dist, Groups, Presence, Registry,
    lease::{Fencing, Leases},
    singleton::Singleton,
    supervisor::{Supervisor, SupervisorError, Supervisors},
};
use purlin_net::Transport;
use purlin_process::Processes;
use purlin_pubsub::PubSub;
use purlin_raft::{
    Group, Raft,
    client::{Coordinator, Elections, Kv, Locks},
    coordination::Coordination,
};
use purlin_replica::{Flags, LateWrites, ReplicaSet};
use serde::{Serialize, de::DeserializeOwned};

use crate::{Config, DataDir, NodeBuilder, raft::Agreement};

/// How long processes may take to stop after the node has left. No caller waits for them by then.
const PROCESSES_END_WITHIN: Duration = Duration::from_secs(5);
/// Timeout for flushing the final output of programs, and the final changes of each replica set
/// (estimate).
const DISK_WITHIN: Duration = Duration::from_secs(2);
/// How long a shutdown without a drain waits for local writes to reach other members. Allows a few
/// round trips between regions.
const WRITES_ARRIVE_WITHIN: Duration = Duration::from_millis(500);

/// Signals within this interval count as one request. `timeout` and some supervisors signal a
/// process and then its process group. A user does not press Ctrl-C twice this quickly.
const ONE_REQUEST: Duration = Duration::from_millis(250);

/// A node of a cluster. Clones refer to the same node.
///
/// Each accessor documents its level and its guarantee. If a node is dropped without
/// [`drain`](Node::drain) or [`shutdown`](Node::shutdown), other members treat it as crashed. With
/// a data dir, the last incarnation is persisted across restarts.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
/// use purlin::{DevAuthority, Node};
///
/// let authority = DevAuthority::new()?;
/// let n1 = Node::builder().name("n1").dev(&authority).start().await?;
/// let n2 = Node::builder().name("n2").dev(&authority).join([n1.cluster_addr()]).start().await?;
/// n1.cluster().wait_for_members(2, Duration::from_secs(10)).await?;
/// # n2.shutdown().await; n1.shutdown().await;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Node {
    inner: Arc<Inner>,
}

/// The components of a node.
#[derive(Debug)]
pub(crate) struct Parts {
    pub(crate) config: Config,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) transport: Transport,
    pub(crate) rpc: MembersRpc,
    pub(crate) processes: Processes,
    pub(crate) remote: Remote,
    pub(crate) cluster: Cluster,
    pub(crate) pubsub: PubSub,
    pub(crate) hlc: Arc<Hlc>,
    pub(crate) state: State,
    pub(crate) caches: Caches,
    pub(crate) dist: Dist,
    pub(crate) supervisors: Supervisors,
    pub(crate) agreement: Option<Agreement>,
    #[cfg(unix)]
    pub(crate) programs: purlin_dist::exec::Programs,
    /// Replicated caches.
    pub(crate) cached: ReplicaSet,
    pub(crate) data: Option<Arc<DataDir>>,
}

/// The replica sets every node has.
#[derive(Debug)]
pub(crate) struct State {
    pub(crate) crdt: ReplicaSet,
    pub(crate) ephemeral: ReplicaSet,
    pub(crate) flags: Flags,
}

struct Inner {
    parts: Parts,
    started: Instant,
    /// Set by the first call to `drain`. Later calls wait for the same result.
    ending: OnceLock<watch::Receiver<Option<DrainProgress>>>,
    stopped: watch::Sender<bool>,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} at {}", self.id(), self.cluster_addr())
    }
}

/// Why [`Node::until_signal`] returned.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Stop {
    /// The node has drained and left.
    Drained,
    /// A second signal arrived before the drain finished. Accepted work may be lost.
    AtOnce,
    /// A newer incarnation took this node's name, so this node has shut down.
    Superseded,
}

impl Node {
    /// Returns a builder with default settings.
    #[must_use]
    pub fn builder() -> NodeBuilder {
        NodeBuilder::default()
    }

    pub(crate) fn assemble(parts: Parts) -> Self {
        let started = parts.clock.now();
        let inner =
            Inner { parts, started, ending: OnceLock::new(), stopped: watch::Sender::new(false) };
        Self { inner: Arc::new(inner) }
    }

    /// Returns the node's name and incarnation.
    #[must_use]
    pub fn id(&self) -> &NodeId {
        self.inner.parts.transport.node()
    }

    /// Returns the configuration that the node started with.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.inner.parts.config
    }

    /// Returns the node's data directory, if it has one.
    #[must_use]
    pub fn data_dir(&self) -> Option<&Arc<DataDir>> {
        self.inner.parts.data.as_ref()
    }

    /// Returns the address advertised to other nodes.
    #[must_use]
    pub fn cluster_addr(&self) -> SocketAddr {
        self.inner.parts.transport.advertise()
    }

    /// Returns the time since the node started.
    #[must_use]
    pub fn uptime(&self) -> Duration {
        self.inner.parts.clock.now().saturating_since(self.inner.started)
    }

    /// Returns the clock that all components of this node use.
    #[must_use]
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.inner.parts.clock
    }

    /// Level 0: processes, supervisors, the local registry, timers. Guarantee: local.
    #[must_use]
    pub fn processes(&self) -> &Processes {
        &self.inner.parts.processes
    }

    /// Level 1: this node's view of cluster membership. Guarantee: each side of a partition
    /// continues with the members it can reach.
    #[must_use]
    pub fn cluster(&self) -> &Cluster {
        &self.inner.parts.cluster
    }

    /// Level 1: named calls between members. Guarantee: at most once; the outcome is done, not done
    /// or unknown.
    #[must_use]
    pub fn rpc(&self) -> &MembersRpc {
        &self.inner.parts.rpc
    }

    /// Level 1: processes on other members, used like local processes. Guarantee: at most once; the
    /// outcome is done, not done or unknown. Errors distinguish a process of an earlier incarnation
    /// from a process that does not exist.
    ///
    /// [`Remote::whereis`] looks up a process by name on a member. The result converts into the
    /// handle that `#[purlin::server]` generates.
    #[must_use]
    pub fn remote(&self) -> &Remote {
        &self.inner.parts.remote
    }

    /// Level 1: publish and subscribe. Guarantee: at most once, ordered per publisher while
    /// connected.
    #[must_use]
    pub fn pubsub(&self) -> &PubSub {
        &self.inner.parts.pubsub
    }

    /// Level 2: the cluster-wide registry of process names. Guarantee: eventual consistency with
    /// read-your-writes. If two processes register the same name, the later registration wins. With
    /// [`Registry::linearizable`], a name has one holder at a time, provided that the given lease
    /// service is correct.
    #[must_use]
    pub fn registry(&self) -> &Registry {
        self.dist().registry()
    }

    /// Level 2: cluster-wide process groups. Guarantee: eventual consistency with read-your-writes.
    #[must_use]
    pub fn groups(&self) -> &Groups {
        self.dist().groups()
    }

    /// Level 2: cluster-wide presence per topic. Guarantee: eventual consistency with
    /// read-your-writes. A node's entries are removed when it is declared down.
    #[must_use]
    pub fn presence(&self) -> &Presence {
        self.dist().presence()
    }

    /// Level 2: the distributed supervisor `name`. Each child runs on one node and restarts
    /// elsewhere if that node fails. Guarantee: the split policy decides which sides of a partition
    /// run children. After the partition heals, one instance of each child remains. With a data
    /// dir, child records survive a restart.
    ///
    /// # Errors
    /// [`SupervisorError`] if the name is out of bounds or the limit on supervisors is reached.
    pub fn supervisor(&self, name: &str) -> Result<Supervisor, SupervisorError> {
        self.supervisors().get(name)
    }

    /// Level 2: operating system programs supervised across the cluster. Guarantee: at least one
    /// instance. During a partition, each side may run an instance; the fencing token in
    /// `PURLIN_FENCE` distinguishes them.
    #[cfg(unix)]
    #[must_use]
    pub fn programs(&self) -> &purlin_dist::exec::Programs {
        &self.inner.parts.programs
    }

    /// Level 2: the singleton `name`, a task that runs on one node at a time. Guarantee: eventually
    /// one instance, like a supervised child. With leases ([`Singleton::fenced`]), at most one
    /// instance at any moment.
    ///
    /// # Errors
    /// [`SupervisorError`] for a name out of bounds.
    pub fn singleton(&self, name: &str) -> Result<Singleton, SupervisorError> {
        Singleton::new(self.supervisors(), name)
    }

    /// Level 2: all supervisors that this node knows of.
    #[must_use]
    pub fn supervisors(&self) -> &Supervisors {
        &self.inner.parts.supervisors
    }

    /// Level 3: Raft groups with configured members and custom state machines. Guarantee:
    /// linearizable; a group refuses requests without a majority of its voters. Returns `None` if
    /// `raft.voters` is empty.
    ///
    /// Every node must start a custom group with the same initial voters. [`Coordinator::founders`]
    /// picks them from as many zones as possible:
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use purlin::{agreement::coordination::Coordination, cluster::Selector, prelude::*};
    ///
    /// # let (authority, dir) = (DevAuthority::new()?, tempfile::tempdir()?);
    /// # let builder = Node::builder().name("n1").dev(&authority).data_dir(dir.path());
    /// let node = builder.raft_voters(["n1"]).start().await?;
    /// let (raft, coordinator) = node.raft().zip(node.coordinator()).ok_or("there are voters")?;
    /// // In a cluster of more nodes: 3.
    /// let voters = coordinator.founders("tenant/7", 1, &Selector::all()).await?;
    /// let tenant = raft.group::<Coordination>("tenant/7", &voters).await?;
    /// assert!(tenant.is_member());
    /// # node.shutdown().await;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn raft(&self) -> Option<&Raft> {
        self.inner.parts.agreement.as_ref().map(|agreement| &agreement.raft)
    }

    /// Level 3: the Raft group `main`, which stores keys, locks and elections. Every cluster with
    /// voters has it. Guarantee: same as [`Node::raft`].
    #[must_use]
    pub fn coordination(&self) -> Option<&Group<Coordination>> {
        self.inner.parts.agreement.as_ref().map(|agreement| &agreement.main)
    }

    /// Level 3: the key-value store; see [`Coordinator::kv`]. Guarantee: same as [`Node::raft`].
    /// Returns `None` if `raft.voters` is empty.
    #[must_use]
    pub fn kv(&self) -> Option<Kv> {
        self.coordinator().map(Coordinator::kv)
    }

    /// Level 3: locks with leases and fencing tokens; see [`Coordinator::locks`]. Guarantee: same
    /// as [`Node::raft`]. Returns `None` if `raft.voters` is empty.
    #[must_use]
    pub fn locks(&self) -> Option<Locks> {
        self.coordinator().map(Coordinator::locks)
    }

    /// Level 3: leader elections; see [`Coordinator::elections`]. Guarantee: same as
    /// [`Node::raft`]. Returns `None` if `raft.voters` is empty.
    #[must_use]
    pub fn elections(&self) -> Option<Elections> {
        self.coordinator().map(Coordinator::elections)
    }

    /// Level 3: the client of the group `main`, for keys, locks, elections, semaphores, sequences
    /// and barriers. Guarantee: same as [`Node::raft`]. Returns `None` if `raft.voters` is empty.
    #[must_use]
    pub fn coordinator(&self) -> Option<&Coordinator> {
        self.inner.parts.agreement.as_ref().map(|agreement| &agreement.coordinator)
    }

    /// Level 3: leases for [`Singleton::fenced`] and for split policies. They stay exclusive across
    /// partitions and restarts. Guarantee: same as [`Node::raft`]. Returns `None` if `raft.voters`
    /// is empty.
    #[must_use]
    pub fn leases(&self) -> Option<Arc<dyn Leases>> {
        self.inner.parts.agreement.as_ref().map(|agreement| Arc::clone(&agreement.fencing.leases))
    }

    /// Level 3: the argument for [`Singleton::fenced`]. It combines [`Node::leases`] with the
    /// duration `raft.singleton_lease`. Guarantee: same as [`Node::raft`]. Returns `None` if
    /// `raft.voters` is empty.
    #[must_use]
    pub fn fencing(&self) -> Option<Fencing> {
        self.inner.parts.agreement.as_ref().map(|agreement| agreement.fencing.clone())
    }

    /// Level 2: the service underlying names, groups and presence, with its statistics.
    #[must_use]
    pub fn dist(&self) -> &Dist {
        &self.inner.parts.dist
    }

    /// Level 4: named CRDTs, writable on every side of a partition. Guarantee: strong eventual
    /// consistency; a removal affects only the writes that it has observed. With a data dir, the
    /// state survives a restart.
    ///
    /// Each name holds one CRDT type, determined by the first write:
    ///
    /// | | methods of [`ReplicaSet`] |
    /// |---|---|
    /// | counters | [`add`](ReplicaSet::add), [`grow`](ReplicaSet::grow), [`add_resettable`](ReplicaSet::add_resettable) and [`reset`](ReplicaSet::reset) |
    /// | sets | [`set`](ReplicaSet::set), [`grow_set`](ReplicaSet::grow_set), [`remove_wins_set`](ReplicaSet::remove_wins_set) |
    /// | maps | [`map`](ReplicaSet::map); maps in maps: [`put_at`](ReplicaSet::put_at) |
    /// | registers | [`put`](ReplicaSet::put); every concurrent value: [`set_value`](ReplicaSet::set_value) |
    /// | switches | [`switch`](ReplicaSet::switch) |
    /// | text | [`insert_text`](ReplicaSet::insert_text), [`replace_text`](ReplicaSet::replace_text) |
    /// | all | [`get`](ReplicaSet::get), [`remove`](ReplicaSet::remove), [`watch`](ReplicaSet::watch): changes in order, each with its previous value and origin |
    #[must_use]
    pub fn crdt(&self) -> &ReplicaSet {
        &self.inner.parts.state.crdt
    }

    /// Level 4: small replicated values with optional expiry. Guarantee: same as [`Node::crdt`],
    /// but in memory only. Of two concurrent writes, the later hybrid timestamp wins.
    #[must_use]
    pub fn ephemeral(&self) -> &ReplicaSet {
        &self.inner.parts.state.ephemeral
    }

    /// Level 4: feature flags, evaluated locally. Guarantee: same as [`Node::crdt`], including
    /// durability.
    #[must_use]
    pub fn flags(&self) -> &Flags {
        &self.inner.parts.state.flags
    }

    /// Level 4: the cache `name` with values of type `V`, opened if necessary. See
    /// [`Caches::open`]. Guarantee: entries may be dropped at any time, and the
    /// [`Kind`](purlin_cache::Kind) determines how stale they can be. Entries held by other nodes
    /// survive a drain and restart of this node.
    ///
    /// # Errors
    /// As [`Caches::open`].
    pub fn cache<V: Serialize + DeserializeOwned>(
        &self,
        name: &str,
        config: CacheConfig,
    ) -> Result<Cache<V>, CacheError> {
        self.caches().open(name, config)
    }

    /// Level 4: all caches on this node, including those opened by requests from other nodes.
    #[must_use]
    pub fn caches(&self) -> &Caches {
        &self.inner.parts.caches
    }

    /// The node's hybrid logical clock; with a data dir no timestamp is ever issued twice.
    #[must_use]
    pub fn hlc(&self) -> &Arc<Hlc> {
        &self.inner.parts.hlc
    }

    /// Returns the network transport: channels, datagrams, statistics and fault injection.
    #[must_use]
    pub fn transport(&self) -> &Transport {
        &self.inner.parts.transport
    }

    /// Leaves the cluster without losing work. The node announces the drain, stops accepting work,
    /// hands off its state, finishes accepted work and leaves. It then stops all processes and
    /// closes all connections.
    ///
    /// `within` limits the time until the node leaves; `None` uses `node.drain_deadline`. A second
    /// call joins the running drain, and shortens it if the new deadline is earlier.
    ///
    /// # Guarantees
    /// A request accepted before the drain is answered unless the deadline expires first. A later
    /// request is refused with a typed "draining" error, and its outcome is not done.
    ///
    /// # Cancel safety
    /// Dropping the future does not stop the drain.
    pub async fn drain(&self, within: Option<Duration>) -> DrainProgress {
        let within = within.unwrap_or_else(|| self.config().node.drain_deadline);
        let mut first = None;
        let mut ending = self
            .inner
            .ending
            .get_or_init(|| {
                let (done, ending) = watch::channel(None);
                first = Some(done);
                ending
            })
            .clone();
        match first {
            Some(done) => {
                let node = self.clone();
                // Use a separate task, so that the drain continues if the caller is cancelled.
                tokio::spawn(async move {
                    let progress = node.cluster().drain(within).await;
                    node.end().await;
                    drop(done.send_replace(Some(progress)));
                    node.inner.stopped.send_replace(true);
                });
            }
            None => drop(self.cluster().drain(within).await),
        }
        let progress =
            ending.wait_for(Option::is_some).await.ok().and_then(|progress| progress.clone());
        // The task is dropped early only when the runtime shuts down.
        progress.unwrap_or_else(|| self.cluster().drain_progress().borrow().clone())
    }

    /// Leaves the cluster immediately, without handoff or waiting for requests. Stops all processes
    /// and closes all connections. Callers of in-flight calls get the outcome unknown.
    ///
    /// # Guarantees
    /// Local writes to replicated data reach the other members first, unless that takes longer than
    /// half a second. After this method or [`Node::drain`] returns, the node no longer writes to
    /// the data dir, and another node may use it.
    pub async fn shutdown(&self) {
        self.bring_writes_to_others().await;
        // An error means that membership has already stopped, so there is no leave to announce.
        self.cluster().leave().await.ok();
        self.end().await;
        self.inner.stopped.send_replace(true);
    }

    /// Returns this node's replica sets, each with its policy for writes while the node leaves.
    fn sets(&self) -> [(&ReplicaSet, LateWrites); 6] {
        let Parts { state, cached, dist, supervisors, .. } = &self.inner.parts;
        [
            (&state.crdt, LateWrites::Refused),
            (&state.ephemeral, LateWrites::Refused),
            (state.flags.set(), LateWrites::Refused),
            (cached, LateWrites::Refused),
            // Removed names and stopped children are recorded until the last process has exited.
            (dist.rows(), LateWrites::Taken),
            (supervisors.records(), LateWrites::Taken),
        ]
    }

    /// Makes a drain wait until the other members have received this node's writes.
    pub(crate) fn leave_with_writes(&self) {
        for (set, late) in self.sets() {
            set.leave_with(self.cluster(), late);
        }
    }

    async fn bring_writes_to_others(&self) {
        let until = self.clock().now() + WRITES_ARRIVE_WITHIN;
        // Start on all sets before waiting for any, so that their round trips overlap.
        for (set, late) in self.sets() {
            set.leave(late, Duration::ZERO).await;
        }
        for (set, late) in self.sets() {
            let left = until.saturating_since(self.clock().now());
            let behind = set.leave(late, left).await;
            if behind > 0 {
                let set = set.status().name;
                tracing::warn!(set, members = behind, "members may lack writes made here");
            }
        }
    }

    async fn end(&self) {
        // Close subscriptions so that subscribers do not wait forever.
        self.pubsub().shut_down();
        let within = PROCESSES_END_WITHIN + self.programs().grace_here();
        let processes = self.processes().shutdown(within);
        // Poll `end_here` second, so that the processes are already marked as shutting down.
        let (report, ()) = tokio::join!(processes, async { self.programs().end_here() });
        if report.killed + report.stuck > 0 {
            tracing::warn!(
                killed = report.killed,
                stuck = report.stuck,
                "some processes did not end by themselves"
            );
        }
        #[cfg(unix)]
        self.end_program_logs().await;
        if let Some(raft) = self.raft() {
            raft.stop().await;
        }
        self.cluster().stop().await;
        self.transport().close();
        self.transport().closed().await;
        self.close_data_dir().await;
    }

    /// Flushes the remaining program output to disk and closes the logs.
    #[cfg(unix)]
    async fn end_program_logs(&self) {
        let logs = self.programs().logs();
        let ended = async {
            logs.flushed().await;
            logs.close().await;
        };
        if tokio::time::timeout(DISK_WITHIN, ended).await.is_err() {
            tracing::warn!("the disk does not take the last lines of the programs' output");
        }
    }

    /// Stops all writes to the data dir. Runs last, because other components may write while they
    /// stop.
    async fn close_data_dir(&self) {
        for (set, _) in self.sets() {
            let name = set.status().name;
            match tokio::time::timeout(DISK_WITHIN, set.close()).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::error!(set = name, %error, "changes are not on disk"),
                Err(_) => tracing::error!(set = name, "the disk does not take the last changes"),
            }
        }
        if let Some(data) = &self.inner.parts.data {
            Arc::clone(data).close().await;
        }
    }

    /// Waits until a drain or shutdown has stopped the node, regardless of what requested it.
    ///
    /// # Cancel safety
    /// Cancel safe: waiting has no side effects.
    pub async fn stopped(&self) {
        let mut stopped = self.inner.stopped.subscribe();
        // Cannot fail: `self` owns the sender.
        drop(stopped.wait_for(|stopped| *stopped).await);
    }

    /// Runs until Ctrl-C or SIGTERM, then drains. A second signal makes it return immediately. Also
    /// returns when another caller has drained the node, or when a newer incarnation has taken its
    /// name.
    ///
    /// SIGHUP reloads the certificates and gossip keys, like [`Node::reload_credentials`]. If the
    /// terminal of the process was closed, SIGHUP starts a drain instead.
    ///
    /// # Errors
    /// Fails if the signal handlers cannot be installed. The node keeps running.
    pub async fn until_signal(&self) -> io::Result<Stop> {
        let mut signals = Signals::listen()?;
        tokio::select! {
            biased;
            () = signals.next(self) => {}
            () = self.stopped() => return Ok(Stop::Drained),
            () = self.cluster().superseded() => {
                tracing::error!(node = %self.id(), "a later process has this node's name; ending");
                self.shutdown().await;
                return Ok(Stop::Superseded);
            }
        }
        tracing::info!("draining; a second signal stops at once");
        let first_at = tokio::time::Instant::now();
        let second = async {
            while first_at.elapsed() < ONE_REQUEST {
                signals.next(self).await;
            }
        };
        tokio::select! {
            biased;
            _ = self.drain(None) => Ok(Stop::Drained),
            () = second => Ok(Stop::AtOnce),
        }
    }
}

/// Listens for Ctrl-C and, on Unix, for SIGTERM and SIGHUP.
struct Signals {
    #[cfg(unix)]
    interrupt: tokio::signal::unix::Signal,
    #[cfg(unix)]
    terminate: tokio::signal::unix::Signal,
    #[cfg(unix)]
    hangup: tokio::signal::unix::Signal,
    /// Whether the process started with a terminal and has not yet detected that it closed.
    #[cfg(unix)]
    has_terminal: bool,
}

/// Whether any standard stream is a terminal. Returns false once the terminal is closed.
#[cfg(unix)]
fn has_terminal() -> bool {
    use io::IsTerminal as _;
    io::stdin().is_terminal() || io::stdout().is_terminal() || io::stderr().is_terminal()
}

impl Signals {
    #[cfg(unix)]
    fn listen() -> io::Result<Self> {
        use tokio::signal::unix::{SignalKind, signal};
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hangup: signal(SignalKind::hangup())?,
            has_terminal: has_terminal(),
        })
    }

    /// Waits for the next stop request. Until then, SIGHUP reloads the credentials of `node`.
    #[cfg(unix)]
    async fn next(&mut self, node: &Node) {
        loop {
            tokio::select! {
                biased;
                _ = self.interrupt.recv() => return,
                _ = self.terminate.recv() => return,
                _ = self.hangup.recv() => {}
            }
            if self.has_terminal && !has_terminal() {
                // The shell and the kernel may both send SIGHUP. Count them as one request.
                self.has_terminal = false;
                return;
            }
            tracing::info!("SIGHUP: reading certificates and gossip keys again");
            if let Err(error) = node.reload_credentials() {
                tracing::warn!(%error, "the previous certificates and keys stay in force");
            }
        }
    }

    #[cfg(not(unix))]
    fn listen() -> io::Result<Self> {
        Ok(Self {})
    }

    #[cfg(not(unix))]
    async fn next(&mut self, _node: &Node) {
        // If the handler cannot be installed, no Ctrl-C will ever be received.
        if tokio::signal::ctrl_c().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
