//! Checks every route against every role and kind of grant, as `matrix.txt` lists them.

use std::collections::{BTreeMap, BTreeSet};

use purlin_access::{Role, Service};
use serde_json::{Value, json};

use super::Caller;
use crate::cluster::TestCluster;

struct Row {
    method: &'static str,
    template: &'static str,
    /// `None` for an open route.
    role: Option<Role>,
    grant: &'static str,
}

fn rows() -> Vec<Row> {
    let lines =
        include_str!("matrix.txt").lines().filter(|it| !it.is_empty() && !it.starts_with('#'));
    let row = |line: &'static str| {
        let [method, template, role, grant] = line.split_whitespace().collect::<Vec<_>>()[..]
        else {
            panic!("{line:?} must have four columns");
        };
        let role = (role != "open").then(|| Role::parse(role).unwrap());
        Row { method, template, role, grant }
    };
    lines.map(row).collect()
}

fn description() -> Value {
    serde_json::from_str(&purlin_server::openapi_json()).unwrap()
}

/// Returns `ok` if the request for `name` passes the access check, and otherwise the refusal's code.
/// An unknown parameter and an invalid body keep the handler from changing anything.
async fn verdict(caller: &Caller, row: &Row, description: &Value, name: &str) -> String {
    let fill = |segment| match segment {
        "{set}" => "crdt",
        _ if str::starts_with(segment, '{') => name,
        _ => segment,
    };
    let path = row.template.split('/').map(fill).collect::<Vec<_>>().join("/");
    let operation = &description["paths"][row.template][row.method.to_lowercase()];
    let parameters = operation["parameters"].as_array().into_iter().flatten();
    let query: String = parameters
        .filter(|it| it["in"] == "query" && (it["name"] == "prefix" || it["name"] == "topic"))
        .map(|it| format!("&{}={name}", it["name"].as_str().unwrap()))
        .collect();
    let response = caller.request(&format!("{} {path}?matrix{query}", row.method), "[]").await;
    match response.status().as_u16() {
        401 | 403 => response.json::<Value>().await.unwrap()["code"].as_str().unwrap().to_owned(),
        405 | 500 => panic!("{} {path}: {}", row.method, response.status()),
        _ => "ok".to_owned(),
    }
}

#[test]
fn the_matrix_lists_exactly_the_routes_of_the_api() {
    let mut served = BTreeSet::new();
    for (path, methods) in description()["paths"].as_object().unwrap() {
        let methods = methods.as_object().unwrap().keys();
        served.extend(methods.map(|method| format!("{} {path}", method.to_uppercase())));
    }
    let listed = rows().iter().map(|row| format!("{} {}", row.method, row.template)).collect();
    let differences: Vec<_> = served.symmetric_difference(&listed).collect();
    assert!(differences.is_empty(), "add to or remove from access/matrix.txt: {differences:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_route_admits_exactly_the_roles_of_the_matrix() {
    let cluster = TestCluster::start(1).await;
    let (admin, description) = (Caller::admin(cluster.url(0)), description());
    let mut callers = vec![
        (admin.with(""), None, "token_required"),
        (admin.with(&format!("purlin_{}_{}", "0".repeat(16), "0".repeat(64))), None, "token_wrong"),
        (admin.clone(), Some(Role::Administer), ""),
    ];
    for role in Role::ALL {
        callers.push((admin.issue(json!({ "role": role })).await, Some(role), "role_required"));
    }
    let mut wrong = Vec::new();
    for row in rows() {
        for (caller, role, refusal) in &callers {
            let expected = if *role >= row.role { "ok" } else { refusal };
            let found = verdict(caller, &row, &description, "a").await;
            if found != expected {
                wrong.push(format!("{} {} as {role:?}: {found}", row.method, row.template));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    cluster.stop().await;
}

/// Lists tokens' grants, each with a requested name and whether `grant` allows the request.
fn grant_cases(grant: &str) -> Vec<(Vec<String>, &'static str, bool)> {
    let (services, place) = grant.split_once(':').unwrap_or((grant, ""));
    let names = || Service::all().map(|service| service.as_str().to_owned());
    let needed: Vec<_> = names().filter(|name| services.split(',').any(|it| it == name)).collect();
    assert_eq!(needed.is_empty(), matches!(grant, "any" | "none"), "{grant}");
    let prefixed = Service::all().filter(|service| service.takes_prefix());
    let prefixed: Vec<_> = prefixed.map(|service| format!("{}:own", service.as_str())).collect();
    let mut cases = vec![
        (prefixed.clone(), "own1", grant == "any" || !place.is_empty()),
        (prefixed, "other", grant == "any" || place == "BODY"),
        (names().collect(), "other", grant != "none"),
    ];
    for missing in &needed {
        cases.push((names().filter(|name| name != missing).collect(), "other", false));
    }
    cases.extend((!needed.is_empty()).then_some((needed, "other", true)));
    cases
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_route_admits_exactly_the_grants_of_the_matrix() {
    let cluster = TestCluster::start(1).await;
    let (admin, description) = (Caller::admin(cluster.url(0)), description());
    let (mut callers, mut wrong) = (BTreeMap::new(), Vec::new());
    for row in rows() {
        for (grants, name, is_allowed) in grant_cases(row.grant) {
            if !callers.contains_key(&grants) {
                let caller = admin.issue(json!({"role": "administer", "grants": grants})).await;
                callers.insert(grants.clone(), caller);
            }
            let found = verdict(&callers[&grants], &row, &description, name).await;
            if found != if is_allowed { "ok" } else { "grant_required" } {
                wrong.push(format!(
                    "{} {} {name} with {grants:?}: {found}",
                    row.method, row.template
                ));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    cluster.stop().await;
}
