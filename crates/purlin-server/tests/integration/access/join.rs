//! Join tokens.

use std::path::Path;

use purlin::{
    Node,
    core::{Clock as _, ClusterName, NodeName, SystemClock},
    net::{Authority, certs::NODE_VALID_FOR},
};
use purlin_server::{Token, join::JoinAttempt};
use serde_json::json;

use super::{Caller, Served};
use crate::cluster::eventually;

/// Writes an authority, the credentials of n1 and n2 and a gossip key to `dir`.
fn prepare(dir: &Path) {
    let now = SystemClock::new().wall();
    let authority = Authority::generate(&ClusterName::parse("test").unwrap(), now).unwrap();
    authority.store(dir).unwrap();
    for name in ["n1", "n2"] {
        let issued = authority.issue(&NodeName::parse(name).unwrap(), now, NODE_VALID_FOR).unwrap();
        std::fs::write(dir.join(format!("{name}.pem")), issued.certificate_pem).unwrap();
        write_private(&dir.join(format!("{name}.key")), &issued.key_pem);
    }
    write_private(&dir.join("gossip.key"), &"ab".repeat(32));
}

fn write_private(path: &Path, text: &str) {
    std::fs::write(path, text).unwrap();
    std::fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
}

async fn start(dir: &Path, name: &str, seed: Option<&Served>) -> Served {
    Served::start(builder(dir, name, seed)).await
}

fn builder(dir: &Path, name: &str, seed: Option<&Served>) -> purlin::NodeBuilder {
    let files = [
        ("tls.ca_dir", String::new()),
        ("tls.ca", "ca.pem".to_owned()),
        ("tls.cert", format!("{name}.pem")),
        ("tls.key", format!("{name}.key")),
        ("gossip.key_file", "gossip.key".to_owned()),
    ];
    let builder = Node::builder().name(name).cluster_name("test").data_dir(dir.join(name));
    let builder =
        builder.set("cluster.bind", "127.0.0.1:0").join(seed.map(|it| it.node.cluster_addr()));
    let set =
        |it: purlin::NodeBuilder, (key, file)| it.set(key, dir.join(file).display().to_string());
    files.into_iter().fold(builder, set)
}

