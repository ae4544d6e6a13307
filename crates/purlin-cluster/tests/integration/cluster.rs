//! Real nodes in one process: transports on loopback with TLS, and the membership above them.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt as _, future::BoxFuture};
use parking_lot::Mutex;
use purlin_cluster::{
    Cluster, ClusterConfig, DrainHook, Event, ForgetError, Intake, MemberCallError, MembersRpc,
    Meta, Phase, Selector, Stage, State, View,
    discovery::{Schedule, StaticSeeds},
};
use purlin_core::{Advice, Clock, Deadline, Incarnation, NodeName, Outcome, Rng, SystemClock};
use purlin_fixtures::{TIMEOUT, transport_config, until as eventually};
use purlin_net::{
    FaultRule, Transport,
    rpc::{CallError, Method, Rpc},
};

struct Node {
    transport: Transport,
    cluster: Cluster,
}

fn name(text: &str) -> NodeName {
    NodeName::parse(text).unwrap()
}

async fn start_at(text: &str, incarnation: u64, bind: SocketAddr, seeds: &[SocketAddr]) -> Node {
    let mut config = transport_config(text, incarnation);
    config.bind = bind;
    let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
    let transport = Transport::bind(config, Arc::clone(&clock), Rng::from_os()).await.unwrap();
    let mut meta = Meta::new(transport.advertise());
    meta.zone = Some("a".into());
    meta.roles.insert(format!("role-of-{text}"));
    let seeds = seeds.iter().map(ToString::to_string);
    let seeds = StaticSeeds::parse(seeds, Schedule::default(), clock, Rng::from_os());
    let seeds = Box::new(seeds.unwrap());
    let cluster =
        Cluster::start(ClusterConfig::new(meta), transport.clone(), seeds, Rng::from_os()).unwrap();
    Node { transport, cluster }
}

async fn start(text: &str, seeds: &[SocketAddr]) -> Node {
    start_at(text, 1, "127.0.0.1:0".parse().unwrap(), seeds).await
}

/// Starts the nodes `n1`, `n2`, ... and waits until each sees all the others.
async fn cluster_of(count: usize) -> Vec<Node> {
    let mut nodes = vec![start("n1", &[]).await];
    let seed = nodes[0].transport.local_addr();
    for n in 2..=count {
        nodes.push(start(&format!("n{n}"), &[seed]).await);
    }
    for node in &nodes {
        node.cluster.wait_for_members(count, TIMEOUT).await.unwrap();
    }
    nodes
}

/// Waits until `holds` is true for the view of `node`.
async fn until(node: &Node, what: &str, mut holds: impl FnMut(&View) -> bool) {
    let mut watch = node.cluster.watch();
    let waited = tokio::time::timeout(TIMEOUT, async {
        let mut view = watch.view();
        while !holds(&view) {
            view = watch.changed().await;
        }
    });
    let seen = waited.await;
    assert!(seen.is_ok(), "{}: not {what}: {:?}", node.cluster.node(), node.cluster.view());
}

fn state(view: &View, of: &str) -> Option<State> {
    view.get(&name(of)).map(|m| m.state)
}

