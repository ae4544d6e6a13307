//! Membership and failure detection: SWIM with Lifeguard, as a pure state machine: no sockets, no
//! clock, no tasks.
//!
//! All-to-all heartbeats cause traffic that is quadratic in the cluster size, and mistake one
//! broken link for a failed node. SWIM probes one member at a time, falls back to indirect probes
//! through other members (helpers), and piggybacks membership updates on the probes. This
//! implementation adds:
//!
//! - **Local health** (Lifeguard): a node lengthens its own timeouts when helpers do not reply or
//!   when it is suspected. Time during which this process was stalled does not count towards any
//!   timeout.
//! - **Several independent observers**: a node declares a suspect down only if its own probe
//!   failed, never on a gossiped suspicion alone. A few members, the same on every node, probe the
//!   suspect independently. Their confirmations shorten the suspicion timeout.
//! - **Fast refutation**: the suspect is notified first, and a node that sends an already refuted
//!   update receives the correction in the reply.
//! - **Two paths**: probes use datagrams, and their last attempt also uses the control channel. A
//!   member is not marked down if only TCP or only UDP is blocked.
//!
//! [`Swim`] receives events with the current time ([`Input`]) and returns actions ([`Output`]). Two
//! loops run it: the driver in production and the simulator in the tests.
//!
//! In reading order: [`config`](Config), `member` (states and their order), `wire`, `updates`
//! (applying updates), `probing`, `suspicion`, `health`, `dissemination`, `exchange`.
//!
//! # Source
//! Das, Gupta, Motivala 2002 (SWIM); Dadgar, Phillips, Currey 2017 (Lifeguard); Suresh et al.
//! 2018 (Rapid) for the idea of several observers per member. We differ from SWIM in that a
//! `Down` member of the same incarnation may refute, see
//! `docs/decisions/0002-down-is-refutable.md`.

mod config;
mod dissemination;
mod exchange;
mod health;
mod member;
mod probing;
mod suspicion;
mod updates;
pub(crate) mod wire;

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use purlin_core::{Incarnation, Instant, NodeId, NodeName, Rng};

pub use config::{
    Config, ConfigBuilder, ConfigError, LOCAL_HEALTH_MAX, SMALL_CLUSTER, TOMBSTONES_MAX,
};
use dissemination::{GossipQueue, UpdateKind};
use exchange::{Announcement, PacketSource};
use health::{LocalHealth, RunningTime};
use member::{Census, Member, Status, Tombstones};
pub use member::{
    DownReason, LABELS_MAX, META_BYTES_MAX, META_TEXT_BYTES_MAX, Meta, MetaError, ROLES_MAX,
    Refutation, State,
};
use probing::{Probe, Purpose, Relay};

use crate::overlay::{Topology, offer::Offer};

#[doc(hidden)]
#[allow(deprecated, reason = "keeps the released path")]
pub use crate::deprecated::Why;

#[doc(hidden)]
#[allow(deprecated, reason = "keeps the released path")]
pub use crate::deprecated::Sighting;

/// The network path that carries the packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Path {
    /// An encrypted datagram, which may be lost, duplicated or delayed.
    Datagram,
    /// The `control` channel, which is ordered while its connection stays open.
    Control,
}

