//! Starts real nodes in one process, each with a group that adds numbers.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    pin::Pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    thread::ThreadId,
    time::Duration,
};

use bytes::Bytes;

use minicbor::{Decode, Encode};
use purlin_cluster::Cluster;
use purlin_consensus::{
    Dependencies, Effects, Group, GroupStatus, Machine, Meta, Raft, RaftConfig, Role, RowsConfig,
    Timing,
    machine::{Destination, EffectKey},
    node::MessageSink,
    snapshot::{SnapshotError, SnapshotReader, SnapshotWriter},
};
use purlin_core::{NodeName, Rng};
use purlin_fixtures::{TIMEOUT, TestMember, until, until_async};
use purlin_net::Transport;
use purlin_store::{Disk, FaultyDisk, RealDisk};
use tempfile::TempDir;

/// The instance ID of the [`Adder`] that hangs.
pub(crate) static HANGS: AtomicU64 = AtomicU64::new(0);

/// The instance ID of the [`Adder`] that applies commands slowly.
pub(crate) static LAGS: AtomicU64 = AtomicU64::new(0);

/// A machine that keeps a sum per name and records every added number.
#[derive(Debug)]
pub(crate) struct Adder {
    /// An ID that is unique within this process.
    pub(crate) instance: u64,
    pub(crate) sums: BTreeMap<String, u64>,
    pub(crate) seen: Vec<u64>,
    /// Lets a test detect when the machine is dropped.
    pub(crate) alive: Arc<()>,
    /// The thread that encoded the first snapshot.
    pub(crate) snapshot_thread: OnceLock<ThreadId>,
}

impl Default for Adder {
    fn default() -> Self {
        static LAST: AtomicU64 = AtomicU64::new(0);
        let instance = LAST.fetch_add(1, Ordering::SeqCst) + 1;
        let (alive, snapshot_thread) = Default::default();
        Self { instance, sums: BTreeMap::new(), seen: Vec::new(), alive, snapshot_thread }
    }
}

#[derive(Debug, Clone, Encode, Decode)]
pub(crate) struct Add {
    #[n(0)]
    pub(crate) to: String,
    #[n(1)]
    pub(crate) by: u64,
}

impl Machine for Adder {
    const NAME: &'static str = "till";
    const VERSION: u32 = 1;
    type Command = Add;
    type Reply = u64;

    fn apply(&mut self, _: &Meta, add: Add, _: &mut Effects) -> u64 {
        assert_ne!(add.to, "poison", "no member can apply this");
        while HANGS.load(Ordering::SeqCst) == self.instance {
            std::thread::sleep(Duration::from_millis(5));
        }
        if LAGS.load(Ordering::SeqCst) == self.instance || add.to == "slow" {
            std::thread::sleep(Duration::from_millis(2));
        }
        tracing::info_span!("apply").in_scope(|| tracing::info!("added"));
        self.seen.push(add.by);
        let sum = self.sums.entry(add.to).or_default();
        *sum += add.by;
        *sum
    }

    fn snapshot(&self, into: &mut SnapshotWriter<'_>) -> io::Result<()> {
        self.snapshot_thread.get_or_init(|| std::thread::current().id());
        into.many(self.sums.iter().map(|(name, sum)| (name.clone(), *sum)))?;
        into.many(self.seen.iter().copied())
    }

    fn restore(from: &mut SnapshotReader<'_>) -> Result<Self, SnapshotError> {
        let mut adder = Self::default();
        from.many(|(name, sum): (String, u64)| {
            adder.sums.insert(name, sum);
        })?;
        from.many(|seen| adder.seen.push(seen))?;
        Ok(adder)
    }
}

#[derive(Debug)]
pub(crate) struct NullSink;

impl MessageSink for NullSink {
    fn carry(
        &self,
        _: &str,
        _: EffectKey,
        _: &Destination,
        _: &Bytes,
    ) -> Pin<Box<dyn Future<Output = Result<(), String>> + Send + '_>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

pub(crate) struct Node {
    pub(crate) name: NodeName,
    pub(crate) dir: PathBuf,
    pub(crate) incarnation: u64,
    pub(crate) transport: Transport,
    pub(crate) cluster: Cluster,
    pub(crate) raft: Raft,
}

pub(crate) fn name(text: &str) -> NodeName {
    NodeName::parse(text).unwrap()
}

pub(crate) fn names<const N: usize>(texts: [&str; N]) -> BTreeSet<NodeName> {
    texts.into_iter().map(name).collect()
}

impl Node {
    pub(crate) async fn start(
        text: &str,
        incarnation: u64,
        seeds: &[SocketAddr],
        dir: &Path,
    ) -> Self {
        Self::with(text, incarnation, seeds, RaftConfig::new(dir.to_owned())).await
    }

