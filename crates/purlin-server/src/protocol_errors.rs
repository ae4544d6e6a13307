//! Problem documents and metrics for requests that are refused before any handler sees them.
//!
//! hyper responds to a malformed request head with an empty body, which cannot be configured. It
//! writes all other responses only after passing a request to the service. Anything that it writes
//! while waiting for a request is therefore such a refusal, and is replaced with a problem
//! document.

use std::{
    io::{self, IoSlice},
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::{
    body::Body,
    http::{HeaderMap, StatusCode, header},
};
use bytes::{Buf as _, Bytes};
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use purlin_core::{Advice, Outcome};
use purlin_route::Problem;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf},
    time::Sleep,
};

use crate::app::harden_headers;

/// How long to keep reading from a refused client, so that a TCP reset does not discard the
/// response.
const DISCARD_BODY_FOR: Duration = Duration::from_secs(2);

/// The largest request head.
pub(crate) const HEAD_BYTES_MAX: usize = 64 * 1024;

/// The most headers of a request. It is hyper's bound for HTTP/1.1.
pub(crate) const HEADERS_MAX: usize = 100;

/// Why a connection or a request did not reach the router.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// No request arrived within the head timeout.
    Idle,
    /// A request head began and did not end within the head timeout.
    HeadTimeout,
    /// An HTTP/2 client did not answer a ping within the head timeout.
    PingTimeout,
    HeadTooLarge,
    Malformed,
    /// The connection was above the limit, and newer ones replaced it.
    Displaced,
    HandshakeFailed,
    HandshakeTimeout,
    /// The client sent plain HTTP to an HTTPS port.
    PlainHttp,
}

impl Rejection {
    /// Counts the rejection. Any stranger can cause one, so it is logged only at level `debug`.
    pub(crate) fn count(self, peer: SocketAddr) {
        let reason = match self {
            Self::Idle => "idle",
            Self::HeadTimeout => "head_timeout",
            Self::PingTimeout => "ping_timeout",
            Self::HeadTooLarge => "head_too_large",
            Self::Malformed => "malformed",
            Self::Displaced => "displaced",
            Self::HandshakeFailed => "handshake_failed",
            Self::HandshakeTimeout => "handshake_timeout",
            Self::PlainHttp => "plain_http",
        };
        metrics::counter!("purlin_server_rejections_total", "reason" => reason).increment(1);
        tracing::debug!(%peer, reason, "an HTTP client was rejected");
    }
}

/// 431: the request head exceeds [`HEAD_BYTES_MAX`] or [`HEADERS_MAX`].
pub(crate) fn head_too_large() -> Problem {
    too_large_with(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE)
}

fn too_large_with(status: StatusCode) -> Problem {
    let detail = format!(
        "the URL and the headers together exceed limit {HEAD_BYTES_MAX} bytes, or there are more than {HEADERS_MAX} headers"
    );
    Problem::new(status, "head_too_large", "The request headers are too large", detail)
}

/// 400: plain HTTP on an HTTPS port. A redirect would let a client keep sending its token
/// unencrypted without noticing.
pub(crate) fn https_required(headers: &HeaderMap) -> Problem {
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or("HOST:PORT");
    let mut detail = format!("this port serves HTTPS: use https://{host:.260}");
    if headers.contains_key(header::AUTHORIZATION) {
        detail.push_str("; your token was sent unencrypted");
    }
    Problem::new(StatusCode::BAD_REQUEST, "https_required", "HTTPS is required", detail)
}

/// The phase of a connection's request-response cycle.
#[derive(Debug, Default)]
pub(crate) struct ConnectionPhase(AtomicU8);

/// hyper waits for a request.
const WAITING: u8 = 0;
/// A handler is running, or its response is being sent.
const RESPONDING: u8 = 1;
/// hyper has the whole response. The next flush returns the connection to `WAITING`.
const RESPONDED: u8 = 2;
/// hyper has received a part of a request head.
const IN_HEAD: u8 = 3;

