//! The errors of a replica set.

use std::path::PathBuf;

use purlin_core::HlcError;
use purlin_store::{Lsn, OpenError};

use crate::{journal::RecordError, slot::KeyError, store::WriteError};

/// Why a write was not made. Nothing was changed anywhere.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StateError {
    /// The key is empty or too long.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The name contains a zero byte, which is reserved to separate a collection's name from its
    /// keys.
    #[error("a name must not contain a zero byte")]
    Name,
    /// The store refused the write, for example because the key holds another kind.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The set is full.
    #[error("the replica set is full: {keys} keys, limit {max}")]
    Full {
        /// How many keys there are.
        keys: usize,
        /// The limit.
        max: usize,
    },
    /// The clock refuses to issue a timestamp.
    #[error(transparent)]
    Clock(#[from] HlcError),
    /// The node is leaving or has left: the write would reach no other node. Write on another one.
    #[error("this node is leaving the cluster: write on another node")]
    Leaving,
    /// A restore is replacing the set's values. Write again when it has ended.
    #[error("{0}")]
    Restoring(String),
}

purlin_core::outcomes!(StateError {
    Write(WriteError::Overwritten { .. }) | Clock | Restoring => NotDone, Retry;
    Leaving => NotDone, RetryElsewhere(None);
    Key | Name | Write | Full => NotDone, GiveUp;
});

/// Why a set was not started.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The set's log cannot be read.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A log record cannot be decoded, so starting would lose its data.
    #[error("{file}: record {lsn}: {error}")]
    Record {
        /// The file that contains the record.
        file: PathBuf,
        /// The record's log sequence number.
        lsn: Lsn,
        /// Why the record cannot be decoded.
        error: RecordError,
    },
}
