//! Tests one member while acting as its leader. Covers behaviour that depends on message order, a
//! slow disk or a slow state machine.

use std::{path::Path, pin::pin, sync::mpsc, thread};

use openraft::{
    RaftSnapshotBuilder as _,
    raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest},
    storage::RaftStateMachine as _,
};
use purlin_cluster::{
    Cluster, ClusterConfig, Meta,
    discovery::{Schedule, StaticSeeds},
};
use purlin_core::{Rng, SystemClock};
use purlin_net::{Transport, rpc::Rpc};
use purlin_store::{
    Disk as _, FaultyDisk,
    shared::{GroupId, SharedLog, SharedLogConfig},
};

use super::{
    codec::log_id,
    inbox::Taken,
    snapshots::Stored,
    types::{Entry, LeaderId, Membership, Payload, SnapshotMeta, StoredMembership},
    *,
};
use crate::hosted::{Hosted, tests::Ledger};

#[path = "../../../purlin-net/tests/loopback/mod.rs"]
mod loopback;
use loopback::{PATIENCE, until};

const GROUP: u64 = 7;
const LEADER: u64 = 1;
const MEMBER: u64 = 2;

/// The member under test and its dependencies.
struct Member {
    engine: Engine,
    disk: FaultyDisk,
    cluster: Cluster,
    transport: Transport,
    watch: Arc<Mutex<Watch>>,
}

fn name(text: &str) -> NodeName {
    NodeName::parse(text).expect("a plain name")
}

/// A membership with two voters: the leader and the member under test.
fn members() -> Membership {
    let places = [(LEADER, "a"), (MEMBER, "b")].map(|(id, at)| (id, Place(name(at))));
    let members = Membership::new(vec![[LEADER, MEMBER].into()], BTreeMap::from(places));
    members.expect("both have a place")
}

fn vote(term: u64, by: u64) -> Vote {
    Vote { leader_id: LeaderId { term, voted_for: by }, committed: true }
}

fn blank(index: u64) -> Entry {
    Entry { log_id: log_id(1, index), payload: Payload::Blank }
}

/// Entries that were committed in term 1, up to `last`.
fn entries(from: u64, last: u64) -> Vec<Entry> {
    (from..=last).map(blank).collect()
}

/// A message of the leader of term 1.
fn append(
    prev: Option<u64>,
    entries: Vec<Entry>,
    commit: Option<u64>,
) -> AppendEntriesRequest<Types> {
    AppendEntriesRequest {
        vote: vote(1, LEADER),
        prev_log_id: prev.map(|index| log_id(1, index)),
        entries,
        leader_commit: commit.map(|index| log_id(1, index)),
    }
}

impl Member {
    /// Starts a member without a leader. Its election timeout outlasts the test.
    async fn start() -> Self {
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
        let config = loopback::config("b", 1);
        let transport = Transport::bind(config, Arc::clone(&clock), Rng::from_os()).await;
        let transport = transport.expect("a free port");
        let rpc = Rpc::new(&transport);
        let none = std::iter::empty::<String>();
        let schedule = Schedule::default();
        let seeds = StaticSeeds::parse(none, schedule, Arc::clone(&clock), Rng::from_os());
        let seeds = Box::new(seeds.expect("there are none"));
        let meta = ClusterConfig::new(Meta::new(transport.advertise()));
        let cluster = Cluster::start(meta, transport.clone(), seeds, Rng::from_os());
        let cluster = cluster.expect("a cluster of its own");
        let disk = FaultyDisk::new(1);
        let mounted = disk.mount();
        mounted.create_dir(Path::new("/snapshots")).expect("there is room");
        let log =
            SharedLog::open(Arc::clone(&mounted), Path::new("/log"), SharedLogConfig::default());
        let config = EngineConfig {
            heartbeat: Duration::from_secs(10),
            election_min: PATIENCE,
            election_max: PATIENCE * 2,
            snapshot_every: 1_000_000,
            snapshot_every_bytes: 1 << 30,
            keep_behind: 10,
            proposed_bytes_max: 1 << 20,
            snapshot_bytes_max: 1 << 20,
        };
        let watch = Arc::new(Mutex::new(Watch::new(PATIENCE)));
        let ground = Ground {
            group: GROUP,
            me: name("b"),
            rpc: MembersRpc::new(cluster.clone(), transport.clone(), rpc),
            clock,
            log: log.expect("an empty log").group(GroupId(GROUP)),
            snapshots: Snapshots::new(mounted, Path::new("/snapshots"), GROUP),
            machine: Box::new(Hosted::<Ledger>::new()),
            seed: 1,
            id: MEMBER,
            watch: Arc::clone(&watch),
        };
        let engine = Engine::open(config, ground).await.expect("it starts");
        Self { engine, disk, cluster, transport, watch }
    }

