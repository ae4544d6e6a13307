//! The sending side of pubsub for one peer: its port and its send counters.

use std::{
    collections::HashMap,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering},
    },
    task::{Poll, ready},
    time::Duration,
};

use futures_util::{FutureExt, future::BoxFuture};
use parking_lot::Mutex;
use purlin_core::NodeId;

use crate::{
    counts::{ReceivedCount, SentCount},
    interest::InterestFrame,
    ledger::Ledger,
    merge::Mark,
    topic::Topic,
    window::SendWindow,
    wire,
};

/// The maximum number of topics per peer with an unreported gap. A gap is reported with the topic's
/// next message, or within a second.
const GAPS_MAX: usize = 4_096;

/// The seconds after which a direct message has arrived or is lost, so that it needs no mark. Less
/// than the default time after which an idle connection closes, so that a mark causes no dial.
const IN_TRANSIT_TICKS: u8 = 20;

/// Why a frame was not sent. No part of it left this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SendFailure {
    /// The peer's credit is exhausted or the backlog is full.
    Full,
    /// The peer is not connected, or the message exceeds its size limit.
    Unreachable,
}

/// Sends frames to one peer. Implemented by the transport, and by a queue in tests.
pub(crate) trait PeerPort: Send + Sync + fmt::Debug {
    /// Sends a message as one frame of `head` and `payload`, in order with all others.
    fn send_message(&self, head: &[u8], payload: &[u8]) -> Result<(), SendFailure>;

    /// Like [`PeerPort::send_message`], but waits up to `within` if the connection is full.
    fn send_message_within<'a>(
        &'a self,
        head: &'a [u8],
        payload: &'a [u8],
        within: Duration,
    ) -> BoxFuture<'a, Result<(), SendFailure>>;

    /// Sends an interest frame on `control`, in order with all others.
    fn send_interest(&self, frame: &[u8]) -> Result<(), SendFailure>;

    /// Whether the peer is connected.
    fn is_up(&self) -> bool;
}

/// Lists the peers that should be connected. Implemented by the transport.
pub(crate) trait ExpectedPeers: Send + Sync + fmt::Debug {
    /// The peers that are connected, or about to be.
    fn peers(&self) -> Vec<NodeId>;
}

/// A peer's port, send counters and unreported gaps.
#[derive(Debug)]
pub(crate) struct PeerLink {
    pub(crate) node: NodeId,
    pub(crate) port: Box<dyn PeerPort>,
    counts: Arc<LinkCounts>,
}

#[derive(Debug, Default)]
struct LinkCounts {
    sent: AtomicU64,
    sent_bytes: AtomicU64,
    full: AtomicU64,
    unreachable: AtomicU64,
    /// Whether the peer supports gap frames and allowances.
    supports_windows: AtomicBool,
    /// Per topic, the messages skipped since the last one sent.
    gaps: Mutex<HashMap<Topic, u64>>,
    /// The length of `gaps`, almost always zero. Lets a publish skip the lock.
    gaps_count: AtomicUsize,
    /// The fields of the next [`Mark`].
    passed: AtomicU64,
    after: AtomicU64,
    /// The [`position`] of the last mark that was sent.
    marked: AtomicU64,
    /// Counts down from the last direct message. Zero once a mark has followed it.
    unmarked_ticks: AtomicU8,
    /// As `unmarked_ticks`, but a mark does not end it, and a failed connection starts it again.
    in_transit_ticks: AtomicU8,
    /// Whether messages are counted in `ledger`, because the overlay is on.
    is_numbered: AtomicBool,
    /// Locked during each numbered send, so that the frames leave in the order of their numbers.
    ledger: Mutex<Ledger>,
    is_tally_due: AtomicBool,
    /// The messages without numbers in each direction.
    sent_count: SentCount,
    received_count: Arc<ReceivedCount>,
    supports_counts: AtomicBool,
    /// Whether a count must precede the next message.
    is_count_due: AtomicBool,
    /// The messages in the last count that was sent.
    counted: AtomicU64,
}

