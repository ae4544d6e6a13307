//! Tests services that start at the first call of their accessor.

use purlin::{
    Service,
    cache::CacheConfig,
    process::{Metadata, SpawnOptions},
    replica::StateError,
};
use purlin_testkit::{TIMEOUT, TestCluster, in_time, node_builder, until, until_async};

use crate::IdleProcess;

fn started(node: &purlin::Node) -> Vec<Service> {
    ALL.into_iter().filter(|service| node.has_started(*service)).collect()
}

const ALL: [Service; 5] =
    [Service::Data, Service::Flags, Service::Cache, Service::Names, Service::Supervisor];

/// Starts n1 with all services and n2 with none.
async fn mixed_cluster() -> TestCluster {
    TestCluster::builder()
        .configure(|n, node| if n == 2 { node.services([]) } else { node })
        .start(2)
        .await
}

#[tokio::test]
async fn every_service_starts_by_default() {
    assert_eq!(started(&node_builder("n1").start().await.unwrap()), ALL);
}

#[tokio::test]
async fn a_service_that_is_neither_selected_nor_used_never_starts() {
    let node = node_builder("n1").services([Service::Names]).start().await.unwrap();
    node.drain(None).await;
    assert_eq!(started(&node), [Service::Names]);
}

#[tokio::test]
async fn a_data_dir_starts_the_services_that_store_state() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_builder("n1").data_dir(dir.path()).services([]).start().await.unwrap();
    assert_eq!(started(&node), [Service::Data, Service::Flags, Service::Supervisor]);
    node.shutdown().await;
}

#[tokio::test]
async fn an_accessor_starts_its_service_outside_the_runtime() {
    let node = node_builder("n1").services([]).start().await.unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| (node.crdt(), node.flags(), node.caches(), node.groups(), node.programs()));
    });
    assert_eq!(started(&node), ALL);
}

#[tokio::test]
async fn a_deferred_service_catches_up_with_the_cluster() {
    let cluster = mixed_cluster().await;
    let [n1, n2] = [1, 2].map(|n| &cluster.nodes[&n]);
    let cache = |node: &purlin::Node| node.cache::<u8>("c", CacheConfig::replicated()).unwrap();
    let process = n1.processes().spawn_remote::<IdleProcess>((), SpawnOptions::default());
    let process = process.await.unwrap();
    n1.registry().register("name", &process, Metadata::default()).unwrap();
    n1.crdt().put("early", "1", None).unwrap();
    cache(n1).put("key", &7).await.unwrap();
    n1.supervisor("test").unwrap().pause().unwrap();
    n2.crdt().put("late", "2", None).unwrap();
    until("n2 has the early write", || n2.crdt().get(b"early").is_some()).await;
    until("n1 has the late write", || n1.crdt().get(b"late").is_some()).await;
    until("n2 has the name", || n2.registry().lookup("name").is_some()).await;
    until("n2 has the pause", || n2.supervisor("test").unwrap().is_paused()).await;
    until_async("n2 has the cache entry", async || cache(n2).get("key").await == Ok(Some(7))).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_member_without_a_service_does_not_block_a_drain() {
    let cluster = mixed_cluster().await;
    cluster.nodes[&1].crdt().put("key", "value", None).unwrap();
    in_time(cluster.nodes[&1].drain(Some(TIMEOUT * 10))).await;
}

#[tokio::test]
async fn a_service_that_starts_after_a_shutdown_refuses_writes() {
    let node = node_builder("n1").services([]).start().await.unwrap();
    node.shutdown().await;
    assert_eq!(node.crdt().put("key", "value", None), Err(StateError::Leaving));
    let _others = (node.flags(), node.caches(), node.registry(), node.programs());
}
