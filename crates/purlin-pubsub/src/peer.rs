//! The sending side of pubsub for one peer: its port and its send counters.

use std::{
    collections::HashMap,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use purlin_core::NodeId;

use crate::{interest::InterestFrame, topic::Topic, window::SendWindow, wire};

/// The maximum number of topics per peer with an unreported gap. A gap is reported with the topic's
/// next message.
const GAPS_MAX: usize = 4_096;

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
    /// Per topic, the messages skipped since the last one sent because the peer was full.
    gaps: Mutex<HashMap<Topic, u64>>,
    /// The length of `gaps`, almost always zero. Lets a publish skip the lock.
    gaps_count: AtomicUsize,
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
    pub(crate) fn new(node: NodeId, port: Box<dyn PeerPort>) -> Self {
        Self { node, port, counts: Arc::default() }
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
        if self.counts.gaps_count.load(Ordering::Relaxed) > 0 {
            self.report_gap(topic);
        }
        let result = self.port.send_message(head, payload);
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
        if self.counts.gaps_count.load(Ordering::Relaxed) > 0 {
            self.report_gap(topic);
        }
        let result = self.port.send_message_within(head, payload, within).await;
        self.count(result, head.len() + payload.len());
        result
    }

    /// Records that the peer supports gap frames and allowances.
    pub(crate) fn supports_windows(&self) {
        self.counts.supports_windows.store(true, Ordering::Relaxed);
    }

    /// Records that a message of `topic` was skipped because the peer was full. The gap is reported
    /// to its subscribers with the next message.
    pub(crate) fn skipped(&self, topic: &Topic) {
        if !self.counts.supports_windows.load(Ordering::Relaxed) {
            return;
        }
        let mut gaps = self.counts.gaps.lock();
        let has_capacity = gaps.len() < GAPS_MAX;
        match gaps.get_mut(topic) {
            Some(missed) => *missed += 1,
            None if has_capacity => drop(gaps.insert(topic.clone(), 1)),
            None => {}
        }
        self.counts.gaps_count.store(gaps.len(), Ordering::Relaxed);
    }

    #[cold]
    fn report_gap(&self, topic: &Topic) {
        // Send under the lock, so that another publisher's message cannot overtake the gap frame.
        let mut gaps = self.counts.gaps.lock();
        let Some(&missed) = gaps.get(topic) else { return };
        if self.port.send_message(&wire::encode_gap(topic.as_str(), missed), &[]).is_ok() {
            gaps.remove(topic);
            self.counts.gaps_count.store(gaps.len(), Ordering::Relaxed);
        }
    }

    /// Returns whether the connection accepted the frame. The interest protocol retries, so callers
    /// do not need the error.
    pub(crate) fn send_interest(&self, frame: &InterestFrame) -> bool {
        self.port.send_interest(&frame.encode()).is_ok()
    }

    fn count(&self, result: Result<(), SendFailure>, bytes: usize) {
        match result {
            Ok(()) => {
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
