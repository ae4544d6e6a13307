//! Tests complete nodes in the simulator.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use parking_lot::Mutex;
use purlin::{
    Node,
    cache::{CacheConfig, CacheError},
    process::{Metadata, SpawnOptions},
    replica::{
        StateError,
        flag::Flag,
        flags::{FlagsError, Reason},
    },
};
use purlin_net::ChannelName;
use purlin_sim::{
    Failure, World,
    condition::{converged, down, members},
    ms, secs,
};

fn three_nodes(seed: u64) -> Result<World, Failure> {
    let mut world = World::builder(seed).record().build();
    for name in ["a", "b", "c"] {
        world.start(name)?;
    }
    world.until(members(["a", "b", "c"]), secs(10))?;
    Ok(world)
}

#[test]
fn a_killed_node_is_down_until_it_restarts() -> Result<(), Failure> {
    let mut world = three_nodes(1)?;
    world.crash("c").until(down("a", "c"), secs(1))?.until(down("b", "c"), secs(1))?;
    world.restart("c")?.until(members(["a", "b", "c"]), secs(10))?;
    Ok(())
}

#[test]
fn a_registered_task_starts_once_per_incarnation() -> Result<(), Failure> {
    let starts = Arc::new(Mutex::new(Vec::new()));
    let task = |label| {
        let starts = Arc::clone(&starts);
        move |_: Node| {
            let starts = Arc::clone(&starts);
            async move { starts.lock().push(label) }
        }
    };
    let mut world = World::new(1);
    world.start("a")?.spawn_on_every_start("a", task("first")).run_for(ms(5))?;
    world.crash("a").spawn_on_every_start("a", task("second"));
    world.restart("a")?.run_for(ms(5))?;
    assert_eq!(*starts.lock(), ["first", "first", "second"]);
    Ok(())
}

#[test]
fn writes_on_both_sides_of_a_partition_converge_after_the_heal() -> Result<(), Failure> {
    let mut world = three_nodes(2)?;
    world.partition(["a", "b"], ["c"]);
    world.until(members(["a", "b"]), secs(10))?.until(members(["c"]), secs(10))?;
    for name in ["a", "c"] {
        world.at(name, |node| node.crdt().add("visits", 1).unwrap()).unwrap();
    }
    world.run_for(ms(500))?;
    assert_eq!(world.at("b", |node| node.crdt().get(b"visits").unwrap().count()), Some(1));
    world.heal().until(converged(), secs(10))?.until(members(["a", "b", "c"]), secs(10))?;
    assert_eq!(world.at("b", |node| node.crdt().get(b"visits").unwrap().count()), Some(2));
    Ok(())
}

#[test]
fn subscriptions_propagate_after_a_one_way_partition() -> Result<(), Failure> {
    let mut world = three_nodes(3)?;
    // `b` receives nothing from `a` and considers it unreachable, while `a` still receives from
    // `b`.
    world.cut_one_way("a", "b").run_for(secs(5))?.heal();
    world.until(members(["a", "b", "c"]), secs(10))?.run_for(secs(5))?;
    let received = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&received);
    world.spawn("b", async move |node| {
        let subscribed = node.pubsub().subscribe("news");
        let mut subscription = subscribed.expect("the topic is a valid pattern");
        flag.store(subscription.recv().await.is_some(), Ordering::Relaxed);
    });
    let publish = move |world: &World| {
        world.at("a", |node| node.pubsub().publish("news", "hello").is_ok());
        received.load(Ordering::Relaxed).then_some(()).ok_or_else(|| "nothing".to_owned())
    };
    world.until(("b to receive what a publishes", publish), secs(5))?;
    Ok(())
}

