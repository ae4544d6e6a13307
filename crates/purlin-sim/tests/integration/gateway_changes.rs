//! Cells whose active gateway changes.

use purlin::{
    Node,
    cells::{Cells, Export},
};
use purlin_sim::{World, ms, secs};

use crate::cells::{
    VOTERS, add, alarms, collect, configure, count, export, federation, on, publish,
};

fn activate(world: &mut World, gateway: &'static str) {
    world.spawn(gateway, async |node: Node| {
        node.raft().unwrap().transfer(Cells::GROUP, &node.id().name, secs(5)).await.unwrap();
    });
}

#[test]
fn a_node_uses_an_active_gateway_that_its_configuration_omits() {
    let mut world = federation(&["a1", "a2", "a3"]);
    activate(&mut world, "a1");
    let seed = world.addr("a1");
    let setup = move |node| {
        let node = configure(node).join([seed]).set("cluster.name", "a").set("cells.name", "a");
        node.set("raft.voters", "a1,a2,a3").set("cells.gateways", "a2,a3")
    };
    world.start_with("a4", setup).unwrap().run_for(secs(5)).unwrap();
    on(&mut world, "a4", async |node| node.cells().global().put("k", "1").await);
}

#[test]
fn a_topic_repeats_no_message_when_the_active_gateway_pauses_or_changes() {
    let mut world = federation(&["a1", "a2", "a3", "a4"]);
    export(&mut world, &["a1", "b1"], &Export::topics("x/*"));
    activate(&mut world, "a1");
    let received = [collect(&mut world, "a4", "x/in"), collect(&mut world, "b1", "x/out")];
    // With a subscriber, a gateway's node receives the messages before it is active.
    let _early = ["a1", "a2", "a3"].map(|host| collect(&mut world, host, "x/out"));
    world.run_for(secs(3)).unwrap();
    for number in 0..1_500_usize {
        match number {
            50 => _ = world.pause("a1", secs(8)),
            700..=1_200 if number % 100 == 0 => {
                activate(&mut world, ["a1", "a2", "a3"][number % 3])
            }
            _ => {}
        }
        publish(&world, "b1", "x/in", format!("{number:04}"));
        publish(&world, "a4", "x/out", format!("{number:04}"));
        world.run_for(ms(20)).unwrap();
    }
    world.run_for(secs(3)).unwrap();
    for received in received {
        let numbers = Vec::from_iter(received.lock().iter().map(|it| it[..4].to_owned()));
        assert_eq!(numbers.windows(2).find(|it| it[0] >= it[1]), None);
        assert_eq!(numbers.last().unwrap(), "1499");
    }
}

#[test]
fn a_gateway_that_resumes_passes_nothing_through_an_export_that_was_paused_meanwhile() {
    let mut world = federation(&["a1", "a2", "a3"]);
    export(&mut world, &["a1", "b1"], &Export::crdt("cells/"));
    activate(&mut world, "a1");
    world.run_for(secs(5)).unwrap().pause("a1", secs(8)).run_for(secs(5)).unwrap();
    on(&mut world, "a2", async |node| node.cells().pause(None, true).await);
    add(&world, "a2", "cells/out", 1);
    add(&world, "b1", "cells/in", 1);
    let crossed = |world: &World| (count(world, "b1", "cells/out"), count(world, "a2", "cells/in"));
    assert_eq!(crossed(world.run_for(secs(10)).unwrap()), (None, None));
    on(&mut world, "a2", async |node| node.cells().pause(None, false).await);
    assert_eq!(crossed(world.run_for(secs(10)).unwrap()), (Some(1), Some(1)));
}

#[test]
fn a_node_raises_an_alarm_when_all_gateways_of_its_cell_are_down() {
    let mut world = federation(&["a1", "a2", "a3", "a4"]);
    assert!(!alarms(&mut world, "a4").contains("no gateway is reachable"));
    world.crash("a1").crash("a2").crash("a3").run_for(secs(30)).unwrap();
    assert!(alarms(&mut world, "a4").contains("no gateway is reachable"));
}

#[test]
fn gateways_that_restart_find_each_other_although_their_only_seed_is_gone() {
    let mut world = World::builder(1).latency(ms(5), ms(10)).build();
    world.start_cell("a", &["a1"], VOTERS, configure).unwrap();
    let seed = format!("{}:7500", world.addr("a1").ip());
    let setup = move |node| configure(node).set("cells.seeds", &seed);
    world.start_cell("b", &["b1"], VOTERS, setup.clone()).unwrap();
    world.start_cell("c", &["c1"], VOTERS, setup).unwrap().run_for(secs(15)).unwrap();
    on(&mut world, "b1", async |node| node.cells().global().put("k", "1").await);
    world.crash("a1").crash("b1").crash("c1");
    world.restart("b1").unwrap().restart("c1").unwrap().run_for(secs(20)).unwrap();
    on(&mut world, "b1", async |node| node.cells().global().put("k", "2").await);
}

#[test]
fn a_node_that_refuses_calls_gets_the_gap_of_a_takeover() {
    let mut world = federation(&["a1", "a2", "a3", "a4"]);
    export(&mut world, &["a1", "b1"], &Export::topics("x"));
    activate(&mut world, "a1");
    let subscribe = |node: &Node| {
        node.rpc().rpc().refuse_new();
        node.pubsub().subscribe("x").unwrap()
    };
    let subscription = world.run_for(secs(10)).unwrap().at("a4", subscribe).unwrap();
    activate(&mut world, "a2");
    world.run_for(secs(20)).unwrap();
    assert!(subscription.lagged() > 0);
}
