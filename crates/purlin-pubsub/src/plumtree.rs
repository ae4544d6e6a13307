//! Broadcast over the neighbours of an overlay (Plumtree), as a pure state machine.
//!
//! Each origin numbers its entries, and each node accepts them only in that order. A node receives
//! an origin's entries from one neighbour, its *parent*, and forwards them to its *children*: these
//! are the eager links. On all links it *announces* how far it has each stream. If a neighbour is
//! ahead and the parent delivers nothing, the node *grafts* onto that neighbour, which resends from
//! its repair buffer, and *prunes* the old parent.
//!
//! This differs from the paper (Leitão, Pereira and Rodrigues, 2007) in three ways:
//!
//! - Each origin has its own tree. In a shared tree, concurrent origins prune each other's links.
//! - All links start lazy. An origin's first entry is slower, but it is not sent on every link.
//! - Announcements are cumulative and numbered per link. A new link, or a missing number, causes an
//!   announcement of all streams. That is the anti-entropy, and it is free while nothing is lost.
//!
//! | fault | containment |
//! |---|---|
//! | a relay drops entries | its children graft elsewhere, and avoid it for a while |
//! | a relay repeats entries | a repeat is dropped, and counts against the link's budget |
//! | an origin floods | its neighbours accept its entries only at a bounded rate |
//! | a link floods | frames above its budget are ignored |
//! | an entry has left every buffer | it is delivered as a loss, with its label |
//!
//! Relays are trusted not to forge entries.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use purlin_core::{Instant, NodeId, hlc::NodeTag};

pub(crate) use self::{
    budget::Rate,
    frame::{Body, Entry, Frame, Losses},
    substitutes::{Neighbours, Substitutes},
};
use self::{frame::Offer, link::Link, stream::Stream};

mod budget;
mod frame;
mod link;
mod log;
mod receive;
mod stream;
mod substitutes;
#[cfg(test)]
#[cfg(feature = "cluster")]
mod tests;
#[cfg(test)]
#[cfg(feature = "cluster")]
mod world;

/// How often each link carries an announcement, even an empty one.
const HEARTBEAT: Duration = Duration::from_secs(1);

/// The shortest time between two announcements, so that a busy node sends them in batches.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(10);

/// When to send again to a child whose connection refused an entry.
const RETRY_AFTER: Duration = Duration::from_millis(20);

/// How many streams of former members are kept, and for how long. Their positions prevent duplicates
/// if they return while a buffer still has their entries.
const FORMER_ORIGINS_MAX: usize = 1_024;
const FORMER_ORIGINS_KEPT_FOR: Duration = Duration::from_secs(600);

/// How long a node is reported after it exceeded a budget.
const FLOOD_REPORTED_FOR: Duration = Duration::from_secs(60);

/// The bounds of one broadcast.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Config {
    /// How long an entry stays in the repair buffer. `None` keeps it until the next checkpoint.
    pub(crate) keep_for: Option<Duration>,
    /// The size of the repair buffer per origin. Above it, the oldest entries become losses.
    pub(crate) origin_bytes_max: usize,
    /// The size of the repair buffer. Above it, the origin with the most bytes loses entries.
    pub(crate) bytes_max: usize,
    /// The bytes that this node may broadcast; see [`Plumtree::ready_at`].
    pub(crate) send_rate: Rate,
    /// The bytes accepted per origin. It exceeds `send_rate`, so that a node can catch up.
    pub(crate) accept_rate: Rate,
}

/// Receives the effects of an input, in order.
pub(crate) trait Outputs {
    /// Sends a frame. Returns `false` if the link cannot take it now.
    fn send(&mut self, to: &NodeId, frame: &Frame) -> bool;

    /// Delivers the next entry of another origin.
    fn deliver(&mut self, origin: &NodeId, entry: &Entry);

    /// Reports that the stream of a former member was dropped.
    fn forget(&mut self, origin: &NodeId);
}

