//! Rows: the replicated entries, each owned by one node incarnation, and their encoding.
//!
//! Only a row's owner writes it, under a key made of the owner's id and a number that the owner
//! never reuses. No two nodes write the same key, so merging replicas never has to choose between
//! owners. Name conflicts are resolved in [`directory`](crate::directory), which can report them
//! with a reason.

use std::{fmt, sync::Arc};

use purlin_core::postcard;
use purlin_core::{HlcTimestamp, NodeId};
use purlin_process::{AnyProcess, Metadata, Pid, ProcessId};
use serde::{Deserialize, Serialize};

/// Maximum length of a key, group name or presence key, in bytes.
pub const KEY_BYTES_MAX: usize = 1_024;
/// Maximum length of a scope name or presence topic, in bytes.
pub const SCOPE_BYTES_MAX: usize = 255;
/// Maximum bytes of metadata accepted from another node, regardless of that node's limit.
pub const METADATA_BYTES_LIMIT: usize = 64 << 10;
/// Maximum length of a replicated failure message, in bytes.
const FAILURE_BYTES_MAX: usize = 256;
/// The row format version. Rows of any other version are counted and ignored.
const VERSION: u8 = 1;

/// The kind of a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Space {
    /// A unique name of a process.
    Unique,
    /// A key that several processes may share.
    Shared,
    /// A process is a member of a group.
    Group,
    /// A presence in a topic.
    Presence,
}

/// The reason why a row's owner ended it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum EndReason {
    /// An explicit unregister, leave or untrack.
    Asked,
    /// The row's process exited normally.
    Normal,
    /// The row's process failed with this message.
    Crashed(Arc<str>),
    /// The name went to a process that registered later, see
    /// [`directory`](crate::directory#conflicts).
    Conflict,
    /// The row's lease was not renewed.
    Expired,
}

impl EndReason {
    /// Creates a `Crashed` reason from `why`, truncated to the length limit.
    pub(crate) fn crashed(why: &impl fmt::Display) -> Self {
        let mut text = why.to_string();
        if text.len() > FAILURE_BYTES_MAX {
            text.truncate(text.floor_char_boundary(FAILURE_BYTES_MAX));
        }
        Self::Crashed(text.into())
    }
}

/// Identifies a row by its owner and number.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RowKey {
    /// The node incarnation that wrote the row.
    pub owner: NodeId,
    /// The row number, unique within that incarnation.
    pub number: u64,
}

impl RowKey {
    /// Encodes the row's key in the replica set.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = self.owner.to_string().into_bytes();
        bytes.push(0);
        bytes.extend_from_slice(&self.number.to_be_bytes());
        bytes
    }

    /// Decodes a replica set key. Returns `None` if it is malformed.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (owner, number) = bytes.split_last_chunk::<8>()?;
        let owner = std::str::from_utf8(owner.strip_suffix(&[0])?).ok()?.parse().ok()?;
        Some(Self { owner, number: u64::from_be_bytes(*number) })
    }
}

impl fmt::Debug for RowKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.owner, self.number)
    }
}

/// One row as readers see it; immutable, and replaced when it changes.
#[derive(Debug, Clone)]
pub struct Entry {
    /// The row's identity.
    pub at: RowKey,
    /// The kind of row.
    pub space: Space,
    /// The scope of a name or group; the topic of a presence.
    pub scope: Arc<str>,
    /// The name, shared key, group name or presence key.
    pub key: Arc<str>,
    /// The registered process. A presence may have none.
    pub process: Option<ProcessId>,
    /// What kind of server the process is.
    pub kind: Arc<str>,
    /// User-supplied metadata.
    pub metadata: Metadata,
    /// When the row was first written. Decides name conflicts.
    pub since: HlcTimestamp,
    /// When the row was last written.
    pub version: HlcTimestamp,
    /// The process handle, set only on the owning node.
    pub(crate) local: Option<AnyProcess>,
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        // A row has one writer, which never reuses a version.
        self.at == other.at && self.version == other.version
    }
}

impl Eq for Entry {}

impl Entry {
    /// Returns the pid of the entry's process, if it has one.
    #[must_use]
    pub fn pid(&self) -> Option<Pid> {
        Some(Pid { node: self.at.owner.clone(), process: self.process? })
    }

    /// Whether the process still accepts messages. Always true unless the process is local.
    pub(crate) fn is_live(&self) -> bool {
        self.local.as_ref().is_none_or(AnyProcess::is_alive)
    }

    /// Returns the sort key for name conflicts. The later registration wins.
    pub(crate) fn precedence(&self) -> (HlcTimestamp, &RowKey) {
        (self.since, &self.at)
    }
}

/// The decoded value of a row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RowValue {
    /// The row is active.
    Held(Arc<Entry>),
    /// The owner ended the row.
    Ended(EndReason),
}

/// The reason why a row cannot be decoded. Such rows are counted and ignored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RowError {
    /// The row has a format version that this release cannot read.
    #[error("unsupported row version {0}: this release reads {VERSION}")]
    Version(u8),
    /// The bytes are not a row.
    #[error("row cannot be decoded")]
    Undecodable,
    /// A string or the metadata exceeds the protocol's limit.
    #[error("{field} of {bytes} bytes exceeds limit {max}")]
    TooLong {
        /// The oversized field.
        field: &'static str,
        /// Its length in bytes.
        bytes: usize,
        /// The limit.
        max: usize,
    },
}

