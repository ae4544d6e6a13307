//! Starts and stops a node's HTTP server.

use std::{io, net::SocketAddr, sync::Arc};

use purlin::{Node, config::Loopback};
use tokio::net::TcpListener;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    app::App,
    config::HttpConfig,
    cost::open_files_max,
    listen::{self, Bounds, Ending},
    routes, telemetry,
};

/// Why HTTP cannot be served. Nothing was started.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServeError {
    /// The address is reachable from other machines and no token is set. Configure a token, or bind
    /// a loopback address.
    #[error(
        "http.bind {bind} is reachable beyond this machine and no token is set: set http.token_file, or bind 127.0.0.1"
    )]
    OpenBeyondLoopback {
        /// The requested address.
        bind: SocketAddr,
    },
    /// The address cannot be bound; most often another program has the port.
    #[error("cannot listen on http.bind {bind}: {source}; choose another with http.bind")]
    Bind {
        /// The requested address.
        bind: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },
}

/// A bound listener that does not serve requests yet.
///
/// A node advertises its HTTP address, so the port must be known before the node starts.
#[derive(Debug)]
pub struct Bound {
    listener: TcpListener,
    local_addr: SocketAddr,
    config: HttpConfig,
    loopback: Loopback,
}

/// Binds the address in `config`. Clients that connect wait until serving starts.
///
/// # Errors
/// [`ServeError`] if the address cannot be bound, or is reachable from other machines and no token
/// is set.
pub async fn bind(config: HttpConfig) -> Result<Bound, ServeError> {
    let bind = config.bind;
    if config.token.is_none() && !bind.ip().to_canonical().is_loopback() {
        return Err(ServeError::OpenBeyondLoopback { bind });
    }
    let listener =
        TcpListener::bind(bind).await.map_err(|source| ServeError::Bind { bind, source })?;
    let local_addr = listener.local_addr().map_err(|source| ServeError::Bind { bind, source })?;
    Ok(Bound { listener, local_addr, config, loopback: Loopback::Auto })
}

/// A clone of the descriptor keeps the port bound after [`Server::shutdown`].
#[cfg(unix)]
impl std::os::fd::AsFd for Bound {
    fn as_fd(&self) -> std::os::fd::BorrowedFd<'_> {
        self.listener.as_fd()
    }
}

impl Bound {
    /// The address, with the port the system chose if port 0 was asked for.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Sets whether loopback clients need the token. The default is [`Loopback::Auto`].
    #[must_use]
    pub fn loopback(mut self, loopback: Loopback) -> Self {
        self.loopback = loopback;
        self
    }

    /// Serves `node` until [`Server::shutdown`], which does not stop the node.
    #[must_use]
    pub fn serve(self, node: Node) -> Server {
        let recorder = telemetry::recorder();
        if let Err(error) = recorder {
            tracing::warn!(%error, "/metrics has nothing to show");
        }
        let ending = Ending::default();
        let closing = ending.closing.clone();
        let tasks = TaskTracker::new();
        let connections_max = within_open_files(self.config.connections_max);
        let bounds = Bounds {
            connections_max,
            head_within: self.config.head_within,
            head_bytes_max: HEAD_BYTES_MAX,
        };
        let shutdown_within = self.config.shutdown_within;
        let app = Arc::new(App::new(node, self.config, self.local_addr, self.loopback, &closing));
        app.host.answer_questions();
        if let Ok(recorder) = recorder {
            tasks.spawn(keep_metrics_small(recorder, closing.clone()));
        }
        tasks.spawn(note_members(Arc::clone(&app)));
        let router = routes::router(&app);
        tasks.spawn(listen::run(self.listener, router, bounds, ending.clone(), tasks.clone()));
        tracing::info!(addr = %self.local_addr, "serving HTTP");
        Server { local_addr: self.local_addr, ending, tasks, shutdown_within }
    }
}

/// Caps `connections_max` at half of the open file limit, leaving the other half to the node.
fn within_open_files(connections_max: usize) -> usize {
    let Some(files_max) = open_files_max() else { return connections_max };
    let fits = connections_max.min((files_max / 2).max(1));
    if fits < connections_max {
        tracing::info!(
            connections_max,
            fits,
            files_max,
            "this process may open too few files for http.connections_max: raise its limit (ulimit -n)"
        );
    }
    fits
}

async fn note_members(app: Arc<App>) {
    tokio::select! {
        biased;
        () = app.closing.cancelled() => {}
        () = app.host.note_members(|| app.gate.leave_loopback()) => {}
    }
}

/// The largest request head; a longer one is answered 431 by hyper.
const HEAD_BYTES_MAX: usize = 64 * 1024;

async fn keep_metrics_small(
    recorder: &'static metrics_exporter_prometheus::PrometheusHandle,
    closing: CancellationToken,
) {
    loop {
        tokio::select! {
            biased;
            () = closing.cancelled() => return,
            () = tokio::time::sleep(telemetry::UPKEEP) => recorder.run_upkeep(),
        }
    }
}

/// Serves `node` over HTTP. Use [`bind`] to learn the port before the node starts.
///
/// # Errors
/// As [`bind`].
pub async fn serve(node: Node, config: HttpConfig) -> Result<Server, ServeError> {
    Ok(bind(config).await?.serve(node))
}

/// A node's running HTTP server.
///
/// Dropping it stops serving too, without waiting for open requests.
#[derive(Debug)]
pub struct Server {
    local_addr: SocketAddr,
    ending: Ending,
    tasks: TaskTracker,
    shutdown_within: std::time::Duration,
}

impl Server {
    /// The address that the server listens on.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Stops accepting connections, ends every event stream with an `end` event, and waits up to
    /// [`HttpConfig::shutdown_within`] for open requests. Returns `false` if some were aborted.
    ///
    /// # Cancel safety
    /// If the future is dropped, the server still stops accepting and ends its streams.
    pub async fn shutdown(self) -> bool {
        self.ending.closing.cancel();
        self.tasks.close();
        let ended_in_time =
            tokio::time::timeout(self.shutdown_within, self.tasks.wait()).await.is_ok();
        self.ending.cut.cancel();
        self.tasks.wait().await;
        ended_in_time
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.ending.closing.cancel();
        self.tasks.close();
    }
}
