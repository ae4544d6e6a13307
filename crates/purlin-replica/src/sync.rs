//! The replication protocol: delta streaming, with anti-entropy for missed deltas.
//!
//! Neither mechanism is enough alone. Streaming is fast, but an unreachable or slow neighbour
//! misses deltas. Anti-entropy finds every difference, but costs a round trip per level of the
//! digest tree. So deltas stream to each neighbour from one bounded log and are confirmed. An
//! anti-entropy session (a *comparison*) runs when a neighbour connects, when its position is
//! evicted from the log, and periodically. Fetched entries are joined by their dots, so absence
//! alone deletes nothing.
//!
//! Neighbours first exchange greetings, which list their protocol versions and the keys that they
//! keep. Both mechanisms then cover only the keys that both keep. A message names the greeting that
//! it was built for, so the receiver never applies it to keys that it does not cover.
//!
//! [`Sync`] does no I/O. It takes inputs and the time, and outputs messages to send and changed
//! entries.
//!
//! # Source
//! Almeida et al. 2018, §6 (delta intervals with acknowledgement); Enes et al. 2019 (what to
//! forward); DeCandia et al. 2007 (digest trees).

mod compare;
mod delivery;
mod forward;
mod greeting;
mod incarnations;
mod links;
mod stream;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use purlin_core::{Instant, NodeId, Rng, WallTime, backoff::Backoff, hlc::NodeTag};

pub(crate) use self::{compare::FirstFetches, delivery::Delivery};
use self::{compare::Pull, delivery::MissedWrites, incarnations::Incarnations};
pub use self::{
    greeting::InterestBacklogFull,
    incarnations::{KnownIncarnations, Membership},
};
use crate::{
    cell::Cell,
    context::{CausalHistory, ScopedContext},
    expiry::Expiries,
    interest::Interest,
    journal::Record,
    log::{Log, Seq},
    slot::Slot,
    store::{Changed, Entries, Store, Update, WriteEffect, WriteError, cell_weight},
    wire::{Message, MessageError, Versions},
};

#[doc(hidden)]
#[expect(deprecated, reason = "re-exports former names")]
pub use crate::deprecated::KnownLives;

#[doc(hidden)]
pub use InterestBacklogFull as StillCatchingUp;

/// The maximum number of expired entries removed in one step. If more remain, the next step is due
/// immediately. Expired entries are already hidden from readers, and removing thousands at once
/// would stall writers and watchers. The value is an estimate of a few milliseconds of work for the
/// slowest watcher.
const EXPIRED_AT_ONCE: usize = 256;

/// The replication settings of a replica set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SyncConfig {
    /// How many bytes of unconfirmed writes are kept for slow neighbours. Default 8 MiB, an
    /// estimate of a few seconds of heavy writing.
    pub log_bytes_max: usize,
    /// About how many bytes one message carries. Default 256 KiB: fits a frame without fragments
    /// and amortises a round trip.
    pub batch_bytes: usize,
    /// The minimum interval between two batches of writes to a neighbour. The first write after an
    /// idle period is sent immediately. A longer interval lowers the cost of heavy writing on all
    /// nodes, but delays replication. Default zero: the next batch is sent when the previous one is
    /// confirmed.
    pub gather_for: Duration,
    /// How long an unanswered message waits before it is sent again. Default 1 s.
    pub resend_after: Duration,
    /// The minimum and maximum interval between anti-entropy sessions with a random neighbour. The
    /// interval resets to the minimum when a difference is found, and otherwise doubles. Defaults 1
    /// s and 30 s.
    pub compare_every: (Duration, Duration),
    /// Whether deltas from one neighbour are forwarded to the others. Required unless the nodes
    /// form a full mesh. A set that follows a cluster also forwards while the overlay is on.
    pub forward: bool,
    /// Whether changes are persisted ([`Output::Persist`]).
    pub durable: bool,
    /// How far ahead of this node's wall clock a write may be stamped. Default 10 s.
    pub drift_max: Duration,
    /// How long a replica must know, without restarting, that an incarnation has ended before it
    /// may prune it. Default 24 h. If all members on one side of a partition restart, some without
    /// their disks, they may not know of the other side, which can still hold unseen writes. Such a
    /// partition must heal within this time.
    pub prune_after: Duration,
}

