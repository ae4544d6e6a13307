//! Configures a node and starts its components.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures_util::future::BoxFuture;
use purlin_cluster::{Cluster, MembersRpc, Remote, discovery::Discovery};
use purlin_host::{
    Capability, Host,
    config::value::Raw,
    high_water, known_members,
    node::{Joined, Parts},
};
use purlin_net::{ChannelSpec, GossipKeys, Rpc, TlsIdentity, Transport};
use purlin_process::{ProcessLimits, Processes};

use super::{
    Inner, Node, history,
    network::{cluster_config, discovery, local_url, transport_config},
    services::{self, Service},
};
use crate::{Config, DevAuthority, Environment, LocalBuilder, StartError, capabilities, local};

/// Collects the settings of a node. Created by [`Node::builder`].
///
/// Each setting corresponds to a key of `purlin.toml` and has the same bounds.
/// [`Key::all`](crate::config::Key::all) lists the defaults. Use [`config`](NodeBuilder::config) to
/// start from a file; settings made on the builder override it.
#[derive(Debug, Default)]
pub struct NodeBuilder {
    /// The settings that a node without a network has too.
    base: LocalBuilder,
    dev: Option<DevAuthority>,
    identity: Option<(TlsIdentity, GossipKeys)>,
    discovery: Vec<Box<dyn Discovery>>,
    #[cfg(feature = "discovery")]
    pub(super) sources: Vec<purlin_discovery::Source>,
    channels: Vec<ChannelSpec>,
    http_addr: Option<SocketAddr>,
    /// The services that start with the node; `None` selects all.
    selected: Option<Vec<Service>>,
}

impl NodeBuilder {
    /// Uses `config` as the base settings, including its data dir.
    ///
    /// Call this first: it discards earlier settings.
    #[must_use]
    pub fn config(self, config: &Config) -> Self {
        Self { base: self.base.config(config), ..self }
    }

    /// Sets the node name, which must be unique in the cluster: 1 to 63 letters, digits and inner
    /// `-`.
    #[must_use]
    pub fn name(self, name: impl Into<String>) -> Self {
        Self { base: self.base.name(name), ..self }
    }

    /// Sets the directory for durable state, such as the last incarnation. Without a data dir,
    /// nothing is persisted.
    #[must_use]
    pub fn data_dir(self, dir: impl Into<PathBuf>) -> Self {
        Self { base: self.base.data_dir(dir), ..self }
    }

    /// Sets the cluster name. Nodes with a different cluster name are refused.
    #[must_use]
    pub fn cluster_name(self, name: impl Into<String>) -> Self {
        self.set("cluster.name", name)
    }

    /// Sets the TCP and UDP address on which to listen for other nodes. Port 0 picks a free port.
    #[must_use]
    pub fn bind(self, addr: impl ToString) -> Self {
        self.set("cluster.bind", addr.to_string())
    }

    /// Sets the address that other nodes dial, if it differs from the bind address.
    #[must_use]
    pub fn advertise(self, addr: impl ToString) -> Self {
        self.set("cluster.advertise", addr.to_string())
    }

    /// Sets the seed nodes, each as `host:port`. Unreachable seeds are retried for as long as this
    /// node runs.
    #[must_use]
    pub fn join<T: ToString>(self, seeds: impl IntoIterator<Item = T>) -> Self {
        self.set_list("cluster.seeds", seeds)
    }

    /// Adds a custom discovery source, in addition to seeds, the seed file and DNS.
    #[must_use]
    pub fn discovery(mut self, discovery: Box<dyn Discovery>) -> Self {
        self.discovery.push(discovery);
        self
    }

    /// Sets the zone (failure domain) that this node announces to other members.
    #[must_use]
    pub fn zone(self, zone: impl Into<String>) -> Self {
        self.set("node.zone", zone)
    }

    /// Sets the region that contains the zone.
    #[must_use]
    pub fn region(self, region: impl Into<String>) -> Self {
        self.set("node.region", region)
    }

    /// Sets the node's roles, which placement can select on.
    #[must_use]
    pub fn roles<T: ToString>(self, roles: impl IntoIterator<Item = T>) -> Self {
        self.set_list("node.roles", roles)
    }

    /// Sets key-value labels that selectors can match.
    #[must_use]
    pub fn labels(mut self, labels: impl IntoIterator<Item = (String, String)>) -> Self {
        let labels: BTreeMap<_, _> = labels.into_iter().collect();
        let table = labels.into_iter().map(|(key, value)| (key, Raw::Text(value))).collect();
        self.base.settings.set_raw("node.labels", Raw::Table(table), "NodeBuilder::labels");
        self
    }

    /// Sets how long a drain waits for accepted work before the node leaves anyway.
    #[must_use]
    pub fn drain_deadline(self, within: Duration) -> Self {
        self.set("node.drain_deadline", format!("{}ms", within.as_millis()))
    }

    /// Sets any key of `purlin.toml`, as in `set("limits.message_bytes_max", "4MiB")`.
    #[must_use]
    pub fn set(self, key: &str, value: impl Into<String>) -> Self {
        Self { base: self.base.set(key, value), ..self }
    }

