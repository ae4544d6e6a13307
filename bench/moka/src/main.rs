//! Reads a moka cache on one thread, for `bench/src/peers/moka.rs`.
//!
//! Arguments: the number of keys and the size of a value. `bench/src/deployment.rs` describes the
//! line protocol.

use std::{error::Error, hint::black_box};

use bytes::Bytes;
use moka::sync::Cache;

/// The default budget of Purlin's caches.
const BYTES_MAX: u64 = 64 << 20;

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [keys, value_bytes] = &arguments[..] else {
        return Err("usage: bench-moka KEYS VALUE_BYTES".into());
    };
    let keys: Vec<String> = (0..keys.parse()?).map(|n: usize| format!("key{n:06}")).collect();
    let cache = Cache::builder()
        .max_capacity(BYTES_MAX)
        .weigher(|key: &Bytes, value: &Bytes| (key.len() + value.len()) as u32)
        .build();
    for key in &keys {
        cache.insert(key.clone().into(), vec![7; value_bytes.parse()?].into());
    }
    cache.run_pending_tasks();

    println!("ready ");
    for line in std::io::stdin().lines() {
        let gets: usize = line?.trim_start_matches("round ").parse()?;
        // A large prime stride defeats cache prefetching.
        let is_hit =
            |n: &usize| black_box(cache.get(keys[n * 7_919 % keys.len()].as_bytes())).is_some();
        println!("done {}", (0..gets).filter(is_hit).count());
    }
    Ok(())
}
