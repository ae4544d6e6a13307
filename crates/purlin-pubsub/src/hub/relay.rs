//! Runs the two broadcasts of an overlay, one of interest and one of wide topics, and follows the
//! members that take part in them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::{Mutex, RwLock};
use purlin_core::postcard;
use purlin_core::{Instant, NodeId};
use tokio::sync::Notify;

use crate::{
    hub::{Hub, relayed_interest::Progress, wide::SharedMerge},
    peer::PeerPort,
    plumtree::{Config, Entry, Frame, Members, Neighbours, Outputs, Plumtree, Rate, Substitutes},
    stats::RelayStats,
    topic::Topic,
    wire::{self, Tree},
};

const MESSAGES: Config = Config {
    keep_for: Some(Duration::from_secs(30)),
    origin_bytes_max: 16 << 20,
    bytes_max: 64 << 20,
    send_rate: Rate { per_second: 16 << 20, burst: Duration::from_millis(500) },
    accept_rate: Rate { per_second: 32 << 20, burst: Duration::from_secs(2) },
};

/// A topic is wide only if more than one in this many members want it, because every member relays
/// its messages.
const WIDE_SHARE: usize = 16;

/// How long a neighbour may send nothing before it is reported. The membership detects a crash
/// sooner.
const STALE_AFTER: Duration = Duration::from_secs(30);

/// Reaches members that may have no connection. Implemented by the transport, and by a queue in
/// tests.
pub(crate) trait OverlayPort: Send + Sync + fmt::Debug {
    /// Returns a port that connects to `node` on demand.
    fn port(&self, node: &NodeId) -> Box<dyn PeerPort>;

    /// Sends a frame of a tree. Bulk frames use a connection of their own, so that they delay
    /// neither announcements nor direct messages.
    fn send(&self, to: &NodeId, is_bulk: bool, frame: &[u8]) -> bool;
}

#[derive(Debug)]
pub(crate) struct Relay {
    /// Absent on a node that does not follow a membership.
    pub(super) port: OnceLock<Box<dyn OverlayPort>>,
    /// Whether the overlay is on in this node's view. Changes under the announcer's lock.
    is_on: AtomicBool,
    /// Whether this node has links. Nodes switch at different times, so it may while it is off.
    has_links: AtomicBool,
    interest: Mutex<Plumtree>,
    messages: Mutex<Plumtree>,
    pub(super) progress: Mutex<Progress>,
    /// Orders the publishers of this node: a wide publish excludes all others.
    pub(super) order: RwLock<()>,
    pub(super) merges: RwLock<BTreeMap<NodeId, SharedMerge>>,
    /// Messages that were not delivered because a later one had overtaken them.
    pub(super) late: AtomicU64,
    /// When this node last published each wide topic.
    pub(super) wide_at: Mutex<BTreeMap<Topic, Instant>>,
    /// The last message among the topics that `wide_at` has dropped.
    pub(super) dropped_wide_at: Mutex<Option<Instant>>,
    substitutes: Mutex<Substitutes>,
    /// Notified when a tree needs its timer earlier.
    pub(crate) wake: Arc<Notify>,
}

