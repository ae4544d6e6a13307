//! Two releases of a program open one cache with different settings or value types.

use purlin_cache::{Cache, CacheConfig, CacheError, LoadError, Ttl};
use purlin_fixtures::until_async;
use serde::{Deserialize, Serialize};

use crate::fixture::{cluster_of, shared_kinds, with_long_timeout};

#[tokio::test]
async fn a_program_opens_a_cache_with_its_own_budget_and_keeps_the_received_entries() {
    let nodes = cluster_of(2).await;
    let old = nodes[0].open(&with_long_timeout());
    old.put("tea", "450", Ttl::Usual).await.unwrap();
    let new = nodes[1].open(&with_long_timeout().bytes_max(128 << 20));
    assert_eq!((new.stats().bytes_max, new.stats().entries), (128 << 20, 1));
    new.put("coffee", "500", Ttl::Usual).await.unwrap();
    assert_eq!(old.stats().bytes_max, 64 << 20);
    let second = nodes[1].caches.open_raw("cart", with_long_timeout());
    assert_eq!(second.unwrap_err(), CacheError::Differs("cart".into()));
}

#[tokio::test]
async fn a_smaller_budget_applies_to_the_received_entries() {
    let nodes = cluster_of(2).await;
    let config = CacheConfig { value_bytes_max: 1_000, ..with_long_timeout() };
    let old = nodes[0].open(&config);
    for n in 0..20 {
        old.put([n], vec![0; 1_000], Ttl::Usual).await.unwrap();
    }
    let stats = nodes[1].open(&config.bytes_max(6_000)).stats();
    assert!((1..=6_000).contains(&stats.bytes), "{stats:?}");
}

#[tokio::test]
async fn writes_and_removals_reach_a_release_with_another_kind() {
    let nodes = cluster_of(2).await;
    for (first, first_config) in shared_kinds() {
        for (second, second_config) in shared_kinds() {
            let name = format!("{first}-{second}");
            let reader = nodes[0].caches.open_raw(&name, first_config.clone()).unwrap();
            for key in ["removed", "written"] {
                reader.put(key, "old", Ttl::Usual).await.unwrap();
            }
            let writer = nodes[1].caches.open_raw(&name, second_config).unwrap();
            // Each write is repeated, because the first may be older by the hybrid clock.
            let removed = async || {
                writer.remove("removed").await.unwrap();
                reader.get("removed").await == Ok(None)
            };
            until_async(&format!("{name} applies the removal"), removed).await;
            let written = async || {
                writer.put("written", "new", Ttl::Usual).await.unwrap();
                reader.get("written").await != Ok(Some("old".into()))
            };
            until_async(&format!("{name} applies the write"), written).await;
            reader.put("after", "new", Ttl::Usual).await.unwrap();
        }
    }
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Customer {
    name: String,
    phone: Option<String>,
    #[serde(default)]
    orders: Vec<Order>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Order {
    cents: u64,
}

#[tokio::test]
async fn a_value_that_would_lose_a_field_is_a_miss() {
    let nodes = cluster_of(1).await;
    let cache: Cache<Customer> = nodes[0].open(&CacheConfig::local()).typed();
    for (edit, json, is_hit) in [
        ("none", r#"{"name":"Ada","phone":"1","orders":[{"cents":1}]}"#, true),
        ("reordered", r#"{ "phone": "1", "name": "Ada" }"#, true),
        ("added by the reader", r#"{"name":"Ada"}"#, true),
        ("unknown and empty", r#"{"name":"Ada","mobile":null}"#, true),
        ("renamed", r#"{"name":"Ada","mobile":"1"}"#, false),
        ("nested", r#"{"name":"Ada","orders":[{"cents":1},{"cents":1,"refunded":true}]}"#, false),
    ] {
        cache.raw().put("k", json, Ttl::Usual).await.unwrap();
        assert_eq!(cache.get("k").await.unwrap().is_some(), is_hit, "{edit}");
    }
}

#[tokio::test]
async fn a_loaded_value_that_json_cannot_hold_is_an_error() {
    let nodes = cluster_of(1).await;
    let cache: Cache<f64> = nodes[0].open(&CacheConfig::local()).typed();
    let loaded = cache.get_or_load("k", async || Ok::<_, String>(Some(f64::NAN))).await;
    assert!(matches!(loaded, Err(LoadError::Cache(CacheError::Encode(_)))), "{loaded:?}");
}
