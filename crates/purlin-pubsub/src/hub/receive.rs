//! Decodes messages from peers and delivers them to local subscribers.

use std::{
    cell::OnceCell,
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;
use purlin_core::{NodeId, hlc::NodeTag};

use crate::{
    counts::ReceivedCount,
    hub::Hub,
    inbox::{CreditGuard, DeliveryCounts, Inbox},
    message::Message,
    registry::TopicSlot,
    topic::Topic,
    window::ReceiveWindows,
    wire,
};

/// A message from a peer that has at least one local subscriber.
#[derive(Debug)]
pub(crate) struct InboundMessage {
    pub(crate) slot: Arc<TopicSlot>,
    pub(crate) message: Message,
    /// A subscriber may have to keep the sender's credit.
    pub(crate) pushes_back: bool,
}

/// What the consecutive messages of one peer and one topic have in common.
#[derive(Debug)]
pub(crate) struct Source {
    pub(crate) slot: Arc<TopicSlot>,
    /// A subscriber may have to keep the sender's credit.
    pub(crate) pushes_back: bool,
    from: NodeId,
    tag: NodeTag,
    /// Looked up for the first message without a number.
    count: OnceCell<Option<Arc<ReceivedCount>>>,
}

/// The flow control state for a batch of messages from one peer.
#[derive(Clone, Copy, Default)]
pub(crate) struct BatchCredit<'a> {
    /// The batch's size as the sender counts it against its allowance.
    pub(crate) bytes: u64,
    /// The per-topic accounting, if the sender supports windows.
    pub(crate) receive_windows: Option<&'a Arc<ReceiveWindows>>,
    /// The transport's credit, if subscribers may have to hold it.
    pub(crate) credit: Option<&'a CreditGuard>,
}

impl BatchCredit<'_> {
    /// Returns the credit that a subscriber holds while the batch is above its queue limit.
    fn hold(&self, topic: &Topic) -> Option<CreditGuard> {
        let Some(receive_windows) = self.receive_windows else { return self.credit.cloned() };
        let is_full = receive_windows.is_full();
        let hold = receive_windows.hold(topic, self.bytes);
        match self.credit.filter(|_| is_full) {
            Some(credit) => Some(Arc::new((hold, Arc::clone(credit)))),
            None => Some(hold),
        }
    }
}

impl Hub {
    /// Decodes a message frame from `from`. Returns `None` if it is malformed or has no local
    /// subscriber.
    pub(crate) fn accept(&self, from: &NodeId, frame: &[u8]) -> Option<InboundMessage> {
        let mut source = None;
        let message = self.accept_next(from, frame, &mut source)?;
        let Source { slot, pushes_back, .. } = source?;
        Some(InboundMessage { slot, message, pushes_back })
    }

    /// As [`Hub::accept`], for the frames of one read. `last` holds the source of the previous
    /// frame, which is reused if the peer and the topic are the same.
    pub(crate) fn accept_next(
        &self,
        from: &NodeId,
        frame: &[u8],
        last: &mut Option<Source>,
    ) -> Option<Message> {
        self.totals.received.fetch_add(1, Ordering::Relaxed);
        let decoded = match wire::decode(frame) {
            Ok(decoded) => decoded,
            Err(error) => {
                self.malformed(from, &error);
                return None;
            }
        };
        let is_same = |it: &Source| it.slot.topic.as_str() == decoded.topic && it.from == *from;
        if !last.as_ref().is_some_and(is_same) {
            *last = self.source(from, decoded.topic);
        }
        let Source { slot, tag, .. } = last.as_ref()?;
        let payload = Bytes::copy_from_slice(&frame[decoded.payload_at..]);
        slot.counts.bytes.fetch_add(payload.len() as u64, Ordering::Relaxed);
        let published_at = decoded.published_at(*tag);
        Some(Message::new(slot.topic.clone(), payload, decoded.headers, from.clone(), published_at))
    }

