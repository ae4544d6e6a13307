//! Posts messages to a URL.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};
use purlin_access::Digest;
use purlin_core::{Clock as _, SystemClock};
use purlin_http::{
    Body, Client, Tls,
    http::{HeaderMap, HeaderName, HeaderValue, Request, Response, Uri, header},
    retry_after,
};
use purlin_pipeline_engine::{Batch, Batching, BoxFuture, Description, Failure, Message, Sink};
use serde::{Deserialize, de::IgnoredAny};
use tokio::{sync::Mutex, time::timeout};

use super::{
    IDEMPOTENCY_KEY, KEY, check_identity, is_cloud_event, is_transport, read_tokens, resolve,
};
use crate::blocking::{blocking, read};

const CONNECT_WITHIN: Duration = Duration::from_secs(10);
/// The age at which the files are read again, even without a failure.
const RELOAD_AFTER: Duration = Duration::from_secs(60);
/// A response is read to its end within these limits, so that its connection can be used again.
const RESPONSE_BYTES_MAX: usize = 64 << 10;
const RESPONSE_WITHIN: Duration = Duration::from_secs(1);
/// The characters of a response that an error quotes.
const EXCERPT_CHARS: usize = 200;
/// A shorter part of a header's value is too common in other text to be hidden.
const WORD_BYTES_MIN: usize = 4;
/// The headers whose values an error may quote.
const PUBLIC: [&str; 3] = ["accept", "content-type", "user-agent"];
const REQUESTS_AT_ONCE: usize = 16;
/// The headers of a message that are always sent, besides those of CloudEvents.
const PASSED: [&str; 4] = ["content-type", "content-encoding", "traceparent", "tracestate"];
/// The characters that the HTTP binding of CloudEvents encodes, besides those beyond ASCII.
const ENCODED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'%');

/// Posts each message to a URL, or each batch. Any status 2xx accepts it.
///
/// `docs/operations/connectors/http.md` says what follows each other status.
#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[must_use]
pub struct HttpSink {
    http: String,
    format: Format,
    headers: BTreeMap<String, String>,
    pass_headers: Vec<String>,
    token_file: Option<PathBuf>,
    headers_file: Option<PathBuf>,
    ca_file: Option<PathBuf>,
    cert_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
    #[serde(skip)]
    loaded: Cache,
}

/// A clone is empty, because its options may be changed.
#[derive(Default)]
struct Cache(Mutex<Option<Arc<Loaded>>>);

impl Clone for Cache {
    fn clone(&self) -> Self {
        Self::default()
    }
}

/// What the body of a request holds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Format {
    #[default]
    Single,
    Array,
    Lines,
}

/// The options, with the content of their files.
struct Loaded {
    url: Uri,
    client: Client,
    headers: HeaderMap,
    at: Instant,
}

impl HttpSink {
    /// Posts each message to `url` in a request of its own.
    pub fn new(url: impl Into<String>) -> Self {
        Self { http: url.into(), ..Self::default() }
    }

    /// Posts each batch as a JSON array of its payloads. A payload that is not JSON is rejected.
    pub fn array(self) -> Self {
        Self { format: Format::Array, ..self }
    }

    /// Posts each batch with one payload in each line.
    pub fn lines(self) -> Self {
        Self { format: Format::Lines, ..self }
    }

