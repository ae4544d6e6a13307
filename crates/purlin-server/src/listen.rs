//! The listener: accepts connections, limits them and shuts them down gracefully.
//!
//! It uses hyper directly to enforce three bounds that a plain accept loop lacks: the number of
//! connections, the time to send a request head (including idle time), and the time to shut down. A
//! connection above the limit gets one response, which is 503 unless [`OverLimit`] admits the request.
//!
//! A port with [`tls`] serves [`http1`] or [`http2`], as the client chooses in the handshake.

mod http1;
mod http2;
mod over_limit;
pub(crate) mod tls;

use std::{
    collections::VecDeque, net::SocketAddr, panic::AssertUnwindSafe, sync::Arc, time::Duration,
};

use axum::{Router, extract::Request, response::Response};
use futures_util::FutureExt as _;
use hyper::body::Incoming;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use self::tls::{Accepted, Acceptor};
pub(crate) use self::{http2::RequestSlot, over_limit::OverLimit};
use crate::{edge, limits::Limits, protocol_errors::Rejection};

/// The client's address, stored in every request's extensions.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PeerAddr(pub(crate) SocketAddr);

/// A request extension that frees the request's share of `http.connections_max`, even if its client
/// does not read.
#[derive(Clone)]
pub(crate) enum Eviction {
    /// Closes the HTTP/1.1 connection.
    Connection(CancellationToken),
    /// Stops counting the HTTP/2 request. The other requests of its connection continue.
    Request(http2::WeakSlot),
}

impl Eviction {
    pub(crate) fn evict(&self) {
        match self {
            Self::Connection(evicted) => evicted.cancel(),
            Self::Request(slot) => slot.release(),
        }
    }
}

/// The two stages of a shutdown: `closing` lets open requests finish, and `abort` aborts the rest.
#[derive(Debug, Clone, Default)]
pub(crate) struct Shutdown {
    pub(crate) closing: CancellationToken,
    pub(crate) abort: CancellationToken,
}

/// What all connections of a port share.
pub(crate) struct Port {
    pub(crate) router: Router,
    pub(crate) limits: Arc<Limits>,
    pub(crate) tls: Option<Acceptor>,
    pub(crate) shutdown: Shutdown,
}

/// The request head timeout for connections above the connection limit.
const OVER_LIMIT_HEAD_WITHIN: Duration = Duration::from_secs(2);

/// The maximum number of connections served above the connection limit. Another one closes the
/// oldest, which has most likely sent nothing.
const OVER_LIMIT_MAX: usize = 128;

/// Accepts connections until shutdown, and spawns a task in `open` for each.
pub(crate) async fn run(listener: TcpListener, port: Port, open: TaskTracker) {
    let port = Arc::new(port);
    let Shutdown { closing, abort } = &port.shutdown;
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
        let slot = port.limits.connections.take();
        let abort = abort.child_token();
        if slot.is_none() {
            if over_limit.len() == OVER_LIMIT_MAX {
                over_limit.pop_front().inspect(CancellationToken::cancel);
            }
            over_limit.push_back(abort.clone());
        }
        let connection = Connection {
            peer,
            port: Arc::clone(&port),
            closing: closing.child_token(),
            is_over_limit: slot.is_none(),
        };
        open.spawn(async move {
            connection.run(stream, &abort).await;
            drop(slot);
        });
    }
}

/// A plain or an encrypted stream. hyper's code is compiled once for both.
trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Socket for S {}

/// One client's connection.
#[derive(Clone)]
struct Connection {
    peer: SocketAddr,
    port: Arc<Port>,
    /// A child of the server's token. Polling a token takes its lock, so connections share none.
    closing: CancellationToken,
    /// Whether the connection is above the limit. It then gets one request.
    is_over_limit: bool,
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
    async fn run(self, stream: TcpStream, abort: &CancellationToken) {
        let peer = self.peer;
        metrics::gauge!("purlin_server_connections").increment(1.0);
        tokio::select! {
            biased;
            ended = AssertUnwindSafe(self.serve(stream)).catch_unwind() => match ended {
                Ok(Ok(())) => {}
                Ok(Err(rejection)) => rejection.count(peer),
                Err(_panic) => {
                    metrics::counter!("purlin_server_panics_total").increment(1);
                    tracing::error!(%peer, "an HTTP connection ended in a panic");
                }
            },
            () = abort.cancelled() => match self.closing.is_cancelled() {
                true => tracing::debug!(%peer, "an HTTP connection was aborted"),
                false => Rejection::Displaced.count(peer),
            },
        }
        metrics::gauge!("purlin_server_connections").decrement(1.0);
    }

    async fn serve(&self, stream: TcpStream) -> Result<(), Rejection> {
        if let Err(error) = set_socket_options(&stream) {
            tracing::debug!(%error, peer = %self.peer, "cannot set socket options");
        }
        let Some(acceptor) = &self.port.tls else {
            return http1::serve(self, Box::new(stream), true).await;
        };
        // The futures are boxed so that a plain connection's task does not have their size.
        let accepted = tokio::select! {
            biased;
            () = self.closing.cancelled() => return Ok(()),
            accepted = Box::pin(acceptor.accept(stream, self.head_within())) => accepted?,
        };
        match accepted {
            Accepted::Http1(socket) => http1::serve(self, socket, true).await,
            Accepted::Http2(socket) => Box::pin(http2::serve(self, socket)).await,
            Accepted::Plain(socket) => http1::serve(self, socket, false).await,
            Accepted::Closed => Ok(()),
        }
    }

    fn head_within(&self) -> Duration {
        let within = self.port.limits.head_within();
        if self.is_over_limit { within.min(OVER_LIMIT_HEAD_WITHIN) } else { within }
    }

    async fn respond(self, mut request: Request<Incoming>) -> Response {
        if self.is_over_limit {
            let connections_max = self.port.limits.connections.max();
            request.extensions_mut().insert(OverLimit { connections_max });
        }
        request.extensions_mut().insert(PeerAddr(self.peer));
        edge::respond(self.port.router.clone(), request, self.closing).await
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
