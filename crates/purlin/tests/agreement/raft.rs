//! Tests Raft groups on complete nodes: configuration, drain, and a missing data dir.

use std::io;

use purlin::{
    DevAuthority, Node, StartError,
    agreement::{
        Effects, Group, Machine, Meta, Role,
        machine::{Destination, Ended, Process},
        snapshot::{Cut, SnapshotReader, SnapshotWriter},
    },
    net::FaultRule,
    process::{Pid, SpawnOptions},
};

use super::{Cluster, Ledger, PATIENCE, until};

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
            effects.send(Destination::Topic("counted".to_owned()), text).expect("far from full");
        }
        self.0
    }

    fn snapshot(&self, into: &mut SnapshotWriter<'_>) -> io::Result<()> {
        into.record(&self.0)
    }

    fn restore(from: &mut SnapshotReader<'_>) -> Result<Self, Cut> {
        Ok(Self(from.record()?))
    }
}

fn leads(node: &Node, group: &str) -> bool {
    let statuses = node.raft().expect("it has voters").statuses();
    statuses.iter().any(|status| status.name == group && status.role == Role::Leader)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drained_leader_hands_on_and_messages_of_a_machine_reach_their_topic() {
    let Cluster { nodes, _dirs } = Cluster::of(3, 0).await;
    let mut nodes: Vec<Node> = nodes.into_values().collect();
    let voters = nodes.iter().map(|node| node.id().name.clone()).collect();
    let mut told = nodes[0].pubsub().subscribe("counted").expect("a plain topic");
    let mut groups = Vec::new();
    for node in &nodes {
        let raft = node.raft().expect("it has voters");
        groups.push(raft.group::<Counter>("own", &voters).await.expect("a group"));
        assert!(node.coordination().expect("it has voters").is_member());
    }
    for by in 1..=10 {
        groups[by % 3].command(&1, PATIENCE).await.expect("an answer");
    }
    let message = tokio::time::timeout(PATIENCE, told.recv()).await.expect("in time");
    assert_eq!(message.expect("a message").payload(), b"10".as_slice());
    for group in ["own", "main"] {
        until("both groups have a leader", || nodes.iter().any(|node| leads(node, group))).await;
    }
    // Drain the leader. It transfers leadership first, so the groups stay available.
    let at = nodes.iter().position(|node| leads(node, "own")).unwrap_or(0);
    let (leader, group) = (nodes.remove(at), groups.remove(at));
    drop(group);
    drop(leader.drain(Some(PATIENCE)).await);
    let value = groups[0].command(&1, PATIENCE).await.expect("an answer").reply;
    assert_eq!(value, 11);
    for group in ["own", "main"] {
        until("somebody else leads", || nodes.iter().any(|node| leads(node, group))).await;
    }
    let seen = groups[1].linearizable(PATIENCE, |counter| counter.0).await.expect("a read");
    assert_eq!(*seen, 11);
    for node in nodes {
        node.shutdown().await;
    }
}

/// A state machine that sends text to a node or to the topic of the same name, or monitors a
/// process and records its exit. The command `stumble` appends two commands: `fall`, which panics,
/// and `risen`, which publishes to that topic.
#[derive(Debug, Default)]
struct Crier(Vec<String>);

impl Machine for Crier {
    const NAME: &'static str = "crier";
    const VERSION: u32 = 1;
    type Command = (Option<Process>, Option<String>, String);
    type Reply = ();

    fn apply(&mut self, _: &Meta, (process, node, text): Self::Command, effects: &mut Effects) {
        assert_ne!(text, "fall");
        if text == "stumble" {
            for next in ["fall", "risen"] {
                let next: Self::Command = (None, None, next.to_owned());
                effects.append(&next).expect("there is room");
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
        done.expect("there is room");
    }

    fn process_ended(&mut self, _: &Meta, process: &Process, how: &Ended, _: &mut Effects) {
        self.0.push(format!("{} {how:?}", process.pid().node.name));
    }

    fn snapshot(&self, into: &mut SnapshotWriter<'_>) -> io::Result<()> {
        into.record(&self.0)
    }

    fn restore(from: &mut SnapshotReader<'_>) -> Result<Self, Cut> {
        Ok(Self(from.record()?))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_machine_tells_a_node_arrives_behind_a_cut_and_holds_up_nobody_else() {
    let cluster = Cluster::of(1, 1).await;
    let [voter, other] = [1, 2].map(|n| &cluster.nodes[&n]);
    let raft = voter.raft().expect("it has voters");
    let group = raft.group::<Crier>("own", &[voter.id().name.clone()].into()).await;
    let group = group.expect("a group");
    let cry = async |process, node: Option<&str>, text: &str| {
        let command = (process, node.map(str::to_owned), text.to_owned());
        group.command(&command, PATIENCE).await.expect("an answer").index
    };
    let mut here = voter.pubsub().subscribe("news").expect("a plain topic");
    let mut there = other.pubsub().subscribe("raft/own").expect("a plain topic");

    let ledger = other.processes().spawn_remote::<Ledger>((), SpawnOptions::default()).await;
    let ledger = ledger.expect("a process");
    let pid = Pid { node: other.id().clone(), process: ledger.id() };
    cry(Some(Process::from(&pid)), None, "").await;
    ledger.kill();
    let told = || String::clone(&group.stale(|crier| crier.0.concat()).expect("a member"));
    until("it heard of the end", || !told().is_empty()).await;
    assert!(told().starts_with("n2 "), "{}", told());

    let cut = FaultRule::cut(other.id().name.clone());
    let cut = voter.transport().faults().add(cut).expect("the first");
    let seen = || voter.cluster().member(&other.id().name);
    until("it is cut off", || seen().is_some_and(|it| !it.is_reachable())).await;
    let late = cry(None, Some("n2"), "while you were away").await;
    // This topic is invalid, so delivery fails permanently.
    cry(None, None, "no//topic").await;
    cry(None, None, "news").await;
    let news = tokio::time::timeout(PATIENCE, here.recv()).await.expect("in time");
    assert_eq!(news.expect("a message").payload(), b"news".as_slice());
    assert!(voter.transport().faults().remove(cut));
    let message = tokio::time::timeout(PATIENCE, there.recv()).await.expect("in time");
    let message = message.expect("a message");
    assert_eq!(message.payload(), b"while you were away".as_slice());
    assert_eq!(message.headers().get("purlin-effect"), Some(&*format!("own/{late}.0")));
    let outbox = || raft.statuses().iter().map(|status| status.outbox).sum::<usize>();
    until("nothing waits", || outbox() == 0).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_that_a_machine_appended_is_applied_when_it_is_resumed() {
    let cluster = Cluster::of(1, 0).await;
    let node = &cluster.nodes[&1];
    let raft = node.raft().expect("it has voters");
    let group = raft.group::<Crier>("own", &[node.id().name.clone()].into()).await;
    let group = group.expect("a group");
    let mut risen = node.pubsub().subscribe("risen").expect("a plain topic");
    group.command(&(None, None, "stumble".to_owned()), PATIENCE).await.expect("an answer");
    until("it is halted", || raft.statuses().iter().any(|status| status.halted.is_some())).await;
    group.resume(PATIENCE).await.expect("an answer");
    let message = tokio::time::timeout(PATIENCE, risen.recv()).await.expect("in time");
    assert_eq!(message.expect("a message").payload(), b"risen".as_slice());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voters_without_a_data_dir_refuse_the_start_and_no_voters_mean_no_groups() {
    let authority = DevAuthority::new().expect("an authority");
    let refused =
        Node::builder().name("n1").dev(&authority).raft_voters(["n1"]).start().await.err();
    assert!(matches!(refused, Some(StartError::RaftWithoutDisk)), "{refused:?}");
    let node = Node::builder().name("n1").dev(&authority).start().await.expect("it starts");
    assert!(node.raft().is_none());
    assert!(node.coordination().is_none());
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_end_of_a_watched_process_is_told_although_the_leader_that_watched_it_is_gone() {
    let Cluster { nodes, _dirs } = Cluster::of(3, 0).await;
    let mut nodes: Vec<Node> = nodes.into_values().collect();
    let voters = nodes.iter().map(|node| node.id().name.clone()).collect();
    let mut groups = Vec::new();
    for node in &nodes {
        let raft = node.raft().expect("it has voters");
        groups.push(raft.group::<Crier>("own", &voters).await.expect("a group"));
    }
    until("somebody leads", || nodes.iter().any(|node| leads(node, "own"))).await;
    let at = nodes.iter().position(|node| leads(node, "own")).unwrap_or(0);
    let (leader, watching) = (nodes.remove(at), groups.remove(at));
    let ledger = nodes[0].processes().spawn_remote::<Ledger>((), SpawnOptions::default()).await;
    let ledger = ledger.expect("a process");
    let pid = Pid { node: nodes[0].id().clone(), process: ledger.id() };
    let watch = (Some(Process::from(&pid)), None, String::new());
    watching.command(&watch, PATIENCE).await.expect("an answer");
    drop(watching);
    leader.shutdown().await;
    ledger.kill();
    let told =
        |group: &Group<Crier>| group.stale(|crier| crier.0.len()).is_ok_and(|told| *told == 1);
    until("both that are left were told once", || groups.iter().all(told)).await;
    for node in nodes {
        node.shutdown().await;
    }
}