/// An input to the failure detector.
#[derive(Debug, Clone)]
pub enum Input<'a> {
    /// The timer from the last [`Swim::wake_at`] fired. Early or repeated wake-ups are harmless.
    Woke,
    /// A packet from `from`, whose identity the transport has authenticated.
    Packet {
        /// The sender.
        from: NodeId,
        /// The source address of a datagram, used to notify a non-member that its incarnation is
        /// stale.
        addr: Option<SocketAddr>,
        /// The path that the packet arrived on.
        path: Path,
        /// The packet's bytes, which may be malformed.
        bytes: &'a [u8],
    },
    /// A contact to a seed's or down member's address `addr` found and authenticated `node`.
    Contacted {
        /// The node that listens at the address.
        node: NodeId,
        /// The node's address.
        addr: SocketAddr,
    },
    /// The control channel to `node` is connected, regardless of which side dialled.
    Met {
        /// The node at the other end of the channel.
        node: NodeId,
    },
    /// A node's address refuses connections. If the control channel was connected before, this
    /// proves that the process has exited. Otherwise the address may just be wrong.
    Refused {
        /// The node that was dialled.
        node: NodeId,
    },
    /// The control channel to a node closed or timed out. This starts a probe but does not mark the
    /// node down.
    Silent {
        /// The node at the other end of the channel.
        node: NodeId,
    },
    /// A member refused a connection because it knows a later incarnation of this node.
    Outlived,
    /// Replace this node's metadata.
    Meta(Meta),
    /// Send this node's state and metadata to all members until they acknowledge it.
    Announce,
    /// Leave the cluster. This incarnation becomes `Left` permanently.
    Leave,
}

/// An action for the driver. Actions must be performed in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send a packet. The protocol tolerates its loss.
    Send {
        /// The recipient: exactly this incarnation.
        to: NodeId,
        /// The recipient's address. `None` if the packet must use an existing connection, as for a
        /// node that is not yet a member.
        addr: Option<SocketAddr>,
        /// The network path that carries the packet.
        path: Path,
        /// The packet.
        bytes: Vec<u8>,
    },
    /// The view changed; publish this event.
    Event(Event),
    /// The view changed without an event.
    Changed,
    /// Make this node a peer. A node that is not a reachable member must be connected at once.
    Keep {
        /// The member to connect to.
        node: NodeId,
        /// The member's address.
        addr: SocketAddr,
    },
    /// Open no new connections to this member. Existing connections stay open for messages in
    /// flight.
    Release {
        /// The member to stop dialling.
        node: NodeId,
    },
    /// Close connections to this member and open no new ones.
    Forget {
        /// The member to disconnect.
        node: NodeId,
    },
    /// Contact the address of a down member to find out which node listens there now.
    Recontact {
        /// The member that is down.
        node: NodeId,
        /// The member's last known address.
        addr: SocketAddr,
    },
    /// Every member that can be reached has confirmed the last [`Input::Announce`] or
    /// [`Input::Leave`].
    Announced,
    /// A later incarnation of this node exists, so this incarnation is no longer a member.
    Superseded,
}

/// How the view changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// This node learned of a new member.
    Joined {
        /// The new member.
        node: NodeId,
    },
    /// A member became suspect because a probe of it failed.
    Suspected {
        /// The suspect member.
        node: NodeId,
        /// The first member that reported the suspicion, if known.
        by: Option<NodeName>,
    },
    /// A member refuted its suspect or down state.
    Refuted {
        /// The member that refuted.
        node: NodeId,
        /// The member's previous state.
        was: State,
    },
    /// A member is unreachable and was marked down.
    Down {
        /// The member that is down.
        node: NodeId,
        /// Why the member was marked down.
        why: DownReason,
    },
    /// A member left the cluster.
    Left {
        /// The member that left.
        node: NodeId,
    },
    /// A member changed its metadata.
    MetaChanged {
        /// The member whose metadata changed.
        node: NodeId,
    },
    /// A member started draining. Also reported as [`Event::MetaChanged`].
    Draining {
        /// The draining member.
        node: NodeId,
    },
}

/// The failure detector's counters. All are monotonic except `local_health`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    /// Packets passed to the driver for sending.
    pub packets_sent: u64,
    /// Packets received, including malformed ones.
    pub packets_received: u64,
    /// Packets dropped as malformed or of another version.
    pub malformed: u64,
    /// Stale membership updates received.
    pub stale: u64,
    /// Pings sent for this node's own probes.
    pub pings: u64,
    /// Indirect ping requests sent to helpers.
    pub ping_requests: u64,
    /// Probes that got no answer in all their attempts.
    pub probes_failed: u64,
    /// Acks for pings that are no longer tracked.
    pub late_answers: u64,
    /// Times this node refuted a report that it was suspect, down or had left.
    pub refutations: u64,
    /// `Down` updates not accepted because this node had just received a packet from the member.
    pub objections: u64,
    /// Stalls of this process that were detected.
    pub stalls: u64,
    /// Full syncs we started.
    pub syncs: u64,
    /// Members refused because of invalid metadata or the `members_max` limit.
    pub refused_members: u64,
    /// The local health score now: 0 is healthy, [`LOCAL_HEALTH_MAX`] is worst.
    pub local_health: u32,
}

