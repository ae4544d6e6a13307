//! The endpoints of an added module get the same treatment as the server's own.

use std::path::Path;

use axum::{Json, extract::State, response::Response};
use purlin::{DevAuthority, Node, guard::Completion};
use purlin_server::{
    Api, HttpConfig, Token,
    module::{self, Event, EventStreams, JsonObject, Module, Params, Problem},
};
use serde_json::json;

use self::stock::{Clear, Get, Put, Stock, Watch};
use super::{Caller, Served, end_reason};
use crate::cluster::{TOKEN, eventually};

#[expect(unreachable_pub, reason = "endpoints are public types")]
mod stock {
    use purlin_endpoint::{
        Access, Audit, GrantRule, Role, Traffic,
        content::{Events, Json},
    };

    #[derive(Debug, serde::Serialize, serde::Deserialize, utoipa::ToSchema)]
    pub struct Stock {
        pub count: u32,
    }

    purlin_endpoint::endpoints! {
        /// Names the node and the item.
        Get = GET "/v1/stock/{item}" {
            id: "stock_get" in "stock",
            access: Access::Read,
            grant: GrantRule::ModulePath("stock", "item"),
            traffic: Traffic::Application,
            audit: Audit::Never,
            path: {
                /// The item
                item: Rest,
            },
            response: 200 Json<String>,
            errors: [],
        }

        /// Returns the body.
        Put = PUT "/v1/stock/{item}" {
            id: "stock_put" in "stock",
            access: Access::Write(Role::Operate),
            grant: GrantRule::ModulePath("stock", "item"),
            traffic: Traffic::Application,
            audit: Audit::Never,
            path: {
                /// The item
                item: Rest,
            },
            body: Json<Stock>,
            response: 200 Json<Stock>,
            errors: [],
        }

        /// Names the caller.
        Clear = DELETE "/v1/stock" {
            id: "stock_clear" in "stock",
            access: Access::Token(Role::Administer),
            grant: GrantRule::Module("stock"),
            traffic: Traffic::Critical,
            audit: Audit::Always,
            response: 200 Json<String>,
            errors: [],
        }

        /// Sends one event.
        Watch = GET "/v1/stock-watch" {
            id: "stock_watch" in "stock",
            access: Access::Read,
            grant: GrantRule::Module("stock"),
            traffic: Traffic::Application,
            audit: Audit::Never,
            response: 200 Events<Stock>,
            errors: [],
        }
    }
}

async fn get(State(node): State<Node>, params: Params) -> Result<Json<String>, Problem> {
    Ok(Json(format!("{} has {}", node.id().name, params.path("item")?)))
}

async fn put(body: JsonObject) -> Result<Json<Stock>, Problem> {
    body.read("count").map(Json)
}

async fn clear(caller: module::Caller) -> Json<String> {
    Json(caller.name())
}

async fn watch(streams: EventStreams) -> Result<Response, Problem> {
    let change = Event::new("change", Some("1"), &Stock { count: 7 });
    streams.respond(futures_util::stream::iter([change]))
}

fn stock() -> Module {
    Module::new()
        .serve::<Get, _>(get)
        .serve::<Put, _>(put)
        .serve::<Clear, _>(clear)
        .serve::<Watch, _>(watch)
}

fn config() -> HttpConfig {
    HttpConfig::new("127.0.0.1:0".parse().unwrap()).with_token(Token::new(TOKEN).unwrap())
}

async fn serve(builder: purlin::NodeBuilder) -> Served {
    let bound = purlin_server::bind(config()).await.unwrap();
    let node = builder.http_addr(bound.local_addr()).start().await.unwrap();
    let admin = Caller::admin(&format!("http://{}", bound.local_addr()));
    Served { server: bound.module(stock()).serve(node.clone()), node, admin }
}