impl Default for SyncConfig {
    fn default() -> Self {
        Self {
            log_bytes_max: 8 << 20,
            batch_bytes: 256 << 10,
            gather_for: Duration::ZERO,
            resend_after: Duration::from_secs(1),
            compare_every: (Duration::from_secs(1), Duration::from_secs(30)),
            forward: false,
            durable: false,
            drift_max: purlin_core::hlc::DRIFT_MAX_DEFAULT,
            prune_after: Duration::from_secs(24 * 60 * 60),
        }
    }
}

/// An input to the replication state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// A neighbour can be reached.
    Up(NodeId),
    /// A neighbour is no longer reachable. A new incarnation of it counts as a different neighbour.
    Down(NodeId),
    /// The membership changed.
    Members(Membership),
    /// A message arrived from a neighbour.
    Heard(NodeId, Message),
    /// A neighbour sent a malformed message or used an unsupported version.
    Malformed(NodeId, MessageError),
    /// The timer fired. Early or repeated wake-ups are harmless.
    Woke,
}

/// An effect for the shell to perform, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send a message. Losing it only delays replication.
    Send(NodeId, Message),
    /// Data from a neighbour changed these entries.
    Changed {
        /// The neighbour that sent the data.
        from: NodeId,
        /// The entries.
        changed: Vec<Changed>,
    },
    /// These entries expired.
    Expired(Vec<Changed>),
    /// These entries were dropped because the interest narrowed. Other replicas have them.
    Dropped(Vec<Changed>),
    /// A neighbour's state has been joined completely.
    CaughtUp(NodeId),
    /// Append this record to the journal, after all earlier ones. Only durable replicas emit it.
    Persist(Record),
    /// A neighbour refused our writes; they are kept and sent again later.
    Refused(NodeId, String),
    /// A neighbour has no protocol version in common with this node. No data is exchanged until one
    /// of them runs another release.
    Incompatible(NodeId, Versions),
    /// A neighbour connected with an incarnation that was recorded as ended. It must be restarted.
    Revenant(NodeId),
}

/// Monotonic replication counters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    /// Updates joined from neighbours.
    pub updates_joined: u64,
    /// Updates and pieces refused in whole or in part, because of a future timestamp, an oversized
    /// value or forged dots of this node.
    pub updates_refused: u64,
    /// Entries refused because their timestamp is too far in the future.
    pub future: u64,
    /// Entries refused because a value in them is too large.
    pub too_large: u64,
    /// Malformed messages.
    pub malformed: u64,
    /// Messages and greetings with versions that this release does not support.
    pub incompatible: u64,
    /// Causal contexts refused because they contain dots of this node that it never issued.
    pub forged: u64,
    /// Messages from nodes that were not neighbours at the time.
    pub strangers: u64,
    /// Neighbours that connected with an incarnation that was recorded as ended.
    pub revenants: u64,
    /// Received changes that left a key with more than one kind of value.
    pub mixed: u64,
    /// Anti-entropy sessions started.
    pub compared: u64,
    /// Anti-entropy sessions that found a difference.
    pub differed: u64,
    /// Entries received in pieces.
    pub entries_pulled: u64,
    /// Incarnations pruned because their writes were causally stable and no longer stored.
    pub pruned: u64,
}