/// A member as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberSnapshot {
    /// The member's name and incarnation.
    pub node: NodeId,
    /// The member's state in this node's view.
    pub state: State,
    /// Why the member is down; `None` in other states.
    pub why: Option<DownReason>,
    /// The member's refutation counter.
    pub refutation: Refutation,
    /// The member's metadata.
    pub meta: Arc<Meta>,
    /// The version of `meta`.
    pub meta_version: u32,
    /// Smoothed round trip of direct probes, once measured.
    pub rtt: Option<Duration>,
    /// The members whose probes of this member failed, while it is suspect or down.
    pub accusers: Vec<NodeName>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LocalState {
    Active,
    Left,
    Superseded,
}

#[derive(Debug)]
struct LocalMember {
    id: NodeId,
    refutation: Refutation,
    meta: Arc<Meta>,
    meta_version: u32,
    offer: Option<Offer>,
    state: LocalState,
}

/// The schedule of periodic work, on the `RunningTime` clock, which excludes stalls.
#[derive(Debug)]
struct Timers {
    probe: Instant,
    /// Counts probes, to alternate between the ring successor and the shuffled round.
    turn: u32,
    round: Vec<NodeName>,
    gossip: Option<Instant>,
    sync: Instant,
    pull_from: Option<NodeName>,
    /// The full identity of `pull_from` while it is not yet a member.
    pull_id: Option<NodeId>,
    /// The source address of the datagram that `pull_id` sent.
    pull_addr: Option<SocketAddr>,
    pull_allowed_at: Instant,
    recontact_allowed_at: Instant,
    forget: Instant,
}

/// How often down and left members are checked for removal.
const FORGET_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of contacted nodes that await a control channel. Further nodes only exchange
/// identities when they connect, without a full sync.
const CONTACTED_MAX: usize = 1_024;
/// On the overlay, about this many members contact a seed or a down member in each round.
const CONTACTING_MEMBERS: u32 = 8;

/// Membership and failure detection of one node. See the module's documentation.
///
/// Owned by one loop; nothing in it is shared. Nothing is kept across a restart: a restarted node
/// joins as a new incarnation and learns everything anew.
#[derive(Debug)]
pub struct Swim {
    config: Config,
    me: LocalMember,
    members: BTreeMap<NodeName, Member>,
    /// The suspect and down members, which are the only members with their own timers. The next
    /// timer is computed after every packet, and this index avoids a scan of all members.
    suspect_or_down: BTreeSet<NodeName>,
    /// Counts the incarnations that have started and left without this node listing them.
    pub(crate) missed_members: u64,
    census: Census,
    /// The members whose control channels stay connected; `None` if all do.
    neighbours: Option<BTreeSet<NodeName>>,
    /// The sender of this node's first full sync, while more of its packets are expected.
    first_sync_from: Option<NodeId>,
    /// Nodes whose control channel is connected but whose first packet has not arrived yet. At most
    /// `members_max`. A missing entry makes failure detection slower, but not wrong.
    connected_non_members: BTreeMap<NodeName, Incarnation>,
    tombstones: Tombstones,
    gossip_queue: GossipQueue,
    probes: BTreeMap<NodeName, Probe>,
    relays: BTreeMap<u32, Relay>,
    /// Nodes found by a contact. A full sync with each starts when its control channel connects.
    contacted: BTreeSet<NodeId>,
    announcement: Option<Announcement>,
    health: LocalHealth,
    time: RunningTime,
    due: Timers,
    /// Whether to gossip accepted updates. `false` only while a new node applies its first full
    /// sync.
    gossips_updates: bool,
    seq: u32,
    rng: Rng,
    counters: Counters,
}

