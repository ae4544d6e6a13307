//! A Kubernetes API server for one test.

use std::{
    fs,
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use purlin_http::{Client, Tls, http::Request};
use serde_json::{Value, json};

use crate::{
    server::{TestServer, directory, own_address},
    wait::TIMEOUT,
};

/// If this variable is set, a missing API server fails a test instead of skipping it.
const REQUIRED: &str = "PURLIN_KUBERNETES_REQUIRED";

/// Longer than other polling intervals, because each poll runs all of the server's health checks.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// `kube-apiserver` with RBAC and its etcd, on loopback. No controller and no kubelet runs, so the
/// test writes the EndpointSlices.
///
/// The server refuses endpoints on loopback: use [`in_own_network`](crate::in_own_network).
#[derive(Debug)]
pub struct KubeApi {
    server: TestServer,
    client: Client,
    _etcd: TestServer,
}

/// A pod as the EndpointSlice controller lists it.
#[derive(Debug, Clone)]
pub struct PodEndpoint(Value);

impl PodEndpoint {
    /// A pod that passes its readiness probe.
    #[must_use]
    pub fn ready(ip: IpAddr) -> Self {
        Self::new(ip, &json!({ "ready": true, "serving": true, "terminating": false }))
    }

    /// A pod that does not pass its readiness probe yet.
    #[must_use]
    pub fn starting(ip: IpAddr) -> Self {
        Self::new(ip, &json!({ "ready": false, "serving": false, "terminating": false }))
    }

    /// A pod that was deleted and still runs.
    #[must_use]
    pub fn terminating(ip: IpAddr) -> Self {
        Self::new(ip, &json!({ "ready": false, "serving": true, "terminating": true }))
    }

    /// Sets the zone of the pod's Kubernetes node.
    #[must_use]
    pub fn in_zone(mut self, zone: &str) -> Self {
        self.0["zone"] = zone.into();
        self
    }

    fn new(ip: IpAddr, conditions: &Value) -> Self {
        Self(json!({ "addresses": [ip], "conditions": conditions }))
    }
}

impl KubeApi {
    /// The bearer token of a member of `system:masters`.
    pub const ADMIN_TOKEN: &str = "fixture-admin";

    /// Returns whether a test that needs the API server should run. Prints a notice if not.
    #[must_use]
    pub fn is_available() -> bool {
        ["etcd", "kube-apiserver"].iter().all(|it| TestServer::is_available(it, REQUIRED))
    }

    /// Starts the servers and waits until the namespace `default` exists.
    pub async fn start() -> Self {
        let etcd = TestServer::etcd().await;
        let (dir, address) = (directory(), own_address());
        let (host, port) = (address.ip(), address.port());
        let identity = rcgen::generate_simple_self_signed([host.to_string()]).expect("it is an IP");
        let write = |name, text| fs::write(dir.path().join(name), text).expect("it is writable");
        write("ca.crt", identity.cert.pem());
        write("key.pem", identity.signing_key.serialize_pem());
        write("tokens", format!("{},admin,admin,system:masters\n", Self::ADMIN_TOKEN));
        write("kubeconfig", kubeconfig(&format!("https://{address}")).to_string());
        let tls = Tls::default().ca_file(dir.path().join("ca.crt"));
        let client = Client::with_tls(TIMEOUT, &tls).expect("the certificate is valid");
        let command_line = format!(
            "kube-apiserver --etcd-servers=http://{} --bind-address={host} --secure-port={port} \
             --advertise-address={host} --endpoint-reconciler-type=none --tls-cert-file=ca.crt \
             --tls-private-key-file=key.pem --token-auth-file=tokens --authorization-mode=RBAC \
             --service-account-issuer=purlin-test --service-account-key-file=ca.crt \
             --service-account-signing-key-file=key.pem --service-cluster-ip-range=10.96.0.0/24 \
             --enable-priority-and-fairness=false",
            etcd.address()
        );
        let server = TestServer::start(dir, address, command_line).await;
        let api = Self { server, client, _etcd: etcd };
        api.until_found("/readyz").await;
        api.until_found("/api/v1/namespaces/default").await;
        api
    }

    /// Returns the server's URL.
    #[must_use]
    pub fn url(&self) -> String {
        format!("https://{}", self.server.address())
    }

    /// Returns the path of the certificate that clients trust.
    #[must_use]
    pub fn ca_file(&self) -> PathBuf {
        self.server.dir().join("ca.crt")
    }

    /// Returns the path of the administrator's kubeconfig.
    #[must_use]
    pub fn kubeconfig(&self) -> PathBuf {
        self.server.dir().join("kubeconfig")
    }

    /// Returns the variables with which the kubelet directs a pod to the server.
    #[must_use]
    pub fn pod_env(&self) -> [(&'static str, String); 2] {
        let address = self.server.address();
        [
            ("KUBERNETES_SERVICE_HOST", address.ip().to_string()),
            ("KUBERNETES_SERVICE_PORT", address.port().to_string()),
        ]
    }

    /// Ends the API server with `kill -9`. Its etcd keeps running.
    pub fn kill(&mut self) {
        self.server.kill();
    }

    /// Starts the API server at its previous address, and waits until it is ready.
    pub async fn restart(&mut self) {
        self.server.restart().await;
        self.until_found("/readyz").await;
    }

    /// Runs `kubectl` as the administrator, and returns its output.
    pub async fn kubectl(&self, arguments: &[&str]) -> String {
        let mut command = tokio::process::Command::new("kubectl");
        command.env("KUBECONFIG", self.kubeconfig()).env("HOME", self.server.dir());
        let output = command.env("NO_PROXY", "*").args(arguments).output().await;
        let output = output.expect("kubectl is installed");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Sends a request as the administrator. `PATCH` is a server-side apply. Returns the status and
    /// the body, or status 0 and the error if there is no response.
    pub async fn request(&self, method: &str, path: &str, body: Option<&Value>) -> (u16, Value) {
        let content_type =
            if method == "PATCH" { "application/apply-patch+yaml" } else { "application/json" };
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.url()))
            .header("authorization", format!("Bearer {}", Self::ADMIN_TOKEN))
            .header("content-type", content_type)
            .body(body.map(Value::to_string).unwrap_or_default().into());
        match self.client.send(request.expect("the path is valid")).await {
            Ok(response) => {
                let status = response.status().as_u16();
                let body = response.into_body().bytes(usize::MAX).await.unwrap_or_default();
                (status, serde_json::from_slice(&body).unwrap_or_default())
            }
            Err(error) => (0, error.to_string().into()),
        }
    }

    /// Creates or replaces `object` at `path`.
    pub async fn apply(&self, path: &str, object: &Value) {
        let path = format!("{path}?fieldManager=test&force=true");
        let (status, body) = self.request("PATCH", &path, Some(object)).await;
        assert!(matches!(status, 200 | 201), "{path}: {status} {body}");
    }

    /// Writes `token`, `ca.crt` and `namespace` into `dir`, as the kubelet does for a pod of the
    /// existing service account `account`.
    pub async fn write_credentials(&self, namespace: &str, account: &str, dir: &Path) {
        let path = format!("/api/v1/namespaces/{namespace}/serviceaccounts/{account}/token");
        let (_, issued) = self.request("POST", &path, Some(&json!({ "spec": {} }))).await;
        let token = issued["status"]["token"].as_str().unwrap_or_else(|| panic!("{issued}"));
        fs::create_dir_all(dir).expect("the directory is created");
        fs::copy(self.ca_file(), dir.join("ca.crt")).expect("it is writable");
        fs::write(dir.join("namespace"), namespace).expect("it is writable");
        fs::write(dir.join("token"), token).expect("it is writable");
    }

    /// Creates or replaces one EndpointSlice of `service`. Its port has the name `cluster`.
    pub async fn set_endpoints(
        &self,
        namespace: &str,
        service: &str,
        slice: &str,
        port: u16,
        pods: &[PodEndpoint],
    ) {
        let object = json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": { "name": slice, "labels": { "kubernetes.io/service-name": service } },
            "addressType": "IPv4",
            "ports": [{ "name": "cluster", "port": port, "protocol": "TCP" }],
            "endpoints": pods.iter().map(|pod| &pod.0).collect::<Vec<_>>(),
        });
        let slices = format!("/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices");
        self.apply(&format!("{slices}/{slice}"), &object).await;
    }

    async fn until_found(&self, path: &str) {
        let deadline = tokio::time::Instant::now() + 3 * TIMEOUT;
        while self.request("GET", path, None).await.0 != 200 {
            assert!(tokio::time::Instant::now() < deadline, "no {path}: {}", self.server.log());
            tokio::time::sleep(READY_POLL_INTERVAL).await;
        }
    }
}

fn kubeconfig(url: &str) -> Value {
    let cluster = json!({ "server": url, "certificate-authority": "ca.crt" });
    json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{ "name": "test", "cluster": cluster }],
        "users": [{ "name": "admin", "user": { "token": KubeApi::ADMIN_TOKEN } }],
        "contexts": [{ "name": "test", "context": { "cluster": "test", "user": "admin" } }],
        "current-context": "test",
    })
}
