//! Keys, locks and elections over HTTP, on voters and on a node outside the group.

use crate::cluster::{TOKEN, TestCluster, eventually};
use purlin::coordination::machine::Coordination;
use serde_json::{Value, json};

/// The index of the fourth node, which is neither a voter nor a learner.
const OUTSIDE: usize = 3;

async fn put(cluster: &TestCluster, at: usize, key: &str, value: &str) -> u64 {
    let url = format!("{}/v1/kv/{key}", cluster.url(at));
    eventually("the write succeeds", async || {
        let reply = cluster.http.put(&url).body(value.to_owned()).send().await.unwrap();
        let is_done = reply.status().is_success();
        let body: Value = reply.json().await.unwrap();
        is_done.then(|| body["revision"].as_u64().unwrap())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_confirmed_request_ends_a_group_other_than_main() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::start_with_voters(1, 1, dir.path()).await;
    let voters = [cluster.node(0).id().name.clone()].into();
    let raft = cluster.node(0).raft().unwrap();
    raft.group::<Coordination>("tenant/7", &voters).await.unwrap();
    put(&cluster, 0, "k", "v").await;
    let end = async |group: &str, yes_lose: bool| {
        let body = json!({"group": group, "yes_lose": yes_lose}).to_string();
        let request = cluster.http.post(format!("{}/v1/raft/end", cluster.url(0)));
        request.bearer_auth(TOKEN).body(body).send().await.unwrap().status().as_u16()
    };
    assert_eq!(end("tenant/7", false).await, 409);
    assert_eq!(end("main", true).await, 409);
    eventually("the group has ended", async || (end("tenant/7", true).await == 200).then_some(()))
        .await;
    assert_eq!(raft.names(), ["main"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_does_not_take_the_majority_of_a_group_that_no_program_has_opened() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::start_with_voters(3, 3, dir.path()).await;
    let (raft, voters) = (cluster.node(2).raft().unwrap(), [cluster.node(2).id().name.clone()]);
    let group = raft.group::<Coordination>("tenant/7", &voters.into()).await.unwrap();
    eventually("the group has formed", async || group.leader()).await;
    drop(group);
    cluster.stop().await;

    let cluster = TestCluster::start_with_voters(3, 3, dir.path()).await;
    cluster.all_alive().await;
    let request = cluster.http.post(format!("{}/v1/members/n3/retire", cluster.url(0)));
    let reply = request.bearer_auth(TOKEN).send().await.unwrap();
    let (status, text) = (reply.status().as_u16(), reply.text().await.unwrap());
    assert!(status == 409 && text.contains("tenant/7"), "{status} {text}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_has_lost_its_link_to_the_leader_ends_its_watches() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::start_with_voters(4, 3, dir.path()).await;
    cluster.all_alive().await;
    let (leader, follower) = (cluster.node(0), cluster.node(1));
    let watch = eventually("the watch opens", async || {
        let request = cluster.http.get(format!("{}/v1/kv-watch", cluster.url(1)));
        request.bearer_auth(TOKEN).send().await.unwrap().error_for_status().ok()
    })
    .await;
    let rule = purlin::net::FaultRule::partition(leader.id().name.clone());
    let (raft, within) = (cluster.node(2).raft().unwrap(), std::time::Duration::from_secs(1));
    let lead = async || raft.transfer("main", &leader.id().name, within).await.ok();
    eventually("n1 leads", lead).await;
    // n3 has a failed link too, or n1 would transfer its leadership, and the watch could continue.
    let to_spare = purlin::net::FaultRule::partition(cluster.node(3).id().name.clone());
    cluster.node(2).transport().faults().add(to_spare).unwrap();
    follower.transport().faults().add(rule).unwrap();
    let watch = tokio::sync::Mutex::new(watch);
    eventually("the watch ends", async || {
        // On a busy machine, n3 can take over, and n2 then follows it.
        lead().await;
        let chunk =
            tokio::time::timeout(within, watch.lock().await.chunk()).await.ok()?.unwrap()?;
        String::from_utf8_lossy(&chunk).contains(r#""reason":"cut_off""#).then_some(())
    })
    .await;
    follower.transport().faults().clear();
    cluster.node(2).transport().faults().clear();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_is_refused_while_another_member_reaches_the_lost_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::start_with_voters(4, 3, dir.path()).await;
    cluster.all_alive().await;
    for voter in [0, 1] {
        let rule = purlin::net::FaultRule::partition(cluster.node(voter).id().name.clone());
        cluster.node(2).transport().faults().add(rule).unwrap();
    }
    // On a busy machine, n3 can suspect them for a moment.
    eventually("the recovery is refused", async || {
        let request = cluster.http.post(format!("{}/v1/raft/recover-all", cluster.url(2)));
        let body = json!({"lost": ["n1", "n2"], "yes_lose": false}).to_string();
        let reply = request.bearer_auth(TOKEN).body(body).send().await.unwrap();
        reply.text().await.unwrap().contains("is listed as alive").then_some(())
    })
    .await;
    cluster.node(2).transport().faults().clear();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voters_are_spread_over_zones_with_the_fewest_changes() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::start_with_voters(4, 3, dir.path()).await;
    cluster.all_alive().await;
    let groups = format!("{}/v1/raft/groups", cluster.url(2));
    let main = async || cluster.get(&groups).await["groups"][0].clone();
    let before = main().await;
    assert_eq!(before["zones"], json!({"n1": "zone-n1", "n2": "zone-n1", "n3": "zone-n3"}));
    assert_eq!(before["critical_zones"], json!(["zone-n1"]));
    // The leader chooses the members, whichever node receives the request.
    let send = async |body: &Value| {
        let request = cluster.http.post(format!("{}/v1/raft/members", cluster.url(OUTSIDE)));
        let reply = request.bearer_auth(TOKEN).body(body.to_string()).send().await.unwrap();
        (reply.status().as_u16(), reply.json::<Value>().await.unwrap())
    };
    let spread = async |dry_run: bool| {
        let body = json!({"group": "main", "spread": 3, "dry_run": dry_run});
        eventually("the voters are chosen", async || {
            let (status, reply) = send(&body).await;
            (status == 200).then(|| reply["members"].clone())
        })
        .await
    };
    let chosen = spread(true).await;
    let stays = if chosen["voters"][0] == "n1" { "n1" } else { "n2" };
    assert_eq!(chosen["voters"], json!([stays, "n3", "n4"]));
    assert_eq!((&chosen["critical_zones"], &chosen["done"]), (&json!([]), &json!(false)));
    assert_eq!(main().await["voters"], before["voters"]);
    for _ in 0..2 {
        let done = spread(false).await;
        assert_eq!((&done["voters"], &done["done"]), (&chosen["voters"], &json!(true)));
    }
    eventually("no zone holds a majority", async || {
        (main().await["critical_zones"] == json!([])).then_some(())
    })
    .await;
    for (status, body) in [
        (409, json!({"group": "main", "spread": 2})),
        (409, json!({"group": "main", "spread": 5})),
        (422, json!({"group": "main", "spread": 3, "voters": ["n1"]})),
        (422, json!({"group": "main", "voters": ["n1"], "dry_run": true})),
    ] {
        let reply = send(&body).await;
        assert_eq!(reply.0, status, "{body}: {}", reply.1);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_outside_the_group_serves_the_coordination_routes() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::start_with_voters(4, 3, dir.path()).await;
    let mut watch = cluster.open(OUTSIDE, "/v1/kv-watch?prefix=a/").await;
    let ready = watch.next().await.unwrap();
    assert_eq!(ready.name, "ready");
    let mut revisions = Vec::new();
    for n in 0..4 {
        revisions.push(put(&cluster, n, &format!("a/{n}"), &n.to_string()).await);
    }
    let outside = cluster.url(OUTSIDE);
    let page = cluster.get(&format!("{outside}/v1/kv?prefix=a/&limit=3")).await;
    assert_eq!(page["entries"].as_array().unwrap().len(), 3, "{page}");
    assert_eq!(page["next"], "a/2");
    let rest = cluster.get(&format!("{outside}/v1/kv?prefix=a/&after=a/2")).await;
    assert_eq!(rest["entries"][0]["value"], "3", "{rest}");
    let mut last = None;
    for revision in &revisions {
        let change = watch.next().await.unwrap();
        assert_eq!(change.data["revision"], *revision);
        last = change.id;
    }
    // A client can resume the watch on any node.
    let half = revisions[1].to_string();
    for at in [0, OUTSIDE] {
        let mut resumed = cluster.open_after(at, "/v1/kv-watch?prefix=a/", Some(&half)).await;
        assert_eq!(resumed.next().await.unwrap().name, "ready");
        assert_eq!(resumed.next().await.unwrap().data["key"], "a/2");
        assert_eq!(resumed.next().await.unwrap().id, last);
    }

    let mut leaders = cluster.open(OUTSIDE, "/v1/elections/office").await;
    assert_eq!(leaders.next().await.unwrap().data["token"], json!(null));
    let office = "/v1/elections/office?ttl_ms=600000&owner=ada";
    let grant = cluster.post(0, office, b"http://ada").await;
    let change = leaders.next().await.unwrap().data;
    assert!(change["token"] == grant["token"] && change["value"] == "http://ada", "{change}");
    let lock = cluster.post(OUTSIDE, "/v1/locks/door?ttl_ms=600000&owner=bob", b"").await;
    for at in [1, OUTSIDE] {
        let url = cluster.url(at);
        let elections = cluster.get(&format!("{url}/v1/elections")).await;
        assert_eq!(elections["elections"][0]["leader"]["owner"], "ada", "{elections}");
        let locks = cluster.get(&format!("{url}/v1/locks")).await;
        assert_eq!(locks["locks"][0]["holders"][0]["token"], lock["token"], "{locks}");
        let one = cluster.get(&format!("{url}/v1/locks/door")).await;
        assert_eq!(one, locks["locks"][0]);
    }
    // Only the leader knows its followers' progress, but any node can collect it.
    eventually("all followers have caught up", async || {
        let report = cluster.get(&format!("{outside}/v1/raft/groups?everywhere=true")).await;
        let nodes = report["nodes"].as_array().unwrap();
        assert_eq!(nodes.len(), 4, "{report}");
        assert_eq!(nodes[OUTSIDE]["groups"], json!([]));
        let groups = nodes.iter().flat_map(|node| node["groups"].as_array().unwrap());
        let leaders: Vec<_> = groups.filter(|group| group["role"] == "leader").collect();
        let followers = leaders.first()?["followers"].as_array()?;
        (followers.len() == 2 && followers.iter().all(|it| it["lag"] == 0)).then_some(())
    })
    .await;
    cluster.stop().await;
}

/// A client based only on `/openapi.json`.
struct OpenApiClient {
    description: Value,
}

impl OpenApiClient {
    /// Builds a path and query for an operation. The parameter `name` is set to the route's name,
    /// because a name can hold only one kind of value. Other parameters are `a`, unless the route
    /// accepts only specific values.
    fn address(&self, path: &str, operation: &Value) -> String {
        let parameters = operation["parameters"].as_array().cloned().unwrap_or_default();
        let value = |name: &str| match (name, path) {
            ("name", path) => path.split('/').nth(2).unwrap(),
            ("node", _) => "n1",
            ("set", path) if path.starts_with("/v1/state") => "crdt",
            ("file", _) => "console.css",
            ("open", _) => "/v1/events",
            _ => "a",
        };
        let mut address = path.to_owned();
        let mut query = Vec::new();
        for parameter in &parameters {
            let name = parameter["name"].as_str().unwrap();
            match parameter["in"].as_str().unwrap() {
                "path" => address = address.replace(&format!("{{{name}}}"), value(name)),
                "query" if parameter["required"] == true => {
                    query.push(format!("{name}={}", value(name)));
                }
                _ => {}
            }
        }
        if query.is_empty() { address } else { format!("{address}?{}", query.join("&")) }
    }

    /// Checks a response against the API description. Returns the mismatch, if any.
    fn check(&self, operation: &Value, status: &str, media: &str, body: &[u8]) -> Option<String> {
        let response = &operation["responses"][status];
        if response.is_null() {
            return Some(format!("status {status} is not described"));
        }
        let content = response["content"].as_object().filter(|content| !content.is_empty())?;
        let Some(content) = content.get(media) else {
            return Some(format!("{media} is not described for {status}"));
        };
        if !matches!(media, "application/json" | "application/problem+json") {
            return None;
        }
        let body: Value = serde_json::from_slice(body).unwrap();
        self.fault(&content["schema"], &body, "")
    }

    /// Returns the first violation of `schema` in `value`. Supports only the subset of JSON Schema
    /// that the description uses.
    fn fault(&self, schema: &Value, value: &Value, at: &str) -> Option<String> {
        if let Some(reference) = schema["$ref"].as_str() {
            let schema = self.description.pointer(reference.trim_start_matches('#')).unwrap();
            return self.fault(schema, value, at);
        }
        let list = |word: &str| schema[word].as_array().cloned().unwrap_or_default();
        let one_of = list("oneOf");
        if !one_of.is_empty() && one_of.iter().all(|one| self.fault(one, value, at).is_some()) {
            return Some(format!("{at}: {value} is none of {}", schema["oneOf"]));
        }
        if let Some(fault) = list("allOf").iter().find_map(|one| self.fault(one, value, at)) {
            return Some(fault);
        }
        let is = |kind: &Value| match kind.as_str().unwrap() {
            "null" => value.is_null(),
            "boolean" => value.is_boolean(),
            "integer" => value.is_i64() || value.is_u64(),
            "number" => value.is_number(),
            "string" => value.is_string(),
            "array" => value.is_array(),
            "object" => value.is_object(),
            other => panic!("{at}: {other} is not a type"),
        };
        let is_right = match &schema["type"] {
            Value::Null => true,
            Value::Array(kinds) => kinds.iter().any(is),
            kind => is(kind),
        };
        let choices = list("enum");
        if !is_right || !(choices.is_empty() || choices.contains(value)) {
            return Some(format!("{at}: {value} is not {} {}", schema["type"], schema["enum"]));
        }
        if let Some(items) = value.as_array() {
            let fault = |item: &Value| self.fault(&schema["items"], item, &format!("{at}/*"));
            return items.iter().find_map(fault);
        }
        let fields = value.as_object()?;
        let required = list("required");
        let missing = required.iter().find(|name| !fields.contains_key(name.as_str().unwrap()));
        if let Some(missing) = missing {
            return Some(format!("{at}: {missing} is missing"));
        }
        fields.iter().find_map(|(name, field)| {
            let known = schema["properties"].get(name);
            let schema = known.unwrap_or_else(|| &schema["additionalProperties"]);
            self.fault(schema, field, &format!("{at}/{name}"))
        })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_match_the_openapi_description() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::start_with_voters(1, 1, dir.path()).await;
    for (method, path, body) in [
        ("POST", "/v1/counters/counters", "{\"by\": 3}"),
        ("PUT", "/v1/sets/sets/a", ""),
        ("PUT", "/v1/maps/maps/a", "x"),
        ("PUT", "/v1/registers/registers", "x"),
        ("PUT", "/v1/values/values", "x"),
        ("PUT", "/v1/switches/switches", "{\"on\": true}"),
        ("PUT", "/v1/texts/texts", "x"),
        ("PUT", "/v1/ephemeral/a?ttl_ms=600000", "x"),
        ("PUT", "/v1/flags/flags", "{\"otherwise\": \"on\", \"rules\": [{\"actors\": [\"ada\"]}]}"),
        ("PUT", "/v1/kv/a", "x"),
        ("PUT", "/v1/caches/a/a", "x"),
        ("PUT", "/v1/presence/a/a", "{\"device\": \"phone\"}"),
        ("POST", "/v1/locks/locks?ttl_ms=600000", ""),
        ("POST", "/v1/elections/elections?ttl_ms=600000", "x"),
        ("POST", "/v1/topics/a", "x"),
    ] {
        let (status, reply) = cluster.send(0, method.parse().unwrap(), path, body).await;
        assert!(status.is_success(), "{method} {path}: {status} {reply}");
    }
    let description = cluster.get(&format!("{}/openapi.json", cluster.url(0))).await;
    let client = OpenApiClient { description };
    let health = json!({"$ref": "#/components/schemas/HealthReport"});
    for forged in [json!({}), json!({"status": 7}), json!(["live"])] {
        assert!(client.fault(&health, &forged, "").is_some(), "{forged} passes for health");
    }
    let (mut wrong, mut good) = (Vec::new(), 0);
    for (path, methods) in client.description["paths"].as_object().unwrap() {
        let Some(operation) = methods.get("get") else { continue };
        let address = format!("{}{}", cluster.url(0), client.address(path, operation));
        let reply = cluster.http.get(&address).bearer_auth(TOKEN).send().await.unwrap();
        let status = reply.status();
        let media = reply.headers().get("content-type").map_or("", |it| it.to_str().unwrap());
        let media = media.split(';').next().unwrap().to_owned();
        // Do not read a stream's body, which never ends.
        let is_stream = media == "text/event-stream";
        let body = if is_stream { bytes::Bytes::new() } else { reply.bytes().await.unwrap() };
        wrong.extend(
            client
                .check(operation, status.as_str(), &media, &body)
                .map(|fault| format!("GET {address}: {fault}")),
        );
        good += u32::from(status.is_success());
        let head = cluster.http.head(&address).bearer_auth(TOKEN).send().await.unwrap();
        if head.status() != status {
            wrong.push(format!("HEAD {address}: {} where GET is {status}", head.status()));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert!(good > 45, "{good} operations succeeded");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_that_resumes_after_the_current_revision_reports_a_gap() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::start_with_voters(1, 1, dir.path()).await;
    let foreign = (put(&cluster, 0, "a/1", "x").await + 1_000).to_string();
    let by_parameter = format!("/v1/kv-watch?prefix=a/&from={foreign}");
    for (path, id) in [("/v1/kv-watch?prefix=a/", Some(&*foreign)), (&by_parameter, None)] {
        let mut watch = cluster.open_after(0, path, id).await;
        assert_eq!(watch.next().await.unwrap().name, "ready");
        put(&cluster, 0, "a/2", "x").await;
        assert_eq!(watch.next().await.unwrap().name, "gap");
        assert_eq!(watch.next().await.unwrap().data["key"], "a/2");
    }
    cluster.stop().await;
}
