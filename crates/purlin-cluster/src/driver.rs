//! The I/O loop that drives the failure detector.
//!
//! It feeds [`Swim`] with datagrams, control frames, the transport's events, discovered addresses
//! and time, and performs the resulting outputs. All protocol decisions are made in [`crate::swim`]
//! and [`crate::seeding`].

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use purlin_core::{Clock, Deadline, Instant, NodeId, WallTime, watch};
use purlin_net::{
    Cause, ChannelId, Contact, ContactError, Hold, Holds, Incoming, PartitionKey, PeerEvent,
    RefusalCode, Service, ServiceId, Transport, Urgency,
};
use tokio::{
    sync::{broadcast, mpsc, oneshot},
    task::JoinSet,
};

use crate::{
    discovery::{Discovery, DiscoveryError},
    flood::FloodLimit,
    overlay::Topology,
    piggyback::{self, Attachment, Piggyback},
    seed_errors::SeedErrors,
    seeding::Seeding,
    swim::{Event, Input, Meta, MetaError, Output, Path, State, Swim},
    view::ViewPublisher,
};

/// After this many consecutive packets, due timers and queued control frames are handled first.
const CONSECUTIVE_PACKETS_MAX: u32 = 32;

/// Membership packets on the control channel.
pub(crate) const SERVICE: ServiceId = ServiceId(2);
/// The capacity of the control frame queue. It carries little besides full syncs and announcements,
/// so it fills only if the loop is stalled. Dropped frames are sent again.
pub(crate) const FRAMES_MAX: usize = 1_024;
/// The maximum number of concurrent contacts to down members. Others wait for their next retry.
const RECONTACTS_MAX: usize = 8;
/// How long a contact may take. Longer than a TLS handshake on a loaded machine, short enough that
/// a black-holed address is retried soon.
const CONTACT_WITHIN: Duration = Duration::from_secs(2);
/// How often round trips in the view and the metrics are refreshed.
const REFRESH: Duration = Duration::from_secs(1);
/// A large cluster waits one such period per [`BATCH_ABOVE`] members, up to this many.
const REFRESH_PERIODS_MAX: usize = 5;
/// Views of more members than this are published in batches, because each is a copy of all members.
const BATCH_ABOVE: usize = 64;
/// The pause between two such views, per member: 50 ms at 1,000 members.
const BATCH_PER_MEMBER: Duration = Duration::from_micros(50);

/// A request to the membership loop.
pub(crate) enum Command {
    /// Change this node's metadata.
    Meta(Box<dyn FnOnce(&mut Meta) + Send>, oneshot::Sender<Result<(), MetaError>>),
    /// Send this node's metadata to all members. Replies when all have acknowledged it.
    Announce(oneshot::Sender<()>),
    /// Leave the cluster. Replies when all members have acknowledged it.
    Leave(oneshot::Sender<()>),
    /// Remove a member that is down or has left. Replies `false` if it is alive or suspect.
    Forget(NodeId, oneshot::Sender<bool>),
    /// Attach this protocol to datagrams.
    Piggyback(Weak<dyn Piggyback>),
    /// End the loop.
    Stop,
}

/// Hands control frames to the loop.
pub(crate) struct FrameForwarder {
    pub(crate) frames: mpsc::Sender<(NodeId, Bytes)>,
    pub(crate) floods: Arc<Mutex<FloodLimit>>,
    pub(crate) clock: Arc<dyn Clock>,
}

impl Service for FrameForwarder {
    fn on_frame(&self, frame: Incoming<'_>) {
        let from = frame.peer().node();
        if admits(&self.floods, self.clock.now(), from)
            && self.frames.try_send((from.clone(), frame.to_bytes())).is_err()
        {
            metrics::counter!("purlin_cluster_frames_dropped_total").increment(1);
        }
    }
}

fn admits(floods: &Mutex<FloodLimit>, now: Instant, from: &NodeId) -> bool {
    let is_admitted = floods.lock().admits(now, &from.name);
    if !is_admitted {
        metrics::counter!("purlin_cluster_packets_throttled_total").increment(1);
    }
    is_admitted
}

/// Why an address was contacted.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ContactReason {
    Seed,
    Down,
}

pub(crate) type ContactResult = (ContactReason, SocketAddr, Result<Contact, ContactError>);

