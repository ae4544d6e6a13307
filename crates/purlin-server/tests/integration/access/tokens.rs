//! The life of issued tokens, their limits, and the rotation of the admin token.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt as _, stream};
use purlin::DevAuthority;
use purlin_server::{HttpConfig, Token};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpSocket, TcpStream},
};

use super::{Caller, Served, end_reason};
use crate::cluster::{TOKEN, TestCluster, eventually};

const NEW_TOKEN: &str = "second-token-0123456789-abcdef";

fn holds(dir: &Path, text: &str) -> bool {
    std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).any(|path| {
        match path.is_dir() {
            true => holds(&path, text),
            false => String::from_utf8_lossy(&std::fs::read(path).unwrap()).contains(text),
        }
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revocation_ends_the_streams_of_a_token_on_every_node() {
    let cluster = TestCluster::start(2).await;
    cluster.all_alive().await;
    let admin = Caller::admin(cluster.url(0));
    let caller = admin.issue(json!({"role": "read"})).await.at(cluster.url(1));
    eventually("n2 has the token", async || {
        (caller.code("GET /v1/node", "").await == "ok").then_some(())
    })
    .await;
    let streams =
        [caller.open("/v1/events").await, caller.open("/v1/streams?open=/v1/events").await];
    assert_eq!(admin.revoke(&caller).await["token"]["state"], "revoked");
    for stream in streams {
        assert_eq!(end_reason(stream).await, "unauthorized");
    }
    assert_eq!(caller.json("GET /v1/node", "").await["detail"], "the token was revoked");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revocation_aborts_an_upload() {
    let cluster = TestCluster::start(1).await;
    let admin = Caller::admin(cluster.url(0));
    let caller = admin.issue(json!({"role": "operate"})).await;
    let (mut messages, _) = cluster.subscribe(0, "/v1/topics/a/stream").await;
    let lines = stream::iter([Ok::<_, std::io::Error>("one\n")]).chain(stream::pending());
    let upload = caller.request("POST /v1/topics/a?split=lines", reqwest::Body::wrap_stream(lines));
    let revocation = async {
        messages.next().await.unwrap();
        admin.revoke(&caller).await
    };
    let problem: Value = tokio::join!(upload, revocation).0.json().await.unwrap();
    assert_eq!((&problem["code"], &problem["outcome"]), (&json!("token_wrong"), &json!("unknown")));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expiring_token_ends_its_stream() {
    let cluster = TestCluster::start(1).await;
    let (admin, mut lifetime_ms) = (Caller::admin(cluster.url(0)), 200);
    // A busy machine may need a longer lifetime to open the stream.
    let (caller, response) = loop {
        let caller = admin.issue(json!({"role": "read", "expires_in_ms": lifetime_ms})).await;
        match caller.request("GET /v1/events", "").await {
            response if response.status() == 200 => break (caller, response),
            _ if lifetime_ms < 30_000 => lifetime_ms *= 4,
            response => panic!("{response:?}"),
        }
    };
    assert_eq!(end_reason(crate::cluster::SseReader::new(response)).await, "unauthorized");
    assert_eq!(caller.json("GET /v1/node", "").await["detail"], "the token has expired");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_missed_a_revocation_does_not_bring_the_token_back() {
    let (dir, authority) = (tempfile::tempdir().unwrap(), DevAuthority::new().unwrap());
    let builder = |name| Served::builder(name, &authority, dir.path());
    let n1 = Served::start(builder("n1")).await;
    let n2 = Served::start(builder("n2").join([n1.node.cluster_addr()])).await;
    let revoked = n1.admin.issue(json!({"role": "read"})).await;
    let kept = n1.admin.issue(json!({"role": "read"})).await;
    let is = async |caller: &Caller, node: &Served, code| {
        (caller.at(&node.admin.url).code("GET /v1/node", "").await == code).then_some(())
    };
    eventually("n2 has the tokens", async || {
        is(&kept, &n2, "ok").await.and(is(&revoked, &n2, "ok").await)
    })
    .await;
    n2.stop().await;
    n1.admin.revoke(&revoked).await;
    n1.stop().await;
    let n2 = Served::start(builder("n2")).await;
    assert!(is(&revoked, &n2, "ok").await.is_some(), "n2 has only its own disk");
    let n1 = Served::start(builder("n1").join([n2.node.cluster_addr()])).await;
    eventually("n2 has the revocation", async || is(&revoked, &n2, "token_wrong").await).await;
    assert!(is(&revoked, &n1, "token_wrong").await.and(is(&kept, &n1, "ok").await).is_some());
    n1.stop().await;
    n2.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revocation_names_the_members_that_do_not_confirm_it() {
    let (dir, authority) = (tempfile::tempdir().unwrap(), DevAuthority::new().unwrap());
    let n1 = Served::start(Served::builder("n1", &authority, dir.path())).await;
    let caller = n1.admin.issue(json!({"role": "read"})).await;
    // Like a node of an earlier release, n2 advertises an API and has no replica of the tokens.
    let n2 = Served::builder("n2", &authority, dir.path()).join([n1.node.cluster_addr()]);
    let n2 = n2.http_addr(n1.server.local_addr()).start().await.unwrap();
    n1.node.cluster().wait_for_members(2, Duration::from_secs(60)).await.unwrap();
    assert_eq!(n1.admin.revoke(&caller).await["unconfirmed"], json!(["n2"]));
    n2.access_records().unwrap();
    let repeat =
        async || (n1.admin.revoke(&caller).await["unconfirmed"] == json!([])).then_some(());
    eventually("n2 confirms", repeat).await;
    n2.shutdown().await;
    n1.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_secret_of_a_token_is_neither_stored_nor_shown_again() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::start_durable(1, dir.path()).await;
    let admin = Caller::admin(cluster.url(0));
    let caller = admin.issue(json!({"role": "administer"})).await;
    let (token, secret) = (&caller.token, caller.token.rsplit('_').next().unwrap());
    for (line, code) in [
        (format!("DELETE /v1/tokens/{token}"), "absent"),
        (format!("GET /v1/tokens?access_token={token}"), "token_in_query"),
        (format!("GET /v1/kv?key={token}"), "token_in_query"),
        (format!("GET /?Token={secret}"), "token_in_query"),
    ] {
        let problem = admin.json(&line, "").await;
        assert!(problem["code"] == code && !problem.to_string().contains(secret), "{problem}");
    }
    assert!(!admin.json("GET /v1/tokens", "").await.to_string().contains(secret));
    assert_eq!(
        admin.with(&token.replace(secret, &"0".repeat(64))).code("GET /v1/node", "").await,
        "token_wrong"
    );
    cluster.stop().await;
    assert!(holds(&dir.path().join("n1/access"), caller.id()) && !holds(dir.path(), secret));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_token_is_refused_even_where_none_is_needed() {
    let cluster = TestCluster::start(1).await;
    for wrong in ["nope", "a.b.c", &TOKEN[..TOKEN.len() - 1]] {
        let caller = Caller::admin(cluster.url(0)).with(wrong);
        assert_eq!(caller.code("GET /v1/node", "").await, "token_wrong", "{wrong}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalid_token_request_names_its_field() {
    let cluster = TestCluster::start(1).await;
    for (field, value) in [
        ("name", json!("a b")),
        ("role", json!("root")),
        ("grants", json!(["kv:a/*"])),
        ("grants", json!(vec!["kv"; 65])),
        ("expires_in_ms", json!(u64::MAX)),
        ("rate_max", json!(0)),
        ("body_bytes_max", json!(1 << 30)),
    ] {
        let mut request = json!({"name": "a", "role": " Read "});
        request[field] = value;
        let problem =
            Caller::admin(cluster.url(0)).json("POST /v1/tokens", &request.to_string()).await;
        assert_eq!(problem["field"], field, "{problem}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_above_its_rate_is_refused_and_others_are_not() {
    let cluster = TestCluster::start(1).await;
    let admin = Caller::admin(cluster.url(0));
    let request = json!({"role": "read", "rate_max": 1});
    let (caller, other) = (admin.issue(request.clone()).await, admin.issue(request).await);
    let send =
        async || Some(caller.request("GET /v1/members", "").await).filter(|it| it.status() != 200);
    let refused = eventually("the limit is reached", send).await;
    assert!(refused.status() == 429 && refused.headers()["retry-after"] == "1");
    assert_eq!(other.code("GET /v1/members", "").await, "ok");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_part_of_a_body_above_the_limit_of_its_token_is_used() {
    let cluster = TestCluster::start(1).await;
    let request = json!({"role": "operate", "body_bytes_max": 8});
    let caller = Caller::admin(cluster.url(0)).issue(request).await;
    let (mut messages, _) = cluster.subscribe(0, "/v1/topics/a/stream").await;
    let chunks = stream::iter(["one\n", "two\n", "3"].map(Ok::<_, std::io::Error>));
    let line = "POST /v1/topics/a?split=lines";
    assert_eq!(caller.request(line, reqwest::Body::wrap_stream(chunks)).await.status(), 413);
    assert_eq!(caller.code(line, "123456789").await, "too_large");
    assert_eq!(caller.code(line, "12345678").await, "ok");
    assert_eq!(messages.next().await.unwrap().payload(), b"12345678");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rotating_the_admin_token_under_load_loses_no_request() {
    let (dir, authority) = (tempfile::tempdir().unwrap(), DevAuthority::new().unwrap());
    let file = dir.path().join("token");
    std::fs::write(&file, TOKEN).unwrap();
    let builder = Served::builder("n1", &authority, dir.path());
    let n1 = Served::start_with(builder, Token::from_file(&file).unwrap()).await;
    let old_stream = n1.admin.open("/v1/events").await;
    // A request holds the read lock, so a switch of the token waits for those in flight.
    let current = Arc::new(tokio::sync::RwLock::new(Some(n1.admin.clone())));
    let served = Arc::new(AtomicU64::new(0));
    let clients = [(); 4].map(|()| {
        let (current, served) = (Arc::clone(&current), Arc::clone(&served));
        tokio::spawn(async move {
            while let Some(caller) = &*current.read().await {
                assert_eq!(caller.json("POST /v1/topics/a", "x").await["published"], 1);
                served.fetch_add(1, Ordering::Relaxed);
            }
        })
    });
    let serve_more = async || {
        let goal = served.load(Ordering::Relaxed) + 200;
        eventually("more are served", async || {
            (served.load(Ordering::Relaxed) >= goal).then_some(())
        })
        .await;
    };
    serve_more().await;
    std::fs::write(&file, format!("{TOKEN}\naccept={NEW_TOKEN}\n")).unwrap();
    *current.write().await = Some(n1.admin.with(NEW_TOKEN));
    serve_more().await;
    // An editor may leave the file empty for a moment. The unknown token makes the node read it.
    std::fs::write(&file, "").unwrap();
    assert_eq!(n1.admin.with("unknown").code("GET /v1/node", "").await, "token_wrong");
    serve_more().await;
    std::fs::write(&file, NEW_TOKEN).unwrap();
    assert_eq!(end_reason(old_stream).await, "unauthorized");
    assert_eq!(n1.admin.code("GET /v1/node", "").await, "token_wrong");
    serve_more().await;
    *current.write().await = None;
    futures_util::future::try_join_all(clients).await.unwrap();
    n1.stop().await;
}

/// Sends the head of a request on a connection with a small receive buffer.
async fn begin(caller: &Caller, line: &str, headers: &str) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(4096).unwrap();
    let addr = caller.url.trim_start_matches("http://").parse().unwrap();
    let mut client = socket.connect(addr).await.unwrap();
    let token = &caller.token;
    let head =
        format!("{line} HTTP/1.1\r\nhost: a\r\nauthorization: Bearer {token}\r\n{headers}\r\n");
    client.write_all(head.as_bytes()).await.unwrap();
    client
}

async fn status(client: &mut TcpStream) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(client.read_u8().await.unwrap());
    }
    String::from_utf8_lossy(&head[9..12]).into_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_body_that_arrives_after_a_revocation_has_no_effect() {
    let cluster = TestCluster::start(1).await;
    let admin = Caller::admin(cluster.url(0));
    let body = json!({"name": "late", "role": "administer"}).to_string();
    let headers = format!("expect: 100-continue\r\ncontent-length: {}\r\n", body.len());
    for (line, limit) in
        [("POST /v1/tokens", None), ("POST /v1/tokens", Some(99)), ("PUT /v1/registers/a", None)]
    {
        let caller = admin.issue(json!({"role": "administer", "body_bytes_max": limit})).await;
        let mut client = begin(&caller, line, &headers).await;
        assert_eq!(status(&mut client).await, "100");
        admin.revoke(&caller).await;
        drop(client.write_all(body.as_bytes()).await);
        assert_eq!(status(&mut client).await, "401", "{line}");
    }
    assert!(!admin.json("GET /v1/tokens", "").await.to_string().contains("late"));
    assert_ne!(admin.code("GET /v1/registers/a", "").await, "ok");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revoked_stream_frees_its_slots_although_its_client_does_not_read() {
    let (dir, authority) = (tempfile::tempdir().unwrap(), DevAuthority::new().unwrap());
    let n1 = Served::start(Served::builder("n1", &authority, dir.path())).await;
    let mut config = HttpConfig::new("127.0.0.1:0".parse().unwrap());
    (config.connections_max, config.streams_max) = (1, 1);
    let config = config.with_token(Token::new(TOKEN).unwrap());
    let small = purlin_server::serve(n1.node.clone(), config).await.unwrap();
    let admin = n1.admin.at(&format!("http://{}", small.local_addr()));
    let caller = n1.admin.issue(json!({"role": "read"})).await.at(&admin.url);
    let mut stalled = begin(&caller, "GET /v1/topics/a/stream", "").await;
    assert_eq!(status(&mut stalled).await, "200");
    for _ in 0..40 {
        n1.admin.code("POST /v1/topics/a", &"x".repeat(30_000)).await;
    }
    n1.admin.revoke(&caller).await;
    let open = async || (admin.code("GET /v1/events", "").await == "ok").then_some(());
    eventually("the slots are free", open).await;
    small.shutdown().await;
    n1.stop().await;
}

async fn wait_for_code(caller: &Caller, line: &str, code: &str) {
    eventually(code, async || (caller.code(line, "").await == code).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_cannot_receive_revocations_refuses_issued_tokens() {
    let (dir, authority) = (tempfile::tempdir().unwrap(), DevAuthority::new().unwrap());
    let builder = |name| Served::builder(name, &authority, dir.path());
    let n1 = Served::start(builder("n1")).await;
    let seeds = [n1.node.cluster_addr()];
    let n2 = Served::start(builder("n2").join(seeds)).await;
    n2.node.cluster().wait_for_members(2, Duration::from_secs(60)).await.unwrap();
    let caller = n1.admin.issue(json!({"role": "read"})).await;
    wait_for_code(&caller.at(&n2.admin.url), "GET /v1/node", "ok").await;
    let writers = async || (n2.node.data_dir()?.writers().len() > 1).then_some(());
    eventually("n2 has recorded n1", writers).await;
    n1.stop().await;
    n2.stop().await;
    let n2 = Served::start(builder("n2").join(seeds).set("http.tokens_isolated_max", "1s")).await;
    let caller = caller.at(&n2.admin.url);
    wait_for_code(&caller, "GET /v1/node", "tokens_unavailable").await;
    wait_for_code(&n2.admin, "GET /v1/health/ready", "not_ready").await;
    assert!(n2.admin.json("GET /v1/alarms", "").await.to_string().contains("revocations"));
    let n1 = Served::start(builder("n1").join([n2.node.cluster_addr()])).await;
    wait_for_code(&caller, "GET /v1/node", "ok").await;
    n1.stop().await;
    n2.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revocation_names_a_member_that_has_left() {
    let (dir, authority) = (tempfile::tempdir().unwrap(), DevAuthority::new().unwrap());
    let builder = |name| Served::builder(name, &authority, dir.path());
    let n1 = Served::start(builder("n1")).await;
    let n2 = Served::start(builder("n2").join([n1.node.cluster_addr()])).await;
    n1.node.cluster().wait_for_members(2, Duration::from_secs(60)).await.unwrap();
    let caller = n1.admin.issue(json!({"role": "read"})).await;
    n2.stop().await;
    eventually("n2 has left", async || {
        (n1.node.cluster().view().alive().count() == 1).then_some(())
    })
    .await;
    assert_eq!(n1.admin.revoke(&caller).await["unconfirmed"], json!(["n2"]));
    n1.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_cannot_load_its_tokens_has_an_alarm_and_is_not_ready() {
    let (dir, authority) = (tempfile::tempdir().unwrap(), DevAuthority::new().unwrap());
    std::fs::create_dir(dir.path().join("n1")).unwrap();
    std::fs::write(dir.path().join("n1/access"), "").unwrap();
    let n1 = Served::start(Served::builder("n1", &authority, dir.path())).await;
    assert_eq!(n1.admin.code("GET /v1/health/ready", "").await, "not_ready");
    assert!(n1.admin.json("GET /v1/alarms", "").await.to_string().contains("\"tokens\""));
    n1.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_multiplexed_stream_counts_once_towards_the_rate_of_its_token() {
    let cluster = TestCluster::start(1).await;
    let caller = Caller::admin(cluster.url(0)).issue(json!({"role": "read", "rate_max": 1})).await;
    let mut stream = caller.open("/v1/streams?open=/v1/topics/a/stream").await;
    assert_eq!(stream.next().await.unwrap().name, "0/ready");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_limit_of_a_head_applies_when_it_arrives_in_one_piece() {
    let cluster = TestCluster::start(1).await;
    for (bytes, expected) in [(65_000, "200"), (66_000, "431"), (80_000, "431")] {
        let headers = format!("x: {}\r\n", "a".repeat(bytes));
        let mut client = begin(&Caller::admin(cluster.url(0)), "GET /v1/node", &headers).await;
        assert_eq!(status(&mut client).await, expected);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_the_policy_denies_tokens_refuses_those_it_has() {
    let (dir, authority) = (tempfile::tempdir().unwrap(), DevAuthority::new().unwrap());
    let policy = dir.path().join("policy.toml");
    let grant = |services: &str| {
        let text = format!(
            "[[grant]]\nmembers = ['n1']\nvote = true\nservices = ['*']\n\
             [[grant]]\nmembers = ['n2']\nservices = ['{services}']\n"
        );
        std::fs::write(&policy, text).unwrap();
    };
    grant("*");
    let builder = |name| Served::builder(name, &authority, dir.path());
    let n1 =
        Served::start(builder("n1").set("cluster.policy_file", policy.display().to_string())).await;
    let n2 = Served::start(builder("n2").join([n1.node.cluster_addr()])).await;
    let caller = n1.admin.issue(json!({"role": "read"})).await.at(&n2.admin.url);
    wait_for_code(&caller, "GET /v1/node", "ok").await;
    let stream = caller.open("/v1/events").await;
    grant("data");
    n1.node.reload_credentials().unwrap();
    assert_eq!(end_reason(stream).await, "unauthorized");
    assert_eq!(caller.code("GET /v1/node", "").await, "tokens_unavailable");
    assert_eq!(caller.at(&n1.admin.url).code("GET /v1/node", "").await, "ok");
    n2.stop().await;
    n1.stop().await;
}
