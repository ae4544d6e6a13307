//! The listener: accepts connections, limits them and shuts them down gracefully.
//!
//! It uses hyper directly to enforce three bounds that a plain accept loop lacks: the number of
//! connections, the time to send a request head (including idle time), and the time to shut down. A
//! connection above the limit gets one response: 503, or the result of a health check if it
//! requested one.

use std::{
    collections::VecDeque, convert::Infallible, net::SocketAddr, panic::AssertUnwindSafe, pin::pin,
    sync::Arc, time::Duration,
};

use axum::{Router, extract::Request, response::Response};
use futures_util::FutureExt as _;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Semaphore,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    edge,
    protocol_errors::{ConnectionPhase, ErrorRewriter, TrackedBody},
};

/// The client's address, stored in every request's extensions.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PeerAddr(pub(crate) SocketAddr);

/// The bounds of a listener.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ListenerLimits {
    pub(crate) connections_max: usize,
    pub(crate) head_within: Duration,
    pub(crate) head_bytes_max: usize,
}

/// The two stages of a shutdown: `closing` lets open requests finish, and `abort` aborts the rest.
#[derive(Debug, Clone, Default)]
pub(crate) struct Shutdown {
    pub(crate) closing: CancellationToken,
    pub(crate) abort: CancellationToken,
}

/// The request head timeout for connections above the connection limit.
const OVER_LIMIT_HEAD_WITHIN: Duration = Duration::from_secs(2);

/// The maximum number of connections served above the connection limit. Another one closes the
/// oldest, which has most likely sent nothing.
const OVER_LIMIT_MAX: usize = 128;

/// Accepts connections until shutdown, and spawns a task in `open` for each.
pub(crate) async fn run(
    listener: TcpListener,
    router: Router,
    limits: ListenerLimits,
    shutdown: Shutdown,
    open: TaskTracker,
) {
    let Shutdown { closing, abort } = shutdown;
    let permits = Arc::new(Semaphore::new(limits.connections_max));
    let mut over_limit: VecDeque<CancellationToken> = VecDeque::new();
    loop {
        let accepted = tokio::select! {
            biased;
            () = closing.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        let (stream, peer) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                // Mostly EMFILE: the same error comes back at once until something is closed.
                tracing::warn!(%error, "cannot accept an HTTP connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let permit = Arc::clone(&permits).try_acquire_owned().ok();
        let abort = match &permit {
            Some(_) => abort.clone(),
            // Still answer health checks, or idle clients could make the node appear down.
            None => {
                if over_limit.len() == OVER_LIMIT_MAX {
                    over_limit.pop_front().inspect(CancellationToken::cancel);
                }
                let abort = abort.child_token();
                over_limit.push_back(abort.clone());
                abort
            }
        };
        let connection = Connection {
            peer,
            router: router.clone(),
            limits,
            closing: closing.clone(),
            is_over_limit: permit.is_none(),
            phase: Arc::default(),
        };
        open.spawn(async move {
            metrics::gauge!("purlin_server_connections").increment(1.0);
            tokio::select! {
                biased;
                ended = AssertUnwindSafe(connection.serve(stream)).catch_unwind() => {
                    if ended.is_err() {
                        metrics::counter!("purlin_server_panics_total").increment(1);
                        tracing::error!(%peer, "an HTTP connection ended in a panic");
                    }
                }
                () = abort.cancelled() => tracing::debug!(%peer, "an HTTP connection was aborted"),
            }
            metrics::gauge!("purlin_server_connections").decrement(1.0);
            drop(permit);
        });
    }
}

/// One client's connection.
#[derive(Clone)]
struct Connection {
    peer: SocketAddr,
    router: Router,
    limits: ListenerLimits,
    closing: CancellationToken,
    /// Whether the connection is above the limit. It then gets one request, and only health checks
    /// succeed.
    is_over_limit: bool,
    phase: Arc<ConnectionPhase>,
}

/// Sets the socket options for event streams.
fn set_socket_options(stream: &TcpStream) -> std::io::Result<()> {
    // By default the kernel buffers megabytes and wakes the writer only when a third of them is
    // sent. A subscriber that reads 100 kB/s would seem stalled for more than ten seconds.
    #[cfg(target_os = "linux")]
    socket2::SockRef::from(stream).set_tcp_notsent_lowat(32 << 10)?;
    // Events are small and latency-sensitive.
    stream.set_nodelay(true)
}

impl Connection {
    async fn serve(self, stream: TcpStream) {
        let (peer, limits, closing) = (self.peer, self.limits, self.closing.clone());
        if let Err(error) = set_socket_options(&stream) {
            tracing::debug!(%error, %peer, "cannot set socket options");
        }
        let stream = ErrorRewriter::new(stream, Arc::clone(&self.phase), limits.head_bytes_max);
        let head_within = match self.is_over_limit {
            true => limits.head_within.min(OVER_LIMIT_HEAD_WITHIN),
            false => limits.head_within,
        };
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new())
            .header_read_timeout(head_within)
            .keep_alive(!self.is_over_limit)
            .max_buf_size(limits.head_bytes_max);
        let service = service_fn(move |request| {
            let this = self.clone();
            async move { Ok::<_, Infallible>(this.respond(request).await) }
        });
        let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service));
        let ended = tokio::select! {
            biased;
            ended = connection.as_mut() => ended,
            () = closing.cancelled() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        if let Err(error) = ended {
            tracing::debug!(%error, %peer, "an HTTP connection ended early");
        }
    }

    async fn respond(self, mut request: Request<Incoming>) -> Response<TrackedBody> {
        self.phase.begin();
        request.extensions_mut().insert(PeerAddr(self.peer));
        let response = if self.is_over_limit && !request.uri().path().starts_with("/v1/health/") {
            edge::refuse_over_limit(request, self.limits.connections_max, self.closing)
        } else {
            edge::respond(self.router, request, self.closing).await
        };
        response.map(|body| TrackedBody::new(body, self.phase))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn the_kernel_buffers_little_for_a_client_that_does_not_read() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = tokio::net::TcpSocket::new_v4().unwrap();
        client.set_recv_buffer_size(64 << 10).unwrap();
        let _client = client.connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        set_socket_options(&stream).unwrap();
        stream.writable().await.unwrap();
        let buffered: usize = std::iter::from_fn(|| stream.try_write(&[0; 4096]).ok()).sum();
        assert!(buffered < 512 << 10, "{buffered}");
    }
}
