//! What the audit log records.

use std::time::Duration;

use futures_util::stream;
use purlin_access::audit;
use serde_json::{Value, json};

use super::Caller;
use crate::cluster::{TestCluster, eventually};

/// Reads the log, checks its chain and returns its entries.
pub(super) async fn entries(admin: &Caller) -> Vec<audit::Entry> {
    let mut page = admin.json("GET /v1/audit", "").await;
    let lines: Vec<String> = serde_json::from_value(page["lines"].take()).unwrap();
    assert_eq!(audit::verify(&lines, &[]).defects, []);
    lines.iter().map(|line| audit::parse(line).unwrap().0).collect()
}

fn summary(audit::Entry { act, .. }: &audit::Entry) -> Value {
    json!([act.who, act.what, act.outcome])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn administrative_requests_are_recorded_with_caller_and_outcome() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::start_durable(1, dir.path()).await;
    let admin = Caller::admin(cluster.url(0));
    let reader = admin.issue(json!({"role": "read", "grants": ["kv:a"]})).await;
    assert_eq!(reader.code("POST /v1/drain", "").await, "role_required");
    assert_eq!(admin.with("").code("POST /v1/drain", "").await, "token_required");
    assert_eq!(admin.code("POST /v1/members/n9/forget", "").await, "no_member");
    assert_eq!(admin.code("PUT /v1/registers/a", "x").await, "ok");
    assert_eq!(admin.code("GET /v1/tokens", "").await, "ok");
    let (entries, who) = (entries(&admin).await, format!("token:test:{}", reader.id()));
    let expected = [
        json!(["admin", "POST /v1/tokens", "started"]),
        json!(["admin", "POST /v1/tokens", "done"]),
        json!([who, "POST /v1/drain", "refused"]),
        json!(["admin", "POST /v1/members/n9/forget", "started"]),
        json!(["admin", "POST /v1/members/n9/forget", "not_done"]),
        json!(["admin", "GET /v1/tokens", "done"]),
    ];
    assert_eq!(entries.iter().map(summary).collect::<Vec<_>>(), expected);
    assert_eq!(entries[1].act.detail, Some(format!("{who} read kv:a")));
    assert_eq!(entries[4].act.detail.as_deref(), Some("404 no_member"));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_that_is_aborted_is_recorded_as_unknown() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::start_durable(1, dir.path()).await;
    let mut config = purlin_server::HttpConfig::new("127.0.0.1:0".parse().unwrap());
    config.shutdown_within = Duration::ZERO;
    let config = config.with_token(purlin_server::Token::new(crate::cluster::TOKEN).unwrap());
    // The second server of this node writes to the same chain.
    let second = purlin_server::serve(cluster.node(0).clone(), config).await.unwrap();
    let admin = Caller::admin(cluster.url(0));
    let endless = reqwest::Body::wrap_stream(stream::pending::<std::io::Result<String>>());
    let request = admin.http.post(format!("http://{}/v1/tokens", second.local_addr()));
    let request = tokio::spawn(request.bearer_auth(&admin.token).body(endless).send());
    let last_is =
        async |outcome| entries(&admin).await.pop().filter(|it| it.act.outcome == outcome);
    eventually("the start is recorded", async || last_is(audit::Outcome::Started).await).await;
    second.shutdown().await;
    let entry =
        eventually("the end is recorded", async || last_is(audit::Outcome::Unknown).await).await;
    assert_eq!(entry.act.what, "POST /v1/tokens");
    request.abort();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_that_cannot_be_written_blocks_no_request_and_counts_its_losses() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::start_durable(1, dir.path()).await;
    let (admin, obstacle) = (Caller::admin(cluster.url(0)), dir.path().join("n1/audit"));
    std::fs::write(&obstacle, "").unwrap();
    let caller = admin.issue(json!({"role": "read"})).await;
    assert_eq!(admin.code("GET /v1/audit", "").await, "audit_unreadable");
    std::fs::remove_file(&obstacle).unwrap();
    admin.revoke(&caller).await;
    assert_eq!(entries(&admin).await.iter().map(|entry| entry.lost).collect::<Vec<_>>(), [2, 0]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_failed_requests_of_a_weak_token_are_counted_beyond_its_budget() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::start_durable(1, dir.path()).await;
    let admin = Caller::admin(cluster.url(0));
    let weak = admin.issue(json!({"role": "operate"})).await;
    for _ in 0..200 {
        assert_ne!(weak.code("POST /v1/supervisors/none/pause", "").await, "ok");
    }
    assert_eq!(weak.code("POST /v1/drain?dry_run=true&force=true", "").await, "ok");
    let entries = entries(&admin).await;
    assert!(entries.len() < 300, "{}", entries.len());
    let last = &entries.last().unwrap().act;
    assert!(last.what.contains("/v1/drain") && last.outcome == audit::Outcome::Done, "{last:?}");
    let mut details = entries.iter().filter_map(|it| it.act.detail.as_ref());
    assert!(details.any(|it| it.contains("have no entry")));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_admin_token_in_a_url_is_not_recorded() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::start_durable(1, dir.path()).await;
    let admin = Caller::admin(cluster.url(0));
    admin.code(&format!("DELETE /v1/tokens/{}", admin.token), "").await;
    assert_eq!(entries(&admin).await[0].act.what, "DELETE /v1/tokens/...");
    cluster.stop().await;
}
