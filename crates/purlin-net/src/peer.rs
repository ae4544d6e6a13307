//! Peers: the nodes we keep connections to, and the handle to send to them.

use std::{
    fmt,
    net::SocketAddr,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use purlin_core::{Deadline, Instant, NodeId, NodeName, backoff::Backoff, watch};
use tokio::sync::{Notify, oneshot};

use crate::{
    channel::{ChannelId, PartitionKey},
    config::TransportConfig,
    connection::{CloseObserver, Connection},
    environment::Environment,
    error::{Bound, Cause, SendError},
    frame::{CloseReason, ServiceId},
    handshake::Window,
    handshake_io::HandshakeIo,
    link::{ConnectionNumber, Link, LinkAction},
    network::ReadHalf,
    outbox::{Bounds, Role, Urgency},
    payload::PayloadBuf,
    return_path::ReturnPath,
};

/// The most retired connections of one peer that wait for replies. Above it, the oldest is reset.
const RETIRED_MAX: usize = 64;

/// A node that is a peer of this transport. Cheap to clone; it does not keep connections open.
#[derive(Clone)]
pub struct Peer(pub(crate) Arc<PeerInner>);

/// What a peer needs from the transport that owns it. Not used when sending on an open connection.
pub(crate) trait PeerOwner: Send + Sync {
    fn config(&self) -> &TransportConfig;
    fn env(&self) -> &Arc<Environment>;
    fn next_connection_id(&self) -> u64;
    fn next_delay(&self, backoff: &mut Backoff) -> Duration;

    /// Starts the task that keeps the peer's control channel connected.
    fn keep_connected(self: Arc<Self>, peer: Peer);
    /// Starts dialling one connection of a channel.
    fn dial(self: Arc<Self>, peer: Peer, channel: ChannelId, index: u8);
    /// Starts a connection's reader. `plain` holds the bytes that followed the handshake.
    fn start_reader(&self, peer: Peer, connection: Arc<Connection>, half: ReadHalf, plain: Vec<u8>);
    /// Removes the peer and closes its connections, unless the user has added it.
    fn remove_unless_added(&self, peer: &Peer);

    fn on_peer_up(&self, peer: &Peer);
    fn on_peer_idle(&self, peer: &Peer);
    fn on_peer_down(&self, peer: &Peer, cause: &Cause);
    fn on_connection_up(&self, connection: &Connection);
    fn on_connection_closed(&self, connection: &Arc<Connection>, was_open: bool, cause: &Cause);
}

impl CloseObserver for PeerInner {
    fn on_closed(self: Arc<Self>, connection: &Arc<Connection>, cause: &Cause) {
        let peer = Peer(self);
        peer.on_connection_closed(connection, cause);
        peer.0.unclosed.fetch_sub(1, Ordering::SeqCst);
    }
}

pub(crate) struct PeerInner {
    pub(crate) node: NodeId,
    address: Mutex<SocketAddr>,
    transport: Weak<dyn PeerOwner>,
    /// Indexed by channel, then by parallel connection.
    links: Vec<Box<[LinkSlot]>>,
    /// Connections that were found idle and accept only replies.
    retired: Mutex<Vec<Arc<Connection>>>,
    /// The connections that were created and have not closed. Most peers on the overlay have none.
    unclosed: AtomicUsize,
    reachability: Mutex<Reachability>,
    holds: AtomicUsize,
    pub(crate) called_types: crate::rpc::CalledTypes,
    /// Whether the peer is held until it is removed.
    is_permanent: AtomicBool,
    /// Wakes the task that dials the control channel.
    demand: Notify,
    /// Whether the user added the peer. `false` if it is known only because it dialled this node.
    is_added: watch::Sender<bool>,
    /// Whether to stop dialling the peer once its connections have closed.
    is_released: AtomicBool,
    removed: watch::Sender<bool>,
    round_trip_nanos: AtomicU64,
    capabilities: AtomicU64,
}

impl fmt::Debug for PeerInner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "peer {}", self.node)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reachability {
    /// The control channel is not connected, and no dial of it has failed.
    Unknown,
    Up,
    Down,
}

/// One of a channel's parallel connections: the tie-break's state and the current connection.
#[derive(Debug)]
pub(crate) struct LinkSlot {
    pub(crate) channel: ChannelId,
    pub(crate) index: u8,
    current: ArcSwapOption<Connection>,
    state: Mutex<LinkState>,
    pub(crate) established: watch::Sender<bool>,
}

