//! Which voter leads while one link of a full mesh has failed.
//!
//! These tests run in the simulator because they wait for the transport, the balancer and the preferred zones.

use std::collections::BTreeSet;

use purlin::{Node, NodeBuilder, shards::Kind};
use purlin_sim::{World, condition::members, secs};

const NAMES: [&str; 3] = ["a", "b", "c"];

/// Starts the voters and `spares`, each in a zone with its own name, and makes `a` the leader of `main`.
fn led_by_a(spares: &[&'static str], setup: fn(NodeBuilder) -> NodeBuilder) -> World {
    let (mut world, all) = (World::new(1), [&NAMES[..], spares].concat());
    for name in all.clone() {
        world.start_with(name, move |node| setup(node.raft_voters(NAMES).zone(name))).unwrap();
    }
    world.until(members(all), secs(10)).unwrap().run_for(secs(3)).unwrap();
    let lead = async |node: Node| {
        node.raft().unwrap().transfer("main", &node.id().name, secs(5)).await.unwrap();
    };
    world.on("a", lead).unwrap();
    world
}

/// Returns the leader and the term of each group, as `b` knows them.
fn leaders(world: &World) -> Vec<(String, u64)> {
    let groups = world.at("b", |node| node.raft().unwrap().statuses()).unwrap();
    groups.into_iter().map(|it| (it.leader.unwrap().to_string(), it.term)).collect()
}

/// Returns the nodes that lead a group, and checks that no leadership changes for a minute.
fn lasting_leaders(world: &mut World) -> Vec<String> {
    let before = leaders(world.run_for(secs(15)).unwrap());
    assert_eq!(leaders(world.run_for(secs(60)).unwrap()), before);
    BTreeSet::from_iter(before.into_iter().map(|(leader, _)| leader)).into_iter().collect()
}

fn can_write(world: &mut World, host: &str) -> bool {
    world.on(host, async |node: Node| node.kv().unwrap().put("k", "1").await.is_ok()).unwrap()
}

#[test]
fn all_voters_can_write_while_a_link_of_the_leader_has_failed() {
    let mut world = led_by_a(&[], |node| node);
    world.partition(["a"], ["c"]).run_for(secs(8)).unwrap();
    assert_eq!(NAMES.map(|host| can_write(&mut world, host)), [true; 3]);
}

#[test]
fn a_node_without_a_vote_can_write_while_its_link_to_the_leader_has_failed() {
    let mut world = led_by_a(&["d"], |node| node);
    world.partition(["a"], ["d"]).run_for(secs(8)).unwrap();
    assert!(can_write(&mut world, "d"));
}

#[test]
fn the_crash_of_a_follower_moves_no_leadership() {
    let mut world = led_by_a(&[], |node| node);
    let before = leaders(&world);
    assert_eq!(leaders(world.power_off("c").run_for(secs(30)).unwrap()), before);
}

#[test]
fn a_preferred_zone_gets_the_leadership_back_only_after_its_link_is_repaired() {
    let mut world = led_by_a(&[], |node| node.set("raft.leader_zones", "a"));
    assert_eq!(lasting_leaders(world.partition(["a"], ["c"])), ["b"]);
    assert_eq!(lasting_leaders(world.heal()), ["a"]);
}

#[test]
fn the_balancer_gives_no_leadership_to_a_node_with_a_failed_link() {
    let mut world = led_by_a(&[], |node| node);
    world.on("a", async |node| node.shards().create("s", 6).await).unwrap().unwrap();
    assert_eq!(lasting_leaders(world.partition(["a"], ["c"])), ["b"]);
    assert_eq!(lasting_leaders(world.heal().run_for(secs(15)).unwrap()), NAMES);
}

#[test]
fn a_voter_whose_disk_is_almost_full_takes_no_leadership_over() {
    let mut world = led_by_a(&[], |node| node);
    world.disk("b").limit(world.disk("b").bytes() + (1 << 20));
    assert_eq!(lasting_leaders(world.partition(["a"], ["c"])), ["a"]);
}

#[test]
fn a_shard_moves_although_its_new_voter_has_no_link_to_one_that_stays() {
    let mut world = led_by_a(&[], |node| node);
    world.on("a", async |node| node.shards().create("s", 1).await).unwrap().unwrap();
    world.start_with("d", |node| node.raft_voters(NAMES)).unwrap().run_for(secs(5)).unwrap();
    world.partition(["a"], ["d"]).run_for(secs(10)).unwrap();
    let shard = |node: &Node| node.raft().unwrap().statuses().pop().unwrap();
    let start = async move |node: Node| {
        let (me, to) = (&node.id().name, "d".parse().unwrap());
        node.raft().unwrap().transfer(&shard(&node).name, me, secs(5)).await.unwrap();
        node.shards().move_shard((Kind::Keys, "s", 0), Some(me), Some(&to)).await
    };
    world.on("b", start).unwrap().unwrap();
    let voters = world.run_for(secs(10)).unwrap().at("c", shard).unwrap().voters;
    assert_eq!(Vec::from_iter(voters.iter().map(|it| it.as_str())), ["a", "c", "d"]);
}
