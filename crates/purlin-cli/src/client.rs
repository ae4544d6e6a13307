//! Configures a `purlin-client` from the flags and contexts, and words its errors for the terminal.

use std::{path::Path, time::Duration};

pub(crate) use purlin_client::segment;
use purlin_client::{
    Error, Method, NodeUrl, Outcome, Request, Response, StatusCode, Timeouts, Tls, UrlError,
};
use serde::de::DeserializeOwned;

use crate::{
    args::Global,
    exit::Failure,
    files::{self, Secret},
    state::{Context, Contexts},
};

/// The HTTP endpoint of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Endpoint {
    /// `http://host:port` or `https://[name@]host:port`, no slash at the end.
    pub(crate) url: String,
    /// Bearer token, when one is known for this URL.
    pub(crate) token: Option<Secret>,
    /// The certificates to trust if the URL uses HTTPS.
    pub(crate) tls: Tls,
}

impl Endpoint {
    /// Creates an endpoint without a CA file.
    pub(crate) fn new(url: String, token: Option<Secret>) -> Self {
        Self { url, token, tls: Tls::default() }
    }

    /// Creates the endpoints of one cluster.
    pub(crate) fn all(urls: &[String], token: Option<&Secret>, ca: Option<&Path>) -> Vec<Self> {
        let tls = ca.into_iter().fold(Tls::default(), Tls::ca_file);
        // Members are contacted by address. They may share the certificate of a host in `urls`.
        let hosts = urls.iter().filter(|url| !url.contains('@'));
        let hosts = hosts.filter_map(|url| url.parse().ok()).filter(NodeUrl::is_https);
        let tls = hosts.fold(tls, |tls, url| tls.also_accept(url.host()));
        let endpoint =
            |url: &String| Self { url: url.clone(), token: token.cloned(), tls: tls.clone() };
        urls.iter().map(endpoint).collect()
    }
}

/// An HTTP client for a list of nodes, in order of preference.
#[derive(Debug, Clone)]
pub(crate) struct Client {
    /// An error only after [`Client::at`] with an invalid URL. Each request then reports it.
    api: Result<purlin_client::Client, UrlError>,
    endpoints: Vec<Endpoint>,
    chosen: bool,
    idempotency_key: Option<String>,
}

impl Client {
    /// Chooses the nodes: `--node` or `PURLIN_NODE`, else the selected context, else the default
    /// port. A context's token and CA file are used for other URLs only if `--cluster` names it.
    pub(crate) fn new(global: &Global) -> Result<Self, Failure> {
        let contexts = Contexts::load()?;
        let selected = match (&global.cluster, &global.node) {
            (None, Some(node)) if node.contains(':') => None,
            (cluster, _) => contexts.selected(cluster.as_deref())?,
        };
        let has_ca = global.ca_file.is_some() || selected.is_some_and(|it| it.ca_file.is_some());
        let urls = match (&global.node, selected) {
            (Some(node), _) => {
                let local = selected.and_then(|context| context.local.as_ref());
                let named = local.and_then(|up| up.nodes.iter().find(|it| it.name == *node));
                vec![named.map_or_else(|| parse_url(node, has_ca), |it| Ok(it.url.clone()))?]
            }
            (None, Some(context)) => context.urls.clone(),
            (None, None) => vec![parse_url("127.0.0.1:4900", has_ca)?],
        };
        let is_target =
            |known: &String| urls.iter().any(|url| normalize_url(url) == normalize_url(known));
        let context = selected.or_else(|| contexts.iter().find(|it| it.urls.iter().any(is_target)));
        let token = match (&global.token_file, context) {
            (Some(file), _) | (None, Some(Context { token_file: Some(file), local: None, .. })) => {
                Some(read_token(file)?)
            }
            // The nodes of `up` serve reads even if their token file was deleted.
            (None, context) => context.and_then(|it| read_token(it.token_file.as_ref()?).ok()),
        };
        let ca_file = global.ca_file.as_deref().or_else(|| context?.ca_file.as_deref());
        let endpoints = Endpoint::all(&urls, token.as_ref(), ca_file);
        Ok(Self { chosen: global.node.is_some(), ..Self::of(endpoints)? })
    }

    /// Creates a client that contacts only `endpoints`. They must belong to one cluster, because all
    /// get the token and TLS settings of the first.
    pub(crate) fn of(endpoints: Vec<Endpoint>) -> Result<Self, Failure> {
        let mut builder = purlin_client::Client::builder(endpoints.iter().map(|it| &it.url));
        if let Some(Endpoint { token, tls, .. }) = endpoints.first() {
            builder = token.iter().fold(builder.tls(tls.clone()), |it, t| it.token(t.reveal()));
        }
        let api = Ok(builder.build().map_err(Failure::not_done)?);
        Ok(Self { api, endpoints, chosen: true, idempotency_key: None })
    }