/// An interested peer in a topic's route.
#[derive(Debug, Clone)]
pub(crate) struct Destination {
    pub(crate) link: Arc<PeerLink>,
    /// The peer's allowance for the topic. Present when the peer limits it because subscribers are
    /// behind.
    pub(crate) window: Option<Arc<SendWindow>>,
}

impl Destination {
    /// Sends a message of `topic` unless the window or the connection is full.
    pub(crate) fn send(
        &self,
        topic: &Topic,
        head: &[u8],
        payload: &[u8],
    ) -> Result<(), SendFailure> {
        let Some(window) = &self.window else {
            return self.link.send_message(topic, head, payload);
        };
        if !window.is_open() {
            self.link.count(Err(SendFailure::Full), 0);
            return Err(SendFailure::Full);
        }
        self.link.send_message(topic, head, payload)?;
        window.sent(head.len() + payload.len());
        Ok(())
    }

    /// Like [`Destination::send`], but waits up to `within` if the window or the connection is
    /// full.
    pub(crate) async fn send_within(
        &self,
        topic: &Topic,
        head: &[u8],
        payload: &[u8],
        within: Duration,
    ) -> Result<(), SendFailure> {
        let Some(window) = &self.window else {
            return self.link.send_message_within(topic, head, payload, within).await;
        };
        let sent = async {
            window.opened().await;
            self.link.send_message_within(topic, head, payload, within).await
        };
        let Ok(sent) = tokio::time::timeout(within, sent).await else {
            self.link.count(Err(SendFailure::Full), 0);
            return Err(SendFailure::Full);
        };
        sent?;
        window.sent(head.len() + payload.len());
        Ok(())
    }
}

impl PeerLink {
    /// `epoch` must exceed that of every earlier link to `node`.
    pub(crate) fn new(node: NodeId, port: Box<dyn PeerPort>, epoch: u64) -> Self {
        let (ledger, sent_count) = (Mutex::new(Ledger::new(epoch)), SentCount::new(epoch));
        let counts =
            LinkCounts { ledger, sent_count, is_count_due: true.into(), ..LinkCounts::default() };
        Self { node, port, counts: Arc::new(counts) }
    }

    /// Returns a link with the same peer and counters that uses another port.
    pub(crate) fn with_port(&self, port: Box<dyn PeerPort>) -> Self {
        Self { node: self.node.clone(), port, counts: Arc::clone(&self.counts) }
    }

    pub(crate) fn send_message(
        &self,
        topic: &Topic,
        head: &[u8],
        payload: &[u8],
    ) -> Result<(), SendFailure> {
        let result = self.send_mark().and_then(|()| {
            self.report_gap(topic);
            self.send_frame(topic, 1, head, payload)
        });
        self.count(result, head.len() + payload.len());
        result
    }

    pub(crate) async fn send_message_within(
        &self,
        topic: &Topic,
        head: &[u8],
        payload: &[u8],
        within: Duration,
    ) -> Result<(), SendFailure> {
        let send = async {
            if let Some(mark) = self.due_mark() {
                self.send_tally(&self.counts.ledger.lock());
                self.port.send_message_within(&wire::encode_mark(mark), &[], within).await?;
                self.marked(mark);
            }
            self.report_gap(topic);
            if self.is_numbered() {
                return self.send_numbered_within(topic, head, payload, within).boxed().await;
            }
            self.send_due_count();
            self.port.send_message_within(head, payload, within).await?;
            self.counts.sent_count.add(1);
            Ok(())
        };
        let result = match self.due_mark() {
            // The mark and the message share the time.
            Some(_) => tokio::time::timeout(within, send).await.unwrap_or(Err(SendFailure::Full)),
            None => send.await,
        };
        self.count(result, head.len() + payload.len());
        result
    }

    /// Sends a frame that stands for `messages` of `topic`.
    #[inline]
    fn send_frame(
        &self,
        topic: &Topic,
        messages: u64,
        head: &[u8],
        payload: &[u8],
    ) -> Result<(), SendFailure> {
        if !self.is_numbered() {
            self.send_due_count();
            self.port.send_message(head, payload)?;
            self.counts.sent_count.add(messages);
            return Ok(());
        }
        let mut ledger = self.counts.ledger.lock();
        self.send_tally(&ledger);
        self.port.send_message(&wire::encode_numbered(ledger.position(), head), payload)?;
        ledger.record(topic, messages);
        Ok(())
    }

