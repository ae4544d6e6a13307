//! Serves one HTTP/2 connection, within the same bounds as HTTP/1.1.
//!
//! Each request that overlaps another on its connection counts as one more connection. The memory
//! of open requests is therefore bounded by `http.connections_max` with either protocol.

use std::{
    convert::Infallible,
    error::Error as _,
    pin::pin,
    sync::{Arc, Weak},
    time::Duration,
};

use axum::{
    extract::Request,
    http::{HeaderValue, header},
    response::Response,
};
use hyper::{body::Incoming, server::conn::http2::Builder, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use purlin_route::limits::Slot;
use tokio::{sync::watch, time::timeout};

use super::{Connection, Eviction, Socket};
use crate::{
    edge,
    protocol_errors::{self, HEAD_BYTES_MAX, HEADERS_MAX, Rejection, TrackedBody},
};

/// The maximum number of concurrent requests on a connection. Chromium opens no more.
const REQUESTS_MAX: u32 = 256;

/// The unread body bytes of one request. A connection allows 1 MiB, so an upload that waits for a
/// slow subscriber does not block the other requests.
const REQUEST_WINDOW_BYTES: u32 = 256 << 10;

/// The unsent bytes of one response. Further events wait under their overflow policy.
const SEND_BUFFER_BYTES: usize = 64 << 10;

/// A head between [`HEAD_BYTES_MAX`] and this size gets a problem document. The h2 crate refuses a
/// larger one with a bare 431, or ends the connection.
const DECODED_HEAD_BYTES_MAX: u32 = 128 << 10;

/// How long an idle client may take to confirm GOAWAY.
const CLOSE_WITHIN: Duration = Duration::from_secs(2);

/// Serves `socket` until it closes.
pub(super) async fn serve(
    connection: &Connection,
    socket: Box<dyn Socket>,
) -> Result<(), Rejection> {
    let head_within = connection.head_within();
    let mut http = Builder::new(TokioExecutor::new());
    http.timer(TokioTimer::new())
        .max_concurrent_streams(if connection.is_over_limit { 1 } else { REQUESTS_MAX })
        .initial_stream_window_size(REQUEST_WINDOW_BYTES)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .max_header_list_size(DECODED_HEAD_BYTES_MAX)
        // A client cannot answer a ping in the middle of a head, so pings end a slow head even
        // while another request is open.
        .keep_alive_interval(head_within / 2)
        .keep_alive_timeout(head_within);
    let (open, mut count) = watch::channel(0);
    let (owned, mut first) = (connection.clone(), count.clone());
    let service = service_fn(move |mut request: Request<Incoming>| {
        let (open, has_slot) = OpenRequest::begin(&open, &owned);
        request.extensions_mut().insert(Eviction::Request(WeakSlot(Arc::downgrade(&open.0))));
        if has_slot {
            request.extensions_mut().insert(open.clone());
        }
        let connection = Connection { is_over_limit: !has_slot, ..owned.clone() };
        async move {
            let response = respond(connection, request).await;
            Ok::<_, Infallible>(response.map(|body| TrackedBody::new(body, open)))
        }
    });
    let mut serving = pin!(http.serve_connection(TokioIo::new(socket), service));
    let result = tokio::select! {
        biased;
        ended = serving.as_mut() => return ended.or_else(|error| classify(connection, &error)),
        () = connection.closing.cancelled() => Ok(()),
        _ = first.changed(), if connection.is_over_limit => Ok(()),
        () = idle_for(&mut count, head_within) => Err(Rejection::Idle),
    };
    serving.as_mut().graceful_shutdown();
    tokio::select! {
        biased;
        _ = serving => {}
        () = idle_for(&mut count, CLOSE_WITHIN) => {}
    }
    result
}

/// Returns a rejection if this side ended the connection.
fn classify(connection: &Connection, error: &hyper::Error) -> Result<(), Rejection> {
    tracing::debug!(?error, peer = %connection.peer, "an HTTP/2 connection ended early");
    match error.source().and_then(|cause| cause.downcast_ref::<h2::Error>()) {
        Some(cause) if cause.is_library() => Err(Rejection::Malformed),
        None if error.is_timeout() => Err(Rejection::PingTimeout),
        _ => Ok(()),
    }
}

/// Waits until no request has been open for `duration`.
async fn idle_for(open: &mut watch::Receiver<usize>, duration: Duration) {
    while open.wait_for(|&count| count == 0).await.is_ok()
        && matches!(timeout(duration, open.changed()).await, Ok(Ok(())))
    {}
}

async fn respond(connection: Connection, mut request: Request<Incoming>) -> Response {
    if is_head_too_large(&request) {
        Rejection::HeadTooLarge.count(connection.peer);
        return edge::refuse(request, protocol_errors::head_too_large(), connection.closing);
    }
    // `:authority` replaces Host (RFC 9113, section 8.3.1).
    let authority = request.uri().authority().map(|it| HeaderValue::from_str(it.as_str()));
    if let Some(Ok(host)) = authority {
        request.headers_mut().insert(header::HOST, host);
    }
    connection.respond(request).await
}

fn is_head_too_large(request: &Request<Incoming>) -> bool {
    let headers = request.headers();
    let target = request.uri().path_and_query().map_or(0, |it| it.as_str().len());
    let bytes: usize = headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    // Browsers send each cookie as a header of its own.
    let cookies = headers.get_all(header::COOKIE).iter().count();
    target + bytes > HEAD_BYTES_MAX || headers.len() - cookies > HEADERS_MAX
}

/// Counts a request as open until its body is read and its response is sent.
#[derive(Clone)]
pub(crate) struct RequestSlot(Arc<Mutex<Option<OpenRequest>>>);

/// Can release a [`RequestSlot`] early, and does not hold it.
#[derive(Clone)]
pub(crate) struct WeakSlot(Weak<Mutex<Option<OpenRequest>>>);

impl WeakSlot {
    pub(super) fn release(&self) {
        if let Some(open) = self.0.upgrade() {
            *open.lock() = None;
        }
    }
}

struct OpenRequest {
    count: watch::Sender<usize>,
    _slot: Option<Slot>,
}

impl OpenRequest {
    /// Also returns whether the request is within the connection limit.
    fn begin(count: &watch::Sender<usize>, connection: &Connection) -> (RequestSlot, bool) {
        let mut overlaps = false;
        count.send_modify(|count| {
            overlaps = *count > 0;
            *count += 1;
        });
        let slot = overlaps.then(|| connection.port.limits.connections.take()).flatten();
        let has_slot = !connection.is_over_limit && (!overlaps || slot.is_some());
        let open = Self { count: count.clone(), _slot: slot };
        (RequestSlot(Arc::new(Mutex::new(Some(open)))), has_slot)
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.count.send_modify(|count| *count -= 1);
    }
}
