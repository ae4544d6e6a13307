//! The HTTP sink against a recording server, and the HTTP source against a plain client.

use std::{collections::VecDeque, fs, net::SocketAddr, path::Path, sync::Arc};

use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use futures_util::future::join_all;
use http_body_util::{BodyExt as _, Full};
use hyper::{Request, Response, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use purlin_connectors::{CloudEvents, HttpSink, HttpSource};
use purlin_fixtures::own_address;
use purlin_pipeline_engine::{
    Batch, Failure, FailureKind, Message, Pipeline, Sink, State,
    conformance::{Ability, Case, Proxy, SinkSystem, System, check_sink},
    testing::{Fault, TestRun, TestSink, eventually},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

#[derive(Default)]
struct Recorded {
    accepted: Vec<Request<Bytes>>,
    /// The statuses of the next responses.
    statuses: VecDeque<u16>,
    /// The body of the responses.
    page: Option<&'static str>,
    is_down: bool,
}

struct Server {
    recorded: Arc<Mutex<Recorded>>,
    proxy: Proxy,
}

impl Server {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = Proxy::start(listener.local_addr().unwrap().port()).await.unwrap();
        let recorded = Arc::<Mutex<Recorded>>::default();
        let shared = Arc::clone(&recorded);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let recorded = Arc::clone(&shared);
                if !recorded.lock().is_down {
                    let service = service_fn(move |it| Self::respond(Arc::clone(&recorded), it));
                    tokio::spawn(
                        http1::Builder::new().serve_connection(TokioIo::new(stream), service),
                    );
                }
            }
        });
        Self { recorded, proxy }
    }

    async fn respond(
        recorded: Arc<Mutex<Recorded>>,
        request: Request<Incoming>,
    ) -> Result<Response<Full<Bytes>>, hyper::Error> {
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let mut recorded = recorded.lock();
        let status =
            recorded.statuses.pop_front().unwrap_or(if body == "poison" { 422 } else { 200 });
        let page = recorded.page.unwrap_or("why\n");
        recorded.accepted.extend((status == 200).then(|| Request::from_parts(head, body)));
        Ok(Response::builder().status(status).header("retry-after", "7").body(page.into()).unwrap())
    }

    fn url(&self, path: &str) -> String {
        format!("http://{}/{path}", self.proxy.address())
    }

    fn last(&self) -> Request<Bytes> {
        self.recorded.lock().accepted.pop().unwrap()
    }
}

impl System for Server {
    fn abilities(&self) -> &[Ability] {
        &[Ability::Binary, Ability::Keys, Ability::Headers, Ability::Kill, Ability::Cut]
    }

    async fn create(&self, _: &str) {}

    async fn kill(&self) {
        self.recorded.lock().is_down = true;
        self.proxy.cut();
    }

    async fn restart(&self) {
        self.recorded.lock().is_down = false;
    }

    fn proxy(&self) -> Option<&Proxy> {
        Some(&self.proxy)
    }
}

impl SinkSystem for Server {
    fn sink(&self, target: &str) -> impl Sink {
        HttpSink::new(self.url(target)).pass_header("colour").pass_header("Count")
    }

    async fn read_back(&self, target: &str) -> Vec<Message> {
        let message = |request: &Request<Bytes>| {
            let key = request.headers()["purlin-key"].as_bytes().to_vec();
            let message = Message::new(request.body().clone()).with_key(key);
            let headers = request.headers().iter();
            headers.fold(message, |it, (name, value)| {
                it.with_header(name.as_str(), value.as_bytes().to_vec())
            })
        };
        let recorded = self.recorded.lock();
        recorded.accepted.iter().filter(|it| &it.uri().path()[1..] == target).map(message).collect()
    }

    fn poison(&self) -> Option<Message> {
        Some(Message::new("poison"))
    }
}

/// A pipeline from an HTTP source to a test sink.
struct Listening {
    address: SocketAddr,
    sink: TestSink,
    run: TestRun,
}

impl Listening {
    async fn start(configure: impl FnOnce(HttpSource, SocketAddr) -> HttpSource) -> Self {
        Self::start_with(configure, |it| it).await
    }

    async fn start_with(
        configure: impl FnOnce(HttpSource, SocketAddr) -> HttpSource,
        limit: fn(Pipeline) -> Pipeline,
    ) -> Self {
        let (address, sink) = (own_address(), TestSink::default());
        let source = configure(HttpSource::new(address.to_string()), address);
        let run = TestRun::start(limit(Pipeline::read::<Message>("p", source).to(sink.clone())));
        run.until(|status| !status.partitions.is_empty()).await;
        Self { address, sink, run }
    }

