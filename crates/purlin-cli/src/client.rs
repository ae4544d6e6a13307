//! The HTTP client. It distinguishes three failures: not done, unknown outcome and unreachable.

use std::{collections::BTreeSet, path::Path, time::Duration};

use reqwest::{Method, RequestBuilder, Response, StatusCode};
use serde::{Deserialize, de::DeserializeOwned};
use tokio::{
    task::JoinSet,
    time::{Instant, timeout_at},
};

use crate::{
    args::Global,
    exit::Failure,
    files::{self, Secret},
    output::Output,
    sse::Stream,
    state::{Context, Contexts},
};

/// The HTTP endpoint of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Endpoint {
    /// `http://host:port`, no slash at the end.
    pub(crate) url: String,
    /// Bearer token, when one is known for this URL.
    pub(crate) token: Option<Secret>,
}

/// An HTTP client for a list of nodes, in order of preference.
#[derive(Debug, Clone)]
pub(crate) struct Client {
    http: reqwest::Client,
    endpoints: Vec<Endpoint>,
    chosen: bool,
    timeouts: ReadTimeouts,
    idempotency_key: Option<String>,
}

/// Timeouts for read-only requests.
#[derive(Debug, Clone, Copy)]
struct ReadTimeouts {
    /// The wait before also trying the next node. A connect timeout is not enough, because a paused
    /// process still accepts connections.
    next_after: Duration,
    /// The wait after trying the last node. A node without a majority is slow to report that.
    last_within: Duration,
}

impl Default for ReadTimeouts {
    fn default() -> Self {
        Self { next_after: Duration::from_secs(3), last_within: Duration::from_secs(15) }
    }
}

/// How long connecting may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a write may take before its outcome counts as unknown.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a download may make no progress.
const DOWNLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The delay before reopening a stream, and the number of retries while no node is reachable.
/// Together they give a node about half a minute to restart.
const REOPEN_AFTER: Duration = Duration::from_millis(250);
const REOPEN_TRIES: u32 = 120;

impl Client {
    /// Chooses the nodes: `--node` or `PURLIN_NODE`, else the selected context, else the default
    /// port. A context's token is used for other URLs only if `--cluster` names that context.
    pub(crate) fn new(global: &Global) -> Result<Self, Failure> {
        let contexts = Contexts::load()?;
        let selected = match (&global.cluster, &global.node) {
            (None, Some(node)) if node.contains(':') => None,
            (cluster, _) => contexts.selected(cluster.as_deref())?,
        };
        let urls = match (&global.node, selected) {
            (Some(node), _) => {
                let local = selected.and_then(|context| context.local.as_ref());
                let named = local.and_then(|up| up.nodes.iter().find(|it| it.name == *node));
                vec![named.map_or_else(|| parse_url(node), |it| Ok(it.url.clone()))?]
            }
            (None, Some(context)) => context.urls.clone(),
            (None, None) => vec!["http://127.0.0.1:4900".to_owned()],
        };
        let is_target =
            |known: &String| urls.iter().any(|url| normalize_url(url) == normalize_url(known));
        let context = selected.or_else(|| contexts.iter().find(|it| it.urls.iter().any(is_target)));
        let token = match (&global.token_file, context) {
            (Some(file), _) | (None, Some(Context { token_file: Some(file), local: None, .. })) => {
                Some(read_token(file)?)
            }
            // The nodes of `up` serve reads even if their token file was deleted.
            (None, context) => context.and_then(|it| read_token(it.token_file.as_ref()?).ok()),
        };
        let endpoints =
            urls.into_iter().map(|url| Endpoint { token: token.clone(), url }).collect();
        let chosen = global.node.is_some();
        Ok(Self { chosen, ..Self::of(endpoints)? })
    }

    /// Creates a client that contacts only `endpoints`.
    pub(crate) fn of(endpoints: Vec<Endpoint>) -> Result<Self, Failure> {
        let timeouts = ReadTimeouts::default();
        Ok(Self { http: http()?, endpoints, chosen: true, timeouts, idempotency_key: None })
    }

