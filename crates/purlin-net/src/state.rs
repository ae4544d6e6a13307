//! The state that a transport's handles and tasks share: peers, services, events and statistics.

use std::{
    collections::BTreeMap,
    fmt,
    future::Future,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use arc_swap::ArcSwap;
use parking_lot::{Mutex, RwLock};
use purlin_core::{Incarnation, Instant, NodeId, NodeName, Rng, watch};
use tokio::sync::{Semaphore, broadcast};

use crate::{
    config::TransportConfig,
    connection::Connection,
    environment::Environment,
    error::Cause,
    event::PeerEvent,
    frame::ServiceId,
    log_once::LogOnce,
    name_conflict::OwnName,
    network::BoxFuture,
    peer::{Peer, PeerOwner},
    refusal::{Refusal, RefusalCode},
    service::{Service, Services, no_services},
    stats::{ChannelStats, Counters, TransportStats},
};

/// The capacity of the event queue. A reader that lags further receives the number of missed
/// events.
const EVENTS_MAX: usize = 4096;

/// Why a node cannot be a peer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AddPeerError {
    /// The node has the same name as the local node.
    #[error("{0} is this node")]
    Myself(NodeId),
    /// A later incarnation is known.
    #[error("{peer} is superseded by incarnation {latest}")]
    Superseded {
        /// The node asked for.
        peer: NodeId,
        /// The latest incarnation known.
        latest: Incarnation,
    },
    /// [`crate::Limits::peers_max`] is reached.
    #[error("too many peers: {peers}, limit {max}")]
    TooMany {
        /// The current number of peers.
        peers: usize,
        /// The maximum number of peers.
        max: usize,
    },
    /// The transport is closed.
    #[error("the transport is closed")]
    Closed,
}

/// Decides whether a node may connect; see [`crate::Transport::set_admission`].
pub type Admission = Arc<dyn Fn(&NodeId) -> Result<(), String> + Send + Sync>;

pub(crate) struct TransportState {
    pub(crate) config: TransportConfig,
    pub(crate) advertise: SocketAddr,
    pub(crate) local: SocketAddr,
    pub(crate) env: Arc<Environment>,
    rng: Mutex<Rng>,
    pub(crate) services: Arc<ArcSwap<Services>>,
    pub(crate) events: broadcast::Sender<PeerEvent>,
    pub(crate) peers: RwLock<BTreeMap<NodeName, Peer>>,
    /// The latest incarnation seen per name. Entries outlive the peers, so that an old incarnation
    /// cannot reconnect.
    latest: Mutex<BTreeMap<NodeName, Incarnation>>,
    pub(crate) own_name: OwnName,
    /// [`TransportConfig::stored_addresses`], without the addresses at which no voter has replied.
    pub(crate) stored_addresses: Mutex<BTreeMap<NodeName, SocketAddr>>,
    pub(crate) admission: RwLock<Option<Admission>>,
    pub(crate) next_connection: AtomicU64,
    /// Traffic of connections that ended, per channel.
    retired: Vec<Mutex<ChannelStats>>,
    closing: watch::Sender<bool>,
    /// The handshake refusals that were already logged, by address and reason.
    refusals: Mutex<LogOnce<(IpAddr, RefusalCode)>>,
    /// Its sender is dropped when the port for streams is free again.
    pub(crate) listening: watch::Receiver<()>,
    is_closed: AtomicBool,
    pub(crate) handshakes: Arc<Semaphore>,
    /// Limits the concurrent dials of peers that are not held.
    pub(crate) dials: Semaphore,
    pub(crate) relayed: Semaphore,
}

impl fmt::Debug for TransportState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "transport of {} at {}", self.config.node, self.local)
    }
}

