//! The program routes over real HTTP, on nodes with execution disabled. The binary's tests cover
//! running programs.

use crate::cluster::{TOKEN, TestCluster};
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

async fn send(
    cluster: &TestCluster,
    method: Method,
    path: &str,
    token: Option<&str>,
    body: &str,
) -> (StatusCode, Value) {
    let request = cluster.http.request(method, format!("{}{path}", cluster.url(0)));
    let request = match token {
        Some(token) => request.bearer_auth(token),
        None => request,
    };
    let response = request.body(body.to_owned()).send().await.unwrap();
    (response.status(), response.json().await.unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn managing_a_program_needs_the_token() {
    let cluster = TestCluster::start(1).await;
    let run = r#"{"command": ["true"]}"#;
    for token in [None, Some("wrong")] {
        for (method, path, body) in [
            (Method::PUT, "/v1/supervised/job", run),
            (Method::DELETE, "/v1/supervised/job", ""),
            (Method::GET, "/v1/supervised/job/logs", ""),
        ] {
            let (status, problem) = send(&cluster, method.clone(), path, token, body).await;
            assert_eq!(status, StatusCode::UNAUTHORIZED, "{method} {path}: {problem}");
        }
    }
    assert_eq!(
        cluster.get(&format!("{}/v1/supervised", cluster.url(0))).await["programs"],
        json!([])
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_a_program_with_exec_disabled_names_the_setting() {
    let cluster = TestCluster::start(1).await;
    let (status, problem) =
        send(&cluster, Method::PUT, "/v1/supervised/job", Some(TOKEN), r#"{"command": ["true"]}"#)
            .await;
    assert_eq!((status, &problem["code"]), (StatusCode::CONFLICT, &json!("exec_disabled")));
    assert_eq!(problem["outcome"], "not_done");
    assert!(problem["detail"].as_str().unwrap().contains("exec.enabled"), "{problem}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_program_requests_are_not_done() {
    let cluster = TestCluster::start(1).await;
    let put = |path: &'static str, body: String| (Method::PUT, path, body, 422);
    let run = |rest: &str| format!(r#"{{"command": ["true"]{rest}}}"#);
    let cases = [
        put("/v1/supervised/a%2Fb", run("")),
        put("/v1/supervised/.hidden", run("")),
        put("/v1/supervised/job?force=true", run("")),
        put("/v1/supervised/job", "not JSON".to_owned()),
        put("/v1/supervised/job", r#"{"command": []}"#.to_owned()),
        put("/v1/supervised/job", r#"{"command": "true"}"#.to_owned()),
        put("/v1/supervised/job", run(r#", "comand": 1"#)),
        put("/v1/supervised/job", run(r#", "cwd": "relative""#)),
        put("/v1/supervised/job", run(r#", "cpus": 0"#)),
        put("/v1/supervised/job", run(r#", "zone": """#)),
        put("/v1/supervised/job", run(r#", "labels": {"": "ssd"}"#)),
        put("/v1/supervised/job", run(&format!(r#", "roles": ["{}"]"#, "x".repeat(256)))),
        put("/v1/supervised/job", run(r#", "env": {"PURLIN_FENCE": "9"}"#)),
        (Method::PUT, "/v1/supervised/job", "x".repeat(3 << 20), 413),
        (Method::GET, "/v1/supervised?limit=0", String::new(), 422),
        (Method::GET, "/v1/supervised/job", String::new(), 404),
        (Method::DELETE, "/v1/supervised/job", String::new(), 404),
        (Method::GET, "/v1/supervised/job/logs", String::new(), 404),
        (Method::GET, "/v1/supervised/job/logs?tail=-1", String::new(), 422),
        (Method::GET, "/v1/supervised/job/logs?node=..", String::new(), 422),
        (Method::GET, "/v1/supervised/job/logs?node=n9", String::new(), 503),
    ];
    for (method, path, body, expected) in cases {
        let (status, problem) = send(&cluster, method.clone(), path, Some(TOKEN), &body).await;
        assert_eq!(status.as_u16(), expected, "{method} {path} {body:.60}: {problem}");
        assert_eq!(problem["outcome"], "not_done", "{method} {path}: {problem}");
    }
    let id = cluster.http.get(format!("{}/v1/supervised/job/logs", cluster.url(0)));
    let response = id.bearer_auth(TOKEN).header("last-event-id", "7.12").send().await.unwrap();
    assert_eq!(response.status(), StatusCode::UNPROCESSABLE_ENTITY);
    cluster.stop().await;
}