impl Swim {
    /// Creates the state of a node that has the metadata `meta` and knows no other members.
    ///
    /// # Errors
    /// [`MetaError`] when `meta` exceeds a limit.
    pub fn new(
        config: Config,
        id: NodeId,
        meta: Meta,
        now: Instant,
        mut rng: Rng,
    ) -> Result<Self, MetaError> {
        meta.check()?;
        let settings = config.settings();
        let due = Timers {
            // Add jitter, so that nodes started together do not probe at the same time.
            probe: now + rng.jitter(settings.probe_interval),
            turn: 0,
            round: Vec::new(),
            gossip: None,
            sync: now + rng.jitter(settings.sync_interval),
            pull_from: None,
            pull_id: None,
            pull_addr: None,
            pull_allowed_at: now,
            recontact_allowed_at: now,
            forget: now + FORGET_INTERVAL,
        };
        Ok(Self {
            config,
            me: LocalMember {
                id,
                refutation: Refutation(0),
                meta: Arc::new(meta),
                meta_version: 1,
                offer: None,
                state: LocalState::Active,
            },
            members: BTreeMap::new(),
            suspect_or_down: BTreeSet::new(),
            missed_members: 0,
            census: Census::default(),
            neighbours: None,
            first_sync_from: None,
            connected_non_members: BTreeMap::new(),
            tombstones: Tombstones::default(),
            gossip_queue: GossipQueue::default(),
            probes: BTreeMap::new(),
            relays: BTreeMap::new(),
            contacted: BTreeSet::new(),
            announcement: None,
            health: LocalHealth::default(),
            time: RunningTime::new(now),
            due,
            gossips_updates: true,
            seq: 0,
            rng,
            counters: Counters::default(),
        })
    }

    /// Makes this node announce `offer`. Call it before the first step.
    pub(crate) fn with_offer(mut self, offer: Offer) -> Self {
        self.me.offer = Some(offer);
        self
    }

    /// Sets the members whose control channels stay connected, or `None` for all. Packets to the
    /// others avoid that channel where they can, because it would have to be dialled.
    pub(crate) fn set_neighbours(&mut self, neighbours: Option<BTreeSet<NodeName>>) {
        if neighbours.is_some() {
            // No connection may follow a contact with a node that has become a member meanwhile.
            let contacted = std::mem::take(&mut self.contacted);
            self.contacted = contacted.into_iter().filter(|it| !self.is_reachable(it)).collect();
        }
        self.neighbours = neighbours;
    }

    /// The chance with which this node makes a contact that all members have the same reason for.
    /// In a large cluster, a handshake from each would keep an overloaded node from recovering.
    pub(crate) fn contact_chance(&self) -> Option<f64> {
        let others = self.census.of(State::Alive) + self.census.of(State::Suspect);
        let others = u32::try_from(others).unwrap_or(u32::MAX);
        let is_large = self.neighbours.is_some() && others > CONTACTING_MEMBERS;
        is_large.then(|| f64::from(CONTACTING_MEMBERS) / f64::from(others))
    }

    /// The topology that follows from the offers of this node and the reachable members.
    pub(crate) fn topology(&self) -> Topology {
        let others = self.members.values().filter(|m| m.is_contactable()).map(|m| m.offer);
        Offer::topology([self.own_offer()].into_iter().chain(others))
    }

    /// This node's offer, unless its metadata has no room for it.
    pub(crate) fn own_offer(&self) -> Option<Offer> {
        self.me.offer.filter(|offer| offer.attach(&self.me.meta).is_some())
    }

    /// Whether `node` is an alive or suspect member.
    pub(crate) fn is_reachable(&self, node: &NodeId) -> bool {
        self.members.get(&node.name).is_some_and(|m| m.id == *node && m.is_contactable())
    }