impl ConnectionPhase {
    /// Records that hyper has passed a request to the service.
    pub(crate) fn begin(self: &Arc<Self>) -> Responding {
        self.0.store(RESPONDING, Ordering::Relaxed);
        Responding(Arc::clone(self))
    }

    fn is(&self, phase: u8) -> bool {
        self.0.load(Ordering::Relaxed) == phase
    }

    fn is_reading(&self) -> bool {
        self.is(WAITING) || self.is(IN_HEAD)
    }

    fn advance(&self, from: u8, to: u8) {
        if self.is(from) {
            self.0.store(to, Ordering::Relaxed);
        }
    }
}

/// Sets the connection's phase to `RESPONDED` when it is dropped.
#[derive(Debug)]
pub(crate) struct Responding(Arc<ConnectionPhase>);

impl Drop for Responding {
    fn drop(&mut self) {
        self.0.0.store(RESPONDED, Ordering::Relaxed);
    }
}

/// A response body that holds a guard until hyper drops the body.
#[derive(Debug)]
pub(crate) struct TrackedBody<G> {
    body: Body,
    _guard: G,
}

impl<G> TrackedBody<G> {
    pub(crate) fn new(body: Body, guard: G) -> Self {
        Self { body, _guard: guard }
    }
}

impl<G: Unpin> HttpBody for TrackedBody<G> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A connection on which hyper's refusals become problem documents.
#[derive(Debug)]
pub(crate) struct ErrorRewriter<S> {
    stream: S,
    phase: Arc<ConnectionPhase>,
    has_tls: bool,
    rejection: Option<Rejection>,
    /// The unsent bytes of the response that replaces hyper's.
    refusal: Option<Bytes>,
    /// The deadline for reading the rest of a refused request.
    discard_deadline: Option<Pin<Box<Sleep>>>,
}

impl<S> ErrorRewriter<S> {
    pub(crate) fn new(stream: S, phase: Arc<ConnectionPhase>, has_tls: bool) -> Self {
        Self { stream, phase, has_tls, rejection: None, refusal: None, discard_deadline: None }
    }

    /// Returns why hyper refused a request, if it did.
    pub(crate) fn rejection(&self) -> Option<Rejection> {
        self.rejection
    }