#[derive(Debug)]
struct Peer {
    /// The log position up to which the peer has confirmed all writes.
    confirmed: Seq,
    in_flight: Option<InFlight>,
    /// Writes that the peer can get only by anti-entropy. Cleared once it is known to have them.
    missed: Option<MissedWrites>,
    /// The earliest time to send the next batch.
    send_at: Instant,
    pull: Option<Pull>,
    /// Whether to start anti-entropy with the peer as soon as no session with it is running.
    compare: bool,
    last_caught_up: Option<Instant>,
    /// The number of the last completed comparison with the peer, or 0.
    completed: u64,
    /// Whether a comparison with the peer has run to its end, even if it skipped invalid entries.
    has_fetched: bool,
    /// Set while the peer may have values that it has not streamed to this replica.
    fetch_first: Option<forward::FetchFirst>,
    /// Whether the overlay knows that a comparison with the peer would change nothing.
    is_settled: bool,
    handshake: Handshake,
    /// The interest from the peer's latest greeting.
    theirs: Option<PeerInterest>,
    /// The number of our latest greeting that the peer has acknowledged.
    acknowledged: u32,
    /// When to resend the greeting if the peer has not answered.
    greet_at: Option<Instant>,
    /// The keys that both replicas keep.
    shared: Interest,
    /// Incarnations that the peer reports as ended and of which it has observed no dots that we
    /// lack.
    covered: BTreeSet<NodeTag>,
    /// The reason for the peer's last refusal. Cleared when it confirms a batch.
    refused: Option<String>,
}

impl Peer {
    fn shares_keys(&self) -> bool {
        matches!(self.handshake, Handshake::Agreed(_)) && !self.shared.is_none()
    }

    /// Whether the peer is ready for deltas, given that our current greeting has this number.
    fn accepts_deltas(&self, number: u32) -> bool {
        let is_agreed = matches!(self.handshake, Handshake::Agreed(_));
        is_agreed && self.acknowledged == number && self.theirs.is_some()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Handshake {
    /// The peer has not answered our greeting yet.
    Pending,
    /// The negotiated protocol version.
    Agreed(u8),
    /// The peer supports none of our versions.
    Incompatible(Versions),
}

#[derive(Debug)]
struct PeerInterest {
    number: u32,
    keeps: Interest,
    wants: Interest,
    keeps_own: bool,
}

#[derive(Debug)]
struct InFlight {
    upto: Seq,
    resend_at: Instant,
}

/// The replication status of one neighbour.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lag {
    /// The neighbour.
    pub node: NodeId,
    /// The number of writes that the neighbour has not confirmed.
    pub writes: u64,
    /// The time since the neighbour's state was last joined completely, or `None` if it never was.
    pub caught_up: Option<Duration>,
    /// The negotiated protocol version, or `None` if none has been agreed.
    pub version: Option<u8>,
    /// The neighbour's versions, if this release supports none of them. No data is then exchanged.
    pub incompatible: Option<Versions>,
    /// The neighbour's interest, or `None` before its greeting arrives.
    pub keeps: Option<Interest>,
    /// The reason for the neighbour's last refusal, unless it has confirmed a batch since.
    pub refused: Option<String>,
}

/// The size of a replica's causal metadata.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ContextSize {
    /// The number of incarnations in the largest causal context.
    pub lives: usize,
    /// The number of dot ranges stored separately because earlier dots are missing.
    pub gaps: usize,
    /// The number of causal contexts. It exceeds one while the replica catches up after widening
    /// its interest.
    pub claims: usize,
    /// The number of pruned incarnations, which take 16 bytes each. Their writes were all observed
    /// and are no longer stored.
    pub pruned: usize,
}

/// The state machine of one replica: its store and its replication state per neighbour. Owned by
/// one loop.
#[derive(Debug)]
pub struct Sync {
    config: SyncConfig,
    me: NodeTag,
    /// See [`Sync::in_cell`].
    salt: u64,
    store: Store,
    log: Log,
    /// The position of the last local write in the log.
    last_written: Seq,
    /// Whether the replica has links of the overlay, and must therefore forward.
    is_linked: bool,
    /// Whether any comparison has completed.
    has_caught_up: bool,
    peers: BTreeMap<NodeId, Peer>,
    expiries: Expiries,
    compare_at: Instant,
    compare_backoff: Backoff,
    sessions: u32,
    rng: Rng,
    counters: Counters,
    /// The number of our greeting.
    number: u32,
    keeps: Interest,
    wants: Interest,
    keeps_own: bool,
    incarnations: Incarnations,
    /// During recovery, the causal context and buffered records of a snapshot that is not yet
    /// complete.
    open_snapshot: Option<(CausalHistory, Vec<Record>)>,
}

