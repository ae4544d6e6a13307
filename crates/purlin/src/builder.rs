//! Configures a node and starts its components.

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use purlin_cache::Caches;
use purlin_cluster::{
    Cluster, ClusterConfig, MembersRpc, Meta, Remote,
    discovery::{
        Combined, Discovery, DnsConfig, DnsName, DnsSeeds, Schedule, SeedFile, StaticSeeds,
    },
    swim,
};
use purlin_core::{Clock, Hlc, NodeId, Rng};
use purlin_dist::{
    Dist, DistConfig, Ground,
    supervisor::{Footing, Supervisors},
};
use purlin_net::{ChannelSpec, GossipKeys, Limits, Rpc, TlsIdentity, Transport, TransportConfig};
use purlin_process::{ProcessLimits, Processes};
use purlin_pubsub::PubSub;
use purlin_replica::{Flags, ReplicaConfig, ReplicaSet, replica};

#[cfg(unix)]
use crate::programs;
use crate::{
    Config, DataDir, DevAuthority, Environment, LocalBuilder, Node, Sources, StartError,
    config::{Profile, Raw, ReplicaSection},
    high_water, local,
    memory::resident_bytes,
    node::{Parts, State},
    raft,
};

/// Collects the settings of a node. Created by [`Node::builder`].
///
/// Each setting corresponds to a key of `purlin.toml` and has the same bounds.
/// [`Key::all`](crate::config::Key::all) lists the defaults. Use [`config`](NodeBuilder::config) to
/// start from a file; settings made on the builder override it.
#[derive(Debug, Default)]
pub struct NodeBuilder {
    settings: Sources,
    keeps_data: bool,
    dev: Option<DevAuthority>,
    identity: Option<(TlsIdentity, GossipKeys)>,
    http_addr: Option<SocketAddr>,
    discovery: Vec<Box<dyn Discovery>>,
    channels: Vec<ChannelSpec>,
    environment: Option<Environment>,
    memory_high: Option<u64>,
}

impl NodeBuilder {
    /// Uses `config` as the base settings, including its data dir.
    ///
    /// Call this first: it discards earlier settings.
    #[must_use]
    pub fn config(self, config: &Config) -> Self {
        Self { settings: Sources::over(config), keeps_data: true, ..self }
    }

    /// Sets the node name, which must be unique in the cluster: 1 to 63 letters, digits and inner
    /// `-`.
    #[must_use]
    pub fn name(self, name: impl Into<String>) -> Self {
        self.set("node.name", name)
    }

