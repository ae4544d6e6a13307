//! Tests groups of real nodes in one process, with loopback TLS, disks, kills and partitions.
#![expect(clippy::unwrap_used, reason = "a broken fixture is a failed test")]

mod disks;
#[path = "../../../purlin-net/tests/loopback/mod.rs"]
mod loopback;
mod members;
mod silence;
mod upgrade;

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
use futures_util::{FutureExt as _, future::join_all};
use loopback::{PATIENCE, until};
use minicbor::{Decode, Encode};
use purlin_cluster::{
    Cluster, ClusterConfig, MembersRpc, Meta as MemberMeta, Remote,
    discovery::{Schedule, StaticSeeds},
};
use purlin_core::{Clock, NodeName, Outcome, Rng, SystemClock};
use purlin_net::{Direction, FaultRule, Transport, rpc::Rpc};
use purlin_process::Processes;
use purlin_raft::{
    CommandError, Effects, Ground, Group, GroupStatus, Machine, Meta, Raft, RaftConfig, ReadError,
    Role, Timing,
    client::{Coordinator, LockOptions},
    coordination::Coordination,
    machine::{Destination, EffectKey},
    node::{Courier, GroupError},
    snapshot::{Cut, SnapshotReader, SnapshotWriter},
};
use purlin_store::{Disk, FaultyDisk, RealDisk};
use tempfile::TempDir;

/// The instance ID of the [`Till`] that hangs.
static HANGS: AtomicU64 = AtomicU64::new(0);

/// The instance ID of the [`Till`] that applies commands slowly.
static LAGS: AtomicU64 = AtomicU64::new(0);

/// A machine that keeps a sum per name and records every added number.
#[derive(Debug)]
struct Till {
    /// An ID that is unique within this process.
    instance: u64,
    sums: BTreeMap<String, u64>,
    seen: Vec<u64>,
    /// Lets a test detect when the machine is dropped.
    alive: Arc<()>,
}

impl Default for Till {
    fn default() -> Self {
        static LAST: AtomicU64 = AtomicU64::new(0);
        let instance = LAST.fetch_add(1, Ordering::SeqCst) + 1;
        Self { instance, sums: BTreeMap::new(), seen: Vec::new(), alive: Arc::default() }
    }
}

#[derive(Debug, Clone, Encode, Decode)]
struct Add {
    #[n(0)]
    to: String,
    #[n(1)]
    by: u64,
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
struct NoMail;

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

struct Node {
    name: NodeName,
    dir: PathBuf,
    life: u64,
    transport: Transport,
    cluster: Cluster,
    raft: Raft,
}

fn name(text: &str) -> NodeName {
    NodeName::parse(text).unwrap()
}

fn names<const N: usize>(texts: [&str; N]) -> BTreeSet<NodeName> {
    texts.into_iter().map(name).collect()
}

impl Node {
    async fn start(text: &str, life: u64, seeds: &[SocketAddr], dir: &Path) -> Self {
        Self::with(text, life, seeds, RaftConfig::new(dir.to_owned())).await
    }

    async fn with(text: &str, life: u64, seeds: &[SocketAddr], config: RaftConfig) -> Self {
        Self::on(RealDisk::shared(), text, life, seeds, config).await
    }

    async fn on(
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

    async fn till(&self, voters: &BTreeSet<NodeName>) -> Group<Till> {
        self.raft.group::<Till>("main", voters).await.unwrap()
    }

    /// Simulates a killed process: the node does not announce its exit and refuses connections.
    async fn kill(self) -> (NodeName, u64, PathBuf) {
        self.cluster.stop().await;
        self.transport.close();
        self.raft.stop().await;
        (self.name, self.life, self.dir)
    }

    fn cut_from(&self, others: &[&Self]) {
        for other in others {
            self.transport.faults().add(FaultRule::cut(other.name.clone())).unwrap();
            other.transport.faults().add(FaultRule::cut(self.name.clone())).unwrap();
        }
    }
}

struct World {
    dir: TempDir,
    nodes: Vec<Node>,
    groups: Vec<Group<Till>>,
    voters: BTreeSet<NodeName>,
    /// The highest incarnation used so far.
    lives: u64,
}

impl World {
    async fn of(count: usize, voters: usize) -> Self {
        Self::timed(count, voters, Timing::default()).await
    }

