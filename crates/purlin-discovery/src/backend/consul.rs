//! Consul: a service with a TTL check, read with blocking queries.

use std::{path::PathBuf, time::Duration};

use purlin_http::{Tls, http::Method};
use serde::Deserialize;
use serde_json::json;

use super::{
    Backend, Listing, Request,
    http::{Server, check_name, json},
};
use crate::source::{ConfigError, LocalNode, Source};

/// The settings of [`Source::consul`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ConsulConfig {
    /// The URL of the local agent, such as `http://127.0.0.1:8500`.
    pub url: String,
    /// The name of the service. By default the name of the cluster.
    pub service: Option<String>,
    /// The file with the ACL token. It is read for each request.
    pub token_file: Option<PathBuf>,
    /// The certificates for an `https://` URL.
    pub tls: Tls,
}

impl ConsulConfig {
    /// Creates the settings for the agent at `url`, without a token.
    #[must_use]
    pub fn new(url: impl Into<String>) -> Self {
        Self { url: url.into(), service: None, token_file: None, tls: Tls::default() }
    }
}

impl Source {
    /// Registers the node with a Consul agent, and follows the healthy instances of the service.
    ///
    /// # Errors
    /// [`ConfigError`] if the URL, the service name or a certificate is invalid.
    pub fn consul(config: ConsulConfig) -> Result<Self, ConfigError> {
        let ConsulConfig { url, service, token_file, tls } = config;
        service.as_deref().map(|name| check_name("service", name)).transpose()?;
        let server = Server::new(&url, tls, token_file)?;
        Ok(Self::new(Box::new(Consul { server, service, index: None, is_registered: false })))
    }
}

struct Consul {
    server: Server,
    service: Option<String>,
    /// The `X-Consul-Index` of the last reply. The next query blocks until it changes.
    index: Option<u64>,
    is_registered: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Instance {
    node: Location,
    service: Location,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct Location {
    address: String,
    port: i64,
}

impl Consul {
    fn service<'a>(&'a self, node: &'a LocalNode) -> &'a str {
        self.service.as_deref().unwrap_or_else(|| node.transport.cluster().as_str())
    }

    /// Contains the address, so that a draining node does not remove its replacement's instance.
    fn instance_id(&self, node: &LocalNode) -> String {
        let address = node.address.to_string().replace(|it: char| !it.is_alphanumeric(), "-");
        format!("{}-{address}", self.service(node))
    }
}

impl Backend for Consul {
    fn kind(&self) -> &'static str {
        "consul"
    }

    fn describe(&self) -> String {
        format!("consul {}", self.server.url())
    }

    fn register<'a>(&'a mut self, node: &'a LocalNode, ttl: Duration) -> Request<'a, ()> {
        Box::pin(async move {
            let id = self.instance_id(node);
            let renew = format!("/v1/agent/check/pass/service:{id}");
            // A restarted agent has forgotten the check. Its status for that depends on the release.
            if self.is_registered && self.server.send(Method::PUT, &renew, None).await.is_ok() {
                return Ok(());
            }
            self.is_registered = false;
            let instance = json!({
                "ID": id,
                "Name": self.service(node),
                "Address": node.address.ip(),
                "Port": node.address.port(),
                "Meta": { "purlin_node": node.transport.node().name.as_str() },
                "Check": {
                    "TTL": format!("{}ms", ttl.as_millis()),
                    "Status": "passing",
                    "DeregisterCriticalServiceAfter": "10m",
                },
            });
            self.server.send(Method::PUT, "/v1/agent/service/register", Some(&instance)).await?;
            self.is_registered = true;
            Ok(())
        })
    }

    fn read<'a>(&'a mut self, node: &'a LocalNode, wait: Duration) -> Request<'a, Listing> {
        Box::pin(async move {
            let previous = self.index.take();
            // Consul adds up to a sixteenth to the wait.
            let millis = wait.as_millis() * 15 / 16 + 1;
            let block = previous.map(|index| format!("&index={index}&wait={millis}ms"));
            let (service, block) = (self.service(node), block.unwrap_or_default());
            let path = format!("/v1/health/service/{service}?passing=true{block}");
            let response = self.server.send(Method::GET, &path, None).await?;
            let index = response.headers().get("x-consul-index");
            let index = index.and_then(|it| it.to_str().ok()?.parse::<u64>().ok());
            let mut listing = Listing::default();
            for Instance { node, service } in json::<Vec<Instance>>(response).await? {
                let host = if service.address.is_empty() { node.address } else { service.address };
                listing.add_host(&host, service.port);
            }
            // The index goes back after a restore. Index 0 would never block.
            self.index = index.filter(|_| index >= previous).map(|index| index.max(1));
            Ok(listing)
        })
    }

    fn withdraw<'a>(&'a mut self, node: &'a LocalNode) -> Request<'a, ()> {
        Box::pin(async move {
            let path = format!("/v1/agent/service/deregister/{}", self.instance_id(node));
            self.server.send(Method::PUT, &path, None).await.map(drop)
        })
    }
}
