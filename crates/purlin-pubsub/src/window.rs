//! Per-topic flow control between two nodes, so that a slow subscriber blocks only its own topic.
//!
//! The transport gives a sender one pool of credit per peer. If subscribers held that credit for
//! messages above their queue limit, one slow subscriber would exhaust it and block every topic. So
//! the receiver returns the transport's credit immediately and counts the bytes per topic instead.
//! When subscribers hold half a window of a topic, the receiver limits that topic by sending an
//! *allowance* on `control`: the number of bytes that the peer may still send. It sends a new one
//! whenever subscribers have consumed enough. Topics without slow subscribers are never limited and
//! have no overhead.
//!
//! Each allowance replaces the previous one. The receiver repeats it every second in case one is
//! lost. A sender that receives none for [`EXPIRES_AFTER`] lifts the limit.
//!
//! [`Account`] is the receiver's side (pure), [`ReceiveWindows`] its lock per peer, [`SendWindow`]
//! the sender's side.

use std::{
    collections::HashMap,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{inbox::CreditGuard, interest::InterestFrame, topic::Topic};

/// The transport's credit divided by this is the largest window per topic and sending peer. That is
/// 2 MiB by default, estimated to be enough that a fast subscriber never waits for a round trip.
/// The window counts bytes above the subscribers' own limits.
const TOPIC_SHARE: u64 = 4;

/// The divisor for the smallest window, used when a peer has many slow topics at once.
const TOPIC_SHARE_MIN: u64 = 128;

/// The total that subscribers may hold of one peer's messages, as a multiple of the transport's
/// credit. Beyond it, they also hold the transport's credit. The total is divided among the slow
/// topics, so it is reached only by messages already in flight or with more than 256 slow topics.
const CREDITS_HELD_MAX: u64 = 2;

/// The number of consecutive ticks with little backlog after which a limit is lifted. The delay
/// keeps an intermittently slow topic limited, instead of letting it send the full credit each
/// time.
const LOW_BACKLOG_TICKS: u32 = 5;

/// How long a sender obeys an allowance that is not renewed. Ten times the receiver's tick.
pub(crate) const EXPIRES_AFTER: Duration = Duration::from_secs(10);

/// The maximum number of limited topics per peer. Beyond it, the receiver falls back to the
/// transport's credit.
pub(crate) const LIMITED_TOPICS_MAX: usize = 10_000;

/// The receiver's limit on one topic of a sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Allowance {
    /// The sender may send this many bytes after receiving the allowance.
    Bytes(u64),
    /// The topic is no longer limited.
    Unlimited,
}

/// For one topic and peer, the bytes that local subscribers hold and the peer's remaining
/// allowance.
#[derive(Debug, Default)]
struct Account {
    held: u64,
    grant: Option<Grant>,
    /// The next allowance to send. A newer one replaces an unsent one.
    due: Option<Allowance>,
}

#[derive(Debug)]
struct Grant {
    /// The receiver's estimate of the peer's remaining allowance. Bytes that were in flight when
    /// the peer received the allowance are deducted here but not by the peer. So the estimate never
    /// exceeds the peer's count for long, and the two cannot deadlock.
    left: u64,
    low_backlog_ticks: u32,
}

impl Account {
    fn arrived(&mut self, bytes: u64, window: u64) {
        if let Some(grant) = &mut self.grant {
            grant.left = grant.left.saturating_sub(bytes);
            self.renew(window);
        }
    }

    fn hold(&mut self, bytes: u64, window: u64) {
        self.held += bytes;
        if self.grant.is_none() && self.held >= window / 2 {
            self.allow(window);
        }
    }

    fn release(&mut self, bytes: u64, window: u64) {
        self.held -= bytes;
        self.renew(window);
    }

    /// Renews the allowance once at most a quarter of the window is left and at least another
    /// quarter can be granted.
    fn renew(&mut self, window: u64) {
        let Some(grant) = &self.grant else { return };
        let free = window.saturating_sub(self.held);
        if grant.left <= window / 4 && free.saturating_sub(grant.left) >= window / 4 {
            self.allow(window);
        }
    }

