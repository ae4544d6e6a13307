//! A gateway's second transport, with the membership of all gateways and the global group.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    pin::Pin,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use minicbor::bytes::ByteVec;
use parking_lot::Mutex;
use purlin_cluster::{
    Cluster, ClusterConfig, Member, MembersRpc, Meta, Remote as RemoteProcesses, State,
    discovery::{Combined, Schedule, StaticSeeds},
    swim,
};
use purlin_consensus::{
    Dependencies, Group, Raft, RaftConfig, Timing,
    machine::{Destination, EffectKey},
    node::{MessageSink, RowsConfig},
};
use purlin_coordination::catalogue::{Digests, GLOBAL};
use purlin_core::{ClusterName, Incarnation, NodeId, NodeName, Outcome};
use purlin_host::{BoxError, Host, known_members};
use purlin_net::{
    CallError, CallOptions, ChannelId, Direction, Effect, FaultRule, GossipKeys, KeepAlive, Lane,
    PeerEvent, RefusalCode, Rejection, Rpc, TlsIdentity, Transport, TransportConfig,
};
use purlin_process::Processes;
use tokio::{
    sync::broadcast::{self, error::RecvError},
    task::JoinSet,
    time::Instant,
};

use super::{
    Gateway, founding,
    links::{LINKS, Links},
};
use crate::{
    CellError,
    config::{cell_of, gateway_name},
    state::directory::Directory,
    wire::{self, REMOTE, Remote},
};

/// A gateway's incarnation ends with these bits of its cell's id. The transport can therefore refuse the
/// gateway of a second cluster with the same name, before it supersedes the first.
const TAG_BITS: u32 = 20;
const SILENT_AFTER_MIN: Duration = Duration::from_millis(1_600);
/// The file with the last known gateways.
const MEMBERS_FILE: &str = "global-members";
const LEAVE_WITHIN: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Federation {
    pub(super) cell_id: u64,
    pub(super) rpc: MembersRpc,
    pub(super) raft: Raft,
    pub(super) global: Group<Directory>,
    pub(super) digests: Arc<Digests>,
    /// The gateway of each cell to ask first.
    preferred: Mutex<BTreeMap<String, usize>>,
    events: tokio::sync::Mutex<broadcast::Receiver<PeerEvent>>,
    _recorder: JoinSet<()>,
}

pub(super) fn has_tag(gateway: &NodeId, cell_id: u64) -> bool {
    (gateway.incarnation.0 ^ cell_id).trailing_zeros() >= TAG_BITS
}

impl Federation {
    pub(super) async fn start(
        gateway: &Arc<Gateway>,
        cell_id: u64,
        identity: (TlsIdentity, GossipKeys),
    ) -> Result<Self, BoxError> {
        let host = gateway.host.upgrade().ok_or("the node has stopped")?;
        let (config, clock) = (transport_config(gateway, &host, cell_id, identity)?, host.clock());
        let fork = || gateway.rng.lock().fork();
        let transport = Transport::bind(config, Arc::clone(clock), fork()).await?;
        let (rpc, events) = (Rpc::new(&transport), transport.events());
        serve(gateway, &transport, &rpc)?;
        let mut cluster = ClusterConfig::new(Meta::new(transport.advertise()));
        (cluster.swim, cluster.meta.zone) =
            (swim::Config::wan().build()?, Some(gateway.config.region.clone()));
        let seeds = StaticSeeds::parse(
            &gateway.config.seeds,
            Schedule::default(),
            Arc::clone(clock),
            fork(),
        )?;
        let processes = Processes::new(transport.node().clone(), Arc::clone(clock));
        let remote = RemoteProcesses::start(&transport, &processes);
        let data = host.data_dir()?;
        let (members, missing) = known_members::load(Some(data), MEMBERS_FILE);
        let discovery = Combined::new(vec![Box::new(seeds), Box::new(missing)]);
        let cluster = Cluster::start(cluster, transport.clone(), Box::new(discovery), fork())?;
        let mut recorder = JoinSet::new();
        recorder.spawn(members.run(Arc::downgrade(data), cluster.watch()));
        let rpc = MembersRpc::new(cluster.clone(), transport.clone(), rpc);
        let mut config = RaftConfig::new(data.path().join("global"));
        let heartbeat = gateway.config.round_trip_max;
        config.timing =
            Timing { heartbeat, election_min: heartbeat * 3, election_max: heartbeat * 5 };
        let dependencies = Dependencies {
            cluster,
            rpc: rpc.clone(),
            clock: Arc::clone(clock),
            disk: Arc::clone(data.disk()),
            courier: Arc::new(NoMessages),
            remote,
            rng: fork(),
        };
        let raft = Raft::start_repairing(
            &gateway.config.voters,
            config,
            RowsConfig::default(),
            dependencies,
        )?;
        let digests = gateway.catalogue.global_digests(&raft, &rpc)?;
        raft.set_registrar(Box::new(founding::Hooks(Arc::downgrade(gateway))));
        let global = raft.group(GLOBAL, &gateway.config.voters).await?;
        host.wan().get_or_init(|| transport);
        Ok(Self {
            cell_id,
            rpc,
            raft,
            global,
            digests,
            preferred: Mutex::default(),
            events: events.into(),
            _recorder: recorder,
        })
    }