    /// Locks the ledger only while it polls the send, and starts that again if another publisher has
    /// used its number meanwhile.
    async fn send_numbered_within(
        &self,
        topic: &Topic,
        head: &[u8],
        payload: &[u8],
        within: Duration,
    ) -> Result<(), SendFailure> {
        let mut attempt = None;
        let send = std::future::poll_fn(|cx| {
            // Without a mark, a relayed message from the time of this wait would make this one late.
            let _full_for_the_message_too = self.send_mark();
            let mut ledger = self.counts.ledger.lock();
            self.send_tally(&ledger);
            let position = ledger.position();
            attempt.take_if(|(used, _)| *used != position);
            let (_, send) = attempt.get_or_insert_with(|| {
                let head = wire::encode_numbered(position, head);
                let send =
                    async move { self.port.send_message_within(&head, payload, within).await };
                (position, send.boxed())
            });
            ready!(send.poll_unpin(cx))?;
            ledger.record(topic, 1);
            Poll::Ready(Ok(()))
        });
        tokio::time::timeout(within, send).await.unwrap_or(Err(SendFailure::Full))
    }

    /// Sends the tally if it is due. If that fails, the next number still reveals a loss.
    fn send_tally(&self, ledger: &Ledger) {
        if self.counts.is_tally_due.swap(false, Ordering::AcqRel)
            && let Some(tally) = ledger.tally()
        {
            match self.port.send_message(&wire::encode_tally(&tally), &[]) {
                Ok(()) => self.note_sent(),
                Err(_) => self.counts.is_tally_due.store(true, Ordering::Release),
            }
        }
    }

    #[inline]
    fn send_due_count(&self) {
        if self.counts.is_count_due.load(Ordering::Relaxed) {
            self.send_count();
        }
    }

    /// If this fails, the next message or second tries again.
    #[cold]
    fn send_count(&self) {
        let LinkCounts { sent_count, supports_counts, is_count_due, counted, .. } = &*self.counts;
        if !supports_counts.load(Ordering::Relaxed) {
            return;
        }
        let (messages, was_due) =
            (sent_count.messages(), is_count_due.swap(false, Ordering::AcqRel));
        match self.port.send_message(&wire::encode_count(&sent_count.count(was_due)), &[]) {
            Ok(()) => counted.store(messages, Ordering::Relaxed),
            Err(_) => _ = is_count_due.fetch_or(was_due, Ordering::AcqRel),
        }
    }

    /// Records that messages of `topic` may be sent without numbers.
    pub(crate) fn add_topic(&self, topic: &Topic) {
        self.counts.sent_count.add_topic(topic);
    }

    pub(crate) fn received_count(&self) -> &Arc<ReceivedCount> {
        &self.counts.received_count
    }

    /// Records that the peer reads counts.
    pub(crate) fn supports_counts(&self) {
        self.counts.supports_counts.store(true, Ordering::Relaxed);
    }

    pub(crate) fn set_numbered(&self, is_numbered: bool) {
        self.counts.is_numbered.store(is_numbered, Ordering::Relaxed);
    }

    #[inline]
    fn is_numbered(&self) -> bool {
        self.counts.is_numbered.load(Ordering::Relaxed)
    }

    /// Records that frames may have been lost, so that the tally, the count and the last mark are sent again.
    /// Takes no lock, because a send may close its connection.
    pub(crate) fn on_connection_failed(&self) {
        self.counts.is_tally_due.store(true, Ordering::Release);
        self.counts.is_count_due.store(true, Ordering::Release);
        self.counts.marked.store(0, Ordering::Release);
        if self.counts.sent.load(Ordering::Relaxed) > 0 {
            self.counts.in_transit_ticks.store(IN_TRANSIT_TICKS, Ordering::Relaxed);
        }
    }

    /// Continues after the peer was down. Its last connection may have lost frames.
    pub(crate) fn resume(&self, is_overlay_on: bool) {
        self.set_numbered(is_overlay_on);
        if !is_overlay_on {
            // No tree repairs the relayed messages, so direct ones must not wait for them.
            self.counts.after.store(0, Ordering::Release);
        }
        self.on_connection_failed();
    }

