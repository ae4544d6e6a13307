//! Tests complete nodes in one process, over real sockets.

use std::time::Duration;

use purlin::{
    DevAuthority, LocalNode, Node, StartError,
    cache::CacheConfig,
    cluster::{Phase, State},
};
use purlin_testkit::{TIMEOUT, TestCluster, node_builder};

async fn state_of(node: &Node, name: &str, state: State) {
    let mut watch = node.cluster().watch();
    let name = name.parse().unwrap();
    let seen = async {
        let mut view = watch.view();
        while view.get(&name).is_none_or(|member| member.state != state) {
            view = watch.changed().await;
        }
    };
    tokio::time::timeout(TIMEOUT, seen)
        .await
        .unwrap_or_else(|_| panic!("{node:?} never saw {name} {state}"));
}

#[tokio::test]
async fn three_nodes_of_one_program_find_each_other() {
    let cluster = TestCluster::start(2).await;
    let [n1, n2] = [1, 2].map(|n| &cluster.nodes[&n]);
    let n3 = cluster.node_builder(3).join([n2.cluster_addr()]).start().await.unwrap();
    for node in [n1, n2, &n3] {
        node.cluster().wait_for_members(3, TIMEOUT).await.unwrap();
    }
    for node in [&n3, n2, n1] {
        node.shutdown().await;
        assert!(node.uptime() > Duration::ZERO);
    }
}

/// A process that saves its state when its node stops.
struct Ledger {
    node: Node,
    saved: tokio::sync::mpsc::UnboundedSender<Result<(), String>>,
}

#[purlin::server]
impl Ledger {
    #[init]
    fn open(node: Node, saved: tokio::sync::mpsc::UnboundedSender<Result<(), String>>) -> Self {
        Self { node, saved }
    }

    #[call]
    fn is_open(&self) -> bool {
        true
    }

    #[terminate]
    async fn save(&mut self) {
        let kv = self.node.kv().unwrap();
        let written = kv.put("total", "7").await.map(drop).map_err(|error| error.to_string());
        let counted = self.node.crdt().put("total", "7", None);
        let counted = counted.map(drop).map_err(|error| error.to_string());
        self.saved.send(written.and(counted)).unwrap();
    }
}

#[tokio::test]
async fn processes_of_a_single_node_can_save_during_its_shutdown() {
    let authority = DevAuthority::new().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let builder = Node::builder().name("n1").dev(&authority).data_dir(dir.path());
    let node = builder.raft_voters(["n1"]).start().await.unwrap();
    let (saved, mut outcome) = tokio::sync::mpsc::unbounded_channel();
    let ledger = LedgerHandle::spawn(node.processes(), node.clone(), saved).await.unwrap();
    assert!(ledger.is_open().await.unwrap());
    node.shutdown().await;
    assert_eq!(outcome.recv().await, Some(Ok(())));
}

#[tokio::test]
async fn other_members_see_a_drained_node_as_left() {
    let cluster = TestCluster::start(2).await;
    let [n1, n2] = [1, 2].map(|n| &cluster.nodes[&n]);
    n1.cluster().wait_for_members(2, TIMEOUT).await.unwrap();
    let (one, other) = tokio::join!(n2.drain(None), n2.drain(Some(TIMEOUT)));
    assert_eq!(one.phase, Phase::Left, "{one:?}");
    assert_eq!(other.phase, Phase::Left, "both callers share one drain");
    tokio::time::timeout(TIMEOUT, n2.stopped()).await.unwrap();
    state_of(n1, "n2", State::Left).await;
    n1.shutdown().await;
}

#[tokio::test]
async fn metadata_from_the_builder_reaches_other_members() {
    let cluster = TestCluster::start(1).await;
    let n1 = &cluster.nodes[&1];
    let n2 = cluster
        .node_builder(2)
        .zone("z1")
        .roles(["web", "a,b"])
        .labels([("rack".to_owned(), "7".to_owned())])
        .http_addr("127.0.0.1:4999".parse().unwrap())
        .start()
        .await
        .unwrap();
    n1.cluster().wait_for_members(2, TIMEOUT).await.unwrap();
    let seen = n1.cluster().member(&"n2".parse().unwrap()).unwrap();
    assert_eq!(seen.meta.zone.as_deref(), Some("z1"));
    assert!(seen.meta.roles.contains("a,b"));
    assert_eq!(seen.meta.labels["rack"], "7");
    assert_eq!(seen.meta.http_addr, Some("127.0.0.1:4999".parse().unwrap()));
    n2.shutdown().await;
    n1.shutdown().await;
}

#[tokio::test]
async fn a_start_error_gives_its_cause_in_one_line() {
    let authority = DevAuthority::new().unwrap();
    let refusal = |error: StartError| {
        let text = error.to_string();
        assert_eq!(text.lines().count(), 1, "{text}");
        text
    };
    let error = Node::builder().dev(&authority).start().await.unwrap_err();
    assert!(refusal(error).contains("node.name is required"));
    let error = Node::builder().name("n 1").dev(&authority).start().await.unwrap_err();
    assert!(refusal(error).contains("node.name"));
    let error = Node::builder()
        .name("n1")
        .dev(&authority)
        .set("node.worker_thread", "2")
        .start()
        .await
        .unwrap_err();
    assert!(refusal(error).contains("did you mean node.worker_threads"));
    let error =
        Node::builder().name("n1").dev(&authority).join(["nowhere"]).start().await.unwrap_err();
    assert!(refusal(error).contains("\"nowhere\""));
    let n1 = node_builder("n1").start().await.unwrap();
    let error = Node::builder()
        .name("n2")
        .dev(&authority)
        .bind(n1.cluster_addr())
        .start()
        .await
        .unwrap_err();
    assert!(refusal(error).contains("in use"));
    n1.shutdown().await;
}

#[tokio::test]
async fn a_data_dir_serves_one_incarnation_at_a_time() {
    let dir = tempfile::tempdir().unwrap();
    let authority = DevAuthority::new().unwrap();
    let builder = || Node::builder().name("n1").dev(&authority).data_dir(dir.path());
    let first = builder().start().await.unwrap();
    let error = builder().start().await.unwrap_err();
    assert!(matches!(error, StartError::DataDir(_)), "{error}");
    let before = first.id().incarnation;
    first.shutdown().await;
    drop(first);
    let second = builder().start().await.unwrap();
    assert!(second.id().incarnation > before);
    second.shutdown().await;
}

#[tokio::test]
async fn level_0_needs_no_network() {
    let node: LocalNode = Node::builder().name("n1").local().start().await.unwrap();
    let mut received = node.pubsub().subscribe("a/*").unwrap();
    node.pubsub().publish("a/b", "x").unwrap();
    assert_eq!(received.recv().await.unwrap().payload(), "x");
    let visits = node.cache::<i64>("visits", CacheConfig::partitioned()).unwrap();
    assert_eq!(visits.incr("page", 2).await.unwrap(), 2);
    assert_eq!(visits.get("page").await.unwrap(), Some(2));
    node.shutdown(TIMEOUT).await;
}