    /// Returns a client that sends `key` in the header `Idempotency-Key`.
    pub(crate) fn with_idempotency_key(&self, key: String) -> Self {
        Self { idempotency_key: Some(key), ..self.clone() }
    }

    pub(crate) fn endpoints(&self) -> &[Endpoint] {
        &self.endpoints
    }

    /// Whether the node was named explicitly instead of chosen by default.
    pub(crate) fn is_explicit(&self) -> bool {
        self.chosen
    }

    /// Returns a client for `url` that reuses this client's token. The caller must know that `url`
    /// shares that token: this function does not check it.
    pub(crate) fn at(&self, url: &str) -> Self {
        let token = self.endpoints.iter().find_map(|endpoint| endpoint.token.clone());
        Self {
            http: self.http.clone(),
            endpoints: vec![Endpoint { url: url.to_owned(), token }],
            chosen: true,
            timeouts: self.timeouts,
            idempotency_key: self.idempotency_key.clone(),
        }
    }

    /// Returns a client for only the first node that responds, for requests that belong together.
    pub(crate) async fn pinned(&self) -> Result<Self, Failure> {
        let (url, _) = self.first_response("/v1/health/live", &[], RequestBuilder::send).await?;
        Ok(self.at(&url))
    }

    /// Reads a large body. Calls `on_chunk` with the size of each part that arrives.
    pub(crate) async fn download(
        &self,
        path: &str,
        on_chunk: impl Fn(u64),
    ) -> Result<bytes::Bytes, Failure> {
        let timeouts = ReadTimeouts { last_within: DOWNLOAD_IDLE_TIMEOUT, ..self.timeouts };
        let client = Self { timeouts, ..self.clone() };
        let (url, response) = client.first_response(path, &[], RequestBuilder::send).await?;
        let (mut response, mut body) = (check_status(response).await?, Vec::new());
        let reason = loop {
            match tokio::time::timeout(DOWNLOAD_IDLE_TIMEOUT, response.chunk()).await {
                Ok(Ok(Some(chunk))) => {
                    on_chunk(chunk.len() as u64);
                    body.extend_from_slice(&chunk);
                }
                Ok(Ok(None)) => return Ok(body.into()),
                Ok(Err(error)) => break cause(&error),
                Err(_elapsed) => break "timed out".to_owned(),
            }
        };
        Err(Failure::NotDone(format!("the download from {url} was interrupted: {reason}")))
    }

