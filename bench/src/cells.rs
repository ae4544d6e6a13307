//! Three cells at a round trip of 80 ms, before and after the loss of the region that leads the global group.
//!
//! The nodes are whole, and time is virtual, so the figures are the same on every machine.

use std::time::Duration;

use purlin::{Node, cells::CellError};
use purlin_sim::{World, ms, secs};

use crate::case::{Case, LimitRow, Measurement, Readings, readings, reported};
use crate::failure::Failure;

const CELLS: [(&str, &[&str]); 3] =
    [("a", &["a1", "a2", "a3"]), ("b", &["b1", "b2", "b3"]), ("c", &["c1", "c2", "c3"])];
const SEEDS: u64 = 10;
const WRITES: usize = 100;

pub(crate) fn cases() -> Vec<Case> {
    const ROWS: &[LimitRow] = &[
        LimitRow { name: "cells-global-resume-max", unit: "ms", limit: 3_000.0 },
        LimitRow { name: "cells-regional-lag-p99", unit: "ms", limit: 200.0 },
        LimitRow { name: "cells-local-write", unit: "times before the loss", limit: 1.1 },
        reported("cells-local-write-median", "ms"),
    ];
    vec![Case::Measurement(Measurement {
        name: "cells-region-loss",
        about: "global writes, the lag of a standby and local writes, when one of three simulated regions is lost",
        rows: ROWS,
        read: |_, _| measure().map_err(|failure| Failure::Role(failure.to_string())),
    })]
}

#[derive(Default)]
struct Samples {
    resume: Vec<Duration>,
    lag: Vec<Duration>,
    before: Vec<Duration>,
    after: Vec<Duration>,
}

fn measure() -> Result<Readings, purlin_sim::Failure> {
    let mut samples = Samples::default();
    (1..=SEEDS).try_for_each(|seed| lose_region(seed, &mut samples))?;
    let quantile = |all: &mut Vec<Duration>, percent: usize| {
        all.sort_unstable();
        all[(all.len() - 1) * percent / 100].as_secs_f64() * 1_000.0
    };
    let (before, after) = (quantile(&mut samples.before, 50), quantile(&mut samples.after, 50));
    Ok(readings([
        quantile(&mut samples.resume, 100),
        quantile(&mut samples.lag, 99),
        after / before,
        after,
    ]))
}

fn on<T: Send + 'static, F>(
    world: &mut World,
    host: &str,
    act: impl FnOnce(Node) -> F,
) -> Result<T, purlin_sim::Failure>
where
    F: Future<Output = Result<T, CellError>> + Send + 'static,
{
    world.on(host, act)?.map_err(|error| world.failure(error.to_string()))
}

fn lose_region(seed: u64, samples: &mut Samples) -> Result<(), purlin_sim::Failure> {
    let mut world = World::builder(seed).latency(ms(1), ms(1)).build();
    world.start_cells(&CELLS, |node| node.services([]))?;
    let hosts = world.names();
    for (from, to) in hosts.iter().flat_map(|from| hosts.iter().map(move |to| (from, to))) {
        if from[..1] != to[..1] {
            world.delay_between(from, to, ms(39), Duration::ZERO);
        }
    }
    let leader = on(&mut world, "a1", async |node| Ok(node.cells().status().await?.global_leader))?;
    let (lost, others): (Vec<_>, Vec<_>) = CELLS
        .into_iter()
        .partition(|(cell, _)| leader.as_ref().is_some_and(|it| it.starts_with(cell)));
    let ([(_, lost)], [(home, writers), (_, readers)]) = (&lost[..], &others[..]) else {
        return Err(world.failure("the global group has no leader"));
    };
    let (home, hosts) = (*home, (writers[0], readers[0]));
    on(&mut world, hosts.0, async move |node| node.cells().set_home("t", home).await)?;
    world.run_for(secs(2))?;
    write(&mut world, hosts, &mut samples.before, &mut Vec::new())?;
    lost.iter().for_each(|host| _ = world.power_off(host));
    let since = world.now();
    // A write that was sent to the lost leader has an unknown outcome.
    while world.on(hosts.0, async |node| node.cells().global().put("x", "1").await)?.is_err() {}
    samples.resume.push(world.now() - since);
    write(&mut world, hosts, &mut samples.after, &mut samples.lag)
}

/// Writes at the home, and measures how long each write takes to be acknowledged and then to reach the standby.
fn write(
    world: &mut World,
    (writer, reader): (&str, &str),
    latencies: &mut Vec<Duration>,
    lags: &mut Vec<Duration>,
) -> Result<(), purlin_sim::Failure> {
    for _ in 0..WRITES {
        let began = world.now();
        let version = on(world, writer, async |node| {
            node.cells().tenant("t").put("x", vec![0; 1_000]).await
        })?;
        let written = world.now();
        while on(world, reader, async |node| node.cells().copy_of("t").get("x").await)?
            .is_none_or(|it| it.version < version)
        {
            world.run_for(ms(1))?;
        }
        latencies.push(written - began);
        lags.push(world.now() - written);
    }
    Ok(())
}
