//! Nodes that return with their old disks, after a recovery has counted them as lost or after a mistake.
//!
//! These tests need several complete nodes.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use purlin::{
    Node,
    events::NewEvent,
    tables::{Definition, Json},
};
use purlin_sim::{World, ms, secs};

use crate::catalogue::{NAMES, catalogue, cluster, names, recover, with_spares};

/// Returns a cluster that `c` has recovered alone. `a` and `b` are stopped, and have their disks.
fn recovered_on_c() -> World {
    let mut world = with_spares(&[]);
    let fill = async |node: Node| {
        node.shards().create("s", 6).await.unwrap();
        let table = node.tables().create(&Definition::new("t", ["id"])).await.unwrap();
        table.put(&Json::parse(r#"{"id":1}"#).unwrap()).await.unwrap();
    };
    world.on("a", fill).unwrap();
    world.run_for(secs(5)).unwrap().crash("a").crash("b");
    world.run_for(secs(10)).unwrap().on("c", recover).unwrap();
    world
}

/// Returns a cluster whose only shard is on `d`, `e` and `f`.
pub(crate) fn with_shard_on_spares() -> World {
    let mut world = cluster(|node| node.set("shards.host", "false"));
    for name in ["d", "e", "f"] {
        world.start_with(name, |node| node.raft_voters(NAMES)).unwrap();
    }
    let create = async |node: Node| drop(node.shards().create("s", 1).await.unwrap());
    world.run_for(secs(5)).unwrap().on("a", create).unwrap();
    world.run_for(secs(5)).unwrap();
    world
}

async fn put_in_shard(node: Node) -> bool {
    node.shards().open("s").await.unwrap().put("k", "").await.is_ok()
}

#[test]
fn all_groups_grow_although_lost_nodes_have_returned() {
    let mut world = recovered_on_c();
    world.restart("a").unwrap().restart("b").unwrap().run_for(secs(10)).unwrap();
    for name in ["d", "e"] {
        world.start_with(name, |node| node.raft_voters(NAMES)).unwrap();
    }
    let tolerated = async |node: Node| {
        let groups = catalogue(&node).survey().await.majorities(&names(""));
        Vec::from_iter(groups.iter().map(|it| it.tolerates(&names(""))))
    };
    // The groups are `main`, the tables and the shards.
    assert_eq!(world.run_for(secs(60)).unwrap().on("c", tolerated).unwrap(), [Some(1); 8]);
    let reason = async |node: Node| catalogue(&node).unready_reason().await;
    assert_eq!(world.on("e", reason).unwrap(), None);
}

#[test]
fn a_log_that_a_recovery_has_excluded_gets_no_vote() {
    let mut world = recovered_on_c();
    world.start_with("d", |node| node.raft_voters(NAMES)).unwrap();
    world.run_for(secs(20)).unwrap().restart("a").unwrap().run_for(secs(5)).unwrap();
    let add = async |node: Node| {
        node.raft().unwrap().set_members("main", &names("a c d"), &names(""), secs(10)).await
    };
    let refusal = world.on("c", add).unwrap().unwrap_err().to_string();
    assert!(refusal.contains("purlin recover"), "{refusal}");
}

#[test]
fn a_node_without_a_log_does_not_use_the_old_majority_after_a_recovery() {
    let spares = ["d", "e", "f"];
    let mut world = with_spares(&spares);
    world.crash("a").crash("b").run_for(secs(10)).unwrap().on("c", recover).unwrap();
    let main = |node: &Node| node.raft().unwrap().status_of("main").unwrap().voters;
    let voters = world.run_for(secs(30)).unwrap().at("c", main).unwrap();
    let other = spares.into_iter().find(|it| voters.is_disjoint(&names(it))).unwrap();
    voters.iter().for_each(|it| _ = world.crash(it.as_str()));
    world.restart("a").unwrap().restart("b").unwrap();
    let is_served = async |node: Node| {
        let kv = node.kv().unwrap();
        [kv.get("k").await.is_ok(), kv.put("k", "").await.is_ok()]
    };
    assert_eq!(world.run_for(secs(10)).unwrap().on(other, is_served).unwrap(), [false; 2]);
    world.crash(other).restart(other).unwrap().run_for(secs(10)).unwrap();
    assert_eq!(world.on(other, is_served).unwrap(), [false; 2], "after a restart");
    voters.iter().for_each(|it| _ = world.restart(it.as_str()).unwrap());
    assert_eq!(world.run_for(secs(20)).unwrap().on(other, is_served).unwrap(), [true; 2]);
}

#[test]
fn the_old_majority_of_a_recovered_shard_serves_only_after_another_recovery() {
    let mut world = with_shard_on_spares();
    world.crash("e").crash("f");
    world.run_for(secs(10)).unwrap().on("a", recover).unwrap();
    world.run_for(secs(5)).unwrap().crash("d").restart("e").unwrap().restart("f").unwrap();
    world.run_for(secs(10)).unwrap();
    assert_eq!(["a", "e"].map(|name| world.on(name, put_in_shard).unwrap()), [false; 2]);
    world.on("a", recover).unwrap();
    assert!(world.run_for(secs(10)).unwrap().on("a", put_in_shard).unwrap());
}

#[test]
fn the_old_majority_stops_when_it_meets_a_voter_that_it_does_not_know() {
    let mut world = with_spares(&["d", "e"]);
    world.crash("a").crash("b").run_for(secs(10)).unwrap().on("c", recover).unwrap();
    world.run_for(secs(30)).unwrap().crash("c").restart("a").unwrap().restart("b").unwrap();
    let is_stopped = |node: &Node| node.raft().unwrap().replicas()["main"].is_excluded;
    world.run_for(secs(3)).unwrap();
    assert_eq!(["a", "b"].map(|name| world.at(name, is_stopped)), [Some(true); 2]);
}

#[test]
fn the_later_of_two_independent_recoveries_stops_the_logs_of_the_earlier() {
    let mut world = recovered_on_c();
    world.crash("c").restart("a").unwrap().run_for(secs(10)).unwrap().on("a", recover).unwrap();
    world.run_for(secs(2)).unwrap().restart("c").unwrap().run_for(secs(5)).unwrap();
    let stopped =
        |node: &Node| node.raft().unwrap().replicas().values().filter(|it| it.is_excluded).count();
    // The groups are `main`, the tables and the shards.
    assert_eq!(["a", "c"].map(|name| world.at(name, stopped)), [Some(0), Some(8)]);
}

#[test]
fn a_recovery_continues_from_stopped_logs_once_the_recovered_one_is_lost() {
    for (restarts, is_replaced) in [(false, false), (true, false), (false, true)] {
        let mut world = recovered_on_c();
        world.restart("a").unwrap().restart("b").unwrap().run_for(secs(10)).unwrap().crash("c");
        if restarts {
            world.crash("a").crash("b").restart("a").unwrap().restart("b").unwrap();
        }
        if is_replaced {
            world.lose_disk("c").restart("c").unwrap();
        }
        world.run_for(secs(10)).unwrap().on("b", recover).unwrap();
        let has_data = async |node: Node| {
            let table = node.tables().create(&Definition::new("t", ["id"])).await.unwrap();
            table.info().await.unwrap().rows == 1 && put_in_shard(node).await
        };
        assert!(world.run_for(secs(30)).unwrap().on("a", has_data).unwrap());
        world.crash("a").crash("b").restart("a").unwrap().restart("b").unwrap();
        assert!(world.run_for(secs(10)).unwrap().on("b", has_data).unwrap());
    }
}

#[test]
fn a_recovery_from_the_stopped_log_of_a_sole_voter_raises_its_numbers() {
    let mut world = cluster(|node| node);
    let next = async |node: Node| {
        let number = node.coordinator().unwrap().sequence("ids").next().await.unwrap();
        (node.kv().unwrap().get("key").await.unwrap().revision, number)
    };
    world.on("a", next).unwrap();
    world.run_for(secs(2)).unwrap().crash("b").crash("c").run_for(secs(10)).unwrap();
    world.on("a", recover).unwrap();
    world.crash("a").restart("b").unwrap().run_for(secs(10)).unwrap().on("b", recover).unwrap();
    let lost = world.on("b", next).unwrap();
    world.restart("a").unwrap().run_for(secs(10)).unwrap().crash("b").run_for(secs(10)).unwrap();
    world.on("a", recover).unwrap();
    let now = world.on("a", next).unwrap();
    assert!(now.0 > lost.0 && now.1 > lost.1, "{now:?} after {lost:?}");
}

#[test]
fn of_two_recoveries_in_one_second_one_stops_all_its_logs() {
    for gap in [0, 1, 300] {
        let mut world = with_spares(&[]);
        let create = async |node: Node| drop(node.shards().create("s", 2).await.unwrap());
        world.on("a", create).unwrap();
        world.run_for(secs(5)).unwrap().crash("b").isolate("c").run_for(secs(10)).unwrap();
        world.spawn("a", recover).run_for(ms(gap)).unwrap().spawn("c", recover);
        world.run_for(secs(20)).unwrap().heal().run_for(secs(10)).unwrap();
        let stopped = |node: &Node| {
            node.raft().unwrap().replicas().values().filter(|it| it.is_excluded).count()
        };
        let stopped = ["a", "c"].map(|name| world.at(name, stopped).unwrap());
        assert!(stopped == [3, 0] || (gap < 300 && stopped == [0, 3]), "{gap} ms: {stopped:?}");
    }
}

#[test]
fn the_majority_of_a_shard_from_one_recovery_does_not_serve_after_the_next() {
    let mut world = with_shard_on_spares();
    world.crash("e").crash("f");
    world.run_for(secs(10)).unwrap().on("a", recover).unwrap();
    world.start_with("g", |node| node.raft_voters(NAMES)).unwrap();
    world.run_for(secs(20)).unwrap().crash("d").crash("g").restart("e").unwrap();
    world.run_for(secs(10)).unwrap().on("a", recover).unwrap();
    world.run_for(secs(5)).unwrap().crash("e").restart("d").unwrap().restart("g").unwrap();
    world.run_for(secs(10)).unwrap();
    assert_eq!(["a", "d", "g"].map(|name| world.on(name, put_in_shard).unwrap()), [false; 3]);
    world.on("a", recover).unwrap();
    assert!(world.run_for(secs(10)).unwrap().on("a", put_in_shard).unwrap());
}

#[test]
fn a_shard_that_is_recovered_on_a_former_voter_grows_again() {
    let mut world = with_shard_on_spares();
    world.crash("d").start_with("g", |node| node.raft_voters(NAMES)).unwrap();
    world.run_for(secs(90)).unwrap().crash("e").crash("f").crash("g").restart("d").unwrap();
    world.run_for(secs(10)).unwrap().on("a", recover).unwrap();
    world.start_with("h", |node| node.raft_voters(NAMES)).unwrap().run_for(secs(30)).unwrap();
    let voters = |node: &Node| node.raft().unwrap().statuses().remove(0).voters;
    assert_eq!(world.at("d", voters), Some(names("d h")));
}

#[test]
fn two_recoveries_at_once_recover_a_group_once() {
    let mut world = with_spares(&[]);
    world.crash("a").crash("b").run_for(secs(10)).unwrap();
    let twice = async |node: Node| {
        let catalogue = catalogue(&node);
        let steps = catalogue.complete_survey().await.recovery();
        let (one, other) = tokio::join!(catalogue.recover(&steps), catalogue.recover(&steps));
        Vec::from_iter(one.into_values().chain(other.into_values()))
    };
    let failures = world.on("c", twice).unwrap();
    assert!(
        matches!(&failures[..], [(why, false)] if why.contains("has a leader")),
        "{failures:?}"
    );
}

#[test]
fn lost_nodes_that_return_do_not_bring_back_a_removed_store() {
    let mut world = recovered_on_c();
    world.on("c", async |node| node.shards().remove("s").await).unwrap().unwrap();
    world.run_for(secs(60)).unwrap().restart("a").unwrap().restart("b").unwrap();
    let records =
        async |node: Node| node.kv().unwrap().scan("raft/shards/", None, 1).await.unwrap();
    assert!(world.run_for(secs(30)).unwrap().on("c", records).unwrap().entries.is_empty());
}

#[test]
fn frozen_voters_that_resume_after_a_recovery_acknowledge_no_write() {
    for leader in NAMES {
        let mut world = with_spares(&[]);
        let lead = async move |node: Node| {
            node.raft().unwrap().transfer("main", &leader.parse().unwrap(), secs(5)).await
        };
        world.on("a", lead).unwrap().unwrap();
        world.pause("a", secs(30)).pause("b", secs(30));
        world.run_for(secs(10)).unwrap().on("c", recover).unwrap();
        let lost = Arc::new(AtomicUsize::new(0));
        for name in ["a", "b"] {
            // The frozen nodes reach each other first.
            world.delay_between("c", name, ms(250), ms(0));
            let lost = Arc::clone(&lost);
            world.spawn(name, async move |node: Node| {
                loop {
                    // The recovered group counts its revisions from the time.
                    let written = node.kv().unwrap().put("k", "").await;
                    let is_lost = written.is_ok_and(|it| it.revision < 1 << 40);
                    lost.fetch_add(is_lost.into(), Ordering::Relaxed);
                    tokio::time::sleep(ms(20)).await;
                }
            });
        }
        world.run_for(secs(25)).unwrap();
        assert_eq!(lost.load(Ordering::Relaxed), 0, "{leader} was the leader");
    }
}

#[test]
fn frozen_voters_that_resume_work_without_a_voter_that_is_down() {
    let mut world = with_spares(&[]);
    world.crash("c").pause("a", secs(30)).pause("b", secs(30)).run_for(secs(31)).unwrap();
    let put = async |node: Node| node.kv().unwrap().put("k", "").await.map(drop);
    world.on("a", put).unwrap().unwrap();
}

#[test]
fn disks_that_were_swapped_by_mistake_vote_again_under_their_own_names() {
    let mut world = with_spares(&[]);
    let put = async |node: Node| node.kv().unwrap().put("k", "").await.map(|it| it.revision).ok();
    let swap = |world: &mut World| {
        let (of_a, of_b) = (world.take_disk("a"), world.take_disk("b"));
        world.insert_disk("a", of_b).insert_disk("b", of_a).run_for(secs(1)).unwrap();
        world.restart("a").unwrap().restart("b").unwrap().run_for(secs(10)).unwrap();
    };
    let before = world.on("c", put).unwrap();
    swap(&mut world);
    assert_eq!(world.on("c", put).unwrap(), None, "the disks may be copies");
    let alarms = world.on("a", async |node: Node| node.host().alarms().await).unwrap();
    assert!(alarms.iter().any(|it| it.text.contains("the Raft log of b")), "{alarms:?}");
    swap(&mut world);
    assert!(world.on("c", put).unwrap() > before);
}

#[test]
fn a_voter_that_has_run_with_an_empty_disk_votes_again_with_its_own() {
    let mut world = with_spares(&[]);
    let own = world.take_disk("b");
    world.restart("b").unwrap().run_for(secs(10)).unwrap();
    world.insert_disk("b", own).restart("b").unwrap().run_for(secs(20)).unwrap();
    let put = async |node: Node| node.kv().unwrap().put("k", "").await.map(drop);
    world.crash("c").on("b", put).unwrap().unwrap();
}

#[test]
fn a_lost_node_that_returns_keeps_all_its_logs_until_the_next_recovery() {
    let mut world = recovered_on_c();
    let kept_later = |world: &mut World| {
        let logs = world.run_for(secs(30)).unwrap().at("a", |node| node.raft().unwrap().replicas());
        logs.unwrap().values().filter(|it| it.is_excluded && it.last.is_some()).count()
    };
    // The groups are `main`, the tables and the shards.
    assert_eq!(kept_later(world.restart("a").unwrap()), 8);
    world.on("c", recover).unwrap();
    assert_eq!(kept_later(&mut world), 0);
}

#[test]
fn returning_voters_leave_the_record_of_a_scope_that_was_founded_again_unchanged() {
    const GROUP: &str = "purlin.events.e";
    let append = async |node: Node| {
        node.event_store().scope("e").unwrap().append([NewEvent::new("Noted", "")]).await.map(drop)
    };
    let record = async |node: Node| {
        let key = format!("raft/catalogue/groups/{GROUP}");
        node.kv().unwrap().get(&key).await.unwrap().entry.unwrap().modified
    };
    let mut world = with_spares(&[]);
    world.crash("c").run_for(secs(5)).unwrap().on("a", append).unwrap().unwrap();
    world.run_for(secs(5)).unwrap().crash("a").crash("b").restart("c").unwrap();
    world.run_for(secs(10)).unwrap().on("c", recover).unwrap();
    world.on("c", append).unwrap().unwrap();
    let before = world.run_for(secs(5)).unwrap().on("c", record).unwrap();
    // The old logs elect a leader before they meet the survivor.
    world.isolate("c").restart("a").unwrap().restart("b").unwrap().run_for(secs(10)).unwrap();
    assert_eq!(world.heal().run_for(secs(30)).unwrap().on("c", record).unwrap(), before);
    for name in ["a", "b"] {
        let is_stopped = |node: &Node| node.raft().unwrap().replicas()[GROUP].is_excluded;
        assert_eq!(world.at(name, is_stopped), Some(true), "{name}");
    }
}
