//! Nodes whose disks are too small for the copies that they could be given.

use std::collections::BTreeSet;

use purlin::{
    Node,
    coordination::{Coordination, Coordinator, catalogue::Autopilot},
    events::NewEvent,
    shards::Kind,
};
use purlin_sim::{World, secs};

use crate::catalogue::{NAMES, catalogue, later_voters, names, with_spares};

/// Leaves `mib` on the disk of `host`, apart from the reserve of 16 MiB.
fn leave_spare(world: &World, host: &str, mib: u64) {
    world.disk(host).limit(world.disk(host).bytes() + ((16 + mib) << 20));
}

fn half_megabyte() -> String {
    format!("\"{}\"", "0".repeat(500_000))
}

fn append_events(world: &mut World, megabytes: usize) {
    let append = async |node: Node| {
        let event = NewEvent::new("Large", half_megabyte());
        node.event_store().scope("e").unwrap().append([event]).await.unwrap();
    };
    (0..2 * megabytes).for_each(|_| world.on("a", append).unwrap());
    world.run_for(secs(60)).unwrap();
}

fn start_autopilot(world: &mut World) {
    let start = async |node: Node| {
        let autopilot = Autopilot { dead_after: secs(2), groups: BTreeSet::new() };
        catalogue(&node).set_autopilot(Some(&autopilot)).await.unwrap();
    };
    world.on("a", start).unwrap();
}

/// Returns three nodes with a store of one shard, which has 4 MB.
fn with_store() -> World {
    let mut world = with_spares(&[]);
    create_store(&mut world, "s");
    world
}

fn create_store(world: &mut World, name: &'static str) {
    let fill = async move |node: Node| {
        let store = node.shards().create(name, 1).await.unwrap();
        for key in 0..8 {
            store.put(&key.to_string(), half_megabyte()).await.unwrap();
        }
    };
    world.on("a", fill).unwrap();
}

#[test]
fn main_gets_no_voter_whose_disk_is_too_small_for_the_events() {
    let mut world = with_spares(&["d"]);
    append_events(&mut world, 4);
    leave_spare(&world, "d", 3);
    let set = async |node: Node| {
        node.raft().unwrap().set_members("main", &names("a b d"), &names(""), secs(20)).await
    };
    let refusal = world.on("a", set).unwrap().unwrap_err().to_string();
    assert!(refusal.contains("disk of d") && refusal.contains("MiB"), "{refusal}");
    leave_spare(&world, "d", 100);
    world.on("a", set).unwrap().unwrap();
}

#[test]
fn of_two_concurrent_copies_only_the_one_that_fits_begins() {
    let mut world = with_spares(&["d"]);
    for name in ["one", "two"] {
        let open = async move |node: Node| {
            node.raft().unwrap().group::<Coordination>(name, &names("a")).await.unwrap()
        };
        let fill = async move |node| {
            let kv = Coordinator::new(open(node).await).kv();
            for key in 0..8 {
                kv.put(&key.to_string(), half_megabyte()).await.unwrap();
            }
        };
        world.on("a", fill).unwrap();
        world.on("d", open).unwrap();
    }
    leave_spare(&world, "d", 6);
    let add_twice = async |node: Node| {
        let (raft, voters, learners) = (node.raft().unwrap(), names("a"), names("d"));
        let add = |name| raft.set_members(name, &voters, &learners, secs(20));
        tokio::join!(add("one"), add("two"))
    };
    let (one, two) = world.on("a", add_twice).unwrap();
    assert_ne!(one.is_ok(), two.is_ok(), "{one:?} {two:?}");
}

#[test]
fn the_autopilot_replaces_a_voter_only_with_a_node_that_has_space() {
    let mut world = with_spares(&["d"]);
    append_events(&mut world, 4);
    start_autopilot(&mut world);
    leave_spare(&world, "d", 3);
    assert_eq!(later_voters(world.crash("c"), "main"), names("a b c"));
    let alarms = |world: &mut World| ["a", "b"].map(|it| crate::cells::alarms(world, it)).concat();
    assert!(alarms(&mut world).contains("the disk of d has"));
    world.start_with("e", |node| node.raft_voters(NAMES)).unwrap();
    assert_eq!(later_voters(&mut world, "main"), names("a b e"));
    assert!(!alarms(&mut world).contains("the disk of d has"));
}