    /// Adds a header to every request. Put secrets in a [file](HttpSink::headers_file).
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.insert(name.into(), value.into());
        self
    }

    /// Sends this header of a message. Without it, only content, trace and CloudEvents headers are sent.
    pub fn pass_header(mut self, name: impl Into<String>) -> Self {
        self.pass_headers.push(name.into());
        self
    }

    /// Sends the first line of this file as a bearer token.
    pub fn token_file(self, path: impl Into<PathBuf>) -> Self {
        Self { token_file: Some(path.into()), ..self }
    }

    /// Sends each line of this file as a header. A line has the form `Name: value`.
    pub fn headers_file(self, path: impl Into<PathBuf>) -> Self {
        Self { headers_file: Some(path.into()), ..self }
    }

    /// Trusts the authorities in the PEM file `ca`, instead of the system's.
    pub fn ca_file(self, ca: impl Into<PathBuf>) -> Self {
        Self { ca_file: Some(ca.into()), ..self }
    }

    /// Presents the certificate in the PEM file `cert` to the server.
    pub fn identity_files(self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        Self { cert_file: Some(cert.into()), key_file: Some(key.into()), ..self }
    }

    /// Resolves relative paths against `dir`. Reads no file.
    ///
    /// # Errors
    /// The first invalid option.
    pub fn checked(mut self, dir: &Path) -> Result<Self, String> {
        self.check()?;
        let Self { token_file, headers_file, ca_file, cert_file, key_file, .. } = &mut self;
        resolve([token_file, headers_file, ca_file, cert_file, key_file], dir);
        Ok(self)
    }

    /// Classifies a response whose status is not 2xx, to a request with `url` and `headers`. For Purlin's own
    /// crates.
    #[doc(hidden)]
    pub async fn failure(url: &Uri, headers: &HeaderMap, response: Response<Body>) -> Failure {
        let (head, body) = response.into_parts();
        let excerpt = match head.status.as_u16() {
            // These may quote credentials in any form.
            401 | 403 | 407 => String::new(),
            _ => without_secrets(&start_of(body).await, url, headers),
        };
        let why = format!("{} answered {}: {excerpt:.EXCERPT_CHARS$}", server(url), head.status);
        let why = why.trim_end_matches([':', ' ']);
        let failure = match head.status.as_u16() {
            // The URL, the credentials or the server is at fault, so every message would fail.
            300..400 | 401 | 403..=405 | 407 | 408 | 425 | 429 | 502..=504 => {
                Failure::unavailable(why)
            }
            // 409 is the usual answer while an earlier request with the same idempotency key still runs.
            409 => why.into(),
            400..500 => Failure::rejected(why),
            _ => why.into(),
        };
        let delay = retry_after(&head.headers, SystemClock::new().wall());
        delay.into_iter().fold(failure, Failure::retry_after)
    }

    fn check(&self) -> Result<(Uri, HeaderMap), String> {
        check_identity(self.cert_file.as_deref(), self.key_file.as_deref())?;
        let url = self.http.parse::<Uri>().unwrap_or_default();
        let server = url.authority().filter(|_| matches!(url.scheme_str(), Some("http" | "https")));
        if server.is_some_and(|it| it.as_str().contains('@')) {
            return Err(
                "the URL must not contain credentials: set token_file or headers_file".into()
            );
        } else if !server.is_some_and(|it| it.port().is_some() || it.host() == it.as_str()) {
            return Err(r#"http must be a URL such as "https://example.com:8443/orders""#.into());
        } else if url.scheme_str() == Some("http")
            && (self.ca_file.is_some() || self.cert_file.is_some())
        {
            return Err("ca_file and cert_file need a URL that starts with https://".into());
        } else if self.format != Format::Single && !self.pass_headers.is_empty() {
            return Err(
                "pass_headers needs one message in each request: remove it, or format".into()
            );
        }
        for name in &self.pass_headers {
            parse_header(name, "").map_err(|why| format!("pass_headers: {name:?}: {why}"))?;
        }
        let headers = self.headers.iter().map(|(name, value)| {
            parse_header(name, value).map_err(|why| format!("headers: {name:?}: {why}"))
        });
        Ok((url, headers.collect::<Result<_, _>>()?))
    }

    fn load(&self) -> Result<Loaded, String> {
        let (url, mut headers) = self.check()?;
        if let Some(path) = &self.headers_file {
            let text = read(path)?;
            for (number, line) in (1..).zip(text.lines()).filter(|it| !it.1.trim().is_empty()) {
                let header = line.split_once(':').ok_or("write Name: value");
                let header = header.and_then(|(name, value)| parse_header(name, value));
                let (name, value) =
                    header.map_err(|why| format!("{}, line {number}: {why}", path.display()))?;
                headers.insert(name, value);
            }
        }
        if let Some(path) = &self.token_file {
            let (name, value) =
                parse_header("authorization", &format!("Bearer {}", read_tokens(path)?[0]))?;
            headers.insert(name, value);
        }
        let mut tls = self.ca_file.iter().fold(Tls::default(), Tls::ca_file);
        if let (Some(cert), Some(key)) = (&self.cert_file, &self.key_file) {
            tls = tls.identity_files(cert, key);
        }
        let client = Client::with_tls(CONNECT_WITHIN, &tls).map_err(|why| why.to_string())?;
        Ok(Loaded { url, client, headers, at: Instant::now() })
    }

    async fn loaded(&self) -> Result<Arc<Loaded>, Failure> {
        let mut loaded = self.loaded.0.lock().await;
        if let Some(fresh) = loaded.as_ref().filter(|it| it.at.elapsed() < RELOAD_AFTER) {
            return Ok(Arc::clone(fresh));
        }
        let options = self.clone();
        Ok(Arc::clone(loaded.insert(Arc::new(blocking(move || options.load()).await?))))
    }

    fn request_for_one(&self, batch: &Batch, message: &Message) -> Result<Request<Bytes>, Failure> {
        let mut request = Request::new(message.payload().clone());
        let headers = request.headers_mut();
        for (name, value) in message.headers() {
            let Ok(name) = HeaderName::try_from(name) else { continue };
            let mut passed = PASSED.into_iter().chain(self.pass_headers.iter().map(String::as_str));
            if is_cloud_event(&name) {
                headers.append(name, encoded(value));
            } else if passed.any(|it| it.eq_ignore_ascii_case(name.as_str())) {
                let value = HeaderValue::from_bytes(value);
                let value = value.map_err(|why| Failure::rejected(format!("{name}: {why}")))?;
                headers.append(name, value);
            }
        }
        headers.extend(
            batch.idempotency_key(message).map(|it| (IDEMPOTENCY_KEY, encoded(it.as_bytes()))),
        );
        headers.extend(message.key().map(|key| (KEY, encoded(key))));
        // An event without a type of its data must not gain one.
        if !headers.contains_key(header::CONTENT_TYPE) && !headers.keys().any(is_cloud_event) {
            let is_json = is_json(message.payload());
            let kind = if is_json { "application/json" } else { "application/octet-stream" };
            headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
        }
        Ok(request)
    }

    fn request_for_all(&self, batch: &Batch) -> Result<Request<Bytes>, Failure> {
        let payloads = Vec::from_iter(batch.iter().map(|it| &it.payload()[..]));
        let (kind, body) = match self.format {
            Format::Lines => ("application/x-ndjson", crate::lines::join(batch)?),
            _ if payloads.iter().all(|it| is_json(it)) => {
                ("application/json", [b"[", &payloads.join(&b',')[..], b"]"].concat())
            }
            _ => {
                return Err(Failure::rejected(
                    "the payload is not JSON, so it cannot be in an array",
                ));
            }
        };
        let mut request = Request::new(Bytes::from(body));
        request.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
        let keys: Option<Vec<_>> = batch.iter().map(|it| batch.idempotency_key(it)).collect();
        let key = keys.map(|keys| Digest::of(keys.join("\n").as_bytes()).to_string());
        request.headers_mut().extend(key.map(|key| (IDEMPOTENCY_KEY, encoded(key.as_bytes()))));
        Ok(request)
    }

    async fn post(&self, mut request: Request<Bytes>) -> Result<(), Failure> {
        let Loaded { url, client, headers, .. } = &*self.loaded().await?;
        (*request.method_mut(), *request.uri_mut()) =
            (purlin_http::http::Method::POST, url.clone());
        request.headers_mut().insert(header::USER_AGENT, HeaderValue::from_static("purlin"));
        request.headers_mut().extend(headers.clone());
        let (may_be_stale, failure) = match client.send(request).await {
            Ok(response) if response.status().is_success() => {
                drop(
                    timeout(RESPONSE_WITHIN, response.into_body().bytes(RESPONSE_BYTES_MAX)).await,
                );
                return Ok(());
            }
            Ok(response) => (
                matches!(response.status().as_u16(), 401 | 403),
                Self::failure(url, headers, response).await,
            ),
            Err(error) => (true, Failure::unavailable(error)),
        };
        // The next request then reads the credentials again.
        self.loaded.0.lock().await.take_if(|_| may_be_stale);
        Err(failure)
    }
}

