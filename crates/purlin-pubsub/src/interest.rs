//! Which nodes want which topics, as two pure state machines and the frames between them.
//!
//! Sending every message to every node wastes resources on nodes without subscribers. So each node
//! *announces* its interest (the topics and patterns that it has subscribers for) to its peers, and
//! a publisher sends only to nodes with a match. Frames are sent in order on the `control` channel
//! and carry a version. A receiver that detects a gap requests a snapshot. A node receives no
//! messages before its first announcement, which at-most-once delivery allows.
//!
//! [`Announcer`] is the sending side. [`PeerInterest`] is the receiver's state for one peer.
//!
//! Bounds: a node with more than [`InterestLimits::entries_max`] topics and patterns announces `**`
//! instead, until the count falls to half the limit. A receiver whose own limit is exceeded also
//! treats the peer as wanting everything. Both save memory at the cost of traffic, and lose no
//! messages.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::Arc,
    time::Duration,
};

use purlin_core::postcard;
use purlin_core::{Instant, NodeId};
use serde::{Deserialize, Serialize};

use crate::{
    pattern::{Pattern, PatternTree},
    topic::Topic,
};

/// The most bytes of topics and patterns in one frame.
const FRAME_TEXT_BYTES_MAX: usize = 32 * 1024;

/// The size limit of a received interest frame: the text plus postcard's length prefixes.
pub(crate) const FRAME_BYTES_MAX: usize = 128 * 1024;

/// The timeout after which an unacknowledged announcement is replaced by a snapshot, or an
/// unanswered request is repeated. An estimate of three round trips on a poor network.
const ACK_TIMEOUT: Duration = Duration::from_secs(1);

/// Bounds of interest tracking.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct InterestLimits {
    /// Topics and patterns announced by one node, and kept for one peer.
    pub(crate) entries_max: usize,
}

/// A frame on the `control` channel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum InterestFrame {
    /// One part of everything announced as of `version`; the parts of a version come in order.
    Snapshot { version: u64, part: u32, last: bool, entries: Vec<Arc<str>> },
    /// What changed from version `from` to `from + 1`.
    Delta { from: u64, added: Vec<Arc<str>>, removed: Vec<Arc<str>> },
    /// Acknowledges all announcements up to `version`. Version 0 precedes a notice of `hub::unsent`.
    Ack { version: u64 },
    /// Requests a snapshot.
    SnapshotRequest,
    /// Allows at most `bytes` more of `topic`, because the sender's subscribers are behind. `None`
    /// lifts the limit. The frame with the highest `number` wins. Sent only to peers that support
    /// windows.
    Allow { topic: Arc<str>, number: u64, bytes: Option<u64> },
}

/// A flag byte appended to [`InterestFrame::SnapshotRequest`] by nodes that support
/// [`InterestFrame::Allow`] and gap frames. Earlier releases ignore trailing bytes.
pub(crate) const SUPPORTS_WINDOWS: u8 = 1;
/// A bit in the last byte of a snapshot request. It is set if the sender reads counts of messages.
pub(crate) const SUPPORTS_COUNTS: u8 = 2;

impl InterestFrame {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut frame = postcard::to_vec(self).expect("strings and integers always encode");
        if matches!(self, Self::SnapshotRequest) {
            frame.push(SUPPORTS_WINDOWS | SUPPORTS_COUNTS);
        }
        frame
    }

    /// Whether an encoded [`InterestFrame::SnapshotRequest`] is from a node that has this `support`.
    pub(crate) fn supports(frame: &[u8], support: u8) -> bool {
        let rest = postcard::take_from_bytes::<Self>(frame).map(|(_, rest)| rest);
        rest.is_ok_and(|rest| rest.first().is_some_and(|bits| bits & support != 0))
    }

    /// Decodes a frame. A frame larger than [`FRAME_BYTES_MAX`] is rejected without being parsed.
    pub(crate) fn decode(frame: &[u8]) -> Option<Self> {
        Some(Self::split(frame)?.0)
    }

    /// As [`InterestFrame::decode`], with the bytes that follow the frame.
    pub(crate) fn split(frame: &[u8]) -> Option<(Self, &[u8])> {
        (frame.len() <= FRAME_BYTES_MAX).then_some(())?;
        postcard::take_from_bytes(frame).ok()
    }
}

