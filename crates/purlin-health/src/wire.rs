//! The format of an attachment: a [`Stamp`], then as many [`Record`]s as fit, all in postcard.
//!
//! Each record has a length prefix, so a reader skips the records that it cannot decode.

use purlin_core::postcard;
use purlin_core::{Instant, NodeId};
use serde::{Deserialize, Serialize};

use crate::finding::Finding;

/// The largest encoded [`Stamp`].
pub(crate) const STAMP_BYTES_MAX: usize = 32;
/// The largest encoded [`Record`]. It fits into a datagram beside a stamp and a probe.
pub(crate) const RECORD_BYTES_MAX: usize = 900;

/// The measurements in every attachment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stamp {
    /// The sender's monotonic clock; see [`timestamp`].
    pub(crate) sent: u32,
    /// Datagrams that the sender has sent to the receiver since it last received one from it.
    pub(crate) unanswered: u8,
    /// The median of the sender's recent round trips in microseconds; 0 if it has none.
    pub(crate) median_us: u32,
    /// Whether this is a probe without a membership packet, which the detectors must answer.
    pub(crate) wants_reply: bool,
    pub(crate) echo: Option<Echo>,
}

/// The answer to a stamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Echo {
    /// That stamp's `sent`, plus the time between its arrival and this answer.
    pub(crate) sent: u32,
    pub(crate) wall_ms: u64,
}

/// All findings of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) origin: NodeId,
    /// The origin's monotonic clock in milliseconds. The later record wins.
    pub(crate) written_ms: u64,
    /// How long nodes have held this record since then.
    pub(crate) age_ms: u64,
    pub(crate) findings: Vec<Finding>,
}

impl Record {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let body = postcard::to_extend(self, Vec::new()).expect("a record is plain data");
        postcard::to_extend(&body[..], Vec::new()).expect("bytes are plain data")
    }
}

impl Stamp {
    pub(crate) fn encode(&self) -> Vec<u8> {
        postcard::to_extend(self, Vec::with_capacity(STAMP_BYTES_MAX))
            .expect("a stamp is plain data")
    }
}

pub(crate) fn decode(bytes: &[u8]) -> Option<(Stamp, Vec<Record>)> {
    let (stamp, mut rest) = postcard::take_from_bytes(bytes).ok()?;
    let mut records = Vec::new();
    while let Ok((body, after)) = postcard::take_from_bytes::<&[u8]>(rest) {
        records.extend(postcard::from_bytes::<Record>(body));
        rest = after;
    }
    Some((stamp, records))
}

/// Converts `at` to microseconds that wrap every 71 minutes.
#[expect(clippy::cast_possible_truncation, reason = "only differences are used")]
pub(crate) fn timestamp(at: Instant) -> u32 {
    at.since_start().as_micros() as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Detector;

    const STAMP: &[u8] = &[1, 2, 3, 0, 1, 4, 5];
    const RECORD: &[u8] = &[15, 2, b'n', b'1', 7, 8, 9, 1, 5, 0, 1, b'q', 0, 2, 4, 6];

    #[test]
    fn the_format_is_stable() {
        let echo = Some(Echo { sent: 4, wall_ms: 5 });
        let stamp = Stamp { sent: 1, unanswered: 2, median_us: 3, wants_reply: false, echo };
        let finding = Finding::new(Detector::GrowingQueue, Instant::ZERO, [1, 2, 3]).about("q");
        let origin = "n1@7".parse().unwrap();
        let record = Record { origin, written_ms: 8, age_ms: 9, findings: vec![finding] };
        assert_eq!((&*stamp.encode(), &*record.encode()), (STAMP, RECORD));
        assert_eq!(decode(&[STAMP, RECORD].concat()), Some((stamp, vec![record])));
    }

    #[test]
    fn an_unreadable_record_does_not_hide_the_next() {
        let (_, records) = decode(&[STAMP, &[2, 255, 255], RECORD].concat()).unwrap();
        assert_eq!(records.len(), 1);
    }
}
