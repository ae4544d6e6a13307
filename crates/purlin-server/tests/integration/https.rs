//! Tests HTTPS and HTTP/2, the bounds on clients, and live limits, over real sockets.

use std::{fs, net::SocketAddr, sync::Arc, time::Duration};

use axum::http::{Request, Response, request::Builder};
use bytes::Bytes;
use h2::{RecvStream, client::SendRequest};
use purlin::{
    DevAuthority, Node,
    core::{Clock as _, SystemClock},
    net::ServerCertificate,
    process::SpawnOptions,
    settings::Change,
};
use purlin_server::{HttpConfig, Server, Token};
use serde_json::Value;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::{
    TlsConnector,
    client::TlsStream,
    rustls::{
        self, ClientConfig, RootCertStore,
        pki_types::{CertificateDer, pem::PemObject as _},
    },
};

use crate::cluster::{TOKEN, carts::Cart, eventually};

const WITHIN: Duration = Duration::from_secs(120);

/// The HTTP/2 preface and an empty SETTINGS frame.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// A node that serves HTTPS with a certificate for the name `n1`.
struct Site {
    node: Node,
    addr: SocketAddr,
    authority: DevAuthority,
    dir: tempfile::TempDir,
    _server: Server,
}

impl Site {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let authority = DevAuthority::in_dir(dir.path()).unwrap();
        authority.store_for("n1", dir.path()).unwrap();
        let [cert, key] = ["node.pem", "node.key"].map(|name| dir.path().join(name));
        let certificate = ServerCertificate::from_pem_files(&cert, &key, SystemClock::new().wall());
        let config = HttpConfig::new(([127, 0, 0, 1], 0).into());
        let bound =
            purlin_server::bind(config.with_token(Token::new(TOKEN).unwrap())).await.unwrap();
        let addr = bound.local_addr();
        let builder = Node::builder().name("n1").dev(&authority).set("http.tls", "true");
        let node = builder.http_addr(addr).start().await.unwrap();
        let _server = bound.tls(certificate.unwrap()).follow_settings().serve(node.clone());
        Self { node, addr, authority, dir, _server }
    }

    async fn set(&self, key: &str, value: &str) {
        self.node.settings().change(Change::set(key, value)).await.unwrap();
    }

    async fn tcp(&self) -> TcpStream {
        TcpStream::connect(self.addr).await.unwrap()
    }

    async fn tls(&self, protocol: &str) -> TlsStream<TcpStream> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(self.dir.path().join("ca.pem")).unwrap()).unwrap();
        #[expect(deprecated, reason = "the provider of purlin-net")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(provider);
        let builder = builder.with_safe_default_protocol_versions().unwrap();
        let mut config = builder.with_root_certificates(roots).with_no_client_auth();
        config.alpn_protocols = vec![protocol.into()];
        let connector = TlsConnector::from(Arc::new(config));
        connector.connect("n1".try_into().unwrap(), self.tcp().await).await.unwrap()
    }

    async fn http2(&self) -> Http2 {
        let (sender, connection) = h2::client::handshake(self.tls("h2").await).await.unwrap();
        tokio::spawn(connection);
        Http2 { sender, addr: self.addr }
    }

    async fn presented(&self) -> CertificateDer<'static> {
        self.tls("h2").await.get_ref().1.peer_certificates().unwrap()[0].clone()
    }

    /// Waits until a rejection is counted. All tests of this process share the counters.
    async fn wait_for_rejection(&self, reason: &str) {
        self.set("http.head_timeout", "60s").await;
        let (client, series) =
            (self.http2().await, format!("rejections_total{{reason=\"{reason}\"}}"));
        eventually(&series, async || {
            client.get("/metrics").await.1.contains(&series).then_some(())
        })
        .await;
    }
}

struct Http2 {
    sender: SendRequest<Bytes>,
    addr: SocketAddr,
}

impl Http2 {
    fn request(&self, method: &str, path: &str) -> Builder {
        Request::builder().method(method).uri(format!("https://{}{path}", self.addr))
    }

