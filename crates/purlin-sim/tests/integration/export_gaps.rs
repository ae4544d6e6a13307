//! The gaps of an exported topic that has no further messages.
//!
//! These tests run in the simulator because they need several cells, and nodes that are cut off or restart.

use purlin::{Node, cells::Export, pubsub::Subscription};
use purlin_sim::{World, ms, secs};

use crate::cells::{export, federation, on, publish};

/// Returns the cells, the active gateway of `a`, and a subscription to the exported topic on `subscriber`.
fn subscribed_on(subscriber: &str) -> (World, String, Subscription) {
    let mut world = federation(&["a1", "a2", "a3", "a4"]);
    export(world.run_for(secs(5)).unwrap(), &["a1", "b1"], &Export::topics("x"));
    let subscription = world.at(subscriber, |node| node.pubsub().subscribe("x").unwrap()).unwrap();
    world.run_for(secs(5)).unwrap();
    assert_eq!(subscription.lagged(), 0);
    let active = on(&mut world, "a1", async |node| node.cells().status().await).gateway;
    (world, active, subscription)
}

#[test]
fn a_cut_off_subscriber_gets_its_gap_although_the_active_gateway_has_restarted() {
    let (mut world, active, subscription) = subscribed_on("a4");
    publish(world.isolate("a4").run_for(secs(20)).unwrap(), "b1", "x", "lost".into());
    world.run_for(secs(1)).unwrap().crash(&active).restart(&active).unwrap();
    world.run_for(secs(20)).unwrap().heal().run_for(secs(20)).unwrap();
    assert!(subscription.lagged() > 0);
}

#[test]
fn a_cut_off_subscriber_gets_its_gap_although_the_export_has_ended_before_that_restart() {
    let (mut world, active, subscription) = subscribed_on("a4");
    publish(world.isolate("a4").run_for(secs(20)).unwrap(), "b1", "x", "lost".into());
    let unexport = async |node: Node| node.cells().unexport(&Export::topics("x")).await;
    on(world.run_for(secs(1)).unwrap(), "a1", unexport);
    world.run_for(secs(1)).unwrap().crash(&active).restart(&active).unwrap();
    world.run_for(secs(20)).unwrap().heal().run_for(secs(20)).unwrap();
    assert!(subscription.lagged() > 0);
}

#[test]
fn other_cells_get_a_gap_if_a_cut_off_publisher_crashes() {
    let (mut world, _, subscription) = subscribed_on("b1");
    publish(world.isolate("a4").run_for(secs(20)).unwrap(), "a4", "x", "lost".into());
    world.crash("a4").heal().restart("a4").unwrap().run_for(secs(20)).unwrap();
    assert!(subscription.lagged() > 0);
}

#[test]
fn other_cells_get_a_gap_for_the_messages_of_a_cut_off_publisher() {
    let (mut world, _, subscription) = subscribed_on("b1");
    world.isolate("a4").run_for(secs(20)).unwrap();
    (0..3).for_each(|_| publish(&world, "a4", "x", "lost".into()));
    world.run_for(secs(1)).unwrap().heal().run_for(secs(20)).unwrap();
    assert_eq!(subscription.lagged(), 3);
}

#[test]
fn other_cells_get_a_gap_for_a_publisher_that_connects_just_after_a_takeover() {
    let (mut world, active, subscription) = subscribed_on("b1");
    let successor = if active == "a1" { "a2" } else { "a1" };
    let activate = async |node: Node| {
        node.raft().unwrap().transfer("purlin.cells", &node.id().name, secs(5)).await
    };
    world.crash("a4").run_for(secs(20)).unwrap().on(successor, activate).unwrap().unwrap();
    let (first, began) = (subscription.lagged(), world.now());
    while subscription.lagged() == first {
        assert!(world.run_for(ms(10)).unwrap().now() < began + secs(10), "the takeover is a gap");
    }
    let before = subscription.lagged();
    world.delay_between(successor, "a4", ms(30), ms(0));
    world.spawn_on_every_start("a4", async |node| {
        node.pubsub().publish("x", "early").unwrap();
    });
    world.restart("a4").unwrap().run_for(secs(10)).unwrap();
    assert!(subscription.lagged() > before, "{} messages have arrived", subscription.waiting());
}