impl Sink for HttpSink {
    fn describe(&self) -> Description {
        let url = self.http.parse::<Uri>().unwrap_or_default();
        let target = format!("{}://{}", url.scheme_str().unwrap_or_default(), server(&url));
        Description::new("http", target, "the server has answered with a status 2xx")
    }

    fn batching(&self) -> Batching {
        let mut batching = Batching::default();
        if self.format == Format::Single {
            (batching.size, batching.at_once) = (1, REQUESTS_AT_ONCE);
        }
        batching
    }

    fn write(&self, batch: Batch) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            if self.format != Format::Single {
                return self.post(self.request_for_all(&batch)?).await;
            }
            for message in batch.iter() {
                self.post(self.request_for_one(&batch, message)?).await?;
            }
            Ok(())
        })
    }
}

impl fmt::Debug for HttpSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpSink").field("server", &self.describe().target).finish_non_exhaustive()
    }
}

/// Returns the host and the port. The rest of a URL may hold secrets.
fn server(url: &Uri) -> &str {
    url.authority().and_then(|it| it.as_str().rsplit('@').next()).unwrap_or_default()
}

/// Reads more than an error quotes, so that the end of a chunk does not cut a secret in two.
async fn start_of(mut body: Body) -> String {
    let mut start = Vec::new();
    let read = async {
        while start.len() < RESPONSE_BYTES_MAX
            && let Ok(Some(chunk)) = body.chunk().await
        {
            start.extend_from_slice(&chunk);
        }
    };
    drop(timeout(RESPONSE_WITHIN, read).await);
    String::from_utf8_lossy(&start).into_owned()
}

