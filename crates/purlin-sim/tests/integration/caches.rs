//! Histories of caches in front of a source: no value returns that was loaded before an acknowledged removal.
//!
//! These tests run in the simulator because they need real nodes, partitions and exact times.

use std::{convert::Infallible, sync::Arc};

use parking_lot::Mutex;
use purlin::{
    Node,
    cache::{Cache, CacheConfig, Kind},
    core::Rng,
};
use purlin_sim::{World, ms, secs};
use tokio::time::{sleep, timeout};

use crate::cells::wait;

const HOSTS: [&str; 4] = ["a", "b", "c", "d"];
const KEYS: usize = 6;

/// A version for each key.
type Versions = [u64; KEYS];

#[derive(Default)]
struct History {
    source: Versions,
    /// For each host, the versions before which its running node has removed all values.
    removed: [Versions; HOSTS.len()],
    /// The removals that have had time to reach every node.
    spread: Versions,
    hits: usize,
    stale: Vec<String>,
}

type Shared = Arc<Mutex<History>>;

fn raise(versions: &mut Versions, to: Versions) {
    versions.iter_mut().zip(to).for_each(|(own, other)| *own = other.max(*own));
}

async fn read(cache: &Cache<u64>, history: &Shared, (host, key): (usize, usize), delay: u64) {
    let least = {
        let history = history.lock();
        history.spread[key].max(history.removed[host][key])
    };
    history.lock().hits += 1;
    let source = Arc::clone(history);
    let load = async move || {
        let version = source.lock().source[key];
        source.lock().hits -= 1;
        sleep(ms(delay)).await;
        Ok::<_, Infallible>(Some(version))
    };
    if let Ok(Some(version)) = cache.get_or_load(key.to_string(), load).await
        && version < least
    {
        history
            .lock()
            .stale
            .push(format!("{} read version {version} of key {key}, not {least}", HOSTS[host]));
    }
}

/// Changes the source, and then removes one key or all. Gives up after `within`, which may drop the future.
async fn change(
    cache: &Cache<u64>,
    history: &Shared,
    (host, key): (usize, Option<usize>),
    within: u64,
) {
    let mut changed = Versions::default();
    for key in key.map_or(0..KEYS, |it| it..it + 1) {
        let source = &mut history.lock().source;
        source[key] += 1;
        changed[key] = source[key];
    }
    let removal = async {
        match key {
            Some(key) => cache.remove(key.to_string()).await,
            None => cache.clear().await,
        }
    };
    if matches!(timeout(ms(within), removal).await, Ok(Ok(()))) {
        raise(&mut history.lock().removed[host], changed);
    }
}

async fn work(node: Node, kind: Kind, history: Shared, host: usize, mut rng: Rng) {
    let cache = node.cache::<u64>("prices", CacheConfig::new(kind)).unwrap();
    loop {
        let (key, time) = (rng.below(KEYS), [0, 3, 300, 5_000][rng.below(4)]);
        match rng.below(100) {
            0 => change(&cache, &history, (host, None), time).await,
            1..8 => change(&cache, &history, (host, Some(key)), time).await,
            _ => read(&cache, &history, (host, key), time.min(400)).await,
        }
        sleep(ms(100)).await;
    }
}

/// Runs a connected cluster, and then requires of every node the removals that were acknowledged before.
fn spread(world: &mut World, history: &Shared, seconds: u64) {
    let removed = history.lock().removed;
    wait(world, secs(seconds));
    removed.into_iter().for_each(|it| raise(&mut history.lock().spread, it));
}

fn check(kind: Kind, seed: u64) {
    let (mut world, history) =
        (World::builder(seed).latency(ms(1), ms(5)).build(), Shared::default());
    let mut rng = world.rng();
    for (host, name) in HOSTS.into_iter().enumerate() {
        world.start(name).unwrap();
        for _ in 0..2 {
            let (history, rng) = (Arc::clone(&history), Mutex::new(rng.fork()));
            world.spawn_on_every_start(name, move |node| {
                work(node, kind, Arc::clone(&history), host, rng.lock().fork())
            });
        }
    }
    for _ in 0..3 {
        spread(&mut world, &history, 15);
        (0..5).for_each(|_| spread(&mut world, &history, 1));
        let (host, time) = (rng.below(HOSTS.len()), secs([1, 4, 15][rng.below(3)]));
        if rng.chance(0.7) {
            wait(world.isolate(HOSTS[host]), time);
            world.heal();
        } else {
            wait(world.crash(HOSTS[host]), time);
            // A removal that has not left its node is lost with it.
            history.lock().removed[host] = Versions::default();
            world.restart(HOSTS[host]).unwrap();
        }
    }
    spread(&mut world, &history, 15);
    wait(&mut world, secs(3));
    let History { hits, stale, spread, .. } = &*history.lock();
    assert!(stale.is_empty(), "seed {seed}: {stale:?}");
    assert!(*hits > 100 && spread.iter().all(|it| *it > 0), "seed {seed}: {hits} hits, {spread:?}");
}

/// `PURLIN_CACHE_SEEDS` asks for a longer search.
fn seeds() -> std::ops::Range<u64> {
    0..std::env::var("PURLIN_CACHE_SEEDS").map_or(3, |it| it.parse().unwrap())
}

#[test]
fn no_removed_value_returns_to_a_near_cache() {
    seeds().for_each(|seed| check(Kind::Near, seed));
}

#[test]
fn no_removed_value_returns_to_a_partitioned_cache() {
    seeds().for_each(|seed| check(Kind::Partitioned, seed));
}

#[test]
fn no_removed_value_returns_to_a_replicated_cache() {
    seeds().for_each(|seed| check(Kind::Replicated, seed));
}
