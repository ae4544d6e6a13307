//! Starts and stops a node's HTTP server.

use std::{io, net::SocketAddr};

use purlin::{Node, config::Loopback};
use purlin_net::ServerCertificate;
use purlin_route::Module;
use tokio::net::TcpListener;
use tokio_util::task::TaskTracker;

use crate::{
    api::{Api, ApiBuilder},
    config::HttpConfig,
    listen::{self, Port, Shutdown, tls},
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
    certificate: Option<ServerCertificate>,
}

/// The connections that wait in the kernel. With the default of 128, a burst of clients delays
/// others, health checks included, by the second that TCP waits before it retries.
const BACKLOG: i32 = 4096;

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
    if let Err(error) = socket2::SockRef::from(&listener).listen(BACKLOG) {
        tracing::debug!(%error, "the default backlog of the HTTP port stays in use");
    }
    let local_addr = listener.local_addr().map_err(|source| ServeError::Bind { bind, source })?;
    let api = Api::builder(HttpConfig { bind: local_addr, ..config });
    Ok(Bound { listener, local_addr, api, certificate: None })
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

    /// Serves HTTPS with `certificate` instead of plain HTTP. Clients choose HTTP/2 or HTTP/1.1.
    ///
    /// Renewed files take effect for new connections within about two seconds. Also set `http.tls`
    /// or `http.url` on the node, so that it announces an `https` URL.
    #[must_use]
    pub fn tls(mut self, certificate: ServerCertificate) -> Self {
        self.api.has_tls = true;
        self.certificate = Some(certificate);
        self
    }

    /// Takes the limits, rates and timeouts from the node's `[http]` keys instead of
    /// [`HttpConfig`], and makes these keys [live](purlin::settings).
    #[must_use]
    pub fn follow_settings(mut self) -> Self {
        self.api.follows_settings = true;
        self
    }

    /// Also serves the endpoints of `module`.
    #[must_use]
    pub fn module(mut self, module: Module) -> Self {
        self.api = self.api.module(module);
        self
    }

    /// Serves `node` until [`Server::shutdown`], which does not stop the node.
    ///
    /// # Panics
    /// If an endpoint of a module has the path, the operation id or a schema name of another.
    #[must_use]
    pub fn serve(self, node: Node) -> Server {
        let (shutdown, tasks) = (Shutdown::default(), TaskTracker::new());
        let shutdown_within = self.api.config.shutdown_within;
        let (router, app) = self.api.spawn(node, &shutdown.closing, &tasks);
        let limits = std::sync::Arc::clone(&app.limits);
        limits.set_connections_max(limits.connections.max());
        let tls = self.certificate.map(|certificate| {
            tasks.spawn(tls::renew(certificate.clone(), shutdown.closing.clone()));
            tls::Acceptor::new(&certificate)
        });
        tracing::info!(addr = %self.local_addr, "serving {}", if tls.is_some() { "HTTPS" } else { "HTTP" });
        let port = Port { router, limits, tls, shutdown: shutdown.clone() };
        tasks.spawn(listen::run(self.listener, port, tasks.clone()));
        Server { local_addr: self.local_addr, shutdown, tasks, shutdown_within }
    }
}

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
