//! The shared state of one node's pubsub. Its submodules hold the operations on that state.
//!
//! Lock order: the publishers' order or `announcer`, the progress of relayed interest, a tree, a
//! merge, `tables`, a registry shard, a subscriber list, an inbox. Without an overlay, a publish
//! with a valid cached route takes at most one shard's read lock, plus the inbox lock of each local
//! subscriber.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
};

use parking_lot::{Mutex, RwLock};
use purlin_core::{Clock, Hlc, Instant, NodeId};
use tokio::sync::Notify;

use crate::{
    hub::relay::Relay,
    inbox::{DeliveryCounts, Inbox},
    interest::{Announcer, InterestLimits, InterestUpdate, PeerInterest},
    limits::Limits,
    pattern::PatternTree,
    peer::{Destination, ExpectedPeers, PeerLink},
    plumtree::Members,
    registry::{Registry, Route, TopicSlot},
    subscribers::SubscriberList,
    topic::Topic,
    window::{ReceiveWindows, SendWindow},
};

mod allowances;
mod down;
mod farewell;
mod maintenance;
mod peers;
mod predecessor;
pub(crate) mod publish;
pub(crate) mod receive;
pub(crate) mod relay;
mod relayed_interest;
mod subscribe;
pub(crate) mod takeover;
mod unsent;
mod wide;

/// Where a subscription is listed.
#[derive(Debug)]
pub(crate) enum SubscriptionEntry {
    /// In the subscriber list of its topic.
    Topic(Arc<TopicSlot>),
    /// In the subscriber list of its pattern, found through the tables.
    Pattern,
}

#[derive(Debug)]
struct Tables {
    patterns: PatternTree<Arc<SubscriberList>>,
    /// The connected peers. While the overlay is on, also all reachable members.
    peers: BTreeMap<NodeId, PeerEntry>,
    /// The former peers that may return, and since when each is down. They keep their interest, marks
    /// and gaps.
    down: BTreeMap<NodeId, (Instant, PeerEntry)>,
    /// The interest that arrived through relays. It stays while its node is down, because the tree
    /// delivers nothing twice.
    relayed: BTreeMap<NodeId, PeerInterest>,
    /// The reports of messages that were published before a node's announcements arrived.
    reports: BTreeMap<NodeId, unsent::Reports>,
    endings: farewell::Endings,
    predecessors: predecessor::Predecessors,
    /// The members that may use topics. Empty on a node that follows no membership.
    members: Arc<Members>,
    /// A topic is wide if more nodes than this want it. `None` while the overlay is off.
    wide_above: Option<usize>,
}

#[derive(Debug)]
struct PeerEntry {
    link: Arc<PeerLink>,
    up_since: Instant,
    /// Whether the peer was down before `up_since`, and not new.
    has_returned: bool,
    /// The interest that the peer announced directly.
    interest: PeerInterest,
    /// Per-topic accounting of the peer's messages. `None` unless the peer supports windows.
    receive_windows: Option<Arc<ReceiveWindows>>,
    /// The topics for which the peer limits how much this node may send.
    limited: BTreeMap<Topic, TopicLimit>,
}

/// The newest allowance of a peer for one topic.
#[derive(Debug)]
struct TopicLimit {
    window: Arc<SendWindow>,
    number: u64,
    received_at: Instant,
}

/// Counters since startup.
#[derive(Debug, Default)]
pub(crate) struct Totals {
    pub(crate) published: AtomicU64,
    pub(crate) received: AtomicU64,
    pub(crate) delivered: AtomicU64,
    pub(crate) lost: AtomicU64,
    pub(crate) unwanted: AtomicU64,
    pub(crate) malformed: AtomicU64,
    pub(crate) stalled: AtomicU64,
    pub(crate) clock_ahead: AtomicU64,
    /// As [`TopicSlot::last_direct_ms`], for all topics.
    pub(crate) last_direct_ms: AtomicU64,
}

