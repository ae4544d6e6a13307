//! `#[cache_put]` and `#[cache_evict]` with overlapping, dropped and failed calls.

use std::sync::Arc;

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use purlin_cache::{Cache, CacheConfig, CacheError};
use purlin_fixtures::until_async;
use purlin_macros::{cache_evict, cache_put};
use tokio::sync::oneshot;

use crate::fixture::{Node, cluster_of, next_millisecond, shared_kinds};

/// One price in a database, with a cache in front.
#[derive(Clone)]
struct Price {
    cache: Cache<u64>,
    stored: Arc<Mutex<u64>>,
}

/// An error that cannot be printed.
struct Refused;

impl Price {
    fn on(node: &Node, name: &str, config: CacheConfig) -> Self {
        Self { cache: node.caches.open(name, config).unwrap(), stored: Arc::default() }
    }

    async fn read(&self) -> u64 {
        let stored = Arc::clone(&self.stored);
        let load = async move || Ok::<_, String>(Some(*stored.lock()));
        self.cache.get_or_load("tea", load).await.unwrap().unwrap()
    }

    /// Writes the database at once, and returns when `reply` ends.
    #[cache_put(crate = "::purlin_cache", cache = self.cache, key = "tea")]
    async fn save(&self, cents: u64, reply: impl Future<Output = ()>) -> Result<u64, Refused> {
        *self.stored.lock() = cents;
        reply.await;
        Ok(cents)
    }

    #[cache_evict(crate = "::purlin_cache", cache = self.cache, key = "tea")]
    async fn change(
        &self,
        reply: impl Future<Output = Option<CacheError>>,
    ) -> Result<(), CacheError> {
        reply.await.map_or(Ok(()), Err)
    }

    #[cache_evict(crate = "::purlin_cache", cache = self.cache, all)]
    async fn change_all(&self) -> Result<(), Refused> {
        std::future::pending().await
    }
}

fn all_kinds() -> impl Iterator<Item = (&'static str, CacheConfig)> {
    shared_kinds().into_iter().chain([("local", CacheConfig::local())])
}

/// Saves 1 through `first` and then 2 through `second`. The first call returns last.
async fn overlap(first: &Price, second: &Price) {
    let (reply, replied) = oneshot::channel();
    let mut slow = Box::pin(first.save(1, replied.map(Result::unwrap)));
    assert!((&mut slow).now_or_never().is_none());
    next_millisecond().await;
    assert!(second.save(2, async {}).await.is_ok());
    reply.send(()).unwrap();
    assert!(slow.await.is_ok());
}

#[tokio::test]
async fn a_save_without_overlap_caches_its_value() {
    let nodes = cluster_of(2).await;
    for (name, config) in all_kinds() {
        let price = Price::on(&nodes[0], name, config);
        for cents in 1..4 {
            assert!(price.save(cents, async {}).await.is_ok());
            assert_eq!(price.cache.get("tea").await, Ok(Some(cents)), "{name}");
        }
    }
}

#[tokio::test]
async fn overlapping_saves_on_one_node_leave_no_older_value() {
    let nodes = cluster_of(1).await;
    for (name, config) in all_kinds() {
        let price = Price::on(&nodes[0], name, config);
        overlap(&price, &price).await;
        assert_eq!(price.read().await, 2, "{name}");
    }
}

#[tokio::test]
async fn overlapping_saves_on_two_nodes_leave_no_older_value() {
    let nodes = cluster_of(2).await;
    for (name, config) in shared_kinds() {
        let first = Price::on(&nodes[0], name, config.clone());
        let stored = Arc::clone(&first.stored);
        let second = Price { stored, ..Price::on(&nodes[1], name, config) };
        overlap(&first, &second).await;
        for price in [&first, &second] {
            until_async(name, async || price.cache.get("tea").await != Ok(Some(1))).await;
        }
    }
}

#[tokio::test]
async fn a_dropped_call_evicts_at_once() {
    let nodes = cluster_of(1).await;
    for (name, config) in all_kinds() {
        let price = Price::on(&nodes[0], name, config);
        assert_eq!(price.read().await, 0);
        assert!(price.save(1, std::future::pending()).now_or_never().is_none());
        assert_eq!(price.read().await, 1, "{name}");
        assert!(price.change_all().now_or_never().is_none());
        assert_eq!(price.cache.get("tea").await, Ok(None), "{name}");
    }
}

#[tokio::test]
async fn a_write_that_takes_effect_after_its_call_was_dropped_is_seen() {
    let nodes = cluster_of(1).await;
    let price = Price::on(&nodes[0], "near", CacheConfig::near());
    assert!(price.change(std::future::pending()).now_or_never().is_none());
    assert_eq!(price.read().await, 0);
    *price.stored.lock() = 1;
    until_async("the key is evicted again", async || price.read().await == 1).await;
}

#[tokio::test]
async fn a_failed_call_evicts_only_if_its_outcome_is_unknown() {
    let nodes = cluster_of(1).await;
    let price = Price::on(&nodes[0], "near", CacheConfig::near());
    price.read().await;
    let unknown = CacheError::Unknown { copies: 0, wanted: 1, why: "no reply".into() };
    for (error, cached) in [(CacheError::Key(0), Some(0)), (unknown, None)] {
        price.change(async { Some(error) }).await.unwrap_err();
        assert_eq!(price.cache.get("tea").await, Ok(cached));
    }
}