    /// Sends `request`. Without a `body`, the request never ends.
    async fn open(&self, request: Builder, body: Option<&str>) -> Response<RecvStream> {
        let mut sender = self.sender.clone().ready().await.unwrap();
        let (response, mut upload) =
            sender.send_request(request.body(()).unwrap(), body == Some("")).unwrap();
        if let Some(body) = body.filter(|body| !body.is_empty()) {
            upload.send_data(Bytes::from(body.to_owned()), true).unwrap();
        }
        timeout(WITHIN, response).await.unwrap().unwrap()
    }

    async fn send(&self, request: Builder, body: Option<&str>) -> (u16, String) {
        let mut response = self.open(request, body).await;
        (response.status().as_u16(), read_until(response.body_mut(), None).await)
    }

    async fn get(&self, path: &str) -> (u16, String) {
        self.send(self.request("GET", path), Some("")).await
    }

    async fn post(&self, path: &str, body: &str) -> (u16, String) {
        let request = self.request("POST", path).header("authorization", format!("Bearer {TOKEN}"));
        self.send(request, Some(body)).await
    }

    async fn subscribe(&self) -> Response<RecvStream> {
        self.open(self.request("GET", "/v1/topics/news/stream"), Some("")).await
    }
}

/// Reads up to `marker`, or to the end.
async fn read_until(body: &mut RecvStream, marker: Option<&str>) -> String {
    let mut text = String::new();
    while !marker.is_some_and(|marker| text.contains(marker))
        && let Some(Ok(chunk)) = timeout(WITHIN, body.data()).await.unwrap()
    {
        body.flow_control().release_capacity(chunk.len()).unwrap();
        text += &String::from_utf8_lossy(&chunk);
    }
    text
}

/// Sends `bytes`, and returns what arrives until the node closes the connection.
async fn exchange(mut stream: impl AsyncRead + AsyncWrite + Unpin, bytes: &[u8]) -> String {
    // The node may close the connection before it has read everything.
    stream.write_all(bytes).await.ok();
    stream.flush().await.ok();
    let mut reply = Vec::new();
    timeout(WITHIN, stream.read_to_end(&mut reply)).await.expect("the node closes").ok();
    String::from_utf8_lossy(&reply).into_owned()
}

/// Encodes an HTTP/2 frame.
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

#[track_caller]
fn assert_reply((status, body): (u16, String), expected: u16, text: &str) {
    assert!(status == expected && body.contains(text), "{status} {body:.500}");
}

#[tokio::test]
async fn an_https_port_serves_both_versions_of_http() {
    let site = Site::start().await;
    let (status, body) = site.http2().await.get("/v1/node").await;
    let node: Value = serde_json::from_str(&body).unwrap();
    assert_eq!(node["labels"]["purlin.http_url"], format!("https://{}", site.addr), "{status}");
    let request = b"GET /v1/node HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
    let reply = exchange(site.tls("http/1.1").await, request).await;
    assert!(reply.starts_with("HTTP/1.1 200"), "{reply}");
}

#[tokio::test]
async fn plain_http_on_an_https_port_gets_the_right_url() {
    let site = Site::start().await;
    let reply = exchange(site.tcp().await, b"GET /v1/node HTTP/1.1\r\nhost: n1:49\r\n\r\n").await;
    assert!(reply.starts_with("HTTP/1.1 400") && reply.contains("use https://n1:49"), "{reply}");
    site.wait_for_rejection("plain_http").await;
}

#[tokio::test]
async fn a_renewed_certificate_is_used_without_ending_connections() {
    let site = Site::start().await;
    let (open, first) = (site.http2().await, site.presented().await);
    fs::remove_file(site.dir.path().join("node.pem")).unwrap();
    site.authority.store_for("n1", site.dir.path()).unwrap();
    eventually("the new certificate", async || (site.presented().await != first).then_some(()))
        .await;
    assert_eq!(open.get("/v1/node").await.0, 200);
}

