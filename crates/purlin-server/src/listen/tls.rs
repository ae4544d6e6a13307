//! TLS handshakes, and the renewal of the certificate.

use std::{sync::Arc, time::Duration};

use purlin_core::{Clock as _, SystemClock};
use purlin_net::{ServerCertificate, certs};
use purlin_route::pacer::Pacer;
use tokio::{
    net::TcpStream,
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use super::Socket;
use crate::protocol_errors::Rejection;

const HANDSHAKE_WITHIN: Duration = Duration::from_secs(10);

/// Handshakes run on the node's own threads. Further ones wait for their turn.
const HANDSHAKES_PER_SECOND: u32 = 1_000;

/// The unsent encrypted bytes of a connection. It matches the kernel's bound in `listen`.
const SEND_BUFFER_BYTES: usize = 32 << 10;

/// The first byte of a TLS handshake record. No HTTP method starts with it.
const HANDSHAKE_RECORD: u8 = 0x16;

/// How often the certificate files are read, as for the node's own certificate.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

const HTTP2: &[u8] = b"h2";

/// The protocol that a client chose on an HTTPS port.
pub(super) enum Accepted {
    Http1(Box<dyn Socket>),
    Http2(Box<dyn Socket>),
    /// The client does not use TLS.
    Plain(Box<dyn Socket>),
    /// The client closed the connection without sending anything, as TCP probes do.
    Closed,
}

/// Performs the handshakes of one port.
pub(crate) struct Acceptor {
    tls: TlsAcceptor,
    handshakes: Pacer,
}

impl Acceptor {
    pub(crate) fn new(certificate: &ServerCertificate) -> Self {
        let mut config = certificate.server_config();
        config.alpn_protocols = vec![HTTP2.to_vec(), b"http/1.1".to_vec()];
        Self { tls: Arc::new(config).into(), handshakes: Pacer::new(HANDSHAKES_PER_SECOND) }
    }

    /// Waits up to `idle_for` for the client's first byte, then performs the handshake.
    pub(super) async fn accept(
        &self,
        stream: TcpStream,
        idle_for: Duration,
    ) -> Result<Accepted, Rejection> {
        let mut first = [0];
        match timeout(idle_for, stream.peek(&mut first)).await {
            Err(_late) => return Err(Rejection::Idle),
            Ok(Ok(0) | Err(_)) => return Ok(Accepted::Closed),
            Ok(Ok(_)) if first != [HANDSHAKE_RECORD] => {
                return Ok(Accepted::Plain(Box::new(stream)));
            }
            Ok(Ok(_)) => {}
        }
        if let Some(turn) = self.handshakes.book(Instant::now()) {
            sleep_until(turn).await;
        }
        match timeout(idle_for.min(HANDSHAKE_WITHIN), self.tls.accept(stream)).await {
            Ok(Ok(mut stream)) => {
                let (_, session) = stream.get_mut();
                session.set_buffer_limit(Some(SEND_BUFFER_BYTES));
                Ok(match session.alpn_protocol() {
                    Some(HTTP2) => Accepted::Http2(Box::new(stream)),
                    _ => Accepted::Http1(Box::new(stream)),
                })
            }
            Ok(Err(error)) => {
                tracing::debug!(%error, "an HTTPS handshake failed");
                Err(Rejection::HandshakeFailed)
            }
            Err(_late) => Err(Rejection::HandshakeTimeout),
        }
    }
}

/// Reloads `certificate` whenever its files change, until `closing` is cancelled.
pub(crate) async fn renew(certificate: ServerCertificate, closing: CancellationToken) {
    loop {
        let now = SystemClock::new().wall();
        let left = Duration::from_millis(certificate.summary().valid_for_millis(now));
        metrics::gauge!("purlin_server_certificate_valid_seconds").set(left.as_secs_f64());
        if closing.run_until_cancelled(sleep(POLL_INTERVAL)).await.is_none() {
            return;
        }
        let files = certificate.clone();
        let reload = move || files.reload_if_changed(SystemClock::new().wall());
        match tokio::task::spawn_blocking(reload).await {
            Ok(Ok(false)) => {}
            Ok(Ok(true)) => {
                let valid_until = certs::date(certificate.summary().not_after);
                tracing::info!(valid_until, "the HTTPS certificate was reloaded");
            }
            Ok(Err(error)) => tracing::warn!(%error, "the previous HTTPS certificate stays in use"),
            // The runtime is shutting down.
            Err(_) => return,
        }
    }
}
