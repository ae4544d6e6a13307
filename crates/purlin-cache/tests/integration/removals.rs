//! A removed value does not return. The seeded histories in `src/removal` cover the protocol, and
//! these tests cover its use by each kind of cache.

use std::{num::NonZeroUsize, time::Duration};

use bytes::Bytes;
use purlin_cache::{CacheConfig, RawCache, Ttl};
use purlin_cluster::State;
use purlin_fixtures::{TIMEOUT, in_time, partition, until, until_async};
use tokio::{sync::oneshot, task::JoinHandle};

use crate::fixture::{
    Node, cluster_of, key, next_millisecond, shared_kinds, until_connected, with_long_timeout,
};

#[derive(Debug, Clone, Copy)]
enum Removal {
    Remove,
    Take,
    Clear,
}

impl Removal {
    const ALL: [Self; 3] = [Self::Remove, Self::Take, Self::Clear];

    async fn run(self, cache: &RawCache, key: &str) {
        match self {
            Self::Remove => cache.remove(key).await.unwrap(),
            Self::Take => drop(cache.take(key).await.unwrap()),
            Self::Clear => cache.clear().await.unwrap(),
        }
    }
}

/// A load that has read the value "old", and ends when the test lets it.
struct SlowLoad(oneshot::Sender<()>, JoinHandle<()>);

impl SlowLoad {
    async fn start(cache: &RawCache, key: &str) -> Self {
        let ((began, has_begun), (end, may_end)) = (oneshot::channel(), oneshot::channel());
        let load = async move || {
            began.send(()).unwrap();
            may_end.await.map(|()| Some(Bytes::from("old")))
        };
        let (cache, key) = (cache.clone(), key.to_owned());
        let task = tokio::spawn(async move { drop(cache.get_or_load(key, load).await.unwrap()) });
        has_begun.await.unwrap();
        Self(end, task)
    }

    async fn finish(self) {
        self.0.send(()).unwrap();
        self.1.await.unwrap();
    }
}

async fn until_missing(cache: &RawCache, key: &str) {
    let what = format!("{key} is missing in {cache:?}");
    until_async(&what, async || cache.get(key).await == Ok(None)).await;
}

/// Opens a cache that holds few entries on both nodes, and fills it with entries that were read. It
/// then evicts a new entry or tombstone at once.
async fn full_caches(nodes: &[Node], name: &str, config: CacheConfig) -> [RawCache; 2] {
    let config = CacheConfig { value_bytes_max: 16, ..config }.bytes_max(4_200);
    let caches = [0, 1].map(|n| nodes[n].caches.open_raw(name, config.clone()).unwrap());
    for n in (0..4).flat_map(|_| 0..16) {
        for cache in &caches {
            cache.get_or_load(key(n), async || Ok::<_, String>(Some("x".into()))).await.unwrap();
        }
    }
    caches
}

/// Misses `key` often, so that a full cache prefers its next entry to the others.
async fn make_popular(caches: &[RawCache], key: &str) {
    for cache in (0..15).flat_map(|_| caches) {
        cache.get(key).await.unwrap();
    }
}

#[tokio::test]
async fn a_load_in_progress_does_not_restore_a_value_that_another_node_removed() {
    let nodes = cluster_of(2).await;
    for (name, config) in shared_kinds() {
        for removal in Removal::ALL {
            let caches = full_caches(&nodes, &format!("{name}-{removal:?}"), config.clone()).await;
            let load = SlowLoad::start(&caches[0], "k").await;
            removal.run(&caches[1], "k").await;
            make_popular(&caches, "k").await;
            load.finish().await;
            for cache in &caches {
                until_missing(cache, "k").await;
            }
        }
    }
}

#[tokio::test]
async fn a_load_in_progress_does_not_replace_a_write_that_was_evicted() {
    let nodes = cluster_of(2).await;
    let caches = full_caches(&nodes, "full", with_long_timeout()).await;
    let load = SlowLoad::start(&caches[0], "k").await;
    caches[1].put("k", "new", Ttl::Usual).await.unwrap();
    make_popular(&caches, "k").await;
    load.finish().await;
    assert_ne!(caches[0].get("k").await.unwrap(), Some("old".into()));
}

