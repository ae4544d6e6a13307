//! The API over real HTTP, against real nodes of a real cluster on loopback.

use std::time::Duration;

use crate::cluster::{SseReader, TOKEN, TestCluster, eventually};
use reqwest::{Method, StatusCode, header};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_reports_the_details_of_every_member() {
    let cluster = TestCluster::start(2).await;
    for url in cluster.urls() {
        let members = eventually("both members are alive and measured", async || {
            let report = cluster.get(&format!("{url}/v1/members")).await;
            let members = report["members"].as_array().unwrap().clone();
            let alive = members.iter().filter(|m| m["state"] == "alive").count() == 2;
            let measured = members.iter().any(|m| m["rtt_us"].is_u64());
            (alive && measured).then_some(report)
        })
        .await;
        assert!(members["epoch"].as_u64().unwrap() > 0);
        for (at, member) in members["members"].as_array().unwrap().iter().enumerate() {
            let name = format!("n{}", at + 1);
            assert_eq!(member["name"], name, "sorted by name");
            assert_eq!(member["id"], format!("{name}@{}", member["incarnation"]));
            assert_eq!(member["zone"], format!("zone-{name}"));
            assert_eq!(member["suspected_by"], json!([]));
            assert_eq!(member["draining"], false);
            let http_addr = member["http_addr"].as_str().unwrap();
            assert!(cluster.urls().any(|url| url == format!("http://{http_addr}")), "{http_addr}");
            assert!(member["cluster_addr"].as_str().unwrap().starts_with("127.0.0.1:"));
        }
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_reports_its_connectivity() {
    let cluster = TestCluster::start(2).await;
    let url = cluster.url(0);
    cluster.all_alive().await;
    let node = cluster.get(&format!("{url}/v1/node")).await;
    assert_eq!(node["name"], "n1");
    assert_eq!(node["state"], "running");
    assert_eq!(node["cluster"], "test");
    assert_eq!(node["members"]["alive"], 2);
    assert!(node["process"]["rss_bytes"].as_u64().unwrap() > 1_000_000, "{node}");

    let pong = cluster.get(&format!("{url}/v1/ping/n2")).await;
    assert_eq!(pong["node"], "n2");
    assert!(pong["rtt_us"].as_u64().unwrap() > 0);
    let (status, problem) = cluster.try_get(&format!("{url}/v1/ping/n9")).await;
    assert_eq!((status, &problem["code"]), (StatusCode::NOT_FOUND, &json!("no_such_member")));

    let links = eventually("both ends see their link", async || {
        let links = cluster.get(&format!("{url}/v1/links")).await;
        let up = |a: usize, b: &str| {
            links["nodes"][a]["links"]
                .as_array()
                .is_some_and(|l| l.iter().any(|l| l["to"] == b && l["state"] == "up"))
        };
        (up(0, "n2") && up(1, "n1")).then_some(links)
    })
    .await;
    assert_eq!(links["silent"], json!([]));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_monitoring_routes_respond() {
    let cluster = TestCluster::start(1).await;
    let url = cluster.url(0);
    assert_eq!(cluster.get(&format!("{url}/v1/health/live")).await, json!({"status": "live"}));
    assert_eq!(cluster.get(&format!("{url}/v1/health/ready")).await, json!({"status": "ready"}));
    let processes = cluster.get(&format!("{url}/v1/processes?summaries=true")).await;
    assert_eq!(processes["node"], "n1");
    assert!(processes["processes"].is_array() && processes["truncated"] == false);
    let registry = cluster.get(&format!("{url}/v1/registry?prefix=a%2F")).await;
    let nothing =
        json!({"node": "n1", "scope": "default", "entries": [], "truncated": false, "next": null});
    assert_eq!(registry, nothing);
    let openapi = cluster.get(&format!("{url}/openapi.json")).await;
    assert!(openapi["paths"]["/v1/topics/{pattern}/stream"]["get"].is_object());
    let metrics = cluster.http.get(format!("{url}/metrics")).send().await.unwrap();
    assert_eq!(metrics.headers()[header::CONTENT_TYPE], "text/plain; version=0.0.4; charset=utf-8");
    let text = metrics.text().await.unwrap();
    for name in [
        "purlin_server_requests_total{",
        "purlin_server_process_resident_bytes",
        "purlin_server_members{",
    ] {
        assert!(text.contains(name), "{name} is not in\n{text}");
    }
    assert!(text.contains("route=\"/v1/health/live\""), "labelled by template");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn configuration_is_shown_without_secrets() {
    let cluster = TestCluster::start(1).await;
    let config = cluster.get(&format!("{}/v1/config", cluster.url(0))).await;
    let keys = config["keys"].as_array().unwrap();
    let name = keys.iter().find(|key| key["key"] == "node.name").unwrap();
    assert_eq!(name["value"], "\"n1\"");
    assert!(!config.to_string().contains(TOKEN), "the token is nowhere in it");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_refusal_is_a_problem_document() {
    let cluster = TestCluster::start(1).await;
    let url = cluster.url(0);
    let big = vec![b'x'; 1024 * 1024 + 1];
    type Case<'a> = (Method, &'a str, &'a str, Vec<u8>, u16, &'a str);
    let cases: Vec<Case<'_>> = vec![
        (Method::GET, "/nowhere", "", vec![], 404, "no_such_route"),
        (Method::GET, "/v1/topics/a/b", "", vec![], 404, "no_such_route"),
        (Method::DELETE, "/v1/node", "", vec![], 405, "method_not_allowed"),
        (Method::PUT, "/v1/topics/a", "", vec![], 405, "method_not_allowed"),
        (Method::POST, "/v1/topics/a", "", big.clone(), 413, "too_large"),
        (Method::POST, "/v1/topics/a", "text/x-lines", big, 413, "too_large"),
        (Method::POST, "/v1/topics/a//b", "", vec![], 422, "bad_input"),
        (Method::POST, "/v1/topics/a/*", "", vec![], 422, "bad_input"),
        (Method::POST, "/v1/topics/a?splitt=lines", "", vec![], 422, "bad_input"),
        (Method::POST, "/v1/topics/%ff", "", vec![], 422, "bad_input"),
        (Method::GET, "/v1/topics/a/**/b/stream", "", vec![], 422, "bad_input"),
        (Method::GET, "/v1/topics/a/stream?policy=hope", "", vec![], 422, "bad_input"),
        (Method::GET, "/v1/topics/a/stream?buffer=0", "", vec![], 422, "bad_input"),
        (Method::GET, "/v1/ping/not_a_name", "", vec![], 422, "bad_input"),
        (Method::GET, "/v1/events?follow=perhaps", "", vec![], 422, "bad_input"),
        (Method::POST, "/v1/drain", "text/html", b"<p>".to_vec(), 415, "unsupported_media"),
        (
            Method::POST,
            "/v1/drain",
            "application/json",
            b"{\"deadline_ms\":0}".to_vec(),
            422,
            "bad_input",
        ),
        (Method::POST, "/v1/drain", "application/json", b"{\"dead\":1}".to_vec(), 422, "bad_input"),
    ];
    for (method, path, media, body, status, code) in cases {
        let mut request = cluster
            .http
            .request(method.clone(), format!("{url}{path}"))
            .bearer_auth(TOKEN)
            .body(body);
        if !media.is_empty() {
            request = request.header(header::CONTENT_TYPE, media);
        }
        let response = request.send().await.unwrap();
        let at = format!("{method} {path}");
        assert_eq!(response.status().as_u16(), status, "{at}");
        assert_eq!(response.headers()[header::CONTENT_TYPE], "application/problem+json", "{at}");
        assert_eq!(response.headers()[header::X_CONTENT_TYPE_OPTIONS], "nosniff", "{at}");
        if status == 405 {
            assert!(response.headers().contains_key(header::ALLOW), "{at}");
        }
        let problem: Value = response.json().await.unwrap();
        assert_eq!(problem["code"], code, "{at}: {problem}");
        assert_eq!(problem["status"], status, "{at}");
        assert_eq!(problem["outcome"], "not_done", "{at}");
        assert!(
            problem["advice"].is_string()
                && problem["title"].is_string()
                && problem["detail"].is_string(),
            "{at}"
        );
        if code == "bad_input" {
            assert!(
                problem["field"].is_string() && problem["bound"].is_string(),
                "{at}: {problem}"
            );
        }
    }
    let encoded = cluster
        .http
        .post(format!("{url}/v1/topics/a"))
        .header(header::CONTENT_ENCODING, "gzip")
        .body("x");
    assert_eq!(encoded.send().await.unwrap().status(), StatusCode::UNSUPPORTED_MEDIA_TYPE);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_rules_apply_over_real_sockets() {
    let cluster = TestCluster::start(1).await;
    let url = cluster.url(0);
    let port = url.rsplit(':').next().unwrap();
    let own = format!("http://localhost:{port}");
    let evil = "http://evil.example".to_owned();
    type Headers<'a> = Vec<(&'a str, String)>;
    let host = |name: &str| ("host", format!("{name}:{port}"));
    let cases: Vec<(Method, &str, Headers<'_>, u16)> = vec![
        (Method::GET, "/v1/members", vec![], 200),
        (Method::GET, "/v1/members", vec![host("evil.example")], 403),
        (Method::GET, "/v1/health/live", vec![host("evil.example")], 200),
        (Method::GET, "/", vec![host("evil.example")], 200),
        (
            Method::GET,
            "/v1/members",
            vec![host("evil.example"), ("authorization", format!("Bearer {TOKEN}"))],
            200,
        ),
        (Method::GET, "/v1/members", vec![("authorization", "Bearer wrong".to_owned())], 401),
        (Method::GET, "/v1/members", vec![("x-forwarded-for", "203.0.113.9".to_owned())], 401),
        (Method::POST, "/v1/topics/a", vec![], 200),
        (Method::POST, "/v1/topics/a", vec![("origin", own)], 200),
        (Method::POST, "/v1/topics/a", vec![("origin", evil)], 403),
        (Method::POST, "/v1/topics/a", vec![("origin", "null".to_owned())], 403),
        (Method::POST, "/v1/topics/a", vec![host("rebound.example")], 403),
        (Method::POST, "/v1/topics/a", vec![("sec-fetch-site", "cross-site".to_owned())], 403),
        (Method::POST, "/v1/drain", vec![], 401),
        (Method::POST, "/v1/drain", vec![("authorization", "Bearer wrong".to_owned())], 401),
    ];
    for (method, path, headers, status) in cases {
        let mut request = cluster.http.request(method.clone(), format!("{url}{path}")).body("");
        for (name, value) in &headers {
            request = request.header(*name, value);
        }
        let response = request.send().await.unwrap();
        assert_eq!(response.status().as_u16(), status, "{method} {path} {headers:?}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_token_only_loopback_is_served() {
    let open = purlin_server::HttpConfig::new("0.0.0.0:0".parse().unwrap());
    let error = purlin_server::bind(open).await.unwrap_err().to_string();
    assert!(error.contains("0.0.0.0:0") && error.contains("http.token_file"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_port_in_use_is_named_with_the_setting_to_change() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = taken.local_addr().unwrap();
    let error =
        purlin_server::bind(purlin_server::HttpConfig::new(addr)).await.unwrap_err().to_string();
    assert!(error.contains(&addr.to_string()) && error.contains("http.bind"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_payload_reaches_a_remote_subscriber_unchanged() {
    let cluster = TestCluster::start(2).await;
    cluster.all_alive().await;
    let (mut stream, ready) = cluster.subscribe(1, "/v1/topics/any/**/stream").await;
    assert_eq!(ready.data["policy"], "push-back", "{}", ready.data);
    let payloads: [&[u8]; 5] =
        [b"plain", b"two\nlines\r\n", b"", b"\xff\x00\x01", "grün \u{2028} \"quoted\"".as_bytes()];
    for (at, payload) in payloads.iter().enumerate() {
        // Alternate between literal and escaped slashes.
        let path = if at % 2 == 0 { "any/thing" } else { "any%2Fthing" };
        let report = cluster.post(0, &format!("/v1/topics/{path}"), payload).await;
        assert_eq!(
            (&report["published"], &report["remote_nodes"]),
            (&json!(1), &json!(1)),
            "{report}"
        );
    }
    for payload in payloads {
        let message = stream.next().await.unwrap();
        assert_eq!(message.name, "message");
        assert_eq!(message.data["topic"], "any/thing");
        assert!(message.data["publisher"].as_str().unwrap().starts_with("n1@"));
        assert_eq!(message.payload(), payload);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streamed_lines_all_reach_another_node_in_order() {
    const LINES: usize = 20_000;
    let cluster = TestCluster::start(2).await;
    cluster.all_alive().await;
    let (mut stream, _) = cluster.subscribe(1, "/v1/topics/feed/stream").await;
    let body: String =
        (0..LINES).map(|at| format!("{{\"line\":{at}}}{}\n", "x".repeat(at % 60))).collect();
    let expected: Vec<String> = body.lines().map(str::to_owned).collect();
    let reading = tokio::spawn(async move {
        let mut lines = Vec::with_capacity(LINES);
        while lines.len() < LINES {
            let event = stream.next().await.expect("the stream stays open");
            assert_eq!(event.name, "message", "nothing may be missing: {}", event.data);
            lines.push(String::from_utf8(event.payload()).unwrap());
        }
        lines
    });
    let response = cluster
        .http
        .post(format!("{}/v1/topics/feed", cluster.url(0)))
        .header(header::CONTENT_TYPE, "text/x-lines")
        .body(body)
        .send()
        .await
        .unwrap();
    let report: Value = response.json().await.unwrap();
    assert_eq!(
        (&report["published"], &report["undelivered"]),
        (&json!(LINES), &json!(0)),
        "{report}"
    );
    let lines =
        tokio::time::timeout(Duration::from_secs(120), reading).await.expect("in time").unwrap();
    assert!(lines == expected, "the same lines in the same order");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_reader_gets_the_number_of_missed_messages() {
    let cluster = TestCluster::start(1).await;
    let mut stream = cluster.open(0, "/v1/topics/flood/stream?policy=drop-oldest&buffer=4").await;
    assert_eq!(stream.next().await.unwrap().data["buffer"], 4);
    // Publish far more than the socket buffers hold, while the client is not reading.
    let line = "y".repeat(8 * 1024);
    let body: String = (0..4096).map(|_| format!("{line}\n")).collect();
    let report = cluster.post(0, "/v1/topics/flood?split=lines", body.as_bytes()).await;
    assert_eq!(report["published"], 4096);
    let (mut received, mut missed) = (0, 0);
    while received + missed < 4096 {
        let event = stream.next().await.unwrap();
        match event.name.as_str() {
            "message" => received += 1,
            "lag" => missed += event.data["missed"].as_u64().unwrap(),
            other => panic!("unexpected {other}"),
        }
    }
    assert!(missed > 0, "4096 messages of 8 KiB cannot all wait in a buffer of 4");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn membership_events_resume_after_the_last_id() {
    let cluster = TestCluster::start(2).await;
    cluster.all_alive().await;
    let mut first = cluster.open(0, "/v1/events").await;
    let joined = eventually_event(&mut first, "joined", "n2").await;
    let id = joined.id.clone().unwrap();
    drop(first);
    cluster.stop_node(1).await;
    // Compare a resumed stream with a complete one, to check that resuming loses no event.
    let mut resumed = cluster.open_after(0, "/v1/events", Some(&id)).await;
    let left = eventually_event(&mut resumed, "left", "n2").await;
    let mut whole = cluster.open(0, "/v1/events?follow=false").await;
    let mut after = Vec::new();
    let end = loop {
        let event = whole.next().await.expect("the stream sends an end event");
        if event.name == "end" {
            break event;
        }
        after.push(event.id.unwrap());
    };
    assert_eq!(end.data["reason"], "finished");
    let at = |id: &str| {
        after.iter().position(|other| other == id).unwrap_or_else(|| panic!("{id} in {after:?}"))
    };
    assert!(at(&id) < at(left.id.as_deref().unwrap()));
    assert_eq!(
        resumed.first_id.as_deref(),
        after.get(at(&id) + 1).map(String::as_str),
        "exactly what followed"
    );

    let mut other_incarnation = cluster.open_after(0, "/v1/events", Some("1.5")).await;
    let gap = other_incarnation.next().await.unwrap();
    assert_eq!((gap.name.as_str(), &gap.data["reason"]), ("gap", &json!("restarted")));
    let (status, _) = cluster.try_open(0, "/v1/events", Some("rubbish")).await.err().unwrap();
    assert_eq!(status, StatusCode::UNPROCESSABLE_ENTITY);

    cluster.shutdown_http(0).await;
    let end = loop {
        let event = resumed.next().await.expect("the stream sends an end event");
        if event.name == "end" {
            break event;
        }
    };
    assert_eq!(end.data["reason"], "shutdown");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resuming_a_finished_stream_after_its_last_event_gets_204() {
    let cluster = TestCluster::start(1).await;
    let last_id = format!("{}.1000", cluster.node(0).id().incarnation);
    let request = cluster.http.get(format!("{}/v1/events?follow=false", cluster.url(0)));
    let response = request.header("last-event-id", last_id).send().await.unwrap();
    assert_eq!(response.status(), StatusCode::NO_CONTENT);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_exported_metric_is_described() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::start_with_voters(1, 1, dir.path()).await;
    cluster.send(0, Method::PUT, "/v1/caches/c/k", "v").await;
    let response = cluster.http.get(format!("{}/metrics", cluster.url(0))).send().await.unwrap();
    let text = response.text().await.unwrap();
    let exported = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
    let described: Vec<_> =
        purlin_server::metric_descriptions().map(|metric| (metric.name, metric.kind)).collect();
    let (found, missing): (Vec<_>, Vec<_>) = exported.partition(|it| described.contains(it));
    assert!(!found.is_empty() && missing.is_empty(), "add to metrics.tsv: {missing:?}");
    cluster.stop().await;
}

async fn eventually_event(stream: &mut SseReader, kind: &str, node: &str) -> crate::cluster::Event {
    loop {
        let event = stream.next().await.expect("the stream stays open");
        if event.name == kind && event.data["node"] == node {
            return event;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_console_gets_everything_from_one_stream() {
    let cluster = TestCluster::start(2).await;
    cluster.all_alive().await;
    cluster.post(0, "/v1/topics/seen", b"x").await;
    let mut stream = cluster.open(0, "/v1/live").await;
    let mut missing = vec!["node", "members", "links", "topics", "event"];
    while !missing.is_empty() {
        let event = stream.next().await.unwrap();
        missing.retain(|name| *name != event.name);
    }
    let page = cluster.http.get(cluster.url(0)).send().await.unwrap();
    let policy = page.headers()[header::CONTENT_SECURITY_POLICY].to_str().unwrap().to_owned();
    assert!(policy.contains("default-src 'none'") && !policy.contains("unsafe"), "{policy}");
    assert!(page.text().await.unwrap().contains("/console/main.js"));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_over_http_removes_the_node_from_the_cluster() {
    let cluster = TestCluster::start(2).await;
    cluster.all_alive().await;
    let drain = cluster
        .http
        .post(format!("{}/v1/drain?deadline_ms=20000", cluster.url(1)))
        .bearer_auth(TOKEN);
    let response = drain.send().await.unwrap();
    assert_eq!(response.status(), StatusCode::ACCEPTED);
    let report: Value = response.json().await.unwrap();
    assert_eq!((&report["node"], &report["state"]), (&json!("n2"), &json!("draining")));
    let (status, problem) = cluster.try_get(&format!("{}/v1/health/ready", cluster.url(1))).await;
    assert_eq!((status, &problem["code"]), (StatusCode::SERVICE_UNAVAILABLE, &json!("not_ready")));
    assert_eq!(cluster.get(&format!("{}/v1/health/live", cluster.url(1))).await["status"], "live");
    eventually("n1 sees that n2 has left", async || {
        let members = cluster.get(&format!("{}/v1/members", cluster.url(0))).await;
        members["members"]
            .as_array()
            .unwrap()
            .iter()
            .any(|m| m["name"] == "n2" && m["state"] == "left")
            .then_some(())
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_reader_pushes_back_on_a_remote_publisher() {
    const LINES: usize = 8192;
    let cluster = TestCluster::start(2).await;
    cluster.all_alive().await;
    let (mut stream, _) = cluster.subscribe(1, "/v1/topics/slow/stream?buffer=16").await;
    // 64 MiB: far more than all sockets, queues and credit between the two ends hold.
    let body: String = (0..LINES).map(|at| format!("{at:08}{}\n", "z".repeat(8184))).collect();
    let request =
        cluster.http.post(format!("{}/v1/topics/slow?split=lines", cluster.url(0))).body(body);
    let publishing =
        tokio::spawn(async move { request.send().await.unwrap().json::<Value>().await.unwrap() });
    let stuck_at = eventually("the publisher is blocked", async || {
        let sent = async || {
            let topics = cluster.get(&format!("{}/v1/topics", cluster.url(0))).await;
            topics["topics"][0]["messages"].as_u64().unwrap_or(0)
        };
        let before = sent().await;
        tokio::time::sleep(Duration::from_millis(300)).await;
        (before > 0 && sent().await == before).then_some(before)
    })
    .await;
    assert!(stuck_at < LINES as u64 && !publishing.is_finished(), "{stuck_at} lines went out");
    for at in 0..LINES {
        let event = stream.next().await.unwrap();
        assert_eq!(event.name, "message", "{}", event.data);
        assert_eq!(&event.payload()[..8], format!("{at:08}").as_bytes());
    }
    let report = publishing.await.unwrap();
    assert_eq!(
        (&report["published"], &report["undelivered"]),
        (&json!(LINES), &json!(0)),
        "{report}"
    );
    cluster.stop().await;
}

/// Sends raw bytes and returns all that comes back until the node closes the connection.
async fn raw(cluster: &TestCluster, bytes: &[u8]) -> String {
    let addr = cluster.url(0).strip_prefix("http://").unwrap();
    let mut stream = tokio::net::TcpStream::connect(addr).await.unwrap();
    // The node may close the connection before reading everything. Only its response matters.
    stream.write_all(bytes).await.ok();
    let mut reply = Vec::new();
    let reading = stream.read_to_end(&mut reply);
    tokio::time::timeout(Duration::from_secs(120), reading)
        .await
        .expect("the node closes the connection")
        .ok();
    String::from_utf8_lossy(&reply).into_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_malformed_request_ends_only_its_own_connection() {
    let cluster = TestCluster::start(1).await;
    let long_head =
        format!("GET /v1/node HTTP/1.1\r\nhost: localhost\r\nx: {}\r\n\r\n", "h".repeat(1 << 20));
    for (bytes, reply) in [
        (&b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03"[..], "HTTP/1.1 400"),
        (b"GET /v1/node SPDY/9\r\n\r\n", "HTTP/1.1 400"),
        (
            b"POST /v1/topics/a HTTP/1.1\r\nhost: localhost\r\ncontent-length: nine\r\n\r\n",
            "HTTP/1.1 400",
        ),
        (long_head.as_bytes(), "HTTP/1.1 431"),
    ] {
        let got = raw(&cluster, bytes).await;
        assert!(
            got.starts_with(reply),
            "{:?}: {got}",
            String::from_utf8_lossy(&bytes[..bytes.len().min(40)])
        );
        let (head, problem) = got.split_once("\r\n\r\n").unwrap();
        assert!(head.contains("\r\ncontent-type: application/problem+json\r\n"), "{head}");
        let problem: Value = serde_json::from_str(problem).unwrap();
        assert!(reply.ends_with(&problem["status"].to_string()), "{problem}");
    }
    assert_eq!(cluster.get(&format!("{}/v1/node", cluster.url(0))).await["name"], "n1");
    cluster.stop().await;

    // A connection that sends nothing is closed at the timeout.
    let cluster =
        TestCluster::start_with(1, |config| config.head_within = Duration::from_millis(300)).await;
    assert_eq!(raw(&cluster, b"").await, "");
    eventually("the node still answers", async || {
        let node = cluster.http.get(format!("{}/v1/node", cluster.url(0))).send().await.ok()?;
        (node.json::<Value>().await.ok()?["name"] == "n1").then_some(())
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_sends_a_whole_oversized_body_receives_the_error() {
    let cluster = TestCluster::start(1).await;
    let body = vec![b'x'; 24 << 20];
    for (path, length, status) in [
        ("/v1/registers/a", "content-length", "413"),
        ("/v1/registers/a", "chunked", "413"),
        ("/v1/drain", "content-length", "401"),
        ("/v1/nowhere", "content-length", "404"),
    ] {
        let addr = cluster.url(0).strip_prefix("http://").unwrap();
        let mut stream = tokio::net::TcpStream::connect(addr).await.unwrap();
        let method = if path == "/v1/drain" { "POST" } else { "PUT" };
        let length = match length {
            "chunked" => format!("transfer-encoding: chunked\r\n\r\n{:x}", body.len()),
            _ => format!("content-length: {}\r\n", body.len()),
        };
        let head = format!(
            "{method} {path} HTTP/1.1\r\nhost: {addr}\r\nconnection: close\r\n{length}\r\n"
        );
        stream.write_all(head.as_bytes()).await.unwrap();
        // Imitate a client that sends the whole body before it reads.
        stream.write_all(&body).await.expect("the node reads the whole body");
        stream
            .write_all(if length.contains("chunked") { b"\r\n0\r\n\r\n" } else { b"" })
            .await
            .unwrap();
        let mut reply = String::new();
        stream.read_to_string(&mut reply).await.expect("the connection is not reset");
        assert!(reply.starts_with(&format!("HTTP/1.1 {status}")), "{path}: {reply}");
        assert!(reply.contains("\"outcome\":\"not_done\""), "{path}: {reply}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_clients_cannot_block_health_checks() {
    let cluster = TestCluster::start_with(1, |config| config.connections_max = 8).await;
    let addr = cluster.url(0).strip_prefix("http://").unwrap();
    let mut idle = Vec::new();
    for _ in 0..400 {
        idle.push(tokio::net::TcpStream::connect(addr).await.unwrap());
    }
    let send = |path: &str| format!("GET {path} HTTP/1.1\r\nhost: {addr}\r\n\r\n").into_bytes();
    for health in ["/v1/health/live", "/v1/health/ready"] {
        let reply = raw(&cluster, &send(health)).await;
        assert!(reply.starts_with("HTTP/1.1 200"), "{health}: {reply}");
    }
    let reply = raw(&cluster, &send("/v1/node")).await;
    assert!(
        reply.starts_with("HTTP/1.1 503") && reply.contains("\r\nretry-after: 1\r\n"),
        "{reply}"
    );
    assert!(reply.contains("\"code\":\"too_many_connections\""), "{reply}");
    drop(idle);
    eventually("the node serves everything again", async || {
        let node = cluster.http.get(format!("{}/v1/node", cluster.url(0))).send().await.ok()?;
        (node.status() == StatusCode::OK).then_some(())
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_escaped_dot_segment_addresses_only_its_own_object() {
    let cluster = TestCluster::start(1).await;
    cluster.all_alive().await;
    for (path, value) in [("cart/a", "apples"), ("%FF./cart", "dots"), ("%FF../%FF.", "more")] {
        let (status, reply) =
            cluster.send(0, Method::PUT, &format!("/v1/caches/{path}"), value).await;
        assert_eq!(status, StatusCode::OK, "{path}: {reply}");
    }
    let get =
        async |path: &str| cluster.send(0, Method::GET, &format!("/v1/caches/{path}"), "").await;
    assert_eq!(get("%FF./cart").await.1, "dots");
    assert_eq!(get("%ff../%ff.").await.1, "more");
    let removed = cluster.send(0, Method::DELETE, "/v1/caches/%FF./cart", "").await;
    assert_eq!(removed.0, StatusCode::OK);
    assert_eq!(get("%FF./cart").await.0, StatusCode::NOT_FOUND);
    assert_eq!(get("cart/a").await.1, "apples", "another object was not touched");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn several_streams_share_one_connection() {
    let cluster = TestCluster::start(2).await;
    cluster.all_alive().await;
    let open =
        ["/v1/events", "/v1/topics/a/b/stream%3Fbuffer=4", "/v1/topics/a//stream", "/v1/node"];
    let path = format!("/v1/streams?open={}", open.join("&open="));
    let mut stream = cluster.open(0, &path).await;
    let (mut seen, mut missing) =
        (Vec::new(), vec!["0/joined", "1/ready", "2/refused", "3/refused"]);
    while !missing.is_empty() {
        let event = stream.next().await.unwrap();
        missing.retain(|name| *name != event.name);
        seen.push(event);
    }
    let refused = seen.iter().find(|event| event.name == "2/refused").unwrap();
    assert_eq!(
        (&refused.data["status"], &refused.data["problem"]["code"]),
        (&json!(422), &json!("bad_input"))
    );
    cluster.post(0, "/v1/topics/a/b", b"hello").await;
    let message = loop {
        let event = stream.next().await.unwrap();
        if event.name == "1/message" {
            break event;
        }
    };
    assert_eq!(message.payload(), b"hello");
    // The id after `#` is the last event received. Only later events are sent.
    let id = seen.iter().find(|event| event.name == "0/joined").unwrap().id.clone().unwrap();
    let mut again =
        cluster.open(0, &format!("/v1/streams?open=/v1/events?follow=false%23{id}")).await;
    assert_eq!(again.next().await.unwrap().name, "0/end");
    for bad in ["", "?open=", "?open=/metrics", "?open=/v1/streams%3Fopen=/v1/events&other=1"] {
        let (status, _) =
            cluster.try_open(0, &format!("/v1/streams{bad}"), None).await.err().unwrap();
        assert_eq!(status, StatusCode::UNPROCESSABLE_ENTITY, "{bad}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_are_refused_only_while_the_limit_is_reached() {
    let cluster = TestCluster::start_with(1, |config| config.streams_max = 2).await;
    let first = cluster.open(0, "/v1/events").await;
    let second = cluster.open(0, "/v1/topics/a/stream").await;
    let (status, problem) = cluster.try_open(0, "/v1/live", None).await.err().unwrap();
    assert_eq!(
        (status, &problem["code"]),
        (StatusCode::SERVICE_UNAVAILABLE, &json!("too_many_streams"))
    );
    assert_eq!(problem["advice"], "retry_elsewhere");
    drop((first, second));
    eventually("a stream permit is free", async || {
        cluster.try_open(0, "/v1/events", None).await.ok()
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_remote_client_needs_the_token_for_cluster_data() {
    // Connecting a UDP socket reveals this machine's address without sending anything.
    let probe = std::net::UdpSocket::bind("0.0.0.0:0").unwrap();
    let here = match probe.connect("192.0.2.1:9").and_then(|()| probe.local_addr()) {
        Ok(addr) if !addr.ip().is_loopback() && !addr.ip().is_unspecified() => addr.ip(),
        // Skip on a machine that has only loopback. Unit tests also cover the rule.
        Ok(_) | Err(_) => return,
    };
    let cluster =
        TestCluster::start_with(1, |config| config.bind = "0.0.0.0:0".parse().unwrap()).await;
    let port = cluster.url(0).rsplit(':').next().unwrap();
    for (method, path, with_token, status) in [
        (Method::GET, "/v1/health/ready", false, 200),
        (Method::GET, "/", false, 200),
        (Method::GET, "/v1/members", false, 401),
        (Method::GET, "/v1/members", true, 200),
        (Method::GET, "/metrics", false, 401),
        (Method::POST, "/v1/topics/a", false, 401),
        (Method::POST, "/v1/topics/a", true, 200),
    ] {
        let request =
            cluster.http.request(method.clone(), format!("http://{here}:{port}{path}")).body("");
        let request = if with_token { request.bearer_auth(TOKEN) } else { request };
        assert_eq!(
            request.send().await.unwrap().status().as_u16(),
            status,
            "{method} {path}, token: {with_token}"
        );
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_topic_named_dot_opens_in_a_combined_stream() {
    let cluster = TestCluster::start(1).await;
    let mut streams = cluster.open(0, "/v1/streams?open=/v1/topics/%25FF./stream").await;
    let first = streams.next().await.unwrap();
    assert!(!first.name.contains("refused"), "{}", first.data);
    drop(streams);
    cluster.stop().await;
}

#[tokio::test]
async fn chaos_commands_are_refused_without_the_token_or_chaos_allow() {
    let cluster = TestCluster::start(1).await;
    for path in ["/v1/chaos/relay", "/v1/chaos/heal"] {
        let url = format!("{}{path}", cluster.url(0));
        let request = cluster.http.post(&url);
        assert_eq!(request.send().await.unwrap().status(), StatusCode::UNAUTHORIZED, "{path}");
        let mut request = cluster.http.post(&url).bearer_auth(TOKEN);
        if path.ends_with("/relay") {
            request = request.body(purlin::chaos::Request::heal().to_json());
        }
        assert_eq!(request.send().await.unwrap().status(), StatusCode::CONFLICT, "{path}");
    }
    cluster.stop().await;
}

#[tokio::test]
async fn a_path_with_an_empty_name_is_refused_with_that_cause() {
    let cluster = TestCluster::start(1).await;
    let request = cluster.http.get(format!("{}/v1/ping/", cluster.url(0))).bearer_auth(TOKEN);
    let problem = request.send().await.unwrap().text().await.unwrap();
    assert!(problem.contains("a name or key in it is empty"), "{problem}");
}
