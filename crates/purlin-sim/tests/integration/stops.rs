//! Which voters and copies count when a node is about to stop.
//!
//! These tests need the links and the disks of several complete nodes.

use std::sync::atomic::Ordering;

use purlin::{Node, coordination::catalogue::Mark, replica::ReplicaSets};
use purlin_sim::{World, ms, secs};

use crate::catalogue::{catalogue, cluster, names, with_spares};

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
    let why = need(&mut world, "b").unwrap();
    assert!(why.contains("c runs, but its disk is full"), "{why}");
}

#[test]
fn a_node_whose_disk_hangs_is_unready_and_does_not_count_for_a_stop() {
    for hanging in ["a", "c"] {
        let mut world = led_by_a();
        world.slow_disk(hanging, secs(20)).run_for(secs(8)).unwrap();
        let alarms = world.on(hanging, async |it: Node| it.host().alarms().await).unwrap();
        assert!(alarms.iter().any(|it| it.text.contains("/data hangs")), "{alarms:?}");
        assert!(!is_ready(&mut world, hanging) && need(&mut world, "b").is_some());
        world.heal().run_for(secs(30)).unwrap();
        assert!(is_ready(&mut world, hanging) && need(&mut world, "b").is_none());
    }
}

/// Returns a cluster in which `c` has just started with a new disk, and fetches 500 entries over slow links.
fn copying_to_c() -> World {
    let mut world = with_spares(&[]);
    let fill = |node: &Node| {
        (0..500).for_each(|key| _ = node.crdt().grow(key.to_string(), 1).unwrap());
    };
    world.at("a", fill).unwrap();
    world.run_for(secs(5)).unwrap().crash("c").lose_disk("c").delay(ms(20), ms(0));
    world.restart("c").unwrap().run_for(secs(3)).unwrap();
    world
}

fn is_ready(world: &mut World, name: &str) -> bool {
    world
        .on(name, async |node: Node| ReplicaSets::unready_reason(node.host()).await)
        .unwrap()
        .is_none()
}

#[test]
fn a_node_with_a_new_disk_is_ready_only_when_it_has_all_replicated_data() {
    let mut world = copying_to_c();
    assert!(!is_ready(&mut world, "c"));
    assert!((0..100).any(|_| is_ready(&mut world, "c")));
    assert_eq!(world.at("c", |node| node.crdt().status().keys), Some(500));
}

#[test]
fn the_nodes_that_supply_replicated_data_stay_ready() {
    assert!(is_ready(&mut copying_to_c(), "a"));
}

#[test]
fn only_the_node_that_copies_replicated_data_may_drain_meanwhile() {
    let mut world = copying_to_c();
    let codes =
        async |node: Node| Vec::from_iter(node.host().objections().await.iter().map(|it| it.code));
    assert_eq!(
        ["a", "c"].map(|name| world.on(name, codes).unwrap()),
        [vec!["needs_replica"], vec![]]
    );
}

#[test]
fn a_node_is_needed_after_a_partition_until_another_has_its_replicated_writes() {
    let mut world = with_spares(&[]);
    let write = |node: &Node| node.crdt().grow("k", 1).unwrap();
    world.isolate("c").run_for(secs(12)).unwrap().at("c", write).unwrap();
    // The members are alive again, and their links carry no replicated data yet.
    let stream = purlin_net::ChannelName::parse("stream").unwrap();
    world.heal().until(purlin_sim::condition::members(["a", "b", "c"]), secs(30)).unwrap();
    world.cut_channel("c", "a", &stream).cut_channel("c", "b", &stream);
    world.at("c", write).unwrap();
    let need = async |node: Node| ReplicaSets::need(node.host(), &"c".parse().unwrap()).await;
    for asked in ["a", "c"] {
        assert!(world.on(asked, need).unwrap().is_some(), "{asked}");
    }
    assert_eq!(world.heal().run_for(secs(10)).unwrap().on("a", need).unwrap(), None);
}

#[test]
fn a_node_is_needed_if_it_notices_a_partition_while_it_waits_for_the_delivery_of_its_writes() {
    let mut world = with_spares(&[]);
    world.isolate("c").at("c", |node| node.crdt().grow("k", 1).unwrap());
    let ask = async |node: Node| {
        while node.cluster().view().alive().count() > 1 {
            ReplicaSets::need(node.host(), &node.id().name).await?;
        }
        Some(())
    };
    assert!(world.on("c", ask).unwrap().is_some());
}

/// Makes the disks of `full` refuse a replicated write of `a`.
fn with_unsaved_write(full: &[&str]) -> World {
    let mut world = with_spares(&[]);
    full.iter().for_each(|name| world.disk(name).fail_writes(u32::MAX));
    world.at("a", |node| node.crdt().grow("k", 1).unwrap());
    world.run_for(secs(2)).unwrap();
    world
}

#[test]
fn a_node_is_unready_while_it_has_replicated_data_only_in_memory() {
    let mut world = with_unsaved_write(&["c"]);
    assert!(!is_ready(&mut world, "c"));
    world.disk("c").fail_writes(0);
    assert!(is_ready(world.run_for(secs(5)).unwrap(), "c"));
}

#[test]
fn a_node_is_needed_while_no_other_has_stored_the_replicated_data() {
    let need = async |node: Node| ReplicaSets::need(node.host(), &"a".parse().unwrap()).await;
    assert_eq!(with_unsaved_write(&["c"]).on("c", need).unwrap(), None);
    let mut world = with_unsaved_write(&["b", "c"]);
    for asked in ["a", "b"] {
        assert!(world.on(asked, need).unwrap().is_some_and(|it| it.contains("only in memory")));
    }
}

