//! A sharded store beside one Raft group, on 12 simulated nodes whose disks are the bottleneck.
//!
//! The nodes are whole, and time is virtual, so the figures are the same on every machine.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use purlin::{Node, shards::Kind};
use purlin_sim::{World, condition::members, ms, secs};

use crate::case::{Case, LimitRow, Measurement, Readings, readings, reported};
use crate::failure::Failure;

const NODES: usize = 12;
const SHARDS: u32 = 16;
const VALUE_BYTES: usize = 4 << 10;
/// A disk needs 1 ms for a flush, and writes 8 MiB/s.
const FLUSH: Duration = ms(1);
const MEBIBYTE: Duration = ms(125);
/// The writers of each node: enough to saturate the disks, and few enough to leave them half idle.
const SATURATING: usize = 48;
const MODERATE: usize = 2;

pub(crate) fn cases() -> Vec<Case> {
    const ROWS: &[LimitRow] = &[
        LimitRow { name: "shards-write-time", unit: "times one group", limit: 1.0 / 3.5 },
        LimitRow { name: "shards-move-p99", unit: "times at rest", limit: 2.0 },
        reported("shards-writes-one-group", "a second"),
        reported("shards-writes-16", "a second"),
        reported("shards-p99-at-rest", "ms"),
        reported("shards-p99-moving", "ms"),
    ];
    vec![Case::Measurement(Measurement {
        name: "shards-16",
        about: "writes to 16 shards on 12 simulated nodes, beside one group, and their latency while shards move",
        rows: ROWS,
        read: |_, _| measure().map_err(|failure| Failure::Role(failure.to_string())),
    })]
}

fn measure() -> Result<Readings, purlin_sim::Failure> {
    let mut world = World::builder(1).latency(ms(1), ms(1)).build();
    let hosts: Vec<_> = (0..NODES).map(|n| format!("n{n}")).collect();
    for (n, host) in hosts.iter().enumerate() {
        let (voters, zone) = (hosts[..3].to_vec(), format!("z{}", n % 3));
        world.start_with(host, move |node| node.raft_voters(&voters).set("node.zone", &zone))?;
    }
    world.until(members(&hosts), secs(30))?;
    let created =
        world.on(&hosts[0], async |node| node.shards().create("s", SHARDS).await.map(drop))?;
    created.map_err(|error| world.failure(error.to_string()))?;
    for host in &hosts {
        world.slow_disk(host, FLUSH).disk(host).limit_bandwidth(MEBIBYTE);
    }
    // The leaders spread meanwhile.
    world.run_for(secs(10))?;
    let one = load(&mut world, false, SATURATING, |world| world.run_for(secs(4)).map(drop))?;
    let many = load(&mut world, true, SATURATING, |world| world.run_for(secs(4)).map(drop))?;
    let at_rest = load(&mut world, true, MODERATE, |world| world.run_for(secs(1)).map(drop))?;
    let moving = load(&mut world, true, MODERATE, |world| {
        world.on(&hosts[0], move_leading_replica)?.map_err(|error| world.failure(error.to_string()))
    })?;
    let (rest, moved) = (p99(at_rest), p99(moving));
    // Writes end in large batches, so a shorter time would count one batch too many or too few.
    let (one, many) = (one.len() as f64 / 4.0, many.len() as f64 / 4.0);
    Ok(readings([one / many, moved / rest, one, many, rest, moved]))
}

/// Returns the latencies of the writes that end during `meanwhile`, to the store or to `main`.
fn load(
    world: &mut World,
    is_sharded: bool,
    writers: usize,
    meanwhile: impl FnOnce(&mut World) -> Result<(), purlin_sim::Failure>,
) -> Result<Vec<Duration>, purlin_sim::Failure> {
    let latencies = Arc::new(Mutex::new(Vec::new()));
    for host in world.names() {
        for writer in 0..writers {
            let (latencies, first) = (Arc::downgrade(&latencies), format!("{host}/{writer}"));
            world.spawn(&host, async move |node| {
                let store = node.shards().open("s").await.expect("the store exists");
                let (main, value) = (node.kv().expect("the node has voters"), vec![0; VALUE_BYTES]);
                for n in 0.. {
                    let (key, began) = (format!("{first}/{}", n % 64), node.clock().now());
                    let written = match is_sharded {
                        true => store.put(&key, value.clone()).await,
                        false => main.put(&key, value.clone()).await,
                    };
                    written.expect("no fault is injected");
                    let Some(latencies) = latencies.upgrade() else { return };
                    latencies.lock().expect("no writer panics").push(node.clock().now() - began);
                }
            });
        }
    }
    let take = || std::mem::take(&mut *latencies.lock().expect("no writer panics"));
    world.run_for(ms(600))?;
    take();
    meanwhile(world)?;
    let measured = take();
    drop(latencies);
    world.run_for(secs(1))?;
    Ok(measured)
}

/// Moves the leader's replica of the first shard, which is the most disruptive move.
async fn move_leading_replica(node: Node) -> Result<(), purlin::shards::ShardError> {
    let first = async || node.shards().list().await.map(|mut all| all.remove(0).shards.remove(0));
    let (shard, view) = (first().await?, node.cluster().view());
    let from =
        shard.leader.as_ref().and_then(|leader| view.get(leader)).expect("the shard has a leader");
    let to = view
        .alive()
        .find(|it| it.meta.zone == from.meta.zone && it.id != from.id)
        .map(|it| it.name());
    node.shards().move_shard((Kind::Keys, "s", 0), Some(from.name()), to).await?;
    while first().await?.moving_to.is_some() {
        tokio::time::sleep(ms(100)).await;
    }
    Ok(())
}

fn p99(mut latencies: Vec<Duration>) -> f64 {
    latencies.sort_unstable();
    latencies[latencies.len() * 99 / 100].as_secs_f64() * 1e3
}