impl TransportState {
    pub(crate) fn new(
        config: TransportConfig,
        local: SocketAddr,
        env: Arc<Environment>,
        rng: Rng,
        listening: watch::Receiver<()>,
    ) -> Arc<Self> {
        let retired = config
            .channels
            .iter()
            .map(|spec| Mutex::new(ChannelStats::new(spec.name.clone())))
            .collect();
        Arc::new(Self {
            advertise: config.advertise.unwrap_or(local),
            local,
            env,
            rng: Mutex::new(rng),
            services: Arc::new(ArcSwap::new(no_services())),
            events: broadcast::Sender::new(EVENTS_MAX),
            peers: RwLock::new(BTreeMap::new()),
            latest: Mutex::new(BTreeMap::new()),
            own_name: OwnName::default(),
            stored_addresses: Mutex::new(config.stored_addresses.clone()),
            admission: RwLock::new(None),
            next_connection: AtomicU64::new(1),
            retired,
            closing: watch::Sender::new(false),
            refusals: Mutex::default(),
            listening,
            is_closed: AtomicBool::new(false),
            handshakes: Arc::new(Semaphore::new(config.limits.handshakes_max)),
            dials: Semaphore::new(config.dials_max),
            relayed: Semaphore::new(crate::relay::RELAYED_MAX),
            config,
        })
    }

    pub(crate) fn counters(&self) -> &Counters {
        &self.env.counters
    }

    pub(crate) fn now(&self) -> Instant {
        self.env.clock.now()
    }

    pub(crate) fn with_rng<T>(&self, draw: impl FnOnce(&mut Rng) -> T) -> T {
        draw(&mut self.rng.lock())
    }

