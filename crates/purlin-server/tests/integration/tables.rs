//! Tables over real HTTP.

use futures_util::StreamExt as _;
use purlin_client::{
    Client,
    api::tables as api,
    stream::Update,
    tables::{RowCondition, RowOperation, TableDefinition, TableTransaction},
};
use serde_json::{Value, json};

use crate::cluster::{TOKEN, TestCluster, eventually};

const USERS: &str =
    r#"{"key": ["id"], "indexes": [{"fields": ["age"]}, {"fields": ["mail"], "unique": true}]}"#;
const PUT: &str = "PUT /users/row";

struct Api {
    cluster: TestCluster,
    _dir: tempfile::TempDir,
}

impl Api {
    /// Starts one node with the embedded store.
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { cluster: TestCluster::start_durable(1, dir.path()).await, _dir: dir }
    }

    async fn with_users() -> Self {
        let api = Self::start().await;
        api.ok("PUT /users", USERS).await;
        api
    }

    /// Sends `line`, which is a method and a path below `/v1/tables`. Repeats it while a new group has no
    /// leader. An empty token sends none.
    async fn send(&self, token: &str, line: &str, body: &str) -> (u16, String) {
        let (method, path) = line.split_once(' ').unwrap();
        let url = format!("{}/v1/tables{path}", self.cluster.url(0));
        eventually("the tables are available", async || {
            let request = self.cluster.http.request(method.parse().unwrap(), &url);
            let request = if token.is_empty() { request } else { request.bearer_auth(token) };
            let response = request.body(body.to_owned()).send().await.unwrap();
            let (status, text) = (response.status().as_u16(), response.text().await.unwrap());
            (status != 503).then_some((status, text))
        })
        .await
    }

    async fn ok(&self, line: &str, body: &str) -> Value {
        let (status, text) = self.send(TOKEN, line, body).await;
        assert!(status < 300, "{line}: {text}");
        serde_json::from_str(&text).unwrap_or_default()
    }

    /// Returns `ok`, or the status and the code of the problem, with the operation that it names.
    async fn verdict_as(&self, token: &str, line: &str, body: &str) -> String {
        let (status @ 300.., text) = self.send(token, line, body).await else { return "ok".into() };
        let problem: Value = serde_json::from_str(&text).unwrap();
        assert_eq!(problem["outcome"], "not_done", "{text}");
        let at = problem["field"].as_str().and_then(TableTransaction::refused);
        let at = at.map(|at| format!(" at {at}")).unwrap_or_default();
        format!("{status} {}{at}", problem["code"].as_str().unwrap())
    }

    async fn verdict(&self, line: &str, body: &str) -> String {
        self.verdict_as(TOKEN, line, body).await
    }

    async fn transact(&self, operations: Value) -> String {
        self.verdict("POST -txn", &json!({ "operations": operations }).to_string()).await
    }

    /// Returns the ids of the users that a query with `params` finds.
    async fn ids(&self, params: &str) -> Value {
        let page = self.ok(&format!("GET /users/rows?{params}"), "").await;
        page["rows"].as_array().unwrap().iter().map(|row| row["id"].clone()).collect()
    }

    async fn token(&self, role: &str, grant: &str) -> String {
        let request = self.cluster.http.post(format!("{}/v1/tokens", self.cluster.url(0)));
        let body = json!({"name": "test", "role": role, "grants": [grant]});
        let token = request.bearer_auth(TOKEN).json(&body).send().await.unwrap();
        token.json::<Value>().await.unwrap()["secret"].as_str().unwrap().to_owned()
    }

    fn client(&self, at: usize) -> Client {
        Client::builder([self.cluster.url(at)]).token(TOKEN).build().unwrap()
    }
}

/// Raises the version of the table `users` to 2.
#[derive(serde::Serialize, serde::Deserialize)]
struct User {
    id: u32,
}

impl purlin::tables::Row for User {
    type Key = u32;
    const TABLE: &'static str = "users";
    const KEY: &'static [&'static str] = &["id"];
    const UPGRADES: &'static [purlin::tables::Upgrade] = &[|json| Ok(json.to_vec())];
}