/// The event that woke the loop.
enum LoopEvent {
    Command(Option<Command>),
    Frame(NodeId, Bytes),
    Datagram(NodeId, SocketAddr, Bytes),
    Peer(Result<PeerEvent, broadcast::error::RecvError>),
    Contacted(ContactResult),
    Discovered(Result<BTreeSet<SocketAddr>, DiscoveryError>),
    Timer,
}

pub(crate) struct Driver {
    pub(crate) swim: Swim,
    pub(crate) seeding: Seeding,
    pub(crate) publisher: Arc<ViewPublisher>,
    pub(crate) transport: Transport,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) discovery: Box<dyn Discovery>,
    pub(crate) seed_errors: Arc<SeedErrors>,
    pub(crate) superseded: watch::Sender<bool>,
    pub(crate) commands: mpsc::Receiver<Command>,
    pub(crate) frames: mpsc::Receiver<(NodeId, Bytes)>,
    pub(crate) floods: Arc<Mutex<FloodLimit>>,
    pub(crate) peer_events: broadcast::Receiver<PeerEvent>,
    pub(crate) contacts: JoinSet<ContactResult>,
    pub(crate) announced: Option<oneshot::Sender<()>>,
    pub(crate) piggyback: Option<Weak<dyn Piggyback>>,
    /// Packets received since timers and queued control frames were last checked.
    pub(crate) consecutive_packets: u32,
    pub(crate) refresh_at: Instant,
    pub(crate) idle_after: Duration,
    pub(crate) neighbours: Holds,
    /// Keeps the nodes that a contact found connected, until they are reachable members.
    pub(crate) contacted: BTreeMap<NodeId, Hold>,
    /// The events since the last view; `None` if the view has not changed.
    pub(crate) unpublished: Option<Vec<Event>>,
    /// The earliest time for the next view.
    pub(crate) publish_at: Instant,
}

impl Driver {
    pub(crate) async fn run(mut self) {
        let mut out = Vec::new();
        self.check_offer();
        // The transport listens before the membership starts.
        self.meet_connected_peers(self.clock.now(), &mut out);
        out.drain(..).for_each(|output| self.perform(output));
        loop {
            self.contact_seeds();
            let next = self.wait().await;
            let now = self.clock.now();
            match next {
                LoopEvent::Command(None | Some(Command::Stop)) => break,
                LoopEvent::Command(Some(command)) => self.command(now, command, &mut out),
                LoopEvent::Frame(from, bytes) => {
                    self.publisher.record_received(now);
                    let (addr, path) = (None, Path::Control);
                    let packet = Input::Packet { from, addr, path, bytes: &bytes };
                    self.swim.step(now, packet, &mut out);
                }
                LoopEvent::Datagram(from, ..) if !admits(&self.floods, now, &from) => {}
                LoopEvent::Datagram(from, addr, bytes) => {
                    let (attachment, packet) = piggyback::split(&bytes);
                    if let Some(piggyback) = self.piggyback() {
                        piggyback.incoming(&from, attachment);
                    }
                    let Some(bytes) = packet else { continue };
                    self.publisher.record_received(now);
                    let (addr, path) = (Some(addr), Path::Datagram);
                    let packet = Input::Packet { from, addr, path, bytes };
                    self.swim.step(now, packet, &mut out);
                }
                LoopEvent::Peer(event) => self.peer_event(now, event, &mut out),
                LoopEvent::Contacted(contacted) => self.contacted(now, contacted, &mut out),
                LoopEvent::Discovered(list) => self.discovered(now, list),
                LoopEvent::Timer => self.swim.step(now, Input::Woke, &mut out),
            }
            for output in out.drain(..) {
                self.perform(output);
            }
            if now >= self.next_view_at() {
                self.publish(now);
            }
        }
        if self.unpublished.is_some() {
            self.publish(self.clock.now());
        }
        self.publisher.close();
        tracing::debug!(node = %self.swim.node(), "membership stopped");
    }

    fn next_view_at(&self) -> Instant {
        match self.unpublished {
            Some(_) => self.refresh_at.min(self.publish_at),
            None => self.refresh_at,
        }
    }

