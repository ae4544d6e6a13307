//! Keeps a removed value from returning, in every kind of cache.
//!
//! Deleting the stored copies is not enough. Another copy may be in a load, in a message or on a
//! node that is cut off, and a tombstone beside the entries can be evicted. So each removal is also
//! a [`Removal`] in its node's log, which the replica set of the caches carries to all nodes.
//!
//! | an older value is | what stops it |
//! |---|---|
//! | stored on a node | the node drops it when the removal arrives |
//! | being loaded | the load is not cached, and later reads do not share it |
//! | on its way to a node that has the removal | the node's [`floors`] refuse it |
//! | on a node that has missed more removals than the [`log`] keeps | that node clears the cache on all nodes |
//!
//! Versions decide what is older. A value's version is the time at which its source was read, so a
//! load has the version of its start.

pub(crate) mod floors;
#[cfg(test)]
mod histories;
pub(crate) mod log;
pub(crate) mod replication;

use bytes::Bytes;
use purlin_core::HlcTimestamp;
use serde::{Deserialize, Serialize};

use self::floors::Floor;

/// A notice that older values of one key, or of a whole cache, must not be served.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Removal {
    pub(crate) cache: String,
    /// The key, or `None` for all keys.
    pub(crate) key: Option<Bytes>,
    pub(crate) floor: Floor,
}

impl Removal {
    /// Creates the removal of all values with a version below `before`.
    pub(crate) fn new(cache: &str, key: Option<&Bytes>, before: HlcTimestamp) -> Self {
        Self { cache: cache.to_owned(), key: key.cloned(), floor: Floor { before, except: None } }
    }
}