#[test]
fn a_removal_that_the_clock_refuses_is_retried_with_a_delay() -> Result<(), Failure> {
    let mut world = three_nodes(4)?;
    let key = "desk";
    let registered = world.on("a", async move |node| {
        let process =
            node.processes().spawn_remote::<IdleProcess>((), SpawnOptions::default()).await;
        let process = process.expect("the process limit is not reached");
        node.registry().register(key, &process, Metadata::default()).is_ok()
    })?;
    assert!(registered);
    let seen = move |world: &World| match world.at("b", |node| node.registry().lookup(key)) {
        Some(Some(_)) => Ok(()),
        other => Err(format!("b finds {other:?}")),
    };
    world.until(("b to find the name", seen), secs(10))?;
    // The clock issues no timestamp beyond the high-water mark, and the full disk cannot store a
    // higher mark. A retry loop without a delay would stop virtual time from advancing.
    world.fill_disk("a").jump_clock("a", 600_000);
    world.at("a", |node| node.registry().unregister(key).expect("the name is registered"));
    world.run_for(secs(2))?;
    assert!(
        world.at("b", |node| node.registry().lookup(key).is_some()).unwrap(),
        "the removal was replicated too early"
    );
    world.heal().jump_clock("a", -600_000);
    let gone = move |world: &World| match world.at("b", |node| node.registry().lookup(key)) {
        Some(None) => Ok(()),
        other => Err(format!("b finds {other:?}")),
    };
    world.until(("b to remove the name", gone), secs(10))?;
    Ok(())
}

#[test]
fn all_names_of_a_previous_incarnation_are_removed() -> Result<(), Failure> {
    let mut world = three_nodes(5)?;
    let registered = world.on("c", async move |node| {
        let process =
            node.processes().spawn_remote::<IdleProcess>((), SpawnOptions::default()).await;
        let process = process.expect("the process limit is not reached");
        let register = |n| {
            node.registry().register(&format!("desk-{n}"), &process, Metadata::default()).is_ok()
        };
        (0..2_500).filter(|&n| register(n)).count()
    })?;
    assert_eq!(registered, 2_500);
    let known = |world: &World| match world
        .at("a", |node| node.registry().scan("desk-", None, usize::MAX).len())
    {
        Some(2_500) => Ok(()),
        other => Err(format!("a sees {other:?} names")),
    };
    world.until(("a to see all names", known), secs(20))?;
    world.crash("c").restart("c")?;
    let swept = |world: &World| match world.at("a", |node| node.dist().stats().swept) {
        Some(2_500) => Ok(()),
        other => Err(format!("a has removed {other:?}")),
    };
    world.until(("a to have removed all of them", swept), secs(20))?;
    Ok(())
}

/// An idle process to register under a name.
struct IdleProcess;

#[purlin::server]
impl IdleProcess {
    #[init]
    fn open() -> Self {
        Self
    }
}

/// Writes each kind of replicated data once. Adds successful writes to `done` and returns the last
/// error.
async fn write_all(node: &Node, n: usize, done: &Mutex<BTreeSet<String>>) -> Option<StateError> {
    let reason = Reason { who: "a test".to_owned(), why: "to see it arrive".to_owned() };
    let config = CacheConfig::replicated();
    let cache =
        node.cache::<usize>("copies", config).expect("all nodes use the same cache configuration");
    let name = n.to_string();
    let flag = node.flags().define(&name, Flag::default(), &reason).map_err(|error| match error {
        FlagsError::State(error) => error,
        other => panic!("a plain flag is refused: {other}"),
    });
    let cached = cache.put(&name, &n).await.map_err(|error| match error {
        CacheError::State(error) => error,
        other => panic!("a small value is refused: {other}"),
    });
    let wrote = [
        ("counter", node.crdt().add("counter", 1).map(drop)),
        ("crdt", node.crdt().put(name.clone(), "x", None).map(drop)),
        ("ephemeral", node.ephemeral().put(name, "x", None).map(drop)),
        ("flag", flag.map(drop)),
        ("cache", cached),
    ];
    let mut refused = None;
    for (kind, wrote) in wrote {
        match wrote {
            Ok(()) => _ = done.lock().insert(format!("{kind} {n}")),
            Err(error) => refused = Some(error),
        }
    }
    refused
}

