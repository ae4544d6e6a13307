//! What each service does when the disk of its node is full.
//!
//! These tests need complete nodes, because services depend on the disk through the node's clock.

use std::sync::Arc;

use parking_lot::Mutex;
use purlin::{
    Node,
    cache::{CacheConfig, CacheError},
    core::hlc::HlcError,
    guard::Policy,
    names::DistError,
    net::rpc::{Method, Rejection},
    process::{Metadata, SpawnOptions},
    replica::{
        StateError,
        flag::Flag,
        flags::{FlagsError, Reason},
    },
    supervisor::singleton::SingletonRun,
    tables::Definition,
    work::{
        JobError,
        workflow::{Flow, Step, StepOptions, Workflow, WorkflowHandle},
    },
};
use purlin_sim::{World, condition::members, ms, secs};
use serde::de::IgnoredAny;
use tokio::time::sleep;

use crate::clock_jumps::Alarm;

const NAMES: [&str; 3] = ["a", "b", "c"];

fn nodes(count: usize, votes: bool) -> World {
    let mut world = World::new(1);
    for name in &NAMES[..count] {
        let setup = move |node: purlin::NodeBuilder| match votes {
            true => node.raft_voters(NAMES).singleton_lease(secs(2)),
            false => node,
        };
        world.start_with(name, setup).unwrap();
    }
    world.until(members(&NAMES[..count]), secs(10)).unwrap().run_for(secs(2)).unwrap();
    world
}

/// Makes every write fail on every node, also a write into space that a log has reserved.
pub(crate) fn fill_disks(world: &mut World) -> &mut World {
    for name in world.names() {
        world.fill_disk(&name).disk(&name).fail_writes(u32::MAX);
    }
    world
}

/// Fills the disks, and waits until the clocks have reached their stored high-water marks.
pub(crate) fn stay_full(world: &mut World) -> &mut World {
    fill_disks(world).run_for(secs(7)).unwrap();
    for name in world.names() {
        let issued = world.at(&name, |node| node.hlc().now(node.clock().wall())).unwrap();
        assert!(matches!(issued, Err(HlcError::CeilingReached { .. })), "{issued:?}");
    }
    world
}

#[test]
fn processes_run_with_a_full_disk() {
    let run = async |node: Node| {
        let alarm = node.processes().spawn::<Alarm>(ms(10), SpawnOptions::default()).await;
        alarm.unwrap().exited().await;
    };
    stay_full(&mut nodes(1, false)).on("a", run).unwrap();
}

#[test]
fn guarded_calls_work_with_full_disks() {
    const DOUBLE: Method<u8, u8> = Method::new("test.double");
    let mut world = nodes(2, false);
    let double = async |_, number: u8| Ok::<u8, Rejection>(2 * number);
    stay_full(&mut world).at("b", |node| node.rpc().serve(DOUBLE, double).unwrap());
    let call = async |node: Node| {
        let guard = node.guards().register("double", Policy::new().bulkhead(1)).unwrap();
        let b = "b".parse().unwrap();
        let call = async || node.rpc().call_guarded(&guard, &b, DOUBLE, &4, secs(1)).await;
        let permit = guard.admit().unwrap();
        call().await.unwrap_err();
        drop(permit);
        call().await
    };
    assert_eq!(world.on("a", call).unwrap(), Ok(8));
}

#[test]
fn topics_deliver_with_full_disks() {
    let mut world = nodes(2, false);
    let subscribe = |node: &Node| node.pubsub().subscribe("news").unwrap();
    let mut news = stay_full(&mut world).at("b", subscribe).unwrap();
    world.run_for(ms(500)).unwrap().at("a", |node| node.pubsub().publish("news", "hello").unwrap());
    let message = world.on("b", async move |_| news.recv().await).unwrap();
    assert_eq!(message.unwrap().payload(), "hello");
}

#[test]
fn a_full_disk_keeps_writes_in_memory_and_later_refuses_them() {
    let mut world = nodes(1, false);
    let reason = || Reason { who: "a test".to_owned(), why: "to see the result".to_owned() };
    let early = async move |node: Node| {
        node.crdt().put("early", "x", None).unwrap();
        node.flags().define("early", Flag::default(), &reason()).unwrap();
        node.crdt().persisted().await.unwrap_err();
        node.flags().set().persisted().await.unwrap_err();
    };
    fill_disks(&mut world).on("a", early).unwrap();
    stay_full(&mut world).at("a", |node| {
        assert!(node.crdt().get(b"early").is_some() && node.flags().get("early").is_some());
        assert!(matches!(node.crdt().put("late", "x", None), Err(StateError::Clock(_))));
        let flag = node.flags().define("late", Flag::default(), &reason());
        assert!(matches!(flag, Err(FlagsError::State(StateError::Clock(_)))), "{flag:?}");
    });
}

