//! Tests of each source against its real server, and against servers that misbehave.

#![allow(clippy::unwrap_used, reason = "a broken fixture is a failed test")]

mod kubernetes;
mod multicast;
mod registries;
mod scripted;

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use purlin_cluster::discovery::{Discovery, DiscoveryError};
use purlin_core::Rng;
use purlin_discovery::{Handle, LocalNode, Source};
use purlin_fixtures::{in_time, transport};

type Addresses = BTreeSet<SocketAddr>;

const TTL: Duration = Duration::from_secs(3);

/// Starts `source` for a node that advertises `address`. Nothing dials the listed addresses.
async fn start(source: Source, address: SocketAddr) -> (Box<dyn Discovery>, Handle) {
    let mut node = LocalNode::new(transport(&format!("n{}", address.port()), 1).await);
    node.address = address;
    source.start(node, Rng::from_seed(1))
}

/// Starts `source` for a node that only reads it.
async fn observe(source: Source) -> Box<dyn Discovery> {
    start(source.ttl(TTL).without_registration(), local(1)).await.0
}

fn local(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

async fn next(source: &mut dyn Discovery) -> Result<Addresses, DiscoveryError> {
    in_time(source.next()).await
}

async fn until_listed(source: &mut dyn Discovery, ports: &[u16]) {
    let expected: Addresses = ports.iter().copied().map(local).collect();
    in_time(async { while source.next().await.as_ref() != Ok(&expected) {} }).await;
}
