//! A bounded log of recent deltas, kept until every neighbour has confirmed them.
//!
//! All neighbours share one log, each at its own position. A neighbour whose position has been
//! evicted catches up by anti-entropy instead. A slow neighbour therefore never causes unbounded
//! memory use or a lost write.

use std::collections::VecDeque;

use purlin_core::NodeId;
use purlin_crdt::Lattice;

use crate::store::Update;

/// The position of a write in the log, starting at 1.
pub type Seq = u64;

#[derive(Debug)]
struct Entry {
    update: Update,
    bytes: usize,
    /// The neighbour that sent the delta, which is not sent it again. `None` for a local write.
    from: Option<NodeId>,
}

/// The log of one replica.
#[derive(Debug)]
pub(crate) struct Log {
    entries: VecDeque<Entry>,
    /// The position before the first entry.
    before: Seq,
    bytes: usize,
    bytes_max: usize,
}

/// What to send next to a neighbour.
#[derive(Debug)]
pub(crate) enum Next {
    /// The neighbour is up to date.
    Nothing,
    /// A batch that advances the neighbour to `upto`. `update` is `None` if all of the batch came
    /// from that neighbour.
    Batch { upto: Seq, update: Option<Update> },
    /// The neighbour's position has been evicted, so it needs anti-entropy.
    TooOld,
}

impl Log {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { entries: VecDeque::new(), before: 0, bytes: 0, bytes_max }
    }

    /// Returns the position of the last write.
    pub(crate) fn last(&self) -> Seq {
        self.before + self.entries.len() as u64
    }

    /// Returns the approximate size of the log in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn push(&mut self, update: Update, bytes: usize, from: Option<NodeId>) {
        self.bytes += bytes;
        self.entries.push_back(Entry { update, bytes, from });
        while self.bytes > self.bytes_max && self.entries.len() > 1 {
            self.pop();
        }
    }

    fn pop(&mut self) {
        if let Some(entry) = self.entries.pop_front() {
            self.bytes -= entry.bytes;
            self.before += 1;
        }
    }

    /// Discards the entries up to `seq`, which all neighbours have confirmed.
    pub(crate) fn confirmed(&mut self, seq: Seq) {
        while self.before < seq && !self.entries.is_empty() {
            self.pop();
        }
    }

    /// Merges the deltas after `seq` that `to` lacks into one update of at most about
    /// `batch_bytes`. A single larger delta forms its own batch.
    pub(crate) fn after(&self, seq: Seq, to: &NodeId, batch_bytes: usize) -> Next {
        if seq >= self.last() {
            return Next::Nothing;
        }
        let Some(skip) = seq.checked_sub(self.before) else { return Next::TooOld };
        let skip = usize::try_from(skip).expect("the offset is below the number of entries");
        let (mut upto, mut bytes) = (seq, 0);
        let mut update: Option<Update> = None;
        for entry in self.entries.iter().skip(skip) {
            if entry.from.as_ref() != Some(to) {
                if update.is_some() && bytes + entry.bytes > batch_bytes {
                    break;
                }
                bytes += entry.bytes;
                match &mut update {
                    Some(batch) => batch.join(&entry.update),
                    none => *none = Some(entry.update.clone()),
                }
            }
            upto += 1;
        }
        Next::Batch { upto, update }
    }
}
