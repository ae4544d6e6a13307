//! Three nodes run one pipeline under seeded faults: rebalances, retention, crashes, drains, and failures of
//! steps, sinks and the store.
//!
//! `PURLIN_SIM_SEED=7 cargo test -p purlin-pipeline-engine simulation` replays a seed, and
//! `PURLIN_SIM_SEEDS` sets their number.
//!
//! - `world`: the messages and what has happened to them; `checks`: the promises
//! - `brokers`: a log with a consumer group, and a queue; `faulty`: the step, the sinks and the store

mod brokers;
mod checks;
mod faulty;
mod world;

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::Duration,
};

use purlin_core::{error::panic_message, sabotage};
use purlin_store::disk::FaultyDisk;
use tokio::time::{Instant, sleep};

use self::{
    brokers::Broker,
    faulty::{FaultySink, FaultyStore},
    world::World,
};
use crate::{
    Counts, Numbering, OnFailure, Pipeline, Route,
    runner::{Context, Runner},
};

const NODES: usize = 3;
const EVENTS: usize = 40;
const SEEDS: u64 = 300;

/// What a seed has exercised.
#[derive(Debug, Default, PartialEq)]
struct Coverage {
    counts: Counts,
    missed: u64,
    crashes: u64,
    rebalances: u64,
    half_full_batches: u64,
    /// The events at which a node had messages on disk.
    spills: u64,
}

fn start(world: &Arc<World>) -> Runner {
    let (shared, in_flight) = (Arc::clone(world), [4, 16, 1_000][world.below(3)]);
    let flow = Pipeline::read::<usize>("simulated", Broker(Arc::clone(world)))
        .filter_map("step", move |id| faulty::step(Arc::clone(&shared), id));
    let route = |sink: usize| {
        let (size, shared) = (1 + world.below(12), Arc::clone(world));
        let route = Route::sink(["all", "even"][sink], FaultySink(Arc::clone(world), sink, size))
            .when(move |id| world::is_routed(*id, sink))
            .size(size)
            .within(Duration::from_millis([0, 20, 150][world.below(3)]))
            .at_once(1 + world.below(3))
            .timeout(Duration::from_millis(300));
        if world.chance(0.3) { route.key(move |id| shared.read().sent[*id].lane) } else { route }
    };
    let pipeline = flow
        .routes((0..world.sinks).map(route))
        .on_failure(world.on_failure)
        .at_once(1 + world.below(8))
        .in_flight(in_flight)
        .tries(100)
        .backoff(Duration::from_millis(5));
    let context = Context {
        node: "node".into(),
        writer: world.rng.lock().next_u64(),
        store: Arc::new(FaultyStore(Arc::clone(world))),
        spill: Some((FaultyDisk::new(0).mount(), "spill".into())),
        limits: pipeline.limits(),
    };
    Runner::start(pipeline, context).unwrap()
}

async fn disturb(world: &Arc<World>, node: &mut Runner, coverage: &mut Coverage) {
    match world.below(20) {
        0 | 1 => {
            coverage.crashes += 1;
            *node = start(world);
        }
        2 => {
            node.drain(world.jitter(200)).await;
            *node = start(world);
        }
        3..=5 => world.change(|state, rng| state.rebalance(rng)),
        6 => world.change(|state, _| state.disconnects += 1),
        7 => world.delete_oldest(),
        8 => world.change(|state, _| state.return_messages(None)),
        9 | 10 => drop(node.skip(None, None).await),
        11 => drop(node.retry_halted().await),
        12..=14 => coverage.spills += u64::from(node.status().await.unwrap().spilled > 0),
        _ => {}
    }
}

async fn simulate(seed: u64) -> Coverage {
    let (world, mut coverage) = (Arc::new(World::new(seed)), Coverage::default());
    let mut nodes = Vec::from_iter((0..NODES).map(|_| start(&world)));
    for _ in 0..EVENTS {
        let (partition, count) = (world.below(world.partitions), [0, 1, 2, 8][world.below(4)]);
        world.publish(partition, count);
        sleep(world.jitter(60)).await;
        disturb(&world, &mut nodes[world.below(NODES)], &mut coverage).await;
    }
    world.change(|state, _| state.is_healed = true);
    // A log commits past deleted messages only with a later one.
    (0..world.partitions).for_each(|partition| world.publish(partition, 1));
    let healed_at = Instant::now();
    while !checks::is_complete(&world) {
        if healed_at.elapsed() > Duration::from_secs(25) {
            panic!("messages remain after healing: {:#?}", nodes[0].status().await);
        }
        for node in nodes.iter().filter(|_| world.on_failure == OnFailure::Halt) {
            node.skip(None, None).await;
        }
        sleep(Duration::from_millis(100)).await;
    }
    for node in nodes {
        node.drain(Duration::from_secs(5)).await;
    }
    checks::audit(&world);
    let (holes, state) = (world.store.holes(), world.read());
    Coverage {
        counts: world.store.counts(),
        missed: holes.iter().map(|hole| hole.positions.end - hole.positions.start).sum(),
        rebalances: state.rebalances * u64::from(world.numbering == Numbering::Log),
        half_full_batches: state.half_full_batches,
        ..coverage
    }
}

fn run(seed: u64) -> Result<Coverage, String> {
    purlin_core::invariants::switch(true);
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build().unwrap();
    catch_unwind(AssertUnwindSafe(|| runtime.block_on(simulate(seed))))
        .map_err(|panic| panic_message(&*panic).unwrap_or_default().to_owned())
}

fn number_from_env(name: &str) -> Option<u64> {
    Some(std::env::var(name).ok()?.parse().unwrap())
}

#[test]
fn no_seed_loses_a_message_or_misleads_the_audit() {
    let all = 0..number_from_env("PURLIN_SIM_SEEDS").unwrap_or(SEEDS);
    let seeds = number_from_env("PURLIN_SIM_SEED").map_or(all, |seed| seed..seed + 1);
    let mut sum = Coverage::default();
    for seed in seeds.clone() {
        let one = run(seed).unwrap_or_else(|why| {
            panic!("{why}\nreplay: PURLIN_SIM_SEED={seed} cargo test -p purlin-pipeline-engine simulation")
        });
        sum.counts += one.counts;
        sum.missed += one.missed;
        sum.crashes += one.crashes;
        sum.rebalances += one.rebalances;
        sum.half_full_batches += one.half_full_batches;
        sum.spills += one.spills;
    }
    println!("seeds {seeds:?}: {sum:?}");
    let Coverage { counts, missed, crashes, rebalances, half_full_batches, spills } = sum;
    let all =
        [counts.dead, counts.repeated, missed, crashes, rebalances, half_full_batches, spills];
    assert!(seeds.count() < 100 || !all.contains(&0), "a fault never occurred: {all:?}");
}

#[test]
fn a_seed_always_runs_in_the_same_way() {
    (0..10).for_each(|seed| assert_eq!(run(seed), run(seed)));
}

#[track_caller]
fn assert_caught(bug: &'static str, promise: &str) {
    sabotage::select(Some(bug));
    let failure = (0..100).find_map(|seed| run(seed).err());
    sabotage::select(None);
    assert!(failure.as_ref().is_some_and(|it| it.contains(promise)), "{failure:?}");
}

#[test]
fn an_acknowledgement_before_the_sink_is_caught() {
    assert_caught("acknowledge-before-sink", "is acknowledged before it is settled");
}

#[test]
fn a_commit_after_a_revocation_is_caught() {
    assert_caught("commit-after-revocation", "a commit follows the revocation");
}