#[tokio::test]
async fn a_read_after_a_removal_does_not_share_an_earlier_load() {
    let nodes = cluster_of(1).await;
    for (name, config) in shared_kinds().into_iter().chain([("local", CacheConfig::local())]) {
        let cache = nodes[0].caches.open_raw(name, config).unwrap();
        for (n, removal) in Removal::ALL.into_iter().enumerate() {
            let load = SlowLoad::start(&cache, &key(n)).await;
            removal.run(&cache, &key(n)).await;
            let read = cache.get_or_load(key(n), async || Ok::<_, String>(Some("new".into())));
            assert_eq!(in_time(read).await.unwrap().unwrap(), "new", "{name}, {removal:?}");
            load.finish().await;
            assert_eq!(cache.get(key(n)).await.unwrap().unwrap(), "new", "{name}, {removal:?}");
        }
    }
}

#[tokio::test]
async fn a_removal_through_a_node_that_has_not_opened_the_cache_reaches_every_kind() {
    let nodes = cluster_of(2).await;
    for (name, config) in shared_kinds() {
        let cache = nodes[0].caches.open_raw(name, config).unwrap();
        cache.put("k", "old", Ttl::Usual).await.unwrap();
        // The other node may not have received the write, so only wall time orders the two.
        next_millisecond().await;
        nodes[1].caches.look_up(name).unwrap().remove("k").await.unwrap();
        until_missing(&cache, "k").await;
    }
}

fn is_down(observer: &Node, other: &Node) -> bool {
    observer.cluster.member(&other.name()).is_some_and(|member| member.state == State::Down)
}

#[tokio::test]
async fn a_heal_does_not_restore_a_removed_value() {
    let nodes = cluster_of(2).await;
    let open = |name: &str, config: &CacheConfig| {
        [0, 1].map(|n| nodes[n].caches.open_raw(name, config.clone()).unwrap())
    };
    let mut cases = Vec::new();
    for (name, config) in shared_kinds() {
        cases.extend(Removal::ALL.map(|how| (how, open(&format!("{name}-{how:?}"), &config))));
    }
    partition(&nodes[0].transport, &nodes[1].transport);
    until("each is down", || is_down(&nodes[0], &nodes[1]) && is_down(&nodes[1], &nodes[0])).await;
    for (_, [_, cut_off]) in &cases {
        cut_off.put("k", "old", Ttl::Usual).await.unwrap();
    }
    // The nodes cannot synchronize their hybrid clocks, so only wall time orders their writes.
    next_millisecond().await;
    for (removal, [remover, cut_off]) in &cases {
        removal.run(remover, "k").await;
        // A new TTL does not make the value a new one.
        cut_off.touch("k", TIMEOUT * 10).await.unwrap();
    }
    nodes.iter().for_each(|node| node.transport.faults().clear());
    until_connected(&nodes).await;
    for (_, [remover, cut_off]) in &cases {
        assert_eq!(remover.get("k").await.unwrap(), None, "{remover:?}");
        until_missing(cut_off, "k").await;
    }
}

#[tokio::test]
async fn a_node_that_missed_more_removals_than_the_log_keeps_clears_the_cache() {
    let nodes = cluster_of(2).await;
    // With one replica, the returning node keeps half of the keys without asking the other.
    let config = with_long_timeout().replicas(NonZeroUsize::MIN);
    let [remover, cut_off] = [0, 1].map(|n| nodes[n].open(&config));
    let keys = Vec::from_iter((0..20).map(key));
    // A node that has just started waits longer for the log.
    *nodes[1].clock.skipped.lock() = Duration::from_secs(60);
    partition(&nodes[0].transport, &nodes[1].transport);
    until("each is down", || is_down(&nodes[0], &nodes[1]) && is_down(&nodes[1], &nodes[0])).await;
    for key in &keys {
        cut_off.put(key, "old", Ttl::Usual).await.unwrap();
    }
    next_millisecond().await;
    remover.clear().await.unwrap();
    for n in 0..1_100 {
        remover.remove(format!("{n:01000}")).await.unwrap();
    }
    nodes.iter().for_each(|node| node.transport.faults().clear());
    for key in &keys {
        until_missing(&cut_off, key).await;
    }
}

#[tokio::test]
async fn an_owner_that_missed_a_put_drops_its_older_value() {
    let nodes = cluster_of(2).await;
    let caches = [0, 1].map(|n| nodes[n].open(&with_long_timeout()));
    caches[0].put("k", "old", Ttl::Usual).await.unwrap();
    partition(&nodes[0].transport, &nodes[1].transport);
    let put = caches[0].put("k", "new", Ttl::Usual);
    tokio::time::timeout(Duration::ZERO, put).await.unwrap_err();
    nodes.iter().for_each(|node| node.transport.faults().clear());
    let is_current = async || caches[1].get("k").await.is_ok_and(|it| it != Some("old".into()));
    until_async("the old value is dropped", is_current).await;
}