#[test]
fn an_unusable_renewal_keeps_the_previous_certificate() {
    let (dir, now) = (tempfile::tempdir().unwrap(), SystemClock::new().wall());
    let authority = DevAuthority::new().unwrap();
    authority.store_for("n1", dir.path()).unwrap();
    let [cert, key] = ["node.pem", "node.key"].map(|name| dir.path().join(name));
    let certificate = ServerCertificate::from_pem_files(&cert, &key, now).unwrap();
    let refusal = |now| {
        assert!(!certificate.reload_if_changed(now).unwrap(), "the files have not settled");
        certificate.reload_if_changed(now).unwrap_err().to_string()
    };
    let old_key = fs::read(&key).unwrap();
    authority.store_for("n2", dir.path()).unwrap();
    assert!(refusal(purlin::core::WallTime::from_millis(u64::MAX)).contains("expired on"));
    fs::write(&key, old_key).unwrap();
    assert!(refusal(now).contains("is not the key of the certificate"));
    assert_eq!(certificate.summary().names, ["n1"]);
}

#[tokio::test]
async fn concurrent_http2_requests_count_towards_the_connection_limit() {
    let site = Site::start().await;
    site.set("http.connections_max", "10").await;
    let (client, mut streams) = (site.http2().await, Vec::new());
    for _ in 0..10 {
        streams.push(client.subscribe().await);
    }
    assert_reply(client.get("/v1/node").await, 503, "too_many_connections");
    site.node.pubsub().publish("news", "hello").unwrap();
    for stream in &mut streams {
        assert!(read_until(stream.body_mut(), Some("hello")).await.contains("hello"));
    }
    drop(streams);
    eventually("a free slot", async || (client.get("/v1/node").await.0 == 200).then_some(())).await;
}

#[tokio::test]
async fn an_operator_can_raise_the_limit_that_idle_clients_have_filled() {
    let site = Site::start().await;
    site.set("http.connections_max", "8").await;
    let mut idle = Vec::new();
    for _ in 0..200 {
        idle.push(site.tcp().await);
    }
    assert_reply(site.http2().await.get("/v1/node").await, 503, "http.connections_max");
    let raise = r#"{"values": {"http.connections_max": 300}}"#;
    assert_reply(site.http2().await.post("/v1/settings", raise).await, 200, "\"to\":\"300\"");
    assert_eq!(site.http2().await.get("/v1/node").await.0, 200);
    site.wait_for_rejection("displaced").await;
}

#[tokio::test]
async fn slow_and_idle_clients_are_disconnected() {
    let site = Site::start().await;
    // Handshakes of the test's own clients must succeed on a busy machine.
    site.set("http.head_timeout", "3s").await;
    // `GET https://localhost/v1/events`, then the start of a second head.
    let events = frame(1, 5, 1, b"\x82\x87\x04\x0a/v1/events\x01\x09localhost");
    let unfinished = [PREFACE, &events, &frame(1, 0, 3, b"\x82")].concat();
    let (.., slow_head) = tokio::join!(
        async { exchange(site.tcp().await, b"").await },
        async { exchange(site.tcp().await, b"\x16\x03\x01\x02\x00").await },
        async { exchange(site.tls("h2").await, b"").await },
        async { exchange(site.tls("h2").await, PREFACE).await },
        async { exchange(site.tls("h2").await, &unfinished).await },
        async { exchange(site.tls("http/1.1").await, b"GET /v1/node HT").await },
    );
    assert!(slow_head.starts_with("HTTP/1.1 408") && slow_head.contains("http.head_timeout"));
    for reason in ["idle", "handshake_timeout", "ping_timeout", "head_timeout"] {
        site.wait_for_rejection(reason).await;
    }
}

