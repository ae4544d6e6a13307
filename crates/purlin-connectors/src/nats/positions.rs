//! Decides whether positions that a consumer did not deliver are lost, or were never meant for it.
//!
//! Without a filter, each is lost. With one, a single session reads the consumer, and a skipped position had
//! another subject. But the subject of a removed message is unknown. Removed positions therefore count as
//! lost if the consumer had unread messages when the stream removed them.

use std::ops::Range;

use purlin_pipeline_engine::{Partition, Progress};

use super::{
    api::{ConsumerInfo, StreamInfo},
    message::Metadata,
};

const REMOVED: &str = "the stream removed these messages before they were settled: they were purged, \
                       expired or dropped at a limit";
const REMOVED_WITH_FILTER: &str = "the stream removed these positions while the consumer was behind; \
                                   those that matched its subject filter are lost";

#[derive(Debug)]
pub(super) struct Positions {
    partition: Partition,
    is_filtered: bool,
    /// Whether the stream removes messages by its limits, and not when they are acknowledged.
    has_limits: bool,
    floor: u64,
    /// The positions before this one were reported as lost, which leaves out the settled ones.
    lost_end: u64,
    /// The position after the consumer's last first delivery.
    next: u64,
    /// The consumer's count of deliveries, and of unread messages at that time.
    delivery: u64,
    unread: u64,
}

impl Positions {
    /// `audited` is the ledger's floor, if it has one.
    pub(super) fn new(
        partition: Partition,
        is_filtered: bool,
        audited: Option<u64>,
        stream: &StreamInfo,
        consumer: &ConsumerInfo,
    ) -> Self {
        let floor = audited.unwrap_or_else(|| floor(stream, consumer));
        let has_limits = stream.config["retention"] == "limits";
        let mut positions = Self {
            partition,
            is_filtered,
            has_limits,
            floor,
            lost_end: floor,
            next: consumer.delivered.stream_seq + 1,
            delivery: consumer.delivered.consumer_seq,
            unread: consumer.num_pending,
        };
        // Nothing is known about the time without a session.
        if has_limits {
            positions.removed(stream);
        }
        positions
    }

    /// Whether the consumer has counted this delivery before, and so was created anew or reset.
    pub(super) fn is_reset(&self, metadata: Metadata) -> bool {
        metadata.delivery <= self.delivery
    }

    /// Whether the stream must say if it has removed the positions that `metadata` skips.
    pub(super) fn is_in_doubt(&self, metadata: Metadata) -> bool {
        self.is_filtered && metadata.position > self.next && self.was_behind(metadata.unread + 1)
    }

    /// Notes a delivery. Returns the positions that it accounts for.
    pub(super) fn arrived(&mut self, metadata: Metadata) -> Range<u64> {
        let Metadata { position, delivery, unread, is_repeat, .. } = metadata;
        let follows = self.is_filtered && !is_repeat && delivery == self.delivery + 1;
        let start = if follows { self.next.max(self.lost_end) } else { position };
        self.delivery = delivery;
        if !is_repeat {
            (self.next, self.unread) = (position + 1, unread);
        }
        start.min(position)..position + 1
    }

    /// Reports what `stream` has removed from its start.
    pub(super) fn removed(&mut self, stream: &StreamInfo) {
        let cause = if self.is_filtered { REMOVED_WITH_FILTER } else { REMOVED };
        self.partition.lost(self.lost_end..stream.state.first_seq, cause);
        self.lost_end = self.lost_end.max(stream.state.first_seq);
    }

    /// Reports the state of the stream, and the earlier one of the consumer. `held` is the lowest position
    /// that this session has not acknowledged.
    pub(super) fn report(
        &mut self,
        stream: &StreamInfo,
        consumer: &ConsumerInfo,
        held: Option<u64>,
    ) {
        let in_transit = consumer.delivered.consumer_seq.saturating_sub(self.delivery);
        if !self.is_filtered || self.was_behind(consumer.num_pending + in_transit) {
            self.removed(stream);
        }
        let mut floor = floor(stream, consumer).min(held.unwrap_or(u64::MAX));
        if self.is_filtered {
            if in_transit == 0 && consumer.delivered.consumer_seq == self.delivery {
                self.next = self.next.max(consumer.delivered.stream_seq + 1);
                self.unread = consumer.num_pending;
            }
            floor = floor.min(self.next);
            self.partition.empty(self.floor.max(self.lost_end).min(floor)..floor);
            self.lost_end = self.lost_end.max(floor);
        }
        self.floor = self.floor.max(floor);
        let progress = Progress::new().floor(self.floor).end(stream.state.last_seq + 1);
        self.partition.progress(progress.lag(consumer.num_pending));
    }

    /// Whether a removal may have taken unread messages, of which `remaining` are left.
    fn was_behind(&self, remaining: u64) -> bool {
        // Other consumers remove messages from a work queue all the time, so only a lower count is a sign.
        if self.has_limits { self.unread > 0 } else { remaining < self.unread }
    }
}

/// Returns the position below which the consumer delivers nothing more.
fn floor(stream: &StreamInfo, consumer: &ConsumerInfo) -> u64 {
    let passed =
        if consumer.num_ack_pending == 0 { &consumer.delivered } else { &consumer.ack_floor };
    (passed.stream_seq + 1).max(stream.state.first_seq)
}
