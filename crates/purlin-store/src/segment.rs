//! Segment recovery: intact records, followed by a clean end, a torn tail or corruption.
//!
//! A crash can preserve any part of the last write, because the kernel writes pages in any order.
//! Such a torn tail was never acknowledged, so recovery discards it. Corruption also appears as an
//! invalid record, but that record may have been acknowledged, and discarding it would lose data
//! silently. Recovery therefore scans past the invalid record. If a later intact record was written
//! after the invalid one was flushed, or if another segment follows, the log is corrupt and refuses
//! to open.
//!
//! Within a segment, corruption in the last batch looks like a torn tail, because no later record
//! proves that the batch was flushed. The log's file `flushed` tells the two apart.
//!
//! # Source
//! Alagappan et al. 2018, "Protocol-Aware Recovery for Consensus-Based Storage", §3 (distinguishing
//! a crash from corruption); Pillai et al. 2014 (appends reach the disk out of order).

use crate::record::{self, Found, HEADER_BYTES, Lsn};

/// The size of a segment header in bytes: magic, format version, first LSN and checksum.
pub const SEGMENT_HEADER_BYTES: usize = 24;

const MAGIC: &[u8; 4] = b"PLNL";

/// The format this release writes.
pub const FORMAT: u32 = 2;

/// How a segment ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum End {
    /// Only zeros, or the end of the file, follow the last record.
    Clean,
    /// A crash interrupted the last write. No acknowledged record follows.
    Torn {
        /// The number of bytes to discard, up to the last non-zero byte.
        bytes: usize,
    },
    /// Acknowledged records follow a corrupt region.
    Damaged {
        /// Where the broken part begins, in bytes from the start of the file.
        offset: usize,
        /// The first intact record that was written after the corrupt region had been flushed.
        next: Lsn,
    },
}

/// Why a segment header is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    /// The header is truncated or invalid, as after a crash during the segment's creation.
    #[error("the segment header is incomplete or corrupt")]
    Unfinished,
    /// The segment has the format version of another release.
    #[error("the segment has format {found}; this release reads format {FORMAT}")]
    Format {
        /// The format found.
        found: u32,
    },
}

/// The header of a segment whose first record has the number `first`.
#[must_use]
pub fn header(first: Lsn) -> [u8; SEGMENT_HEADER_BYTES] {
    let mut header = [0; SEGMENT_HEADER_BYTES];
    header[..4].copy_from_slice(MAGIC);
    header[4..8].copy_from_slice(&FORMAT.to_le_bytes());
    header[8..16].copy_from_slice(&first.0.to_le_bytes());
    let sum = crc32c::crc32c(&header[..16]);
    header[16..20].copy_from_slice(&sum.to_le_bytes());
    header
}

/// Parses a segment header and returns the segment's first LSN.
///
/// # Errors
/// [`HeaderError`] if the header is invalid or has another format version.
pub fn read_header(bytes: &[u8]) -> Result<Lsn, HeaderError> {
    let header = bytes.first_chunk::<SEGMENT_HEADER_BYTES>().ok_or(HeaderError::Unfinished)?;
    let four = |at: usize| u32::from_le_bytes(header[at..at + 4].try_into().expect("4 bytes"));
    if header[..4] != *MAGIC || four(16) != crc32c::crc32c(&header[..16]) {
        return Err(HeaderError::Unfinished);
    }
    if four(4) != FORMAT {
        return Err(HeaderError::Format { found: four(4) });
    }
    Ok(Lsn(u64::from_le_bytes(header[8..16].try_into().expect("8 bytes"))))
}

/// Scans the segment in `bytes`, which includes the header. Its first record must have the LSN
/// `first`. Calls `each` with the LSN, offset and payload of every intact record, in order. Returns
/// the offset after the last record, the next LSN, and how the segment ends.
pub fn scan(
    bytes: &[u8],
    first: Lsn,
    mut each: impl FnMut(Lsn, usize, &[u8]),
) -> (usize, Lsn, End) {
    let mut offset = SEGMENT_HEADER_BYTES.min(bytes.len());
    let mut expected = first;
    loop {
        match record::read(&bytes[offset..]) {
            Found::Record { lsn, payload, size, .. } if lsn == expected => {
                each(lsn, offset, payload);
                expected = expected.next();
                offset = (offset + size).min(bytes.len());
            }
            Found::End if is_zero(&bytes[offset..]) => {
                return (offset, expected, End::Clean);
            }
            Found::End | Found::Broken | Found::Record { .. } => {
                return (offset, expected, classify_invalid(bytes, offset, expected));
            }
        }
    }
}

/// Whether all bytes are zero. Compares whole pages for speed, because a new segment is mostly
/// zeros.
fn is_zero(bytes: &[u8]) -> bool {
    const ZEROS: [u8; 4 << 10] = [0; 4 << 10];
    bytes.chunks(ZEROS.len()).all(|page| *page == ZEROS[..page.len()])
}