#[test]
fn a_full_disk_refuses_cache_writes_but_not_reads() {
    let mut world = nodes(1, false);
    let caches = |node: &Node| {
        let kinds = [CacheConfig::local, CacheConfig::near, CacheConfig::partitioned];
        let configs = kinds.into_iter().map(|kind| kind()).chain([CacheConfig::replicated()]);
        let cache =
            |(number, config)| node.cache::<u8>(&format!("cache-{number}"), config).unwrap();
        Vec::from_iter(configs.enumerate().map(cache))
    };
    let early = async move |node: Node| {
        for cache in caches(&node) {
            cache.put("early", &1).await.unwrap();
        }
    };
    fill_disks(&mut world).on("a", early).unwrap();
    let late = async move |node: Node| {
        for cache in caches(&node) {
            let error: CacheError = cache.put("late", &2).await.unwrap_err();
            assert!(error.to_string().contains("free space"), "{error}");
            assert_eq!(cache.get("early").await.unwrap(), Some(1));
        }
    };
    stay_full(&mut world).on("a", late).unwrap();
}

/// Checks that a name or presence is added just after the disk has filled, and that a later one is
/// refused while the first is still found.
fn refuses_late_entries(
    add: fn(&Node, &str, &purlin::process::AnyProcess) -> Result<(), DistError>,
    has: fn(&Node, &str) -> bool,
) {
    let mut world = nodes(1, false);
    let spawn = async |node: Node| {
        let process = node.processes().spawn::<Alarm>(secs(600), SpawnOptions::default()).await;
        (&process.unwrap()).into()
    };
    let process = fill_disks(&mut world).on("a", spawn).unwrap();
    world.at("a", |node| add(node, "early", &process).unwrap());
    stay_full(&mut world).at("a", |node| {
        let error = add(node, "late", &process).unwrap_err();
        assert!(error.to_string().contains("free space"), "{error}");
        assert_eq!((has(node, "early"), has(node, "late")), (true, false));
    });
}

#[test]
fn a_full_disk_refuses_registrations_but_not_lookups() {
    refuses_late_entries(
        |node, key, process| node.registry().register(key, process, Metadata::default()).map(drop),
        |node, key| node.registry().lookup(key).is_some(),
    );
}

#[test]
fn a_full_disk_refuses_new_presences_but_not_reads() {
    refuses_late_entries(
        |node, key, it| node.presence().track("room", key, it, Metadata::default()).map(drop),
        |node, key| !node.presence().get("room", key).is_empty(),
    );
}

#[test]
fn full_disks_end_a_leased_name_and_grant_no_other() {
    let mut world = nodes(3, true);
    let register = async |node: Node| {
        let names = node.registry().linearizable(node.fencing().unwrap()).unwrap();
        let process = node.processes().spawn::<Alarm>(secs(600), SpawnOptions::default()).await;
        let process = process.unwrap();
        let result = names.register("ledger", &process, Metadata::default()).await;
        result.map(|_| (names, process))
    };
    let (names, process) = world.on("a", register).unwrap().unwrap();
    stay_full(&mut world);
    assert!(!process.is_alive() && names.lookup("ledger").is_none());
    assert!(world.on("b", register).unwrap().is_err());
}

#[test]
fn full_disks_stop_only_a_fenced_singleton() {
    let mut world = nodes(3, true);
    // Each running instance holds one reference.
    let running = [Arc::new(()), Arc::new(())];
    for (name, (is_fenced, running)) in NAMES
        .into_iter()
        .flat_map(|name| [false, true].into_iter().zip(&running).map(move |it| (name, it)))
    {
        let running = Arc::downgrade(running);
        let work = move |_: SingletonRun| {
            let running = running.upgrade();
            async move {
                let _until_stopped = running;
                std::future::pending::<Result<(), String>>().await
            }
        };
        let offer = async move |node: Node| {
            let singleton = match is_fenced {
                true => node.singleton("fenced").unwrap().fenced(node.fencing().unwrap()),
                false => node.singleton("eventual").unwrap(),
            };
            singleton.run(work).await.unwrap();
        };
        world.on(name, offer).unwrap();
    }
    let instances = || running.each_ref().map(|running| Arc::strong_count(running) - 1);
    world.run_for(secs(3)).unwrap();
    assert_eq!(instances(), [1, 1]);
    stay_full(&mut world);
    assert_eq!(instances(), [1, 0]);
}

