//! Tests the member policy on real nodes in one process.
//!
//! Node n3 has no policy of its own, like a node under an attacker's control, so only the other
//! nodes can refuse its requests.

use std::{collections::BTreeSet, fs, path::PathBuf};

use purlin::{
    Node,
    core::{NodeName, Outcome},
    process::{CallError, SpawnOptions},
    review::Outcome as Verdict,
    supervisor::{ChildOptions, Kind, KindError, StartContext},
};
use purlin_testkit::{ClusterBuilder, TIMEOUT, TestCluster, node_builder, until};
use tempfile::TempDir;

struct Tally(u64);

#[purlin::server]
impl Tally {
    #[init]
    fn open() -> Self {
        Self(0)
    }

    #[cast]
    fn add(&mut self) {
        self.0 += 1;
    }

    #[call]
    fn count(&self) -> u64 {
        self.0
    }
}

struct Tallies;

impl Kind for Tallies {
    const NAME: &'static str = "tally";
    type Server = Tally;
    type Args = ();
    type State = ();

    fn args(&self, (): (), _context: StartContext<()>) -> Result<(), KindError> {
        Ok(())
    }
}

/// A policy file that grants everything to n1 and n2.
struct PolicyFile(TempDir);

impl PolicyFile {
    fn granting(n3: &str) -> Self {
        let file = Self(TempDir::new().unwrap());
        file.write(n3);
        file
    }

    fn path(&self) -> PathBuf {
        self.0.path().join("policy.toml")
    }

    fn write(&self, n3: &str) {
        let text = format!(
            "[[grant]]\nmembers = ['n1', 'n2']\nvote = true\nservices = ['*']\nprocesses = ['*']\n\
             [[grant]]\nmembers = ['n3']\n{n3}"
        );
        fs::write(self.path(), text).unwrap();
    }

    fn change(&self, cluster: &TestCluster, n3: &str) {
        self.write(n3);
        cluster.nodes.values().for_each(|node| node.reload_credentials().unwrap());
    }

    /// Starts n1 and n2 with the policy, and n3 without it.
    async fn start(&self, cluster: ClusterBuilder) -> TestCluster {
        let path = self.path().display().to_string();
        let configure = move |n, node: purlin::NodeBuilder| match n {
            3 => node.roles(["n1", "admin"]),
            _ => node.set("cluster.policy_file", &path),
        };
        cluster.configure(configure).start(3).await
    }
}

fn denials(node: &Node) -> u64 {
    node.transport().authorizer().denials()
}

