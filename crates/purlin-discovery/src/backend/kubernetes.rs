//! Kubernetes: lists the EndpointSlices of a Service, and watches them.
//!
//! It needs two kinds of GET request, so it does not use the `kube` crate and its generated types.
//! Every watch starts with a new list. A watch that expired (410), or that waits for a version which
//! a restored server never reaches, therefore needs no special recovery.

mod slices;

use std::{
    env,
    path::{Path, PathBuf},
    time::Duration,
};

use purlin_http::{Body, Tls, http::Method};
use serde::Deserialize;
use serde_json::Value;
use tokio::time::{Instant, sleep_until, timeout_at};

use self::slices::{Selection, Slice, Slices};
use super::{
    Backend, Failure, Listing, Request,
    http::{DOCUMENT_BYTES_MAX, Server, check_name, json, parse},
};
use crate::source::{ConfigError, LocalNode, Source};

/// The number of slices per page. A slice has up to 100 endpoints by default.
const PAGE_SLICES: usize = 50;
const PAGES_MAX: usize = 100;

/// How long the server keeps a watch open.
const WATCH_DURATION: Duration = Duration::from_secs(300);
/// How much longer a watch may stay open before the server counts as hung.
const WATCH_GRACE: Duration = Duration::from_secs(10);
/// The shortest time between two lists, in case every watch ends immediately.
const LIST_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// How long further events are collected after a change.
const BATCH_DURATION: Duration = Duration::from_millis(50);

/// The settings of [`Source::kubernetes`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct KubernetesConfig {
    /// The name of the Service that selects the cluster's pods.
    pub service: String,
    /// The Service's namespace. By default the pod's.
    pub namespace: Option<String>,
    /// The name of the Service's port for traffic between nodes. By default `cluster`.
    pub port: String,
    /// Whether to skip pods that fail their readiness probe. Off by default, because a pod may need
    /// its cluster to become ready.
    pub ready_only: bool,
    /// The URL of the API server. By default that of the pod's environment. An `http://` URL, as of
    /// `kubectl proxy`, receives no token.
    pub url: Option<String>,
    /// The directory with the files `token`, `ca.crt` and `namespace`. By default the pod's.
    pub credentials_dir: PathBuf,
}

impl KubernetesConfig {
    /// Creates the settings for a node that runs in a pod of `service`.
    #[must_use]
    pub fn new(service: impl Into<String>) -> Self {
        Self {
            service: service.into(),
            namespace: None,
            port: "cluster".to_owned(),
            ready_only: false,
            url: None,
            credentials_dir: "/var/run/secrets/kubernetes.io/serviceaccount".into(),
        }
    }
}

impl Source {
    /// Follows the pods of a Service, except terminating ones. The pod's service account needs the
    /// verbs `list` and `watch` on `endpointslices`.
    ///
    /// # Errors
    /// [`ConfigError`] if a name is invalid, or if the pod's environment or credentials are missing.
    pub fn kubernetes(config: KubernetesConfig) -> Result<Self, ConfigError> {
        let KubernetesConfig { service, namespace, port, ready_only, url, credentials_dir } =
            config;
        check_name("service", &service)?;
        let url = url.map_or_else(url_of_pod, Ok)?;
        let namespace = namespace.map_or_else(|| namespace_of_pod(&credentials_dir), Ok)?;
        check_name("namespace", &namespace)?;
        let server = if url.trim().to_ascii_lowercase().starts_with("https:") {
            let tls = Tls::default().ca_file(credentials_dir.join("ca.crt"));
            Server::new(&url, tls, Some(credentials_dir.join("token")))?
        } else {
            Server::new(&url, Tls::default(), None)?
        };
        let selection = Selection { port, ready_only };
        Ok(Self::new(Box::new(Kubernetes { server, namespace, service, selection, watch: None })))
    }
}

fn url_of_pod() -> Result<String, ConfigError> {
    match (env::var("KUBERNETES_SERVICE_HOST"), env::var("KUBERNETES_SERVICE_PORT")) {
        (Ok(host), Ok(port)) if host.contains(':') => Ok(format!("https://[{host}]:{port}")),
        (Ok(host), Ok(port)) => Ok(format!("https://{host}:{port}")),
        _ => Err(ConfigError(
            "KUBERNETES_SERVICE_HOST or KUBERNETES_SERVICE_PORT is not set: outside a pod, set the \
             URL of the API server"
                .into(),
        )),
    }
}

fn namespace_of_pod(credentials_dir: &Path) -> Result<String, ConfigError> {
    let path = credentials_dir.join("namespace");
    let text = std::fs::read_to_string(&path).map_err(|why| {
        let remedy = "mount the service account's token, or set the namespace";
        ConfigError(format!("cannot read {}: {why}; {remedy}", path.display()))
    })?;
    Ok(text.trim_start_matches('\u{feff}').trim().to_owned())
}

struct Kubernetes {
    server: Server,
    namespace: String,
    service: String,
    selection: Selection,
    watch: Option<Watch>,
}

/// The slices of the last list, and the stream of their changes.
struct Watch {
    slices: Slices,
    body: Body,
    /// The start of an event whose line has not ended yet.
    partial: Vec<u8>,
    opened_at: Instant,
}