/// The nodes whose entries are relayed.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Members {
    /// Whether each is reachable. The last entries of an unreachable member are still relayed.
    nodes: BTreeMap<NodeId, bool>,
    /// The sum of the tags of the reachable members.
    sum: u64,
}

impl Members {
    /// Takes each member, this node included, and whether it is reachable.
    pub(crate) fn new(nodes: impl IntoIterator<Item = (NodeId, bool)>) -> Self {
        let mut members = Self { nodes: nodes.into_iter().collect(), sum: 0 };
        members.sum = members.reachable().map(tag).fold(0, u64::wrapping_add);
        members
    }

    pub(crate) fn contains(&self, node: &NodeId) -> bool {
        self.nodes.contains_key(node)
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &NodeId> {
        self.nodes.keys()
    }

    pub(crate) fn is_reachable(&self, node: &NodeId) -> bool {
        self.nodes.get(node) == Some(&true)
    }

    pub(crate) fn reachable(&self) -> impl Iterator<Item = &NodeId> {
        self.nodes.iter().filter(|(_, is_reachable)| **is_reachable).map(|(node, _)| node)
    }

    fn supersede(&self, node: &NodeId) -> bool {
        self.nodes.range::<NodeId, _>(node..).next().is_some_and(|(next, _)| next.supersedes(node))
    }
}

/// Identifies a node in eight bytes.
pub(crate) fn tag(node: &NodeId) -> u64 {
    NodeTag::of(node).0
}

/// Counters since startup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    /// Entries sent to children.
    pub(crate) sent: u64,
    /// Entries received that this node already had.
    pub(crate) duplicates: u64,
    /// Grafts because a parent did not deliver.
    pub(crate) repairs: u64,
    /// Entries of other origins that arrived as losses.
    pub(crate) lost: u64,
    /// Frames ignored because an origin or a link exceeded its budget.
    pub(crate) throttled: u64,
}

/// One node's part in the broadcasts of all origins.
#[derive(Debug)]
pub(crate) struct Plumtree {
    me: NodeId,
    config: Config,
    members: Arc<Members>,
    links: BTreeMap<NodeId, Link>,
    /// Always includes this node's own stream.
    streams: BTreeMap<NodeId, Stream>,
    /// The size of all repair buffers.
    bytes: usize,
    /// Origins to announce, because their position or distance changed.
    changed: BTreeSet<NodeId>,
    /// Origins for which a neighbour is ahead.
    behind: BTreeSet<NodeId>,
    /// Origins with a child that refused an entry.
    blocked: BTreeSet<NodeId>,
    /// Origins whose probe has confirmations to pass on.
    confirming: BTreeSet<NodeId>,
    /// Own entries that were skipped, and are not yet in the stream.
    skipped: Option<(u64, Losses)>,
    /// The newest own entry that a neighbour has announced.
    handed_over: u64,
    /// When each node last exceeded a budget.
    flooding: BTreeMap<NodeId, Instant>,
    started_at: Instant,
    heartbeat_at: Instant,
    /// The earliest time of the next announcement.
    announce_at: Instant,
    wake_at: Option<Instant>,
    counts: Counts,
}

impl Plumtree {
    pub(crate) fn new(now: Instant, me: NodeId, config: Config) -> Self {
        Self {
            streams: BTreeMap::from([(me.clone(), Stream::default())]),
            me,
            config,
            members: Arc::default(),
            links: BTreeMap::new(),
            bytes: 0,
            changed: BTreeSet::new(),
            behind: BTreeSet::new(),
            blocked: BTreeSet::new(),
            confirming: BTreeSet::new(),
            skipped: None,
            handed_over: 0,
            flooding: BTreeMap::new(),
            started_at: now,
            heartbeat_at: Instant::ZERO,
            announce_at: Instant::ZERO,
            wake_at: None,
            counts: Counts::default(),
        }
    }