    /// Starts a member that is one of two voters and has the entries up to `last`.
    async fn following(last: u64) -> Self {
        let member = Self::start().await;
        let mut all = entries(0, last);
        all[0].payload = Payload::Membership(members());
        member.succeeds(append(None, all, None)).await;
        member
    }

    async fn succeeds(&self, request: AppendEntriesRequest<Types>) {
        let answer = tokio::time::timeout(PATIENCE, self.engine.append(request)).await;
        let answer = answer.expect("it answers").expect("it runs");
        assert!(matches!(answer, AppendEntriesResponse::Success), "{answer:?}");
    }

    /// Whether the member grants `LEADER` a vote in `term`, requested as a leadership transfer.
    async fn votes(&self, term: u64, last: u64) -> bool {
        let vote = Vote { leader_id: LeaderId { term, voted_for: LEADER }, committed: false };
        let mut ballot = VoteRequest::<Types>::new(vote, Some(log_id(1, last)));
        ballot.leadership_transfer = true;
        self.engine.0.raft.vote(ballot).await.expect("it runs").vote_granted
    }

    async fn stop(&self) {
        tokio::time::timeout(PATIENCE, self.engine.stop()).await.expect("it stops");
        self.cluster.stop().await;
        self.transport.close();
    }
}

/// Blocks a member's state machine until it is dropped.
struct Hangs(Option<(mpsc::Sender<()>, thread::JoinHandle<()>)>);

impl Hangs {
    fn begin(applied: &Arc<Applied>) -> Self {
        let (end, ends) = mpsc::channel::<()>();
        let (begin, begins) = mpsc::channel();
        let applied = Arc::clone(applied);
        let holds = thread::spawn(move || {
            let _state = applied.read();
            begin.send(()).expect("somebody waits for it");
            // Returns an error once the sender is dropped.
            ends.recv().ok();
        });
        begins.recv().expect("it has the state");
        Self(Some((end, holds)))
    }
}

impl Drop for Hangs {
    fn drop(&mut self) {
        if let Some((end, holds)) = self.0.take() {
            drop(end);
            holds.join().expect("it does not panic");
        }
    }
}

