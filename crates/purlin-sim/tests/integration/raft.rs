//! Tests Raft groups against failures known from other consensus systems.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin::{
    consensus::{GroupStatus, Role},
    coordination::client::{LockError, LockOptions},
    core::Outcome,
};
use purlin_sim::{Failure, World, condition::members, ms, secs};

const NAMES: [&str; 3] = ["a", "b", "c"];

/// Three nodes that vote in the group `main`, with a leader.
fn three_nodes(seed: u64) -> Result<World, Failure> {
    let mut world = World::new(seed);
    for name in NAMES {
        world.start_with(name, |node| node.raft_voters(NAMES))?;
    }
    world.until(members(NAMES), secs(10))?;
    world.until(("a leader to be elected", led), secs(5))?;
    Ok(world)
}

fn status(world: &World, name: &str) -> Option<GroupStatus> {
    world.at(name, |node| node.raft().and_then(|raft| raft.statuses().pop())).flatten()
}

fn leader(world: &World) -> Option<(&'static str, u64)> {
    let led = |name| status(world, name).filter(|status| status.role == Role::Leader);
    NAMES.iter().find_map(|name| Some((*name, led(name)?.term)))
}

fn led(world: &World) -> Result<(), String> {
    leader(world).map(drop).ok_or_else(|| "there is no leader".to_owned())
}

/// Reads `key` through the node `name`.
fn get(world: &mut World, name: &str, key: &'static str) -> Result<Option<Vec<u8>>, Failure> {
    let got = world
        .on(name, async move |node| node.kv().expect("voters are configured").get(key).await)?;
    let got = got.map_err(|error| world.failure(error.to_string()))?;
    Ok(got.entry.map(|entry| entry.value.to_vec()))
}

fn put(world: &mut World, name: &str, key: &'static str, value: String) -> Result<(), Failure> {
    let put = async move |node: purlin::Node| {
        node.kv().expect("voters are configured").put(key, value).await.map(drop)
    };
    let put = world.on(name, put)?;
    put.map_err(|error| world.failure(error.to_string()))
}

#[test]
fn a_killed_leader_is_replaced_before_a_long_lease_would_end() -> Result<(), Failure> {
    for seed in 1..=4 {
        let outage = kill_leader(&mut three_nodes(seed)?)?;
        assert!(outage < ms(300), "seed {seed}: {outage:?}");
    }
    Ok(())
}

#[test]
fn an_old_lease_read_does_not_delay_a_failover() -> Result<(), Failure> {
    for seed in 1..=4 {
        let mut world = three_nodes(seed)?;
        put(&mut world, "a", "key", String::new())?;
        let (old, _) = leader(&world).expect("there is a leader");
        assert!(has_lease(&world, old), "seed {seed}");
        world.run_for(secs(3))?;
        let outage = kill_leader(&mut world)?;
        assert!(outage < ms(300), "seed {seed}: {outage:?}");
    }
    Ok(())
}

/// A paused leader keeps its connections open, and membership reports it as down only later. The
/// election ends after at most 800 ms.
#[test]
fn a_request_to_a_paused_leader_goes_to_its_successor_at_once() -> Result<(), Failure> {
    let mut world = three_nodes(1)?;
    for round in 0..8 {
        put(&mut world, "a", "key", "before".into())?;
        let (old, _) = leader(&world).expect("there is a leader");
        let client = NAMES.into_iter().filter(|name| *name != old).nth(round % 2);
        let client = client.expect("there are two followers");
        put(&mut world, client, "key", "before".into())?;
        let paused_at = world.pause(old, secs(2)).now();
        if round < 4 {
            put(&mut world, client, "key", "after".into())?;
        } else {
            get(&mut world, client, "key")?;
        }
        let outage = world.now() - paused_at;
        assert!(outage < ms(850), "round {round}: {outage:?}");
        world.run_for(secs(2))?.until(members(NAMES), secs(10))?;
    }
    Ok(())
}

/// Kills the leader after a write, and returns the time until the next write is done.
fn kill_leader(world: &mut World) -> Result<Duration, Failure> {
    let (old, _) = leader(world).expect("there is a leader");
    let writer = NAMES.into_iter().find(|name| *name != old).expect("there are followers");
    put(world, writer, "key", "before".into())?;
    let killed_at = world.crash(old).now();
    put(world, writer, "key", "after".into())?;
    Ok(world.now() - killed_at)
}

fn has_lease(world: &World, name: &str) -> bool {
    let read = |node: &purlin::Node| {
        node.coordinator().expect("voters are configured").group().leased(|_| ()).is_ok()
    };
    world.at(name, read) == Some(true)
}