/// Hides what an error page quotes of the request. It may have only the token of a header, or escape its
/// punctuation, so each word of a value is hidden too.
fn without_secrets(page: &str, url: &Uri, headers: &HeaderMap) -> String {
    let values = headers.iter().filter(|(name, _)| !PUBLIC.contains(&name.as_str()));
    let values = values.filter_map(|(_, value)| str::from_utf8(value.as_bytes()).ok());
    let values = Vec::from_iter(values.chain(url.query()));
    let words = values.iter().flat_map(|it| it.split(|it: char| !it.is_alphanumeric()));
    let wholes = values.iter().copied().chain([url.path()]).filter(|it| it.len() > 1);
    let mut secrets = Vec::from_iter(wholes.chain(words.filter(|it| it.len() >= WORD_BYTES_MIN)));
    // A short secret can be a part of a long one.
    secrets.sort_by_key(|it| Reverse(it.len()));
    let hidden = secrets.into_iter().fold(page.to_owned(), |page, it| page.replace(it, "…"));
    hidden.replace(char::is_control, " ")
}

/// The error quotes nothing, because a line of a file may be a secret.
fn parse_header(name: &str, value: &str) -> Result<(HeaderName, HeaderValue), &'static str> {
    let name = HeaderName::try_from(name.trim()).ok().ok_or("invalid name of a header")?;
    let value = HeaderValue::from_str(value.trim()).ok().ok_or("invalid value of a header")?;
    if is_transport(&name) && name != header::HOST {
        return Err("this header follows from the message: remove it");
    }
    Ok((name, value))
}

fn encoded(value: &[u8]) -> HeaderValue {
    let text = percent_encode(value, ENCODED).to_string();
    HeaderValue::try_from(text).expect("percent-encoded text is visible ASCII")
}

fn is_json(payload: &[u8]) -> bool {
    str::from_utf8(payload).is_ok_and(|text| serde_json::from_str::<IgnoredAny>(text).is_ok())
}