/// A frame to send to a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OutgoingFrame {
    pub(crate) to: NodeId,
    pub(crate) frame: InterestFrame,
}

/// This node's announced interest, and the version that each peer has acknowledged.
#[derive(Debug)]
pub(crate) struct Announcer {
    limits: InterestLimits,
    /// Subscriptions per topic or pattern.
    wanted: BTreeMap<Arc<str>, usize>,
    announced: BTreeSet<Arc<str>>,
    touched: BTreeSet<Arc<str>>,
    /// The entry limit was exceeded, so this node announces `**`.
    coarse: bool,
    /// This node announces an empty interest, regardless of remaining subscriptions.
    withdrawn: bool,
    version: u64,
    peers: BTreeMap<NodeId, PeerState>,
}

/// The announcement state of one peer.
#[derive(Debug, Default)]
struct PeerState {
    /// The peer needs a snapshot, because it requested one or may have missed a frame.
    stale: bool,
    /// The peer has requested a snapshot at least once, so it can apply deltas.
    has_requested: bool,
    known: u64,
    /// When the oldest unacknowledged announcement was sent.
    unacknowledged_since: Option<Instant>,
}

impl Announcer {
    pub(crate) fn new(limits: InterestLimits) -> Self {
        Self {
            limits,
            wanted: BTreeMap::new(),
            announced: BTreeSet::new(),
            touched: BTreeSet::new(),
            coarse: false,
            withdrawn: false,
            // The empty announcement is version 1, so that 0 can mean that nothing was
            // acknowledged.
            version: 1,
            peers: BTreeMap::new(),
        }
    }

    /// Records a new local subscription. If it returns `true`, call [`Announcer::flush`] to notify
    /// the peers.
    pub(crate) fn subscribed(&mut self, pattern: &Pattern) -> bool {
        let count = self.wanted.entry(Arc::clone(pattern.text())).or_default();
        *count += 1;
        *count == 1 && self.touched.insert(Arc::clone(pattern.text()))
    }

    /// Records the end of a local subscription. Returns `true` if the peers must be notified.
    pub(crate) fn unsubscribed(&mut self, pattern: &Pattern) -> bool {
        let count =
            self.wanted.get_mut(pattern.text()).expect("every unsubscribe follows its subscribe");
        *count -= 1;
        if *count > 0 {
            return false;
        }
        self.wanted.remove(pattern.text());
        self.touched.insert(Arc::clone(pattern.text()));
        true
    }

    /// Announces an empty interest from now on, because this node is stopping.
    pub(crate) fn withdraw(&mut self) {
        self.withdrawn = true;
        self.announced.clear();
        self.version += 1;
        self.peers.values_mut().for_each(|link| link.stale = link.has_requested);
    }

    pub(crate) fn peer_up(&mut self, peer: NodeId) {
        self.peers.entry(peer).or_default();
    }

    pub(crate) fn peer_down(&mut self, peer: &NodeId) {
        self.peers.remove(peer);
    }

    /// Stops announcing to every peer except `kept`.
    pub(crate) fn retain_only(&mut self, kept: &NodeId) {
        self.peers.retain(|peer, _| peer == kept);
    }

    /// Schedules a snapshot for `peer` after a request, a failed send or a replaced control
    /// connection.
    pub(crate) fn resend(&mut self, peer: &NodeId, has_requested: bool) {
        if let Some(link) = self.peers.get_mut(peer) {
            link.has_requested |= has_requested;
            link.stale = link.has_requested;
        }
    }

    /// `peer` has acknowledged `version`.
    pub(crate) fn known(&mut self, now: Instant, peer: &NodeId, version: u64) {
        let newest = self.version;
        // Ignore a version that was never announced, or propagation would be reported too early.
        if let Some(link) =
            self.peers.get_mut(peer).filter(|link| link.known <= version && version <= newest)
        {
            link.known = version;
            link.unacknowledged_since = (version < newest).then_some(now);
        }
    }

    /// The version of what has been announced; covers everything subscribed before the last flush.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// Whether all `expected` and all connected peers have acknowledged `version`.
    pub(crate) fn is_acknowledged_by_all(&self, version: u64, expected: &[NodeId]) -> bool {
        self.version >= version
            && self.peers.values().all(|link| link.known >= version)
            && expected.iter().all(|node| self.peers.contains_key(node))
    }

