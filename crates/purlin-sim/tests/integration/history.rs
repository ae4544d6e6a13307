//! Tests what a node remembers about its cluster: the history and the members.

use std::path::Path;

use purlin::Node;
use purlin_sim::{
    Failure, World,
    condition::members,
    scenarios::{self, RunOptions},
    secs,
};

use crate::catalogue::{catalogue, recover};

const NAMES: [&str; 3] = ["n1", "n2", "n3"];

fn cluster(voters: usize) -> Result<World, Failure> {
    let mut world = World::new(1);
    for name in NAMES {
        world.start_with(name, move |node| node.raft_voters(&NAMES[..voters]))?;
    }
    settle(&mut world)?;
    Ok(world)
}

/// Waits until all nodes are members and have stored the same history.
fn settle(world: &mut World) -> Result<(), Failure> {
    let share_history = |world: &World| {
        let of = |name| world.at(name, |node| node.transport().history().borrow().clone());
        let all = NAMES.map(|name| of(name).flatten());
        let is_shared = all[0].is_some() && all.iter().all(|it| *it == all[0]);
        is_shared.then_some(()).ok_or_else(|| format!("the histories are {all:?}"))
    };
    world.until(members(NAMES), secs(30))?.until(("one history", share_history), secs(30))?;
    world.run_for(secs(2)).map(drop)
}

/// Stops `name` and makes its data dir look like one of a release without histories.
fn crash_and_remove_history(world: &mut World, name: &str) {
    let disk = world.crash(name).disk(name).mount();
    disk.remove(Path::new("/data/history")).unwrap();
    disk.sync_dir(Path::new("/data")).unwrap();
}

fn put(world: &mut World, value: &'static str) -> Result<(), Failure> {
    let put = async move |node: Node| node.kv().unwrap().put("key", value).await.map(drop);
    world.on("n1", put)?.map_err(|error| world.failure(error.to_string()))
}

fn get(world: &mut World, name: &str) -> Result<Option<Vec<u8>>, Failure> {
    let got = world.on(name, async |node| node.kv().unwrap().get("key").await)?;
    Ok(got.map_err(|error| world.failure(error.to_string()))?.entry.map(|it| it.value.to_vec()))
}

#[test]
fn a_disk_from_before_a_rebuild_is_refused() -> Result<(), Failure> {
    let scenario = scenarios::find("returning-disk").unwrap();
    (1..=6).try_for_each(|seed| scenario.run(RunOptions { seed, steps: 0 }).map(drop))
}

#[test]
fn two_recoveries_from_before_the_first_history_get_the_same_one() -> Result<(), Failure> {
    let mut world = cluster(3)?;
    NAMES.into_iter().for_each(|name| crash_and_remove_history(&mut world, name));
    for name in ["n1", "n2"] {
        world.restart(name)?.run_for(secs(10))?.on(name, recover)?;
        world.run_for(secs(10))?.crash(name);
    }
    world.restart("n1")?.restart("n2")?.run_for(secs(10))?;
    let has_stopped = |node: &Node| node.raft().unwrap().is_excluded("main");
    assert_eq!(["n1", "n2"].map(|name| world.at(name, has_stopped)), [Some(true), Some(false)]);
    Ok(())
}

#[test]
fn data_without_a_history_gets_one_and_keeps_its_keys() -> Result<(), Failure> {
    let mut world = cluster(3)?;
    put(&mut world, "kept")?;
    for name in NAMES {
        crash_and_remove_history(&mut world, name);
    }
    world.restart("n1")?.restart("n2")?.run_for(secs(10))?.restart("n3")?;
    settle(&mut world)?;
    assert_eq!(get(&mut world, "n3")?, Some(b"kept".to_vec()));
    Ok(())
}

#[test]
fn a_sole_voter_that_lost_its_disk_rejoins_its_cluster() -> Result<(), Failure> {
    let mut world = cluster(1)?;
    world.lose_disk("n1").restart("n1")?;
    settle(&mut world)
}