/// The kinds of the events that `node` has recorded about `of`.
fn event_kinds(node: &Node, of: &str) -> Vec<&'static str> {
    let mut events = node.cluster.events_after(0);
    let mut event_kinds = Vec::new();
    while let Some(event) = events.try_next() {
        let event = event.unwrap();
        if event.what.node().name == name(of) {
            event_kinds.push(event.what.as_str());
        }
    }
    event_kinds
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_with_one_seed_receive_the_metadata_of_all_members() {
    let nodes = cluster_of(3).await;
    for node in &nodes {
        let view = node.cluster.view();
        assert_eq!(view.members.len(), 3);
        let n3 = view.get(&name("n3")).unwrap();
        assert_eq!(n3.addr(), nodes[2].transport.local_addr());
        assert!(n3.meta.roles.contains("role-of-n3"));
        assert_eq!(view.select(&Selector::all().role("role-of-n2")).count(), 1);
    }
    nodes[1].cluster.update_meta(|meta| meta.zone = Some("b".into())).await.unwrap();
    for node in &nodes {
        until(node, "n2 in zone b", |view| {
            view.get(&name("n2")).unwrap().meta.zone.as_deref() == Some("b")
        })
        .await;
    }
    let too_large = |meta: &mut Meta| meta.zone = Some("z".repeat(1_000));
    let error = nodes[1].cluster.update_meta(too_large).await.unwrap_err();
    assert_eq!(error.to_string(), "member zone of 1000 bytes exceeds limit 128");
    for node in &nodes[..2] {
        let rtt = || node.cluster.member(&name("n3")).and_then(|n3| n3.rtt);
        eventually("a round trip is measured", || rtt().is_some()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_wait_for_members_reports_the_seed_errors() {
    // A bound port without a listener refuses connections.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let seed = socket.local_addr().unwrap();
    let alone = start("n1", &[seed]).await;
    let failed = async {
        loop {
            let error =
                alone.cluster.wait_for_members(3, Duration::from_millis(50)).await.unwrap_err();
            if !error.troubles.is_empty() {
                return error.to_string();
            }
        }
    };
    let text = tokio::time::timeout(TIMEOUT, failed).await.unwrap();
    assert!(text.starts_with("3 members required within 50ms, 1 alive: n1"), "{text}");
    assert!(text.contains(&format!("cannot contact {seed}: connection refused")), "{text}");
}

#[tokio::test]
async fn a_stopped_node_rejoins_as_a_new_incarnation() {
    let mut nodes = cluster_of(3).await;
    let n2 = nodes.remove(1);
    let addr = n2.transport.local_addr();
    n2.cluster.stop().await;
    n2.transport.close();
    n2.transport.closed().await;
    drop(n2);
    for node in &nodes {
        until(node, "n2 down", |view| state(view, "n2") == Some(State::Down)).await;
    }
    let seed = nodes[0].transport.local_addr();
    let again = start_at("n2", 2, addr, &[seed]).await;
    for node in nodes.iter().chain([&again]) {
        until(node, "n2 alive again", |view| {
            let n2 = view.get(&name("n2"));
            n2.is_some_and(|n2| n2.id.incarnation == Incarnation(2) && n2.state == State::Alive)
                && view.alive().count() == 3
        })
        .await;
    }
    let of_n3 = event_kinds(&nodes[0], "n3");
    assert!(!of_n3.contains(&"down"), "{of_n3:?}");
}

#[tokio::test]
async fn a_partitioned_node_keeps_its_incarnation_after_the_heal() {
    let nodes = cluster_of(3).await;
    for other in ["n1", "n2"] {
        nodes[2].transport.faults().add(FaultRule::partition(name(other))).unwrap();
    }
    for node in &nodes[..2] {
        until(node, "n3 down", |view| state(view, "n3") == Some(State::Down)).await;
    }
    until(&nodes[2], "n1 and n2 down", |view| {
        ["n1", "n2"].iter().all(|of| state(view, of) == Some(State::Down))
    })
    .await;
    nodes[2].transport.faults().clear();
    for node in &nodes {
        until(node, "healed", |view| view.alive().count() == 3).await;
        assert_eq!(node.cluster.view().get(&name("n3")).unwrap().id.incarnation, Incarnation(1));
    }
    let event_kinds = event_kinds(&nodes[0], "n3");
    assert!(
        event_kinds.contains(&"suspected") && event_kinds.contains(&"refuted"),
        "{event_kinds:?}"
    );
}

#[tokio::test]
async fn one_way_loss_on_real_sockets_marks_no_member_down() {
    let nodes = cluster_of(3).await;
    let rule = FaultRule::one_way_partition(name("n2"), purlin_net::Direction::Outgoing);
    nodes[0].transport.faults().add(rule).unwrap();
    // Longer than the keepalive timeout and several suspicion timeouts.
    tokio::time::sleep(Duration::from_secs(8)).await;
    for node in &nodes {
        for of in ["n1", "n2", "n3"] {
            assert!(!event_kinds(node, of).contains(&"down"), "{of}: {:?}", event_kinds(node, of));
        }
    }
}

#[tokio::test]
async fn a_member_that_left_is_not_dialled_again() {
    let nodes = cluster_of(3).await;
    nodes[2].cluster.leave().await.unwrap();
    for node in &nodes {
        until(node, "n3 left", |view| state(view, "n3") == Some(State::Left)).await;
    }
    nodes[2].cluster.leave().await.unwrap();
    let dials: u64 = nodes[..2].iter().map(|node| node.transport.stats().dials).sum();
    nodes[2].cluster.stop().await;
    nodes[2].transport.close();
    for node in &nodes[..2] {
        eventually("n3 is removed as a peer", || {
            node.transport.peer(nodes[2].cluster.node()).is_none()
        })
        .await;
    }
    // Longer than the recontact interval, so a down member would have been dialled by then.
    tokio::time::sleep(Duration::from_secs(3)).await;
    for node in &nodes[..2] {
        assert!(!event_kinds(node, "n3").contains(&"down"));
        assert_eq!(state(&node.cluster.view(), "n3"), Some(State::Left));
    }
    assert_eq!(dials, nodes[..2].iter().map(|node| node.transport.stats().dials).sum::<u64>());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_older_of_two_nodes_with_one_name_is_superseded() {
    let nodes = cluster_of(2).await;
    let seed = nodes[0].transport.local_addr();
    let twin = start_at("n2", 7, "127.0.0.1:0".parse().unwrap(), &[seed]).await;
    tokio::time::timeout(TIMEOUT, nodes[1].cluster.superseded()).await.unwrap();
    until(&nodes[0], "the twin alive", |view| {
        view.get(&name("n2")).unwrap().id == *twin.cluster.node()
    })
    .await;
}

#[derive(Default)]
struct TestIntake {
    closed: AtomicBool,
    unanswered: AtomicUsize,
}

impl Intake for TestIntake {
    fn name(&self) -> &str {
        "test requests"
    }
    fn refuse_new(&self) {
        self.closed.store(true, Ordering::SeqCst);
    }
    fn in_flight(&self) -> usize {
        self.unanswered.load(Ordering::SeqCst)
    }
}

struct RecordingHook {
    stage: Stage,
    order: Arc<AtomicUsize>,
    ran_as: AtomicUsize,
    result: Result<(), String>,
}

impl DrainHook for RecordingHook {
    fn name(&self) -> &str {
        "handoff"
    }
    fn stage(&self) -> Stage {
        self.stage
    }
    fn run(&self, _deadline: Deadline) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async {
            self.ran_as.store(self.order.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
            self.result.clone()
        })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_runs_every_phase_before_leaving() {
    let nodes = cluster_of(3).await;
    let n3 = &nodes[2];
    let order = Arc::new(AtomicUsize::new(0));
    let hook = |stage, result| {
        let (order, ran_as) = (Arc::clone(&order), AtomicUsize::new(0));
        Arc::new(RecordingHook { stage, order, ran_as, result })
    };
    let transfer = hook(Stage::Transfer, Err("one leadership stayed".into()));
    let hand_off = hook(Stage::HandOff, Ok(()));
    n3.cluster.on_drain(Arc::clone(&transfer) as Arc<dyn DrainHook>);
    n3.cluster.on_drain(Arc::clone(&hand_off) as Arc<dyn DrainHook>);
    let intake = Arc::new(TestIntake::default());
    intake.unanswered.store(2, Ordering::SeqCst);
    n3.cluster.add_intake(Arc::clone(&intake) as Arc<dyn Intake>);

    let draining = n3.cluster.clone();
    let drain = tokio::spawn(async move { draining.drain(TIMEOUT).await });
    let mut progress = n3.cluster.drain_progress();
    let finishing = progress.wait_for(|p| p.phase == Phase::Finishing && p.in_flight == 2);
    tokio::time::timeout(TIMEOUT, finishing).await.unwrap().unwrap();
    assert!(intake.closed.load(Ordering::SeqCst) && n3.cluster.is_draining());
    for node in &nodes[..2] {
        // All members acknowledged the drain announcement before the later phases began.
        let n3 = node.cluster.member(&name("n3")).unwrap();
        assert!(n3.meta.draining && !n3.is_placeable() && n3.state == State::Alive);
        assert!(event_kinds(node, "n3").contains(&"draining"));
    }
    assert_eq!(hand_off.ran_as.load(Ordering::SeqCst), 1);
    assert_eq!(transfer.ran_as.load(Ordering::SeqCst), 2);

    intake.unanswered.store(0, Ordering::SeqCst);
    let report = tokio::time::timeout(TIMEOUT, drain).await.unwrap().unwrap();
    assert_eq!(report.phase, Phase::Left);
    assert_eq!(report.problems, ["handoff: one leadership stayed"]);
    for node in &nodes[..2] {
        until(node, "n3 left", |view| state(view, "n3") == Some(State::Left)).await;
    }
    assert_eq!(n3.cluster.drain(TIMEOUT).await.phase, Phase::Left, "idempotent");
}

const ECHO: Method<u64, u64> = Method::new("test.echo");

/// Serves `ECHO` with a delay and returns the node's `MembersRpc`.
fn serve_echo(node: &Node) -> MembersRpc {
    serve_recording(node, Arc::default())
}

/// As `serve_echo`, and notes which requests were accepted.
fn serve_recording(node: &Node, accepted: Arc<Mutex<BTreeSet<u64>>>) -> MembersRpc {
    let rpc = Rpc::new(&node.transport);
    let members = MembersRpc::new(node.cluster.clone(), node.transport.clone(), rpc);
    let echo = move |_context, number| {
        accepted.lock().insert(number);
        async move {
            tokio::time::sleep(Duration::from_millis(20)).await;
            Ok(number)
        }
    };
    members.serve(ECHO, echo).unwrap();
    members
}

#[tokio::test(flavor = "multi_thread")]
async fn members_can_be_called_by_name_or_selector() {
    let nodes = cluster_of(3).await;
    let rpcs: Vec<_> = nodes.iter().map(serve_echo).collect();
    assert_eq!(rpcs[0].call(&name("n2"), ECHO, &7, TIMEOUT).await, Ok(7));
    let all = rpcs[0].multi_call(&Selector::all(), ECHO, &8, TIMEOUT).await;
    let names: Vec<_> = all.iter().map(|(node, end)| (node.name.as_str(), end.clone())).collect();
    assert_eq!(names, [("n2", Ok(8)), ("n3", Ok(8))]);
    let some = Selector::all().role("role-of-n3");
    assert_eq!(rpcs[0].multi_call(&some, ECHO, &9, TIMEOUT).await.len(), 1);

    let error = rpcs[0].call(&name("n9"), ECHO, &7, TIMEOUT).await.unwrap_err();
    assert_eq!(
        (error.to_string().as_str(), error.outcome()),
        ("no member is named n9", Outcome::NotDone)
    );
    nodes[2].cluster.leave().await.unwrap();
    until(&nodes[0], "n3 left", |view| state(view, "n3") == Some(State::Left)).await;
    let error = rpcs[0].call(&name("n3"), ECHO, &7, TIMEOUT).await.unwrap_err();
    assert_eq!(error.to_string(), "member n3@1 is left");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_leaves_no_call_with_an_unknown_outcome() {
    let nodes = cluster_of(3).await;
    let accepted: Arc<Mutex<BTreeSet<u64>>> = Arc::default();
    let caller = serve_echo(&nodes[0]);
    let _served = serve_recording(&nodes[2], Arc::clone(&accepted));
    let mut calls = tokio::task::JoinSet::new();
    let mut before = BTreeSet::new();
    let mut every_millisecond = tokio::time::interval(Duration::from_millis(1));
    // A slow machine gets fewer calls, not all of them at once.
    every_millisecond.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let draining = nodes[2].cluster.clone();
    let mut drain = None;
    let mut sent = 0;
    // About a thousand calls per second, before, during and after the drain.
    loop {
        every_millisecond.tick().await;
        sent += 1;
        let (caller, number) = (caller.clone(), sent);
        calls.spawn(async move {
            let end = caller.call(&name("n3"), ECHO, &number, TIMEOUT).await;
            (number, end)
        });
        if sent == 300 {
            eventually("some are accepted", || accepted.lock().len() > 100).await;
            before = accepted.lock().clone();
            let draining = draining.clone();
            drain = Some(tokio::spawn(async move { draining.drain(TIMEOUT).await }));
        }
        if drain.as_ref().is_some_and(tokio::task::JoinHandle::is_finished) && sent > 1_000 {
            break;
        }
        assert!(sent < 60_000, "the drain never ended");
    }
    nodes[2].cluster.stop().await;
    nodes[2].transport.close();
    let report = drain.unwrap().await.unwrap();
    assert_eq!((report.phase, report.problems), (Phase::Left, vec![]));
    let (mut answered, mut refused, mut gone) = (0, 0, 0);
    while let Some(ended) = calls.join_next().await {
        match ended.unwrap() {
            (number, Ok(reply)) => {
                assert_eq!(reply, number);
                answered += 1;
            }
            (number, Err(error)) => {
                assert!(!before.contains(&number), "call {number}, accepted before: {error}");
                assert_eq!(error.outcome(), Outcome::NotDone, "call {number}: {error}");
                assert_eq!(error.advice(), Advice::RetryElsewhere(None), "call {number}: {error}");
                match error {
                    MemberCallError::Call(CallError::Draining(_)) => refused += 1,
                    MemberCallError::Gone { .. } => gone += 1,
                    other => panic!("call {number}: {other}"),
                }
            }
        }
    }
    println!("{answered} answered, {refused} refused as draining, {gone} never sent");
    assert!(answered >= before.len() && gone > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn events_can_be_resumed_by_number() {
    let nodes = cluster_of(2).await;
    let mut events = nodes[0].cluster.events_after(0);
    let first = events.next().await.unwrap();
    assert!(matches!(first.what, Event::Joined { .. }) && first.seq == 1, "{first:?}");
    nodes[1].cluster.leave().await.unwrap();
    let mut rest = nodes[0].cluster.events_after(first.seq);
    let left = async {
        loop {
            let event = rest.next().await.unwrap();
            if matches!(event.what, Event::Left { .. }) {
                return event;
            }
        }
    };
    let left = tokio::time::timeout(TIMEOUT, left).await.unwrap();
    assert!(left.seq > first.seq && left.epoch > first.epoch);
}

#[tokio::test]
async fn membership_streams_end_when_the_node_stops() {
    let nodes = cluster_of(2).await;
    let cluster = &nodes[0].cluster;
    let (views, events) = (cluster.watch(), cluster.events_after(0));
    cluster.update_meta(|meta| meta.zone = None).await.unwrap();
    cluster.stop().await;
    let views: Vec<_> = tokio::time::timeout(TIMEOUT, views.collect()).await.unwrap();
    assert_eq!(views, [cluster.view()]);
    assert!(tokio::time::timeout(TIMEOUT, events.count()).await.unwrap() > 0);
}

/// Starts three nodes and isolates `n3` until the other two have marked it down.
async fn with_n3_down() -> Vec<Node> {
    let nodes = cluster_of(3).await;
    for other in ["n1", "n2"] {
        nodes[2].transport.faults().add(FaultRule::partition(name(other))).unwrap();
    }
    for node in &nodes[..2] {
        until(node, "n3 down", |view| state(view, "n3") == Some(State::Down)).await;
    }
    nodes
}

#[tokio::test]
async fn a_forgotten_member_is_absent_from_every_view_until_it_reconnects() {
    let nodes = with_n3_down().await;
    let rpcs: Vec<_> = nodes.iter().map(serve_echo).collect();
    let report = rpcs[0].forget(&name("n3"), TIMEOUT).await.unwrap();
    assert_eq!((report.confirmed, report.unconfirmed), (vec![name("n1"), name("n2")], vec![]));
    for node in &nodes[..2] {
        assert_eq!(node.cluster.member(&name("n3")), None);
    }
    nodes[2].transport.faults().clear();
    for node in &nodes {
        until(node, "n3 alive again", |view| view.alive().count() == 3).await;
    }
}

#[tokio::test]
async fn forgetting_reports_members_of_a_release_without_the_method() {
    let nodes = with_n3_down().await;
    let _old_release = Rpc::new(&nodes[1].transport);
    let report = serve_echo(&nodes[0]).forget(&name("n3"), TIMEOUT).await.unwrap();
    assert_eq!(report.unconfirmed, [(name("n2"), "its release cannot forget members".to_owned())]);
}

#[tokio::test]
async fn only_a_down_member_can_be_forgotten() {
    let nodes = cluster_of(2).await;
    let rpc = serve_echo(&nodes[0]);
    for alive in ["n1", "n2"] {
        let refused = rpc.forget(&name(alive), TIMEOUT).await;
        assert!(matches!(refused, Err(ForgetError::NotDown { .. })), "{refused:?}");
    }
    assert_eq!(rpc.forget(&name("n9"), TIMEOUT).await, Err(ForgetError::NoMember(name("n9"))));
}
