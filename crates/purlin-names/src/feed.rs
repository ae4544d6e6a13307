//! Streams that keep a client's copy of a topic, or of topic counts, up to date.
//!
//! A client that lists and then watches misses the changes in between. A client that watches first
//! must buffer changes until the list arrives. A [`Feed`] combines both by interleaving changes
//! with pages. No change is lost, and they can be applied in any order because row versions only
//! increase. A reader that resumes from its cursor receives what it missed. If the cursor has
//! expired or the reader is too slow, the feed restarts at the first page.
//!
//! # Source
//! Phoenix's `presence_state` and `presence_diff`, extended with paging and resumption.

use std::{collections::BTreeSet, fmt, sync::Arc, time::Duration};

use purlin_core::{Clock, Instant, NodeId, story::Missed};

use crate::{
    diffs::{Diff, Diffs},
    history::{Event, Watch},
    presence::{CALM_FOR, Presence},
    registry::Cursor,
    row::Entry,
};

/// Maximum changes per diff. Further changes go into the next diff.
const DIFF_MAX: usize = 1_000;
/// How many topics one [`Counted`] holds at most.
const TOPICS_MAX: usize = 1_000;

/// Options of a [`Feed`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FeedOptions {
    /// How many presences a page has at most; 0 counts as 1. Default 1,000.
    pub page: usize,
    /// How long leaves of drained nodes are held back. Default [`CALM_FOR`].
    pub calm_for: Duration,
}

impl Default for FeedOptions {
    fn default() -> Self {
        Self { page: 1_000, calm_for: CALM_FOR }
    }
}

/// An item of a [`Feed`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fed {
    /// A page of current presences.
    Page(Page),
    /// Changes, which may also arrive between pages. [`Diff::missed`] is never set: the feed sends
    /// a new first page instead.
    Diff(Diff),
}

/// A page of a topic's presences, ordered by key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// The presences.
    pub entries: Vec<Arc<Entry>>,
    /// Whether this is the first page. If so, discard the existing copy.
    pub first: bool,
    /// Whether this is the last page, which completes the copy.
    pub last: bool,
    /// The current number of presences in the topic.
    pub count: usize,
}

/// A stream of a topic's presences in pages, followed by its changes. See [`Presence::feed`].
pub struct Feed {
    presence: Presence,
    topic: Arc<str>,
    options: FeedOptions,
    following: Following,
    /// The cursor of the next page, or `None` after the last page.
    paging: Option<Paging>,
    /// Whether pending changes are sent before the next page.
    is_turn_of_diff: bool,
    place: Option<u64>,
}

impl fmt::Debug for Feed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Feed").field("topic", &self.topic).field("place", &self.place).finish()
    }
}

#[derive(Debug)]
struct Paging {
    after: Option<Cursor>,
}

impl Feed {
    pub(crate) fn new(
        presence: Presence,
        topic: &str,
        after: Option<u64>,
        options: FeedOptions,
    ) -> Self {
        // Take the revision before listing, so that no change is missed.
        let revision = presence.revision();
        let after = after.filter(|after| *after <= revision);
        let watch = presence.watch(topic, after.unwrap_or(revision));
        let clock = Arc::clone(presence.clock());
        Self {
            following: Following::new(watch, options.calm_for, clock),
            paging: after.is_none().then_some(Paging { after: None }),
            is_turn_of_diff: false,
            place: after,
            topic: topic.into(),
            presence,
            options,
        }
    }

    /// Waits for the next item.
    ///
    /// # Cancel safety
    /// Safe: no item is skipped.
    pub async fn next(&mut self) -> Fed {
        loop {
            if let Some(next) = self.try_next() {
                return next;
            }
            // Pages are always ready, so only changes need waiting for.
            self.following.wait().await;
        }
    }

    /// Returns the next item if one is ready.
    pub fn try_next(&mut self) -> Option<Fed> {
        if self.paging.is_some() && !std::mem::take(&mut self.is_turn_of_diff) {
            return self.page().map(Fed::Page);
        }
        match self.following.try_diff() {
            Some(diff) if diff.missed => {
                self.start_over();
                self.page().map(Fed::Page)
            }
            Some(diff) => {
                if self.paging.is_none() {
                    self.place = Some(self.following.told_until());
                }
                Some(Fed::Diff(diff))
            }
            None => self.page().map(Fed::Page),
        }
    }

