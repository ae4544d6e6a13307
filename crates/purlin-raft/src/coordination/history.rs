//! The bounded history of key changes that serves watches.
//!
//! A watch that loses its connection resumes on any node from the last revision it saw, so the
//! history is part of the replicated state. A watch that resumes from a compacted revision gets an
//! error instead of silently missing changes.

use std::collections::VecDeque;

use bytes::Bytes;
use minicbor::{Decode, Encode};

use super::limits::{HISTORY_BYTES_MAX, HISTORY_COUNT_MAX};

/// A change to one key.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Change {
    /// The revision of the change. All changes of a transaction share one revision.
    #[n(0)]
    pub revision: u64,
    /// The key that changed.
    #[n(1)]
    pub key: String,
    /// The new value and version, or `None` if the key was deleted or expired.
    #[n(2)]
    pub value: Option<Versioned>,
}

/// A value and its version.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Versioned {
    /// The value.
    #[cbor(n(0), with = "crate::hosted::blob")]
    pub value: Bytes,
    /// 1 when the key is created, incremented by each later write.
    #[n(1)]
    pub version: u64,
}

/// The changes asked for are no longer kept. Read the present state and watch from its revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "changes up to revision {compacted} are compacted: read the state again and watch from there"
)]
pub struct Compacted {
    /// The last revision that is not kept.
    pub compacted: u64,
}

/// An ordered batch of changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Changes {
    /// The changes to the requested keys.
    pub changes: Vec<Change>,
    /// The last revision scanned. Request the changes after it next.
    pub through: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct History {
    changes: VecDeque<Change>,
    bytes: usize,
    compacted: u64,
}

impl Change {
    pub(super) fn bytes(&self) -> usize {
        // 64 approximates the memory overhead of a change.
        64 + self.key.len() + self.value.as_ref().map_or(0, |value| value.value.len())
    }
}

impl History {
    pub(super) fn new(compacted: u64) -> Self {
        Self { compacted, ..Self::default() }
    }

    pub(super) fn compacted(&self) -> u64 {
        self.compacted
    }

    pub(super) fn push(&mut self, change: Change) {
        self.bytes += change.bytes();
        self.changes.push_back(change);
    }

    /// Discards the oldest revisions, each as a whole, until the history is within its bounds.
    pub(super) fn trim(&mut self) {
        while self.changes.len() > HISTORY_COUNT_MAX || self.bytes > HISTORY_BYTES_MAX {
            let oldest = self.changes.front().expect("it is beyond a bound").revision;
            self.compact(oldest);
        }
    }

    /// Discards all changes up to and including `revision`.
    pub(super) fn compact(&mut self, revision: u64) {
        while let Some(change) = self.changes.front()
            && change.revision <= revision
        {
            self.bytes -= change.bytes();
            self.changes.pop_front();
        }
        self.compacted = self.compacted.max(revision);
    }

    /// Returns whole revisions after `after`, stopping once `most` changes have been scanned.
    pub(super) fn behind(
        &self,
        after: u64,
        prefix: &str,
        most: usize,
        now: u64,
    ) -> Result<Changes, Compacted> {
        if after < self.compacted {
            return Err(Compacted { compacted: self.compacted });
        }
        let from = self.changes.partition_point(|change| change.revision <= after);
        let mut changes = Vec::new();
        let mut through = after;
        for (n, change) in self.changes.range(from..).enumerate() {
            if n >= most && change.revision != through {
                return Ok(Changes { changes, through });
            }
            through = change.revision;
            if change.key.starts_with(prefix) {
                changes.push(change.clone());
            }
        }
        Ok(Changes { changes, through: after.max(now) })
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = Change> {
        self.changes.iter().cloned()
    }
}