    fn allow(&mut self, window: u64) {
        let left = window.saturating_sub(self.held);
        self.grant.get_or_insert(Grant { left, low_backlog_ticks: 0 }).left = left;
        self.due = Some(Allowance::Bytes(left));
    }

    /// Lifts the limit if the backlog has stayed small, and otherwise renews the allowance. This
    /// lets the publisher progress even if the subscriber reads only a few bytes per second.
    fn tick(&mut self, window: u64) {
        let Some(grant) = &mut self.grant else { return };
        grant.low_backlog_ticks =
            if self.held < window / 8 { grant.low_backlog_ticks + 1 } else { 0 };
        if grant.low_backlog_ticks >= LOW_BACKLOG_TICKS {
            self.grant = None;
            self.due = Some(Allowance::Unlimited);
            return;
        }
        // Renew regardless of `left`, because messages may have been lost with a connection.
        self.allow(window);
    }

    fn is_idle(&self) -> bool {
        self.held == 0 && self.grant.is_none() && self.due.is_none()
    }
}

/// The account of one topic of one peer.
#[derive(Debug)]
struct ReceiveWindow {
    topic: Topic,
    account: Mutex<Account>,
}

/// The per-topic receive windows for one peer.
pub(crate) struct ReceiveWindows {
    /// Wakes the task that sends allowances.
    announce: Arc<Notify>,
    /// The transport's credit for the peer.
    credit_bytes: u64,
    /// The bytes that subscribers hold across all topics.
    held: AtomicU64,
    /// The length of `windows`, almost always zero. Lets a delivery skip the lock.
    count: AtomicUsize,
    windows: Mutex<HashMap<Topic, Arc<ReceiveWindow>>>,
    due: Mutex<Vec<Arc<ReceiveWindow>>>,
    /// The sequence counter for all allowances to this peer. It is shared, so that a recreated
    /// window does not reuse numbers that the peer has already seen.
    numbers: AtomicU64,
}

impl ReceiveWindows {
    pub(crate) fn new(announce: Arc<Notify>, credit_bytes: u64) -> Self {
        Self {
            announce,
            credit_bytes,
            held: AtomicU64::new(0),
            count: AtomicUsize::new(0),
            windows: Mutex::default(),
            due: Mutex::default(),
            numbers: AtomicU64::new(0),
        }
    }

    /// Whether subscribers hold so much that they must hold the transport's credit as well.
    pub(crate) fn is_full(&self) -> bool {
        self.held.load(Ordering::Relaxed) >= CREDITS_HELD_MAX * self.credit_bytes
            || self.count.load(Ordering::Relaxed) >= LIMITED_TOPICS_MAX
    }

    fn window_bytes(&self) -> u64 {
        let topics = self.count.load(Ordering::Relaxed).max(1) as u64;
        let share = (CREDITS_HELD_MAX * self.credit_bytes / topics)
            .clamp(self.credit_bytes / TOPIC_SHARE_MIN, self.credit_bytes / TOPIC_SHARE);
        share.max(1)
    }

    /// Counts bytes of `topic` that arrived, if the topic is limited.
    pub(crate) fn arrived(&self, topic: &Topic, bytes: u64) {
        if self.count.load(Ordering::Relaxed) == 0 {
            return;
        }
        let window = self.windows.lock().get(topic).cloned();
        if let Some(window) = window {
            self.change(&window, |account, size| account.arrived(bytes, size));
        }
    }

    /// Holds `bytes` of `topic` until the last clone of the result is dropped.
    pub(crate) fn hold(self: &Arc<Self>, topic: &Topic, bytes: u64) -> CreditGuard {
        let window = {
            let mut windows = self.windows.lock();
            let window = windows.entry(topic.clone()).or_insert_with(|| {
                Arc::new(ReceiveWindow { topic: topic.clone(), account: Mutex::default() })
            });
            let window = Arc::clone(window);
            // Update under the lock, so that a concurrent tick cannot remove the window as idle.
            window.account.lock().held += bytes;
            self.count.store(windows.len(), Ordering::Relaxed);
            window
        };
        self.held.fetch_add(bytes, Ordering::Relaxed);
        self.change(&window, |account, size| account.hold(0, size));
        Arc::new(HeldBytes { receive_windows: Arc::clone(self), window, bytes })
    }