    /// Applies one input. Never blocks, never fails; effects are pushed to `out`, in order.
    ///
    /// Call [`wake_at`](Self::wake_at) afterwards to learn when to call again.
    pub fn step(&mut self, now: Instant, input: Input<'_>, out: &mut Vec<Output>) {
        let now = self.running(now);
        match input {
            Input::Woke => self.handle_timer(now, out),
            Input::Packet { from, addr, path, bytes } => {
                let source = PacketSource { from: &from, addr, path };
                self.handle_packet(now, source, bytes, out);
            }
            Input::Contacted { node, addr } => self.handle_contacted(node, addr, out),
            Input::Met { node } => self.handle_connected(&node, out),
            Input::Refused { node } => self.handle_refused(now, &node, out),
            Input::Silent { node } => self.handle_disconnected(now, &node, out),
            Input::Outlived => self.handle_superseded(out),
            Input::Meta(meta) => self.handle_meta(now, meta, out),
            Input::Announce => self.announce(now, out),
            Input::Leave => self.handle_leave(now, out),
        }
    }

    /// When [`Input::Woke`] is due next, on the real clock. Ask again after every step.
    pub fn wake_at(&mut self) -> Instant {
        let wake = self.next_due();
        self.time.plan(wake)
    }

    fn handle_timer(&mut self, now: Instant, out: &mut Vec<Output>) {
        match self.me.state {
            LocalState::Superseded | LocalState::Left => {
                self.due.probe = now + FORGET_INTERVAL;
                self.due.forget = now + FORGET_INTERVAL;
                self.gossip_due(now, out);
                self.announcement_due(now, out);
                return;
            }
            LocalState::Active => {}
        }
        self.expire_relays(now, out);
        self.advance_probes(now, out);
        self.expire_suspicions(now, out);
        if self.due.probe <= now {
            self.probe_next(now, out);
        }
        self.sync_due(now, out);
        self.recontact_due(now, out);
        self.announcement_due(now, out);
        self.gossip_due(now, out);
        if self.due.forget <= now {
            self.due.forget = now + now.until_tick(FORGET_INTERVAL);
            self.forget_departed(now, out);
        }
    }

    fn handle_contacted(&mut self, node: NodeId, addr: SocketAddr, out: &mut Vec<Output>) {
        if !self.is_active() || node.name == self.me.id.name {
            return;
        }
        let has_left = |status: Option<Status>| {
            status.is_some_and(|s| s.state == State::Left && s.incarnation >= node.incarnation)
        };
        let wanted = match self.members.get(&node.name) {
            Some(known) if known.id == node => known.state == State::Down,
            Some(known) => node.supersedes(&known.id),
            None => !has_left(self.tombstones.get(&node.name)),
        };
        if !wanted {
            return;
        }
        out.push(Output::Keep { node: node.clone(), addr });
        if self.connected_non_members.get(&node.name) == Some(&node.incarnation) {
            // No new connection will follow. The node dropped the first record if it was starting.
            self.send_own_record(&node, true, out);
        } else if self.contacted.len() < CONTACTED_MAX {
            self.contacted.insert(node);
        }
    }

    /// Handles a new control channel, dialled by either side. Always sends this node's own record,
    /// so both sides know each other. A full sync runs only with contacted nodes and with members
    /// that were not alive, because in a growing cluster every pair of nodes connects.
    fn handle_connected(&mut self, node: &NodeId, out: &mut Vec<Output>) {
        if !self.is_active() || node.name == self.me.id.name {
            return;
        }
        let was_contacted = self.contacted.remove(node);
        let known = self.members.get_mut(&node.name).filter(|m| m.id == *node);
        let was_lost = known.as_ref().is_some_and(|m| m.state != State::Alive);
        if let Some(member) = known {
            member.was_connected = true;
        } else if self.connected_non_members.len() < self.config.settings().members_max {
            self.connected_non_members.insert(node.name.clone(), node.incarnation);
        }
        self.send_own_record(node, was_contacted || was_lost, out);
    }

