//! Replicated state and flags over real HTTP, against real clusters on loopback.

use crate::cluster::{TestCluster, eventually};
use purlin_net::{
    ChannelId,
    fault::{Direction, Effect, FaultRule, Lane},
};
use purlin_server::HttpConfig;
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

async fn put(cluster: &TestCluster, at: usize, path: &str, body: &'static str) -> Value {
    let (status, reply) = cluster.send(at, Method::PUT, path, body).await;
    assert_eq!(status, StatusCode::OK, "PUT {path}: {reply}");
    reply
}

/// Waits until a flag's audit trail, read with the token, has `changes` entries. Returns the flag.
async fn audited(cluster: &TestCluster, at: usize, path: &str, changes: usize) -> Value {
    eventually(path, async || {
        let request = cluster
            .http
            .get(format!("{}{path}", cluster.url(at)))
            .bearer_auth(crate::cluster::TOKEN);
        let flag: Value = request.send().await.unwrap().json().await.unwrap();
        flag["audit"].as_array().is_some_and(|audit| audit.len() == changes).then_some(flag)
    })
    .await
}

/// Polls `path` on node `at` until the response satisfies `wanted`.
async fn seen(
    cluster: &TestCluster,
    at: usize,
    path: &str,
    wanted: impl Fn(StatusCode, &Value) -> bool,
) -> Value {
    eventually(path, async || {
        let (status, reply) = cluster.send(at, Method::GET, path, "").await;
        wanted(status, &reply).then_some(reply)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_written_on_one_node_is_read_on_another() {
    let cluster = TestCluster::start(3).await;
    cluster.all_alive().await;

    for (at, by) in [(0, 5), (1, -2), (2, 10)] {
        let body = json!({ "by": by }).to_string();
        let (status, reply) = cluster.send(at, Method::POST, "/v1/counters/visits/eu", body).await;
        assert_eq!((status, &reply["name"]), (StatusCode::OK, &json!("visits/eu")), "{reply}");
    }
    for at in 0..3 {
        seen(&cluster, at, "/v1/counters/visits%2Feu", |_, it| it["value"] == 13).await;
    }

    put(&cluster, 0, "/v1/sets/tags/red", "").await;
    put(&cluster, 1, "/v1/sets/tags/deep/blue%20sea", "").await;
    let tags = json!(["deep/blue sea", "red"]);
    seen(&cluster, 2, "/v1/sets/tags", |_, it| it["elements"] == tags && it["next"].is_null())
        .await;
    let one = seen(&cluster, 2, "/v1/sets/tags/deep/blue%20sea", |status, _| status == 200).await;
    assert_eq!((&one["element"], &one["present"]), (&json!("deep/blue sea"), &json!(true)));

    let version = put(&cluster, 0, "/v1/maps/cart/apples/green", "3 kg").await["version"].clone();
    put(&cluster, 1, "/v1/maps/cart/pears", "1").await;
    let cart = seen(&cluster, 2, "/v1/maps/cart", |_, it| {
        it["entries"].as_array().is_some_and(|entries| entries.len() == 2)
    })
    .await;
    assert_eq!(
        cart["entries"][0],
        json!({"key": "apples/green", "value": "3 kg", "hlc": version, "origin": "n1"})
    );
    assert_eq!(cart["entries"][1]["origin"], "n2");
    let url = format!("{}/v1/maps/cart/apples/green", cluster.url(2));
    let response = cluster.http.get(url).send().await.unwrap();
    assert_eq!(response.headers()["purlin-version"], version.as_str().unwrap());
    assert_eq!(response.headers()["purlin-origin"], "n1");
    assert_eq!(response.text().await.unwrap(), "3 kg");

    put(&cluster, 1, "/v1/registers/motd", "hello").await;
    seen(&cluster, 0, "/v1/registers/motd", |_, it| it == "hello").await;
    put(&cluster, 2, "/v1/values/owner", "ada").await;
    seen(&cluster, 1, "/v1/values/owner", |_, it| it["values"] == json!(["ada"])).await;
    put(&cluster, 2, "/v1/ephemeral/session/7", "ada").await;
    seen(&cluster, 0, "/v1/ephemeral/session/7", |_, it| it == "ada").await;

    // A delete removes only the writes that the node has received, so wait for all of them.
    seen(&cluster, 1, "/v1/maps/cart", |_, it| it["entries"] == cart["entries"]).await;
    for path in [
        "/v1/counters/visits/eu",
        "/v1/sets/tags/red",
        "/v1/maps/cart",
        "/v1/registers/motd",
        "/v1/values/owner",
        "/v1/ephemeral/session/7",
    ] {
        seen(&cluster, 1, path, |status, _| status == 200).await;
        let (status, reply) = cluster.send(1, Method::DELETE, path, "").await;
        assert_eq!((status, &reply["removed"]), (StatusCode::OK, &json!(true)), "{path}");
    }
    seen(&cluster, 0, "/v1/counters/visits/eu", |_, it| it["value"] == 0).await;
    seen(&cluster, 0, "/v1/sets/tags", |_, it| it["elements"] == json!(["deep/blue sea"])).await;
    seen(&cluster, 0, "/v1/maps/cart", |_, it| it["entries"] == json!([])).await;
    for path in
        ["/v1/registers/motd", "/v1/values/owner", "/v1/ephemeral/session/7", "/v1/sets/tags/red"]
    {
        seen(&cluster, 0, path, |status, it| status == 404 && it["code"] == "absent").await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_state_requests_are_refused_with_a_specific_code() {
    let cluster = TestCluster::start(1).await;
    put(&cluster, 0, "/v1/registers/r", "x").await;
    put(&cluster, 0, "/v1/maps/m/k", "x").await;
    put(&cluster, 0, "/v1/sets/s/e", "").await;
    for (method, path, body) in [
        (Method::POST, "/v1/counters/r", "{\"by\":1}"),
        (Method::PUT, "/v1/values/r", "y"),
        (Method::PUT, "/v1/maps/r/k", "y"),
        (Method::PUT, "/v1/sets/r/e", ""),
        (Method::PUT, "/v1/sets/m/e", ""),
        (Method::PUT, "/v1/maps/s/k", "y"),
        (Method::PUT, "/v1/registers/m", "y"),
        (Method::DELETE, "/v1/counters/r", ""),
        (Method::DELETE, "/v1/registers/s", ""),
        (Method::GET, "/v1/counters/m", ""),
        (Method::GET, "/v1/maps/r", ""),
    ] {
        let (status, problem) = cluster.send(0, method.clone(), path, body).await;
        let found = (status.as_u16(), problem["code"].as_str(), problem["outcome"].as_str());
        assert_eq!(
            found,
            (409, Some("wrong_kind"), Some("not_done")),
            "{method} {path}: {problem}"
        );
    }
    assert_eq!(seen(&cluster, 0, "/v1/registers/r", |_, _| true).await, "x");

    let long = format!("/v1/registers/{}", "k".repeat(1025));
    for (method, path, body, status, code) in [
        (Method::POST, "/v1/counters/c", "{\"by\":1.5}", 422, "bad_input"),
        (Method::POST, "/v1/counters/c", "{}", 422, "bad_input"),
        (Method::POST, "/v1/counters/c", "one", 422, "bad_input"),
        (Method::POST, "/v1/counters/c", "{\"by\":1,\"to\":2}", 422, "bad_input"),
        (Method::PUT, &long, "", 422, "bad_input"),
        (Method::PUT, "/v1/registers/a%00b", "", 422, "bad_input"),
        (Method::GET, "/v1/maps/m?limit=0", "", 422, "bad_input"),
        (Method::GET, "/v1/maps/m?after=base64:*", "", 422, "bad_input"),
        (Method::GET, "/v1/maps/m?page=2", "", 422, "bad_input"),
        (Method::PUT, "/v1/ephemeral/k?ttl_ms=0", "", 422, "bad_input"),
        (Method::PUT, "/v1/ephemeral/k?if_version=7", "", 422, "bad_input"),
        (Method::GET, "/v1/state/flags/keys", "", 404, "absent"),
        (Method::PATCH, "/v1/registers/r", "", 405, "method_not_allowed"),
    ] {
        let (is, problem) = cluster.send(0, method, path, body).await;
        assert_eq!(
            (is.as_u16(), problem["code"].as_str()),
            (status, Some(code)),
            "{path}: {problem}"
        );
    }
    let max = json!({ "by": i64::MAX }).to_string();
    assert_eq!(cluster.send(0, Method::POST, "/v1/counters/c", max.clone()).await.0, 200);
    let (status, problem) = cluster.send(0, Method::POST, "/v1/counters/c", max).await;
    assert_eq!((status.as_u16(), problem["code"].as_str()), (422, Some("counter_overflow")));

    for path in ["/v1/registers/b1", "/v1/maps/b2/k", "/v1/values/b3", "/v1/ephemeral/b4"] {
        let (status, problem) = cluster.send(0, Method::PUT, path, vec![7; (1 << 20) + 1]).await;
        assert_eq!((status.as_u16(), problem["code"].as_str()), (413, Some("too_large")));
        assert_eq!(problem["bound"], "1048576 bytes");
        assert_eq!(cluster.send(0, Method::PUT, path, vec![7; 1 << 20]).await.0, 200);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ephemeral_value_obeys_the_options_of_its_write() {
    let cluster = TestCluster::start(2).await;
    cluster.all_alive().await;
    let mut watch = cluster.open(1, "/v1/ephemeral-watch?prefix=lease/").await;
    assert_eq!(watch.next().await.unwrap().name, "ready");

    let first = put(&cluster, 0, "/v1/ephemeral/lease/a?if_absent=true", "n1").await;
    let version = first["version"].as_str().unwrap().to_owned();
    let path = "/v1/ephemeral/lease/a?if_absent=true";
    let (status, problem) = cluster.send(0, Method::PUT, path, "n2").await;
    let found = (status.as_u16(), problem["code"].as_str(), problem["version"].as_str());
    assert_eq!(found, (409, Some("version_mismatch"), Some(version.as_str())), "{problem}");
    let event = watch.next().await.unwrap();
    assert_eq!(event.data["now"]["value"], "n1");
    assert_eq!((&event.data["key"], &event.data["cause"]), (&json!("lease/a"), &json!("told")));

    put(&cluster, 0, "/v1/ephemeral/other", "not watched").await;
    let second =
        put(&cluster, 0, &format!("/v1/ephemeral/lease/a?if_version={version}"), "n1 again").await;
    let stale = format!("/v1/ephemeral/lease/a?if_version={version}");
    for method in [Method::PUT, Method::DELETE] {
        let (status, problem) = cluster.send(0, method, &stale, "").await;
        assert_eq!(status, StatusCode::CONFLICT);
        assert_eq!(problem["version"], second["version"]);
    }
    let event = watch.next().await.unwrap();
    assert_eq!(event.data["now"]["value"], "n1 again");
    put(&cluster, 0, "/v1/ephemeral/lease/a?ttl_ms=2000", "n1 for a while").await;
    let event = watch.next().await.unwrap();
    assert_eq!(event.data["now"]["value"], "n1 for a while");
    assert!(event.data["now"]["expires_in_ms"].as_u64().unwrap() <= 2000);
    let event = watch.next().await.unwrap();
    assert_eq!((&event.data["cause"], &event.data["now"]), (&json!("expired"), &Value::Null));
    for at in 0..2 {
        seen(&cluster, at, "/v1/ephemeral/lease/a", |status, _| status == 404).await;
    }
    // An expired key is absent, so `if_absent` succeeds again.
    put(&cluster, 1, "/v1/ephemeral/lease/a?if_absent=true", "n2").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cursors_page_through_a_whole_listing() {
    let cluster = TestCluster::start(1).await;
    for at in 0..25 {
        put(&cluster, 0, &format!("/v1/maps/m/{at:02}"), "v").await;
        put(&cluster, 0, &format!("/v1/ephemeral/e/{at:02}"), "v").await;
        put(&cluster, 0, &format!("/v1/sets/s/{at:02}"), "").await;
    }
    let mut keys = [Vec::new(), Vec::new(), Vec::new()];
    for (keys, path) in
        keys.iter_mut().zip(["/v1/maps/m?", "/v1/ephemeral?prefix=e/&", "/v1/sets/s?"])
    {
        let mut after = String::new();
        loop {
            let page = cluster.get(&format!("{}{path}limit=10{after}", cluster.url(0))).await;
            let rows = page["entries"].as_array().or_else(|| page["elements"].as_array()).unwrap();
            let key =
                |row: &Value| row["key"].as_str().or_else(|| row.as_str()).unwrap().to_owned();
            keys.extend(rows.iter().map(key));
            let Some(next) = page["next"].as_str() else { break };
            after = format!("&after={next}");
        }
        assert_eq!(keys.len(), 25);
        assert!(keys.is_sorted(), "{keys:?}");
    }
    cluster.send(0, Method::POST, "/v1/counters/m2", "{\"by\":2}").await;
    let names = cluster.get(&format!("{}/v1/state/crdt/keys", cluster.url(0))).await;
    let rows = names["rows"].as_array().unwrap();
    let row =
        |at: usize| (rows[at]["name"].as_str().unwrap(), &rows[at]["kinds"], &rows[at]["entries"]);
    assert_eq!(row(0), ("m", &json!(["map"]), &json!(25)));
    assert_eq!(row(1), ("m2", &json!(["counter"]), &json!(1)));
    assert_eq!(row(2), ("s", &json!(["set"]), &json!(25)));
    assert_eq!((&rows[0]["origin"], &rows[1]["writers"]), (&json!("n1"), &json!(["n1"])));
    let page = cluster
        .get(&format!("{}/v1/state/crdt/keys?prefix=m&limit=1&after=m", cluster.url(0)))
        .await;
    assert_eq!((&page["rows"][0]["name"], &page["next"]), (&json!("m2"), &Value::Null));
    let state = cluster.get(&format!("{}/v1/state", cluster.url(0))).await;
    assert_eq!(state["sets"][0]["name"], "crdt");
    assert_eq!(state["sets"][0]["keys"], 51);
    assert_eq!(state["sets"][1]["keys"], 25);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flag_change_takes_effect_on_every_node() {
    let cluster = TestCluster::start(3).await;
    cluster.all_alive().await;
    let ada = json!({ "actor": "ada", "groups": ["staff"] }).to_string();
    let path = "/v1/flags/shop/new-cart/evaluate";
    let (status, reply) = cluster.send(2, Method::POST, path, ada.clone()).await;
    assert_eq!((status, &reply["because"]), (StatusCode::OK, &json!("unknown")));
    assert_eq!(reply["on"], false);

    let body = json!({
        "description": "the new cart", "otherwise": {"basis_points": 0},
        "rules": [{"groups": ["staff"], "then": "on"}], "who": "ada", "why": "try it on ourselves",
    });
    let (status, reply) =
        cluster.send(0, Method::PUT, "/v1/flags/shop/new-cart", body.to_string()).await;
    assert_eq!(status, StatusCode::OK, "{reply}");
    for at in 0..3 {
        eventually("the rule takes effect", async || {
            let (_, reply) = cluster.send(at, Method::POST, path, ada.clone()).await;
            (reply["on"] == true && reply["rule"] == 0).then_some(())
        })
        .await;
    }

    let version = reply["version"].as_str().unwrap();
    let stale = format!("/v1/flags/shop/new-cart?if_version={version}");
    let (status, _) = cluster.send(1, Method::PUT, &stale, "{\"otherwise\":\"on\"}").await;
    assert_eq!(status, StatusCode::OK);
    let (status, problem) = cluster.send(1, Method::PUT, &stale, "{}").await;
    assert_eq!((status, &problem["code"]), (StatusCode::CONFLICT, &json!("version_mismatch")));

    let request = cluster.http.post(format!("{}/v1/flags/shop/new-cart/kill", cluster.url(1)));
    let request = request.header("purlin-who", "bob").header("purlin-why", "it loses carts");
    let reply: Value =
        request.body("{\"killed\":true}").send().await.unwrap().json().await.unwrap();
    assert_eq!((&reply["killed"], &reply["last_change"]["who"]), (&json!(true), &json!("bob")));
    for at in 0..3 {
        eventually("killed everywhere", async || {
            let (_, reply) = cluster.send(at, Method::POST, path, ada.clone()).await;
            (reply["on"] == false && reply["because"] == "killed").then_some(())
        })
        .await;
    }
    // An edit that omits `killed` leaves the kill switch on.
    put(&cluster, 0, "/v1/flags/shop/new-cart", "{\"otherwise\":\"on\"}").await;
    let flag = audited(&cluster, 2, "/v1/flags/shop/new-cart", 4).await;
    assert_eq!(flag["killed"], true);
    assert_eq!(flag["audit"][1]["what"], "killed");
    assert_eq!(
        (&flag["audit"][1]["who"], &flag["audit"][1]["why"], &flag["audit"][1]["node"]),
        (&json!("bob"), &json!("it loses carts"), &json!("n2"))
    );
    assert_eq!(flag["audit"][3]["who"], "ada");

    for (path, body) in [
        ("/v1/flags/a%20b", "{}"),
        ("/v1/flags/audit/x", "{}"),
        ("/v1/flags/f", "{\"otherwise\":{\"basis_points\":10001}}"),
        ("/v1/flags/f", "{\"otherwize\":\"on\"}"),
        ("/v1/flags/f", "{\"who\":7}"),
    ] {
        let (status, problem) = cluster.send(0, Method::PUT, path, body).await;
        assert_eq!(
            (status.as_u16(), problem["code"].as_str()),
            (422, Some("bad_input")),
            "{problem}"
        );
    }
    let (status, problem) =
        cluster.send(0, Method::POST, "/v1/flags/none/kill", "{\"killed\":true}").await;
    assert_eq!((status.as_u16(), problem["code"].as_str()), (404, Some("absent")));
    let (status, _) = cluster.send(0, Method::POST, "/v1/flags/none/revive", "{}").await;
    assert_eq!(status, StatusCode::NOT_FOUND);

    let (_, reply) = cluster.send(2, Method::DELETE, "/v1/flags/shop/new-cart", "").await;
    assert_eq!(reply["removed"], true);
    seen(&cluster, 0, "/v1/flags", |_, it| it["flags"] == json!([])).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_a_restart_of_all_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::start_durable(3, dir.path()).await;
    cluster.all_alive().await;
    put(&cluster, 0, "/v1/flags/f", "{\"otherwise\":{\"basis_points\":2500},\"who\":\"ada\"}")
        .await;
    cluster.send(0, Method::POST, "/v1/flags/f/kill", "{\"killed\":true,\"who\":\"bob\"}").await;
    put(&cluster, 0, "/v1/maps/m/k", "kept").await;
    cluster.send(0, Method::POST, "/v1/counters/c", "{\"by\":7}").await;
    put(&cluster, 0, "/v1/sets/s/e", "").await;
    put(&cluster, 0, "/v1/ephemeral/e", "gone").await;
    cluster.stop().await;

    let cluster = TestCluster::start_durable(3, dir.path()).await;
    cluster.all_alive().await;
    for at in 0..3 {
        let flag =
            seen(&cluster, at, "/v1/flags/f", |status, it| status == 200 && it["killed"] == true)
                .await;
        assert_eq!(flag["otherwise"], json!({"basis_points": 2500}));
        assert_eq!(flag["last_change"]["who"], "bob");
        seen(&cluster, at, "/v1/maps/m/k", |_, it| it == "kept").await;
        seen(&cluster, at, "/v1/counters/c", |_, it| it["value"] == 7).await;
        seen(&cluster, at, "/v1/sets/s/e", |status, _| status == 200).await;
        let (status, _) = cluster.send(at, Method::GET, "/v1/ephemeral/e", "").await;
        assert_eq!(status, StatusCode::NOT_FOUND);
    }
    let state = cluster.get(&format!("{}/v1/state", cluster.url(0))).await;
    assert_eq!(
        (&state["sets"][0]["durable"], &state["sets"][1]["durable"]),
        (&json!(true), &json!(false))
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_type_parameter_selects_the_kind_of_a_new_value() {
    let cluster = TestCluster::start(2).await;
    cluster.all_alive().await;
    let post = async |at: usize, path: &str, body: &'static str| {
        let (status, reply) = cluster.send(at, Method::POST, path, body).await;
        assert_eq!(status, StatusCode::OK, "POST {path}: {reply}");
        reply
    };

    let grown = post(0, "/v1/counters/served?type=grow_counter", "{\"by\":7}").await;
    assert_eq!(grown, json!({"name": "served", "kind": "grow_counter", "value": 7}));
    let served = seen(&cluster, 1, "/v1/counters/served", |_, it| it["value"] == 7).await;
    assert_eq!(served["kind"], "grow_counter");
    post(1, "/v1/counters/served", "{\"by\":1}").await;
    let (status, problem) =
        cluster.send(1, Method::POST, "/v1/counters/served", "{\"by\":-1}").await;
    assert_eq!((status.as_u16(), &problem["field"]), (422, &json!("by")), "{problem}");

    post(0, "/v1/counters/since?type=resettable_counter", "{\"by\":5}").await;
    seen(&cluster, 1, "/v1/counters/since", |_, it| it["value"] == 5).await;
    assert_eq!(post(1, "/v1/counters/since", "{\"reset\":true}").await["value"], 0);
    seen(&cluster, 0, "/v1/counters/since", |_, it| it["value"] == 0).await;
    assert_eq!(post(0, "/v1/counters/since", "{\"by\":-2}").await["value"], -2);

    put(&cluster, 0, "/v1/sets/seen/a?type=grow_set", "").await;
    seen(&cluster, 1, "/v1/sets/seen", |_, it| it["elements"] == json!(["a"])).await;
    for path in ["/v1/sets/seen/a", "/v1/sets/seen"] {
        let (status, problem) = cluster.send(1, Method::DELETE, path, "").await;
        assert_eq!((status.as_u16(), &problem["code"]), (409, &json!("only_grows")), "{problem}");
    }

    put(&cluster, 0, "/v1/sets/banned/eve?type=remove_wins_set", "").await;
    put(&cluster, 0, "/v1/sets/banned/mallory", "").await;
    let both = json!(["eve", "mallory"]);
    seen(&cluster, 1, "/v1/sets/banned", |_, it| it["elements"] == both).await;
    assert_eq!(cluster.send(1, Method::DELETE, "/v1/sets/banned/eve", "").await.1["removed"], true);
    seen(&cluster, 0, "/v1/sets/banned/eve", |status, _| status == 404).await;
    let banned = seen(&cluster, 0, "/v1/sets/banned?limit=1", |_, _| true).await;
    assert_eq!(
        (&banned["elements"], &banned["kind"]),
        (&json!(["mallory"]), &json!("remove_wins_set"))
    );

    put(&cluster, 0, "/v1/switches/alarm", "{\"on\":true}").await;
    put(&cluster, 0, "/v1/switches/line?type=disable_wins", "{\"on\":true}").await;
    let alarm = seen(&cluster, 1, "/v1/switches/alarm", |_, it| it["on"] == true).await;
    assert_eq!(alarm["kind"], "enable_wins");
    seen(&cluster, 1, "/v1/switches/line", |_, it| {
        it["kind"] == "disable_wins" && it["on"] == true
    })
    .await;
    put(&cluster, 1, "/v1/switches/line", "{\"on\":false}").await;
    seen(&cluster, 0, "/v1/switches/line", |_, it| it["on"] == false).await;

    put(&cluster, 0, "/v1/maps/shop/eu/de/vat?type=nested_map", "19").await;
    put(&cluster, 0, "/v1/maps/shop/eu/fr/vat", "20").await;
    put(&cluster, 0, "/v1/maps/shop/eu/a%2Fb", "x").await;
    let keys = |it: &Value| -> Vec<String> {
        let entries = it["entries"].as_array().cloned().unwrap_or_default();
        entries.iter().map(|entry| entry["key"].as_str().unwrap().to_owned()).collect()
    };
    let all = ["eu/a%2Fb", "eu/de/vat", "eu/fr/vat"];
    seen(&cluster, 1, "/v1/maps/shop", |_, it| keys(it) == all).await;
    let page = seen(&cluster, 1, "/v1/maps/shop?limit=1", |_, _| true).await;
    let next =
        format!("/v1/maps/shop?after={}", page["next"].as_str().unwrap().replace('%', "%25"));
    assert_eq!(keys(&seen(&cluster, 1, &next, |_, _| true).await), all[1..]);
    seen(&cluster, 1, "/v1/maps/shop/eu/de/vat", |_, it| it == 19).await;
    assert_eq!(cluster.send(1, Method::DELETE, "/v1/maps/shop/eu/de", "").await.1["removed"], true);
    seen(&cluster, 0, "/v1/maps/shop", |_, it| keys(it) == [all[0], all[2]]).await;
    // Replace a whole submap with a value.
    put(&cluster, 0, "/v1/maps/shop/eu", "left").await;
    seen(&cluster, 1, "/v1/maps/shop", |_, it| keys(it) == ["eu"]).await;

    put(&cluster, 0, "/v1/texts/notes/today", "milk").await;
    seen(&cluster, 1, "/v1/texts/notes/today", |_, it| it == "milk").await;
    assert_eq!(post(1, "/v1/texts/notes/today", "{\"insert\":\"\\neggs ü\"}").await["chars"], 11);
    post(0, "/v1/texts/notes/today", "{\"at\":0,\"delete\":1,\"insert\":\"M\"}").await;
    for at in 0..2 {
        seen(&cluster, at, "/v1/texts/notes/today", |_, it| it == "Milk\neggs ü").await;
    }
    put(&cluster, 1, "/v1/texts/notes/today", "Milk, bread\neggs ü").await;
    seen(&cluster, 0, "/v1/texts/notes/today", |_, it| it == "Milk, bread\neggs ü").await;
    for (body, field) in
        [("{\"at\":99}", "at"), ("{\"delete\":1}", "at"), ("{\"dalete\":1}", "body")]
    {
        let (status, problem) = cluster.send(0, Method::POST, "/v1/texts/notes/today", body).await;
        assert_eq!((status.as_u16(), &problem["field"]), (422, &json!(field)), "{problem}");
    }
    for (method, body) in [(Method::PUT, "tea"), (Method::POST, "{\"at\":0,\"delete\":1}")] {
        let edit = async |version: &str| {
            cluster
                .send(
                    0,
                    method.clone(),
                    &format!("/v1/texts/notes/today?if_version={version}"),
                    body,
                )
                .await
        };
        let (status, problem) = edit("0").await;
        assert_eq!((status.as_u16(), &problem["code"]), (409, &json!("version_mismatch")));
        let version = problem["version"].as_str().unwrap();
        assert_eq!([edit(version).await.0, edit(version).await.0], [200, 409]);
    }
    seen(&cluster, 1, "/v1/texts/notes/today", |_, it| it == "ea").await;
    let (status, problem) =
        cluster.send(0, Method::PUT, "/v1/texts/notes/today", vec![b'x'; (1 << 20) + 1]).await;
    assert_eq!((status.as_u16(), &problem["code"]), (413, &json!("too_large")), "{problem}");
    assert_eq!(cluster.send(0, Method::PUT, "/v1/texts/t", vec![0xff]).await.0, 422);

    // A request for a kind other than the stored one is refused, and the error names both.
    seen(&cluster, 0, "/v1/counters/served", |_, it| it["value"] == 8).await;
    for (path, held, asked) in [
        ("/v1/counters/served?type=counter", "grow_counter", "counter"),
        ("/v1/counters/notes/today", "text", "counter"),
        ("/v1/texts/served", "grow_counter", "text"),
        ("/v1/sets/seen?type=remove_wins_set", "grow_set", "remove_wins_set"),
        ("/v1/maps/shop?type=map", "nested_map", "map"),
        ("/v1/switches/line?type=enable_wins", "disable_wins", "enable_wins"),
        ("/v1/registers/alarm", "enable_wins", "register"),
    ] {
        let (status, problem) = cluster.send(0, Method::GET, path, "").await;
        assert_eq!((status.as_u16(), &problem["code"]), (409, &json!("wrong_kind")), "{path}");
        assert_eq!((&problem["kind_held"], &problem["kind_asked"]), (&json!(held), &json!(asked)));
        let detail = problem["detail"].as_str().unwrap();
        assert!(detail.contains(held) && detail.contains(asked), "{detail}");
    }
    let (status, problem) = cluster.send(0, Method::GET, "/v1/counters/c?type=gauge", "").await;
    assert_eq!((status.as_u16(), &problem["field"]), (422, &json!("type")), "{problem}");

    for path in [
        "/v1/counters/served",
        "/v1/counters/since",
        "/v1/switches/alarm",
        "/v1/switches/line",
        "/v1/maps/shop",
        "/v1/texts/notes/today",
    ] {
        let (status, reply) = cluster.send(0, Method::DELETE, path, "").await;
        assert_eq!((status.as_u16(), &reply["removed"]), (200, &json!(true)), "{path}");
    }
    seen(&cluster, 1, "/v1/state/crdt/keys", |_, it| {
        let rows = it["rows"].as_array().cloned().unwrap_or_default();
        let names: Vec<&str> = rows.iter().filter_map(|row| row["name"].as_str()).collect();
        names == ["banned", "seen"]
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_delivers_changes_of_every_kind_in_order() {
    let cluster = TestCluster::start(2).await;
    cluster.all_alive().await;
    let mut watch = cluster.open(1, "/v1/state/crdt/watch?prefix=w/").await;
    assert_eq!(watch.next().await.unwrap().name, "ready");
    let mut next_change = async |kind: &str| {
        let event = watch.next().await.unwrap();
        assert_eq!(
            (event.name.as_str(), &event.data["kind"]),
            ("change", &json!(kind)),
            "{event:?}"
        );
        event.data
    };

    cluster.send(0, Method::POST, "/v1/counters/unwatched", "{\"by\":1}").await;
    // Wait between the writes, because writes queued for the same peer are merged into one change.
    cluster.send(0, Method::POST, "/v1/counters/w/c", "{\"by\":2}").await;
    let first = next_change("counter").await;
    cluster.send(0, Method::POST, "/v1/counters/w/c", "{\"by\":3}").await;
    let second = next_change("counter").await;
    assert_eq!(
        (&first["by"], &second["by"], &second["now"]["count"]),
        (&json!(2), &json!(3), &json!(5))
    );
    assert_eq!(
        (&first["cause"], &first["told_by"], &first["writers"]),
        (&json!("told"), &json!("n1"), &json!(["n1"]))
    );

    put(&cluster, 0, "/v1/texts/w/t", "hello world").await;
    assert_eq!(
        next_change("text").await["splice"],
        json!({"at": 0, "delete": 0, "insert": "hello world"})
    );
    put(&cluster, 0, "/v1/texts/w/t", "hello, world").await;
    let change = next_change("text").await;
    assert_eq!(change["splice"], json!({"at": 5, "delete": 0, "insert": ","}));
    assert_eq!((&change["now"]["chars"], &change["name"]), (&json!(12), &json!("w/t")));

    put(&cluster, 1, "/v1/sets/w%2Fs/e", "").await;
    let change = next_change("set").await;
    assert_eq!(
        (&change["name"], &change["key"], &change["now"]),
        (&json!("w/s"), &json!("e"), &json!({}))
    );
    assert_eq!((&change["cause"], &change["told_by"]), (&json!("here"), &Value::Null));
    cluster.send(1, Method::DELETE, "/v1/sets/w%2Fs/e", "").await;
    assert_eq!(next_change("set").await["now"], Value::Null);

    put(&cluster, 0, "/v1/maps/w%2Fm/a/b?type=nested_map", "1").await;
    let change = next_change("nested_map").await;
    assert_eq!(
        (&change["entries"][0]["key"], &change["entries"][0]["value"]),
        (&json!("a/b"), &json!("1"))
    );
    put(&cluster, 0, "/v1/maps/w%2Fm/a", "2").await;
    let change = next_change("nested_map").await;
    assert_eq!((&change["entries"][0]["key"], &change["removed"]), (&json!("a"), &json!(["a/b"])));

    put(&cluster, 0, "/v1/switches/w/s?type=disable_wins", "{\"on\":true}").await;
    assert_eq!(next_change("disable_wins").await["now"], json!({"on": true}));
    put(&cluster, 0, "/v1/values/w/v", "x").await;
    assert_eq!(next_change("multi_value").await["now"], json!({"values": ["x"]}));
    put(&cluster, 0, "/v1/registers/w/r", "x").await;
    let change = next_change("register").await;
    assert_eq!((&change["now"]["value"], &change["now"]["origin"]), (&json!("x"), &json!("n1")));
    cluster.send(0, Method::DELETE, "/v1/registers/w/r", "").await;
    assert_eq!(next_change("register").await["now"], Value::Null);
    let (status, _) = cluster.send(0, Method::GET, "/v1/state/none/watch", "").await;
    assert_eq!(status, StatusCode::NOT_FOUND);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_audit_trail_of_a_flag_needs_the_token() {
    let cluster = TestCluster::start(1).await;
    put(&cluster, 0, "/v1/flags/f", "{\"otherwise\":\"on\",\"who\":\"ada\",\"why\":\"launch\"}")
        .await;
    let (status, flag) = cluster.send(0, Method::GET, "/v1/flags/f", "").await;
    assert_eq!((status.as_u16(), &flag["summary"]), (200, &json!("on for everybody")));
    assert!(flag.get("audit").is_none(), "{flag}");
    assert!(flag["audit_note"].as_str().unwrap().contains("needs the token"), "{flag}");
    let flag = audited(&cluster, 0, "/v1/flags/f", 1).await;
    assert_eq!((&flag["audit"][0]["why"], flag.get("audit_note")), (&json!("launch"), None));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readiness_and_safe_to_stop_wait_for_a_node_that_copies_replicated_data() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::start_with_voters(2, 1, dir.path()).await;
    (0..500).for_each(|key| _ = cluster.node(0).crdt().grow(key.to_string(), 1).unwrap());
    let faults = [0, 1].map(|at| cluster.node(at).transport().faults());
    let (by, jitter) = (std::time::Duration::from_millis(200), std::time::Duration::ZERO);
    let slow = FaultRule {
        peer: Some("n3".parse().unwrap()),
        lane: Lane::Channel(ChannelId::STREAM),
        direction: Direction::Outgoing,
        effect: Effect::Delay { by, jitter },
    };
    faults.iter().for_each(|it| _ = it.add(slow.clone()).unwrap());
    let new = purlin::Node::builder().name("n3").cluster_name("test").dev(&cluster.authority);
    let new = new.data_dir(dir.path().join("n3")).join([cluster.node(0).cluster_addr()]);
    let new = new.start().await.unwrap();
    let bound = purlin_server::bind(HttpConfig::new("127.0.0.1:0".parse().unwrap())).await.unwrap();
    let urls = [
        format!("http://{}/v1/health/ready", bound.local_addr()),
        format!("{}/v1/raft/safe-to-stop/n2", cluster.url(0)),
    ];
    let _server = bound.serve(new.clone());
    for url in &urls {
        let names_the_copy =
            |body: &Value| body.to_string().contains("is still copying").then_some(());
        eventually(url, async || names_the_copy(&cluster.try_get(url).await.1)).await;
    }
    faults.iter().for_each(|it| it.clear());
    for url in &urls {
        eventually(url, async || cluster.try_get(url).await.0.is_success().then_some(())).await;
    }
    assert_eq!(new.crdt().status().keys, 500);
    cluster.stop().await;
}
