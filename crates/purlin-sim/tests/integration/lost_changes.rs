//! Re-shards and removals that a recovery has lost, and that other nodes still know.
//!
//! These tests need several complete nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use parking_lot::Mutex;
use purlin::{Node, shards::Kind};
use purlin_sim::{World, ms, secs};

use crate::{
    catalogue::{NAMES, catalogue, recover, with_spares},
    returning_nodes::with_shard_on_spares,
};

async fn create(node: Node) {
    node.shards().create("s", 1).await.unwrap();
}

async fn reshard(node: Node) {
    node.shards().reshard("s", 2).await.unwrap();
}

async fn remove(node: Node) {
    node.shards().remove("s").await.unwrap();
}

/// Returns a cluster with the store `s`. `c` is stopped, and `d` has joined since.
fn without_c() -> World {
    let mut world = with_spares(&[]);
    world.on("a", create).unwrap();
    world
        .run_for(secs(3))
        .unwrap()
        .crash("c")
        .start_with("d", |node| node.raft_voters(NAMES))
        .unwrap();
    world.run_for(secs(8)).unwrap();
    world
}

/// Stops the nodes `lost`, and starts `c`.
fn lose(world: &mut World, lost: &[&str]) {
    lost.iter().for_each(|name| _ = world.crash(name));
    world.restart("c").unwrap().run_for(secs(8)).unwrap();
}

/// Keeps writing to `s` on the node `name`. Returns the keys that were acknowledged.
fn keep_writing(world: &mut World, name: &str) -> Arc<Mutex<Vec<String>>> {
    let keys = Arc::<Mutex<Vec<String>>>::default();
    let written = Arc::clone(&keys);
    world.spawn(name, async move |node: Node| {
        for key in (0..).map(|number: u64| number.to_string()) {
            if let Ok(store) = node.shards().open("s").await
                && store.put(&key, "").await.is_ok()
            {
                written.lock().push(key);
            }
            tokio::time::sleep(ms(100)).await;
        }
    });
    keys
}

fn assert_has(world: &mut World, name: &str, keys: &Mutex<Vec<String>>) {
    let keys = keys.lock().clone();
    assert!(!keys.is_empty());
    let read = async move |node: Node| {
        let store = node.shards().open("s").await.unwrap();
        for key in keys {
            assert!(store.get(&key).await.unwrap().entry.is_some(), "{key} is lost");
        }
    };
    world.on(name, read).unwrap();
}

#[test]
fn lost_nodes_that_have_ended_a_shard_do_not_end_its_recovered_copy() {
    for is_removed in [false, true] {
        let mut world = without_c();
        if is_removed { world.on("a", remove) } else { world.on("a", reshard) }.unwrap();
        lose(world.run_for(secs(15)).unwrap(), &["a", "b", "d"]);
        world.on("c", recover).unwrap();
        let keys = keep_writing(&mut world, "c");
        world.restart("a").unwrap().restart("b").unwrap().run_for(secs(10)).unwrap();
        assert_has(&mut world, "c", &keys);
        assert_has(&mut world, "a", &keys);
        world.on("c", recover).unwrap();
        assert_has(world.run_for(secs(30)).unwrap().crash("c"), "a", &keys);
    }
}

#[test]
fn the_table_of_a_lost_node_does_not_replace_recovered_shards() {
    let mut world = without_c();
    world.on("a", reshard).unwrap();
    lose(world.run_for(secs(15)).unwrap(), &["a", "b", "d"]);
    world.on("c", recover).unwrap();
    let keys = keep_writing(&mut world, "c");
    world.run_for(secs(1)).unwrap().restart("d").unwrap().run_for(secs(10)).unwrap();
    assert_has(&mut world, "c", &keys);
    assert_has(&mut world, "d", &keys);
}