    /// Whether anything waits for an acknowledgement or could not be sent.
    #[cfg(test)]
    pub(crate) fn is_waiting(&self) -> bool {
        self.peers.values().any(|link| link.stale || link.unacknowledged_since.is_some())
    }

    /// Returns the number of topics and patterns with local subscribers.
    pub(crate) fn entries(&self) -> usize {
        self.wanted.len()
    }

    /// Whether this node announces `**` because it is above its bound.
    pub(crate) fn is_coarse(&self) -> bool {
        self.coarse
    }

    /// Pushes the frames that are due to `out`. Call it after changes and periodically.
    pub(crate) fn flush(&mut self, now: Instant, out: &mut Vec<OutgoingFrame>) {
        for link in self.peers.values_mut() {
            if link
                .unacknowledged_since
                .is_some_and(|since| now.saturating_since(since) >= ACK_TIMEOUT)
            {
                link.stale = true;
            }
        }
        self.announce_changes(now, out);
        let mut snapshot = None;
        for (peer, link) in self.peers.iter_mut().filter(|(_, link)| link.stale) {
            let frames =
                snapshot.get_or_insert_with(|| snapshot_frames(self.version, &self.announced));
            out.extend(
                frames.iter().map(|frame| OutgoingFrame { to: peer.clone(), frame: frame.clone() }),
            );
            link.stale = false;
            link.unacknowledged_since = Some(now);
        }
    }

    fn announce_changes(&mut self, now: Instant, out: &mut Vec<OutgoingFrame>) {
        if self.touched.is_empty() || self.withdrawn {
            return;
        }
        if self.switch_coarseness() {
            self.version += 1;
            self.touched.clear();
            self.peers.values_mut().for_each(|link| link.stale = link.has_requested);
            return;
        }
        let touched = std::mem::take(&mut self.touched);
        if self.coarse {
            // `**` already covers the change. Advance the version anyway, because callers wait for
            // it.
            self.delta(now, Vec::new(), Vec::new(), out);
            return;
        }
        let (mut added, mut removed, mut bytes) = (Vec::new(), Vec::new(), 0);
        let mut deltas = 0;
        for entry in touched {
            let list = match (self.wanted.contains_key(&entry), self.announced.contains(&entry)) {
                (true, false) => &mut added,
                (false, true) => &mut removed,
                (true, true) | (false, false) => continue,
            };
            bytes += entry.len();
            list.push(entry);
            if bytes >= FRAME_TEXT_BYTES_MAX {
                deltas += 1;
                self.delta(now, std::mem::take(&mut added), std::mem::take(&mut removed), out);
                bytes = 0;
            }
        }
        if deltas == 0 || bytes > 0 {
            self.delta(now, added, removed, out);
        }
    }

    /// Switches between announcing `**` and individual entries. Returns `true` if it switched, in
    /// which case all peers need a snapshot.
    fn switch_coarseness(&mut self) -> bool {
        if !self.coarse && self.wanted.len() > self.limits.entries_max {
            self.coarse = true;
            self.announced = BTreeSet::from([Arc::clone(Pattern::everything().text())]);
            return true;
        }
        if self.coarse && self.wanted.len() <= self.limits.entries_max / 2 {
            self.coarse = false;
            self.announced = self.wanted.keys().cloned().collect();
            return true;
        }
        false
    }

    fn delta(
        &mut self,
        now: Instant,
        added: Vec<Arc<str>>,
        removed: Vec<Arc<str>>,
        out: &mut Vec<OutgoingFrame>,
    ) {
        self.announced.extend(added.iter().cloned());
        removed.iter().for_each(|entry| {
            assert!(self.announced.remove(entry), "removed {entry} was announced")
        });
        let from = self.version;
        self.version += 1;
        // Skip peers that have no snapshot to apply the delta to, or are about to get a new one.
        for (peer, link) in
            self.peers.iter_mut().filter(|(_, link)| link.has_requested && !link.stale)
        {
            let frame =
                InterestFrame::Delta { from, added: added.clone(), removed: removed.clone() };
            out.push(OutgoingFrame { to: peer.clone(), frame });
            link.unacknowledged_since.get_or_insert(now);
        }
    }
}

