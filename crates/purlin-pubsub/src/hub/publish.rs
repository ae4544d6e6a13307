//! Publishes a message to local subscribers and interested peers.

use std::{
    cell::Cell,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use purlin_core::{Deadline, NodeId};

use crate::{
    delivery::Published,
    error::PublishError,
    hub::Hub,
    inbox::{DeliveryCounts, Inbox},
    message::{Message, Publication},
    options::SubscriptionId,
    peer::{Destination, SendFailure},
    queue::PushResult,
    registry::{Route, TopicSlot},
    wire,
};

/// A larger message is always sent directly, because it would displace most of a repair buffer.
const RELAYED_BYTES_MAX: usize = 4 << 20;

thread_local! {
    /// A per-thread buffer that avoids an allocation when a message head is encoded.
    static HEAD: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// The nodes that a publish targets.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Scope<'a> {
    Cluster,
    Local,
    Node(&'a NodeId),
}

/// The receivers that refused a message because they were full. A waiting publisher retries them.
#[derive(Debug, Default)]
pub(crate) struct FullReceivers {
    peers: Vec<Destination>,
    inboxes: Vec<Arc<Inbox>>,
    message: Option<Message>,
    /// The publisher has waited for the rate of wide topics, so that does not refuse the message.
    has_waited_for_rate: bool,
}

impl Hub {
    /// Delivers a publication to every receiver that is not full. Full receivers are counted, and
    /// are added to `refused` if the caller wants to wait for them.
    pub(crate) fn publish(
        &self,
        slot: &TopicSlot,
        publication: Publication,
        scope: Scope<'_>,
        skip: Option<SubscriptionId>,
        mut refused: Option<&mut FullReceivers>,
    ) -> Result<Published, PublishError> {
        let (payload, headers) = publication.into_parts();
        self.check(&payload)?;
        headers.check()?;
        let route = self.route(slot);
        if !route.is_published.load(Ordering::Relaxed) {
            let links = route.peers.iter().map(|peer| &peer.link).chain(&route.down);
            links.for_each(|link| link.add_topic(&slot.topic));
            route.is_published.store(true, Ordering::Relaxed);
        }
        let (one, all);
        let (peers, is_wide, here) = match scope {
            Scope::Cluster if payload.len() > RELAYED_BYTES_MAX => {
                let direct = |link: &Arc<_>| Destination { link: Arc::clone(link), window: None };
                all = [route.peers.clone(), route.relayed.iter().map(direct).collect()].concat();
                (all.as_slice(), false, true)
            }
            Scope::Cluster => (route.peers.as_slice(), !route.relayed.is_empty(), true),
            Scope::Node(node) if *node != self.node => {
                one = self.destination(node, slot)?;
                (one.as_slice(), false, false)
            }
            Scope::Local | Scope::Node(_) => (&[][..], false, true),
        };
        // Receivers compare the timestamps of direct and relayed messages, so take it in order.
        let is_shared = !is_wide && !peers.is_empty() && self.relay.is_on();
        let order =
            (is_wide.then(|| self.relay.order.write()), is_shared.then(|| self.relay.order.read()));
        let wall = self.clock.wall();
        let published_at =
            self.hlc.now(wall).expect("a clock without a durable mark always issues");
        let mut published = Published::default();
        let mut head = HEAD.take();
        head.clear();
        if is_wide || !peers.is_empty() {
            wire::encode_head(slot.topic.as_str(), published_at, &headers, &mut head);
        }
        for peer in peers {
            match (peer.send(&slot.topic, &head, &payload), &mut refused) {
                (Ok(()), _) => published.nodes += 1,
                (Err(SendFailure::Full), Some(refused)) => {
                    published.full += 1;
                    refused.peers.push(peer.clone());
                }
                (Err(failure), _) => self.count_skipped(slot, peer, failure, &mut published),
            }
        }
        if is_wide {
            let has_waited = refused.as_ref().is_some_and(|refused| refused.has_waited_for_rate);
            if self.publish_wide(&slot.topic, &route, [&head, &payload], has_waited) {
                published.nodes += route.relayed.len();
            } else {
                published.full += route.relayed.len();
            }
        } else if matches!(scope, Scope::Cluster) {
            route.down.iter().for_each(|link| link.skipped(&slot.topic));
            for last in [&slot.last_direct_ms, &self.totals.last_direct_ms] {
                last.store(wall.as_millis(), Ordering::Relaxed);
            }
        }
        drop(order);
        HEAD.set(head);
        let bytes = payload.len() as u64;
        let has_local = here && !(slot.subscribers.is_empty() && route.patterns.is_empty());
        if has_local || refused.as_ref().is_some_and(|refused| !refused.peers.is_empty()) {
            let message =
                Message::new(slot.topic.clone(), payload, headers, self.node.clone(), published_at);
            if has_local {
                self.deliver(slot, &route, &message, skip, &mut published, refused.as_deref_mut());
            }
            if let Some(refused) = refused {
                refused.message = Some(message);
            }
        }
        slot.counts.published.fetch_add(1, Ordering::Relaxed);
        slot.counts.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.totals.published.fetch_add(1, Ordering::Relaxed);
        Ok(published)
    }

    /// Counts a message that `peer` was not sent, and notes the gap for its subscribers.
    fn count_skipped(
        &self,
        slot: &TopicSlot,
        peer: &Destination,
        failure: SendFailure,
        published: &mut Published,
    ) {
        match failure {
            SendFailure::Full => published.full += 1,
            SendFailure::Unreachable => published.unreachable += 1,
        }
        peer.link.skipped(&slot.topic);
    }

    fn check(&self, payload: &Bytes) -> Result<(), PublishError> {
        let limit = self.limits.message_bytes_max.get();
        if payload.len() > limit {
            return Err(PublishError::TooLarge { bytes: payload.len(), limit });
        }
        if self.closed.load(Ordering::Acquire) {
            return Err(PublishError::ShutDown);
        }
        Ok(())
    }

    /// Returns the destination for `node` if it has subscribers for the topic. Fails if `node` is
    /// not a peer.
    fn destination(
        &self,
        node: &NodeId,
        slot: &TopicSlot,
    ) -> Result<Option<Destination>, PublishError> {
        let tables = self.tables.read();
        let peer = tables.peers.get(node).ok_or_else(|| PublishError::NotAPeer(node.clone()))?;
        Ok(tables.interest(peer).wants(slot.topic.as_str()).then(|| peer.destination(&slot.topic)))
    }

    fn deliver(
        &self,
        slot: &TopicSlot,
        route: &Route,
        message: &Message,
        skip: Option<SubscriptionId>,
        published: &mut Published,
        mut refused: Option<&mut FullReceivers>,
    ) {
        let mut counts = DeliveryCounts::default();
        let push = |inbox: &Arc<Inbox>| {
            if skip == Some(inbox.id) {
                return;
            }
            match inbox.push(message) {
                PushResult::Queued { lost } => {
                    counts.queued += 1;
                    counts.lost += lost;
                }
                PushResult::Closed => counts.lost += 1,
                PushResult::Full => {
                    published.full += 1;
                    match &mut refused {
                        Some(refused) => refused.inboxes.push(Arc::clone(inbox)),
                        None => inbox.skip(1),
                    }
                }
            }
        };
        route.for_each_inbox(slot, push);
        published.subscribers +=
            usize::try_from(counts.queued).expect("counts subscribers in memory");
        self.count_deliveries(slot, counts);
    }

    /// Publishes, and waits up to `within` for full receivers to accept the message.
    pub(crate) async fn publish_within(
        &self,
        slot: &TopicSlot,
        publication: Publication,
        scope: Scope<'_>,
        skip: Option<SubscriptionId>,
        within: Duration,
    ) -> Result<Published, PublishError> {
        let start = || Deadline::after(self.clock.now(), within);
        let deadline = (matches!(scope, Scope::Cluster) && self.relay.is_on()).then(start);
        let has_waited_for_rate = match deadline {
            Some(deadline) => self.wait_for_rate(slot, deadline).await,
            None => true,
        };
        let mut refused = FullReceivers { has_waited_for_rate, ..FullReceivers::default() };
        let mut published = self.publish(slot, publication, scope, skip, Some(&mut refused))?;
        if let Some(message) = refused.message.take().filter(|_| published.full > 0) {
            let deadline = deadline.unwrap_or_else(start);
            published.full -= refused.peers.len() + refused.inboxes.len();
            self.wait_for_peers(slot, &message, &refused.peers, deadline, &mut published).await;
            self.wait_for_inboxes(slot, &message, &refused.inboxes, deadline, &mut published).await;
        } else {
            // A publisher that never has to wait must still yield to other tasks.
            tokio::task::coop::consume_budget().await;
        }
        if published.full > 0 {
            return Err(PublishError::Full { published, within });
        }
        Ok(published)
    }

    async fn wait_for_peers(
        &self,
        slot: &TopicSlot,
        message: &Message,
        peers: &[Destination],
        deadline: Deadline,
        published: &mut Published,
    ) {
        if peers.is_empty() {
            return;
        }
        let mut head = Vec::new();
        wire::encode_head(
            slot.topic.as_str(),
            message.published_at(),
            message.headers(),
            &mut head,
        );
        for peer in peers {
            let left = deadline.remaining(self.clock.now()).unwrap_or_default();
            match peer.send_within(&slot.topic, &head, message.payload(), left).await {
                Ok(()) => published.nodes += 1,
                Err(failure) => self.count_skipped(slot, peer, failure, published),
            }
        }
    }

    async fn wait_for_inboxes(
        &self,
        slot: &TopicSlot,
        message: &Message,
        inboxes: &[Arc<Inbox>],
        deadline: Deadline,
        published: &mut Published,
    ) {
        let mut counts = DeliveryCounts::default();
        for inbox in inboxes {
            let left = deadline.remaining(self.clock.now()).unwrap_or_default();
            match tokio::time::timeout(left, inbox.push_waiting(message)).await {
                Ok(PushResult::Queued { .. }) => {
                    counts.queued += 1;
                    published.subscribers += 1;
                }
                Ok(PushResult::Closed) => counts.lost += 1,
                Ok(PushResult::Full) | Err(_) => {
                    published.full += 1;
                    inbox.skip(1);
                }
            }
        }
        self.count_deliveries(slot, counts);
    }
}
