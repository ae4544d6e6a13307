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

fn shut_down(world: &mut World) {
    world.on("b", async |node| node.shutdown().await).unwrap();
    world.run_for(secs(1)).unwrap().crash("b");
}

fn cut_link(world: &mut World) -> &mut World {
    world.cut_one_way("a", "b").cut_one_way("b", "a")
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
fn a_subscription_that_begins_as_a_partition_ends_gets_a_gap() {
    for early in (0..12).map(|step| ms(150 * step)) {
        for mut world in clusters() {
            world.isolate("a").run_for(secs(20) - early).unwrap();
            let subscription = subscribe(&world, "missed");
            publish(world.run_for(ms(50)).unwrap(), "missed", ms(50));
            world.heal().run_for(secs(15)).unwrap();
            assert_eq!(subscription.lagged(), 1, "{early:?}");
        }
    }
}

#[test]
fn a_subscription_gets_a_gap_from_a_node_that_has_started_in_a_partition() {
    for mut world in clusters() {
        let subscription = subscribe(&world, "missed");
        // A crash would be another gap.
        shut_down(world.run_for(secs(2)).unwrap());
        world.isolate("b").restart("b").unwrap();
        publish(&mut world, "missed", secs(5));
        world.heal().run_for(secs(30)).unwrap();
        assert_eq!(subscription.lagged(), 1);
    }
}

#[test]
fn a_subscription_gets_a_gap_if_a_wider_one_was_announced_late_too() {
    for cut_off_for in [ms(0), secs(20)] {
        for mut world in clusters() {
            world.isolate("a").run_for(cut_off_for).unwrap();
            let all = ["t/**", "t/missed", "t/quiet"]
                .map(|it| subscribe(world.run_for(ms(50)).unwrap(), it));
            publish(world.run_for(ms(100)).unwrap(), "t/missed", ms(1_200));
            world.heal().run_for(secs(30)).unwrap();
            assert_eq!(all.map(|it| it.lagged()), [1, 1, 0], "after {cut_off_for:?}");
        }
    }
}

#[test]
fn a_node_with_too_many_topics_to_announce_gives_a_gap_only_to_its_late_subscriptions() {
    for mut world in clusters() {
        let known = subscribe(&world, "known");
        world.run_for(secs(2)).unwrap().isolate("a").run_for(secs(20)).unwrap();
        let topics = 0..purlin::pubsub::Limits::default().interest_max.get();
        let mut late = Vec::from_iter(topics.map(|it| subscribe(&world, &format!("t/{it}"))));
        publish(world.run_for(ms(100)).unwrap(), "t/0", secs(5));
        world.heal().run_for(secs(30)).unwrap();
        assert_eq!([known.lagged(), late[0].lagged()], [0, 1]);

        publish(&mut world, "known", secs(1));
        late.clear();
        world.run_for(secs(5)).unwrap();
        assert_eq!(known.lagged(), 0, "after the node has announced its topics again");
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
fn a_subscription_gets_a_gap_if_its_node_has_missed_too_many_topics_to_count() {
    for mut world in clusters() {
        let [_all, last] = ["t/*", "t/last"].map(|it| subscribe(&world, it));
        world.run_for(secs(2)).unwrap().isolate("a").run_for(secs(20)).unwrap();
        (0..5_000).for_each(|it| publish(&mut world, &format!("t/{it}"), ms(0)));
        publish(&mut world, "t/last", secs(1));
        world.heal().run_for(secs(30)).unwrap();
        assert!(last.lagged() > 0);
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
    // At some of these times, only one side has closed the connection.
    for ends_after in (1_300..=1_400).step_by(25) {
        for mut world in clusters() {
            let subscription = subscribe(world.isolate("a").run_for(ms(50)).unwrap(), "missed");
            publish(world.run_for(ms(100)).unwrap(), "missed", ms(ends_after));
            world.heal().run_for(secs(30)).unwrap();
            assert_eq!(subscription.lagged(), 1, "after {ends_after} ms");
        }
    }
}

/// Returns the gap of a subscription in both clusters, after `end` has ended the publisher `b` and it has restarted.
fn gaps_after(end: impl Fn(&mut World)) -> [u64; 2] {
    clusters().map(|mut world| {
        let subscription = subscribe(&world, "x");
        end(world.run_for(secs(2)).unwrap());
        world.heal().restart("b").unwrap().run_for(secs(40)).unwrap();
        subscription.lagged()
    })
}

#[test]
fn a_subscription_gets_a_gap_if_a_cut_off_publisher_crashes() {
    for cut_off_for in [ms(10), secs(10)] {
        let gaps = gaps_after(|world| {
            publish(world.isolate("b").run_for(cut_off_for).unwrap(), "x", ms(100));
            world.crash("b");
        });
        assert_eq!(gaps, [1, 1], "after {cut_off_for:?}");
    }
}

#[test]
fn a_paused_subscriber_gets_a_gap_if_its_publisher_has_restarted() {
    let gaps = gaps_after(|world| {
        publish(world.pause("a", secs(30)).run_for(secs(20)).unwrap(), "x", secs(1));
        world.crash("b");
    });
    assert_eq!(gaps, [1, 1]);
}

#[test]
fn a_subscription_gets_a_gap_if_a_publisher_with_a_failed_link_leaves() {
    // After some seconds, the overlay relays the connection, and the message arrives.
    for (failed_for, expected) in [(ms(10), [1, 1]), (secs(40), [1, 0])] {
        let gaps = gaps_after(|world| {
            publish(cut_link(world), "x", failed_for);
            shut_down(world);
            // Otherwise the last frames would arrive after the heal.
            world.power_off("b");
        });
        assert_eq!(gaps, expected, "after {failed_for:?}");
    }
}

#[test]
fn a_cut_off_subscriber_gets_its_gap_while_the_publisher_that_has_left_stays_away() {
    for mut world in clusters() {
        let subscription = subscribe(&world, "x");
        world.run_for(secs(2)).unwrap().isolate("a").run_for(secs(10)).unwrap();
        publish(&mut world, "x", secs(1));
        shut_down(&mut world);
        world.power_off("b").heal().run_for(secs(20)).unwrap();
        assert_eq!(subscription.lagged(), 1);
        world.restart("b").unwrap().run_for(secs(20)).unwrap();
        assert_eq!(subscription.lagged(), 1, "the restart is no second gap");
    }
}

#[test]
fn a_subscription_gets_a_gap_for_a_publisher_that_started_and_crashed_in_a_partition() {
    let gaps = gaps_after(|world| {
        shut_down(world);
        world.isolate("b").restart("b").unwrap();
        publish(world, "x", secs(5));
        world.crash("b").restart("b").unwrap().run_for(secs(15)).unwrap();
        world.heal().run_for(secs(20)).unwrap();
        shut_down(world);
    });
    assert_eq!(gaps, [1, 1]);
}

#[test]
fn a_node_that_starts_in_a_partition_gets_a_gap_if_the_publisher_restarts_in_it() {
    for mut world in clusters() {
        world.crash("a").isolate("a").restart("a").unwrap();
        let subscription = subscribe(&world, "x");
        publish(world.run_for(secs(5)).unwrap(), "x", secs(1));
        shut_down(&mut world);
        world.restart("b").unwrap().heal().run_for(secs(40)).unwrap();
        assert_eq!(subscription.lagged(), 1);
    }
}

#[test]
fn a_member_that_leaves_without_having_published_is_no_gap() {
    assert_eq!(gaps_after(shut_down), [0, 0]);
}

#[test]
fn a_publisher_that_leaves_with_a_working_link_is_no_gap() {
    for quiet_for in [ms(0), secs(10), secs(25), secs(120)] {
        let gaps = gaps_after(|world| {
            publish(world, "x", quiet_for);
            shut_down(world);
        });
        assert_eq!(gaps, [0, 0], "after {quiet_for:?}");
    }
}

#[test]
fn a_publisher_that_drains_is_no_gap() {
    let gaps = gaps_after(|world| {
        publish(world, "x", ms(0));
        world.on("b", async |node| drop(node.drain(None).await)).unwrap();
        world.run_for(secs(1)).unwrap().crash("b");
    });
    assert_eq!(gaps, [0, 0]);
}

#[test]
fn a_subscription_that_begins_in_a_partition_gets_a_gap_if_the_publisher_leaves_in_it() {
    for cut_off_for in [ms(0), secs(10)] {
        for mut world in clusters() {
            let subscription = subscribe(world.isolate("a").run_for(cut_off_for).unwrap(), "x");
            publish(world.run_for(ms(1_100)).unwrap(), "x", ms(0));
            shut_down(&mut world);
            world.power_off("b").heal().run_for(secs(50)).unwrap();
            assert_eq!(subscription.lagged(), 1, "after {cut_off_for:?}");
        }
    }
}

#[test]
fn a_rolling_restart_of_a_large_overlay_is_no_gap() {
    let names = Vec::from_iter((b'a'..=b'p').map(|it| char::from(it).to_string()));
    let mut world = World::builder(1).overlay().build();
    names.iter().for_each(|name| _ = world.start(name).unwrap());
    world.run_for(secs(20)).unwrap();
    let subscription = subscribe(&world, "x");
    for (number, name) in names.iter().enumerate().skip(1) {
        world.run_for(secs(2)).unwrap();
        world.at(name, |node| node.pubsub().publish("other", "").unwrap()).unwrap();
        if number % 2 == 0 {
            world.on(name, async |node| node.shutdown().await).unwrap();
        } else {
            world.on(name, async |node| drop(node.drain(None).await)).unwrap();
        }
        world.run_for(ms(300)).unwrap().crash(name).restart(name).unwrap();
    }
    world.run_for(secs(20)).unwrap();
    assert_eq!(subscription.lagged(), 0);
}

#[test]
fn a_member_that_returns_after_the_others_have_forgotten_it_is_no_gap() {
    let gaps = gaps_after(|world| {
        shut_down(world);
        world.run_for(secs(700)).unwrap();
    });
    assert_eq!(gaps, [0, 0]);
}

#[test]
fn a_subscription_gets_a_gap_for_a_publisher_that_starts_and_leaves_in_a_partition() {
    for mut world in clusters() {
        let subscription = subscribe(&world, "x");
        shut_down(world.run_for(secs(2)).unwrap());
        world.run_for(secs(6)).unwrap().isolate("a").run_for(secs(5)).unwrap();
        publish(world.restart("b").unwrap().run_for(secs(2)).unwrap(), "x", secs(1));
        shut_down(&mut world);
        world.power_off("b").heal().run_for(secs(50)).unwrap();
        assert_eq!(subscription.lagged(), 1);
    }
}