fn snapshot_frames(version: u64, announced: &BTreeSet<Arc<str>>) -> Vec<InterestFrame> {
    let mut parts = vec![Vec::new()];
    let mut bytes = 0;
    for entry in announced {
        if bytes >= FRAME_TEXT_BYTES_MAX {
            parts.push(Vec::new());
            bytes = 0;
        }
        bytes += entry.len();
        parts.last_mut().expect("starts with one part").push(Arc::clone(entry));
    }
    let count = parts.len();
    let number =
        |part: usize| u32::try_from(part).expect("the interest bound keeps parts far below 2^32");
    parts
        .into_iter()
        .enumerate()
        .map(|(part, entries)| InterestFrame::Snapshot {
            version,
            part: number(part),
            last: part + 1 == count,
            entries,
        })
        .collect()
}

/// What one peer has announced.
#[derive(Debug)]
pub(crate) struct PeerInterest {
    limits: InterestLimits,
    /// `None` until the first snapshot is complete.
    version: Option<u64>,
    /// The version of `topics` and `patterns`, even if that is stale. Zero before the first.
    applied: u64,
    topics: HashSet<Topic>,
    patterns: PatternTree<()>,
    /// The entry limit was exceeded, so the peer is sent every topic until the next snapshot.
    coarse: bool,
    staging: Option<PartialSnapshot>,
    requested_at: Option<Instant>,
}

#[derive(Debug)]
struct PartialSnapshot {
    version: u64,
    parts: u32,
    topics: HashSet<Topic>,
    patterns: PatternTree<()>,
    coarse: bool,
}

/// The routes that a frame invalidated, and the reply to send.
#[derive(Debug, PartialEq, Eq, Default)]
pub(crate) struct InterestUpdate {
    /// Routes of these topics are out of date.
    pub(crate) topics: Vec<Topic>,
    /// All routes are out of date.
    pub(crate) patterns: bool,
    pub(crate) reply: Option<InterestFrame>,
    /// The number of entries that were not valid topics or patterns.
    pub(crate) malformed: usize,
}

impl PeerInterest {
    pub(crate) fn new(limits: InterestLimits) -> Self {
        Self {
            limits,
            version: None,
            applied: 0,
            topics: HashSet::new(),
            patterns: PatternTree::default(),
            coarse: false,
            staging: None,
            requested_at: None,
        }
    }

    /// Whether messages of `topic` go to this peer.
    pub(crate) fn wants(&self, topic: &str) -> bool {
        self.coarse || self.topics.contains(topic) || self.patterns.matches(topic)
    }

    /// Whether all messages that match `pattern` are known to go to this peer.
    pub(crate) fn covers(&self, pattern: &Pattern) -> bool {
        match pattern.as_topic() {
            Some(topic) => self.wants(topic.as_str()),
            None => self.is_coarse() || self.patterns.get(pattern).is_some(),
        }
    }

    /// Whether the peer has announced `pattern` itself.
    pub(crate) fn lists(&self, pattern: &Pattern) -> bool {
        match pattern.as_topic() {
            Some(topic) => self.topics.contains(&topic),
            None => self.patterns.get(pattern).is_some(),
        }
    }

    /// Topics and patterns kept for this peer.
    pub(crate) fn entries(&self) -> usize {
        self.topics.len() + self.patterns.len()
    }

    /// Whether the peer is sent every topic.
    pub(crate) fn is_coarse(&self) -> bool {
        self.coarse || self.patterns.get(&Pattern::everything()).is_some()
    }

    /// Whether the peer's current interest is known.
    pub(crate) fn is_known(&self) -> bool {
        self.version.is_some()
    }

    /// The version that [`PeerInterest::wants`] reflects, or zero.
    pub(crate) fn applied(&self) -> u64 {
        self.applied
    }

    /// Returns a snapshot request if one is needed and no recent request is pending.
    pub(crate) fn snapshot_request(&mut self, now: Instant) -> Option<InterestFrame> {
        let due = self.version.is_none()
            && self.requested_at.is_none_or(|at| now.saturating_since(at) >= ACK_TIMEOUT);
        due.then(|| {
            self.requested_at = Some(now);
            InterestFrame::SnapshotRequest
        })
    }