#[tokio::test]
async fn a_request_with_too_many_headers_is_refused() {
    let site = Site::start().await;
    let head = format!("GET /v1/node HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(100_000));
    let reply = exchange(site.tls("http/1.1").await, head.as_bytes()).await;
    assert!(reply.starts_with("HTTP/1.1 431") && reply.contains("100 headers"), "{reply}");

    let client = site.http2().await;
    let request = (0..101).fold(client.request("GET", "/v1/node"), |it, _| it.header("a", "b"));
    assert_reply(client.send(request, Some("")).await, 431, "100 headers");

    // Each byte is the header `accept-encoding: gzip, deflate` of the static table.
    let more = frame(9, 0, 1, &[0x90; 10_000]).repeat(10);
    let flood = [PREFACE, &frame(1, 1, 1, b"\x82\x87\x84"), &more].concat();
    site.set("http.head_timeout", "1h").await;
    exchange(site.tls("h2").await, &flood).await;
    site.wait_for_rejection("head_too_large").await;
    site.wait_for_rejection("malformed").await;
}

#[tokio::test]
async fn deeply_nested_json_is_refused() {
    let site = Site::start().await;
    let deep = format!("{{\"values\":{}{}}}", "[".repeat(100_000), "]".repeat(100_000));
    let client = site.http2().await;
    assert_reply(client.post("/v1/settings", &deep).await, 422, "recursion limit");
    assert_reply(client.post("/v1/jobs", &deep).await, 422, "128 levels");
}

/// curl discards a response if the server resets the stream during the upload.
#[tokio::test]
async fn a_refused_http2_upload_is_not_reset() {
    let site = Site::start().await;
    let mut client = site.http2().await;
    let request = client.request("POST", "/v1/nowhere").body(()).unwrap();
    let (response, mut upload) = client.sender.send_request(request, false).unwrap();
    let mut response = response.await.unwrap();
    assert!(read_until(response.body_mut(), None).await.contains("no_such_route"));
    // A reset would arrive before this response.
    assert_eq!(client.get("/v1/node").await.0, 200);
    upload.send_data(Bytes::from_static(b"late"), true).unwrap();
}

#[tokio::test]
async fn changed_limits_apply_to_the_next_request() {
    let site = Site::start().await;
    let client = site.http2().await;
    let _open = client.subscribe().await;
    site.set("http.streams_max", "1").await;
    assert_reply(client.get("/v1/events").await, 503, "all 1 event streams");

    site.set("http.body_timeout", "1s").await;
    let endless = client.send(client.request("POST", "/v1/topics/news"), None).await;
    assert_reply(endless, 408, "within 1 s");

    site.set("http.requests_per_second", "1").await;
    let twice = async || tokio::join!(client.get("/v1/topics"), client.get("/v1/topics"));
    let refused = async || Some(twice().await.1).filter(|(status, _)| *status != 200);
    assert_reply(eventually("a refusal", refused).await, 503, "http.requests_per_second");
    assert_eq!(client.get("/v1/node").await.0, 200);

    site.set("limits.processes_max", "1").await;
    let spawn = || site.node.processes().spawn::<Cart>((), SpawnOptions::default());
    let (_first, second) = (spawn().await, spawn().await);
    assert!(second.is_err_and(|error| error.to_string().contains("the limit is 1")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_browser_opens_more_than_six_streams_beside_the_console() {
    let Some(browser) = crate::console::browser() else { return };
    let site = Site::start().await;
    let page = browser.open("about:blank");
    page.accept_any_certificate();
    page.navigate(&format!("https://{}/", site.addr));
    page.wait_for_text("#members", "n1");
    let protocol = page.eval("performance.getEntriesByType('navigation')[0].nextHopProtocol");
    assert_eq!(protocol, "h2");
    let opened = page.eval(
        "globalThis.seen = { ready: 0, message: 0 };
         Array.from({ length: 20 }, (_, n) => new EventSource(`/v1/topics/news/stream?buffer=${n + 1}`))
           .map((source) => Object.keys(seen).map((name) => source.addEventListener(name, () => seen[name]++)))
           .length",
    );
    assert_eq!(opened, 20);
    page.until("all streams are open", "seen.ready === 20");
    site.node.pubsub().publish("news", "hello").unwrap();
    page.until("all streams have the message", "seen.message === 20");
    assert_eq!(page.errors(), [""; 0]);
}