    /// Adds the configured delay to new peers, and notes refused connections.
    pub(super) async fn watch(&self, gateway: &Gateway) {
        let (mut events, mut delayed) = (self.events.lock().await, BTreeSet::new());
        let (transport, by) = (self.rpc.transport(), gateway.config.added_round_trip / 2);
        loop {
            match events.recv().await {
                Ok(PeerEvent::Up { peer }) => {
                    let name = peer.node().name.clone();
                    if !by.is_zero()
                        && cell_of(&name) != gateway.config.name
                        && delayed.insert(name.clone())
                    {
                        let effect = Effect::Delay { by, jitter: Duration::ZERO };
                        let (peer, lane, direction) =
                            (Some(name), Lane::Everything, Direction::Outgoing);
                        _ = transport.faults().add(FaultRule { peer, lane, direction, effect });
                    }
                }
                Ok(PeerEvent::HandshakeRefused { addr, reason, .. }) => match reason.code {
                    RefusalCode::NotAdmitted => gateway.note("cell_name", reason.detail),
                    RefusalCode::Version => {
                        gateway.note(
                            "gateway",
                            format!("the gateway at {} runs another release: {reason}", addr.ip()),
                        );
                    }
                    _ => {}
                },
                Ok(_) | Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return,
            }
        }
    }

    /// The gateways of `cell` that are alive, or else those that are suspect.
    pub(super) fn gateways(&self, cell: &str, id: Option<u64>) -> Vec<Member> {
        let view = self.rpc.cluster().view();
        let is_of_cell =
            |it: &&Member| cell_of(it.name()) == cell && id.is_none_or(|id| has_tag(&it.id, id));
        let all: Vec<_> =
            view.members.iter().filter(is_of_cell).filter(|it| it.is_reachable()).collect();
        let has_alive = all.iter().any(|it| it.state == State::Alive);
        all.into_iter().filter(|it| !has_alive || it.state == State::Alive).cloned().collect()
    }

    pub(super) fn links(&self) -> Links {
        let (view, transport) = (self.rpc.cluster().view(), self.rpc.transport());
        let is_missed = |it: &&Member| {
            !it.is_reachable() || transport.peer(&it.id).is_some_and(|peer| peer.is_down())
        };
        Links {
            missed: view.members.iter().filter(is_missed).map(|it| it.name().clone()).collect(),
            relayed: transport.relayed_peers().into_iter().collect(),
        }
    }

    /// Lists the gateways of all cells that are alive or suspect.
    pub(super) fn running(&self) -> BTreeSet<NodeName> {
        let view = self.rpc.cluster().view();
        view.members.iter().filter(|it| it.is_reachable()).map(|it| it.name().clone()).collect()
    }

    /// Sends `request` to the active gateway of `cell`.
    pub(super) async fn ask(
        &self,
        (cell, id): (&str, Option<u64>),
        request: &Remote,
        deadline: Instant,
    ) -> Result<ByteVec, CellError> {
        let gateways: Vec<_> = self.gateways(cell, id).iter().map(|it| it.name().clone()).collect();
        let (first, body) = (
            self.preferred.lock().get(cell).copied(),
            Bytes::from(Vec::from(wire::encode(request))),
        );
        let channel =
            if matches!(request, Remote::Pull(_)) { ChannelId::BULK } else { ChannelId::RPC };
        let mut why =
            if gateways.is_empty() { "no gateway is alive" } else { "no gateway is active" }
                .to_owned();
        for at in (0..gateways.len()).map(|n| (first.unwrap_or(0) + n) % gateways.len()) {
            let options = CallOptions {
                within: deadline - Instant::now(),
                channel,
                ..CallOptions::default()
            };
            let reply = self
                .rpc
                .call(&gateways[at], REMOTE, &body, options)
                .await
                .map(|it| wire::open(&it));
            let next = if matches!(reply, Ok(Some(_))) { at } else { at + 1 };
            self.preferred.lock().insert(cell.to_owned(), next);
            match reply {
                Ok(Some(result)) => return result,
                Ok(None) => {}
                Err(error) if error.outcome() == Outcome::NotDone => {
                    why = describe(&gateways[at], &error)
                }
                Err(error) => {
                    return Err(CellError::of(Outcome::Unknown, format_args!("{cell}: {error}")));
                }
            }
        }
        Err(CellError::Unavailable(format!("the cell {cell} is unreachable: {why}")))
    }