#[test]
fn a_member_that_does_not_reply_is_no_stored_copy_of_the_replicated_data() {
    let need = async |node: Node| ReplicaSets::need(node.host(), &"a".parse().unwrap()).await;
    let why = with_unsaved_write(&["b"]).crash("c").on("b", need).unwrap();
    assert!(why.as_ref().is_some_and(|it| it.contains("only in memory")), "{why:?}");
}

#[test]
fn a_node_whose_disk_hangs_is_no_candidate_for_a_vote() {
    let mut world = with_spares(&["d"]);
    world.slow_disk("d", secs(20)).run_for(secs(8)).unwrap();
    let candidates = async |node: Node| node.raft().unwrap().eligible_for("main").await;
    assert_eq!(world.on("a", candidates).unwrap(), names("a b c"));
}

#[test]
fn a_wiped_seed_without_raft_is_ready_only_when_it_has_the_replicated_data() {
    let mut world = World::new(1);
    world.start_with("a", |node| node.set("cluster.seeds", "")).unwrap().start("b").unwrap();
    world.at("b", |node| node.crdt().grow("k", 1).unwrap());
    world.run_for(secs(5)).unwrap().crash("a").run_for(secs(20)).unwrap();
    world.lose_disk("a").restart("a").unwrap();
    assert!((0..100).any(|_| is_ready(&mut world, "a")));
    assert_eq!(world.at("a", |node| node.crdt().status().keys), Some(1));
}

#[test]
fn a_learner_is_needed_while_it_copies_for_a_change_that_cannot_spare_it() {
    let mut world = with_spares(&["d"]);
    world.disk("d").limit_bandwidth(ms(500));
    let change = async |node: Node| {
        for key in 0..16 {
            node.kv().unwrap().put(&key.to_string(), vec![0; 256 << 10]).await.unwrap();
        }
        node.raft().unwrap().set_members("main", &names("d"), &names(""), secs(30)).await.unwrap();
    };
    world.spawn("a", change);
    let learners = |node: &Node| node.raft().unwrap().status_of("main").unwrap().learners;
    (0..100)
        .find(|_| !world.run_for(ms(100)).unwrap().at("a", learners).unwrap().is_empty())
        .unwrap();
    let why = need(&mut world, "d").unwrap();
    assert!(why.contains("is getting the voters d"), "{why}");
}

#[test]
fn new_voters_get_no_votes_if_their_link_has_failed_while_they_copied() {
    let mut world = with_spares(&["d", "e"]);
    ["d", "e"].into_iter().for_each(|name| world.disk(name).limit_bandwidth(ms(2_000)));
    let change = async |node: Node| {
        let raft = node.raft().unwrap();
        raft.transfer("main", &node.id().name, secs(5)).await.unwrap();
        for key in 0..16 {
            node.kv().unwrap().put(&key.to_string(), vec![0; 256 << 10]).await.unwrap();
        }
        raft.set_members("main", &names("d e"), &names(""), secs(60)).await.unwrap_err();
    };
    world.spawn("a", change);
    let main = |node: &Node| node.raft().unwrap().status_of("main").unwrap();
    (0..100)
        .find(|_| !world.run_for(ms(100)).unwrap().at("a", main).unwrap().learners.is_empty())
        .unwrap();
    world.cut_streams("d", "e").run_for(secs(70)).unwrap();
    assert_eq!(world.at("a", main).unwrap().voters, names("a b c"));
}

#[test]
fn a_drain_that_will_be_refused_does_not_let_a_group_shrink_to_a_held_voter() {
    let mut world = led_by_a();
    world.at("a", |node| catalogue(node).drain_intents().fetch_add(1, Ordering::SeqCst));
    let step = async |node: Node| {
        let (catalogue, present) = (catalogue(&node), names("a b c"));
        catalogue.mark(&"b".parse().unwrap(), Mark::Stop, secs(600)).await.unwrap();
        catalogue.voters_refusal("main", &names("a b"), Some(&present), secs(20)).await
    };
    assert!(world.on("a", step).unwrap().unwrap().contains("has reserved the stop of a, b"));
}

#[test]
fn a_group_does_not_shrink_to_voters_that_need_a_node_that_will_drain() {
    let mut world = led_by_a();
    world.at("b", |node| catalogue(node).drain_intents().fetch_add(1, Ordering::SeqCst));
    let change = async |node: Node| {
        node.raft().unwrap().set_members("main", &names("a b"), &names(""), secs(20)).await
    };
    let refusal = world.on("a", change).unwrap().unwrap_err().to_string();
    assert!(refusal.contains("has reserved the stop of b"), "{refusal}");
}

#[test]
fn a_new_shard_does_not_need_a_node_whose_stop_was_reserved_after_its_placement() {
    let mut world = with_spares(&["d"]);
    let create = async |node: Node| {
        let hold = async {
            while node.kv().unwrap().scan("raft/shards/", None, 1).await.unwrap().entries.is_empty()
            {
            }
            catalogue(&node).mark(&"d".parse().unwrap(), Mark::Stop, secs(600)).await.unwrap();
        };
        tokio::join!(node.shards().create_with("s", 4, 1), hold).0.unwrap()
    };
    let store = world.on("a", create).unwrap();
    world.crash("d");
    let write = async move |_| {
        for key in 0..32 {
            store.put(&key.to_string(), "").await.unwrap();
        }
    };
    world.on("a", write).unwrap();
}
