//! Measures the speed of the simulator, which runs complete nodes in virtual time.

use std::time::{Duration, Instant};

use purlin_sim::{World, condition::members, ms, secs};

use crate::case::{Case, LimitRow, Measurement, Readings};
use crate::failure::Failure;
use crate::harness::Harness;

const NODES: usize = 5;
const MANY: usize = 64;
/// How many times each node writes and publishes per virtual second.
const PER_SECOND: u32 = 20;

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::Measurement(Measurement {
            name: "simulator-traffic",
            about: "real time for a virtual second of 5 full nodes that each write 20 replicated values and publish 20 messages to all a second",
            rows: &[LimitRow { name: "simulator-5", unit: "ms a virtual s", limit: 4.0 }],
            read: traffic,
        }),
        Case::Measurement(Measurement {
            name: "simulator-join",
            about: "real time for 64 full nodes from their start until membership converges",
            rows: &[LimitRow { name: "simulator-join-64", unit: "s", limit: f64::INFINITY }],
            read: join,
        }),
    ]
}

fn traffic(_: &Harness, quick: bool) -> Result<Readings, Failure> {
    let seconds = if quick { 5 } else { 60 };
    let mut world = World::new(1);
    let names: Vec<String> = start(&mut world, NODES)?;
    for name in &names {
        let subscription = world.at(name, |node| node.pubsub().subscribe("news/*"));
        let mut subscription = subscription
            .ok_or_else(|| Failure::Role(format!("{name} is missing")))?
            .map_err(Failure::role("subscribing"))?;
        world.spawn(name, async move |_| while subscription.recv().await.is_some() {});
    }
    world.run_for(secs(2)).map_err(Failure::role("warming up"))?;
    let started = Instant::now();
    for turn in 0..seconds * PER_SECOND {
        for name in &names {
            let done = world.at(name, |node| {
                let key = format!("{name}/{}", turn % 100);
                node.crdt().put(key, turn.to_string(), None).is_ok()
                    && node.pubsub().publish("news/all", turn.to_string()).is_ok()
            });
            if done != Some(true) {
                return Err(Failure::Role(format!(
                    "{name} failed to write or publish in step {turn}"
                )));
            }
        }
        world.run_for(secs(1) / PER_SECOND).map_err(Failure::role("advancing the simulation"))?;
    }
    Ok(vec![vec![started.elapsed().as_secs_f64() * 1e3 / f64::from(seconds)]])
}

fn join(_: &Harness, _: bool) -> Result<Readings, Failure> {
    let started = Instant::now();
    start(&mut World::new(2), MANY)?;
    Ok(vec![vec![started.elapsed().as_secs_f64()]])
}

/// Starts `count` nodes and waits until each sees all of them as members.
fn start(world: &mut World, count: usize) -> Result<Vec<String>, Failure> {
    let names: Vec<String> = (1..=count).map(|n| format!("n{n}")).collect();
    for name in &names {
        world.start(name).map_err(Failure::role("starting a simulated node"))?;
    }
    let within = Duration::from_secs(120);
    world
        .until(members(names.clone()), within)
        .map_err(Failure::role("waiting for the simulated nodes"))?;
    world.run_for(ms(100)).map_err(Failure::role("advancing the simulation"))?;
    Ok(names)
}
