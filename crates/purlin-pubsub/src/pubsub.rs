//! The public handles for a node's pubsub and for a resolved topic.

use std::{sync::Arc, time::Duration};

use purlin_core::{Clock, NodeId};

use crate::{
    delivery::Published,
    driver,
    error::{PublishError, SubscribeError},
    hub::{Hub, publish::Scope},
    limits::Limits,
    message::Publication,
    options::SubscribeOptions,
    pattern::Pattern,
    registry::TopicSlot,
    stats::{Stats, SubscriptionStats, TopicStats},
    subscription::Subscription,
    topic::{Topic, TopicError},
};

/// Publish and subscribe by topic, on this node and across the cluster. Cheap to clone.
///
/// Use it to broadcast live events, such as feeds, notifications and cache invalidations. Do not
/// use it for work that must not be lost. Messages are not stored, and a disconnected node misses
/// them.
///
/// ```
/// # mod purlin { pub use purlin_core as core; pub use purlin_pubsub as pubsub; }
/// # tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(async {
/// use purlin::core::{Incarnation, NodeId, NodeName};
/// use purlin::pubsub::{Limits, PubSub};
///
/// let node = NodeId::new(NodeName::parse("n1")?, Incarnation(1));
/// let pubsub = PubSub::on_one_node(node, Limits::default(), std::sync::Arc::new(purlin::core::SystemClock::new()));
/// let mut orders = pubsub.subscribe("orders/**")?;
/// pubsub.publish("orders/eu/created", "42")?;
/// let delivery = orders.recv().await.expect("the subscription is open");
/// assert_eq!(delivery.payload(), "42");
/// # Ok::<(), Box<dyn std::error::Error>>(()) }).unwrap();
/// ```
///
/// # Guarantees
/// Healthy: each subscriber receives each message at most once, in publish order per publisher.
/// Messages are sent only to nodes with subscribers. A subscriber loses a message only through its
/// own overflow policy, and the loss is counted. A node loses one only if its connection is full or
/// breaks, and a failed send is reported to the publisher ([`Published`]). Partitioned: each side
/// continues independently. Messages do not cross the partition and are not stored for later.
/// Restarted: subscriptions and counters are lost with the process.
///
/// In a cluster with an overlay, every member relays the topics that many nodes want. Order and gap
/// notices hold for these too. After a heal, their messages of the last 30 s may still arrive.
#[derive(Debug, Clone)]
pub struct PubSub {
    hub: Arc<Hub>,
}

#[doc(hidden)]
impl PubSub {
    /// Reports that `successor` imports the messages with `header` since `at`. Earlier ones from other nodes
    /// become a gap when they arrive.
    pub fn report_takeover(
        &self,
        header: &'static str,
        successor: NodeId,
        at: purlin_core::WallTime,
    ) {
        self.hub.record_takeover(crate::hub::takeover::Takeover { header, successor, at });
    }

    /// Reports that `missed` messages of `pattern` were lost on their way to this cluster. Each of this
    /// node's subscriptions that may have wanted them gets a gap, unless its metadata is `except`.
    pub fn report_gap(&self, pattern: &Pattern, missed: u64, except: &str) {
        for inbox in self.hub.inboxes() {
            if inbox.pattern.overlaps(pattern) && *inbox.metadata != *except {
                inbox.skip(missed);
            }
        }
    }
}

