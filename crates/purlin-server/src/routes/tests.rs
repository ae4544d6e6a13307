//! Tests of all routes: the API description is accurate, and no path makes a handler panic.

use std::collections::{BTreeMap, BTreeSet};

use axum::{
    body::Body,
    http::{Request, StatusCode, header},
};
use purlin::{DevAuthority, Node, config::Loopback};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::*;
use crate::{HttpConfig, Token, access::Access, edge, listen::PeerAddr};

const TOKEN: &str = "test-token-0123456789-abcdef";

/// The router of a node that is a Raft voter, called without a socket.
struct TestApi {
    node: Node,
    router: Router,
    _dir: tempfile::TempDir,
}

impl TestApi {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let node = Node::builder()
            .name("n1")
            .cluster_name("test")
            .dev(&DevAuthority::new().unwrap())
            .data_dir(dir.path())
            .set("raft.voters", "n1")
            .start()
            .await
            .unwrap();
        let addr = "127.0.0.1:4900".parse().unwrap();
        let config = HttpConfig::new(addr).with_token(Token::new(TOKEN).unwrap());
        let closing = CancellationToken::new();
        let app = Arc::new(App::new(node.clone(), config, addr, Loopback::Auto, &closing));
        let api = Self { node, router: router(&app, Module::new()), _dir: dir };
        while api.request("PUT", "/v1/kv/ready", "").await.0 != StatusCode::OK {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
        api
    }

    /// Sends a request without normalising its path. Returns the status and the problem code, if
    /// any.
    async fn request(&self, method: &str, path: &str, body: &str) -> (StatusCode, String) {
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, "localhost:4900")
            .header(header::AUTHORIZATION, format!("Bearer {TOKEN}"))
            .body(Body::from(body.to_owned()))
            .unwrap();
        request.extensions_mut().insert(PeerAddr("127.0.0.1:9".parse().unwrap()));
        let response = edge::handle(self.router.clone(), request).await;
        let status = response.status();
        if !status.is_client_error() && !status.is_server_error() {
            return (status, String::new());
        }
        let body = axum::body::to_bytes(response.into_body(), 1 << 20).await.unwrap();
        let problem: Value = serde_json::from_slice(&body).unwrap_or_default();
        (status, problem["code"].as_str().unwrap_or("(no problem document)").to_owned())
    }
}

fn description() -> Value {
    super::description().to_json()
}

/// Every operation with its path and method.
fn operations(description: &Value) -> Vec<(&str, &str, &Value)> {
    let paths = description["paths"].as_object().unwrap();
    let operations = |(path, methods)| {
        let methods = Value::as_object(methods).unwrap();
        methods
            .iter()
            .map(move |(method, operation)| (String::as_str(path), method.as_str(), operation))
    };
    paths.iter().flat_map(operations).collect()
}