    fn handle_refused(&mut self, now: Instant, node: &NodeId, out: &mut Vec<Output>) {
        self.connected_non_members.remove(&node.name);
        let Some(member) = self.members.get(&node.name) else { return };
        if member.id != *node || !member.is_contactable() || !self.is_active() {
            return;
        }
        if !member.was_connected {
            self.start_probe(now, &node.name, Purpose::Round, out);
            return;
        }
        let status = Status { state: State::Down, ..member.status() };
        let me = self.me.id.name.clone();
        self.set_status(now, &node.name, status, Some(DownReason::Refused), &[me], out);
    }

    fn handle_disconnected(&mut self, now: Instant, node: &NodeId, out: &mut Vec<Output>) {
        self.connected_non_members.remove(&node.name);
        if self.members.get(&node.name).is_some_and(|m| m.id == *node) && self.is_active() {
            self.start_probe(now, &node.name, Purpose::Round, out);
        }
    }

    fn handle_meta(&mut self, now: Instant, meta: Meta, out: &mut Vec<Output>) {
        assert_eq!(meta.check(), Ok(()), "the driver validates metadata first");
        if *self.me.meta == meta || !self.is_active() {
            return;
        }
        self.me.meta = Arc::new(meta);
        self.me.meta_version += 1;
        self.gossip_queue.enqueue(self.me.id.name.clone(), UpdateKind::Full, true);
        self.schedule_gossip(now);
        out.push(Output::Changed);
    }

    fn handle_superseded(&mut self, out: &mut Vec<Output>) {
        if self.me.state == LocalState::Superseded {
            return;
        }
        self.me.state = LocalState::Superseded;
        self.probes.clear();
        self.relays.clear();
        self.announcement = None;
        out.push(Output::Superseded);
        out.push(Output::Changed);
    }

    fn handle_leave(&mut self, now: Instant, out: &mut Vec<Output>) {
        if !self.is_active() {
            return;
        }
        self.me.state = LocalState::Left;
        self.probes.clear();
        self.relays.clear();
        self.gossip_status(now, &self.me.id.name.clone());
        out.push(Output::Changed);
        let members = self.members.values().filter(|m| m.is_contactable());
        out.extend(members.map(|m| Output::Release { node: m.id.clone() }));
        self.announce(now, out);
    }

    fn forget_departed(&mut self, now: Instant, out: &mut Vec<Output>) {
        let settings = self.config.settings();
        let (down, left) = (settings.forget_down_after, settings.forget_left_after);
        let expired = |m: &Member| match m.state {
            State::Alive | State::Suspect => false,
            State::Down => now - m.since >= down,
            State::Left => now - m.since >= left,
        };
        debug_assert!(
            self.members
                .iter()
                .filter(|(_, m)| matches!(m.state, State::Suspect | State::Down))
                .map(|(name, _)| name)
                .eq(&self.suspect_or_down),
            "the index of suspect and down members is stale: {:?}",
            self.suspect_or_down
        );
        debug_assert_eq!(self.census, self.members.values().map(|m| m.state).collect::<Census>());
        let names: Vec<_> =
            self.members.values().filter(|m| expired(m)).map(|m| m.id.name.clone()).collect();
        for name in names {
            self.remove_member(name, out);
        }
    }

    /// Removes `node` now if it is down or has left. Returns `false` if it is alive or suspect.
    pub(crate) fn forget(&mut self, node: &NodeId, out: &mut Vec<Output>) -> bool {
        match self.members.get(&node.name).filter(|member| !member.id.supersedes(node)) {
            Some(member) if member.is_contactable() => false,
            Some(_) => {
                self.remove_member(node.name.clone(), out);
                true
            }
            None => true,
        }
    }

    /// Replaces a member with a tombstone, so that stale gossip cannot add it again.
    fn remove_member(&mut self, name: NodeName, out: &mut Vec<Output>) {
        let Some(member) = self.members.remove(&name) else { return };
        self.suspect_or_down.remove(&name);
        self.census.remove(member.state);
        out.push(Output::Forget { node: member.id.clone() });
        self.gossip_queue.forget(&name);
        self.tombstones.insert(name, member.status());
        out.push(Output::Changed);
    }

