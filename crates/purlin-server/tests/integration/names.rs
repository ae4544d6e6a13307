//! Names, groups and children over real HTTP, against a real cluster on loopback.

use std::time::Duration;

use crate::cluster::{
    TOKEN, TestCluster,
    carts::{Cart, Carts},
    eventually,
};
use purlin::{
    process::{ExitReason, Intensity, Metadata, ProcessRef, SpawnOptions},
    supervisor::ChildOptions,
};
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

async fn cart(cluster: &TestCluster, at: usize) -> ProcessRef<Cart> {
    let processes = cluster.node(at).processes();
    processes.spawn_remote::<Cart>((), SpawnOptions::default()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_registered_on_one_node_is_visible_on_another() {
    let cluster = TestCluster::start(2).await;
    cluster.all_alive().await;
    let process = cart(&cluster, 0).await;
    let registry = cluster.node(0).registry();
    for n in 0..5 {
        let metadata = Metadata::from_iter([("n", n.to_string())]);
        registry.register(&format!("cart/{n}"), &process, metadata).unwrap();
    }
    registry.register_shared("pool", &process, Metadata::default()).unwrap();
    registry.scope("night").unwrap().register("cart/0", &process, Metadata::default()).unwrap();
    let url = format!("{}/v1/registry", cluster.url(1));
    let found = eventually("n2 knows it", async || {
        let response = cluster.http.get(format!("{url}/cart/4")).send().await.unwrap();
        (response.status() == StatusCode::OK).then_some(response)
    })
    .await;
    let found: Value = found.json().await.unwrap();
    assert_eq!(found["pid"], process.pid().to_string());
    assert_eq!((&found["node"], &found["kind"]), (&json!("n1"), &json!("Cart")));
    assert_eq!(found["metadata"], json!({"n": "4"}));
    assert!(found["version"].is_string() && found["unique"] == true);
    // Test pagination once all names have been replicated.
    eventually("n2 knows the others", async || {
        let all = cluster.get(&format!("{url}?prefix=cart%2F")).await;
        (all["entries"].as_array().unwrap().len() == 5).then_some(())
    })
    .await;
    let page = cluster.get(&format!("{url}?prefix=cart%2F&limit=3")).await;
    assert_eq!(page["entries"].as_array().unwrap().len(), 3);
    assert_eq!((&page["truncated"], &page["next"]), (&json!(true), &json!("cart/2")));
    let page = cluster.get(&format!("{url}?prefix=cart%2F&limit=3&after=cart%2F2")).await;
    assert_eq!(page["entries"][0]["name"], "cart/3");
    assert_eq!((&page["truncated"], &page["next"]), (&json!(false), &json!(null)));
    // Shared keys, other scopes and local names.
    eventually("the rest has arrived", async || {
        let night = cluster.get(&format!("{url}?scope=night")).await;
        let shared = cluster.get(&format!("{url}?shared=true")).await;
        let is_there = |report: &Value| report["entries"].as_array().unwrap().len() == 1;
        (is_there(&night) && is_there(&shared) && shared["entries"][0]["name"] == "pool")
            .then_some(())
    })
    .await;
    let here = cluster.node(1).processes();
    here.spawn_remote::<Cart>((), SpawnOptions::named("only here")).await.unwrap();
    let local = cluster.get(&format!("{url}?local=true")).await;
    assert_eq!(
        (&local["entries"][0]["name"], &local["scope"]),
        (&json!("only here"), &json!(null))
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_registry_watch_resumes_after_the_last_id() {
    let cluster = TestCluster::start(2).await;
    cluster.all_alive().await;
    let mut names = cluster.open(1, "/v1/registry-watch?prefix=cart%2F").await;
    let mut groups = cluster.open(1, "/v1/groups-watch").await;
    let ready = names.next().await.unwrap();
    assert_eq!((ready.name.as_str(), &ready.data["revision"]), ("ready", &json!(0)));
    assert_eq!(groups.next().await.unwrap().name, "ready");
    let process = cart(&cluster, 0).await;
    let node = cluster.node(0);
    node.registry().register("other", &process, Metadata::default()).unwrap();
    node.registry().register("cart/1", &process, Metadata::default()).unwrap();
    node.groups().join("carts", &process, Metadata::default()).unwrap();
    let change = names.next().await.unwrap();
    assert_eq!(change.name, "change");
    assert_eq!(
        (&change.data["name"], &change.data["why"]),
        (&json!("cart/1"), &json!("registered"))
    );
    assert_eq!(change.data["now"]["pid"], process.pid().to_string());
    let joined = groups.next().await.unwrap();
    assert_eq!(
        (&joined.data["name"], &joined.data["why"]),
        (&json!("carts"), &json!("registered"))
    );
    let listed = cluster.get(&format!("{}/v1/groups", cluster.url(1))).await;
    assert_eq!(listed["groups"], json!([{"name": "carts", "members": 1}]));
    let members = cluster.get(&format!("{}/v1/groups/carts", cluster.url(1))).await;
    assert_eq!(members["members"][0]["pid"], process.pid().to_string());
    drop(names);
    process.stop(ExitReason::failed("cart full"));
    let left = groups.next().await.unwrap();
    assert_eq!((&left.data["why"], &left.data["now"]), (&json!("crashed"), &json!(null)));
    assert_eq!(left.data["error"], "failed: cart full");
    // A client that resumes receives exactly the events that it missed.
    let path = "/v1/registry-watch?prefix=cart%2F";
    let mut names = cluster.open_after(1, path, change.id.as_deref()).await;
    assert_eq!(names.next().await.unwrap().name, "ready");
    let gone = names.next().await.unwrap();
    assert_eq!(
        (&gone.data["why"], &gone.data["before"]["name"]),
        (&json!("crashed"), &json!("cart/1"))
    );
    // An id from another incarnation produces a gap.
    let mut names = cluster.open_after(1, path, Some("1.7")).await;
    assert_eq!(names.next().await.unwrap().name, "gap");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalid_listing_parameter_is_named_in_the_error() {
    let cluster = TestCluster::start(1).await;
    for (path, field) in [
        ("/v1/registry?scope=", "scope"),
        ("/v1/registry?limit=0", "limit"),
        ("/v1/registry?shared=true&after=nonsense", "after"),
        ("/v1/registry?local=true&limit=5", "limit"),
        ("/v1/registry?perfix=a", "perfix"),
        ("/v1/groups/a?after=x", "after"),
    ] {
        let (status, problem) = cluster.send(0, Method::GET, path, "").await;
        assert_eq!(status, StatusCode::UNPROCESSABLE_ENTITY, "{path}: {problem}");
        assert_eq!((&problem["field"], &problem["outcome"]), (&json!(field), &json!("not_done")));
    }
    let (status, problem) = cluster.send(0, Method::GET, "/v1/registry/missing", "").await;
    assert_eq!((status, &problem["code"]), (StatusCode::NOT_FOUND, &json!("absent")));
    let missing = cluster.get(&format!("{}/v1/groups/missing", cluster.url(0))).await;
    assert_eq!((&missing["count"], &missing["members"]), (&json!(0), &json!([])));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_presence_tracked_on_one_node_is_visible_on_another() {
    let cluster = TestCluster::start(2).await;
    cluster.all_alive().await;
    let put = async |at: usize, path: &str, body: &'static str| {
        let url = format!("{}{path}", cluster.url(at));
        let response = cluster.http.put(url).body(body).send().await.unwrap();
        (response.status(), response.json::<Value>().await.unwrap())
    };
    let mut watch = cluster.open(1, "/v1/presence-watch?topic=room%2F7").await;
    assert_eq!(watch.next().await.unwrap().name, "ready");
    let ada = "/v1/presence/room%2F7/ada?session=phone&ttl_ms=60000";
    let (status, tracked) = put(0, ada, "{\"device\": \"phone\"}").await;
    assert_eq!(status, StatusCode::OK, "{tracked}");
    assert_eq!(
        (&tracked["entry"]["node"], &tracked["expires_in_ms"]),
        (&json!("n1"), &json!(60_000))
    );
    let joined = watch.next().await.unwrap();
    assert_eq!((&joined.data["key"], &joined.data["why"]), (&json!("ada"), &json!("registered")));
    assert_eq!(joined.data["now"]["metadata"], json!({"device": "phone"}));
    // Add a second session of the same key, and a presence that is not renewed.
    put(1, "/v1/presence/room%2F7/ada?session=tab&ttl_ms=60000", "").await;
    put(1, "/v1/presence/room%2F7/bob/x?ttl_ms=100", "").await;
    assert_eq!(watch.next().await.unwrap().data["key"], "ada");
    assert_eq!(watch.next().await.unwrap().data["key"], "bob/x");
    let expired = watch.next().await.unwrap();
    assert_eq!((&expired.data["key"], &expired.data["why"]), (&json!("bob/x"), &json!("expired")));
    let url = |path: &str| format!("{}{path}", cluster.url(1));
    let list = cluster.get(&url("/v1/presence/room%2F7")).await;
    assert_eq!((&list["count"], list["entries"].as_array().unwrap().len()), (&json!(2), 2));
    let one = cluster.get(&url("/v1/presence/room%2F7/ada")).await;
    assert_eq!(one["entries"].as_array().unwrap().len(), 2);
    let topics = cluster.get(&url("/v1/presence?prefix=room")).await;
    assert_eq!(topics["topics"], json!([{"topic": "room/7", "count": 2}]));
    // Pagination.
    let page = cluster.get(&url("/v1/presence/room%2F7?limit=1")).await;
    let next = page["next"].as_str().unwrap();
    let page = cluster.get(&url(&format!("/v1/presence/room%2F7?limit=1&after={next}"))).await;
    assert_eq!((page["entries"].as_array().unwrap().len(), &page["next"]), (1, &json!(null)));
    // Only the node that owns a presence can remove it.
    let end = "/v1/presence/room%2F7/ada?session=phone";
    for (at, removed) in [(1, false), (0, true), (0, false)] {
        let gone = cluster.http.delete(format!("{}{end}", cluster.url(at))).send().await.unwrap();
        assert_eq!(gone.json::<Value>().await.unwrap(), json!({"removed": removed}), "{at}");
    }
    assert_eq!(watch.next().await.unwrap().data["why"], "unregistered");
    // Invalid input is refused.
    for (path, body, field) in [
        ("/v1/presence/room/ada?ttl_ms=99", "", "ttl_ms"),
        ("/v1/presence/room/ada", "[1]", "body"),
        ("/v1/presence/room/ada", "{\"a\": 1}", "body"),
    ] {
        let (status, problem) = put(0, path, body).await;
        assert_eq!(status, StatusCode::UNPROCESSABLE_ENTITY, "{path}: {problem}");
        assert_eq!(problem["field"], field);
    }
    let long = format!("/v1/presence/room/{}", "k".repeat(1_025));
    assert_eq!(put(0, &long, "").await.0, StatusCode::UNPROCESSABLE_ENTITY);
    // A key that reaches its own limit does not block other keys.
    let presence = cluster.node(0).presence();
    let flood: Vec<_> = (0..1_000)
        .map(|_| presence.track_while_held("flood", "mal", Metadata::default()).unwrap())
        .collect();
    let (status, problem) = put(0, "/v1/presence/flood/mal?session=x", "").await;
    assert_eq!(status, StatusCode::INSUFFICIENT_STORAGE, "{problem}");
    assert_eq!(
        (&problem["code"], &problem["outcome"]),
        (&json!("too_many_presences_of_key"), &json!("not_done"))
    );
    assert_eq!(put(0, "/v1/presence/flood/good", "").await.0, StatusCode::OK);
    drop(flood);
    let (status, problem) = cluster.send(0, Method::GET, "/v1/presence-watch", "").await;
    assert_eq!((status, &problem["field"]), (StatusCode::UNPROCESSABLE_ENTITY, &json!("topic")));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_search_covers_every_node() {
    let cluster = TestCluster::start(2).await;
    cluster.all_alive().await;
    let (first, second) = (cart(&cluster, 0).await, cart(&cluster, 1).await);
    cart(&cluster, 1).await;
    let url = format!("{}/v1/processes", cluster.url(0));
    let here = cluster.get(&format!("{url}?search=cart")).await;
    assert_eq!(here["processes"][0]["pid"], first.pid().to_string());
    assert_eq!((&here["nodes"], &here["truncated"]), (&json!([]), &json!(false)));
    // Retry, because a busy node may miss the timeout.
    let everywhere = async |query: String| {
        eventually("both answer", async || {
            let all = cluster.get(&format!("{url}?everywhere=true&{query}")).await;
            let nodes = all["nodes"].as_array().unwrap().clone();
            nodes.iter().all(|node| node["problem"].is_null()).then_some(all)
        })
        .await
    };
    let all = everywhere("search=CART&limit=1".to_owned()).await;
    let nodes = all["nodes"].as_array().unwrap();
    assert_eq!((&nodes[0]["node"], &nodes[1]["node"]), (&json!("n1"), &json!("n2")));
    assert_eq!(nodes[1]["processes"][0]["pid"], second.pid().to_string());
    assert_eq!((&nodes[0]["truncated"], &nodes[1]["truncated"]), (&json!(false), &json!(true)));
    assert!(nodes[1]["running"].as_u64().unwrap() >= 2);
    let one = second.pid().to_string();
    let one = everywhere(format!("search={}", one.replace('#', "%23"))).await;
    let found = one["nodes"].as_array().unwrap().iter();
    let found: usize = found.map(|node| node["processes"].as_array().unwrap().len()).sum();
    assert_eq!(found, 1, "{one}");
    for (query, field) in [("limit=0", "limit"), ("everywhere=maybe", "everywhere"), ("a=b", "a")] {
        let (status, refused) =
            cluster.send(0, Method::GET, &format!("/v1/processes?{query}"), "").await;
        assert_eq!(status, StatusCode::UNPROCESSABLE_ENTITY, "{query}");
        assert!(refused["detail"].as_str().unwrap().contains(field), "{refused}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_watch_can_start_with_recent_changes() {
    let cluster = TestCluster::start(1).await;
    let process = cart(&cluster, 0).await;
    let registry = cluster.node(0).registry().scope("late").unwrap();
    for n in 0..3 {
        registry.register(&format!("cart/{n}"), &process, Metadata::default()).unwrap();
    }
    let url = cluster.url(0);
    let scopes = cluster.get(&format!("{url}/v1/registry-scopes?prefix=la")).await;
    assert_eq!(scopes, json!({"scopes": ["late"], "next": null}));
    let mut watch = cluster.open(0, "/v1/registry-watch?scope=late&recent=10000").await;
    assert_eq!(watch.next().await.unwrap().name, "ready");
    for name in ["cart/0", "cart/1", "cart/2"] {
        let change = watch.next().await.unwrap();
        assert_eq!((change.name.as_str(), &change.data["name"]), ("change", &json!(name)));
    }
    let (status, refused) =
        cluster.send(0, Method::GET, "/v1/registry-watch?recent=10001", "").await;
    assert_eq!(status, StatusCode::UNPROCESSABLE_ENTITY);
    assert!(refused["detail"].as_str().unwrap().contains("10000"), "{refused}");
    drop(watch);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_node_reports_the_children_of_a_supervisor() {
    let cluster = TestCluster::start(2).await;
    cluster.all_alive().await;
    for at in 0..2 {
        cluster.node(at).supervisor("carts").unwrap().register_kind(Carts).unwrap();
    }
    let carts = cluster.node(0).supervisor("carts").unwrap();
    for name in ["cart-0", "cart-1", "cart-2"] {
        carts.start_child::<Carts>(name, &(), ChildOptions::default()).await.unwrap();
    }
    let url = format!("{}/v1/supervisors", cluster.url(1));
    let children = eventually("n2 knows all children", async || {
        let (status, page) = cluster.try_get(&format!("{url}/carts/children?limit=2")).await;
        let is_placed = page["children"][0]["fence"].as_u64().is_some_and(|fence| fence > 0);
        (status == StatusCode::OK && page["count"] == 3 && is_placed).then_some(page)
    })
    .await;
    let first = &children["children"][0];
    assert_eq!((&first["id"], &first["kind"]), (&json!("cart-0"), &json!("cart")));
    assert!(first["fence"].as_u64().unwrap() > 0 && first["restarts"] == 0, "{first}");
    assert_eq!(children["next"], "cart-1");
    let rest = cluster.get(&format!("{url}/carts/children?after=cart-1&prefix=cart-")).await;
    assert_eq!((&rest["children"][0]["id"], &rest["next"]), (&json!("cart-2"), &json!(null)));
    let all = eventually("n2 knows where they are", async || {
        let all = cluster.get(&url).await;
        let nodes = all["supervisors"][0]["nodes"].as_array()?.clone();
        let counted = nodes.iter().filter_map(|node| node["children"].as_u64());
        (counted.sum::<u64>() == 3).then_some(all)
    })
    .await;
    let known = all["supervisors"].as_array().unwrap();
    let report = known.iter().find(|report| report["name"] == "carts").unwrap();
    assert_eq!(report["children"], 3);
    assert_eq!((&report["gate"], &report["paused"]), (&json!("open"), &json!(false)));
    // With `recent`, the stream includes past events.
    let mut events = cluster.open(1, "/v1/supervisors/carts/events?recent=10000").await;
    assert_eq!(events.next().await.unwrap().name, "ready");
    let mut started = std::collections::BTreeSet::new();
    while started.len() < 3 {
        let event = events.next().await.unwrap();
        if event.data["what"] == "started" {
            started.insert(event.data["id"].as_str().unwrap().to_owned());
        }
    }
    // Reading a plan needs no token, but controlling rebalancing does.
    let plan = cluster.get(&format!("{url}/carts/plan")).await;
    assert!(plan["moves"].is_array() && plan["truncated"] == false, "{plan}");
    for act in ["rebalance", "pause", "resume"] {
        let refused = cluster.http.post(format!("{url}/carts/{act}")).send().await.unwrap();
        assert_eq!(refused.status(), StatusCode::UNAUTHORIZED, "{act}");
    }
    for (act, paused) in [("pause", true), ("resume", false)] {
        let request = cluster.http.post(format!("{url}/carts/{act}")).bearer_auth(TOKEN);
        let report: Value = request.send().await.unwrap().json().await.unwrap();
        assert_eq!(report["paused"], paused, "{report}");
    }
    let request = cluster.http.post(format!("{url}/carts/rebalance")).bearer_auth(TOKEN);
    let response = request.send().await.unwrap();
    assert_eq!(response.status(), StatusCode::ACCEPTED);
    let moves: Value = response.json().await.unwrap();
    assert!(moves["moves"].is_u64() && moves["paused"] == false, "{moves}");
    for path in ["children", "plan", "events"] {
        let (status, _) =
            cluster.send(0, Method::GET, &format!("/v1/supervisors/missing/{path}"), "").await;
        assert_eq!(status, StatusCode::NOT_FOUND, "{path}");
    }
    let all = cluster.get(&url).await;
    let mut names = all["supervisors"].as_array().unwrap().iter().map(|it| &it["name"]);
    assert!(names.all(|name| name != "missing"), "a read must not create a supervisor: {all}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_administrator_manages_a_child_through_any_node() {
    let cluster = TestCluster::start(2).await;
    cluster.all_alive().await;
    let carts = [0, 1].map(|at| cluster.node(at).supervisor("carts").unwrap());
    for carts in &carts {
        carts.register_kind(Carts).unwrap();
    }
    let quarantine = Intensity { restarts_max: 0, within: Duration::from_secs(600) };
    let options = ChildOptions { quarantine, ..ChildOptions::default() };
    carts[0].start_child::<Carts>("cart/1", &(), options).await.unwrap();
    let url = format!("{}/v1/supervisors/carts/children", cluster.url(1));
    let until = async |state: &str| {
        eventually(&format!("n2 sees the child as {state}"), async || {
            let page = cluster.get(&format!("{url}?prefix=cart%2F1")).await;
            (page["children"][0]["state"] == state).then(|| page["children"][0].clone())
        })
        .await
    };
    let send = async |method: Method, rest: &str| {
        let request = cluster.http.request(method, format!("{url}/cart%2F1{rest}"));
        let response = request.bearer_auth(TOKEN).send().await.unwrap();
        (response.status().as_u16(), response.json::<Value>().await.unwrap())
    };
    until("running").await;
    let (status, problem) = send(Method::POST, "/release").await;
    assert_eq!((status, &problem["code"]), (409, &json!("not_quarantined")), "{problem}");
    for carts in &carts {
        if let Some(cart) = carts.local::<Cart>("cart/1").unwrap() {
            cart.kill();
        }
    }
    until("quarantined").await;
    let (status, problem) = send(Method::POST, "/move?to=n1").await;
    assert_eq!((status, &problem["code"]), (409, &json!("not_running")), "{problem}");
    let (status, child) = send(Method::POST, "/release").await;
    assert_eq!((status, &child["id"]), (200, &json!("cart/1")), "{child}");
    let child = until("running").await;
    let (from, to) = if child["node"] == "n1" { ("n1", "n2") } else { ("n2", "n1") };
    let (status, moved) = send(Method::POST, &format!("/move?to={to}")).await;
    assert_eq!((status, &moved["from"], &moved["to"]), (200, &json!(from), &json!(to)), "{moved}");
    let (status, problem) = send(Method::POST, "/move?to=n9").await;
    assert_eq!((status, &problem["field"]), (422, &json!("to")), "{problem}");
    let acts = [(Method::POST, "/release"), (Method::POST, "/move?to=n1"), (Method::DELETE, "")];
    for (method, rest) in acts.clone() {
        let request = cluster.http.request(method, format!("{url}/cart%2F1{rest}"));
        assert_eq!(request.send().await.unwrap().status(), StatusCode::UNAUTHORIZED, "{rest}");
    }
    let (status, stopped) = send(Method::DELETE, "").await;
    assert_eq!((status, stopped), (200, json!({"ended": true})));
    for (method, rest) in acts {
        let (status, problem) = send(method, rest).await;
        assert_eq!((status, &problem["code"]), (404, &json!("absent")), "{rest}: {problem}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn presence_sync_keeps_a_copy_across_reconnects() {
    let cluster = TestCluster::start(2).await;
    cluster.all_alive().await;
    let presence = cluster.node(0).presence();
    let track = |key: &str, mood: &str| {
        let metadata = Metadata::from_iter([("mood", mood), ("device", "phone")]);
        presence.track_while_held("room", key, metadata).unwrap()
    };
    // More than a page.
    let held: Vec<_> = (0..250).map(|n| track(&format!("{n:03}"), "calm")).collect();
    eventually("n2 has them", async || {
        (cluster.node(1).presence().count("room") == 250).then_some(())
    })
    .await;
    let path = "/v1/presence-sync?topic=room&calm_ms=0";
    let mut sync = cluster.open(1, path).await;
    let first = sync.next().await.unwrap();
    assert_eq!((first.name.as_str(), first.id), ("page", None), "the copy is not complete");
    assert_eq!((&first.data["first"], &first.data["last"]), (&json!(true), &json!(false)));
    assert_eq!(
        (&first.data["count"], &first.data["entries"][0]["key"]),
        (&json!(250), &json!("000"))
    );
    let mut last = sync.next().await.unwrap();
    // Changes in flight when the listing began may arrive as diffs between the pages.
    while last.name == "diff" {
        last = sync.next().await.unwrap();
    }
    assert_eq!((&last.data["first"], &last.data["last"]), (&json!(false), &json!(true)));
    assert!(last.id.is_some());
    held[7].update(Metadata::from_iter([("mood", "glad"), ("device", "phone")])).unwrap();
    let mut diff = sync.next().await.unwrap();
    while diff.data["updates"] == json!([]) {
        diff = sync.next().await.unwrap();
    }
    let update = &diff.data["updates"][0];
    assert_eq!((diff.name.as_str(), &update["entry"]["key"]), ("diff", &json!("007")));
    assert_eq!(update["fields"], json!([{"name": "mood", "before": "calm", "now": "glad"}]));
    assert_eq!(update["was"], update["entry"]["id"]);
    // After reconnecting, the client receives only the changes that it missed.
    drop(sync);
    drop(held);
    let _ada = track("ada", "calm");
    eventually("n2 sees ada alone", async || {
        (cluster.node(1).presence().count("room") == 1).then_some(())
    })
    .await;
    let mut sync = cluster.open_after(1, path, diff.id.as_deref()).await;
    let (mut joins, mut leaves) = (Vec::new(), 0);
    while joins.is_empty() || leaves < 250 {
        let diff = sync.next().await.unwrap();
        assert_eq!(diff.name, "diff", "nothing is sent again");
        joins.extend(diff.data["joins"].as_array().unwrap().iter().map(|it| it["key"].clone()));
        leaves += diff.data["leaves"].as_array().unwrap().len();
    }
    assert_eq!((joins, leaves), (vec![json!("ada")], 250));
    // An id from another node restarts the stream at the first page.
    let mut sync = cluster.open_after(0, path, diff.id.as_deref()).await;
    assert_eq!(sync.next().await.unwrap().data["first"], json!(true));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn presence_counts_are_streamed_without_entries() {
    let cluster = TestCluster::start(2).await;
    cluster.all_alive().await;
    let track = |at: usize, topic: &str, key: &str| {
        cluster.node(at).presence().track_while_held(topic, key, Metadata::default()).unwrap()
    };
    let (ada, bob) = (track(0, "room/1", "ada"), track(1, "room/1", "bob"));
    let _eve = track(0, "street", "eve");
    eventually("n2 sees both", async || {
        (cluster.node(1).presence().count("room/1") == 2).then_some(())
    })
    .await;
    let mut counts = cluster.open(1, "/v1/presence-counts?prefix=room%2F&every_ms=10").await;
    let first = counts.next().await.unwrap();
    assert_eq!(
        first.data,
        json!({"first": true, "last": true, "topics": [
            {"topic": "room/1", "count": 2, "nodes": {"n1": 1, "n2": 1}},
        ]})
    );
    drop((ada, bob));
    let mut last = first;
    while last.data["topics"][0]["count"] != json!(0) {
        last = counts.next().await.unwrap();
        assert_eq!((last.name.as_str(), &last.data["first"]), ("counts", &json!(false)));
    }
    let (status, problem) =
        cluster.send(0, Method::GET, "/v1/presence-counts?every_ms=1", "").await;
    assert_eq!((status, &problem["field"]), (StatusCode::UNPROCESSABLE_ENTITY, &json!("every_ms")));
    cluster.stop().await;
}