/// Runs the exchange. Returns the granted name, or the detail of the refusal.
async fn join(node: &Served, caller: &Caller, name: Option<&str>) -> Result<String, String> {
    let attempt =
        JoinAttempt::new(Token::new(&caller.token).unwrap(), name.map(Into::into)).unwrap();
    let reply =
        node.admin.with("").json("POST /v1/join", &json!(attempt.request()).to_string()).await;
    match reply["detail"].as_str() {
        Some(detail) => Err(detail.to_owned()),
        None => Ok(attempt.open(&serde_json::from_value(reply).unwrap()).unwrap().name),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_passes_on_the_policy_and_refuses_a_name_that_it_does_not_list() {
    let dir = tempfile::tempdir().unwrap();
    prepare(dir.path());
    let policy = "[[grant]]\nmembers = ['n1']\nvote = true\nservices = ['*']\n[[grant]]\nmembers = ['web']\n";
    let path = dir.path().join("policy.toml");
    std::fs::write(&path, policy).unwrap();
    let n1 = builder(dir.path(), "n1", None).set("cluster.policy_file", path.display().to_string());
    let n1 = n1.set("http.loopback", "token").set("discovery.ttl", "9s").set("raft.voters", "n1");
    let n1 = Served::start(n1).await;
    assert!(join(&n1, &n1.admin, Some("n9")).await.unwrap_err().contains("does not list n9"));
    let attempt =
        JoinAttempt::new(Token::new(&n1.admin.token).unwrap(), Some("web".into())).unwrap();
    let reply =
        n1.admin.with("").json("POST /v1/join", &json!(attempt.request()).to_string()).await;
    let grant = attempt.open(&serde_json::from_value(reply).unwrap()).unwrap();
    assert_eq!(grant.files.unwrap()["cluster.policy_file"], policy);
    let has = |key| grant.settings.contains_key(key);
    assert!(has("http.loopback") && has("discovery.ttl") && !has("raft.voters"));
    n1.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_token_admits_one_of_many_joins_and_none_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    prepare(dir.path());
    let n1 = start(dir.path(), "n1", None).await;
    let used = n1.admin.issue(json!({"role": "join", "name": "n4"})).await;
    let unused = n1.admin.issue(json!({"role": "join", "name": "n5"})).await;
    let results = futures_util::future::join_all([(); 8].map(|()| join(&n1, &used, None))).await;
    assert_eq!(results.iter().flatten().collect::<Vec<_>>(), ["n4"], "{results:?}");
    n1.stop().await;
    let n1 = start(dir.path(), "n1", None).await;
    assert!(join(&n1, &used, None).await.unwrap_err().contains("already used"));
    assert_eq!(join(&n1, &unused, Some("N5")).await.unwrap(), "n5");
    n1.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_token_works_only_for_its_name_on_its_issuer_while_it_is_valid() {
    let dir = tempfile::tempdir().unwrap();
    prepare(dir.path());
    let n1 = start(dir.path(), "n1", None).await;
    let n2 = start(dir.path(), "n2", Some(&n1)).await;
    let request = json!({"role": "join", "name": "n4"});
    let expired = n1.admin.issue(json!({"role": "join", "name": "n4", "expires_in_ms": 1})).await;
    let (revoked, valid) = (n1.admin.issue(request.clone()).await, n1.admin.issue(request).await);
    let states = async |node: &Served| {
        let list = node.admin.json("GET /v1/tokens", "").await;
        let mut states: Vec<_> =
            list["tokens"].as_array().unwrap().iter().map(|it| it["state"].to_string()).collect();
        states.sort();
        states.concat().replace('"', " ")
    };
    eventually("n2 has the tokens", async || {
        (states(&n2).await == " active  active  expired ").then_some(())
    })
    .await;
    n2.admin.revoke(&revoked).await;
    eventually("n1 has the revocation", async || {
        states(&n1).await.contains("revoked").then_some(())
    })
    .await;
    let forged = valid.with(&format!("purlin_join_{}_{}", valid.id(), "0".repeat(64)));
    for (node, caller, name, reason) in [
        (&n1, &expired, None, "expired"),
        (&n1, &revoked, None, "revoked"),
        (&n1, &forged, None, "wrong"),
        (&n1, &valid, Some("n9"), "only the name n4"),
        (&n2, &valid, None, "another node"),
    ] {
        let detail = join(node, caller, name).await.unwrap_err();
        assert!(detail.contains(reason), "{detail}");
    }
    assert_eq!(valid.code("GET /v1/node", "").await, "token_wrong");
    assert_eq!(join(&n1, &valid, None).await.unwrap(), "n4");
    n2.stop().await;
    n1.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_passes_on_the_job_store_and_the_path_of_its_key_but_not_the_key() {
    let dir = tempfile::tempdir().unwrap();
    prepare(dir.path());
    let (path, key) = (dir.path().join("work.key"), "cd".repeat(32));
    write_private(&path, &key);
    let n1 = builder(dir.path(), "n1", None).set("raft.voters", "n1");
    let n1 = n1.set("work.store", "replicated").set("work.key_file", path.display().to_string());
    let n1 = Served::start(n1).await;
    let attempt =
        JoinAttempt::new(Token::new(&n1.admin.token).unwrap(), Some("n4".into())).unwrap();
    let reply =
        n1.admin.with("").json("POST /v1/join", &json!(attempt.request()).to_string()).await;
    let grant = attempt.open(&serde_json::from_value(reply).unwrap()).unwrap();
    assert!(grant.settings["work.store"].contains("replicated"));
    assert!(grant.settings["work.key_file"].contains("work.key"));
    assert!(!grant.files.unwrap_or_default().contains_key("work.key_file"));
    n1.stop().await;
}
