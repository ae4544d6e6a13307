//! Copies the keys with one prefix between replicas that are not in one cluster.
//!
//! A [`Receiver`] asks, and a [`Sender`] replies with changed entries and its causal context. Entries are
//! joined by their dots, so all kinds merge as they do within a cluster. Discard both after any error or
//! lost message. A new pair compares digests, and so finds every difference.
//!
//! The receiver must not merge the whole context, because it has dots of keys that do not cross. If those
//! keys crossed later, they would count as removed. It adds only the dots that it joins, and closes the
//! gaps between them with dots that the sender has removed.

mod saved;

use std::{collections::BTreeSet, sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use purlin_core::postcard;
use purlin_core::{Incarnation, Instant, NodeId, NodeName, hlc::NodeTag};
use purlin_crdt::{CausalContext, DotLookup as _, DotStore as _, Dots, store::dots_of};
use serde::{Deserialize, Serialize};
use tokio::sync::broadcast::{self, error::TryRecvError};

pub(crate) use self::saved::join_entry;
#[doc(hidden)]
pub use self::saved::{join_saved, rejoin_saved, save, saved_values};
use crate::{Cell, Change, Origin, ReplicaSet, digest::digest, slot::Slot};

const BUCKETS: usize = 256;
/// Marks the origin of a change that a [`Receiver`] has joined. No node has this incarnation.
const FOREIGN: Incarnation = Incarnation(0);
const COMPARE_EVERY: Duration = Duration::from_secs(600);
const CLOSE_GAPS_EVERY: Duration = Duration::from_secs(10);
/// The context is part of many messages, so it must stay small.
const GAPS_MAX: usize = 50_000;
const ASKED_BYTES_MAX: usize = 128 << 10;
/// The removed dots in one update and in one page. Encoding an update visits each dot.
const UPDATE_DOTS_MAX: u64 = 65_536;
const PAGE_DOTS_MAX: u64 = 16 * UPDATE_DOTS_MAX;

#[derive(Debug, Default, Serialize, Deserialize)]
struct Ask {
    digests: Option<Vec<u64>>,
    /// The receiver's context, if it has gaps.
    seen: Option<CausalContext<NodeTag>>,
    /// The receiver's keys in buckets that differ. The sender may have removed them.
    keys: Vec<Bytes>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Page {
    /// An empty cell stands for a key that the sender does not have.
    entries: Vec<(Slot, Cell)>,
    seen: CausalContext<NodeTag>,
    removed: Vec<(NodeTag, u64, u64)>,
    differing: BTreeSet<usize>,
    wants_digests: bool,
}

/// The side that sends its entries.
#[derive(Debug)]
pub struct Sender {
    keys: Prefix,
    changes: broadcast::Receiver<Change>,
    unsent: BTreeSet<Bytes>,
    /// The dots removed since the last page. The receiver may yet get them from a third replica.
    removed: Dots<NodeTag>,
    has_missed_changes: bool,
}

/// The side that joins them.
#[derive(Debug)]
pub struct Receiver {
    keys: Prefix,
    origin: NodeId,
    unasked: BTreeSet<Bytes>,
    compare_at: Instant,
    close_gaps_at: Instant,
}

#[derive(Debug)]
struct Prefix {
    set: ReplicaSet,
    prefix: Bytes,
}

impl Sender {
    /// Starts to follow the changes of `set`.
    #[must_use]
    pub fn new(set: &ReplicaSet, prefix: &str) -> Self {
        let (keys, unsent, removed) = (Prefix::new(set, prefix), BTreeSet::new(), Dots::default());
        Self { keys, changes: set.watch(), unsent, removed, has_missed_changes: false }
    }

    /// Answers `ask`, after waiting up to `wait` for a change. Also returns the number of unsent keys.
    ///
    /// # Errors
    /// `ask` is malformed.
    pub async fn answer(
        &mut self,
        ask: &[u8],
        bytes_max: usize,
        wait: Duration,
    ) -> Result<(Vec<u8>, u64), String> {
        let (ask, mut page): (Ask, _) = (decode(ask)?, Page::default());
        self.unsent.extend(ask.keys.into_iter().filter(|key| key.starts_with(&self.keys.prefix)));
        if let Some(theirs) = &ask.digests {
            let ours = self.keys.digests();
            page.differing = (0..BUCKETS).filter(|at| theirs.get(*at) != ours.get(*at)).collect();
            self.unsent.extend(self.keys.in_buckets(&page.differing));
        } else {
            tokio::time::timeout(wait, self.until_changed()).await.ok();
        }
        self.note_changes();
        page.removed = ask.seen.map(|theirs| self.all_removed(&theirs)).unwrap_or_default();
        let removed = std::mem::take(&mut self.removed);
        page.removed.extend(removed.spans().map(|(node, first, last)| (*node, first, last)));
        self.fill(&mut page, bytes_max);
        page.wants_digests = self.unsent.is_empty() && std::mem::take(&mut self.has_missed_changes);
        let is_comparing = page.wants_digests || !page.differing.is_empty();
        Ok((encode(&page), self.unsent.len().max(is_comparing.into()) as u64))
    }

    async fn until_changed(&mut self) {
        while self.unsent.is_empty() && !self.has_missed_changes {
            match self.changes.recv().await {
                Ok(change) => self.note(change),
                Err(broadcast::error::RecvError::Lagged(_)) => self.has_missed_changes = true,
                Err(broadcast::error::RecvError::Closed) => std::future::pending().await,
            }
        }
    }

    fn note_changes(&mut self) {
        loop {
            match self.changes.try_recv() {
                Ok(change) => self.note(change),
                Err(TryRecvError::Lagged(_)) => self.has_missed_changes = true,
                Err(TryRecvError::Empty | TryRecvError::Closed) => return,
            }
        }
    }

    fn note(&mut self, change: Change) {
        // Each receiver gets a foreign change from its author, or else at the next comparison.
        let is_foreign =
            matches!(&change.origin, Origin::Told(node) if node.incarnation == FOREIGN);
        if is_foreign || !change.key.starts_with(&self.keys.prefix) {
            return;
        }
        // An edit of a text removes no dots, and a text has too many to compare them each time.
        let now = change.now.unwrap_or_default();
        if let Some(before) = change.before.filter(|_| now.text().is_none()) {
            let kept = dots_of(&now);
            before.dots(&mut |dot| {
                if !kept.contains(dot) {
                    self.removed.insert(*dot);
                }
            });
        }
        self.unsent.insert(change.key);
    }

    /// Reads the entries and the context under one lock, because a dot without its value means a removal.
    fn fill(&mut self, page: &mut Page, bytes_max: usize) {
        let (sync, mut bytes) = (self.keys.set.inner.sync.lock(), 0);
        while bytes < bytes_max
            && let Some(key) = self.unsent.pop_first()
        {
            let Ok(slot) = Slot::new(key) else { continue };
            let cell = sync.store().get(&slot).cloned().unwrap_or_default();
            bytes += slot.key().len() + cell.bytes() + 32;
            page.entries.push((slot, cell));
        }
        if !page.entries.is_empty() {
            page.seen = sync.store().history().with_pruned();
        }
    }

    /// Lists the spans of dots that this replica has removed, and that `theirs` lacks.
    fn all_removed(&self, theirs: &CausalContext<NodeTag>) -> Vec<(NodeTag, u64, u64)> {
        let (cells, mut seen) = {
            let sync = self.keys.set.inner.sync.lock();
            let cells: Vec<_> = sync.store().iter().map(|(_, cell)| cell.clone()).collect();
            (cells, sync.store().history().with_pruned())
        };
        seen.retain(|incarnation| theirs.has_incarnation(incarnation));
        let (mut kept, mut dots) = (theirs.clone(), Vec::new());
        cells.iter().for_each(|cell| cell.dots(&mut |dot| dots.push(*dot)));
        // In order, each insertion appends.
        dots.sort_unstable();
        kept.join(&dots.into_iter().collect());
        let spans = seen.missing_from(&kept).take(GAPS_MAX);
        spans.map(|(incarnation, first, last)| (*incarnation, first, last)).collect()
    }
}

impl Receiver {
    /// `origin` names the sender to the watchers of `set`.
    #[must_use]
    pub fn new(set: &ReplicaSet, prefix: &str, origin: NodeName) -> Self {
        let (keys, now) = (Prefix::new(set, prefix), set.clock().now());
        let (origin, unasked) = (NodeId::new(origin, FOREIGN), BTreeSet::new());
        Self { keys, origin, unasked, compare_at: now, close_gaps_at: now }
    }

    /// Compares all keys after `delay`. The sender does not learn that a restore has brought back keys which it has removed.
    #[doc(hidden)]
    pub fn compare_after(&mut self, delay: Duration) {
        self.compare_at = self.keys.set.clock().now() + delay;
    }

    /// Returns the next request.
    pub fn ask(&mut self) -> Vec<u8> {
        let (now, mut ask, mut bytes) = (self.keys.set.clock().now(), Ask::default(), 0);
        if now >= self.compare_at {
            (self.compare_at, ask.digests) = (now + COMPARE_EVERY, Some(self.keys.digests()));
        }
        if now >= self.close_gaps_at && self.gaps() > 0 {
            self.close_gaps_at = now + CLOSE_GAPS_EVERY;
            ask.seen = Some(self.keys.set.inner.sync.lock().store().history().with_pruned());
        }
        while bytes < ASKED_BYTES_MAX
            && let Some(key) = self.unasked.pop_first()
        {
            bytes += key.len();
            ask.keys.push(key);
        }
        encode(&ask)
    }

    /// Joins an answer of the sender.
    ///
    /// # Errors
    /// The page is invalid, or the set cannot take it.
    pub fn join(&mut self, page: &[u8]) -> Result<(), String> {
        let mut page: Page = decode(page)?;
        self.close_gaps(&page.removed)?;
        if self.gaps() > GAPS_MAX {
            return Err(format!(
                "the causal context exceeds limit {GAPS_MAX} gaps, because the other cell has many \
                 shared keys that it does not export: export or remove them there"
            ));
        }
        if page.wants_digests {
            self.compare_at = self.keys.set.clock().now();
        }
        if !page.differing.is_empty() {
            self.unasked.extend(self.keys.in_buckets(&page.differing));
        }
        page.entries.retain(|(slot, _)| slot.key().starts_with(&self.keys.prefix));
        self.apply(page.entries, &page.seen, &Dots::default())
    }

    fn gaps(&self) -> usize {
        self.keys.set.inner.sync.lock().store().context().gaps()
    }

    fn close_gaps(&self, spans: &[(NodeTag, u64, u64)]) -> Result<(), String> {
        let (mut dots, mut count, none) = (Dots::default(), 0, CausalContext::new());
        for &(incarnation, mut first, last) in spans {
            while first <= last.min(u64::MAX - 1) && count < PAGE_DOTS_MAX {
                let free = UPDATE_DOTS_MAX - count % UPDATE_DOTS_MAX;
                let length = (last - first).min(free - 1) + 1;
                dots.insert_span(incarnation, first, first + (length - 1));
                (first, count) = (first.saturating_add(length), count + length);
                if length == free {
                    self.apply(Vec::new(), &none, &std::mem::take(&mut dots))?;
                }
            }
        }
        self.apply(Vec::new(), &none, &dots)
    }

    fn apply(
        &self,
        entries: Vec<(Slot, Cell)>,
        seen: &CausalContext<NodeTag>,
        removed: &Dots<NodeTag>,
    ) -> Result<(), String> {
        if entries.is_empty() && removed.is_empty() {
            return Ok(());
        }
        let (inner, mut out) = (&*self.keys.set.inner, Vec::new());
        let mut sync = inner.sync.lock();
        if inner.shutdown.refuses.load(Ordering::Relaxed) {
            return Err("this node is leaving".to_owned());
        }
        let time = (inner.clock.now(), inner.clock.wall());
        let joined = sync.join_foreign(time, &self.origin, entries, (seen, removed), &mut out);
        inner.apply_outputs(&sync, out);
        inner.reschedule_timer(&sync);
        joined
    }
}

impl Prefix {
    fn new(set: &ReplicaSet, prefix: &str) -> Self {
        Self { set: set.clone(), prefix: Bytes::copy_from_slice(prefix.as_bytes()) }
    }

    fn entries(&self) -> impl Iterator<Item = (Slot, Cell)> {
        self.set.snapshot().into_iter().filter(|(slot, _)| slot.key().starts_with(&self.prefix))
    }

    fn digests(&self) -> Vec<u64> {
        let mut digests = vec![0; BUCKETS];
        for (slot, cell) in self.entries() {
            cell.dots(&mut |dot| digests[bucket(&slot)] ^= digest(&slot, dot));
        }
        digests
    }

    fn in_buckets(&self, buckets: &BTreeSet<usize>) -> impl Iterator<Item = Bytes> {
        let entries = self.entries().filter(|(slot, _)| buckets.contains(&bucket(slot)));
        entries.map(|(slot, _)| Bytes::copy_from_slice(slot.key()))
    }
}

fn bucket(slot: &Slot) -> usize {
    slot.hash().to_le_bytes()[0].into()
}

fn encode(message: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(message).expect("every sequence in a message has a length")
}

fn decode<T: for<'de> Deserialize<'de>>(bytes: &[u8]) -> Result<T, String> {
    postcard::from_bytes(bytes).map_err(|error| format!("malformed replicated data: {error}"))
}
