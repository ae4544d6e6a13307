//! A cluster of complete nodes in one process.

use std::{collections::BTreeMap, fmt};

use purlin::{DevAuthority, Node, NodeBuilder, coordination::client::Coordinator};
use tempfile::TempDir;

use crate::{TIMEOUT, partition, until};

/// Returns a builder for a node that forms a cluster of its own.
#[must_use]
pub fn node_builder(name: &str) -> NodeBuilder {
    Node::builder().name(name).dev(&DevAuthority::new().expect("a CA is generated"))
}

type Configure = Box<dyn Fn(usize, NodeBuilder) -> NodeBuilder + Send + Sync>;

/// Collects the settings of a [`TestCluster`].
#[derive(Default)]
pub struct ClusterBuilder {
    voters: usize,
    dir: Option<TempDir>,
    configure: Vec<Configure>,
}

impl fmt::Debug for ClusterBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} voters, data in {:?}", self.voters, self.dir)
    }
}

impl ClusterBuilder {
    /// Gives each node a temporary data dir, which it keeps across restarts.
    #[must_use]
    pub fn durable(self) -> Self {
        Self { dir: Some(TempDir::new().expect("a temporary directory is created")), ..self }
    }

    /// Makes the first `voters` nodes vote in the Raft group `main`. Implies data dirs.
    #[must_use]
    pub fn voters(self, voters: usize) -> Self {
        // A busy machine can stall threads for longer than the default election timeout.
        let builder = Self { voters, ..self }.durable().set("raft.timing", "wan");
        builder.configure(move |_, node| node.raft_voters((1..=voters).map(|n| format!("n{n}"))))
    }

    /// Switches the overlay on at any size, with one ring and connections that close after 1 s.
    #[must_use]
    pub fn overlay(self) -> Self {
        self.set("cluster.mesh_members_max", "0")
            .set("cluster.overlay_rings", "1")
            .set("cluster.idle_after", "1s")
    }

    /// Sets a configuration key on every node.
    #[must_use]
    pub fn set(self, key: &'static str, value: &'static str) -> Self {
        self.configure(move |_, node| node.set(key, value))
    }

    /// Applies `configure` to each node's number and builder, at every start.
    #[must_use]
    pub fn configure(
        mut self,
        configure: impl Fn(usize, NodeBuilder) -> NodeBuilder + Send + Sync + 'static,
    ) -> Self {
        self.configure.push(Box::new(configure));
        self
    }

    /// Starts `count` nodes. Waits until they see each other and, with voters, reach a leader.
    pub async fn start(self, count: usize) -> TestCluster {
        let authority = DevAuthority::new().expect("a CA is generated");
        let mut cluster = TestCluster { nodes: BTreeMap::new(), authority, settings: self };
        for n in 1..=count {
            cluster.start_node(n).await;
        }
        cluster.until_converged().await;
        if cluster.settings.voters > 0 {
            for n in 1..=count {
                cluster.coordinator(n).kv().get("probe").await.expect("a leader is elected");
            }
        }
        cluster
    }
}

/// Nodes named `n1`, `n2` and so on, connected over loopback.
#[derive(Debug)]
pub struct TestCluster {
    /// The running nodes, by number.
    pub nodes: BTreeMap<usize, Node>,
    authority: DevAuthority,
    settings: ClusterBuilder,
}

impl TestCluster {
    /// Returns a builder for nodes without data dirs or voters.
    #[must_use]
    pub fn builder() -> ClusterBuilder {
        ClusterBuilder::default()
    }

    /// Starts `count` nodes with default settings, and waits until they see each other.
    pub async fn start(count: usize) -> Self {
        Self::builder().start(count).await
    }

    /// Returns the builder of node `n`, with the running nodes as seeds.
    #[must_use]
    pub fn node_builder(&self, n: usize) -> NodeBuilder {
        let (name, seeds) = (format!("n{n}"), self.nodes.values().map(Node::cluster_addr));
        let mut node = Node::builder().name(&name).dev(&self.authority).join(seeds);
        if let Some(dir) = &self.settings.dir {
            node = node.data_dir(dir.path().join(name));
        }
        self.settings.configure.iter().fold(node, |node, configure| configure(n, node))
    }

    /// Starts or restarts node `n`, without waiting until it has joined.
    pub async fn start_node(&mut self, n: usize) -> &Node {
        let node = self.node_builder(n).start().await.expect("the node starts");
        self.nodes.insert(n, node);
        &self.nodes[&n]
    }

    /// Returns the client of the group `main` on node `n`, with [`TIMEOUT`] as its deadline.
    #[must_use]
    pub fn coordinator(&self, n: usize) -> Coordinator {
        self.nodes[&n].coordinator().expect("the cluster has voters").within(TIMEOUT)
    }

    /// Blocks all traffic between node `n` and the other nodes.
    pub fn isolate(&self, n: usize) {
        for (_, other) in self.nodes.iter().filter(|(other, _)| **other != n) {
            partition(self.nodes[&n].transport(), other.transport());
        }
    }

    /// Removes all network faults.
    pub fn heal(&self) {
        for node in self.nodes.values() {
            node.transport().faults().clear();
        }
    }

    /// Waits until every node sees as many alive members as there are running nodes.
    pub async fn until_converged(&self) {
        let sees_all = |node| alive(node) == self.nodes.len();
        until("all nodes see each other", || self.nodes.values().all(sees_all)).await;
    }

    /// Waits until both sides have detected that node `n` is isolated.
    pub async fn until_isolated(&self, n: usize) {
        let side = |number| if number == n { 1 } else { self.nodes.len() - 1 };
        let is_detected = || self.nodes.iter().all(|(number, node)| alive(node) == side(*number));
        until("all nodes detect the partition", is_detected).await;
    }

    /// Simulates a crash: node `n` sends no leave message, and its port refuses connections.
    pub async fn kill(&mut self, n: usize) {
        let node = self.nodes.remove(&n).expect("the node is running");
        node.cluster().stop().await;
        node.transport().close();
    }

    /// Shuts down all nodes.
    pub async fn stop(self) {
        for node in self.nodes.values() {
            node.shutdown().await;
        }
    }
}

fn alive(node: &Node) -> usize {
    node.cluster().view().alive().count()
}
