//! Tests rotating the CA, certificates and gossip key of a running cluster under load.

use std::{
    collections::BTreeMap,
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
        Authority, Method,
        certs::{NODE_VALID_FOR, write_key},
    },
};
use purlin_testkit::TIMEOUT;
use tokio::task::JoinSet;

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

    let is_finished = Arc::new(AtomicBool::new(false));
    let mut counts = BTreeMap::new();
    let mut callers = JoinSet::new();
    for from in &nodes {
        for to in nodes.iter().filter(|to| to.id() != from.id()) {
            let (rpc, to, is_finished) =
                (from.rpc().clone(), to.id().name.clone(), Arc::clone(&is_finished));
            let count = Arc::new(AtomicU64::new(0));
            counts.insert((from.id().name.clone(), to.clone()), Arc::clone(&count));
            callers.spawn(async move {
                while !is_finished.load(Ordering::Relaxed) {
                    let number = count.load(Ordering::Relaxed);
                    assert_eq!(rpc.call(&to, ECHO, &number, TIMEOUT).await, Ok(number));
                    count.fetch_add(1, Ordering::Relaxed);
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            });
        }
    }

    let both = Phase { trusted: &[&old, &new], issuer: &old, gossip: &[old_key, new_key] };
    both.enter(dir, &nodes, "n4").await;
    let changed = Phase { trusted: &[&old, &new], issuer: &new, gossip: &[new_key, old_key] };
    changed.enter(dir, &nodes, "n5").await;
    let after = Phase { trusted: &[&new], issuer: &new, gossip: &[new_key] };
    after.enter(dir, &nodes, "n6").await;

    // The cluster no longer trusts the old CA.
    let late = before.start(dir, "n7", &[]).await;
    let deadline = Deadline::after(late.clock().now(), TIMEOUT);
    late.transport().contact(nodes[0].cluster_addr(), deadline).await.unwrap_err();
    late.shutdown().await;

    is_finished.store(true, Ordering::Relaxed);
    while let Some(caller) = callers.join_next().await {
        caller.unwrap();
    }
    for (pair, count) in counts {
        assert!(count.load(Ordering::Relaxed) > 10, "{pair:?}: {count:?}");
    }
    for node in nodes {
        assert_eq!(node.transport().stats().datagrams_unknown_key, 0, "{node:?}");
        node.shutdown().await;
    }
}