    pub(crate) async fn with(
        text: &str,
        incarnation: u64,
        seeds: &[SocketAddr],
        config: RaftConfig,
    ) -> Self {
        Self::on(RealDisk::shared(), text, incarnation, seeds, config).await
    }

    pub(crate) async fn on(
        disk: Arc<dyn Disk>,
        text: &str,
        incarnation: u64,
        seeds: &[SocketAddr],
        config: RaftConfig,
    ) -> Self {
        Self::with_rows(disk, text, incarnation, seeds, (config, RowsConfig::default())).await
    }

    pub(crate) async fn with_rows(
        disk: Arc<dyn Disk>,
        text: &str,
        incarnation: u64,
        seeds: &[SocketAddr],
        (config, rows): (RaftConfig, RowsConfig),
    ) -> Self {
        let transport = purlin_fixtures::transport(text, incarnation).await;
        // Each node has its own zone.
        let TestMember { transport, cluster, rpc, remote, clock, .. } =
            TestMember::on(transport, seeds, |meta| meta.zone = Some(text.to_owned()));
        let dependencies = Dependencies {
            cluster: cluster.clone(),
            rpc,
            clock,
            disk,
            courier: Arc::new(NullSink),
            remote,
            rng: Rng::from_os(),
        };
        let dir = config.dir.clone();
        let raft = Raft::start_with(config, rows, dependencies).unwrap();
        Self { name: name(text), dir, incarnation, transport, cluster, raft }
    }

    pub(crate) async fn adder(&self, voters: &BTreeSet<NodeName>) -> Group<Adder> {
        self.raft.group::<Adder>("main", voters).await.unwrap()
    }

    /// Simulates a killed process: the node does not announce its exit and refuses connections.
    pub(crate) async fn kill(self) -> (NodeName, u64, PathBuf) {
        self.cluster.stop().await;
        self.transport.close();
        self.raft.stop().await;
        (self.name, self.incarnation, self.dir)
    }

    pub(crate) fn partition_from(&self, others: &[&Self]) {
        for other in others {
            purlin_fixtures::partition(&self.transport, &other.transport);
        }
    }
}

pub(crate) struct TestCluster {
    pub(crate) dir: TempDir,
    pub(crate) nodes: Vec<Node>,
    pub(crate) groups: Vec<Group<Adder>>,
    pub(crate) voters: BTreeSet<NodeName>,
    /// The highest incarnation used so far.
    pub(crate) last_incarnation: u64,
}

impl TestCluster {
    pub(crate) async fn of(count: usize, voters: usize) -> Self {
        Self::timed(count, voters, Timing::default()).await
    }

    pub(crate) async fn timed(count: usize, voters: usize, timing: Timing) -> Self {
        Self::with(count, voters, |dir| RaftConfig { timing, ..RaftConfig::new(dir) }).await
    }

    pub(crate) async fn with(
        count: usize,
        voters: usize,
        config: impl Fn(PathBuf) -> RaftConfig,
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut nodes: Vec<Node> = Vec::new();
        for n in 1..=count {
            let text = format!("n{n}");
            let seeds: Vec<_> = nodes.iter().take(1).map(|it| it.transport.local_addr()).collect();
            nodes.push(Node::with(&text, 1, &seeds, config(dir.path().join(&text))).await);
        }
        Self::from_nodes(nodes, voters, dir).await
    }

    /// Starts three voters on disks with fault injection.
    pub(crate) async fn with_faulty_disks() -> (Self, Vec<FaultyDisk>) {
        let disks: Vec<_> = (1..=3).map(FaultyDisk::new).collect();
        let mut nodes: Vec<Node> = Vec::new();
        for (n, disk) in disks.iter().enumerate() {
            let mut config = RaftConfig::new("/raft".into());
            config.log.segment_bytes = 64 << 10;
            config.keep_behind = 5;
            let seeds: Vec<_> = nodes.iter().map(|node| node.transport.local_addr()).collect();
            let name = format!("n{}", n + 1);
            nodes.push(Node::on(disk.mount(), &name, 1, &seeds, config).await);
        }
        (Self::from_nodes(nodes, 3, tempfile::tempdir().unwrap()).await, disks)
    }

