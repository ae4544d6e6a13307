//! Rebuilds a cluster with its old configuration, then starts one node with its disk from before.

use purlin::Node;

use super::{Scenario, setup::regional_network};
use crate::{
    Failure, World,
    condition::{converged, members},
    secs,
};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "returning-disk",
    about: "a node starts with its disk from before the cluster was rebuilt; it is refused, none \
            of its data is read or merged, and it joins once it is wiped",
    steps: 0,
    one_in: 1,
    run,
    build: regional_network,
};

/// The first three nodes vote.
const NAMES: [&str; 4] = ["n1", "n2", "n3", "n4"];
const COUNT: i64 = 5;

fn run(world: &mut World, _steps: u32) -> Result<(), Failure> {
    let mut rng = world.rng();
    let returning = NAMES[rng.below(NAMES.len())];
    let others: Vec<_> = NAMES.into_iter().filter(|name| *name != returning).collect();
    for name in NAMES {
        world.start_with(name, |node| node.raft_voters(&NAMES[..3]))?;
    }
    fill(world, "old")?;

    let old_disk = world.take_disk(returning);
    for name in &others {
        world.lose_disk(name);
    }
    for name in NAMES {
        world.restart(name)?;
    }
    fill(world, "new")?;

    world.insert_disk(returning, old_disk).run_for(rng.jitter(secs(10)))?;
    world.restart(returning)?;
    let witness = others[0];
    let is_named = move |world: &World| {
        let foreign = world.at(witness, |node| node.transport().foreign_nodes());
        let is_named = foreign.iter().flatten().any(|it| it.node.name.as_str() == returning);
        is_named.then_some(()).ok_or_else(|| format!("the foreign nodes are {foreign:?}"))
    };
    world.until(("the returning node to be refused", is_named), secs(20))?.run_for(secs(5))?;
    if let Ok(price) = world.on(returning, price)? {
        return Err(world.failure(format!("{returning} reads {price:?} from another history")));
    }
    check(world, &others)?;

    world.lose_disk(returning).restart(returning)?;
    world.until(members(NAMES), secs(30))?.until(converged(), secs(30))?;
    check(world, &NAMES)
}

/// Waits for a new cluster and writes a key and a counter, as a restore does.
fn fill(world: &mut World, value: &'static str) -> Result<(), Failure> {
    world.until(members(NAMES), secs(30))?;
    let has_history = |world: &World| {
        let knows = |name: &&str| {
            world.at(name, |node| node.transport().history().borrow().is_some()) == Some(true)
        };
        NAMES.iter().all(knows).then_some(()).ok_or_else(|| "a node has no history".to_owned())
    };
    world.until(("all nodes to have a history", has_history), secs(30))?;
    let written = world.on("n1", async move |node| {
        node.crdt().add("counter", COUNT).map_err(|error| error.to_string())?;
        let kv = node.kv().expect("voters are configured");
        kv.put("price", value).await.map(drop).map_err(|error| error.to_string())
    })?;
    written.map_err(|why| world.failure(why))?;
    // Lets the nodes flush their replicas and their history.
    world.until(converged(), secs(30))?.run_for(secs(2)).map(drop)
}

async fn price(node: Node) -> Result<Option<Vec<u8>>, String> {
    let read = node.kv().expect("voters are configured").get("price").await;
    Ok(read.map_err(|error| error.to_string())?.entry.map(|entry| entry.value.to_vec()))
}

/// Requires that `names` have exactly the data of the second founding.
fn check(world: &mut World, names: &[&str]) -> Result<(), Failure> {
    for name in names {
        let count = world.at(name, |node| node.crdt().get(b"counter").map(|cell| cell.count()));
        let price = world.on(name, price)?;
        if count != Some(Some(COUNT.into())) || price != Ok(Some(b"new".to_vec())) {
            return Err(world.failure(format!("{name} has count {count:?} and price {price:?}")));
        }
    }
    Ok(())
}
