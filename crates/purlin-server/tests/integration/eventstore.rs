//! The event store over real HTTP, against nodes with a replicated store.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures_util::StreamExt as _;
use purlin::events::{Aggregate, Event, EventError};
use purlin_client::{
    Client,
    eventstore::{AppendRequest, EventFilter, EventInput, Expected, SubscriptionDefinition},
    stream::Update,
};
use serde_json::{Value, json};

use crate::cluster::{SseReader, TOKEN, TestCluster, eventually};

struct Api {
    cluster: TestCluster,
    _dir: tempfile::TempDir,
}

impl Api {
    /// Starts `count` nodes. The first is the only voter.
    async fn start(count: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { cluster: TestCluster::start_with_voters(count, 1, dir.path()).await, _dir: dir }
    }

    /// Sends `line`, which is a method and a path below `/v1/eventstore`. Repeats it while a new scope
    /// has no leader. An empty token sends none.
    async fn text_as(&self, token: &str, line: &str, body: &str) -> (u16, String) {
        let (method, path) = line.split_once(' ').unwrap();
        let url = format!("{}/v1/eventstore{path}", self.cluster.url(0));
        eventually("the store is available", async || {
            let request = self.cluster.http.request(method.parse().unwrap(), &url);
            let request = if token.is_empty() { request } else { request.bearer_auth(token) };
            let response = request.body(body.to_owned()).send().await.unwrap();
            let (status, text) = (response.status().as_u16(), response.text().await.unwrap());
            (status != 503).then_some((status, text))
        })
        .await
    }

    /// Returns the body of a success.
    async fn text(&self, line: &str, body: &str) -> String {
        let (status, text) = self.text_as(TOKEN, line, body).await;
        assert!(status < 300, "{line}: {text}");
        text
    }

    async fn ok(&self, line: &str, body: Value) -> Value {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        serde_json::from_str(&self.text(line, &body).await).unwrap_or_default()
    }

    async fn call(&self, line: &str) -> Value {
        self.ok(line, Value::Null).await
    }

    async fn problem(&self, line: &str, body: &str) -> Value {
        let (status, text) = self.text_as(TOKEN, line, body).await;
        assert!(status >= 400, "{line}: {text:.500}");
        serde_json::from_str(&text).unwrap()
    }

    /// Returns `ok`, or the status and the code of the problem.
    async fn verdict_as(&self, token: &str, line: &str, body: &str) -> String {
        match self.text_as(token, line, body).await {
            (..300, _) => "ok".to_owned(),
            (status, text) => {
                let problem: Value = serde_json::from_str(&text).unwrap();
                format!("{status} {}", problem["code"].as_str().unwrap())
            }
        }
    }

    async fn verdict(&self, line: &str, body: &str) -> String {
        self.verdict_as(TOKEN, line, body).await
    }

    async fn append(&self, events: Value) -> Value {
        self.ok(APPEND, json!({ "events": events })).await
    }

    /// Returns the positions that a read of `default` with `params` finds.
    async fn positions(&self, params: &str) -> Vec<u64> {
        positions(&self.call(&format!("GET /default/events?{params}")).await["events"])
    }

    /// Sends a request with the admin token to a route outside the event store.
    async fn post(&self, path: &str, body: Value) -> Value {
        let request = self.cluster.http.post(format!("{}{path}", self.cluster.url(0)));
        request.bearer_auth(TOKEN).json(&body).send().await.unwrap().json().await.unwrap()
    }

    /// Returns the secret of a new token with the role `operate`.
    async fn token(&self, grant: &str) -> String {
        let token = json!({"name": "test", "role": "operate", "grants": [grant]});
        self.post("/v1/tokens", token).await["secret"].as_str().unwrap().to_owned()
    }
}

const APPEND: &str = "POST /default/events";
const MAIL: &str = "/default/subscriptions/mail";

