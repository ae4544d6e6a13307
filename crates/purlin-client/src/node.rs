//! One node: its URL, its connections, and a single exchange with it.

use std::{fmt, str::FromStr, sync::OnceLock, time::Duration};

use bytes::Bytes;
use purlin_core::Outcome;
use purlin_http::{
    Body, Tls,
    http::{self, HeaderValue, StatusCode, Uri, header},
};

use crate::{
    error::{Error, Problem},
    probe::SharedCheck,
    request::Request,
    token::Token,
};

/// The size limit of an error response. Problem documents are far smaller.
const PROBLEM_BYTES_MAX: usize = 1 << 20;

/// The base URL of a node: `HOST:PORT`, `http://HOST:PORT` or `https://[NAME@]HOST:PORT`.
///
/// A path may follow, if a service mounts the API under it or a proxy adds it.
///
/// A node's own certificate contains its name and no address. `NAME@` accepts a certificate for that
/// name, as in `https://n1@10.0.0.1:4900`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeUrl {
    text: String,
    /// The URL without the name.
    origin: String,
    host: String,
    name: Option<String>,
}

/// Why a text is not a [`NodeUrl`]. It does not repeat the text, which may contain a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct UrlError(String);

impl NodeUrl {
    /// Returns the URL, with its scheme and without a final slash.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the host name or IP address, without brackets.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns whether the scheme is `https`.
    #[must_use]
    pub fn is_https(&self) -> bool {
        self.text.starts_with("https:")
    }
}

impl FromStr for NodeUrl {
    type Err = UrlError;

    fn from_str(text: &str) -> Result<Self, UrlError> {
        let refuse = |why: &str| Err(UrlError(why.to_owned()));
        // The console URL that `purlin up` prints has the token in its fragment.
        let text = text.split_once('#').map_or(text, |(base, _)| base).trim();
        let default = if text.contains('@') { "https" } else { "http" };
        let (scheme, rest) = text.split_once("://").unwrap_or((default, text));
        let scheme = scheme.to_ascii_lowercase();
        if scheme != "http" && scheme != "https" {
            return refuse(&format!("scheme {scheme} is not http or https"));
        }
        let rest = rest.trim_end_matches('/');
        if rest.contains('?') {
            return refuse("a query is not allowed");
        }
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        if path.ends_with("/v1") {
            return refuse("the path must end before /v1, which the client adds");
        }
        let (name, address) =
            authority.rsplit_once('@').map_or((None, authority), |(a, b)| (Some(a), b));
        if name.is_some_and(|name| name.is_empty() || name.contains(':') || scheme == "http") {
            return refuse("only a node's name may precede @, and only after https://");
        }
        let origin = format!("{scheme}://{address}{path}");
        let uri = origin.parse::<Uri>().ok();
        let Some(host) = uri.as_ref().and_then(Uri::host).filter(|host| !host.is_empty()) else {
            return refuse("the host is missing or invalid");
        };
        let port = address.get(host.len()..).unwrap_or_default();
        if !port.is_empty() && port.strip_prefix(':').is_none_or(|it| it.parse::<u16>().is_err()) {
            return refuse("invalid port number");
        }
        let (host, name) = (host.trim_matches(['[', ']']).to_owned(), name.map(str::to_owned));
        Ok(Self { text: format!("{scheme}://{rest}"), origin, host, name })
    }
}

impl fmt::Display for NodeUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Why one exchange has no successful response.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The request was not sent.
    NotSent(String),
    /// The request was sent, and the connection ended before the response did.
    Interrupted(String),
    /// The request is invalid, or the node refused it.
    Final(Error),
}

impl From<purlin_http::Error> for Failure {
    fn from(error: purlin_http::Error) -> Self {
        match error {
            purlin_http::Error::Connect { reason, .. } => Self::NotSent(explain_tls(reason)),
            purlin_http::Error::NoResponse { reason, .. }
            | purlin_http::Error::Incomplete { reason, .. } => Self::Interrupted(reason),
            other => Self::Interrupted(other.to_string()),
        }
    }
}

/// Adds the remedy to the common errors of rustls, which arrive here only as text.
fn explain_tls(reason: String) -> String {
    if reason.contains("not valid for name") {
        format!("{reason}; put the node's name before its address: https://NAME@HOST:PORT")
    } else if reason.contains("UnknownIssuer") || reason.contains("BadSignature") {
        "the certificate is from an unknown authority: give the cluster's CA file".to_owned()
    } else if reason.contains("InvalidContentType") {
        "this port does not serve HTTPS".to_owned()
    } else {
        reason
    }
}

#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) url: NodeUrl,
    pub(crate) check: SharedCheck,
    tls: Tls,
    connect_within: Duration,
    /// Empty until the first request, because most requests need only one of the nodes.
    http: OnceLock<purlin_http::Client>,
}

impl Node {
    pub(crate) fn new(url: NodeUrl, tls: &Tls, connect_within: Duration) -> Self {
        let tls = match &url.name {
            _ if !url.is_https() => Tls::default(),
            Some(name) => tls.clone().also_accept(name),
            None => tls.clone(),
        };
        Self { url, check: SharedCheck::default(), tls, connect_within, http: OnceLock::new() }
    }

    /// Returns the HTTP client. The first successful call reads the CA file.
    pub(crate) fn http(&self) -> Result<&purlin_http::Client, Error> {
        if let Some(http) = self.http.get() {
            return Ok(http);
        }
        let http = purlin_http::Client::with_tls(self.connect_within, &self.tls);
        let http = http.map_err(|error| Error::Invalid(error.to_string()))?;
        Ok(self.http.get_or_init(|| http))
    }

    /// Sends `request` without a timeout, and returns the head of a successful response. Repeats it
    /// only if the node refuses the token and the token's file has another one.
    pub(crate) async fn exchange(
        &self,
        request: &Request,
        token: Option<&Token>,
    ) -> Result<http::Response<Body>, Failure> {
        let Some(token) = token else { return self.send(request, None).await };
        let header = token.header();
        let refusal = match self.send(request, Some(&header)).await {
            Err(Failure::Final(Error::Refused(problem)))
                if problem.status == StatusCode::UNAUTHORIZED =>
            {
                Error::Refused(problem)
            }
            result => return result,
        };
        // A node also responds with 401 when the token ends in the middle of a request.
        match token.replacement(&header) {
            Some(header) if refusal.outcome() == Outcome::NotDone => {
                self.send(request, Some(&header)).await
            }
            Some(_) | None => Err(Failure::Final(refusal)),
        }
    }

    async fn send(
        &self,
        request: &Request,
        authorization: Option<&HeaderValue>,
    ) -> Result<http::Response<Body>, Failure> {
        let mut message: http::Request<Bytes> =
            request.to_http(&self.url.origin).map_err(Failure::Final)?;
        if let Some(value) = authorization {
            message.headers_mut().insert(header::AUTHORIZATION, value.clone());
        }
        let response = self.http().map_err(Failure::Final)?.send(message).await?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let body = response.into_body().bytes(PROBLEM_BYTES_MAX).await.unwrap_or_default();
        let problem = Problem::parse(&self.url, request, status, &body);
        Err(Failure::Final(Error::Refused(Box::new(problem))))
    }
}