/// Fills the parameters of `template`: `value` where `is_target` accepts the position (from 1), and
/// `a` elsewhere.
fn filled(template: &str, value: &str, is_target: impl Fn(usize) -> bool) -> String {
    let mut at = 0;
    let segments = template.split('/').map(|segment| match segment.starts_with('{') {
        true => {
            at += 1;
            if is_target(at) { value } else { "a" }
        }
        false => segment,
    });
    segments.collect::<Vec<_>>().join("/")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_makes_a_handler_panic() {
    let api = TestApi::start().await;
    let long = "x".repeat(8_000);
    let values =
        ["", ".", "..", "%2E", "%2e%2E", "%2F", "a%2F%2Fb", "%00", "%FF", "%", "%zz", "*", &long];
    let description = description();
    let mut failed = BTreeSet::new();
    for template in description["paths"].as_object().unwrap().keys() {
        let names = template.matches('{').count();
        let mut paths = BTreeSet::from([template.clone(), format!("{template}/")]);
        paths.insert(
            template.split('/').filter(|it| !it.starts_with('{')).collect::<Vec<_>>().join("/"),
        );
        for value in values {
            paths.extend((1..=names).map(|target| filled(template, value, |at| at == target)));
            paths.insert(filled(template, value, |_| true));
        }
        for path in paths.iter().filter(|path| path.starts_with('/')) {
            for method in ["GET", "HEAD", "POST", "PUT", "DELETE", "PATCH", "OPTIONS"] {
                // An empty body would drain the node.
                let bodies: &[&str] = match method {
                    "POST" if path == "/v1/drain" => &["[]"],
                    "POST" | "PUT" => &["", "{}"],
                    _ => &[""],
                };
                for body in bodies {
                    let (status, code) = api.request(method, path, body).await;
                    let is_bare = code == "(no problem document)" && method != "HEAD";
                    if code == "panicked" || status == StatusCode::INTERNAL_SERVER_ERROR || is_bare
                    {
                        failed.insert(format!("{method} {path:.80} {body}: {status} {code}"));
                    }
                }
            }
        }
    }
    assert!(failed.is_empty(), "{failed:#?}");
    api.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_route_that_needs_a_json_object_refuses_everything_else() {
    let api = TestApi::start().await;
    let description = description();
    let mut refused = 0;
    for (template, method, operation) in operations(&description) {
        let body = &operation["requestBody"];
        // The payload of a signal may be any JSON value.
        if body["content"]["application/json"].is_null() || template.contains("/signals/") {
            continue;
        }
        let path = filled(template, "a", |_| true);
        let optional = ["", " \n", "\u{feff}"];
        let never = ["[]", "null", "7", "\"{}\"", "[{}]", "{", "{\"a\":1,\"a\":1}"];
        let is_needed = body["required"] == true;
        for body in never.into_iter().chain(optional.into_iter().filter(|_| is_needed)) {
            let response = api.request(&method.to_uppercase(), &path, body).await;
            let expected = (StatusCode::UNPROCESSABLE_ENTITY, "bad_input".to_owned());
            assert_eq!(response, expected, "{method} {path} {body:?}");
            refused += 1;
        }
    }
    assert!(refused > 100, "{refused}");
    api.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_oversized_join_request_is_refused() {
    let api = TestApi::start().await;
    let (status, _) = api.request("POST", "/v1/join", &" ".repeat(4097)).await;
    assert_eq!(status, StatusCode::PAYLOAD_TOO_LARGE);
    api.node.shutdown().await;
}

#[test]
fn operator_routes_need_the_admin_token() {
    let prefixes = ["/v1/backup", "/v1/restore", "/v1/members/"];
    let endpoints = all(Module::new()).handlers.into_iter().map(|(endpoint, _)| endpoint);
    let endpoints =
        endpoints.filter(|it| prefixes.iter().any(|prefix| it.path.starts_with(prefix)));
    assert_eq!(endpoints.map(|it| Access::from(it.access)).collect::<Vec<_>>(), [Access::Admin; 7]);
}

#[test]
fn only_job_traffic_and_reads_of_the_audit_log_need_a_token_and_are_not_audited() {
    let endpoints = all(Module::new()).handlers.into_iter().map(|(endpoint, _)| endpoint);
    let unaudited = endpoints.filter(|it| {
        Access::from(it.access) == Access::Admin && it.audit == purlin_endpoint::Audit::Never
    });
    let mut paths: Vec<_> = unaudited.map(|it| it.path).collect();
    paths.sort_unstable();
    assert_eq!(paths, ["/v1/audit", "/v1/jobs", "/v1/workflows/{id}/signals/{name}"]);
}

#[test]
fn the_api_repeats_the_names_of_built_in_groups_and_the_supervisor_of_programs() {
    assert_eq!(purlin_api::raft::EVENT_GROUP_PREFIX, purlin::events::EventStore::GROUP_PREFIX);
    assert_eq!(purlin_api::raft::TABLE_GROUP_PREFIX, purlin::tables::Tables::GROUP_PREFIX);
    assert_eq!(purlin_api::raft::JOB_GROUP, purlin::work::store::ReplicatedStore::GROUP);
    assert_eq!(purlin_api::supervisors::PROGRAMS, purlin::programs::PROGRAMS);
}

#[test]
fn the_api_repeats_the_placement_keys_of_the_built_in_capabilities() {
    let declared = purlin::built_in_reserved().filter_map(|it| match *it {
        purlin::host::Reserved::PlacementKeys(prefix) => Some(prefix),
        _ => None,
    });
    let declared = Vec::from_iter(declared);
    assert!(declared.iter().all(|prefix| purlin_api::raft::is_placement_key(prefix)));
    assert!(purlin_api::raft::PLACEMENT_KEY_PREFIXES.iter().all(|it| declared.contains(it)));
}

#[tokio::test]
async fn a_restored_sequence_skips_its_gap_only_once() {
    use crate::backup::{Backup, decode_records, export::Snapshot, import};
    let (source, target) = (TestApi::start().await, TestApi::start().await);
    let sequence = |api: &TestApi| api.node.coordinator().unwrap().sequence("orders");
    let host = |api: &TestApi| crate::host::NodeAdapter::new(api.node.clone());
    sequence(&source).take(7).await.unwrap();
    let chunks = Snapshot::take(&host(&source), Default::default(), false, None)
        .await
        .unwrap()
        .into_chunks();
    let backup = Backup::parse(chunks.flatten().collect()).unwrap();
    for batch in [backup.data.clone(), backup.data].concat() {
        import::write(
            &host(&target),
            decode_records(batch).unwrap(),
            100,
            crate::backup::crdts::Replace::All,
        )
        .await
        .unwrap();
    }
    assert_eq!(sequence(&target).next().await.unwrap(), 108);
    source.node.shutdown().await;
    target.node.shutdown().await;
}

#[test]
fn every_operation_has_an_id_of_its_own() {
    let description = description();
    let mut ids: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (path, method, operation) in operations(&description) {
        let id = operation["operationId"].as_str().unwrap();
        ids.entry(id).or_default().push(format!("{method} {path}"));
    }
    ids.retain(|_, operations| operations.len() > 1);
    assert!(ids.is_empty(), "{ids:#?}");
}

#[test]
fn every_path_parameter_is_described() {
    let description = description();
    for (path, method, operation) in operations(&description) {
        let in_path: BTreeSet<&str> = path
            .split('/')
            .filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'))
            .collect();
        let parameters = operation["parameters"].as_array().map(Vec::as_slice).unwrap_or_default();
        let described: BTreeSet<&str> = parameters
            .iter()
            .filter(|parameter| parameter["in"] == "path")
            .inspect(|parameter| assert_eq!(parameter["required"], true, "{method} {path}"))
            .map(|parameter| parameter["name"].as_str().unwrap())
            .collect();
        assert_eq!(in_path, described, "{method} {path}");
    }
}

#[test]
fn no_two_paths_match_the_same_requests() {
    let description = description();
    let mut shapes = BTreeMap::new();
    for (path, ..) in operations(&description) {
        let shape = filled(path, "{}", |_| true);
        let other = shapes.insert(shape, path);
        assert!(other.is_none_or(|other| other == path), "{path} and {other:?} match the same");
    }
}

#[test]
fn raw_bodies_are_not_described_as_lists_of_numbers() {
    let description = description();
    let raw = json!({"$ref": "#/components/schemas/Binary"});
    let mut found = 0;
    for (path, method, operation) in operations(&description) {
        let bodies = operation["responses"].as_object().unwrap().values();
        for body in bodies.chain([&operation["requestBody"]]) {
            if let Some(content) = body["content"].get("application/octet-stream") {
                assert_eq!(content["schema"], raw, "{method} {path}");
                found += 1;
            }
        }
    }
    assert!(found > 10, "{found}");
}

#[test]
fn no_two_schemas_have_the_same_name() {
    super::description().assert_no_conflicts();
}

#[test]
fn every_operation_describes_its_responses() {
    let json = description();
    for (path, methods) in json["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            let at = format!("{method} {path}");
            assert!(
                operation["summary"].is_string() || operation["description"].is_string(),
                "{at} has no description"
            );
            let responses = operation["responses"].as_object().unwrap();
            assert!(responses.keys().any(|status| status.starts_with('2')), "{at} never succeeds");
            for (status, response) in responses {
                if status.starts_with('4') || status.starts_with('5') {
                    let is_problem = response["content"].get("application/problem+json").is_some();
                    assert!(
                        is_problem || path.starts_with("/v1/health"),
                        "{at} {status}: {response}"
                    );
                }
            }
        }
    }
}

#[test]
fn every_reference_in_the_description_resolves() {
    fn references(value: &Value, found: &mut BTreeSet<String>) {
        match value {
            Value::Object(map) => map.iter().for_each(|(key, value)| match value.as_str() {
                Some(target) if key == "$ref" => {
                    found.insert(target.to_owned());
                }
                _ => references(value, found),
            }),
            Value::Array(items) => items.iter().for_each(|item| references(item, found)),
            _ => {}
        }
    }
    let json = description();
    let mut found = BTreeSet::new();
    references(&json, &mut found);
    assert!(!found.is_empty());
    for target in found {
        let pointer = target.strip_prefix('#').unwrap();
        assert!(json.pointer(pointer).is_some(), "{target}");
    }
}

#[test]
fn an_independent_validator_accepts_the_description() {
    use roas::validation::{Options, Validate as _};
    let document: roas::v3_1::spec::Spec = serde_json::from_value(description()).unwrap();
    // OpenAPI allows both. The schemas of server-sent events are referenced only in prose.
    let allowed = Options::IgnoreMissingTags | Options::IgnoreUnusedSchemas;
    let mut errors = document.validate(allowed, None).err().map_or_else(Vec::new, |it| it.errors);
    // OpenAPI 3.1 allows a `default` of any type beside `$ref`. The validator expects an object.
    errors.retain(|error| {
        !(error.path.ends_with("$ref") && error.message.ends_with("expected a map"))
    });
    assert!(errors.is_empty(), "{errors:#?}");
}

#[tokio::test]
async fn a_node_that_has_left_refuses_cache_writes_as_draining() {
    let api = TestApi::start().await;
    let path = "/v1/caches/c/k?kind=replicated";
    assert_eq!(api.request("PUT", path, "1").await.0, StatusCode::OK);
    api.node.shutdown().await;
    let refusal = (StatusCode::SERVICE_UNAVAILABLE, "draining".to_owned());
    assert_eq!(api.request("PUT", path, "2").await, refusal);
}