    fn source(&self, from: &NodeId, topic: &str) -> Option<Source> {
        let slot = match self.registry.get(topic) {
            Some(slot) => slot,
            None => match Topic::parse(topic) {
                Ok(topic) => self.slot(&topic),
                Err(error) => {
                    self.malformed(from, &error);
                    return None;
                }
            },
        };
        let route = self.route(&slot);
        if slot.subscribers.is_empty() && route.patterns.is_empty() {
            // The peer sent this message before it learned of the unsubscribe.
            self.totals.unwanted.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        let pushes_back = slot.subscribers.pushes_back()
            || route.patterns.iter().any(|subscribers| subscribers.pushes_back());
        Some(Source {
            slot,
            pushes_back,
            from: from.clone(),
            tag: NodeTag::of(from),
            count: OnceCell::new(),
        })
    }

    /// Counts a frame without a number that stands for `messages`. `source` spares a lookup.
    #[inline]
    pub(crate) fn count_received(&self, from: &NodeId, messages: u64, source: Option<&Source>) {
        let find = || self.received_count(from);
        match source {
            Some(source) => source.count.get_or_init(find).iter().for_each(|it| it.add(messages)),
            None => find().iter().for_each(|it| it.add(messages)),
        }
    }

    pub(super) fn received_count(&self, from: &NodeId) -> Option<Arc<ReceivedCount>> {
        let tables = self.tables.read();
        let peer = tables.peers.get(from).or_else(|| Some(&tables.down.get(from)?.1))?;
        Some(Arc::clone(peer.link.received_count()))
    }

    /// Returns the per-topic accounting for `from`, if that node supports windows.
    pub(crate) fn receive_windows(&self, from: &NodeId) -> Option<Arc<ReceiveWindows>> {
        self.tables.read().peers.get(from)?.receive_windows.clone()
    }

    /// As [`Hub::skip_where`], also for a topic that has no slot because only patterns match it.
    pub(super) fn skip(&self, topic: &str, missed: u64, concerns: impl Fn(&Inbox) -> bool) {
        if self.has_subscribers(topic)
            && let Ok(topic) = Topic::parse(topic)
        {
            self.skip_where(&self.slot(&topic), missed, concerns);
        }
    }

    /// Records a gap for the subscribers of a topic that `concerns` accepts.
    pub(super) fn skip_where(
        &self,
        slot: &TopicSlot,
        missed: u64,
        concerns: impl Fn(&Inbox) -> bool,
    ) {
        let mut counts = DeliveryCounts::default();
        self.route(slot).for_each_inbox(slot, |inbox| {
            if concerns(inbox) {
                inbox.skip(missed);
                counts.lost = counts.lost.saturating_add(missed);
            }
        });
        self.count_deliveries(slot, counts);
    }

    /// Advances the clock to a received message. If that is too far ahead, the clock ignores it, but
    /// the message is still delivered.
    pub(super) fn observe(&self, message: &Message) {
        if self.hlc.observe(message.published_at(), self.clock.wall()).is_err() {
            self.totals.clock_ahead.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Delivers messages of one topic and one peer that arrived together.
    pub(crate) fn deliver_arrived(
        &self,
        slot: &TopicSlot,
        batch: &[Message],
        arrival: BatchCredit<'_>,
    ) {
        let Some(last) = batch.last() else { return };
        // The clock needs only the newest timestamp.
        self.observe(last);
        let route = self.route(slot);
        let mut counts = DeliveryCounts::default();
        if let Some(receive_windows) = arrival.receive_windows {
            receive_windows.arrived(&slot.topic, arrival.bytes);
        }
        // Create the hold lazily, because usually no subscriber is above its limit.
        let hold = OnceCell::new();
        let hold = || hold.get_or_init(|| arrival.hold(&slot.topic)).clone();
        let overtaken = batch.iter().rposition(|it| self.is_overtaken(it)).map_or(0, |at| at + 1);
        if overtaken > 0 {
            self.skip_where(slot, overtaken as u64, |_| true);
        }
        if let rest @ [_, ..] = &batch[overtaken..] {
            route.for_each_inbox(slot, |inbox| inbox.push_arrived(rest, &hold, &mut counts));
        }
        slot.counts.received.fetch_add(batch.len() as u64, Ordering::Relaxed);
        self.count_deliveries(slot, counts);
    }
}
