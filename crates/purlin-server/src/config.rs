//! The HTTP server's configuration: address, token and limits.

use std::{net::SocketAddr, num::NonZeroUsize, time::Duration};

use crate::access::Token;

/// The configuration of a node's HTTP server. Start from [`HttpConfig::new`] and override fields.
///
/// Connections and streams above their limits get 503, and an oversized message gets 413. A
/// connection whose request head times out is closed. Health checks are always answered.
///
/// For HTTPS and HTTP/2, see [`Bound::tls`](crate::Bound::tls).
#[derive(Debug, Clone)]
pub struct HttpConfig {
    /// Where to listen. Without [`HttpConfig::token`] only a loopback address is accepted.
    pub bind: SocketAddr,
    /// The bearer token. Non-loopback clients always need it, and so do administrative requests.
    pub token: Option<Token>,
    /// Additional host names (`node1.example` or `node1.example:4900`) by which loopback clients
    /// may address this node without a token, such as its names in `/etc/hosts`.
    pub own_names: Vec<String>,
    /// The maximum size of a message, and of a line in a streamed body. The default is the node's
    /// own message limit. A lower value restricts HTTP clients only; a higher one has no effect.
    pub message_bytes_max: Option<NonZeroUsize>,
    /// The maximum number of open connections. An idle one uses about 10 KiB. Default 1024 (a
    /// guess). It is capped at half of the process's open file limit. Over HTTP/2, each concurrent
    /// request counts as one connection.
    pub connections_max: usize,
    /// The maximum number of open event streams, which hold subscriptions. Default 256 (a guess).
    /// Keep it below [`HttpConfig::connections_max`], so that streams cannot use up all
    /// connections.
    pub streams_max: usize,
    /// The timeout for receiving a request head, including idle time on a keep-alive connection.
    /// Default 60 s. A longer timeout keeps idle clients connected; a shorter one frees connections
    /// earlier.
    pub head_within: Duration,
    /// The timeout for receiving a body that is not streamed line by line. Default 30 s.
    pub body_within: Duration,
    /// How long [`crate::Server::shutdown`] waits for open requests before it aborts them. Default
    /// 10 s. Keep it below the process supervisor's kill timeout.
    pub shutdown_within: Duration,
}

impl HttpConfig {
    /// The defaults for a node that listens on `bind` and has no token.
    #[must_use]
    pub fn new(bind: SocketAddr) -> Self {
        Self {
            bind,
            token: None,
            own_names: Vec::new(),
            message_bytes_max: None,
            connections_max: 1024,
            streams_max: 256,
            head_within: Duration::from_secs(60),
            body_within: Duration::from_secs(30),
            shutdown_within: Duration::from_secs(10),
        }
    }

    /// Sets the bearer token.
    #[must_use]
    pub fn with_token(mut self, token: Token) -> Self {
        self.token = Some(token);
        self
    }
}
