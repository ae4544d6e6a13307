//! The errors of tables.

use purlin_backend::StoreError;
use serde::{Deserialize, Serialize};

/// Why an operation on tables failed. Only [`TableError::Store`] can have an unknown outcome. After any
/// other error, nothing was written.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TableError {
    /// An argument or a row is invalid. Correct it.
    #[error("{0}")]
    Invalid(String),
    /// An argument exceeds one of the [limits](crate::limits). Split it.
    #[error("{0}")]
    TooLarge(String),
    /// The table or the index does not exist.
    #[error("{0}")]
    NotFound(String),
    /// Another row has the same value in a unique index.
    #[error("{0}")]
    Duplicate(String),
    /// The row does not have the revision that the write expected. Read it, and decide again.
    #[error("the row {key} of {table} {}", mismatch(*expected, *actual))]
    #[non_exhaustive]
    Mismatch {
        /// The name of the table.
        table: String,
        /// The key, as JSON.
        key: String,
        /// The expected revision, or 0 for a missing row.
        expected: u64,
        /// The row's revision, or 0 if it does not exist.
        actual: u64,
    },
    /// Newer code has written the row, so this code can neither read nor replace it. Deploy that code.
    #[error("{0}")]
    NewerVersion(String),
    /// A stored row does not decode as its Rust type. Add an upgrade, or correct the row.
    #[error("{0}")]
    Undecodable(String),
    /// No index narrows the query. Add one, or allow a scan.
    #[error("{0}")]
    NeedsScan(String),
    /// The index is being built, or its build has stopped. The text says which.
    #[error("{0}")]
    IndexNotReady(String),
    /// A transaction has used tables of two groups. Keep tables that change together in one group.
    #[error("{0}")]
    CrossGroup(String),
    /// A greater fencing token has been used, so the caller has lost its lock or lease. Stop.
    #[error("fencing token {token} of {name} is stale: token {newest} has been used")]
    #[non_exhaustive]
    Fenced {
        /// The name of the resource.
        name: String,
        /// The caller's token.
        token: u64,
        /// The greatest token so far.
        newest: u64,
    },
    /// A transaction did not reach its commit within its time limit. It is safe to repeat.
    #[error("{0}")]
    TimedOut(String),
    /// The changes after a watch's revision are not kept. Read the table again, and watch from the
    /// revision of the first page.
    #[error("the changes after revision {0} are not available: read the table again")]
    Gap(u64),
    /// The store did not answer. After an unknown outcome, read before you repeat the write.
    #[error(transparent)]
    Store(#[from] StoreError),
}

purlin_core::outcomes!(TableError {
    Invalid | TooLarge | NotFound | Duplicate | Mismatch | NewerVersion | Undecodable | NeedsScan
        | IndexNotReady | CrossGroup | Fenced | Gap => NotDone, GiveUp;
    TimedOut => NotDone, Retry;
    Store(error) => error.outcome(), error.advice();
});

fn mismatch(expected: u64, actual: u64) -> String {
    match (expected, actual) {
        (0, _) => format!("exists, with revision {actual}"),
        (_, 0) => format!("does not exist, but revision {expected} was expected"),
        _ => format!("has revision {actual}, but {expected} was expected"),
    }
}

/// An error of the machine. Sessions store replies, so add variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Rejection {
    Invalid(String),
    TooLarge(String),
    NotFound(String),
    Duplicate(String),
    NewerVersion(String),
    NeedsScan(String),
    IndexNotReady(String),
    Gap(u64),
}

impl From<Rejection> for TableError {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::Invalid(why) => Self::Invalid(why),
            Rejection::TooLarge(why) => Self::TooLarge(why),
            Rejection::NotFound(why) => Self::NotFound(why),
            Rejection::Duplicate(why) => Self::Duplicate(why),
            Rejection::NewerVersion(why) => Self::NewerVersion(why),
            Rejection::NeedsScan(why) => Self::NeedsScan(why),
            Rejection::IndexNotReady(why) => Self::IndexNotReady(why),
            Rejection::Gap(after) => Self::Gap(after),
        }
    }
}

impl TableError {
    /// The error for an answer that this release cannot decode.
    pub(crate) fn unreadable() -> Self {
        let text = "cannot decode the answer of a member: upgrade this node";
        StoreError::Unusable(text.to_owned()).into()
    }
}