/// The subscriptions, routes and peers of one node.
#[derive(Debug)]
pub(crate) struct Hub {
    node: NodeId,
    clock: Arc<dyn Clock>,
    hlc: Hlc,
    limits: Limits,
    registry: Registry,
    tables: RwLock<Tables>,
    /// Incremented to invalidate all cached routes.
    generation: AtomicU64,
    announcer: Mutex<Announcer>,
    /// No other lock is taken while this one is held.
    versions: Mutex<unsent::Versions>,
    /// Notified when announcements or allowances are due.
    pub(crate) announce: Arc<Notify>,
    /// Notified when a peer acknowledges an announcement or disconnects.
    settled: Notify,
    /// Lists the peers that are connected or expected to connect.
    expected: OnceLock<Box<dyn ExpectedPeers>>,
    subscriptions: AtomicUsize,
    next_id: AtomicU64,
    push_back: Mutex<Vec<Weak<Inbox>>>,
    pub(crate) totals: Totals,
    closed: AtomicBool,
    /// The transport's credit per peer. Per-topic windows are fractions of it.
    credit_bytes: u64,
    pub(crate) relay: Relay,
    takeover: takeover::LastTakeover,
}

impl Hub {
    pub(crate) fn new(node: NodeId, limits: Limits, clock: Arc<dyn Clock>) -> Self {
        let interest = InterestLimits { entries_max: limits.interest_max.get() };
        Self {
            hlc: Hlc::new(&node),
            relay: Relay::new(clock.now(), &node, interest.entries_max),
            node,
            clock,
            registry: Registry::new(limits.idle_topics_max),
            limits,
            tables: RwLock::new(Tables {
                patterns: PatternTree::default(),
                peers: BTreeMap::new(),
                down: BTreeMap::new(),
                relayed: BTreeMap::new(),
                reports: BTreeMap::new(),
                endings: BTreeMap::new(),
                predecessors: predecessor::Predecessors::default(),
                members: Arc::default(),
                wide_above: None,
            }),
            generation: AtomicU64::new(0),
            announcer: Mutex::new(Announcer::new(interest)),
            versions: Mutex::default(),
            announce: Arc::default(),
            settled: Notify::new(),
            expected: OnceLock::new(),
            subscriptions: AtomicUsize::new(0),
            next_id: AtomicU64::new(1),
            push_back: Mutex::new(Vec::new()),
            totals: Totals::default(),
            closed: AtomicBool::new(false),
            credit_bytes: 8 << 20,
            takeover: OnceLock::new(),
        }
    }

    /// Sizes the windows per topic for a transport that gives each peer `bytes` of credit.
    pub(crate) fn with_credit(mut self, bytes: u64) -> Self {
        self.credit_bytes = bytes;
        self
    }

    pub(crate) fn node(&self) -> &NodeId {
        &self.node
    }

    pub(crate) fn limits(&self) -> &Limits {
        &self.limits
    }

    pub(crate) fn slot(&self, topic: &Topic) -> Arc<TopicSlot> {
        self.registry.get_or_insert(topic)
    }