impl Sync {
    /// An empty replica of `node` that keeps every key.
    #[must_use]
    pub fn new(config: SyncConfig, node: &NodeId, now: Instant, rng: Rng) -> Self {
        let me = NodeTag::of(node);
        Self {
            me,
            salt: 0,
            store: Store::new(me),
            log: Log::new(config.log_bytes_max),
            last_written: 0,
            is_linked: false,
            has_caught_up: false,
            peers: BTreeMap::new(),
            expiries: Expiries::default(),
            compare_at: now + config.compare_every.0,
            compare_backoff: Backoff::new(config.compare_every.0, config.compare_every.1),
            sessions: 0,
            rng,
            counters: Counters::default(),
            open_snapshot: None,
            number: 1,
            keeps: Interest::all(),
            wants: Interest::all(),
            keeps_own: true,
            incarnations: Incarnations::default(),
            config,
        }
    }

    /// Makes the dots of this new replica differ from those of a node in another cell, which can have the same name and
    /// start in the same millisecond.
    #[doc(hidden)]
    #[must_use]
    pub fn in_cell(self, cell: &str) -> Self {
        let salt = purlin_core::Fnv1a::hash(cell.as_bytes());
        let me = NodeTag(self.me.0 ^ salt);
        Self { me, store: Store::new(me), salt, ..self }
    }

    /// Returns the tags that the dots of an incarnation can have, given either. Release 0.1.2 does not use the salt.
    pub(crate) fn tags(&self, tag: NodeTag) -> [NodeTag; 2] {
        [tag, NodeTag(tag.0 ^ self.salt)]
    }

    /// Replays a journal record of an earlier incarnation. Replay all records in order before any
    /// other call.
    pub fn recover(&mut self, record: &Record) {
        match record {
            Record::Rewriting(known) => {
                self.end_snapshot(false);
                self.open_snapshot = Some((known.clone(), Vec::new()));
            }
            // A new incarnation started here, so any open snapshot was never finished.
            Record::Known(_) => {
                self.end_snapshot(false);
                self.replay(record);
            }
            other => match &mut self.open_snapshot {
                None => self.replay(other),
                Some((_, held)) => {
                    held.push(other.clone());
                    if matches!(other, Record::Part(part) if part.to.is_none()) {
                        self.end_snapshot(true);
                    }
                }
            },
        }
    }

    fn replay(&mut self, record: &Record) {
        match record {
            Record::Lives(known) => self.recover_incarnations(known),
            other => self.store.replay(other),
        }
    }

    /// Applies a buffered snapshot and the changes interleaved with it. If the snapshot is
    /// incomplete, skips the causal contexts that may cover missing entries.
    fn end_snapshot(&mut self, is_complete: bool) {
        let Some((known, held)) = self.open_snapshot.take() else { return };
        if is_complete {
            self.store.replay(&Record::Known(known));
        }
        for record in held {
            if is_complete || !matches!(record, Record::Absorb(..)) {
                self.replay(&record);
            }
        }
    }

    /// Starts this incarnation after [`Sync::recover`], rebuilding the expiry queue and the
    /// interest. An empty replica uses `wants`. Any other keeps its recovered interest until
    /// [`Sync::set_interest`].
    pub fn begin(&mut self, wants: &Interest, out: &mut Vec<Output>) {
        self.end_snapshot(false);
        if self.store.is_empty() && self.store.context().is_empty() {
            self.store.set_history(CausalHistory::empty_for(wants.clone()));
        }
        self.begin_incarnation();
        let slots: Vec<Slot> = self.store.iter().map(|(slot, _)| slot.clone()).collect();
        slots.iter().for_each(|slot| self.update_expiry(slot));
        let contexts = self.store.history().contexts();
        self.keeps =
            contexts.iter().fold(Interest::none(), |all, context| all.union(&context.keys));
        self.wants = self.keeps.clone();
        for record in self.startup_records() {
            self.persist(out, || record);
        }
    }

    fn startup_records(&self) -> [Record; 2] {
        [
            Record::Known(self.store.history().clone()),
            Record::Lives(self.known_incarnations().clone()),
        ]
    }