/// A read first asks only the follower that confirmed the previous read. One of the two runs pauses
/// that follower.
#[test]
fn a_read_does_not_wait_for_a_paused_follower() -> Result<(), Failure> {
    for nth in 0..2 {
        let mut world = three_nodes(1)?;
        put(&mut world, "a", "key", "value".into())?;
        let (leader, _) = leader(&world).expect("there is a leader");
        let follower = NAMES.into_iter().filter(|name| *name != leader).nth(nth);
        get(&mut world, leader, "key")?;
        let paused_at = world.pause(follower.expect("there are two followers"), secs(1)).now();
        assert_eq!(get(&mut world, leader, "key")?, Some(b"value".to_vec()));
        let time = world.now() - paused_at;
        assert!(time < ms(50), "follower {nth}: {time:?}");
    }
    Ok(())
}

/// With these timeouts, membership reports an isolated leader as down while its lease lasts.
#[test]
fn a_leader_that_is_wrongly_down_has_no_lease_once_it_is_replaced() -> Result<(), Failure> {
    for (seed, reads_before) in [(1, true), (2, true), (3, false), (4, false)] {
        let mut world = World::new(seed);
        for name in NAMES {
            world.start_with(name, |node| node.raft_voters(NAMES).set("raft.timing", "wan"))?;
        }
        world.until(("a leader to be elected", led), secs(30))?;
        put(&mut world, "a", "key", String::new())?;
        let (old, _) = leader(&world).expect("there is a leader");
        assert!(!reads_before || has_lease(&world, old), "seed {seed}");
        put(&mut world, old, "key", String::new())?;
        let isolated_at = world.isolate(old).now();
        let leads =
            |world: &World, name| status(world, name).is_some_and(|it| it.role == Role::Leader);
        while !NAMES.into_iter().any(|name| name != old && leads(&world, name)) {
            assert!(world.now() < isolated_at + secs(30), "seed {seed}: no leader was elected");
            world.run_for(ms(5))?;
        }
        assert!(!has_lease(&world, old), "seed {seed}");
        let was_early = world.now() - isolated_at < secs(3);
        assert_eq!(was_early, !reads_before, "seed {seed}: {:?}", world.now() - isolated_at);
    }
    Ok(())
}

/// The successor may store the removal without the old leader learning of it, and then sends the
/// old leader nothing.
#[test]
fn a_leader_that_removes_itself_stops_waiting_when_it_is_replaced() -> Result<(), Failure> {
    let mut stored = 0;
    for seed in 1..=4 {
        stored += u32::from(leave_without_reply(seed)?);
    }
    assert!(stored > 0, "in each run the successor took over before the removal");
    Ok(())
}

/// Returns whether the successor stored the removal.
fn leave_without_reply(seed: u64) -> Result<bool, Failure> {
    const PAIR: [&str; 2] = ["a", "b"];
    let mut world = World::new(seed);
    for name in PAIR {
        world.start_with(name, |node| node.raft_voters(PAIR))?;
    }
    world.until(members(PAIR), secs(10))?;
    put(&mut world, "a", "key", String::new())?;
    let leads = status(&world, "a").is_some_and(|it| it.role == Role::Leader);
    let (old, new) = if leads { ("a", "b") } else { ("b", "a") };
    let outcome = Arc::new(Mutex::new(None));
    let ended = Arc::clone(&outcome);
    world.delay_between(old, new, ms(3), ms(0)).spawn(old, async move |node| {
        let left = node.raft().unwrap().leave("main", secs(600)).await;
        *ended.lock() = Some(left.map_err(|error| error.outcome()));
    });
    let has_removed = |world: &World, name| {
        status(world, name).is_some_and(|it| it.voters.len() + it.learners.len() == 1)
    };
    while !has_removed(&world, old) && outcome.lock().is_none() {
        world.run_for(ms(1))?;
    }
    world.run_for(ms(2))?.cut_one_way(new, old).run_for(secs(20))?;
    let is_stored = has_removed(&world, new);
    world.heal().run_for(secs(10))?;
    assert_eq!(*outcome.lock(), Some(Err(Outcome::Unknown)), "seed {seed}");
    world.on(old, async |node| node.raft().unwrap().leave("main", secs(10)).await)?.unwrap();
    Ok(is_stored)
}

/// NATS flushed every two minutes, and lost what it had acknowledged.
#[test]
fn a_power_loss_on_all_nodes_loses_no_acknowledged_write() -> Result<(), Failure> {
    let mut world = three_nodes(5)?;
    for round in 0..6_u32 {
        for name in NAMES {
            // Slow flushes expose a reply that is sent before its flush completes.
            world.slow_disk(name, ms(20));
        }
        put(&mut world, NAMES[round as usize % 3], "round", round.to_string())?;
        for name in NAMES {
            world.power_off(name);
        }
        for name in NAMES {
            world.restart(name)?;
        }
        world.until(("a leader to be elected", led), secs(10))?;
        let seen = get(&mut world, NAMES[(round as usize + 1) % 3], "round")?;
        assert_eq!(seen, Some(round.to_string().into_bytes()));
    }
    Ok(())
}

