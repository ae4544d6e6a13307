//! Failures that a real node cannot be made to produce at a chosen moment. The tests of `purlin-cli`
//! run every typed method against real nodes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::StreamExt as _;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpSocket},
};

use crate::{
    Advice, Client, Error, Method, NodeUrl, Outcome, Request, Timeouts,
    request::escape_target,
    segment,
    stream::{ResumeScope, StreamItem, Update},
};

/// A server that reads the head of each request, responds and closes the connection.
struct Mock {
    url: String,
    requests: Arc<AtomicUsize>,
}

impl Mock {
    /// `respond` gets the number of earlier requests, and the head of this one.
    async fn start(
        after: Duration,
        respond: impl Fn(usize, &str) -> String + Send + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let requests = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&requests);
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let (mut socket, mut head) = (BufReader::new(socket), String::new());
                while socket.read_line(&mut head).await.unwrap() > 2 {}
                let response = respond(count.fetch_add(1, Ordering::SeqCst), &head);
                tokio::time::sleep(after).await;
                socket.write_all(response.as_bytes()).await.ok();
            }
        });
        Self { url, requests }
    }

    async fn replying(status: &'static str, body: &'static str) -> Self {
        Self::start(Duration::ZERO, move |_, _| response(status, body)).await
    }

    /// Serves `connections` streams. Each has one event with the id 7, whose data is the request's
    /// `Last-Event-ID` or 0.
    async fn streaming(connections: usize) -> Self {
        Self::start(Duration::ZERO, move |earlier, head| {
            let id = head.lines().find_map(|line| line.strip_prefix("last-event-id: "));
            let event = format!("id: 7\ndata: {}\n\n", id.unwrap_or("0"));
            if earlier < connections { response("200 OK", &event) } else { String::new() }
        })
        .await
    }

    fn requests(&self) -> usize {
        self.requests.load(Ordering::SeqCst)
    }
}

fn response(status: &str, body: &str) -> String {
    let length = body.len();
    format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}")
}

/// Returns a URL that refuses connections, and the socket that keeps its port reserved.
fn closed() -> (String, TcpSocket) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    (format!("http://{}", socket.local_addr().unwrap()), socket)
}

fn client(urls: &[&String], next_node: Duration) -> Client {
    let timeouts = Timeouts { next_node, read: LONG, ..Timeouts::default() };
    Client::builder(urls).timeouts(timeouts).build().unwrap()
}

const SHORT: Duration = Duration::from_millis(20);
const LONG: Duration = Duration::from_secs(120);

fn write() -> Request {
    Request::new(Method::POST, "/v1/x")
}

#[tokio::test]
async fn a_late_refusal_is_reported_instead_of_unreachable_nodes() {
    let document = r#"{"detail": "there is no majority", "code": "no_quorum"}"#;
    let late = Mock::start(SHORT * 10, move |_, _| response("503 Unavailable", document)).await;
    let ((second, _kept), (third, _kept_too)) = (closed(), closed());
    let error = client(&[&late.url, &second, &third], SHORT).keys().get("a").await.unwrap_err();
    assert_eq!(error.code(), Some("no_quorum"), "{error:?}");
}

#[tokio::test]
async fn an_unresponsive_node_is_skipped() {
    let unresponsive = Mock::start(LONG, |_, _| String::new()).await;
    let other = Mock::replying("200 OK", "7").await;
    let client = client(&[&unresponsive.url, &other.url], SHORT);
    assert_eq!(client.json::<u8>(Request::get("/v1/x")).await.unwrap(), 7);
}

#[tokio::test]
async fn a_write_without_a_response_is_unknown_and_is_not_sent_again() {
    let broken = Mock::start(Duration::ZERO, |_, _| String::new()).await;
    let other = Mock::replying("200 OK", "7").await;
    let error = client(&[&broken.url, &other.url], SHORT).send(write()).await.unwrap_err();
    assert_eq!((error.outcome(), error.advice()), (Outcome::Unknown, Advice::SameRequestIdOnly));
    assert_eq!((broken.requests(), other.requests()), (1, 0));
}

#[tokio::test]
async fn later_requests_avoid_a_node_that_lost_a_write() {
    let broken = Mock::start(Duration::ZERO, |_, _| String::new()).await;
    let other = Mock::replying("200 OK", "7").await;
    let client = client(&[&broken.url, &other.url], SHORT);
    client.send(write()).await.unwrap_err();
    assert_eq!(client.send(write()).await.unwrap().body, "7");
}

#[tokio::test]
async fn a_write_skips_unreachable_and_draining_nodes() {
    let document = r#"{"code": "draining", "outcome": "not_done"}"#;
    let draining = Mock::replying("503 Unavailable", document).await;
    let ((unreachable, _kept), other) = (closed(), Mock::replying("200 OK", "7").await);
    let client = client(&[&unreachable, &draining.url, &other.url], SHORT);
    assert_eq!(client.send(write()).await.unwrap().body, "7");
}

#[tokio::test]
async fn a_proxy_timeout_leaves_a_write_unknown() {
    let proxy = Mock::replying("504 Gateway Timeout", "<html>").await;
    let client = client(&[&proxy.url], SHORT);
    assert_eq!(client.send(write()).await.unwrap_err().outcome(), Outcome::Unknown);
    assert_eq!(client.members().await.unwrap_err().outcome(), Outcome::NotDone);
}