    /// Returns the records that start a snapshot. They hold the causal context, so that replay
    /// recognises later duplicate deltas.
    #[must_use]
    pub fn snapshot_header(&self) -> [Record; 2] {
        [
            Record::Rewriting(self.store.history().clone()),
            Record::Lives(self.known_incarnations().clone()),
        ]
    }

    fn persist(&self, out: &mut Vec<Output>, record: impl FnOnce() -> Record) {
        if self.config.durable {
            out.push(Output::Persist(record()));
        }
    }

    /// Returns the replica's state.
    #[must_use]
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the replication counters.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// Returns the replication status of each neighbour.
    #[must_use]
    pub fn lag(&self, now: Instant) -> Vec<Lag> {
        let last = self.log.last();
        let lag = |(node, peer): (&NodeId, &Peer)| Lag {
            node: node.clone(),
            writes: last - peer.confirmed.min(last),
            caught_up: peer.last_caught_up.map(|at| now - at),
            version: match peer.handshake {
                Handshake::Agreed(version) => Some(version),
                Handshake::Pending | Handshake::Incompatible(_) => None,
            },
            incompatible: match peer.handshake {
                Handshake::Incompatible(versions) => Some(versions),
                Handshake::Pending | Handshake::Agreed(_) => None,
            },
            keeps: peer.theirs.as_ref().map(|theirs| theirs.keeps.clone()),
            refused: peer.refused.clone(),
        };
        self.peers.iter().map(lag).collect()
    }

    /// About how many bytes of writes are kept for neighbours that have not confirmed them.
    #[must_use]
    pub fn log_bytes(&self) -> usize {
        self.log.bytes()
    }

    /// Returns the size of the causal metadata.
    #[must_use]
    pub fn context_size(&self) -> ContextSize {
        let known = self.store.history();
        let largest = |of: fn(&ScopedContext) -> usize| known.contexts().iter().map(of).max();
        ContextSize {
            lives: largest(|context| context.seen.incarnations()).unwrap_or(0),
            gaps: largest(|context| context.seen.gaps()).unwrap_or(0),
            claims: known.contexts().len(),
            pruned: known.pruned().len(),
        }
    }

    /// Applies a local write and sends it to every neighbour that has no batch in flight.
    ///
    /// # Errors
    /// [`WriteError::OutsideInterest`] if the key is not kept here or is about to be dropped, or
    /// the error from `change`. Nothing was changed.
    pub fn write<M: Into<WriteEffect>>(
        &mut self,
        now: Instant,
        slot: &Slot,
        change: impl FnOnce(&mut Store) -> Result<Option<M>, WriteError>,
        out: &mut Vec<Output>,
    ) -> Result<bool, WriteError> {
        if !self.wants.covers(slot.key()) {
            let (key, keeps) = (slot.clone(), self.wants.clone());
            return Err(WriteError::OutsideInterest { key, keeps });
        }
        let Some(effect) = change(&mut self.store)? else { return Ok(false) };
        let ends = |cell: &Cell| cell.register().is_some_and(|written| written.expires.is_some());
        if !self.expiries.is_empty() || self.store.get(slot).is_some_and(ends) {
            self.update_expiry(slot);
        }
        // Without a journal or neighbours, no delta is needed. Future neighbours use anti-entropy.
        if self.config.durable || !self.peers.is_empty() {
            let update = Update::from(effect.into());
            self.persist(out, || Record::Update(update.clone()));
            self.enqueue(update);
            self.flush(now, out);
        }
        Ok(true)
    }

    /// Applies one input and pushes the resulting effects to `out`. Never blocks, never fails.
    pub fn step(&mut self, now: Instant, wall: WallTime, input: Input, out: &mut Vec<Output>) {
        match input {
            Input::Up(node) => self.handle_up(now, node, out),
            Input::Down(node) => {
                self.peers.remove(&node);
                self.update_shared_digests();
                self.trim();
            }
            Input::Members(membership) => self.handle_members(membership, out),
            Input::Heard(from, message) => self.handle_message(now, wall, &from, message, out),
            Input::Malformed(from, MessageError::Version(version)) => {
                self.handle_unreadable(&from, version, out);
            }
            Input::Malformed(..) => self.counters.malformed += 1,
            Input::Woke => self.handle_woke(now, wall, out),
        }
    }