    /// Keeps jobs in the PostgreSQL database at `url`. Overrides `work.postgres_url_file`.
    #[cfg(feature = "postgres")]
    #[must_use]
    pub fn postgres_url(self, url: impl Into<String>) -> Self {
        Self { base: self.base.postgres_url(url), ..self }
    }

    /// Drains the outbox of the PostgreSQL database at `url`. Overrides `work.outbox_url_file`.
    #[cfg(feature = "postgres")]
    #[must_use]
    pub fn outbox_url(self, url: impl Into<String>) -> Self {
        Self { base: self.base.outbox_url(url), ..self }
    }

    /// Keeps events in the PostgreSQL database at `url`. Overrides `events.postgres_url_file`.
    #[cfg(all(feature = "events", feature = "postgres"))]
    #[must_use]
    pub fn events_url(self, url: impl Into<String>) -> Self {
        Self { base: self.base.events_url(url), ..self }
    }

    /// Takes the certificate, private key and gossip key from a development authority. For tests,
    /// examples and development. Unless a bind address is set, the node listens on a free loopback
    /// port.
    #[must_use]
    pub fn dev(mut self, authority: &DevAuthority) -> Self {
        self.dev = Some(authority.clone());
        self
    }

    /// Sets the certificate, private key and gossip keys directly instead of reading them from
    /// files.
    #[must_use]
    pub fn identity(mut self, tls: TlsIdentity, gossip: GossipKeys) -> Self {
        self.identity = Some((tls, gossip));
        self
    }

    /// Announces the address of this node's HTTP API to other members.
    #[must_use]
    pub fn http_addr(mut self, addr: SocketAddr) -> Self {
        self.http_addr = Some(addr);
        self
    }

    /// Adds a channel that uses separate connections. All nodes must add the same channel.
    #[must_use]
    pub fn channel(mut self, spec: ChannelSpec) -> Self {
        self.channels.push(spec);
        self
    }

    /// Adds a capability of your own; see [`host`](crate::host). Its keys become valid settings, and
    /// it starts after the built-in capabilities. It replaces an earlier value of the same type.
    #[must_use]
    pub fn capability(self, capability: impl Capability) -> Self {
        Self { base: self.base.capability(capability), ..self }
    }

    /// Sets the clock, random number generator, network and disk that the node uses exclusively.
    /// Defaults to [`Environment::system`]; a simulator passes its own.
    #[must_use]
    pub fn environment(self, environment: Environment) -> Self {
        Self { base: self.base.environment(environment), ..self }
    }

    /// Starts only `services` with the node. Any other [`Service`] starts at the first call of its
    /// accessor. By default all compiled services start with the node.
    ///
    /// A node with a data dir always starts data, flags and supervisors, because it may store their
    /// only copy. `exec.enabled` starts supervisors too. Membership, calls and pub/sub always
    /// start, and Raft starts if `raft.voters` is set.
    ///
    /// # Limits
    /// Until a service starts, this node holds no replicas, cache partitions or children for it,
    /// and requests from other members to that service fail. Afterwards it catches up like a node
    /// that has just joined. List every service that other members rely on.
    ///
    /// A service that first starts during or after a drain or shutdown refuses writes.
    #[must_use]
    pub fn services(mut self, services: impl IntoIterator<Item = Service>) -> Self {
        self.selected = Some(services.into_iter().collect());
        self
    }

    /// Switches to building a standalone node without a network (level 0). Keeps the name and the
    /// data dir.
    #[must_use]
    pub fn local(self) -> LocalBuilder {
        self.base
    }

    /// Starts the node and returns as soon as it listens. The node joins the cluster in the
    /// background.
    ///
    /// Use [`Cluster::wait_for_members`] to wait for other nodes. Requires a tokio runtime
    /// (multi-threaded or single-threaded) with the time driver enabled. The real network also
    /// requires the I/O driver.
    ///
    /// # Errors
    /// [`StartError`] describes the cause in one sentence. Nothing is left running.
    ///
    /// # Cancel safety
    /// Dropping the future stops the components that have already started.
    pub async fn start(self) -> Result<Node, StartError> {
        self.start_boxed().await
    }