fn names(names: &[&str]) -> BTreeSet<NodeName> {
    names.iter().map(|name| name.parse().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_reaches_only_the_processes_in_its_grant() {
    let policy = PolicyFile::granting("processes = ['public:*']");
    let cluster = policy.start(TestCluster::builder()).await;
    let (n1, n3) = (&cluster.nodes[&1], &cluster.nodes[&3]);
    let spawn_and_find = async |name: &str| {
        let options = SpawnOptions { name: Some(name.into()), ..SpawnOptions::default() };
        let local = TallyHandle::spawn_with(n1.processes(), options).await.unwrap();
        let found = n3.remote().whereis::<Tally>(&n1.id().name, name, TIMEOUT).await;
        (local.within(TIMEOUT), TallyHandle::from(found.unwrap().unwrap()).within(TIMEOUT))
    };
    let (_public, remote) = spawn_and_find("public:1").await;
    remote.add().await.unwrap();
    assert_eq!(remote.count().await, Ok(1));

    let (ledger, remote) = spawn_and_find("ledger").await;
    remote.add().await.unwrap();
    let error = remote.count().await.unwrap_err();
    assert!(matches!(&error, CallError::Denied(text) if text.contains("\"ledger\"")), "{error}");
    assert_eq!(error.outcome(), Outcome::NotDone);
    assert_eq!(ledger.count().await, Ok(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_records_of_children_pass_only_between_members_with_the_grant() {
    let policy = PolicyFile::granting("services = ['data']");
    let cluster = policy.start(TestCluster::builder()).await;
    let [one, two, three] = [1, 2, 3].map(|n| cluster.nodes[&n].supervisor("tallies").unwrap());
    for (supervisor, id) in [(&one, "granted"), (&three, "denied")] {
        supervisor.register_kind(Tallies).unwrap();
        supervisor.start_child::<Tallies>(id, &(), ChildOptions::default()).await.unwrap();
    }
    cluster.nodes[&3].crdt().put("later", "1", None).unwrap();
    until("other records have arrived", || {
        two.which("granted").is_some() && cluster.nodes[&1].crdt().read("later").is_some()
    })
    .await;
    until("n1 has refused records of n3", || denials(&cluster.nodes[&1]) > 0).await;
    assert!(one.which("denied").is_none() && two.which("denied").is_none());
    assert!(three.which("granted").is_none());

    policy.change(&cluster, "services = ['data', 'programs']");
    until("the records have passed", || {
        one.which("denied").is_some() && three.which("granted").is_some()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_member_with_the_grant_becomes_a_voter_or_changes_the_voters() {
    let policy = PolicyFile::granting("services = ['coordination']");
    let cluster = policy.start(TestCluster::builder().voters(2)).await;
    let set_voters = async |n: usize, voters: &[&str]| {
        let raft = cluster.nodes[&n].raft().unwrap();
        raft.set_members("main", &names(voters), &names(&[]), TIMEOUT).await
    };
    cluster.coordinator(3).kv().put("key", "1").await.unwrap();
    for (asked_on, voters) in [(1, &["n1", "n2", "n3"][..]), (3, &["n1"])] {
        let error = set_voters(asked_on, voters).await.unwrap_err();
        assert!(error.to_string().contains("does not allow n3 to vote"), "{error}");
        assert_eq!(error.outcome(), Outcome::NotDone);
    }
    policy.change(&cluster, "vote = true");
    set_voters(1, &["n1", "n2", "n3"]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_without_the_grant_is_not_done_and_explained() {
    let policy = PolicyFile::granting("services = ['coordination']");
    let cluster = policy.start(TestCluster::builder().voters(2)).await;
    let mut events = cluster.nodes[&3].transport().events();
    policy.change(&cluster, "");
    // Both voters reconnect, which would make the outcome of a pending command unknown.
    let mut reconnected = BTreeSet::new();
    while reconnected.len() < 2 {
        let event = purlin_testkit::in_time(events.recv()).await.unwrap();
        if let purlin::net::PeerEvent::ChannelUp { peer, channel } = event
            && channel == purlin::net::ChannelId::CONTROL
        {
            reconnected.insert(peer);
        }
    }
    let error = cluster.coordinator(3).kv().put("key", "1").await.unwrap_err();
    assert!(error.to_string().contains("does not allow n3 to use coordination"), "{error}");
    assert_eq!(error.outcome(), Outcome::NotDone);
    assert_eq!(cluster.coordinator(1).kv().get("key").await.unwrap().entry, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_is_not_founded_with_a_voter_that_lacks_the_grant() {
    let policy = PolicyFile::granting("services = ['*']");
    let voters = TestCluster::builder().durable().set("raft.voters", "n1,n3");
    let cluster = policy.start(voters.set("raft.timing", "wan")).await;
    until("n1 refuses to found the group", || denials(&cluster.nodes[&1]) > 2).await;
    let statuses = cluster.nodes[&1].raft().unwrap().statuses();
    assert!(statuses.iter().all(|status| status.voters.is_empty()), "{statuses:?}");
    policy.change(&cluster, "services = ['*']\nvote = true");
    cluster.coordinator(1).kv().put("key", "1").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_review_names_the_node_without_the_policy() {
    let policy = PolicyFile::granting("");
    let cluster = policy.start(TestCluster::builder()).await;
    let report = cluster.nodes[&1].review().report().await;
    for (id, evidence) in [("ACCESS-003", "n3: cluster.policy_file"), ("ACCESS-004", "none on n3")]
    {
        let finding = report.finding(id).unwrap();
        assert_eq!(finding.outcome, Verdict::Issues, "{finding:?}");
        assert!(matches!(&finding.evidence[..], [only] if only.contains(evidence)), "{finding:?}");
    }
}

#[tokio::test]
async fn a_node_does_not_start_with_a_policy_that_contradicts_its_settings() {
    let policy = PolicyFile::granting("");
    let path = policy.path().display().to_string();
    for (node, expected) in [
        (node_builder("n4"), "add `n4` to `members`"),
        (node_builder("n3").raft_voters(["n1"]), "does not allow n3 to use coordination"),
    ] {
        let error = node.set("cluster.policy_file", &path).start().await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}