    /// Applies a view. A node that counts this one as its neighbour also has a link, so the views
    /// need not agree.
    pub(crate) fn set_members(
        &mut self,
        now: Instant,
        members: &Arc<Members>,
        neighbours: &BTreeSet<NodeId>,
        out: &mut impl Outputs,
    ) {
        for (node, link) in &mut self.links {
            if link.is_neighbour && !neighbours.contains(node) {
                link.demote(now, members.is_reachable(node));
            }
        }
        for node in neighbours {
            self.link(now, node).is_neighbour = true;
        }
        self.drop_expired_links(now);
        if Arc::ptr_eq(&self.members, members) {
            return;
        }
        self.members = Arc::clone(members);
        self.update_origins(now, out);
        let mut early = Vec::new();
        for (node, link) in &mut self.links {
            early.extend(link.take_early_offers(members).map(|offer| (node.clone(), offer)));
        }
        for (from, offer) in early {
            self.on_offer(now, &from, offer, out);
        }
    }

    /// Appends an entry to this node's stream and sends it to the children. Returns its number.
    pub(crate) fn broadcast(&mut self, now: Instant, body: Body, out: &mut impl Outputs) -> u64 {
        self.append_skipped(now, out);
        let seq = self.next_seq();
        let entry = Entry { first: seq, last: seq, age: Duration::ZERO, body };
        let me = self.me.clone();
        let own = self.streams.get_mut(&me).expect("the own stream is never dropped");
        own.budget.charge(now, self.config.send_rate, entry.bytes());
        self.append(now, &me, &me, entry, out);
        seq
    }

    /// Uses the next number for an entry that is not sent, so that receivers see a loss of `label`.
    pub(crate) fn skip(&mut self, now: Instant, label: &Arc<str>) -> u64 {
        let seq = self.next_seq();
        let (count, losses) = self.skipped.get_or_insert_default();
        *count += 1;
        losses.add(label, 1);
        self.wake(now + ANNOUNCE_INTERVAL);
        seq
    }

    /// The number of this node's next entry.
    pub(crate) fn next_seq(&self) -> u64 {
        self.own().log.head() + self.skipped.as_ref().map_or(0, |(count, _)| *count) + 1
    }

    /// The number of the newest entry of `origin` that this node has, or zero.
    pub(crate) fn head(&self, origin: &NodeId) -> u64 {
        self.streams.get(origin).map_or(0, |stream| stream.log.head())
    }

    /// When this node may broadcast again without exceeding [`Config::send_rate`].
    pub(crate) fn ready_at(&self) -> Instant {
        self.own().budget.ready_at(self.config.send_rate)
    }

    /// The size of this node's own entries in the repair buffer.
    pub(crate) fn own_bytes(&self) -> usize {
        self.own().log.bytes()
    }

    /// Whether exactly the reachable members have confirmed this node's latest [`Body::Probe`].
    pub(crate) fn is_confirmed(&self) -> bool {
        let probe = self.own().probe.as_ref();
        probe.is_some_and(|probe| probe.sum().wrapping_add(tag(&self.me)) == self.members.sum)
    }

    /// Whether a neighbour has all entries of this node, or there is no neighbour to take them.
    pub(crate) fn is_handed_over(&self) -> bool {
        self.links.is_empty() || self.handed_over >= self.next_seq() - 1
    }

    /// The number of nodes with which this one exchanges announcements.
    pub(crate) fn links(&self) -> usize {
        self.links.len()
    }