    /// Discards hyper's response and queues a problem document for the next flush.
    fn replace_response(&mut self, head: &[u8]) {
        if self.refusal.is_none() {
            let (rejection, response) = replacement(head, self.has_tls);
            (self.rejection, self.refusal) = (Some(rejection), Some(response));
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> ErrorRewriter<S> {
    /// Ends a connection that sent no request head `within` the timeout. A partial head gets 408.
    pub(crate) async fn time_out(&mut self, within: Duration) -> Rejection {
        let is_idle = !self.phase.is(IN_HEAD);
        if !is_idle {
            let detail =
                format!("the request headers did not arrive within {within:?} (http.head_timeout)");
            let status = StatusCode::REQUEST_TIMEOUT;
            let problem = Problem::new(status, "head_timeout", "Incomplete request", detail)
                .with_outcome(Outcome::NotDone, &Advice::Retry);
            self.refusal = Some(response(status, problem, None));
        }
        // The client may not be reading, and the connection closes in any case.
        drop(tokio::time::timeout(DISCARD_BODY_FOR, self.shutdown()).await);
        if is_idle { Rejection::Idle } else { Rejection::HeadTimeout }
    }
}

impl<S: AsyncWrite + Unpin> ErrorRewriter<S> {
    fn poll_refusal(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(refusal) = self.refusal.as_mut().filter(|refusal| !refusal.is_empty()) {
            let sent = ready!(Pin::new(&mut self.stream).poll_write(context, refusal))?;
            if sent == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            refusal.advance(sent);
        }
        Poll::Ready(Ok(()))
    }
}

/// Builds a problem response with the status and date of hyper's response `head`.
fn replacement(head: &[u8], has_tls: bool) -> (Rejection, Bytes) {
    let head = String::from_utf8_lossy(head);
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    let status = status.unwrap_or(StatusCode::BAD_REQUEST);
    let (rejection, problem) = match status {
        StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE | StatusCode::URI_TOO_LONG => {
            (Rejection::HeadTooLarge, too_large_with(status))
        }
        _ => {
            let hint = if has_tls { "" } else { "; this port does not serve HTTPS (http.tls)" };
            let detail = format!("the request is not valid HTTP/1.1{hint}");
            (
                Rejection::Malformed,
                Problem::new(status, "malformed_request", "Malformed request", detail),
            )
        }
    };
    let date = head.lines().find(|line| line.starts_with(header::DATE.as_str()));
    (rejection, response(status, problem, date))
}

/// Encodes a response that ends its connection. `date` is a whole header line.
fn response(status: StatusCode, problem: Problem, date: Option<&str>) -> Bytes {
    let document = problem.into_json();
    let mut headers = HeaderMap::new();
    harden_headers(&mut headers);
    let mut text = format!(
        "HTTP/1.1 {status}\r\ncontent-type: {}\r\ncontent-length: {}\r\nconnection: close\r\n",
        purlin_api::PROBLEM_JSON,
        document.len()
    )
    .into_bytes();
    if let Some(date) = date {
        text.extend_from_slice(date.as_bytes());
        text.extend_from_slice(b"\r\n");
    }
    for (name, value) in &headers {
        for piece in [name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"] {
            text.extend_from_slice(piece);
        }
    }
    text.extend_from_slice(b"\r\n");
    text.extend_from_slice(&document);
    text.into()
}

impl<S: AsyncRead + Unpin> AsyncRead for ErrorRewriter<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        self.phase.advance(WAITING, IN_HEAD);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for ErrorRewriter<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.phase.is_reading() {
            self.replace_response(bytes);
            return Poll::Ready(Ok(bytes.len()));
        }
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.phase.is_reading() {
            self.replace_response(slices.first().map_or(&[][..], |slice| slice));
            return Poll::Ready(Ok(slices.iter().map(|slice| slice.len()).sum()));
        }
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_refusal(context))?;
        ready!(Pin::new(&mut self.stream).poll_flush(context))?;
        self.phase.advance(RESPONDED, WAITING);
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.discard_deadline.is_none() {
            ready!(self.poll_refusal(context))?;
            ready!(Pin::new(&mut self.stream).poll_shutdown(context))?;
            if self.refusal.is_none() {
                return Poll::Ready(Ok(()));
            }
            self.discard_deadline = Some(Box::pin(tokio::time::sleep(DISCARD_BODY_FOR)));
        }
        let mut scratch = [0; 8 * 1024];
        loop {
            let time = self.discard_deadline.as_mut().expect("set above");
            if time.as_mut().poll(context).is_ready() {
                return Poll::Ready(Ok(()));
            }
            let mut buffer = ReadBuf::new(&mut scratch);
            match ready!(Pin::new(&mut self.stream).poll_read(context, &mut buffer)) {
                Ok(()) if !buffer.filled().is_empty() => {}
                Ok(()) | Err(_) => return Poll::Ready(Ok(())),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_protocol_error_keeps_the_head_of_the_original_response() {
        let given = b"HTTP/1.1 431 Request Header Fields Too Large\r\nconnection: close\r\ncontent-length: 0\r\ndate: Wed, 23 Dec 2026 07:00:00 GMT\r\n\r\n";
        let text = String::from_utf8(replacement(given, false).1.to_vec()).unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        assert!(head.starts_with("HTTP/1.1 431 Request Header Fields Too Large\r\n"), "{head}");
        assert!(head.contains("\r\ndate: Wed, 23 Dec 2026 07:00:00 GMT\r\n"), "{head}");
        assert!(head.contains(&format!("\r\ncontent-length: {}\r\n", body.len())), "{head}");
        let document: serde_json::Value = serde_json::from_str(body).unwrap();
        assert_eq!(document["code"], "head_too_large");
        assert_eq!(document["status"], 431);
    }
}