#[tokio::test]
async fn an_early_refusal_of_a_large_body_is_read() {
    let node = Mock::replying("413 Payload Too Large", r#"{"code": "too_large"}"#).await;
    let error =
        client(&[&node.url], SHORT).send(write().body(vec![0; 64 << 20])).await.unwrap_err();
    assert_eq!(error.code(), Some("too_large"), "{error:?}");
}

#[tokio::test]
async fn a_path_cannot_change_the_server() {
    let (url, _kept) = closed();
    let request = Request::get(format!("@{}/", url.trim_start_matches("http://")));
    let error = client(&[&url], SHORT).send(request).await.unwrap_err();
    assert!(matches!(error, Error::Invalid(_)), "{error:?}");
}

/// Returns the first item after the first connection has ended.
async fn after_reconnect(nodes: &[Mock], ids: ResumeScope) -> String {
    let urls: Vec<_> = nodes.iter().map(|node| &node.url).collect();
    let mut stream = client(&urls, LONG).events(Request::get("/v1/events"), ids);
    while stream.next().await.unwrap().unwrap() != StreamItem::Disconnected {}
    match stream.next().await.unwrap().unwrap() {
        StreamItem::Events(events) => format!("after {}", events[0].data),
        other => format!("{other:?}"),
    }
}

#[tokio::test]
async fn a_node_local_stream_resumes_only_on_the_same_node() {
    let nodes = [Mock::streaming(2).await];
    assert_eq!(after_reconnect(&nodes, ResumeScope::SameNode).await, "after 7");
    let nodes = [Mock::streaming(1).await, Mock::streaming(1).await];
    assert_eq!(after_reconnect(&nodes, ResumeScope::SameNode).await, "Restarted");
}

#[tokio::test]
async fn a_cluster_wide_stream_resumes_on_another_node() {
    let nodes = [Mock::streaming(1).await, Mock::streaming(1).await];
    assert_eq!(after_reconnect(&nodes, ResumeScope::AnyNode).await, "after 7");
}

#[tokio::test]
async fn a_stream_of_current_state_reconnects_without_an_id() {
    assert_eq!(after_reconnect(&[Mock::streaming(2).await], ResumeScope::None).await, "after 0");
}

#[tokio::test]
async fn a_watch_yields_changes_and_gaps_until_the_node_has_finished() {
    let events = "event: ready\ndata: {}\n\ndata: 1\n\nevent: lag\ndata: {}\n\ndata: 2\n\n\
                  event: end\ndata: {\"reason\": \"finished\"}\n\n";
    let node = Mock::replying("200 OK", events).await;
    let client = client(&[&node.url], LONG);
    let watch = client.watch::<u8>(Request::get("/v1/x"), ResumeScope::AnyNode).await.unwrap();
    let updates: Vec<_> = watch.map(Result::unwrap).collect().await;
    assert_eq!(updates, [Update::Next(1), Update::Gap, Update::Next(2)]);
}

#[test]
fn reserved_characters_in_a_segment_are_escaped() {
    assert_eq!(segment("a/*/c d"), "a%2F%2A%2Fc%20d");
    assert_eq!(segment("grün"), "gr%C3%BCn");
}

#[test]
fn dot_segments_are_escaped_only_in_the_path() {
    assert_eq!(escape_target("/v1/caches/./..?a=./.."), "/v1/caches/%FF./%FF..?a=./..");
    assert_eq!(escape_target("/v1/kv/a%2F..%2Fb/..."), "/v1/kv/a%2F..%2Fb/...");
}

#[test]
fn a_url_is_accepted_as_people_type_it() {
    for (typed, url) in [
        (" HTTPS://n1@10.0.0.1:4900/\n", "https://n1@10.0.0.1:4900"),
        ("n1@[::1]:4900", "https://n1@[::1]:4900"),
        ("localhost:4900/#token=a", "http://localhost:4900"),
        ("https://purlin.example", "https://purlin.example"),
    ] {
        assert_eq!(typed.parse::<NodeUrl>().unwrap().as_str(), url);
    }
    for bad in ["", "x:99999", "x:", "http://n1@x:1", "https://me:secret@x:1", "x:1?a", "a b:1"] {
        assert!(bad.parse::<NodeUrl>().is_err(), "{bad}");
    }
}

#[test]
fn debug_output_and_errors_omit_the_token() {
    let builder = || Client::builder(["127.0.0.1:1/#token=secret"]);
    let shown = [
        format!("{:?}", builder().token("secret")),
        format!("{:?}", builder().token("secret").build().unwrap()),
        format!("{:?}", builder().token("secret\u{1}").build().unwrap_err()),
        format!("{:?}", builder().token_file("secret").build().unwrap_err()),
    ];
    assert!(!shown.concat().contains("secret"), "{shown:?}");
}

#[tokio::test]
async fn the_path_of_a_url_precedes_that_of_each_request() {
    let echo = |_, head: &str| response("200 OK", head.lines().next().unwrap());
    let mock = Mock::start(Duration::ZERO, echo).await;
    let client = Client::builder([format!("{}/admin/purlin/", mock.url)]).build().unwrap();
    let response = client.send(Request::new(Method::GET, "/v1/members")).await.unwrap();
    assert_eq!(response.body, "GET /admin/purlin/v1/members HTTP/1.1");
}

#[tokio::test]
async fn a_replaced_token_file_is_read_after_a_refusal() {
    let check = |_, head: &str| match head.contains("Bearer second") {
        true => response("200 OK", ""),
        false => response("401 Unauthorized", ""),
    };
    let mock = Mock::start(Duration::ZERO, check).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "first").unwrap();
    let client = Client::builder([&mock.url]).token_file(&file).build().unwrap();
    let send = || client.send(Request::new(Method::POST, "/v1/x"));
    send().await.unwrap_err();
    std::fs::write(&file, "second").unwrap();
    send().await.unwrap();
    send().await.unwrap();
    assert_eq!(mock.requests(), 4);
}