impl Relay {
    pub(super) fn new(now: Instant, node: &NodeId, interest_max: usize) -> Self {
        // A snapshot of the longest topics, the changes that cause the next one, and a margin.
        let origin_bytes_max = interest_max.saturating_mul(3 * 256).max(32 << 20);
        let rate = Rate { per_second: 4 << 20, burst: Duration::from_secs(8) };
        let interest = Config {
            keep_for: None,
            origin_bytes_max,
            bytes_max: usize::MAX,
            send_rate: rate,
            accept_rate: rate,
        };
        Self {
            port: OnceLock::new(),
            is_on: AtomicBool::new(false),
            has_links: AtomicBool::new(false),
            interest: Mutex::new(Plumtree::new(now, node.clone(), interest)),
            messages: Mutex::new(Plumtree::new(now, node.clone(), MESSAGES)),
            progress: Mutex::default(),
            order: RwLock::default(),
            merges: RwLock::default(),
            late: AtomicU64::new(0),
            wide_at: Mutex::default(),
            dropped_wide_at: Mutex::default(),
            substitutes: Mutex::default(),
            wake: Arc::default(),
        }
    }

    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Acquire)
    }

    /// Whether this node takes part in the trees.
    pub(crate) fn is_active(&self) -> bool {
        self.is_on() || self.has_links.load(Ordering::Acquire)
    }

    pub(super) fn tree(&self, tree: Tree) -> &Mutex<Plumtree> {
        match tree {
            Tree::Interest => &self.interest,
            Tree::Messages => &self.messages,
        }
    }

    fn stats(&self, now: Instant) -> RelayStats {
        let late = self.late.load(Ordering::Relaxed);
        let mut stats = RelayStats { is_on: self.is_on(), late, ..RelayStats::default() };
        let (mut stale, mut flooding) = (BTreeSet::new(), BTreeSet::new());
        for tree in Tree::ALL {
            let core = self.tree(tree).lock();
            let counts = core.counts();
            stats.links = stats.links.max(core.links());
            stats.buffered_bytes += core.bytes();
            stats.sent += counts.sent;
            stats.duplicates += counts.duplicates;
            stats.repairs += counts.repairs;
            stats.throttled += counts.throttled;
            // A checkpoint replaces interest that is lost.
            if tree == Tree::Messages {
                stats.lost = counts.lost;
            }
            let silent = core.silences(now).filter(|(_, silence)| *silence >= STALE_AFTER);
            stale.extend(silent.map(|(node, _)| node.clone()));
            flooding.extend(core.flooding().cloned());
        }
        stats.stale_neighbours.extend(stale);
        stats.flooding.extend(flooding);
        stats
    }
}

impl Hub {
    /// Lets this node take part in an overlay. Returns `false` if it already does.
    pub(crate) fn attach_overlay(&self, port: Box<dyn OverlayPort>) -> bool {
        self.relay.port.set(port).is_ok()
    }

    /// Applies a view: whether the overlay is on, and the members that may use topics. Call it after
    /// each change and every second.
    pub(crate) fn set_members(&self, is_on: bool, members: Members, neighbours: Neighbours<'_>) {
        let (chosen, regular) = {
            let mut substitutes = self.relay.substitutes.lock();
            substitutes.skip_silent(self.clock.now(), &self.relay.interest.lock());
            if is_on { substitutes.choose(neighbours) } else { (BTreeSet::new(), 0) }
        };
        let before = Arc::clone(&self.tables.read().members);
        let members = self.update_peers(is_on, members, regular);
        let has_changed = !Arc::ptr_eq(&before, &members);
        self.report_ended_members(has_changed.then_some(&before));
        if has_changed {
            self.note_incarnations();
        }
        for tree in Tree::ALL {
            self.step(tree, |core, now, out| core.set_members(now, &members, &chosen, out));
        }
        let mut merges = self.relay.merges.write();
        // A publisher may send before it is a member in this view.
        let is_used = |merge: &SharedMerge| merge.try_lock().is_none_or(|it| !it.is_idle());
        merges.retain(|node, merge| members.contains(node) || is_used(merge));
    }

    /// Switches the exchange of interest, and keeps an entry for each reachable member while the
    /// overlay is on.
    fn update_peers(&self, is_on: bool, members: Members, neighbours: usize) -> Arc<Members> {
        let mut announcer = self.announcer.lock();
        let mut tables = self.tables.write();
        let was_on = self.relay.is_on.swap(is_on, Ordering::AcqRel);
        let wide_above = is_on.then(|| neighbours.max(members.reachable().count() / WIDE_SHARE));
        if *tables.members == members && tables.wide_above == wide_above {
            return Arc::clone(&tables.members);
        }
        let members = Arc::new(members);
        let before = std::mem::replace(&mut tables.members, Arc::clone(&members));
        tables.wide_above = wide_above;
        // A node that has lost the grant for topics must not return with its old interest.
        tables.down.retain(|node, _| members.contains(node));
        let has_ended = |node: &&NodeId| **node != self.node && !members.is_reachable(node);
        for node in before.reachable().filter(|node| (was_on || is_on) && has_ended(node)) {
            self.mark_down(&mut tables, node);
            announcer.peer_down(node);
        }
        if let Some(overlay) = self.relay.port.get().filter(|_| is_on) {
            for node in members.reachable().filter(|node| **node != self.node) {
                self.enable_windows(self.peer_entry(&mut tables, node, || overlay.port(node)));
            }
        } else if was_on {
            // A peer that switched earlier has already sent its request, so do not wait for one.
            for (node, peer) in &mut tables.peers {
                peer.interest.mark_stale();
                announcer.peer_up(node.clone());
                announcer.resend(node, true);
            }
        }
        self.invalidate_all();
        if was_on != is_on {
            tables.peers.values().for_each(|peer| peer.link.set_numbered(is_on));
            self.announce.notify_one();
        }
        members
    }

