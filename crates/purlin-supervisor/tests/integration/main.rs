//! Tests the supervisor's shell on one real node. The `purlin` crate has the tests of clusters.
#![expect(clippy::unwrap_used, reason = "a broken fixture is a failed test")]

use std::future::pending;

use purlin_core::Rng;
use purlin_fixtures::{TIMEOUT, TestMember, until};
use purlin_replica::ReplicaSet;
use purlin_supervisor::{
    Dependencies, Supervisors,
    core::EventKind,
    singleton::{SINGLETONS, Singleton},
};

async fn dependencies() -> Dependencies {
    let TestMember { transport, cluster, rpc, processes, remote, hlc, .. } =
        TestMember::start("n1", 1, &[]).await;
    let records =
        ReplicaSet::start(Supervisors::replica(), &transport, hlc, Rng::from_os()).unwrap();
    Dependencies { cluster, rpc, remote, processes, records }
}

#[tokio::test]
async fn the_event_stream_ends_with_its_node() {
    let node = dependencies().await;
    until("the node is a member", || node.cluster.view().alive().count() == 1).await;
    let supervisors = Supervisors::start(node.clone()).unwrap();
    let mut events = supervisors.get(SINGLETONS).unwrap().events();
    let singleton = Singleton::new(&supervisors, "job").unwrap();
    singleton.run(|_| pending::<Result<(), String>>()).await.unwrap();
    node.processes.shutdown(TIMEOUT).await;
    assert_eq!(events.recv().await.unwrap().unwrap().event.what, EventKind::Started);
    assert_eq!(tokio::time::timeout(TIMEOUT, events.recv()).await, Ok(None));
}