    /// Spawns a task that ends with the transport at the latest.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // Boxed, so that the runtime's task code is compiled once.
        self.spawn_boxed(Box::pin(task));
    }

    fn spawn_boxed(&self, task: BoxFuture<'static, ()>) {
        let mut closing = self.closing.subscribe();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = task => {}
                _closed = closing.wait_for(|closed| *closed) => {}
            }
        });
    }

    pub(crate) fn register(&self, id: ServiceId, service: Arc<dyn Service>) {
        self.services.rcu(|services| {
            let mut services = Services::clone(services);
            services[usize::from(id.0)] = Some(Arc::clone(&service));
            services
        });
    }

    pub(crate) fn emit(&self, event: PeerEvent) {
        // Ignore the error: there may be no subscribers.
        drop(self.events.send(event));
    }

    pub(crate) fn on_refusal(
        &self,
        addr: SocketAddr,
        peer: Option<NodeId>,
        by_us: bool,
        refusal: &Refusal,
    ) {
        self.counters().refused(refusal.code);
        if !by_us {
            self.own_name.on_refused(refusal);
        }
        // Warn only once, because a refused node retries about every two seconds.
        if self.refusals.lock().is_due((addr.ip(), refusal.code)) {
            tracing::warn!(%addr, ?peer, by_us, reason = %refusal, "handshake refused");
        } else {
            tracing::debug!(%addr, ?peer, by_us, reason = %refusal, "handshake refused again");
        }
        self.emit(PeerEvent::HandshakeRefused { addr, peer, by_us, reason: refusal.clone() });
    }

    /// Records a successful handshake with `addr`, so that its next refusal is logged as a warning.
    pub(crate) fn on_handshake(&self, addr: SocketAddr) {
        self.refusals.lock().clear_where(|(refused, _)| *refused == addr.ip());
    }

    pub(crate) fn peer(&self, node: &NodeId) -> Option<Peer> {
        let peers = self.peers.read();
        peers.get(&node.name).filter(|peer| peer.node() == node).cloned()
    }

    pub(crate) fn latest_incarnation(&self, name: &NodeName) -> Option<Incarnation> {
        self.latest.lock().get(name).copied()
    }

    pub(crate) fn admit(&self, node: &NodeId) -> Result<(), Refusal> {
        if self.is_closed.load(Ordering::Relaxed) {
            return Err(Refusal::new(RefusalCode::Closing, "this node is closing"));
        }
        self.check_listed(&node.name)?;
        let admission = self.admission.read().clone();
        match admission {
            Some(admission) => {
                admission(node).map_err(|reason| Refusal::new(RefusalCode::NotAdmitted, reason))
            }
            None => Ok(()),
        }
    }

    pub(crate) fn peer_that_dialled(
        self: &Arc<Self>,
        node: &NodeId,
        advertise: SocketAddr,
    ) -> Result<Peer, Refusal> {
        if let Some(peer) = self.peer(node) {
            return Ok(peer);
        }
        self.add_peer(node.clone(), advertise, false).map_err(|error| {
            let code = match error {
                AddPeerError::Superseded { .. } => RefusalCode::Superseded,
                AddPeerError::Myself(_) => RefusalCode::WrongNode,
                AddPeerError::TooMany { .. } => RefusalCode::Busy,
                AddPeerError::Closed => RefusalCode::Closing,
            };
            Refusal::new(code, error.to_string())
        })
    }

    pub(crate) fn add_peer(
        self: &Arc<Self>,
        node: NodeId,
        addr: SocketAddr,
        is_added: bool,
    ) -> Result<Peer, AddPeerError> {
        if node.name == self.config.node.name {
            return Err(AddPeerError::Myself(node));
        }
        if self.is_closed.load(Ordering::Relaxed) {
            return Err(AddPeerError::Closed);
        }
        self.record_incarnation(&node)?;
        let (peer, superseded) = {
            let mut peers = self.peers.write();
            let known = peers.get(&node.name).cloned();
            if let Some(peer) = known.as_ref().filter(|peer| *peer.node() == node) {
                if is_added {
                    peer.add(addr);
                }
                return Ok(peer.clone());
            }
            let max = self.config.limits.peers_max;
            if known.is_none() && peers.len() >= max {
                return Err(AddPeerError::TooMany { peers: peers.len(), max });
            }
            let peer =
                Peer::new(&(Arc::clone(self) as Arc<dyn PeerOwner>), node.clone(), addr, is_added);
            peers.insert(node.name.clone(), peer.clone());
            (peer, known)
        };
        if let Some(old) = superseded {
            old.remove(&Cause::Superseded);
        }
        Arc::clone(self).keep_connected(peer.clone());
        self.recheck_if_revoked(&peer);
        Ok(peer)
    }

    fn record_incarnation(&self, node: &NodeId) -> Result<(), AddPeerError> {
        let mut latest = self.latest.lock();
        if let Some(&latest) = latest.get(&node.name)
            && latest > node.incarnation
        {
            return Err(AddPeerError::Superseded { peer: node.clone(), latest });
        }
        // The issued certificates already limit the number of names; enforce a hard bound anyway.
        if latest.len() >= 16 * self.config.limits.peers_max && !latest.contains_key(&node.name) {
            latest.pop_first();
        }
        latest.insert(node.name.clone(), node.incarnation);
        Ok(())
    }

    pub(crate) fn forget(&self, peer: &Peer) {
        self.forget_if(peer, |_| true);
    }

    /// Removes `peer` if `condition` holds. The check and the removal exclude `add_peer`.
    pub(crate) fn forget_if(&self, peer: &Peer, condition: impl FnOnce(&Peer) -> bool) {
        {
            let mut peers = self.peers.write();
            if !condition(peer) {
                return;
            }
            if peers.get(peer.name()).is_some_and(|known| known.node() == peer.node()) {
                peers.remove(peer.name());
            }
        }
        peer.remove(&Cause::Closed);
    }

    pub(crate) fn retire(&self, connection: &Connection) {
        let mut total = self.retired[connection.channel.index()].lock();
        add_traffic(&mut total, connection);
    }

    pub(crate) fn peers_with_connections(&self) -> Vec<Peer> {
        self.peers.read().values().filter(|peer| peer.has_connections()).cloned().collect()
    }

    pub(crate) fn stats(&self) -> TransportStats {
        let mut stats = self.counters().snapshot();
        stats.channels = self.retired.iter().map(|total| total.lock().clone()).collect();
        for connection in self.peers_with_connections().iter().flat_map(Peer::connections) {
            let channel = &mut stats.channels[connection.channel.index()];
            add_traffic(channel, &connection);
            if connection.is_open() {
                let (backlog, credit) = connection.backlog_and_credit();
                channel.connections += 1;
                channel.backlog_bytes += backlog;
                channel.credit_bytes += credit;
            }
        }
        stats
    }

    pub(crate) fn close(&self) {
        if self.is_closed.swap(true, Ordering::AcqRel) {
            return;
        }
        let peers = std::mem::take(&mut *self.peers.write());
        for peer in peers.values() {
            peer.remove(&Cause::Closed);
        }
        self.services.store(no_services());
        self.closing.send_replace(true);
        tracing::info!(node = %self.config.node, "transport closed");
    }
}

fn add_traffic(total: &mut ChannelStats, connection: &Connection) {
    let sent = connection.sent();
    total.frames_sent += sent.frames;
    total.bytes_sent += sent.bytes;
    total.full += sent.full;
    total.frames_received += connection.received_frames.load(Ordering::Relaxed);
    total.bytes_received += connection.received_bytes.load(Ordering::Relaxed);
}