#[derive(Serialize, Deserialize)]
enum WireRow {
    Held {
        space: Space,
        scope: Arc<str>,
        key: Arc<str>,
        process: Option<ProcessId>,
        kind: Arc<str>,
        metadata: Vec<(String, String)>,
        since: [u8; 16],
    },
    Ended(EndReason),
}

/// Encodes an active row.
pub(crate) fn encode_active(entry: &Entry) -> Vec<u8> {
    let metadata = entry.metadata.iter();
    encode(&WireRow::Held {
        space: entry.space,
        scope: Arc::clone(&entry.scope),
        key: Arc::clone(&entry.key),
        process: entry.process,
        kind: Arc::clone(&entry.kind),
        metadata: metadata.map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
        since: entry.since.to_bytes(),
    })
}

/// Encodes the tombstone of an ended row, with its reason.
pub(crate) fn encode_ended(end: &EndReason) -> Vec<u8> {
    encode(&WireRow::Ended(end.clone()))
}

fn encode(row: &WireRow) -> Vec<u8> {
    postcard::to_extend(row, vec![VERSION]).expect("encoding plain data into a vector cannot fail")
}

/// Decodes the value of the row `at`, written at `version`.
///
/// # Errors
/// [`RowError`].
pub fn decode(at: &RowKey, version: HlcTimestamp, bytes: &[u8]) -> Result<RowValue, RowError> {
    let (&format, body) = bytes.split_first().ok_or(RowError::Undecodable)?;
    if format != VERSION {
        return Err(RowError::Version(format));
    }
    // Ignore trailing bytes, so that later releases can append fields.
    let Ok((row, _)) = postcard::take_from_bytes::<WireRow>(body) else {
        return Err(RowError::Undecodable);
    };
    match row {
        WireRow::Ended(end) => Ok(RowValue::Ended(end)),
        WireRow::Held { space, scope, key, process, kind, metadata, since } => {
            let metadata_bytes = metadata.iter().map(|(key, value)| key.len() + value.len()).sum();
            for (field, bytes, max) in [
                ("scope", scope.len(), SCOPE_BYTES_MAX),
                ("key", key.len(), KEY_BYTES_MAX),
                ("kind", kind.len(), KEY_BYTES_MAX),
                ("metadata", metadata_bytes, METADATA_BYTES_LIMIT),
            ] {
                if bytes > max {
                    return Err(RowError::TooLong { field, bytes, max });
                }
            }
            Ok(RowValue::Held(Arc::new(Entry {
                at: at.clone(),
                space,
                scope,
                key,
                process,
                kind,
                metadata: metadata.into_iter().collect(),
                since: HlcTimestamp::from_bytes(since),
                version,
                local: None,
            })))
        }
    }
}

/// How many bytes `metadata` counts against its bound.
pub(crate) fn metadata_bytes(metadata: &Metadata) -> usize {
    metadata.iter().map(|(key, value)| key.len() + value.len()).sum()
}

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::{End, Word};

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use purlin_core::{Hlc, Incarnation, NodeName, WallTime};

    use super::*;

    fn at(number: u64) -> RowKey {
        let name = NodeName::parse("n1").unwrap();
        RowKey { owner: NodeId::new(name, Incarnation(7)), number }
    }

    proptest! {
        #[test]
        fn a_row_reads_back_as_it_was_written(
            number: u64,
            key in "[^\0]{1,40}",
            process: Option<u64>,
            pairs in prop::collection::btree_map("[a-z]{1,4}", ".{0,9}", 0..4),
        ) {
            let at = at(number);
            let version = Hlc::new(&at.owner).now(WallTime::from_millis(5)).unwrap();
            let entry = Entry {
                at: at.clone(),
                space: Space::Group,
                scope: "default".into(),
                key: key.as_str().into(),
                process: process.map(ProcessId),
                kind: "Cart".into(),
                metadata: pairs.into_iter().collect(),
                since: version,
                version,
                local: None,
            };
            prop_assert_eq!(RowKey::from_bytes(&at.to_bytes()), Some(at.clone()));
            let Ok(RowValue::Held(read)) = decode(&at, version, &encode_active(&entry)) else {
                return Err(TestCaseError::fail("not held"));
            };
            prop_assert_eq!(
                (&read.key, read.process, &read.metadata, read.since, read.space),
                (&entry.key, entry.process, &entry.metadata, entry.since, entry.space)
            );
        }

        #[test]
        fn decoding_arbitrary_bytes_never_panics(key: Vec<u8>, bytes: Vec<u8>) {
            drop(RowKey::from_bytes(&key));
            let version = HlcTimestamp::from_bytes([0; 16]);
            drop(decode(&at(1), version, &bytes));
            let framed: Vec<u8> = [VERSION].into_iter().chain(bytes).collect();
            drop(decode(&at(1), version, &framed));
        }
    }

    #[test]
    fn a_row_of_a_later_release_is_refused_by_its_version() {
        let version = HlcTimestamp::from_bytes([0; 16]);
        assert_eq!(decode(&at(1), version, &[9, 0]), Err(RowError::Version(9)));
        let end = EndReason::crashed(&"é".repeat(300));
        let mut bytes = encode_ended(&end);
        assert!(bytes.len() < 300);
        bytes.extend_from_slice(b"something a later release appends");
        assert_eq!(decode(&at(1), version, &bytes), Ok(RowValue::Ended(end)));
    }
}