    /// Reads `path` from the first node that answers.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        let (url, body) = self.get_bytes(path).await?;
        serde_json::from_slice(&body).map_err(|_other| {
            Failure::NotDone(format!("unexpected response from {url}: is a purlin node there?"))
        })
    }

    /// Returns the URL of the node that responded, and the body.
    async fn get_bytes(&self, path: &str) -> Result<(String, bytes::Bytes), Failure> {
        let read = |request: RequestBuilder| async move {
            match check_status(request.send().await?).await {
                Ok(response) => Ok(Ok(response.bytes().await?)),
                Err(refused) => Ok(Err(refused)),
            }
        };
        let (url, body) = self.first_response(path, &[], read).await?;
        Ok((url, body?))
    }

    /// Opens a stream on the first node that responds. When reopening (`is_reopening`), retries for a
    /// while so that a node has time to restart.
    pub(crate) async fn stream(
        &self,
        path: &str,
        last_id: Option<&str>,
        is_reopening: bool,
        output: &mut Output,
    ) -> Result<Stream, Failure> {
        if !is_reopening {
            return self.open(path, last_id).await;
        }
        let mut misses = 0;
        loop {
            tokio::time::sleep(REOPEN_AFTER).await;
            match self.open(path, last_id).await {
                Err(failure @ Failure::Unreachable(_)) if misses < REOPEN_TRIES => {
                    if misses == 0 {
                        output.note(failure.text().unwrap_or_default());
                    }
                    misses += 1;
                }
                opened => return opened,
            }
        }
    }

    async fn open(&self, path: &str, last_id: Option<&str>) -> Result<Stream, Failure> {
        let mut headers = vec![("accept", "text/event-stream")];
        headers.extend(last_id.map(|id| ("last-event-id", id)));
        // The stream may never end, so the timeout covers only the response headers.
        let (url, response) = self.first_response(path, &headers, RequestBuilder::send).await?;
        Ok(Stream::new(url, check_status(response).await?))
    }

    /// Reads the bytes at `path` from the first node that responds. Returns `None` if the value is
    /// absent.
    pub(crate) async fn find(&self, path: &str) -> Result<Option<bytes::Bytes>, Failure> {
        let read = |request: RequestBuilder| async move {
            let response = request.send().await?;
            if response.status() == StatusCode::NOT_FOUND {
                let problem: Problem = response.json().await.unwrap_or_default();
                let is_absent = problem.code.as_deref() == Some("absent");
                return Ok(is_absent.then_some(None).ok_or(None));
            }
            match check_status(response).await {
                Ok(response) => Ok(Ok(Some(response.bytes().await?))),
                Err(refused) => Ok(Err(Some(refused))),
            }
        };
        let (url, response) = self.first_response(path, &[], read).await?;
        response.map_err(|refused| {
            refused.unwrap_or_else(|| Failure::NotDone(format!("{url} does not have this route")))
        })
    }

    /// Sends a read-only request to the nodes in turn. Returns the first response and its node's
    /// URL.
    ///
    /// A request to a slow node stays open while the next node is tried. A node without a majority
    /// responds late, and its error is more useful than a report that the others are unreachable.
    async fn first_response<T, F>(
        &self,
        path: &str,
        headers: &[(&str, &str)],
        send: impl Fn(RequestBuilder) -> F,
    ) -> Result<(String, T), Failure>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, reqwest::Error>> + Send + 'static,
    {
        let (mut requests, mut failures) = (JoinSet::new(), Vec::new());
        let mut open = BTreeSet::new();
        for (number, endpoint) in self.endpoints.iter().enumerate() {
            let mut request = self.request(Method::GET, endpoint, path);
            for (name, value) in headers {
                request = request.header(*name, *value);
            }
            let (url, response) = (endpoint.url.clone(), send(request));
            open.insert(url.clone());
            requests.spawn(async move { (url, response.await) });
            let is_last = number + 1 == self.endpoints.len();
            let ReadTimeouts { next_after, last_within } = self.timeouts;
            let until = Instant::now() + if is_last { last_within } else { next_after };
            while let Ok(Some(Ok((url, response)))) = timeout_at(until, requests.join_next()).await
            {
                match response {
                    Ok(response) => return Ok((url, response)),
                    Err(error) => {
                        open.remove(&url);
                        failures.push(format!("{url} ({})", cause(&error)));
                        if !is_last {
                            break;
                        }
                    }
                }
            }
        }
        failures.extend(open.iter().map(|url| format!("{url} (timed out)")));
        if !open.is_empty() {
            let text = format!("no node responds: {}", failures.join(", "));
            return Err(Failure::Unreachable(text));
        }
        Err(self.unreachable(&failures))
    }

    /// Calls [`Client::send`] with the method `POST`.
    pub(crate) async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: impl Into<Vec<u8>>,
    ) -> Result<T, Failure> {
        self.send(Method::POST, path, body).await
    }

    /// Sends a write once, to the first node that accepts a connection.
    ///
    /// The next node is tried only if connecting fails. After any later failure the write may have
    /// taken effect.
    pub(crate) async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: impl Into<Vec<u8>>,
    ) -> Result<T, Failure> {
        self.send_within(method, path, body, WRITE_TIMEOUT).await
    }

    /// Like [`Client::send`], with the response timeout `within`.
    pub(crate) async fn send_within<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: impl Into<Vec<u8>>,
        within: Duration,
    ) -> Result<T, Failure> {
        decode_write_response(&self.send_bytes(method, path, body.into().into(), within).await?)
    }

    async fn send_bytes(
        &self,
        method: Method,
        path: &str,
        body: bytes::Bytes,
        within: Duration,
    ) -> Result<bytes::Bytes, Failure> {
        let mut failures = Vec::new();
        for endpoint in &self.endpoints {
            match self.send_to(method.clone(), endpoint, path, body.clone(), within).await {
                Err(Failure::Unreachable(why)) => failures.push(why),
                other => return other,
            }
        }
        Err(self.unreachable(&failures))
    }

    /// Like [`Client::post`], but contacts only `endpoint`.
    pub(crate) async fn post_to<T: DeserializeOwned>(
        &self,
        endpoint: &Endpoint,
        path: &str,
        body: bytes::Bytes,
    ) -> Result<T, Failure> {
        decode_write_response(
            &self.send_to(Method::POST, endpoint, path, body, WRITE_TIMEOUT).await?,
        )
    }

    async fn send_to(
        &self,
        method: Method,
        endpoint: &Endpoint,
        path: &str,
        body: bytes::Bytes,
        within: Duration,
    ) -> Result<bytes::Bytes, Failure> {
        let request = self
            .request(method, endpoint, path)
            .header("content-type", "application/octet-stream")
            .timeout(within);
        let response = with_body(request, body).send().await.map_err(|error| {
            if error.is_connect() {
                Failure::Unreachable(format!("{} ({})", endpoint.url, cause(&error)))
            } else {
                Failure::Unknown(format!(
                    "{} did not respond: {}; it may or may not have been done",
                    endpoint.url,
                    cause(&error)
                ))
            }
        })?;
        check_status(response).await?.bytes().await.map_err(|error| {
            Failure::Unknown(format!(
                "the response from {} was lost: {}; it may or may not have been done",
                endpoint.url,
                cause(&error)
            ))
        })
    }

    fn request(&self, method: Method, endpoint: &Endpoint, path: &str) -> RequestBuilder {
        let mut request =
            self.http.request(method, format!("{}{}", endpoint.url, escape_dot_segments(path)));
        if let Some(key) = &self.idempotency_key {
            request = request.header("idempotency-key", key);
        }
        match &endpoint.token {
            Some(token) => request.bearer_auth(token.reveal()),
            None => request,
        }
    }

    fn unreachable(&self, failures: &[String]) -> Failure {
        let advice = if self.chosen {
            "is the URL right and the node running?"
        } else {
            "start a local cluster with `purlin up`, or name a node with --node URL or a context with --cluster NAME"
        };
        Failure::Unreachable(format!("cannot reach a node: {}; {advice}", failures.join(", ")))
    }
}