/// Checks that the node has every write in `done`.
async fn has_all(node: Node, done: BTreeSet<String>) -> Result<(), String> {
    let cache = node
        .cache::<usize>("copies", CacheConfig::replicated())
        .expect("all nodes use the same cache configuration");
    let counted = node.crdt().get(b"counter").map_or(0, |cell| cell.count());
    let added = done.iter().filter(|write| write.starts_with("counter")).count();
    if usize::try_from(counted) != Ok(added) {
        return Err(format!("{added} were added, and the counter shows {counted}"));
    }
    for write in &done {
        let (kind, n) = write.split_once(' ').expect("a kind and a number");
        let is_there = match kind {
            "crdt" => node.crdt().get(n.as_bytes()).is_some(),
            "ephemeral" => node.ephemeral().get(n.as_bytes()).is_some(),
            "flag" => node.flags().get(n).is_some(),
            "cache" => cache.get(n).await.is_ok_and(|found| found.is_some()),
            _ => true,
        };
        if !is_there {
            return Err(format!("{write} was done and is not there"));
        }
    }
    Ok(())
}

/// Writes continuously on a leaving node, and checks that each write is replicated or refused.
fn writes_arrive_or_are_refused(seed: u64, is_drain: bool) -> Result<(), Failure> {
    let mut world = three_nodes(seed)?;
    let (done, refused) = (Arc::new(Mutex::new(BTreeSet::new())), Arc::new(Mutex::new(None)));
    let (writes, refusal) = (Arc::clone(&done), Arc::clone(&refused));
    world.spawn("a", async move |node| {
        for n in 0..400 {
            *refusal.lock() = write_all(&node, n, &writes).await;
            tokio::time::sleep(ms(1)).await;
        }
    });
    world.run_for(ms(60))?;
    let problems = world.on("a", async move |node| match is_drain {
        true => node.drain(None).await.problems,
        false => {
            node.shutdown().await;
            Vec::new()
        }
    })?;
    assert_eq!(problems, Vec::<String>::new());
    assert_eq!(*refused.lock(), Some(StateError::Leaving));
    let done = done.lock().clone();
    assert!(done.len() > 200, "{} writes were done", done.len());
    for name in ["b", "c"] {
        let done = done.clone();
        let there = world.on(name, move |node| has_all(node, done))?;
        assert_eq!(there, Ok(()), "on {name}, when the departure had returned");
    }
    world.run_for(secs(1))?;
    assert_eq!(*refused.lock(), Some(StateError::Leaving), "writes stay refused");
    Ok(())
}

#[test]
fn a_write_on_a_node_that_is_drained_reaches_the_others_or_is_refused() -> Result<(), Failure> {
    writes_arrive_or_are_refused(20, true)
}

#[test]
fn a_write_on_a_node_that_shuts_down_reaches_the_others_or_is_refused() -> Result<(), Failure> {
    writes_arrive_or_are_refused(24, false)
}

#[test]
fn a_drain_reports_writes_that_it_could_not_replicate() -> Result<(), Failure> {
    let mut world = three_nodes(28)?;
    let stream = ChannelName::parse("stream").expect("the channel is built in");
    world.cut_channel("a", "b", &stream);
    world.at("a", |node| node.crdt().put("late", "x", None).unwrap()).unwrap();
    let problems = world.on("a", async |node| node.drain(Some(secs(3))).await.problems)?;
    assert!(
        problems.contains(&"crdt: members that may lack writes made here: 1".to_owned()),
        "{problems:?}"
    );
    Ok(())
}

#[test]
fn nothing_changes_in_the_data_dir_of_a_node_that_has_ended() -> Result<(), Failure> {
    for is_drain in [false, true] {
        let mut world = World::new(29);
        for name in ["a", "b", "c"] {
            world.start_with(name, |node| node.raft_voters(["a", "b", "c"]))?;
        }
        world.until(members(["a", "b", "c"]), secs(10))?;
        for name in ["a", "b"] {
            world.spawn(name, async |node| {
                let kv = node.kv().expect("there are voters");
                for n in 0..100_000 {
                    drop(node.crdt().put(format!("{n}"), "x", None));
                    drop(kv.put("k", "v").await);
                    tokio::time::sleep(ms(30)).await;
                }
            });
        }
        world.run_for(secs(1))?;
        world.on("a", async move |node| match is_drain {
            true => drop(node.drain(None).await),
            false => node.shutdown().await,
        })?;
        let changes = world.disk("a").changes();
        assert!(changes > 100, "{changes}");
        // Longer than the interval at which a running node records its high-water mark.
        world.run_for(secs(3))?;
        assert_eq!(world.disk("a").changes(), changes, "after a drain: {is_drain}");
    }
    Ok(())
}
