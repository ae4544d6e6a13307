//! Tests Raft groups on complete nodes: configuration, drain, and a missing data dir.

use std::io;

use purlin::{
    Node, StartError,
    consensus::{
        Effects, Group, Machine, Meta, Role,
        machine::{Destination, Process, ProcessExit},
        snapshot::{SnapshotError, SnapshotReader, SnapshotWriter},
    },
    net::FaultRule,
    process::{Pid, SpawnOptions},
};
use purlin_testkit::{TIMEOUT, TestCluster, node_builder, until};

use crate::IdleProcess;

/// A counter that publishes each multiple of ten to the topic `counted`.
#[derive(Debug, Default)]
struct Counter(u64);

impl Machine for Counter {
    const NAME: &'static str = "counter";
    const VERSION: u32 = 1;
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, _: &Meta, by: u64, effects: &mut Effects) -> u64 {
        self.0 += by;
        if self.0.is_multiple_of(10) {
            let text = self.0.to_string().into();
            effects
                .send(Destination::Topic("counted".to_owned()), text)
                .expect("the effect limit is not reached");
        }
        self.0
    }

    fn snapshot(&self, into: &mut SnapshotWriter<'_>) -> io::Result<()> {
        into.record(&self.0)
    }

    fn restore(from: &mut SnapshotReader<'_>) -> Result<Self, SnapshotError> {
        Ok(Self(from.record()?))
    }
}