impl PubSub {
    /// Creates a pubsub without a network, for tests and single-node programs. Code that uses it
    /// runs unchanged on a cluster.
    ///
    /// Inside a Tokio runtime, a background task measures rates and ends stalled subscriptions.
    /// Outside a runtime, neither happens.
    #[must_use]
    pub fn on_one_node(node: NodeId, limits: Limits, clock: Arc<dyn Clock>) -> Self {
        let hub = Arc::new(Hub::new(node, limits, clock));
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(driver::maintain(Arc::downgrade(&hub)));
        }
        Self::new(hub)
    }

    pub(crate) fn new(hub: Arc<Hub>) -> Self {
        Self { hub }
    }

    pub(crate) fn hub(&self) -> &Arc<Hub> {
        &self.hub
    }

    /// Subscribes to a topic or pattern with the default options. The queue holds up to 4,096
    /// messages or 8 MiB, and drops the oldest when full.
    ///
    /// Other nodes learn of it within a round trip; [`Subscription::propagated`] waits for that.
    ///
    /// # Errors
    /// [`SubscribeError`]; nothing was changed.
    pub fn subscribe(&self, pattern: &str) -> Result<Subscription, SubscribeError> {
        self.subscribe_with(pattern, SubscribeOptions::default())
    }

    /// Subscribes with a bound, an overflow policy and metadata of the caller's choice.
    ///
    /// # Errors
    /// [`SubscribeError`]; nothing was changed.
    pub fn subscribe_with(
        &self,
        pattern: &str,
        options: SubscribeOptions,
    ) -> Result<Subscription, SubscribeError> {
        self.hub.subscribe(Pattern::parse(pattern)?, options)
    }

    /// Resolves `topic` once, for publishing to it many times.
    ///
    /// # Errors
    /// [`TopicError`] if `topic` is invalid.
    pub fn topic(&self, topic: &str) -> Result<TopicHandle, TopicError> {
        let slot = self.hub.slot(&Topic::parse(topic)?);
        Ok(TopicHandle { hub: Arc::clone(&self.hub), slot })
    }

    /// Publishes to all subscribers in the cluster without waiting. Full receivers miss the message
    /// and are counted in [`Published::full`].
    ///
    /// # Units and limits
    /// Payloads up to [`Limits::message_bytes_max`], headers up to
    /// [`crate::message::HEADERS_BYTES_MAX`].
    ///
    /// # Errors
    /// [`PublishError`]; nothing was sent.
    ///
    /// # Guarantees
    /// See [`PubSub`]. On return, the message has been passed to local subscribers and connections.
    /// Other nodes may not have received it yet.
    #[doc(alias = "broadcast")]
    pub fn publish(
        &self,
        topic: &str,
        publication: impl Into<Publication>,
    ) -> Result<Published, PublishError> {
        self.topic(topic)?.publish(publication)
    }

    /// Publishes to all subscribers in the cluster except `from`.
    ///
    /// # Errors
    /// As [`PubSub::publish`].
    #[doc(alias = "broadcast_from")]
    pub fn publish_from(
        &self,
        from: &Subscription,
        topic: &str,
        publication: impl Into<Publication>,
    ) -> Result<Published, PublishError> {
        self.topic(topic)?.publish_from(from, publication)
    }

    /// Publishes to the subscribers on this node only.
    ///
    /// # Errors
    /// As [`PubSub::publish`].
    #[doc(alias = "local_broadcast")]
    pub fn publish_local(
        &self,
        topic: &str,
        publication: impl Into<Publication>,
    ) -> Result<Published, PublishError> {
        self.topic(topic)?.publish_local(publication)
    }

    /// Publishes to the subscribers on `node` only, which may be this one. A node without
    /// subscribers for the topic is sent nothing.
    ///
    /// # Errors
    /// As [`PubSub::publish`], and [`PublishError::NotAPeer`].
    #[doc(alias = "direct_broadcast")]
    pub fn publish_to(
        &self,
        node: &NodeId,
        topic: &str,
        publication: impl Into<Publication>,
    ) -> Result<Published, PublishError> {
        self.topic(topic)?.publish_to(node, publication)
    }

    /// Publishes to all subscribers of the cluster and waits up to `within` for push-back
    /// subscribers and connections that are full. With a single publisher that awaits each of
    /// these, push-back subscribers miss nothing while they are connected.
    ///
    /// # Errors
    /// As [`PubSub::publish`], and [`PublishError::Full`] if some receivers stayed full. The others
    /// have the message.
    ///
    /// # Cancel safety
    /// Not cancel safe. If the future is dropped while waiting, only some receivers have the
    /// message.
    pub async fn publish_within(
        &self,
        topic: &str,
        publication: impl Into<Publication>,
        within: Duration,
    ) -> Result<Published, PublishError> {
        self.topic(topic)?.publish_within(publication, within).await
    }

    /// This node.
    #[must_use]
    pub fn node(&self) -> &NodeId {
        self.hub.node()
    }

    /// Returns the configured limits.
    #[must_use]
    pub fn limits(&self) -> &Limits {
        self.hub.limits()
    }

    /// Returns the counters since startup and the status of each peer.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.hub.stats()
    }

    /// The `limit` busiest topics: by rate, then by messages so far, then by subscribers.
    #[must_use]
    pub fn topics(&self, limit: usize) -> Vec<TopicStats> {
        self.hub.topics(limit)
    }

    /// Up to `limit` subscriptions of this node, in order of their ids.
    #[must_use]
    pub fn subscriptions(&self, limit: usize) -> Vec<SubscriptionStats> {
        self.hub.subscriptions(limit)
    }

    /// The other nodes that would be sent a message of `topic` now.
    ///
    /// # Errors
    /// [`TopicError`] if `topic` is invalid.
    pub fn interested(&self, topic: &str) -> Result<Vec<NodeId>, TopicError> {
        Ok(self.hub.interested(&Topic::parse(topic)?))
    }

    /// Shuts pubsub down on a node that is leaving. Ends every subscription with
    /// [`crate::Closed::ShutDown`], refuses new subscriptions and publishes, and announces an empty
    /// interest to the peers. Queued messages can still be received.
    pub fn shut_down(&self) {
        self.hub.shut_down();
    }
}

