//! The bounded queue in front of one subscriber, as a pure state machine.
//!
//! A slow subscriber must not use unbounded memory, and must not slow others down unless it opts
//! in. So every queue has a limit in messages and in bytes, and an overflow policy. Lost messages
//! are counted and reported at their position in the stream.

use std::{
    collections::{HashMap, VecDeque},
    time::Duration,
};

use purlin_core::Instant;

use crate::message::Message;

/// What happens to a subscription whose queue is at its bound.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Overflow {
    /// Drops the oldest queued message. Use it for feeds where freshness matters more than
    /// completeness.
    DropOldest,
    /// A message replaces the queued message with the same [`crate::message::KEY`] header, or the
    /// same topic if it has no key. It keeps that message's position, so a busy key cannot starve
    /// the others. A full queue drops its oldest message. Use it for states, prices or positions.
    ConflateByKey,
    /// Ends the subscription. Queued messages can still be received. Use it for consumers that
    /// would rather restart than miss a message.
    Disconnect,
    /// Slows publishers down instead of dropping queued messages. A local publisher waits, or gets
    /// a `full` count if it publishes without waiting. A remote node can exceed the limit by a few
    /// MiB per topic before it has to wait too. Other topics are unaffected.
    PushBack {
        /// The subscription ends if its queue stays full this long without the subscriber receiving
        /// anything. Default 10 s (an estimate). Sensible values range from 1 s to a minute.
        stall_max: Duration,
    },
}

impl Overflow {
    /// Returns [`Overflow::PushBack`] with the default stall timeout.
    #[must_use]
    pub fn push_back() -> Self {
        Self::PushBack { stall_max: Duration::from_secs(10) }
    }

    /// The name used in listings and metrics.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::DropOldest => "drop_oldest",
            Self::ConflateByKey => "conflate_by_key",
            Self::Disconnect => "disconnect",
            Self::PushBack { .. } => "push_back",
        }
    }
}

/// Why a subscription ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Closed {
    /// The subscriber unsubscribed.
    #[error("unsubscribed")]
    Unsubscribed,
    /// The queue of an [`Overflow::Disconnect`] subscription was full.
    #[error("the queue overflowed with {messages} messages of {bytes} bytes waiting")]
    Overflow {
        /// Messages waiting at that moment.
        messages: usize,
        /// The size of those messages in bytes.
        bytes: usize,
    },
    /// An [`Overflow::PushBack`] subscriber received nothing for too long with a full queue.
    #[error("the subscriber read nothing from its full queue for {0:?}")]
    Stalled(Duration),
    /// The node's pubsub was shut down.
    #[error("pubsub was shut down")]
    ShutDown,
}

/// The result of pushing a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PushResult {
    /// The message was queued. `lost` older messages were dropped or replaced.
    Queued { lost: u64 },
    /// The push-back queue is full. Retry after the subscriber receives a message.
    Full,
    /// The subscription has ended, possibly because of this push.
    Closed,
}

/// A dequeued message and the number of messages missed directly before it.
#[derive(Debug)]
pub(crate) struct Dequeued {
    pub(crate) message: Message,
    pub(crate) missed: u64,
}

#[derive(Debug)]
struct Entry<H> {
    message: Message,
    /// A copy of the message's size. Reading the shared message would miss the processor's cache.
    bytes: u32,
    /// How many messages this one replaced, or are missing directly before it.
    replaced: u32,
    hold: Option<H>,
}

fn size_of_entry(message: &Message) -> u32 {
    u32::try_from(message.bytes()).expect("a message fits through a channel")
}

/// A subscriber's bounded queue. `H` is the sender's credit for a message, or a counter in tests.
#[derive(Debug)]
pub(crate) struct Queue<H> {
    overflow: Overflow,
    messages_max: usize,
    bytes_max: usize,
    entries: VecDeque<Entry<H>>,
    bytes: usize,
    /// Push-back only: how many entries at the back came when the queue was full, and their bytes.
    above: usize,
    above_bytes: usize,
    /// The sequence number of the front entry among all entries ever queued.
    front: u64,
    /// Conflation only: the sequence number of each queued key.
    positions: HashMap<Box<str>, u64>,
    /// The number of messages dropped from the front since the last take.
    gap: u64,
    /// The number of messages missed after the last entry.
    skipped: u64,
    lagged: u64,
    takes: u64,
    /// When the queue was first observed full, and the value of `takes` at that time.
    full_since: Option<(Instant, u64)>,
    closed: Option<Closed>,
}

