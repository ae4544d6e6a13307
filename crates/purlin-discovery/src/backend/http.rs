//! JSON over HTTP with a bearer token, for Kubernetes and Consul.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use purlin_http::{
    Body, Client, Tls,
    http::{HeaderValue, Method, Request, Response, Uri, header},
};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::Failure;
use crate::source::ConfigError;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The most bytes of one JSON document. Consul describes a thousand nodes in about 2 MB.
pub(super) const DOCUMENT_BYTES_MAX: usize = 8 << 20;
const ERROR_BYTES_MAX: usize = 16 << 10;

/// A server's URL and the credentials for it.
pub(super) struct Server {
    url: String,
    tls: Tls,
    token_file: Option<PathBuf>,
    /// `None` after a failed connection, so that rotated certificates are read again.
    client: Option<Client>,
}

impl Server {
    pub(super) fn new(
        url: &str,
        tls: Tls,
        token_file: Option<PathBuf>,
    ) -> Result<Self, ConfigError> {
        let invalid =
            || ConfigError("the URL must be http://HOST:PORT or https://HOST:PORT".into());
        let uri: Uri = url.trim().parse().map_err(|_may_quote_a_password| invalid())?;
        let (Some(scheme @ ("http" | "https")), Some(authority), None) =
            (uri.scheme_str(), uri.authority(), uri.query())
        else {
            return Err(invalid());
        };
        if url.contains('@') {
            return Err(ConfigError("the URL must not contain credentials".into()));
        }
        let url = format!("{scheme}://{authority}{}", uri.path().trim_end_matches('/'));
        let client = Client::with_tls(CONNECT_TIMEOUT, &tls);
        let client = Some(client.map_err(|error| ConfigError(error.to_string()))?);
        Ok(Self { url, tls, token_file, client })
    }

    pub(super) fn url(&self) -> &str {
        &self.url
    }

    /// Sends a request. A status other than 2xx is a failure.
    pub(super) async fn send(
        &mut self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Response<Body>, Failure> {
        let mut request = Request::builder().method(method).uri(format!("{}{path}", self.url));
        let mut token = None;
        if let Some(file) = &self.token_file {
            let token = token.insert(read_token(file).await?);
            let mut value = HeaderValue::try_from(format!("Bearer {token}"))?;
            value.set_sensitive(true);
            request = request.header(header::AUTHORIZATION, value);
        }
        let body = body.map_or_else(Bytes::new, |body| body.to_string().into());
        let request = request.header(header::ACCEPT, "application/json").body(body)?;
        let client = match self.client.take() {
            Some(client) => client,
            None => Client::with_tls(CONNECT_TIMEOUT, &self.tls)?,
        };
        let response = client.send(request).await?;
        self.client = Some(client);
        if response.status().is_success() {
            return Ok(response);
        }
        Err(refusal(response, token.as_deref()).await)
    }
}

pub(super) async fn json<T: DeserializeOwned>(response: Response<Body>) -> Result<T, Failure> {
    parse(&response.into_body().bytes(DOCUMENT_BYTES_MAX).await?)
}

pub(super) fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(bytes).map_err(|why| Failure::new(&format_args!("invalid reply: {why}")))
}

/// Checks that `name` can be part of a URL without escaping.
pub(super) fn check_name(what: &str, name: &str) -> Result<(), ConfigError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if name.is_empty() || !name.bytes().all(is_allowed) {
        return Err(ConfigError(format!("{what} {name:?} may have only letters, digits, - and _")));
    }
    Ok(())
}

/// Reads the token for each request, because the kubelet and Vault replace it before it expires.
/// Errors omit the path, because it may be the token itself.
async fn read_token(file: &Path) -> Result<String, Failure> {
    let unusable = |why: &dyn std::fmt::Display| Failure::new(&format_args!("token file: {why}"));
    let bytes = tokio::fs::read(file).await.map_err(|why| unusable(&why))?;
    let text = purlin_core::text::decode(&bytes).map_err(|why| unusable(&why))?;
    match text.split_whitespace().collect::<Vec<_>>()[..] {
        [token] => Ok(token.to_owned()),
        _ => Err(unusable(&"must contain one token")),
    }
}

async fn refusal(response: Response<Body>, token: Option<&str>) -> Failure {
    let (head, body) = response.into_parts();
    let body = body.bytes(ERROR_BYTES_MAX).await.unwrap_or_default();
    let document = serde_json::from_slice::<Value>(&body).unwrap_or_default();
    let plain = String::from_utf8_lossy(&body);
    let text = document["message"].as_str().unwrap_or(&plain);
    let text = token.map_or_else(|| text.to_owned(), |token| text.replace(token, "(token)"));
    let seconds =
        head.headers.get(header::RETRY_AFTER).and_then(|it| it.to_str().ok()?.parse().ok());
    Failure {
        retry_after: Duration::from_secs(seconds.unwrap_or_default()),
        ..Failure::new(&format_args!("{}: {text}", head.status))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url_of(typed: &str) -> Result<String, ConfigError> {
        Server::new(typed, Tls::default(), None).map(|server| server.url)
    }

    #[test]
    fn a_url_may_have_upper_case_and_a_final_slash() {
        assert_eq!(url_of(" HTTP://consul:8500/\r\n").unwrap(), "http://consul:8500");
    }

    #[test]
    fn an_invalid_url_is_refused_without_its_secret() {
        for url in ["secret:8500", "http://me:secret@consul", "http://consul?token=secret", ""] {
            assert!(!url_of(url).unwrap_err().0.contains("secret"), "{url}");
        }
    }
}
