//! Tests rotating the CA, certificates and gossip key of a running cluster, and revoking a node,
//! under 1,000 calls a second.

use std::{
    fs,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use purlin::{
    Node,
    core::{Clock as _, ClusterName, Deadline, NodeName, SystemClock},
    net::{
        Authority, Method, Revoke,
        certs::{NODE_VALID_FOR, write_key},
    },
};
use purlin_testkit::{TIMEOUT, until};
use tokio::task::{JoinHandle, JoinSet};

const ECHO: Method<u64, u64> = Method::new("test.echo");

fn authority(cluster: &str) -> Authority {
    Authority::generate(&ClusterName::parse(cluster).unwrap(), SystemClock::new().wall()).unwrap()
}

fn put(path: &Path, text: &str) {
    let temporary = path.with_extension("new");
    write_key(&temporary, text).unwrap();
    fs::rename(&temporary, path).unwrap();
}

/// The credentials that nodes trust and present in one phase of the rotation.
struct Phase<'a> {
    trusted: &'a [&'a Authority],
    issuer: &'a Authority,
    /// The first key is used for sending; all keys are accepted when receiving.
    gossip: &'a [&'a str],
}

impl Phase<'_> {
    fn write_files(&self, dir: &Path, name: &str) {
        let dir = dir.join(name);
        fs::create_dir_all(&dir).unwrap();
        let trusted: String = self.trusted.iter().map(|it| it.certificate_pem()).collect();
        let node = NodeName::parse(name).unwrap();
        let issued = self.issuer.issue(&node, SystemClock::new().wall(), NODE_VALID_FOR).unwrap();
        put(&dir.join("ca.pem"), &trusted);
        put(&dir.join("node.pem"), &issued.certificate_pem);
        put(&dir.join("node.key"), &issued.key_pem);
        put(&dir.join("gossip.key"), &self.gossip.join("\n"));
    }

    async fn start(&self, dir: &Path, name: &str, seeds: &[Node]) -> Node {
        self.write_files(dir, name);
        let file = |file: &str| dir.join(name).join(file).to_str().unwrap().to_owned();
        let node = Node::builder()
            .name(name)
            .bind("127.0.0.1:0")
            .join(seeds.iter().map(Node::cluster_addr))
            .set("tls.ca", file("ca.pem"))
            .set("tls.cert", file("node.pem"))
            .set("tls.key", file("node.key"))
            .set("gossip.key_file", file("gossip.key"))
            .start()
            .await
            .unwrap();
        node.rpc().serve(ECHO, |_, number| async move { Ok(number) }).unwrap();
        node
    }

    /// Installs this phase's files on each node in turn. A new node then joins and leaves, to force
    /// handshakes with each node in both directions.
    async fn enter(&self, dir: &Path, nodes: &[Node], newcomer: &str) {
        for node in nodes {
            self.write_files(dir, node.id().name.as_str());
            node.reload_credentials().unwrap();
        }
        let new = self.start(dir, newcomer, &nodes[..1]).await;
        for node in nodes.iter().chain([&new]) {
            node.cluster().wait_for_members(nodes.len() + 1, TIMEOUT).await.unwrap();
        }
        for node in nodes {
            for (from, to) in [(node, &new), (&new, node)] {
                let echo = from.rpc().call(&to.id().name, ECHO, &7, TIMEOUT).await;
                assert_eq!(echo, Ok(7), "{from:?} to {to:?}");
            }
        }
        new.drain(None).await;
    }
}

/// Starts a call every millisecond between each pair of nodes in turn, whether or not earlier calls
/// have ended.
struct Load {
    answered: Arc<AtomicU64>,
    is_finished: Arc<AtomicBool>,
    /// Returns the number of calls started, once all have been answered correctly.
    task: JoinHandle<u64>,
}

