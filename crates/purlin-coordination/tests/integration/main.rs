//! Tests the coordination client against real nodes in one process.

#![expect(clippy::unwrap_used, reason = "a broken fixture is a failed test")]

#[expect(dead_code, reason = "the consensus tests use the rest")]
#[path = "../../../purlin-consensus/tests/integration/fixture.rs"]
mod fixture;

use std::collections::BTreeSet;

use fixture::{TestCluster, names, until_done};
use futures_util::{FutureExt as _, StreamExt};
use purlin_coordination::{Coordination, Coordinator, client::LockOptions};
use purlin_fixtures::{TIMEOUT, until};
use purlin_services::{Holding as _, KvStore, LockService};

/// Starts a sole voter and a node outside its group.
async fn member_and_client() -> (TestCluster, [Coordinator; 2]) {
    let world = TestCluster::of(2, 1).await;
    let mut nodes = Vec::new();
    for node in &world.nodes {
        let group = node.raft.group::<Coordination>("keys", &world.voters).await.unwrap();
        nodes.push(Coordinator::new(group).within(TIMEOUT));
    }
    (world, nodes.try_into().unwrap())
}

/// A removed member receives no entries, so its log shows neither its removal nor the grant.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_removed_while_it_waits_for_a_lock_still_gets_it() {
    let world = TestCluster::of(4, 4).await;
    let mut nodes = Vec::new();
    for node in &world.nodes {
        let group = node.raft.group::<Coordination>("locks", &world.voters).await.unwrap();
        nodes.push(Coordinator::new(group).within(TIMEOUT));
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
    until_done("the claim is queued", queue).await;
    let (voters, no_learners) = (names(["n1", "n2", "n3"]), BTreeSet::new());
    let set = || world.nodes[0].raft.set_members("locks", &voters, &no_learners, TIMEOUT);
    until_done("the node is removed", set).await;
    nodes[0].kv().put("k", "v").await.unwrap();
    held.release(TIMEOUT).await;
    let got = tokio::time::timeout(TIMEOUT, waits).await.expect("the lock is free");
    assert!(got.unwrap().unwrap().is_held());
    assert!(removed.kv().get("k").await.unwrap().entry.is_some());
    assert!(!removed.group().is_member());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_waits_at_a_barrier_until_all_parties_arrive() {
    let world = TestCluster::of(2, 1).await;
    let mut nodes = Vec::new();
    for node in &world.nodes {
        let group = node.raft.group::<Coordination>("barriers", &world.voters).await.unwrap();
        nodes.push(Coordinator::new(group).within(TIMEOUT));
    }
    let outside = nodes[1].barrier("b", 2);
    let waits = tokio::spawn(async move { outside.wait(TIMEOUT * 10, "outside").await });
    let arrived = |machine: &Coordination| (0..9).any(|round| machine.round("b", round).is_some());
    until("one party has arrived", || nodes[0].group().stale(arrived).unwrap().into_inner()).await;
    nodes[0].barrier("b", 2).wait(TIMEOUT * 10, "inside").await.unwrap();
    tokio::time::timeout(TIMEOUT, waits).await.expect("all parties have arrived").unwrap().unwrap();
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
        let rest = tokio::time::timeout(TIMEOUT, watch.collect::<Vec<_>>()).await.unwrap();
        assert!(matches!(rest[..], [Err(_)]), "{rest:?}");
    }
}

#[tokio::test]
async fn an_election_stream_ends_when_its_node_stops() {
    let (world, [member, _]) = member_and_client().await;
    let mut observer = member.elections().observe("e");
    assert_eq!(StreamExt::next(&mut observer).await, Some(Ok(None)));
    world.nodes[0].raft.stop().await;
    let rest = tokio::time::timeout(TIMEOUT, observer.collect::<Vec<_>>()).await.unwrap();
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

#[tokio::test]
async fn generic_code_that_writes_literals_can_be_spawned() {
    async fn write(backend: &(impl LockService + KvStore)) -> u64 {
        let guard = backend.lock("l", LockOptions::default()).await.unwrap();
        guard.fenced_write_boxed("k", "1").await.unwrap();
        let written = backend.put_boxed("k", "2").await.unwrap();
        backend.compare_and_set_boxed("k", written.revision, "3").await.unwrap().version
    }
    let (_world, [member, _]) = member_and_client().await;
    let task = tokio::spawn(async move {
        let guard = member.locks().lock("other", LockOptions::default()).await.unwrap();
        guard.fenced_write("k", "0").await.unwrap();
        write(&member).await
    });
    assert_eq!(task.await.unwrap(), 4);
}

#[tokio::test]
async fn only_an_unconditional_write_under_a_lock_counts_as_unfenced() {
    let (_world, [member, _]) = member_and_client().await;
    let kv = member.kv();
    kv.put("k", "before").await.unwrap();
    let options = LockOptions { ttl: TIMEOUT * 10, ..LockOptions::default() };
    let guard = member.locks().lock("l", options).await.unwrap();
    let written = guard.fenced_write("k", "fenced").await.unwrap();
    kv.put_if("k", "conditional", written.version).await.unwrap();
    assert_eq!(member.write_counts(), (1, 0));
    kv.put("k", "unfenced").await.unwrap();
    drop(guard);
    kv.put("k", "after").await.unwrap();
    assert_eq!(member.write_counts(), (1, 1));
}