/// A resolved topic. Publishing through it avoids the topic lookup. Cheap to clone.
#[derive(Debug, Clone)]
pub struct TopicHandle {
    hub: Arc<Hub>,
    slot: Arc<TopicSlot>,
}

impl TopicHandle {
    /// The topic.
    #[must_use]
    pub fn topic(&self) -> &Topic {
        &self.slot.topic
    }

    /// As [`PubSub::publish`].
    ///
    /// # Errors
    /// As [`PubSub::publish`].
    pub fn publish(&self, publication: impl Into<Publication>) -> Result<Published, PublishError> {
        self.hub.publish(&self.slot, publication.into(), Scope::Cluster, None, None)
    }

    /// As [`PubSub::publish_from`].
    ///
    /// # Errors
    /// As [`PubSub::publish_from`].
    pub fn publish_from(
        &self,
        from: &Subscription,
        publication: impl Into<Publication>,
    ) -> Result<Published, PublishError> {
        self.hub.publish(&self.slot, publication.into(), Scope::Cluster, Some(from.id()), None)
    }

    /// As [`PubSub::publish_local`].
    ///
    /// # Errors
    /// As [`PubSub::publish_local`].
    pub fn publish_local(
        &self,
        publication: impl Into<Publication>,
    ) -> Result<Published, PublishError> {
        self.hub.publish(&self.slot, publication.into(), Scope::Local, None, None)
    }

    /// As [`PubSub::publish_to`].
    ///
    /// # Errors
    /// As [`PubSub::publish_to`].
    pub fn publish_to(
        &self,
        node: &NodeId,
        publication: impl Into<Publication>,
    ) -> Result<Published, PublishError> {
        self.hub.publish(&self.slot, publication.into(), Scope::Node(node), None, None)
    }

    /// As [`PubSub::publish_within`].
    ///
    /// # Errors
    /// As [`PubSub::publish_within`].
    ///
    /// # Cancel safety
    /// As [`PubSub::publish_within`].
    pub async fn publish_within(
        &self,
        publication: impl Into<Publication>,
        within: Duration,
    ) -> Result<Published, PublishError> {
        self.hub.publish_within(&self.slot, publication.into(), Scope::Cluster, None, within).await
    }

    /// Publishes to the subscribers on this node only, and waits up to `within` for those that are
    /// full.
    ///
    /// # Errors
    /// As [`PubSub::publish_within`].
    ///
    /// # Cancel safety
    /// As [`PubSub::publish_within`].
    pub async fn publish_local_within(
        &self,
        publication: impl Into<Publication>,
        within: Duration,
    ) -> Result<Published, PublishError> {
        self.hub.publish_within(&self.slot, publication.into(), Scope::Local, None, within).await
    }

    /// Subscribes to this topic with the default options.
    ///
    /// # Errors
    /// [`SubscribeError`]; nothing was changed.
    pub fn subscribe(&self) -> Result<Subscription, SubscribeError> {
        self.subscribe_with(SubscribeOptions::default())
    }

    /// Subscribes to this topic.
    ///
    /// # Errors
    /// [`SubscribeError`]; nothing was changed.
    pub fn subscribe_with(
        &self,
        options: SubscribeOptions,
    ) -> Result<Subscription, SubscribeError> {
        self.hub.subscribe(self.topic().clone().into(), options)
    }
}
