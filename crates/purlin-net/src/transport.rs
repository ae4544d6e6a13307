//! The transport of one node: its listener, its peers, its services.

use std::{
    fmt, io,
    net::SocketAddr,
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};

use purlin_core::{Clock, ClusterName, Deadline, Instant, NodeId, Rng, watch};
use tokio::sync::broadcast;

use crate::{
    accept,
    certs::{CertError, RevocationList},
    channel::{ChannelId, ChannelName},
    credentials::{Reloader, WatchedFiles},
    datagram::Datagrams,
    dial::{self, Contact},
    environment::Environment,
    error::Cause,
    event::PeerEvent,
    expiry::ExpiryWarnings,
    fault::Faults,
    frame::ServiceId,
    history::{ForeignNode, History},
    idle,
    network::{Accept, Listening},
    peer::Peer,
    policy::{Authorizer, MemberPolicy},
    refusal::RefusalCode,
    revocation::{
        RevocationSet,
        exchange::{self, ExchangeService},
    },
    service::Service,
    state::TransportState,
    stats::{ChannelStats, Counters, TransportStats, lossy},
    tls::TlsIdentity,
    trust::Trust,
};

pub use crate::{
    config::{BindError, KeepAlive, Limits, TransportConfig},
    state::{AddPeerError, Admission},
};

/// The node at an address could not be identified.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot contact {addr}: {cause}")]
pub struct ContactError {
    /// The address that was dialled.
    pub addr: SocketAddr,
    /// Why the connection or the handshake failed.
    pub cause: Cause,
}

/// A node's listener and its connections to all peers. Cheap to clone; closes when the last clone
/// is dropped.
///
/// The transport does not track membership. It connects to added peers, accepts nodes that dial it,
/// and reports their reachability. Only revocation lists are kept across a restart.
#[derive(Clone)]
pub struct Transport {
    inner: Arc<TransportState>,
    datagrams: Datagrams,
    reloader: Arc<Reloader>,
    _close: Arc<CloseOnDrop>,
}

/// A weak reference to a [`Transport`], for the services it owns. It does not keep the transport
/// open.
#[derive(Debug, Clone)]
pub struct WeakTransport(Weak<TransportState>);

impl WeakTransport {
    /// As [`Transport::peers`]; empty once the transport is dropped.
    #[must_use]
    pub fn peers(&self) -> Vec<Peer> {
        let inner = self.0.upgrade();
        inner.map_or_else(Vec::new, |inner| inner.peers.read().values().cloned().collect())
    }
}

struct CloseOnDrop(Arc<TransportState>, Datagrams);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close();
        self.1.close();
    }
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