    /// The size of the repair buffer.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn counts(&self) -> Counts {
        self.counts
    }

    /// Each neighbour, and the time since its last announcement.
    pub(crate) fn silences(&self, now: Instant) -> impl Iterator<Item = (&NodeId, Duration)> {
        let neighbours = self.links.iter().filter(|(_, link)| link.is_neighbour);
        neighbours.map(move |(node, link)| (node, now - link.announced_at))
    }

    /// The origins and neighbours that have recently exceeded a budget.
    pub(crate) fn flooding(&self) -> impl Iterator<Item = &NodeId> {
        self.flooding.keys()
    }

    /// When to call [`Plumtree::on_timer`].
    pub(crate) fn wake_at(&self) -> Option<Instant> {
        self.wake_at
    }

    /// Does everything that is due.
    pub(crate) fn on_timer(&mut self, now: Instant, out: &mut impl Outputs) {
        self.wake_at = None;
        let is_heartbeat = now >= self.heartbeat_at;
        if is_heartbeat {
            self.heartbeat_at = now + HEARTBEAT;
            self.expire(now);
        }
        self.append_skipped(now, out);
        for origin in std::mem::take(&mut self.blocked) {
            self.forward(now, &origin, out);
        }
        for origin in std::mem::take(&mut self.behind) {
            self.repair(now, &origin, out);
        }
        if is_heartbeat || now >= self.announce_at {
            self.announce(now, is_heartbeat, out);
            self.confirm(now, out);
        } else {
            self.wake(self.announce_at);
        }
        let expires = self.bytes > 0 && self.config.keep_for.is_some();
        if expires || !self.links.is_empty() || !self.flooding.is_empty() {
            self.wake(self.heartbeat_at);
        }
    }

    fn own(&self) -> &Stream {
        &self.streams[&self.me]
    }

    fn wake(&mut self, at: Instant) {
        self.wake_at = Some(self.wake_at.map_or(at, |planned| planned.min(at)));
    }

    fn wake_to_announce(&mut self, now: Instant) {
        self.wake(self.announce_at.max(now));
    }

    fn link(&mut self, now: Instant, node: &NodeId) -> &mut Link {
        if !self.links.contains_key(node) {
            self.wake_to_announce(now);
        }
        self.links.entry(node.clone()).or_insert_with(|| Link::new(now))
    }

    fn drop_expired_links(&mut self, now: Instant) {
        for (node, _) in self.links.extract_if(.., |_, link| link.is_expired(now)) {
            self.streams.values_mut().for_each(|stream| stream.unlink(&node));
        }
    }

    /// Suspends the streams of former members, and resumes those of members that returned.
    fn update_origins(&mut self, now: Instant, out: &mut impl Outputs) {
        let mut former = Vec::new();
        let mut dropped = Vec::new();
        for (origin, stream) in self.streams.iter_mut().filter(|(origin, _)| **origin != self.me) {
            if self.members.contains(origin) {
                if stream.former_since.take().is_some() {
                    self.changed.insert(origin.clone());
                }
            } else if self.members.supersede(origin) {
                dropped.push(origin.clone());
            } else {
                former.push((stream.suspend(now), origin.clone()));
            }
        }
        former.sort();
        let expired = former.partition_point(|(since, _)| now - *since >= FORMER_ORIGINS_KEPT_FOR);
        former.truncate(expired.max(former.len().saturating_sub(FORMER_ORIGINS_MAX)));
        for origin in dropped.into_iter().chain(former.into_iter().map(|(_, origin)| origin)) {
            self.bytes -= self.streams.remove(&origin).map_or(0, |stream| stream.log.bytes());
            out.forget(&origin);
        }
    }

    fn expire(&mut self, now: Instant) {
        self.drop_expired_links(now);
        self.flooding.retain(|_, at| now - *at < FLOOD_REPORTED_FOR);
        if let Some(keep_for) = self.config.keep_for {
            self.streams.values_mut().for_each(|stream| stream.log.expire(now, keep_for));
            self.bytes = self.streams.values().map(|stream| stream.log.bytes()).sum();
        }
    }

    fn append_skipped(&mut self, now: Instant, out: &mut impl Outputs) {
        let Some((count, losses)) = self.skipped.take() else { return };
        let (me, head) = (self.me.clone(), self.own().log.head());
        let body = Body::Lost(losses);
        let entry = Entry { first: head + 1, last: head + count, age: Duration::ZERO, body };
        self.append(now, &me, &me, entry, out);
    }

    /// Stores the next entry of `origin`, forwards it, and keeps the buffer within its bounds.
    fn append(
        &mut self,
        now: Instant,
        origin: &NodeId,
        from: &NodeId,
        entry: Entry,
        out: &mut impl Outputs,
    ) {
        let stream = self.streams.get_mut(origin).expect("the caller found the stream");
        if entry.body == Body::Probe {
            stream.start_probe(entry.last, from);
            self.confirming.insert(origin.clone());
        }
        self.bytes -= stream.log.bytes();
        stream.log.push(now, entry);
        stream.log.shrink_to(self.config.origin_bytes_max);
        self.bytes += stream.log.bytes();
        self.changed.insert(origin.clone());
        self.wake_to_announce(now);
        self.forward(now, origin, out);
        while self.bytes > self.config.bytes_max {
            let logs = self.streams.values_mut().map(|stream| &mut stream.log);
            let largest = logs.max_by_key(|log| log.bytes()).expect("the own stream exists");
            self.bytes -= largest.bytes();
            // Free an eighth at once, so that not every entry causes this search.
            largest.shrink_to(largest.bytes() / 8 * 7);
            self.bytes += largest.bytes();
        }
    }

    /// Sends each child of `origin` the entries that it lacks.
    fn forward(&mut self, now: Instant, origin: &NodeId, out: &mut impl Outputs) {
        let Some(stream) = self.streams.get_mut(origin) else { return };
        if !stream.forward(now, origin, &mut self.counts, out) {
            self.blocked.insert(origin.clone());
            self.wake(now + RETRY_AFTER);
        }
    }

    /// Grafts onto another neighbour if the parent of `origin` is overdue.
    fn repair(&mut self, now: Instant, origin: &NodeId, out: &mut impl Outputs) {
        let Some(stream) = self.streams.get_mut(origin) else { return };
        stream.repair(now, origin, &mut self.links, &mut self.counts, out);
        self.watch(origin);
    }

    /// Sets the timer for the repair of `origin`, if a neighbour is ahead.
    fn watch(&mut self, origin: &NodeId) {
        if let Some(due) = self.streams.get(origin).and_then(Stream::repair_at) {
            self.behind.insert(origin.clone());
            self.wake(due);
        }
    }

    fn announce(&mut self, now: Instant, is_heartbeat: bool, out: &mut impl Outputs) {
        let streams = &self.streams;
        let changed = std::mem::take(&mut self.changed);
        let changed: Vec<Offer> =
            changed.iter().filter_map(|origin| streams.get(origin)?.offer(origin)).collect();
        for (node, link) in &mut self.links {
            let is_complete = link.take_complete_due(now);
            if !is_complete && !is_heartbeat && changed.is_empty() {
                continue;
            }
            let offers = if is_complete {
                streams.iter().filter_map(|(origin, stream)| stream.offer(origin)).collect()
            } else {
                changed.clone()
            };
            // If the send fails, the receiver sees a missing number and requests all streams.
            out.send(node, &Frame::Announce(link.announcement(is_complete, offers)));
            self.announce_at = now + ANNOUNCE_INTERVAL;
        }
    }

    /// Passes the confirmations of each probe to the neighbour from which the probe came.
    fn confirm(&mut self, now: Instant, out: &mut impl Outputs) {
        for origin in std::mem::take(&mut self.confirming) {
            let probe = self.streams.get(&origin).and_then(|stream| stream.probe.as_ref());
            let Some(probe) = probe.filter(|_| origin != self.me) else { continue };
            // A node that considers the origin down sends it nothing, so it must not confirm.
            let own = if self.members.is_reachable(&origin) { tag(&self.me) } else { 0 };
            let sum = probe.sum().wrapping_add(own);
            // If the send fails, the origin probes again.
            out.send(&probe.from, &Frame::Confirm { origin, seq: probe.seq, sum });
            self.announce_at = now + ANNOUNCE_INTERVAL;
        }
    }
}
