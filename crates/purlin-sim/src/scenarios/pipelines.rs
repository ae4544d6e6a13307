//! Tests a pipeline whose log has three leased parts, on three voters or on one node.
//!
//! The [`broker`] is outside the hosts, and sometimes deletes messages that were not read. After the final
//! heal, the audit is compared with what the broker and the sink have counted.

use std::{collections::BTreeSet, time::Duration};

use purlin::{
    Node, NodeBuilder,
    pipelines::{Audit, Counts, Letter, Message, PartitionAudit, PipelineError, Verdict},
};
use purlin_core::Rng;
use tokio::time::sleep;

use self::broker::{Broker, NAME, Part, index, is_marked};
use super::{Scenario, setup::host_names};
use crate::{Chaos, Failure, Fault, World, ms, secs};

mod broker;
#[cfg(test)]
mod tests;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "pipelines",
    about: "a leased log under crashes, power loss, partitions, drains and retention: each message \
            is written, filtered, a dead letter or in a hole, and the audit has the same counts",
    steps: 20,
    one_in: 1,
    run,
    // A high latency makes a seed cheap: the ledger is written less often.
    build: |world| world.latency(ms(10), ms(15)),
};

const PARTS: usize = 3;
const ENDS_WITHIN: Duration = secs(60);
const FAULTS: [Fault; 7] = [
    Fault::Partition,
    Fault::OneWay,
    Fault::Pause,
    Fault::Crash,
    Fault::PowerLoss,
    Fault::DiskFull,
    Fault::Skew,
];

fn run(world: &mut World, steps: u32) -> Result<(), Failure> {
    let mut rng = world.rng();
    let (hosts, broker) = (host_names(if rng.chance(0.15) { 1 } else { 3 }), Broker::new(PARTS));
    for host in &hosts {
        let voters = hosts.clone();
        world.start_with(host, move |node| configure(node, &voters))?;
    }
    for host in &hosts {
        let broker = broker.clone();
        world.spawn_on_every_start(host, move |node| {
            node.pipelines().start(broker.pipeline()).expect("it is valid, and starts once");
            async {}
        });
    }
    let possible = FAULTS.into_iter().skip(if hosts.len() == 1 { 2 } else { 0 });
    let mut chaos = Chaos::new(world).only(possible);
    // Most runs inject their faults into a pipeline that already reads.
    if rng.chance(0.9) {
        settle(world, &hosts[0], &broker)?;
    }
    for _ in 0..steps {
        publish(&broker, &mut rng);
        world.run_for(rng.jitter(ms(500)))?;
        disturb(world, &mut chaos, &broker, &mut rng)?;
    }
    chaos.end(world)?;
    broker.state().is_sink_down = false;
    let (audit, letters) = settle(world, &hosts[rng.below(hosts.len())], &broker)?;
    check(&broker, &audit, &letters).map_err(|what| world.failure(what))?;
    world
        .tally("repeated messages", audit.counts.repeated)
        .tally("dead letters", audit.counts.dead);
    world.tally("audits with holes", u64::from(audit.verdict == Verdict::Holes));
    Ok(())
}

fn configure(node: NodeBuilder, voters: &[String]) -> NodeBuilder {
    let node = if voters.len() > 1 { node.raft_voters(voters) } else { node };
    // Services that the scenario does not use would only make a seed more expensive.
    node.services([])
        .set("detectors.enabled", "false")
        .set("work.store", "embedded")
        .set("raft.singleton_lease", "2s")
}

fn publish(broker: &Broker, rng: &mut Rng) {
    for _ in 0..rng.below(8) {
        let payload = ["bad", "skip"].get(rng.below(10)).copied().unwrap_or("order");
        let message = Message::new(payload).with_key(rng.below(4).to_string());
        broker.state().parts[rng.below(PARTS)].messages.push(message);
    }
}

