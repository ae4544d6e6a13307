//! Nodes without seeds join through each source of discovery, and survive its crash.

use std::{
    collections::BTreeMap,
    fs,
    io::{ErrorKind, Read as _, Write as _},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    process::{Child, Command, Stdio},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use purlin_testkit::{KubeApi, PodEndpoint, TestServer, in_own_network, pod_ip};
use serde_json::json;
use tokio::runtime::Runtime;

use crate::support::{Sandbox, TIMEOUT, free_ports, get_json, wait_until_or};

const MULTICAST: &str = "multicast = '239.255.74.0:7399'";

/// Where nodes listen for other nodes.
#[derive(Clone, Copy)]
enum Network {
    Loopback,
    /// Each node binds the wildcard and advertises its pod's address. Needs `in_own_network`.
    Pods,
    /// Each node binds port 7400 of its pod's address. Needs `in_own_network`.
    Service,
}

struct Process {
    child: Child,
    http: u16,
    address: SocketAddr,
}

/// `purlin node` processes that have the same authority and no seeds.
struct Nodes {
    sandbox: Sandbox,
    network: Network,
    env: Vec<(&'static str, String)>,
    running: BTreeMap<u8, Process>,
}

impl Nodes {
    fn new(network: Network) -> Self {
        let sandbox = Sandbox::new();
        sandbox.expect_exit(0, "cert new-ca --out ca");
        sandbox.expect_exit(0, "cert gossip-key --out gossip.key");
        Self { sandbox, network, env: Vec::new(), running: BTreeMap::new() }
    }

    /// Writes `secret` to a file, and returns the line that sets `key` to it.
    fn secret(&self, key: &str, secret: &str) -> String {
        fs::write(self.sandbox.path(key), format!("{secret}\r\n")).unwrap();
        format!("{key} = '../{key}'")
    }

    fn start(&mut self, n: u8, discovery: &str) {
        self.sandbox.expect_exit(0, &format!("cert issue n{n} --ca ca --out n{n}"));
        let (http, port) = free_ports(1);
        let (bind, address): (SocketAddr, SocketAddr) = match self.network {
            Network::Loopback => (([127, 0, 0, 1], port).into(), ([127, 0, 0, 1], port).into()),
            Network::Pods => ((IpAddr::from([0; 4]), port).into(), (pod_ip(n), port).into()),
            Network::Service => ((pod_ip(n), 7400).into(), (pod_ip(n), 7400).into()),
        };
        let config = format!(
            "[node]\nname = 'n{n}'\n[cluster]\nbind = '{bind}'\nadvertise = '{address}'\n\
             profile = 'wan'\n[http]\nbind = '127.0.0.1:{http}'\nloopback = 'open'\n\
             [tls]\nca = '../ca/ca.pem'\ncert = 'node.pem'\nkey = 'node.key'\n\
             [gossip]\nkey_file = '../gossip.key'\n[discovery]\n{discovery}\n"
        );
        fs::write(self.sandbox.path(&format!("n{n}/purlin.toml")), config).unwrap();
        let log = fs::File::create(self.sandbox.path(&format!("n{n}/log"))).unwrap();
        let mut command = self.sandbox.purlin(&["node", "--data", &format!("n{n}")]);
        command.envs(self.env.clone()).stdout(Stdio::null()).stderr(log);
        self.running.insert(n, Process { child: command.spawn().unwrap(), http, address });
    }

    fn logs(&self) -> String {
        let read = |n| fs::read_to_string(self.sandbox.path(&format!("n{n}/log"))).unwrap();
        self.running.keys().map(|n| format!("--- n{n}\n{}", read(n))).collect()
    }

    fn until_all(&self, what: &str, holds: impl Fn(u16) -> Option<bool>) {
        let all = || self.running.values().all(|it| holds(it.http) == Some(true)).then_some(());
        wait_until_or(what, TIMEOUT, all, || self.logs());
    }

    fn until_joined(&self) {
        self.until_all("all running nodes are alive", |http| {
            let view = get_json(http, "/v1/members")?;
            let alive = view["members"].as_array()?.iter().filter(|it| it["state"] == "alive");
            Some(alive.count() == self.running.len())
        });
    }

    fn until_metric(&self, name: &str, source: &str, value: usize) {
        let line = format!("purlin_discovery_{name}{{source=\"{source}\"}} {value}");
        self.until_all(&line, |http| Some(metrics(http)?.lines().any(|it| it == line)));
    }

    /// Drains a node, and returns its address.
    fn drain(&mut self, n: u8) -> SocketAddr {
        let Process { mut child, address, .. } = self.running.remove(&n).unwrap();
        kill(Pid::from_raw(child.id().try_into().unwrap()), Signal::SIGTERM).unwrap();
        assert!(child.wait().unwrap().success());
        address
    }

    /// Joins four nodes through `source`, and drains one. Then a fifth starts while the source is
    /// down. `control` changes the source.
    fn check(mut self, source: &str, keys: &str, mut control: impl FnMut(Step)) {
        let keys = format!("ttl = '3s'\n{keys}");
        // A node receives its own beacons, but does not list itself.
        let others = |count: usize| count - usize::from(source == "multicast");
        (1..=4).for_each(|n| self.start(n, &keys));
        self.until_joined();
        self.until_metric("addresses", source, others(4));

        control(Step::DeletePod4);
        if source == "kubernetes" {
            self.until_metric("addresses", source, 3);
            self.until_joined();
            self.until_all("the pods' zone is announced", |http| {
                let view = get_json(http, "/v1/members")?;
                Some(view["members"].as_array()?.iter().all(|it| it["zone"] == "a"))
            });
        }
        let drained = self.drain(4);
        self.until_metric("addresses", source, others(3));
        let drained = TcpListener::bind(drained).unwrap();

        control(Step::Kill);
        self.until_metric("failing", source, 1);
        self.until_joined();
        self.start(5, &keys);
        self.until_metric("failing", source, 1);
        control(Step::Restart);
        self.until_metric("failing", source, 0);
        self.until_joined();
        self.until_metric("addresses", source, others(4));

        drained.set_nonblocking(true).unwrap();
        assert_eq!(drained.accept().unwrap_err().kind(), ErrorKind::WouldBlock, "n4 was dialled");
        let (logs, url) = (self.logs(), format!("http://127.0.0.1:{}", self.running[&1].http));
        assert!(logs.contains("discovery failed") && !logs.contains(TestServer::SECRET), "{logs}");
        let events = format!("--node {url} --output json events");
        self.sandbox.wait_for_output(&events, "discovery_failed");
        self.sandbox.wait_for_output(&events, "discovery_recovered");
    }

    fn check_server(self, source: &str, keys: &str, mut server: TestServer) {
        self.check(source, keys, |step| match step {
            Step::DeletePod4 => {}
            Step::Kill => server.kill(),
            Step::Restart => block_on(server.restart()),
        });
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for Process { child, .. } in self.running.values_mut() {
            drop(child.kill());
            drop(child.wait());
        }
    }
}

enum Step {
    DeletePod4,
    Kill,
    Restart,
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    static RUNTIME: std::sync::LazyLock<Runtime> =
        std::sync::LazyLock::new(|| Runtime::new().unwrap());
    RUNTIME.block_on(future)
}

fn metrics(http: u16) -> Option<String> {
    let (mut stream, mut text) = (TcpStream::connect(("127.0.0.1", http)).ok()?, String::new());
    write!(stream, "GET /metrics HTTP/1.0\r\nhost: 127.0.0.1:{http}\r\n\r\n").ok()?;
    stream.read_to_string(&mut text).ok().map(|_| text)
}

fn consul(nodes: &Nodes) -> (TestServer, String) {
    let server = block_on(TestServer::consul());
    let token = nodes.secret("consul_token_file", TestServer::SECRET);
    let keys = format!("consul_url = 'http://{}'\n{token}", server.address());
    (server, keys)
}

/// Creates the service account `purlin` with only the documented permissions.
async fn create_account(api: &KubeApi) {
    let (rbac, metadata) = ("rbac.authorization.k8s.io/v1", json!({ "name": "purlin" }));
    let account = json!({ "apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata });
    api.apply("/api/v1/namespaces/default/serviceaccounts/purlin", &account).await;
    let rules = json!([{
        "apiGroups": ["discovery.k8s.io"], "resources": ["endpointslices"], "verbs": ["list", "watch"],
    }]);
    let role = json!({ "apiVersion": rbac, "kind": "Role", "metadata": metadata, "rules": rules });
    api.apply(&format!("/apis/{rbac}/namespaces/default/roles/purlin"), &role).await;
    let binding = json!({
        "apiVersion": rbac, "kind": "RoleBinding", "metadata": metadata,
        "roleRef": { "kind": "Role", "name": "purlin" },
        "subjects": [{ "kind": "ServiceAccount", "name": "purlin" }],
    });
    api.apply(&format!("/apis/{rbac}/namespaces/default/rolebindings/purlin"), &binding).await;
}

#[test]
fn nodes_join_through_kubernetes_despite_its_crash() {
    if !KubeApi::is_available() {
        return;
    }
    in_own_network("discovery::nodes_join_through_kubernetes_despite_its_crash", || {
        let (mut api, mut nodes) = (block_on(KubeApi::start()), Nodes::new(Network::Service));
        block_on(create_account(&api));
        block_on(api.write_credentials("default", "purlin", &nodes.sandbox.path("account")));
        nodes.env = api.pod_env().into();
        let set = |api: &KubeApi, n: u8, pod: fn(IpAddr) -> PodEndpoint| {
            let (slice, pods) = (format!("shop-{n}"), [pod(pod_ip(n)).in_zone("a")]);
            block_on(api.set_endpoints("default", "shop", &slice, 7400, &pods));
        };
        (1..=4).for_each(|n| set(&api, n, PodEndpoint::ready));
        let keys = "kubernetes_service = 'shop'\nkubernetes_credentials_dir = '../account'";
        nodes.check("kubernetes", keys, |step| match step {
            Step::DeletePod4 => set(&api, 4, PodEndpoint::terminating),
            Step::Kill => api.kill(),
            Step::Restart => {
                block_on(api.restart());
                set(&api, 5, PodEndpoint::starting);
            }
        });
    });
}

#[test]
fn nodes_join_through_consul_despite_its_crash() {
    if TestServer::is_available("consul", "PURLIN_CONSUL_REQUIRED") {
        let nodes = Nodes::new(Network::Loopback);
        let (server, keys) = consul(&nodes);
        nodes.check_server("consul", &keys, server);
    }
}

#[test]
#[cfg(feature = "etcd")]
fn nodes_join_through_etcd_despite_its_crash() {
    if TestServer::is_available("etcd", "PURLIN_ETCD_REQUIRED") {
        let server = block_on(TestServer::etcd());
        let keys = format!("etcd_endpoints = ['http://{}']", server.address());
        Nodes::new(Network::Loopback).check_server("etcd", &keys, server);
    }
}

#[test]
#[cfg(feature = "redis")]
fn nodes_join_through_redis_despite_its_crash() {
    if TestServer::is_available("redis-server", "PURLIN_REDIS_REQUIRED") {
        let (server, nodes) = (block_on(TestServer::redis()), Nodes::new(Network::Loopback));
        let url = format!("redis://:{}@{}", TestServer::SECRET, server.address());
        let keys = nodes.secret("redis_url_file", &url);
        nodes.check_server("redis", &keys, server);
    }
}

#[test]
#[cfg(feature = "postgres")]
fn nodes_join_through_postgres_despite_its_crash() {
    use purlin_testkit::TestPostgres;
    if TestPostgres::is_available() {
        let (mut server, nodes) = (block_on(TestPostgres::start()), Nodes::new(Network::Loopback));
        let keys = nodes.secret("postgres_url_file", &server.url());
        nodes.check("postgres", &keys, |step| match step {
            Step::DeletePod4 => {}
            Step::Kill => block_on(server.crash()),
            Step::Restart => block_on(server.restart()),
        });
    }
}

#[test]
fn nodes_join_through_multicast_despite_a_lost_route() {
    in_own_network("discovery::nodes_join_through_multicast_despite_a_lost_route", || {
        let route = |verb| {
            let status =
                Command::new("ip").args(["route", verb, "224.0.0.0/4", "dev", "lo"]).status();
            assert!(status.unwrap().success());
        };
        Nodes::new(Network::Pods).check("multicast", MULTICAST, |step| match step {
            Step::DeletePod4 => {}
            Step::Kill => route("del"),
            Step::Restart => route("add"),
        });
    });
}

#[test]
fn a_node_with_two_sources_connects_the_nodes_of_both() {
    if !TestServer::is_available("consul", "PURLIN_CONSUL_REQUIRED") {
        return;
    }
    in_own_network("discovery::a_node_with_two_sources_connects_the_nodes_of_both", || {
        let mut nodes = Nodes::new(Network::Service);
        let (_server, consul) = consul(&nodes);
        nodes.start(1, &consul);
        nodes.start(2, &format!("{consul}\n{MULTICAST}"));
        nodes.start(3, MULTICAST);
        nodes.until_joined();
    });
}

#[test]
fn a_draining_node_withdraws_its_registration() {
    if TestServer::is_available("consul", "PURLIN_CONSUL_REQUIRED") {
        let mut nodes = Nodes::new(Network::Loopback);
        let (_server, consul) = consul(&nodes);
        (1..=2).for_each(|n| nodes.start(n, &format!("ttl = '1h'\n{consul}")));
        nodes.until_metric("addresses", "consul", 2);
        nodes.drain(2);
        nodes.until_metric("addresses", "consul", 1);
    }
}