fn decode_write_response<T: DeserializeOwned>(body: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(body).map_err(|error| {
        Failure::Unknown(format!("invalid response: {error}; it may or may not have been done"))
    })
}

/// Larger bodies are streamed in chunks. The batches of `pub` are smaller than this.
const UNCHUNKED_BYTES_MAX: usize = 512 << 10;
const CHUNK_BYTES: usize = 64 << 10;
/// The delay between the headers and a large body, which gives the node time to refuse the request.
const BODY_DELAY: Duration = Duration::from_millis(10);

/// Adds a body.
///
/// A node that refuses a request responds early and closes the connection. A write error would then
/// hide the response. A large body is therefore delayed briefly and sent in chunks, yielding
/// between them so that an early response can be read.
fn with_body(request: RequestBuilder, body: bytes::Bytes) -> RequestBuilder {
    let length = body.len();
    if length <= UNCHUNKED_BYTES_MAX {
        return request.body(body);
    }
    let chunks = futures_util::stream::unfold(body, move |mut rest| async move {
        if rest.len() == length {
            tokio::time::sleep(BODY_DELAY).await;
        } else {
            tokio::task::yield_now().await;
        }
        let chunk = rest.split_to(rest.len().min(CHUNK_BYTES));
        (!chunk.is_empty()).then_some((Ok::<_, std::io::Error>(chunk), rest))
    });
    request.header("content-length", length).body(reqwest::Body::wrap_stream(chunks))
}

fn http() -> Result<reqwest::Client, Failure> {
    reqwest::Client::builder()
        // Ignore proxy settings: a loopback node must not be contacted through a proxy.
        .no_proxy()
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .build()
        .map_err(|error| Failure::NotDone(format!("cannot create an HTTP client: {error}")))
}

