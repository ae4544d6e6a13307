//! A numbered log of a node's recent invalidations, from which readers catch up. Does no I/O.

use std::collections::VecDeque;

use bytes::Bytes;
use purlin_core::HlcTimestamp;
use serde::{Deserialize, Serialize};

/// The maximum size of the logged keys and cache names in bytes. A reader that falls further behind
/// must distrust all its entries.
pub const LOG_BYTES_MAX: usize = 1 << 20;

/// A notice that a write has made older copies on other nodes stale.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invalidation {
    /// The cache's name.
    pub cache: String,
    /// The key, or `None` for all keys.
    pub key: Option<Bytes>,
    /// Copies up to this version are stale.
    pub version: HlcTimestamp,
}

impl Invalidation {
    fn bytes(&self) -> usize {
        self.cache.len() + self.key.as_ref().map_or(0, Bytes::len) + 32
    }
}

/// A position in a writer's invalidation log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    /// The writer's incarnation. Numbering restarts with each incarnation.
    pub stream: u64,
    /// The number of the last write; 0 for none.
    pub seq: u64,
}

/// A writer's response to a poll: the invalidations that the reader missed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Catchup {
    /// The reader's position after it applies this response.
    pub now: Position,
    /// All invalidations after the reader's position, in order. `None` if the log no longer has
    /// them all.
    pub missed: Option<Vec<Invalidation>>,
    /// Whether the writer has permanently stopped writing.
    pub is_final: bool,
}

/// One node's recent invalidations.
#[derive(Debug)]
pub struct Log {
    stream: u64,
    last: u64,
    recent: VecDeque<Invalidation>,
    bytes: usize,
    is_final: bool,
}

impl Log {
    /// Creates an empty log for the incarnation `stream`.
    #[must_use]
    pub fn new(stream: u64) -> Self {
        Self { stream, last: 0, recent: VecDeque::new(), bytes: 0, is_final: false }
    }

    /// Appends an invalidation and returns its position, or `None` if the log is finished.
    pub fn record(&mut self, write: Invalidation) -> Option<Position> {
        if self.is_final {
            return None;
        }
        self.last += 1;
        self.bytes += write.bytes();
        self.recent.push_back(write);
        while self.bytes > LOG_BYTES_MAX
            && let Some(oldest) = self.recent.pop_front()
        {
            self.bytes -= oldest.bytes();
        }
        Some(self.position())
    }

    /// Refuses further writes, so that readers that have caught up can keep their entries when this
    /// node leaves.
    pub fn finish(&mut self) {
        self.is_final = true;
    }

    /// Whether the log is finished.
    #[must_use]
    pub fn is_final(&self) -> bool {
        self.is_final
    }

    /// Returns the position of the last invalidation.
    #[must_use]
    pub fn position(&self) -> Position {
        Position { stream: self.stream, seq: self.last }
    }

    /// Returns the invalidations after `at`. Pass `None` for a reader that has not polled this node
    /// before.
    #[must_use]
    pub fn since(&self, at: Option<Position>) -> Catchup {
        let known = at.filter(|at| at.stream == self.stream).map_or(0, |at| at.seq);
        let behind = self.last.checked_sub(known).and_then(|count| usize::try_from(count).ok());
        let missed = behind
            .and_then(|behind| self.recent.len().checked_sub(behind))
            .map(|skip| self.recent.iter().skip(skip).cloned().collect());
        Catchup { now: self.position(), missed, is_final: self.is_final }
    }
}