    /// Records that the peer supports gap frames and allowances.
    pub(crate) fn supports_windows(&self) {
        self.counts.supports_windows.store(true, Ordering::Relaxed);
    }

    /// Records that a message of `topic` was skipped because the peer was full, unreachable or down.
    pub(crate) fn skipped(&self, topic: &Topic) {
        if !self.counts.supports_windows.load(Ordering::Relaxed) {
            return;
        }
        let mut gaps = self.counts.gaps.lock();
        let has_capacity = gaps.len() < GAPS_MAX;
        match gaps.get_mut(topic) {
            Some(missed) => *missed += 1,
            None if has_capacity => drop(gaps.insert(topic.clone(), 1)),
            // The numbers of the gap frames that follow reveal this loss.
            None if self.is_numbered() => self.counts.ledger.lock().record(topic, 1),
            // The next count does.
            None => {
                self.counts.sent_count.add_topic(topic);
                self.counts.sent_count.add(1);
            }
        }
        self.counts.gaps_count.store(gaps.len(), Ordering::Relaxed);
    }

    /// Sends the gap of `topic`, if it has one.
    #[inline]
    pub(crate) fn report_gap(&self, topic: &Topic) {
        if self.counts.gaps_count.load(Ordering::Relaxed) > 0 {
            let _retried_next_time = self.send_gap(topic);
        }
    }

    #[cold]
    fn send_gap(&self, topic: &Topic) -> Result<(), SendFailure> {
        // Send under the lock, so that another publisher's message cannot overtake the gap frame.
        let mut gaps = self.counts.gaps.lock();
        let Some(&missed) = gaps.get(topic) else { return Ok(()) };
        let gap = wire::encode_gap(topic.as_str(), missed);
        self.send_mark()?;
        self.send_frame(topic, missed, &gap, &[])?;
        self.note_sent();
        gaps.remove(topic);
        self.counts.gaps_count.store(gaps.len(), Ordering::Relaxed);
        Ok(())
    }

    /// Records that the peer gets the message `seq` through relays. Its next direct message follows
    /// a mark.
    pub(crate) fn relayed(&self, seq: u64) {
        self.counts.after.store(seq, Ordering::Release);
    }

    /// Whether a relayed message was meant for the peer.
    pub(crate) fn has_relayed(&self) -> bool {
        self.counts.after.load(Ordering::Acquire) > 0
    }

    /// Whether a relayed message could overtake a direct one.
    pub(crate) fn has_unmarked_messages(&self) -> bool {
        self.counts.unmarked_ticks.load(Ordering::Relaxed) > 0
    }

    /// Marks the end of the direct messages that precede the relayed message `seq`. Returns whether
    /// the peer can expect the mark.
    pub(crate) fn mark_passed(&self, seq: u64) -> bool {
        self.counts.unmarked_ticks.store(0, Ordering::Relaxed);
        self.counts.passed.store(seq, Ordering::Release);
        self.send_mark() != Err(SendFailure::Unreachable)
    }

    /// Sends what no later message has carried, because the connection was full or has failed: the
    /// tally, the count, gaps, and a mark that the peer is waiting for. Call it every second.
    pub(crate) fn maintain(&self) {
        self.send_tally(&self.counts.ledger.lock());
        let (sent, counts) = (self.counts.sent_count.messages(), &*self.counts);
        if sent > counts.counted.load(Ordering::Relaxed)
            || (sent > 0 && counts.is_count_due.load(Ordering::Relaxed))
        {
            self.send_count();
        }
        let mut topics: Vec<Topic> = self.counts.gaps.lock().keys().cloned().collect();
        topics.sort();
        let _retried_next_time = topics.iter().try_for_each(|topic| self.send_gap(topic));
        let LinkCounts { passed, marked, unmarked_ticks, in_transit_ticks, .. } = &*self.counts;
        let count_down = |ticks: u8| ticks.checked_sub(1);
        for ticks in [unmarked_ticks, in_transit_ticks] {
            let _was_zero = ticks.try_update(Ordering::Relaxed, Ordering::Relaxed, count_down);
        }
        let awaited = Mark { passed: passed.load(Ordering::Acquire), after: 0 };
        if position(awaited) > marked.load(Ordering::Acquire) {
            let _retried_next_time = self.send_mark();
        }
    }

