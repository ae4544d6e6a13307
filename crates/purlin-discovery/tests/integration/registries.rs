//! Consul, etcd, PostgreSQL and Redis, in which nodes register themselves.

use std::{collections::BTreeMap, net::SocketAddr};

use futures_util::future::BoxFuture;
use purlin_cluster::discovery::{
    Discovery,
    conformance::{Harness, check},
};
use purlin_discovery::{ConsulConfig, Handle, Source};
use purlin_fixtures::{TIMEOUT, TestServer};
use tokio::task::JoinSet;

use crate::{Addresses, TTL, local, next, observe, start, until_listed};

enum Server {
    Process(TestServer),
    #[cfg(feature = "postgres")]
    Postgres(purlin_fixtures::TestPostgres),
    None,
}

/// Changes a source's list by starting and withdrawing nodes.
pub(crate) struct Registry {
    source: Box<dyn Fn() -> Source + Send>,
    server: Server,
    is_down: bool,
    nodes: BTreeMap<SocketAddr, Handle>,
    readers: JoinSet<()>,
}

impl Registry {
    fn new(server: Server, source: impl Fn() -> Source + Send + 'static) -> Self {
        let (nodes, readers) = Default::default();
        Self { source: Box::new(source), server, is_down: false, nodes, readers }
    }

    pub(crate) fn without_server(source: impl Fn() -> Source + Send + 'static) -> Self {
        Self::new(Server::None, source)
    }

    /// Runs the conformance check, and lets the remaining nodes crash.
    pub(crate) async fn check(&mut self) {
        check(self, TIMEOUT).await.unwrap();
        let mut observer = observe((self.source)()).await;
        while next(&mut *observer).await.unwrap_or_default().is_empty() {}
        self.readers.abort_all();
        until_listed(&mut *observer, &[]).await;
    }
}

impl Harness for Registry {
    fn start<'a>(&'a mut self, addrs: &'a Addresses) -> BoxFuture<'a, Box<dyn Discovery>> {
        Box::pin(async {
            self.publish(addrs).await;
            observe((self.source)()).await
        })
    }

    fn publish<'a>(&'a mut self, addrs: &'a Addresses) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            match &mut self.server {
                Server::Process(server) if self.is_down => server.restart().await,
                #[cfg(feature = "postgres")]
                Server::Postgres(server) if self.is_down => server.restart().await,
                _ => {}
            }
            self.is_down = false;
            let ended: Vec<_> =
                self.nodes.extract_if(.., |addr, _| !addrs.contains(addr)).collect();
            for (_, handle) in ended {
                handle.withdraw().await;
            }
            for addr in addrs {
                if !self.nodes.contains_key(addr) {
                    let (mut reports, handle) = start((self.source)().ttl(TTL), *addr).await;
                    self.nodes.insert(*addr, handle);
                    self.readers.spawn(async move {
                        loop {
                            drop(reports.next().await);
                        }
                    });
                }
            }
            true
        })
    }

    fn fail(&mut self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            match &mut self.server {
                Server::Process(server) => server.kill(),
                #[cfg(feature = "postgres")]
                Server::Postgres(server) => server.crash().await,
                Server::None => return false,
            }
            self.is_down = true;
            true
        })
    }
}

/// Checks that a withdrawal removes an entry that would not expire during the test, and that an
/// invalid entry is reported. The caller has stored the entries `127.0.0.1:9` and `0.0.0.0:9`.
async fn check_entries(source: &dyn Fn() -> Source) {
    let (mut node, handle) = start(source().ttl(60 * TIMEOUT), local(2)).await;
    until_listed(&mut *node, &[2, 9]).await;
    let error = next(&mut *node).await.unwrap_err().to_string();
    assert!(error.contains("entry \"0.0.0.0:9\" is not the IP:PORT of a node"), "{error}");
    handle.withdraw().await;
    until_listed(&mut *observe(source()).await, &[9]).await;
}

/// Checks that nodes whose clocks are an hour behind and an hour ahead are listed while they run,
/// and expire after a crash. The same two offsets apply to the readers.
#[cfg(any(feature = "postgres", feature = "redis"))]
async fn check_expiry_with_wrong_clocks(source: &dyn Fn() -> Source) {
    use std::sync::Arc;

    use purlin_core::Rng;

    const HOUR: i64 = 3_600_000;
    let start = async |source: Source, port: u16, jump: i64| {
        let clock = Arc::new(purlin_fixtures::JumpingClock::default());
        let config = purlin_fixtures::transport_config(&format!("n{port}"), 1);
        let transport = purlin_net::Transport::bind(config, clock.clone(), Rng::from_os()).await;
        let mut node = purlin_discovery::LocalNode::new(transport.unwrap());
        node.address = local(port);
        clock.jump(jump);
        source.ttl(TTL).start(node, Rng::from_seed(1))
    };
    let (mut nodes, mut observers) = (JoinSet::new(), Vec::new());
    for (port, jump) in [(2, -HOUR), (3, HOUR)] {
        let (mut reports, _) = start(source(), port, jump).await;
        nodes.spawn(async move {
            loop {
                drop(reports.next().await);
            }
        });
        observers.push(start(source().without_registration(), 1, jump).await.0);
    }
    for observer in &mut observers {
        until_listed(&mut **observer, &[2, 3]).await;
    }
    nodes.abort_all();
    for observer in &mut observers {
        until_listed(&mut **observer, &[]).await;
    }
}