    fn running(&mut self, now: Instant) -> Instant {
        let (now, stall) = self.time.advance(now, self.config.settings().stall_tolerance);
        if !stall.is_zero() {
            self.restart_after_stall(now);
            if stall >= self.config.settings().suspicion_min {
                // The stall was long enough to miss updates, so run a full sync now.
                self.due.sync = now;
            }
        }
        now
    }

    fn next_due(&self) -> Instant {
        // These timers also bound the sleep, so that an idle node detects its own stalls.
        let mut next = self.due.probe.min(self.due.forget);
        let mut at = |when: Option<Instant>| {
            if let Some(when) = when {
                next = next.min(when);
            }
        };
        at(self.due.gossip);
        at(self.announcement.as_ref().map(|a| a.resend_at));
        if self.is_active() {
            at(Some(self.due.sync));
            at(self.due.pull_from.as_ref().map(|_| self.due.pull_allowed_at));
            at(self.probes.values().map(|probe| probe.next_at).min());
            at(self.relays.values().map(Relay::due).min());
            for member in self.suspect_or_down.iter().filter_map(|name| self.members.get(name)) {
                match member.state {
                    State::Suspect => at(self.suspicion_due_at(&member.id.name)),
                    State::Down => at(member
                        .recontact
                        .as_ref()
                        .map(|recontact| recontact.at.max(self.due.recontact_allowed_at))),
                    State::Alive | State::Left => {}
                }
            }
        }
        next
    }

    fn is_active(&self) -> bool {
        self.me.state == LocalState::Active
    }

    fn next_seq(&mut self) -> u32 {
        self.seq = self.seq.wrapping_add(1);
        self.seq
    }

    fn local_status(&self) -> Status {
        Status {
            incarnation: self.me.id.incarnation,
            refutation: self.me.refutation,
            state: if self.me.state == LocalState::Active { State::Alive } else { State::Left },
        }
    }

    /// This node's name and incarnation.
    #[must_use]
    pub fn node(&self) -> &NodeId {
        &self.me.id
    }

    /// This node's metadata.
    #[must_use]
    pub fn meta(&self) -> &Arc<Meta> {
        &self.me.meta
    }

    /// All known members, including this node, sorted by name.
    #[must_use]
    pub fn snapshots(&self) -> Vec<MemberSnapshot> {
        let me = MemberSnapshot {
            node: self.me.id.clone(),
            state: self.local_status().state,
            why: None,
            refutation: self.me.refutation,
            meta: Arc::clone(&self.me.meta),
            meta_version: self.me.meta_version,
            rtt: None,
            accusers: Vec::new(),
        };
        let mut all: Vec<_> = self
            .members
            .values()
            .map(|m| MemberSnapshot {
                node: m.id.clone(),
                state: m.state,
                why: m.why,
                refutation: m.refutation,
                meta: Arc::clone(&m.meta),
                meta_version: m.meta_version,
                rtt: m.rtt,
                accusers: m
                    .suspicion
                    .as_ref()
                    .map_or(&m.accusers, |s| &s.accusers)
                    .iter()
                    .cloned()
                    .collect(),
            })
            .collect();
        all.insert(all.partition_point(|other| other.node < me.node), me);
        all
    }

    /// The incarnation and state of the member `name`, if it is known.
    #[must_use]
    pub fn state_of(&self, name: &NodeName) -> Option<(Incarnation, State)> {
        self.members.get(name).map(|m| (m.id.incarnation, m.state))
    }

    /// The members that have not acknowledged the current announcement.
    #[must_use]
    pub fn unannounced(&self) -> Vec<NodeName> {
        self.announcement.iter().flat_map(|a| a.waiting.iter().cloned()).collect()
    }

    /// The failure detector's current counters.
    #[must_use]
    pub fn counters(&self) -> Counters {
        Counters { local_health: self.health.score(), ..self.counters }
    }
}
