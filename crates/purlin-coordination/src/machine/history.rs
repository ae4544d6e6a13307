//! The bounded history of key changes that serves watches.
//!
//! A watch that loses its connection resumes on any node from the last revision it saw, so the
//! history is part of the replicated state. A watch that resumes from a compacted revision gets an
//! error instead of silently missing changes.

use std::collections::VecDeque;

use purlin_services::{
    kv::{Change, Compacted},
    limits::{HISTORY_BYTES_MAX, HISTORY_COUNT_MAX},
};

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

impl History {
    pub(super) fn new(compacted: u64) -> Self {
        Self { compacted, ..Self::default() }
    }

    pub(super) fn compacted(&self) -> u64 {
        self.compacted
    }

    pub(super) fn push(&mut self, change: Change) {
        self.bytes += size_of_change(&change);
        self.changes.push_back(change);
    }

    /// Discards the oldest revisions, each as a whole, until the history is within its bounds.
    pub(super) fn trim(&mut self) {
        while self.changes.len() > HISTORY_COUNT_MAX || self.bytes > HISTORY_BYTES_MAX {
            let oldest =
                self.changes.front().expect("a history above its limit is not empty").revision;
            self.compact(oldest);
        }
    }

    /// Discards all changes up to and including `revision`.
    pub(super) fn compact(&mut self, revision: u64) {
        while let Some(change) = self.changes.front()
            && change.revision <= revision
        {
            self.bytes -= size_of_change(change);
            self.changes.pop_front();
        }
        self.compacted = self.compacted.max(revision);
    }

    /// Returns whole revisions after `after`, stopping once `most` changes have been scanned.
    pub(super) fn since(
        &self,
        after: u64,
        prefix: &str,
        most: usize,
        now: u64,
    ) -> Result<Changes, Compacted> {
        if after < self.compacted {
            return Err(Compacted { compacted: self.compacted });
        }
        let mut changes = Vec::new();
        let mut through = after;
        for (n, change) in self.after(after).enumerate() {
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

    /// Returns the kept changes after revision `after`.
    pub(super) fn after(&self, after: u64) -> impl Iterator<Item = &Change> {
        self.changes.range(self.changes.partition_point(|change| change.revision <= after)..)
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = Change> {
        self.changes.iter().cloned()
    }
}

pub(super) fn size_of_change(change: &Change) -> usize {
    // 64 approximates the memory overhead of a change.
    64 + change.key.len() + change.value.as_ref().map_or(0, |value| value.value.len())
}
