//! Who sees pipelines and their dead letters, beyond the rules of the matrix.

use purlin_pipeline::{Failure, Message, OnFailure, testing::TestSource};
use serde_json::json;

use super::Caller;
use crate::{
    cluster::{TestCluster, eventually},
    pipelines::start,
};

const SECRET: &str = "card 4111";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_sees_only_granted_pipelines_and_no_payload() {
    let (dir, source) = (tempfile::tempdir().unwrap(), TestSource::default());
    let cluster = TestCluster::start_durable(1, dir.path()).await;
    start(cluster.node(0), "shop-orders", &source, OnFailure::DeadLetter);
    start(cluster.node(0), "other", &TestSource::default(), OnFailure::DeadLetter);
    let pushed = source.push(Message::new(SECRET));
    eventually("the letter is stored", async || pushed.is_acknowledged().then_some(())).await;
    let admin = Caller::admin(cluster.url(0));
    let reader =
        admin.issue(json!({"role": "read", "grants": ["pipelines:shop-", "tables"]})).await;

    let list = reader.json("GET /v1/pipelines", "").await["pipelines"].clone();
    assert_eq!((list.as_array().unwrap().len(), &list[0]["dead_letters"]), (1, &json!(1)));
    let letters = "/v1/pipelines/shop-orders/dead-letters";
    for path in [letters, "/v1/pipelines", "/v1/tables/purlin.pipeline-letters/rows"] {
        let reply = reader.json(&format!("GET {path}"), "").await;
        assert!(!reply.to_string().contains(SECRET), "{reply}");
    }
    let on_loopback = cluster.try_get(&format!("{}{letters}", cluster.url(0))).await;
    assert_eq!(on_loopback.1["code"], "token_required");
    assert!(admin.json(&format!("GET {letters}"), "").await.to_string().contains(SECRET));

    let change = "PUT /v1/pipelines/shop-orders/limits?rate=7";
    assert_eq!(admin.code(change, "").await, "ok");
    let log = admin.json("GET /v1/audit", "").await.to_string();
    assert!(log.contains(change) && log.contains(letters) && !log.contains(SECRET), "{log}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_sees_no_hot_key_and_no_error_that_can_quote_a_message() {
    let (dir, source) = (tempfile::tempdir().unwrap(), TestSource::default());
    let cluster = TestCluster::start_durable(1, dir.path()).await;
    let sink = start(cluster.node(0), "p", &source, OnFailure::Halt);
    sink.check(|_| Err(Failure::rejected(SECRET)));
    for _ in 0..200 {
        source.push(Message::new("1").with_key("ada@example"));
    }
    let admin = Caller::admin(cluster.url(0));
    let halted = async || {
        let report = admin.json("GET /v1/pipelines/p", "").await;
        (report["state"] == "halted").then(|| report.to_string())
    };
    let whole = eventually("the pipeline halts", halted).await;
    assert!(whole.contains(SECRET) && whole.contains("ada@example"), "{whole}");
    let reader = admin.issue(json!({"role": "read"})).await;
    for path in ["pipelines", "pipelines/p", "pipelines/p/trace?key=ada@example", "alarms"] {
        let anonymous = cluster.try_get(&format!("{}/v1/{path}", cluster.url(0))).await.1;
        for reply in [anonymous, reader.json(&format!("GET /v1/{path}"), "").await] {
            let reply = reply.to_string();
            assert!(reply.contains("halted"), "{reply}");
            assert!(!reply.contains(SECRET) && !reply.contains("ada@example"), "{reply}");
        }
    }
    cluster.stop().await;
}
