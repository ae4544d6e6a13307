//! Configures a `purlin-client` from the flags and contexts, and words its errors for the terminal.

mod failover;

use std::{path::Path, sync::Arc, time::Duration};

use purlin_api::{cluster, operate};
use purlin_client::{
    Error, NodeUrl, Outcome, Request, Response, StatusCode, Timeouts, Tls, UrlError,
};
use purlin_endpoint::content::{Decode, Decoded, Empty, Encode, Json};
use serde::de::DeserializeOwned;
use tokio::sync::OnceCell;

use crate::{
    Global,
    contexts::{Context, Contexts},
    exit::Failure,
    files::{self, Secret},
};

/// How long a node may take to report its name.
const NAME_WITHIN: Duration = Duration::from_secs(2);
/// How long a command that waits for a change also waits for its node, and how often it asks.
const RESTART_WITHIN: Duration = Duration::from_secs(20);
const RESTART_POLL: Duration = Duration::from_millis(250);

/// The HTTP endpoint of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// `http://host:port` or `https://[name@]host:port`, no slash at the end.
    pub url: String,
    /// Bearer token, when one is known for this URL.
    pub token: Option<Secret>,
    /// The certificates to trust if the URL uses HTTPS.
    pub tls: Tls,
    /// The member on which the node at `url` runs the requests. `None` for that node itself.
    pub member: Option<String>,
}

impl Endpoint {
    /// Creates an endpoint without a CA file.
    #[must_use]
    pub fn new(url: String, token: Option<Secret>) -> Self {
        Self { url, token, tls: Tls::default(), member: None }
    }

    /// Creates the endpoints of one cluster.
    pub fn all(urls: &[String], token: Option<&Secret>, ca: Option<&Path>) -> Vec<Self> {
        let tls = ca.into_iter().fold(Tls::default(), Tls::ca_file);
        // A node that is given by address may share the certificate of another host in `urls`.
        let hosts = urls.iter().filter(|url| !url.contains('@'));
        let hosts = hosts.filter_map(|url| url.parse().ok()).filter(NodeUrl::is_https);
        let tls = hosts.fold(tls, |tls, url| tls.also_accept(url.host()));
        let endpoint = |url: &String| Self {
            url: url.clone(),
            token: token.cloned(),
            tls: tls.clone(),
            member: None,
        };
        urls.iter().map(endpoint).collect()
    }
}

/// An HTTP client for a list of nodes, in order of preference.
#[derive(Debug, Clone)]
pub struct Client {
    /// An error only after [`Client::at`] with an invalid URL. Each request then reports it.
    api: Result<purlin_client::Client, UrlError>,
    endpoints: Vec<Endpoint>,
    /// The URLs that the user gave for this cluster. The token is sent to no others.
    given_urls: Vec<String>,
    chosen: bool,
    idempotency_key: Option<String>,
    /// Set once `api` has left the first nodes that do not respond.
    probed: Arc<OnceCell<()>>,
}