    async fn wait(&mut self) -> LoopEvent {
        let mut wake = self.swim.wake_at().min(self.next_view_at());
        if let Some(at) = self.seeding.wake_at() {
            wake = wake.min(at);
        }
        let now = self.clock.now();
        if self.consecutive_packets >= CONSECUTIVE_PACKETS_MAX {
            self.consecutive_packets = 0;
            if wake <= now {
                return LoopEvent::Timer;
            }
            if let Ok((from, bytes)) = self.frames.try_recv() {
                return LoopEvent::Frame(from, bytes);
            }
        }
        let sleep = tokio::time::sleep(wake - now);
        let datagrams = self.transport.datagrams();
        tokio::select! {
            // Local events come first, because they are rare. Packets follow, probes before control
            // frames. The timer comes last, so that an ack that has already arrived is processed
            // before its probe times out. The counter above stops a packet flood from starving the
            // timer and the frames.
            biased;
            command = self.commands.recv() => LoopEvent::Command(command),
            event = self.peer_events.recv() => LoopEvent::Peer(event),
            Some(Ok(contacted)) = self.contacts.join_next() => LoopEvent::Contacted(contacted),
            list = self.discovery.next() => LoopEvent::Discovered(list),
            (from, addr, bytes) = datagrams.recv() => {
                self.consecutive_packets += 1;
                LoopEvent::Datagram(from, addr, bytes)
            }
            Some((from, bytes)) = self.frames.recv() => {
                self.consecutive_packets += 1;
                LoopEvent::Frame(from, bytes)
            }
            () = sleep => {
                self.consecutive_packets = 0;
                LoopEvent::Timer
            }
        }
    }

    fn command(&mut self, now: Instant, command: Command, out: &mut Vec<Output>) {
        // The caller expects its change in the next view that it reads.
        self.publish_at = now;
        match command {
            Command::Meta(change, done) => {
                let mut meta = self.swim.meta().as_ref().clone();
                change(&mut meta);
                let checked = meta.check();
                if checked.is_ok() {
                    self.swim.step(now, Input::Meta(meta), out);
                    self.check_offer();
                }
                // The caller may have stopped waiting; the change applies anyway.
                done.send(checked).ok();
            }
            Command::Announce(done) => {
                self.announced = Some(done);
                self.swim.step(now, Input::Announce, out);
            }
            Command::Leave(done) => {
                self.announced = Some(done);
                self.swim.step(now, Input::Leave, out);
            }
            Command::Forget(node, done) => {
                let is_removed = self.swim.forget(&node, out);
                // Publish first, so that the caller's next view lacks the member.
                self.publish(now);
                done.send(is_removed).ok();
            }
            Command::Piggyback(piggyback) => self.piggyback = Some(piggyback),
            Command::Stop => {}
        }
    }

    fn check_offer(&self) {
        if self.swim.own_offer().is_none() {
            tracing::warn!(
                "this node's metadata has no room to announce the overlay, so the cluster stays a full mesh: remove a label"
            );
        }
    }

    fn peer_event(
        &mut self,
        now: Instant,
        event: Result<PeerEvent, broadcast::error::RecvError>,
        out: &mut Vec<Output>,
    ) {
        let input = match event {
            Ok(PeerEvent::Up { peer }) => Input::Met { node: peer.node().clone() },
            Ok(PeerEvent::Down { peer, cause: Cause::Refused }) => Input::Refused { node: peer },
            Ok(PeerEvent::Down { peer, .. }) => Input::Silent { node: peer },
            Ok(PeerEvent::HandshakeRefused { by_us: false, reason, .. })
                if reason.code == RefusalCode::Superseded =>
            {
                Input::Outlived
            }
            Ok(_) => return,
            Err(broadcast::error::RecvError::Lagged(missed)) => {
                tracing::warn!(missed, "membership fell behind the transport's events");
                return self.meet_connected_peers(now, out);
            }
            Err(broadcast::error::RecvError::Closed) => return,
        };
        self.swim.step(now, input, out);
    }

    fn meet_connected_peers(&mut self, now: Instant, out: &mut Vec<Output>) {
        for peer in self.transport.peers().into_iter().filter(purlin_net::Peer::is_up) {
            self.swim.step(now, Input::Met { node: peer.node().clone() }, out);
        }
    }

