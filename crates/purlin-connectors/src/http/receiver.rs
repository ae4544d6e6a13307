//! Turns a request into a message, and its acknowledgement into the response.

use std::{
    collections::BTreeMap,
    io::Read as _,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};

use bytes::Bytes;
use flate2::bufread::MultiGzDecoder;
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper::body::{Body as _, Incoming};
use parking_lot::Mutex;
use percent_encoding::percent_decode;
use purlin_access::Digest;
use purlin_http::http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use purlin_pipeline_engine::{Delivery, Message, Partition};
use tokio::{
    sync::{oneshot, watch},
    task::spawn_blocking,
    time::timeout,
};
use tokio_rustls::TlsAcceptor;

use super::{IDEMPOTENCY_KEY, KEY, is_cloud_event, is_transport};

const BODY_WITHIN: Duration = Duration::from_secs(30);
/// A request that the pipeline does not take within this time is refused.
const FULL_AFTER: Duration = Duration::from_secs(1);
const SETTLED_WITHIN: Duration = Duration::from_secs(30);
const ID_BYTES_MAX: usize = 1_024;
/// These would reach the sinks and the dead letters.
const CREDENTIALS: [&str; 3] = ["authorization", "proxy-authorization", "cookie"];

type Refusal = (StatusCode, String);

pub(super) struct Credentials {
    /// The accepted tokens, if one is required.
    pub(super) tokens: Option<Vec<Digest>>,
    pub(super) tls: Option<TlsAcceptor>,
}

/// What the connections of a session share.
pub(super) struct Receiver {
    partition: Partition,
    credentials: Mutex<Credentials>,
    body_bytes_max: usize,
    next_receipt: AtomicU64,
    waiting: Mutex<BTreeMap<u64, oneshot::Sender<()>>>,
    /// Whether connections wait to be accepted, so that the open ones must not be kept alive.
    is_crowded: AtomicBool,
    is_closed: watch::Sender<bool>,
}

/// Removes a request from those that wait, also when its client disconnects.
struct Waiting<'a>(&'a Receiver, u64);

impl Receiver {
    pub(super) fn new(
        partition: Partition,
        credentials: Credentials,
        body_bytes_max: usize,
    ) -> Self {
        Self {
            partition,
            credentials: Mutex::new(credentials),
            body_bytes_max,
            next_receipt: AtomicU64::new(0),
            waiting: Mutex::default(),
            is_crowded: AtomicBool::new(false),
            is_closed: watch::Sender::new(false),
        }
    }

    pub(super) fn tls(&self) -> Option<TlsAcceptor> {
        self.credentials.lock().tls.clone()
    }

    pub(super) fn set_credentials(&self, credentials: Credentials) {
        *self.credentials.lock() = credentials;
    }

    pub(super) fn set_crowded(&self, is_crowded: bool) {
        self.is_crowded.store(is_crowded, Ordering::Relaxed);
    }

    pub(super) fn acknowledge(&self, receipts: &[u64]) {
        let mut waiting = self.waiting.lock();
        for reply in receipts.iter().filter_map(|receipt| waiting.remove(receipt)) {
            reply.send(()).ok();
        }
    }

    /// Answers the requests that wait, because no further acknowledgement comes.
    pub(super) fn close(&self) {
        self.is_closed.send_replace(true);
    }

    pub(super) async fn closed(&self) {
        drop(self.is_closed.subscribe().wait_for(|is_closed| *is_closed).await);
    }

    pub(super) async fn respond(&self, request: Request<Incoming>) -> Response<Full<Bytes>> {
        let (status, text) = match self.receive(request).await {
            Ok(()) => (StatusCode::NO_CONTENT, String::new()),
            Err((status, why)) => (status, why + "\n"),
        };
        let headers = [
            (!text.is_empty(), header::CONTENT_TYPE, "text/plain; charset=utf-8"),
            (status.is_server_error(), header::RETRY_AFTER, "1"),
            (status == StatusCode::UNAUTHORIZED, header::WWW_AUTHENTICATE, "Bearer"),
            (status == StatusCode::METHOD_NOT_ALLOWED, header::ALLOW, "POST"),
            (status == StatusCode::UNSUPPORTED_MEDIA_TYPE, header::ACCEPT_ENCODING, "gzip"),
            (self.is_crowded.load(Ordering::Relaxed), header::CONNECTION, "close"),
        ];
        let mut response = Response::new(Full::from(text));
        *response.status_mut() = status;
        for (_, name, value) in headers.into_iter().filter(|(applies, ..)| *applies) {
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        response
    }

    async fn receive(&self, request: Request<Incoming>) -> Result<(), Refusal> {
        let (head, body) = request.into_parts();
        self.authorize(&head.headers)?;
        if head.method != Method::POST {
            return Err((StatusCode::METHOD_NOT_ALLOWED, "send each message with POST".into()));
        }
        let (message, is_gzip) = (message_of(&head.headers)?, is_gzip(&head.headers)?);
        let body = self.read(body).await?;
        let message = message.with_payload(if is_gzip { self.gunzip(body).await? } else { body });
        let (reply, settled) = oneshot::channel();
        let waiting = Waiting(self, self.next_receipt.fetch_add(1, Ordering::Relaxed));
        self.waiting.lock().insert(waiting.1, reply);
        let offered = self.partition.offer(vec![Delivery::new(message, waiting.1)]);
        if self.within(FULL_AFTER, offered).await.is_none() {
            let why = "the pipeline is full, paused or stopping, and has not taken the message";
            return Err((StatusCode::SERVICE_UNAVAILABLE, why.into()));
        }
        self.within(SETTLED_WITHIN, settled).await.and_then(Result::ok).ok_or_else(|| {
            let why =
                "the message may still reach the sinks: repeat it with the same Idempotency-Key";
            (StatusCode::GATEWAY_TIMEOUT, why.into())
        })
    }

    /// Waits for `future` until `limit` has passed or the session closes.
    async fn within<T>(&self, limit: Duration, future: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            result = timeout(limit, future) => result.ok(),
            () = self.closed() => None,
        }
    }

