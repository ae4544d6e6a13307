//! Tests Raft groups against failures known from other consensus systems.

use std::sync::Arc;

use parking_lot::Mutex;
use purlin::agreement::{
    GroupStatus, Role,
    client::{LockError, LockOptions},
};
use purlin_sim::{Failure, World, condition::members, ms, secs};

const NAMES: [&str; 3] = ["a", "b", "c"];

/// Three nodes that vote in the group `main`, with a leader.
fn three(seed: u64) -> Result<World, Failure> {
    let mut world = World::new(seed);
    for name in NAMES {
        world.start_with(name, |node| node.raft_voters(NAMES))?;
    }
    world.until(members(NAMES), secs(10))?;
    world.until(("somebody leads", led), secs(5))?;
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
    leader(world).map(drop).ok_or_else(|| "nobody leads".to_owned())
}

/// Reads `key` through the node `name`.
fn get(world: &mut World, name: &str, key: &'static str) -> Result<Option<Vec<u8>>, Failure> {
    let got = world.on(name, async move |node| node.kv().expect("it has voters").get(key).await)?;
    let got = got.map_err(|error| world.failure(error.to_string()))?;
    Ok(got.entry.map(|entry| entry.value.to_vec()))
}

fn put(world: &mut World, name: &str, key: &'static str, value: String) -> Result<(), Failure> {
    let put = async move |node: purlin::Node| {
        node.kv().expect("it has voters").put(key, value).await.map(drop)
    };
    let put = world.on(name, put)?;
    put.map_err(|error| world.failure(error.to_string()))
}

/// NATS flushed every two minutes, and lost what it had acknowledged.
#[test]
fn the_loss_of_all_power_loses_no_answered_write() -> Result<(), Failure> {
    let mut world = three(5)?;
    for round in 0..10_u32 {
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
        world.until(("somebody leads", led), secs(10))?;
        let seen = get(&mut world, NAMES[(round as usize + 1) % 3], "round")?;
        assert_eq!(seen, Some(round.to_string().into_bytes()));
    }
    Ok(())
}

/// A voter that can send but not receive could otherwise depose a healthy leader repeatedly.
#[test]
fn a_voter_that_hears_nobody_deposes_no_leader() -> Result<(), Failure> {
    let mut world = three(6)?;
    let led = leader(&world).expect("somebody leads");
    let deaf = NAMES.iter().find(|name| **name != led.0).expect("two follow");
    for other in NAMES.iter().filter(|name| *name != deaf) {
        world.cut_one_way(other, deaf);
    }
    for _ in 0..30 {
        world.run_for(secs(1))?;
        assert_eq!(leader(&world), Some(led));
    }
    world.heal();
    world.run_for(secs(5))?;
    assert_eq!(leader(&world), Some(led));
    let follows = status(&world, deaf).and_then(|status| status.leader);
    assert_eq!(follows.expect("it follows").as_str(), led.0);
    Ok(())
}

/// Jepsen found in etcd 3.4 that a lease alone does not stop a paused writer.
#[test]
fn a_paused_holder_of_a_lock_is_refused_when_it_goes_on() -> Result<(), Failure> {
    let mut world = three(7)?;
    let led = leader(&world).expect("somebody leads").0;
    let paused = *NAMES.iter().find(|name| **name != led).expect("two follow");
    let heard = Arc::new(Mutex::new(Vec::new()));
    let options = LockOptions { ttl: secs(1), wait: Some(secs(20)), ..LockOptions::default() };
    for name in [paused, led] {
        let (heard, options) = (Arc::clone(&heard), options.clone());
        world.spawn(name, async move |node| {
            let locks = node.locks().expect("it has voters");
            let guard = locks.lock("l", options).await.expect("it is its turn some time");
            // Sleep for longer than the TTL, so the lease needs renewal. One holder is paused
            // during this sleep.
            tokio::time::sleep(secs(3)).await;
            let written = guard.fenced_write("file", node.id().name.to_string()).await;
            heard.lock().push((node.id().name.to_string(), guard.token(), written));
        });
        world.run_for(secs(1))?;
    }
    world.pause(paused, secs(10));
    world.run_for(secs(20))?;
    let heard = heard.lock();
    let [(first, newer, written), (last, older, refused)] = &heard[..] else {
        panic!("two have held it: {heard:?}");
    };
    assert_eq!((first.as_str(), last.as_str()), (led, paused));
    assert!(older < newer);
    assert!(written.is_ok(), "{written:?}");
    assert!(matches!(refused, Err(LockError::Lost(_))), "{refused:?}");
    drop(heard);
    assert_eq!(get(&mut world, paused, "file")?, Some(led.as_bytes().to_vec()));
    Ok(())
}
