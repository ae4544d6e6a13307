//! A follower of a set on one node. The runtime has one thread, so the task runs only at an await.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;
use purlin_cluster::{
    Cluster, ClusterConfig, Meta,
    discovery::{Schedule, StaticSeeds},
};
use purlin_core::Rng;
use purlin_fixtures::until;
use purlin_replica::{
    ReplicaSet,
    follower::{ChangedKey, Follower, FollowerHandle, FollowerTask, Origins},
};

use crate::nodes::node;

/// A follower that copies the set's keys.
struct Mirror {
    set: ReplicaSet,
    handle: FollowerHandle,
    keys: Mutex<BTreeSet<Bytes>>,
    retries: Mutex<u32>,
}

impl Follower for Mirror {
    fn apply(&self, changed: &[ChangedKey]) {
        for ChangedKey { key, .. } in changed {
            match self.set.get(key) {
                Some(_) => self.keys.lock().insert(key.clone()),
                None => self.keys.lock().remove(key),
            };
        }
    }

    fn begin_scan(&self) -> Vec<Bytes> {
        self.keys.lock().iter().cloned().collect()
    }

    fn tick(&self, _is_caught_up: bool) {
        let mut retries = self.retries.lock();
        *retries = retries.saturating_sub(1);
    }

    fn has_retries(&self) -> bool {
        *self.retries.lock() > 0
    }
}

/// Starts following a set that already holds the key "old".
async fn mirror(origins: Origins) -> Arc<Mirror> {
    let node = node("a", 1).await;
    let clock = Arc::clone(node.transport.clock());
    let seeds =
        StaticSeeds::parse(Vec::<String>::new(), Schedule::default(), clock, Rng::from_seed(1));
    let config = ClusterConfig::new(Meta::new(node.transport.advertise()));
    let cluster =
        Cluster::start(config, node.transport, Box::new(seeds.unwrap()), Rng::from_seed(2));
    node.set.add("old", 1).unwrap();
    let task = FollowerTask::new(&node.set, &cluster.unwrap(), origins);
    let (keys, retries) = Default::default();
    let mirror = Arc::new(Mirror { set: node.set, handle: task.handle(), keys, retries });
    task.start(&mirror);
    mirror
}

#[tokio::test]
async fn a_follower_receives_only_the_selected_origins() {
    for (origins, keys) in [(Origins::All, 601), (Origins::Remote, 1)] {
        let mirror = mirror(origins).await;
        assert_eq!(mirror.keys.lock().len(), 1);
        for n in 0..600 {
            mirror.set.put(n.to_string(), "v", None).unwrap();
        }
        assert!(mirror.handle.barrier().await);
        assert_eq!(mirror.keys.lock().len(), keys);
    }
}

#[tokio::test]
async fn a_lagging_follower_catches_up_by_a_scan() {
    let mirror = mirror(Origins::All).await;
    mirror.set.remove("old").unwrap();
    for n in 0..5_000 {
        mirror.set.put(n.to_string(), "v", None).unwrap();
    }
    assert!(mirror.handle.barrier().await);
    mirror.set.add("new", 1).unwrap();
    assert!(mirror.handle.barrier().await);
    assert!(!mirror.keys.lock().contains(&b"old"[..]));
    assert_eq!(mirror.keys.lock().len(), 5_001);
}

#[tokio::test]
async fn a_follower_is_ticked_until_its_retries_succeed() {
    let mirror = mirror(Origins::All).await;
    *mirror.retries.lock() = 4;
    until("all retries have run", || !mirror.has_retries()).await;
}

#[tokio::test]
async fn the_task_stops_when_its_follower_is_dropped() {
    let handle = mirror(Origins::All).await.handle.clone();
    assert!(!handle.barrier().await);
}