impl Transport {
    /// Listens for streams and datagrams and begins to accept.
    ///
    /// Call it inside a tokio runtime with timers enabled, and with I/O enabled if the network is
    /// [`crate::Kernel`]. The transport's tasks run in that runtime.
    ///
    /// # Errors
    /// [`BindError`], before anything is started.
    pub async fn bind(
        config: TransportConfig,
        clock: Arc<dyn Clock>,
        mut rng: Rng,
    ) -> Result<Self, BindError> {
        config.check()?;
        let node = config.node.name.clone();
        if !config.tls.is_for(&node) {
            return Err(BindError::Certificate { found: config.tls.summary().names, node });
        }
        if config.tls.is_expired(clock.wall()) {
            return Err(BindError::Expired { node });
        }
        let files = WatchedFiles::new(&config);
        let trust = Trust::load(&config)?;
        let addr = config.bind;
        let listening = config.network.listen(addr).await.map_err(|error| match error.kind() {
            io::ErrorKind::AddrInUse => BindError::InUse { addr },
            _ => BindError::Io { addr, error },
        })?;
        let Listening { addr: local, streams, datagrams: socket } = listening;
        let env = Arc::new(Environment {
            clock,
            faults: Faults::new(rng.fork()),
            counters: Counters::default(),
            trust,
            idle_after: parking_lot::Mutex::default(),
        });
        let datagrams = Datagrams::new(
            &config.cluster,
            config.node.clone(),
            &config.gossip_keys,
            socket,
            Arc::clone(&env),
            &mut rng,
        );
        let (held, listening) = watch::channel(());
        let reloader = Arc::new(Reloader::new(files, &config, datagrams.clone(), Arc::clone(&env)));
        let inner = TransportState::new(config, local, env, rng, listening);
        inner.register(exchange::SERVICE, Arc::new(ExchangeService(Arc::downgrade(&inner))));
        let accepting = accept_loop(Arc::downgrade(&inner), streams);
        inner.spawn(async move {
            // Dropped after the listener, whatever ends the task.
            let _held = held;
            accepting.await;
        });
        inner.spawn(tick_loop(
            Arc::downgrade(&inner),
            Arc::clone(&inner.env),
            inner.config.keep_alive,
            (inner.env.trust.revocations(), inner.env.trust.authorizer.policy()),
        ));
        tracing::info!(node = %inner.config.node, %local, "transport is listening");
        if reloader.has_files() {
            inner.spawn(Arc::clone(&reloader).watch());
        }
        let close = Arc::new(CloseOnDrop(Arc::clone(&inner), datagrams.clone()));
        Ok(Self { inner, datagrams, reloader, _close: close })
    }

    /// This node's name and incarnation.
    #[must_use]
    pub fn node(&self) -> &NodeId {
        &self.inner.config.node
    }

    /// The cluster this node belongs to.
    #[must_use]
    pub fn cluster(&self) -> &ClusterName {
        &self.inner.config.cluster
    }

    /// Watches this node's history. It is `None` until the node founds or adopts one. After that
    /// it is only marked, as by a restore. The caller stores it for [`TransportConfig::history`].
    #[must_use]
    pub fn history(&self) -> watch::Receiver<Option<History>> {
        self.inner.env.trust.histories.own.subscribe()
    }

    /// Sets this node's history and announces it to the peers. Does nothing if the node has one.
    pub fn found_history(&self, history: &History) {
        self.inner.adopt_history(history);
    }

    /// Records that the cluster's data is restored from a backup, and announces that to the peers.
    /// Founds a history if this node has none.
    pub fn mark_restored(&self) {
        let history = self.inner.history().unwrap_or_else(|| self.inner.new_history());
        self.inner.adopt_history(&history.restored(true));
    }

    /// Sets whether this node votes in a working group `main` that has replaced its first members.
    /// `established_at` is then the Unix time of that change in milliseconds, or 0 if that is unknown.
    /// Nodes of another history learn that in the handshake.
    #[doc(hidden)]
    pub fn set_established(&self, established_at: Option<u64>) {
        *self.inner.env.trust.histories.established.lock() = established_at;
    }

    /// Sets whether members refuse a later process with this node's name while this one replies.
    #[doc(hidden)]
    pub fn set_keeps_name(&self, keeps_name: bool) {
        self.inner.own_name.is_kept.store(keeps_name, Ordering::Relaxed);
    }

    /// Whether a member has refused this node, because a running process keeps its name.
    #[doc(hidden)]
    #[must_use]
    pub fn is_name_refused(&self) -> bool {
        self.inner.own_name.is_refused.load(Ordering::Relaxed)
    }

    /// Returns up to 64 nodes that presented another history in the last 30 s, sorted by name.
    #[must_use]
    pub fn foreign_nodes(&self) -> Vec<ForeignNode> {
        self.inner.env.trust.histories.recent_foreign(self.inner.now())
    }

