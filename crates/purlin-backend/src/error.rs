//! The errors of all stores.

/// The limit on the encoded commands of one batch, in bytes.
pub const BATCH_BYTES_MAX: usize = 3 << 20;

/// Why a store did not open or did not answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The disk is full, or the leader or the database is unreachable. Nothing was done. Retry.
    #[error("{0}")]
    Unavailable(String),
    /// The batch may have been stored. Its commands are safe to repeat.
    #[error("{0}{mark}", mark = self.outcome().mark())]
    Unknown(String),
    /// The batch has this many bytes, which is too large. Nothing was done. Split it.
    #[error("batch of {0} bytes exceeds limit {BATCH_BYTES_MAX}")]
    TooLarge(usize),
    /// The configuration is wrong, or the data is damaged or too new. Nothing was done. An operator
    /// must act.
    #[error("{0}")]
    Unusable(String),
    /// The store was closed. Nothing was done.
    #[error("the store is closed")]
    Closed,
}

purlin_core::outcomes!(StoreError {
    Unavailable => NotDone, Retry;
    Unknown => Unknown, SameRequestIdOnly;
    TooLarge | Unusable => NotDone, GiveUp;
    Closed => NotDone, RetryElsewhere(None);
});