fn disturb(
    world: &mut World,
    chaos: &mut Chaos,
    broker: &Broker,
    rng: &mut Rng,
) -> Result<(), Failure> {
    let (running, part) = (world.running(), rng.below(PARTS));
    let host = running.get(rng.below(running.len().max(1)));
    match (rng.below(100), host) {
        (0..20, _) => drop(chaos.inject(world)?),
        (20..23, _) => {
            for host in &running {
                world.power_off(host).tally(Fault::PowerLoss.as_str(), 1);
            }
        }
        (23..28, Some(host)) if running.len() > 1 => {
            // The node is cut off for longer than its leases last.
            world.isolate(host).tally(Fault::Partition.as_str(), 1);
            publish(broker, rng);
            world.run_for(secs(3))?;
        }
        (28..33, Some(host)) => {
            world.on(host, async |node| node.pipelines().get(NAME).stop(ms(200)).await)?;
            let started = world.at(host, |node| node.pipelines().start(broker.pipeline()));
            started.transpose().map_err(|why| world.failure(format!("after a stop, {why}")))?;
        }
        (33..36, Some(host)) => {
            world.spawn(host, async move |node| {
                drop(node.pipelines().get(NAME).rewind(&part.to_string(), "0").await);
            });
        }
        (36..40, _) => {
            let part = &mut broker.state().parts[part];
            part.oldest = part.messages.len();
        }
        (40..44, _) => broker.state().is_sink_down = true,
        (44..65, _) => {
            broker.state().is_sink_down = false;
            chaos.end(world)?;
        }
        _ => {}
    }
    Ok(())
}

/// Waits until the audit has reached the end of each part, and returns it with the dead letters.
fn settle(world: &mut World, host: &str, broker: &Broker) -> Result<(Audit, Vec<Letter>), Failure> {
    let ends = Vec::from_iter(broker.state().parts.iter().map(|it| it.messages.len().to_string()));
    let settled = world.on(host, async move |node| {
        let until = tokio::time::Instant::now() + ENDS_WITHIN;
        loop {
            let read = audit_and_letters(&node).await;
            let reached = read.iter().flat_map(|(audit, _)| &audit.partitions);
            if reached.map(|it| it.settled_before.as_ref()).eq(ends.iter().map(Some)) {
                return read.map_err(|why| why.to_string());
            } else if tokio::time::Instant::now() > until {
                let status = node.pipelines().get(NAME).status().await;
                return Err(format!("the parts end at {ends:?}: {read:?}: {status:?}"));
            }
            sleep(ms(200)).await;
        }
    })?;
    settled.map_err(|why| world.failure(format!("every message is settled: {why}")))
}

async fn audit_and_letters(node: &Node) -> Result<(Audit, Vec<Letter>), PipelineError> {
    let (pipeline, mut letters) = (node.pipelines().get(NAME), Vec::<Letter>::new());
    let audit = pipeline.audit(None).await?;
    loop {
        let page = pipeline.dead_letters(letters.last().map(|it| it.id), 100).await?;
        letters.extend(page.letters);
        if page.next.is_none() {
            return Ok((audit, letters));
        }
    }
}

/// A partition's name and a position in it.
type Place = (String, String);

fn check(broker: &Broker, audit: &Audit, letters: &[Letter]) -> Result<(), String> {
    let state = broker.state();
    let origins = state.written.iter().filter_map(Message::origin);
    let written = origins.map(|it| (it.partition.to_string(), it.position.to_string())).collect();
    let dead: BTreeSet<Place> =
        letters.iter().filter_map(|it| it.partition.clone().zip(it.position.clone())).collect();
    if dead.len() != letters.len() {
        return Err(format!("a message has one dead letter: {letters:?}"));
    }
    let mut parts = state.parts.iter().zip(&audit.partitions);
    parts.try_for_each(|(part, audit)| check_part(part, audit, &written, &dead))
}

fn check_part(
    part: &Part,
    audit: &PartitionAudit,
    written: &BTreeSet<Place>,
    dead: &BTreeSet<Place>,
) -> Result<(), String> {
    let parse =
        |text: &Option<String>| text.as_ref().and_then(|it| it.parse().ok()).map_or(0, index);
    let missing: BTreeSet<_> =
        audit.holes.iter().flat_map(|hole| parse(&hole.first)..=parse(&hole.last)).collect();
    if missing.last().is_some_and(|last| *last >= part.oldest) {
        return Err(format!("only deleted messages are in a hole: {audit:?}"));
    }
    let mut counts = Counts::default();
    (counts.read, counts.repeated) = (audit.counts.read, audit.counts.repeated);
    for (at, message) in part.messages.iter().enumerate().filter(|it| !missing.contains(&it.0)) {
        let place = (audit.name.clone(), at.to_string());
        match () {
            () if is_marked(message, "skip") => counts.filtered += 1,
            () if dead.contains(&place) => counts.dead += 1,
            () if written.contains(&place) => counts.done += 1,
            () => return Err(format!("no message is lost: {place:?} is missing: {audit:?}")),
        }
    }
    match counts == audit.counts {
        true => Ok(()),
        false => Err(format!("the audit agrees with the sink's {counts:?}: {audit:?}")),
    }
}
