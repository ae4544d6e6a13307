//! Sharded stores on whole nodes, and the deliberate bugs that the scenario `shards` must detect.
//!
//! These tests run in the simulator because they wait for minutes of the balancer's time.

use std::collections::BTreeSet;

use purlin::{
    Node,
    coordination::{
        Coordination, Coordinator,
        client::{KvError, LockOptions},
        machine::{
            Operation, Txn,
            shard::{Control, Shard, Stage},
        },
    },
    core::Outcome,
    events::NewEvent,
    shards::{Kind, StoreState, StoreStatus},
    tables::{Definition, Json, TableError, Transaction},
};
use purlin_sim::{World, ms, secs};

use crate::events::assert_detected;

/// The first letter is the zone. The first three nodes are the voters of `main`.
const HOSTS: [&str; 6] = ["a1", "b1", "c1", "a2", "b2", "c2"];

fn start(world: &mut World, host: &'static str) {
    let started = world.start_with(host, move |node| {
        let node = node.raft_voters(&HOSTS[..3]).set("node.zone", &host[..1]).services([]);
        node.set("shards.replace_after", "5s").set("events.placement", "spread")
    });
    started.unwrap();
}

/// Returns the first `nodes` hosts with a store of four shards, which has the keys `k00` to `k39`.
fn filled(nodes: usize) -> World {
    let mut world = World::builder(1).latency(ms(2), ms(5)).build();
    HOSTS[..nodes].iter().for_each(|host| start(&mut world, host));
    world.until(purlin_sim::condition::members(&HOSTS[..nodes]), secs(20)).unwrap();
    let fill = async |node: Node| {
        let store = node.shards().create("s", 4).await.unwrap();
        for n in 0..40 {
            store.put(&format!("k{n:02}"), n.to_string()).await.unwrap();
        }
    };
    world.on("a1", fill).unwrap();
    world
}

/// Waits until the store's status is as `wanted`.
fn status(world: &mut World, wanted: impl Fn(&StoreStatus) -> bool) -> StoreStatus {
    let mut last = None;
    for _ in 0..60 {
        last = world.on("a1", async |node| node.shards().list().await.unwrap().pop()).unwrap();
        let is_still = |it: &StoreStatus| {
            it.shards.iter().all(|it| it.leader.is_some() && it.moving_to.is_none())
        };
        if let Some(found) =
            last.take_if(|it| it.state == StoreState::Ready && is_still(it) && wanted(it))
        {
            return found;
        }
        world.run_for(secs(1)).unwrap();
    }
    panic!("the store stays at {last:#?}");
}

fn replicas(status: &StoreStatus, host: &str) -> usize {
    status.shards.iter().filter(|it| it.voters.iter().any(|voter| voter.as_str() == host)).count()
}

fn logs(world: &World, host: &str) -> usize {
    world
        .at(host, |node| {
            node.raft().unwrap().statuses().iter().filter(|it| it.name != "main").count()
        })
        .unwrap()
}

/// Reads the keys in short pages.
fn assert_has_all_keys(world: &mut World, host: &str) {
    let scan = async |node: Node| {
        let (store, mut keys) = (node.shards().open("s").await.unwrap(), Vec::<String>::new());
        loop {
            let page = store.scan("k", keys.last().map(String::as_str), 7).await.unwrap();
            keys.extend(page.entries.into_iter().map(|(key, _)| key));
            if !page.has_more {
                return keys;
            }
        }
    };
    assert_eq!(world.on(host, scan).unwrap(), Vec::from_iter((0..40).map(|n| format!("k{n:02}"))));
}

#[test]
fn shards_spread_to_new_nodes_and_leave_a_lost_one_with_a_replica_in_each_zone() {
    let mut world = filled(3);
    HOSTS[3..].iter().for_each(|host| start(&mut world, host));
    let leaders =
        |it: &StoreStatus| BTreeSet::from_iter(it.shards.iter().map(|it| it.leader.clone())).len();
    status(&mut world, |it| HOSTS.iter().all(|host| replicas(it, host) == 2) && leaders(it) == 4);
    world.crash("b2");
    let store = status(&mut world, |it| replicas(it, "b2") == 0);
    assert_eq!(replicas(&store, "b1"), 4);
    assert_eq!(
        (logs(&world, "a1"), logs(&world, "c1")),
        (2, 2),
        "the logs of moved shards are deleted"
    );
    assert_has_all_keys(&mut world, "c2");
}

