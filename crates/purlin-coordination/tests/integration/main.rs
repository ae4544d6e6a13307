//! Tests the coordination client against real nodes in one process.

#![expect(clippy::unwrap_used, reason = "a broken fixture is a failed test")]

#[expect(dead_code, reason = "the consensus tests use the rest")]
#[path = "../../../purlin-consensus/tests/integration/fixture.rs"]
mod fixture;
#[path = "../../../purlin-net/tests/loopback/mod.rs"]
mod loopback;

use std::collections::BTreeSet;

use fixture::{World, names, until_done};
use futures_util::{FutureExt as _, StreamExt};
use loopback::{PATIENCE, until};
use purlin_coordination::{Coordination, Coordinator, client::LockOptions};

/// Starts a sole voter and a node outside its group.
async fn member_and_client() -> (World, [Coordinator; 2]) {
    let world = World::of(2, 1).await;
    let mut nodes = Vec::new();
    for node in &world.nodes {
        let group = node.raft.group::<Coordination>("keys", &world.voters).await.unwrap();
        nodes.push(Coordinator::new(group).within(PATIENCE));
    }
    (world, nodes.try_into().unwrap())
}

/// A removed member receives no entries, so its log shows neither its removal nor the grant.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_removed_while_it_waits_for_a_lock_gets_it_in_its_turn() {
    let world = World::of(4, 4).await;
    let mut nodes = Vec::new();
    for node in &world.nodes {
        let group = node.raft.group::<Coordination>("locks", &world.voters).await.unwrap();
        nodes.push(Coordinator::new(group).within(PATIENCE));
    }
    let held = nodes[0].locks().lock("l", LockOptions::default()).await.unwrap();
    let removed = nodes.pop().unwrap();
    let waits = tokio::spawn({
        let locks = removed.locks();
        async move { locks.lock("l", LockOptions::default()).await }
    });
    let queue = async || {
        let claims = nodes[0].locks().held("l").await.unwrap();
        if claims.is_some_and(|claims| claims.waiting == 1) { Ok(()) } else { Err(()) }
    };
    until_done("it waits", queue).await;
    let (voters, nobody) = (names(["n1", "n2", "n3"]), BTreeSet::new());
    let set = || world.nodes[0].raft.set_members("locks", &voters, &nobody, PATIENCE);
    until_done("it is removed", set).await;
    nodes[0].kv().put("k", "v").await.unwrap();
    held.release(PATIENCE).await;
    let got = tokio::time::timeout(PATIENCE, waits).await.expect("the lock is free");
    assert!(got.unwrap().unwrap().is_held());
    assert!(removed.kv().get("k").await.unwrap().entry.is_some());
    assert!(!removed.group().is_member());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_no_member_waits_at_a_barrier_until_all_are_there() {
    let world = World::of(2, 1).await;
    let mut nodes = Vec::new();
    for node in &world.nodes {
        let group = node.raft.group::<Coordination>("barriers", &world.voters).await.unwrap();
        nodes.push(Coordinator::new(group).within(PATIENCE));
    }
    let outside = nodes[1].barrier("b", 2);
    let waits = tokio::spawn(async move { outside.wait(PATIENCE * 10, "outside").await });
    let arrived = |machine: &Coordination| (0..9).any(|round| machine.round("b", round).is_some());
    until("one is there", || nodes[0].group().stale(arrived).unwrap().into_inner()).await;
    nodes[0].barrier("b", 2).wait(PATIENCE * 10, "inside").await.unwrap();
    tokio::time::timeout(PATIENCE, waits).await.expect("all are there").unwrap().unwrap();
}

#[tokio::test]
async fn a_watch_stream_ends_when_its_node_stops() {
    let (world, nodes) = member_and_client().await;
    for (node, coordinator) in world.nodes.iter().zip(nodes).rev() {
        let mut watch = coordinator.kv().watch("", None).await.unwrap();
        assert_eq!(StreamExt::next(&mut watch).now_or_never(), None);
        let written = coordinator.kv().put("k", "v").await.unwrap();
        assert_eq!(watch.revision(), written.revision - 1);
        assert_eq!(StreamExt::next(&mut watch).await.unwrap().unwrap().revision, written.revision);
        node.raft.stop().await;
        let rest = tokio::time::timeout(PATIENCE, watch.collect::<Vec<_>>()).await.unwrap();
        assert!(matches!(rest[..], [Err(_)]), "{rest:?}");
    }
}

#[tokio::test]
async fn an_election_stream_ends_when_its_node_stops() {
    let (world, [member, _]) = member_and_client().await;
    let mut observer = member.elections().observe("e");
    assert_eq!(StreamExt::next(&mut observer).await, Some(Ok(None)));
    world.nodes[0].raft.stop().await;
    let rest = tokio::time::timeout(PATIENCE, observer.collect::<Vec<_>>()).await.unwrap();
    assert!(matches!(rest[..], [Err(_)]), "{rest:?}");
}

#[tokio::test]
async fn counters_continue_above_the_highest_advance() {
    let (_world, [member, client]) = member_and_client().await;
    client.kv().put("k", "v").await.unwrap();
    assert_eq!(member.group().status().unwrap().version, 1, "no upgrade is needed yet");
    client.advance(500, 900).await.unwrap();
    client.advance(5, 9).await.unwrap();
    client.advance(0, u64::MAX).await.unwrap_err();
    client.sequence("\0revision").take(2_000).await.unwrap_err();
    assert_eq!(client.kv().put("k", "v").await.unwrap().revision, 901);
    assert!(client.locks().lock("l", LockOptions::default()).await.unwrap().token() > 500);
    assert_eq!(*member.group().stale(|machine| machine.sequences().count()).unwrap(), 0);
}
