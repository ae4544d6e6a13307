//! Request processing between the connection and the router.
//!
//! - **Dot segments.** URL parsers remove the path segments `.` and `..`, even when written with
//!   `%2E`, so the request would reach another object. Clients write `%FF.` and `%FF..` instead.
//!   This is unambiguous because the byte FF never occurs in UTF-8.
//! - **Unread bodies.** Closing a connection while the client is sending resets it, and the client
//!   never sees the response. After an early response, the rest of the body is therefore read and
//!   discarded for a limited time.
//! - **Panics.** A panic in a handler is counted and answered with 500.

use std::{
    panic::AssertUnwindSafe,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::{
    Router,
    extract::Request,
    http::{StatusCode, Uri, Version, header},
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use futures_util::FutureExt as _;
use http_body_util::BodyExt as _;
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use purlin_core::{Advice, Outcome};
use purlin_process::with_trace;
use purlin_route::{Problem, trace_headers::TraceHeaders};
use tokio_util::sync::CancellationToken;
use tower::Service as _;

use crate::{app::harden_headers, listen::RequestSlot};

/// How long the rest of a body is read after an early response.
const DISCARD_BODY_FOR: Duration = Duration::from_secs(10);

/// Restores dot segments in `request`, wraps its body and passes it to `router`.
pub(crate) async fn respond(
    router: Router,
    mut request: Request<Incoming>,
    closing: CancellationToken,
) -> Response {
    if let Some(uri) = restore_dots(request.uri()) {
        *request.uri_mut() = uri;
    }
    handle(router, DrainOnDrop::of(request, closing).map(axum::body::Body::new)).await
}

/// Passes `request` to `router`. Responds with 500 if the handler panics.
pub(crate) async fn handle(mut router: Router, request: Request) -> Response {
    let uri = request.uri().clone();
    let trace = TraceHeaders::read(request.headers()).parent;
    let handling = AssertUnwindSafe(router.call(request)).catch_unwind();
    let handled = match trace {
        Some(trace) => with_trace(trace, handling).await,
        None => handling.await,
    };
    let mut response = match handled {
        Ok(response) => response.unwrap_or_else(|never| match never {}),
        Err(_panic) => panicked(uri.path()),
    };
    harden_headers(response.headers_mut());
    response
}

/// Records a handler panic and builds the 500 response. Any such panic is a bug.
fn panicked(path: &str) -> Response {
    metrics::counter!("purlin_server_panics_total").increment(1);
    // The rest of the path has names, and a client may have put a secret there.
    let route = path.match_indices('/').nth(2).map_or(path, |(at, _)| &path[..at]);
    tracing::error!(route, "an HTTP handler panicked");
    Problem::new(
        StatusCode::INTERNAL_SERVER_ERROR,
        "panicked",
        "Internal error",
        format!("the handler of {path} panicked; the node's log has the message"),
    )
    .with_outcome(Outcome::Unknown, &Advice::GiveUp)
    .into_response()
}

/// Replaces the segments `%FF.` and `%FF..` with `.` and `..`. Returns `None` if there are none.
pub(crate) fn restore_dots(uri: &Uri) -> Option<Uri> {
    let restored = |segment: &str| match segment.as_bytes() {
        [b'%', b'f' | b'F', b'f' | b'F', b'.'] => Some("."),
        [b'%', b'f' | b'F', b'f' | b'F', b'.', b'.'] => Some(".."),
        _ => None,
    };
    let path = uri.path();
    path.split('/').find_map(restored)?;
    let segments: Vec<&str> =
        path.split('/').map(|segment| restored(segment).unwrap_or(segment)).collect();
    let mut target = segments.join("/");
    if let Some(query) = uri.query() {
        target.push('?');
        target.push_str(query);
    }
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(target.parse().ok()?);
    Uri::from_parts(parts).ok()
}

/// A request body that is read and discarded for a limited time if its handler drops it early.
struct DrainOnDrop {
    body: Option<Incoming>,
    /// Whether the client is still waiting for `100 Continue` before it sends the body.
    awaits_continue: bool,
    /// False for an HTTP/2 request above the connection limit. Only its own stream is then reset.
    may_drain: bool,
    slot: Option<RequestSlot>,
    closing: CancellationToken,
}

impl DrainOnDrop {
    fn of(mut request: Request<Incoming>, closing: CancellationToken) -> Request<Self> {
        let awaits_continue = request.headers().contains_key(header::EXPECT);
        let slot = request.extensions_mut().remove::<RequestSlot>();
        let may_drain = slot.is_some() || request.version() != Version::HTTP_2;
        request.map(|body| Self { body: Some(body), awaits_continue, may_drain, slot, closing })
    }
}

impl HttpBody for DrainOnDrop {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        self.awaits_continue = false;
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(body).poll_frame(context));
        if !matches!(frame, Some(Ok(_))) {
            self.body = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(|| SizeHint::with_exact(0), HttpBody::size_hint)
    }
}

impl Drop for DrainOnDrop {
    fn drop(&mut self) {
        let Some(body) = self.body.take().filter(|_| self.may_drain) else { return };
        // The runtime may already have shut down when the process exits.
        if !self.awaits_continue
            && !body.is_end_stream()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let slot = self.slot.take();
            runtime.spawn(discard_body(body, self.closing.clone()).map(|()| drop(slot)));
        }
    }
}

