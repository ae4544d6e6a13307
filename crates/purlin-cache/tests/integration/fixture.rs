//! Starts nodes with caches on loopback.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin_cache::{CacheConfig, Caches, RawCache};
use purlin_cluster::Cluster;
use purlin_core::{Clock, Instant, NodeName, Rng, SystemClock, WallTime};
use purlin_fixtures::{TIMEOUT, TestMember, until};
use purlin_net::Transport;
use purlin_replica::{ReplicaConfig, ReplicaSet, replica};

/// The clock of a node's caches, whose monotonic time a test can advance.
#[derive(Debug)]
pub(crate) struct SkippingClock {
    real: Arc<dyn Clock>,
    pub(crate) skipped: Mutex<Duration>,
}

impl Clock for SkippingClock {
    fn now(&self) -> Instant {
        self.real.now() + *self.skipped.lock()
    }

    fn wall(&self) -> WallTime {
        self.real.wall()
    }
}

pub(crate) struct Node {
    pub(crate) clock: Arc<SkippingClock>,
    pub(crate) transport: Transport,
    pub(crate) cluster: Cluster,
    pub(crate) caches: Caches,
}

impl Node {
    pub(crate) async fn start(text: &str, incarnation: u64, seeds: &[SocketAddr]) -> Self {
        let TestMember { transport, cluster, rpc, hlc, clock, .. } =
            TestMember::start(text, incarnation, seeds).await;
        let config = ReplicaConfig::new(replica::CACHES, "caches");
        let state =
            ReplicaSet::start(config, &transport, Arc::clone(&hlc), Rng::from_os()).unwrap();
        let clock = Arc::new(SkippingClock { real: clock, skipped: Mutex::default() });
        let caches = Caches::start(cluster.clone(), rpc, state, hlc, clock.clone(), Rng::from_os());
        Self { clock, transport, cluster, caches: caches.unwrap() }
    }

    pub(crate) fn name(&self) -> NodeName {
        self.transport.node().name.clone()
    }

    pub(crate) fn open(&self, config: &CacheConfig) -> RawCache {
        self.caches.open_raw("cart", config.clone()).unwrap()
    }

    /// Simulates a crash: the node stops without leaving, and its address refuses connections.
    pub(crate) async fn kill(self) {
        self.cluster.stop().await;
        self.transport.close();
    }
}

pub(crate) async fn cluster_of(count: usize) -> Vec<Node> {
    let mut nodes = vec![Node::start("n1", 1, &[]).await];
    let seed = nodes[0].transport.local_addr();
    for n in 2..=count {
        nodes.push(Node::start(&format!("n{n}"), 1, &[seed]).await);
    }
    until_connected(&nodes).await;
    nodes
}

pub(crate) async fn until_connected(nodes: &[Node]) {
    for node in nodes {
        node.cluster.wait_for_members(nodes.len(), TIMEOUT).await.unwrap();
        let left = || node.cluster.view().alive().count();
        until("only the expected members are alive", || left() == nodes.len()).await;
        until("the caches use all members", || node.caches.hosts().len() == nodes.len()).await;
    }
    // Connect one node at a time, because if both ends dial at once, one connection is dropped.
    for node in nodes {
        let connect = async {
            while node.caches.stats_everywhere(TIMEOUT).await.iter().any(|(_, end)| end.is_err()) {}
        };
        tokio::time::timeout(TIMEOUT, connect).await.expect("all members respond");
    }
}

/// Waits until later writes have later versions on all nodes. Within one millisecond, the hybrid clocks
/// of two nodes have no order.
pub(crate) async fn next_millisecond() {
    let clock = SystemClock::new();
    let began = clock.wall().as_millis();
    until("the wall clock has advanced", || clock.wall().as_millis() > began).await;
}

pub(crate) fn key(n: usize) -> String {
    format!("user:{n}")
}

/// A partitioned configuration with a timeout long enough for a busy machine.
pub(crate) fn with_long_timeout() -> CacheConfig {
    CacheConfig { within: TIMEOUT, ..CacheConfig::partitioned() }
}

/// Returns a configuration of each kind that nodes share, with a name for its cache.
pub(crate) fn shared_kinds() -> [(&'static str, CacheConfig); 4] {
    [
        ("near", CacheConfig::near()),
        ("partitioned", with_long_timeout()),
        ("copied", with_long_timeout().near_bytes_max(2 << 20)),
        ("replicated", CacheConfig::replicated()),
    ]
}
