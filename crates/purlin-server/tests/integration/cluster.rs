//! An in-process test cluster with an HTTP server per node, and a client for event streams.

pub(crate) mod carts;

use std::{future::Future, sync::Mutex, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use purlin::{DevAuthority, Node};
use purlin_server::{HttpConfig, Server, Token};
use reqwest::{Method, StatusCode};
use serde_json::Value;

/// The token of every node here.
pub(crate) const TOKEN: &str = "test-token-0123456789-abcdef";

/// The timeout of every wait. It is generous because loaded machines are slow.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Polls `poll` until it returns `Some`. Panics on timeout.
pub(crate) async fn eventually<T, F: Future<Output = Option<T>>>(
    what: &str,
    mut poll: impl FnMut() -> F,
) -> T {
    let found = async {
        loop {
            if let Some(found) = poll().await {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, found)
        .await
        .unwrap_or_else(|_| panic!("timed out waiting until {what}"))
}

/// One server-sent event.
#[derive(Debug, Clone)]
pub(crate) struct Event {
    pub(crate) name: String,
    pub(crate) id: Option<String>,
    pub(crate) data: Value,
}

impl Event {
    /// The payload bytes of a `message`.
    pub(crate) fn payload(&self) -> Vec<u8> {
        match (self.data["payload"].as_str(), self.data["payload_base64"].as_str()) {
            (Some(text), None) => text.as_bytes().to_vec(),
            (None, Some(text)) => STANDARD.decode(text).unwrap(),
            both => panic!("exactly one payload: {both:?}"),
        }
    }
}

/// Reads events from a response.
pub(crate) struct SseReader {
    chunks: std::pin::Pin<Box<dyn Stream<Item = reqwest::Result<Bytes>> + Send>>,
    text: Vec<u8>,
    at: usize,
    /// The id of the first event that had one.
    pub(crate) first_id: Option<String>,
}

impl SseReader {
    pub(crate) fn new(response: reqwest::Response) -> Self {
        Self { chunks: Box::pin(response.bytes_stream()), text: Vec::new(), at: 0, first_id: None }
    }

    /// The next event; `None` when the connection has ended.
    pub(crate) async fn next(&mut self) -> Option<Event> {
        tokio::time::timeout(TIMEOUT, self.read()).await.expect("an event within a minute")
    }

    async fn read(&mut self) -> Option<Event> {
        loop {
            if let Some(end) = self.text[self.at..].windows(2).position(|pair| pair == b"\n\n") {
                let block = String::from_utf8(self.text[self.at..self.at + end].to_vec()).unwrap();
                self.at += end + 2;
                if self.at > 1 << 20 {
                    self.text.drain(..self.at);
                    self.at = 0;
                }
                if let Some(event) = parse(&block) {
                    if self.first_id.is_none() {
                        self.first_id.clone_from(&event.id);
                    }
                    return Some(event);
                }
                continue;
            }
            self.text.extend_from_slice(&self.chunks.next().await?.ok()?);
        }
    }
}

fn parse(block: &str) -> Option<Event> {
    let field =
        |name: &str| block.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    Some(Event {
        name: field("event")?.to_owned(),
        id: field("id").map(str::to_owned),
        data: serde_json::from_str(field("data")?).unwrap(),
    })
}

/// A cluster of nodes n1, n2, ..., by default each in its own zone. If it is dropped without
/// `stop`, the nodes run until the runtime shuts down.
pub(crate) struct TestCluster {
    nodes: Vec<Node>,
    servers: Mutex<Vec<Option<Server>>>,
    urls: Vec<String>,
    pub(crate) http: reqwest::Client,
    pub(crate) authority: DevAuthority,
}

impl TestCluster {
    pub(crate) async fn start(count: usize) -> Self {
        Self::start_with(count, |_| {}).await
    }

    pub(crate) async fn start_with(count: usize, tune: fn(&mut HttpConfig)) -> Self {
        Self::start_in(count, tune, None).await
    }

    /// As [`TestCluster::start`], with each node's data in a folder of `dir`.
    pub(crate) async fn start_durable(count: usize, dir: &std::path::Path) -> Self {
        Self::start_in(count, |_| {}, Some(dir)).await
    }

    /// As [`TestCluster::start_durable`], and the first `voters` nodes vote in groups. The first two are in
    /// one zone.
    pub(crate) async fn start_with_voters(
        count: usize,
        voters: usize,
        dir: &std::path::Path,
    ) -> Self {
        let names: Vec<String> = (1..=voters).map(|n| format!("n{n}")).collect();
        let cluster = Self::start_as(count, |_| {}, Some(dir), Some(names.join(","))).await;
        for at in 0..count {
            let url = format!("{}/v1/kv?limit=1", cluster.url(at));
            eventually("a leader is elected", async || {
                (cluster.try_get(&url).await.0 == StatusCode::OK).then_some(())
            })
            .await;
        }
        cluster
    }

    async fn start_in(
        count: usize,
        tune: fn(&mut HttpConfig),
        dir: Option<&std::path::Path>,
    ) -> Self {
        Self::start_as(count, tune, dir, None).await
    }

    async fn start_as(
        count: usize,
        tune: fn(&mut HttpConfig),
        dir: Option<&std::path::Path>,
        voters: Option<String>,
    ) -> Self {
        let mut cluster = Self {
            authority: DevAuthority::new().unwrap(),
            nodes: Vec::new(),
            servers: Mutex::default(),
            urls: Vec::new(),
            http: reqwest::Client::builder().no_proxy().build().unwrap(),
        };
        purlin_server::install_metrics().unwrap();
        for at in 1..=count {
            let mut config = HttpConfig::new("127.0.0.1:0".parse().unwrap())
                .with_token(Token::new(TOKEN).unwrap());
            tune(&mut config);
            let bound = purlin_server::bind(config).await.unwrap();
            let addr = bound.local_addr();
            let seeds = cluster
                .nodes
                .iter()
                .map(|node: &Node| node.cluster().view().get(&node.id().name).unwrap().addr());
            let seeds = seeds.collect::<Vec<_>>();
            let zone = if at == 2 && voters.is_some() { 1 } else { at };
            let start = async || {
                let builder = match dir {
                    Some(dir) => Node::builder().data_dir(dir.join(format!("n{at}"))),
                    None => Node::builder(),
                };
                let builder = match &voters {
                    // Use WAN timing: a busy machine can stall threads for longer than the election
                    // timeout of a local network.
                    Some(voters) => {
                        builder.set("raft.voters", voters.clone()).set("raft.timing", "wan")
                    }
                    None => builder,
                };
                builder
                    .name(format!("n{at}"))
                    .cluster_name("test")
                    .zone(format!("zone-n{zone}"))
                    .dev(&cluster.authority)
                    .join(seeds.clone())
                    .http_addr(addr)
                    .start()
                    .await
                    .ok()
            };
            // Retry: an earlier node in this process locks its data directory until its last task
            // exits.
            let node = eventually("the node starts", start).await;
            cluster.servers.get_mut().unwrap().push(Some(bound.serve(node.clone())));
            cluster.nodes.push(node);
            cluster.urls.push(format!("http://{addr}"));
        }
        cluster
    }

    pub(crate) fn node(&self, at: usize) -> &Node {
        &self.nodes[at]
    }

    pub(crate) fn url(&self, at: usize) -> &str {
        &self.urls[at]
    }

    pub(crate) fn urls(&self) -> impl Iterator<Item = &str> {
        self.urls.iter().map(String::as_str)
    }

    /// Waits until every node sees all nodes as alive and as cache hosts.
    pub(crate) async fn all_alive(&self) {
        for node in &self.nodes {
            node.cluster().wait_for_members(self.nodes.len(), TIMEOUT).await.unwrap();
            eventually("the caches know all nodes", async || {
                (node.caches().hosts().len() == self.nodes.len()).then_some(())
            })
            .await;
        }
    }

    /// Sends a request to node `at`. Returns the status and the body.
    pub(crate) async fn send(
        &self,
        at: usize,
        method: Method,
        path: &str,
        body: impl Into<reqwest::Body>,
    ) -> (StatusCode, Value) {
        let request = self.http.request(method, format!("{}{path}", self.urls[at])).body(body);
        let response = request.send().await.unwrap();
        let status = response.status();
        let bytes = response.bytes().await.unwrap();
        let raw = || Value::String(String::from_utf8_lossy(&bytes).into_owned());
        (status, serde_json::from_slice(&bytes).unwrap_or_else(|_| raw()))
    }

    pub(crate) async fn try_get(&self, url: &str) -> (StatusCode, Value) {
        let response = self.http.get(url).send().await.unwrap();
        (response.status(), response.json().await.unwrap())
    }

    pub(crate) async fn get(&self, url: &str) -> Value {
        let (status, body) = self.try_get(url).await;
        assert_eq!(status, StatusCode::OK, "{url}: {body}");
        body
    }

    pub(crate) async fn post(&self, at: usize, path: &str, body: &[u8]) -> Value {
        let (status, body) = self.send(at, Method::POST, path, body.to_vec()).await;
        assert_eq!(status, StatusCode::OK, "{path}: {body}");
        body
    }

    /// Subscribes on node `at`, and waits until the subscription has reached every node.
    ///
    /// Returns the `ready` event too.
    pub(crate) async fn subscribe(&self, at: usize, path: &str) -> (SseReader, Event) {
        eventually("all nodes have the subscription", async || {
            let mut stream = self.open(at, path).await;
            let ready = stream.next().await.unwrap();
            assert_eq!(ready.name, "ready", "{}", ready.data);
            (ready.data["everywhere"] == true).then_some((stream, ready))
        })
        .await
    }

    pub(crate) async fn open(&self, at: usize, path: &str) -> SseReader {
        self.open_after(at, path, None).await
    }

    pub(crate) async fn open_after(
        &self,
        at: usize,
        path: &str,
        last_id: Option<&str>,
    ) -> SseReader {
        self.try_open(at, path, last_id)
            .await
            .unwrap_or_else(|(status, body)| panic!("{path}: {status} {body}"))
    }

    pub(crate) async fn try_open(
        &self,
        at: usize,
        path: &str,
        last_id: Option<&str>,
    ) -> Result<SseReader, (StatusCode, Value)> {
        let mut request = self.http.get(format!("{}{path}", self.urls[at]));
        if let Some(id) = last_id {
            request = request.header("last-event-id", id);
        }
        let response = request.send().await.unwrap();
        if response.status() != StatusCode::OK {
            return Err((response.status(), response.json().await.unwrap()));
        }
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        Ok(SseReader::new(response))
    }

    /// Stops one node's HTTP server. The node keeps running.
    pub(crate) async fn shutdown_http(&self, at: usize) {
        let server = self.servers.lock().unwrap()[at].take().expect("it was running");
        server.shutdown().await;
    }

    /// Stops one node gracefully, starting with its HTTP server.
    pub(crate) async fn stop_node(&self, at: usize) {
        self.shutdown_http(at).await;
        self.nodes[at].shutdown().await;
    }

    pub(crate) async fn stop(self) {
        for at in 0..self.nodes.len() {
            let server = self.servers.lock().unwrap()[at].take();
            if let Some(server) = server {
                server.shutdown().await;
            }
        }
        for node in &self.nodes {
            node.shutdown().await;
        }
    }
}