    /// Erases the type of the large start future, so that dependent crates do not compile it again.
    fn start_boxed(self) -> BoxFuture<'static, Result<Node, StartError>> {
        Box::pin(self.start_components())
    }

    async fn start_components(mut self) -> Result<Node, StartError> {
        if self.dev.is_some() && !self.base.settings.is_set("cluster.bind") {
            self = self.set("cluster.bind", "127.0.0.1:0");
        }
        let config = self.base.load()?;
        config.check_name()?;
        #[cfg(feature = "discovery")]
        if !self.sources.is_empty() {
            self.base =
                self.base.capability(purlin_discovery::DiscoveryCapability::new(self.sources));
        }
        config.check_policy()?;
        let environment = self.base.environment.take().unwrap_or_else(Environment::system);
        #[cfg(feature = "chaos")]
        let environment = {
            let mut hooked = environment;
            let chaos = purlin_chaos::ChaosCapability::install(
                &config.chaos,
                &mut hooked.clock,
                &mut hooked.disk,
            );
            self.base = self.base.capability(chaos);
            hooked
        };
        let (tls, gossip) = match (self.identity, &self.dev) {
            (Some(identity), _) => identity,
            (None, Some(dev)) => dev.identity(&config.node.name)?,
            (None, None) => config.identity(environment.clock.wall())?,
        };
        let (data, id) = local::identity(&config, self.base.has_data_dir, &environment)?;
        let data = data.map(Arc::new);
        let Environment { clock, mut rng, network, .. } = environment;
        let settings =
            crate::settings::LiveSettings::open(&config, data.clone(), Arc::clone(&clock))?;
        let hlc = high_water::clock(&id, data.as_ref(), &clock)?;
        let mut transport_config =
            transport_config(&config, id.clone(), tls, gossip, self.channels);
        transport_config.network = network;
        if let Some(data) = &data {
            super::name_conflict::check_not_marked(data)?;
            let has_voters = !config.settings.list("raft.voters").is_empty();
            transport_config.history = history::load(data)?;
            transport_config.has_earlier_data = history::has_earlier_data(data, has_voters)?;
        }
        let (recorder, missing_members) = known_members::load(data.as_deref(), known_members::FILE);
        transport_config.stored_addresses = missing_members.by_name();
        let stored_history = transport_config.history.clone();
        super::credentials::set_store(&mut transport_config, data.as_deref());
        // A backlog cannot outgrow its credit, which is the lower bound by default.
        #[cfg(feature = "review")]
        let backlog_limits = (transport_config.channels.iter())
            .map(|it| it.backlog_bytes_max.min(it.credit_bytes as usize))
            .collect();
        let transport = Transport::bind(transport_config, Arc::clone(&clock), rng.fork()).await?;
        let limits = ProcessLimits { processes_max: config.limits.processes_max };
        let host = Host::new(Parts {
            settings: config.settings.clone(),
            clock: Arc::clone(&clock),
            hlc,
            rng,
            processes: Processes::with_limits(id, Arc::clone(&clock), limits),
            data: data.clone(),
            capabilities: capabilities::of_node(true, self.base.capabilities),
            deferred: services::deferred(self.selected.as_deref(), &config, data.is_some()),
        });
        let host = host.map_err(StartError::of)?;
        // Register services immediately: a peer may send its first frame as soon as we listen.
        let rpc = Rpc::new(&transport);
        host.listen(&transport).and_then(|()| host.prepare()).map_err(StartError::of)?;
        let remote = Remote::start(&transport, host.processes());
        self.discovery.append(&mut host.discovery().lock());
        #[cfg(feature = "review")]
        let has_custom_discovery = !self.discovery.is_empty();
        if !missing_members.addresses().is_empty() {
            self.discovery.push(Box::new(missing_members.clone()));
        }
        let discovery = discovery(&config, self.discovery, &clock, || host.fork_rng())?;
        let cluster_config = cluster_config(&config, &transport, self.http_addr);
        let cluster =
            Cluster::start(cluster_config, transport.clone(), discovery, host.fork_rng())?;
        cluster.add_intake(Arc::new(remote.clone()));
        let mut recorders = tokio::task::JoinSet::new();
        if let Some(data) = &data {
            recorders.spawn(recorder.run(Arc::downgrade(data), cluster.watch()));
            recorders.spawn(history::store(
                Arc::downgrade(data),
                stored_history,
                transport.history(),
            ));
        }
        let rpc = MembersRpc::new(cluster.clone(), transport.clone(), rpc);
        let http_url = self.http_addr.map(|addr| local_url(&config, addr));
        host.join(Joined { rpc: rpc.clone(), remote: remote.clone(), http_url });
        let inner = Inner {
            #[cfg(feature = "data")]
            access: super::access::Records::default(),
            #[cfg(feature = "names")]
            dist: OnceLock::new(),
            _recorders: recorders,
            runtime: tokio::runtime::Handle::current(),
            started: clock.now(),
            drain_result: OnceLock::new(),
            config,
            settings,
            transport,
            rpc,
            remote,
            cluster,
            host,
        };
        let node = Node { inner: Arc::new(inner) };
        super::guards::start(&node);
        super::settings::start(&node);
        node.host().start().await.map_err(StartError::of)?;
        #[cfg(feature = "review")]
        super::review::add_facts(
            &node,
            super::review::Options { has_custom_discovery, backlog_limits, missing_members },
        );
        Ok(node)
    }

    pub(super) fn set_list<T: ToString>(
        mut self,
        key: &str,
        items: impl IntoIterator<Item = T>,
    ) -> Self {
        let items = items.into_iter().map(|item| Raw::Text(item.to_string())).collect();
        self.base.settings.set_raw(key, Raw::List(items), "NodeBuilder");
        self
    }
}
