//! Starts and stops a node's HTTP server.

use std::{io, net::SocketAddr};

use purlin::{Node, config::Loopback};
use tokio::net::TcpListener;
use tokio_util::task::TaskTracker;

use crate::{
    api::{Api, ApiBuilder},
    config::HttpConfig,
    listen::{self, ListenerLimits, Shutdown},
    usage::open_files_max,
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
    api: ApiBuilder,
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
    Ok(Bound { listener, local_addr, api: Api::builder(HttpConfig { bind: local_addr, ..config }) })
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
        self.api = self.api.loopback(loopback);
        self
    }

    /// Sets whether to install a metrics recorder if the process has none. The default is `true`.
    ///
    /// See [`ApiBuilder::install_recorder`].
    #[must_use]
    pub fn install_recorder(mut self, install: bool) -> Self {
        self.api = self.api.install_recorder(install);
        self
    }

    /// Serves `node` until [`Server::shutdown`], which does not stop the node.
    #[must_use]
    pub fn serve(self, node: Node) -> Server {
        let shutdown = Shutdown::default();
        let tasks = TaskTracker::new();
        let connections_max = within_open_files(self.api.config.connections_max);
        let limits = ListenerLimits {
            connections_max,
            head_within: self.api.config.head_within,
            head_bytes_max: HEAD_BYTES_MAX,
        };
        let shutdown_within = self.api.config.shutdown_within;
        let router = self.api.spawn(node, &shutdown.closing, &tasks);
        tasks.spawn(listen::run(self.listener, router, limits, shutdown.clone(), tasks.clone()));
        tracing::info!(addr = %self.local_addr, "serving HTTP");
        Server { local_addr: self.local_addr, shutdown, tasks, shutdown_within }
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
            "the open file limit is too low for http.connections_max: raise it (ulimit -n)"
        );
    }
    fits
}

/// The largest request head; a longer one is answered 431 by hyper.
const HEAD_BYTES_MAX: usize = 64 * 1024;

/// Serves the API and console of `node` on a port of their own.
///
/// Use [`bind`] to learn the port before the node starts, or [`Api`] to mount the routes in your own
/// axum service.
///
/// Installs a global Prometheus recorder for `/metrics`, but only if the process has no recorder yet.
/// To prevent that, use [`bind`] and [`Bound::install_recorder`].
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
    shutdown: Shutdown,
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
        self.shutdown.closing.cancel();
        self.tasks.close();
        let ended_in_time =
            tokio::time::timeout(self.shutdown_within, self.tasks.wait()).await.is_ok();
        self.shutdown.abort.cancel();
        self.tasks.wait().await;
        ended_in_time
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.shutdown.closing.cancel();
        self.tasks.close();
    }
}