#[test]
fn a_shard_moves_only_to_a_node_that_has_space() {
    let mut world = with_store();
    start_autopilot(&mut world);
    world.start_with("d", |node| node.raft_voters(NAMES)).unwrap().run_for(secs(5)).unwrap();
    leave_spare(&world, "d", 3);
    assert_eq!(later_voters(world.crash("c"), "purlin.shard"), names("a b c"));
    let by_hand = async |node: Node| {
        node.shards().move_shard((Kind::Keys, "s", 0), None, Some(&node.id().name)).await
    };
    assert!(world.on("d", by_hand).unwrap().unwrap_err().to_string().contains("disk of d"));
    world.start_with("e", |node| node.raft_voters(NAMES)).unwrap();
    assert_eq!(later_voters(&mut world, "purlin.shard"), names("a b e"));
}

#[test]
fn a_reshard_is_refused_if_the_disks_cannot_take_a_second_copy() {
    let mut world = with_store();
    let reshard = async |node: Node| node.shards().reshard("s", 2).await;
    leave_spare(&world, "b", 3);
    assert!(world.on("a", reshard).unwrap().unwrap_err().to_string().contains("disk space"));
    leave_spare(&world, "b", 100);
    world.on("a", reshard).unwrap().unwrap();
}

#[test]
fn a_voter_catches_up_on_a_new_disk_that_is_little_larger_than_its_data() {
    let mut world = with_spares(&[]);
    append_events(&mut world, 18);
    let used = world.disk("c").bytes();
    world.crash("c").lose_disk("c").disk("c").limit(used + (17 << 20));
    world.restart("c").unwrap().run_for(secs(60)).unwrap();
    let has_checkpoint = |node: &Node| {
        let (raft, group) = (node.raft().unwrap(), "purlin.events.e");
        raft.status_of(group).unwrap().snapshot.is_some() && !raft.lacks_space(group)
    };
    assert!(world.at("c", has_checkpoint).unwrap());
}

#[test]
fn a_follower_without_space_for_a_checkpoint_raises_an_alarm() {
    let mut world = with_spares(&[]);
    append_events(&mut world, 1);
    leave_spare(&world, "c", 14);
    append_events(&mut world, 8);
    assert!(crate::cells::alarms(&mut world, "c").contains("disk space for a checkpoint"));
}

/// Returns the number of shards of each store, and whether its re-shard was given up for lack of space.
fn reshard_results(world: &mut World) -> Vec<(usize, bool)> {
    let list = async |node: Node| node.shards().list().await.unwrap();
    let stores = world.run_for(secs(60)).unwrap().on("a", list).unwrap().into_iter();
    stores.map(|it| (it.shards.len(), it.failure.is_some_and(|it| it.contains("disk")))).collect()
}

#[test]
fn of_two_concurrent_reshards_only_the_one_that_fits_copies() {
    let mut world = with_store();
    create_store(&mut world, "t");
    NAMES.into_iter().for_each(|host| leave_spare(&world, host, 9));
    let both = async |node: Node| {
        tokio::try_join!(node.shards().reshard("s", 2), node.shards().reshard("t", 2))
    };
    world.on("a", both).unwrap().unwrap();
    let results = BTreeSet::from_iter(reshard_results(&mut world));
    assert_eq!(results, [(1, true), (2, false)].into());
}

#[test]
fn a_reshard_is_given_up_if_other_data_takes_its_space_during_the_copy() {
    let mut world = with_store();
    let before = world.disk("b").bytes();
    leave_spare(&world, "b", 10);
    world.on("a", async |node: Node| node.shards().reshard("s", 2).await).unwrap().unwrap();
    let has_begun = move |world: &World| {
        (world.disk("b").bytes() > before + 400_000).then_some(()).ok_or_else(String::new)
    };
    world.until(("the copy begins", has_begun), secs(30)).unwrap();
    leave_spare(&world, "b", 3);
    assert_eq!(reshard_results(&mut world), [(1, true)]);
}