    /// The address that the transport is listening on.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.inner.local
    }

    /// The address that other nodes should dial.
    #[must_use]
    pub fn advertise(&self) -> SocketAddr {
        self.inner.advertise
    }

    /// The transport's clock.
    #[must_use]
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.inner.env.clock
    }

    /// The channel called `name`.
    #[must_use]
    pub fn channel(&self, name: &ChannelName) -> Option<ChannelId> {
        let mut numbered = self.inner.config.channels.iter().zip(0..);
        numbered.find(|(spec, _)| spec.name == *name).map(|(_, at)| ChannelId(at))
    }

    /// The largest message of `channel`, if there is such a channel.
    #[must_use]
    pub fn payload_bytes_max(&self, channel: ChannelId) -> Option<usize> {
        Some(self.inner.config.channels.get(channel.index())?.payload_bytes_max)
    }

    /// How many bytes a peer may send on `channel` before services here have consumed them, if
    /// there is such a channel.
    #[must_use]
    pub fn credit_bytes(&self, channel: ChannelId) -> Option<u32> {
        Some(self.inner.config.channels.get(channel.index())?.credit_bytes)
    }

    /// Identifies the node that listens at `addr`, using a TLS connection and a handshake. Neither
    /// side adds the other as a peer.
    ///
    /// # Errors
    /// [`ContactError`] with the cause, for instance the refusal of a node of another cluster.
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection.
    pub async fn contact(
        &self,
        addr: SocketAddr,
        deadline: Deadline,
    ) -> Result<Contact, ContactError> {
        let remaining = deadline.remaining(self.inner.now()).unwrap_or_default();
        let asked = tokio::time::timeout(remaining, dial::contact(&self.inner, addr));
        let cause = match asked.await {
            Ok(Ok(contact)) => return Ok(contact),
            Ok(Err(cause)) => cause,
            Err(_elapsed) => Cause::Unreachable,
        };
        Err(ContactError { addr, cause })
    }

    /// Makes `node` a peer: its control channel is dialled and kept connected until the peer is
    /// removed. Adding it again only updates its address. A later incarnation replaces an earlier
    /// one, which ends as [`Cause::Superseded`].
    ///
    /// # Errors
    /// [`AddPeerError`].
    pub fn add_peer(&self, node: NodeId, addr: SocketAddr) -> Result<Peer, AddPeerError> {
        self.add_peer_on_demand(node, addr).inspect(Peer::hold_permanently)
    }

    /// Like [`Transport::add_peer`], but `node` is dialled only for a message or a [`Peer::hold`].
    ///
    /// # Errors
    /// [`AddPeerError`].
    pub fn add_peer_on_demand(&self, node: NodeId, addr: SocketAddr) -> Result<Peer, AddPeerError> {
        self.inner.add_peer(node, addr, true)
    }

    /// Switches the overlay on or off. The membership calls this.
    ///
    /// While it is on, a connection closes after `idle_after` without a message, if both sides
    /// agree. The control channel of a held peer stays open. A peer that cannot be reached directly
    /// is dialled through another peer.
    pub fn set_overlay(&self, idle_after: Option<Duration>) {
        *self.inner.env.idle_after.lock() = idle_after;
    }

    /// Closes all connections to `node` with a goodbye frame and stops dialling it. The node can
    /// still dial this one; use [`Transport::set_admission`] to refuse it. Does nothing if `node`
    /// is not a peer.
    pub fn remove_peer(&self, node: &NodeId) {
        if let Some(peer) = self.peer(node) {
            self.inner.forget(&peer);
        }
    }

    /// Stops dialling `node` but leaves its connections open, so messages in flight still arrive.
    /// Use it for a peer that has announced that it is leaving.
    pub fn release_peer(&self, node: &NodeId) {
        if let Some(peer) = self.peer(node) {
            peer.release();
        }
    }

    /// The configuration with which the transport was bound.
    #[doc(hidden)]
    #[must_use]
    pub fn config(&self) -> &TransportConfig {
        &self.inner.config
    }

    /// The peer with exactly this incarnation.
    #[must_use]
    pub fn peer(&self, node: &NodeId) -> Option<Peer> {
        self.inner.peer(node)
    }

    /// All peers, sorted by name.
    #[must_use]
    pub fn peers(&self) -> Vec<Peer> {
        self.inner.peers.read().values().cloned().collect()
    }

    /// Returns a handle that does not keep the transport open. For services, which the transport
    /// owns.
    #[must_use]
    pub fn downgrade(&self) -> WeakTransport {
        WeakTransport(Arc::downgrade(&self.inner))
    }

    /// Subscribes to future peer events. A reader that falls 4096 events behind receives
    /// `Lagged(missed)` and should resynchronise from [`Transport::peers`].
    #[must_use]
    pub fn events(&self) -> broadcast::Receiver<PeerEvent> {
        self.inner.events.subscribe()
    }

    /// Registers `service` to receive the messages for `id`, replacing any previous service.
    pub fn register(&self, id: ServiceId, service: Arc<dyn Service>) {
        self.inner.register(id, service);
    }

    /// Sets the check that every dialling node must pass. The reason for a refusal is sent to that
    /// node and reported locally. Existing connections stay open.
    pub fn set_admission(&self, admission: Admission) {
        *self.inner.admission.write() = Some(admission);
    }

    /// The handle for datagrams, which use the same port number.
    #[must_use]
    pub fn datagrams(&self) -> &Datagrams {
        &self.datagrams
    }

    /// The fault injection rules.
    #[must_use]
    pub fn faults(&self) -> &Faults {
        &self.inner.env.faults
    }

    /// Resets each connection on which a fault rule has dropped a message. Call it after removing
    /// the rule: TCP leaves no gaps, so services resynchronise only when a connection closes.
    pub fn reset_connections_with_gaps(&self) {
        for connection in self.peers().iter().flat_map(Peer::connections) {
            if connection.has_gap.load(Ordering::Relaxed) {
                connection.close(Cause::Reset, None);
            }
        }
    }

    /// This node's certificate.
    #[must_use]
    pub fn tls(&self) -> &TlsIdentity {
        &self.inner.config.tls
    }

    /// The member policy of this node.
    #[inline]
    #[must_use]
    pub fn authorizer(&self) -> &Authorizer {
        &self.inner.env.trust.authorizer
    }

    /// The revocation lists in force, from files and from peers, newest first.
    #[must_use]
    pub fn revocation_lists(&self) -> Vec<Arc<RevocationList>> {
        self.inner.env.trust.revocations().lists().to_vec()
    }

    /// Reads authorities, certificate, key, gossip keys, revocation lists and member policy again
    /// from the files they came from. Established connections keep their certificates, and are
    /// closed only if their peer is now revoked or has other services in the policy.
    ///
    /// The transport does this automatically within about two seconds after a file changes.
    ///
    /// # Errors
    /// [`CertError`] for the first file that cannot be used. The credentials that it would have
    /// replaced stay in use.
    pub fn reload_credentials(&self) -> Result<(), CertError> {
        self.reloader.reload()
    }

    /// Transport statistics since startup.
    #[must_use]
    pub fn stats(&self) -> TransportStats {
        self.inner.stats()
    }

    /// Lists the peers to which a connection is relayed.
    #[must_use]
    pub fn relayed_peers(&self) -> Vec<purlin_core::NodeName> {
        let peers = self.inner.peers_with_connections().into_iter();
        peers.filter(Peer::is_relayed).map(|peer| peer.name().clone()).collect()
    }

    /// Waits up to `within` until the peers have read the messages that were sent so far.
    /// [`Transport::close`] drops those that are still on their way.
    ///
    /// # Cancel safety
    /// Safe: it only waits.
    #[doc(hidden)]
    pub async fn flush(&self, within: Duration) {
        let peers = self.inner.peers_with_connections();
        let connections = Vec::from_iter(peers.iter().flat_map(Peer::connections));
        connections.iter().for_each(|connection| connection.begin_flush());
        let flushed = async {
            for connection in &connections {
                connection.flushed().await;
            }
        };
        drop(tokio::time::timeout(within, flushed).await);
    }

    /// Closes the transport for all its clones and sends a goodbye frame to each peer.
    pub fn close(&self) {
        self.inner.close();
        self.datagrams.close();
    }

    /// Waits until the transport is closed and its port is free for another process.
    ///
    /// # Cancel safety
    /// Safe: it only waits.
    pub async fn closed(&self) {
        let mut listening = self.inner.listening.clone();
        while listening.changed().await.is_ok() {}
    }
}

