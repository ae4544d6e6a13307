//! Tests Raft groups with custom state machines, and the coordination services of the group `main`.

#![expect(clippy::unwrap_used, reason = "a test that cannot set up its scene has failed")]

mod coordination;
mod raft;

use std::{collections::BTreeMap, time::Duration};

use purlin::{DevAuthority, Node, net::FaultRule};

/// Timeout for every wait, long enough for a busy machine. Only a failing test waits this long.
const PATIENCE: Duration = Duration::from_secs(60);

struct Cluster {
    nodes: BTreeMap<usize, Node>,
    _dirs: Vec<tempfile::TempDir>,
}

impl Cluster {
    /// Starts `voters` voters and `more` nodes that are only clients of the group.
    async fn of(voters: usize, more: usize) -> Self {
        Self::with(voters, more, &[]).await
    }

    async fn with(voters: usize, more: usize, settings: &[(&str, &str)]) -> Self {
        let authority = DevAuthority::new().unwrap();
        let names: Vec<String> = (1..=voters).map(|n| format!("n{n}")).collect();
        let mut cluster = Self { nodes: BTreeMap::new(), _dirs: Vec::new() };
        for n in 1..=voters + more {
            let dir = tempfile::tempdir().unwrap();
            let seeds: Vec<_> = cluster.nodes.values().map(Node::cluster_addr).collect();
            let mut builder = Node::builder();
            for (key, value) in settings {
                builder = builder.set(key, *value);
            }
            let node = builder
                .name(format!("n{n}"))
                .dev(&authority)
                .data_dir(dir.path())
                .join(seeds)
                .set("raft.voters", names.join(","))
                // On a busy machine, threads can stall for longer than the single-site election
                // timeout. These tests are not about elections.
                .set("raft.timing", "wan")
                .start()
                .await
                .unwrap();
            cluster.nodes.insert(n, node);
            cluster._dirs.push(dir);
        }
        for node in cluster.nodes.values() {
            node.cluster().wait_for_members(voters + more, PATIENCE).await.unwrap();
            // Wait until a leader is elected and this node can reach it.
            let kv = node.coordinator().unwrap().within(PATIENCE).kv();
            kv.get("is-there-a-leader").await.unwrap();
        }
        cluster
    }

    fn on(&self, n: usize) -> purlin::agreement::client::Coordinator {
        self.nodes[&n].coordinator().unwrap().within(PATIENCE)
    }

    /// Isolates node `n` from all other nodes, in both directions.
    fn cut(&self, n: usize) {
        for (m, node) in &self.nodes {
            let peers: Vec<usize> = if *m == n {
                self.nodes.keys().copied().filter(|m| *m != n).collect()
            } else {
                vec![n]
            };
            for peer in peers {
                let name = self.nodes[&peer].id().name.clone();
                node.transport().faults().add(FaultRule::cut(name)).unwrap();
            }
        }
    }

    fn heal(&self) {
        for node in self.nodes.values() {
            node.transport().faults().clear();
        }
    }

    async fn stop(self) {
        for node in self.nodes.into_values() {
            node.shutdown().await;
        }
    }
}

async fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let waited = async {
        while !is_so() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(PATIENCE, waited).await.unwrap_or_else(|_| panic!("never: {what}"));
}

/// A process that does nothing.
struct Ledger;

#[purlin::server]
impl Ledger {
    #[init]
    fn open() -> Self {
        Self
    }
}
