//! Ends stalled subscriptions, measures rates and lists statistics.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use purlin_core::NodeId;

use crate::{
    hub::{Hub, PeerEntry},
    inbox::Inbox,
    interest::PeerInterest,
    stats::{PeerStats, Stats, SubscriptionStats, TopicStats},
    topic::Topic,
};

impl Hub {
    /// Ends push-back subscriptions that stall. To be called every second or so.
    pub(crate) fn end_stalled(&self) {
        let now = self.clock.now();
        let mut watched = Vec::new();
        self.push_back.lock().retain(|weak| {
            weak.upgrade().is_some_and(|inbox| {
                watched.push(inbox);
                true
            })
        });
        for inbox in watched.iter().filter(|inbox| inbox.close_if_stalled(now)) {
            self.totals.stalled.fetch_add(1, Ordering::Relaxed);
            tracing::warn!(subscription = %inbox.id, pattern = %inbox.pattern, metadata = %inbox.metadata,
                "ended a push-back subscription that stopped reading its full queue");
        }
    }

    /// Measures rates over the last `elapsed`. Returns `true` while any topic is active.
    pub(crate) fn sample_rates(&self, elapsed: Duration) -> bool {
        self.registry.sample(u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX))
    }

    /// Returns the total number of messages published and received.
    pub(crate) fn activity(&self) -> u64 {
        self.totals.published.load(Ordering::Relaxed) + self.totals.received.load(Ordering::Relaxed)
    }

    pub(crate) fn stats(&self) -> Stats {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let totals = &self.totals;
        let (interest_entries, interest_coarse) = {
            let announcer = self.announcer.lock();
            (announcer.entries(), announcer.is_coarse())
        };
        let relay = self.relay_stats();
        let peers = {
            let tables = self.tables.read();
            tables.peers.values().map(|peer| peer.stats(tables.interest(peer))).collect()
        };
        Stats {
            published: count(&totals.published),
            received: count(&totals.received),
            delivered: count(&totals.delivered),
            lost: count(&totals.lost),
            unwanted: count(&totals.unwanted),
            malformed: count(&totals.malformed),
            stalled: count(&totals.stalled),
            clock_ahead: count(&totals.clock_ahead),
            subscriptions: self.subscriptions.load(Ordering::Relaxed),
            topics_tracked: self.registry.len(),
            interest_entries,
            interest_coarse,
            peers,
            relay,
        }
    }

    pub(crate) fn topics(&self, limit: usize) -> Vec<TopicStats> {
        let mut topics = Vec::new();
        self.registry.for_each(|slot| topics.push(TopicStats::of(slot)));
        topics.sort_by(|a, b| {
            b.activity_rank().cmp(&a.activity_rank()).then_with(|| a.topic.cmp(&b.topic))
        });
        topics.truncate(limit);
        topics
    }

    pub(crate) fn subscriptions(&self, limit: usize) -> Vec<SubscriptionStats> {
        self.inboxes().iter().take(limit).map(|inbox| SubscriptionStats::of(inbox)).collect()
    }

    /// All subscriptions, in order of their ids.
    pub(crate) fn inboxes(&self) -> Vec<Arc<Inbox>> {
        let mut all: Vec<Arc<Inbox>> = Vec::new();
        let mut list = |inbox: &Arc<Inbox>| all.push(Arc::clone(inbox));
        self.registry.for_each(|slot| slot.subscribers.for_each(&mut list));
        self.tables.read().patterns.for_each(|subscribers| subscribers.for_each(&mut list));
        all.sort_by_key(|inbox| inbox.id);
        all
    }

    /// Nodes that would be sent a message of `topic` now.
    pub(crate) fn interested(&self, topic: &Topic) -> Vec<NodeId> {
        self.tables.read().interested(topic.as_str()).map(|peer| peer.link.node.clone()).collect()
    }
}

impl PeerEntry {
    fn stats(&self, interest: &PeerInterest) -> PeerStats {
        let [messages_sent, bytes_sent, full, unreachable] = self.link.counts();
        PeerStats {
            node: self.link.node.clone(),
            messages_sent,
            bytes_sent,
            full,
            unreachable,
            interest_known: interest.is_known(),
            interest_entries: interest.entries(),
            interest_coarse: interest.is_coarse(),
        }
    }
}