impl Client {
    /// Chooses the nodes: `--node` or `PURLIN_NODE`, else the selected context, else the default
    /// port. A context's token and CA file are used for other URLs only if `--cluster` names it.
    ///
    /// `--node NAME` means a member of the cluster that the command would use without it.
    ///
    /// # Errors
    /// The context, the URL or the token file is invalid. No node is contacted yet.
    pub fn new(global: &Global) -> Result<Self, Failure> {
        let contexts = Contexts::load()?;
        let is_url = |node: &String| node.contains(':');
        let name = global.node.as_ref().filter(|node| !is_url(node));
        // The flag hides the variable from the parser.
        let node = match name {
            Some(_) if global.cluster.is_some() => None,
            Some(_) => std::env::var("PURLIN_NODE").ok().filter(is_url),
            None => global.node.clone(),
        };
        let selected = match (&global.cluster, &node) {
            (None, Some(_)) => None,
            (cluster, _) => contexts.selected(cluster.as_deref())?,
        };
        let has_ca = global.ca_file.is_some() || selected.is_some_and(|it| it.ca_file.is_some());
        let local = selected.and_then(|context| context.local.as_ref());
        let started = local.and_then(|up| up.nodes.iter().find(|it| Some(&it.name) == name));
        let urls = match (started, &node, selected) {
            (Some(started), ..) => vec![started.url.clone()],
            (None, Some(url), _) => vec![parse_url(url, has_ca)?],
            (None, None, Some(context)) => context.urls.clone(),
            // Without a selected cluster, this refuses a name.
            (None, None, None) => vec![parse_url(name.map_or("127.0.0.1:4900", |it| it), has_ca)?],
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
        let others = context.iter().flat_map(|it| &it.urls).filter(|url| !is_target(url));
        let given_urls = urls.iter().chain(others).cloned().collect();
        let client = Self { chosen: global.node.is_some(), given_urls, ..Self::of(endpoints)? };
        Ok(client.on(name.filter(|_| started.is_none()).map(String::as_str)))
    }

    /// Creates a client that contacts only `endpoints`. They must belong to one cluster, because all
    /// get the token and TLS settings of the first.
    #[doc(hidden)]
    pub fn of(endpoints: Vec<Endpoint>) -> Result<Self, Failure> {
        let mut builder = purlin_client::Client::builder(endpoints.iter().map(|it| &it.url));
        if let Some(Endpoint { token, tls, .. }) = endpoints.first() {
            builder = token.iter().fold(builder.tls(tls.clone()), |it, t| it.token(t.reveal()));
        }
        let member = endpoints.first().and_then(|it| it.member.as_deref());
        let api = Ok(builder.build().map_err(Failure::not_done)?.on_member(member));
        let given_urls = endpoints.iter().map(|it| it.url.clone()).collect();
        Ok(Self {
            api,
            endpoints,
            given_urls,
            chosen: true,
            idempotency_key: None,
            probed: Arc::default(),
        })
    }

    /// Returns the underlying client. Convert its errors with [`Client::failure`].
    #[doc(hidden)]
    pub fn api(&self) -> Result<&purlin_client::Client, Failure> {
        self.api.as_ref().map_err(|why| Failure::NotDone(format!("invalid node address: {why}")))
    }

    /// Returns a client that sends `key` in the header `Idempotency-Key`.
    #[doc(hidden)]
    #[must_use]
    pub fn with_idempotency_key(&self, key: String) -> Self {
        Self { idempotency_key: Some(key), ..self.clone() }
    }

    #[doc(hidden)]
    #[must_use]
    pub fn endpoints(&self) -> &[Endpoint] {
        &self.endpoints
    }

    /// Whether the node was named explicitly instead of chosen by default.
    #[doc(hidden)]
    #[must_use]
    pub fn is_explicit(&self) -> bool {
        self.chosen
    }

    /// Returns a client for `url` that reuses this client's token. The user must have given `url`:
    /// this function does not check it. For a member, use [`Client::at_member`].
    #[doc(hidden)]
    #[must_use]
    pub fn at(&self, url: &str) -> Self {
        Self {
            api: self.api.clone().and_then(|api| Ok(api.at(&url.parse()?))),
            endpoints: vec![Endpoint { url: url.to_owned(), ..self.endpoints[0].clone() }],
            given_urls: self.given_urls.clone(),
            chosen: true,
            idempotency_key: self.idempotency_key.clone(),
            probed: Arc::default(),
        }
    }

    /// Returns a client whose requests run on `member`, or else on the contacted node.
    #[doc(hidden)]
    #[must_use]
    pub fn on(&self, member: Option<&str>) -> Self {
        let endpoint = |it: &Endpoint| Endpoint { member: member.map(str::to_owned), ..it.clone() };
        Self {
            api: self.api.clone().map(|api| api.on_member(member)),
            endpoints: self.endpoints.iter().map(endpoint).collect(),
            probed: Arc::default(),
            ..self.clone()
        }
    }

    /// Returns a client for the member `name`. The contacted node relays its requests: a member
    /// chooses the URL that it announces, so the token must not go there.
    #[doc(hidden)]
    pub async fn at_member(&self, name: &str) -> Self {
        let relayed = self.on(Some(name));
        // An earlier release cannot relay, and a draining or partitioned member takes no calls.
        let has_failed = match relayed.node_name().await {
            // An earlier release ignores the parameter on this route.
            Ok(found) => found != name,
            Err(failure) => !matches!(failure.word(), "no_member" | "too_many_connections"),
        };
        if has_failed && let Some(direct) = self.given_node(|found| found == name).await {
            return direct;
        }
        relayed
    }

    /// Returns a client for each URL that the user gave for this cluster.
    #[doc(hidden)]
    pub fn given_nodes(&self) -> impl Iterator<Item = Self> {
        self.given_urls.iter().map(|url| self.at(url))
    }

    /// Returns a client for the first given URL that leads to a node with a wanted name.
    #[doc(hidden)]
    pub async fn given_node(&self, is_wanted: impl Fn(&str) -> bool) -> Option<Self> {
        for node in self.given_nodes().map(|node| node.on(None)) {
            if node.node_name().await.is_ok_and(|name| is_wanted(&name)) {
                return Some(node);
            }
        }
        None
    }

    async fn node_name(&self) -> Result<String, Failure> {
        Ok(self.call_within(cluster::GetNode::new(), (), NAME_WITHIN).await?.name)
    }

    /// Returns a client for only the first node that responds, for requests that belong together.
    #[doc(hidden)]
    pub async fn pinned(&self) -> Result<Self, Failure> {
        Ok(self.at(self.request(Request::to(operate::CheckLive::new(), ())).await?.node.as_str()))
    }

    /// Reads a large body. Calls `on_chunk` with the size of each part that arrives.
    #[doc(hidden)]
    pub async fn download(
        &self,
        request: Request,
        on_chunk: impl Fn(u64),
    ) -> Result<bytes::Bytes, Failure> {
        let request = request.timeout(Timeouts::default().idle);
        let mut download = self.api()?.download(request).await.map_err(|it| self.failure(it))?;
        let mut body = Vec::new();
        while let Some(chunk) = download.chunk().await.map_err(|error| self.failure(error))? {
            on_chunk(chunk.len() as u64);
            body.extend_from_slice(&chunk);
        }
        Ok(body.into())
    }

    /// Calls `endpoint`. The request goes to the first node that responds. A write takes effect at most once.
    ///
    /// # Errors
    /// The failure has the exit code of the outcome, so a command can return it unchanged.
    pub async fn call<E>(
        &self,
        endpoint: E,
        body: impl Encode<E::Body>,
    ) -> Result<Decoded<E>, Failure>
    where
        E: purlin_endpoint::Endpoint<Response: Decode>,
    {
        self.request(Request::to(endpoint, body))
            .await?
            .decode::<E>()
            .map_err(|error| self.failure(error))
    }

    /// Like [`Client::call`], with the response timeout `within`.
    pub async fn call_within<E>(
        &self,
        endpoint: E,
        body: impl Encode<E::Body>,
        within: Duration,
    ) -> Result<Decoded<E>, Failure>
    where
        E: purlin_endpoint::Endpoint<Response: Decode>,
    {
        let response = self.request(Request::to(endpoint, body).timeout(within)).await?;
        response.decode::<E>().map_err(|error| self.failure(error))
    }

    /// Repeats the read `call` while no node responds, because the node may be restarting. For a command
    /// that waits for a change which continues without it.
    ///
    /// # Errors
    /// The outer failure ends the command: the node has not returned.
    #[doc(hidden)]
    pub async fn poll<T, F: Future<Output = Result<T, Failure>>>(
        call: impl Fn() -> F,
    ) -> Result<Result<T, Failure>, Failure> {
        poll_for(RESTART_WITHIN, call).await
    }

    /// Like [`Client::call`], but also returns the whole document, with the fields of newer releases.
    #[doc(hidden)]
    pub async fn document<T: DeserializeOwned>(
        &self,
        endpoint: impl purlin_endpoint::Endpoint<Body = Empty, Response = Json<T>>,
    ) -> Result<(T, serde_json::Value), Failure> {
        let response = self.request(Request::to(endpoint, ())).await?;
        response
            .json()
            .and_then(|body| Ok((body, response.json()?)))
            .map_err(|error| self.failure(error))
    }

    /// Sends `request`, and decodes the response as `T` instead of the declared type.
    #[doc(hidden)]
    pub async fn json<T: DeserializeOwned>(&self, request: Request) -> Result<T, Failure> {
        self.request(request).await?.json().map_err(|error| self.failure(error))
    }

    /// Reads a response's bytes from the first node that responds. Returns `None` if the value is
    /// absent.
    #[doc(hidden)]
    pub async fn find(
        &self,
        endpoint: impl purlin_endpoint::Endpoint<Body = Empty>,
    ) -> Result<Option<bytes::Bytes>, Failure> {
        match self.send(self.api()?, Request::to(endpoint, ())).await {
            Ok(response) => Ok(Some(response.body)),
            Err(Error::Refused(problem)) if problem.status == StatusCode::NOT_FOUND => {
                match problem.code.as_deref() {
                    Some("absent") => Ok(None),
                    Some("no_member" | "no_such_store") => {
                        Err(self.failure(Error::Refused(problem)))
                    }
                    _ => {
                        Err(Failure::NotDone(format!("{} does not have this route", problem.node)))
                    }
                }
            }
            Err(error) => Err(self.failure(error)),
        }
    }

    /// Like [`Client::json`], but contacts only `endpoint`.
    #[doc(hidden)]
    pub async fn json_from<T: DeserializeOwned>(
        &self,
        endpoint: &Endpoint,
        request: Request,
    ) -> Result<T, Failure> {
        let request = request.idempotency_key(self.idempotency_key.as_deref());
        let response = self.at(&endpoint.url).api()?.send(request).await;
        response.and_then(|response| response.json()).map_err(|error| match error {
            Error::Unreachable { failures, .. } => Failure::Unreachable(failures.concat()),
            error => self.failure(error),
        })
    }

    #[doc(hidden)]
    pub async fn request(&self, request: Request) -> Result<Response, Failure> {
        // With this header, a node serves an administrator even if all its connections are in use.
        let request = request.header("purlin-priority", "operator");
        let request = request.idempotency_key(self.idempotency_key.as_deref());
        self.send(self.api()?, request).await.map_err(|error| self.failure(error))
    }

    /// Converts `error`, and adds the flag or command that may help.
    #[doc(hidden)]
    #[must_use]
    pub fn failure(&self, error: Error) -> Failure {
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
                if problem.code.as_deref() == Some("bad_input")
                    && problem.detail.contains("on_member")
                {
                    problem.detail += "; a node of an earlier release cannot relay requests: contact the member with --node URL";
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

/// Converts a duration for a parameter whose name ends in `_ms`.
#[must_use]
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub fn read_token(path: &Path) -> Result<Secret, Failure> {
    files::read_token(path).map_err(|why| Failure::NotDone(format!("token file: {why}")))
}

/// Parses a URL or `host:port` into a base URL. With a CA file, the default scheme is `https`.
pub fn parse_url(text: &str, has_ca: bool) -> Result<String, Failure> {
    // The fragment may be a token, and the part before `@` may be a password.
    let text = text.split('#').next().unwrap_or_default().trim();
    let shown = text.rsplit('@').next().unwrap_or_default();
    let bad = |why: &dyn std::fmt::Display| {
        Failure::Usage(format!(
            "node {shown:?}: {why}; expected a URL such as http://127.0.0.1:4900, or a member of a selected cluster"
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

async fn poll_for<T, F: Future<Output = Result<T, Failure>>>(
    within: Duration,
    call: impl Fn() -> F,
) -> Result<Result<T, Failure>, Failure> {
    let started = tokio::time::Instant::now();
    loop {
        match call().await {
            Err(Failure::Unreachable(why)) if started.elapsed() >= within => {
                return Err(Failure::Unknown(format!(
                    "the change continues, but the node has stopped responding: check the result on another \
                     node; {why}"
                )));
            }
            Err(Failure::Unreachable(_)) => tokio::time::sleep(RESTART_POLL).await,
            result => return Ok(result),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Polls a node that refuses the first two connections.
    async fn poll_restarting(within: Duration) -> Result<Result<(), Failure>, Failure> {
        let calls = std::cell::Cell::new(0);
        let call = || match calls.replace(calls.get() + 1) {
            0 | 1 => std::future::ready(Err(Failure::Unreachable("refused".to_owned()))),
            _ => std::future::ready(Ok(())),
        };
        poll_for(within, call).await
    }

    #[tokio::test]
    async fn a_poll_waits_for_a_node_that_restarts() {
        assert!(matches!(poll_restarting(Duration::MAX).await, Ok(Ok(()))));
    }

    #[tokio::test]
    async fn a_poll_has_an_unknown_outcome_if_its_node_does_not_return_in_time() {
        assert!(matches!(poll_restarting(Duration::ZERO).await, Err(Failure::Unknown(_))));
    }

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
    fn a_client_for_a_member_keeps_the_given_urls() {
        let client = Client::of(vec![Endpoint::new("http://a:1".to_owned(), None)]).unwrap();
        let endpoint = client.on(Some("n2")).at("http://a:1").endpoints[0].clone();
        assert_eq!((&*endpoint.url, endpoint.member.as_deref()), ("http://a:1", Some("n2")));
    }

    #[test]
    fn localhost_equals_the_loopback_address() {
        assert_eq!(normalize_url("http://localhost:4900"), normalize_url("http://127.0.0.1:4900/"));
    }
}