/// Returns a successful response unchanged, and converts a problem document into a failure.
async fn check_status(response: Response) -> Result<Response, Failure> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let url = response.url().clone();
    let problem: Problem = response.json().await.unwrap_or_default();
    let mut text = problem
        .detail
        .or(problem.title)
        .unwrap_or_else(|| format!("{url} responded with {status}"));
    if status == StatusCode::UNAUTHORIZED || status == StatusCode::FORBIDDEN {
        text.push_str("; give the token with --token-file or PURLIN_TOKEN_FILE");
    }
    if let Some(code) = &problem.code {
        text = format!("{text} ({code})");
    }
    Err(match problem.code {
        _ if problem.outcome.as_deref() == Some("unknown") => Failure::Unknown(text),
        Some(code) => Failure::Refused { code, text },
        None => Failure::NotDone(text),
    })
}

/// The fields of an RFC 9457 problem document that the CLI uses.
#[derive(Debug, Default, Deserialize)]
struct Problem {
    title: Option<String>,
    detail: Option<String>,
    code: Option<String>,
    outcome: Option<String>,
}

/// Returns the text of the innermost error, usually from the operating system.
fn cause(error: &reqwest::Error) -> String {
    if error.is_timeout() {
        return "timed out".to_owned();
    }
    let mut inner: &dyn std::error::Error = error;
    while let Some(source) = inner.source() {
        inner = source;
    }
    inner.to_string()
}

pub(crate) fn read_token(path: &Path) -> Result<Secret, Failure> {
    files::read_token(path).map_err(|why| Failure::NotDone(format!("token file: {why}")))
}

/// Parses `host:port` or `http://host:port/` into a base URL.
pub(crate) fn parse_url(text: &str) -> Result<String, Failure> {
    // The console URL that `purlin up` prints has the token in its fragment.
    let text = text.split_once('#').map_or(text, |(base, _)| base);
    let bad = |why: &str| {
        Failure::Usage(format!(
            "node {text:?}: {why}; expected a URL such as http://127.0.0.1:4900, or a node of the selected `purlin up`"
        ))
    };
    let full = match text.split_once("://") {
        Some(("http", _)) => text.to_owned(),
        Some(("https", _)) => {
            return Err(bad("nodes serve plain HTTP; put a proxy in front for TLS"));
        }
        Some((scheme, _)) => return Err(bad(&format!("scheme {scheme} is not http"))),
        None if text.contains(':') => format!("http://{text}"),
        None => return Err(bad("no such node is known here")),
    };
    let parsed = reqwest::Url::parse(&full).map_err(|error| bad(&error.to_string()))?;
    if parsed.path() != "/" || parsed.query().is_some() {
        return Err(bad("a path or query is not allowed"));
    }
    Ok(full.trim_end_matches('/').to_owned())
}

fn normalize_url(url: &str) -> String {
    url.trim_end_matches('/').replace("//localhost:", "//127.0.0.1:")
}

/// Escapes the segments `.` and `..` of `path` in the form that nodes expect. URL parsers remove
/// these segments even when percent-encoded, so the request would reach a different object.
fn escape_dot_segments(path: &str) -> String {
    let (path, query) = path.find('?').map_or((path, ""), |at| path.split_at(at));
    let kept = path.split('/').map(|segment| match segment {
        "." | ".." => format!("%FF{segment}"),
        _ => segment.to_owned(),
    });
    kept.collect::<Vec<_>>().join("/") + query
}