/// A snapshot of an empty machine, as of entry `last` of term 1.
async fn snapshot(last: u64) -> Stored {
    let disk = FaultyDisk::new(2);
    disk.create_dir(Path::new("/s")).expect("there is room");
    let applied = Applied::new(GROUP, Box::new(Hosted::<Ledger>::new()));
    let kept = Snapshots::new(disk.mount(), Path::new("/s"), GROUP);
    let mut machine = Machine::new(applied, kept);
    let built = machine.get_snapshot_builder().await.build_snapshot().await;
    let last_membership = StoredMembership::new(Some(log_id(1, 0)), members());
    let meta = SnapshotMeta { last_log_id: Some(log_id(1, last)), last_membership };
    Stored { meta: codec::encode_meta(&meta), bytes: built.expect("there is room").snapshot }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_snapshot_waits_for_the_one_before_and_no_entry_is_applied_ahead_of_it() {
    let member = Member::following(30).await;
    // The log already covers this snapshot.
    let known = member.engine.take_snapshot(vote(1, LEADER), snapshot(20).await).await;
    assert!(matches!(known, Taken::Installed(Ok(_))));
    assert_eq!(member.engine.snapshots_moved().1, 0);
    let (first, second) = (snapshot(40).await, snapshot(55).await);
    let hangs = Hangs::begin(member.engine.applied());
    let engine = member.engine.clone();
    let first = tokio::spawn(async move { engine.take_snapshot(vote(1, LEADER), first).await });
    let has_first = || member.engine.0.appends.has(vote(1, LEADER), Some(log_id(1, 40)));
    until("it is being installed", || has_first().is_none()).await;
    let refused = member.engine.take_snapshot(vote(1, LEADER), second).await;
    let Taken::Busy(second) = refused else { panic!("the second was taken in, too") };
    drop(hangs);
    assert!(matches!(first.await.expect("it does not panic"), Taken::Installed(Ok(_))));
    let installed = member.engine.take_snapshot(vote(1, LEADER), second).await;
    assert!(matches!(installed, Taken::Installed(Ok(_))));
    member.succeeds(append(Some(55), entries(56, 56), Some(56))).await;
    tokio::time::timeout(PATIENCE, member.engine.applied().reached(56)).await.expect("it goes on");
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_machine_that_hangs_keeps_no_member_from_voting_nor_from_being_stopped() {
    let member = Member::following(0).await;
    let hangs = Hangs::begin(member.engine.applied());
    let last = 2 * appends::BACKLOG_MAX;
    for index in 1..=last {
        let commit = Some(index - 1);
        member.succeeds(append(Some(index - 1), entries(index, index), commit)).await;
    }
    assert!(member.engine.applied().backlog() <= appends::BACKLOG_MAX);
    let voted = tokio::time::timeout(PATIENCE, member.votes(2, last)).await;
    assert!(voted.expect("it answers"));
    member.stop().await;
    drop(hangs);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_heartbeat_is_answered_while_earlier_entries_are_being_flushed() {
    let member = Member::following(5).await;
    member.disk.slow_down(Duration::from_secs(1));
    let mut written = pin!(member.engine.append(append(Some(5), entries(6, 6), None)));
    assert!(written.as_mut().now_or_never().is_none());
    let within = Duration::from_millis(500);
    let heartbeat = |prev| member.engine.append(append(Some(prev), Vec::new(), None));
    let answered = tokio::time::timeout(within, heartbeat(5)).await.expect("it is answered");
    assert!(matches!(answered, Ok(AppendEntriesResponse::Success)), "{answered:?}");
    // An entry is not acknowledged until it is on disk.
    assert!(tokio::time::timeout(within / 10, heartbeat(6)).await.is_err());
    assert!(written.as_mut().now_or_never().is_none(), "the disk is slow");
    // A heartbeat from a deposed leader is not acknowledged either.
    let mut votes = pin!(member.votes(2, 6));
    assert!(votes.as_mut().now_or_never().is_none());
    let late = heartbeat(5).await.expect("it runs");
    assert!(matches!(late, AppendEntriesResponse::HigherVote(_)), "{late:?}");
    assert!(votes.await);
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn members_change_only_when_an_entry_of_the_leaders_own_term_is_applied() {
    let member = Member::start().await;
    let engine = member.engine.clone();
    let hangs = Hangs::begin(engine.applied());
    engine.begin(&BTreeMap::from([(name("b"), MEMBER)])).await.expect("it begins");
    until("it leads", || engine.0.gate.standing().is_some()).await;
    let [b, c] = ["b", "c"].map(name);
    let readmitted = engine.readmit(&b, 9);
    assert!(tokio::time::timeout(Duration::from_millis(300), readmitted).await.is_err());
    assert_eq!(engine.logs(), [MEMBER], "nothing was written");
    drop(hangs);
    let settled = tokio::time::timeout(PATIENCE, engine.settles()).await;
    let term = settled.expect("it is applied").expect("it leads");
    // A change requested for another term does nothing.
    let add = |term| engine.add(term, 3, &c, false);
    add(term + 1).await.expect_err("it does not lead in that term");
    assert_eq!(engine.logs(), [MEMBER]);
    add(term).await.expect("it leads");
    assert_eq!(engine.logs(), [MEMBER, 3]);
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiet_member_votes_for_its_leader_that_stands_again_and_for_nobody_else() {
    let member = Member::following(1).await;
    member.succeeds(append(Some(1), Vec::new(), Some(1))).await;
    let (engine, leader) = (&member.engine, name("a"));
    tokio::time::timeout(PATIENCE, engine.applied().reached(1)).await.expect("it applies");
    member.watch.lock().begin(Instant::now(), &leader, 7);
    let offer = crate::quiet::Offer { group: GROUP, term: 1, last: 1 };
    until("it follows up to there", || engine.agrees(&leader, &offer)).await;
    // The leader's node is alive.
    assert_eq!(engine.ballot(MEMBER + 1), quiet::Ballot::Refused);
    assert!(engine.is_quiet());
    assert_eq!(engine.ballot(LEADER), quiet::Ballot::Open);
    assert!(!engine.is_quiet());
    member.stop().await;
}