    /// Returns the cursor from which a later feed on this node can resume, or `None` until the last
    /// page has been returned.
    #[must_use]
    pub fn place(&self) -> Option<u64> {
        self.place
    }

    fn start_over(&mut self) {
        let watch = self.presence.watch(&self.topic, self.presence.revision());
        let clock = Arc::clone(self.presence.clock());
        self.following = Following::new(watch, self.options.calm_for, clock);
        self.paging = Some(Paging { after: None });
        self.place = None;
    }

    fn page(&mut self) -> Option<Page> {
        let Paging { after } = self.paging.take()?;
        let limit = self.options.page.max(1);
        let entries = self.presence.list(&self.topic, after.as_ref(), limit);
        let next =
            entries.last().filter(|_| entries.len() == limit).map(|last| Cursor::after(last));
        let (first, last) = (after.is_none(), next.is_none());
        match next {
            Some(next) => self.paging = Some(Paging { after: Some(next) }),
            None => self.place = Some(self.following.told_until()),
        }
        self.is_turn_of_diff = true;
        Some(Page { entries, first, last, count: self.presence.count(&self.topic) })
    }
}

/// A stream of one topic's diffs.
pub(crate) struct Following {
    watch: Watch,
    diffs: Diffs,
    clock: Arc<dyn Clock>,
    /// The revision up to which all changes were returned, except held-back leaves.
    taken: u64,
}

impl Following {
    pub(crate) fn new(watch: Watch, calm_for: Duration, clock: Arc<dyn Clock>) -> Self {
        let taken = watch.revision();
        Self { watch, diffs: Diffs::new(calm_for), clock, taken }
    }

    /// Waits for the next non-empty diff. Cancel-safe.
    pub(crate) async fn diff(&mut self) -> Diff {
        loop {
            if let Some(diff) = self.try_diff() {
                return diff;
            }
            self.wait().await;
        }
    }

    /// Returns the pending changes, if any.
    pub(crate) fn try_diff(&mut self) -> Option<Diff> {
        while self.diffs.waiting() < DIFF_MAX
            && let Some(next) = self.watch.try_next()
        {
            self.take_in(next);
        }
        self.diffs.woke(self.clock.now());
        let diff = self.diffs.take();
        self.taken = self.watch.revision();
        Some(diff).filter(|diff| !diff.is_empty())
    }

    /// Waits until a diff may be ready. Cancel-safe: received events are kept.
    pub(crate) async fn wait(&mut self) {
        let now = self.clock.now();
        let pause = self.diffs.wake_at().map(|at| at.saturating_since(now));
        tokio::select! {
            biased;
            next = self.watch.next() => self.take_in(next),
            () = sleep_if(pause) => {}
        }
    }

    /// Returns the resume cursor for a reader that has received all diffs so far.
    pub(crate) fn told_until(&self) -> u64 {
        self.diffs.told_until(self.taken)
    }

    fn take_in(&mut self, next: Result<Arc<Event>, Missed>) {
        match next {
            Ok(event) => self.diffs.step(self.clock.now(), &event),
            Err(_missed) => self.diffs.missed(),
        }
    }
}

async fn sleep_if(pause: Option<Duration>) {
    match pause {
        // Sleep for at least the clock's resolution, so that the deadline has passed on waking.
        Some(pause) => tokio::time::sleep(pause.max(Duration::from_millis(1))).await,
        None => std::future::pending().await,
    }
}

/// A batch of presence counts by topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Counted {
    /// The counts, ordered by topic. A topic that became empty has count 0.
    pub topics: Vec<TopicCount>,
    /// Whether the reader must discard all earlier counts.
    pub first: bool,
    /// Whether all topics have now been reported.
    pub last: bool,
}

/// The presence count of one topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicCount {
    /// The topic's name.
    pub topic: Arc<str>,
    /// The total number of presences.
    pub count: usize,
    /// The number of presences on each node.
    pub nodes: Vec<(NodeId, usize)>,
}