    #[inline]
    fn note_sent(&self) {
        self.counts.unmarked_ticks.store(IN_TRANSIT_TICKS, Ordering::Relaxed);
        self.counts.in_transit_ticks.store(IN_TRANSIT_TICKS, Ordering::Relaxed);
    }

    /// Records that a report of unsent messages waits for a connection, which may fail.
    pub(crate) fn note_dial(&self) {
        self.counts.in_transit_ticks.store(IN_TRANSIT_TICKS, Ordering::Relaxed);
    }

    /// Whether a direct message or its gap may not have reached the peer.
    pub(crate) fn may_lack_messages(&self) -> bool {
        self.has_unsent_gaps() || self.counts.in_transit_ticks.load(Ordering::Relaxed) > 0
    }

    fn has_unsent_gaps(&self) -> bool {
        let LinkCounts { gaps_count, sent, is_tally_due, .. } = &*self.counts;
        gaps_count.load(Ordering::Relaxed) > 0
            || (sent.load(Ordering::Relaxed) > 0 && is_tally_due.load(Ordering::Acquire))
    }

    /// Marks the end of the messages, if the peer may lack some and has been sent their gaps.
    pub(crate) fn send_farewell(&self) {
        if self.may_lack_messages() && !self.has_unsent_gaps() && !self.is_earlier_release() {
            // If this fails, the peer assumes a gap.
            _ = self.port.send_message(&wire::encode_gap("", 0), &[]);
        }
    }

    /// Whether the peer is known to run a release before 0.1.3. With the overlay, no peer is.
    pub(crate) fn is_earlier_release(&self) -> bool {
        !self.is_numbered() && !self.counts.supports_counts.load(Ordering::Relaxed)
    }

    #[inline]
    fn due_mark(&self) -> Option<Mark> {
        let LinkCounts { passed, after, marked, .. } = &*self.counts;
        // In the reverse order of their stores, so that a new `after` comes with its `passed`.
        let after = after.load(Ordering::Acquire);
        let passed = passed.load(Ordering::Acquire);
        (position(Mark { passed, after }) > marked.load(Ordering::Acquire))
            .then_some(Mark { passed, after })
    }

    #[inline]
    fn send_mark(&self) -> Result<(), SendFailure> {
        let Some(mark) = self.due_mark() else { return Ok(()) };
        // The mark releases relayed messages, which must follow the gap.
        self.send_tally(&self.counts.ledger.lock());
        self.port.send_message(&wire::encode_mark(mark), &[])?;
        self.marked(mark);
        Ok(())
    }

    fn marked(&self, mark: Mark) {
        self.counts.marked.fetch_max(position(mark), Ordering::AcqRel);
    }

    /// Returns whether the connection accepted the frame. The interest protocol retries, so callers
    /// do not need the error.
    pub(crate) fn send_interest(&self, frame: &InterestFrame) -> bool {
        self.port.send_interest(&frame.encode()).is_ok()
    }

    fn count(&self, result: Result<(), SendFailure>, bytes: usize) {
        match result {
            Ok(()) => {
                self.note_sent();
                self.counts.sent.fetch_add(1, Ordering::Relaxed);
                self.counts.sent_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
            }
            Err(SendFailure::Full) => {
                self.counts.full.fetch_add(1, Ordering::Relaxed);
            }
            Err(SendFailure::Unreachable) => {
                self.counts.unreachable.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    /// Messages and bytes sent, and messages refused because of a bound or a missing connection.
    pub(crate) fn counts(&self) -> [u64; 4] {
        let LinkCounts { sent, sent_bytes, full, unreachable, .. } = &*self.counts;
        [sent, sent_bytes, full, unreachable].map(|count| count.load(Ordering::Relaxed))
    }
}

/// Orders the marks of one peer. The mark before a relayed message precedes the mark after it.
fn position(mark: Mark) -> u64 {
    (2 * mark.passed).saturating_sub(1).max(2 * mark.after)
}