    pub(super) async fn leave(&self) {
        self.rpc.cluster().drain(LEAVE_WITHIN).await;
        self.raft.stop().await;
        self.rpc.cluster().stop().await;
        self.rpc.transport().close();
        self.rpc.transport().closed().await;
    }
}

/// Explains a failed call to `gateway`.
pub(crate) fn describe(gateway: &NodeName, error: &purlin_cluster::MemberCallError) -> String {
    match error {
        purlin_cluster::MemberCallError::Call(CallError::NoMethod(_)) => {
            format!(
                "{gateway} runs no gateway, because its release is older or its [cells] differs"
            )
        }
        _ => error.to_string(),
    }
}

fn transport_config(
    gateway: &Gateway,
    host: &Host,
    cell_id: u64,
    (tls, gossip): (TlsIdentity, GossipKeys),
) -> Result<TransportConfig, BoxError> {
    let (section, me) = (&gateway.config, host.id());
    let incarnation = Incarnation(me.incarnation.0 << TAG_BITS | cell_id & ((1 << TAG_BITS) - 1));
    let id = NodeId::new(gateway_name(&section.name, me.name.as_str())?, incarnation);
    let bind = section.bind.ok_or("cells.bind is not set")?;
    let mut config = TransportConfig::new(ClusterName::parse("cells")?, id, bind, tls, gossip);
    (config.advertise, config.sets_gauges) = (section.advertise, false);
    // A gateway that is no voter learns that the global leader is lost only when its connection ends.
    let silent_after = (section.round_trip_max * 8).max(SILENT_AFTER_MIN);
    config.keep_alive = KeepAlive { interval: silent_after / 4, silent_after };
    // A relayed dial has eight round trips.
    config.reconnect.connect_within =
        config.reconnect.connect_within.max(section.round_trip_max * 15);
    config.relays_in_mesh = true;
    config.network = Arc::clone(&host.transport()?.config().network);
    let settings = host.settings();
    let beside_authority = || Some(settings.path("cells.ca")?.with_file_name("crl.pem"));
    config.revocation_file = settings.path("cells.revocation_file").or_else(beside_authority);
    // A list that another gateway has passed on must outlast a restart.
    let data = host.data_dir().ok().filter(|_| config.revocation_file.is_some());
    config.revocation_store = data.map(|data| data.path().join("global-revocations.pem"));
    Ok(config)
}

fn serve(gateway: &Arc<Gateway>, transport: &Transport, rpc: &Rpc) -> Result<(), BoxError> {
    // The gateway owns the transport, so strong references would be a cycle.
    let (admitting, serving) = (Arc::downgrade(gateway), Arc::downgrade(gateway));
    transport.set_admission(Arc::new(move |node| {
        let admitted = admitting.upgrade().map(|gateway| gateway.view.lock().admit(node));
        admitted.unwrap_or(Ok(())).map_err(|error| error.to_string())
    }));
    let (voting, linked, joined) = (serving.clone(), serving.clone(), serving.clone());
    rpc.serve(founding::JOINED, move |_, ()| {
        let gateway = joined.upgrade().ok_or_else(|| Rejection::here("the node has stopped"));
        std::future::ready(gateway.map(|it| it.has_joined()))
    })?;
    rpc.serve(super::stops::VOTE, move |_, ()| {
        let gateway = voting.upgrade().ok_or_else(|| Rejection::here("the node has stopped"));
        async move { Ok(gateway?.vote().await) }
    })?;
    rpc.serve(LINKS, move |_, ()| {
        let gateway = linked.upgrade().ok_or_else(|| Rejection::here("the node has stopped"));
        async move { Ok(gateway?.links_if_usable().await) }
    })?;
    Ok(rpc.serve(REMOTE, move |context, body: Bytes| {
        let gateway = serving.upgrade();
        async move {
            let gateway = gateway.ok_or_else(|| Rejection::here("the node has stopped"))?;
            Ok(wire::seal(&gateway.answer_remote(context, body).await))
        }
    })?)
}

/// The directory sends no messages.
#[derive(Debug)]
struct NoMessages;

impl MessageSink for NoMessages {
    fn carry(
        &self,
        _: &str,
        _: EffectKey,
        _: &Destination,
        _: &Bytes,
    ) -> Pin<Box<dyn Future<Output = Result<(), String>> + Send + '_>> {
        Box::pin(async { Err("the global group delivers no messages".to_owned()) })
    }
}
