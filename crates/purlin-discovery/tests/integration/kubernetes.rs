//! Kubernetes, against the real API server.

use std::{fs, net::SocketAddr};

use futures_util::future::BoxFuture;
use purlin_cluster::discovery::{
    Discovery, DiscoveryError,
    conformance::{Harness, check},
};
use purlin_discovery::{KubernetesConfig, Source};
use purlin_fixtures::{KubeApi, PodEndpoint, TIMEOUT, pod_ip};

use crate::{Addresses, local, next, observe};

/// The API server refuses loopback endpoints, which the conformance check uses.
#[derive(Debug)]
struct OnLoopback(Box<dyn Discovery>);

impl Discovery for OnLoopback {
    fn describe(&self) -> String {
        self.0.describe()
    }

    fn next(&mut self) -> BoxFuture<'_, Result<Addresses, DiscoveryError>> {
        let on_loopback = |pod: &SocketAddr| match pod.ip() {
            std::net::IpAddr::V4(ip) => local(pod.port() + u16::from(ip.octets()[3])),
            std::net::IpAddr::V6(_) => *pod,
        };
        Box::pin(async move { Ok(self.0.next().await?.iter().map(on_loopback).collect()) })
    }
}

struct Service {
    api: KubeApi,
    is_down: bool,
    credentials: tempfile::TempDir,
}

impl Harness for Service {
    /// Starts with a token that has expired, so that the source must read the file again.
    fn start<'a>(&'a mut self, addrs: &'a Addresses) -> BoxFuture<'a, Box<dyn Discovery>> {
        Box::pin(async {
            self.publish(addrs).await;
            // Fills the first page of the list.
            for number in 0..50 {
                self.api.set_endpoints("default", "shop", &format!("a{number}"), 7400, &[]).await;
            }
            let other = [PodEndpoint::ready(pod_ip(99))];
            self.api.set_endpoints("default", "other", "other", 7400, &other).await;
            let dir = self.credentials.path();
            fs::copy(self.api.ca_file(), dir.join("ca.crt")).unwrap();
            fs::write(dir.join("namespace"), "default").unwrap();
            fs::write(dir.join("token"), "expired").unwrap();
            let mut config = KubernetesConfig::new("shop");
            (config.url, config.credentials_dir) = (Some(self.api.url()), dir.to_owned());
            let mut source = observe(Source::kubernetes(config).unwrap()).await;
            let error = next(&mut *source).await.unwrap_err().to_string();
            assert!(error.starts_with("kubernetes service default/shop: 401"), "{error}");
            fs::write(dir.join("token"), KubeApi::ADMIN_TOKEN).unwrap();
            Box::new(OnLoopback(source)) as _
        })
    }

    fn publish<'a>(&'a mut self, addrs: &'a Addresses) -> BoxFuture<'a, bool> {
        Box::pin(async {
            if std::mem::take(&mut self.is_down) {
                self.api.restart().await;
            }
            let pod = |addr: &SocketAddr| pod_ip((addr.port() - 7400).try_into().unwrap());
            let mut pods: Vec<_> = addrs.iter().map(pod).map(PodEndpoint::starting).collect();
            pods.push(PodEndpoint::terminating(pod_ip(98)));
            self.api.set_endpoints("default", "shop", "z", 7400, &pods).await;
            true
        })
    }

    fn fail(&mut self) -> BoxFuture<'_, bool> {
        self.api.kill();
        self.is_down = true;
        Box::pin(async { true })
    }
}

#[tokio::test]
async fn kubernetes_passes_the_conformance_check() {
    if KubeApi::is_available() {
        let (api, credentials) = (KubeApi::start().await, tempfile::tempdir().unwrap());
        check(&mut Service { api, is_down: false, credentials }, TIMEOUT).await.unwrap();
    }
}