    pub(crate) fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    pub(crate) fn is_shut_down(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// To be called with the tables locked for writing, so that no route is computed meanwhile.
    fn invalidate_all(&self) {
        self.generation.fetch_add(1, Ordering::AcqRel);
    }

    fn invalidate(&self, topics: &[Topic]) {
        for slot in topics.iter().filter_map(|topic| self.registry.get(topic.as_str())) {
            slot.route.store(None);
        }
    }

    /// Invalidates the routes that a peer's announcement changed, or all if the other copy of its
    /// interest now applies. To be called with the tables locked for writing.
    fn apply_update(&self, update: &InterestUpdate, has_switched: bool) {
        if update.patterns || has_switched {
            self.invalidate_all();
        }
        self.invalidate(&update.topics);
        self.totals.malformed.fetch_add(update.malformed as u64, Ordering::Relaxed);
    }

    fn interest_limits(&self) -> InterestLimits {
        InterestLimits { entries_max: self.limits.interest_max.get() }
    }

    fn route(&self, slot: &TopicSlot) -> Arc<Route> {
        let cached = slot.route.load_full();
        match cached.filter(|route| route.generation == self.generation.load(Ordering::Acquire)) {
            Some(route) => route,
            None => self.compute_route(slot),
        }
    }

    fn compute_route(&self, slot: &TopicSlot) -> Arc<Route> {
        let tables = self.tables.read();
        let topic = slot.topic.as_str();
        let mut patterns = Vec::new();
        tables.patterns.for_each_match(topic, |subscribers| patterns.push(Arc::clone(subscribers)));
        let mut peers: Vec<_> =
            tables.interested(topic).map(|peer| peer.destination(&slot.topic)).collect();
        let can_be_relayed = |peer: &Destination| {
            peer.window.is_none() && tables.relayed_interest(&peer.link.node).is_some()
        };
        let mut relayed = Vec::new();
        if tables
            .wide_above
            .is_some_and(|few| peers.iter().filter(|it| can_be_relayed(it)).count() > few)
        {
            relayed.extend(peers.extract_if(.., |peer| can_be_relayed(peer)).map(|peer| peer.link));
            peers.shrink_to_fit();
        }
        let route = Arc::new(Route {
            generation: self.generation.load(Ordering::Acquire),
            patterns,
            peers,
            relayed,
            down: tables.interested_but_down(topic).map(|peer| Arc::clone(&peer.link)).collect(),
            is_published: AtomicBool::new(false),
        });
        slot.route.store(Some(Arc::clone(&route)));
        route
    }

    fn count_deliveries(&self, slot: &TopicSlot, counts: DeliveryCounts) {
        slot.counts.delivered.fetch_add(counts.queued, Ordering::Relaxed);
        self.totals.delivered.fetch_add(counts.queued, Ordering::Relaxed);
        if counts.lost > 0 {
            slot.counts.lost.fetch_add(counts.lost, Ordering::Relaxed);
            self.totals.lost.fetch_add(counts.lost, Ordering::Relaxed);
        }
    }

    fn malformed(&self, from: &NodeId, error: &dyn std::error::Error) {
        // Log only at powers of two, so that a broken peer cannot flood the log.
        let count = self.totals.malformed.fetch_add(1, Ordering::Relaxed) + 1;
        if count.is_power_of_two() {
            tracing::warn!(peer = %from, count, %error, "dropped a malformed pubsub frame");
        }
    }
}

impl Drop for Hub {
    fn drop(&mut self) {
        // Wake the announcing and relaying tasks, so that they find the hub dropped and exit.
        self.announce.notify_one();
        self.relay.wake.notify_one();
    }
}

impl Tables {
    /// The interest of a reachable member, if it has arrived through relays.
    fn relayed_interest(&self, node: &NodeId) -> Option<&PeerInterest> {
        self.relayed.get(node).filter(|it| it.applied() > 0 && self.members.is_reachable(node))
    }

    /// The newer of the two copies of a peer's interest. Both exist while the overlay switches.
    fn interest<'a>(&'a self, peer: &'a PeerEntry) -> &'a PeerInterest {
        let relayed = self.relayed_interest(&peer.link.node);
        relayed.filter(|it| it.applied() >= peer.interest.applied()).unwrap_or(&peer.interest)
    }

    fn uses_relayed(&self, node: &NodeId) -> bool {
        self.peers.get(node).is_some_and(|peer| !std::ptr::eq(self.interest(peer), &peer.interest))
    }

    fn interested(&self, topic: &str) -> impl Iterator<Item = &PeerEntry> {
        self.peers.values().filter(move |peer| self.interest(peer).wants(topic))
    }
}

impl PeerEntry {
    fn destination(&self, topic: &Topic) -> Destination {
        let window = self.limited.get(topic).map(|limited| Arc::clone(&limited.window));
        Destination { link: Arc::clone(&self.link), window }
    }
}

#[cfg(test)]
mod tests;