    fn authorize(&self, headers: &HeaderMap) -> Result<(), Refusal> {
        let value =
            headers.get(header::AUTHORIZATION).and_then(|it| it.to_str().ok()?.split_once(' '));
        let token = value.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
        let token = token.map(|(_, token)| Digest::of(token.trim().as_bytes()));
        match &self.credentials.lock().tokens {
            Some(tokens) if !token.is_some_and(|token| tokens.contains(&token)) => {
                Err((StatusCode::UNAUTHORIZED, "the bearer token is missing or wrong".into()))
            }
            // Any web page can make a browser post to loopback.
            None if headers.contains_key(header::ORIGIN) => {
                Err((StatusCode::FORBIDDEN, "a request from a browser needs token_file".into()))
            }
            _ => Ok(()),
        }
    }

    async fn read(&self, body: Incoming) -> Result<Bytes, Refusal> {
        let limit = self.body_bytes_max;
        if body.size_hint().lower() > limit as u64 {
            return Err(too_large(limit));
        }
        match timeout(BODY_WITHIN, Limited::new(body, limit).collect()).await {
            // A copy, because a small body would keep the connection's whole buffer alive.
            Ok(Ok(body)) => Ok(Bytes::copy_from_slice(&body.to_bytes())),
            Ok(Err(error)) if error.is::<LengthLimitError>() => Err(too_large(limit)),
            Ok(Err(error)) => {
                Err((StatusCode::BAD_REQUEST, format!("cannot read the body: {error}")))
            }
            Err(_) => Err((StatusCode::REQUEST_TIMEOUT, format!("no body within {BODY_WITHIN:?}"))),
        }
    }

    async fn gunzip(&self, body: Bytes) -> Result<Bytes, Refusal> {
        let limit = self.body_bytes_max;
        let decoding = spawn_blocking(move || {
            let mut decoded = Vec::new();
            match MultiGzDecoder::new(&body[..]).take(limit as u64 + 1).read_to_end(&mut decoded) {
                Ok(size) if size > limit => Err(too_large(limit)),
                Ok(_) => Ok(decoded.into_boxed_slice().into()),
                Err(why) => Err((StatusCode::BAD_REQUEST, format!("the body is not gzip: {why}"))),
            }
        });
        decoding.await.map_err(|why| (StatusCode::SERVICE_UNAVAILABLE, why.to_string()))?
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.waiting.lock().remove(&self.1);
    }
}

fn too_large(limit: usize) -> Refusal {
    (StatusCode::PAYLOAD_TOO_LARGE, format!("the body exceeds limit {limit} bytes"))
}

/// Whether the body is compressed with gzip. Refuses any other encoding.
fn is_gzip(headers: &HeaderMap) -> Result<bool, Refusal> {
    let values = headers.get_all(header::CONTENT_ENCODING).into_iter();
    let names = values.flat_map(|it| it.as_bytes().split(|byte| *byte == b','));
    let mut names = Vec::from_iter(names.map(|it| it.trim_ascii().to_ascii_lowercase()));
    names.retain(|it| !it.is_empty() && it != b"identity");
    match &names[..] {
        [] => Ok(false),
        [name] if name == b"gzip" || name == b"x-gzip" => Ok(true),
        _ => {
            let why = "Content-Encoding must be gzip or identity";
            Err((StatusCode::UNSUPPORTED_MEDIA_TYPE, why.into()))
        }
    }
}

/// Returns a message with the id, the key and the headers of a request.
fn message_of(headers: &HeaderMap) -> Result<Message, Refusal> {
    let decoded = |value: &[u8]| Bytes::from_iter(percent_decode(value));
    let mut message = Message::default();
    if let Some(id) = headers.get(IDEMPOTENCY_KEY) {
        let id =
            str::from_utf8(id.as_bytes()).ok().filter(|id| (1..=ID_BYTES_MAX).contains(&id.len()));
        message = message.with_id(id.ok_or_else(|| {
            let why = format!("Idempotency-Key must be text of 1 to {ID_BYTES_MAX} bytes");
            (StatusCode::BAD_REQUEST, why)
        })?);
    }
    if let Some(key) = headers.get(KEY) {
        message = message.with_key(decoded(key.as_bytes()));
    }
    for (name, value) in headers {
        let value = value.as_bytes();
        if is_cloud_event(name) {
            message = message.with_header(name.as_str(), decoded(&unquoted(value)));
        } else if !is_transport(name)
            && name != header::CONTENT_ENCODING
            && !CREDENTIALS.contains(&name.as_str())
        {
            message = message.with_header(name.as_str(), Bytes::copy_from_slice(value));
        }
    }
    Ok(message)
}

/// Reads a quoted string of HTTP, which older senders of CloudEvents use. Other text stays as it is.
fn unquoted(value: &[u8]) -> Vec<u8> {
    let [b'"', inner @ .., b'"'] = value else { return value.to_vec() };
    let mut bytes = inner.iter().copied();
    let next =
        || bytes.next().and_then(|byte| if byte == b'\\' { bytes.next() } else { Some(byte) });
    std::iter::from_fn(next).collect()
}
