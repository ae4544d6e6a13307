//! Requests that one member runs on another.

use purlin::DevAuthority;
use purlin_server::Token;
use serde_json::json;

use super::{Served, end_reason};
use crate::cluster::eventually;

const POLICY: &str = r#"
[[grant]]
members = ["core"]
vote = true
services = ["*"]

[[grant]]
members = ["web"]
services = ["topics", "operations", "data"]
"#;

/// Starts a member with all rights, and a restricted one with another admin token.
async fn core_and_web(dir: &std::path::Path) -> (Served, Served) {
    let (authority, policy) = (DevAuthority::new().unwrap(), dir.join("policy.toml"));
    std::fs::write(&policy, POLICY).unwrap();
    let builder = |name| {
        let builder = Served::builder(name, &authority, dir);
        builder.set("cluster.policy_file", policy.display().to_string())
    };
    let (core, token) = (Served::start(builder("core")).await, "w".repeat(32));
    let web = builder("web").join([core.node.cluster_addr()]);
    let mut web = Served::start_with(web, Token::new(&token).unwrap()).await;
    web.admin = web.admin.with(&token);
    let name = async || core.admin.json("GET /v1/node?on_member=web", "").await["name"].take();
    eventually("core reaches web", async || (name().await == "web").then_some(())).await;
    (core, web)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_relayed_change_is_recorded_with_its_sender_on_the_member() {
    let dir = tempfile::tempdir().unwrap();
    let (core, web) = core_and_web(dir.path()).await;
    let (line, body) =
        ("POST /v1/settings?on_member=web", r#"{"values": {"node.drain_deadline": "7s"}}"#);
    let reader = core.admin.issue(json!({"role": "read"})).await;
    assert_eq!(reader.code(line, body).await, "role_required");
    assert_eq!(core.admin.json(line, body).await["node"], "web");
    for line in ["GET /v1/settings/history", "GET /v1/audit"] {
        assert!(web.admin.json(line, "").await.to_string().contains("admin via core"), "{line}");
    }
    assert_eq!(core.admin.json("GET /v1/settings?on_member=core", "").await["revision"], 0);
    assert_eq!(core.admin.code("GET /v1/node?on_member=other", "").await, "no_member");
    web.stop().await;
    core.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_the_service_tokens_cannot_relay() {
    let dir = tempfile::tempdir().unwrap();
    let (core, web) = core_and_web(dir.path()).await;
    let code = async || web.admin.code("GET /v1/audit?on_member=core", "").await;
    let known = async || Some(code().await).filter(|it| it != "no_member");
    assert_eq!(eventually("web knows core", known).await, "relay_denied");
    web.stop().await;
    core.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_relayed_stream_carries_large_events_until_its_token_ends() {
    let dir = tempfile::tempdir().unwrap();
    let (core, web) = core_and_web(dir.path()).await;
    let reader = core.admin.issue(json!({"role": "read"})).await;
    let mut stream = reader.open("/v1/topics/a/stream?on_member=web").await;
    assert_eq!(stream.next().await.unwrap().name, "ready");
    let payload = "x".repeat(900_000);
    assert_eq!(core.admin.code("POST /v1/topics/a?on_member=web", &payload).await, "ok");
    assert!(stream.next().await.unwrap().data["payload"] == payload);
    core.admin.revoke(&reader).await;
    assert_eq!(end_reason(stream).await, "unauthorized");
    web.stop().await;
    core.stop().await;
}
