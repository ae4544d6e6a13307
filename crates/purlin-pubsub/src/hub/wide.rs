//! Sends the messages of wide topics through relays, and delivers them in order with direct ones.
//!
//! A node that limits a topic, because its subscribers are behind, is sent that topic directly. So
//! flow control works as it does without relays.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use parking_lot::Mutex;
use purlin_core::{Deadline, HlcTimestamp, Instant, NodeId};

use crate::{
    hub::{
        Hub,
        receive::{BatchCredit, InboundMessage},
    },
    inbox::{CreditGuard, DeliveryCounts, Inbox},
    merge::{Direct, Mark, Merge, Relayed, Released},
    message::Message,
    plumtree::{Body, Entry, Losses, tag},
    queue::PushResult,
    registry::{Route, TopicSlot},
    topic::Topic,
    window::ReceiveWindows,
    wire::{self, Envelope, Tree},
};

pub(super) type SharedMerge = Arc<Mutex<Merge<DirectItem, RelayedItem>>>;

/// What a waiting message costs besides its frame.
const MESSAGE_OVERHEAD_BYTES: usize = 128;

#[derive(Debug)]
pub(super) enum DirectItem {
    Messages {
        slot: Arc<TopicSlot>,
        messages: Vec<Message>,
        bytes: u64,
        receive_windows: Option<Arc<ReceiveWindows>>,
        credit: Option<CreditGuard>,
    },
    Gap {
        topic: Box<str>,
        missed: u64,
    },
    Lost(Losses),
}

#[derive(Debug)]
pub(super) struct RelayedItem {
    content: Content,
    arrived_at: Instant,
    age: Duration,
}

#[derive(Debug)]
enum Content {
    /// A message, and the size of its frame.
    Message(InboundMessage, u64),
    Lost(Losses),
}

impl RelayedItem {
    /// Whether `inbox` subscribed before the publish. A repair may bring older messages.
    fn concerns(&self, inbox: &Inbox) -> bool {
        inbox.subscribed_at + self.age <= self.arrived_at
    }
}

impl Hub {
    /// Broadcasts a message to the relayed receivers of `route`. Returns `false` if it was skipped,
    /// because this node has exceeded its rate. The caller holds the publishers' order exclusively.
    pub(super) fn publish_wide(
        &self,
        topic: &Topic,
        route: &Route,
        frame: [&[u8]; 2],
        has_waited: bool,
    ) -> bool {
        self.note_wide(topic);
        let label: Arc<str> = Arc::from(topic.as_str());
        let seq = self.step(Tree::Messages, |core, now, _| {
            if has_waited || core.ready_at() <= now {
                Ok(core.next_seq())
            } else {
                Err(core.skip(now, &label))
            }
        });
        // A member that is down gets the message from a repair buffer when it returns.
        let receivers = || route.relayed.iter().chain(&route.down);
        let seq = match seq {
            Ok(seq) => seq,
            Err(seq) => {
                receivers().for_each(|link| link.relayed(seq));
                return false;
            }
        };
        route.relayed.iter().for_each(|link| link.report_gap(topic));
        let mut direct: Vec<u64> = route.peers.iter().map(|peer| tag(&peer.link.node)).collect();
        direct.sort_unstable();
        // This includes nodes that do not want the topic, because one may just have subscribed.
        let unmarked: Vec<_> = {
            let tables = self.tables.read();
            let links = tables.peers.values().map(|peer| &peer.link);
            links.filter(|link| link.has_unmarked_messages()).cloned().collect()
        };
        let marked = unmarked
            .iter()
            .map(|link| (link, tag(&link.node)))
            .filter(|(link, tag)| direct.binary_search(tag).is_err() && link.mark_passed(seq))
            .map(|(_, tag)| tag)
            .collect();
        receivers().for_each(|link| link.relayed(seq));
        let payload = Envelope { marked, direct }.encode(frame).into();
        self.step(Tree::Messages, |core, now, out| {
            core.broadcast(now, Body::Message { label, payload }, out)
        });
        true
    }

    /// Waits until this node's rate allows a message of a wide topic. Returns `false` if `deadline`
    /// passed first.
    pub(super) async fn wait_for_rate(&self, slot: &TopicSlot, deadline: Deadline) -> bool {
        while !self.route(slot).relayed.is_empty() {
            let now = self.clock.now();
            let delay = self.relay.tree(Tree::Messages).lock().ready_at() - now;
            if delay.is_zero() {
                break;
            }
            let Some(left) = deadline.remaining(now) else { return false };
            tokio::time::sleep(delay.min(left)).await;
        }
        true
    }

