//! Chooses the node for each request, and decides the outcome of a failure.

use std::{
    borrow::Cow,
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use purlin_core::Advice;
use purlin_endpoint::{
    Endpoint,
    content::{Decode, Decoded, Encode},
};
use purlin_http::{Tls, http::StatusCode};
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};

use crate::{
    builder::{Builder, Timeouts},
    error::Error,
    node::{Failure, Node, NodeUrl},
    probe::until_frozen,
    request::Request,
    response::{Download, Response},
    token::Token,
};

/// The size limit of a response that is read into memory. [`Client::download`] has none.
const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// A client for the nodes of one cluster. Clones share their connections. It needs a tokio runtime.
///
/// # Choice of node
/// Requests go to one node, at first the first of the list, until that node fails.
///
/// - A read is also sent to the next node after [`Timeouts::next_node`]. The first response counts.
/// - A write goes to the next node only if connecting fails, or if the node refuses it because it is
///   draining. After any other failure the caller decides, with [`Error::advice`].
/// - While a request or stream waits, the client probes its node every 2 s. If only other nodes
///   respond, the node is frozen: a read or stream moves, and the outcome of a write is unknown.
///
/// # Cancel safety
/// Dropping the future of a write abandons the response, not the write.
#[derive(Debug, Clone)]
pub struct Client(Arc<Settings>);

#[derive(Debug)]
struct Settings {
    nodes: Vec<Arc<Node>>,
    /// The index of the node that is tried first.
    current: AtomicUsize,
    authorization: Option<Arc<Token>>,
    tls: Tls,
    timeouts: Timeouts,
    /// The member on which the contacted node runs each request.
    member: Option<String>,
}

/// One way to send a request to a node and receive its result.
type Attempt<T> =
    for<'a> fn(&'a Client, &'a Arc<Node>, &'a Request) -> BoxFuture<'a, Result<T, Failure>>;

impl Client {
    /// Starts to configure a client for the nodes at `urls`. [`NodeUrl`] lists the accepted forms.
    pub fn builder(urls: impl IntoIterator<Item = impl AsRef<str>>) -> Builder {
        Builder::new(urls.into_iter())
    }

    pub(crate) fn from_parts(
        urls: Vec<NodeUrl>,
        token: Option<Token>,
        tls: Tls,
        timeouts: Timeouts,
    ) -> Result<Self, Error> {
        let node = |url| Arc::new(Node::new(url, &tls, timeouts.connect));
        let nodes: Vec<_> = urls.into_iter().map(node).collect();
        // Report an invalid CA file now.
        nodes.iter().find(|node| node.url.is_https()).map(|node| node.http()).transpose()?;
        let (current, authorization) = (AtomicUsize::new(0), token.map(Arc::new));
        Ok(Self(Arc::new(Settings { nodes, current, authorization, tls, timeouts, member: None })))
    }

    /// Returns a client for only the node at `url`, with this client's token and settings.
    #[must_use]
    pub fn at(&self, url: &NodeUrl) -> Self {
        let Settings { nodes, authorization, tls, timeouts, .. } = &*self.0;
        let known = nodes.iter().find(|node| node.url == *url).cloned();
        let node = known.unwrap_or_else(|| Arc::new(Node::new(url.clone(), tls, timeouts.connect)));
        Self(Arc::new(Settings {
            nodes: vec![node],
            current: AtomicUsize::new(0),
            authorization: authorization.clone(),
            tls: tls.clone(),
            timeouts: *timeouts,
            member: self.0.member.clone(),
        }))
    }

    /// Returns a client whose requests the contacted node runs on the member `name`, over the
    /// cluster. The member does not receive the token. With `None`, the contacted node runs them.
    ///
    /// # Limits
    /// A request body must fit in the cluster's `limits.message_bytes_max`, or in 32 MiB with the role
    /// administer. If either node runs a release without this feature,
    /// requests are refused. Health checks are never relayed.
    #[must_use]
    pub fn on_member(&self, name: Option<&str>) -> Self {
        let Settings { nodes, current, authorization, tls, timeouts, .. } = &*self.0;
        Self(Arc::new(Settings {
            nodes: nodes.clone(),
            current: AtomicUsize::new(current.load(Ordering::Relaxed)),
            authorization: authorization.clone(),
            tls: tls.clone(),
            timeouts: *timeouts,
            member: name.map(str::to_owned),
        }))
    }

