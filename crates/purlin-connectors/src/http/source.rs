//! Listens for messages on an address of its own.

use std::{
    convert::Infallible,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use purlin_access::Digest;
use purlin_pipeline_engine::{
    Acks, BoxFuture, Description, Failure, Feed, MESSAGE_BYTES_MAX, Numbering, PROGRESS_EVERY,
    Placement, Progress, Source,
};
use serde::Deserialize;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{MissedTickBehavior, interval, sleep, timeout},
};
use tokio_rustls::TlsAcceptor;

use super::{
    check_identity, read_tokens,
    receiver::{Credentials, Receiver},
    resolve,
};
use crate::blocking::blocking;

const CONNECTIONS_MAX: usize = 10_000;
const HEAD_BYTES_MAX: usize = 32 << 10;
/// The time for a handshake, and for the head of a request. It also ends idle connections.
const HEAD_WITHIN: Duration = Duration::from_secs(10);
/// The time for the last responses of a session.
const CLOSE_WITHIN: Duration = Duration::from_secs(1);
/// The pause after a failed `accept`, which usually lacks a file descriptor.
const ACCEPT_RETRY_AFTER: Duration = Duration::from_millis(100);

/// Takes the body of each `POST` as a message, and answers 204 when the pipeline has settled it.
///
/// The client must repeat a request that gets no 2xx. `docs/operations/connectors/http.md` has the details.
#[derive(Debug, Clone, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[must_use]
pub struct HttpSource {
    http: String,
    token_file: Option<PathBuf>,
    cert_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
    local: Option<bool>,
    body_bytes_max: usize,
    connections_max: usize,
}

impl HttpSource {
    /// Listens on `address`, which is `IP:PORT`, or a port of 127.0.0.1.
    pub fn new(address: impl Into<String>) -> Self {
        Self { http: address.into(), ..Self::default() }
    }

    /// Requires a line of this file as a bearer token. An address other than loopback needs it.
    pub fn token_file(self, path: impl Into<PathBuf>) -> Self {
        Self { token_file: Some(path.into()), ..self }
    }

    /// Serves HTTPS with the certificate in the PEM file `cert`.
    pub fn identity_files(self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        Self { cert_file: Some(cert.into()), key_file: Some(key.into()), ..self }
    }

    /// Sets whether each node listens, or only one at a time. By default one node listens on loopback,
    /// because the nodes may share a machine, and each node listens on another address.
    pub fn local(self, is_local: bool) -> Self {
        Self { local: Some(is_local), ..self }
    }

    /// Sets the size of a body above which a request is refused. Default 1 MiB.
    pub fn body_bytes_max(self, bytes: usize) -> Self {
        Self { body_bytes_max: bytes, ..self }
    }

    /// Sets the number of connections at which further ones wait. Default 256.
    pub fn connections_max(self, connections: usize) -> Self {
        Self { connections_max: connections, ..self }
    }

    /// Resolves relative paths against `dir`. Reads no file.
    ///
    /// # Errors
    /// The first invalid option.
    pub fn checked(mut self, dir: &Path) -> Result<Self, String> {
        self.check()?;
        resolve([&mut self.token_file, &mut self.cert_file, &mut self.key_file], dir);
        Ok(self)
    }

    fn address(&self) -> Option<SocketAddr> {
        let port = self.http.strip_prefix("localhost:").unwrap_or(&self.http).parse::<u16>();
        let address =
            port.map(|port| (Ipv4Addr::LOCALHOST, port).into()).or_else(|_| self.http.parse());
        address.ok().filter(|it: &SocketAddr| it.port() != 0)
    }