    /// Starts three voters that keep only a few entries before a snapshot.
    pub(crate) async fn with_short_logs() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut nodes: Vec<Node> = Vec::new();
        for name in ["n1", "n2", "n3"] {
            let mut config = RaftConfig::new(dir.path().join(name));
            config.keep_behind = 5;
            let seeds: Vec<_> = nodes.iter().map(|node| node.transport.local_addr()).collect();
            nodes.push(Node::with(name, 1, &seeds, config).await);
        }
        Self::from_nodes(nodes, 3, dir).await
    }

    pub(crate) async fn from_nodes(nodes: Vec<Node>, voters: usize, dir: TempDir) -> Self {
        for node in &nodes {
            node.cluster.wait_for_members(nodes.len(), TIMEOUT).await.unwrap();
        }
        let voters: BTreeSet<_> = nodes[..voters].iter().map(|node| node.name.clone()).collect();
        let mut groups = Vec::new();
        for node in &nodes {
            groups.push(node.adder(&voters).await);
        }
        // A command waits only for a majority. A voter that is killed before it has received any
        // entry would return with an empty log.
        for group in &groups[..voters.len()] {
            group.linearizable(TIMEOUT, sum_of).await.unwrap();
        }
        Self { dir, nodes, groups, voters, last_incarnation: 1 }
    }

    pub(crate) fn status(&self, n: usize) -> GroupStatus {
        self.groups[n].status().unwrap()
    }

    /// Waits for a leader and returns its position in `nodes`.
    pub(crate) async fn leader(&self) -> usize {
        let mut found = None;
        until("a leader is elected", || {
            found = (0..self.nodes.len()).find(|n| {
                self.groups[*n].status().is_some_and(|status| status.role == Role::Leader)
            });
            found.is_some()
        })
        .await;
        found.unwrap()
    }

    pub(crate) async fn kill(&mut self, name: &NodeName) {
        let n = self.nodes.iter().position(|node| node.name == *name).unwrap();
        self.groups.remove(n);
        self.nodes.remove(n).kill().await;
    }

    /// Restarts a node from its directory and appends it to `nodes`.
    pub(crate) async fn restart(&mut self, name: &NodeName) {
        let node = self.restart_node(name).await;
        self.open_group(node).await;
    }

    /// Restarts a node from its directory, without opening the group.
    pub(crate) async fn restart_node(&mut self, name: &NodeName) -> Node {
        let seeds: Vec<_> = self.nodes.iter().map(|node| node.transport.local_addr()).collect();
        let dir = self.dir.path().join(name.as_str());
        self.last_incarnation += 1;
        Node::start(name.as_str(), self.last_incarnation, &seeds, &dir).await
    }

    /// Opens the group on `node`, and appends the node to `nodes`.
    pub(crate) async fn open_group(&mut self, node: Node) {
        self.groups.push(node.adder(&self.voters).await);
        self.nodes.push(node);
    }

    /// Sets the group's members through node `n`.
    pub(crate) async fn set_members(
        &self,
        n: usize,
        voters: &BTreeSet<NodeName>,
        learners: &BTreeSet<NodeName>,
    ) {
        let raft = &self.nodes[n].raft;
        // A retry completes a partial change.
        let set = || raft.set_members("main", voters, learners, TIMEOUT);
        until_done("the members are set", set).await;
    }

    pub(crate) async fn all_quiet(&self) {
        until("all members are quiet", || {
            self.groups.iter().all(|group| group.status().is_some_and(|status| status.is_quiet))
        })
        .await;
    }

    pub(crate) async fn add(&self, n: usize, by: u64) -> u64 {
        let add = Add { to: "sum".into(), by };
        self.groups[n].command(&add, TIMEOUT).await.unwrap().reply
    }

    pub(crate) async fn sum(&self, n: usize) -> u64 {
        let read = self.groups[n].linearizable(TIMEOUT, sum_of).await;
        read.unwrap().into_inner()
    }
}

pub(crate) fn sum_of(adder: &Adder) -> u64 {
    adder.sums.get("sum").copied().unwrap_or(0)
}

/// Whether this member is a voter and no membership change is in progress.
pub(crate) fn votes(status: &GroupStatus) -> bool {
    matches!(status.role, Role::Follower | Role::Leader) && !status.is_joint
}

/// Retries `act` until it succeeds, because the leader may change at any time.
pub(crate) async fn until_done<E>(what: &str, act: impl AsyncFn() -> Result<(), E>) {
    until_async(what, async || act().await.is_ok()).await;
}

/// Timing with which groups go quiet quickly, and a loaded system causes no false timeouts.
pub(crate) fn relaxed_timing() -> Timing {
    Timing {
        heartbeat: Duration::from_millis(50),
        election_min: Duration::from_secs(2),
        election_max: Duration::from_secs(4),
    }
}
