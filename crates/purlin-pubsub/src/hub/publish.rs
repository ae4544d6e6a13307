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
    inbox::{Inbox, Tally},
    message::{Message, Publication},
    options::SubscriptionId,
    peer::{Destination, Unsent},
    queue::Pushed,
    registry::{Route, Slot},
    wire,
};

thread_local! {
    /// A per-thread buffer that avoids an allocation when a message head is encoded.
    static HEAD: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// The nodes that a publish targets.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Reach<'a> {
    Cluster,
    Local,
    Node(&'a NodeId),
}

/// The receivers that refused a message because they were full. A waiting publisher retries them.
#[derive(Debug, Default)]
pub(crate) struct Refused {
    peers: Vec<Destination>,
    inboxes: Vec<Arc<Inbox>>,
    message: Option<Message>,
}

impl Hub {
    /// Delivers a publication to every receiver that is not full. Full receivers are counted, and
    /// are added to `refused` if the caller wants to wait for them.
    pub(crate) fn publish(
        &self,
        slot: &Slot,
        publication: Publication,
        reach: Reach<'_>,
        skip: Option<SubscriptionId>,
        mut refused: Option<&mut Refused>,
    ) -> Result<Published, PublishError> {
        let (payload, headers) = publication.into_parts();
        self.check(&payload)?;
        headers.check()?;
        let published_at =
            self.hlc.now(self.clock.wall()).expect("a clock without a durable mark always issues");
        let route = self.route(slot);
        let mut published = Published::default();
        let mut head = HEAD.take();
        head.clear();
        let mut send = |peer: &Destination| {
            if head.is_empty() {
                wire::encode_head(slot.topic.as_str(), published_at, &headers, &mut head);
            }
            match peer.send(&slot.topic, &head, &payload) {
                Ok(()) => published.nodes += 1,
                Err(Unsent::Unreachable) => published.unreachable += 1,
                Err(Unsent::Full) => {
                    published.full += 1;
                    match &mut refused {
                        Some(refused) => refused.peers.push(peer.clone()),
                        None => peer.link.skipped(&slot.topic),
                    }
                }
            }
        };
        let mut here = true;
        match reach {
            Reach::Cluster => route.peers.iter().for_each(send),
            Reach::Local => {}
            Reach::Node(node) if *node == self.node => {}
            Reach::Node(node) => {
                here = false;
                self.destination(node, slot)?.iter().for_each(&mut send);
            }
        }
        HEAD.set(head);
        let bytes = payload.len() as u64;
        let has_local = here && !(slot.roster.is_empty() && route.patterns.is_empty());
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
    fn destination(&self, node: &NodeId, slot: &Slot) -> Result<Option<Destination>, PublishError> {
        let tables = self.tables.read();
        let peer = tables.peers.get(node).ok_or_else(|| PublishError::NotAPeer(node.clone()))?;
        Ok(peer.interest.wants(slot.topic.as_str()).then(|| peer.destination(&slot.topic)))
    }

    fn deliver(
        &self,
        slot: &Slot,
        route: &Route,
        message: &Message,
        skip: Option<SubscriptionId>,
        published: &mut Published,
        mut refused: Option<&mut Refused>,
    ) {
        let mut tally = Tally::default();
        let mut push = |inbox: &Arc<Inbox>| {
            if skip == Some(inbox.id) {
                return;
            }
            match inbox.push(message) {
                Pushed::Queued { lost } => {
                    tally.queued += 1;
                    tally.lost += lost;
                }
                Pushed::Closed => tally.lost += 1,
                Pushed::Full => {
                    published.full += 1;
                    match &mut refused {
                        Some(refused) => refused.inboxes.push(Arc::clone(inbox)),
                        None => inbox.skip(1),
                    }
                }
            }
        };
        slot.roster.for_each(&mut push);
        route.patterns.iter().for_each(|roster| roster.for_each(&mut push));
        published.subscribers +=
            usize::try_from(tally.queued).expect("counts subscribers in memory");
        self.count_deliveries(slot, tally);
    }

    /// Publishes, and waits up to `within` for full receivers to accept the message.
    pub(crate) async fn publish_within(
        &self,
        slot: &Slot,
        publication: Publication,
        reach: Reach<'_>,
        skip: Option<SubscriptionId>,
        within: Duration,
    ) -> Result<Published, PublishError> {
        let mut refused = Refused::default();
        let mut published = self.publish(slot, publication, reach, skip, Some(&mut refused))?;
        let Some(message) = refused.message.take().filter(|_| published.full > 0) else {
            // A publisher that never has to wait must still yield to other tasks.
            tokio::task::coop::consume_budget().await;
            return Ok(published);
        };
        let deadline = Deadline::after(self.clock.now(), within);
        published.full = 0;
        self.wait_for_peers(slot, &message, &refused.peers, deadline, &mut published).await;
        self.wait_for_inboxes(slot, &message, &refused.inboxes, deadline, &mut published).await;
        if published.full > 0 {
            return Err(PublishError::Full { published, within });
        }
        Ok(published)
    }

    async fn wait_for_peers(
        &self,
        slot: &Slot,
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
                Err(Unsent::Full) => {
                    published.full += 1;
                    peer.link.skipped(&slot.topic);
                }
                Err(Unsent::Unreachable) => published.unreachable += 1,
            }
        }
    }

    async fn wait_for_inboxes(
        &self,
        slot: &Slot,
        message: &Message,
        inboxes: &[Arc<Inbox>],
        deadline: Deadline,
        published: &mut Published,
    ) {
        let mut tally = Tally::default();
        for inbox in inboxes {
            let left = deadline.remaining(self.clock.now()).unwrap_or_default();
            match tokio::time::timeout(left, inbox.push_when_room(message)).await {
                Ok(Pushed::Queued { .. }) => {
                    tally.queued += 1;
                    published.subscribers += 1;
                }
                Ok(Pushed::Closed) => tally.lost += 1,
                Ok(Pushed::Full) | Err(_) => {
                    published.full += 1;
                    inbox.skip(1);
                }
            }
        }
        self.count_deliveries(slot, tally);
    }
}