    /// When [`Input::Woke`] is due next; `wall` is the wall clock at `now`.
    #[must_use]
    pub fn wake_at(&self, now: Instant, wall: WallTime) -> Instant {
        let last = self.log.last();
        let peers = self.peers.values().flat_map(|peer| {
            let send = match &peer.in_flight {
                Some(sent) => Some(sent.resend_at),
                None if peer.confirmed < last && peer.accepts_deltas(self.number) => {
                    Some(peer.send_at)
                }
                None => None,
            };
            let pull = peer.pull.as_ref().map(|pull| pull.give_up_at);
            send.into_iter().chain(pull).chain(peer.greet_at)
        });
        let expiry = self
            .expiries
            .first()
            .map(|at| now + Duration::from_millis(at.as_millis().saturating_sub(wall.as_millis())));
        peers.chain(expiry).fold(self.compare_at, Instant::min)
    }

    fn handle_up(&mut self, now: Instant, node: NodeId, out: &mut Vec<Output>) {
        let has_ended =
            |tag| self.incarnations.has_ended(tag) || self.store.history().is_pruned(tag);
        if self.tags(NodeTag::of(&node)).into_iter().any(has_ended) {
            // Other replicas were notified that this incarnation ended, so its later writes would
            // count as deleted. It keeps those writes, and can detect this because they are never
            // confirmed.
            self.counters.revenants += 1;
            out.push(Output::Revenant(node));
            return;
        }
        let (last, missed) = (self.log.last(), self.missed());
        let peer = self.peers.entry(node.clone()).or_insert(Peer {
            // The new peer fetches earlier writes by anti-entropy.
            confirmed: last,
            missed,
            in_flight: None,
            send_at: Instant::ZERO,
            pull: None,
            compare: true,
            last_caught_up: None,
            completed: 0,
            has_fetched: false,
            fetch_first: Some(forward::FetchFirst::after(self.counters.compared)),
            is_settled: false,
            handshake: Handshake::Pending,
            theirs: None,
            acknowledged: 0,
            greet_at: None,
            shared: Interest::none(),
            covered: BTreeSet::new(),
            refused: None,
        });
        // A second `Up` without a `Down` means a new connection, so in-flight messages may be lost.
        peer.in_flight = None;
        peer.send_at = Instant::ZERO;
        peer.pull = None;
        peer.compare = true;
        if matches!(peer.handshake, Handshake::Incompatible(_)) {
            peer.handshake = Handshake::Pending;
        }
        self.greet(now, &node, out);
        self.compare(now, &node, out);
        self.flush(now, out);
    }