#[test]
fn no_step_starts_while_a_full_disk_cannot_store_the_previous_result() {
    let mut world = nodes(1, false);
    let started = Arc::new(Mutex::new(Vec::new()));
    let record = Arc::clone(&started);
    let body = move |step: Step, _: IgnoredAny| {
        record.lock().push(step.name().to_owned());
        async {
            sleep(secs(1)).await;
            Ok::<(), JobError>(())
        }
    };
    let run = |flow: Flow, _: IgnoredAny| async move {
        flow.step::<()>("first", &()).await?;
        flow.step::<()>("second", &()).await
    };
    let start = async move |node: Node| {
        let steps = Workflow::new("steps", run).step(StepOptions::new("first"), body.clone());
        node.workflows()
            .serve_workflow(steps.step(StepOptions::new("second"), body))
            .await
            .unwrap();
        WorkflowHandle::start(node.jobs().job("steps", &())).await.unwrap();
    };
    world.on("a", start).unwrap();
    stay_full(world.run_for(ms(500)).unwrap());
    assert_eq!(*started.lock(), ["first"]);
    world.heal().disk("a").fail_writes(0);
    let second = move |_: &World| match started.lock().join(" ") {
        steps if steps.ends_with("second") => Ok(()),
        steps => Err(steps),
    };
    world.until(("the second step", second), secs(90)).unwrap();
}

#[test]
fn a_store_is_created_while_one_voter_has_a_full_disk_and_later_gets_that_voter() {
    for full in ["a", "c"] {
        let mut world = nodes(3, true);
        world.fill_disk(full).disk(full).fail_writes(u32::MAX);
        let create =
            async |node: Node| node.tables().create(&Definition::new("t", ["id"])).await.map(drop);
        world.run_for(secs(3)).unwrap().on("b", create).unwrap().unwrap();
        world.heal().disk(full).fail_writes(0);
        let groups = world.run_for(secs(30)).unwrap().at("b", |it| it.raft().unwrap().statuses());
        assert_eq!(Vec::from_iter(groups.unwrap().iter().map(|it| it.voters.len())), [3, 3]);
    }
}

/// Returns a cluster in which a write has failed, because `b` is down and `fault` has hit the disk of `c`.
fn without_writable_majority(fault: fn(&mut World)) -> World {
    let mut world = crate::catalogue::with_spares(&["d"]);
    let lead = async |it: Node| it.raft().unwrap().transfer("main", &it.id().name, secs(5)).await;
    world.on("a", lead).unwrap().unwrap();
    fault(world.crash("b"));
    world.on("a", async |it: Node| it.kv().unwrap().put("k", "v").await).unwrap().unwrap_err();
    world.run_for(secs(8)).unwrap();
    world
}

#[test]
fn a_group_whose_majority_depends_on_a_hanging_disk_is_an_error_with_its_reason() {
    let mut world = without_writable_majority(|it| _ = it.slow_disk("c", secs(600)));
    let alarms = world.on("a", async |it: Node| it.host().alarms().await).unwrap();
    assert!(alarms.iter().any(|it| it.text.contains("disks of its voters hang")), "{alarms:?}");
}

#[test]
fn every_node_learns_that_the_majority_depends_on_a_voter_with_a_full_disk() {
    let mut world =
        without_writable_majority(|it| it.fill_disk("c").disk("c").fail_writes(u32::MAX));
    let confirm = async |node: Node| {
        let raft = node.raft().unwrap();
        let reads = raft.confirm_majority("main", secs(2)).await.is_ok();
        (reads, raft.confirm_writable("main", secs(2)).await.is_ok())
    };
    assert_eq!(["a", "c", "d"].map(|it| world.on(it, confirm).unwrap()), [(true, false); 3]);
    world.restart("b").unwrap().run_for(secs(10)).unwrap();
    assert_eq!(["a", "b", "d"].map(|it| world.on(it, confirm).unwrap()), [(true, true); 3]);
}
