//! Crashes a node after each step of each background job, and checks that durable data is present
//! immediately after the restart.
//!
//! Three nodes write enough registers and keys to trigger constant log compaction, segment rotation
//! and pruning. For each step, the scenario waits until a random node reaches it, then kills the
//! node or powers it off. The node must still have every write that its disk acknowledged. It
//! restarts in isolation, so that replication cannot hide a loss.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use purlin::Node;
use purlin_core::Rng;
use purlin_store::disk::Step;

use super::{Scenario, setup::host_names};
use crate::{Failure, World, condition::members, ms, secs};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "interruptions",
    about: "a crash after each step of compaction, segment rotation, snapshot and pruning loses \
            no persisted write",
    steps: 0,
    // Each run interrupts every step once.
    one_in: 4,
    run,
    build: |world| world,
};

/// How long a node may take to reach a step.
const REACHED_WITHIN: Duration = secs(60);

/// The acknowledged writes.
#[derive(Debug, Default)]
struct Acknowledged {
    /// Registers on disk, by the host that wrote them.
    registers: BTreeMap<String, BTreeSet<String>>,
    /// Keys committed by a majority.
    keys: BTreeSet<String>,
}

fn run(world: &mut World, _steps: u32) -> Result<(), Failure> {
    let (mut rng, names) = (world.rng(), host_names(3));
    for name in &names {
        let voters = names.clone();
        let (snapshot_every, keep_behind) = (10 + rng.below(40), rng.below(10));
        world.start_with(name, move |node| {
            // These small limits trigger every background job within seconds.
            node.raft_voters(&voters)
                .set("replica.segment_bytes", "16KiB")
                .set("replica.compact_after", "8KiB")
                .set("raft.segment_bytes", "16KiB")
                .set("raft.snapshot_every", snapshot_every.to_string())
                .set("raft.keep_behind", keep_behind.to_string())
        })?;
    }
    world.until(members(&names), secs(20))?;
    let acknowledged: Arc<Mutex<Acknowledged>> = Arc::default();
    for name in &names {
        write(world, name, &acknowledged, rng.fork());
    }
    let mut steps = Step::ALL;
    rng.shuffle(&mut steps);
    for step in steps {
        let name = &names[rng.below(names.len())];
        if !world.interrupt(name, step, REACHED_WITHIN)? {
            let what = format!("{name} did not reach {step:?} within {REACHED_WITHIN:?}");
            return Err(world.failure(what));
        }
        world.isolate(name).restart(name)?;
        let durable = acknowledged.lock().registers.get(name).cloned().unwrap_or_default();
        let is_there = |key: &&String| {
            world.at(name, |node| node.crdt().get(key.as_bytes()).is_some()).unwrap_or_default()
        };
        let there = durable.iter().filter(is_there).count();
        if there < durable.len() {
            let count = durable.len();
            let what = format!(
                "{name} was interrupted after {step:?} and shows {there} of {count} registers \
                 that were on its disk"
            );
            return Err(world.failure(what));
        }
        world.heal().until(members(&names), secs(60))?;
        write(world, name, &acknowledged, rng.fork());
    }
    let keys = acknowledged.lock().keys.clone();
    let missing = world.on(&names[0], async move |node| {
        let kv = node.kv().expect("there are voters");
        let mut missing = Vec::new();
        for key in keys {
            if !kv.get(&key).await.is_ok_and(|got| got.entry.is_some()) {
                missing.push(key);
            }
        }
        missing
    })?;
    match missing.is_empty() {
        true => Ok(()),
        false => Err(world.failure(format!("acknowledged keys are missing: {missing:?}"))),
    }
}

/// Writes continuously on the host `name` until it crashes.
fn write(world: &mut World, name: &str, acknowledged: &Arc<Mutex<Acknowledged>>, mut rng: Rng) {
    let (host, acknowledged) = (name.to_owned(), Arc::clone(acknowledged));
    let (keys, sizes) = (Arc::clone(&acknowledged), rng.fork());
    world.spawn(name, async move |node: Node| {
        let incarnation = node.id().incarnation;
        for n in 0..u64::MAX {
            // Overwrite 64 keys per incarnation, which keeps the state at a few hundred keys.
            let key = format!("{host}/{incarnation}/{}", n % 64);
            let value = vec![b'x'; rng.below(1_200)];
            if node.crdt().put(key.clone(), value, None).is_ok()
                && node.crdt().persisted().await.is_ok()
            {
                acknowledged.lock().registers.entry(host.clone()).or_default().insert(key);
            }
            tokio::time::sleep(rng.jitter(ms(60))).await;
        }
    });
    world.spawn(name, async move |node: Node| {
        let (kv, mut rng) = (node.kv().expect("there are voters"), sizes);
        for n in 0..u64::MAX {
            let key = format!("{}/{}", node.id(), n % 64);
            if kv.put(&key, vec![b'x'; rng.below(600)]).await.is_ok() {
                keys.lock().keys.insert(key);
            }
            tokio::time::sleep(rng.jitter(ms(60))).await;
        }
    });
}
