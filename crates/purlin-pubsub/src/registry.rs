//! The subscribers and routes of each topic, stored so that publishers do not block each other.
//!
//! Each topic in use has a [`TopicSlot`] with its own subscribers and a cached [`Route`]: the
//! patterns that match it and the peers that want it. Slots live in shards by hash of the topic; a
//! publisher takes one shard's read lock to find its slot, or none when it holds a handle on the
//! slot. The route is computed once and again only after a change of patterns or of a peer's
//! interest.
//!
//! All publishers of a hot topic therefore run in parallel on their own threads. There is no
//! per-topic task that could become a bottleneck.

use std::{
    collections::HashMap,
    hash::{BuildHasher, RandomState},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use arc_swap::ArcSwapOption;
use parking_lot::RwLock;

use crate::{
    inbox::Inbox,
    peer::{Destination, PeerLink},
    subscribers::SubscriberList,
    topic::Topic,
};

/// A power of two, well above the number of cores that publish at once.
const SHARDS: usize = 64;

/// The pattern subscribers and peers that receive a topic's messages.
#[derive(Debug)]
pub(crate) struct Route {
    /// The route is valid while this equals the hub's generation.
    pub(crate) generation: u64,
    pub(crate) patterns: Vec<Arc<SubscriberList>>,
    /// The peers that are sent the messages directly.
    pub(crate) peers: Vec<Destination>,
    /// The peers that get them through relays. Empty unless the topic is wide.
    pub(crate) relayed: Vec<Arc<PeerLink>>,
    /// The peers that want the topic but are down. They get a gap for each direct message.
    pub(crate) down: Vec<Arc<PeerLink>>,
    /// Whether the links of `peers` and `down` know that this node publishes the topic.
    pub(crate) is_published: std::sync::atomic::AtomicBool,
}

impl Route {
    /// Visits each local subscriber of the topic of `slot`, to which this route belongs.
    pub(crate) fn for_each_inbox(&self, slot: &TopicSlot, mut visit: impl FnMut(&Arc<Inbox>)) {
        slot.subscribers.for_each(&mut visit);
        self.patterns.iter().for_each(|subscribers| subscribers.for_each(&mut visit));
    }
}

/// A topic's counters since its slot was created.
#[derive(Debug, Default)]
pub(crate) struct TopicCounts {
    pub(crate) published: AtomicU64,
    pub(crate) received: AtomicU64,
    pub(crate) delivered: AtomicU64,
    pub(crate) lost: AtomicU64,
    pub(crate) bytes: AtomicU64,
    /// Messages per second, published and received, of the last full second.
    pub(crate) rate: AtomicU64,
    sampled: AtomicU64,
}

impl TopicCounts {
    /// Updates the rate from the messages counted since the last call. Returns `true` if the new or
    /// the previous rate is nonzero.
    fn sample(&self, elapsed_millis: u64) -> bool {
        let total = self.published.load(Ordering::Relaxed) + self.received.load(Ordering::Relaxed);
        let fresh = total - self.sampled.swap(total, Ordering::Relaxed);
        let rate = (fresh * 1000).div_ceil(elapsed_millis.max(1));
        self.rate.swap(rate, Ordering::Relaxed) > 0 || rate > 0
    }
}

/// A topic's subscribers, cached route and counters.
#[derive(Debug)]
pub(crate) struct TopicSlot {
    pub(crate) topic: Topic,
    pub(crate) subscribers: SubscriberList,
    pub(crate) route: ArcSwapOption<Route>,
    pub(crate) counts: TopicCounts,
    /// The wall time of the last message that this node published to the cluster without relays, or 0.
    pub(crate) last_direct_ms: AtomicU64,
}

impl TopicSlot {
    fn new(topic: Topic) -> Self {
        Self {
            topic,
            subscribers: SubscriberList::default(),
            route: ArcSwapOption::empty(),
            counts: TopicCounts::default(),
            last_direct_ms: AtomicU64::new(0),
        }
    }
}

#[derive(Debug)]
struct Shard {
    slots: HashMap<Topic, Arc<TopicSlot>>,
    /// The slot count that triggers the next eviction of idle slots.
    evict_at: usize,
    /// The greatest [`TopicSlot::last_direct_ms`] of the evicted slots.
    evicted_direct_ms: u64,
}

/// All topic slots. At most `idle_max` of them (rounded up to a multiple of the shard count) are
/// idle. Above that, idle slots are evicted with their counters.
#[derive(Debug)]
pub(crate) struct Registry {
    hasher: RandomState,
    shards: Box<[RwLock<Shard>]>,
    idle_max_per_shard: usize,
}

impl Registry {
    pub(crate) fn new(idle_max: usize) -> Self {
        let idle_max_per_shard = idle_max.div_ceil(SHARDS);
        let shard = || {
            RwLock::new(Shard {
                slots: HashMap::new(),
                evict_at: idle_max_per_shard,
                evicted_direct_ms: 0,
            })
        };
        Self {
            hasher: RandomState::new(),
            shards: std::iter::repeat_with(shard).take(SHARDS).collect(),
            idle_max_per_shard,
        }
    }

    fn shard(&self, topic: &str) -> &RwLock<Shard> {
        let shards = SHARDS as u64;
        let at = usize::try_from(self.hasher.hash_one(topic) % shards)
            .expect("below the number of shards");
        &self.shards[at]
    }

    pub(crate) fn get(&self, topic: &str) -> Option<Arc<TopicSlot>> {
        self.shard(topic).read().slots.get(topic).cloned()
    }

    pub(crate) fn get_or_insert(&self, topic: &Topic) -> Arc<TopicSlot> {
        if let Some(slot) = self.get(topic.as_str()) {
            return slot;
        }
        let mut shard = self.shard(topic.as_str()).write();
        if shard.slots.len() >= shard.evict_at {
            shard.evict_idle(self.idle_max_per_shard);
        }
        Arc::clone(
            shard
                .slots
                .entry(topic.clone())
                .or_insert_with(|| Arc::new(TopicSlot::new(topic.clone()))),
        )
    }

    /// Returns [`TopicSlot::last_direct_ms`] of `topic`, or a later time if its slot may have been evicted.
    pub(crate) fn last_direct_ms(&self, topic: &Topic) -> u64 {
        let shard = self.shard(topic.as_str()).read();
        let own = shard.slots.get(topic).map(|slot| slot.last_direct_ms.load(Ordering::Relaxed));
        own.filter(|it| *it > 0).unwrap_or(shard.evicted_direct_ms)
    }

    /// As [`Registry::last_direct_ms`], for the topics that `matches` accepts.
    pub(crate) fn last_direct_ms_where(&self, matches: impl Fn(&Topic) -> bool) -> u64 {
        let of_shard = |shard: &RwLock<Shard>| {
            let shard = shard.read();
            let slots = shard.slots.values().filter(|slot| matches(&slot.topic));
            slots
                .map(|slot| slot.last_direct_ms.load(Ordering::Relaxed))
                .fold(shard.evicted_direct_ms, u64::max)
        };
        self.shards.iter().map(of_shard).fold(0, u64::max)
    }

    /// Measures rates. Returns `true` while any topic is active. After `false`, sampling can pause
    /// until the next message.
    pub(crate) fn sample(&self, elapsed_millis: u64) -> bool {
        let mut busy = false;
        self.for_each(|slot| busy |= slot.counts.sample(elapsed_millis));
        busy
    }

    /// Visits all slots in unspecified order.
    pub(crate) fn for_each(&self, mut visit: impl FnMut(&Arc<TopicSlot>)) {
        for shard in &self.shards {
            shard.read().slots.values().for_each(&mut visit);
        }
    }

    /// Returns all slots sorted by topic, for operations that need a deterministic order.
    pub(crate) fn sorted(&self) -> Vec<Arc<TopicSlot>> {
        let mut slots = Vec::new();
        self.for_each(|slot| slots.push(Arc::clone(slot)));
        slots.sort_by(|a, b| a.topic.cmp(&b.topic));
        slots
    }

    pub(crate) fn len(&self) -> usize {
        self.shards.iter().map(|shard| shard.read().slots.len()).sum()
    }
}

impl Shard {
    /// Evicts slots that have no subscriber, handle or publish in progress. An unshared slot can be
    /// cloned only under this shard's lock, so its reference count cannot change during the check.
    fn evict_idle(&mut self, idle_max: usize) {
        let idle = self
            .slots
            .extract_if(|_, slot| Arc::strong_count(slot) == 1 && slot.subscribers.is_empty());
        let times = idle.map(|(_, slot)| slot.last_direct_ms.load(Ordering::Relaxed));
        self.evicted_direct_ms = times.fold(self.evicted_direct_ms, u64::max);
        // Scanning for every new topic would be too slow, so wait for `idle_max` more topics.
        self.evict_at = self.slots.len() + idle_max.max(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topic(number: usize) -> Topic {
        Topic::parse(&format!("t/{number}")).unwrap()
    }

    #[test]
    fn unused_topics_are_evicted_at_the_limit() {
        let registry = Registry::new(SHARDS * 4);
        let held: Vec<_> = (0..100).map(|n| registry.get_or_insert(&topic(n))).collect();
        for number in 0..10_000 {
            registry.get_or_insert(&topic(number));
        }
        assert!(registry.len() < 100 + SHARDS * 4 * 2, "{} slots", registry.len());
        for slot in held {
            assert!(
                Arc::ptr_eq(&slot, &registry.get(slot.topic.as_str()).unwrap()),
                "a held slot stays the only one"
            );
        }
    }

    #[test]
    fn a_rate_counts_the_messages_since_the_last_sample() {
        let registry = Registry::new(10);
        let slot = registry.get_or_insert(&topic(1));
        slot.counts.published.store(500, Ordering::Relaxed);
        slot.counts.received.store(100, Ordering::Relaxed);
        assert!(registry.sample(2_000));
        assert_eq!(slot.counts.rate.load(Ordering::Relaxed), 300);
        assert!(registry.sample(1_000), "the rate just fell to zero");
        assert_eq!(slot.counts.rate.load(Ordering::Relaxed), 0);
        assert!(!registry.sample(1_000));
    }
}