    fn contacted(&mut self, now: Instant, contacted: ContactResult, out: &mut Vec<Output>) {
        let (reason, addr, result) = contacted;
        if matches!(reason, ContactReason::Seed) {
            if self.seeding.contacted(now, addr, result.is_ok())
                && let Err(error) = &result
            {
                tracing::warn!(
                    seed = %addr,
                    cause = %error.cause,
                    "no node can be reached at this seed address: start one there, or remove the address from `cluster.seeds`"
                );
            }
            self.seed_errors.contact(addr, result.as_ref().err());
        }
        if let Ok(contact) = result {
            self.swim.step(
                now,
                Input::Contacted { node: contact.node, addr: contact.advertise },
                out,
            );
        }
    }

    fn discovered(&mut self, now: Instant, list: Result<BTreeSet<SocketAddr>, DiscoveryError>) {
        match list {
            Ok(addrs) => {
                tracing::debug!(?addrs, discovery = self.discovery.describe(), "discovered");
                self.seeding.replace(now, &addrs);
                self.seed_errors.discovered(&addrs, self.transport.local_addr());
            }
            Err(error) => {
                tracing::warn!(%error, "discovery failed");
                metrics::counter!("purlin_cluster_discovery_errors_total").increment(1);
                self.seed_errors.discovery(&error);
            }
        }
    }

    fn contact_seeds(&mut self) {
        let now = self.clock.now();
        if self.seeding.wake_at().is_none_or(|at| at > now) {
            return;
        }
        let view = self.publisher.view();
        let mut occupied: BTreeSet<_> = view.alive().map(|it| it.meta.cluster_addr).collect();
        occupied.insert(self.transport.local_addr());
        self.seeding.chance = self.swim.contact_chance();
        for addr in self.seeding.due(now, &occupied) {
            self.contact(ContactReason::Seed, addr);
        }
    }

    fn contact(&mut self, reason: ContactReason, addr: SocketAddr) {
        let transport = self.transport.clone();
        let deadline = Deadline::after(self.clock.now(), CONTACT_WITHIN);
        self.contacts.spawn(async move {
            let result = transport.contact(addr, deadline).await;
            (reason, addr, result)
        });
    }

    fn perform(&mut self, output: Output) {
        match output {
            Output::Send { to, addr, path, bytes } => self.send(&to, addr, path, &bytes),
            Output::Event(event) => self.unpublished.get_or_insert_default().push(event),
            Output::Changed => {
                self.unpublished.get_or_insert_default();
            }
            Output::Keep { node, addr } => self.add_peer(node, addr),
            Output::Release { node } => self.transport.release_peer(&node),
            Output::Forget { node } => self.transport.remove_peer(&node),
            Output::Recontact { addr, .. } => {
                if self.contacts.len() < RECONTACTS_MAX {
                    self.contact(ContactReason::Down, addr);
                }
            }
            Output::Announced => {
                if let Some(done) = self.announced.take() {
                    done.send(()).ok();
                }
            }
            Output::Superseded => {
                tracing::error!(node = %self.swim.node(), "another incarnation of this node is in the cluster");
                self.superseded.send_replace(true);
            }
        }
    }

    /// Adds a peer. A reachable member is dialled once a view makes it a neighbour.
    fn add_peer(&mut self, node: NodeId, addr: SocketAddr) {
        match self.transport.add_peer_on_demand(node.clone(), addr) {
            Ok(_) if self.swim.is_reachable(&node) => {}
            Ok(peer) => drop(self.contacted.insert(node, peer.hold())),
            Err(error) => tracing::warn!(%node, %error, "cannot add the member as a peer"),
        }
    }

    /// Sends a packet. The protocol tolerates loss, so errors are only counted.
    fn send(&self, to: &NodeId, addr: Option<SocketAddr>, path: Path, bytes: &[u8]) {
        let sent = match (path, addr) {
            (Path::Datagram, Some(addr)) => self.send_datagram(to, addr, bytes),
            (Path::Datagram, None) => false,
            (Path::Control, _) => self.transport.peer(to).is_some_and(|peer| {
                (peer.is_up() || (self.publisher.overlay().is_on() && !peer.is_down()))
                    && peer
                        .send(
                            ChannelId::CONTROL,
                            SERVICE,
                            PartitionKey::ZERO,
                            Urgency::Now,
                            |buf| {
                                buf.put(bytes);
                            },
                        )
                        .is_ok()
            }),
        };
        if !sent {
            metrics::counter!("purlin_cluster_packets_unsent_total").increment(1);
        }
    }

