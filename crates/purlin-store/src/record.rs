//! The on-disk format of a record.
//!
//! ```text
//! 0        4        8                16                 24
//! | length | crc32c | number (lsn)   | flushed (lsn)    | payload ... | padding to 8
//! ```
//! Integers are little endian. The checksum covers everything except itself and the padding.
//! Segments are preallocated with zeros, so a length of 0 marks the end of the data and a record is
//! never empty.
//!
//! All records with an LSN below `flushed` were durable when this record was written. Recovery uses
//! that to distinguish a torn tail from corruption. An intact record after a broken one is not
//! enough evidence, because the pages of an unflushed write can reach the disk in any order.

use std::fmt;

/// A log sequence number (LSN). Records are numbered from 1, without gaps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Lsn(pub u64);

impl Lsn {
    /// The number after this one.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The size of a record header in bytes.
pub const HEADER_BYTES: usize = 24;

/// The largest payload of one record.
pub const RECORD_BYTES_MAX: usize = 16 << 20;

/// The result of parsing a record at an offset in a segment.
#[derive(Debug, PartialEq, Eq)]
pub enum Found<'a> {
    /// An intact record. The next record begins `size` bytes after the start of this one.
    Record {
        /// The record's LSN.
        lsn: Lsn,
        /// All records below this LSN were flushed before this record was written.
        flushed: Lsn,
        /// The record's payload.
        payload: &'a [u8],
        /// The record's size in bytes, including header and padding.
        size: usize,
    },
    /// Zeros: nothing was written here.
    End,
    /// A torn or corrupt record.
    Broken,
}

/// How many bytes a record of `payload` bytes takes.
#[must_use]
pub fn size_of(payload: usize) -> usize {
    (HEADER_BYTES + payload).next_multiple_of(8)
}

/// Encodes a record at the end of `into`. All records below `flushed` must be durable before this
/// record is written to disk.
///
/// # Panics
/// If `payload` is empty or larger than [`RECORD_BYTES_MAX`]. The log checks this beforehand.
pub fn append(into: &mut Vec<u8>, lsn: Lsn, flushed: Lsn, payload: &[u8]) {
    assert!(
        !payload.is_empty() && payload.len() <= RECORD_BYTES_MAX,
        "a record of {} bytes is outside 1 to {RECORD_BYTES_MAX}",
        payload.len()
    );
    let length = u32::try_from(payload.len()).expect("at most RECORD_BYTES_MAX");
    into.extend_from_slice(&length.to_le_bytes());
    into.extend_from_slice(&checksum(length, lsn, flushed, payload).to_le_bytes());
    into.extend_from_slice(&lsn.0.to_le_bytes());
    into.extend_from_slice(&flushed.0.to_le_bytes());
    into.extend_from_slice(payload);
    into.resize(into.len().next_multiple_of(8), 0);
}

fn checksum(length: u32, lsn: Lsn, flushed: Lsn, payload: &[u8]) -> u32 {
    let mut head = [0; HEADER_BYTES - 4];
    head[..4].copy_from_slice(&length.to_le_bytes());
    head[4..12].copy_from_slice(&lsn.0.to_le_bytes());
    head[12..].copy_from_slice(&flushed.0.to_le_bytes());
    crc32c::crc32c_append(crc32c::crc32c(&head), payload)
}

/// Returns the payload and total size of the record at the start of `bytes`, if any, without
/// verifying its checksum. Used to skip the records of other groups.
#[must_use]
pub fn peek(bytes: &[u8]) -> Option<(&[u8], usize)> {
    let (length, _) = bytes.split_first_chunk::<4>()?;
    let length = usize::try_from(u32::from_le_bytes(*length)).ok().filter(|&length| length > 0)?;
    Some((bytes.get(HEADER_BYTES..HEADER_BYTES + length)?, size_of(length)))
}

/// Parses and verifies the record at the start of `bytes`.
#[must_use]
pub fn read(bytes: &[u8]) -> Found<'_> {
    let Some((header, rest)) = bytes.split_first_chunk::<HEADER_BYTES>() else {
        return if bytes.iter().all(|&byte| byte == 0) { Found::End } else { Found::Broken };
    };
    if *header == [0; HEADER_BYTES] {
        return Found::End;
    }
    let four = |at: usize| u32::from_le_bytes(header[at..at + 4].try_into().expect("4 bytes"));
    let eight = |at: usize| u64::from_le_bytes(header[at..at + 8].try_into().expect("8 bytes"));
    let (lsn, flushed) = (Lsn(eight(8)), Lsn(eight(16)));
    let (length, expected) = (four(0), four(4));
    let payload = usize::try_from(length).ok().and_then(|length| rest.get(..length));
    match payload {
        Some(payload)
            if !payload.is_empty() && checksum(length, lsn, flushed, payload) == expected =>
        {
            Found::Record { lsn, flushed, payload, size: size_of(payload.len()) }
        }
        Some(_) | None => Found::Broken,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_record_reads_back(lsn: u64, flushed: u64, payload in prop::collection::vec(any::<u8>(), 1..300)) {
            let mut bytes = Vec::new();
            append(&mut bytes, Lsn(lsn), Lsn(flushed), &payload);
            prop_assert_eq!(bytes.len(), size_of(payload.len()));
            let size = bytes.len();
            prop_assert_eq!(read(&bytes), Found::Record { lsn: Lsn(lsn), flushed: Lsn(flushed), payload: &payload, size });
        }

        #[test]
        fn no_flipped_bit_goes_unnoticed(payload in prop::collection::vec(any::<u8>(), 1..60), at: prop::sample::Index, bit in 0..8_u8) {
            let mut bytes = Vec::new();
            append(&mut bytes, Lsn(7), Lsn(3), &payload);
            let meaningful = HEADER_BYTES + payload.len();
            bytes[at.index(meaningful)] ^= 1 << bit;
            prop_assert_eq!(read(&bytes), Found::Broken);
        }

        #[test]
        fn hostile_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            drop(read(&bytes));
            let _taken = peek(&bytes);
        }
    }
}
