//! Starts real nodes in one process, on loopback TLS.

use std::{net::SocketAddr, sync::Arc};

use purlin_cluster::Cluster;
use purlin_core::{NodeId, Rng};
use purlin_fixtures::{TIMEOUT, TestMember, until};
use purlin_names::{Dependencies, Dist, DistConfig, Entry, Watch};
use purlin_net::Transport;
use purlin_process::{
    Context, Envelope, ExitReason, Handle, Inbound, Message, MessageKind, Metadata, ProcessRef,
    Processes, RemoteServer, Server, SpawnOptions, Undelivered,
};
use purlin_replica::ReplicaSet;

/// A test server that holds an item count.
pub(crate) struct Cart(u64);

/// Adds items and replies with the new total.
#[derive(Clone, serde::Serialize, serde::Deserialize)]
pub(crate) struct Add(pub(crate) u64);

impl Message for Add {
    type Reply = u64;
    const NAME: &'static str = "Cart.add";
}

impl Server for Cart {
    const KIND: &'static str = "Cart";
    type Args = u64;

    async fn init(items: u64, _ctx: &mut Context<Self>) -> Result<Self, ExitReason> {
        Ok(Self(items))
    }
}

impl Handle<Add> for Cart {
    async fn handle(&mut self, add: Add, _ctx: &mut Context<Self>) -> u64 {
        self.0 += add.0;
        self.0
    }
}

impl RemoteServer for Cart {
    fn receive(
        kind: MessageKind,
        payload: &[u8],
        inbound: Inbound,
    ) -> Result<Envelope<Self>, Undelivered> {
        match kind {
            Add::KIND => inbound.decode::<Self, Add>(payload),
            _ => Err(inbound.unknown::<Self>(kind)),
        }
    }
}

/// A second kind of server, which accepts no messages.
pub(crate) struct Sleeper;

impl Server for Sleeper {
    const KIND: &'static str = "Sleeper";
    type Args = ();

    async fn init((): (), _ctx: &mut Context<Self>) -> Result<Self, ExitReason> {
        Ok(Self)
    }
}

impl RemoteServer for Sleeper {
    fn receive(
        kind: MessageKind,
        _payload: &[u8],
        inbound: Inbound,
    ) -> Result<Envelope<Self>, Undelivered> {
        Err(inbound.unknown::<Self>(kind))
    }
}

pub(crate) struct Node {
    pub(crate) transport: Transport,
    pub(crate) cluster: Cluster,
    pub(crate) processes: Processes,
    pub(crate) dist: Dist,
}

impl Node {
    pub(crate) async fn start(name: &str, incarnation: u64, seeds: &[SocketAddr]) -> Self {
        Self::with(name, incarnation, seeds, DistConfig::default()).await
    }

    pub(crate) async fn with(
        text: &str,
        incarnation: u64,
        seeds: &[SocketAddr],
        config: DistConfig,
    ) -> Self {
        Self::on(TestMember::start(text, incarnation, seeds).await, config)
    }

    pub(crate) fn on(member: TestMember, config: DistConfig) -> Self {
        let TestMember { transport, cluster, rpc, processes, remote, hlc, .. } = member;
        let rows =
            ReplicaSet::start(DistConfig::replica(), &transport, hlc, Rng::from_os()).unwrap();
        let (members, local) = (cluster.clone(), processes.clone());
        let dependencies = Dependencies { cluster: members, rpc, remote, processes: local, rows };
        let dist = Dist::start(config, dependencies, Rng::from_os()).unwrap();
        Self { transport, cluster, processes, dist }
    }

    pub(crate) fn id(&self) -> &NodeId {
        self.transport.node()
    }

    pub(crate) async fn cart(&self, items: u64) -> ProcessRef<Cart> {
        self.processes.spawn_remote::<Cart>(items, SpawnOptions::default()).await.unwrap()
    }

    pub(crate) fn has(&self, key: &str, of: &Self) -> bool {
        self.dist.registry().lookup(key).is_some_and(|entry| entry.at.owner == *of.id())
    }

    /// Simulates a crash: the node sends no leave message, and its address refuses connections.
    pub(crate) async fn kill(self) {
        self.cluster.stop().await;
        self.transport.close();
    }
}

pub(crate) async fn cluster_of(count: usize) -> Vec<Node> {
    let mut nodes = vec![Node::start("n1", 1, &[]).await];
    let seed = nodes[0].transport.local_addr();
    for n in 2..=count {
        nodes.push(Node::start(&format!("n{n}"), 1, &[seed]).await);
    }
    all_see(&nodes).await;
    nodes
}

pub(crate) async fn all_see(nodes: &[Node]) {
    for node in nodes {
        node.cluster.wait_for_members(nodes.len(), TIMEOUT).await.unwrap();
        let left = || node.cluster.view().alive().count();
        until("only these nodes are alive", || left() == nodes.len()).await;
    }
}

/// Returns the next event as a short string.
pub(crate) async fn next(watch: &mut Watch) -> String {
    let event = tokio::time::timeout(TIMEOUT, watch.next()).await.expect("an event").unwrap();
    let side = |it: &Option<Arc<Entry>>| {
        it.as_ref().map_or_else(|| "-".into(), |it| it.at.owner.name.to_string())
    };
    let change = &event.change;
    let (before, now) = (side(&change.before), side(&change.now));
    format!("{} {before}>{now} {}", change.entry().key, change.why.as_str())
}

pub(crate) fn none() -> Metadata {
    Metadata::default()
}