fn positions(events: &Value) -> Vec<u64> {
    events.as_array().unwrap().iter().map(|event| event["position"].as_u64().unwrap()).collect()
}

fn in_stream(stream: &str) -> Value {
    json!({"stream": stream, "type": "Added"})
}

#[tokio::test]
async fn reads_and_malformed_writes_create_no_scope() {
    let api = Api::start(1).await;
    let empty = json!({"events": [], "next": null, "position": 0});
    assert_eq!(api.call("GET /default/events").await, empty);
    assert_eq!(api.call("GET /default/streams").await["streams"], json!([]));
    assert_eq!(api.call("GET /default/subscriptions").await["subscriptions"], json!([]));
    for line in [
        "GET /shop/events",
        "GET /shop/subscribe",
        "GET /shop/streams",
        "GET /default/events/1",
        "DELETE /shop/streams/a",
        "DELETE /shop/subjects/ada",
        "POST /default/subscriptions/mail/claim",
    ] {
        assert_eq!(api.verdict(line, "").await, "404 absent", "{line}");
    }
    assert_eq!(api.verdict("POST /shop/events", r#"{"events": []}"#).await, "422 bad_input");
    let later = r#"{"events": [{"stream": "a", "type": "A"}], "expect": 5}"#;
    assert_eq!(api.verdict("POST /shop/events", later).await, "404 absent");
    assert_eq!(api.verdict("PUT /shop/subscriptions/mail", "").await, "422 bad_input");
    let scopes = json!([{"name": "default", "head": 0, "error": null}]);
    assert_eq!(api.call("GET ").await, json!({"backend": "replicated", "scopes": scopes}));
    assert!(api.cluster.node(0).event_store().scopes().await.unwrap().is_empty());
}

#[tokio::test]
async fn an_event_is_read_with_all_its_fields() {
    let api = Api::start(1).await;
    let mut event = json!({
        "stream": "order/7", "type": "Placed", "tags": ["a", "b"], "data": {"sum": 9}, "id": "e1",
        "schema": 2, "causation": "c", "correlation": "r", "metadata": {"by": "ada"}, "subject": "ada",
    });
    api.ok("POST /shop/events", json!({"events": [{"type": "Opened"}]})).await;
    let trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let request =
        api.cluster.http.post(format!("{}/v1/eventstore/shop/events", api.cluster.url(0)));
    let request = request.header("traceparent", trace).json(&json!({ "events": [event] }));
    let appended: Value = request.send().await.unwrap().json().await.unwrap();
    assert_eq!(appended, json!({"first": 2, "last": 2, "version": 1, "stored": 1}));

    let found = api.call("GET /shop/events?stream=order/7").await["events"][0].take();
    let added = json!({"position": 2, "version": 1, "at_ms": found["at_ms"], "traceparent": trace});
    event.as_object_mut().unwrap().extend(added.as_object().unwrap().clone());
    assert_eq!(found, event);
    assert_eq!(
        api.call("GET ").await["scopes"][1],
        json!({"name": "shop", "head": 2, "error": null})
    );
}

#[tokio::test]
async fn a_read_selects_and_pages_in_both_directions() {
    let api = Api::start(1).await;
    api.append(json!([
        {"stream": "a-1", "type": "A", "tags": ["x", "y"]},
        {"stream": "a-2", "type": "B", "tags": ["x"], "causation": "c"},
        {"stream": "b-1", "type": "C", "correlation": "r"},
        {"type": "A", "tags": ["y"]},
    ]))
    .await;
    for (params, expected) in [
        ("prefix=", &[1, 2, 3, 4][..]),
        ("stream=a-1", &[1]),
        ("prefix=a-", &[1, 2]),
        ("tag=x&tag=y", &[1]),
        ("type=B&type=C", &[2, 3]),
        ("causation=c", &[2]),
        ("correlation=r", &[3]),
        (r#"query=[{"types":["C"]},{"tags":["y"]}]"#, &[1, 3, 4]),
        ("after=1&before=4", &[2, 3]),
        ("backward=true&before=4&limit=2", &[3, 2]),
    ] {
        assert_eq!(api.positions(params).await, expected, "{params}");
    }
    for name in ["stream", "tag", "type", "causation", "correlation"] {
        assert_eq!(api.verdict(&format!("GET /default/events?{name}="), "").await, "422 bad_input");
    }
    assert_eq!(api.call("GET /default/events?limit=3").await["next"], 3);
    assert_eq!(api.call("GET /default/streams?limit=2").await["next"], "a-2");
    let last = json!([{"name": "b-1", "version": 1, "events": 1, "deleted": false}]);
    let page = api.call("GET /default/streams?after=a-2").await;
    assert_eq!(page, json!({"streams": last, "next": null}));
}

#[tokio::test]
async fn each_conflict_has_its_own_code_and_stores_nothing() {
    let api = Api::start(1).await;
    api.append(json!([{"stream": "a", "type": "A", "tags": ["x"], "id": "e1"}, in_stream("gone")]))
        .await;
    api.call("DELETE /default/streams/gone").await;
    let with = |field: &str, value: Value| json!({"events": [in_stream("a")], field: value});
    for (body, verdict) in [
        (with("expect", json!("none")), "409 version_mismatch"),
        (with("expect", json!({"b": "exists"})), "409 version_mismatch"),
        (
            with("unless", json!({"query": [{"types": ["A"], "tags": ["x"]}]})),
            "409 condition_matched",
        ),
        (with("unless", json!({"query": [], "after": 0})), "409 condition_matched"),
        (with("unless", json!({"after": 9, "scope": "shop"})), "422 cross_scope"),
        (json!({"events": [{"type": "B", "id": "e1"}]}), "409 id_reused"),
        (json!({"events": [in_stream("gone")]}), "409 stream_deleted"),
    ] {
        assert_eq!(api.verdict(APPEND, &body.to_string()).await, verdict, "{body}");
    }
    assert_eq!(api.problem(APPEND, &with("expect", json!(7)).to_string()).await["version"], "1");
    assert_eq!(api.positions("").await, [1]);
    assert_eq!(api.ok(APPEND, with("expect", json!(1))).await["version"], 2);
    api.ok(APPEND, with("unless", json!({"query": [{"tags": ["x"]}], "after": 1}))).await;
}

#[tokio::test]
async fn a_repeated_append_with_ids_is_stored_once() {
    let api = Api::start(1).await;
    let body = json!({"events": [{"stream": "a", "type": "A", "id": "e1"}], "expect": "none"});
    assert_eq!(api.ok(APPEND, body.clone()).await["stored"], 1);
    assert_eq!(
        api.ok(APPEND, body).await,
        json!({"first": 1, "last": 1, "version": 1, "stored": 0})
    );
}

#[tokio::test]
async fn data_keeps_its_bytes_through_a_read_and_an_import() {
    let api = Api::start(1).await;
    let exact = r#"{"b": 1.10,  "a": 123456789012345678901234567890, "b": 1e999}"#;
    let deep = format!("{}{}", "[".repeat(200), "]".repeat(200));
    let others = [&b"\xff\x00"[..], b"", b" 7 ", b"not JSON"];
    let mut events =
        [exact, "null", "[1,\n2]", &deep].map(|json| format!(r#""data": {json}"#)).to_vec();
    events
        .extend(others.map(|it| format!(r#""data": 0, "data_base64": "{}""#, STANDARD.encode(it))));
    let events: Vec<_> = events.iter().map(|it| format!(r#"{{"type": "A", {it}}}"#)).collect();
    api.text(APPEND, &format!(r#"{{"events": [{}]}}"#, events.join(","))).await;
    api.append(json!([{"stream": "s", "type": "B", "data": 1, "subject": "ada"}, in_stream("s")]))
        .await;
    assert_eq!(api.call("DELETE /default/subjects/ada").await["existed"], true);

    let page = api.text("GET /default/events", "").await;
    assert!(page.contains(&format!(r#""data":{exact},"id""#)) && !page.contains('\n'), "{page}");
    let read: purlin_api::eventstore::EventPage = serde_json::from_str(&page).unwrap();
    let expected = [exact, "null", "[1,\n2]", &deep].map(str::as_bytes).into_iter().chain(others);
    let expected: Vec<_> = expected.map(|it| Some(it.to_vec())).chain([None]).collect();
    assert_eq!(read.events[..9].iter().map(|it| it.bytes()).collect::<Vec<_>>(), expected);
    assert_eq!(read.events[3].data.as_str(), "null", "a recursive parser could not read the page");

    assert_eq!(api.text("POST /copy/import", &page).await, r#"{"stored":10,"skipped":0}"#);
    assert_eq!(api.text("POST /copy/import", &page).await, r#"{"stored":0,"skipped":10}"#);
    assert_eq!(api.text("GET /copy/events", "").await, page);
    let taken = r#"{"events": [{"type": "A", "position": 3}]}"#;
    assert_eq!(api.verdict("POST /copy/import", taken).await, "409 position_taken");
}

#[tokio::test]
async fn invalid_input_is_refused_with_its_cause() {
    let api = Api::start(1).await;
    api.append(json!([in_stream("a")])).await;
    let put = format!("PUT {MAIL}");
    for (line, body, cause) in [
        (APPEND, r#"{"events": [{"type": "A", "tag": "x"}]}"#, "did you mean `tags`?"),
        (APPEND, r#"{"events": [{"type": "A"}], "expected": 1}"#, "did you mean `expect`?"),
        (APPEND, r#"{"events": [{"type": "A"}], "expect": "new"}"#, r#""none", "exists""#),
        (APPEND, r#"{"events": [{"type": "A"}], "expect": 1}"#, "all in one stream"),
        (APPEND, r#"{"events": [{"type": "A"}], "unless": []}"#, "expected an object"),
        (APPEND, r#"{"events": [["A"]]}"#, "expected an object"),
        (APPEND, r#"{"events": [{"type": ""}]}"#, "the type is empty"),
        (APPEND, r#"{"events": [{"type": "A", "version": 1}]}"#, "only an import"),
        (APPEND, r#"{"events": [{"type": "A", "data_base64": "?"}]}"#, "events[0]: data_base64"),
        ("POST /Shop/events", r#"{"events": [{"type": "A"}]}"#, "invalid scope"),
        ("GET /default/events?limit=10001", "", "1 to 10000"),
        ("GET /default/events?query=[]&tag=x", "", "cannot be combined"),
        ("GET /default/subscribe?tag=%00", "", "control character"),
        ("GET /default/events/first", "", "by-id"),
        (&put, r#"{"lanes": 65}"#, "1 to 64"),
        (&put, r#"{"on_failure": "stop"}"#, "park, retry or skip"),
        ("POST /default/subscriptions/mail/seek", "", "needs the parameter position"),
    ] {
        let problem = api.problem(line, body).await;
        let has_cause = problem["detail"].as_str().unwrap().contains(cause);
        assert!(problem["code"] == "bad_input" && has_cause, "{line} {body}: {problem}");
    }
}

#[tokio::test]
async fn an_append_above_a_limit_stores_nothing() {
    let api = Api::start(1).await;
    let sized = |bytes: usize| json!({"type": "A", "data": "x".repeat(bytes)});
    for events in
        [vec![sized(1 << 20)], vec![sized(800_000); 3], vec![json!({"type": "A"}); 10_001]]
    {
        let body = json!({ "events": events }).to_string();
        assert_eq!(api.verdict(APPEND, &body).await, "413 too_large");
    }
    assert_eq!(api.append(json!([sized(1_000_000)])).await["first"], 1);
}

#[tokio::test]
async fn a_subscriber_resumes_on_another_node_and_continues_live() {
    let api = Api::start(2).await;
    api.append(json!([in_stream("a"), in_stream("b"), in_stream("a")])).await;
    let next = async |stream: &mut SseReader| {
        let event = stream.next().await.unwrap();
        format!("{} {}", event.name, event.id.unwrap_or_default())
    };
    let open = async |at: usize, last_id: Option<&str>| {
        let path = "/v1/eventstore/default/subscribe?stream=a";
        eventually("the stream opens", async || api.cluster.try_open(at, path, last_id).await.ok())
            .await
    };
    let mut first = open(0, None).await;
    assert_eq!([next(&mut first).await, next(&mut first).await], ["ready 0", "event 1"]);
    let mut second = open(1, Some("1")).await;
    assert_eq!([next(&mut second).await, next(&mut second).await], ["ready 1", "event 3"]);
    api.append(json!([in_stream("a")])).await;
    assert_eq!(next(&mut second).await, "event 4");
    let mut beyond = open(0, Some("99")).await;
    assert_eq!([next(&mut beyond).await, next(&mut beyond).await], ["gap ", "ready 4"]);
}

#[tokio::test]
async fn an_event_comes_with_its_related_events_up_to_a_bound() {
    let api = Api::start(1).await;
    let caused =
        |id: &str, by: &str| json!({"type": "A", "id": id, "causation": by, "correlation": "1"});
    api.append(json!([caused("1", "x"), caused("2", "1"), caused("3", "2"), caused("4", "1")]))
        .await;
    let graph = api.call("GET /default/events/by-id?id=2").await;
    let lists = ["ancestors", "descendants", "correlated"].map(|list| positions(&graph[list]));
    assert_eq!((lists, &graph["truncated"]), ([vec![1], vec![3], vec![4]], &json!(false)));
    // This event closes a cycle.
    api.append(json!([caused("x", "3")])).await;
    assert_eq!(positions(&api.call("GET /default/events/2").await["ancestors"]), [1, 5, 3]);

    api.append(vec![json!({"type": "A", "causation": "4"}); 150].into()).await;
    let graph = api.call("GET /default/events/4").await;
    assert_eq!((positions(&graph["descendants"]).len(), &graph["truncated"]), (100, &json!(true)));
}

#[tokio::test]
async fn a_grant_reaches_only_its_streams() {
    let api = Api::start(1).await;
    api.append(json!([
        {"stream": "secret", "type": "A", "id": "1"},
        {"stream": "own-1", "type": "A", "id": "2", "causation": "1", "correlation": "1"},
        {"stream": "secret", "type": "A", "causation": "2", "correlation": "1"},
    ]))
    .await;
    let token = api.token("events:default/own-").await;
    let with = |field: &str, value: Value| json!({"events": [in_stream("own-1")], field: value});
    for (line, body) in [
        (APPEND, with("unless", json!({"query": [{"prefix": "own-", "tags": ["x"]}]}))),
        ("GET /default/events?stream=own-1", Value::Null),
        ("GET /default/streams?prefix=own-", Value::Null),
        ("DELETE /default/streams/own-1?before=1", Value::Null),
    ] {
        assert_eq!(api.verdict_as(&token, line, &body.to_string()).await, "ok", "{line} {body}");
    }
    let with_bodies = [
        (APPEND, json!({"events": [in_stream("own-1"), in_stream("secret")]})),
        (APPEND, json!({"events": [{"type": "A"}]})),
        (APPEND, with("expect", json!({"secret": 2}))),
        (APPEND, with("unless", json!({"query": [{"stream": "own-1"}, {"tags": ["x"]}]}))),
        ("POST /shop/events", with("expect", json!("any"))),
        ("POST /default/import", json!({"events": [in_stream("own-1")]})),
        ("POST /default/subscriptions/mail/ack", json!({"receipt": "0.1"})),
        ("POST /default/subscriptions/mail/fail", json!({"receipt": "0.1", "error": "x"})),
    ];
    let lines = [
        "GET ",
        "GET /default/events?tag=x",
        "GET /default/subscribe?prefix=own",
        "GET /default/events/1",
        "GET /default/events/99",
        "GET /default/streams",
        "GET /default/state/secret",
        "DELETE /default/streams/secret",
        "DELETE /default/subjects/ada",
        "GET /default/subscriptions",
        "PUT /default/subscriptions/mail",
        "DELETE /default/subscriptions/mail",
        "GET /default/subscriptions/mail/dead-letters",
        "POST /default/subscriptions/mail/claim",
        "POST /default/subscriptions/mail/replay",
        "POST /default/subscriptions/mail/rebuild",
    ];
    for (line, body) in lines.map(|line| (line, json!({}))).into_iter().chain(with_bodies) {
        let verdict = api.verdict_as(&token, line, &body.to_string()).await;
        assert_eq!(verdict, "403 grant_required", "{line} {body}");
    }
    for (position, status) in [(1, 403), (2, 200)] {
        let found = api.text_as(&token, &format!("GET /default/events/{position}"), "").await;
        assert!(found.0 == status && !found.1.contains("secret"), "{found:?}");
    }
}

#[tokio::test]
async fn removing_data_needs_a_token_even_on_loopback() {
    let api = Api::start(1).await;
    let append =
        json!({"events": [in_stream("a/b"), in_stream("a/b"), in_stream("a/b")]}).to_string();
    assert_eq!(api.verdict_as("", APPEND, &append).await, "ok");
    for line in [
        "DELETE /default/streams/a/b",
        "DELETE /default/subjects/ada",
        "POST /default/import",
        "DELETE /default/subscriptions/mail",
        "POST /default/subscriptions/mail/discard",
    ] {
        assert_eq!(api.verdict_as("", line, "").await, "401 token_required", "{line}");
    }
    assert_eq!(api.call("DELETE /default/streams/a/b?before=3").await["removed"], 2);
    assert_eq!(api.positions("").await, [3]);
}

#[tokio::test]
async fn an_event_that_is_never_acknowledged_is_parked_and_can_be_replayed() {
    let api = Api::start(1).await;
    api.append(json!([in_stream("a")])).await;
    api.ok(&format!("PUT {MAIL}"), json!({"tries": 1, "ack_within_ms": 100})).await;
    let claim = async |wait_ms: u32| {
        api.call(&format!("POST {MAIL}/claim?wait_ms={wait_ms}&consumer=c1")).await
    };
    let receipt = json!({"receipt": claim(30_000).await["receipt"]});
    let letter = eventually("the event is parked", async || {
        claim(0).await;
        api.call(&format!("GET {MAIL}/dead-letters")).await["dead_letters"].get(0).cloned()
    })
    .await;
    assert_eq!(letter["error"], "c1 did not acknowledge the batch in time");
    assert_eq!(
        api.verdict(&format!("POST {MAIL}/ack"), &receipt.to_string()).await,
        "409 claim_ended"
    );
    assert_eq!(claim(0).await["receipt"], Value::Null);

    assert_eq!(api.ok(&format!("PUT {MAIL}"), json!({})).await["dead_letters"], 1);
    assert_eq!(api.call(&format!("POST {MAIL}/replay")).await["changed"], 1);
    let batch = claim(30_000).await;
    assert_eq!(positions(&batch["events"]), [1]);
    api.ok(&format!("POST {MAIL}/ack"), json!({"receipt": batch["receipt"]})).await;
    let status = api.call("GET /default/subscriptions").await["subscriptions"][0].take();
    assert_eq!([&status["position"], &status["behind"], &status["dead_letters"]], [1, 0, 0]);
}

#[tokio::test]
async fn an_operator_can_park_discard_seek_and_delete() {
    let api = Api::start(1).await;
    api.append(json!([in_stream("a")])).await;
    api.ok(&format!("PUT {MAIL}"), json!({"on_failure": "retry"})).await;
    let post = async |action: &str| api.call(&format!("POST {MAIL}/{action}")).await;
    let failure = json!({"receipt": post("claim?wait_ms=30000").await["receipt"], "error": "bad"});
    api.ok(&format!("POST {MAIL}/fail"), failure).await;
    for action in ["park", "discard?position=1", "seek?position=0"] {
        assert_eq!(post(action).await["changed"], 1, "{action}");
    }
    assert_eq!(positions(&post("claim?wait_ms=30000").await["events"]), [1]);
    assert_eq!(api.verdict(&format!("POST {MAIL}/rebuild"), "").await, "404 absent");
    api.call(&format!("DELETE {MAIL}")).await;
    assert_eq!(api.verdict(&format!("POST {MAIL}/claim"), "").await, "404 absent");
}

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Tally(u64);

impl Aggregate for Tally {
    const NAME: &'static str = "tally";
    const TYPES: &'static [&'static str] = &["Added"];

    fn apply(&mut self, _: &Event) -> Result<(), EventError> {
        self.0 += 10;
        Ok(())
    }
}

#[tokio::test]
async fn a_node_with_the_code_shows_an_aggregate_at_any_version() {
    let api = Api::start(1).await;
    api.append(json!([in_stream("tally-7"), in_stream("tally-7")])).await;
    assert_eq!(api.verdict("GET /default/state/tally-7", "").await, "404 absent");
    api.cluster.node(0).event_store().default_scope().register::<Tally>();
    assert_eq!(api.call("GET /default/state/tally-7").await["state"], 20);
    let first = api.call("GET /default/state/tally-7?version=1").await;
    assert_eq!(first, json!({"stream": "tally-7", "version": 1, "state": 10}));
}

#[tokio::test]
async fn the_members_of_a_scope_cannot_be_changed_directly() {
    let api = Api::start(1).await;
    let change = json!({"group": "purlin.events.default", "voters": ["n1"]});
    let problem = api.post("/v1/raft/members", change).await;
    assert!(problem["detail"].as_str().unwrap().contains("follows group main"), "{problem}");
}

#[tokio::test]
async fn the_rust_client_appends_reads_follows_and_consumes() {
    let api = Api::start(1).await;
    api.append(json!([in_stream("other")])).await;
    let scope = Client::builder([api.cluster.url(0)]).build().unwrap().event_store("default");
    let (query, minute) = ([EventFilter::stream("a")], Duration::from_secs(60));
    let mut followed = scope.follow(&query, 0).await.unwrap();
    let append =
        AppendRequest::new([EventInput::new("A", b"\xff").stream("a")]).expect(Expected::None);
    assert_eq!(scope.append(&append).await.unwrap().version, Some(1));
    assert_eq!(scope.append(&append).await.unwrap_err().code(), Some("version_mismatch"));
    let events = scope.read(&query, 0).await.unwrap().events;
    assert_eq!(events[0].bytes().unwrap(), b"\xff");
    assert_eq!(followed.next().await.unwrap().unwrap(), Update::Next(events[0].clone()));

    let mut definition = SubscriptionDefinition::default();
    definition.query = query.into();
    scope.subscribe("mail", &definition).await.unwrap();
    let failed = scope.claim("mail", "c1", minute).await.unwrap().unwrap();
    scope.fail(&failed, "busy").await.unwrap();
    let batch = scope.claim("mail", "c1", minute).await.unwrap().unwrap();
    assert!(batch.events == events && batch.token > failed.token);
    scope.ack(&batch).await.unwrap();
    assert_eq!(scope.claim("mail", "c1", Duration::ZERO).await.unwrap(), None);
}
