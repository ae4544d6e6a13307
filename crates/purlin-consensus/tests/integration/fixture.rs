//! Starts real nodes in one process, each with a group that adds numbers.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;

use minicbor::{Decode, Encode};
use purlin_cluster::{
    Cluster, ClusterConfig, MembersRpc, Meta as MemberMeta, Remote,
    discovery::{Schedule, StaticSeeds},
};
use purlin_consensus::{
    Effects, Ground, Group, GroupStatus, Machine, Meta, Raft, RaftConfig, Role, Timing,
    machine::{Destination, EffectKey},
    node::Courier,
    snapshot::{Cut, SnapshotReader, SnapshotWriter},
};
use purlin_core::{Clock, NodeName, Rng, SystemClock};
use purlin_net::{FaultRule, Transport, rpc::Rpc};
use purlin_process::Processes;
use purlin_store::{Disk, FaultyDisk, RealDisk};
use tempfile::TempDir;

use crate::loopback::{self, PATIENCE, until};

/// The instance ID of the [`Till`] that hangs.
pub(crate) static HANGS: AtomicU64 = AtomicU64::new(0);

/// The instance ID of the [`Till`] that applies commands slowly.
pub(crate) static LAGS: AtomicU64 = AtomicU64::new(0);

/// A machine that keeps a sum per name and records every added number.
#[derive(Debug)]
pub(crate) struct Till {
    /// An ID that is unique within this process.
    pub(crate) instance: u64,
    pub(crate) sums: BTreeMap<String, u64>,
    pub(crate) seen: Vec<u64>,
    /// Lets a test detect when the machine is dropped.
    pub(crate) alive: Arc<()>,
}

impl Default for Till {
    fn default() -> Self {
        static LAST: AtomicU64 = AtomicU64::new(0);
        let instance = LAST.fetch_add(1, Ordering::SeqCst) + 1;
        Self { instance, sums: BTreeMap::new(), seen: Vec::new(), alive: Arc::default() }
    }
}

#[derive(Debug, Clone, Encode, Decode)]
pub(crate) struct Add {
    #[n(0)]
    pub(crate) to: String,
    #[n(1)]
    pub(crate) by: u64,
}

impl Machine for Till {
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
        self.seen.push(add.by);
        let sum = self.sums.entry(add.to).or_default();
        *sum += add.by;
        *sum
    }

    fn snapshot(&self, into: &mut SnapshotWriter<'_>) -> io::Result<()> {
        into.many(self.sums.iter().map(|(name, sum)| (name.clone(), *sum)))?;
        into.many(self.seen.iter().copied())
    }

    fn restore(from: &mut SnapshotReader<'_>) -> Result<Self, Cut> {
        let mut till = Self::default();
        from.many(|(name, sum): (String, u64)| {
            till.sums.insert(name, sum);
        })?;
        from.many(|seen| till.seen.push(seen))?;
        Ok(till)
    }
}

#[derive(Debug)]
pub(crate) struct NoMail;

impl Courier for NoMail {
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
    pub(crate) life: u64,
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
    pub(crate) async fn start(text: &str, life: u64, seeds: &[SocketAddr], dir: &Path) -> Self {
        Self::with(text, life, seeds, RaftConfig::new(dir.to_owned())).await
    }

    pub(crate) async fn with(
        text: &str,
        life: u64,
        seeds: &[SocketAddr],
        config: RaftConfig,
    ) -> Self {
        Self::on(RealDisk::shared(), text, life, seeds, config).await
    }

    pub(crate) async fn on(
        disk: Arc<dyn Disk>,
        text: &str,
        life: u64,
        seeds: &[SocketAddr],
        config: RaftConfig,
    ) -> Self {
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
        let on_loopback = loopback::config(text, life);
        let transport =
            Transport::bind(on_loopback, Arc::clone(&clock), Rng::from_os()).await.unwrap();
        let rpc = Rpc::new(&transport);
        let mut meta = MemberMeta::new(transport.advertise());
        // Each node has its own zone.
        meta.zone = Some(text.to_owned());
        let seeds = seeds.iter().map(ToString::to_string);
        let seeds =
            StaticSeeds::parse(seeds, Schedule::default(), Arc::clone(&clock), Rng::from_os());
        let seeds = Box::new(seeds.unwrap());
        let cluster =
            Cluster::start(ClusterConfig::new(meta), transport.clone(), seeds, Rng::from_os())
                .unwrap();
        let rpc = MembersRpc::new(cluster.clone(), transport.clone(), rpc);
        let processes = Processes::new(transport.node().clone(), Arc::clone(&clock));
        let ground = Ground {
            cluster: cluster.clone(),
            rpc,
            clock,
            disk,
            courier: Arc::new(NoMail),
            remote: Remote::start(&transport, &processes),
            rng: Rng::from_os(),
        };
        let dir = config.dir.clone();
        let raft = Raft::start(config, ground).unwrap();
        Self { name: name(text), dir, life, transport, cluster, raft }
    }

