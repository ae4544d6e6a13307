//! Tests the overlay of complete nodes.

use purlin::Node;
use purlin_net::{Method, Peer};
use purlin_sim::{Failure, World, condition::members, ms, secs};

const ECHO: Method<u64, u64> = Method::new("test.echo");

/// Starts eight nodes on one ring, and waits until only neighbours are connected.
fn ring() -> Result<World, Failure> {
    let mut world = World::builder(1).overlay().build();
    for n in 1..=8 {
        world.start(&format!("n{n}"))?;
    }
    settle(&mut world)?;
    Ok(world)
}

fn settle(world: &mut World) -> Result<(), Failure> {
    let is_settled = |node: &Node| {
        let (peers, overlay) = (node.transport().peers(), node.cluster().overlay());
        let connected = peers.iter().filter(|peer| !peer.stats().is_empty()).map(Peer::node);
        let connected: Vec<_> = connected.cloned().collect();
        match connected.len() == 2 && connected == overlay.neighbours {
            true => Ok(()),
            false => Err(format!("{} is connected to {connected:?}", node.id())),
        }
    };
    let all = move |world: &World| {
        world.running().iter().try_for_each(|name| world.at(name, is_settled).unwrap())
    };
    let running = world.running();
    world.until(members(running), secs(20))?;
    world.until(("only neighbours are connected", all), secs(20))?;
    Ok(())
}

fn dials(world: &World) -> u64 {
    let dials = |name: &String| world.at(name, |node| node.transport().stats().dials).unwrap();
    world.running().iter().map(dials).sum()
}

#[test]
fn the_ring_closes_after_a_crash_a_restart_and_a_partition() -> Result<(), Failure> {
    let mut world = ring()?;
    settle(world.crash("n3"))?;
    settle(world.restart("n3")?)?;
    world.partition(["n1", "n2", "n3", "n4"], ["n5", "n6", "n7", "n8"]).run_for(secs(10))?;
    settle(world.heal())
}

#[test]
fn an_idle_node_connects_only_to_its_neighbours() -> Result<(), Failure> {
    let mut world = ring()?;
    let (before, idle) = (dials(&world), world.now() + secs(70));
    while world.now() < idle {
        world.run_for(ms(500))?;
        for name in world.running() {
            let connected = |node: &Node| {
                node.transport().peers().iter().filter(|peer| !peer.stats().is_empty()).count()
            };
            let (connected, dials) = (world.at(&name, connected), dials(&world) - before);
            assert_eq!(connected, Some(2), "{name} at {:?}, after {dials} dials", world.now());
        }
    }
    Ok(())
}

#[test]
fn a_call_is_relayed_around_a_broken_link() -> Result<(), Failure> {
    let mut world = ring()?;
    let stranger = |node: &Node| {
        let peers = node.transport().peers();
        peers.iter().find(|peer| !peer.is_up()).unwrap().name().clone()
    };
    let target = world.at("n1", stranger).unwrap();
    let serve = |node: &Node| node.rpc().serve(ECHO, async |_, number| Ok(number)).unwrap();
    world.at(target.as_str(), serve);
    world.partition(["n1"], [target.as_str()]);
    let call = async move |node: Node| node.rpc().call(&target, ECHO, &7, secs(5)).await;
    assert_eq!(world.on("n1", call)?, Ok(7));
    assert!(world.at("n1", |node| node.transport().stats().dials_relayed) > Some(0));
    assert_eq!(world.at("n1", |node| node.transport().relayed_peers().len()), Some(1));
    Ok(())
}