#[test]
fn lost_nodes_that_start_acknowledge_no_write_to_the_shards_of_a_lost_reshard() {
    let mut world = without_c();
    world.on("a", reshard).unwrap();
    lose(world.run_for(secs(15)).unwrap(), &["a", "b", "d"]);
    world.on("c", recover).unwrap();
    ["a", "b", "d"].into_iter().for_each(|name| _ = world.restart(name).unwrap());
    let keys = keep_writing(&mut world, "d");
    assert_has(world.run_for(secs(10)).unwrap(), "c", &keys);
}

#[test]
fn lost_nodes_that_resume_acknowledge_no_write_to_the_shards_of_a_lost_reshard() {
    let mut world = without_c();
    world.on("a", reshard).unwrap();
    world.run_for(secs(15)).unwrap().on("d", create).unwrap();
    ["a", "b", "d"].into_iter().for_each(|name| _ = world.pause(name, secs(30)));
    lose(&mut world, &[]);
    world.on("c", recover).unwrap();
    let keys = keep_writing(&mut world, "d");
    assert_has(world.run_for(secs(30)).unwrap(), "c", &keys);
}

#[test]
fn the_logs_of_a_lost_reshard_are_stopped_and_kept_until_the_next_recovery() {
    let mut world = without_c();
    world.on("a", reshard).unwrap();
    lose(world.run_for(secs(15)).unwrap(), &["a", "b", "d"]);
    world.on("c", recover).unwrap();
    ["a", "b", "d"].into_iter().for_each(|name| _ = world.restart(name).unwrap());
    let stopped =
        |node: &Node| node.raft().unwrap().replicas().values().filter(|it| it.is_excluded).count();
    assert_eq!(world.run_for(secs(10)).unwrap().at("d", stopped), Some(2));
    world.on("c", recover).unwrap();
    let groups = async |node: Node| {
        let survey = catalogue(&node).complete_survey().await;
        BTreeSet::from_iter(survey.replicas.into_values().flat_map(BTreeMap::into_keys))
    };
    let groups = world.run_for(secs(10)).unwrap().on("c", groups).unwrap();
    assert_eq!(groups.len(), 2, "only main and the recovered shard remain: {groups:?}");
}

#[test]
fn a_shard_that_a_survivor_knows_as_replaced_takes_no_write_in_a_recovery() {
    let mut world = without_c();
    world.on("a", reshard).unwrap();
    lose(world.run_for(secs(15)).unwrap(), &["a", "b"]);
    let keys = keep_writing(&mut world, "c");
    for _round in 0..2 {
        world.on("c", recover).unwrap();
        world.run_for(secs(2)).unwrap();
    }
    assert_has(&mut world, "c", &keys);
}

/// Returns a cluster in which `a` and `b` have removed `s` while `c`, which has its only replica, is stopped.
fn removed_without_its_shard() -> World {
    remove_without_its_shard(with_spares(&[]))
}

fn remove_without_its_shard(mut world: World) -> World {
    let create_on_c = async |node: Node| {
        node.shards().create_with("s", 1, 1).await.unwrap();
        let to = "c".parse().unwrap();
        node.shards().move_shard((Kind::Keys, "s", 0), None, Some(&to)).await.unwrap();
    };
    world.on("a", create_on_c).unwrap();
    world.run_for(secs(5)).unwrap().crash("c").run_for(secs(3)).unwrap().on("a", remove).unwrap();
    world
}

#[test]
fn a_lost_removal_does_not_reach_a_shard_that_needed_no_recovery() {
    for (is_created_again, is_frozen) in [(false, false), (true, false), (false, true)] {
        let mut world = removed_without_its_shard();
        world.run_for(secs(if is_created_again { 60 } else { 15 })).unwrap();
        if is_created_again {
            let create =
                async |node: Node| drop(node.shards().create_with("s", 1, 1).await.unwrap());
            world.on("a", create).unwrap();
            world.run_for(secs(1)).unwrap();
        }
        for name in ["a", "b"] {
            _ = if is_frozen { world.pause(name, secs(14)) } else { world.crash(name) };
        }
        lose(&mut world, &[]);
        world.on("c", recover).unwrap();
        let keys = keep_writing(&mut world, "c");
        for name in ["a", "b"].into_iter().filter(|_| !is_frozen) {
            world.restart(name).unwrap();
        }
        assert_has(world.run_for(secs(20)).unwrap(), "c", &keys);
    }
}