#[test]
fn a_log_of_another_founding_of_a_group_serves_no_read() -> Result<(), Failure> {
    let mut world = cluster(3)?;
    for _ in 0..20 {
        put(&mut world, "old")?;
    }
    // Without its history the node is admitted, so only the group can detect it.
    crash_and_remove_history(&mut world, "n3");
    let old_disk = world.take_disk("n3");
    world.lose_disk("n1").lose_disk("n2").restart("n1")?.restart("n2")?.restart("n3")?;
    settle(&mut world)?;
    put(&mut world, "new")?;
    world.insert_disk("n3", old_disk).restart("n3")?;
    settle(&mut world)?;
    for _ in 0..3 {
        if let Ok(read) = get(&mut world, "n3") {
            assert_eq!(read, Some(b"new".to_vec()));
        }
    }
    assert_eq!(world.at("n3", |node| node.raft().unwrap().foreign_groups()).unwrap(), ["main"]);
    Ok(())
}

/// Starts n2 and n3 with n1 as their only seed, and then retires n1.
fn cluster_without_its_seed() -> Result<World, Failure> {
    let mut world = World::new(2);
    let seed = world.start("n1")?.addr("n1");
    for name in ["n2", "n3"] {
        world.start_with(name, move |node| node.join([seed]))?;
    }
    world.until(members(NAMES), secs(30))?.on("n1", async |node| node.shutdown().await)?;
    world.crash("n1").run_for(secs(10))?;
    Ok(world)
}

#[test]
fn nodes_whose_seeds_are_gone_find_each_other_after_a_power_loss() -> Result<(), Failure> {
    let mut world = cluster_without_its_seed()?;
    world.power_off("n2").power_off("n3").restart("n2")?.restart("n3")?;
    world.until(members(["n2", "n3"]), secs(30)).map(drop)
}

#[test]
fn the_review_names_a_dead_seed() -> Result<(), Failure> {
    let mut world = cluster_without_its_seed()?;
    let report = world.on("n2", async |node| node.review().report().await)?;
    let evidence = &report.finding("MEMBER-003").unwrap().evidence;
    let expected = format!("no member is at {}", world.addr("n1"));
    assert!(evidence.iter().any(|line| line.contains(&expected)), "{evidence:?}");
    Ok(())
}

#[test]
fn health_is_truthful_with_wiped_voters_and_returning_disks() -> Result<(), Failure> {
    let scenario = scenarios::find("health").unwrap();
    scenario.run(RunOptions { seed: 1, steps: scenario.steps }).map(drop)
}

#[test]
fn a_restored_cluster_without_raft_refuses_a_disk_from_before() -> Result<(), Failure> {
    let count = |world: &World| world.at("n1", |node| node.crdt().get(b"hits").unwrap().count());
    let mut world = World::new(3);
    world.start("n1")?.start("n2")?.start("n3")?.until(members(NAMES), secs(30))?;
    world.at("n3", |node| node.crdt().add("hits", 5).map(drop).unwrap());
    let old_disk = world.run_for(secs(5))?.take_disk("n3");
    world.lose_disk("n1").lose_disk("n2").restart("n1")?.restart("n2")?;
    world.until(members(["n1", "n2"]), secs(30))?.on("n1", async |node| {
        node.transport().mark_restored();
        node.crdt().add("hits", 5).map(drop).unwrap();
    })?;
    // The mark must survive a restart of all who know it.
    world.run_for(secs(5))?.power_off("n1").power_off("n2").restart("n1")?.restart("n2")?;
    world.insert_disk("n3", old_disk).restart("n3")?.run_for(secs(20))?;
    assert_eq!(count(&world), Some(5));
    assert_eq!(world.at("n1", |node| node.transport().foreign_nodes().len()), Some(1));
    world.lose_disk("n3").restart("n3")?;
    settle(&mut world)
}