    fn handle_woke(&mut self, now: Instant, wall: WallTime, out: &mut Vec<Output>) {
        let mut unacknowledged = Vec::new();
        for (node, peer) in &mut self.peers {
            if peer.in_flight.as_ref().is_some_and(|sent| sent.resend_at <= now) {
                peer.in_flight = None;
            }
            if peer.pull.as_ref().is_some_and(|pull| pull.give_up_at <= now) {
                peer.pull = None;
                peer.compare = true;
            }
            if peer.greet_at.is_some_and(|at| at <= now) {
                unacknowledged.push(node.clone());
            }
        }
        for node in &unacknowledged {
            self.greet(now, node, out);
        }
        self.expire(wall, out);
        if self.compare_at <= now {
            self.compare_at = now + self.compare_backoff.advance();
            // Compare often while unwanted keys wait for proof that another replica has them.
            let is_narrowing = self.keeps != self.wants;
            if is_narrowing {
                self.compare_backoff.reset();
            }
            let peers = self.peers.iter().filter(|(_, peer)| is_narrowing || !peer.is_settled);
            let names: Vec<NodeId> = peers.map(|(node, _)| node.clone()).collect();
            if !names.is_empty() {
                let with = names[self.rng.below(names.len())].clone();
                self.compare(now, &with, out);
            }
            self.prune(now, out);
        }
        let due: Vec<NodeId> = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.compare && peer.pull.is_none())
            .map(|(node, _)| node.clone())
            .collect();
        for node in due {
            self.compare(now, &node, out);
        }
        self.flush(now, out);
    }

    fn expire(&mut self, wall: WallTime, out: &mut Vec<Output>) {
        let mut expired = Vec::new();
        while expired.len() < EXPIRED_AT_ONCE
            && let Some(slot) = self.expiries.pop_due(wall)
        {
            if self.store.expire(&slot, wall).is_some() {
                expired.push(Changed { now: self.store.get(&slot).cloned(), slot });
            }
        }
        if !expired.is_empty() {
            out.push(Output::Expired(expired));
        }
    }

    pub(crate) fn has_neighbours(&self) -> bool {
        !self.peers.is_empty()
    }

    /// Returns the earliest expiry time.
    pub(crate) fn first_expiry(&self) -> Option<WallTime> {
        self.expiries.first()
    }

    fn update_expiry(&mut self, slot: &Slot) {
        let expires = self.store.get(slot).and_then(Cell::register).and_then(|it| it.expires);
        self.expiries.set(slot, expires);
    }

    fn handle_message(
        &mut self,
        now: Instant,
        wall: WallTime,
        from: &NodeId,
        message: Message,
        out: &mut Vec<Output>,
    ) {
        if !self.peers.contains_key(from) {
            self.counters.strangers += 1;
            return;
        }
        match message {
            Message::Greet(greeting) => self.handle_greeting(now, from, greeting, out),
            Message::Unreadable { speaks, .. } => self.set_incompatible(from, speaks, out),
            Message::Updates { upto, update, by, whole } => {
                let header = stream::BatchHeader { upto, by, whole };
                if let Some(update) = self.hold_back(from, header, update) {
                    self.handle_updates(now, wall, from, header, update, out);
                }
            }
            Message::Confirm { upto } => self.handle_confirm(now, from, upto, out),
            Message::Refuse { reason, .. } => self.handle_refuse(from, reason, out),
            Message::Behind => self.handle_behind(now, from, out),
            Message::Compare { session, terms, root, seen, ended } => {
                let request = compare::CompareRequest { session, terms, root };
                self.handle_compare(now, from, &request, &seen, &ended, out);
            }
            Message::Equal { session, ended } => {
                // `Equal` means that our causal context covers the peer's.
                self.record_ended(from, &[], &ended);
                self.handle_equal(now, from, session, out);
            }
            Message::Branches { session, seen, ended, hashes } => {
                self.record_ended(from, &seen, &ended);
                self.handle_branches(now, from, session, seen, hashes, out);
            }
            Message::Fetch { session, terms, branch, hashes, from: at } => {
                self.handle_fetch(now, from, session, terms, branch, &hashes, at, out);
            }
            Message::Pieces { session, branch, pieces, next } => {
                let response = compare::PiecesHeader { session, branch, next };
                self.handle_pieces(now, wall, from, response, pieces, out);
            }
        }
        self.join_held_back(now, wall, from, out);
    }

    fn after_change(&mut self, from: &NodeId, changed: Vec<Changed>, out: &mut Vec<Output>) {
        if changed.is_empty() {
            return;
        }
        for (_, peer) in self.peers.iter_mut().filter(|(node, _)| *node != from) {
            peer.pull.iter_mut().for_each(|pull| pull.mark_for_recheck(&changed));
        }
        for one in &changed {
            self.update_expiry(&one.slot);
            let kinds = one.now.as_ref().map_or(0, |cell| cell.kinds().count());
            self.counters.mixed += u64::from(kinds > 1);
        }
        out.push(Output::Changed { from: from.clone(), changed });
    }
}

fn millis(of: Duration) -> u64 {
    u64::try_from(of.as_millis()).unwrap_or(u64::MAX)
}

/// Estimates the encoded size of `entries`: their contents plus 12 bytes per dot.
fn weight(entries: &Entries) -> usize {
    entries.iter().map(|(slot, cell)| cell_weight(slot, cell)).sum::<usize>() + 16
}