async fn serve_one(dir: &Path) -> Served {
    serve(Served::builder("n1", &DevAuthority::new().unwrap(), dir)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_added_endpoint_admits_only_its_role_and_grant() {
    let dir = tempfile::tempdir().unwrap();
    let served = serve_one(dir.path()).await;
    let admin = &served.admin;
    let issue = |role, grant| admin.issue(json!({"role": role, "grants": [grant]}));
    let reader = issue("read", "modules:stock/").await;
    let pens = issue("administer", "modules:stock/pens/").await;
    let other = issue("administer", "modules:stocks/").await;
    for (caller, line, expected) in [
        (&admin.with(""), "GET /v1/stock/a", "token_required"),
        (&reader, "GET /v1/stock/a", "ok"),
        (&reader, "PUT /v1/stock/a", "role_required"),
        (&reader, "GET /v1/members", "grant_required"),
        (&pens, "PUT /v1/stock/pens/red", "ok"),
        (&pens, "PUT /v1/stock/pens%2Fred", "ok"),
        (&pens, "PUT /v1/stock/ink", "grant_required"),
        (&pens, "DELETE /v1/stock", "grant_required"),
        (&other, "GET /v1/stock/a", "grant_required"),
    ] {
        assert_eq!(caller.code(line, r#"{"count": 1}"#).await, expected, "{line}");
    }
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_added_endpoint_refuses_bad_input_with_a_problem_document() {
    let dir = tempfile::tempdir().unwrap();
    let served = serve_one(dir.path()).await;
    for (line, body) in
        [("GET /v1/stock/a?b=1", ""), ("GET /v1/stock/%FF", ""), ("PUT /v1/stock/a", "[1]")]
    {
        assert_eq!(served.admin.code(line, body).await, "bad_input", "{line}");
    }
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_added_endpoint_is_audited_as_it_declares() {
    let dir = tempfile::tempdir().unwrap();
    let served = serve_one(dir.path()).await;
    assert_eq!(served.admin.code("GET /v1/stock/a", "").await, "ok");
    assert_eq!(served.admin.json("DELETE /v1/stock", "").await, "admin");
    let entries = super::audit::entries(&served.admin).await;
    let recorded: Vec<_> = entries.iter().map(|entry| &entry.act.what).collect();
    assert_eq!(recorded, ["DELETE /v1/stock"; 2]);
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_overloaded_node_sheds_only_the_application_traffic_of_a_module() {
    let dir = tempfile::tempdir().unwrap();
    let served = serve_one(dir.path()).await;
    let guard = served.node.guards().get("purlin.http").unwrap();
    (0..100).for_each(|_| guard.admit().unwrap().finish(Completion::Late));
    let running: Vec<_> = std::iter::from_fn(|| guard.admit().ok()).collect();
    assert_eq!(served.admin.code("GET /v1/stock/a", "").await, "overloaded");
    assert_eq!(served.admin.code("DELETE /v1/stock", "").await, "ok");
    drop(running);
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_added_endpoint_is_described_with_its_schemas() {
    let dir = tempfile::tempdir().unwrap();
    let served = serve_one(dir.path()).await;
    let document = served.admin.json("GET /openapi.json", "").await;
    let operation = &document["paths"]["/v1/stock/{item}"]["put"];
    assert_eq!(operation["summary"], "Returns the body.");
    let schema = &operation["requestBody"]["content"]["application/json"]["schema"];
    assert_eq!(schema["$ref"], "#/components/schemas/Stock");
    assert_eq!(document["components"]["schemas"]["Stock"]["required"], json!(["count"]));
    assert!(document["paths"]["/v1/node"].is_object());
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_added_stream_ends_with_its_reason_and_can_be_multiplexed() {
    let dir = tempfile::tempdir().unwrap();
    let served = serve_one(dir.path()).await;
    assert_eq!(end_reason(served.admin.open("/v1/stock-watch").await).await, "finished");
    let event = served.admin.open("/v1/streams?open=/v1/stock-watch").await.next().await.unwrap();
    assert_eq!((event.name.as_str(), event.data), ("0/change", json!({"count": 7})));
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_added_endpoint_is_relayed_to_another_member() {
    let (dir, authority) = (tempfile::tempdir().unwrap(), DevAuthority::new().unwrap());
    let n1 = serve(Served::builder("n1", &authority, dir.path())).await;
    let n2 =
        serve(Served::builder("n2", &authority, dir.path()).join([n1.node.cluster_addr()])).await;
    let relayed = || async {
        (n1.admin.json("GET /v1/stock/ink?on_member=n2", "").await == "n2 has ink").then_some(())
    };
    eventually("n1 relays to n2", relayed).await;
    n2.stop().await;
    n1.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[should_panic(expected = "two endpoints have the operation id stock_get")]
async fn an_endpoint_that_is_served_twice_stops_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let builder = Served::builder("n1", &DevAuthority::new().unwrap(), dir.path());
    let node = builder.start().await.unwrap();
    drop(Api::builder(config()).module(stock()).module(stock()).start(node));
}
