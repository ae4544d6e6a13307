//! The payload format of the shared log. Each record is one operation on one group.
//!
//! ```text
//! 0      1         9
//! | kind | group   | fields of that kind ...
//! ```
//! Integers are little endian. An unknown kind means that a later release wrote the record. The log
//! then refuses to open, because skipping the record could skip a truncation.

use std::fmt;

use bytes::Bytes;

/// Identifies one of the node's Raft groups in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(pub u64);

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A few small metadata values by key, such as the vote and the commit index.
pub(crate) type Metadata = Vec<(u8, Bytes)>;

/// An operation on a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Op {
    /// Entries were appended at `first`, replacing all entries from that index on, and metadata
    /// values were set.
    Entries { first: u64, metadata: Metadata, entries: Vec<Bytes> },
    /// Existing entries, starting at `first`, were copied so that their old segment can be removed.
    Carried { first: u64, entries: Vec<Bytes> },
    /// The entries from `from` on were dropped.
    Truncated { from: u64 },
    /// The entries below `first` were dropped. `mark` is the caller's description of the last one.
    Purged { first: u64, mark: Bytes },
    /// Metadata values were set.
    MetadataSet(Metadata),
    /// The first index, purge mark and metadata were copied so that an old segment can be removed.
    State { first: u64, mark: Option<Bytes>, metadata: Metadata },
    /// The group and all its data were removed.
    Removed,
    /// A no-op that belongs to no group. It serves as a witness, proving that earlier records were
    /// flushed, or as the filler with which a repair replaces a lost record.
    Blank,
}

const ENTRIES: u8 = 1;
const CARRIED: u8 = 2;
const TRUNCATED: u8 = 3;
const PURGED: u8 = 4;
const METADATA_SET: u8 = 5;
const STATE: u8 = 6;
const REMOVED: u8 = 7;
const BLANK: u8 = 8;

/// Why a record could not be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum OpError {
    /// The record has an unknown kind, so a later release wrote it.
    #[error("unknown record kind {0} (written by a newer release)")]
    Kind(u8),
    /// The record is truncated.
    #[error("truncated record")]
    Short,
}

fn length(bytes: usize) -> [u8; 4] {
    u32::try_from(bytes).expect("the caller keeps records below RECORD_BYTES_MAX").to_le_bytes()
}

pub(super) fn put_metadata<'a>(
    into: &mut Vec<u8>,
    metadata: impl ExactSizeIterator<Item = (u8, &'a Bytes)>,
) {
    into.push(u8::try_from(metadata.len()).expect("metadata keys are distinct bytes"));
    for (key, value) in metadata {
        into.push(key);
        into.extend_from_slice(&length(value.len()));
        into.extend_from_slice(value);
    }
}

fn head(into: &mut Vec<u8>, kind: u8, group: GroupId) {
    into.push(kind);
    into.extend_from_slice(&group.0.to_le_bytes());
}

impl Op {
    /// How many bytes [`Op::encode`] writes for entries of `sizes`, without metadata.
    pub(crate) fn entries_bytes(sizes: impl Iterator<Item = usize>) -> usize {
        sizes.fold(1 + 8 + 8 + 1, |sum, size| sum.saturating_add(4 + size))
    }

    /// Appends the record to `into`.
    pub(crate) fn encode(&self, group: GroupId, into: &mut Vec<u8>) {
        let encode_metadata = |metadata: &Metadata, into: &mut Vec<u8>| {
            put_metadata(into, metadata.iter().map(|(key, value)| (*key, value)));
        };
        match self {
            Self::Entries { first, metadata, entries } => {
                head(into, ENTRIES, group);
                into.extend_from_slice(&first.to_le_bytes());
                encode_metadata(metadata, into);
                put_entries(into, entries);
            }
            Self::Carried { first, entries } => {
                head(into, CARRIED, group);
                into.extend_from_slice(&first.to_le_bytes());
                encode_metadata(&Metadata::new(), into);
                put_entries(into, entries);
            }
            Self::Truncated { from } => {
                head(into, TRUNCATED, group);
                into.extend_from_slice(&from.to_le_bytes());
            }
            Self::Purged { first, mark } => {
                head(into, PURGED, group);
                into.extend_from_slice(&first.to_le_bytes());
                into.extend_from_slice(mark);
            }
            Self::MetadataSet(metadata) => {
                head(into, METADATA_SET, group);
                encode_metadata(metadata, into);
            }
            Self::State { first, mark, metadata } => {
                head(into, STATE, group);
                into.extend_from_slice(&first.to_le_bytes());
                // Encode the optional mark as a list of zero or one values with key 0.
                put_metadata(into, mark.iter().map(|mark| (0, mark)));
                encode_metadata(metadata, into);
            }
            Self::Removed => head(into, REMOVED, group),
            Self::Blank => head(into, BLANK, group),
        }
    }