    fn check(&self) -> Result<SocketAddr, String> {
        check_identity(self.cert_file.as_deref(), self.key_file.as_deref())?;
        let address =
            self.address().ok_or(r#"http must be an address such as "127.0.0.1:8080""#)?;
        if !address.ip().is_loopback() && self.token_file.is_none() {
            return Err(format!("other machines can reach {address}: set token_file"));
        }
        // The rest of a message's size is for its headers.
        let body_bytes_max = MESSAGE_BYTES_MAX - 2 * HEAD_BYTES_MAX;
        for (key, value, max) in [
            ("body_bytes_max", self.body_bytes_max, body_bytes_max),
            ("connections_max", self.connections_max, CONNECTIONS_MAX),
        ] {
            if !(1..=max).contains(&value) {
                return Err(format!("{key} must be from 1 to {max}, not {value}"));
            }
        }
        Ok(address)
    }

    async fn credentials(&self) -> Result<Credentials, Failure> {
        let Self { token_file, cert_file, key_file, .. } = self.clone();
        blocking(move || {
            let tokens = token_file.as_deref().map(read_tokens).transpose()?;
            let tokens = tokens.map(|all| all.iter().map(|it| Digest::of(it.as_bytes())).collect());
            let tls =
                cert_file.zip(key_file).map(|(cert, key)| purlin_http::server_config(&cert, &key));
            let tls = tls.transpose().map_err(|why| why.to_string())?;
            Ok(Credentials { tokens, tls: tls.map(|config| TlsAcceptor::from(Arc::new(config))) })
        })
        .await
    }

    async fn listen(&self, feed: Feed, mut acks: Acks) -> Result<(), Failure> {
        let (address, credentials) = (self.check()?, self.credentials().await?);
        let listener = TcpListener::bind(address).await;
        let listener = listener.map_err(|why| format!("cannot listen on {address}: {why}"))?;
        let partition = feed.assign("http", Numbering::Unnumbered).await?;
        let receiver = Arc::new(Receiver::new(partition.clone(), credentials, self.body_bytes_max));
        let (mut connections, mut tick) = (JoinSet::new(), interval(PROGRESS_EVERY));
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let result = loop {
            let is_crowded = connections.len() >= self.connections_max;
            receiver.set_crowded(is_crowded);
            tokio::select! {
                biased;
                ack = acks.next() => match ack {
                    Some(ack) => receiver.acknowledge(&ack.receipts),
                    None => break Ok(()),
                },
                _ = tick.tick() => match self.credentials().await {
                    Ok(credentials) => {
                        receiver.set_credentials(credentials);
                        partition.progress(Progress::new());
                    }
                    Err(failure) => break Err(failure),
                },
                Some(_) = connections.join_next() => {}
                accepted = listener.accept(), if !is_crowded => match accepted {
                    Ok((stream, _)) => drop(connections.spawn(accept(stream, Arc::clone(&receiver)))),
                    Err(_) => sleep(ACCEPT_RETRY_AFTER).await,
                },
            }
        };
        drop(listener);
        receiver.close();
        drop(timeout(CLOSE_WITHIN, connections.join_all()).await);
        result
    }
}

impl Default for HttpSource {
    fn default() -> Self {
        Self {
            http: String::new(),
            token_file: None,
            cert_file: None,
            key_file: None,
            local: None,
            body_bytes_max: 1 << 20,
            connections_max: 256,
        }
    }
}

impl Source for HttpSource {
    fn describe(&self) -> Description {
        let target = self.address().map(|it| it.to_string()).unwrap_or_default();
        Description::new("http", target, "the client receives the status 204")
    }

    fn placement(&self) -> Placement {
        let is_loopback = self.address().is_some_and(|it| it.ip().is_loopback());
        match self.local.unwrap_or(!is_loopback) {
            true => Placement::EveryNode,
            false => Placement::Leased(vec!["http".to_owned()]),
        }
    }

    fn run(&self, feed: Feed, acks: Acks) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(self.listen(feed, acks))
    }
}

async fn accept(stream: TcpStream, receiver: Arc<Receiver>) {
    stream.set_nodelay(true).ok();
    let Some(tls) = receiver.tls() else { return serve(stream, &receiver).await };
    if let Ok(Ok(stream)) = timeout(HEAD_WITHIN, tls.accept(stream)).await {
        serve(stream, &receiver).await;
    }
}

async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin, receiver: &Arc<Receiver>) {
    let service = service_fn(|request| {
        let receiver = Arc::clone(receiver);
        async move { Ok::<_, Infallible>(receiver.respond(request).await) }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEAD_WITHIN).max_buf_size(HEAD_BYTES_MAX);
    let mut serving = pin!(http.serve_connection(TokioIo::new(stream), service));
    // An error concerns only this client, which has received no 2xx for its request.
    tokio::select! {
        biased;
        _ = serving.as_mut() => {}
        () = receiver.closed() => {
            serving.as_mut().graceful_shutdown();
            drop(serving.await);
        }
    }
}