/// Percent-encodes `text` as one path segment.
pub(crate) fn segment(text: &str) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => {
                encoded.push(char::from(byte))
            }
            _ => encoded.push_str(&format!("%{byte:02X}")),
        }
    }
    encoded
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::{TcpListener, TcpSocket},
    };

    use super::*;

    /// Builds an HTTP response with this status and JSON body.
    fn http_response(status: &str, document: &str) -> String {
        format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{document}", document.len())
    }

    /// Starts a mock node that reads the start of each request, waits for `after`, responds and
    /// closes the connection.
    async fn node(response: String, after: Duration) -> Endpoint {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            while let Ok((mut connection, _)) = listener.accept().await {
                let response = response.clone();
                tokio::spawn(async move {
                    let mut head = [0; 1024];
                    let _read = connection.read(&mut head).await;
                    tokio::time::sleep(after).await;
                    connection.write_all(response.as_bytes()).await.ok();
                });
            }
        });
        Endpoint { url, token: None }
    }

    fn client(endpoints: Vec<Endpoint>) -> Client {
        let timeouts = ReadTimeouts {
            next_after: Duration::from_millis(20),
            last_within: Duration::from_secs(10),
        };
        Client { timeouts, chosen: false, ..Client::of(endpoints).unwrap() }
    }

    /// Returns an endpoint that refuses connections, and the socket that keeps its port reserved.
    fn closed() -> (Endpoint, TcpSocket) {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let url = format!("http://{}", socket.local_addr().unwrap());
        (Endpoint { url, token: None }, socket)
    }

    #[tokio::test]
    async fn a_late_refusal_is_reported_instead_of_unreachable_nodes() {
        let document = r#"{"detail": "there is no majority", "code": "no_quorum"}"#;
        let refusal = http_response("503 Service Unavailable", document);
        let late = node(refusal, Duration::from_millis(200)).await;
        let ((second, _kept), (third, _kept_too)) = (closed(), closed());
        let client = client(vec![late, second, third]);
        for failure in [
            client.find("/v1/kv/a").await.unwrap_err(),
            client.get::<serde_json::Value>("/v1/kv").await.unwrap_err(),
        ] {
            assert_eq!(failure.word(), "no_quorum", "{failure:?}");
        }
    }

    #[tokio::test]
    async fn an_unresponsive_node_is_skipped() {
        let unresponsive = node(String::new(), Duration::from_secs(60)).await;
        let other = node(http_response("200 OK", "7"), Duration::ZERO).await;
        assert_eq!(client(vec![unresponsive, other]).get::<u8>("/v1/x").await.unwrap(), 7);
    }

    #[tokio::test]
    async fn an_early_refusal_of_a_large_body_is_read() {
        let document = r#"{"detail": "too much", "code": "too_large"}"#;
        let refusal = http_response("413 Payload Too Large", document);
        let client = client(vec![node(refusal, Duration::ZERO).await]);
        let body = vec![0; 64 << 20];
        let failure = client.post::<serde_json::Value>("/v1/x", body).await.unwrap_err();
        assert_eq!(failure.word(), "too_large", "{failure:?}");
    }

    #[test]
    fn reserved_characters_in_a_segment_are_escaped() {
        assert_eq!(segment("a/*/c d"), "a%2F%2A%2Fc%20d");
        assert_eq!(segment("grün"), "gr%C3%BCn");
    }

    #[test]
    fn dot_segments_survive_the_url_parser() {
        let path = format!("/v1/caches/{}/{}?a=./..", segment("."), segment(".."));
        let url = reqwest::Url::parse(&format!("http://n{}", escape_dot_segments(&path))).unwrap();
        assert_eq!(url.as_str(), "http://n/v1/caches/%FF./%FF..?a=./..");
        assert_eq!(escape_dot_segments("/v1/kv/a%2F..%2Fb/..."), "/v1/kv/a%2F..%2Fb/...");
    }

    #[test]
    fn a_node_may_be_given_with_or_without_scheme() {
        assert_eq!(parse_url("http://10.0.0.1:4900/").unwrap(), "http://10.0.0.1:4900");
        assert_eq!(parse_url("http://10.0.0.1:4900/#token=a").unwrap(), "http://10.0.0.1:4900");
        assert_eq!(parse_url("localhost:4900").unwrap(), "http://localhost:4900");
        for bad in ["n9", "ftp://x:1", "https://x:1", "http://x:1/v1", "http://"] {
            assert!(matches!(parse_url(bad), Err(Failure::Usage(_))), "{bad}");
        }
    }

    #[test]
    fn localhost_equals_the_loopback_address() {
        assert_eq!(normalize_url("http://localhost:4900"), normalize_url("http://127.0.0.1:4900/"));
    }
}