    /// Returns the response to a request with these further `headers`, each of which ends with CR LF.
    async fn post(&self, headers: &str, body: impl AsRef<[u8]>) -> String {
        let length = body.as_ref().len();
        self.send(&format!("POST / HTTP/1.1\r\n{headers}content-length: {length}\r\n"), body).await
    }

    async fn send(&self, head: &str, body: impl AsRef<[u8]>) -> String {
        let (mut stream, mut response) =
            (TcpStream::connect(self.address).await.unwrap(), String::new());
        let request = format!("{head}host: test\r\nconnection: close\r\n\r\n");
        stream.write_all(&[request.as_bytes(), body.as_ref()].concat()).await.unwrap();
        stream.read_to_string(&mut response).await.ok();
        response.get("HTTP/1.1 ".len()..).unwrap_or_default().to_owned()
    }
}

fn batch(payloads: &[&'static str]) -> Batch {
    Batch::new(
        "p/http",
        payloads.iter().map(|it| Message::new(*it).with_id(format!("é{it}"))).collect(),
    )
}

#[tokio::test]
async fn the_sink_conforms() {
    let server = Server::start().await;
    check_sink(&server, Case::ALL).await;
}

#[tokio::test]
async fn the_status_decides_what_follows_a_request() {
    let server = Server::start().await;
    let sink = HttpSink::new(server.url("secret?secret"));
    for (statuses, kind) in [
        (&[302, 401, 404, 429, 502, 503][..], FailureKind::Unavailable),
        (&[409, 500], FailureKind::Failed),
        (&[400, 413, 422], FailureKind::Rejected),
    ] {
        for status in statuses {
            server.recorded.lock().statuses.push_back(*status);
            let failure = sink.write(batch(&["1"])).await.unwrap_err();
            assert_eq!(failure.kind(), kind, "{status}");
            assert_eq!(failure, failure.clone().retry_after(std::time::Duration::from_secs(7)));
            let shown = format!("{sink:?} {:?} {failure}", sink.describe());
            assert!(!shown.contains("secret"), "{shown}");
            assert_eq!(shown.ends_with(": why"), *status != 401, "{shown}");
        }
    }
}

#[tokio::test]
async fn an_error_does_not_quote_the_url_from_a_response() {
    let server = Server::start().await;
    server.recorded.lock().statuses.push_back(404);
    // The body of the response is `why`.
    let failure = HttpSink::new(server.url("?why")).write(batch(&["1"])).await.unwrap_err();
    assert!(failure.to_string().ends_with("Not Found: …"), "{failure}");
}

#[tokio::test]
async fn an_error_does_not_quote_a_configured_header_from_a_response() {
    let (server, dir) = (Server::start().await, tempfile::tempdir().unwrap());
    fs::write(dir.path().join("token"), "hush/quiet").unwrap();
    let sink = HttpSink::new(server.url("")).header("x-key", "k-1").token_file("token");
    let sink = sink.header("accept", "text/plain").checked(dir.path()).unwrap();
    server.recorded.lock().page = Some(r"text/plain, Bearer hush/quiet, hush\/quiet, k-1");
    let failure = sink.write(batch(&["poison"])).await.unwrap_err();
    assert!(failure.to_string().ends_with(r": text/plain, …, …\/…, …"), "{failure}");
}

#[tokio::test]
async fn an_empty_payload_is_posted_with_its_length() {
    let server = Server::start().await;
    HttpSink::new(server.url("")).write(batch(&[""])).await.unwrap();
    assert_eq!(server.last().headers()["content-length"], "0");
}

#[tokio::test]
async fn credentials_are_read_again_after_a_refusal() {
    let (server, dir) = (Server::start().await, tempfile::tempdir().unwrap());
    let sink = HttpSink::new(server.url("")).token_file("token").headers_file("headers");
    let sink = sink.checked(dir.path()).unwrap();
    assert_eq!(sink.write(batch(&["1"])).await.unwrap_err().kind(), FailureKind::Unavailable);
    fs::write(dir.path().join("headers"), "\u{feff}X-Api-Key: k\r\n").unwrap();
    fs::write(dir.path().join("token"), "old\n").unwrap();
    server.recorded.lock().statuses.push_back(401);
    sink.write(batch(&["1"])).await.unwrap_err();
    fs::write(dir.path().join("token"), "new\n").unwrap();
    let message = Message::new("1").with_id("é 1").with_header("x-role", "admin");
    sink.write(Batch::new("p/http", vec![message])).await.unwrap();
    let request = server.last();
    let headers = ["authorization", "x-api-key", "idempotency-key", "content-type"];
    let expected = ["Bearer new", "k", "p/http/%C3%A9%201", "application/json"];
    assert_eq!(headers.map(|name| request.headers()[name].to_str().unwrap()), expected);
    assert!(!request.headers().contains_key("x-role"));
}

#[tokio::test]
async fn a_batch_is_an_array_or_lines() {
    let server = Server::start().await;
    let (array, lines) =
        (HttpSink::new(server.url("")).array(), HttpSink::new(server.url("")).lines());
    array.write(batch(&["1.10", "{}"])).await.unwrap();
    lines.write(batch(&["1.10", "{}"])).await.unwrap();
    let (second, first) = (server.last(), server.last());
    assert_eq!([first.body(), second.body()], ["[1.10,{}]", "1.10\n{}\n"]);
    assert_eq!(first.headers()["idempotency-key"], second.headers()["idempotency-key"]);
    assert_eq!(array.write(batch(&["1,2"])).await.unwrap_err().kind(), FailureKind::Rejected);
}

#[tokio::test]
async fn a_request_is_answered_only_after_the_sink_has_its_message() {
    let source = Listening::start(|it, _| it).await;
    source.sink.faults().always(Fault::Hang);
    let headers = "idempotency-key: 7\r\npurlin-key: a%20b\r\ncookie: secret\r\nX-Colour: red\r\n";
    let mut posted = Box::pin(source.post(headers, "1.10"));
    tokio::select! {
        biased;
        response = &mut posted => panic!("answered early: {response}"),
        _ = source.run.until(|status| status.sinks[0].waiting == 1) => source.sink.faults().clear(),
    }
    assert!(posted.await.starts_with("204"));
    assert_eq!(source.run.store().counts().done, 1);
    let message = &source.sink.messages()[0];
    assert_eq!((message.id(), &message.payload()[..]), (Some("7"), &b"1.10"[..]));
    assert_eq!(message.key().unwrap(), "a b");
    assert_eq!(message.headers(), [("x-colour".to_owned(), "red".into())]);
}

#[tokio::test]
async fn a_paused_or_full_pipeline_refuses_each_request() {
    let source = Listening::start_with(|it, _| it, |it| it.in_flight(1).spill_bytes(0)).await;
    let assert_refused = async || {
        for response in join_all((0..5).map(|_| source.post("", "refused"))).await {
            assert!(
                response.starts_with("503") && response.contains("retry-after: 1"),
                "{response}"
            );
        }
    };
    source.run.set_limits(|limits| limits.is_paused = true).await;
    assert_refused().await;
    source.run.set_limits(|limits| limits.is_paused = false).await;
    source.sink.faults().always(Fault::Hang);
    let while_full = async {
        source.run.until(|status| status.sinks[0].waiting == 1).await;
        assert_refused().await;
        source.sink.faults().clear();
    };
    assert!(tokio::join!(source.post("", "1"), while_full).0.starts_with("204"));
    assert!(source.post("", "2").await.starts_with("204"));
    assert_eq!(source.run.status().await.counts.read, 2);
}

#[tokio::test]
async fn a_drain_answers_the_requests_that_wait() {
    let source = Listening::start(|it, _| it).await;
    source.run.set_limits(|limits| limits.is_paused = true).await;
    let posts = (0..5).map(|_| Box::pin(source.post("", "1")));
    let (_, _, others) = futures_util::future::select_all(posts).await;
    let (others, ()) = tokio::join!(join_all(others), source.run.drain());
    assert!(others.iter().all(|it| it.starts_with("503")), "{others:?}");
}

#[tokio::test]
async fn a_gzip_body_is_decoded_within_the_limit_and_other_encodings_are_refused() {
    let source = Listening::start(|it, _| it.body_bytes_max(100)).await;
    let gzip = |text: &str| {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        std::io::Write::write_all(&mut encoder, text.as_bytes()).unwrap();
        encoder.finish().unwrap()
    };
    for (encoding, body, status) in [
        ("gzip", gzip(&"a".repeat(101)), "413"),
        ("gzip", gzip("a")[..15].to_vec(), "400"),
        ("br", gzip("a"), "415"),
        ("gzip, gzip", gzip("a"), "415"),
        ("GZip", [gzip("a"), gzip("b")].concat(), "204"),
        ("identity", b"c".to_vec(), "204"),
    ] {
        let response = source.post(&format!("content-encoding: {encoding}\r\n"), body).await;
        assert!(response.starts_with(status), "{encoding}: {response}");
    }
    let messages = source.sink.messages();
    assert_eq!(Vec::from_iter(messages.iter().map(Message::payload)), ["ab", "c"]);
    assert_eq!(messages[0].headers(), []);
}

#[tokio::test]
async fn a_crash_answers_no_request() {
    let Listening { address, sink, run } = Listening::start(|it, _| it).await;
    sink.faults().always(Fault::Hang);
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(b"POST / HTTP/1.1\r\ncontent-length: 1\r\n\r\n1").await.unwrap();
    run.until(|status| status.sinks[0].waiting == 1).await;
    run.crash().await;
    assert_eq!(stream.read(&mut [0; 16]).await.unwrap_or(0), 0);
}

#[tokio::test]
async fn invalid_requests_reach_no_sink() {
    let source = Listening::start(|it, _| it.body_bytes_max(4).connections_max(1)).await;
    let chunked = "POST / HTTP/1.1\r\ntransfer-encoding: chunked\r\n";
    let responses = tokio::join!(
        source.send("POST / HTTP/1.1\r\ncontent-length: 100000000\r\n", ""),
        source.send(chunked, "5\r\n12345\r\n0\r\n\r\n"),
        source.send("GET / HTTP/1.1\r\n", ""),
        source.post("origin: https://example.com\r\n", "1"),
        source.post("idempotency-key:\r\n", "1"),
    );
    let statuses = <[String; 5]>::from(responses).map(|it| it[..3].to_owned());
    assert_eq!(statuses, ["413", "413", "405", "403", "400"]);
    assert_eq!(source.run.status().await.counts.read, 0);
}

#[tokio::test]
async fn an_address_that_is_in_use_is_an_error_that_heals() {
    let taken = TcpListener::bind(own_address()).await.unwrap();
    let source = HttpSource::new(taken.local_addr().unwrap().to_string());
    let run = TestRun::start(Pipeline::read::<Message>("p", source).to(TestSink::default()));
    run.until(|status| status.error.as_ref().is_some_and(|it| it.contains("cannot listen"))).await;
    drop(taken);
    run.until(|status| status.state == State::Running).await;
}

#[test]
fn invalid_options_are_refused() {
    let dir = Path::new("/");
    assert!(HttpSource::new("0.0.0.0:8080").checked(dir).unwrap_err().contains("set token_file"));
    for source in [HttpSource::new("http://a.test"), HttpSource::new("8080").connections_max(0)] {
        source.checked(dir).unwrap_err();
    }
    let sink = || HttpSink::new("http://a.test");
    let urls = ["a.test", "http://me:secret@a.test", "http://a.test:99999"].map(HttpSink::new);
    let options =
        [sink().ca_file("ca"), sink().header("content-length", "1"), sink().header("a", "\0")];
    for sink in urls.into_iter().chain(options) {
        assert!(!sink.checked(dir).unwrap_err().contains("secret"));
    }
}

#[tokio::test]
async fn a_cloud_event_crosses_https_with_a_token_that_changes() {
    let dir = tempfile::tempdir().unwrap();
    let [cert, key, accepted, sent] =
        ["cert", "key", "accepted", "sent"].map(|it| dir.path().join(it));
    fs::write(&accepted, "old").unwrap();
    fs::write(&sent, "new").unwrap();
    let source = Listening::start(|source, address| {
        let identity = rcgen::generate_simple_self_signed([address.ip().to_string()]).unwrap();
        fs::write(&cert, identity.cert.pem()).unwrap();
        fs::write(&key, identity.signing_key.serialize_pem()).unwrap();
        source.token_file(&accepted).identity_files(&cert, &key)
    });
    let source = source.await;
    let event = r#"{"id":"1","source":"/s","specversion":"1.0","subject":"\"100%\" é","type":"t","data_base64":"/wA="}"#;
    let binary = CloudEvents::binary().convert(&Message::new(event)).unwrap();
    let batch = Batch::new("p/http", vec![binary]);
    let untrusting = HttpSink::new(format!("https://{}/", source.address)).token_file(&sent);
    let sink = untrusting.clone().ca_file(&cert);
    let text = |result: Result<(), Failure>| result.unwrap_err().to_string();
    assert!(text(untrusting.write(batch.clone()).await).contains("cannot connect"));
    assert!(text(sink.write(batch.clone()).await).contains("401"));
    fs::write(&accepted, "old\nnew\n").unwrap();
    eventually("the new token to be accepted", || sink.write(batch.clone())).await;
    let received = CloudEvents::structured().convert(&source.sink.messages()[0]).unwrap();
    assert_eq!(received.payload(), event);
    assert_eq!(received.header("authorization"), None);
}
