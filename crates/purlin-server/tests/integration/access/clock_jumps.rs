//! What the HTTP API does when the wall clock of its node jumps by an hour.

use std::{sync::Arc, time::Duration};

use purlin::{DevAuthority, Environment, Node, NodeBuilder};
use purlin_server::{HttpConfig, Token};
use purlin_testkit::{JumpingClock, in_time};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::Served;
use crate::cluster::{TOKEN, eventually};

const HOUR: i64 = 3_600_000;

fn node(name: &str, authority: &DevAuthority) -> (NodeBuilder, Arc<JumpingClock>) {
    let (mut environment, clock) = (Environment::system(), Arc::new(JumpingClock::default()));
    environment.clock = clock.clone();
    (Node::builder().name(name).cluster_name("test").dev(authority).environment(environment), clock)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_expires_by_the_wall_clock_of_the_node_that_checks_it() {
    let authority = DevAuthority::new().unwrap();
    let issuer = Served::start(node("n1", &authority).0).await;
    let (builder, clock) = node("n2", &authority);
    let other = Served::start(builder.join([issuer.node.cluster_addr()])).await;
    let at_issuer = issuer.admin.issue(json!({"role": "read", "expires_in_ms": HOUR / 2})).await;
    let at_other = at_issuer.at(&other.admin.url);
    eventually("n2 has the token", async || {
        (at_other.code("GET /v1/node", "").await == "ok").then_some(())
    })
    .await;
    clock.jump(HOUR);
    assert_eq!(at_other.json("GET /v1/node", "").await["detail"], "the token has expired");
    assert_eq!(at_issuer.code("GET /v1/node", "").await, "ok");
    other.stop().await;
    issuer.stop().await;
}

/// Moves the clock by `jump` while the node waits for a body of one byte, and then sends `body`.
/// Returns the response.
async fn respond_across_jump(body_within: Duration, jump: i64, body: &str) -> String {
    let (builder, clock) = node("n1", &DevAuthority::new().unwrap());
    let mut config = HttpConfig::new("127.0.0.1:0".parse().unwrap());
    config.body_within = body_within;
    let served = Served::serve(builder, config.with_token(Token::new(TOKEN).unwrap())).await;
    let addr = served.admin.url.strip_prefix("http://").unwrap();
    let mut stream = TcpStream::connect(addr).await.unwrap();
    let head = format!(
        "POST /v1/topics/a HTTP/1.1\r\nhost: {addr}\r\nauthorization: Bearer {TOKEN}\r\n\
         connection: close\r\nexpect: 100-continue\r\ncontent-length: 1\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    // The node sends this when it starts to read the body, so its timeout has started.
    let expected = *b"HTTP/1.1 100 Continue\r\n\r\n";
    let mut interim = expected.map(|_| 0);
    in_time(stream.read_exact(&mut interim)).await.unwrap();
    assert_eq!(interim, expected);
    clock.jump(jump);
    stream.write_all(body.as_bytes()).await.unwrap();
    let mut response = String::new();
    in_time(stream.read_to_string(&mut response)).await.unwrap();
    served.stop().await;
    response
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_timeout_of_a_request_ignores_a_clock_jump() {
    let complete = respond_across_jump(Duration::from_secs(600), HOUR, "x").await;
    assert!(complete.starts_with("HTTP/1.1 20"), "{complete}");
    let stalled = respond_across_jump(Duration::from_millis(300), -HOUR, "").await;
    assert!(stalled.starts_with("HTTP/1.1 408"), "{stalled}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_events_of_a_stream_keep_their_order_across_clock_jumps() {
    let (builder, clock) = node("n1", &DevAuthority::new().unwrap());
    let served = Served::start(builder).await;
    let mut stream = served.admin.open("/v1/topics/a/stream").await;
    assert_eq!(stream.next().await.unwrap().name, "ready");
    let jumps = [HOUR, -2 * HOUR, 3 * HOUR, -HOUR];
    for jump in jumps {
        clock.jump(jump);
        assert_eq!(served.admin.code("POST /v1/topics/a", &jump.to_string()).await, "ok");
    }
    for jump in jumps {
        assert_eq!(stream.next().await.unwrap().payload(), jump.to_string().as_bytes());
    }
    served.stop().await;
}
