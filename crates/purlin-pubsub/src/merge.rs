//! Keeps one publisher's order when some of its messages come directly and others through relays.
//!
//! Each path keeps its own order. The publisher ties the two together with [`Mark`]s on the direct
//! path, which refer to the numbers of its relayed messages:
//!
//! - A direct message that follows a relayed one is preceded by a mark, and waits for that message.
//! - A relayed message that follows direct ones names their receivers. There it waits for the mark
//!   that the publisher sent after them.
//!
//! Marks can be lost with a connection. A later mark implies the earlier ones, so the two paths never
//! wait for each other.
//!
//! If a path fails, the other one continues after [`STALLED_TICKS`]. A message that then arrives
//! too late is reported as missed, and is never delivered out of order.
//!
//! [`Merge`] is the receiver's side for one publisher (pure).

use std::collections::VecDeque;

use purlin_core::HlcTimestamp;

use crate::ledger::Arrivals;

/// The seconds that a message waits while nothing arrives on the other path. Replacing a silent
/// neighbour takes less.
const STALLED_TICKS: u64 = 10;

/// The seconds that a message waits for a path that is slow but still delivers.
const WAITING_TICKS_MAX: u64 = 60;

/// The most bytes that wait per publisher. Above it, messages stop waiting. Direct messages hold
/// the publisher's credit, so that it normally slows down first.
const WAITING_BYTES_MAX: usize = 64 << 20;

/// What a waiting item costs besides its bytes.
const ITEM_OVERHEAD_BYTES: usize = 128;

/// A position among the publisher's relayed messages, sent on the direct path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Mark {
    /// All direct messages that precede the relayed message with this number have been sent.
    pub(crate) passed: u64,
    /// The direct messages that follow come after the relayed message with this number.
    pub(crate) after: u64,
}

/// What arrives on the direct path.
#[derive(Debug)]
pub(crate) enum Direct<D> {
    /// An item, and the newest timestamp of its messages.
    Item(D, Option<HlcTimestamp>),
    Mark(Mark),
}

/// What arrives through relays.
#[derive(Debug)]
pub(crate) struct Relayed<R> {
    pub(crate) seq: u64,
    /// Whether the publisher sent this node a mark for it.
    pub(crate) is_marked: bool,
    /// Whether it is a loss, which may cover messages with marks.
    pub(crate) is_loss: bool,
    /// The item and its timestamp. `None` if nothing is to be delivered here.
    pub(crate) item: Option<(R, Option<HlcTimestamp>)>,
}

/// An item whose turn has come.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Released<D, R> {
    /// Its messages that are older than `floor` are late.
    Direct {
        item: D,
        floor: Option<HlcTimestamp>,
    },
    Relayed {
        item: R,
        is_late: bool,
    },
}

#[derive(Debug)]
struct Waiting<T> {
    since: u64,
    bytes: usize,
    what: T,
}

/// The messages of one publisher that wait for the other path.
#[derive(Debug)]
pub(crate) struct Merge<D, R> {
    pub(crate) arrivals: Arrivals,
    direct: VecDeque<Waiting<Direct<D>>>,
    relayed: VecDeque<Waiting<Relayed<R>>>,
    bytes: usize,
    /// Counts the calls of [`Merge::tick`]. Unlike a clock, it stands still while the node is paused.
    now: u64,
    /// When something last arrived on each path.
    direct_at: u64,
    relayed_at: u64,
    /// The number of the last relayed message that was released.
    released: u64,
    /// The direct messages that precede the relayed message with this number were released or lost.
    passed: u64,
    /// The mark that the next relayed message waits for.
    needed: u64,
    newest_direct: Option<HlcTimestamp>,
    /// Relayed messages may be overtaking direct ones, until a mark with this number arrives.
    overtaking_until: Option<u64>,
    /// The newest relayed message that may have overtaken.
    floor: Option<HlcTimestamp>,
}

impl<D, R> Default for Merge<D, R> {
    fn default() -> Self {
        Self {
            arrivals: Arrivals::default(),
            direct: VecDeque::new(),
            relayed: VecDeque::new(),
            bytes: 0,
            now: 0,
            direct_at: 0,
            relayed_at: 0,
            released: 0,
            passed: 0,
            needed: 0,
            newest_direct: None,
            overtaking_until: None,
            floor: None,
        }
    }
}