impl Load {
    fn start(nodes: &[Node]) -> Self {
        let pairs = nodes.iter().flat_map(|from| {
            let others = nodes.iter().filter(|to| to.id() != from.id());
            others.map(|to| (from.rpc().clone(), to.id().name.clone()))
        });
        let pairs: Vec<_> = pairs.collect();
        let (answered, is_finished) = (Arc::<AtomicU64>::default(), Arc::<AtomicBool>::default());
        let (count, is_last) = (Arc::clone(&answered), Arc::clone(&is_finished));
        let task = tokio::spawn(async move {
            // The interval makes up for missed ticks, so a stall does not lower the rate.
            let mut ticks = tokio::time::interval(Duration::from_millis(1));
            let mut calls = JoinSet::new();
            for (number, (rpc, to)) in (0..).zip(pairs.into_iter().cycle()) {
                ticks.tick().await;
                if is_last.load(Ordering::Relaxed) {
                    break;
                }
                let count = Arc::clone(&count);
                calls.spawn(async move {
                    assert_eq!(rpc.call(&to, ECHO, &number, TIMEOUT).await, Ok(number));
                    count.fetch_add(1, Ordering::Relaxed);
                });
            }
            calls.join_all().await.len() as u64
        });
        Self { answered, is_finished, task }
    }

    async fn wait_for_more_calls(&self) {
        let before = self.answered.load(Ordering::Relaxed);
        until("calls are answered", || self.answered.load(Ordering::Relaxed) > before + 500).await;
    }

    async fn finish(self) {
        self.is_finished.store(true, Ordering::Relaxed);
        let started = self.task.await.unwrap();
        assert_eq!(self.answered.load(Ordering::Relaxed), started);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rotating_all_credentials_loses_no_call() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let (old, new) = (authority("old"), authority("new"));
    let [old_key, new_key] = ["11", "22"].map(|byte| byte.repeat(32));
    let (old_key, new_key) = (&*old_key, &*new_key);
    let before = Phase { trusted: &[&old], issuer: &old, gossip: &[old_key] };
    let mut nodes = Vec::new();
    for name in ["n1", "n2", "n3"] {
        let node = before.start(dir, name, &nodes).await;
        nodes.push(node);
    }
    for node in &nodes {
        node.cluster().wait_for_members(3, TIMEOUT).await.unwrap();
    }

    let load = Load::start(&nodes);
    load.wait_for_more_calls().await;

    let both = Phase { trusted: &[&old, &new], issuer: &old, gossip: &[old_key, new_key] };
    both.enter(dir, &nodes, "n4").await;
    load.wait_for_more_calls().await;
    let changed = Phase { trusted: &[&old, &new], issuer: &new, gossip: &[new_key, old_key] };
    changed.enter(dir, &nodes, "n5").await;
    load.wait_for_more_calls().await;
    let after = Phase { trusted: &[&new], issuer: &new, gossip: &[new_key] };
    after.enter(dir, &nodes, "n6").await;
    load.wait_for_more_calls().await;

    // The cluster no longer trusts the old CA.
    let late = before.start(dir, "n7", &[]).await;
    let deadline = Deadline::after(late.clock().now(), TIMEOUT);
    late.transport().contact(nodes[0].cluster_addr(), deadline).await.unwrap_err();
    late.shutdown().await;

    // A node is revoked through a file on one of the others.
    let revoked = after.start(dir, "n8", &nodes[..1]).await;
    let is_alive = |node: &Node| node.cluster().view().alive().any(|it| it.id == *revoked.id());
    until("n8 has joined", || nodes.iter().all(is_alive)).await;
    let lists =
        new.revoke(Vec::new(), &[Revoke::Node(&revoked.id().name)], SystemClock::new().wall());
    put(&dir.join("n1/crl.pem"), &lists.unwrap()[0].to_pem());
    until("n8 is excluded", || !nodes.iter().any(is_alive)).await;
    revoked.shutdown().await;

    load.finish().await;
    for node in nodes {
        assert_eq!(node.transport().stats().datagrams_unknown_key, 0, "{node:?}");
        node.shutdown().await;
    }
}