#[test]
fn a_node_with_a_new_disk_gets_its_replicas_back() {
    let mut world = filled(4);
    world.crash("a2").lose_disk("a2").restart("a2").unwrap().run_for(secs(10)).unwrap();
    world.crash("b1");
    assert_has_all_keys(&mut world, "a2");
}

#[test]
fn shards_work_after_a_restart_while_main_has_no_majority_and_an_alarm_names_a_lost_shard() {
    let mut world = filled(6);
    let store = status(&mut world, |_| true);
    let lost: Vec<_> =
        ["a2", "b2", "c2"].into_iter().filter(|it| replicas(&store, it) > 0).collect();
    let is_lost = |at: usize| {
        store.shards[at].voters.iter().filter(|it| lost.contains(&it.as_str())).count() > 1
    };
    let read = |world: &mut World, host| {
        let read = async |node: Node| {
            let (store, mut found) =
                (node.shards().open("s").await.unwrap().within(secs(2)), [None; 4]);
            for key in (0..40).map(|n| format!("k{n:02}")) {
                let shard = store.shard_of(&key).unwrap() as usize;
                if found[shard].is_none() {
                    found[shard] = Some(store.get(&key).await.is_ok());
                }
            }
            found.map(Option::unwrap)
        };
        world.on(host, read).unwrap()
    };
    lost.iter().for_each(|host| _ = world.crash(host));
    assert!((0..4).any(is_lost) && !(0..4).all(is_lost), "{store:?}");
    world.run_for(secs(12)).unwrap();
    assert_eq!(read(&mut world, "a1"), [0, 1, 2, 3].map(|at| !is_lost(at)));
    let alarms = HOSTS[..3]
        .iter()
        .flat_map(|host| world.on(host, async |node| node.host().alarms().await).unwrap());
    assert_eq!(alarms.filter(|it| it.code == "shard_unavailable").count(), 1);

    HOSTS[..3].iter().for_each(|host| _ = world.crash(host));
    lost.iter().for_each(|host| _ = world.restart(host).unwrap());
    world.run_for(secs(5)).unwrap();
    assert!((0..4).filter(|at| is_lost(*at)).all(|at| read(&mut world, "a2")[at]));
}

#[test]
fn a_reshard_keeps_keys_and_versions_and_ends_a_watch_with_a_gap() {
    let mut world = filled(4);
    let reshard = async |node: Node| {
        let store = node.shards().open("s").await.unwrap();
        let cursor = store.scan("", None, 1).await.unwrap().cursor;
        store.put("k00", "new").await.unwrap();
        let mut watch = store.watch("", Some(&cursor.to_string().parse().unwrap())).await.unwrap();
        assert_eq!(watch.next().await.unwrap().key, "k00");
        node.shards().reshard("s", 3).await.unwrap();
        assert!(matches!(watch.next().await, Err(KvError::Compacted(_))));
        assert_eq!(store.put_if("k00", "newer", 2).await.unwrap().version, 3);
    };
    world.on("a2", reshard).unwrap();
    status(&mut world, |it| it.shards.len() == 3);
    assert_has_all_keys(&mut world, "b1");
    assert_eq!(logs(world.run_for(secs(10)).unwrap(), "b1"), 3, "the old shards have ended");

    world.on("b1", async |node| node.shards().remove("s").await).unwrap().unwrap();
    assert_eq!(logs(world.run_for(secs(5)).unwrap(), "b1"), 0);
    let again = async |node: Node| {
        node.shards().create("s", 1).await.unwrap().get("k00").await.unwrap().entry
    };
    assert_eq!(world.on("c1", again).unwrap(), None);
}

