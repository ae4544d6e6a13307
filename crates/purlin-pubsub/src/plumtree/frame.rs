//! The frames between neighbours, and the entries of a stream.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use purlin_core::NodeId;
use serde::{Deserialize, Serialize};

/// What an entry costs besides its content, in buffers and in budgets.
const ENTRY_OVERHEAD_BYTES: usize = 256;

/// The most labels that one loss names.
const LABELS_MAX: usize = 128;

const LABEL_BYTES_MAX: usize = crate::TOPIC_BYTES_MAX;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Frame {
    Announce(Announcement),
    /// Requests the entries of `origin` that follow `after`, and all later ones.
    Graft {
        origin: NodeId,
        after: u64,
    },
    /// Cancels a graft.
    Prune {
        origin: NodeId,
    },
    /// An entry from a node that is `hops` away from its origin.
    Entry {
        origin: NodeId,
        hops: u8,
        entry: Entry,
    },
    /// The sum of the tags of the nodes that received probe `seq` through the sender, itself
    /// included.
    Confirm {
        origin: NodeId,
        seq: u64,
        sum: u64,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Announcement {
    /// Counts the announcements on this link.
    pub(super) number: u64,
    /// Whether the receiver is a neighbour in the sender's view.
    pub(super) is_neighbour: bool,
    /// Whether `offers` has all streams, and not only those that changed.
    pub(super) is_complete: bool,
    /// Whether the sender needs a complete announcement.
    pub(super) wants_complete: bool,
    pub(super) offers: Vec<Offer>,
}

/// The sender has the stream of `origin` up to `seq`, and is `hops` away from it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Offer {
    pub(super) origin: NodeId,
    pub(super) seq: u64,
    pub(super) hops: u8,
}

/// A part of one origin's stream. Only a loss covers more than one number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) first: u64,
    pub(crate) last: u64,
    /// The time that `last` has spent on nodes since its broadcast. It omits the time in transit.
    pub(crate) age: Duration,
    pub(crate) body: Body,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Body {
    /// A payload. Its label outlives it in the buffer, so that a loss can name it.
    Message { label: Arc<str>, payload: Bytes },
    /// A payload that makes all earlier entries unnecessary.
    Checkpoint(Bytes),
    /// Asks every node to confirm that it has the stream up to here.
    Probe,
    /// Entries that the origin skipped, or that have left the sender's buffer.
    Lost(Losses),
}

/// How many messages of each label a loss covers. The counts are upper bounds for a receiver that
/// already has some of the entries.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Losses {
    pub(crate) labelled: BTreeMap<Arc<str>, u64>,
    /// The messages whose labels exceeded [`LABELS_MAX`].
    pub(crate) unlabelled: u64,
}

impl Entry {
    pub(crate) fn bytes(&self) -> usize {
        let content = match &self.body {
            Body::Message { label, payload } => label.len() + payload.len(),
            Body::Checkpoint(payload) => payload.len(),
            Body::Probe => 0,
            Body::Lost(losses) => losses.labelled.keys().map(|label| label.len() + 32).sum(),
        };
        content + ENTRY_OVERHEAD_BYTES
    }

    pub(super) fn is_valid(&self) -> bool {
        let fits = |label: &Arc<str>| label.len() <= LABEL_BYTES_MAX;
        // Half the range, so that adding to a number cannot overflow.
        let is_range = 0 < self.first && self.first <= self.last && self.last < u64::MAX / 2;
        is_range
            && match &self.body {
                Body::Message { label, .. } => self.first == self.last && fits(label),
                Body::Checkpoint(_) | Body::Probe => self.first == self.last,
                Body::Lost(Losses { labelled, .. }) => {
                    labelled.len() <= LABELS_MAX && labelled.keys().all(fits)
                }
            }
    }

    /// Removes the numbers up to `head` from a loss that extends beyond it.
    pub(super) fn start_after(&mut self, head: u64) {
        self.first = head + 1;
        let most = self.last - head;
        if let Body::Lost(Losses { labelled, unlabelled }) = &mut self.body {
            labelled.values_mut().chain([unlabelled]).for_each(|count| *count = most.min(*count));
        }
    }
}

impl Losses {
    pub(super) fn add(&mut self, label: &Arc<str>, count: u64) {
        let total = if self.labelled.len() < LABELS_MAX || self.labelled.contains_key(label) {
            self.labelled.entry(Arc::clone(label)).or_default()
        } else {
            &mut self.unlabelled
        };
        *total = total.saturating_add(count);
    }

    /// Adds the messages of `body`.
    pub(super) fn absorb(&mut self, body: &Body) {
        match body {
            Body::Message { label, .. } => self.add(label, 1),
            Body::Checkpoint(_) | Body::Probe => {}
            Body::Lost(other) => {
                other.labelled.iter().for_each(|(label, count)| self.add(label, *count));
                self.unlabelled = self.unlabelled.saturating_add(other.unlabelled);
            }
        }
    }
}
