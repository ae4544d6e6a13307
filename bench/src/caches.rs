//! Benchmarks of caches: a local hit beside moka, and keys of another node beside Redis.
//!
//! A local cache keeps its entries in moka, so `cache-hit` shows what Purlin adds to it. The other
//! rows use a partitioned cache on two nodes, with one replica and no near copies. The clients use
//! only keys that the other node owns, so each operation is one round trip, with TLS.

use std::hint::black_box;
use std::num::NonZeroUsize;

use bytes::Bytes;
use purlin::Node;
use purlin::cache::placement::{Host, Placement};
use purlin::cache::{CacheConfig, RawCache, Ttl};
use purlin_core::Instant;
use purlin_ring::key_hash;

use crate::case::{Case, Comparison, Contender, Unit, contender, rate};
use crate::deployment::Deployment;
use crate::failure::{Failure, Fallible};
use crate::harness::Harness;
use crate::machine::REDIS;
use crate::nodes;
use crate::peers::keys::{self, Keys};
use crate::peers::{moka, redis};
use crate::worker::{Arguments, Role, Worker, run_round, runtime};

/// The subprocess roles of the cache benchmarks.
pub(crate) const ROLES: &[(&str, Role)] =
    &[("cache-local", local), ("cache-owner", owner), ("cache-client", client)];

const CACHE: &str = "bench";
/// The number of entries in the local cache, and the size of their values.
const LOCAL_KEYS: usize = 10_000;
const LOCAL_VALUE_BYTES: usize = 256;

const LOCAL: Comparison = Comparison {
    name: "cache-hit",
    about: "one task reads values of 256 bytes among 10,000 keys of a local cache",
    contenders: &[
        contender("ours", |harness| {
            let node = harness.role("cache-local", &[&harness.new_folder("cache")?])?;
            Ok(Deployment::with_driver(node))
        }),
        contender("moka", |harness| moka::start(harness, LOCAL_KEYS, LOCAL_VALUE_BYTES)),
    ],
    rows: &[rate("cache-hit-moka", Unit::PerSecond("gets", 1), &["moka"], 1.0)],
};

macro_rules! remote {
    ($work:literal, $clients:literal, $about:literal) => {{
        const UNIT: Unit = Unit::PerSecond(concat!($work, "s"), 1);
        const COMPARISON: Comparison = Comparison {
            name: concat!("cache-", $work, "-", $clients),
            about: $about,
            contenders: &[
                contender("ours", |harness| start_pair(harness, $work, $clients)),
                Contender {
                    name: "redis",
                    needs: &[REDIS],
                    start: |harness| redis::start(harness, $work, $clients),
                },
            ],
            rows: &[rate(concat!("cache-", $work, "-", $clients, "-redis"), UNIT, &["redis"], 1.0)],
        };
        COMPARISON
    }};
}

pub(crate) fn cases() -> Vec<Case> {
    let comparisons = [
        LOCAL,
        remote!("get", "1", "one client reads 256 bytes that another node owns"),
        remote!("get", "64", "64 clients read 256 bytes that another node owns"),
        remote!("put", "1", "one client writes 256 bytes that another node owns"),
        remote!("put", "64", "64 clients write 256 bytes that another node owns"),
    ];
    comparisons.map(Case::Comparison).into()
}

fn start_pair(harness: &Harness, work: &str, clients: &str) -> Result<Deployment, Failure> {
    let folder = harness.new_folder("cache")?;
    let owner = harness.role("cache-owner", &[&folder])?;
    let client = harness.role("cache-client", &[&folder, work, clients, &owner.ready])?;
    Ok(Deployment::with_driver(client).passive(owner))
}

/// Argument: the cluster's directory.
fn local(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let runtime = runtime()?;
    let _runtime_guard = runtime.enter();
    let node = runtime.block_on(nodes::start(arguments.text(0)?, "alone", &[]))?;
    let cache = open(&node, CacheConfig::local())?;
    let names: &[String] = keys::names().take(LOCAL_KEYS).collect::<Vec<_>>().leak();
    for key in names {
        let put = cache.put(key, vec![7; LOCAL_VALUE_BYTES], Ttl::Usual);
        runtime.block_on(put).map_err(Failure::role("filling the cache"))?;
    }
    worker.ready("");
    while let Some(gets) = worker.next_round() {
        worker.done(run_round(&runtime, count_hits(cache.clone(), names, gets))?);
    }
    Ok(())
}

async fn count_hits(cache: RawCache, names: &[String], gets: u64) -> Fallible<u64> {
    let mut hits = 0;
    for n in 0..usize::try_from(gets)? {
        // A large prime stride defeats cache prefetching.
        hits += u64::from(black_box(cache.get(&names[n * 7_919 % names.len()]).await?).is_some());
    }
    Ok(hits)
}

/// Argument: the cluster's directory.
fn owner(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let runtime = runtime()?;
    let _runtime_guard = runtime.enter();
    let node = runtime.block_on(nodes::start(arguments.text(0)?, "owner", &[]))?;
    let _cache = open(&node, partitioned())?;
    worker.ready(&node.cluster_addr().to_string());
    while worker.next_line().is_some() {}
    Ok(())
}

/// Arguments: the cluster's directory, the work, the number of clients, and the owner's address.
fn client(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let runtime = runtime()?;
    let _runtime_guard = runtime.enter();
    let node = runtime.block_on(nodes::start(arguments.text(0)?, "client", arguments.rest(3)))?;
    let cache = open(&node, partitioned())?;
    let hosts = runtime.block_on(nodes::retry(async || match node.caches().hosts() {
        hosts if hosts.len() == 2 => Ok(hosts),
        _ => Err(Failure::Role("the owner has not joined the cache".to_owned())),
    }))?;
    let me = &node.id().name;
    let mut placement = Placement::new(me.clone(), Instant::ZERO);
    let hosts = hosts.into_iter().map(|node| Host { node, zone: None }).collect();
    placement.hosts(hosts, Instant::ZERO);
    let is_remote =
        |key: &String| !placement.owners(key_hash(key.as_bytes()), NonZeroUsize::MIN).contains(me);
    let clients = (0..arguments.number(2)?).map(|_| cache.clone()).collect();
    keys::run_rounds(worker, &runtime, arguments.text(1)?, clients, keys::names().filter(is_remote))
}

fn partitioned() -> CacheConfig {
    CacheConfig::partitioned().replicas(NonZeroUsize::MIN)
}

fn open(node: &Node, config: CacheConfig) -> Result<RawCache, Failure> {
    node.caches().open_raw(CACHE, config).map_err(Failure::role("opening a cache"))
}

impl Keys for RawCache {
    async fn put(&mut self, key: &str, value: Bytes) -> Fallible<()> {
        Ok(Self::put(self, key, value, Ttl::Usual).await?)
    }

    async fn get(&mut self, key: &str) -> Fallible<Bytes> {
        Ok(Self::get(self, key).await?.ok_or("the key is missing")?)
    }

    fn check_placement(&self) -> Fallible<()> {
        match self.stats().entries {
            0 => Ok(()),
            entries => Err(format!("{entries} keys are stored on the client's own node").into()),
        }
    }
}