impl<H> Queue<H> {
    pub(crate) fn new(overflow: Overflow, messages_max: usize, bytes_max: usize) -> Self {
        assert!(
            messages_max > 0 && bytes_max > 0,
            "a queue of {messages_max} messages and {bytes_max} bytes holds nothing"
        );
        Self {
            overflow,
            messages_max,
            bytes_max,
            entries: VecDeque::new(),
            bytes: 0,
            above: 0,
            above_bytes: 0,
            front: 0,
            positions: HashMap::new(),
            gap: 0,
            skipped: 0,
            lagged: 0,
            takes: 0,
            full_since: None,
            closed: None,
        }
    }

    /// Adds a message from a local publisher. A full push-back queue refuses it.
    pub(crate) fn push(&mut self, message: &Message) -> PushResult {
        self.admit(message, None::<fn() -> Option<H>>)
    }

    /// Adds a message from the network. A push-back queue accepts it even above its limit, and then
    /// calls `hold` to keep the sender's credit, which bounds the excess. The credit is released
    /// once enough older messages are taken that this one is within the limit.
    pub(crate) fn push_held(
        &mut self,
        message: &Message,
        hold: impl FnOnce() -> Option<H>,
    ) -> PushResult {
        self.admit(message, Some(hold))
    }

    fn admit(&mut self, message: &Message, hold: Option<impl FnOnce() -> Option<H>>) -> PushResult {
        if self.closed.is_some() {
            return PushResult::Closed;
        }
        match self.overflow {
            Overflow::DropOldest => {
                let lost = self.evict_for(message.bytes());
                self.append(message, None);
                PushResult::Queued { lost }
            }
            Overflow::ConflateByKey => self.conflate(message),
            Overflow::Disconnect if self.is_full_for(message.bytes()) => {
                self.close(Closed::Overflow { messages: self.entries.len(), bytes: self.bytes });
                self.lagged += 1;
                PushResult::Closed
            }
            Overflow::PushBack { .. } if self.is_full_for(message.bytes()) => match hold {
                None => PushResult::Full,
                Some(hold) => {
                    self.above += 1;
                    self.above_bytes += message.bytes();
                    self.append(message, hold());
                    PushResult::Queued { lost: 0 }
                }
            },
            Overflow::Disconnect | Overflow::PushBack { .. } => {
                self.append(message, None);
                PushResult::Queued { lost: 0 }
            }
        }
    }

    fn conflate(&mut self, message: &Message) -> PushResult {
        let key = message.conflation_key();
        if let Some(&position) = self.positions.get(key) {
            let at = usize::try_from(position - self.front)
                .expect("a waiting entry is within the queue");
            let entry = &mut self.entries[at];
            self.bytes = self.bytes - entry.bytes as usize + message.bytes();
            entry.bytes = size_of_entry(message);
            entry.message = message.clone();
            entry.replaced = entry.replaced.saturating_add(1);
            self.lagged += 1;
            // A newer value may be larger than the one it replaces.
            return PushResult::Queued { lost: 1 + self.shrink() };
        }
        let lost = self.evict_for(message.bytes());
        let position = self.front + self.entries.len() as u64;
        self.positions.insert(key.into(), position);
        self.append(message, None);
        PushResult::Queued { lost }
    }

    /// Records a gap of `messages` at the current end of the queue.
    pub(crate) fn skip(&mut self, messages: u64) {
        self.skipped = self.skipped.saturating_add(messages);
        self.lagged = self.lagged.saturating_add(messages);
    }

    /// Takes the number of lost messages, if no message is queued that would report them.
    pub(crate) fn take_gap(&mut self) -> u64 {
        match self.entries.is_empty() {
            true => std::mem::take(&mut self.gap).saturating_add(std::mem::take(&mut self.skipped)),
            false => 0,
        }
    }