async fn accept_loop(inner: Weak<TransportState>, mut streams: Box<dyn Accept>) {
    let mut is_reported = false;
    loop {
        let accepted = streams.accept().await;
        let Some(inner) = inner.upgrade() else { return };
        match accepted {
            Ok((stream, addr)) => {
                is_reported = false;
                inner.counters().connections_accepted(1);
                let Ok(permit) = Arc::clone(&inner.handshakes).try_acquire_owned() else {
                    inner.counters().refused(RefusalCode::Busy);
                    continue;
                };
                inner.spawn(accept::accept(Arc::clone(&inner), stream, addr, permit));
            }
            Err(error) => {
                // For example, file descriptors ran out. The node keeps running and retries.
                if !std::mem::replace(&mut is_reported, true) {
                    tracing::warn!(%error, "cannot accept connections from other nodes");
                }
                drop(inner);
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

/// Runs each connection's keepalive and idle checks several times per interval, and publishes metrics once a
/// second. Also applies changed revocation lists and policies to the connections. The caller reads the first
/// ones, because they can change before this task starts.
async fn tick_loop(
    inner: Weak<TransportState>,
    env: Arc<Environment>,
    keep_alive: KeepAlive,
    (mut lists, mut policy): (Arc<RevocationSet>, Option<Arc<MemberPolicy>>),
) {
    let every = (keep_alive.interval / 2).clamp(Duration::from_millis(5), Duration::from_secs(1));
    let start = tokio::time::Instant::now() + env.clock.now().until_tick(every);
    let mut ticks = tokio::time::interval_at(start, every);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut published_at = Instant::ZERO;
    let mut warnings = ExpiryWarnings::default();
    let mut offered_at = env.clock.now();
    loop {
        let has_changed = tokio::select! {
            biased;
            () = env.trust.changed.notified() => true,
            _tick = ticks.tick() => false,
        };
        let Some(inner) = inner.upgrade() else { return };
        if has_changed {
            let before = std::mem::replace(&mut policy, env.trust.authorizer.policy());
            inner.apply_trust(before.as_deref());
            if !std::mem::replace(&mut lists, env.trust.revocations()).has_same_lists(&lists) {
                inner.recheck_unconnected();
            }
        }
        let now = inner.now();
        let peers = inner.peers_with_connections();
        let services = inner.services.load_full();
        for peer in &peers {
            for connection in peer.connections() {
                connection.keep_alive(now, keep_alive.interval, keep_alive.silent_after);
                if connection.is_open() {
                    idle::check(peer, &connection, &services, None);
                }
            }
        }
        if now - offered_at >= exchange::OFFER_INTERVAL {
            offered_at = now;
            // An offer to other peers would keep their connections open.
            peers
                .iter()
                .filter(|peer| peer.is_held())
                .for_each(|peer| inner.offer_revocations(peer));
        }
        if now - published_at >= Duration::from_secs(1) {
            published_at = now;
            let (wall, validity) = (inner.env.clock.wall(), inner.config.tls.validity());
            if inner.config.sets_gauges {
                inner.stats().channels.iter().for_each(ChannelStats::publish);
                validity.publish(wall);
                let revocations = env.trust.revocations().entries() as u64;
                metrics::gauge!("purlin_net_revocations").set(lossy(revocations));
            }
            if let Some(warning) = warnings.due(wall, validity) {
                tracing::warn!(node = %inner.config.node, "{warning}");
            }
        }
    }
}
