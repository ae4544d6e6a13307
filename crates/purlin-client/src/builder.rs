//! The settings of a client.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use purlin_http::Tls;

use crate::{client::Client, error::Error, node::NodeUrl, token::Token};

/// The time limits of a [`Client`]. Change the fields of [`Timeouts::default`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Timeouts {
    /// The time to open a connection. Default: 3 s.
    pub connect: Duration,
    /// The wait before a read is also sent to the next node. A connect timeout is not enough, because
    /// a paused process still accepts connections. Default: 3 s.
    pub next_node: Duration,
    /// The wait after a read was sent to the last node. A node without a majority is slow to report
    /// that. Default: 15 s.
    pub read: Duration,
    /// The time after which the outcome of a write counts as unknown. Default: 60 s.
    pub write: Duration,
    /// How long a stream or download may receive nothing. Nodes send a comment on an idle stream
    /// every 15 s. Default: 60 s.
    pub idle: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        let [connect, next_node, read, write, idle] = [3, 3, 15, 60, 60].map(Duration::from_secs);
        Self { connect, next_node, read, write, idle }
    }
}

/// The settings of a [`Client`]. [`Builder::build`] reports invalid ones.
#[must_use]
pub struct Builder {
    urls: Vec<String>,
    authorization: Option<Result<Token, Error>>,
    tls: Tls,
    timeouts: Timeouts,
}

impl Builder {
    pub(crate) fn new(urls: impl Iterator<Item = impl AsRef<str>>) -> Self {
        let urls = urls.map(|url| url.as_ref().to_owned());
        let (tls, timeouts) = (Tls::default(), Timeouts::default());
        Self { urls: urls.collect(), authorization: None, tls, timeouts }
    }

    /// Sends `token` as the bearer token. White space around it is ignored.
    pub fn token(self, token: &str) -> Self {
        Self { authorization: Some(Token::fixed(token)), ..self }
    }

    /// Reads the bearer token from the first line of a file: now, and again when a node refuses it.
    pub fn token_file(self, path: impl AsRef<Path>) -> Self {
        Self { authorization: Some(Token::from_file(path.as_ref())), ..self }
    }

    /// Trusts the authorities in a PEM file, such as the cluster's `ca.pem`, instead of the system's.
    /// URLs without a scheme then use `https`.
    pub fn ca_file(self, path: impl Into<PathBuf>) -> Self {
        Self { tls: self.tls.ca_file(path), ..self }
    }

    /// Replaces all TLS settings, for example to present a client certificate to a proxy.
    pub fn tls(self, tls: Tls) -> Self {
        Self { tls, ..self }
    }

    /// Replaces the time limits.
    pub fn timeouts(self, timeouts: Timeouts) -> Self {
        Self { timeouts, ..self }
    }

    /// Creates the client. It opens no connection yet.
    ///
    /// # Errors
    /// [`Error::Invalid`] if there is no URL, or a URL, the token or a file is invalid.
    pub fn build(self) -> Result<Client, Error> {
        let has_tls = self.tls != Tls::default();
        let parse = |(url, number): (&String, u32)| {
            let scheme = if has_tls && !url.contains("://") { "https://" } else { "" };
            let url = format!("{scheme}{}", url.trim()).parse();
            url.map_err(|why| Error::Invalid(format!("node URL {number} is invalid: {why}")))
        };
        let urls: Vec<NodeUrl> = self.urls.iter().zip(1..).map(parse).collect::<Result<_, _>>()?;
        if urls.is_empty() {
            return Err(Error::Invalid("no node is known: give at least one URL".to_owned()));
        }
        Client::from_parts(urls, self.authorization.transpose()?, self.tls, self.timeouts)
    }
}

/// Omits the URLs, which are not checked yet and may contain a token.
impl std::fmt::Debug for Builder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Builder").field("timeouts", &self.timeouts).finish_non_exhaustive()
    }
}