    /// Sends `packet` with its attachment. Returns whether the packet was sent.
    fn send_datagram(&self, to: &NodeId, addr: SocketAddr, packet: &[u8]) -> bool {
        let send = |payload: &[u8]| self.transport.datagrams().send(to, addr, payload).is_ok();
        match self.piggyback().map(|it| it.outgoing(to, piggyback::space_beside(packet))) {
            Some(Attachment::Bytes(bytes)) => send(&piggyback::join(&bytes, packet)),
            Some(Attachment::Offer) => {
                send(&piggyback::offer(packet));
                send(packet)
            }
            Some(Attachment::None) | None => send(packet),
        }
    }

    fn piggyback(&self) -> Option<Arc<dyn Piggyback>> {
        self.piggyback.as_ref()?.upgrade()
    }

    fn publish(&mut self, now: Instant) {
        let events = self.unpublished.take().unwrap_or_default();
        for event in &events {
            tracing::info!(node = %event.node(), what = event.as_str(), ?event, "membership");
            metrics::counter!("purlin_cluster_events_total", "event" => event.as_str())
                .increment(1);
        }
        let wall: WallTime = self.clock.wall();
        let (snapshots, topology) = (self.swim.snapshots(), self.swim.topology());
        let members = snapshots.len();
        if members > BATCH_ABOVE {
            self.publish_at = now + BATCH_PER_MEMBER * u32::try_from(members).unwrap_or(u32::MAX);
        }
        if topology != self.publisher.overlay().topology {
            tracing::info!(?topology, "the topology of the cluster changed");
            self.transport.set_overlay((topology != Topology::Mesh).then_some(self.idle_after));
        }
        self.publisher.missed_members.store(self.swim.missed_members, Ordering::Relaxed);
        if self.publisher.publish(wall, snapshots, topology, events) {
            self.hold_neighbours();
        }
        if now >= self.refresh_at {
            let periods = (members / BATCH_ABOVE).clamp(1, REFRESH_PERIODS_MAX);
            self.refresh_at = now + now.until_tick(REFRESH * u32::try_from(periods).unwrap_or(1));
            self.report();
        }
    }

    fn hold_neighbours(&mut self) {
        let overlay = self.publisher.overlay();
        self.neighbours.set(&self.transport, &overlay.neighbours);
        let (swim, transport) = (&mut self.swim, &self.transport);
        self.contacted.retain(|node, _| !swim.is_reachable(node) && transport.peer(node).is_some());
        let names = overlay.neighbours.iter().map(|node| node.name.clone());
        swim.set_neighbours(overlay.is_on().then(|| names.collect()));
    }

    fn report(&self) {
        if !self.transport.config().sets_gauges {
            return;
        }
        let overlay = self.publisher.overlay();
        let view = &overlay.view;
        let neighbours = u32::try_from(overlay.neighbours.len()).unwrap_or(u32::MAX);
        metrics::gauge!("purlin_cluster_neighbours").set(neighbours);
        metrics::gauge!("purlin_cluster_overlay").set(u8::from(overlay.is_on()));
        for state in [State::Alive, State::Suspect, State::Down, State::Left] {
            let count = view.members.iter().filter(|m| m.state == state).count();
            let count = u32::try_from(count).unwrap_or(u32::MAX);
            metrics::gauge!("purlin_cluster_members", "state" => state.as_str()).set(count);
        }
        let counters = self.swim.counters();
        for (name, value) in [
            ("purlin_cluster_packets_sent_total", counters.packets_sent),
            ("purlin_cluster_packets_received_total", counters.packets_received),
            ("purlin_cluster_packets_malformed_total", counters.malformed),
            ("purlin_cluster_pings_total", counters.pings),
            ("purlin_cluster_ping_requests_total", counters.ping_requests),
            ("purlin_cluster_probes_failed_total", counters.probes_failed),
            ("purlin_cluster_refutations_total", counters.refutations),
            ("purlin_cluster_objections_total", counters.objections),
            ("purlin_cluster_stalls_total", counters.stalls),
            ("purlin_cluster_syncs_total", counters.syncs),
            ("purlin_cluster_members_refused_total", counters.refused_members),
        ] {
            metrics::counter!(name).absolute(value);
        }
        metrics::gauge!("purlin_cluster_local_health_score").set(counters.local_health);
    }
}
