//! Which voters count when a node is about to stop.
//!
//! These tests need the links and the disks of several complete nodes.

use purlin::Node;
use purlin_sim::{World, secs};

use crate::catalogue::{catalogue, cluster, names};

fn led_by_a() -> World {
    let mut world = cluster(|node| node);
    let lead = async |node: Node| {
        node.raft().unwrap().transfer("main", &node.id().name, secs(5)).await.unwrap();
    };
    world.on("a", lead).unwrap();
    assert_eq!(["a", "b", "c"].map(|name| need(&mut world, name)), [None, None, None]);
    world
}

/// Asks the node `name` why `main` needs it.
fn need(world: &mut World, name: &str) -> Option<String> {
    let ask = async |node: Node| {
        let mut survey = catalogue(&node).survey().await;
        catalogue(&node).test_links(&mut survey, &node.id().name).await;
        let main = survey.majorities(&names("")).remove(0);
        main.needs(&node.id().name, &names(""))
    };
    world.on(name, ask).unwrap()
}

#[test]
fn a_follower_that_has_lost_its_link_to_the_leader_does_not_count_for_a_stop() {
    let mut world = led_by_a();
    world.cut_streams("a", "c").run_for(secs(20)).unwrap();
    assert!(need(&mut world, "b").is_some());
}

#[test]
fn the_only_voter_that_reaches_both_others_is_not_safe_to_stop() {
    let mut world = led_by_a();
    world.cut_streams("b", "c");
    // At first, the transport has not noticed the failure.
    for wait in [0, 20] {
        let why = need(world.run_for(secs(wait)).unwrap(), "a");
        assert!(why.as_ref().is_some_and(|it| it.contains("between b and c")), "{why:?}");
    }
    world.heal().run_for(secs(20)).unwrap();
    assert_eq!(need(&mut world, "a"), None);
}

#[test]
fn a_voter_whose_disk_is_almost_full_does_not_count_for_a_stop() {
    let mut world = led_by_a();
    world.disk("c").limit(world.disk("c").bytes() + (1 << 20));
    assert!(need(&mut world, "b").is_some());
}
