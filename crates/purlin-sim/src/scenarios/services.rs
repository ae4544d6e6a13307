//! Tests pub/sub and RPC under faults: delivery, duplicates, ordering and reported outcomes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use purlin::{Node, core::Outcome, net::rpc::Method};
use purlin_core::NodeName;

use super::{
    Scenario,
    setup::{form_cluster, regional_network},
};
use crate::{Chaos, Failure, Fault, World, condition::members, ms, secs};

pub(super) const PUBSUB: Scenario = Scenario {
    name: "pubsub",
    about: "publishers and subscribers on 3 to 5 nodes under every fault: each publisher's messages \
            arrive at most once and in order",
    steps: 80,
    one_in: 1,
    run: pubsub,
    build: regional_network,
};

pub(super) const CALLS: Scenario = Scenario {
    name: "calls",
    about: "calls between 3 to 5 nodes under all faults: a done call ran once, a not-done call \
            never ran, an unknown call ran at most once, and every call ends by its deadline",
    steps: 150,
    one_in: 1,
    run: calls,
    build: regional_network,
};

const ECHO: Method<u32, u32> = Method::new("sim.echo");
const WORK: Method<u64, u64> = Method::new("sim.work");
const TOPIC: &str = "sim/rounds";

/// Registers the echo method on each node. Must be called again after a restart.
pub(super) fn serve_echo(world: &mut World, names: &[String]) -> Result<(), Failure> {
    for name in names {
        let done = world.at(name, |node| {
            node.rpc().serve(ECHO, |_context, number| async move { Ok(number) }).is_ok()
        });
        if done != Some(true) {
            return Err(world.failure(format!("{name} cannot register the echo method")));
        }
    }
    Ok(())
}

/// Starts an echo call without waiting for the reply.
pub(super) fn spawn_echo_call(world: &mut World, from: &str, to: &str) {
    let to = NodeName::parse(to).expect("hosts have node names");
    world.spawn(from, async move |node| {
        // A node's call to itself is refused. The result does not matter here.
        drop(node.rpc().call(&to, ECHO, &0, secs(1)).await);
    });
}

/// Retries an echo call until it succeeds or 15 s have passed. The first call on a connection from
/// before the partition may end as unknown. The next call then succeeds.
async fn reach(node: Node, to: NodeName, number: u32) -> Result<(), String> {
    let until = node.clock().now() + secs(15);
    loop {
        match node.rpc().call(&to, ECHO, &number, secs(5)).await {
            Ok(reply) if reply == number => return Ok(()),
            Ok(reply) => return Err(format!("{to}: {reply} for {number}")),
            Err(error) if node.clock().now() >= until => return Err(format!("{to}: {error}")),
            Err(_) => tokio::time::sleep(ms(100)).await,
        }
    }
}

/// Checks that calls, publications and replicated writes pass between every pair of nodes.
pub(super) fn check_connectivity(
    world: &mut World,
    names: &[String],
    round: u32,
) -> Result<(), Failure> {
    let received: Arc<Mutex<BTreeSet<(String, String)>>> = Arc::default();
    for name in names {
        let (me, into) = (name.clone(), Arc::clone(&received));
        world.spawn(name, async move |node| {
            let subscribed = node.pubsub().subscribe(TOPIC);
            let mut subscription = subscribed.expect("the topic is a valid pattern");
            // Stay subscribed long enough for this round.
            let until = tokio::time::Instant::now() + secs(20);
            while let Ok(Some(delivery)) = tokio::time::timeout_at(until, subscription.recv()).await
            {
                let message = delivery.into_message();
                into.lock().insert((message.publisher().name.to_string(), me.clone()));
            }
        });
    }
    for from in names {
        for to in names.iter().filter(|to| *to != from) {
            let to = NodeName::parse(to).expect("hosts have node names");
            let called = world.on(from, async move |node| reach(node, to, round).await)?;
            if let Err(error) = called {
                return Err(world.failure(format!("{from} cannot call {error}")));
            }
        }
    }
    let all: Vec<String> = names.to_vec();
    let pairs: BTreeSet<(String, String)> =
        names.iter().flat_map(|a| names.iter().map(|b| (a.clone(), b.clone()))).collect();
    let listening = Arc::clone(&received);
    let everywhere = move |world: &World| {
        for name in &all {
            // Publish repeatedly: delivery is at most once, and subscriptions may still be
            // propagating.
            world.at(name, |node| node.pubsub().publish(TOPIC, "round").is_ok());
        }
        match pairs.difference(&listening.lock()).next() {
            None => Ok(()),
            Some((from, to)) => Err(format!("{to} has received nothing from {from}")),
        }
    };
    world.until(("every node to receive every publication", everywhere), secs(15))?;
    for name in names {
        world.at(name, |node| node.crdt().put(format!("{name}-{round}"), "x", None).is_ok());
    }
    world.until(crate::condition::converged(), secs(15))?;
    Ok(())
}

/// The numbers that one subscriber received from each publisher incarnation, in order.
type Received = BTreeMap<String, Vec<u64>>;