#[test]
fn a_transaction_on_keys_or_tables_is_refused_unless_its_names_have_one_tag() {
    let transact = async |node: Node| {
        let store = node.shards().open("s").await.unwrap();
        let put = |key: &str| Operation::Put {
            key: key.to_owned(),
            value: "1".into(),
            ttl_ms: None,
            lease: None,
        };
        let txn = |keys: [&str; 2]| store.txn(Txn { then: keys.map(put).into(), ..Txn::default() });
        assert!(txn(["{x}a", "b/{x}"]).await.unwrap().0);
        assert_eq!(txn(["{x}a", "{y}b"]).await.unwrap_err().outcome(), Outcome::NotDone);

        let mut tables = Vec::new();
        for name in ["s.{x}.a", "s.{x}.b", "s.{y}.a"] {
            tables.push(node.tables().create(&Definition::new(name, ["id"])).await.unwrap());
        }
        let (row, tables) = (&Json::parse(r#"{"id":1}"#).unwrap(), &tables);
        let write = |other: usize| {
            node.tables().transact(move |tx: Transaction| async move {
                tx.put(&tables[0], row).and_then(|()| tx.put(&tables[other], row))
            })
        };
        write(1).await.unwrap();
        assert!(matches!(write(2).await, Err(TableError::CrossGroup(_))));
    };
    let mut world = filled(4);
    world.on("a2", transact).unwrap();
    let tables = world.on("b1", async |node| node.tables().list().await).unwrap().unwrap();
    assert_eq!(Vec::from_iter(tables.iter().map(|it| it.rows)), [1, 1, 0]);
}

#[test]
fn an_event_scope_is_placed_and_moved_like_a_shard() {
    let mut world = filled(6);
    let append = async |node: Node| {
        let scope = node.event_store().scope("e").unwrap();
        scope.append([NewEvent::new("Happened", "{}")]).await.map(|it| it.last)
    };
    let first = world.on("a1", append).unwrap().unwrap();
    let replace = async |node: Node| {
        let scope = node.shards().list().await.unwrap().remove(0);
        let to = HOSTS
            .iter()
            .map(|it| it.parse().unwrap())
            .find(|it| !scope.shards[0].voters.contains(it));
        node.shards().move_shard((Kind::Events, "e", 0), None, to.as_ref()).await.unwrap();
        to.unwrap()
    };
    let to = world.on("b2", replace).unwrap();
    world.run_for(secs(5)).unwrap();
    let scope = world.on("a1", async |node| node.shards().list().await.unwrap().remove(0)).unwrap();
    assert!(scope.shards[0].voters.contains(&to), "{scope:?}");
    assert!(world.on(to.as_str(), append).unwrap().unwrap() > first);
}

#[test]
fn a_read_from_a_replica_that_has_moved_is_detected() {
    assert_detected("shards", "moved-replica-serves-reads", "the history is linearizable", 1);
}

#[test]
fn a_waiter_gets_its_lock_after_a_reshard() {
    let mut world = filled(3);
    let wait = async |node: Node| {
        let (store, options) = (node.shards().open("s").await.unwrap(), LockOptions::default());
        let _held =
            store.lock("l", LockOptions { ttl: secs(12), ..options.clone() }).await.unwrap();
        let waiter = store.lock("l", LockOptions { wait: Some(secs(25)), ..options });
        let (guard, _) = tokio::join!(Box::pin(waiter), Box::pin(node.shards().reshard("s", 2)));
        guard.map(drop)
    };
    world.on("a1", wait).unwrap().unwrap();
}

#[test]
fn more_replicas_than_nodes_are_refused() {
    let changed = filled(3).on("a1", async |node| node.shards().set_replicas("s", 5).await);
    assert_eq!(changed.unwrap().unwrap_err().outcome(), Outcome::NotDone);
}

#[test]
fn a_copy_that_does_not_stop_writes_at_its_end_is_detected() {
    assert_detected("shards", "copy-without-freeze", "the history is linearizable", 1);
}

/// Gives one shard a stage that the table does not explain, as a recovery during a re-shard can.
fn with_stage(stage: Stage) -> World {
    let mut world = filled(3);
    let group = status(&mut world, |_| true).shards.swap_remove(0).group;
    let change = async move |node: Node| {
        let shard = Coordinator::new(node.raft().unwrap().opened(&group).unwrap());
        shard.control(&Control::Become(Shard { index: 0, count: 4, stage, step: 41 })).await
    };
    world.on("a1", change).unwrap().unwrap();
    world.run_for(secs(15)).unwrap();
    world
}

#[test]
fn a_shard_that_stays_frozen_without_a_reshard_is_opened() {
    let write = async |node: Node| {
        let store = node.shards().open("s").await.unwrap();
        for n in 0..40 {
            store.put(&format!("k{n:02}"), "").await.unwrap();
        }
    };
    with_stage(Stage::Frozen).on("a1", write).unwrap();
}

#[test]
fn a_store_with_a_retired_shard_is_copied_again() {
    assert_has_all_keys(&mut with_stage(Stage::Retired), "b1");
}

/// Begins a re-shard to one shard, and stops when b1 has applied the first command of the new shard.
fn begin_reshard(world: &mut World) {
    let old = status(world, |_| true).shards;
    world.spawn("a1", async |node| drop(node.shards().reshard("s", 1).await));
    let filling = |node: &Node| {
        let raft = node.raft().unwrap();
        let is_new = |name: &String| name != "main" && old.iter().all(|it| it.group != *name);
        let group = raft.names().into_iter().find(is_new)?;
        raft.opened::<Coordination>(&group)?.stale(Coordination::shard).ok()?.value
    };
    for _ in 0..10_000 {
        if world.at("b1", filling).flatten().is_some() {
            return;
        }
        world.run_for(ms(1)).unwrap();
    }
    panic!("the re-shard does not begin");
}

#[test]
fn a_reshard_keeps_all_keys_through_a_recovery_at_any_moment() {
    for delay in (0..400).step_by(50) {
        let mut world = filled(3);
        begin_reshard(&mut world);
        world.run_for(ms(delay)).unwrap();
        crate::catalogue::recover_on(&mut world, "b1", ["a1", "c1"]);
        status(&mut world, |it| it.shards.len() == 1);
        assert_has_all_keys(&mut world, "a1");
    }
}

#[test]
fn a_new_shard_that_survives_without_its_keys_refuses_reads_and_is_an_error() {
    let mut world = filled(3);
    // Its copy of the table restores the end of the re-shard.
    let witness =
        |node: purlin::NodeBuilder| node.raft_voters(&HOSTS[..3]).set("shards.host", "false");
    world.start_with("a2", witness).unwrap().run_for(secs(5)).unwrap();
    assert_has_all_keys(&mut world, "a2");
    begin_reshard(&mut world);
    status(world.crash("b1"), |it| it.shards.len() == 1);
    world.crash("a1").crash("c1").restart("b1").unwrap();
    crate::catalogue::recover_on(&mut world, "b1", ["a1", "c1"]);
    let get = async |node: Node| node.shards().open("s").await.unwrap().get("k00").await;
    world.run_for(secs(10)).unwrap().on("a2", get).unwrap().unwrap_err();
    let alarms = async |node: Node| format!("{:?}", node.host().alarms().await);
    let all: String = HOSTS[..3].iter().map(|host| world.on(host, alarms).unwrap()).collect();
    assert!(all.contains("shard 0 of the store s does not serve its keys"), "{all}");
}

#[test]
fn a_lease_that_ends_after_a_reshard_takes_its_keys() {
    let mut world = filled(3);
    let end = async |node: Node| {
        let store = node.shards().open("s").await.unwrap();
        let lease = store.lease("{t}", secs(600), "me").await.unwrap();
        let (key, lease_id) = ("{t}a".to_owned(), Some(lease.number()));
        let put = Operation::Put { key, value: "1".into(), ttl_ms: None, lease: lease_id };
        store.txn(Txn { then: vec![put], ..Txn::default() }).await.unwrap();
        node.shards().reshard("s", 2).await.unwrap();
        let is_switched = |it: &StoreStatus| it.state == StoreState::Ready && it.shards.len() == 2;
        while !node.shards().list().await.unwrap().iter().any(is_switched) {
            tokio::time::sleep(ms(100)).await;
        }
        lease.end(secs(5)).await;
        store.get("{t}a").await.unwrap().entry
    };
    assert_eq!(world.on("a1", end).unwrap(), None);
}