/// Reads and discards the rest of `body`. On timeout or shutdown, the connection is closed.
async fn discard_body(mut body: Incoming, closing: CancellationToken) {
    let reading = async { while let Some(Ok(_)) = body.frame().await {} };
    tokio::select! {
        biased;
        () = closing.cancelled() => {}
        _ = tokio::time::timeout(DISCARD_BODY_FOR, reading) => {}
    }
}

/// Responds with `problem`, without passing `request` to the router.
pub(crate) fn refuse(
    request: Request<Incoming>,
    problem: Problem,
    closing: CancellationToken,
) -> Response {
    drop(DrainOnDrop::of(request, closing));
    let mut response = problem.into_response();
    harden_headers(response.headers_mut());
    response
}

/// Counts a request above the connection limit, and returns its 503.
pub(crate) fn too_many_connections(connections_max: usize) -> Problem {
    metrics::counter!("purlin_server_connections_refused_total").increment(1);
    let limit = match crate::usage::open_files_max() {
        Some(files_max) if files_max / 2 == connections_max => {
            "half of the open file limit, which bounds http.connections_max: raise it with ulimit -n"
        }
        _ => "http.connections_max",
    };
    let detail = format!(
        "all {connections_max} HTTP connections of this node are in use ({limit}); `purlin status`, `settings` and `token` still work for an administrator"
    );
    let title = "Too many connections";
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, "too_many_connections", title, detail)
        .with_outcome(Outcome::NotDone, &Advice::RetryElsewhere(None))
}

#[cfg(test)]
mod tests {
    use axum::{body::Body, http::Method, routing::get};

    use super::*;

    async fn broken(method: Method) -> String {
        assert_ne!(method, Method::GET, "this handler fails on purpose");
        String::new()
    }

    #[tokio::test]
    async fn a_panic_of_a_handler_is_answered_with_a_problem_document() {
        let router = Router::new().route("/broken", get(broken));
        let request = Request::get("/broken").body(Body::empty()).unwrap();
        let response = handle(router, request).await;
        assert_eq!(response.status(), StatusCode::INTERNAL_SERVER_ERROR);
        let body = response.into_body().collect().await.unwrap().to_bytes();
        let document: serde_json::Value = serde_json::from_slice(&body).unwrap();
        assert_eq!(
            (&document["code"], &document["outcome"]),
            (&"panicked".into(), &"unknown".into())
        );
    }

    #[test]
    fn escaped_dot_segments_are_restored() {
        for (sent, expected) in [
            ("/v1/caches/%FF./cart", Some("/v1/caches/./cart")),
            ("/v1/kv/%ff..?read=stale", Some("/v1/kv/..?read=stale")),
            ("/v1/topics/a/%fF./b/%FF..", Some("/v1/topics/a/./b/..")),
            ("/v1/kv/%FF...", None),
            ("/v1/kv/a%FF.", None),
            ("/v1/kv/%FF", None),
            ("/v1/kv/%2E", None),
        ] {
            let restored = restore_dots(&sent.parse().unwrap()).map(|uri| uri.to_string());
            assert_eq!(restored.as_deref(), expected, "{sent}");
        }
    }
}