    /// Handles a frame of `tree`.
    pub(crate) fn on_tree_frame(&self, from: &NodeId, tree: Tree, frame: &[u8]) {
        if self.relay.port.get().is_none() || self.is_shut_down() {
            return;
        }
        let frame: Frame = match postcard::from_bytes(frame) {
            Ok(frame) => frame,
            Err(error) => return self.malformed(from, &error),
        };
        let is_confirmation =
            matches!(&frame, Frame::Confirm { origin, .. } if *origin == self.node);
        self.step(tree, |core, now, out| core.on_frame(now, from, frame, out));
        if is_confirmation {
            self.settled.notify_waiters();
        }
    }

    /// Handles a node that refused a frame of a tree. The next view replaces it as a neighbour.
    pub(crate) fn on_tree_refused(&self, node: &NodeId) {
        self.relay.substitutes.lock().on_refused(self.clock.now(), node);
    }

    /// Runs the timers of the trees. Returns the time until the next one.
    pub(crate) fn run_relay_timers(&self) -> Option<Duration> {
        let run = |tree| {
            self.step(tree, |core, now, out| {
                if core.wake_at().is_some_and(|at| at <= now) {
                    core.on_timer(now, out);
                }
                core.wake_at()
            })
        };
        let next = Tree::ALL.into_iter().filter_map(run).min();
        next.map(|at| at - self.clock.now())
    }

    /// Waits up to `within` until a neighbour has every wide message of this node.
    pub(crate) async fn hand_over(&self, within: Duration) {
        let handed_over = async {
            while !self.relay.messages.lock().is_handed_over() {
                tokio::time::sleep(within / 50).await;
            }
        };
        drop(tokio::time::timeout(within, handed_over).await);
    }

    pub(crate) fn relay_stats(&self) -> RelayStats {
        self.relay.stats(self.clock.now())
    }

    /// Gives `tree` one input. Its outputs take effect under its lock, which keeps them in order.
    pub(super) fn step<T>(
        &self,
        tree: Tree,
        input: impl FnOnce(&mut Plumtree, Instant, &mut Effects<'_>) -> T,
    ) -> T {
        let mut core = self.relay.tree(tree).lock();
        let (now, planned) = (self.clock.now(), core.wake_at());
        let result = input(&mut core, now, &mut Effects { hub: self, tree, now });
        if core.wake_at().is_some_and(|at| planned.is_none_or(|planned| at < planned)) {
            self.relay.wake.notify_one();
        }
        if tree == Tree::Interest {
            self.relay.has_links.store(core.links() > 0, Ordering::Release);
        }
        result
    }
}

/// Applies the outputs of one tree.
pub(super) struct Effects<'a> {
    hub: &'a Hub,
    tree: Tree,
    now: Instant,
}

impl Outputs for Effects<'_> {
    fn send(&mut self, to: &NodeId, frame: &Frame) -> bool {
        let is_bulk = self.tree == Tree::Messages && matches!(frame, Frame::Entry { .. });
        let port = self.hub.relay.port.get();
        port.is_some_and(|port| port.send(to, is_bulk, &wire::encode_tree(self.tree, frame)))
    }

    fn deliver(&mut self, origin: &NodeId, entry: &Entry) {
        match self.tree {
            Tree::Interest => self.hub.on_relayed_interest(self.now, origin, entry),
            Tree::Messages => self.hub.on_relayed(self.now, origin, entry),
        }
    }

    fn forget(&mut self, origin: &NodeId) {
        if self.tree == Tree::Interest {
            self.hub.tables.write().relayed.remove(origin);
        }
    }
}