/// A stream of the count of each topic, followed by updated counts. See [`Presence::watch_counts`].
///
/// Each batch has at most one count per topic, however many presences joined or left.
#[derive(Debug)]
pub struct Counts {
    presence: Presence,
    prefix: Arc<str>,
    every: Duration,
    watch: Watch,
    /// The cursor of the initial listing, or `None` once the listing is complete.
    paging: Option<Option<Arc<str>>>,
    changed: BTreeSet<Arc<str>>,
    /// When the last batch of changes was returned.
    told_at: Option<Instant>,
    place: Option<u64>,
}

impl Counts {
    pub(crate) fn new(
        presence: Presence,
        prefix: &str,
        after: Option<u64>,
        every: Duration,
    ) -> Self {
        let revision = presence.revision();
        let after = after.filter(|after| *after <= revision);
        Self {
            watch: presence.watch_topics(prefix, after.unwrap_or(revision)),
            paging: after.is_none().then_some(None),
            changed: BTreeSet::new(),
            told_at: None,
            place: after,
            prefix: prefix.into(),
            presence,
            every,
        }
    }

    /// Waits for the next counts: up to 1,000 topics.
    ///
    /// # Cancel safety
    /// Safe: no count is skipped.
    pub async fn next(&mut self) -> Counted {
        loop {
            if let Some(after) = self.paging.take() {
                return self.page(after);
            }
            if self.changed.is_empty() {
                match self.watch.next().await {
                    Ok(event) => drop(self.changed.insert(Arc::clone(&event.change.entry().scope))),
                    Err(_missed) => self.start_over(),
                }
                continue;
            }
            let now = self.presence.clock().now();
            let due = self.told_at.map_or(now, |at| at + self.every);
            let pause = due.saturating_since(now);
            if !pause.is_zero() {
                tokio::time::sleep(pause.max(Duration::from_millis(1))).await;
                continue;
            }
            if let Some(counted) = self.gather() {
                return counted;
            }
        }
    }

    /// Returns the cursor from which a later stream on this node can resume, or `None` until all
    /// topics have been reported.
    #[must_use]
    pub fn place(&self) -> Option<u64> {
        self.place
    }

    fn start_over(&mut self) {
        self.watch = self.presence.watch_topics(&self.prefix, self.presence.revision());
        (self.paging, self.place) = (Some(None), None);
        self.changed.clear();
    }

    fn page(&mut self, after: Option<Arc<str>>) -> Counted {
        let found = self.presence.topics(&self.prefix, after.as_deref(), TOPICS_MAX);
        let next = found.last().filter(|_| found.len() == TOPICS_MAX);
        let next = next.map(|(topic, _)| Arc::clone(topic));
        let (first, last) = (after.is_none(), next.is_none());
        match next {
            Some(next) => self.paging = Some(Some(next)),
            None => self.place = Some(self.watch.revision()),
        }
        let topics = found.into_iter().map(|(topic, _)| self.count(topic)).collect();
        Counted { topics, first, last }
    }

    /// Returns the counts of the changed topics. If events were missed, restarts and returns
    /// `None`.
    fn gather(&mut self) -> Option<Counted> {
        while self.changed.len() < TOPICS_MAX
            && let Some(next) = self.watch.try_next()
        {
            match next {
                Ok(event) => drop(self.changed.insert(Arc::clone(&event.change.entry().scope))),
                Err(_missed) => {
                    self.start_over();
                    return None;
                }
            }
        }
        let topics = std::mem::take(&mut self.changed);
        let topics = topics.into_iter().map(|topic| self.count(topic)).collect();
        self.told_at = Some(self.presence.clock().now());
        self.place = Some(self.watch.revision());
        Some(Counted { topics, first: false, last: true })
    }

    fn count(&self, topic: Arc<str>) -> TopicCount {
        let nodes = self.presence.counts_in(&topic);
        // Sum one reading, so that the total matches the per-node counts.
        TopicCount { count: nodes.iter().map(|(_, count)| count).sum(), topic, nodes }
    }
}