#[cfg(any(feature = "etcd", feature = "postgres", feature = "redis"))]
fn cluster() -> String {
    purlin_fixtures::transport_config("n1", 1).cluster.to_string()
}

async fn consul() -> Option<(TestServer, impl Fn() -> Source + Send + 'static)> {
    TestServer::is_available("consul", "PURLIN_CONSUL_REQUIRED").then_some(())?;
    let server = TestServer::consul().await;
    let mut config = ConsulConfig::new(format!("http://{}", server.address()));
    let token = config.token_file.insert(server.dir().join("token"));
    std::fs::write(token, format!("\u{feff}{}\r\n", TestServer::SECRET)).unwrap();
    config.service = Some("shop".into());
    Some((server, move || Source::consul(config.clone()).unwrap()))
}

#[tokio::test]
async fn consul_passes_the_conformance_check() {
    let Some((server, source)) = consul().await else { return };
    Registry::new(Server::Process(server), source).check().await;
}

#[tokio::test]
async fn consul_lists_the_instances_that_others_register() {
    let Some((server, source)) = consul().await else { return };
    let client = purlin_http::Client::new(TIMEOUT);
    for address in ["127.0.0.1", "0.0.0.0"] {
        let instance = serde_json::json!({
            "Node": address, "Address": address, "Service": { "Service": "shop", "Port": 9 },
        });
        let url = format!("http://{}/v1/catalog/register", server.address());
        purlin_fixtures::until_async("Consul has a leader", async || {
            let request = purlin_http::http::Request::put(&url);
            let request = request.header("x-consul-token", TestServer::SECRET);
            let response = client.send(request.body(instance.to_string().into()).unwrap()).await;
            response.is_ok_and(|response| response.status().is_success())
        })
        .await;
    }
    check_entries(&source).await;
}

#[cfg(feature = "etcd")]
mod etcd {
    use purlin_etcd::{Etcd, EtcdConfig};
    use purlin_services::KvStore as _;

    use super::*;

    async fn server() -> Option<(TestServer, EtcdConfig)> {
        TestServer::is_available("etcd", "PURLIN_ETCD_REQUIRED").then_some(())?;
        let server = TestServer::etcd().await;
        let config = EtcdConfig::at([format!("http://{}", server.address())]);
        Some((server, config))
    }

    #[tokio::test]
    async fn etcd_passes_the_conformance_check() {
        let Some((server, config)) = server().await else { return };
        let source = move || Source::etcd(config.clone()).unwrap();
        Registry::new(Server::Process(server), source).check().await;
    }

    #[tokio::test]
    async fn etcd_keys_of_version_1_are_read() {
        let Some((_server, config)) = server().await else { return };
        let etcd = Etcd::new(config.clone()).unwrap().within(TIMEOUT);
        for entry in ["127.0.0.1:9", "0.0.0.0:9"] {
            etcd.put(&format!("purlin/discovery/v1/{}/{entry}", cluster()), "n9").await.unwrap();
        }
        check_entries(&|| Source::etcd(config.clone()).unwrap()).await;
    }

    #[tokio::test]
    async fn a_deleted_etcd_key_is_written_again() {
        let Some((_server, config)) = server().await else { return };
        let (mut node, _) = start(Source::etcd(config.clone()).unwrap().ttl(TTL), local(2)).await;
        until_listed(&mut *node, &[2]).await;
        let etcd = Etcd::new(config).unwrap().within(TIMEOUT);
        let key = format!("purlin/discovery/v1/{}/127.0.0.1:2", cluster());
        etcd.delete(&key).await.unwrap();
        let is_written = async || etcd.get(&key).await.unwrap().entry.is_some();
        let read_reports = async {
            loop {
                drop(node.next().await);
            }
        };
        tokio::select! {
            () = purlin_fixtures::until_async("the key is written", is_written) => {}
            () = read_reports => {}
        }
    }
}

#[cfg(feature = "postgres")]
mod postgres {
    use purlin_fixtures::TestPostgres;
    use sqlx::{ConnectOptions as _, Executor as _, postgres::PgConnectOptions};

    use super::*;

    async fn server() -> Option<(TestPostgres, PgConnectOptions)> {
        TestPostgres::is_available().then_some(())?;
        let server = TestPostgres::start().await;
        let options = server.url().parse().unwrap();
        Some((server, options))
    }

    #[tokio::test]
    async fn postgres_passes_the_conformance_check() {
        let Some((server, options)) = server().await else { return };
        let source = move || Source::postgres(options.clone());
        Registry::new(Server::Postgres(server), source).check().await;
    }