    /// Delivers direct messages of one topic and one peer, once it is their turn.
    pub(crate) fn on_direct(
        &self,
        slot: &Arc<TopicSlot>,
        messages: &[Message],
        arrival: BatchCredit<'_>,
    ) {
        let Some(merge) = messages.first().and_then(|first| self.merge(first.publisher())) else {
            return self.deliver_arrived(slot, messages, arrival);
        };
        let newest = messages.iter().map(Message::published_at).max();
        let mut merge = merge.lock();
        if merge.try_pass_direct(newest) {
            return self.deliver_arrived(slot, messages, arrival);
        }
        let size = messages.iter().map(|message| message.bytes() + MESSAGE_OVERHEAD_BYTES).sum();
        let item = DirectItem::Messages {
            slot: Arc::clone(slot),
            messages: messages.to_vec(),
            bytes: arrival.bytes,
            receive_windows: arrival.receive_windows.cloned(),
            credit: arrival.credit.cloned(),
        };
        merge.push_direct(Direct::Item(item, newest), size);
        self.release(&mut merge);
    }

    /// Counts a direct frame of `from`, and reports the losses that it reveals. Returns the message,
    /// gap or mark in it, if that is to be handled. `flush` must deliver the earlier messages.
    #[inline]
    pub(crate) fn count_direct<'a>(
        &self,
        from: &NodeId,
        frame: &'a [u8],
        flush: impl FnOnce(),
    ) -> Option<&'a [u8]> {
        let (merge, losses, inner) = if let Some((before, inner)) = wire::split_numbered(frame) {
            let Some(merge) = self.merge(from) else { return Some(inner) };
            let messages = wire::decode_gap(inner).map_or(1, |(_, missed)| missed);
            let losses = merge.lock().arrivals.on_frame(before, messages)?;
            (merge, losses, Some(inner))
        } else if let Some(tally) = wire::decode_tally(frame) {
            let merge = self.merge(from)?;
            let losses = merge.lock().arrivals.on_tally(&tally)?;
            (merge, losses, None)
        } else if let Some(count) = wire::decode_count(frame) {
            let losses = self.received_count(from)?.on_count(count);
            let Some(merge) = self.merge(from) else {
                flush();
                self.report_losses(&losses, |_| true);
                return None;
            };
            (merge, losses, None)
        } else {
            return Some(frame);
        };
        if losses != Losses::default() {
            flush();
            let mut merge = merge.lock();
            merge.push_direct(Direct::Item(DirectItem::Lost(losses), None), frame.len());
            self.release(&mut merge);
        }
        inner
    }

    /// Handles a gap frame of `from`, in order with its messages.
    pub(crate) fn on_gap(&self, from: &NodeId, topic: &str, missed: u64) {
        if topic.is_empty() {
            return self.on_farewell(from);
        }
        let Some(merge) = self.merge(from) else { return self.skip(topic, missed, |_| true) };
        let gap = Direct::Item(DirectItem::Gap { topic: topic.into(), missed }, None);
        let mut merge = merge.lock();
        merge.push_direct(gap, topic.len());
        self.release(&mut merge);
    }

    /// Handles a mark of `from`, in order with its messages.
    pub(crate) fn on_mark(&self, from: &NodeId, mark: Mark) {
        let Some(merge) = self.merge(from) else { return };
        let mut merge = merge.lock();
        merge.push_direct(Direct::Mark(mark), 0);
        self.release(&mut merge);
    }

    /// Handles the next entry of the wide messages of `origin`.
    pub(super) fn on_relayed(&self, now: Instant, origin: &NodeId, entry: &Entry) {
        let Some(merge) = self.merge(origin) else { return };
        let item = |content, at: Option<HlcTimestamp>| {
            (RelayedItem { content, arrived_at: now, age: entry.age }, at)
        };
        let mut relayed = Relayed { seq: entry.last, is_marked: false, is_loss: false, item: None };
        match &entry.body {
            Body::Message { label, payload } => match Envelope::decode(payload) {
                Ok((envelope, frame)) => {
                    let me = tag(&self.node);
                    relayed.is_marked = envelope.marked.contains(&me);
                    let is_wanted = !envelope.direct.contains(&me) && self.has_subscribers(label);
                    let inbound = is_wanted.then(|| self.accept(origin, frame)).flatten();
                    relayed.item = inbound.map(|inbound| {
                        let at = inbound.message.published_at();
                        item(Content::Message(inbound, frame.len() as u64), Some(at))
                    });
                }
                Err(error) => self.malformed(origin, &error),
            },
            Body::Lost(losses) => {
                relayed.is_loss = true;
                relayed.item = Some(item(Content::Lost(losses.clone()), None));
            }
            Body::Checkpoint(_) | Body::Probe => {}
        }
        let size = if relayed.item.is_some() { entry.bytes() } else { 0 };
        let mut merge = merge.lock();
        merge.push_relayed(relayed, size);
        self.release(&mut merge);
    }

    /// Delivers messages that have waited too long, and repeats the marks and gaps that were not
    /// sent or may be lost. Call it every second.
    pub(crate) fn maintain_order(&self) {
        let merges: Vec<_> = self.relay.merges.read().values().cloned().collect();
        for merge in &merges {
            let mut merge = merge.lock();
            merge.tick();
            self.release(&mut merge);
        }
        self.maintain_links();
        self.expire_down_peers();
    }

    /// Sends the marks, gaps and reports that are due.
    pub(super) fn maintain_links(&self) {
        let links: Vec<_> =
            self.tables.read().peers.values().map(|peer| Arc::clone(&peer.link)).collect();
        links.iter().for_each(|link| link.maintain());
        self.send_reports();
    }

    /// `None` on a node that follows no membership, where all messages are direct.
    fn merge(&self, publisher: &NodeId) -> Option<SharedMerge> {
        self.relay.port.get()?;
        let known = self.relay.merges.read().get(publisher).cloned();
        known.or_else(|| {
            Some(Arc::clone(self.relay.merges.write().entry(publisher.clone()).or_default()))
        })
    }

    /// Every member relays every wide topic, so this avoids a slot and a route for each.
    pub(super) fn has_subscribers(&self, topic: &str) -> bool {
        self.registry.get(topic).is_some_and(|slot| !slot.subscribers.is_empty())
            || self.tables.read().patterns.matches(topic)
    }

    fn release(&self, merge: &mut Merge<DirectItem, RelayedItem>) {
        while let Some(released) = merge.release() {
            match released {
                Released::Direct { item, floor } => self.deliver_direct(item, floor),
                Released::Relayed { item, is_late } => match &item.content {
                    Content::Message(inbound, _) if is_late => {
                        self.relay.late.fetch_add(1, Ordering::Relaxed);
                        self.skip_where(&inbound.slot, 1, |inbox| item.concerns(inbox));
                    }
                    Content::Message(inbound, bytes) => {
                        self.deliver_relayed(&item, inbound, *bytes);
                    }
                    Content::Lost(losses) => {
                        self.report_losses(losses, |inbox| item.concerns(inbox))
                    }
                },
            }
        }
    }

    fn deliver_direct(&self, item: DirectItem, floor: Option<HlcTimestamp>) {
        match item {
            DirectItem::Gap { topic, missed } => self.skip(&topic, missed, |_| true),
            DirectItem::Lost(losses) => self.report_losses(&losses, |_| true),
            DirectItem::Messages { slot, mut messages, bytes, receive_windows, credit } => {
                let arrived = messages.len();
                messages.retain(|message| Some(message.published_at()) > floor);
                let late = (arrived - messages.len()) as u64;
                if late > 0 {
                    self.relay.late.fetch_add(late, Ordering::Relaxed);
                    self.skip_where(&slot, late, |_| true);
                }
                let (receive_windows, credit) = (receive_windows.as_ref(), credit.as_ref());
                self.deliver_arrived(
                    &slot,
                    &messages,
                    BatchCredit { bytes, receive_windows, credit },
                );
            }
        }
    }

    fn deliver_relayed(&self, item: &RelayedItem, inbound: &InboundMessage, bytes: u64) {
        let InboundMessage { slot, message, pushes_back } = inbound;
        self.observe(message);
        if self.is_overtaken(message) {
            return self.skip_where(slot, 1, |inbox| item.concerns(inbox));
        }
        // Relays give no credit that a subscriber could hold. So without a window, a push-back
        // subscriber whose queue is full misses the message.
        let windows = pushes_back.then(|| self.receive_windows(message.publisher())).flatten();
        let windows = windows.filter(|windows| !windows.is_full());
        let hold = std::cell::OnceCell::new();
        let mut counts = DeliveryCounts::default();
        self.route(slot).for_each_inbox(slot, |inbox| match &windows {
            _ if !item.concerns(inbox) => {}
            Some(windows) => {
                let hold =
                    || Some(Arc::clone(hold.get_or_init(|| windows.hold(&slot.topic, bytes))));
                inbox.push_arrived(std::slice::from_ref(message), &hold, &mut counts);
            }
            None => match inbox.push(message) {
                PushResult::Queued { lost } => {
                    counts.queued += 1;
                    counts.lost += lost;
                }
                PushResult::Full | PushResult::Closed => {
                    inbox.skip(1);
                    counts.lost += 1;
                }
            },
        });
        slot.counts.received.fetch_add(1, Ordering::Relaxed);
        self.count_deliveries(slot, counts);
        if let Some(windows) = &windows {
            self.flush_allowances_to(message.publisher(), windows);
        }
    }

    fn report_losses(&self, losses: &Losses, concerns: impl Fn(&Inbox) -> bool) {
        losses.labelled.iter().for_each(|(topic, missed)| self.skip(topic, *missed, &concerns));
        if losses.unlabelled > 0 {
            // Any subscription may have missed these.
            for inbox in self.inboxes().iter().filter(|inbox| concerns(inbox)) {
                inbox.skip(losses.unlabelled);
            }
        }
    }
}
