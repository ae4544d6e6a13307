//! Keys and values: the [`KvStore`] trait, its data and its errors.

mod entry;
mod txn;

use std::future::Future;

use bytes::Bytes;
use futures_util::future::BoxFuture;

pub use self::{
    entry::{Change, Compacted, Entry, GetResult, Listing, Page, Versioned, Written},
    txn::{Condition, Operation, Outcome, Relation, Txn},
};
use crate::{
    error::{CommandError, ReadError, RequestError},
    follow::Follow,
    validate,
};

/// Keys and values with revisions, transactions and watches.
///
/// # Units and limits
/// The request size [`limits`](crate::limits) of a group apply to every backend.
///
/// # Guarantees
/// Linearizable: each call takes effect at one point between its start and its end. Without a
/// majority, reads and writes fail. An acknowledged write survives any failure that leaves a
/// majority of the disks intact.
pub trait KvStore: Clone + Send + Sync + 'static {
    /// What [`KvStore::watch`] returns.
    type Watch: Follow<Item = Change, Error = KvError>;

    /// Reads `key` linearizably.
    ///
    /// # Errors
    /// [`KvError::Ask`].
    fn get(&self, key: &str) -> impl Future<Output = Result<GetResult, KvError>> + Send;

    /// Runs a transaction. Returns whether its conditions held, the results of the branch that ran,
    /// and the store's revision afterwards.
    ///
    /// # Errors
    /// [`KvError::Ask`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the outcome is unknown.
    fn txn(
        &self,
        txn: Txn,
    ) -> impl Future<Output = Result<(bool, Vec<Outcome>, u64), KvError>> + Send;

    /// Returns up to `most` keys that begin with `prefix`, in order, starting after `after`.
    ///
    /// # Errors
    /// [`KvError::Ask`].
    fn scan(
        &self,
        prefix: &str,
        after: Option<&str>,
        most: usize,
    ) -> impl Future<Output = Result<Listing, KvError>> + Send;

    /// Watches the keys that begin with `prefix` for changes after revision `after`. With `None`,
    /// the watch starts at the current revision.
    ///
    /// # Errors
    /// [`KvError::Ask`].
    fn watch(
        &self,
        prefix: &str,
        after: Option<u64>,
    ) -> impl Future<Output = Result<Self::Watch, KvError>> + Send;

    /// Writes `key` unconditionally.
    ///
    /// # Errors
    /// [`KvError::Ask`].
    ///
    /// # Cancel safety
    /// As [`KvStore::txn`].
    fn put(
        &self,
        key: &str,
        value: impl Into<Bytes> + Send,
    ) -> impl Future<Output = Result<Written, KvError>> + Send {
        let txn = Txn { then: vec![put(key, value.into())], ..Txn::default() };
        async move { written(self.txn(txn).await?) }
    }

    /// Writes `key` if it was last written in revision `modified`, where 0 means that it is absent.
    ///
    /// # Errors
    /// [`KvError::Conflict`], [`KvError::Ask`].
    ///
    /// # Cancel safety
    /// As [`KvStore::txn`].
    fn compare_and_set(
        &self,
        key: &str,
        modified: u64,
        value: impl Into<Bytes> + Send,
    ) -> impl Future<Output = Result<Written, KvError>> + Send {
        let key = key.to_owned();
        let txn = Txn {
            then: vec![put(&key, value.into())],
            otherwise: vec![Operation::Get { key: key.clone() }],
            conditions: vec![Condition::Modified { key, is: Relation::Equal, than: modified }],
        };
        async move { written(self.txn(txn).await?) }
    }

    /// As [`KvStore::put`], but the future's type does not depend on that of `value`.
    ///
    /// Use it in a generic `async fn` that is spawned. There, `put` with a string literal
    /// fails to compile with "implementation of `From` is not general enough".
    fn put_boxed<'a>(
        &'a self,
        key: &'a str,
        value: impl Into<Bytes>,
    ) -> BoxFuture<'a, Result<Written, KvError>> {
        Box::pin(self.put(key, value.into()))
    }

    /// As [`KvStore::compare_and_set`], but the future's type does not depend on that of `value`.
    ///
    /// Use it in a generic `async fn` that is spawned. There, `compare_and_set` with a string
    /// literal fails to compile with "implementation of `From` is not general enough".
    fn compare_and_set_boxed<'a>(
        &'a self,
        key: &'a str,
        modified: u64,
        value: impl Into<Bytes>,
    ) -> BoxFuture<'a, Result<Written, KvError>> {
        Box::pin(self.compare_and_set(key, modified, value.into()))
    }

    /// Deletes `key` and returns whether it existed.
    ///
    /// # Errors
    /// [`KvError::Ask`].
    ///
    /// # Cancel safety
    /// As [`KvStore::txn`].
    fn delete(&self, key: &str) -> impl Future<Output = Result<bool, KvError>> + Send {
        let txn = Txn { then: vec![Operation::Delete { key: key.to_owned() }], ..Txn::default() };
        async move {
            match self.txn(txn).await? {
                (_, outcomes, _) if outcomes == [Outcome::Deleted(true)] => Ok(true),
                (_, outcomes, _) if outcomes == [Outcome::Deleted(false)] => Ok(false),
                other => Err(unexpected_reply(&other)),
            }
        }
    }
}