    /// Returns the underlying client. Convert its errors with [`Client::failure`].
    pub(crate) fn api(&self) -> Result<&purlin_client::Client, Failure> {
        self.api.as_ref().map_err(|why| Failure::NotDone(format!("invalid node address: {why}")))
    }

    /// Returns a client that sends `key` in the header `Idempotency-Key`.
    pub(crate) fn with_idempotency_key(&self, key: String) -> Self {
        Self { idempotency_key: Some(key), ..self.clone() }
    }

    pub(crate) fn endpoints(&self) -> &[Endpoint] {
        &self.endpoints
    }

    /// Whether the node was named explicitly instead of chosen by default.
    pub(crate) fn is_explicit(&self) -> bool {
        self.chosen
    }

    /// Returns a client for `url` that reuses this client's token. The caller must know that `url`
    /// shares that token: this function does not check it. For a member, use [`Client::at_member`].
    pub(crate) fn at(&self, url: &str) -> Self {
        Self {
            api: self.api.clone().and_then(|api| Ok(api.at(&url.parse()?))),
            endpoints: vec![Endpoint { url: url.to_owned(), ..self.endpoints[0].clone() }],
            chosen: true,
            idempotency_key: self.idempotency_key.clone(),
        }
    }

    /// Returns a client for the member `name` at its announced URL or address. It uses HTTPS if this
    /// client does, so that a member list cannot cause the token to be sent unencrypted.
    pub(crate) fn at_member(&self, name: &str, url: &str) -> Self {
        let (scheme, address) = url.split_once("://").unwrap_or(("http", url));
        match scheme == "https" || self.endpoints.iter().any(|it| it.url.starts_with("https:")) {
            true => self.at(&format!("https://{name}@{address}")),
            false => self.at(&format!("http://{address}")),
        }
    }

    /// Returns a client for only the first node that responds, for requests that belong together.
    pub(crate) async fn pinned(&self) -> Result<Self, Failure> {
        Ok(self.at(self.request(Request::get("/v1/health/live")).await?.node.as_str()))
    }

    /// Reads a large body. Calls `on_chunk` with the size of each part that arrives.
    pub(crate) async fn download(
        &self,
        path: &str,
        on_chunk: impl Fn(u64),
    ) -> Result<bytes::Bytes, Failure> {
        let request = Request::get(path).timeout(Timeouts::default().idle);
        let mut download = self.api()?.download(request).await.map_err(|it| self.failure(it))?;
        let mut body = Vec::new();
        while let Some(chunk) = download.chunk().await.map_err(|error| self.failure(error))? {
            on_chunk(chunk.len() as u64);
            body.extend_from_slice(&chunk);
        }
        Ok(body.into())
    }

    /// Reads `path` from the first node that answers.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        self.request(Request::get(path)).await?.json().map_err(|error| self.failure(error))
    }

    /// Reads the bytes at `path` from the first node that responds. Returns `None` if the value is
    /// absent.
    pub(crate) async fn find(&self, path: &str) -> Result<Option<bytes::Bytes>, Failure> {
        match self.api()?.find(Request::get(path)).await {
            Ok(response) => Ok(response.map(|response| response.body)),
            Err(Error::Refused(problem)) if problem.status == StatusCode::NOT_FOUND => {
                Err(Failure::NotDone(format!("{} does not have this route", problem.node)))
            }
            Err(error) => Err(self.failure(error)),
        }
    }

    /// Calls [`Client::send`] with the method `POST`.
    pub(crate) async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: impl Into<Vec<u8>>,
    ) -> Result<T, Failure> {
        self.send(Method::POST, path, body).await
    }

    /// Sends a write once, to the first node that accepts it.
    pub(crate) async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: impl Into<Vec<u8>>,
    ) -> Result<T, Failure> {
        self.send_within(method, path, body, Timeouts::default().write).await
    }

    /// Like [`Client::send`], with the response timeout `within`.
    pub(crate) async fn send_within<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: impl Into<Vec<u8>>,
        within: Duration,
    ) -> Result<T, Failure> {
        let request = Request::new(method, path).body(body.into()).timeout(within);
        self.request(request).await?.json().map_err(|error| self.failure(error))
    }

    /// Like [`Client::post`], but contacts only `endpoint`.
    pub(crate) async fn post_to<T: DeserializeOwned>(
        &self,
        endpoint: &Endpoint,
        path: &str,
        body: bytes::Bytes,
    ) -> Result<T, Failure> {
        let request = Request::new(Method::POST, path).body(body);
        let request = request.idempotency_key(self.idempotency_key.as_deref());
        let response = self.at(&endpoint.url).api()?.send(request).await;
        response.and_then(|response| response.json()).map_err(|error| match error {
            Error::Unreachable { failures, .. } => Failure::Unreachable(failures.concat()),
            error => self.failure(error),
        })
    }

    async fn request(&self, request: Request) -> Result<Response, Failure> {
        let request = request.idempotency_key(self.idempotency_key.as_deref());
        self.api()?.send(request).await.map_err(|error| self.failure(error))
    }

    /// Converts `error`, and adds the flag or command that may help.
    pub(crate) fn failure(&self, error: Error) -> Failure {
        let text = error.to_string();
        match error {
            Error::Unreachable { timed_out: true, .. } => Failure::Unreachable(text),
            Error::Unreachable { .. } => {
                let advice = if text.contains("CA file") {
                    "pass it with --ca-file or PURLIN_CA_FILE"
                } else if self.chosen {
                    "is the URL right and the node running?"
                } else {
                    "start a local cluster with `purlin up`, or name a node with --node URL or a context with --cluster NAME"
                };
                Failure::Unreachable(format!("{text}; {advice}"))
            }
            Error::Refused(mut problem) => {
                if problem.status == StatusCode::UNAUTHORIZED
                    || problem.code.as_deref() == Some("foreign_request")
                {
                    problem.detail += "; give the token with --token-file or PURLIN_TOKEN_FILE";
                }
                let text = problem.to_string();
                match problem.code {
                    _ if problem.outcome == Outcome::Unknown => Failure::Unknown(text),
                    Some(code) => Failure::Refused { code, text },
                    None => Failure::NotDone(text),
                }
            }
            error if error.outcome() == Outcome::Unknown => Failure::Unknown(text),
            _ => Failure::NotDone(text),
        }
    }
}

