//! Purlin's own objects are protected on the routes for ordinary data.

use purlin::{DevAuthority, coordination::client::LockOptions};
use serde_json::json;

use super::{Caller, Served};
use crate::cluster::{TestCluster, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_route_changes_a_reserved_lock_lease_or_key() {
    let dir = tempfile::tempdir().unwrap();
    let authority = DevAuthority::new().unwrap();
    let n1 = Served::start(Served::builder("n1", &authority, dir.path()).set("raft.voters", "n1"));
    let n1 = n1.await;
    let put = async || (n1.admin.code("PUT /v1/kv/a", "x").await == "ok").then_some(());
    eventually("the group has a leader", put).await;
    let locks = n1.node.coordinator().unwrap().locks();
    let held = locks.lock("lease/program/a", LockOptions::default()).await.unwrap();
    let (path, lease) = ("/v1/locks/lease%2Fprogram%2Fa", held.lease());
    for (line, body) in [
        (format!("POST {path}"), ""),
        (format!("DELETE {path}?lease={lease}"), ""),
        (format!("POST {path}/renew?lease={lease}"), ""),
        (format!("DELETE /v1/kv-leases/{lease}"), ""),
        (format!("POST /v1/kv-leases/{lease}/renew"), ""),
        ("PUT /v1/kv/raft/founders/a".to_owned(), "x"),
        ("DELETE /v1/kv/raft%2Ffounders/a".to_owned(), ""),
        ("POST /v1/kv-txn".to_owned(), r#"{"else": [{"delete": "raft/founders/a"}]}"#),
    ] {
        assert_eq!(n1.admin.code(&line, body).await, "reserved", "{line}");
    }
    for other in ["locks/other", "elections/lease%2Fprogram%2Fa"] {
        n1.admin.code(&format!("DELETE /v1/{other}?lease={lease}"), "").await;
    }
    let holders = &n1.admin.json(&format!("GET {path}"), "").await["holders"];
    assert_eq!(holders[0]["lease"], lease.to_string());
    assert_eq!(n1.admin.code("POST /v1/locks/lease%2Fflat-7", "").await, "ok");
    n1.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn programs_need_their_own_role_and_grant_as_children_of_a_supervisor() {
    let cluster = TestCluster::start(1).await;
    let admin = Caller::admin(cluster.url(0));
    for (role, line, code) in [
        ("operate", "DELETE /v1/supervisors/exec/children/a", "role_required"),
        ("operate", "POST /v1/supervisors/%65xec/pause", "role_required"),
        ("operate", "DELETE /v1/supervisors/purlin.singletons/children/a", "role_required"),
        ("administer", "DELETE /v1/supervisors/exec/children/a", "grant_required"),
        ("administer", "GET /v1/supervisors/exec/children", "grant_required"),
    ] {
        let grants = ["supervisors", "programs:own"];
        let caller = admin.issue(json!({"role": role, "grants": grants})).await;
        assert_eq!(caller.code(line, "").await, code, "{line}");
    }
    let grants = ["supervisors", "programs:own"];
    let caller = admin.issue(json!({"role": "administer", "grants": grants})).await;
    assert_eq!(caller.code("DELETE /v1/supervisors/exec/children/own1", "").await, "absent");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_grant_on_topics_does_not_reveal_jobs() {
    let cluster = TestCluster::start(1).await;
    let admin = Caller::admin(cluster.url(0));
    let caller = admin.issue(json!({"role": "operate", "grants": ["topics"]})).await;
    for line in ["GET /v1/topics/purlin/jobs/**/stream", "POST /v1/topics/purlin/jobs/a/b"] {
        assert_eq!(caller.code(line, "").await, "grant_required", "{line}");
    }
    let mut stream = caller.open("/v1/topics/**/stream").await;
    for topic in ["purlin/jobs/mail/completed", "orders"] {
        assert_eq!(admin.code(&format!("POST /v1/topics/{topic}"), "x").await, "ok");
    }
    assert_eq!(stream.next().await.unwrap().name, "ready");
    assert_eq!(stream.next().await.unwrap().data["topic"], "orders");
    assert!(!caller.json("GET /v1/topics", "").await.to_string().contains("mail"));
    drop(stream);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_cannot_push_back_on_publishers() {
    let cluster = TestCluster::start(1).await;
    let reader = Caller::admin(cluster.url(0)).issue(json!({"role": "read"})).await;
    assert_eq!(reader.code("GET /v1/topics/a/stream?policy=push-back", "").await, "role_required");
    let ready = reader.open("/v1/topics/a/stream").await.next().await.unwrap();
    assert_eq!(ready.data["policy"], "drop-oldest");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_history_of_a_flag_names_the_token() {
    let cluster = TestCluster::start(1).await;
    let caller = Caller::admin(cluster.url(0)).issue(json!({"role": "operate"})).await;
    caller.json("PUT /v1/flags/a", r#"{"otherwise": "on", "who": "ada"}"#).await;
    let flag = caller.json("GET /v1/flags/a", "").await;
    assert_eq!(flag["last_change"]["who"], format!("token:test:{} (ada)", caller.id()));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleting_the_founders_of_a_group_needs_the_admin_token_and_the_version() {
    let (dir, authority) = (tempfile::tempdir().unwrap(), DevAuthority::new().unwrap());
    let n1 = Served::start(Served::builder("n1", &authority, dir.path()).set("raft.voters", "n1"));
    let n1 = n1.await;
    let kv = n1.node.coordinator().unwrap().kv();
    let put = async || kv.put("raft/founders/a", "n9").await.ok();
    let version = eventually("the group has a leader", put).await.version;
    let plain = "DELETE /v1/kv/raft/founders/a";
    let versioned = format!("{plain}?if_version={version}");
    let issued = n1.admin.issue(json!({"role": "administer"})).await;
    assert_eq!(n1.admin.code(plain, "").await, "reserved");
    assert_eq!(issued.code(&versioned, "").await, "reserved");
    assert_eq!(n1.admin.json(&versioned, "").await["removed"], true);
    n1.stop().await;
}