    /// Schedules a new snapshot request because frames may have been lost. The known interest
    /// applies until the snapshot arrives.
    pub(crate) fn mark_stale(&mut self) {
        self.version = None;
        self.requested_at = None;
        self.staging = None;
    }

    /// Applies a part of a snapshot or a delta.
    pub(crate) fn apply(&mut self, now: Instant, frame: InterestFrame) -> InterestUpdate {
        match frame {
            InterestFrame::Snapshot { version, part, last, entries } => {
                self.apply_snapshot(now, version, part, last, &entries)
            }
            InterestFrame::Delta { from, added, removed } => {
                self.apply_delta(now, from, &added, &removed)
            }
            InterestFrame::Ack { .. }
            | InterestFrame::SnapshotRequest
            | InterestFrame::Allow { .. } => InterestUpdate::default(),
        }
    }

    fn apply_snapshot(
        &mut self,
        now: Instant,
        version: u64,
        part: u32,
        last: bool,
        entries: &[Arc<str>],
    ) -> InterestUpdate {
        if part == 0 {
            self.staging = Some(PartialSnapshot {
                version,
                parts: 0,
                topics: HashSet::new(),
                patterns: PatternTree::default(),
                coarse: false,
            });
        }
        let limits = self.limits;
        let Some(staging) =
            self.staging.as_mut().filter(|s| s.version == version && s.parts == part)
        else {
            return self.resync(now);
        };
        staging.parts += 1;
        let mut applied = InterestUpdate::default();
        for entry in entries {
            if staging.coarse {
                break;
            }
            match Pattern::parse(entry) {
                Ok(pattern) => match pattern.as_topic() {
                    Some(topic) => drop(staging.topics.insert(topic)),
                    None => drop(staging.patterns.insert(&pattern, ())),
                },
                Err(_) => applied.malformed += 1,
            }
            if staging.topics.len() + staging.patterns.len() > limits.entries_max {
                (staging.topics, staging.patterns, staging.coarse) =
                    (HashSet::new(), PatternTree::default(), true);
            }
        }
        if last && let Some(staged) = self.staging.take() {
            (self.topics, self.patterns, self.coarse) =
                (staged.topics, staged.patterns, staged.coarse);
            (self.version, self.applied, self.requested_at) = (Some(version), version, None);
            applied.patterns = true;
            applied.reply = Some(InterestFrame::Ack { version });
        }
        applied
    }

    fn apply_delta(
        &mut self,
        now: Instant,
        from: u64,
        added: &[Arc<str>],
        removed: &[Arc<str>],
    ) -> InterestUpdate {
        // A delta cannot be applied during a snapshot. The snapshot requested instead will include
        // it.
        if self.version != Some(from) || self.staging.is_some() {
            return self.resync(now);
        }
        let version = from.saturating_add(1);
        (self.version, self.applied) = (Some(version), version);
        let mut applied = InterestUpdate {
            reply: Some(InterestFrame::Ack { version }),
            ..InterestUpdate::default()
        };
        if self.coarse {
            return applied;
        }
        for (entry, add) in
            added.iter().map(|e| (e, true)).chain(removed.iter().map(|e| (e, false)))
        {
            let Ok(pattern) = Pattern::parse(entry) else {
                applied.malformed += 1;
                continue;
            };
            match (pattern.as_topic(), add) {
                (Some(topic), true) => {
                    self.topics.insert(topic.clone());
                    applied.topics.push(topic);
                }
                (Some(topic), false) => {
                    self.topics.remove(&topic);
                    applied.topics.push(topic);
                }
                (None, true) => {
                    self.patterns.insert(&pattern, ());
                    applied.patterns = true;
                }
                (None, false) => {
                    self.patterns.remove(&pattern);
                    applied.patterns = true;
                }
            }
        }
        if self.entries() > self.limits.entries_max {
            (self.topics, self.patterns, self.coarse) =
                (HashSet::new(), PatternTree::default(), true);
            applied.patterns = true;
        }
        applied
    }

    fn resync(&mut self, now: Instant) -> InterestUpdate {
        let was_in_sync = self.version.take().is_some();
        if was_in_sync {
            self.requested_at = None;
        }
        self.staging = None;
        InterestUpdate { reply: self.snapshot_request(now), ..InterestUpdate::default() }
    }
}

#[cfg(test)]
mod tests;
