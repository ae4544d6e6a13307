//! Problem documents for requests that hyper refuses before any handler sees them.
//!
//! hyper responds to a malformed request head with an empty body, which cannot be configured. It
//! writes all other responses only after passing a request to the service. Anything that it writes
//! while waiting for a request is therefore such a refusal, and is replaced with a problem
//! document.

use std::{
    io::{self, IoSlice},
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
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::Sleep,
};

use crate::{app::harden_headers, problem::Problem};

/// How long to keep reading from a refused client, so that a TCP reset does not discard the
/// response.
const DISCARD_BODY_FOR: Duration = Duration::from_secs(2);

/// The phase of a connection's request-response cycle.
#[derive(Debug, Default)]
pub(crate) struct ConnectionPhase(AtomicU8);

/// hyper waits for a request, or reads one.
const READING: u8 = 0;
/// A handler is running, or its response is being sent.
const RESPONDING: u8 = 1;
/// hyper has the whole response. The next flush returns the connection to `READING`.
const RESPONDED: u8 = 2;

impl ConnectionPhase {
    /// Records that hyper has passed a request to the service.
    pub(crate) fn begin(&self) {
        self.0.store(RESPONDING, Ordering::Relaxed);
    }

    fn is(&self, phase: u8) -> bool {
        self.0.load(Ordering::Relaxed) == phase
    }

    fn flushed(&self) {
        if self.is(RESPONDED) {
            self.0.store(READING, Ordering::Relaxed);
        }
    }
}

/// A response body that sets the connection's phase to `RESPONDED` when hyper drops it.
#[derive(Debug)]
pub(crate) struct TrackedBody {
    body: Body,
    phase: Arc<ConnectionPhase>,
}

impl TrackedBody {
    pub(crate) fn new(body: Body, phase: Arc<ConnectionPhase>) -> Self {
        Self { body, phase }
    }
}

impl HttpBody for TrackedBody {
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

impl Drop for TrackedBody {
    fn drop(&mut self) {
        self.phase.0.store(RESPONDED, Ordering::Relaxed);
    }
}

/// A connection on which hyper's refusals become problem documents.
#[derive(Debug)]
pub(crate) struct ErrorRewriter<S> {
    stream: S,
    phase: Arc<ConnectionPhase>,
    head_bytes_max: usize,
    /// The unsent bytes of the response that replaces hyper's.
    refusal: Option<Bytes>,
    /// The deadline for reading the rest of a refused request.
    discard_deadline: Option<Pin<Box<Sleep>>>,
}

impl<S> ErrorRewriter<S> {
    pub(crate) fn new(stream: S, phase: Arc<ConnectionPhase>, head_bytes_max: usize) -> Self {
        Self { stream, phase, head_bytes_max, refusal: None, discard_deadline: None }
    }

    /// Discards hyper's response and queues a problem document for the next flush.
    fn replace_response(&mut self, head: &[u8]) {
        if self.refusal.is_none() {
            self.refusal = Some(document(head, self.head_bytes_max));
        }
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
fn document(head: &[u8], head_bytes_max: usize) -> Bytes {
    let head = String::from_utf8_lossy(head);
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    let status = status.unwrap_or(StatusCode::BAD_REQUEST);
    let (code, title, detail) = match status {
        StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE | StatusCode::URI_TOO_LONG => (
            "head_too_large",
            "The request headers are too large",
            format!("the URL and the headers together exceed limit {head_bytes_max} bytes"),
        ),
        _ => (
            "malformed_request",
            "Malformed request",
            "the request is not valid HTTP/1.1; this port does not serve HTTPS".to_owned(),
        ),
    };
    let document = Problem::new(status, code, title, detail).into_json();
    let mut headers = HeaderMap::new();
    harden_headers(&mut headers);
    let mut text = format!(
        "HTTP/1.1 {status}\r\ncontent-type: {}\r\ncontent-length: {}\r\nconnection: close\r\n",
        crate::problem::PROBLEM_JSON,
        document.len()
    )
    .into_bytes();
    if let Some(date) = head.lines().find(|line| line.starts_with(header::DATE.as_str())) {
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
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for ErrorRewriter<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.phase.is(READING) {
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
        if self.phase.is(READING) {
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
        self.phase.flushed();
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
        let text = String::from_utf8(document(given, 65_536).to_vec()).unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        assert!(head.starts_with("HTTP/1.1 431 Request Header Fields Too Large\r\n"), "{head}");
        assert!(head.contains("\r\ndate: Wed, 23 Dec 2026 07:00:00 GMT\r\n"), "{head}");
        assert!(head.contains(&format!("\r\ncontent-length: {}\r\n", body.len())), "{head}");
        let document: serde_json::Value = serde_json::from_str(body).unwrap();
        assert_eq!(document["code"], "head_too_large");
        assert_eq!(document["status"], 431);
    }
}
