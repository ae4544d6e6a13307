//! Errors of the registry, groups and presence.

use purlin_core::{HlcTimestamp, NodeId};
use purlin_process::{Pid, ProcessId};
use purlin_replica::StateError;

use crate::row::{KEY_BYTES_MAX, SCOPE_BYTES_MAX};

/// The reason why a write was rejected. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DistError {
    /// A key, scope, group or topic is empty or too long.
    #[error("{field} of {bytes} bytes is outside 1 to {max}")]
    Length {
        /// The invalid field.
        field: &'static str,
        /// Its length in bytes.
        bytes: usize,
        /// The maximum length.
        max: usize,
    },
    /// A key, scope, group or topic contains a zero byte, which is reserved as a separator.
    #[error("{field} contains a zero byte")]
    ZeroByte {
        /// The invalid field.
        field: &'static str,
    },
    /// The metadata is too large.
    #[error("metadata of {bytes} bytes exceeds limit {max}")]
    Metadata {
        /// The total size of all names and values, in bytes.
        bytes: usize,
        /// The maximum size.
        max: usize,
    },
    /// This node has reached its entry limit.
    #[error("this node is full: {count} entries, limit {max}")]
    TooMany {
        /// The current number of entries.
        count: usize,
        /// The limit.
        max: usize,
    },
    /// The key has reached its limit of presences in the topic.
    #[error("key {key:?} has {count} presences in this topic, limit {max}")]
    TooManyOfKey {
        /// The presence key.
        key: String,
        /// The current number of presences.
        count: usize,
        /// The limit.
        max: usize,
    },
    /// The limit on the number of scopes has been reached.
    #[error("too many scopes: {count} exist, limit {max}")]
    TooManyScopes {
        /// The current number of scopes.
        count: usize,
        /// The limit.
        max: usize,
    },
    /// The scope has reached its quota.
    #[error("scope {scope:?} is full: {count} entries, limit {max}")]
    ScopeFull {
        /// The scope's name.
        scope: String,
        /// The number of entries in the scope, across all nodes.
        count: usize,
        /// The quota.
        max: usize,
    },
    /// A process holds the name. If that process is remote, the information may be stale.
    #[error("name {key:?} is taken by process {by}")]
    NameTaken {
        /// The name.
        key: String,
        /// The holder.
        by: Pid,
    },
    /// The process has ended.
    #[error("process {0} has exited")]
    NoProcess(ProcessId),
    /// The entry or process belongs to another node, and only that node may change it.
    #[error("{key:?} belongs to node {node}: change it on that node")]
    Elsewhere {
        /// The key or process id.
        key: String,
        /// The owning node.
        node: NodeId,
    },
    /// No entry exists for the key.
    #[error("no entry for key {0:?}")]
    Absent(String),
    /// The entry changed since the caller read it. Read it again.
    #[error("{key:?} has version {is}, expected {expected}: read it again")]
    Overwritten {
        /// The entry's key.
        key: String,
        /// The current version.
        is: HlcTimestamp,
        /// The version that the caller expected.
        expected: HlcTimestamp,
    },
    /// The replica or its clock refused the row.
    #[error(transparent)]
    State(#[from] StateError),
}

purlin_core::outcomes!(DistError {
    Overwritten => NotDone, Retry;
    Elsewhere { node, .. } => NotDone, RetryElsewhere(Some(node.name.clone()));
    State(error) => NotDone, error.advice();
    Length | ZeroByte | Metadata | TooMany | TooManyOfKey | TooManyScopes | ScopeFull | NameTaken
        | NoProcess | Absent => NotDone, GiveUp;
});

/// Checks a key of any kind.
#[doc(hidden)]
pub fn check_key(field: &'static str, key: &str) -> Result<(), DistError> {
    check(field, key, KEY_BYTES_MAX)
}

/// Checks the name of a scope or topic.
#[doc(hidden)]
pub fn check_scope(field: &'static str, scope: &str) -> Result<(), DistError> {
    check(field, scope, SCOPE_BYTES_MAX)
}

fn check(field: &'static str, text: &str, max: usize) -> Result<(), DistError> {
    if text.is_empty() || text.len() > max {
        return Err(DistError::Length { field, bytes: text.len(), max });
    }
    if text.contains('\0') {
        return Err(DistError::ZeroByte { field });
    }
    Ok(())
}

/// Too few nodes confirmed this node's writes in time. The others may still have received them.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{} of {wanted} nodes confirmed in time{mark}",
    confirmed.len(),
    mark = self.outcome().mark()
)]
pub struct SyncError {
    /// The nodes that confirmed.
    pub confirmed: Vec<NodeId>,
    /// The number of confirmations required.
    pub wanted: usize,
}

// Nodes that did not confirm may have received the writes. Waiting again is safe.
purlin_core::outcomes!(SyncError => Unknown, Retry);

/// The registered process is not of the requested kind.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("process {pid} under {key:?} is a {found}, not a {wanted}")]
pub struct KindMismatch {
    /// The name.
    pub key: String,
    /// The process.
    pub pid: Pid,
    /// The actual kind.
    pub found: String,
    /// The requested kind.
    pub wanted: &'static str,
}
