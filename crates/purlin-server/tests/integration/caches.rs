//! Caches over real HTTP, against a real cluster on loopback.

use crate::cluster::TestCluster;
use reqwest::{Method, StatusCode};
use serde_json::json;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cached_value_is_available_through_every_node() {
    let cluster = TestCluster::start(3).await;
    cluster.all_alive().await;
    let path = "/v1/caches/cart/user/42?ttl_ms=60000";
    let (status, reply) = cluster.send(0, Method::PUT, path, "three apples").await;
    assert_eq!((status, reply), (StatusCode::OK, json!({"written": true})));
    for at in 0..3 {
        let url = format!("{}/v1/caches/cart/user%2F42", cluster.url(at));
        let response = cluster.http.get(url).send().await.unwrap();
        assert_eq!(response.status(), StatusCode::OK, "read from node {at}");
        let left = response.headers()["purlin-expires-in-ms"].to_str().unwrap();
        assert!(left.parse::<u64>().unwrap() <= 60_000);
        assert_eq!(response.text().await.unwrap(), "three apples");
    }
    let again = "/v1/caches/cart/user/42?if_absent=true";
    let (status, reply) = cluster.send(1, Method::PUT, again, "pears").await;
    assert_eq!((status, reply), (StatusCode::OK, json!({"written": false})));
    let (status, stats) = cluster.send(0, Method::GET, "/v1/caches/cart", "").await;
    assert_eq!((status, &stats["kind"]), (StatusCode::OK, &json!("partitioned")));
    assert_eq!(stats["hits"], 1, "{stats}");
    assert_eq!(stats["hottest"], json!([{"key": "user/42", "per_mille": 1000}]));
    let (_, all) = cluster.send(0, Method::GET, "/v1/caches", "").await;
    assert_eq!(all["caches"][0]["name"], "cart");
    let (status, _) = cluster.send(2, Method::DELETE, "/v1/caches/cart/user/42", "").await;
    assert_eq!(status, StatusCode::OK);
    for at in 0..3 {
        let (status, problem) = cluster.send(at, Method::GET, "/v1/caches/cart/user/42", "").await;
        assert_eq!((status, &problem["code"]), (StatusCode::NOT_FOUND, &json!("absent")));
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cache_operations_work_through_any_node() {
    let cluster = TestCluster::start(3).await;
    cluster.all_alive().await;
    let visits = "/v1/caches/hits/page?op=increment";
    for (at, by, sum) in [(0, 2, "2"), (1, 3, "5"), (2, -1, "4")] {
        let (status, reply) =
            cluster.send(at, Method::POST, &format!("{visits}&by={by}"), "").await;
        assert_eq!((status, reply), (StatusCode::OK, json!({"done": true, "value": sum})));
    }
    let touch = "/v1/caches/hits/page?op=touch&ttl_ms=60000";
    assert_eq!(cluster.send(1, Method::POST, touch, "").await.1, json!({"done": true}));
    let present = "/v1/caches/hits/page?if_present=true";
    assert_eq!(cluster.send(2, Method::PUT, present, "x").await.1, json!({"written": true}));
    let (status, problem) = cluster.send(0, Method::POST, visits, "").await;
    assert_eq!((status, &problem["code"]), (StatusCode::CONFLICT, &json!("not_addable")));
    assert_eq!(problem["outcome"], "not_done");
    let take = "/v1/caches/hits/page?op=take";
    let (_, taken) = cluster.send(1, Method::POST, take, "").await;
    assert_eq!(taken, json!({"done": true, "value": "x"}));
    assert_eq!(cluster.send(2, Method::POST, take, "").await.1, json!({"done": false}));
    assert_eq!(cluster.send(0, Method::PUT, present, "y").await.1, json!({"written": false}));

    // Retry, because a busy node may miss the timeout.
    let all = crate::cluster::eventually("all answer", async || {
        let (_, all) = cluster.send(0, Method::GET, "/v1/caches?everywhere=true", "").await;
        let nodes = all["nodes"].as_array()?.clone();
        nodes.iter().all(|node| node["problem"].is_null()).then_some(all)
    })
    .await;
    let names: Vec<_> = all["nodes"].as_array().unwrap().iter().map(|n| &n["node"]).collect();
    assert_eq!(names, ["n1", "n2", "n3"]);
    assert!(all["nodes"].as_array().unwrap().iter().all(|n| n["caches"][0]["name"] == "hits"));
    cluster.send(0, Method::POST, visits, "").await;
    let (status, _) = cluster.send(2, Method::DELETE, "/v1/caches/hits", "").await;
    assert_eq!(status, StatusCode::OK);
    let (status, _) = cluster.send(1, Method::GET, "/v1/caches/hits/page", "").await;
    assert_eq!(status, StatusCode::NOT_FOUND);
    for bad in ["op=double", "op=increment&by=1.5", "op=touch&ttl_ms=0", ""] {
        let path = format!("/v1/caches/hits/page?{bad}");
        let (status, problem) = cluster.send(0, Method::POST, &path, "").await;
        assert_eq!(status, StatusCode::UNPROCESSABLE_ENTITY, "{bad}: {problem}");
    }
    let both = "/v1/caches/hits/page?if_present=true&if_absent=true";
    let (status, _) = cluster.send(0, Method::PUT, both, "x").await;
    assert_eq!(status, StatusCode::UNPROCESSABLE_ENTITY);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_cache_requests_are_refused() {
    let cluster = TestCluster::start(1).await;
    let large = vec![7_u8; (1 << 20) + 1];
    let (status, problem) = cluster.send(0, Method::PUT, "/v1/caches/c/k", large).await;
    assert_eq!(status, StatusCode::PAYLOAD_TOO_LARGE, "{problem}");
    assert_eq!(problem["outcome"], "not_done");
    for path in [
        "/v1/caches/a%20b/k",
        "/v1/caches/c/k?kind=odd",
        "/v1/caches/c/k?ttl_ms=0",
        &format!("/v1/caches/c/{}", "k".repeat(1_025)),
    ] {
        let (status, problem) = cluster.send(0, Method::PUT, path, "x").await;
        assert_eq!(status, StatusCode::UNPROCESSABLE_ENTITY, "{path}: {problem}");
    }
    let (status, _) = cluster.send(0, Method::PUT, "/v1/caches/c/k?kind=local", "x").await;
    assert_eq!(status, StatusCode::UNPROCESSABLE_ENTITY, "it is open as partitioned");
    let (status, _) = cluster.send(0, Method::GET, "/v1/caches/missing", "").await;
    assert_eq!(status, StatusCode::NOT_FOUND);
    let (status, _) = cluster.send(0, Method::GET, "/v1/caches/missing/k", "").await;
    assert_eq!(status, StatusCode::NOT_FOUND);
    let (_, all) = cluster.send(0, Method::GET, "/v1/caches", "").await;
    assert_eq!(all["caches"].as_array().unwrap().len(), 1, "a read must not open a cache: {all}");
    cluster.stop().await;
}