/// Why a key was not read or written.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KvError {
    /// The key does not have the expected version. Nothing was done.
    #[error("version conflict: the key is at version {version}")]
    Conflict {
        /// The key's actual version, or 0 if it is absent.
        version: u64,
        /// The store's revision.
        revision: u64,
    },
    /// The requested changes have been compacted.
    #[error(transparent)]
    Compacted(#[from] Compacted),
    /// The request to the group failed or was refused.
    #[error(transparent)]
    Ask(#[from] RequestError),
}

impl From<CommandError> for KvError {
    fn from(error: CommandError) -> Self {
        Self::Ask(error.into())
    }
}

impl From<ReadError> for KvError {
    fn from(error: ReadError) -> Self {
        Self::Ask(error.into())
    }
}

purlin_core::outcomes!(KvError {
    // The caller must read the current state before it tries again.
    Conflict | Compacted => NotDone, GiveUp;
    Ask(error) => error.outcome(), error.advice();
});

/// Borrows text or bytes as a key. Every method takes its key as `&str`, because keys are UTF-8.
///
/// ```
/// # mod purlin { pub use purlin_services as services; }
/// use purlin::services::kv::as_key;
///
/// assert_eq!(as_key(b"orders/7"), Ok("orders/7"));
/// assert!(as_key(b"\xff").is_err());
/// ```
///
/// # Errors
/// [`KvError::Ask`] with a refusal if `key` is not valid UTF-8.
pub fn as_key(key: &(impl AsRef<[u8]> + ?Sized)) -> Result<&str, KvError> {
    let key = key.as_ref();
    str::from_utf8(key).map_err(|_invalid| {
        let refused = validate::malformed("key", key.escape_ascii(), "is not valid UTF-8");
        CommandError::from(refused).into()
    })
}

fn put(key: &str, value: Bytes) -> Operation {
    Operation::Put { key: key.to_owned(), value, ttl_ms: None, lease: None }
}

/// Interprets the result of a transaction that writes a key, or reads it on a conflict.
fn written(done: (bool, Vec<Outcome>, u64)) -> Result<Written, KvError> {
    let (_, outcomes, revision) = &done;
    match outcomes.as_slice() {
        [Outcome::Written(version)] => Ok(Written { version: *version, revision: *revision }),
        [Outcome::Got(entry)] => {
            let version = entry.as_ref().map_or(0, |entry| entry.version);
            Err(KvError::Conflict { version, revision: *revision })
        }
        _ => Err(unexpected_reply(&done)),
    }
}

fn unexpected_reply(done: &(bool, Vec<Outcome>, u64)) -> KvError {
    CommandError::ReplyLost(format!("unexpected transaction result {done:?}")).into()
}
