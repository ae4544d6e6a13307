//! Caches of real nodes in one process: TLS over loopback, drains, kills and partitions.

use std::{
    num::NonZeroUsize,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt as _, future::join_all};
use purlin_cache::{
    Cache, CacheConfig, CacheError, CacheEvent, Caches, LoadError, RawCache, cache::Ttl,
};
use purlin_cluster::{Phase, State};
use purlin_core::{Hlc, Incarnation, NodeId, NodeName, Outcome, Rng, SystemClock};
use purlin_fixtures::{TIMEOUT, until};
use purlin_net::FaultRule;
use tokio::{sync::Notify, time::Instant};

use crate::fixture::{Node, cluster_of, key, until_connected, with_long_timeout};

fn copies(n: usize) -> NonZeroUsize {
    NonZeroUsize::new(n).unwrap()
}

/// Reads `key` until its presence equals `is_found`.
async fn read_until(cache: &RawCache, key: &str, is_found: bool, what: &str) {
    let read = async {
        while cache.get(key).await.unwrap().is_some() != is_found {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    assert!(tokio::time::timeout(TIMEOUT, read).await.is_ok(), "never: {what}");
}

async fn missing(cache: &RawCache, keys: usize) -> Vec<usize> {
    let names: Vec<String> = (0..keys).map(key).collect();
    let mut missing = Vec::new();
    for (chunk, names) in names.chunks(100).enumerate() {
        let found = cache.get_all(names).await.unwrap();
        missing.extend((0..).zip(found).filter(|(_, v)| v.is_none()).map(|(n, _)| chunk * 100 + n));
    }
    missing
}

async fn fill(nodes: &[Node], config: &CacheConfig, keys: usize) {
    let caches: Vec<_> = nodes.iter().map(|node| node.open(config)).collect();
    let names: Vec<String> = (0..keys).map(key).collect();
    for names in names.chunks(64) {
        let puts = names.iter().zip(caches.iter().cycle());
        for end in join_all(puts.map(|(k, c)| c.put(k, k.clone(), Ttl::Usual))).await {
            end.unwrap();
        }
    }
}

/// With a single replica, entries can survive only through the handoff.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_by_drain_loses_no_entry_even_without_replicas() {
    const KEYS: usize = 2_000;
    let config = with_long_timeout().replicas(copies(1));
    let mut nodes = cluster_of(3).await;
    fill(&nodes, &config, KEYS).await;
    let (mut reads, mut hits) = (0, 0);
    for round in 0..3 {
        let drained = nodes.remove(0);
        let name = drained.name();
        let progress = drained.cluster.drain(TIMEOUT).await;
        assert_eq!(progress.phase, Phase::Left);
        assert!(progress.problems.is_empty(), "{progress:?}");
        drained.cluster.stop().await;
        drained.transport.close();
        let lost = missing(&nodes[0].open(&config), KEYS).await;
        (reads, hits) = (reads + KEYS, hits + KEYS - lost.len());
        assert!(lost.is_empty(), "round {round}: {} entries lost: {lost:?}", lost.len());
        let seed = nodes[0].transport.local_addr();
        nodes.push(Node::start(name.as_str(), round + 2, &[seed]).await);
        until_connected(&nodes).await;
        for node in &nodes {
            let lost = missing(&node.open(&config), KEYS).await;
            (reads, hits) = (reads + KEYS, hits + KEYS - lost.len());
            let name = node.name();
            assert!(lost.is_empty(), "round {round}, seen by {name}: {} lost", lost.len());
        }
    }
    println!("{hits} of {reads} reads during and after the deploy were hits");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_with_two_replicas_survive_the_crash_of_one_node() {
    const KEYS: usize = 1_500;
    let config = with_long_timeout();
    let mut nodes = cluster_of(3).await;
    fill(&nodes, &config, KEYS).await;
    let held = |nodes: &[Node]| -> u64 {
        nodes.iter().map(|node| node.caches.get("cart").map_or(0, |c| c.stats().entries)).sum()
    };
    // If the membership was still converging during the writes, extra copies exist for a while.
    until("there are two copies", || held(&nodes) == 2 * KEYS as u64).await;
    let killed = nodes.remove(1);
    let name = killed.name();
    killed.kill().await;
    let lost = missing(&nodes[0].open(&config), KEYS).await;
    assert!(lost.is_empty(), "lost at once: {}", lost.len());
    until("the kill is noticed", || {
        nodes.iter().all(|n| n.cluster.member(&name).is_none_or(|m| m.state == State::Down))
    })
    .await;
    until("there are two copies again", || held(&nodes) == 2 * KEYS as u64).await;
    for node in &nodes {
        assert!(missing(&node.open(&config), KEYS).await.is_empty());
    }
    // Writes still succeed.
    nodes[0].open(&config).put("after", "x", Ttl::Usual).await.unwrap();
    assert!(nodes[1].open(&config).get("after").await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partitioned_cache_is_one_cache_for_all_nodes() {
    let nodes = cluster_of(3).await;
    let config = with_long_timeout();
    let caches: Vec<_> = nodes.iter().map(|node| node.open(&config)).collect();
    for n in 0..30 {
        let wins = join_all(caches.iter().map(|c| c.put_new(key(n), "first", Ttl::Usual))).await;
        let wins = wins.into_iter().filter(|won| *won.as_ref().unwrap()).count();
        assert_eq!(wins, 1, "exactly one node creates {}", key(n));
        assert!(caches[n % 3].replace(key(n), "second", Ttl::Usual).await.unwrap());
        assert_eq!(caches[(n + 1) % 3].get(key(n)).await.unwrap().unwrap(), "second");
        let taken = join_all(caches.iter().map(|cache| cache.take(key(n)))).await;
        let taken = taken.into_iter().filter(|taken| taken.as_ref().unwrap().is_some()).count();
        assert_eq!(taken, 1, "one of three takes {}", key(n));
        assert!(!caches[n % 3].replace(key(n), "x", Ttl::Usual).await.unwrap());
        assert!(caches[n % 3].get(key(n)).await.unwrap().is_none());
    }
    caches[0].put("short", "x", Duration::from_millis(300)).await.unwrap();
    let left = caches[1].ttl("short").await.unwrap().flatten();
    assert!(left.is_none_or(|left| left <= Duration::from_millis(300)), "{left:?}");
    assert!(caches[0].put("long", "x", Ttl::Unlimited).await.is_ok());
    assert!(caches[2].touch("long", Duration::from_secs(100)).await.unwrap());
    let left = caches[1].ttl("long").await.unwrap().flatten().unwrap();
    assert!(left > Duration::from_secs(50) && left <= Duration::from_secs(100), "{left:?}");
    caches[0].remove("long").await.unwrap();
    assert!(caches[1].get("long").await.unwrap().is_none());
    fill(&nodes, &config, 50).await;
    caches[1].clear().await.unwrap();
    assert_eq!(missing(&caches[0], 50).await.len(), 50, "cleared everywhere");
    caches[2].put("later", "x", Ttl::Usual).await.unwrap();
    assert!(caches[0].get("later").await.unwrap().is_some(), "a cleared cache takes new values");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_increments_from_all_nodes_add_up() {
    let nodes = cluster_of(3).await;
    let caches: Vec<_> = nodes.iter().map(|node| node.open(&with_long_timeout())).collect();
    let each = |cache: &RawCache| {
        let cache = cache.clone();
        async move {
            for _ in 0..50 {
                cache.incr("visits", 2, Ttl::Usual).await.unwrap();
            }
        }
    };
    join_all(caches.iter().map(each)).await;
    assert_eq!(caches[1].incr("visits", -300, Ttl::Usual).await.unwrap(), 0);
    caches[0].put("name", "Ada", Ttl::Usual).await.unwrap();
    let refused = caches[2].incr("name", 1, Ttl::Usual).await.unwrap_err();
    assert_eq!(refused, CacheError::NotANumber { bytes: 3 });
    caches[0].put("most", i64::MAX.to_string(), Ttl::Usual).await.unwrap();
    let refused = caches[1].incr("most", 1, Ttl::Usual).await.unwrap_err();
    assert_eq!(refused, CacheError::Overflow { number: i64::MAX, by: 1 });
    assert_eq!(refused.outcome(), Outcome::NotDone);
    assert_eq!(caches[0].get("name").await.unwrap().unwrap(), "Ada");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_near_copy_is_never_stale_for_longer_than_its_lease() {
    const LEASE: Duration = Duration::from_millis(800);
    let nodes = cluster_of(3).await;
    let config = CacheConfig {
        lease: LEASE,
        within: TIMEOUT / 6,
        ..CacheConfig::partitioned().replicas(copies(1))
    };
    let config = config.near_bytes_max(4 << 20);
    let caches: Vec<_> = nodes.iter().map(|node| node.open(&config)).collect();
    // Find a key that neither the reader nor the writer owns.
    let (reader, writer) = (&caches[0], &caches[1]);
    let mut held_by_third = None;
    for n in 0..200 {
        let (before, key) = (caches[2].stats().entries, key(n));
        writer.put(&key, "1", Ttl::Usual).await.unwrap();
        if caches[2].stats().entries > before {
            held_by_third = Some(key);
            break;
        }
    }
    let key = held_by_third.expect("the third node owns one of the keys");
    assert_eq!(reader.get(&key).await.unwrap().unwrap(), "1");
    let served = || reader.stats().near_hits;
    let first = served();
    let copied = async {
        while served() == first {
            assert!(reader.get(&key).await.unwrap().is_some());
        }
    };
    tokio::time::timeout(TIMEOUT, copied).await.expect("a second read is served here");

    writer.put(&key, "2", Ttl::Usual).await.unwrap();
    // Measure staleness at the start of the read, not at its end.
    let within_its_lease = async |written: Instant, now: &str| {
        loop {
            let age = written.elapsed();
            if reader.get(&key).await.unwrap().unwrap() == now {
                break;
            }
            assert!(age <= LEASE, "stale read {age:?} after {now} was written");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    within_its_lease(Instant::now(), "2").await;
    assert_eq!(writer.incr(&key, 40, Ttl::Usual).await.unwrap(), 42);
    within_its_lease(Instant::now(), "42").await;
    writer.put(&key, "3", Ttl::Usual).await.unwrap();
    assert_eq!(writer.get(&key).await.unwrap().unwrap(), "3", "a node reads its own write");
    reader.put(&key, "4", Ttl::Usual).await.unwrap();
    assert_eq!(reader.get(&key).await.unwrap().unwrap(), "4", "a node reads its own write");

    // Partition the reader from the key's owner.
    for (one, other) in [(&nodes[0], &nodes[2]), (&nodes[2], &nodes[0])] {
        one.transport.faults().add(FaultRule::partition(other.name())).unwrap();
    }
    writer.put(&key, "5", Ttl::Usual).await.unwrap();
    let written = Instant::now();
    let mut last_stale = Duration::ZERO;
    while written.elapsed() < LEASE * 2 {
        let age = written.elapsed();
        let read = tokio::time::timeout(Duration::from_millis(20), reader.get(&key)).await;
        if let Ok(Ok(Some(value))) = read
            && value == "4"
        {
            last_stale = age;
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    assert!(last_stale <= LEASE, "stale for {last_stale:?}, lease {LEASE:?}");
    for node in &nodes {
        node.transport.faults().clear();
    }
    let healed = async {
        while reader.get(&key).await.ok().flatten().is_none_or(|value| value != "5") {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, healed).await.expect("the heal brings the later value");
    caches[2].clear().await.unwrap();
    read_until(reader, &key, false, "a clear removes near copies").await;
}

/// Level 0: a program written for a cluster also runs on a single node.
#[tokio::test]
async fn every_cache_kind_works_without_a_cluster() {
    let me = NodeId::new(NodeName::parse("n1").unwrap(), Incarnation(1));
    let (hlc, clock) = (Arc::new(Hlc::new(&me)), Arc::new(SystemClock::new()));
    let caches = Caches::on_one_node(me.clone(), hlc, clock, Rng::from_seed(1));
    for (name, config) in [
        ("local", CacheConfig::local()),
        ("near", CacheConfig::near()),
        ("partitioned", CacheConfig::partitioned()),
        ("copied", CacheConfig::partitioned().near_bytes_max(2 << 20)),
        ("replicated", CacheConfig::replicated()),
    ] {
        let cache = caches.open_raw(name, config).unwrap();
        let mut events = cache.watch();
        cache.put("k", "v", Ttl::Usual).await.unwrap();
        assert_eq!(cache.get("k").await.unwrap().unwrap(), "v", "{name}");
        assert!(!cache.put_new("k", "w", Ttl::Usual).await.unwrap());
        assert!(cache.touch("k", Duration::from_secs(5)).await.unwrap());
        assert!(cache.ttl("k").await.unwrap().flatten().unwrap() <= Duration::from_secs(5));
        assert_eq!(cache.take("k").await.unwrap().unwrap(), "v");
        assert_eq!(cache.get("k").await.unwrap(), None);
        assert_eq!(events.recv().await.unwrap(), CacheEvent::Hit("k".into()));
        assert_eq!(events.recv().await.unwrap(), CacheEvent::Miss("k".into()));
        assert_eq!(cache.incr("n", 3, Ttl::Usual).await.unwrap(), 3);
        let load = || async { Ok::<_, String>(Some(Bytes::from_static(b"loaded"))) };
        assert_eq!(cache.get_or_load("l", load).await.unwrap().unwrap(), "loaded");
        cache.remove("l").await.unwrap();
        cache.clear().await.unwrap();
        assert_eq!(cache.get("n").await.unwrap(), None, "{name}");
        assert_eq!(cache.stats().hit_rate(), Some(1.0 / 4.0), "{name}: {:?}", cache.stats());
    }
    let everywhere = caches.stats_everywhere(TIMEOUT).await;
    assert_eq!((everywhere.len(), &everywhere[0].0), (1, &me));
    assert_eq!(everywhere[0].1.as_ref().unwrap().len(), 5);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_near_cache_is_never_stale_for_longer_than_its_lease() {
    const LEASE: Duration = Duration::from_millis(1_500);
    let nodes = cluster_of(2).await;
    let config = CacheConfig { lease: LEASE, ..CacheConfig::near() };
    let (writer, reader) = (nodes[0].open(&config), nodes[1].open(&config));
    reader.put("price", "1", Ttl::Usual).await.unwrap();
    reader.put("other", "1", Ttl::Usual).await.unwrap();
    // Let the entries grow older than the lease, so that trust depends on polling.
    tokio::time::sleep(LEASE).await;
    read_until(&reader, "price", true, "the entry is trusted while all writers respond").await;

    // While connected, an invalidation arrives within the lease. Retry, because a busy machine can
    // occasionally be late.
    let mut took = Vec::new();
    while took.iter().all(|took| *took >= LEASE) {
        assert!(took.len() < 10, "no invalidation arrived within the lease: {took:?}");
        reader.put("price", "1", Ttl::Usual).await.unwrap();
        writer.put("price", "2", Ttl::Usual).await.unwrap();
        let written = Instant::now();
        read_until(&reader, "price", false, "the invalidation arrives").await;
        took.push(written.elapsed());
    }

    reader.put("price", "3", Ttl::Usual).await.unwrap();
    tokio::time::sleep(LEASE).await;
    read_until(&reader, "price", true, "the entry is trusted while all writers respond").await;
    for (one, other) in [(&nodes[0], &nodes[1]), (&nodes[1], &nodes[0])] {
        one.transport.faults().add(FaultRule::partition(other.name())).unwrap();
    }
    writer.put("price", "4", Ttl::Usual).await.unwrap();
    let written = Instant::now();
    let mut last_stale = Duration::ZERO;
    // Run well past the time that each side needs to declare the other down.
    while written.elapsed() < LEASE * 4 {
        // Measure staleness at the start of the read, not at its end.
        let age = written.elapsed();
        if reader.get("price").await.unwrap().is_some() {
            last_stale = age;
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    assert!(last_stale <= LEASE, "stale for {last_stale:?}, lease {LEASE:?}");
    assert!(reader.stats().distrusted > 0);
    // A value cached during the partition is still served for one lease.
    let fresh = async {
        loop {
            reader.put("fresh", "1", Ttl::Usual).await.unwrap();
            if reader.get("fresh").await.unwrap().is_some() {
                break;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, fresh).await.expect("a value younger than the lease is served");

    for node in &nodes {
        node.transport.faults().clear();
    }
    read_until(&reader, "other", true, "an unchanged entry is trusted again").await;
    assert!(reader.get("price").await.unwrap().is_none(), "the missed invalidation was applied");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_near_cache_is_invalidated_only_if_a_writer_stops_without_a_drain() {
    const LEASE: Duration = Duration::from_millis(1_600);
    let mut nodes = cluster_of(3).await;
    let config = CacheConfig { lease: LEASE, ..CacheConfig::near() };
    let reader = nodes[0].open(&config);
    let writer = nodes[2].open(&config);
    reader.put("a", "1", Ttl::Usual).await.unwrap();
    writer.put("b", "1", Ttl::Usual).await.unwrap();
    // Once the entry is older than the lease, a hit proves that all writers have responded.
    tokio::time::sleep(LEASE).await;
    read_until(&reader, "a", true, "all writers have responded").await;
    let drained = nodes.pop().unwrap();
    let progress = drained.cluster.drain(TIMEOUT).await;
    assert!(progress.problems.is_empty(), "{progress:?}");
    let refused = writer.put("b", "2", Ttl::Usual).await.unwrap_err();
    assert_eq!(refused.outcome(), Outcome::NotDone, "{refused}");
    drained.kill().await;
    tokio::time::sleep(LEASE).await;
    read_until(&reader, "a", true, "the entry survives the drain").await;
    let killed = nodes.pop().unwrap();
    let name = killed.name();
    killed.kill().await;
    until("the kill is noticed", || {
        nodes[0].cluster.member(&name).is_none_or(|member| member.state == State::Down)
    })
    .await;
    read_until(&reader, "a", false, "the crash invalidates the entry").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replicated_cache_converges_within_its_budget() {
    let nodes = cluster_of(3).await;
    let config = CacheConfig { value_bytes_max: 4_000, ..CacheConfig::replicated() };
    let config = config.bytes_max(100_000);
    let caches: Vec<_> = nodes.iter().map(|node| node.open(&config)).collect();
    caches[0].put("a", "1", Ttl::Usual).await.unwrap();
    for cache in &caches {
        read_until(cache, "a", true, "every node has the entry").await;
    }
    for n in 0..300 {
        caches[n % 3].put(key(n), vec![7; 1_000], Ttl::Usual).await.unwrap();
        // Remote writes arrive asynchronously, and eviction follows their arrival.
        until("eviction restores the budget", || caches[n % 3].stats().bytes <= 100_000).await;
    }
    until("all nodes are within the budget and agree", || {
        let all: Vec<_> = caches.iter().map(RawCache::stats).collect();
        all.iter().all(|stats| stats.bytes <= 100_000 && stats.entries == all[0].entries)
    })
    .await;
    let stats = caches[0].stats();
    assert!(stats.entries > 60, "the budget is used: {stats:?}");
    // Equal counts do not mean equal entries yet.
    for cache in &caches {
        read_until(cache, &key(299), true, "the newest entry is kept").await;
        read_until(cache, "a", false, "the oldest entry is evicted").await;
    }
    assert!(!caches[1].put_new(key(299), "x", Ttl::Usual).await.unwrap());
    assert!(caches[2].take(key(299)).await.unwrap().is_some());
    assert!(caches[2].get(key(299)).await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_callers_share_the_outcome_of_one_load() {
    let node = Node::start("n1", 1, &[]).await;
    for config in [
        CacheConfig::local(),
        CacheConfig::near(),
        CacheConfig::partitioned(),
        CacheConfig::replicated(),
    ] {
        let name = format!("{:?}", config.kind);
        let cache: Cache<String> = node.caches.open(&name, config).unwrap();
        let loads = Arc::new(AtomicUsize::new(0));
        let go = Arc::new(Notify::new());
        let load = |key: &'static str, end: fn() -> Result<Option<String>, String>| {
            let (cache, loads, go) = (cache.clone(), Arc::clone(&loads), Arc::clone(&go));
            tokio::spawn(async move {
                let loader = move || async move {
                    loads.fetch_add(1, Ordering::SeqCst);
                    go.notified().await;
                    end()
                };
                cache.get_or_load(key, loader).await
            })
        };
        let first = load("k", || Ok(Some("found".into())));
        until("the load runs", || loads.load(Ordering::SeqCst) == 1).await;
        let others: Vec<_> = (0..20).map(|_| load("k", || Ok(Some("twice".into())))).collect();
        until("the others wait", || cache.stats().loads_shared == 20).await;
        // The load continues when the first caller is cancelled.
        first.abort();
        go.notify_one();
        for other in others {
            assert_eq!(other.await.unwrap().unwrap().unwrap(), "found", "{name}");
        }
        assert_eq!(loads.load(Ordering::SeqCst), 1, "{name}");
        assert_eq!(cache.get("k").await.unwrap().unwrap(), "found", "{name}");

        for (key, end) in [
            ("fails", (|| Err("no database".into())) as fn() -> Result<Option<String>, String>),
            ("panics", || panic!("loader bug")),
        ] {
            let before = (loads.load(Ordering::SeqCst), cache.stats().loads_shared);
            let first = load(key, end);
            until("the load runs", || loads.load(Ordering::SeqCst) == before.0 + 1).await;
            let other = load(key, end);
            until("the other waits", || cache.stats().loads_shared == before.1 + 1).await;
            go.notify_one();
            for waiter in [first, other] {
                let error = waiter.await.unwrap().unwrap_err();
                match key {
                    "fails" => assert!(matches!(&error, LoadError::Failed(_)), "{error}"),
                    _ => assert_eq!(error.to_string(), "loader panicked: loader bug"),
                }
            }
            assert!(cache.get(key).await.unwrap().is_none(), "{name}: a failure is not kept");
        }

        // A load does not restore a key that was removed while it ran.
        let running = loads.load(Ordering::SeqCst);
        let loading = load("removed", || Ok(Some("past".into())));
        until("the load runs", || loads.load(Ordering::SeqCst) == running + 1).await;
        cache.put("removed", &"present".into()).await.unwrap();
        cache.remove("removed").await.unwrap();
        go.notify_one();
        assert_eq!(
            loading.await.unwrap().unwrap().unwrap(),
            "past",
            "the caller gets the loaded value"
        );
        assert!(
            cache.get("removed").await.unwrap().is_none(),
            "{name}: the stale load is not cached"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_value_is_served_during_its_reload() {
    let node = Node::start("n1", 1, &[]).await;
    let config = CacheConfig {
        stale_for: Duration::from_secs(60),
        absent_for: Some(Duration::from_secs(60)),
        ..CacheConfig::local().ttl(Duration::from_millis(50))
    };
    let cache: Cache<u32> = node.caches.open("prices", config).unwrap();
    cache.put("k", &1).await.unwrap();
    tokio::time::sleep(Duration::from_millis(60)).await;
    assert_eq!(cache.get("k").await.unwrap(), None, "get does not return a stale value");
    let load = |value| move || async move { Ok::<_, String>(value) };
    assert_eq!(
        cache.get_or_load("k", load(Some(2))).await.unwrap(),
        Some(1),
        "the stale value is served"
    );
    until("the reload starts", || cache.stats().loads == 1).await;
    let renewed = async {
        while cache.get_or_load("k", load(Some(3))).await.unwrap() == Some(1) {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, renewed).await.expect("the reloaded value is served");
    assert!(cache.stats().stale_hits >= 1);
    assert_eq!(cache.get_or_load("none", load(None)).await.unwrap(), None);
    let again = || async { Err("unexpected second load".to_owned()) };
    assert_eq!(cache.get_or_load("none", again).await.unwrap(), None, "the miss is cached");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cache_enforces_its_limits() {
    let node = Node::start("n1", 1, &[]).await;
    let config = CacheConfig { value_bytes_max: 1_000, ..CacheConfig::local() };
    let config = config.bytes_max(50_000);
    let cache = node.open(&config);
    let refused = cache.put("k", vec![0; 1_001], Ttl::Usual).await.unwrap_err();
    assert_eq!(refused.to_string(), "value of 1001 bytes exceeds limit 1000");
    assert_eq!(refused.outcome(), Outcome::NotDone);
    assert!(matches!(cache.get("").await.unwrap_err(), CacheError::Key(0)));
    assert!(cache.put("k".repeat(2_000), "x", Ttl::Usual).await.is_err());
    for n in 0..500 {
        cache.put(key(n), vec![0; 900], Ttl::Usual).await.unwrap();
    }
    let stats = cache.stats();
    assert!(stats.bytes <= 50_000 && stats.evictions > 400, "{stats:?}");
    assert_eq!(stats.refused_too_large, 1);
    let other = node.caches.open_raw("cart", CacheConfig::near()).unwrap_err();
    assert_eq!(other, CacheError::Differs("cart".into()));
    assert!(matches!(node.caches.open_raw("a/b", config).unwrap_err(), CacheError::Name(_)));
    let odd = CacheConfig::local().bytes_max(10);
    assert!(matches!(node.caches.open_raw("odd", odd).unwrap_err(), CacheError::Config(_)));
    // A value of an earlier release that this one cannot read is a miss, not an error.
    let words: Cache<String> = node.caches.get("cart").unwrap().typed();
    words.raw().put("w", Bytes::from_static(b"{"), Ttl::Usual).await.unwrap();
    assert_eq!(words.get("w").await.unwrap(), None);
    assert_eq!(words.stats().undecodable, 1);
    let rates: Cache<f32> = words.raw().clone().typed();
    for (json, expected) in [("0.1", Some(0.1)), ("1234567.89", None)] {
        rates.raw().put("r", json, Ttl::Usual).await.unwrap();
        assert_eq!(rates.get("r").await.unwrap(), expected);
    }
}

#[tokio::test]
async fn a_value_that_does_not_decode_is_loaded_again() {
    for config in
        [CacheConfig::local(), CacheConfig::near(), CacheConfig::replicated(), with_long_timeout()]
    {
        let nodes = cluster_of(1).await;
        let prices: Cache<u32> = nodes[0].open(&config).typed();
        prices.raw().put("beam", "\"twelve\"", Ttl::Usual).await.unwrap();
        let loaded = prices.get_or_load("beam", async || Ok::<_, std::io::Error>(Some(12))).await;
        assert_eq!(loaded.unwrap(), Some(12), "{config:?}");
        assert_eq!(prices.get("beam").await.unwrap(), Some(12), "{config:?}");
    }
}

#[tokio::test]
async fn an_event_stream_ends_when_the_caches_are_dropped() {
    let node = Node::start("n1", 1, &[]).await;
    let events = node.open(&CacheConfig::local()).event_stream();
    node.open(&CacheConfig::local()).get("k").await.unwrap();
    node.kill().await;
    let events = tokio::time::timeout(TIMEOUT, events.collect::<Vec<_>>()).await.unwrap();
    assert_eq!(events, [Ok(CacheEvent::Miss("k".into()))]);
}