    pub(crate) async fn till(&self, voters: &BTreeSet<NodeName>) -> Group<Till> {
        self.raft.group::<Till>("main", voters).await.unwrap()
    }

    /// Simulates a killed process: the node does not announce its exit and refuses connections.
    pub(crate) async fn kill(self) -> (NodeName, u64, PathBuf) {
        self.cluster.stop().await;
        self.transport.close();
        self.raft.stop().await;
        (self.name, self.life, self.dir)
    }

    pub(crate) fn cut_from(&self, others: &[&Self]) {
        for other in others {
            self.transport.faults().add(FaultRule::cut(other.name.clone())).unwrap();
            other.transport.faults().add(FaultRule::cut(self.name.clone())).unwrap();
        }
    }
}

pub(crate) struct World {
    pub(crate) dir: TempDir,
    pub(crate) nodes: Vec<Node>,
    pub(crate) groups: Vec<Group<Till>>,
    pub(crate) voters: BTreeSet<NodeName>,
    /// The highest incarnation used so far.
    pub(crate) lives: u64,
}

impl World {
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
        Self::among(nodes, voters, dir).await
    }

    /// Starts three voters on disks with fault injection.
    pub(crate) async fn on_bad_disks() -> (Self, Vec<FaultyDisk>) {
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
        (Self::among(nodes, 3, tempfile::tempdir().unwrap()).await, disks)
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
        Self::among(nodes, 3, dir).await
    }

    pub(crate) async fn among(nodes: Vec<Node>, voters: usize, dir: TempDir) -> Self {
        for node in &nodes {
            node.cluster.wait_for_members(nodes.len(), PATIENCE).await.unwrap();
        }
        let voters: BTreeSet<_> = nodes[..voters].iter().map(|node| node.name.clone()).collect();
        let mut groups = Vec::new();
        for node in &nodes {
            groups.push(node.till(&voters).await);
        }
        Self { dir, nodes, groups, voters, lives: 1 }
    }

    pub(crate) fn status(&self, n: usize) -> GroupStatus {
        self.groups[n].status().unwrap()
    }

    /// Waits for a leader and returns its position in `nodes`.
    pub(crate) async fn leader(&self) -> usize {
        let mut found = None;
        until("somebody leads", || {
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
    pub(crate) async fn start_again(&mut self, name: &NodeName) {
        let seeds: Vec<_> = self.nodes.iter().map(|node| node.transport.local_addr()).collect();
        let dir = self.dir.path().join(name.as_str());
        self.lives += 1;
        let node = Node::start(name.as_str(), self.lives, &seeds, &dir).await;
        self.groups.push(node.till(&self.voters).await);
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
        let set = || raft.set_members("main", voters, learners, PATIENCE);
        until_done("these are the members", set).await;
    }

    pub(crate) async fn all_quiet(&self) {
        until("all members are quiet", || {
            self.groups.iter().all(|group| group.status().is_some_and(|status| status.is_quiet))
        })
        .await;
    }

    pub(crate) async fn add(&self, n: usize, by: u64) -> u64 {
        let add = Add { to: "sum".into(), by };
        self.groups[n].command(&add, PATIENCE).await.unwrap().reply
    }

    pub(crate) async fn sum(&self, n: usize) -> u64 {
        let read = self.groups[n].linearizable(PATIENCE, sum_of).await;
        read.unwrap().into_inner()
    }
}

pub(crate) fn sum_of(till: &Till) -> u64 {
    till.sums.get("sum").copied().unwrap_or(0)
}

/// Whether this member is a voter and no membership change is in progress.
pub(crate) fn votes(status: &GroupStatus) -> bool {
    matches!(status.role, Role::Follower | Role::Leader) && !status.is_joint
}

/// Retries `act` until it succeeds, because the leader may change at any time.
pub(crate) async fn until_done<E>(what: &str, act: impl AsyncFn() -> Result<(), E>) {
    let done = async {
        while act().await.is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    assert!(tokio::time::timeout(PATIENCE, done).await.is_ok(), "in vain until {what}");
}

/// Timing with which groups go quiet quickly, and a loaded system causes no false timeouts.
pub(crate) fn patient() -> Timing {
    Timing {
        heartbeat: Duration::from_millis(50),
        election_min: Duration::from_secs(2),
        election_max: Duration::from_secs(4),
    }
}