#[test]
fn a_survivor_writes_a_second_creation_back_although_the_old_shard_is_open() {
    let mut world = remove_without_its_shard(with_spares(&["d"]));
    let create_on_d = async |node: Node| {
        node.shards().create_with("s", 1, 1).await.unwrap();
        let to = "d".parse().unwrap();
        node.shards().move_shard((Kind::Keys, "s", 0), None, Some(&to)).await.unwrap();
        node.shards().open("s").await.unwrap().put("new", "").await.unwrap();
    };
    world.run_for(secs(60)).unwrap().on("d", create_on_d).unwrap();
    lose(world.run_for(secs(5)).unwrap(), &["a", "b"]);
    world.on("c", recover).unwrap();
    assert_has(world.run_for(secs(10)).unwrap(), "c", &Mutex::new(vec!["new".to_owned()]));
}

#[test]
fn a_recovery_of_only_main_also_confirms_the_working_stores() {
    let mut world = removed_without_its_shard();
    lose(world.run_for(secs(1)).unwrap(), &["a", "b"]);
    let recover_main = async |node: Node| node.raft().unwrap().recover("main", true).await;
    world.on("c", recover_main).unwrap().unwrap();
    let keys = keep_writing(&mut world, "c");
    world.run_for(secs(3)).unwrap().restart("a").unwrap().restart("b").unwrap();
    assert_has(world.run_for(secs(20)).unwrap(), "c", &keys);
}

#[test]
fn a_lost_removal_does_not_reach_a_store_whose_shard_has_just_returned() {
    for (phase, is_cut_off) in
        [0, 750, 1_500, 2_250].into_iter().flat_map(|it| [(it, false), (it, true)])
    {
        let mut world = with_shard_on_spares();
        world.crash("c").crash("d").crash("e").crash("f");
        world.run_for(secs(5)).unwrap().on("a", remove).unwrap();
        _ = if is_cut_off { world.isolate("a") } else { world.crash("a") };
        lose(&mut world, &["b"]);
        let recover_main = async |node: Node| node.raft().unwrap().recover("main", true).await;
        world.on("c", recover_main).unwrap().unwrap();
        let keys = keep_writing(&mut world, "c");
        world.run_for(ms(phase)).unwrap().restart("d").unwrap().restart("e").unwrap();
        let written = Arc::clone(&keys);
        let has_written =
            move |_: &World| (!written.lock().is_empty()).then_some(()).ok_or_else(String::new);
        world.until(("a write", has_written), secs(30)).unwrap();
        _ = if is_cut_off { world.heal() } else { world.restart("a").unwrap() };
        assert_has(world.run_for(secs(20)).unwrap(), "c", &keys);
    }
}

#[test]
fn the_old_majority_of_main_does_not_finish_a_lost_removal() {
    let mut world = with_shard_on_spares();
    world.crash("c").crash("d").crash("e").crash("f");
    world.run_for(secs(5)).unwrap().on("a", remove).unwrap();
    lose(world.crash("a").crash("b").restart("d").unwrap(), &[]);
    // After a recovery of single groups, `d` gets no log of `main` that would stop the old one.
    for name in ["c", "d"] {
        let recover_own = async |node: Node| {
            let raft = node.raft().unwrap();
            for group in raft.replicas().keys() {
                raft.recover(group, true).await.unwrap();
            }
        };
        world.on(name, recover_own).unwrap();
    }
    let keys = keep_writing(&mut world, "c");
    for name in ["a", "b"] {
        world.cut_one_way("c", name).cut_one_way(name, "c");
    }
    world.run_for(secs(2)).unwrap().restart("a").unwrap().restart("b").unwrap();
    world.run_for(secs(30)).unwrap().heal().run_for(secs(10)).unwrap();
    assert_has(&mut world, "c", &keys);
}
