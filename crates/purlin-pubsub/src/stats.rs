//! Counts for consoles, metrics and tests.

use std::sync::atomic::Ordering;

use purlin_core::NodeId;

use crate::{
    inbox::Inbox, options::SubscriptionId, pattern::Pattern, queue::Overflow, registry::TopicSlot,
    topic::Topic,
};

/// The statistics of one node's pubsub since startup.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stats {
    /// Messages published on this node.
    pub published: u64,
    /// Messages received from other nodes.
    pub received: u64,
    /// Messages queued for subscribers of this node; a message for ten of them counts ten times.
    pub delivered: u64,
    /// Messages dropped or replaced in subscribers' queues, or refused by ended subscriptions.
    pub lost: u64,
    /// Messages from other nodes that had no local subscriber on arrival.
    pub unwanted: u64,
    /// Invalid frames, topics and interest entries received from other nodes.
    pub malformed: u64,
    /// Push-back subscriptions ended because they received nothing with a full queue.
    pub stalled: u64,
    /// Message batches whose timestamp was further ahead than the allowed clock drift.
    pub clock_ahead: u64,
    /// The current number of subscriptions.
    pub subscriptions: usize,
    /// The number of topics whose counters are currently tracked.
    pub topics_tracked: usize,
    /// Topics and patterns with subscribers here.
    pub interest_entries: usize,
    /// Whether the interest limit was exceeded, so that peers send this node every topic.
    pub interest_coarse: bool,
    /// Connected peers, in order of their names. With an overlay, all reachable members.
    pub peers: Vec<PeerStats>,
    /// The relaying of interest and wide topics.
    pub relay: RelayStats,
}

/// The statistics of relaying on one node. All are zero in a cluster that never had an overlay.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RelayStats {
    /// Whether the overlay is on in this node's view.
    pub is_on: bool,
    /// The nodes with which this one exchanges announcements.
    pub links: usize,
    /// The size of the messages and the interest that are kept for repairs.
    pub buffered_bytes: usize,
    /// Messages and changes of interest sent to neighbours, of any origin.
    pub sent: u64,
    /// Messages and changes of interest that arrived a second time.
    pub duplicates: u64,
    /// How often another neighbour was asked, because the usual one did not deliver.
    pub repairs: u64,
    /// Messages of wide topics that their publisher skipped, or that no neighbour had any more.
    pub lost: u64,
    /// Messages that were dropped because a later one of their publisher had been delivered.
    pub late: u64,
    /// Frames ignored because a node exceeded its rate.
    pub throttled: u64,
    /// The neighbours that have sent nothing for 30 s.
    pub stale_neighbours: Vec<NodeId>,
    /// The nodes that exceeded their rate in the last minute.
    pub flooding: Vec<NodeId>,
}

/// One peer's interest and the traffic sent to it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerStats {
    /// The peer.
    pub node: NodeId,
    /// Messages that the peer's connection accepted, without relayed ones. Stays zero while the
    /// peer subscribes to none of the published topics.
    pub messages_sent: u64,
    /// The size of the sent messages in bytes, including topics and headers.
    pub bytes_sent: u64,
    /// Messages not sent because the peer's credit was exhausted or the backlog was full.
    pub full: u64,
    /// Messages not sent because there was no connection.
    pub unreachable: u64,
    /// Whether the peer's current interest is known.
    pub interest_known: bool,
    /// The number of topics and patterns that the peer announced.
    pub interest_entries: usize,
    /// Whether the peer is sent every topic.
    pub interest_coarse: bool,
}

/// One topic's statistics on this node since tracking began.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopicStats {
    /// The topic.
    pub topic: Topic,
    /// Subscribers here of exactly this topic; those of patterns are not counted.
    pub subscribers: usize,
    /// Messages per second of the last full second, published here or received.
    pub rate: u64,
    /// Messages published here.
    pub published: u64,
    /// Messages received from other nodes.
    pub received: u64,
    /// Messages queued for subscribers here, patterns included.
    pub delivered: u64,
    /// Messages dropped or replaced in queues.
    pub lost: u64,
    /// Payload bytes published here or received.
    pub bytes: u64,
}

impl TopicStats {
    pub(crate) fn of(slot: &TopicSlot) -> Self {
        let counts = &slot.counts;
        let [rate, published, received, delivered, lost, bytes] = [
            &counts.rate,
            &counts.published,
            &counts.received,
            &counts.delivered,
            &counts.lost,
            &counts.bytes,
        ]
        .map(|count| count.load(Ordering::Relaxed));
        let subscribers = slot.subscribers.len();
        Self {
            topic: slot.topic.clone(),
            subscribers,
            rate,
            published,
            received,
            delivered,
            lost,
            bytes,
        }
    }

    /// Returns the sort key for listings, which show the busiest topics first.
    pub(crate) fn activity_rank(&self) -> (u64, u64, usize) {
        (self.rate, self.published + self.received, self.subscribers)
    }
}

/// One subscription on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SubscriptionStats {
    /// The subscription's id.
    pub id: SubscriptionId,
    /// The subscribed topic or pattern.
    pub pattern: Pattern,
    /// The note given when subscribing.
    pub metadata: String,
    /// The policy for a full queue.
    pub overflow: Overflow,
    /// Messages waiting.
    pub waiting: usize,
    /// The size of the waiting messages in bytes.
    pub waiting_bytes: usize,
    /// The number of messages that the subscription has lost.
    pub lagged: u64,
}

impl SubscriptionStats {
    pub(crate) fn of(inbox: &Inbox) -> Self {
        let (waiting, waiting_bytes, lagged) = inbox.load();
        Self {
            id: inbox.id,
            pattern: inbox.pattern.clone(),
            metadata: inbox.metadata.to_string(),
            overflow: inbox.overflow(),
            waiting,
            waiting_bytes,
            lagged,
        }
    }
}