    #[tokio::test]
    async fn postgres_registrations_expire_by_the_clock_of_the_server() {
        let Some((_server, options)) = server().await else { return };
        check_expiry_with_wrong_clocks(&|| Source::postgres(options.clone())).await;
    }

    #[tokio::test]
    async fn discovery_leaves_nothing_in_the_session_of_a_transaction_pooler() {
        let Some((server, _)) = server().await else { return };
        let Some((_pooler, url)) = server.pooler(1).await else { return };
        let options: PgConnectOptions = url.parse().unwrap();
        let (_first, _handle) = start(Source::postgres(options.clone()).ttl(TTL), local(1)).await;
        let (mut second, _handle) =
            start(Source::postgres(options.clone()).ttl(TTL), local(2)).await;
        until_listed(&mut *second, &[1, 2]).await;
        let mut other = options.extra_float_digits(None).connect().await.unwrap();
        let left = "SELECT FROM pg_prepared_statements
            UNION ALL SELECT WHERE current_setting('statement_timeout') <> '0'";
        assert!(other.fetch_all(left).await.unwrap().is_empty());
    }

    #[tokio::test]
    async fn postgres_connects_with_the_reloaded_password() {
        let Some((_server, options)) = server().await else { return };
        let old = options.clone().password("old");
        let source = Source::postgres_reloading(old, move || Some(options.clone()));
        let (mut node, _handle) = start(source.ttl(TTL), local(2)).await;
        until_listed(&mut *node, &[2]).await;
    }

    #[tokio::test]
    async fn postgres_rows_of_version_1_are_read() {
        let Some((_server, options)) = server().await else { return };
        let mut connection = options.connect().await.unwrap();
        let create = "CREATE TABLE purlin_discovery_v1 (cluster text, address text, \
            node text NOT NULL, expires_at timestamptz NOT NULL, PRIMARY KEY (cluster, address))";
        connection.execute(create).await.unwrap();
        let insert = "INSERT INTO purlin_discovery_v1 VALUES ($1, '127.0.0.1:9', 'n9', 'infinity'), \
            ($1, '0.0.0.0:9', 'n9', 'infinity'), ('other', '127.0.0.1:8', 'n8', 'infinity')";
        connection.execute(sqlx::query(insert).bind(cluster())).await.unwrap();
        check_entries(&|| Source::postgres(options.clone())).await;
    }
}

#[cfg(feature = "redis")]
mod sorted_set {
    use super::*;

    async fn server() -> Option<(TestServer, String)> {
        TestServer::is_available("redis-server", "PURLIN_REDIS_REQUIRED").then_some(())?;
        let server = TestServer::redis().await;
        let url = format!("redis://:{}@{}", TestServer::SECRET, server.address());
        Some((server, url))
    }

    #[tokio::test]
    async fn redis_passes_the_conformance_check() {
        let Some((server, url)) = server().await else { return };
        Registry::new(Server::Process(server), move || Source::redis(&url).unwrap()).check().await;
    }

    #[tokio::test]
    async fn redis_registrations_expire_by_the_clock_of_the_server() {
        let Some((_server, url)) = server().await else { return };
        check_expiry_with_wrong_clocks(&|| Source::redis(&url).unwrap()).await;
    }

    #[tokio::test]
    async fn a_redis_user_needs_only_the_read_and_write_categories() {
        let Some((server, url)) = server().await else { return };
        let mut admin = redis::Client::open(&*url).unwrap();
        let user = ["SETUSER", "app", "on", ">new", "~purlin:discovery:*", "+@read", "+@write"];
        redis::cmd("ACL").arg(&user).exec(&mut admin).unwrap();
        let key = format!("purlin:discovery:v1:{}", cluster());
        let expired_and_alive = ["1000000000000", "127.0.0.1:8", "4000000000000", "127.0.0.1:9"];
        redis::cmd("ZADD").arg(key).arg(&expired_and_alive).exec(&mut admin).unwrap();
        let [old, new] = ["old", "new"].map(|it| format!("redis://app:{it}@{}", server.address()));
        let source = Source::redis_reloading(&old, move || Some(new.clone())).unwrap();
        let (mut node, _handle) = start(source.ttl(TTL), local(2)).await;
        until_listed(&mut *node, &[2, 9]).await;
    }

    #[tokio::test]
    async fn redis_members_of_version_1_are_read() {
        let Some((_server, url)) = server().await else { return };
        let mut add = redis::cmd("ZADD");
        add.arg(format!("purlin:discovery:v1:{}", cluster()));
        add.arg(&[
            "4000000000000",
            "127.0.0.1:9",
            "4000000000000",
            "0.0.0.0:9",
            "1",
            "127.0.0.1:8",
        ]);
        add.exec(&mut redis::Client::open(&*url).unwrap()).unwrap();
        check_entries(&|| Source::redis(&url).unwrap()).await;
    }
}