/// A voter that can send but not receive could otherwise depose a healthy leader repeatedly.
#[test]
fn a_voter_that_receives_nothing_does_not_depose_the_leader() -> Result<(), Failure> {
    let mut world = three_nodes(6)?;
    let led = leader(&world).expect("a leader is elected");
    let blocked = NAMES.iter().find(|name| **name != led.0).expect("there are two followers");
    for other in NAMES.iter().filter(|name| *name != blocked) {
        world.cut_one_way(other, blocked);
    }
    for _ in 0..10 {
        world.run_for(secs(1))?;
        assert_eq!(leader(&world), Some(led));
    }
    world.heal();
    world.run_for(secs(5))?;
    assert_eq!(leader(&world), Some(led));
    let follows = status(&world, blocked).and_then(|status| status.leader);
    assert_eq!(follows.expect("the voter has a leader").as_str(), led.0);
    Ok(())
}

/// Makes the leader leave the cluster without stopping, and waits for its successor.
fn leave_as_leader(world: &mut World) -> Result<(), Failure> {
    let old = leader(world).expect("a leader is elected").0;
    let left = world.on(old, async |node| node.cluster().leave().await)?;
    left.expect("the membership is running");
    let replaced = move |world: &World| match leader(world) {
        Some((name, _)) if name != old => Ok(()),
        other => Err(format!("the leader is {other:?}")),
    };
    world.until(("another voter to be elected", replaced), secs(3)).map(drop)
}

/// Its connections stay open, but no member sends it commands.
#[test]
fn a_leader_that_has_left_the_cluster_is_replaced() -> Result<(), Failure> {
    let mut world = three_nodes(8)?;
    put(&mut world, "a", "key", "before".to_owned())?;
    leave_as_leader(&mut world)?;
    let successor = leader(&world).expect("a leader is elected").0;
    put(&mut world, successor, "key", "after".to_owned())
}

/// Such a group never goes quiet, so the other follower would receive heartbeats forever.
#[test]
fn a_leader_that_leaves_while_it_reaches_only_one_follower_is_replaced() -> Result<(), Failure> {
    let mut world = three_nodes(9)?;
    let old = leader(&world).expect("a leader is elected").0;
    let lagging = NAMES.iter().find(|name| **name != old).expect("there are two followers");
    world.cut_streams(old, lagging);
    put(&mut world, old, "key", "value".to_owned())?;
    leave_as_leader(&mut world)
}

/// Jepsen found in etcd 3.4 that a lease alone does not stop a paused writer.
#[test]
fn the_write_of_a_paused_lock_holder_is_refused() -> Result<(), Failure> {
    let mut world = three_nodes(7)?;
    let led = leader(&world).expect("a leader is elected").0;
    let paused = *NAMES.iter().find(|name| **name != led).expect("there are two followers");
    let received = Arc::new(Mutex::new(Vec::new()));
    let options = LockOptions { ttl: secs(1), wait: Some(secs(20)), ..LockOptions::default() };
    for name in [paused, led] {
        let (received, options) = (Arc::clone(&received), options.clone());
        world.spawn(name, async move |node| {
            let locks = node.locks().expect("voters are configured");
            let guard = locks.lock("l", options).await.expect("the lock is granted");
            // Sleep for longer than the TTL, so the lease needs renewal. One holder is paused
            // during this sleep.
            tokio::time::sleep(secs(3)).await;
            let written = guard.fenced_write("file", node.id().name.to_string()).await;
            received.lock().push((node.id().name.to_string(), guard.token(), written));
        });
        world.run_for(secs(1))?;
    }
    world.pause(paused, secs(10));
    world.run_for(secs(20))?;
    let received = received.lock();
    let [(first, newer, written), (last, older, refused)] = &received[..] else {
        panic!("expected two holders: {received:?}");
    };
    assert_eq!((first.as_str(), last.as_str()), (led, paused));
    assert!(older < newer);
    assert!(written.is_ok(), "{written:?}");
    assert!(matches!(refused, Err(LockError::Lost(_))), "{refused:?}");
    drop(received);
    assert_eq!(get(&mut world, paused, "file")?, Some(led.as_bytes().to_vec()));
    Ok(())
}

#[test]
fn a_read_that_waits_for_entries_ends_when_its_node_leaves() -> Result<(), Failure> {
    let mut world = crate::catalogue::cluster(|node| {
        node.set("raft.snapshot_every", "10").set("raft.keep_behind", "0")
    });
    world.crash("c").run_for(secs(5))?;
    (0..600).try_for_each(|value| put(&mut world, "a", "k", value.to_string()))?;
    world.run_for(secs(35))?;
    // c learns the read index, but the snapshot that it needs never arrives.
    let bulk = purlin_net::ChannelName::parse("bulk").expect("the channel is built in");
    world
        .restart("c")?
        .cut_channel("a", "c", &bulk)
        .cut_channel("b", "c", &bulk)
        .run_for(secs(3))?;
    let read = world.on("c", async |node| {
        let kv = node.kv().expect("voters are configured");
        let leave = async {
            tokio::time::sleep(ms(500)).await;
            node.cluster().leave().await
        };
        tokio::join!(kv.get("k"), leave).0
    })?;
    let error = read.unwrap_err().to_string();
    assert!(error.contains("has left"), "{error}");
    Ok(())
}
