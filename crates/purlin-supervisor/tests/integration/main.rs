//! Tests the supervisor's shell on one real node. The `purlin` crate has the tests of clusters.
#![expect(clippy::unwrap_used, reason = "a broken fixture is a failed test")]

#[path = "../../../purlin-net/tests/loopback/mod.rs"]
mod loopback;

use std::{future::pending, sync::Arc};

use loopback::{PATIENCE, until};
use purlin_cluster::{
    Cluster, ClusterConfig, MembersRpc, Meta, Remote,
    discovery::{Schedule, StaticSeeds},
};
use purlin_core::{Clock, Hlc, Rng, SystemClock};
use purlin_net::{Transport, rpc::Rpc};
use purlin_process::Processes;
use purlin_replica::ReplicaSet;
use purlin_supervisor::{
    Dependencies, Supervisors,
    core::EventKind,
    singleton::{SINGLETONS, Singleton},
};

async fn dependencies() -> Dependencies {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
    let config = loopback::config("n1", 1);
    let transport = Transport::bind(config, Arc::clone(&clock), Rng::from_os()).await.unwrap();
    let processes = Processes::new(transport.node().clone(), Arc::clone(&clock));
    let (rpc, remote) = (Rpc::new(&transport), Remote::start(&transport, &processes));
    let seeds =
        StaticSeeds::parse(Vec::<String>::new(), Schedule::default(), clock, Rng::from_os());
    let config = ClusterConfig::new(Meta::new(transport.advertise()));
    let cluster =
        Cluster::start(config, transport.clone(), Box::new(seeds.unwrap()), Rng::from_os())
            .unwrap();
    let hlc = Arc::new(Hlc::new(transport.node()));
    let records =
        ReplicaSet::start(Supervisors::replica(), &transport, hlc, Rng::from_os()).unwrap();
    let rpc = MembersRpc::new(cluster.clone(), transport, rpc);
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
    node.processes.shutdown(PATIENCE).await;
    assert_eq!(events.recv().await.unwrap().unwrap().event.what, EventKind::Started);
    assert_eq!(tokio::time::timeout(PATIENCE, events.recv()).await, Ok(None));
}
