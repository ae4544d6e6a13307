//! Failure detection: the membership core of many nodes in a simulated network.
//!
//! Uses the simulation from the `purlin-cluster` tests, with more nodes and more seeds. Time is
//! virtual, so the figures are the same on every machine. Datagram sizes include headers and
//! cryptographic overhead.

use std::time::Duration;

use purlin_cluster::swim::State;

use crate::case::{Case, LimitRow, Measurement, Readings};
use crate::failure::Failure;
use crate::harness::Harness;

#[path = "../../crates/purlin-cluster/tests/world/mod.rs"]
#[allow(dead_code, reason = "the tests of purlin-cluster use all of it")]
mod world;

use world::{World, lan, secs};

const NODES: usize = 128;
const MANY: usize = 1_000;
/// How long each seed runs with 25 % datagram loss. With 128 nodes and 8 seeds this totals 17
/// node-hours.
const LOSSY: Duration = Duration::from_secs(60);

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::Measurement(Measurement {
            name: "membership-128",
            about: "128 simulated nodes with default settings: idle traffic; time until all 127 others mark a crashed node down, also at 25 % loss; false detections counted over 17 node-hours in 8 seeds",
            rows: &[
                LimitRow { name: "membership-idle", unit: "B/s a node", limit: 500.0 },
                LimitRow { name: "membership-detection", unit: "s, last of 127", limit: 3.0 },
                LimitRow { name: "membership-false-deaths", unit: "at 25 % loss", limit: 0.0 },
                LimitRow {
                    name: "membership-detection-lossy",
                    unit: "s, last of 127",
                    limit: f64::INFINITY,
                },
            ],
            read: at_128,
        }),
        Case::Measurement(Measurement {
            name: "membership-1000",
            about: "time until membership converges when 1,000 simulated nodes join through one seed",
            rows: &[
                LimitRow { name: "membership-join-1000", unit: "s", limit: 30.0 },
                LimitRow { name: "membership-overlay-1000", unit: "s", limit: 30.0 },
            ],
            read: |_, _| Ok(vec![vec![join_time(false)?], vec![join_time(true)?]]),
        }),
    ]
}

fn at_128(_: &Harness, quick: bool) -> Result<Readings, Failure> {
    let seeds = if quick { 1 } else { 8 };
    let mut readings: Readings = vec![Vec::new(); 4];
    for seed in 0..seeds {
        let mut world = World::formed(seed, NODES, lan());
        world.run_for(secs(5));
        world.clear_records();
        world.run_for(secs(20));
        readings[0].push(world.bytes_per_node_second(secs(20)));
        readings[1].push(detection_time(&mut world).as_secs_f64());

        let mut world = World::formed(seed, NODES, lan());
        // Datagrams only: the control channel would hide most of the loss.
        world.control = false;
        world.loss = 0.25;
        world.clear_records();
        world.run_for(LOSSY);
        readings[2].push(world.down_events().len() as f64);
        readings[3].push(detection_time(&mut world).as_secs_f64());
    }
    Ok(readings)
}

/// Crashes one node and returns the time until all other nodes declare it down.
fn detection_time(world: &mut World) -> Duration {
    const VICTIM: usize = NODES / 2;
    let observers: Vec<usize> = world.up().into_iter().filter(|node| *node != VICTIM).collect();
    world.crash(VICTIM);
    world.until("all others see it down", secs(60), |world| {
        world.all_see(&observers, VICTIM, State::Down)
    })
}

/// With `is_sparse`, members learn of each other by gossip and not by a connection, as on the overlay.
fn join_time(is_sparse: bool) -> Result<f64, Failure> {
    let mut world = World::new(1, MANY, lan());
    world.is_sparse = is_sparse;
    for node in 1..MANY {
        world.meet(node, 0);
    }
    let started = world.now;
    // Check only every 100 ms: comparing a million pairs takes longer than simulating them.
    while !world.agrees() {
        if world.now - started > secs(120) {
            return Err(Failure::Role("1,000 nodes do not see each other after 120 s".to_owned()));
        }
        world.run_for(Duration::from_millis(100));
    }
    Ok((world.now - started).as_secs_f64())
}