#[derive(Debug)]
struct LinkState {
    link: Link,
    /// Handshakes in progress that wait for the tie-break.
    undecided: Vec<(ConnectionNumber, oneshot::Sender<TieBreak>)>,
    is_dialling: bool,
    /// Whether the connection in use is retired, and the peer's messages on it may be in flight.
    is_retiring: bool,
    /// Until when a failed lazy dial is not repeated, and why it failed.
    retry_at: Option<(Instant, Cause)>,
    backoff: Backoff,
}

/// The tie-break's decision for a handshake in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TieBreak {
    Confirm,
    Drop,
}

/// A snapshot of one connection's statistics.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConnectionStats {
    /// The channel that the connection belongs to.
    pub channel: ChannelId,
    /// Messages and payload bytes sent on the connection.
    pub sent: (u64, u64),
    /// Frames (including fragments and control frames) and payload bytes received on the
    /// connection.
    pub received: (u64, u64),
    /// Bytes waiting to be written.
    pub backlog_bytes: u64,
    /// Remaining credit: bytes that may be sent before the peer must consume some.
    pub credit_bytes: u64,
}

impl fmt::Debug for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Peer {
    /// The peer's name and incarnation.
    #[must_use]
    pub fn node(&self) -> &NodeId {
        &self.0.node
    }

    /// The peer's name.
    #[must_use]
    pub fn name(&self) -> &NodeName {
        &self.0.node.name
    }

