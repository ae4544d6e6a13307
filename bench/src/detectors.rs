//! The cost of the detectors: the cores of 128 nodes in a simulated network.
//!
//! The processor time is real and includes the simulation. It leaves out the shell, which reads the
//! node's counters once a second; `idle-node-processor` includes that.

use std::time::{Duration, Instant};

use purlin::health::{DetectorConfig, Monitor, TICK};

use crate::case::{Case, LimitRow, Measurement, Readings};
use crate::failure::Failure;
use crate::harness::Harness;

#[path = "../../crates/purlin-health/src/monitor/world.rs"]
mod world;

use world::World;

const NODES: usize = 128;
const SECOND: Duration = Duration::from_secs(1);
const MEASURED: Duration = Duration::from_secs(30);

pub(crate) fn cases() -> Vec<Case> {
    vec![Case::Measurement(Measurement {
        name: "detectors-128",
        about: "the detectors of one of 128 simulated nodes: when healthy, and with 4 slow nodes and 4 wrong clocks; time until all nodes name all 8",
        rows: &[
            LimitRow { name: "detectors-processor", unit: "% of a core", limit: 1.0 },
            // What `membership-idle` leaves of its 500 B/s.
            LimitRow { name: "detectors-idle", unit: "B/s a node", limit: 120.0 },
            LimitRow { name: "detectors-detection", unit: "s, last of 128", limit: 10.0 },
            LimitRow { name: "detectors-processor-faults", unit: "% of a core", limit: 1.0 },
        ],
        read,
    })]
}

fn read(_: &Harness, quick: bool) -> Result<Readings, Failure> {
    let mut world = World::new(NODES);
    // Each pair exchanges an offer at its first contact.
    world.run(SECOND * if quick { 60 } else { 300 });
    world.extra_bytes = 0;
    let healthy = percent_of_a_core(&mut world);
    let bytes = per_node_second(world.extra_bytes as f64);

    world.delay_ms = |from, _| Some(if from % 32 == 0 { 200 } else { 1 });
    world.clock_ahead_ms = |node| if node % 32 == 16 { 2_000 } else { 0 };
    let started = world.now;
    while world.monitors.iter().any(|monitor| monitor.verdicts().len() != 8) {
        if world.now - started > MEASURED {
            return Err(Failure::Role("the 8 faults are not named after 30 s".to_owned()));
        }
        world.run(SECOND / 10);
    }
    let detection = (world.now - started).as_secs_f64();
    Ok(vec![vec![healthy], vec![bytes], vec![detection], vec![percent_of_a_core(&mut world)]])
}

fn percent_of_a_core(world: &mut World) -> f64 {
    let started = Instant::now();
    world.run(MEASURED);
    per_node_second(started.elapsed().as_secs_f64()) * 100.0
}

fn per_node_second(total: f64) -> f64 {
    total / NODES as f64 / MEASURED.as_secs_f64()
}