pub(crate) fn read_token(path: &Path) -> Result<Secret, Failure> {
    files::read_token(path).map_err(|why| Failure::NotDone(format!("token file: {why}")))
}

/// Parses a URL or `host:port` into a base URL. With a CA file, the default scheme is `https`.
pub(crate) fn parse_url(text: &str, has_ca: bool) -> Result<String, Failure> {
    // The fragment may be a token, and the part before `@` may be a password.
    let text = text.split('#').next().unwrap_or_default().trim();
    let shown = text.rsplit('@').next().unwrap_or_default();
    let bad = |why: &dyn std::fmt::Display| {
        Failure::Usage(format!(
            "node {shown:?}: {why}; expected a URL such as http://127.0.0.1:4900, or a node of the selected `purlin up`"
        ))
    };
    if !text.contains(':') {
        return Err(bad(&"no such node is known here"));
    }
    let scheme = if has_ca && !text.contains("://") { "https://" } else { "" };
    let url: NodeUrl = format!("{scheme}{text}").parse().map_err(|why| bad(&why))?;
    Ok(url.to_string())
}

fn normalize_url(url: &str) -> String {
    url.trim_end_matches('/').replace("//localhost:", "//127.0.0.1:")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_may_be_given_with_or_without_scheme() {
        let parse = |text| parse_url(text, false);
        assert_eq!(parse("http://10.0.0.1:4900/").unwrap(), "http://10.0.0.1:4900");
        assert_eq!(parse("http://10.0.0.1:4900/#token=a").unwrap(), "http://10.0.0.1:4900");
        assert_eq!(parse("localhost:4900").unwrap(), "http://localhost:4900");
        for bad in ["n9", "ftp://x:1", "http://x:1/v1", "http://"] {
            assert!(matches!(parse(bad), Err(Failure::Usage(_))), "{bad}");
        }
    }

    #[test]
    fn a_ca_file_makes_https_the_default_scheme() {
        assert_eq!(parse_url("n1:4900", true).unwrap(), "https://n1:4900");
        assert_eq!(parse_url("http://n1:4900", true).unwrap(), "http://n1:4900");
    }

    #[test]
    fn a_member_is_contacted_with_https_if_either_side_uses_it() {
        let member_url = |own: &str, announced| {
            let client = Client::of(vec![Endpoint::new(own.to_owned(), None)]).unwrap();
            client.at_member("n2", announced).endpoints[0].url.clone()
        };
        assert_eq!(member_url("http://a:1", "http://b:2"), "http://b:2");
        assert_eq!(member_url("http://a:1", "https://b:2"), "https://n2@b:2");
        assert_eq!(member_url("https://n1@a:1", "http://b:2"), "https://n2@b:2");
    }

    #[test]
    fn localhost_equals_the_loopback_address() {
        assert_eq!(normalize_url("http://localhost:4900"), normalize_url("http://127.0.0.1:4900/"));
    }
}