impl<D, R> Merge<D, R> {
    /// Returns `true` if direct messages up to `newest` may be delivered now, without
    /// [`Merge::push_direct`]. That is the usual case.
    pub(crate) fn try_pass_direct(&mut self, newest: Option<HlcTimestamp>) -> bool {
        let is_free = self.direct.is_empty() && self.floor.is_none();
        if is_free {
            self.direct_at = self.now;
            self.newest_direct = self.newest_direct.max(newest);
        }
        is_free
    }

    pub(crate) fn push_direct(&mut self, what: Direct<D>, bytes: usize) {
        let bytes = bytes + ITEM_OVERHEAD_BYTES;
        self.bytes += bytes;
        self.direct_at = self.now;
        self.direct.push_back(Waiting { since: self.now, bytes, what });
    }

    pub(crate) fn push_relayed(&mut self, what: Relayed<R>, bytes: usize) {
        let bytes = bytes + ITEM_OVERHEAD_BYTES;
        self.bytes += bytes;
        self.relayed_at = self.now;
        self.relayed.push_back(Waiting { since: self.now, bytes, what });
    }

    /// Call it every second.
    pub(crate) fn tick(&mut self) {
        self.now += 1;
    }

    /// Returns the next item to deliver. Call it until it returns `None`, after each push and tick.
    pub(crate) fn release(&mut self) -> Option<Released<D, R>> {
        loop {
            let released = if self.is_direct_ready() {
                self.pop_direct()
            } else if self.is_relayed_ready()
                || self.is_overdue(self.relayed.front(), self.direct_at)
            {
                self.pop_relayed()
            } else if self.is_overdue(self.direct.front(), self.relayed_at) {
                self.pop_direct()
            } else {
                return None;
            };
            if released.is_some() {
                return released;
            }
        }
    }

    /// Whether nothing waits, and no direct message has arrived recently.
    pub(crate) fn is_idle(&self) -> bool {
        self.is_empty() && self.now - self.direct_at > WAITING_TICKS_MAX
    }

    fn is_empty(&self) -> bool {
        self.direct.is_empty() && self.relayed.is_empty()
    }

    /// Also applies a mark that is first in line, even if it must wait.
    fn is_direct_ready(&mut self) -> bool {
        let Some(first) = self.direct.front() else { return false };
        let Direct::Mark(Mark { passed, after }) = first.what else { return true };
        // No direct message behind this mark precedes the relayed message `after`. So that message
        // must not wait for its own mark, which may be lost.
        let passed = passed.max(after);
        self.passed = self.passed.max(passed);
        if self.overtaking_until.take_if(|until| *until <= passed).is_some() {
            self.floor = None;
        }
        // A merge that replaces an idle one does not know what that one released.
        let is_beyond = |next: &Waiting<Relayed<R>>| !next.what.is_loss && after < next.what.seq;
        after <= self.released || self.relayed.front().is_some_and(is_beyond)
    }

    fn is_relayed_ready(&mut self) -> bool {
        let Some(Waiting { what, .. }) = self.relayed.front() else { return false };
        if what.is_marked {
            self.needed = what.seq;
        }
        what.item.is_none() || self.needed <= self.passed
    }

    fn is_overdue<T>(&self, first: Option<&Waiting<T>>, other_path_at: u64) -> bool {
        first.is_some_and(|first| {
            self.now - first.since.max(other_path_at) > STALLED_TICKS
                || self.now - first.since > WAITING_TICKS_MAX
                || self.bytes > WAITING_BYTES_MAX
        })
    }

    fn pop_direct(&mut self) -> Option<Released<D, R>> {
        let Waiting { bytes, what, .. } = self.direct.pop_front()?;
        self.bytes -= bytes;
        let Direct::Item(item, newest) = what else { return None };
        self.newest_direct = self.newest_direct.max(newest);
        Some(Released::Direct { item, floor: self.floor })
    }

    fn pop_relayed(&mut self) -> Option<Released<D, R>> {
        let Waiting { bytes, what, .. } = self.relayed.pop_front()?;
        self.bytes -= bytes;
        self.released = what.seq;
        // A message without a mark can overtake too, because the publisher may have given up a
        // connection that still delivers.
        if (what.is_loss || what.item.is_some()) && self.passed < what.seq {
            self.overtaking_until = Some(what.seq);
        }
        let (item, at) = what.item?;
        if self.passed < self.needed {
            self.needed = 0;
        }
        let is_late = at.is_some() && at < self.newest_direct;
        if self.overtaking_until.is_some() {
            self.floor = self.floor.max(at);
        }
        Some(Released::Relayed { item, is_late })
    }
}

#[cfg(test)]
mod tests;
