//! The requests that a node serves while all its connections are in use.

use serde_json::{Value, json};

use super::{Caller, Served};
use crate::cluster::{SseReader, TOKEN};

const FULL: &str = "too_many_connections";

/// A node with a second server, whose only connection carries a stream of `reader`.
struct FullNode {
    served: Served,
    full: purlin_server::Server,
    admin: Caller,
    reader: Caller,
    stream: SseReader,
    _dir: tempfile::TempDir,
}

impl FullNode {
    async fn start() -> Self {
        let (dir, authority) = (tempfile::tempdir().unwrap(), purlin::DevAuthority::new().unwrap());
        let builder = Served::builder("n1", &authority, dir.path()).set("raft.voters", "n1");
        let served = Served::start(builder).await;
        let mut config = purlin_server::HttpConfig::new("127.0.0.1:0".parse().unwrap());
        (config.connections_max, config.streams_max) = (1, 1);
        let config = config.with_token(purlin_server::Token::new(TOKEN).unwrap());
        let full = purlin_server::serve(served.node.clone(), config).await.unwrap();
        let admin = served.admin.at(&format!("http://{}", full.local_addr()));
        let reader = served.admin.issue(json!({"role": "read"})).await.at(&admin.url);
        let stream = reader.open("/v1/topics/a/stream").await;
        assert_eq!(admin.code("GET /v1/members", "").await, FULL);
        Self { served, full, admin, reader, stream, _dir: dir }
    }
}

/// Sends a GET as the commands do. Returns `ok`, or the code of the problem.
async fn with_priority(caller: &Caller, path: &str) -> String {
    let request = caller.http.get(format!("{}{path}", caller.url));
    let request =
        if caller.token.is_empty() { request } else { request.bearer_auth(&caller.token) };
    let response = request.header("purlin-priority", "operator").send().await.unwrap();
    match response.status().is_success() {
        true => "ok".to_owned(),
        false => response.json::<Value>().await.unwrap()["code"].as_str().unwrap().to_owned(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_node_gives_priority_only_to_the_critical_requests_of_an_administrator() {
    let node = FullNode::start().await;
    for path in ["/v1/node", "/v1/members", "/v1/raft/groups?everywhere=true"] {
        assert_eq!(with_priority(&node.admin, path).await, "ok", "{path}");
        assert_eq!(with_priority(&node.reader, path).await, FULL, "{path}");
        assert_eq!(with_priority(&node.admin.with(""), path).await, FULL, "{path}");
    }
    assert_eq!(with_priority(&node.admin, "/v1/kv").await, FULL);
    node.full.shutdown().await;
    node.served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_node_shows_its_alarms_and_settings_to_a_reader() {
    let node = FullNode::start().await;
    for line in ["GET /v1/alarms", "GET /v1/settings", "GET /v1/settings/history"] {
        assert_eq!(node.reader.code(line, "").await, "ok", "{line}");
    }
    node.full.shutdown().await;
    node.served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_node_revokes_the_token_that_fills_it() {
    let node = FullNode::start().await;
    assert!(node.admin.json("GET /v1/tokens", "").await.to_string().contains(node.reader.id()));
    let line = format!("DELETE /v1/tokens/{}", node.reader.id());
    assert_eq!(node.admin.code(&line, "").await, "ok");
    super::end_reason(node.stream).await;
    assert_eq!(node.reader.code("GET /v1/alarms", "").await, "token_wrong");
    node.full.shutdown().await;
    node.served.stop().await;
}