fn leads(node: &Node, group: &str) -> bool {
    let statuses = node.raft().expect("voters are configured").statuses();
    statuses.iter().any(|status| status.name == group && status.role == Role::Leader)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn groups_stay_available_when_their_leader_is_drained() {
    let mut cluster = TestCluster::builder().voters(3).start(3).await;
    let mut nodes: Vec<Node> = std::mem::take(&mut cluster.nodes).into_values().collect();
    let voters = nodes.iter().map(|node| node.id().name.clone()).collect();
    let mut received = nodes[0].pubsub().subscribe("counted").expect("the topic is valid");
    let mut groups = Vec::new();
    for node in &nodes {
        let raft = node.raft().expect("voters are configured");
        groups.push(raft.group::<Counter>("own", &voters).await.expect("the group starts"));
        assert!(node.coordination().expect("voters are configured").is_member());
    }
    for by in 1..=10 {
        groups[by % 3].command(&1, TIMEOUT).await.expect("the command succeeds");
    }
    let message = tokio::time::timeout(TIMEOUT, received.recv()).await.expect("in time");
    assert_eq!(message.expect("a message").payload(), b"10".as_slice());
    for group in ["own", "main"] {
        until("both groups have a leader", || nodes.iter().any(|node| leads(node, group))).await;
    }
    // Drain the leader. It transfers leadership first, so the groups stay available.
    let at = nodes.iter().position(|node| leads(node, "own")).unwrap_or(0);
    let (leader, group) = (nodes.remove(at), groups.remove(at));
    drop(group);
    drop(leader.drain(Some(TIMEOUT)).await);
    let value = groups[0].command(&1, TIMEOUT).await.expect("the command succeeds").reply;
    assert_eq!(value, 11);
    for group in ["own", "main"] {
        until("a new leader is elected", || nodes.iter().any(|node| leads(node, group))).await;
    }
    let seen = groups[1].linearizable(TIMEOUT, |counter| counter.0).await.expect("a read");
    assert_eq!(*seen, 11);
    for node in nodes {
        node.shutdown().await;
    }
}

/// A state machine that sends text to a node or to the topic of the same name, or monitors a
/// process and records its exit. The command `append` appends two commands: `panic`, which panics,
/// and `resumed`, which publishes to that topic.
#[derive(Debug, Default)]
struct Notifier(Vec<String>);

impl Machine for Notifier {
    const NAME: &'static str = "notifier";
    const VERSION: u32 = 1;
    type Command = (Option<Process>, Option<String>, String);
    type Reply = ();

    fn apply(&mut self, _: &Meta, (process, node, text): Self::Command, effects: &mut Effects) {
        assert_ne!(text, "panic");
        if text == "append" {
            for next in ["panic", "resumed"] {
                let next: Self::Command = (None, None, next.to_owned());
                effects.append(&next).expect("the effect limit is not reached");
            }
            return;
        }
        let done = match (process, node) {
            (Some(process), _) => effects.monitor_process(process),
            (None, Some(node)) => {
                effects.send(Destination::Node(node.parse().expect("a name")), text.into())
            }
            (None, None) => effects.send(Destination::Topic(text.clone()), text.into()),
        };
        done.expect("the effect limit is not reached");
    }

    fn process_ended(&mut self, _: &Meta, process: &Process, how: &ProcessExit, _: &mut Effects) {
        self.0.push(format!("{} {how:?}", process.pid().node.name));
    }

    fn snapshot(&self, into: &mut SnapshotWriter<'_>) -> io::Result<()> {
        into.record(&self.0)
    }

    fn restore(from: &mut SnapshotReader<'_>) -> Result<Self, SnapshotError> {
        Ok(Self(from.record()?))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_message_for_a_partitioned_node_arrives_after_the_heal() {
    let cluster = TestCluster::builder().voters(1).start(2).await;
    let [voter, other] = [1, 2].map(|n| &cluster.nodes[&n]);
    let raft = voter.raft().expect("voters are configured");
    let group = raft.group::<Notifier>("own", &[voter.id().name.clone()].into()).await;
    let group = group.expect("the group starts");
    let submit = async |process, node: Option<&str>, text: &str| {
        let command = (process, node.map(str::to_owned), text.to_owned());
        group.command(&command, TIMEOUT).await.expect("the command succeeds").index
    };
    let mut here = voter.pubsub().subscribe("news").expect("the topic is valid");
    let mut there = other.pubsub().subscribe("raft/own").expect("the topic is valid");

    let process = other.processes().spawn_remote::<IdleProcess>((), SpawnOptions::default()).await;
    let process = process.expect("a process");
    let pid = Pid { node: other.id().clone(), process: process.id() };
    submit(Some(Process::from(&pid)), None, "").await;
    process.kill();
    let received =
        || String::clone(&group.stale(|notifier| notifier.0.concat()).expect("a member"));
    until("the machine has received the exit", || !received().is_empty()).await;
    assert!(received().starts_with("n2 "), "{}", received());

    let cut = FaultRule::partition(other.id().name.clone());
    let cut = voter.transport().faults().add(cut).expect("the fault table is not full");
    let seen = || voter.cluster().member(&other.id().name);
    until("n2 is unreachable", || seen().is_some_and(|it| !it.is_reachable())).await;
    let late = submit(None, Some("n2"), "while you were away").await;
    // This topic is invalid, so delivery fails permanently.
    submit(None, None, "no//topic").await;
    submit(None, None, "news").await;
    let news = tokio::time::timeout(TIMEOUT, here.recv()).await.expect("in time");
    assert_eq!(news.expect("a message").payload(), b"news".as_slice());
    assert!(voter.transport().faults().remove(cut));
    let message = tokio::time::timeout(TIMEOUT, there.recv()).await.expect("in time");
    let message = message.expect("a message");
    assert_eq!(message.payload(), b"while you were away".as_slice());
    assert_eq!(message.headers().get("purlin-effect"), Some(&*format!("own/{late}.0")));
    let outbox = || raft.statuses().iter().map(|status| status.outbox).sum::<usize>();
    until("the outbox is empty", || outbox() == 0).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_appended_command_is_applied_when_the_halted_machine_resumes() {
    let cluster = TestCluster::builder().voters(1).start(1).await;
    let node = &cluster.nodes[&1];
    let raft = node.raft().expect("voters are configured");
    let group = raft.group::<Notifier>("own", &[node.id().name.clone()].into()).await;
    let group = group.expect("the group starts");
    let mut resumed = node.pubsub().subscribe("resumed").expect("the topic is valid");
    group.command(&(None, None, "append".to_owned()), TIMEOUT).await.expect("the command succeeds");
    until("the machine is halted", || raft.statuses().iter().any(|status| status.halted.is_some()))
        .await;
    group.resume(TIMEOUT).await.expect("the command succeeds");
    let message = tokio::time::timeout(TIMEOUT, resumed.recv()).await.expect("in time");
    assert_eq!(message.expect("a message").payload(), b"resumed".as_slice());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_voters_needs_a_data_dir() {
    let refused = node_builder("n1").raft_voters(["n1"]).start().await.err();
    assert!(matches!(refused, Some(StartError::RaftWithoutDisk)), "{refused:?}");
}

#[tokio::test]
async fn a_node_without_voters_has_no_raft_groups() {
    let node = node_builder("n1").start().await.expect("it starts");
    assert!(node.raft().is_none());
    assert!(node.coordination().is_none());
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_monitor_survives_a_leader_change() {
    let mut cluster = TestCluster::builder().voters(3).start(3).await;
    let mut nodes: Vec<Node> = std::mem::take(&mut cluster.nodes).into_values().collect();
    let voters = nodes.iter().map(|node| node.id().name.clone()).collect();
    let mut groups = Vec::new();
    for node in &nodes {
        let raft = node.raft().expect("voters are configured");
        groups.push(raft.group::<Notifier>("own", &voters).await.expect("the group starts"));
    }
    until("a leader is elected", || nodes.iter().any(|node| leads(node, "own"))).await;
    let at = nodes.iter().position(|node| leads(node, "own")).unwrap_or(0);
    let (leader, watching) = (nodes.remove(at), groups.remove(at));
    let process =
        nodes[0].processes().spawn_remote::<IdleProcess>((), SpawnOptions::default()).await;
    let process = process.expect("a process");
    let pid = Pid { node: nodes[0].id().clone(), process: process.id() };
    let watch = (Some(Process::from(&pid)), None, String::new());
    watching.command(&watch, TIMEOUT).await.expect("the command succeeds");
    drop(watching);
    leader.shutdown().await;
    process.kill();
    let received = |group: &Group<Notifier>| {
        group.stale(|notifier| notifier.0.len()).is_ok_and(|received| *received == 1)
    };
    until("both remaining members have applied the exit once", || groups.iter().all(received))
        .await;
    for node in nodes {
        node.shutdown().await;
    }
}
