//! Errors of cache operations and loads.

use std::{error::Error, sync::Arc};

use purlin_core::{HlcError, Outcome};
use purlin_replica::StateError;

use crate::config::{ConfigError, KEY_BYTES_MAX, NAME_BYTES_MAX};

/// Why an operation on a cache was not done, or may not have been.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CacheError {
    /// The key is empty or too long. Nothing was done.
    #[error("key of {0} bytes is outside 1 to {KEY_BYTES_MAX}")]
    Key(usize),
    /// The cache's name is empty, too long, or has other characters than letters, digits, `.`,
    /// `_` and `-`. Nothing was done.
    #[error("invalid cache name {0:?}: use 1 to {NAME_BYTES_MAX} letters, digits, '.', '_' or '-'")]
    Name(String),
    /// The value exceeds [`crate::CacheConfig::value_bytes_max`]. Nothing was written, and the
    /// refusal is counted in the statistics.
    #[error("value of {bytes} bytes exceeds limit {max}")]
    TooLarge {
        /// The value's size in bytes.
        bytes: usize,
        /// The limit.
        max: usize,
    },
    /// A setting is out of bounds. Nothing was opened.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A cache with this name is already open with a different configuration. Nothing was opened.
    #[error("cache {0} is already open with a different configuration")]
    Differs(String),
    /// This node has reached its limit of caches. Nothing was opened.
    #[error("too many caches: {caches} are open, limit {max}")]
    TooManyCaches {
        /// The number of open caches.
        caches: usize,
        /// The limit.
        max: usize,
    },
    /// The value under the key is not a decimal number. Nothing was done.
    #[error("value of {bytes} bytes is not a 64-bit decimal integer")]
    NotANumber {
        /// The value's size in bytes.
        bytes: usize,
    },
    /// The sum does not fit 64 bits. Nothing was done.
    #[error("{number} plus {by} exceeds 64 bits")]
    Overflow {
        /// The current value.
        number: i64,
        /// The requested increment.
        by: i64,
    },
    /// The node's clock cannot issue a timestamp for the write. Nothing was done.
    #[error(transparent)]
    Clock(#[from] HlcError),
    /// The value cannot be written as JSON. Nothing was done.
    #[error("value cannot be encoded: {0}")]
    Encode(String),
    /// None of the key's owners could be reached, or this node is draining. Nothing was done.
    #[error("cache operation not done: {0}")]
    Unreachable(String),
    /// The write may have reached some of the nodes that should hold it. Writing again is safe,
    /// because the later write wins everywhere.
    #[error(
        "outcome unknown: {copies} of {wanted} nodes confirmed the write: {why}{mark}",
        mark = self.outcome().mark()
    )]
    Unknown {
        /// The number of nodes that confirmed the write.
        copies: usize,
        /// The number of nodes that should hold the write.
        wanted: usize,
        /// Why the other nodes did not confirm.
        why: String,
    },
    /// The replicated state refused the write. Nothing was done.
    #[error(transparent)]
    State(#[from] StateError),
}

purlin_core::outcomes!(CacheError {
    Unknown => Unknown, Retry;
    Clock | Unreachable => NotDone, Retry;
    State(error) => NotDone, error.advice();
    Key | Name | TooLarge | Config | Differs | TooManyCaches | NotANumber | Overflow | Encode
        => NotDone, GiveUp;
});

/// Why [`get_or_load`](crate::Cache::get_or_load) failed. All callers that waited for the same load
/// get the same error.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum LoadError {
    /// The loader returned this error.
    #[error("load failed: {0}")]
    Failed(Arc<dyn Error + Send + Sync>),
    /// The loader panicked.
    #[error("loader panicked: {0}")]
    Panicked(Arc<str>),
    /// The loader was still running after [`crate::CacheConfig::load_within`] and was dropped.
    #[error("load took longer than {0:?}")]
    Deadline(std::time::Duration),
    /// The node stopped before the load finished.
    #[error("the node stopped before the load finished")]
    Abandoned,
    /// The key or the loaded value is out of bounds.
    #[error(transparent)]
    Cache(#[from] CacheError),
}

impl LoadError {
    /// Always returns "not done", because a failed load leaves the cache unchanged.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        Outcome::NotDone
    }

    /// Wraps the error that a loader returned.
    pub fn failed(error: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        // Pass a `LoadError` from a nested cache through instead of wrapping it again.
        match error.into().downcast::<Self>() {
            Ok(same) => *same,
            Err(other) => Self::Failed(Arc::from(other)),
        }
    }
}
