//! A stream that keeps a client's copy of the presence counts up to date.

use std::{
    collections::BTreeSet,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_core::Stream;
use purlin_core::{Instant, NodeId};

use crate::{
    history::{Watch, next_or_pending},
    presence::Presence,
    timer::Timer,
};

/// How many topics one [`CountBatch`] holds at most.
const TOPICS_MAX: usize = 1_000;

/// A batch of presence counts by topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CountBatch {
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
pub struct CountFeed {
    presence: Presence,
    prefix: Arc<str>,
    every: Duration,
    watch: Watch,
    /// The cursor of the initial listing, or `None` once the listing is complete.
    paging: Option<Option<Arc<str>>>,
    changed: BTreeSet<Arc<str>>,
    /// When the last batch of changes was returned.
    reported_at: Option<Instant>,
    timer: Timer,
    cursor: Option<u64>,
}

impl Presence {
    /// Streams the presence counts of the topics that begin with `prefix`, and then updated counts,
    /// at most once per `every`. With `after`, reports only the topics that changed after that
    /// revision.
    #[must_use]
    pub fn watch_counts(&self, prefix: &str, after: Option<u64>, every: Duration) -> CountFeed {
        CountFeed::new(self.clone(), prefix, after, every)
    }
}

impl CountFeed {
    fn new(presence: Presence, prefix: &str, after: Option<u64>, every: Duration) -> Self {
        let revision = presence.revision();
        let after = after.filter(|after| *after <= revision);
        Self {
            watch: presence.watch_topics(prefix, after.unwrap_or(revision)),
            paging: after.is_none().then_some(None),
            changed: BTreeSet::new(),
            reported_at: None,
            timer: Timer::default(),
            cursor: after,
            prefix: prefix.into(),
            presence,
            every,
        }
    }

    /// Waits for the next counts: up to 1,000 topics. Unlike the [`Stream`], never completes after
    /// the last batch.
    ///
    /// # Cancel safety
    /// Safe: no count is skipped.
    pub async fn next(&mut self) -> CountBatch {
        next_or_pending(self).await
    }

    /// Returns the cursor from which a later stream on this node can resume, or `None` until all
    /// topics have been reported.
    #[must_use]
    pub fn cursor(&self) -> Option<u64> {
        self.cursor
    }

    fn restart(&mut self) {
        self.watch = self.presence.watch_topics(&self.prefix, self.presence.revision());
        (self.paging, self.cursor) = (Some(None), None);
        self.changed.clear();
    }

    fn page(&mut self, after: Option<Arc<str>>) -> CountBatch {
        let found = self.presence.topics(&self.prefix, after.as_deref(), TOPICS_MAX);
        let next = found.last().filter(|_| found.len() == TOPICS_MAX);
        let next = next.map(|(topic, _)| Arc::clone(topic));
        let (first, last) = (after.is_none(), next.is_none());
        match next {
            Some(next) => self.paging = Some(Some(next)),
            None => self.cursor = Some(self.watch.revision()),
        }
        let topics = found.into_iter().map(|(topic, _)| self.count(topic)).collect();
        CountBatch { topics, first, last }
    }

    /// Returns the counts of the changed topics. If events were missed, restarts and returns
    /// `None`.
    fn gather(&mut self) -> Option<CountBatch> {
        while self.changed.len() < TOPICS_MAX
            && let Some(next) = self.watch.try_next()
        {
            match next {
                Ok(event) => drop(self.changed.insert(Arc::clone(&event.change.entry().scope))),
                Err(_missed) => {
                    self.restart();
                    return None;
                }
            }
        }
        let topics = std::mem::take(&mut self.changed);
        let topics = topics.into_iter().map(|topic| self.count(topic)).collect();
        self.reported_at = Some(self.presence.clock().now());
        self.cursor = Some(self.watch.revision());
        Some(CountBatch { topics, first: false, last: true })
    }

    fn count(&self, topic: Arc<str>) -> TopicCount {
        let nodes = self.presence.counts_in(&topic);
        // Sum one reading, so that the total matches the per-node counts.
        TopicCount { count: nodes.iter().map(|(_, count)| count).sum(), topic, nodes }
    }
}

/// Ends after the node has shut down.
impl Stream for CountFeed {
    type Item = CountBatch;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        loop {
            if let Some(after) = this.paging.take() {
                return Poll::Ready(Some(this.page(after)));
            }
            if this.changed.is_empty() {
                match ready!(Pin::new(&mut this.watch).poll_next(cx)) {
                    Some(Ok(event)) => {
                        this.changed.insert(Arc::clone(&event.change.entry().scope));
                    }
                    Some(Err(_missed)) => this.restart(),
                    None => return Poll::Ready(None),
                }
                continue;
            }
            if let Some(at) = this.reported_at {
                ready!(this.timer.poll_until(cx, &**this.presence.clock(), at + this.every));
            }
            if let Some(batch) = this.gather() {
                return Poll::Ready(Some(batch));
            }
        }
    }
}
