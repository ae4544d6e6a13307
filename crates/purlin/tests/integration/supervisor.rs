//! Tests start, lookup, failover, move and stop of supervised children, on real nodes in one
//! process.

mod children;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use children::{Actors, Cluster, Counter, CounterHandle, Counters, PANICS, REFUSED, SlowKind, id};
use purlin::{
    Node,
    core::Outcome,
    names::NameConflict,
    process::{Backoff, CallError, ExitReason, Intensity, Restart, SpawnOptions},
    services::lease::InMemoryLeases,
    supervisor::{
        ChildOptions, Kind, KindError, LostCopy, StartChildError, StartContext, StopOutcome,
        Supervisor, SupervisorConfig, SupervisorError,
        core::{CoreConfig, Gate, OnHandOffFailure},
        singleton::{Fencing, SingletonRun},
        split::{Policy, SplitConfig},
    },
};
use purlin_testkit::{TIMEOUT, node_builder, until};

fn counter(supervisor: &Supervisor, id: &str) -> CounterHandle {
    // Use a long deadline so that calls do not time out on a busy machine.
    CounterHandle::from(supervisor.child::<Counter>(id).address()).within(TIMEOUT)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_child_can_be_managed_from_every_node() {
    let cluster = Cluster::of(3).await;
    cluster.start(30).await;
    cluster.until_all_run(30).await;
    for n in 1..=3 {
        let supervisor = cluster.at(n);
        assert_eq!(supervisor.counts().len(), 3, "all nodes have some");
        let page = supervisor.children("child-000", Some("child-0004"), 3);
        let page: Vec<&str> = page.iter().map(|info| &*info.id).collect();
        assert_eq!(page, ["child-0005", "child-0006", "child-0007"]);
        for i in 0..30 {
            let (start, fence, restarts) = counter(&supervisor, &id(i)).start_info().await.unwrap();
            assert_eq!((start, restarts), (u64::try_from(i).unwrap(), 0));
            assert_eq!(supervisor.which(&id(i)).unwrap().fence().0, fence);
        }
    }
    // Start an existing id again, with the same and with different arguments.
    let supervisor = cluster.at(1);
    let again = |start: u64| {
        let supervisor = supervisor.clone();
        async move { supervisor.start_child::<Counters>(&id(4), &start, ChildOptions::default()).await }
    };
    let error = again(4).await.unwrap_err();
    assert_eq!(error, StartChildError::Exists { id: id(4), same: true });
    let error = again(5).await.unwrap_err();
    assert_eq!(error, StartChildError::Exists { id: id(4), same: false });
    let same = supervisor.ensure_child::<Counters>(&id(4), &4, ChildOptions::default()).await;
    assert_eq!(CounterHandle::from(same.unwrap().address()).add(1).await, Ok(5));
    // Any node can stop a child. The process has exited when the call returns, and all nodes drop
    // the record soon after.
    for i in 0..30 {
        assert_eq!(cluster.at(1 + i % 3).stop_child(&id(i)).await, Ok(StopOutcome::Ended));
    }
    cluster.until_all_run(0).await;
    let error = counter(&supervisor, &id(1)).add(1).await.unwrap_err();
    assert_eq!(error.to_string(), "no process named \"child-0001\"");
    // The fencing token keeps increasing across a stop and a new start.
    let before = supervisor.start_child::<Counters>("again", &1, ChildOptions::default()).await;
    let before = CounterHandle::from(before.unwrap().address()).start_info().await.unwrap().1;
    supervisor.stop_child("again").await.unwrap();
    supervisor.start_child::<Counters>("again", &1, ChildOptions::default()).await.unwrap();
    let there = cluster.at(2);
    let is_replicated = || there.which("again").is_some_and(|info| info.fence().0 > before);
    until("n2 has received the change", is_replicated).await;
    assert!(counter(&there, "again").start_info().await.unwrap().1 > before);
}

/// The child's node may receive the replicated removal before it receives the stop request.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_child_has_exited_when_its_stop_returns_on_any_node() {
    let cluster = Cluster::of(3).await;
    for node in cluster.nodes.values() {
        node.supervisor("test").unwrap().register_kind(SlowKind).unwrap();
    }
    until("all have the kind", || (1..=3).all(|n| cluster.at(n).hosts("slow").len() == 3)).await;
    for i in 0..20 {
        let child =
            cluster.at(1).start_child::<SlowKind>(&id(i), &(), ChildOptions::default()).await;
        let pid = child.unwrap().pid().unwrap();
        let runs = || {
            let node = cluster.nodes.values().find(|node| *node.id() == pid.node).unwrap();
            node.processes().get(pid.process).is_some()
        };
        assert!(runs());
        // Two nodes stop the child concurrently, so one may receive the other's removal first.
        let (one, two) = (cluster.at(1 + i % 3), cluster.at(1 + (i + 1) % 3));
        until("both nodes have the record", || {
            one.which(&id(i)).is_some() && two.which(&id(i)).is_some()
        })
        .await;
        let stop = async |supervisor: Supervisor| {
            let stopped = supervisor.stop_child(&id(i)).await;
            (stopped, runs())
        };
        let (one, two) = tokio::join!(stop(one), stop(two));
        for (stopped, runs) in [one, two] {
            match stopped {
                Ok(stopped) => {
                    assert_eq!((stopped, runs), (StopOutcome::Ended, false), "{}", id(i))
                }
                Err(error) => assert_eq!(error, SupervisorError::Absent(id(i))),
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_children_of_a_killed_node_run_again_once_on_the_others() {
    let mut cluster = Cluster::of(3).await;
    cluster.start(300).await;
    cluster.until_all_run(300).await;
    let lost = cluster.at(1).counts()[cluster.nodes[&2].id()];
    assert!(lost > 60, "n2 has only {lost}");
    cluster.kill(2).await;
    cluster.until_all_run(300).await;
    let restarted = cluster.at(3).children("", None, usize::MAX);
    assert_eq!(restarted.iter().filter(|info| info.restarts() == 1).count(), lost);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_hands_off_children_without_losing_a_call() {
    let mut cluster = Cluster::of(3).await;
    cluster.start(60).await;
    cluster.until_all_run(60).await;
    let stop = Arc::new(AtomicBool::new(false));
    let mut callers = Vec::new();
    for n in [1, 3] {
        let supervisor = cluster.at(n);
        let stop = Arc::clone(&stop);
        callers.push(tokio::spawn(async move {
            let counters: Vec<_> = (0..60).map(|i| counter(&supervisor, &id(i))).collect();
            let mut rounds = 0_u64;
            loop {
                for counter in &counters {
                    counter.add(1).await.unwrap();
                }
                rounds += 1;
                if stop.load(Ordering::SeqCst) {
                    return rounds;
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }));
    }
    let node = cluster.nodes.remove(&2).unwrap();
    let progress = node.drain(Some(TIMEOUT)).await;
    assert!(progress.problems.is_empty(), "{:?}", progress.problems);
    cluster.until_all_run(60).await;
    stop.store(true, Ordering::SeqCst);
    let mut rounds = 0;
    for caller in callers {
        rounds += caller.await.unwrap();
    }
    for i in 0..60 {
        let had = u64::try_from(i).unwrap();
        assert_eq!(counter(&cluster.at(1), &id(i)).add(0).await, Ok(had + rounds), "{}", id(i));
    }
}

/// Starts 20 counters and the run-once child "job" in a two-node cluster. Takes the job's node out
/// of `cluster` and returns it with the job's process.
async fn with_a_job(cluster: &mut Cluster) -> (Node, purlin::process::AnyProcess) {
    for node in cluster.nodes.values() {
        node.supervisor("test").unwrap().register_kind(SlowKind).unwrap();
    }
    until("both have the kind", || (1..=2).all(|n| cluster.at(n).hosts("slow").len() == 2)).await;
    cluster.start(20).await;
    let options = ChildOptions { restart: Restart::Temporary, ..ChildOptions::default() };
    let job = cluster.at(1).start_child::<SlowKind>("job", &(), options).await.unwrap();
    let pid = job.pid().unwrap();
    let on = *cluster.nodes.iter().find(|(_, node)| *node.id() == pid.node).unwrap().0;
    until("both nodes have the record", || (1..=2).all(|n| cluster.at(n).which("job").is_some()))
        .await;
    let node = cluster.nodes.remove(&on).unwrap();
    let process = node.processes().get(pid.process).unwrap();
    (node, process)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_waits_for_a_run_once_child() {
    let mut cluster = Cluster::of(2).await;
    let (node, process) = with_a_job(&mut cluster).await;
    let drain = tokio::spawn(async move { node.drain(Some(TIMEOUT)).await });
    // Wait until all other children have moved to the remaining node.
    let (_, remaining) = cluster.nodes.first_key_value().unwrap();
    let counters = || remaining.processes().list().iter().filter(|it| it.kind == "Counter").count();
    until("the others are moved", || counters() == 20).await;
    assert!(process.is_alive() && !drain.is_finished());
    process.stop(ExitReason::Normal);
    let progress = drain.await.unwrap();
    assert!(progress.problems.is_empty(), "{:?}", progress.problems);
    let supervisor = remaining.supervisor("test").unwrap();
    until("the job's record is removed", || supervisor.which("job").is_none()).await;
    assert!(
        remaining.processes().list().iter().all(|it| it.kind != "Slow"),
        "the job was started twice"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_drain_deadline_interrupts_a_run_once_child() {
    let mut cluster = Cluster::of(2).await;
    let (node, _process) = with_a_job(&mut cluster).await;
    // Announcing the drain may take 2 s, and the handoff must begin before the deadline.
    let progress = node.drain(Some(Duration::from_secs(5))).await;
    let report = progress.problems.join("; ");
    assert!(report.contains("interrupted before they had finished: job"), "{report}");
    let (_, remaining) = cluster.nodes.first_key_value().unwrap();
    let supervisor = remaining.supervisor("test").unwrap();
    let status = || supervisor.status("job").map(|status| status.to_string());
    let expected = format!("interrupted: the drain deadline of {} passed", node.id().name);
    until("it is listed as interrupted", || status() == Some(expected.clone())).await;
    assert!(
        remaining.processes().list().iter().all(|it| it.kind != "Slow"),
        "the job was started twice"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_node_drains_without_waiting_for_a_handoff() {
    let mut cluster = Cluster::of(1).await;
    cluster.start(3).await;
    cluster.until_all_run(3).await;
    let node = cluster.nodes.remove(&1).unwrap();
    let an_hour = Duration::from_secs(3_600);
    let drained = tokio::time::timeout(TIMEOUT, node.drain(Some(an_hour))).await.unwrap();
    let report = drained.problems.join("; ");
    assert!(
        report.contains("3 children stop with this node: no other node could take them"),
        "{report}"
    );
}

/// A child kind whose processes fail to start or exceed the start timeout.
struct FailingKind;

impl Kind for FailingKind {
    const NAME: &'static str = "stuck";
    type Server = children::FailingProcess;
    type Args = bool;
    type State = ();

    fn args(&self, hangs: bool, _birth: StartContext<()>) -> Result<bool, KindError> {
        Ok(hangs)
    }

    fn options(&self) -> SpawnOptions {
        SpawnOptions { start_within: Duration::from_secs(2), ..SpawnOptions::default() }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalid_start_is_refused_with_its_cause() {
    let cluster = Cluster::of(2).await;
    let supervisor = cluster.at(1);
    let start = |id: &str, start: u64| {
        let (supervisor, id) = (supervisor.clone(), id.to_owned());
        async move {
            let options = ChildOptions::default();
            supervisor.start_child::<Counters>(&id, &start, options).await.map(drop)
        }
    };
    let report = |error: StartChildError| (error.to_string(), error.outcome());
    // Names and sizes.
    let error = start("", 1).await.unwrap_err();
    assert_eq!(report(error).0, "child id of 0 bytes is outside 1 to 1024");
    let error = start("a\0b", 1).await.unwrap_err();
    assert_eq!(report(error), ("child id contains a zero byte".to_owned(), Outcome::NotDone));
    let large = vec![0; 70_000];
    let error = supervisor.start_encoded("x", "counter", large.into(), ChildOptions::default());
    let error = error.await.unwrap_err();
    assert_eq!(error.to_string(), "arguments of 70000 bytes exceed limit 65536");
    let error = cluster.nodes[&1].supervisor(&"s".repeat(256)).unwrap_err();
    assert_eq!(error.to_string(), "supervisor of 256 bytes is outside 1 to 255");
    // Kinds and arguments.
    let encoded = |kind: &'static str, args: &'static [u8]| {
        supervisor.start_encoded("x", kind, args.into(), ChildOptions::default())
    };
    let error = encoded("unregistered", b"").await.unwrap_err();
    assert_eq!(report(error), ("no node currently accepts children".to_owned(), Outcome::NotDone));
    let error = encoded("counter", b"\x80").await.unwrap_err();
    assert!(matches!(error, StartChildError::Kind(KindError::Args { .. })), "{error}");
    let error = start("x", REFUSED).await.unwrap_err();
    assert_eq!(report(error), ("refused: not that number".to_owned(), Outcome::NotDone));
    let error = start("x", PANICS).await.unwrap_err();
    assert!(error.to_string().contains("panicked"), "{error}");
    assert_eq!(error.outcome(), Outcome::Unknown);
    let error = supervisor.register_kind(Counters).unwrap_err();
    assert_eq!(error, SupervisorError::KindTaken("counter".to_owned()));
    // A constructor that fails or never returns.
    for node in cluster.nodes.values() {
        node.supervisor("test").unwrap().register_kind(FailingKind).unwrap();
    }
    until("both have the kind", || supervisor.hosts("stuck").len() == 2).await;
    for (hangs, report) in [(false, "poison"), (true, "did not finish within 2s")] {
        let error = supervisor.start_child::<FailingKind>("y", &hangs, ChildOptions::default());
        let error = error.await.unwrap_err();
        assert!(error.to_string().contains(report), "{error}");
    }
    assert_eq!(supervisor.count(), 0);
    // The failed starts left no state behind, and other children still start.
    start("good", 1).await.unwrap();
    cluster.until_all_run(1).await;
    assert_eq!(supervisor.stop_child("bad").await, Err(SupervisorError::Absent("bad".to_owned())));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crash_looping_child_is_quarantined_until_it_is_released() {
    let cluster = Cluster::of(2).await;
    let supervisor = cluster.at(1);
    let options = ChildOptions {
        backoff: Backoff { first: Duration::from_millis(1), most: Duration::from_millis(4) },
        quarantine: Intensity { restarts_max: 2, within: Duration::from_secs(3_600) },
        ..ChildOptions::default()
    };
    supervisor.start_child::<Counters>("good", &1, options.clone()).await.unwrap();
    supervisor.start_child::<Counters>("bad", &7, options.clone()).await.unwrap();
    let mut events = supervisor.events_after(0);
    let bad = counter(&supervisor, "bad");
    for restarts in 0..3 {
        until("the child runs", || {
            supervisor
                .which("bad")
                .is_some_and(|it| it.pid().is_some() && it.restarts() == restarts)
        })
        .await;
        bad.fail().await.unwrap();
    }
    for n in [1, 2] {
        let state = || cluster.at(n).which("bad").unwrap().state();
        until("the child is quarantined", || state() == "quarantined").await;
    }
    let why = cluster.at(2).which("bad").unwrap().cause().unwrap().to_string();
    assert_eq!(why, "its process ended: panicked: on purpose");
    let error = counter(&cluster.at(2), "bad").add(1).await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::NotDone);
    let mut event_kinds = Vec::new();
    while let Some(event) = events.try_next() {
        let event = &event.unwrap().event;
        if &*event.id == "bad" {
            event_kinds.push(event.what.as_str());
        }
    }
    assert_eq!(event_kinds, ["started", "restarted", "restarted", "quarantined"]);
    assert_eq!(counter(&supervisor, "good").add(1).await, Ok(2));
    assert_eq!(supervisor.release("good"), Err(SupervisorError::NotReleased("good".to_owned())));
    cluster.at(2).release("bad").unwrap();
    until("n1 has received the release", || supervisor.which("bad").unwrap().state() == "running")
        .await;
    assert_eq!(counter(&supervisor, "bad").add(1).await, Ok(8));
    // The record of a temporary child is removed when the child fails.
    let once = ChildOptions { restart: Restart::Temporary, ..options };
    supervisor.start_child::<Counters>("once", &1, once).await.unwrap();
    counter(&supervisor, "once").fail().await.unwrap();
    until("the record is removed", || cluster.at(2).which("once").is_none()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicates_from_a_partition_are_merged_after_the_heal() {
    let cluster = Cluster::of(3).await;
    for n in 1..=3 {
        cluster.at(n).on_conflict(async |lost: LostCopy| {
            let copy = lost.process.downcast::<Counter>().unwrap();
            let had = copy.visit(|counter, _| counter.count(), TIMEOUT).await.unwrap();
            counter(&lost.supervisor, &lost.id).add(had).await.unwrap();
        });
    }
    let supervisor = cluster.at(1);
    for i in 0..9 {
        let options = ChildOptions::default();
        supervisor.start_child::<Counters>(&id(i), &0, options).await.unwrap();
    }
    cluster.until_all_run(9).await;
    cluster.isolate(3);
    cluster.until_isolated(3).await;
    // Both sides of the partition run every child. Increment each instance.
    for n in [1, 3] {
        let supervisor = cluster.at(n);
        for i in 0..9 {
            // Replacement instances start when the planner on their side detects the partition.
            let alone = cluster.nodes[&3].id();
            let runs_here = || {
                let pid = supervisor.which(&id(i)).and_then(|child| child.pid());
                pid.is_some_and(|pid| (pid.node == *alone) == (n == 3))
            };
            until("the child runs on this side", runs_here).await;
            counter(&supervisor, &id(i)).add(if n == 1 { 1 } else { 100 }).await.unwrap();
        }
    }
    cluster.heal();
    cluster.settle().await;
    cluster.until_all_run(9).await;
    for i in 0..9 {
        let counter = counter(&cluster.at(2), &id(i));
        let merged = async {
            while counter.add(0).await.unwrap() != 101 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let merged = tokio::time::timeout(TIMEOUT, merged).await;
        assert!(merged.is_ok(), "{}: {:?}", id(i), counter.add(0).await);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hooks_do_not_keep_a_dropped_node_alive() {
    let node = node_builder("n1").start().await.unwrap();
    let kept = Arc::new(());
    let (by_names, by_children, by_moves) = (kept.clone(), kept.clone(), kept.clone());
    node.registry().on_conflict(move |lost: NameConflict| {
        let kept = Arc::clone(&by_names);
        async move { assert!(lost.registry.lookup("a").is_none(), "{kept:?}") }
    });
    let supervisor = node.supervisor("test").unwrap();
    supervisor.on_conflict(move |lost: LostCopy| {
        let kept = Arc::clone(&by_children);
        async move { assert!(lost.supervisor.which("a").is_none(), "{kept:?}") }
    });
    supervisor.veto(move |it, _| it.is_paused() && Arc::strong_count(&by_moves) > 0);
    node.shutdown().await;
    drop((node, supervisor));
    until("the hooks are dropped", || Arc::strong_count(&kept) == 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_minority_side_stops_its_children_until_the_heal() {
    let cluster = Cluster::of(3).await;
    let split = SplitConfig {
        voters: cluster.nodes.values().map(|node| node.id().name.clone()).collect(),
        // Must exceed the time to detect the whole partition, also on a busy machine.
        stable_after: Duration::from_secs(4),
        takeover_after: Duration::from_millis(300),
        ..SplitConfig::new(Policy::KeepMajority)
    };
    for n in 1..=3 {
        let config = SupervisorConfig { split: split.clone(), ..SupervisorConfig::default() };
        cluster.at(n).configure(config).unwrap();
    }
    until("the policy has decided", || (1..=3).all(|n| cluster.at(n).gate() == Gate::Open)).await;
    cluster.start(12).await;
    cluster.until_all_run(12).await;
    cluster.isolate(3);
    cluster.until_isolated(3).await;
    let alone = cluster.nodes[&3].processes().clone();
    until("the minority has stopped", || {
        alone.list().iter().all(|process| process.kind != "Counter")
    })
    .await;
    let supervisor = cluster.at(1);
    until("the majority has taken over", || {
        supervisor
            .children("", None, 99)
            .iter()
            .all(|child| child.pid().is_some_and(|pid| pid.node != *cluster.nodes[&3].id()))
    })
    .await;
    let error = cluster.at(3).start_child::<Counters>("no", &1, ChildOptions::default()).await;
    assert!(matches!(error, Err(StartChildError::Refused(_))), "{error:?}");
    cluster.heal();
    cluster.settle().await;
    cluster.until_all_run(12).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn actors_keep_their_state_while_they_sleep() {
    let cluster = Cluster::of(3).await;
    let options =
        ChildOptions { idle_for: Some(Duration::from_millis(400)), ..ChildOptions::default() };
    let actor = |n: usize, key: &str| {
        let child = cluster.at(n).actor_with::<Actors>(key, options.clone());
        CounterHandle::from(child.address()).within(TIMEOUT)
    };
    // The actors have not been started. All three nodes call them concurrently.
    let mut calls = Vec::new();
    for n in 1..=3 {
        for key in 0..20 {
            let actor = actor(n, &format!("actor-{key}"));
            calls.push(tokio::spawn(async move { actor.add(1).await }));
        }
    }
    for call in calls {
        call.await.unwrap().unwrap();
    }
    for key in 0..20 {
        assert_eq!(actor(1, &format!("actor-{key}")).add(0).await, Ok(3));
    }
    let supervisor = cluster.at(2);
    until("all sleep", || {
        supervisor.children("", None, 99).iter().all(|child| child.state() == "asleep")
    })
    .await;
    cluster.until_none_run("Counter").await;
    for key in 0..20 {
        assert_eq!(actor(3, &format!("actor-{key}")).add(1).await, Ok(4));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_actors_sleep_earlier_under_memory_pressure() {
    let builder = node_builder("n1").memory_high(1 << 10);
    let node = builder.start().await.unwrap();
    let supervisor = node.supervisor("test").unwrap();
    supervisor.register_kind(Actors).unwrap();
    // Without memory pressure, the actor would stay awake beyond this test's timeout.
    let idle_for = Some(TIMEOUT + Duration::from_secs(4));
    let options = ChildOptions { idle_for, ..ChildOptions::default() };
    let actor = supervisor.actor_with::<Actors>("quiet", options);
    assert_eq!(CounterHandle::from(actor.address()).add(1).await, Ok(1));
    until("the child sleeps", || {
        supervisor.which("quiet").is_some_and(|it| it.state() == "asleep")
    })
    .await;
    assert_eq!(CounterHandle::from(actor.address()).add(1).await, Ok(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_joins_gets_its_share_with_state_unless_that_is_paused_or_vetoed() {
    let mut cluster = Cluster::of(2).await;
    for n in 1..=2 {
        let core = CoreConfig {
            rebalance_after: Duration::from_millis(100),
            moves_per_second: 10_000,
            ..CoreConfig::default()
        };
        cluster.at(n).configure(SupervisorConfig { core, ..SupervisorConfig::default() }).unwrap();
        cluster.at(n).veto(|_, plan| plan.id == "child-0001");
    }
    cluster.at(2).pause().unwrap();
    until("n1 knows of the pause", || cluster.at(1).is_paused()).await;
    cluster.start(100).await;
    cluster.until_all_run(100).await;
    for i in 0..100 {
        counter(&cluster.at(1), &id(i)).add(1_000).await.unwrap();
    }
    cluster.join(3).await;
    let plan = cluster.at(1).plan(1_000);
    assert!((20..=38).contains(&plan.len()), "{} moves", plan.len());
    assert!(plan.iter().all(|one| one.to == *cluster.nodes[&3].id()), "{plan:?}");
    until("all know of the pause", || (1..=3).all(|n| cluster.at(n).is_paused())).await;
    assert_eq!(cluster.at(1).counts().get(cluster.nodes[&3].id()), None);
    cluster.at(3).resume().unwrap();
    until("they have moved", || {
        cluster.at(1).counts().get(cluster.nodes[&3].id()).is_some_and(|&has| has + 1 >= plan.len())
    })
    .await;
    cluster.until_all_run(100).await;
    assert_ne!(cluster.at(1).which(&id(1)).unwrap().node(), Some(cluster.nodes[&3].id()));
    for i in 0..100 {
        let had = 1_000 + u64::try_from(i).unwrap();
        assert_eq!(counter(&cluster.at(3), &id(i)).add(0).await, Ok(had), "{}", id(i));
    }
}

/// Counters that only some nodes can start.
struct SelectiveKind(bool);

impl Kind for SelectiveKind {
    const NAME: &'static str = "equipped";
    type Server = Counter;
    type Args = ();
    type State = ();

    fn args(&self, (): (), context: StartContext<()>) -> Result<(u64, u64, u64, u32), KindError> {
        match self.0 {
            true => Ok((0, 0, context.fence.0, context.restarts)),
            false => Err(KindError::refused("this node lacks a dependency")),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_child_that_one_node_refuses_starts_on_another() {
    let cluster = Cluster::of(3).await;
    for n in 1..=3 {
        cluster.at(n).register_kind(SelectiveKind(n == 2)).unwrap();
    }
    let supervisor = cluster.at(1);
    until("all have the kind", || supervisor.hosts("equipped").len() == 3).await;
    for i in 0..6 {
        let id = id(i);
        let started = supervisor.start_child::<SelectiveKind>(&id, &(), ChildOptions::default());
        started.await.unwrap();
        assert_eq!(supervisor.which(&id).unwrap().node(), Some(cluster.nodes[&2].id()));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_calls_free_their_buffer_space() {
    let cluster = Cluster::of(1).await;
    let supervisor = cluster.at(1);
    // No node can start these actors, so calls to them queue up until the buffer is full.
    supervisor.register_kind(SelectiveKind(false)).unwrap();
    let mut calls = tokio::task::JoinSet::new();
    for n in 0..70 {
        let actor = CounterHandle::from(supervisor.actor::<SelectiveKind>(&id(n)).address());
        let actor = actor.within(Duration::from_secs(3_600));
        calls.spawn(async move { actor.payload_len("x".repeat(1_000_000)).await });
    }
    let refused = tokio::time::timeout(TIMEOUT, calls.join_next()).await.unwrap().unwrap();
    assert!(matches!(refused.unwrap(), Err(CallError::Full(_))));
    calls.shutdown().await;
    let another = CounterHandle::from(supervisor.actor::<Actors>("another").address());
    let has_capacity = async {
        while let Err(CallError::Full(_)) = another.payload_len("x".repeat(1_000_000)).await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    assert!(
        tokio::time::timeout(TIMEOUT, has_capacity).await.is_ok(),
        "cancelled calls still use the buffer"
    );
}

/// A counter kind with a configurable state version, to model different releases.
struct Release<const VERSION: u32>;

impl<const VERSION: u32> Kind for Release<VERSION> {
    const NAME: &'static str = "release";
    type Server = Counter;
    type Args = u64;
    type State = Vec<u8>;
    const STATE_VERSION: u32 = VERSION;

    fn args(
        &self,
        start: u64,
        context: StartContext<Vec<u8>>,
    ) -> Result<(u64, u64, u64, u32), KindError> {
        let count = context.state.map_or(start, |state| u64::try_from(state.len()).unwrap());
        Ok((start, count, context.fence.0, context.restarts))
    }

    fn hand_off(&self, counter: &mut Counter) -> Option<Vec<u8>> {
        Some(vec![0; usize::try_from(counter.count()).unwrap()])
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_handoff_leaves_the_child_on_its_node() {
    let cluster = Cluster::of(3).await;
    cluster.at(1).register_kind(Release::<1>).unwrap();
    cluster.at(2).register_kind(Release::<2>).unwrap();
    for n in 1..=3 {
        let config = SupervisorConfig {
            state_bytes_max: 10_000,
            hand_off_within: Duration::from_millis(300),
            ..SupervisorConfig::default()
        };
        cluster.at(n).configure(config).unwrap();
    }
    let supervisor = cluster.at(3);
    until("both have the kind", || supervisor.hosts("release").len() == 2).await;
    let start = async |id: &str, start: u64| {
        let options = ChildOptions::default();
        supervisor.start_child::<Release<1>>(id, &start, options).await.unwrap();
        supervisor.which(id).unwrap().node().unwrap().clone()
    };
    let [one, two] = [1, 2].map(|n| cluster.nodes[&n].id().clone());
    let other = |node| if node == one { &two } else { &one };
    // Neither node can read the other's state version, so the move fails in either direction.
    let at = start("a", 5).await;
    assert_eq!(supervisor.move_child("a", other(at.clone())).await, Ok(false));
    assert_eq!(counter(&supervisor, "a").add(1).await, Ok(6), "with its state, where it was");
    assert_eq!(supervisor.which("a").unwrap().node(), Some(&at));
    // A state of 20,000 bytes exceeds `state_bytes_max`.
    let at = start("b", 20_000).await;
    assert_eq!(supervisor.move_child("b", other(at.clone())).await, Ok(false));
    assert_eq!(counter(&supervisor, "b").add(1).await, Ok(20_001));
    // The process is busy for longer than the handoff timeout.
    let at = start("c", 7).await;
    let busy = counter(&supervisor, "c");
    let sleeper = tokio::spawn(async move { busy.sleep(6_000).await });
    until("the child sleeps", || {
        let n = if at == one { 1 } else { 2 };
        let local = cluster.at(n).local::<Counter>("c").unwrap().unwrap();
        local.untyped().info().handling.is_some()
    })
    .await;
    assert_eq!(supervisor.move_child("c", other(at)).await, Ok(false));
    assert_eq!(sleeper.await.unwrap(), Ok(7));
    // Try to move to a node that lacks the kind, then to a node that does not exist.
    let three = cluster.nodes[&3].id().clone();
    assert_eq!(supervisor.move_child("a", &three).await, Ok(false));
    assert_eq!(counter(&supervisor, "a").add(1).await, Ok(7));
    let unknown_node = "unknown@1".parse().unwrap();
    assert_eq!(supervisor.move_child("a", &unknown_node).await, Ok(false));
    // With `OnHandOffFailure::Fresh`, the child moves without its state.
    for n in 1..=2 {
        let core =
            CoreConfig { on_hand_off_failure: OnHandOffFailure::Fresh, ..CoreConfig::default() };
        let config = SupervisorConfig { core, state_bytes_max: 1, ..SupervisorConfig::default() };
        cluster.at(n).configure(config).unwrap();
    }
    let at = supervisor.which("b").unwrap().node().unwrap().clone();
    assert_eq!(supervisor.move_child("b", other(at)).await, Ok(true));
    assert_eq!(counter(&supervisor, "b").add(0).await, Ok(20_000));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_singleton_moves_with_a_greater_token() {
    let mut cluster = Cluster::of(3).await;
    let leases = Arc::new(InMemoryLeases::new(Arc::clone(cluster.nodes[&1].clock())));
    let fencing = Fencing { leases, ttl: Duration::from_secs(2) };
    let (sender, mut received) = tokio::sync::mpsc::unbounded_channel();
    for (n, node) in &cluster.nodes {
        for fenced in [false, true] {
            let name = if fenced { "fenced" } else { "eventual" };
            let mut singleton = node.singleton(name).unwrap();
            if fenced {
                singleton = singleton.fenced(fencing.clone());
            }
            let (sender, n) = (sender.clone(), *n);
            let work = move |turn: SingletonRun| {
                let sender = sender.clone();
                async move {
                    sender.send((n, turn)).unwrap();
                    std::future::pending::<Result<(), String>>().await
                }
            };
            singleton.run(work).await.unwrap();
            let known = |node: &Node| node.singleton(name).unwrap().which().is_some();
            until("all nodes have the record", || cluster.nodes.values().all(known)).await;
        }
    }
    let mut next = async || tokio::time::timeout(TIMEOUT, received.recv()).await.unwrap().unwrap();
    let mut first = [next().await, next().await];
    first.sort_by(|(_, a), (_, b)| a.name.cmp(&b.name));
    let [(at, eventual), (fenced_at, fenced)] = first;
    assert_eq!((&*eventual.name, &*fenced.name), ("eventual", "fenced"));
    // After a drain, both singletons restart on another node. The fenced singleton restarts as soon
    // as its lease is released.
    for n in [at, fenced_at] {
        if let Some(node) = cluster.nodes.remove(&n) {
            node.drain(Some(TIMEOUT)).await;
        }
    }
    let (mut tokens, mut last) = ((eventual.token, fenced.token), (0, 0));
    while last.0 == 0 || last.1 == 0 {
        let (n, turn) = next().await;
        let (before, at) = match &*turn.name {
            "eventual" => (&mut tokens.0, &mut last.0),
            _ => (&mut tokens.1, &mut last.1),
        };
        assert!(turn.token > *before, "{turn:?} after {before}");
        *before = turn.token;
        *at = if cluster.nodes.contains_key(&n) { n } else { 0 };
    }
    let node = cluster.nodes.values().next().unwrap();
    node.singleton("eventual").unwrap().stop().await.unwrap();
    assert_eq!(node.singleton("eventual").unwrap().which(), None);
}

/// A child kind that counts its starts. Its processes finish as soon as they have started.
struct QuickKind(Arc<AtomicU32>);

struct Quick;

#[purlin::server]
impl Quick {
    #[init]
    fn open(ctx: &mut purlin::process::Context<Self>) -> Self {
        ctx.me().stop(ExitReason::Normal);
        Self
    }
}

impl Kind for QuickKind {
    const NAME: &'static str = "quick";
    type Server = Quick;
    type Args = ();
    type State = ();

    fn args(&self, (): (), _: StartContext<()>) -> Result<(), KindError> {
        self.0.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }
}

/// On a single thread, the process exits before the supervisor can monitor it.
#[tokio::test]
async fn a_transient_child_that_finishes_immediately_is_not_restarted() {
    let node = node_builder("n1").start().await.unwrap();
    let (supervisor, starts) = (node.supervisor("test").unwrap(), Arc::default());
    supervisor.register_kind(QuickKind(Arc::clone(&starts))).unwrap();
    let options = ChildOptions { restart: Restart::Transient, ..ChildOptions::default() };
    supervisor.start_child::<QuickKind>("job", &(), options).await.unwrap();
    let starts = || starts.load(Ordering::SeqCst);
    until("the exit is handled", || supervisor.which("job").is_none() || starts() > 1).await;
    assert_eq!(starts(), 1);
}
