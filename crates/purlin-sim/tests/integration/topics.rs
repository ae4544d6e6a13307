//! Tests the gaps of subscriptions whose announcement arrives late. They need the membership, and minutes.

use std::time::Duration;

use purlin::{Node, pubsub::Subscription};
use purlin_sim::{World, condition::members, ms, secs};

const NAMES: [&str; 3] = ["a", "b", "c"];

/// Returns a full mesh and an overlay.
fn clusters() -> [World; 2] {
    [World::builder(1), World::builder(1).overlay()].map(|builder| {
        let mut world = builder.build();
        NAMES.into_iter().for_each(|name| _ = world.start(name).unwrap());
        world.until(members(NAMES), secs(10)).unwrap().run_for(secs(15)).unwrap();
        world
    })
}

fn subscribe(world: &World, pattern: &str) -> Subscription {
    world.at("a", |node| node.pubsub().subscribe(pattern).unwrap()).unwrap()
}

fn publish(world: &mut World, topic: &str, then: Duration) {
    world.at("b", |node: &Node| node.pubsub().publish(topic, "").unwrap()).unwrap();
    world.run_for(then).unwrap();
}

#[test]
fn a_subscription_that_begins_in_a_partition_gets_a_gap_only_if_it_missed_a_message() {
    for mut world in clusters() {
        publish(world.isolate("a"), "earlier/1", secs(20));
        let all =
            ["missed/1", "missed/*", "earlier/1", "earlier/*"].map(|it| subscribe(&world, it));
        publish(world.run_for(ms(100)).unwrap(), "missed/1", secs(5));
        world.heal().run_for(secs(30)).unwrap();
        assert_eq!(all.map(|it| it.lagged()), [1, 1, 0, 0]);
    }
}

#[test]
fn a_subscription_gets_a_gap_from_a_node_that_has_started_in_a_partition() {
    for mut world in clusters() {
        let subscription = subscribe(&world, "missed");
        // A crash that `a` has not noticed before the partition would be another gap.
        world.run_for(secs(2)).unwrap().crash("b").run_for(ms(200)).unwrap();
        world.isolate("b").restart("b").unwrap();
        publish(&mut world, "missed", secs(5));
        world.heal().run_for(secs(30)).unwrap();
        assert_eq!(subscription.lagged(), 1);
    }
}

#[test]
fn a_pattern_gets_a_gap_for_a_topic_of_which_it_has_received_no_message() {
    for mut world in clusters() {
        let subscription = subscribe(&world, "missed/*");
        world.run_for(secs(2)).unwrap().isolate("a").run_for(secs(20)).unwrap();
        publish(&mut world, "missed/1", secs(1));
        world.heal().run_for(secs(30)).unwrap();
        assert_eq!(subscription.lagged(), 1);
    }
}

#[test]
fn a_subscription_that_is_announced_in_time_gets_no_gap() {
    for mut world in clusters() {
        let subscription = subscribe(&world, "busy");
        publish(&mut world, "busy", secs(5));
        assert_eq!(subscription.lagged(), 0);
    }
}

#[test]
fn a_subscription_gets_a_gap_from_a_partition_that_ends_before_a_member_is_down() {
    for mut world in clusters() {
        let subscription = subscribe(world.isolate("a"), "missed");
        publish(world.run_for(ms(100)).unwrap(), "missed", ms(1_400));
        world.heal().run_for(secs(30)).unwrap();
        assert_eq!(subscription.lagged(), 1);
    }
}

/// Returns the gap of a subscription in a full mesh, after `fault` and a restart of the publisher `b`.
fn gap_after_restart(fault: fn(&mut World)) -> u64 {
    let [mut world, _] = clusters();
    let subscription = subscribe(&world, "x");
    fault(world.run_for(secs(2)).unwrap());
    world.crash("b").heal().restart("b").unwrap().run_for(secs(40)).unwrap();
    subscription.lagged()
}

#[test]
fn a_subscription_gets_a_gap_if_a_cut_off_publisher_crashes() {
    let fault =
        |world: &mut World| publish(world.isolate("b").run_for(secs(10)).unwrap(), "x", secs(1));
    assert_eq!(gap_after_restart(fault), 1);
}

#[test]
fn a_paused_subscriber_gets_a_gap_if_its_publisher_has_restarted() {
    let fault = |world: &mut World| {
        publish(world.pause("a", secs(30)).run_for(secs(20)).unwrap(), "x", secs(1));
    };
    assert_eq!(gap_after_restart(fault), 1);
}

#[test]
fn the_crash_of_a_connected_publisher_is_no_gap_even_after_an_earlier_partition() {
    let fault = |world: &mut World| {
        world.isolate("b").run_for(secs(10)).unwrap().heal().run_for(secs(20)).unwrap();
    };
    assert_eq!(gap_after_restart(fault), 0);
}