    async fn timed(count: usize, voters: usize, timing: Timing) -> Self {
        Self::with(count, voters, |dir| RaftConfig { timing, ..RaftConfig::new(dir) }).await
    }

    async fn with(count: usize, voters: usize, config: impl Fn(PathBuf) -> RaftConfig) -> Self {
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
    async fn on_bad_disks() -> (Self, Vec<FaultyDisk>) {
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
    async fn with_short_logs() -> Self {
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

    async fn among(nodes: Vec<Node>, voters: usize, dir: TempDir) -> Self {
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

    fn status(&self, n: usize) -> GroupStatus {
        self.groups[n].status().unwrap()
    }

    /// Waits for a leader and returns its position in `nodes`.
    async fn leader(&self) -> usize {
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

    async fn kill(&mut self, name: &NodeName) {
        let n = self.nodes.iter().position(|node| node.name == *name).unwrap();
        self.groups.remove(n);
        self.nodes.remove(n).kill().await;
    }

    /// Restarts a node from its directory and appends it to `nodes`.
    async fn start_again(&mut self, name: &NodeName) {
        let seeds: Vec<_> = self.nodes.iter().map(|node| node.transport.local_addr()).collect();
        let dir = self.dir.path().join(name.as_str());
        self.lives += 1;
        let node = Node::start(name.as_str(), self.lives, &seeds, &dir).await;
        self.groups.push(node.till(&self.voters).await);
        self.nodes.push(node);
    }

    /// Sets the group's members through node `n`.
    async fn set_members(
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

    async fn all_quiet(&self) {
        until("all members are quiet", || {
            self.groups.iter().all(|group| group.status().is_some_and(|status| status.is_quiet))
        })
        .await;
    }

    async fn add(&self, n: usize, by: u64) -> u64 {
        let add = Add { to: "sum".into(), by };
        self.groups[n].command(&add, PATIENCE).await.unwrap().reply
    }

    async fn sum(&self, n: usize) -> u64 {
        let read = self.groups[n].linearizable(PATIENCE, sum_of).await;
        read.unwrap().into_inner()
    }
}

fn sum_of(till: &Till) -> u64 {
    till.sums.get("sum").copied().unwrap_or(0)
}

/// Whether this member is a voter and no membership change is in progress.
fn votes(status: &GroupStatus) -> bool {
    matches!(status.role, Role::Follower | Role::Leader) && !status.is_joint
}

/// Retries `act` until it succeeds, because the leader may change at any time.
async fn until_done<E>(what: &str, act: impl AsyncFn() -> Result<(), E>) {
    let done = async {
        while act().await.is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    assert!(tokio::time::timeout(PATIENCE, done).await.is_ok(), "in vain until {what}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_from_any_node_is_seen_by_every_later_read_on_every_member() {
    // Three voters and one client.
    let world = World::of(4, 3).await;
    let mut sum = 0;
    for by in 1..=20 {
        let n = usize::try_from(by).unwrap() % 4;
        sum += by;
        assert_eq!(world.add(n, by).await, sum, "by n{}", n + 1);
        for reader in 0..3 {
            assert_eq!(world.sum(reader).await, sum, "on n{}", reader + 1);
        }
    }
    assert!(matches!(
        world.groups[3].linearizable(PATIENCE, sum_of).await,
        Err(ReadError::NotMember { .. })
    ));
    // The leader holds a lease and knows its members, and the followers redirect readers. Under
    // load the leader may change, so each check finds the leader anew.
    until("one of them reads under its lease and sends the others there", || {
        let reads: Vec<_> = world.groups[..3].iter().map(|it| it.leased(sum_of)).collect();
        let leased = reads.iter().filter(|read| matches!(read, Ok(seen) if **seen == sum)).count();
        let sent = |read: &&Result<_, ReadError>| matches!(read, Err(ReadError::NotLeader { .. }));
        leased == 1 && reads.iter().filter(sent).count() == 2
    })
    .await;
    until("its leader knows its members", || {
        let leaders = (0..3).map(|n| world.status(n)).filter(|it| it.role == Role::Leader);
        leaders.into_iter().any(|it| it.voters == world.voters && it.followers.len() == 2)
    })
    .await;
    let follower = (world.leader().await + 1) % 3;
    assert_eq!(world.status(follower).machine, "till");
    let bounded = world.groups[follower].bounded(PATIENCE, PATIENCE, sum_of).await.unwrap();
    assert_eq!(*bounded, sum);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_answered_survives_the_death_of_its_leader_and_of_all_of_them() {
    let mut world = World::of(3, 3).await;
    let mut sum = 0;
    for by in 1..=50 {
        sum = world.add(0, by).await;
    }
    let leader = world.leader().await;
    let (_, _, dir) = world.nodes.remove(leader).kill().await;
    world.groups.remove(leader);
    assert_eq!(world.add(0, 1).await, sum + 1);
    assert_eq!(world.sum(1).await, sum + 1);
    // Kill all nodes and restart them from their disks.
    let mut dirs = vec![dir];
    for node in world.nodes.drain(..) {
        dirs.push(node.kill().await.2);
    }
    world.groups.clear();
    dirs.sort();
    for (n, dir) in dirs.iter().enumerate() {
        let seeds: Vec<_> =
            world.nodes.first().map(|node| node.transport.local_addr()).into_iter().collect();
        world.nodes.push(Node::start(&format!("n{}", n + 1), 2, &seeds, dir).await);
    }
    for node in &world.nodes {
        world.groups.push(node.till(&world.voters).await);
    }
    for n in 0..3 {
        assert_eq!(world.sum(n).await, sum + 1, "on n{}", n + 1);
    }
    assert_eq!(world.add(2, 1).await, sum + 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_without_a_majority_refuses_shows_it_and_the_others_go_on() {
    let world = World::of(3, 3).await;
    let leader = world.leader().await;
    let sum = world.add(leader, 5).await;
    let others: Vec<usize> = (0..3).filter(|n| *n != leader).collect();
    let cut: Vec<&Node> = others.iter().map(|n| &world.nodes[*n]).collect();
    world.nodes[leader].cut_from(&cut);
    until("it shows that it hears nobody", || {
        world.status(leader).role != Role::Leader && world.groups[leader].leased(sum_of).is_err()
    })
    .await;
    let add = Add { to: "sum".into(), by: 1_000 };
    let within = Duration::from_millis(300);
    let refused = world.groups[leader].command_unnumbered(&add, within).await.unwrap_err();
    assert_eq!(refused.outcome(), Outcome::NotDone, "{refused}");
    let read = world.groups[leader].linearizable(within, sum_of).await.unwrap_err();
    assert_eq!(read.outcome(), Outcome::NotDone);
    assert_eq!(world.groups[leader].stale(sum_of).unwrap().into_inner(), sum);
    // The majority side elects a new leader.
    assert_eq!(world.add(others[0], 1).await, sum + 1);
    for node in &world.nodes {
        node.transport.faults().clear();
    }
    assert_eq!(world.sum(leader).await, sum + 1);
    assert_eq!(world.add(leader, 1).await, sum + 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_is_applied_once_however_often_leaders_change_under_it() {
    let world = World::of(3, 3).await;
    let adds = 300;
    let clients: Vec<_> = (0..4_u64)
        .map(|client| {
            let groups = world.groups.clone();
            tokio::spawn(async move {
                for n in 0..adds {
                    let by = 1 + client * adds + n;
                    let at = usize::try_from(by).unwrap() % 3;
                    let add = Add { to: "sum".into(), by };
                    match groups[at].command(&add, PATIENCE).await {
                        Ok(_) => {}
                        Err(error) => panic!("{error}"),
                    }
                }
            })
        })
        .collect();
    for round in 0..6 {
        let leader = world.leader().await;
        let next = world.nodes[(leader + 1 + round % 2) % 3].name.clone();
        // The transfer fails if the leader has changed meanwhile, which is harmless here.
        let within = Duration::from_secs(3);
        let moved = world.nodes[leader].raft.transfer("main", &next, within).await;
        drop(moved);
    }
    for client in clients {
        client.await.unwrap();
    }
    let mut seen = world.groups[0]
        .linearizable(PATIENCE, |till| till.seen.clone())
        .await
        .unwrap()
        .into_inner();
    seen.sort_unstable();
    assert_eq!(seen, (1..=4 * adds).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_that_yield_are_done_from_any_node_beside_others() {
    let world = World::of(3, 2).await;
    let add = Add { to: "sum".into(), by: 1 };
    for n in 0..3 {
        let (low, _) =
            tokio::join!(world.groups[n].command_low(&add, PATIENCE), world.add((n + 1) % 3, 1));
        low.unwrap();
    }
    assert_eq!(world.sum(0).await, 6);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_that_yields_waits_for_none_that_was_given_up_elsewhere() {
    let world = World::of(2, 2).await;
    let leader = world.leader().await;
    let (here, elsewhere) = (&world.groups[leader], &world.groups[1 - leader]);
    // Keep the leader constantly busy.
    let writers = (0..8).map(|_| {
        let group = here.clone();
        tokio::spawn(async move {
            let slow = Add { to: "slow".into(), by: 1 };
            while group.command(&slow, PATIENCE).await.is_ok() {}
        })
    });
    let writers: Vec<_> = writers.collect();
    until("it is there", || *here.stale(|till| till.sums.contains_key("slow")).unwrap()).await;
    let add = Add { to: "sum".into(), by: 1 };
    let impatient = (0..100).map(|_| elsewhere.command_low(&add, Duration::from_millis(300)));
    let given_up = join_all(impatient).await.iter().filter(|done| done.is_err()).count();
    assert!(given_up > 50, "only {given_up}");
    elsewhere.command_low(&add, Duration::from_secs(3)).await.unwrap();
    writers.iter().for_each(tokio::task::JoinHandle::abort);
}

/// A leader whose machine hangs still sends heartbeats and takes entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_leader_that_accepts_but_does_not_apply_fails_its_health_and_steps_aside() {
    let world = World::of(3, 3).await;
    let sum = world.add(0, 1).await;
    let leader = world.leader().await;
    let others: Vec<usize> = (0..3).filter(|n| *n != leader).collect();
    assert_eq!(world.sum(leader).await, sum);
    HANGS.store(*world.groups[leader].stale(|till| till.instance).unwrap(), Ordering::SeqCst);
    assert_eq!(world.add(others[0], 1).await, sum + 1);
    until("another leads", || others.iter().any(|n| world.status(*n).role == Role::Leader)).await;
    assert_eq!(world.add(others[1], 1).await, sum + 2);
    // A read of the hung machine does not block a thread, and times out.
    let hangs = world.groups[leader].clone();
    let within = Duration::from_millis(20);
    let read = tokio::spawn(async move { hangs.bounded(PATIENCE, within, sum_of).await });
    let read = tokio::time::timeout(PATIENCE, read).await.expect("it gives up").unwrap();
    assert!(matches!(read, Err(ReadError::Behind { .. })), "{read:?}");
    let ailments = || world.nodes[leader].raft.ailments();
    until("it says so", || ailments().iter().any(|why| why.contains("is behind here"))).await;
    assert_eq!(world.nodes[others[0]].raft.ailments(), Vec::<String>::new());
    // Once unblocked, the member catches up and is healthy again.
    HANGS.store(0, Ordering::SeqCst);
    until("it is well again", || ailments().is_empty()).await;
    assert_eq!(world.sum(leader).await, sum + 2);
}

/// If a follower were ahead, a client that reads it and then the leader would go back in time.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn no_member_is_ahead_of_its_leader() {
    let world = World::of(3, 3).await;
    world.add(0, 1).await;
    let leader = world.leader().await;
    LAGS.store(*world.groups[leader].stale(|till| till.instance).unwrap(), Ordering::SeqCst);
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    let writers: Vec<_> = (0..8)
        .map(|n| {
            let group = world.groups[others[n % 2]].clone();
            tokio::spawn(async move {
                let add = Add { to: "sum".into(), by: 1 };
                while group.command(&add, PATIENCE).await.is_ok() {}
            })
        })
        .collect();
    let term = world.status(leader).term;
    for _ in 0..200 {
        let of = |n: usize| *world.groups[n].stale(sum_of).unwrap();
        let (ahead, own) = (others.map(of), of(leader));
        let status = world.status(leader);
        if (status.role, status.term) != (Role::Leader, term) {
            break;
        }
        assert!(ahead.iter().all(|sum| *sum <= own), "{ahead:?} with {own} on the leader");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    writers.iter().for_each(tokio::task::JoinHandle::abort);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_poison_command_stops_no_node_and_can_be_skipped_as_its_error_says() {
    let world = World::of(3, 3).await;
    let sum = world.add(0, 1).await;
    let poison = Add { to: "poison".into(), by: 1 };
    let refused = world.groups[0].command(&poison, PATIENCE).await.unwrap_err();
    assert!(matches!(refused, CommandError::Poisoned { .. }), "{refused}");
    let add = Add { to: "sum".into(), by: 1 };
    let halted = world.groups[1].command(&add, PATIENCE).await.unwrap_err();
    assert!(matches!(halted, CommandError::Halted { .. }), "{halted}");
    for error in [refused, halted] {
        assert!(error.to_string().contains("`purlin raft resume GROUP`"), "{error}");
    }
    // Reads still work on all members.
    for n in 0..3 {
        assert_eq!(world.sum(n).await, sum);
    }
    world.nodes[2].raft.resume("main", PATIENCE).await.unwrap();
    assert_eq!(world.add(1, 1).await, sum + 1);
}

/// Timing with which groups go quiet quickly, and a loaded system causes no false timeouts.
fn patient() -> Timing {
    Timing {
        heartbeat: Duration::from_millis(50),
        election_min: Duration::from_secs(2),
        election_max: Duration::from_secs(4),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_hands_on_to_the_zone_that_comes_first() {
    let leader_zones = vec!["elsewhere".to_owned(), "n3".to_owned(), "n2".to_owned()];
    let config = |dir| RaftConfig {
        timing: patient(),
        leader_zones: leader_zones.clone(),
        ..RaftConfig::new(dir)
    };
    let world = World::with(3, 3, config).await;
    let raft = &world.nodes[0].raft;
    let first = &world.nodes[0].name;
    until_done("n1 leads", || raft.transfer("main", first, PATIENCE)).await;
    until("n3 leads", || world.status(2).role == Role::Leader).await;
    assert_eq!(world.add(0, 1).await, 1);
}

#[tokio::test]
async fn a_node_that_has_stopped_leaves_nothing_in_memory() {
    let disk = FaultyDisk::new(1).mount();
    let held = Arc::downgrade(&disk);
    let node = Node::on(disk, "n1", 1, &[], RaftConfig::new("/raft".into())).await;
    let group = node.till(&names(["n1"])).await;
    let add = Add { to: "a".into(), by: 1 };
    group.command(&add, PATIENCE).await.unwrap();
    drop(group);
    node.kill().await;
    until("everything is dropped", || held.strong_count() == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_that_nobody_waits_for_keeps_no_stopped_group_in_memory() {
    let mut world = World::of(2, 2).await;
    world.add(0, 1).await;
    let leader = world.leader().await;
    let name = world.nodes[leader].name.clone();
    let machine = world.groups[leader].stale(|till| Arc::downgrade(&till.alive)).unwrap();
    // Drop the read while it waits for the other member's confirmation.
    assert!(world.groups[leader].linearizable(PATIENCE, sum_of).now_or_never().is_none());
    world.kill(&name).await;
    until("the machine is dropped", || machine.strong_count() == 0).await;
}