    fn change(&self, window: &Arc<ReceiveWindow>, change: impl FnOnce(&mut Account, u64)) {
        let size = self.window_bytes();
        let mut account = window.account.lock();
        let was_due = account.due.is_some();
        change(&mut account, size);
        if account.due.is_some() && !was_due {
            drop(account);
            self.due.lock().push(Arc::clone(window));
            self.announce.notify_one();
        }
    }

    /// Renews allowances and removes idle windows. Call it every second.
    pub(crate) fn tick(&self) {
        if self.count.load(Ordering::Relaxed) == 0 {
            return;
        }
        let mut windows: Vec<_> = self.windows.lock().values().cloned().collect();
        windows.sort_by(|a, b| a.topic.cmp(&b.topic));
        for window in &windows {
            self.change(window, Account::tick);
        }
        drop(windows);
        let mut windows = self.windows.lock();
        windows.retain(|_, window| !window.account.lock().is_idle());
        self.count.store(windows.len(), Ordering::Relaxed);
    }

    /// Whether there is anything for [`ReceiveWindows::take_due`].
    pub(crate) fn has_due(&self) -> bool {
        self.count.load(Ordering::Relaxed) > 0 && !self.due.lock().is_empty()
    }

    /// Takes the frames that are to be sent to the peer now.
    pub(crate) fn take_due(&self, out: &mut Vec<InterestFrame>) {
        for window in std::mem::take(&mut *self.due.lock()) {
            let mut account = window.account.lock();
            let Some(allowance) = account.due.take() else { continue };
            // Numbered under the lock: of two allowances, the later has the greater number.
            let number = self.numbers.fetch_add(1, Ordering::Relaxed) + 1;
            drop(account);
            out.push(InterestFrame::Allow {
                topic: window.topic.as_str().into(),
                number,
                bytes: match allowance {
                    Allowance::Bytes(bytes) => Some(bytes),
                    Allowance::Unlimited => None,
                },
            });
        }
    }
}

impl fmt::Debug for ReceiveWindows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReceiveWindows")
            .field("held", &self.held)
            .field("windows", &self.count)
            .finish_non_exhaustive()
    }
}

/// Bytes of one topic that a subscriber has not taken yet.
struct HeldBytes {
    receive_windows: Arc<ReceiveWindows>,
    window: Arc<ReceiveWindow>,
    bytes: u64,
}

impl Drop for HeldBytes {
    fn drop(&mut self) {
        self.receive_windows.held.fetch_sub(self.bytes, Ordering::Relaxed);
        self.receive_windows
            .change(&self.window, |account, size| account.release(self.bytes, size));
    }
}

/// This node's remaining allowance for one topic on one peer.
#[derive(Debug)]
pub(crate) struct SendWindow {
    left: AtomicI64,
    changed: Notify,
}

impl SendWindow {
    pub(crate) fn new(bytes: u64) -> Self {
        Self { left: AtomicI64::new(signed(bytes)), changed: Notify::new() }
    }

    pub(crate) fn allow(&self, bytes: u64) {
        self.left.store(signed(bytes), Ordering::Release);
        if bytes > 0 {
            self.changed.notify_waiters();
        }
    }

    /// Removes the limit and wakes waiting publishers. Also used when the peer disconnects.
    pub(crate) fn lift(&self) {
        self.allow(u64::MAX);
    }

    /// Whether another message may be sent. The last message may exceed the remaining allowance.
    /// Otherwise a message larger than the allowance could never be sent.
    pub(crate) fn is_open(&self) -> bool {
        self.left.load(Ordering::Acquire) > 0
    }

    pub(crate) fn sent(&self, bytes: usize) {
        self.left.fetch_sub(signed(bytes as u64), Ordering::AcqRel);
    }

    pub(crate) async fn opened(&self) {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            if self.is_open() {
                return;
            }
            changed.await;
        }
    }
}

fn signed(bytes: u64) -> i64 {
    // Cap at half the range, so that sending on an unlimited window cannot overflow the counter.
    i64::try_from(bytes).unwrap_or(i64::MAX).min(i64::MAX / 2)
}

#[cfg(test)]
mod tests;
