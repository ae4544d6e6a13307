//! Tests the review's routes, and the checks that need real files or an HTTP server.

use std::{
    fs::File,
    path::Path,
    time::{Duration, SystemTime},
};

use purlin::{
    Node,
    core::{Clock as _, ClusterName, NodeName, SystemClock, WallTime},
    net::{
        Authority,
        certs::{AUTHORITY_VALID_FOR, write_key},
    },
    review::{Check, Outcome},
};
use purlin_server::{Api, HttpConfig, Token};
use purlin_testkit::node_builder;
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

use crate::cluster::{TOKEN, TestCluster};

const DAY: Duration = Duration::from_secs(86_400);
const GOSSIP_KEY: &str = "5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a0123456789abcdef0123456789abcdef";

/// Starts a node whose credentials are files in `dir`. Both certificates expire in `days`.
async fn node_with_files(dir: &Path, days: u32) -> Node {
    let now = SystemClock::new().wall();
    let age_ms = (AUTHORITY_VALID_FOR - DAY * days).as_secs() * 1_000;
    let created = WallTime::from_millis(now.as_millis() - age_ms);
    let authority = Authority::generate(&ClusterName::parse("purlin").unwrap(), created).unwrap();
    let issued = authority.issue(&NodeName::parse("n1").unwrap(), now, DAY * days).unwrap();
    let labels = [("password".to_owned(), TOKEN.to_owned())];
    let mut node = Node::builder().name("n1").bind("127.0.0.1:0").labels(labels);
    for (key, text) in [
        ("tls.ca", authority.certificate_pem()),
        ("tls.cert", &issued.certificate_pem),
        ("tls.key", &issued.key_pem),
        ("gossip.key_file", GOSSIP_KEY),
        ("http.token_file", TOKEN),
    ] {
        write_key(&dir.join(key), text).unwrap();
        node = node.set(key, dir.join(key).to_str().unwrap());
    }
    node.set("tls.ca_dir", dir.to_str().unwrap()).start().await.unwrap()
}

async fn outcome(node: &Node, id: &str) -> Outcome {
    node.review().report().await.finding(id).unwrap().outcome
}

async fn as_admin(cluster: &TestCluster, method: Method, path: &str, body: Value) -> (u16, Value) {
    let client = reqwest::Client::builder().no_proxy().build().unwrap();
    let request = client.request(method, format!("{}/v1/review/{path}", cluster.url(0)));
    let response = request.bearer_auth(TOKEN).body(body.to_string()).send().await.unwrap();
    (response.status().as_u16(), response.json().await.unwrap())
}

#[tokio::test]
async fn a_review_finds_certificates_that_expire_soon() {
    for (days, expected) in [(300, Outcome::Pass), (20, Outcome::Issues), (3, Outcome::Fail)] {
        let dir = tempfile::tempdir().unwrap();
        let report = node_with_files(dir.path(), days).await.review().report().await;
        for id in ["CERT-001", "CERT-002"] {
            assert_eq!(report.finding(id).unwrap().outcome, expected, "{id}, {days} days");
        }
    }
}

#[tokio::test]
async fn a_review_finds_each_secret_that_is_older_than_a_year() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_files(dir.path(), 300).await;
    for (key, id) in [
        ("tls.key", "SECRET-001"),
        ("gossip.key_file", "SECRET-002"),
        ("http.token_file", "SECRET-003"),
    ] {
        assert_eq!(outcome(&node, id).await, Outcome::Pass, "{id}");
        let file = File::open(dir.path().join(key)).unwrap();
        file.set_modified(SystemTime::now() - DAY * 400).unwrap();
        assert_eq!(outcome(&node, id).await, Outcome::Issues, "{id}");
    }
}

#[tokio::test]
async fn a_review_finds_a_node_that_issues_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_files(dir.path(), 300).await;
    assert_eq!(outcome(&node, "SECRET-004").await, Outcome::Issues);
}

#[tokio::test]
async fn the_facts_of_a_review_contain_no_secret() {
    let dir = tempfile::tempdir().unwrap();
    let facts = node_with_files(dir.path(), 300).await.review().facts().await.to_json();
    assert!(facts.contains("node.labels"));
    for secret in [TOKEN, GOSSIP_KEY, "PRIVATE KEY", dir.path().to_str().unwrap()] {
        assert!(!facts.contains(secret), "{secret}");
    }
}

#[tokio::test]
async fn a_review_finds_http_beyond_loopback_while_it_is_served() {
    let node = node_builder("n1").start().await.unwrap();
    // An `Api` opens no socket.
    let [exposed, _local] = ["0.0.0.0:4900", "127.0.0.1:4900"].map(|addr| {
        let config = HttpConfig::new(addr.parse().unwrap());
        Api::new(node.clone(), config.with_token(Token::new(TOKEN).unwrap()))
    });
    assert_eq!(outcome(&node, "ACCESS-001").await, Outcome::Issues);
    exposed.shutdown();
    assert_eq!(outcome(&node, "ACCESS-001").await, Outcome::Pass);
}

#[tokio::test]
async fn an_answer_is_listed_until_it_is_withdrawn() {
    let cluster = TestCluster::start(1).await;
    let get = async |path| cluster.get(&format!("{}/v1/review/{path}", cluster.url(0))).await;
    assert_eq!(get("checks").await["checks"].as_array().unwrap().len(), Check::all().len());
    let body = json!({"yes": true, "author": "ada", "days": 2});
    let (_, stored) = as_admin(&cluster, Method::PUT, "answers/race-001", body).await;
    assert_eq!(stored["expires"], stored["at"].as_u64().unwrap() + 2 * 86_400_000);
    assert_eq!(get("answers").await["answers"], json!([stored]));
    as_admin(&cluster, Method::DELETE, "answers/RACE-001", json!({})).await;
    assert_eq!(get("answers").await["answers"], json!([]));
    assert_eq!(
        get("history").await["history"][1]["outcomes"].to_string().matches("RACE-001").count(),
        1
    );
}

#[tokio::test]
async fn an_invalid_review_record_is_refused_with_the_remedy() {
    let cluster = TestCluster::start(1).await;
    let answer = json!({"yes": true, "author": "ada"});
    for (path, body, status, text) in [
        ("answers/RACE-01O", answer.clone(), 404, "RACE-001"),
        ("answers/QUORUM-001", answer, 422, "is measured"),
        ("answers/RACE-001", json!({"yes": true, "author": "ada", "days": 0}), 422, "1 to 730"),
        ("answers/RACE-001", json!({"yes": true, "author": "ada", "day": 1}), 422, "`days`"),
        ("drills/restore", json!({"passed": true}), 422, "restore-test"),
    ] {
        let (found, problem) = as_admin(&cluster, Method::PUT, path, body).await;
        assert!(found == status && problem["detail"].to_string().contains(text), "{problem}");
    }
}

#[tokio::test]
async fn writing_review_records_needs_the_token() {
    let cluster = TestCluster::start(1).await;
    for (method, path) in [
        (Method::PUT, "/v1/review/answers/RACE-001"),
        (Method::DELETE, "/v1/review/answers/RACE-001"),
        (Method::PUT, "/v1/review/drills/backup"),
    ] {
        assert_eq!(cluster.send(0, method, path, "{}").await.0, StatusCode::UNAUTHORIZED);
    }
}
