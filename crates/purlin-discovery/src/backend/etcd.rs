//! etcd: a key with a lease for each node, read again after each change.
//!
//! The key is `purlin/discovery/v1/CLUSTER/IP:PORT`, and its value is the node's name.

use std::time::Duration;

use purlin_etcd::{Etcd, EtcdConfig, EtcdWatch};
use purlin_services::{KvStore as _, kv::KvError};
use tokio::time::timeout;

use super::{Backend, ENTRIES_MAX, Listing, Request};
use crate::source::{ConfigError, LocalNode, Source};

/// Shorter than the limit of every backend, because the client's error names the cause.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

impl Source {
    /// Registers the node below `purlin/discovery/` in etcd, and watches that prefix.
    ///
    /// # Errors
    /// [`ConfigError`] if an endpoint or a certificate is invalid.
    pub fn etcd(config: EtcdConfig) -> Result<Self, ConfigError> {
        let endpoints = config.endpoints.join(",");
        if endpoints.contains('@') {
            return Err(ConfigError("an endpoint must not contain credentials".into()));
        }
        let etcd = Etcd::new(config).map_err(|error| ConfigError(error.to_string()))?;
        let etcd = etcd.within(CALL_TIMEOUT);
        Ok(Self::new(Box::new(Prefix { etcd, endpoints, lease: None, watch: None })))
    }
}

struct Prefix {
    etcd: Etcd,
    endpoints: String,
    lease: Option<u64>,
    /// The changes of the prefix, and the revision of the last listing.
    watch: Option<(EtcdWatch, u64)>,
}

fn prefix(node: &LocalNode) -> String {
    format!("purlin/discovery/v1/{}/", node.transport.cluster())
}

fn key(node: &LocalNode) -> String {
    format!("{}{}", prefix(node), node.address)
}

async fn changed_after(watch: &mut EtcdWatch, revision: u64) -> Result<(), KvError> {
    while watch.next().await?.revision <= revision {}
    Ok(())
}

impl Backend for Prefix {
    fn kind(&self) -> &'static str {
        "etcd"
    }

    fn describe(&self) -> String {
        format!("etcd {}", self.endpoints)
    }

    fn register<'a>(&'a mut self, node: &'a LocalNode, ttl: Duration) -> Request<'a, ()> {
        Box::pin(async move {
            // A renewal, unlike a write, does not grow etcd's history.
            if let Some(lease) = self.lease
                && self.etcd.renew_lease(lease).await?
            {
                return Ok(());
            }
            let name = node.transport.node().name.to_string();
            self.lease = Some(self.etcd.put_with_lease(&key(node), name.into(), ttl).await?);
            Ok(())
        })
    }

    fn read<'a>(&'a mut self, node: &'a LocalNode, wait: Duration) -> Request<'a, Listing> {
        Box::pin(async move {
            let (prefix, mut kept) = (prefix(node), None);
            // A watch reconnects silently, so the scan also runs without a change.
            if let Some((mut watch, revision)) = self.watch.take() {
                let changed = timeout(wait, changed_after(&mut watch, revision)).await;
                kept = (!matches!(changed, Ok(Err(_)))).then_some((watch, revision));
            }
            let page = self.etcd.scan(&prefix, None, ENTRIES_MAX).await?;
            let watch = match kept {
                // The revision goes back after a restore.
                Some((watch, revision)) if revision <= page.revision => watch,
                _ => self.etcd.watch(&prefix, Some(page.revision)).await?,
            };
            self.watch = Some((watch, page.revision));
            let mut listing = Listing::default();
            for (key, _) in &page.entries {
                listing.add(key.strip_prefix(&prefix).unwrap_or(key));
            }
            // A lease survives the deletion of its key.
            if !page.has_more && !listing.addresses.contains(&node.address) {
                self.lease = None;
            }
            Ok(listing)
        })
    }

    fn withdraw<'a>(&'a mut self, node: &'a LocalNode) -> Request<'a, ()> {
        Box::pin(async move { Ok(self.etcd.delete(&key(node)).await.map(drop)?) })
    }
}
