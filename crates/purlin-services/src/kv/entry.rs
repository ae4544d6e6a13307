//! Stored values, listings and changes.

use bytes::Bytes;
use minicbor::{Decode, Encode};

use crate::LogTime;

/// A key's value and metadata.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Entry {
    /// The value.
    #[cbor(n(0), with = "crate::cbor_bytes")]
    pub value: Bytes,
    /// 1 when the key is created, incremented by each later write.
    #[n(1)]
    pub version: u64,
    /// The revision at which the key was created.
    #[n(2)]
    pub created: u64,
    /// The revision of the last write.
    #[n(3)]
    pub modified: u64,
    /// The lease whose end deletes the key.
    #[n(4)]
    pub lease: Option<u64>,
    /// When the key expires, on the group's clock.
    #[n(5)]
    pub until: Option<LogTime>,
}

/// One page of an ordered key listing.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Page {
    /// The keys with their values.
    #[n(0)]
    pub entries: Vec<(String, Entry)>,
    /// Whether more keys follow this page.
    #[n(1)]
    pub has_more: bool,
    /// The revision at which this page was read. The next page may have a later revision.
    #[n(2)]
    pub revision: u64,
    /// The group's time when the last command was applied.
    #[n(3)]
    pub now: LogTime,
}

/// A page of keys, all read at the same revision.
pub type Listing = Page;

/// The result of reading a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GetResult {
    /// The key's entry; `None` when it is absent.
    pub entry: Option<Entry>,
    /// The store's revision at the time of the read. A watch from this revision misses no change.
    pub revision: u64,
}

/// The result of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Written {
    /// The key's version now.
    pub version: u64,
    /// The store's revision now.
    pub revision: u64,
}

/// A change to one key.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Change {
    /// The revision of the change. All changes of a transaction share one revision.
    #[n(0)]
    pub revision: u64,
    /// The key that changed.
    #[n(1)]
    pub key: String,
    /// The new value and version, or `None` if the key was deleted or expired.
    #[n(2)]
    pub value: Option<Versioned>,
}

/// A value and its version.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Versioned {
    /// The value.
    #[cbor(n(0), with = "crate::cbor_bytes")]
    pub value: Bytes,
    /// 1 when the key is created, incremented by each later write.
    #[n(1)]
    pub version: u64,
}

/// The requested changes are no longer kept. Read the current state and watch from its revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "changes up to revision {compacted} are compacted: read the state again and watch from there"
)]
pub struct Compacted {
    /// The last revision that is not kept.
    pub compacted: u64,
}