/// Classifies the invalid data at `offset`. It is corruption if a later intact record was written
/// after `expected` was flushed, and a torn tail otherwise.
pub(crate) fn classify_invalid(bytes: &[u8], offset: usize, expected: Lsn) -> End {
    let mut at = offset.next_multiple_of(8);
    while at + HEADER_BYTES <= bytes.len() {
        if let Found::Record { lsn, flushed, .. } = record::read(&bytes[at..])
            && lsn > expected
            && flushed > expected
        {
            return End::Damaged { offset, next: lsn };
        }
        at += 8;
    }
    let last = bytes.iter().rposition(|&byte| byte != 0).map_or(0, |at| at + 1);
    End::Torn { bytes: last.saturating_sub(offset) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A segment whose records were flushed `batch` at a time.
    fn segment(
        first: u64,
        payloads: &[Vec<u8>],
        batch: u64,
        zeros: usize,
    ) -> (Vec<u8>, Vec<usize>) {
        let mut bytes = header(Lsn(first)).to_vec();
        let mut starts = Vec::new();
        for (lsn, payload) in (first..).zip(payloads) {
            starts.push(bytes.len());
            let flushed = lsn - (lsn - first) % batch;
            record::append(&mut bytes, Lsn(lsn), Lsn(flushed), payload);
        }
        bytes.resize(bytes.len() + zeros, 0);
        (bytes, starts)
    }

    fn read(bytes: &[u8], first: u64) -> (Vec<Vec<u8>>, End) {
        let mut records = Vec::new();
        let (_, _, end) = scan(bytes, Lsn(first), |_, _, payload| records.push(payload.to_vec()));
        (records, end)
    }

    #[test]
    fn a_stale_record_in_a_reused_file_is_not_read() {
        let (mut bytes, starts) = segment(10, &[vec![1], vec![2]], 1, 64);
        let mut old = Vec::new();
        record::append(&mut old, Lsn(3), Lsn(3), &[9]);
        let end = starts[1];
        bytes[end..end + old.len()].copy_from_slice(&old);
        assert_eq!(read(&bytes, 10), (vec![vec![1]], End::Torn { bytes: 25 }));
    }

    proptest! {
        #[test]
        fn a_whole_segment_reads_back(payloads in prop::collection::vec(prop::collection::vec(1..=255_u8, 1..50), 0..20), zeros in 0..100_usize) {
            let (bytes, _) = segment(5, &payloads, 3, zeros);
            prop_assert_eq!(read(&bytes, 5), (payloads, End::Clean));
        }

        #[test]
        fn a_tail_cut_anywhere_keeps_every_record_before_it(payloads in prop::collection::vec(prop::collection::vec(1..=255_u8, 1..50), 1..20), cut: prop::sample::Index) {
            let (mut bytes, starts) = segment(5, &payloads, 2, 0);
            let cut = SEGMENT_HEADER_BYTES + cut.index(bytes.len() - SEGMENT_HEADER_BYTES);
            bytes[cut..].fill(0);
            let whole = starts.iter().zip(&payloads).filter(|(start, payload)| *start + HEADER_BYTES + payload.len() <= cut).count();
            let (records, end) = read(&bytes, 5);
            prop_assert_eq!(&records[..], &payloads[..whole]);
            let damaged = matches!(end, End::Damaged { .. });
            prop_assert!(!damaged);
        }

        #[test]
        fn a_flipped_bit_before_the_last_record_is_damage_not_a_torn_tail(payloads in prop::collection::vec(prop::collection::vec(1..=255_u8, 1..50), 2..20), at: prop::sample::Index, bit in 0..8_u8) {
            let (mut bytes, starts) = segment(5, &payloads, 1, 64);
            let victim = at.index(payloads.len() - 1);
            let within = at.index(HEADER_BYTES + payloads[victim].len());
            bytes[starts[victim] + within] ^= 1 << bit;
            let (records, end) = read(&bytes, 5);
            prop_assert_eq!(&records[..], &payloads[..victim]);
            prop_assert_eq!(end, End::Damaged { offset: starts[victim], next: Lsn(5 + victim as u64 + 1) });
        }

        #[test]
        fn a_torn_unflushed_batch_is_not_reported_as_damage(
            payloads in prop::collection::vec(prop::collection::vec(1..=255_u8, 1..50), 2..20),
            flushed: prop::sample::Index,
            lost: prop::sample::Index,
        ) {
            // The records from `flushed` on form one write, whose bytes at `lost` never reached the
            // disk.
            let flushed = flushed.index(payloads.len());
            let mut bytes = header(Lsn(5)).to_vec();
            let mut starts = Vec::new();
            for (n, payload) in payloads.iter().enumerate() {
                starts.push(bytes.len());
                let lsn = 5 + n as u64;
                record::append(&mut bytes, Lsn(lsn), Lsn(lsn.min(5 + flushed as u64)), payload);
            }
            let lost = starts[flushed] + lost.index(bytes.len() - starts[flushed]);
            let end = bytes.len().min(lost + 16);
            bytes[lost..end].fill(0);
            let (records, end) = read(&bytes, 5);
            let damaged = matches!(end, End::Damaged { .. });
            prop_assert!(!damaged, "{:?}", end);
            prop_assert!(records.len() >= flushed);
            prop_assert_eq!(&records[..], &payloads[..records.len()]);
        }

        #[test]
        fn hostile_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..400)) {
            drop(read_header(&bytes));
            drop(read(&bytes, 1));
        }
    }
}
