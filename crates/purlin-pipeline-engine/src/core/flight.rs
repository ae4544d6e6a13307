//! A message in memory.

use std::ops::Range;

use bytes::Bytes;
use purlin_core::Instant;

use super::{hash, history::Past};
use crate::{Failure, Message, Stage, ledger::Ending};

/// A delivery with all that is needed to settle it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Arrival {
    pub(crate) message: Message,
    pub(crate) key: Option<Bytes>,
    pub(crate) assignment: u64,
    pub(crate) span: Range<u64>,
    pub(crate) receipt: u64,
    pub(crate) is_repeat: bool,
    pub(crate) truncated_from: Option<usize>,
}

#[derive(Debug)]
pub(super) struct Flight {
    pub(super) arrival: Arrival,
    pub(super) lane: Option<u64>,
    pub(super) holds_lane: bool,
    pub(super) size: usize,
    pub(super) read_at: Instant,
    /// When its steps ended.
    pub(super) routed_at: Instant,
    pub(super) stage: Stage,
    /// The failures of its steps, and those of them that count as tries.
    pub(super) failures: u32,
    pub(super) tries: u32,
    pub(super) failure: Option<Failure>,
    /// One bit for each sink that it was routed to, and for each whose backlog makes it hold its lane.
    pub(super) sinks: u32,
    pub(super) backed_up: u32,
    /// The writes of sinks and dead letters that it waits for.
    pub(super) writes: u32,
    pub(super) ending: Ending,
}

impl Flight {
    pub(super) fn new(now: Instant, lane: Option<u64>, arrival: Arrival) -> Self {
        Self {
            size: arrival.message.size(),
            arrival,
            lane,
            holds_lane: true,
            read_at: now,
            routed_at: now,
            stage: Stage::Waiting,
            failures: 0,
            tries: 0,
            failure: None,
            sinks: 0,
            backed_up: 0,
            writes: 0,
            ending: Ending::Done,
        }
    }

    /// Returns the hashes by which a trace finds the message.
    pub(super) fn names(&self) -> [Option<u64>; 3] {
        let Arrival { message, key, .. } = &self.arrival;
        let own = message.key().filter(|own| Some(*own) != key.as_ref());
        [
            self.lane.filter(|_| key.is_some()),
            own.map(|it| hash(&it[..])),
            message.id().map(|it| hash(it.as_bytes())),
        ]
    }

    /// Returns what a trace shows after the message is settled, if a trace can find it.
    pub(super) fn past(&self, settled_at: Instant) -> Option<Past> {
        let Self { ending, read_at, failures, sinks, .. } = *self;
        let names = Some(self.names()).filter(|names| *names != [None; 3])?;
        let origin = self.arrival.message.origin()?.clone();
        Some(Past { names, origin, ending, read_at, settled_at, failures, sinks })
    }
}
