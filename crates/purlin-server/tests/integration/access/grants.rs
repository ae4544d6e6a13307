//! A token with grants reads and writes nothing outside them.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use purlin::process::{Metadata, SpawnOptions};
use purlin_access::Service;
use serde_json::json;

use super::Caller;
use crate::cluster::{TestCluster, carts::Cart, eventually};

/// Returns an operator with the grant `SERVICE:PREFIX` for every service that takes a prefix.
async fn restricted(admin: &Caller, prefix: &str) -> Caller {
    let services = Service::all().filter(|service| service.takes_prefix());
    let grants: Vec<_> = services.map(|service| format!("{}:{prefix}", service.as_str())).collect();
    admin.issue(json!({"role": "operate", "grants": grants})).await
}

/// Creates `name` in every service that can be listed or watched.
async fn write_everywhere(cluster: &TestCluster, name: &str) {
    let admin = Caller::admin(cluster.url(0));
    for (line, body) in [
        ("PUT /v1/kv/NAME", "x"),
        ("PUT /v1/maps/NAME/field", "x"),
        ("PUT /v1/registers/NAME.r", "x"),
        ("PUT /v1/ephemeral/NAME", "x"),
        ("PUT /v1/flags/NAME", r#"{"otherwise": "on"}"#),
        ("PUT /v1/presence/NAME/key", "{}"),
        ("POST /v1/topics/NAME/a", "x"),
    ] {
        assert_eq!(admin.code(&line.replace("NAME", name), body).await, "ok", "{line}");
    }
    let node = cluster.node(0);
    let process = node.processes().spawn_remote::<Cart>((), SpawnOptions::default()).await.unwrap();
    node.registry().register(name, &process, Metadata::default()).unwrap();
    node.registry().register_shared(&format!("{name}.s"), &process, Metadata::default()).unwrap();
    node.groups().join(name, &process, Metadata::default()).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listings_and_watches_show_nothing_outside_a_grant() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::start_with_voters(1, 1, dir.path()).await;
    let caller = restricted(&Caller::admin(cluster.url(0)), "own").await;
    let mut watches = vec![caller.open("/v1/topics/own1/**/stream").await];
    for path in "kv-watch state/crdt/watch state/ephemeral/watch ephemeral-watch registry-watch groups-watch presence-counts".split(' ') {
        watches.push(caller.open(&format!("/v1/{path}?prefix=own")).await);
    }
    for name in ["a-secret", "z-secret", "own1"] {
        write_everywhere(&cluster, name).await;
    }
    for mut watch in watches {
        loop {
            let event = watch.next().await.unwrap();
            assert!(!event.data.to_string().contains("secret"), "{event:?}");
            if event.name != "ready" && event.data.to_string().contains("own1") {
                break;
            }
        }
    }
    for path in "kv? kv?read=stale& state/crdt/keys? state/ephemeral/keys? ephemeral? flags? registry? groups? presence?".split(' ') {
        // A cursor before the prefix must not start the listing there.
        for cursor in ["", "&after=a"] {
            let line = format!("GET /v1/{path}prefix=own{cursor}");
            let read = async || Some(caller.json(&line, "").await.to_string()).filter(|it| it.contains("own1"));
            let page = eventually(&line, read).await;
            assert!(!page.contains("secret"), "{line}: {page}");
        }
    }
    let first =
        Caller::admin(cluster.url(0)).json("GET /v1/registry?shared=true&limit=1", "").await;
    let cursor = utf8_percent_encode(first["next"].as_str().unwrap(), NON_ALPHANUMERIC);
    let page =
        caller.json(&format!("GET /v1/registry?shared=true&prefix=own&after={cursor}"), "").await;
    assert_eq!(page["entries"].as_array().unwrap().len(), 1, "{page}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_is_checked_as_its_handler_reads_it() {
    let cluster = TestCluster::start(1).await;
    let admin = Caller::admin(cluster.url(0));
    let caller = restricted(&admin, "own/").await;
    for (line, is_allowed) in [
        ("PUT /v1/registers/own/a", true),
        ("PUT /v1/registers/%6Fwn%2Fa", true),
        ("PUT /v1/registers/own%252Fa", false),
        ("PUT /v1/maps/own%2Fm/field", true),
        // These address the map, cache, topic and flag `own`.
        ("PUT /v1/maps/own/field", false),
        ("PUT /v1/caches/own/key", false),
        ("PUT /v1/presence/own/key", false),
        ("POST /v1/flags/own/kill", false),
        ("GET /v1/topics/own/**/stream", true),
        ("GET /v1/topics/%2A/a/stream", false),
        ("GET /v1/topics/**/stream", false),
        ("GET /v1/ephemeral?prefix=own%2F", true),
        ("GET /v1/ephemeral?prefix=own", false),
        ("GET /v1/ephemeral?%70refix=a", false),
        ("GET /v1/ephemeral?prefix=own/&prefix=", false),
        ("GET /v1/ephemeral?prefix", false),
        ("GET /v1/ephemeral", false),
    ] {
        let expected = if is_allowed { "ok" } else { "grant_required" };
        assert_eq!(caller.code(line, "{}").await, expected, "{line}");
    }
    let state = admin.issue(json!({"role": "read", "grants": ["state"]})).await;
    assert_eq!(state.code("GET /v1/state/ephemeral/keys", "").await, "grant_required");
    assert_eq!(state.code("GET /v1/state/%65phemeral/keys", "").await, "grant_required");
    assert_eq!(admin.json("GET /v1/state/%65phemeral/keys", "").await["set"], "ephemeral");
    assert_eq!(state.code("GET /v1/state/access/keys", "").await, "absent");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_with_one_name_outside_the_grants_does_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::start_with_voters(1, 1, dir.path()).await;
    let caller = restricted(&Caller::admin(cluster.url(0)), "own/").await;
    let put = json!({"put": {"key": "own/a", "value": "1"}});
    for txn in [
        json!({"then": [put, {"get": "other"}]}),
        json!({"then": [put, {"put": {"key": "other", "value": "1"}}]}),
        json!({"then": [put], "else": [{"delete": "other"}]}),
        json!({"if": [{"key": "other", "exists": false}], "then": [put]}),
        json!({"if": [{"lock": "other", "token": 1}], "else": [put]}),
        json!({"if": [{"election": "other", "token": 1}], "else": [put]}),
    ] {
        assert_eq!(
            caller.code("POST /v1/kv-txn", &txn.to_string()).await,
            "grant_required",
            "{txn}"
        );
    }
    let inside = json!({"if": [{"key": "own/a", "exists": false}], "then": [put]}).to_string();
    assert_eq!(caller.json("POST /v1/kv-txn", &inside).await["succeeded"], true);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_multiplexed_stream_is_checked_on_its_own() {
    let cluster = TestCluster::start(1).await;
    let caller = restricted(&Caller::admin(cluster.url(0)), "own/").await;
    let paths = ["topics/own/a/stream", "topics/**/stream", "ephemeral-watch", "live", "tokens"];
    let query = paths.map(|path| format!("open=/v1/{path}")).join("&");
    let (mut stream, mut names) = (caller.open(&format!("/v1/streams?{query}")).await, Vec::new());
    while names.len() < paths.len() {
        let event = stream.next().await.unwrap();
        names.push(format!("{} {}", event.name, event.data["status"]));
    }
    names.sort();
    assert_eq!(names[0], "0/ready null");
    assert!(names[1..].iter().all(|name| name.ends_with("/refused 403")), "{names:?}");
    cluster.stop().await;
}