#[test]
fn a_new_node_that_restarts_before_it_meets_a_restored_cluster_is_admitted() -> Result<(), Failure>
{
    let mut world = cluster(3)?;
    world.on("n1", async |node| node.transport().mark_restored())?;
    world.run_for(secs(5))?.isolate("n3").lose_disk("n3").restart("n3")?.run_for(secs(5))?;
    world.crash("n3").heal().restart("n3")?;
    settle(&mut world)
}

/// Moves the vote away from the sole first voter, and starts that node with an empty disk.
fn wipe_the_first_voter(before_start: impl FnOnce(&mut World)) -> Result<World, Failure> {
    let mut world = cluster(1)?;
    put(&mut world, "kept")?;
    let moved = world.on("n1", async |node| {
        let voters = ["n2", "n3"].map(|name| name.parse().unwrap()).into();
        node.raft().unwrap().set_members("main", &voters, &[].into(), secs(20)).await
    })?;
    moved.unwrap();
    before_start(world.run_for(secs(3))?.lose_disk("n1"));
    world.restart("n1")?;
    Ok(world)
}

#[test]
fn a_wiped_first_voter_waits_for_slow_seeds_before_it_founds_the_group() -> Result<(), Failure> {
    let mut world = wipe_the_first_voter(|it| _ = it.pause("n2", secs(1)).pause("n3", secs(1)))?;
    settle(&mut world)?;
    assert_eq!(get(&mut world, "n1")?, Some(b"kept".to_vec()));
    assert_eq!(world.at("n1", |node| node.raft().unwrap().foreign_groups().len()), Some(0));
    Ok(())
}

#[test]
fn a_second_founding_inside_the_cluster_stops_and_is_not_ready() -> Result<(), Failure> {
    let mut world = wipe_the_first_voter(|it| _ = it.crash("n2").crash("n3"))?;
    put(&mut world, "of the second founding")?;
    settle(world.restart("n2")?.restart("n3")?)?;
    assert_eq!(get(world.run_for(secs(6))?, "n1")?, Some(b"kept".to_vec()));
    let reason = world.on("n1", async |node| catalogue(&node).unready_reason().await)?;
    assert!(reason.is_some_and(|it| it.contains("second founding")));
    Ok(())
}

#[test]
fn a_wiped_first_voter_without_seeds_regains_its_vote() -> Result<(), Failure> {
    for away in [0, 1, 60] {
        let mut world = World::new(away);
        world.start_with("n1", |node| node.raft_voters(["n1"]).set("cluster.seeds", ""))?;
        for name in ["n2", "n3"] {
            world.start_with(name, |node| node.raft_voters(["n1"]))?;
        }
        settle(&mut world)?;
        put(&mut world, "kept")?;
        world.on("n1", async |node| {
            let voters = NAMES.map(|name| name.parse().unwrap()).into();
            node.raft().unwrap().set_members("main", &voters, &[].into(), secs(20)).await.unwrap();
        })?;
        world.run_for(secs(3))?.lose_disk("n1").run_for(secs(away))?.restart("n1")?;
        world.run_for(secs(10))?.crash("n2").run_for(secs(5))?;
        assert_eq!(get(&mut world, "n1")?, Some(b"kept".to_vec()), "after {away} s");
    }
    Ok(())
}

#[test]
fn a_second_founding_stops_when_it_takes_the_history_of_nodes_without_a_vote() -> Result<(), Failure>
{
    let mut world = cluster(1)?;
    world.crash("n2").crash("n3").lose_disk("n1").restart("n1")?;
    put(&mut world, "of the second founding")?;
    settle(world.restart("n2")?.restart("n3")?)?;
    assert!(put(&mut world, "refused").is_err());
    Ok(())
}

#[test]
fn a_history_alone_keeps_main_from_being_founded_again() -> Result<(), Failure> {
    for is_restored in [false, true] {
        let mut world = World::new(1);
        world.start_with("n1", |node| node.raft_voters(["n1"]))?.start("n2")?.start("n3")?;
        settle(&mut world)?;
        if is_restored {
            world.at("n2", |node| node.transport().mark_restored());
            settle(&mut world)?;
        }
        settle(world.lose_disk("n1").restart("n1")?)?;
        let reason = world.on("n1", async |node| catalogue(&node).unready_reason().await)?;
        assert!(reason.is_some_and(|it| it.contains("group main existed")));
    }
    Ok(())
}