    /// Takes the oldest message, with the number lost directly before it. Freed credit is pushed to
    /// `released`.
    #[inline]
    pub(crate) fn take(&mut self, released: &mut Vec<H>) -> Option<Dequeued> {
        let entry = self.pop_front()?;
        self.takes += 1;
        if self.above > 0 {
            self.release(released);
        }
        let missed = std::mem::take(&mut self.gap) + u64::from(entry.replaced);
        Some(Dequeued { message: entry.message, missed })
    }

    /// Releases the credit of messages that arrived above the limit and are now within it.
    fn release(&mut self, released: &mut Vec<H>) {
        while self.above > 0 {
            let at = self.entries.len() - self.above;
            let bytes = self.entries[at].bytes as usize;
            let within_bytes = self.bytes - self.above_bytes;
            if at > 0 && (at >= self.messages_max || within_bytes + bytes > self.bytes_max) {
                return;
            }
            released.extend(self.entries[at].hold.take());
            self.above -= 1;
            self.above_bytes -= bytes;
        }
    }

    /// Ends the subscription. Waiting messages can still be taken; the first reason stays.
    pub(crate) fn close(&mut self, reason: Closed) {
        self.closed.get_or_insert(reason);
    }

    /// Ends a push-back subscription whose queue has been full, with nothing taken, for
    /// `stall_max`. Returns `true` if this call ended it. Call it periodically. Time is measured
    /// between calls, so a late call only extends the timeout.
    ///
    /// The credit of queued messages is pushed to `released`. The messages stay queued, and their
    /// size was already bounded by that credit.
    pub(crate) fn close_if_stalled(&mut self, now: Instant, released: &mut Vec<H>) -> bool {
        let Overflow::PushBack { stall_max } = self.overflow else { return false };
        if self.closed.is_some() || !self.is_full() {
            self.full_since = None;
            return false;
        }
        match self.full_since {
            Some((since, takes)) if takes == self.takes => {
                if now.saturating_since(since) < stall_max {
                    return false;
                }
                self.close(Closed::Stalled(stall_max));
                released.extend(self.entries.iter_mut().filter_map(|entry| entry.hold.take()));
                true
            }
            Some(_) | None => {
                self.full_since = Some((now, self.takes));
                false
            }
        }
    }

    pub(crate) fn closed(&self) -> Option<Closed> {
        self.closed
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Messages of this subscription dropped or replaced so far.
    pub(crate) fn lagged(&self) -> u64 {
        self.lagged
    }

    pub(crate) fn overflow(&self) -> Overflow {
        self.overflow
    }

    /// Whether the queue has reached its message limit or its byte limit.
    pub(crate) fn is_full(&self) -> bool {
        self.entries.len() >= self.messages_max || self.bytes >= self.bytes_max
    }

    /// An empty queue accepts any message. Otherwise one larger than `bytes_max` could never be
    /// delivered.
    fn is_full_for(&self, bytes: usize) -> bool {
        !self.entries.is_empty()
            && (self.entries.len() >= self.messages_max || self.bytes + bytes > self.bytes_max)
    }

    #[inline]
    fn append(&mut self, message: &Message, hold: Option<H>) {
        self.bytes += message.bytes();
        let skipped = std::mem::take(&mut self.skipped);
        let replaced = u32::try_from(skipped).unwrap_or(u32::MAX);
        self.entries.push_back(Entry {
            message: message.clone(),
            bytes: size_of_entry(message),
            replaced,
            hold,
        });
    }

    fn evict_for(&mut self, bytes: usize) -> u64 {
        let mut lost = 0;
        while self.is_full_for(bytes) {
            lost += self.drop_front();
        }
        lost
    }

    fn shrink(&mut self) -> u64 {
        let mut lost = 0;
        while self.bytes > self.bytes_max && self.entries.len() > 1 {
            lost += self.drop_front();
        }
        lost
    }

    fn drop_front(&mut self) -> u64 {
        let entry = self.pop_front().expect("a full queue is not empty");
        self.gap += 1 + u64::from(entry.replaced);
        self.lagged += 1;
        1
    }

    #[inline]
    fn pop_front(&mut self) -> Option<Entry<H>> {
        let entry = self.entries.pop_front()?;
        self.bytes -= entry.bytes as usize;
        self.front += 1;
        if matches!(self.overflow, Overflow::ConflateByKey) {
            self.positions.remove(entry.message.conflation_key());
        }
        Some(entry)
    }
}

#[cfg(test)]
mod tests;