#[derive(Deserialize)]
struct Page {
    metadata: PageMetadata,
    items: Vec<Slice>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PageMetadata {
    resource_version: String,
    #[serde(default)]
    r#continue: String,
}

#[derive(Deserialize)]
struct Event {
    r#type: String,
    object: Value,
}

impl Kubernetes {
    fn path(&self, query: &str) -> String {
        let Self { namespace, service, .. } = self;
        format!(
            "/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices\
             ?labelSelector=kubernetes.io%2Fservice-name%3D{service}&{query}"
        )
    }

    /// Reads all pages. Returns the slices and their resource version.
    async fn list(&mut self) -> Result<(Slices, String), Failure> {
        let (mut slices, mut cursor) = (Slices::default(), String::new());
        for _ in 0..PAGES_MAX {
            let path = self.path(&format!("limit={PAGE_SLICES}&continue={}", escape(&cursor)));
            let Page { metadata, items } =
                json(self.server.send(Method::GET, &path, None).await?).await?;
            items.into_iter().try_for_each(|slice| slices.insert(slice))?;
            if metadata.r#continue.is_empty() {
                return Ok((slices, metadata.resource_version));
            }
            cursor = metadata.r#continue;
        }
        Err(Failure::new(&format_args!("the list exceeds limit of {PAGES_MAX} pages")))
    }

    async fn open(&mut self) -> Result<Watch, Failure> {
        let (slices, version) = self.list().await?;
        let (version, seconds) = (escape(&version), WATCH_DURATION.as_secs());
        let path =
            self.path(&format!("watch=1&resourceVersion={version}&timeoutSeconds={seconds}"));
        let body = self.server.send(Method::GET, &path, None).await?.into_body();
        Ok(Watch { slices, body, partial: Vec::new(), opened_at: Instant::now() })
    }

    /// Returns a watch whose slices are current.
    async fn advance(&mut self, wait: Duration) -> Result<Watch, Failure> {
        if let Some(mut watch) = self.watch.take() {
            if watch.receive(wait).await? {
                return Ok(watch);
            }
            sleep_until(watch.opened_at + LIST_INTERVAL_MIN).await;
        }
        self.open().await
    }
}

impl Watch {
    /// Applies the events of one change, or waits for `wait`. Returns whether the watch is still open.
    async fn receive(&mut self, wait: Duration) -> Result<bool, Failure> {
        let mut until = Instant::now() + wait;
        while let Ok(chunk) = timeout_at(until, self.body.chunk()).await {
            let Some(chunk) = chunk? else { return Ok(false) };
            for part in chunk.split_inclusive(|byte| *byte == b'\n') {
                if !self.push(part)? {
                    return Ok(false);
                }
            }
            let now = Instant::now();
            // A timeout never fires while data is ready.
            if now >= until {
                break;
            }
            until = until.min(now + BATCH_DURATION);
        }
        Ok(Instant::now() < self.opened_at + WATCH_DURATION + WATCH_GRACE)
    }

    /// Adds a part of a line, and applies the event if it is complete. Returns `false` if the watch
    /// has expired.
    fn push(&mut self, part: &[u8]) -> Result<bool, Failure> {
        if self.partial.len() + part.len() > DOCUMENT_BYTES_MAX {
            let reason = format!("a watch event exceeds limit of {DOCUMENT_BYTES_MAX} bytes");
            return Err(Failure::new(&reason));
        }
        self.partial.extend_from_slice(part);
        if !part.ends_with(b"\n") {
            return Ok(true);
        }
        let Event { r#type, object } = parse(&std::mem::take(&mut self.partial))?;
        match r#type.as_str() {
            "ADDED" | "MODIFIED" => self.slices.insert(serde_json::from_value(object)?)?,
            "DELETED" => self.slices.remove(&serde_json::from_value(object)?),
            "ERROR" if object["code"] == 410 => return Ok(false),
            "ERROR" => {
                let seconds = object["details"]["retryAfterSeconds"].as_u64().unwrap_or_default();
                let reason = format!("watch failed with {}: {}", object["code"], object["message"]);
                let retry_after = Duration::from_secs(seconds);
                return Err(Failure { retry_after, ..Failure::new(&reason) });
            }
            _ => {}
        }
        Ok(true)
    }
}

impl Backend for Kubernetes {
    fn kind(&self) -> &'static str {
        "kubernetes"
    }

    fn describe(&self) -> String {
        format!("kubernetes service {}/{}", self.namespace, self.service)
    }

    fn accepts_registrations(&self) -> bool {
        false
    }

    fn register<'a>(&'a mut self, _: &'a LocalNode, _: Duration) -> Request<'a, ()> {
        unreachable!("the EndpointSlice controller registers pods")
    }

    fn read<'a>(&'a mut self, node: &'a LocalNode, wait: Duration) -> Request<'a, Listing> {
        Box::pin(async move {
            let watch = self.advance(wait).await?;
            self.watch.insert(watch).slices.listing(&self.selection, node.address.ip())
        })
    }

    fn withdraw<'a>(&'a mut self, _: &'a LocalNode) -> Request<'a, ()> {
        unreachable!("the EndpointSlice controller registers pods")
    }
}

/// Escapes a server's opaque text for a query.
fn escape(text: &str) -> String {
    percent_encoding::utf8_percent_encode(text, percent_encoding::NON_ALPHANUMERIC).to_string()
}