#[test]
fn main_is_founded_under_a_history_that_a_program_has_set() -> Result<(), Failure> {
    let mut world = World::new(1);
    for name in NAMES {
        world.start_with(name, |node| node.raft_voters(NAMES))?;
        world.at("n1", |node| {
            node.transport().found_history(&purlin_net::History::new([7]).unwrap())
        });
    }
    settle(&mut world)?;
    put(world.run_for(secs(10))?, "stored")
}

#[test]
fn a_second_founding_stops_even_if_it_has_added_a_voter() -> Result<(), Failure> {
    let mut world = wipe_the_first_voter(|it| _ = it.crash("n2").crash("n3"))?;
    world
        .run_for(secs(20))?
        .start_with("n4", |node| node.raft_voters(["n1"]))?
        .run_for(secs(10))?;
    world.on("n1", async |node| {
        let voters = ["n1", "n4"].map(|name| name.parse().unwrap()).into();
        node.raft().unwrap().set_members("main", &voters, &[].into(), secs(20)).await.unwrap();
    })?;
    put(world.run_for(secs(5))?, "of the second founding")?;
    world.restart("n2")?.restart("n3")?.run_for(secs(12))?;
    assert!(put(&mut world, "refused").is_err());
    assert_eq!(get(&mut world, "n2")?, Some(b"kept".to_vec()));
    Ok(())
}

#[test]
fn a_second_founding_stops_even_if_the_first_ran_for_only_a_second() -> Result<(), Failure> {
    let mut world = World::new(1);
    // These seeds never start, so the first voter waits for them before it founds the history.
    ["s1", "s2", "s3", "s4"].into_iter().for_each(|name| _ = world.add_stopped(name, |node| node));
    for name in NAMES {
        world.start_with(name, |node| node.raft_voters(["n1"]))?;
    }
    let set = async |node: Node| {
        let voters = ["n2", "n3"].map(|name| name.parse().unwrap()).into();
        node.raft().unwrap().set_members("main", &voters, &[].into(), secs(20)).await
    };
    world.run_for(secs(1))?.on("n1", set)?.unwrap();
    world.run_for(secs(1))?.crash("n2").crash("n3").lose_disk("n1").restart("n1")?;
    put(world.run_for(secs(15))?, "second")?;
    world.restart("n2")?.restart("n3")?.run_for(secs(10))?;
    let reason = world.on("n1", async |node| catalogue(&node).unready_reason().await)?;
    assert!(reason.is_some_and(|it| it.contains("second founding")));
    Ok(())
}

#[test]
fn a_wiped_first_voter_without_a_vote_is_ready_once_it_reaches_main() -> Result<(), Failure> {
    thread_local! {
        static FOUNDED: std::cell::Cell<&'static str> = const { std::cell::Cell::new("false") };
    }
    let mut world = World::new(1);
    for name in NAMES {
        world
            .start_with(name, |node| node.raft_voters(["n1"]).set("raft.founded", FOUNDED.get()))?;
    }
    let set = async |node: Node| {
        let voters = ["n2", "n3"].map(|name| name.parse().unwrap()).into();
        node.raft().unwrap().set_members("main", &voters, &[].into(), secs(20)).await
    };
    world.run_for(secs(8))?.on("n1", set)?.unwrap();
    FOUNDED.set("true");
    world.isolate("n1").lose_disk("n1").restart("n1")?.run_for(secs(15))?;
    let reason = async |node: Node| catalogue(&node).unready_reason().await;
    assert!(world.on("n1", reason)?.is_some_and(|it| it.contains("group main existed")));
    assert_eq!(world.heal().run_for(secs(20))?.on("n1", reason)?, None);
    Ok(())
}
