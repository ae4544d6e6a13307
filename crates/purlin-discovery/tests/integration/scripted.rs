//! Replies that a real server gives only under load, or never should.

use std::time::Duration;

use purlin_cluster::discovery::Discovery;
use purlin_discovery::{ConsulConfig, KubernetesConfig, Source};
use purlin_fixtures::in_time;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
    time::Instant,
};

use crate::{local, next, observe};

struct Server(TcpListener);

impl Server {
    async fn bind() -> (Self, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        (Self(listener), url)
    }

    async fn kubernetes() -> (Self, Box<dyn Discovery>) {
        let ((server, url), mut config) = (Self::bind().await, KubernetesConfig::new("shop"));
        (config.url, config.namespace) = (Some(url), Some("default".into()));
        (server, observe(Source::kubernetes(config).unwrap()).await)
    }

    /// Answers the next request, whose first line must contain `expected`. The body ends when the
    /// returned connection is dropped.
    async fn reply(&self, expected: &str, status: &str, body: &str) -> TcpStream {
        let mut stream = BufReader::new(in_time(self.0.accept()).await.unwrap().0);
        let mut head = String::new();
        while stream.read_line(&mut head).await.unwrap() > 2 {}
        assert!(head.lines().next().unwrap().contains(expected), "{expected}: {head}");
        let reply = format!("HTTP/1.1 {status}\r\nconnection: close\r\n\r\n{body}");
        stream.write_all(reply.as_bytes()).await.unwrap();
        stream.into_inner()
    }

    /// Answers a list with one slice for each port. Returns the connection of the watch.
    async fn list(&self, ports: &[u16]) -> TcpStream {
        self.reply("continue= ", "200 OK", &page(ports, "")).await;
        self.reply("watch=1&resourceVersion=7", "200 OK", "").await
    }
}

fn slice(port: u16) -> Value {
    json!({
        "metadata": { "name": port.to_string() },
        "ports": [{ "name": "cluster", "port": port }],
        "endpoints": [{ "addresses": ["127.0.0.1"] }],
    })
}

fn page(ports: &[u16], cursor: &str) -> String {
    let items: Vec<_> = ports.iter().copied().map(slice).collect();
    json!({ "metadata": { "resourceVersion": "7", "continue": cursor }, "items": items })
        .to_string()
}

async fn send(watch: &mut TcpStream, kind: &str, object: &Value) {
    let line = format!("{}\n", json!({ "type": kind, "object": object }));
    watch.write_all(line.as_bytes()).await.unwrap();
}

async fn error(source: &mut dyn Discovery) -> String {
    next(source).await.unwrap_err().to_string()
}

#[tokio::test]
async fn an_expired_watch_is_followed_by_a_new_list() {
    let (server, mut source) = Server::kubernetes().await;
    let mut watch = server.list(&[2]).await;
    assert_eq!(next(&mut *source).await, Ok([local(2)].into()));
    send(&mut watch, "ERROR", &json!({ "code": 410 })).await;
    let _watch = server.list(&[3]).await;
    assert_eq!(next(&mut *source).await, Ok([local(3)].into()));
}

#[tokio::test]
async fn half_a_list_is_never_used() {
    let (server, mut source) = Server::kubernetes().await;
    let whole = page(&[2, 3], "");
    server.reply("continue= ", "200 OK", &whole[..whole.len() / 2]).await;
    assert!(error(&mut *source).await.contains("invalid reply"));
    server.reply("continue= ", "200 OK", &page(&[2], "a&b")).await;
    server.reply("continue=a%26b ", "410 Gone", "").await;
    let _watch = server.list(&[2, 3]).await;
    assert_eq!(next(&mut *source).await, Ok([local(2), local(3)].into()));
}

#[tokio::test]
async fn a_request_after_429_waits_as_long_as_the_server_asks() {
    let (server, mut source) = Server::kubernetes().await;
    let started = Instant::now();
    server.reply("", "429 Busy\r\nretry-after: 2", r#"{"message":"slow\ndown"}"#).await;
    assert!(error(&mut *source).await.ends_with("429 Too Many Requests: slow down"));
    server.list(&[2]).await;
    assert!(started.elapsed() >= Duration::from_secs(2));
}

#[tokio::test]
async fn a_deleted_service_is_an_error_and_not_an_empty_list() {
    let (server, mut source) = Server::kubernetes().await;
    let mut watch = server.list(&[2]).await;
    next(&mut *source).await.unwrap();
    send(&mut watch, "DELETED", &slice(2)).await;
    assert!(error(&mut *source).await.contains("no EndpointSlice exists"));
    send(&mut watch, "ADDED", &slice(3)).await;
    assert_eq!(next(&mut *source).await, Ok([local(3)].into()));
}

#[tokio::test]
async fn an_endless_watch_event_is_refused() {
    let (server, mut source) = Server::kubernetes().await;
    let mut watch = server.list(&[2]).await;
    next(&mut *source).await.unwrap();
    in_time(async { while watch.write_all(&[b' '; 4_096]).await.is_ok() {} }).await;
    assert!(error(&mut *source).await.contains("exceeds limit"));
}

#[tokio::test]
async fn a_consul_query_does_not_block_on_an_index_that_went_back() {
    let (server, url) = Server::bind().await;
    let _source = observe(Source::consul(ConsulConfig::new(url)).unwrap()).await;
    for (query, index) in [("true ", 9), ("index=9&wait=", 0), ("true ", 0), ("index=1&", 1)] {
        server.reply(query, &format!("200 OK\r\nx-consul-index: {index}"), "[]").await;
    }
}
