//! Compares what each node says about its health with what its writes do.
//!
//! The cluster is founded twice, so that disks of the first founding can return. One voter of the
//! second may start late. Each step changes one thing, and may destroy the majority. Then each node
//! is asked whether it is ready, and writes, while nothing else changes.

use std::{collections::BTreeMap, time::Duration};

use purlin::Node;
use purlin_core::Rng;
use purlin_store::FaultyDisk;

use super::{
    Scenario,
    setup::{host_names, regional_network},
};
use crate::{Failure, World, condition::members, ms, secs};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "health",
    about: "voters are wiped, start late, are cut off or get a disk from before a rebuild: a node \
            that is ready commits a write within 5 s, and a node that commits is ready",
    steps: 6,
    one_in: 1,
    run,
    build: regional_network,
};

/// How long the readiness probe waits for the leader.
const CONFIRM_WITHIN: Duration = ms(1_500);
const COMMIT_WITHIN: Duration = secs(5);

fn run(world: &mut World, steps: u32) -> Result<(), Failure> {
    let mut rng = world.rng();
    let voting = if rng.chance(0.7) { 3 } else { 5 };
    let all = host_names(voting + 1);
    for name in &all {
        let voters = all[..voting].to_vec();
        world.start_with(name, move |node| node.raft_voters(&voters))?;
    }
    world.until(members(&all), secs(30))?.run_for(secs(3))?;
    let mut old_disks = all.iter().map(|name| (name.clone(), world.take_disk(name))).collect();

    let late = rng.chance(0.3).then(|| rng.below(voting));
    for (_, name) in all.iter().enumerate().filter(|(index, _)| Some(*index) != late) {
        world.restart(name)?;
    }
    world.run_for(secs(3))?;
    for _ in 0..steps {
        compare(world)?;
        change(world, &mut rng, &all, &mut old_disks)?;
        world.run_for(rng.jitter(secs(3)))?;
    }
    compare(world)
}

fn change(
    world: &mut World,
    rng: &mut Rng,
    all: &[String],
    old_disks: &mut BTreeMap<String, FaultyDisk>,
) -> Result<(), Failure> {
    let mut hosts = all.to_vec();
    rng.shuffle(&mut hosts);
    let (host, other) = (&hosts[0], &hosts[1]);
    match rng.below(9) {
        0 => world.lose_disk(host).restart(host)?.tally("wiped nodes", 1),
        1 => {
            world.lose_disk(host).lose_disk(other);
            world.restart(host)?.restart(other)?.tally("wiped nodes", 2)
        }
        2 => match old_disks.remove(host) {
            Some(disk) => world.insert_disk(host, disk).restart(host)?.tally("returning disks", 1),
            None => world,
        },
        3 if world.is_running(host) => world.power_off(host),
        4 => world.isolate(host),
        5 => world.cut_one_way(host, other),
        _ => {
            for stopped in all.iter().filter(|name| !world.is_running(name)).collect::<Vec<_>>() {
                world.restart(stopped)?;
            }
            world.heal()
        }
    };
    Ok(())
}

/// Requires that the readiness of each running node agrees with its writes.
fn compare(world: &mut World) -> Result<(), Failure> {
    for host in world.running() {
        let was_ready = world.on(&host, is_ready)?;
        let written = world.on(&host, write)?;
        match written {
            Err(why) if was_ready => {
                return Err(world.failure(format!("{host} is ready, but its write fails: {why}")));
            }
            Ok(()) if !was_ready && !world.on(&host, is_ready)? => {
                return Err(world.failure(format!("{host} commits a write, but is not ready")));
            }
            Ok(()) => world.tally("ready nodes that commit", 1),
            Err(_) => world.tally("nodes that are not ready and cannot commit", 1),
        };
    }
    Ok(())
}

/// Asks for the evidence on which the HTTP server's readiness rests.
async fn is_ready(node: Node) -> bool {
    let raft = node.raft().expect("voters are configured");
    raft.confirm_majority("main", CONFIRM_WITHIN).await.is_ok()
}

async fn write(node: Node) -> Result<(), String> {
    let kv = node.coordinator().expect("voters are configured").within(COMMIT_WITHIN).kv();
    kv.put("probe", "1").await.map(drop).map_err(|error| error.to_string())
}
