//! The I/O loop that drives the failure detector.
//!
//! It feeds [`Swim`] with datagrams, control frames, the transport's events, discovered addresses
//! and time, and performs the resulting outputs. All protocol decisions are made in [`crate::swim`]
//! and [`crate::seeding`].

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use purlin_core::{Clock, Deadline, Instant, NodeId, WallTime, watch};
use purlin_net::{
    Cause, ChannelId, Contact, ContactError, Incoming, PartitionKey, PeerEvent, RefusalCode,
    Service, ServiceId, Transport, Urgency,
};
use tokio::{
    sync::{broadcast, mpsc, oneshot},
    task::JoinSet,
};

use crate::{
    discovery::{Discovery, DiscoveryError},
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
pub(crate) struct FrameForwarder(pub(crate) mpsc::Sender<(NodeId, Bytes)>);

impl Service for FrameForwarder {
    fn on_frame(&self, frame: Incoming<'_>) {
        let packet = (frame.peer().node().clone(), frame.to_bytes());
        if self.0.try_send(packet).is_err() {
            metrics::counter!("purlin_cluster_frames_dropped_total").increment(1);
        }
    }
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
    pub(crate) peer_events: broadcast::Receiver<PeerEvent>,
    pub(crate) contacts: JoinSet<ContactResult>,
    pub(crate) announced: Option<oneshot::Sender<()>>,
    pub(crate) piggyback: Option<Weak<dyn Piggyback>>,
    /// Packets received since timers and queued control frames were last checked.
    pub(crate) consecutive_packets: u32,
    pub(crate) refresh_at: Instant,
}

impl Driver {
    pub(crate) async fn run(mut self) {
        let mut out = Vec::new();
        let mut events = Vec::new();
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
            let mut changed = now >= self.refresh_at;
            for output in out.drain(..) {
                changed |= self.perform(output, &mut events);
            }
            if changed {
                self.publish(now, std::mem::take(&mut events));
            }
        }
        self.publisher.close();
        tracing::debug!(node = %self.swim.node(), "membership stopped");
    }

    async fn wait(&mut self) -> LoopEvent {
        let mut wake = self.swim.wake_at().min(self.refresh_at);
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
        match command {
            Command::Meta(change, done) => {
                let mut meta = self.swim.meta().as_ref().clone();
                change(&mut meta);
                let checked = meta.check();
                if checked.is_ok() {
                    self.swim.step(now, Input::Meta(meta), out);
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
                self.publish(now, Vec::new());
                done.send(is_removed).ok();
            }
            Command::Piggyback(piggyback) => self.piggyback = Some(piggyback),
            Command::Stop => {}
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
                for peer in self.transport.peers().into_iter().filter(purlin_net::Peer::is_up) {
                    self.swim.step(now, Input::Met { node: peer.node().clone() }, out);
                }
                return;
            }
            Err(broadcast::error::RecvError::Closed) => return,
        };
        self.swim.step(now, input, out);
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
        let here = self.swim.snapshots().into_iter().filter(|s| s.state == State::Alive);
        let mut occupied: BTreeSet<_> = here.map(|s| s.meta.cluster_addr).collect();
        occupied.insert(self.transport.local_addr());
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

    /// Performs one output. Returns `true` if the view changed.
    fn perform(&mut self, output: Output, events: &mut Vec<Event>) -> bool {
        match output {
            Output::Send { to, addr, path, bytes } => {
                self.send(&to, addr, path, &bytes);
                false
            }
            Output::Event(event) => {
                events.push(event);
                true
            }
            Output::Changed => true,
            Output::Keep { node, addr } => {
                if let Err(error) = self.transport.add_peer(node.clone(), addr) {
                    tracing::warn!(%node, %error, "cannot add the member as a peer");
                }
                false
            }
            Output::Release { node } => {
                self.transport.release_peer(&node);
                false
            }
            Output::Forget { node } => {
                self.transport.remove_peer(&node);
                false
            }
            Output::Recontact { addr, .. } => {
                if self.contacts.len() < RECONTACTS_MAX {
                    self.contact(ContactReason::Down, addr);
                }
                false
            }
            Output::Announced => {
                if let Some(done) = self.announced.take() {
                    done.send(()).ok();
                }
                false
            }
            Output::Superseded => {
                tracing::error!(node = %self.swim.node(), "a later incarnation of this node is in the cluster");
                self.superseded.send_replace(true);
                false
            }
        }
    }

    /// Sends a packet. The protocol tolerates loss, so errors are only counted.
    fn send(&self, to: &NodeId, addr: Option<SocketAddr>, path: Path, bytes: &[u8]) {
        let sent = match (path, addr) {
            (Path::Datagram, Some(addr)) => self.send_datagram(to, addr, bytes),
            (Path::Datagram, None) => false,
            (Path::Control, _) => self.transport.peer(to).is_some_and(|peer| {
                peer.is_up()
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

    fn publish(&mut self, now: Instant, events: Vec<Event>) {
        for event in &events {
            tracing::info!(node = %event.node(), what = event.as_str(), ?event, "membership");
            metrics::counter!("purlin_cluster_events_total", "event" => event.as_str())
                .increment(1);
        }
        let wall: WallTime = self.clock.wall();
        self.publisher.publish(wall, self.swim.snapshots(), events);
        if now >= self.refresh_at {
            self.refresh_at = now + REFRESH;
            self.report();
        }
    }

    fn report(&self) {
        let view = self.publisher.view();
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
