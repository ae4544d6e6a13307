//! The program of docs/guide/caches.md.

use std::{
    error::Error,
    io,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use purlin::{
    cache::{Cache, CacheConfig, LoadError},
    prelude::*,
};

// These two stand in for a database.
static PRICE: AtomicU64 = AtomicU64::new(450);
static QUERIES: AtomicU64 = AtomicU64::new(0);

async fn price(cache: &Cache<u64>) -> Result<Option<u64>, LoadError> {
    let query = || async {
        QUERIES.fetch_add(1, Ordering::SeqCst);
        Ok::<_, io::Error>(Some(PRICE.load(Ordering::SeqCst)))
    };
    cache.get_or_load("tea", query).await
}

#[tokio::main]
pub(crate) async fn main() -> Result<(), Box<dyn Error>> {
    let authority = DevAuthority::new()?;
    let config = || CacheConfig::near().ttl(Duration::from_secs(600)).bytes_max(16 << 20);
    let n1 = Node::builder().name("n1").dev(&authority).start().await?;
    let on_n1 = n1.cache("prices", config())?;

    // Concurrent misses share one query, and later reads are hits.
    let (first, second) = tokio::join!(price(&on_n1), price(&on_n1));
    assert_eq!([first?, second?, price(&on_n1).await?], [Some(450); 3]);
    assert_eq!(QUERIES.load(Ordering::SeqCst), 1);

    let n2 = Node::builder().name("n2").dev(&authority).join([n1.cluster_addr()]).start().await?;
    n2.cluster().wait_for_members(2, Duration::from_secs(60)).await?;
    let on_n2 = n2.cache::<u64>("prices", config())?;

    // Write the database first, and then invalidate. The copy on n1 is stale for a moment.
    PRICE.store(500, Ordering::SeqCst);
    on_n2.remove("tea").await?;
    while price(&on_n1).await? != Some(500) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    println!("n1 has the new price after {} queries", QUERIES.load(Ordering::SeqCst));

    n2.shutdown().await;
    n1.shutdown().await;
    Ok(())
}