    /// Sets the directory for durable state, such as the last incarnation. Without a data dir,
    /// nothing is persisted.
    #[must_use]
    pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.keeps_data = true;
        // Only this setting can be invalid UTF-8. A config file cannot express such a path either.
        let dir = dir.into();
        self.set("node.data_dir", dir.to_string_lossy())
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
        self.settings.give("node.labels", Raw::Table(table), "NodeBuilder::labels");
        self
    }

    /// Sets the initial voters of the Raft group `main` and enables Raft on this node; see
    /// [`Node::raft`]. Must be the same on all nodes. Requires a data dir.
    #[must_use]
    pub fn raft_voters<T: ToString>(self, voters: impl IntoIterator<Item = T>) -> Self {
        self.set_list("raft.voters", voters)
    }

    /// Sets how long a singleton's lease lasts after each renewal: at least 2 s, 3.5 s by default.
    /// Must be the same on all nodes. If its node crashes, the singleton starts on another node
    /// after the lease expires. See [`Node::fencing`].
    #[must_use]
    pub fn singleton_lease(self, lease: Duration) -> Self {
        self.set("raft.singleton_lease", format!("{}ms", lease.as_millis()))
    }

    /// Sets how long a drain waits for accepted work before the node leaves anyway.
    #[must_use]
    pub fn drain_deadline(self, within: Duration) -> Self {
        self.set("node.drain_deadline", format!("{}ms", within.as_millis()))
    }

    /// Sets any key of `purlin.toml`, as in `set("limits.message_bytes_max", "4MiB")`.
    #[must_use]
    pub fn set(mut self, key: &str, value: impl Into<String>) -> Self {
        self.settings = self.settings.set(key, value, "NodeBuilder");
        self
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

    /// Sets the memory use ([`resident_bytes`]) above which children that may sleep are put to
    /// sleep earlier; see [`Supervisors::limit_memory`]. Default: no threshold.
    #[must_use]
    pub fn memory_high(mut self, bytes: u64) -> Self {
        self.memory_high = Some(bytes);
        self
    }

    /// Sets the clock, random number generator, network and disk that the node uses exclusively.
    /// Defaults to [`Environment::system`]; a simulator passes its own.
    #[must_use]
    pub fn environment(mut self, environment: Environment) -> Self {
        self.environment = Some(environment);
        self
    }

    /// Switches to building a standalone node without a network (level 0). Keeps the name and the
    /// data dir.
    #[must_use]
    pub fn local(self) -> LocalBuilder {
        LocalBuilder {
            settings: self.settings,
            keeps_data: self.keeps_data,
            environment: self.environment,
        }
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
    pub async fn start(mut self) -> Result<Node, StartError> {
        if self.dev.is_some() && !self.settings.is_given("cluster.bind") {
            self = self.set("cluster.bind", "127.0.0.1:0");
        }
        let config = self.settings.clone().load()?;
        config.check_name()?;
        let environment = self.environment.unwrap_or_else(Environment::system);
        let (tls, gossip) = match (self.identity, &self.dev) {
            (Some(identity), _) => identity,
            (None, Some(dev)) => dev.identity(&config.node.name)?,
            (None, None) => config.identity(environment.clock.wall())?,
        };
        let (data, id) = local::identity(&config, self.keeps_data, &environment)?;
        let data = data.map(Arc::new);
        let Environment { clock, mut rng, network, .. } = environment;
        let hlc = high_water::clock(&id, data.as_ref(), &clock)?;
        let mut transport_config =
            transport_config(&config, id.clone(), tls, gossip, self.channels);
        transport_config.network = network;
        let transport = Transport::bind(transport_config, Arc::clone(&clock), rng.fork()).await?;
        let limits = ProcessLimits { processes_max: config.limits.processes_max };
        let processes = Processes::with_limits(id, Arc::clone(&clock), limits);
        // Register services immediately: a peer may send its first frame as soon as we listen.
        let rpc = Rpc::new(&transport);
        let pubsub = PubSub::start(&transport, local::pubsub_limits(&config))?;
        let remote = Remote::start(&transport, &processes);
        let discovery = discovery(&config, self.discovery, &clock, &mut rng)?;
        let cluster_config = cluster_config(&config, &transport, self.http_addr);
        let cluster = Cluster::start(cluster_config, transport.clone(), discovery, rng.fork())?;
        let kept = &config.replica;
        let state = state(&transport, &hlc, &clock, &mut rng, data.as_deref(), kept)?;
        cluster.add_intake(Arc::new(remote.clone()));
        let rpc = MembersRpc::new(cluster.clone(), transport.clone(), rpc);
        let cached = ReplicaConfig::new(replica::CACHES, "caches");
        let cached = ReplicaSet::start(cached, &transport, Arc::clone(&hlc), rng.fork())?;
        for set in [&state.crdt, &state.ephemeral, state.flags.set(), &cached] {
            set.follow(&cluster);
        }
        let caches = Caches::start(
            cluster.clone(),
            rpc.clone(),
            cached.clone(),
            Arc::clone(&hlc),
            Arc::clone(&clock),
            rng.fork(),
        )?;
        let rows = DistConfig::replica();
        let rows = ReplicaSet::start(rows, &transport, Arc::clone(&hlc), rng.fork())?;
        let ground = Ground {
            cluster: cluster.clone(),
            rpc: rpc.clone(),
            remote: remote.clone(),
            processes: processes.clone(),
            rows,
        };
        let dist = Dist::start(config.dist, ground, rng.fork())?;
        let mut records = Supervisors::replica();
        if let Some(data) = &data {
            records.dir = Some(data.path().join(records.name));
            records.disk = Arc::clone(data.disk());
        }
        let footing = Footing {
            cluster: cluster.clone(),
            rpc: rpc.clone(),
            remote: remote.clone(),
            processes: processes.clone(),
            records: ReplicaSet::start_with(
                records,
                config.replica.journal,
                &transport,
                Arc::clone(&hlc),
                rng.fork(),
            )?,
        };
        let supervisors = Supervisors::start(footing)?;
        if let Some(high) = self.memory_high {
            supervisors.limit_memory(high, resident_bytes);
        }
        let footing = raft::Footing {
            config: &config,
            data: data.as_deref(),
            cluster: &cluster,
            rpc: &rpc,
            pubsub: &pubsub,
            remote: &remote,
            clock: &clock,
        };
        let agreement = raft::start(footing, rng.fork()).await?;
        #[cfg(unix)]
        let programs = {
            let at = self.http_addr.map(programs::url);
            let fencing = agreement.as_ref().map(|agreement| agreement.fencing.clone());
            let (node, data) = (transport.node(), data.as_deref());
            let host = programs::host(&config, node, &clock, data, at, fencing.as_ref())?;
            let footing = programs::Footing {
                config: &config,
                supervisors: &supervisors,
                rpc: &rpc,
                node: transport.node(),
                clock: &clock,
                leases: fencing.map(|fencing| fencing.leases),
            };
            programs::take_part(footing, host)?
        };
        #[cfg(not(unix))]
        if config.exec.enabled {
            return Err(StartError::Exec("programs run on Unix only".to_owned()));
        }
        let parts = Parts {
            config,
            clock,
            transport,
            rpc,
            processes,
            remote,
            cluster,
            pubsub,
            hlc,
            state,
            caches,
            dist,
            supervisors,
            agreement,
            #[cfg(unix)]
            programs,
            cached,
            data,
        };
        let node = Node::assemble(parts);
        node.leave_with_writes();
        Ok(node)
    }

    fn set_list<T: ToString>(mut self, key: &str, items: impl IntoIterator<Item = T>) -> Self {
        let items = items.into_iter().map(|item| Raw::Text(item.to_string())).collect();
        self.settings.give(key, Raw::List(items), "NodeBuilder");
        self
    }
}

/// Starts the replica sets that every node has. They synchronize with all peers.
fn state(
    transport: &Transport,
    hlc: &Arc<Hlc>,
    clock: &Arc<dyn Clock>,
    rng: &mut Rng,
    data: Option<&DataDir>,
    kept: &ReplicaSection,
) -> Result<State, StartError> {
    let mut start = |service, name, durable: bool| {
        let mut config = ReplicaConfig::new(service, name);
        if service != replica::FLAGS {
            config.interest = kept.interest.clone();
        }
        if let Some(data) = data.filter(|_| durable) {
            config.dir = Some(data.path().join(name));
            config.disk = Arc::clone(data.disk());
        }
        ReplicaSet::start_with(config, kept.journal, transport, Arc::clone(hlc), rng.fork())
    };
    let flags = start(replica::FLAGS, "flags", true)?;
    let node = transport.node().name.clone();
    Ok(State {
        crdt: start(replica::CRDT, "crdt", true)?,
        ephemeral: start(replica::EPHEMERAL, "ephemeral", false)?,
        flags: Flags::new(flags, Arc::clone(clock), node),
    })
}

fn transport_config(
    config: &Config,
    id: NodeId,
    tls: TlsIdentity,
    gossip: GossipKeys,
    own_channels: Vec<ChannelSpec>,
) -> TransportConfig {
    let bounds = &config.limits;
    let mut transport =
        TransportConfig::new(config.cluster.name.clone(), id, config.cluster.bind, tls, gossip);
    transport.advertise = config.cluster.advertise;
    transport.limits = Limits {
        frame_bytes_max: u32::try_from(bounds.frame_bytes_max)
            .expect("at most 16 MiB: its key says so"),
        peers_max: bounds.peers_max,
        ..Limits::default()
    };
    for channel in &mut transport.channels {
        channel.backlog_bytes_max = channel.backlog_bytes_max.max(bounds.backlog_bytes_max);
        channel.credit_bytes =
            u32::try_from(bounds.credit_bytes).expect("at most 1 GiB: its key says so");
        // Allow for the topic, headers and trace context in addition to the payload.
        channel.payload_bytes_max =
            channel.payload_bytes_max.max(bounds.message_bytes_max + MESSAGE_HEAD_BYTES);
    }
    transport.channels.extend(own_channels);
    transport
}

/// Maximum size of a message's metadata: topic, headers, ids and trace context.
const MESSAGE_HEAD_BYTES: usize = 64 << 10;

fn cluster_config(
    config: &Config,
    transport: &Transport,
    http_addr: Option<SocketAddr>,
) -> ClusterConfig {
    let mut cluster = ClusterConfig::new(meta(config, transport.advertise(), http_addr));
    let preset = match config.cluster.profile {
        Profile::Lan => swim::Config::lan(),
        Profile::Wan => swim::Config::wan(),
    };
    cluster.swim = preset.build().expect("presets are within their bounds");
    cluster
}

/// Builds the metadata that a node at `advertised` announces to other members.
pub(crate) fn meta(config: &Config, advertised: SocketAddr, http_addr: Option<SocketAddr>) -> Meta {
    let mut meta = Meta::new(advertised);
    // A wildcard address cannot be dialed, so use the IP of the advertised cluster address.
    meta.http_addr = http_addr.map(|addr| match addr.ip().is_unspecified() {
        true => SocketAddr::new(advertised.ip(), addr.port()),
        false => addr,
    });
    meta.version = env!("CARGO_PKG_VERSION").to_owned();
    meta.zone.clone_from(&config.node.zone);
    meta.region.clone_from(&config.node.region);
    meta.roles = config.node.roles.iter().cloned().collect();
    meta.labels = config.node.labels.clone();
    meta
}

fn discovery(
    config: &Config,
    mut sources: Vec<Box<dyn Discovery>>,
    clock: &Arc<dyn Clock>,
    rng: &mut Rng,
) -> Result<Box<dyn Discovery>, StartError> {
    let cluster = &config.cluster;
    if !cluster.seeds.is_empty() {
        let seeds =
            StaticSeeds::parse(&cluster.seeds, Schedule::default(), Arc::clone(clock), rng.fork())?;
        sources.push(Box::new(seeds));
    }
    if let Some(path) = &cluster.seed_file {
        let file =
            SeedFile::watch(path.clone(), Schedule::default(), Arc::clone(clock), rng.fork());
        sources.push(Box::new(file));
    }
    for name in &cluster.dns {
        let name = name.parse::<DnsName>()?;
        sources.push(Box::new(DnsSeeds::new(
            name,
            &DnsConfig::default(),
            Arc::clone(clock),
            rng.fork(),
        )?));
    }
    Ok(Box::new(Combined::new(sources)))
}