    fn addressed<'a>(&self, request: &'a Request) -> Cow<'a, Request> {
        match &self.0.member {
            Some(name) => Cow::Owned(request.clone().query("on_member", name)),
            None => Cow::Borrowed(request),
        }
    }

    /// Calls a declared endpoint, and decodes its response. Pass `()` as `body` if it takes none.
    ///
    /// ```no_run
    /// use purlin_client::api::caches;
    ///
    /// # async fn run(client: purlin_client::Client) -> Result<(), purlin_client::Error> {
    /// let put = caches::Put::new("cart", "user/42").ttl_ms(60_000);
    /// assert!(client.call(put, "three apples").await?.written);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Use [`Request::to`] to set a timeout, to read the headers of the response, or for a stream.
    ///
    /// # Errors
    /// As [`Client::send`] and [`Response::json`].
    pub async fn call<E>(
        &self,
        endpoint: E,
        body: impl Encode<E::Body>,
    ) -> Result<Decoded<E>, Error>
    where
        E: Endpoint<Response: Decode>,
    {
        self.send(Request::to(endpoint, body)).await?.decode::<E>()
    }

    /// Sends `request` and reads the whole response, of at most 256 MiB.
    ///
    /// # Errors
    /// Every status other than 200 to 299 is [`Error::Refused`].
    pub async fn send(&self, request: Request) -> Result<Response, Error> {
        self.send_boxed(&request).await
    }

    /// Each crate that awaits an `async fn` compiles it again, but not a boxed future.
    fn send_boxed<'a>(&'a self, request: &'a Request) -> BoxFuture<'a, Result<Response, Error>> {
        if request.is_read() {
            self.read(request, Self::receive_all).boxed()
        } else {
            self.write(request).boxed()
        }
    }

    /// Sends a read, and returns `None` if the node reports that the value is absent.
    ///
    /// # Errors
    /// As [`Client::send`]. A missing route is an error, although its status is also 404.
    pub async fn find(&self, request: Request) -> Result<Option<Response>, Error> {
        match self.send(request).await {
            Err(Error::Refused(problem))
                if problem.status == StatusCode::NOT_FOUND
                    && problem.code.as_deref() == Some("absent") =>
            {
                Ok(None)
            }
            response => response.map(Some),
        }
    }

    /// Sends a read, and returns when the response begins. Use it for a large body, such as a backup.
    ///
    /// # Errors
    /// As [`Client::send`], or [`Error::Invalid`] if the request is a write.
    pub async fn download(&self, request: Request) -> Result<Download, Error> {
        if !request.is_read() {
            return Err(Error::Invalid("a download or stream must be a GET request".to_owned()));
        }
        self.read(&request, Self::receive_head).boxed().await
    }

    pub(crate) async fn json<T: DeserializeOwned>(&self, request: Request) -> Result<T, Error> {
        self.send(request).await?.json()
    }

    /// Returns the URLs in the order in which they are tried now.
    pub(crate) fn urls(&self) -> Vec<NodeUrl> {
        self.order().map(|index| self.0.nodes[index].url.clone()).collect()
    }

    fn order(&self) -> impl Iterator<Item = usize> + use<> {
        let current = self.0.current.load(Ordering::Relaxed);
        (current..self.0.nodes.len()).chain(0..current)
    }

    /// Yields the index of each node once, and prefers the current node at each step.
    fn in_turn(&self) -> impl Iterator<Item = usize> {
        let mut tried = BTreeSet::new();
        std::iter::from_fn(move || self.order().find(|&index| tried.insert(index)))
    }

    /// Sends later requests to `successor`, or else to the next node. Does nothing if another
    /// request has left `node` already.
    pub(crate) fn leave(&self, node: &NodeUrl, successor: Option<&NodeUrl>) {
        let Settings { nodes, current, .. } = &*self.0;
        let index = current.load(Ordering::Relaxed);
        if nodes[index].url == *node {
            let chosen = nodes.iter().position(|it| Some(&it.url) == successor);
            let next = chosen.unwrap_or((index + 1) % nodes.len());
            current.compare_exchange(index, next, Ordering::Relaxed, Ordering::Relaxed).ok();
        }
    }

    /// Chooses the node for later requests, after the node `index` produced `result` for a request
    /// that was sent to the nodes `tried`.
    fn record<T>(
        &self,
        index: usize,
        tried: &[usize],
        result: Result<T, Error>,
    ) -> Result<T, Error> {
        let url = |index: usize| &self.0.nodes[index].url;
        tried.iter().for_each(|&it| self.leave(url(it), Some(url(index))));
        let has_failed = result.as_ref().is_err_and(|error| {
            matches!(error, Error::Unknown(_))
                || matches!(error.advice(), Advice::RetryElsewhere(_))
        });
        if has_failed {
            self.leave(url(index), None);
        }
        result
    }

    /// Awaits `reply` from `node`. If the node is frozen, leaves it and abandons `reply`.
    pub(crate) async fn unless_frozen<T>(
        &self,
        node: &Arc<Node>,
        reply: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        tokio::select! {
            biased;
            result = reply => result,
            responder = until_frozen(node, &self.0.nodes) => {
                self.leave(&node.url, Some(&responder));
                Err(Failure::Interrupted("the node is frozen".to_owned()))
            }
        }
    }

    /// Sends a read to the nodes in turn, and returns the first response.
    ///
    /// A request to a slow node stays open while the next node is tried. A node without a majority
    /// responds late, and its error is more useful than a report that the others are unreachable.
    async fn read<T>(&self, request: &Request, attempt: Attempt<T>) -> Result<T, Error> {
        let (mut pending, mut open) = (FuturesUnordered::new(), BTreeSet::new());
        let (Settings { nodes, timeouts, .. }, mut failures) = (&*self.0, Vec::new());
        let mut tried = Vec::new();
        for index in self.in_turn() {
            let reply = self.unless_frozen(&nodes[index], attempt(self, &nodes[index], request));
            pending.push(reply.map(move |it| (index, it)).boxed());
            open.insert(index);
            tried.push(index);
            let is_last = tried.len() == nodes.len();
            let last_within = request.timeout.unwrap_or(timeouts.read);
            let within = if is_last { last_within } else { timeouts.next_node };
            let mut expiry = std::pin::pin!(sleep(within.saturating_add(request.wait)));
            loop {
                let (index, result) = tokio::select! {
                    biased;
                    next = pending.next() => if let Some(next) = next { next } else { break },
                    () = &mut expiry => break,
                };
                match result {
                    Ok(response) => return self.record(index, &tried, Ok(response)),
                    Err(Failure::Final(error)) => return self.record(index, &tried, Err(error)),
                    Err(Failure::NotSent(why) | Failure::Interrupted(why)) => {
                        open.remove(&index);
                        failures.push(format!("{} ({why})", nodes[index].url));
                    }
                }
                if !is_last {
                    break;
                }
            }
        }
        failures.extend(open.iter().map(|&index| format!("{} (timed out)", nodes[index].url)));
        Err(Error::Unreachable { failures, timed_out: !open.is_empty() })
    }

    /// Sends a write to the first node that accepts it.
    async fn write(&self, request: &Request) -> Result<Response, Error> {
        let within: Duration = request.timeout.unwrap_or(self.0.timeouts.write);
        let (mut tried, mut failures, mut draining) = (Vec::new(), Vec::new(), None);
        for index in self.in_turn() {
            tried.push(index);
            let node = &self.0.nodes[index];
            let reply = self.unless_frozen(node, self.receive_all(node, request));
            let sent = timeout(within.saturating_add(request.wait), reply);
            let timed_out = |_elapsed| Err(Failure::Interrupted("timed out".to_owned()));
            let error = match sent.await.unwrap_or_else(timed_out) {
                Ok(response) => return self.record(index, &tried, Ok(response)),
                Err(Failure::NotSent(why)) => {
                    failures.push(format!("{} ({why})", node.url));
                    continue;
                }
                Err(Failure::Final(Error::Refused(problem))) if problem.is_draining() => {
                    draining = Some(Error::Refused(problem));
                    continue;
                }
                Err(Failure::Final(error)) => error,
                Err(Failure::Interrupted(why)) => {
                    Error::unknown(&format!("{} did not respond: {why}", node.url))
                }
            };
            return self.record(index, &tried, Err(error));
        }
        Err(draining.unwrap_or(Error::Unreachable { failures, timed_out: false }))
    }

    fn receive_all<'a>(
        &'a self,
        node: &'a Arc<Node>,
        request: &'a Request,
    ) -> BoxFuture<'a, Result<Response, Failure>> {
        Box::pin(async move {
            let request = self.addressed(request);
            let response = node.exchange(&request, self.0.authorization.as_deref()).await?;
            let (head, body) = response.into_parts();
            let (node, body) = (node.url.clone(), body.bytes(RESPONSE_BYTES_MAX).await?);
            let is_read = request.is_read();
            Ok(Response { node, status: head.status, headers: head.headers, body, is_read })
        })
    }

    fn receive_head<'a>(
        &'a self,
        node: &'a Arc<Node>,
        request: &'a Request,
    ) -> BoxFuture<'a, Result<Download, Failure>> {
        Box::pin(async move {
            let request = self.addressed(request);
            let body = node.exchange(&request, self.0.authorization.as_deref()).await?.into_body();
            Ok(Download {
                client: self.clone(),
                node: Arc::clone(node),
                body,
                idle: self.0.timeouts.idle,
            })
        })
    }
}
