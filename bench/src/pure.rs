//! Benchmarks that use neither network nor disk: timestamps and placement.
//!
//! Measurements run in the harness: they never wait, so subprocesses would only add startup
//! time. The jump hash case has baselines and uses subprocesses, like every comparison.

use std::hint::black_box;
use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use purlin_core::{Hlc, Incarnation, LocalHlc, NodeId, NodeName, WallTime};
use purlin_ring::{Bucket, KeyHash, Ring};

use crate::case::{
    Bar, Case, Comparison, Contender, LimitRow, Measurement, Readings, RowSpec, Unit,
};
use crate::deployment::Deployment;
use crate::failure::Failure;
use crate::harness::Harness;
use crate::stats::Median;
use crate::worker::{Arguments, Role, Worker};

/// The subprocess roles of the jump hash benchmark.
pub(crate) const ROLES: &[(&str, Role)] =
    &[("jump-ours", jump_ours), ("jump-jumpch", jump_jumpch), ("jump-paper", jump_paper)];

/// As many buckets as a large cluster has nodes.
const BUCKETS: u32 = 1_000;

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::Measurement(Measurement {
            name: "clock",
            about: "one timestamp of a hybrid logical clock: with one owner, and shared by two threads that do nothing else",
            rows: &[
                // 200 million and 50 million timestamps per second.
                LimitRow { name: "clock-local", unit: "ns", limit: 5.0 },
                LimitRow { name: "clock-shared", unit: "ns", limit: 20.0 },
            ],
            read: clock,
        }),
        Case::Measurement(Measurement {
            name: "ring",
            about: "the owner of a hashed key on a ring of 128 virtual nodes for each of 100 or 1,000 nodes",
            rows: &[
                // 20 million lookups per second.
                LimitRow { name: "ring-lookup-100", unit: "ns", limit: 50.0 },
                LimitRow { name: "ring-lookup-1000", unit: "ns", limit: f64::INFINITY },
            ],
            read: ring,
        }),
        Case::Comparison(Comparison {
            name: "jump",
            about: "the bucket of a hashed key among 1,000 by jump consistent hash",
            contenders: &[
                Contender {
                    name: "ours",
                    needs: &[],
                    start: |harness| harness.role("jump-ours", &[]).map(Deployment::with_driver),
                },
                Contender {
                    name: "jumpch",
                    needs: &[],
                    start: |harness| harness.role("jump-jumpch", &[]).map(Deployment::with_driver),
                },
                Contender {
                    name: "jump-consistent-hash",
                    needs: &[],
                    start: |harness| harness.role("jump-paper", &[]).map(Deployment::with_driver),
                },
            ],
            rows: &[RowSpec {
                name: "jump",
                unit: Unit::Nanos,
                peers: &["jumpch", "jump-consistent-hash"],
                bar: Bar::AtMost(1.2),
            }],
        }),
    ]
}

/// Runs rounds of `count` operations and returns the median time per operation in nanoseconds.
fn nanos(quick: bool, count: u64, mut round: impl FnMut() -> Duration) -> f64 {
    let rounds = if quick { 3 } else { 9 };
    // The first round is a warm-up and is not counted.
    let readings: Vec<f64> =
        (0..=rounds).map(|_| round().as_secs_f64() * 1e9 / count as f64).skip(1).collect();
    Median::of(&readings).value
}

fn timed(work: impl FnOnce()) -> Duration {
    let started = Instant::now();
    work();
    started.elapsed()
}

fn clock(_: &Harness, quick: bool) -> Result<Readings, Failure> {
    let name = NodeName::parse("n1").map_err(Failure::role("naming a node"))?;
    let node = NodeId::new(name, Incarnation(1));
    let count: u64 = if quick { 2_000_000 } else { 20_000_000 };
    // Keep the wall time fixed: at these rates nearly every timestamp falls in the same millisecond
    // as the previous one.
    let wall = WallTime::from_millis(1_800_000_000_000);
    let mut own = LocalHlc::new(&node);
    let local = nanos(quick, count, || {
        timed(|| {
            for _ in 0..count {
                // `black_box` prevents the optimizer from removing the work.
                black_box(own.now(black_box(wall)).is_ok());
                black_box(&own);
            }
        })
    });
    let shared = Hlc::new(&node);
    let each = count / 2;
    let by_two = nanos(quick, count, || {
        timed(|| {
            std::thread::scope(|scope| {
                for _ in 0..2 {
                    scope.spawn(|| {
                        for _ in 0..each {
                            black_box(shared.now(black_box(wall)).is_ok());
                        }
                    });
                }
            });
        })
    });
    Ok(vec![vec![local], vec![by_two]])
}

fn ring(_: &Harness, quick: bool) -> Result<Readings, Failure> {
    [100, 1_000].map(|nodes| lookups(nodes, quick)).into_iter().collect()
}

fn lookups(nodes: usize, quick: bool) -> Result<Vec<f64>, Failure> {
    let buckets = (0..nodes).map(|n| Bucket::new(format!("node-{n}"))).collect();
    let ring = Ring::with_virtual_nodes(buckets, 128).map_err(Failure::role("building a ring"))?;
    let count: u64 = if quick { 500_000 } else { 5_000_000 };
    Ok(vec![nanos(quick, count, || {
        timed(|| {
            for key in keys(count) {
                black_box(ring.owner(key));
            }
        })
    })])
}

/// Generates pseudo-random key hashes spread over the whole ring.
fn keys(count: u64) -> impl Iterator<Item = KeyHash> {
    (0..count).map(|n| KeyHash(purlin_ring::hash::mix(black_box(n))))
}

fn jump_ours(worker: &mut Worker, _: &Arguments) -> Result<(), Failure> {
    let buckets = NonZeroU32::new(BUCKETS).expect("1,000 is not 0");
    jumps(worker, |key| purlin_ring::jump(key, buckets))
}

fn jump_jumpch(worker: &mut Worker, _: &Arguments) -> Result<(), Failure> {
    jumps(worker, |key| jumpch::hash(key.0, BUCKETS))
}

fn jump_paper(worker: &mut Worker, _: &Arguments) -> Result<(), Failure> {
    let buckets = usize::try_from(BUCKETS).map_err(Failure::role("counting buckets"))?;
    jumps(worker, |key| jump_consistent_hash::hash(key.0, buckets))
}

fn jumps(worker: &Worker, bucket: impl Fn(KeyHash) -> u32) -> Result<(), Failure> {
    worker.ready("");
    while let Some(count) = worker.next_round() {
        let done = keys(count).filter(|key| black_box(bucket(*key)) < BUCKETS).count();
        worker.done(u64::try_from(done).map_err(Failure::role("counting"))?);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{BUCKETS, keys};
    use std::num::NonZeroU32;

    #[test]
    fn the_peers_of_the_jump_row_give_the_same_buckets() {
        let buckets = NonZeroU32::new(BUCKETS).unwrap();
        for key in keys(10_000) {
            let ours = purlin_ring::jump(key, buckets);
            assert_eq!(ours, jumpch::hash(key.0, BUCKETS));
        }
    }
}
