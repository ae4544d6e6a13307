//! Serves one HTTP/1.1 connection.

use std::{convert::Infallible, pin::pin, sync::Arc, time::Duration};

use axum::{extract::Request, response::Response};
use hyper::{body::Incoming, server::conn::http1::Builder, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio_util::sync::CancellationToken;

use super::{Connection, Eviction, Socket};
use crate::{
    edge,
    protocol_errors::{
        self, ConnectionPhase, ErrorRewriter, HEAD_BYTES_MAX, Rejection, TrackedBody,
    },
};

/// How long an evicted client may take to read the end of its response.
const EVICT_WITHIN: Duration = Duration::from_secs(2);

/// Serves `socket` until it closes. `has_port_scheme` is false for plain HTTP on an HTTPS port.
pub(super) async fn serve(
    connection: &Connection,
    socket: Box<dyn Socket>,
    has_port_scheme: bool,
) -> Result<(), Rejection> {
    let (phase, head_within) = (Arc::<ConnectionPhase>::default(), connection.head_within());
    let mut stream = ErrorRewriter::new(socket, Arc::clone(&phase), connection.port.tls.is_some());
    let mut http = Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(head_within)
        .keep_alive(has_port_scheme && !connection.is_over_limit)
        .max_header_size(HEAD_BYTES_MAX)
        .max_buf_size(HEAD_BYTES_MAX);
    let (owned, evicted) = (connection.clone(), CancellationToken::new());
    let eviction = Eviction::Connection(evicted.clone());
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(eviction.clone());
        let (connection, responding) = (owned.clone(), phase.begin());
        async move {
            let response = respond(connection, request, has_port_scheme).await;
            Ok::<_, Infallible>(response.map(|body| TrackedBody::new(body, responding)))
        }
    });
    let ended = {
        let mut serving = pin!(http.serve_connection(TokioIo::new(&mut stream), service));
        tokio::select! {
            biased;
            ended = serving.as_mut() => ended,
            () = connection.closing.cancelled() => {
                serving.as_mut().graceful_shutdown();
                serving.await
            }
            () = evicted.cancelled() => {
                serving.as_mut().graceful_shutdown();
                tokio::time::timeout(EVICT_WITHIN, serving).await.unwrap_or(Ok(()))
            }
        }
    };
    let Err(error) = ended else { return Ok(()) };
    tracing::debug!(%error, peer = %connection.peer, "an HTTP connection ended early");
    if error.is_timeout() {
        return Err(stream.time_out(head_within).await);
    }
    stream.rejection().map_or(Ok(()), Err)
}

async fn respond(
    connection: Connection,
    request: Request<Incoming>,
    has_port_scheme: bool,
) -> Response {
    if has_port_scheme {
        return connection.respond(request).await;
    }
    Rejection::PlainHttp.count(connection.peer);
    let problem = protocol_errors::https_required(request.headers());
    edge::refuse(request, problem, connection.closing)
}