    /// The address at which the peer is dialled.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        *self.0.address.lock()
    }

    /// Whether the control channel to the peer is connected. With the overlay on, most members are
    /// neither up nor down, and a message dials them.
    #[must_use]
    pub fn is_up(&self) -> bool {
        *self.0.reachability.lock() == Reachability::Up
    }

    /// Whether the peer was removed, or its control channel has failed and is being dialled again.
    #[must_use]
    pub fn is_down(&self) -> bool {
        *self.0.reachability.lock() == Reachability::Down
    }

    /// The smoothed round trip of keepalives; `None` before the first.
    #[must_use]
    pub fn rtt(&self) -> Option<Duration> {
        let nanos = self.0.round_trip_nanos.load(Ordering::Relaxed);
        (nanos > 0).then(|| Duration::from_nanos(nanos))
    }

    /// Whether the peer announced the bit `capability`. `false` before the first handshake.
    #[doc(hidden)]
    #[must_use]
    pub fn supports(&self, capability: u64) -> bool {
        self.0.capabilities.load(Ordering::Relaxed) & capability != 0
    }

    /// Statistics for each open connection to the peer.
    #[must_use]
    pub fn stats(&self) -> Vec<ConnectionStats> {
        self.connections()
            .into_iter()
            .filter(|connection| connection.is_open())
            .map(|connection| {
                let sent = connection.sent();
                let (backlog_bytes, credit_bytes) = connection.backlog_and_credit();
                ConnectionStats {
                    channel: connection.channel,
                    sent: (sent.frames, sent.bytes),
                    received: (
                        connection.received_frames.load(Ordering::Relaxed),
                        connection.received_bytes.load(Ordering::Relaxed),
                    ),
                    backlog_bytes,
                    credit_bytes,
                }
            })
            .collect()
    }

    /// Sends one message: `write` encodes it straight into the connection's buffer.
    ///
    /// Opens the channel's connection if there is none; the message waits in its backlog. With
    /// [`Urgency::Now`] an idle connection is written to from this task.
    ///
    /// # Limits
    /// The message may have up to [`ChannelSpec::payload_bytes_max`](crate::ChannelSpec) bytes.
    /// `write` runs under the connection's lock, so it must do nothing but encode.
    ///
    /// # Errors
    /// [`SendError`]; in every case nothing left this node. [`SendError::Full`] means that the
    /// sender should slow down.
    ///
    /// # Guarantees
    /// At most once. Messages of equal channel and `key` arrive in order while the connection
    /// lasts. When it ends, unwritten bytes are dropped and counted
    /// ([`TransportStats::bytes_lost`](crate::TransportStats)), and the service is notified through
    /// [`Service::on_close`](crate::Service::on_close). An idle close neither drops nor reorders
    /// messages.
    #[inline]
    pub fn send(
        &self,
        channel: ChannelId,
        service: ServiceId,
        key: PartitionKey,
        urgency: Urgency,
        write: impl FnOnce(&mut PayloadBuf<'_>),
    ) -> Result<(), SendError> {
        let slot = self.slot(channel, key)?;
        let mut write = Some(write);
        let mut send = |connection: &Connection| {
            connection.send(Role::New, service, urgency, |payload| {
                write.take().expect("a retired connection refuses before it encodes")(payload);
            })
        };
        loop {
            let sent = match &*slot.current.load() {
                Some(connection) => send(connection),
                None => send(&*self.open(slot)?),
            };
            // A connection leaves its slot before it refuses as idle, so a retry finds the next.
            if !sent.as_ref().is_err_and(SendError::is_idle) {
                return sent;
            }
        }
    }

    /// Like [`Peer::send`], but waits while a bound is full, at most until `deadline`.
    ///
    /// # Errors
    /// [`SendError::Deadline`] when a bound is still full at the deadline; otherwise as
    /// [`Peer::send`].
    ///
    /// # Cancel safety
    /// Dropping the future before it is ready sends nothing.
    pub async fn send_wait(
        &self,
        channel: ChannelId,
        service: ServiceId,
        key: PartitionKey,
        deadline: Deadline,
        mut write: impl FnMut(&mut PayloadBuf<'_>),
    ) -> Result<(), SendError> {
        loop {
            match self.send(channel, service, key, Urgency::Batch, &mut write) {
                Err(SendError::Full { bound, .. }) => {
                    self.wait_for_capacity(channel, key, bound, deadline).await?;
                }
                done => return done,
            }
        }
    }

    /// Waits until `bound` is no longer full on the connection that `key` selects.
    ///
    /// # Errors
    /// [`SendError::Deadline`], or another send error if there is no connection.
    pub async fn wait_for_capacity(
        &self,
        channel: ChannelId,
        key: PartitionKey,
        bound: Bound,
        deadline: Deadline,
    ) -> Result<(), SendError> {
        let connection = self.connection(channel, key)?;
        connection.wait_for_capacity(bound, deadline).await
    }

    /// Returns the connection that `key` currently selects, opening it if needed. For services that
    /// must know which connection carried a message. When a send on it fails with [`Cause::Idle`],
    /// call this again.
    ///
    /// # Errors
    /// [`SendError`] when there is no connection and none can be opened now.
    pub fn path(&self, channel: ChannelId, key: PartitionKey) -> Result<ReturnPath, SendError> {
        self.connection(channel, key).map(|connection| ReturnPath(connection, Role::New))
    }

    fn connection(
        &self,
        channel: ChannelId,
        key: PartitionKey,
    ) -> Result<Arc<Connection>, SendError> {
        let slot = self.slot(channel, key)?;
        match slot.current.load_full() {
            Some(connection) => Ok(connection),
            None => self.open(slot),
        }
    }

    fn slot(&self, channel: ChannelId, key: PartitionKey) -> Result<&LinkSlot, SendError> {
        let slots = self.0.links.get(channel.index()).ok_or(SendError::UnknownChannel(channel))?;
        if let [only] = &**slots {
            return Ok(only);
        }
        let count = slots.len() as u64;
        let at = usize::try_from(key.0 % count).expect("below the number of links");
        Ok(&slots[at])
    }

    // ---- Methods used by the transport ----

    pub(crate) fn new(
        transport: &Arc<dyn PeerOwner>,
        node: NodeId,
        address: SocketAddr,
        is_added: bool,
    ) -> Self {
        let preferred = transport.config().node.name < node.name;
        let links = transport
            .config()
            .channels
            .iter()
            .zip(0..)
            .map(|(spec, channel)| {
                (0..spec.parallelism)
                    .map(|index| LinkSlot {
                        channel: ChannelId(channel),
                        index,
                        current: ArcSwapOption::empty(),
                        state: Mutex::new(LinkState {
                            link: Link::new(preferred),
                            undecided: Vec::new(),
                            is_dialling: false,
                            is_retiring: false,
                            retry_at: None,
                            backoff: transport.config().reconnect.backoff(),
                        }),
                        established: watch::Sender::new(false),
                    })
                    .collect()
            })
            .collect();
        Self(Arc::new(PeerInner {
            node,
            address: Mutex::new(address),
            transport: Arc::downgrade(transport),
            links,
            retired: Mutex::default(),
            unclosed: AtomicUsize::new(0),
            reachability: Mutex::new(Reachability::Unknown),
            holds: AtomicUsize::new(0),
            called_types: crate::rpc::CalledTypes::default(),
            is_permanent: AtomicBool::new(false),
            demand: Notify::new(),
            is_added: watch::Sender::new(is_added),
            is_released: AtomicBool::new(false),
            removed: watch::Sender::new(false),
            round_trip_nanos: AtomicU64::new(0),
            capabilities: AtomicU64::new(0),
        }))
    }

    /// Marks the peer as added by the user and sets its address.
    pub(crate) fn add(&self, address: SocketAddr) {
        *self.0.address.lock() = address;
        self.0.is_added.send_replace(true);
    }

    pub(crate) fn is_added(&self) -> bool {
        *self.0.is_added.borrow()
    }

    pub(crate) fn hold_permanently(&self) {
        self.0.is_permanent.store(true, Ordering::Release);
        self.0.demand.notify_one();
    }

    pub(crate) fn add_hold(&self) {
        if self.0.holds.fetch_add(1, Ordering::AcqRel) == 0 {
            self.0.demand.notify_one();
        }
    }

    pub(crate) fn remove_hold(&self) {
        self.0.holds.fetch_sub(1, Ordering::AcqRel);
    }

    /// Whether this side keeps the control channel connected. A peer that was not added counts as
    /// held, because only the failure of that channel removes it.
    pub(crate) fn is_held(&self) -> bool {
        self.0.holds.load(Ordering::Acquire) > 0
            || self.0.is_permanent.load(Ordering::Acquire)
            || !self.is_added()
    }

    /// Whether to dial the control channel: the peer is held, a message waits, or the connection
    /// broke and a dial must show whether the peer is down.
    pub(crate) fn needs_control(&self, slot: &LinkSlot) -> bool {
        self.is_held() || self.is_up() || slot.current.load().is_some()
    }

    pub(crate) fn is_relayed(&self) -> bool {
        self.0.links.iter().flatten().any(|slot| slot.relayed_connection().is_some())
    }

    /// Whether the peer is neither up nor down, and another channel to it is connected.
    pub(crate) fn has_only_other_channels(&self) -> bool {
        let is_unknown = *self.0.reachability.lock() == Reachability::Unknown;
        is_unknown && self.connections().iter().any(|connection| connection.is_open())
    }

    /// Waits until the need for the control channel may have changed. No dial would clear an
    /// earlier failure meanwhile, so the peer stops counting as down.
    pub(crate) async fn wait_for_demand(&self) {
        {
            let mut reachability = self.0.reachability.lock();
            if *reachability == Reachability::Down && !self.is_removed() {
                *reachability = Reachability::Unknown;
            }
        }
        self.0.demand.notified().await;
    }

    /// Waits until this node may dial the peer: its handshake succeeded, the user added it, or the
    /// handshake timed out. A peer known only from its own dial is not dialled back earlier,
    /// because its handshake is in progress. If it was just removed, dialling would also restore a
    /// connection that neither side wants.
    pub(crate) async fn wait_until_dialable(&self) {
        let Some(slot) = self.link(ChannelId::CONTROL, 0) else { return };
        let Some(within) = self.handshake_within() else { return };
        let mut established = slot.established.subscribe();
        let mut added = self.0.is_added.subscribe();
        tokio::select! {
            biased;
            _up = established.wait_for(|up| *up) => {}
            _added = added.wait_for(|added| *added) => {}
            () = tokio::time::sleep(within) => {}
        }
    }

    fn handshake_within(&self) -> Option<Duration> {
        Some(2 * self.transport()?.config().reconnect.connect_within)
    }

    fn transport(&self) -> Option<Arc<dyn PeerOwner>> {
        self.0.transport.upgrade()
    }

    pub(crate) fn link(&self, channel: ChannelId, index: u8) -> Option<&LinkSlot> {
        self.0.links.get(channel.index())?.get(usize::from(index))
    }

    pub(crate) fn release(&self) {
        self.0.is_released.store(true, Ordering::Relaxed);
        self.0.is_added.send_replace(false);
        self.0.demand.notify_one();
    }

    /// Whether the peer was released because it is leaving
    /// ([`Transport::release_peer`](crate::Transport::release_peer)). Messages in flight still
    /// arrive, but do not send it new work.
    #[must_use]
    pub fn is_released(&self) -> bool {
        self.0.is_released.load(Ordering::Relaxed)
    }

    pub(crate) fn is_removed(&self) -> bool {
        *self.0.removed.borrow()
    }

    pub(crate) fn removal(&self) -> watch::Receiver<bool> {
        self.0.removed.subscribe()
    }

    pub(crate) fn has_connections(&self) -> bool {
        self.0.unclosed.load(Ordering::SeqCst) > 0
    }

    pub(crate) fn connections(&self) -> Vec<Arc<Connection>> {
        if !self.has_connections() {
            return Vec::new();
        }
        let slots = self.0.links.iter().flat_map(|slots| slots.iter());
        let mut all: Vec<_> = slots.filter_map(|slot| slot.current.load_full()).collect();
        // After the slots, so that a connection that is being retired is not missed.
        for retired in self.0.retired.lock().iter() {
            if !all.iter().any(|other| Arc::ptr_eq(other, retired)) {
                all.push(Arc::clone(retired));
            }
        }
        all
    }

    pub(crate) fn set_capabilities(&self, capabilities: crate::Capabilities) {
        self.0.capabilities.store(capabilities.0, Ordering::Relaxed);
    }

    pub(crate) fn on_round_trip(&self, sample: Duration) {
        let sample = u64::try_from(sample.as_nanos()).unwrap_or(u64::MAX).max(1);
        let before = self.0.round_trip_nanos.load(Ordering::Relaxed);
        // The gain of 1/8 is TCP's (RFC 6298).
        let smoothed = if before == 0 { sample } else { before - before / 8 + sample / 8 };
        self.0.round_trip_nanos.store(smoothed, Ordering::Relaxed);
    }

    /// Returns the connection of `slot`, and starts opening one if there is none.
    pub(crate) fn open(&self, slot: &LinkSlot) -> Result<Arc<Connection>, SendError> {
        let not_connected = |cause| SendError::NotConnected { peer: self.node().clone(), cause };
        let Some(transport) = self.transport() else {
            return Err(not_connected(Cause::Closed));
        };
        if self.is_removed() {
            return Err(SendError::NotAPeer(self.node().clone()));
        }
        let mut state = slot.state.lock();
        if let Some(connection) = slot.current.load_full()
            && !connection.is_closed()
        {
            return Ok(connection);
        }
        if let Some((until, cause)) = &state.retry_at
            && transport.env().clock.now() < *until
        {
            return Err(not_connected(cause.clone()));
        }
        let connection = self.new_connection(&transport, slot);
        slot.current.store(Some(Arc::clone(&connection)));
        self.request_dial(transport, slot, &mut state);
        Ok(connection)
    }

    /// Starts a dial for the connection that waits in `slot`, unless its predecessor is retiring.
    fn request_dial(&self, transport: Arc<dyn PeerOwner>, slot: &LinkSlot, state: &mut LinkState) {
        if slot.channel == ChannelId::CONTROL {
            // The control channel is dialled by its own task, `dial::maintain`.
            self.0.demand.notify_one();
        } else if !state.is_dialling && !state.is_retiring {
            state.is_dialling = true;
            transport.dial(self.clone(), slot.channel, slot.index);
        }
    }

    /// Ends a lazy dial that produced a connection. If that has closed again and a message waits
    /// for the next one, dials anew.
    pub(crate) fn end_dial(&self, slot: &LinkSlot) {
        let mut state = slot.state.lock();
        state.is_dialling = false;
        let is_waiting = slot.current.load().as_ref().is_some_and(|it| it.number().is_none());
        if is_waiting && let Some(transport) = self.transport() {
            self.request_dial(transport, slot, &mut state);
        }
    }

    /// Takes an idle connection out of its slot, so that new messages wait for the next one.
    pub(crate) fn retire(&self, connection: &Arc<Connection>) {
        let Some(slot) = self.link(connection.channel, connection.index) else { return };
        let oldest = {
            let mut state = slot.state.lock();
            if !slot.contains(connection) {
                return;
            }
            state.is_retiring = true;
            let mut retired = self.0.retired.lock();
            retired.push(Arc::clone(connection));
            slot.current.store(None);
            (retired.len() > RETIRED_MAX).then(|| Arc::clone(&retired[0]))
        };
        if let Some(oldest) = oldest {
            oldest.close(Cause::Reset, None);
        }
    }

    /// Lets the next connection open, after both sides have retired `connection`.
    pub(crate) fn release_link(&self, connection: &Connection) {
        let Some(slot) = self.link(connection.channel, connection.index) else { return };
        let (Some(transport), Some(number)) = (self.transport(), connection.number()) else {
            return;
        };
        // One critical section, so that no effect below follows those of the next connection.
        let mut state = slot.state.lock();
        if connection.is_closed() || state.link.used() != Some(number) {
            return;
        }
        connection.is_released.store(true, Ordering::Release);
        state.link.on_ended(number, &mut Vec::new());
        if slot.channel == ChannelId::CONTROL && slot.index == 0 {
            let mut reachability = self.0.reachability.lock();
            if *reachability == Reachability::Up {
                *reachability = Reachability::Unknown;
                transport.on_peer_idle(self);
            }
        }
        slot.established.send_replace(false);
        self.end_retiring(transport, slot, &mut state);
    }

    fn end_retiring(&self, transport: Arc<dyn PeerOwner>, slot: &LinkSlot, state: &mut LinkState) {
        if std::mem::take(&mut state.is_retiring) && slot.current.load().is_some() {
            self.request_dial(transport, slot, state);
        }
    }

    fn new_connection(&self, transport: &Arc<dyn PeerOwner>, slot: &LinkSlot) -> Arc<Connection> {
        let spec = &transport.config().channels[slot.channel.index()];
        let frame_bytes_max = transport.config().limits.frame_bytes_max;
        self.0.unclosed.fetch_add(1, Ordering::SeqCst);
        Connection::new(
            transport.next_connection_id(),
            self.node().clone(),
            slot.channel,
            slot.index,
            Arc::<PeerInner>::downgrade(&self.0),
            Arc::clone(transport.env()),
            Bounds {
                backlog_bytes_max: spec.backlog_bytes_max,
                payload_bytes_max: spec.payload_bytes_max,
                frame_bytes_max: frame_bytes_max as usize,
                credit_bytes: u64::from(spec.credit_bytes),
            },
            spec.priority.turn_bytes(),
        )
    }

    /// Runs one tie-break step and applies the orders for other handshakes. Returns the order for
    /// `own`, and a receiver if that handshake must wait for a verdict.
    pub(crate) fn decide(
        &self,
        slot: &LinkSlot,
        own: ConnectionNumber,
        step: impl FnOnce(&mut Link, &mut Vec<LinkAction>),
    ) -> (Option<LinkAction>, Option<oneshot::Receiver<TieBreak>>) {
        let mut actions = Vec::new();
        let (mut mine, mut decision, mut replaced) = (None, None, None);
        {
            let mut state = slot.state.lock();
            step(&mut state.link, &mut actions);
            for action in actions {
                match action {
                    LinkAction::Welcome(number) | LinkAction::Hold(number) => {
                        debug_assert_eq!(number, own, "only the current dial is welcomed or held");
                        let (sender, receiver) = oneshot::channel();
                        state.undecided.retain(|(other, _)| *other != number);
                        state.undecided.push((number, sender));
                        (mine, decision) = (Some(action), Some(receiver));
                    }
                    LinkAction::RefuseDuplicate(number) | LinkAction::Use(number) => {
                        debug_assert_eq!(number, own, "only the current dial is answered");
                        state.undecided.retain(|(other, _)| *other != number);
                        mine = Some(action);
                    }
                    LinkAction::Confirm(number) | LinkAction::Drop(number) if number == own => {
                        mine = Some(action);
                    }
                    LinkAction::Confirm(number) => state.send_decision(number, TieBreak::Confirm),
                    LinkAction::Drop(number) => state.send_decision(number, TieBreak::Drop),
                    LinkAction::Replace(number) => replaced = Some(number),
                }
            }
        }
        if replaced.is_some()
            && let Some(old) = self.connections().iter().find(|it| it.number() == replaced)
        {
            old.close(Cause::Replaced, Some(CloseReason::Replaced));
        }
        (mine, decision)
    }

    /// Turns a completed handshake into the slot's connection and starts its reader and flusher.
    pub(crate) fn establish(
        &self,
        slot: &LinkSlot,
        number: ConnectionNumber,
        handshake: HandshakeIo,
        window: Window,
    ) {
        let Some(transport) = self.transport() else { return };
        let connection = {
            let mut state = slot.state.lock();
            state.retry_at = None;
            state.backoff.reset();
            if self.is_removed() || state.link.used() != Some(number) {
                return;
            }
            // The close of a retiring predecessor may still be under way.
            state.is_retiring = false;
            let opening = slot
                .current
                .load_full()
                .filter(|connection| connection.number().is_none() && !connection.is_closed());
            let connection = opening.unwrap_or_else(|| self.new_connection(&transport, slot));
            let HandshakeIo { stream, session, plain, is_relayed, .. } = handshake;
            connection.is_relayed.store(is_relayed, Ordering::Relaxed);
            let (half, socket) = stream.into_split();
            connection.attach(session, socket, number, window);
            slot.current.store(Some(Arc::clone(&connection)));
            // Both tasks end when the connection closes, so they need no cancellation.
            tokio::spawn(Arc::clone(&connection).flush_loop());
            transport.start_reader(self.clone(), Arc::clone(&connection), half, plain);
            connection
        };
        if slot.channel == ChannelId::CONTROL && slot.index == 0 {
            self.mark_up(&*transport);
        }
        transport.on_connection_up(&connection);
        // The connection may have closed or been released during setup.
        let state = slot.state.lock();
        if state.link.used() == Some(number) && !connection.is_closed() {
            slot.established.send_replace(true);
        }
        drop(state);
        tracing::debug!(peer = %self.node(), ?connection, "connection established");
    }

    fn mark_up(&self, transport: &dyn PeerOwner) {
        let before = std::mem::replace(&mut *self.0.reachability.lock(), Reachability::Up);
        if before != Reachability::Up {
            // The peer is reachable, so the other channels need not wait for their backoff.
            for slot in self.0.links.iter().flat_map(|slots| slots.iter()) {
                slot.state.lock().retry_at = None;
            }
            tracing::info!(peer = %self.node(), "peer up");
            transport.on_peer_up(self);
        }
    }

    /// Handles a failed dial of the peer's control channel.
    pub(crate) fn on_control_failed(&self, cause: &Cause) {
        // A peer that just dialled us on another channel is running, even if its advertised address
        // is unreachable. Its own dial of the control channel may be in progress.
        if !self.has_only_other_channels() {
            self.mark_down(cause);
        }
    }

    /// Marks the peer as unreachable, closes all its connections and emits `Down` once.
    pub(crate) fn mark_down(&self, cause: &Cause) {
        let before = std::mem::replace(&mut *self.0.reachability.lock(), Reachability::Down);
        if before == Reachability::Down {
            return;
        }
        tracing::info!(peer = %self.node(), %cause, "peer down");
        for connection in self.connections() {
            connection.close(cause.clone(), None);
        }
        if let Some(transport) = self.transport() {
            transport.on_peer_down(self, cause);
            transport.remove_unless_added(self);
        }
        self.0.demand.notify_one();
    }

    /// Closes all connections permanently with a goodbye frame. Emits `Down` unless the peer was
    /// already down.
    pub(crate) fn remove(&self, cause: &Cause) {
        self.0.removed.send_replace(true);
        // Set this first, so that closing the connections below does not emit `Down` as well.
        let before = std::mem::replace(&mut *self.0.reachability.lock(), Reachability::Down);
        for connection in self.connections() {
            connection.close(cause.clone(), Some(CloseReason::Closing));
        }
        if before != Reachability::Down
            && let Some(transport) = self.transport()
        {
            transport.on_peer_down(self, cause);
        }
    }

    pub(crate) fn on_connection_closed(&self, connection: &Arc<Connection>, cause: &Cause) {
        let Some(slot) = self.link(connection.channel, connection.index) else { return };
        let was_open = connection.number().is_some();
        let was_current = {
            let mut state = slot.state.lock();
            if let Some(number) = connection.number() {
                let mut actions = Vec::new();
                state.link.on_ended(number, &mut actions);
                for action in actions {
                    if let LinkAction::Confirm(number) = action {
                        state.send_decision(number, TieBreak::Confirm);
                    }
                }
            }
            self.0.retired.lock().retain(|other| !Arc::ptr_eq(other, connection));
            let is_current = slot.contains(connection);
            if is_current {
                slot.current.store(None);
            }
            // A concurrent send may have replaced it with a connection that is not yet established.
            // The link is down in that case too.
            let is_last = slot.current.load().as_ref().is_none_or(|next| next.number().is_none());
            is_last && !connection.is_released.load(Ordering::Acquire)
        };
        let Some(transport) = self.transport() else { return };
        transport.on_connection_closed(connection, was_open, cause);
        if was_current && was_open {
            // Decide whether the peer is down before waking the task that redials.
            if slot.channel == ChannelId::CONTROL && slot.index == 0 {
                if *cause == Cause::Closed {
                    slot.postpone(&*transport, cause);
                }
                self.on_control_lost(cause);
            }
            let mut state = slot.state.lock();
            slot.established.send_replace(false);
            self.end_retiring(transport, slot, &mut state);
        }
        if self.is_released() {
            self.0.demand.notify_one();
        }
    }

    /// Marks the peer down after a keepalive timeout, a deliberate close or a later incarnation.
    /// For other causes, the next dial decides.
    fn on_control_lost(&self, cause: &Cause) {
        match cause {
            Cause::Silent | Cause::Closed | Cause::Superseded => self.mark_down(cause),
            Cause::Reset
            | Cause::Refused
            | Cause::Unreachable
            | Cause::Idle
            | Cause::Replaced
            | Cause::Handshake(_)
            | Cause::Tls(_)
            | Cause::Malformed(_) => {}
        }
    }
}

impl LinkState {
    fn send_decision(&mut self, number: ConnectionNumber, decision: TieBreak) {
        if let Some(at) = self.undecided.iter().position(|(other, _)| *other == number) {
            // The handshake may have ended meanwhile. It then notifies the link itself.
            let _gave_up = self.undecided.swap_remove(at).1.send(decision);
        }
    }
}

impl LinkSlot {
    pub(crate) fn is_established(&self) -> bool {
        *self.established.borrow()
    }

    /// Returns the current connection, if it is relayed.
    pub(crate) fn relayed_connection(&self) -> Option<Arc<Connection>> {
        self.current.load_full().filter(|it| it.is_relayed.load(Ordering::Relaxed))
    }

    pub(crate) fn contains(&self, connection: &Arc<Connection>) -> bool {
        self.current.load().as_ref().is_some_and(|current| Arc::ptr_eq(current, connection))
    }

    /// Waits until the peer's last messages on a retiring connection have arrived. Accepting its
    /// next dial earlier would replace that connection and lose them.
    pub(crate) async fn wait_while_retiring(&self) {
        let mut established = self.established.subscribe();
        let is_retiring = || self.state.lock().is_retiring;
        while is_retiring() && established.changed().await.is_ok() {}
    }

    pub(crate) fn last(&self) -> Option<ConnectionNumber> {
        self.state.lock().link.last()
    }

    pub(crate) fn set_dialling(&self, is_dialling: bool) {
        self.state.lock().is_dialling = is_dialling;
    }

    /// Handles a failed handshake and resumes any dial that was waiting for it.
    pub(crate) fn on_ended(&self, number: ConnectionNumber) {
        let mut state = self.state.lock();
        let mut actions = Vec::new();
        state.link.on_ended(number, &mut actions);
        state.undecided.retain(|(other, _)| *other != number);
        for action in actions {
            if let LinkAction::Confirm(number) = action {
                state.send_decision(number, TieBreak::Confirm);
            }
        }
    }

    /// Postpones the next dial by the backoff delay.
    fn postpone(&self, transport: &dyn PeerOwner, cause: &Cause) {
        let mut state = self.state.lock();
        let delay = transport.next_delay(&mut state.backoff);
        state.retry_at = Some((transport.env().clock.now() + delay, cause.clone()));
    }

    /// The time remaining until the next dial is allowed.
    pub(crate) fn postponed_for(&self, now: Instant) -> Duration {
        let state = self.state.lock();
        state.retry_at.as_ref().map_or(Duration::ZERO, |(until, _)| *until - now)
    }

    /// Handles a failed dial: closes the connection that waits for it and postpones the next dial.
    pub(crate) fn on_dial_failed(&self, transport: &dyn PeerOwner, cause: &Cause) {
        self.postpone(transport, cause);
        let opening = self.current.load_full().filter(|connection| connection.number().is_none());
        if let Some(opening) = opening {
            opening.close(cause.clone(), None);
        }
    }
}