    /// Returns the record's group without decoding the rest.
    pub(crate) fn group_of(payload: &[u8]) -> Option<GroupId> {
        let (group, _) = payload.get(1..)?.split_first_chunk()?;
        Some(GroupId(u64::from_le_bytes(*group)))
    }

    /// Reads a record.
    pub(crate) fn decode(payload: Bytes) -> Result<(GroupId, Self), OpError> {
        let mut decoder = Decoder(payload);
        let kind = decoder.byte()?;
        let group = GroupId(decoder.number()?);
        let op = match kind {
            ENTRIES => Self::Entries {
                first: decoder.number()?,
                metadata: decoder.metadata()?,
                entries: decoder.entries()?,
            },
            CARRIED => {
                let first = decoder.number()?;
                decoder.metadata()?;
                Self::Carried { first, entries: decoder.entries()? }
            }
            TRUNCATED => Self::Truncated { from: decoder.number()? },
            PURGED => Self::Purged { first: decoder.number()?, mark: decoder.0 },
            METADATA_SET => Self::MetadataSet(decoder.metadata()?),
            STATE => Self::State {
                first: decoder.number()?,
                mark: decoder.metadata()?.pop().map(|(_, mark)| mark),
                metadata: decoder.metadata()?,
            },
            REMOVED => Self::Removed,
            BLANK => Self::Blank,
            kind => return Err(OpError::Kind(kind)),
        };
        Ok((group, op))
    }
}

fn put_entries(into: &mut Vec<u8>, entries: &[Bytes]) {
    for entry in entries {
        into.extend_from_slice(&length(entry.len()));
        into.extend_from_slice(entry);
    }
}

/// The bytes that remain to be decoded.
pub(super) struct Decoder(pub(super) Bytes);

impl Decoder {
    fn take(&mut self, bytes: usize) -> Result<Bytes, OpError> {
        if bytes > self.0.len() {
            return Err(OpError::Short);
        }
        Ok(self.0.split_to(bytes))
    }

    pub(super) fn byte(&mut self) -> Result<u8, OpError> {
        Ok(self.take(1)?[0])
    }

    pub(super) fn number(&mut self) -> Result<u64, OpError> {
        let bytes = self.take(8)?;
        Ok(u64::from_le_bytes(bytes[..].try_into().expect("8 bytes")))
    }

    fn sized(&mut self) -> Result<Bytes, OpError> {
        let bytes = self.take(4)?;
        let length = u32::from_le_bytes(bytes[..].try_into().expect("4 bytes"));
        self.take(usize::try_from(length).unwrap_or(usize::MAX))
    }

    pub(super) fn metadata(&mut self) -> Result<Metadata, OpError> {
        (0..self.byte()?).map(|_| Ok((self.byte()?, self.sized()?))).collect()
    }

    fn entries(&mut self) -> Result<Vec<Bytes>, OpError> {
        let mut entries = Vec::new();
        while !self.0.is_empty() {
            entries.push(self.sized()?);
        }
        Ok(entries)
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn bytes() -> impl Strategy<Value = Bytes> {
        vec(any::<u8>(), 0..40).prop_map(Bytes::from)
    }

    fn metadata() -> impl Strategy<Value = Metadata> {
        vec((any::<u8>(), bytes()), 0..4)
    }

    fn op() -> impl Strategy<Value = Op> {
        prop_oneof![
            (any::<u64>(), metadata(), vec(bytes(), 0..5))
                .prop_map(|(first, metadata, entries)| Op::Entries { first, metadata, entries }),
            (any::<u64>(), vec(bytes(), 0..5))
                .prop_map(|(first, entries)| Op::Carried { first, entries }),
            any::<u64>().prop_map(|from| Op::Truncated { from }),
            (any::<u64>(), bytes()).prop_map(|(first, mark)| Op::Purged { first, mark }),
            metadata().prop_map(Op::MetadataSet),
            (any::<u64>(), prop::option::of(bytes()), metadata())
                .prop_map(|(first, mark, metadata)| Op::State { first, mark, metadata }),
            Just(Op::Removed),
            Just(Op::Blank),
        ]
    }

    proptest! {
        #[test]
        fn a_record_reads_back(group: u64, op in op()) {
            let mut payload = Vec::new();
            op.encode(GroupId(group), &mut payload);
            prop_assert_eq!(Op::group_of(&payload), Some(GroupId(group)));
            prop_assert_eq!(Op::decode(payload.into()), Ok((GroupId(group), op)));
        }

        #[test]
        fn hostile_bytes_never_panic(payload in vec(any::<u8>(), 0..100), kind in 0..10_u8) {
            let mut payload = payload;
            if let Some(first) = payload.first_mut() {
                *first = kind;
            }
            drop(Op::decode(payload.into()));
        }
    }
}