fn put(row: Value) -> Value {
    let mut operation = json!({"table": "users"});
    operation["put"] = row;
    operation
}

#[tokio::test]
async fn requests_for_a_missing_table_create_no_group() {
    let dir = tempfile::tempdir().unwrap();
    let api = Api { cluster: TestCluster::start_with_voters(1, 1, dir.path()).await, _dir: dir };
    for (line, body) in [
        ("GET /shop.orders", ""),
        ("GET /shop.orders/row?key=1", ""),
        ("GET /shop.orders/rows?read=stale", ""),
        ("GET /orders/watch", ""),
        ("PUT /shop.orders/row", r#"{"id": 1}"#),
        ("PUT /shop.orders/indexes/a", ""),
        ("DELETE /shop.orders/row?key=1", ""),
        ("DELETE /shop.orders", ""),
    ] {
        assert_eq!(api.verdict(line, body).await, "404 no_such_table", "{line}");
    }
    assert_eq!(api.transact(json!([put(json!({"id": 1}))])).await, "404 no_such_table at 0");
    assert_eq!(api.verdict("PUT /shop.orders", r#"{"key": []}"#).await, "422 bad_input");
    assert_eq!(
        api.ok("GET ", "").await,
        json!({"store": "replicated", "tables": [], "unavailable": []})
    );
    let groups = api.cluster.get(&format!("{}/v1/raft/groups", api.cluster.url(0))).await;
    assert!(!groups.to_string().contains("purlin.tables"), "{groups}");
    api.cluster.stop().await;
}

#[tokio::test]
async fn a_row_keeps_its_text() {
    let api = Api::with_users().await;
    let row = r#"{"z": 1.10,"id":123456789012345678901234567890, "a":[1e400,"\u00e9"]}"#;
    let mut watch = api.client(0).table("users").watch(None).await.unwrap();
    api.ok(PUT, &format!("\u{feff}{row}\r\n")).await;
    api.ok("POST -txn", &format!(r#"{{"operations": [{{"table": "users", "put": {row}}}]}}"#))
        .await;
    for line in ["GET /users/row?key=123456789012345678901234567890", "GET /users/rows"] {
        let (_, text) = api.send(TOKEN, line, "").await;
        assert!(text.contains(row), "{text}");
    }
    for _ in 0..2 {
        let Some(Ok(Update::Next(change))) = watch.next().await else { panic!("no change") };
        assert_eq!(change.row.as_str(), row);
    }
    let neighbour = "GET /users/row?key=123456789012345678901234567891";
    assert_eq!(api.verdict(neighbour, "").await, "404 absent");
    api.cluster.stop().await;
}

#[tokio::test]
async fn any_text_is_a_key() {
    let api = Api::with_users().await;
    let client = api.client(0);
    for id in [
        "",
        " ",
        "a/b/../c",
        ".",
        "..",
        "50% + 1?x=#",
        "grün 日本",
        "42",
        "null",
        "[1]",
        "\"",
        " 7",
    ] {
        client.table("users").put(&json!({ "id": id })).await.unwrap();
        let found = client.call(api::Get::new("users").key(vec![id.to_owned()]), ()).await.unwrap();
        assert_eq!(found.row.as_str(), json!({ "id": id }).to_string());
        let delete = api::Delete::new("users").key(vec![id.to_owned()]);
        assert!(client.call(delete, ()).await.unwrap().removed, "{id:?}");
        assert_eq!(client.table("users").get(id).await.unwrap(), None);
    }
    api.cluster.stop().await;
}

#[tokio::test]
async fn a_typed_key_finds_the_number_before_the_text() {
    let api = Api::start().await;
    api.ok("PUT /pairs", r#"{"key": ["a", "b"]}"#).await;
    for row in [r#"{"a": 42, "b": "7"}"#, r#"{"a": "42", "b": "7"}"#] {
        api.ok("PUT /pairs/row", row).await;
    }
    for (key, a) in [
        ("key=42&key=7", json!(42)),
        ("key=%2242%22&key=7", json!("42")),
        ("key_json=[%2242%22,%227%22]", json!("42")),
    ] {
        assert_eq!(api.ok(&format!("GET /pairs/row?{key}"), "").await["row"]["a"], a, "{key}");
    }
    assert_eq!(api.verdict("GET /pairs/row?key_json=[42,7]", "").await, "404 absent");
    assert_eq!(api.ok("DELETE /pairs/row?key=42&key=7", "").await["removed"], true);
    assert_eq!(api.ok("GET /pairs/rows", "").await["rows"], json!([{"a": "42", "b": "7"}]));
    api.cluster.stop().await;
}

#[tokio::test]
async fn malformed_requests_change_nothing() {
    let api = Api::with_users().await;
    api.ok(PUT, r#"{"id": 1, "age": 3}"#).await;
    let before = api.ok("GET /users/rows", "").await;
    for (line, body) in [
        (PUT, ""),
        (PUT, "{}"),
        (PUT, r#"{"id": 1, "id": 2}"#),
        (PUT, r#"{"id": [1]}"#),
        ("PUT /users/row?if_absent=true&if_revision=1", r#"{"id": 1}"#),
        ("PUT /users/row?permanent=true&ttl_ms=5000", r#"{"id": 1}"#),
        ("PUT /users/row?ttl_ms=0", r#"{"id": 1}"#),
        ("PUT /users", ""),
        ("PUT /users", r#"{"key": ["id"], "indexes": [[["a"]]]}"#),
        ("DELETE /users/row", ""),
        ("DELETE /users/row?key=1&key=2", ""),
        ("DELETE /users/row?key=1&key_json=1", ""),
        ("DELETE /users/row?key_json=", ""),
        ("GET /users/row?key=1&read=fast", ""),
        ("GET /users/rows?where=age", ""),
        ("GET /users/rows?where=", ""),
        ("GET /users/rows?where=age==3", ""),
        ("GET /users/rows?where=age>=3x", ""),
        ("PUT /users", r#"{"key": ["id"], "types": {"age": "integer"}}"#),
        ("PUT /users", r#"{"key": ["id"], "types": {"age": "text"}}"#),
        ("GET /users/rows?after=x", ""),
        (r#"GET /users/rows?conditions=[{"field":"age"}]"#, ""),
        (r#"GET /users/rows?conditions=[{"field":"age","is":"~","value":1}]"#, ""),
        ("POST -txn", r#"{"operations": []}"#),
    ] {
        assert_eq!(api.verdict(line, body).await, "422 bad_input", "{line} {body}");
    }
    for operation in [
        json!({"table": "users"}),
        json!({"table": "users", "put": null}),
        json!({"table": "users", "put": {"id": 1}, "delete": 1}),
        json!({"table": "users", "delete": 1, "if_absent": true}),
        json!({"table": "users", "check": 1, "ttl_ms": 5000}),
    ] {
        let operations = json!([{"table": "users", "delete": 1}, operation]);
        assert_eq!(api.transact(operations).await, "422 bad_input at 1", "{operation}");
    }
    let large = json!({"id": 1, "text": "x".repeat(1 << 20)}).to_string();
    assert_eq!(api.verdict(PUT, &large).await, "413 too_large");
    assert_eq!(api.ok("GET /users/rows", "").await, before);
    api.cluster.stop().await;
}

#[tokio::test]
async fn a_write_applies_its_conditions_and_options() {
    let api = Api::with_users().await;
    api.cluster.node(0).tables().open::<User>().await.unwrap();
    let row = r#"{"id": 1, "mail": "a"}"#;
    let created = api.ok("PUT /users/row?if_absent=true&ttl_ms=600000&version=1", row).await;
    let revision = created["revision"].as_u64().unwrap();
    for read in ["linearizable", "lease", "stale"] {
        let found = api.ok(&format!("GET /users/row?key=1&read={read}"), "").await;
        assert!(found["revision"] == revision && found["expires_in_ms"].is_u64(), "{found}");
    }
    let (_, problem) = api.send(TOKEN, "PUT /users/row?if_absent=true", row).await;
    assert!(problem.contains(&format!(r#""version":"{revision}""#)), "{problem}");
    let other = r#"{"id": 2, "mail": "a"}"#;
    assert_eq!(api.verdict(PUT, other).await, "422 bad_input");
    assert_eq!(api.verdict("PUT /users/row?version=2", other).await, "409 duplicate");
    let replace = format!("PUT /users/row?if_revision={revision}&permanent=true&version=2");
    let replaced = api.ok(&replace, row).await;
    let metadata = json!([{"revision": replaced["revision"], "version": 2, "expires_in_ms": null}]);
    assert_eq!(api.ok("GET /users/rows", "").await["metadata"], metadata);
    assert_eq!(api.verdict(&replace, row).await, "409 version_mismatch");
    assert_eq!(api.verdict("PUT /users/row?version=1", row).await, "409 newer_version");
    for key in [1, 9] {
        let delete = format!("DELETE /users/row?key={key}&if_revision={revision}");
        assert_eq!(api.verdict(&delete, "").await, "409 version_mismatch");
    }
    assert_eq!(api.ok("DELETE /users/row?key=9", "").await["removed"], false);
    api.cluster.stop().await;
}

#[tokio::test]
async fn queries_filter_order_and_page() {
    let api = Api::with_users().await;
    let ages = [json!(40), json!(9), json!("40"), json!(18), Value::Null];
    let rows =
        (1..).zip(ages).map(|(id, age)| json!({"id": id, "age": age, "mail": format!("m{id}")}));
    assert_eq!(api.transact(rows.map(put).collect()).await, "ok");
    for (params, ids) in [
        ("", json!([1, 2, 3, 4, 5])),
        ("where=age=40", json!([1, 3])),
        ("where=age=%2240%22", json!([3])),
        ("where=id>1&where=id<=4&where=age!=9", json!([3, 4])),
        ("where=id >= 4&backward=true", json!([5, 4])),
        ("where=mail^=m2", json!([2])),
        ("by=age&backward=true&limit=3", json!([3, 1, 4])),
        (r#"conditions=[{"field":"age","value":40}]"#, json!([1])),
        (r#"conditions=[{"field":"age","value":null}]"#, json!([5])),
        (r#"conditions=[{"field":"age","text":"40"}]&where=id<3"#, json!([1])),
        (r#"conditions=[{"field":"mail","is":"^=","value":"m4"}]"#, json!([4])),
        ("where=name=x&scan=true", json!([])),
    ] {
        assert_eq!(api.ids(params).await, ids, "{params}");
    }
    assert_eq!(api.verdict("GET /users/rows?where=name=x", "").await, "422 needs_scan");
    let first = api.ok("GET /users/rows?limit=3", "").await;
    assert_eq!(api.ids(&format!("after={}", first["next"].as_str().unwrap())).await, json!([4, 5]));
    api.cluster.stop().await;
}

#[tokio::test]
async fn a_declared_type_is_reported_and_checked() {
    let dir = tempfile::tempdir().unwrap();
    let api = Api { cluster: TestCluster::start_with_voters(1, 1, dir.path()).await, _dir: dir };
    api.ok("PUT /users", r#"{"key": ["id"], "types": {"id": "number"}}"#).await;
    api.ok("PUT /users", USERS).await;
    assert_eq!(api.ok("GET /users", "").await["types"], json!({"id": "number"}));
    assert_eq!(api.verdict(PUT, r#"{"id": "1"}"#).await, "422 bad_input");
    assert_eq!(api.transact(json!([put(json!({"id": "1"}))])).await, "422 bad_input at 0");
    assert_eq!(api.verdict("GET /users/rows?where=id=one", "").await, "422 bad_input");
    api.ok(PUT, r#"{"id": 1}"#).await;
    assert_eq!(api.ids("where=id=1").await, json!([1]));
    api.cluster.stop().await;
}

#[tokio::test]
async fn indexes_and_tables_are_added_and_removed() {
    let api = Api::with_users().await;
    api.ok(PUT, r#"{"id": 1, "home": {"city": "Oslo"}}"#).await;
    api.ok("PUT /users/indexes/home.city,age?unique=true", "").await;
    eventually("the index is ready", async || {
        let info = api.ok("GET /users", "").await;
        let indexes = info["indexes"].as_array().unwrap();
        (indexes.iter().filter(|it| it["state"] == "ready").count() == 3).then_some(())
    })
    .await;
    assert_eq!(api.ids("where=home.city=Oslo").await, json!([1]));
    for line in ["DELETE /users/indexes/home.city,age", "DELETE /users"] {
        assert_eq!(api.verdict_as("", line, "").await, "401 token_required");
    }
    api.ok("DELETE /users/indexes/home.city,age", "").await;
    assert_eq!(api.verdict("DELETE /users/indexes/home.city,age", "").await, "404 absent");
    assert_eq!(api.verdict("GET /users/rows?where=home.city=Oslo", "").await, "422 needs_scan");
    assert_eq!(api.verdict("PUT /users", r#"{"key": ["mail"]}"#).await, "422 bad_input");
    api.ok("DELETE /users", "").await;
    assert_eq!(
        api.ok("GET ", "").await,
        json!({"store": "embedded", "tables": [], "unavailable": []})
    );
    api.cluster.stop().await;
}

#[tokio::test]
async fn a_refused_transaction_names_its_operation_and_writes_nothing() {
    let api = Api::with_users().await;
    api.ok("PUT /shop.orders", r#"{"key": ["id"]}"#).await;
    let revision = api.ok(PUT, r#"{"id": 1, "mail": "a"}"#).await["revision"].as_u64().unwrap();
    for (operation, verdict) in [
        (put(json!({"id": 3, "mail": "a"})), "409 duplicate"),
        (put(json!({"id": 3, "mail": "b"})), "409 duplicate"),
        (put(json!({"name": "no key"})), "422 bad_input"),
        (json!({"table": "users", "put": {"id": 1}, "if_absent": true}), "409 version_mismatch"),
        (json!({"table": "users", "put": {"id": 2}, "if_absent": true}), "409 version_mismatch"),
        (json!({"table": "users", "delete": 1, "if_revision": 99}), "409 version_mismatch"),
        (json!({"table": "users", "check": 1, "if_revision": 99}), "409 version_mismatch"),
        (json!({"table": "users", "check": 1, "if_absent": true}), "409 version_mismatch"),
        (json!({"table": "users", "check": 9}), "409 version_mismatch"),
        (json!({"table": "shop.orders", "put": {"id": 1}}), "422 cross_group"),
    ] {
        let operations =
            json!([put(json!({"id": 2, "mail": "b"})), operation, put(json!({"id": 4}))]);
        assert_eq!(api.transact(operations).await, format!("{verdict} at 1"), "{operation}");
    }
    assert_eq!(api.ids("").await, json!([1]));
    let operations = json!([
        {"table": "users", "check": 1, "if_revision": revision},
        {"table": "users", "delete": 1},
        put(json!({"id": 2, "mail": "a"})),
    ]);
    assert_eq!(api.transact(operations).await, "ok");
    assert_eq!(api.ids("").await, json!([2]));
    api.cluster.stop().await;
}

#[tokio::test]
async fn a_transaction_with_an_older_fencing_token_is_refused() {
    let api = Api::with_users().await;
    let client = api.client(0);
    for (id, token, code) in [(1, 5, None), (2, 5, None), (3, 4, Some("fenced"))] {
        let put = RowOperation::put("users", json!({ "id": id }).to_string());
        let done = client.transact_tables(&TableTransaction::new([put]).fence("job", token)).await;
        assert_eq!(done.as_ref().err().and_then(|error| error.code()), code, "{done:?}");
    }
    assert_eq!(api.ids("").await, json!([1, 2]));
    api.cluster.stop().await;
}

#[tokio::test]
async fn a_token_reaches_only_the_tables_of_its_grant() {
    let api = Api::with_users().await;
    api.ok("PUT /secrets", r#"{"key": ["id"]}"#).await;
    let token = api.token("operate", "tables:users").await;
    let list: Value = serde_json::from_str(&api.send(&token, "GET ", "").await.1).unwrap();
    assert!(list["tables"][0]["name"] == "users" && list["tables"][1].is_null(), "{list}");
    let own = put(json!({"id": 1}));
    for (body, verdict) in [
        (json!({"operations": [own, {"table": "secrets", "check": 1}]}), "403 grant_required at 1"),
        (json!({"operations": [own, {"table": "missing", "check": 1}]}), "403 grant_required at 1"),
        (json!({"operations": [own], "fence": {"name": "job", "token": 1}}), "403 grant_required"),
        (json!({"operations": [own], "fence": {"name": "users-job", "token": 1}}), "ok"),
    ] {
        assert_eq!(api.verdict_as(&token, "POST -txn", &body.to_string()).await, verdict, "{body}");
    }
    // This grant covers the text `default.secrets`, but not the table `secrets`.
    let token = api.token("operate", "tables:de").await;
    assert_ne!(api.verdict_as(&token, "GET /default.secrets/rows", "").await, "ok");
    api.cluster.stop().await;
}

#[tokio::test]
async fn only_an_administrator_changes_the_table_of_fences() {
    let api = Api::with_users().await;
    let fenced =
        json!({"operations": [put(json!({"id": 1}))], "fence": {"name": "job", "token": 5}});
    api.ok("POST -txn", &fenced.to_string()).await;
    let token = api.token("operate", "tables").await;
    for (line, body, at) in [
        ("PUT /_fences/row", r#"{"name": "job", "token": 1}"#, ""),
        ("DELETE /_fences/row?key=job", "", ""),
        ("DELETE /shop._checkpoints/row?key=job", "", ""),
        ("DELETE /_fences", "", ""),
        ("PUT /_fences/indexes/token?unique=true", "", ""),
        ("POST -txn", r#"{"operations": [{"table": "_fences", "delete": "job"}]}"#, " at 0"),
    ] {
        assert_eq!(api.verdict_as(&token, line, body).await, format!("403 role_required{at}"));
    }
    assert_eq!(api.verdict_as("", "DELETE /_fences/row?key=job", "").await, "401 token_required");
    assert_eq!(api.verdict_as(&token, "GET /_fences/row?key=job", "").await, "ok");
    assert_eq!(api.verdict("DELETE /_fences", "").await, "422 bad_input");
    assert_eq!(api.verdict("DELETE /shop._pipeline_writes", "").await, "422 bad_input");
    assert_eq!(api.ok("DELETE /_fences/row?key=job", "").await["removed"], true);
    api.cluster.stop().await;
}

#[tokio::test]
async fn a_watch_resumes_on_another_node() {
    let dir = tempfile::tempdir().unwrap();
    let api = Api { cluster: TestCluster::start_with_voters(2, 1, dir.path()).await, _dir: dir };
    api.ok("PUT /users", USERS).await;
    let mut watch = api.cluster.open(0, "/v1/tables/users/watch").await;
    assert_eq!(watch.next().await.unwrap().name, "ready");
    assert_eq!(api.transact(json!([put(json!({"id": 1})), put(json!({"id": 2}))])).await, "ok");
    api.ok("DELETE /users/row?key=1", "").await;
    let id = watch.next().await.unwrap().id.unwrap();
    let mut resumed = eventually("the second node serves the table", async || {
        api.cluster.try_open(1, "/v1/tables/users/watch?after=0", Some(&id)).await.ok()
    })
    .await;
    assert_eq!(resumed.next().await.unwrap().name, "ready");
    assert_eq!(resumed.next().await.unwrap().data["row"], json!({"id": 2}));
    let change = resumed.next().await.unwrap().data;
    assert!(change["kind"] == "deleted" && change["key"] == 1, "{change}");
    api.ok("DELETE /users", "").await;
    assert_eq!(resumed.next().await.unwrap().data["reason"], "closed");
    api.cluster.stop().await;
}

#[tokio::test]
async fn a_watch_after_a_future_revision_reports_a_gap_and_continues() {
    let api = Api::with_users().await;
    let users = api.client(0).table("users");
    let mut watch = users.watch(Some(1_000_000)).await.unwrap();
    assert_eq!(watch.next().await.unwrap().unwrap(), Update::Gap);
    users.put(&json!({"id": 1})).await.unwrap();
    assert!(matches!(watch.next().await, Some(Ok(Update::Next(_)))));
    api.cluster.stop().await;
}

#[tokio::test]
async fn the_rust_client_reads_and_writes_rows() {
    let api = Api::start().await;
    let users = api.client(0).table("users");
    assert_eq!(users.get(&1).await.unwrap_err().code(), Some("no_such_table"));
    users.create(&TableDefinition::new(&["team", "id"]).index(&["age"])).await.unwrap();
    let user = |age: u32| json!({"team": "a", "id": 1, "age": age});
    let first = users.insert(&user(17)).await.unwrap();
    let second = users.replace(&user(18), first).await.unwrap();
    assert_eq!(users.insert(&user(19)).await.unwrap_err().code(), Some("version_mismatch"));
    assert_eq!(users.get(&("a", 1)).await.unwrap().unwrap().revision, second);
    let adults = users.query(&[RowCondition::new("age", ">=", "18")], None).await.unwrap();
    assert_eq!(adults.rows[0].as_str(), user(18).to_string());
    assert!(users.delete(&("a", 1)).await.unwrap());
    assert_eq!(users.info().await.unwrap().rows, 0);
    api.cluster.stop().await;
}

#[tokio::test]
async fn a_transaction_commits_its_jobs_and_events_with_the_rights_of_their_routes() {
    let dir = tempfile::tempdir().unwrap();
    let api = Api { cluster: TestCluster::start_with_voters(1, 1, dir.path()).await, _dir: dir };
    api.ok("PUT /users", USERS).await;
    let body = |condition: Value| {
        let append =
            json!([{"scope": "default", "events": [{"type": "Joined", "data": {"id": 1}}]}]);
        let enqueue = json!([{"kind": "welcome", "args": {"id": 1}, "priority": 3}]);
        json!({"operations": [condition, put(json!({"id": 1}))], "enqueue": enqueue, "append": append})
    };
    let absent = body(json!({"table": "users", "check": 1, "if_absent": true}));
    let token = api.token("operate", "tables").await;
    for field in ["enqueue", "append"] {
        let mut one = absent.clone();
        one[field] = json!([]);
        assert_eq!(
            api.verdict_as(&token, "POST -txn", &one.to_string()).await,
            "403 grant_required"
        );
    }
    assert_eq!(api.verdict("POST -txn", &absent.to_string()).await, "ok");
    assert_eq!(api.verdict("POST -txn", &absent.to_string()).await, "409 version_mismatch at 0");
    for line in ["GET /_outbox/rows", "GET /_outbox/watch?after=0", "GET /_outbox_dead/rows"] {
        assert_eq!(api.verdict_as(&token, line, "").await, "403 grant_required", "{line}");
    }
    assert!(api.verdict("DELETE /_outbox_dead", "").await.starts_with("404"));
    let is_empty =
        async || (api.ok("GET /_outbox/rows", "").await["rows"] == json!([])).then_some(());
    eventually("the outbox is empty", is_empty).await;
    for (path, list, field, value) in [
        ("jobs", "jobs", "priority", json!(3)),
        ("eventstore/default/events", "events", "data", json!({"id": 1})),
    ] {
        let request = api.cluster.http.get(format!("{}/v1/{path}", api.cluster.url(0)));
        let page: Value = request.bearer_auth(TOKEN).send().await.unwrap().json().await.unwrap();
        assert!(page[list][0][field] == value && page[list][1].is_null(), "{page}");
    }
    api.cluster.stop().await;
}