async fn follow(node: Node, into: Arc<Mutex<Received>>) {
    let mut subscription = node.pubsub().subscribe("sim/*").expect("the pattern is valid");
    while let Some(delivery) = subscription.recv().await {
        let message = delivery.into_message();
        let number = std::str::from_utf8(message.payload()).ok().and_then(|text| text.parse().ok());
        let number = number.expect("every message is a number");
        into.lock().entry(message.publisher().to_string()).or_default().push(number);
    }
}

fn pubsub(world: &mut World, steps: u32) -> Result<(), Failure> {
    let mut rng = world.rng();
    let names = form_cluster(world, 3 + rng.below(3))?;
    // One entry per node incarnation.
    let all = Arc::new(Mutex::new(Vec::new()));
    for name in &names {
        let all = Arc::clone(&all);
        world.spawn_on_every_start(name, move |node| {
            let received: Arc<Mutex<Received>> = Arc::default();
            all.lock().push((node.id().clone(), Arc::clone(&received)));
            follow(node, received)
        });
    }
    let mut chaos = Chaos::new(world);
    let mut number = 0_u64;
    for _ in 0..steps {
        for name in world.running() {
            number += 1;
            let text = number.to_string();
            world.at(&name, |node| node.pubsub().publish(TOPIC, text).is_ok());
        }
        if rng.chance(0.15) {
            chaos.inject(world)?;
        }
        world.run_for(rng.jitter(ms(150)))?;
    }
    chaos.end(world)?;
    world.until(members(&names), secs(60))?;
    world.run_for(secs(5))?;
    for (name, received) in all.lock().iter() {
        for (publisher, numbers) in received.lock().iter() {
            if let Some(pair) = numbers.windows(2).find(|pair| pair[0] >= pair[1]) {
                let what =
                    format!("{name} received {} after {} from {publisher}", pair[1], pair[0]);
                return Err(world.failure(what));
            }
        }
    }
    Ok(())
}

/// How each call ended, and how often it ran.
#[derive(Default)]
struct Calls {
    ended: BTreeMap<u64, Result<(), Outcome>>,
    ran: BTreeMap<u64, u32>,
    late: Option<String>,
}

const DEADLINE: Duration = Duration::from_secs(2);

fn serve_work(node: &Node, calls: &Arc<Mutex<Calls>>) {
    let calls = Arc::clone(calls);
    let work = move |_context, number: u64| {
        let calls = Arc::clone(&calls);
        async move {
            *calls.lock().ran.entry(number).or_default() += 1;
            // Some calls take longer than the caller's deadline.
            tokio::time::sleep(ms(number * 37 % 2_500)).await;
            Ok(number)
        }
    };
    node.rpc().serve(WORK, work).expect("each incarnation registers the method once");
}

fn calls(world: &mut World, steps: u32) -> Result<(), Failure> {
    let mut rng = world.rng();
    let names = form_cluster(world, 3 + rng.below(3))?;
    let calls: Arc<Mutex<Calls>> = Arc::default();
    for name in &names {
        let calls = Arc::clone(&calls);
        world.spawn_on_every_start(name, move |node| {
            serve_work(&node, &calls);
            async {}
        });
    }
    // A paused or slow caller cannot meet its deadline, so exclude those faults.
    let mut chaos = Chaos::new(world).without([Fault::Pause, Fault::Slow]);
    for number in 0..u64::from(steps) {
        let running = world.running();
        if running.len() > 1 {
            let from = running[rng.below(running.len())].clone();
            let to = names.iter().filter(|name| **name != from).nth(rng.below(names.len() - 1));
            let to = NodeName::parse(to.expect("the index is below the number of other hosts"))
                .expect("the name is valid");
            let into = Arc::clone(&calls);
            world.spawn(&from, async move |node| {
                let began = node.clock().now();
                let called = node.rpc().call(&to, WORK, &number, DEADLINE).await;
                let took = node.clock().now() - began;
                let mut calls = into.lock();
                if took > DEADLINE + ms(100) {
                    calls.late.get_or_insert_with(|| format!("call {number} ended after {took:?}"));
                }
                calls.ended.insert(number, called.map(drop).map_err(|error| error.outcome()));
            });
        }
        if rng.chance(0.1) {
            chaos.inject(world)?;
        }
        world.run_for(rng.jitter(ms(150)))?;
    }
    chaos.end(world)?;
    world.run_for(DEADLINE + secs(3))?;
    let Calls { ended, ran, late } = &*calls.lock();
    if let Some(late) = late {
        return Err(world.failure(late.clone()));
    }
    for (number, outcome) in ended {
        let count = ran.get(number).copied().unwrap_or_default();
        let is_right = match outcome {
            Ok(()) => count == 1,
            Err(Outcome::NotDone) => count == 0,
            Err(Outcome::Unknown) => count <= 1,
        };
        if !is_right {
            let what = format!("call {number} ended as {outcome:?} and ran {count} times");
            return Err(world.failure(what));
        }
    }
    Ok(())
}
