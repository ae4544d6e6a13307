//! Backend-independent traits for keys, locks and elections.
//!
//! Code written against these traits runs on a group of this cluster ([`Coordinator`]) or on an
//! existing etcd (`Etcd`, with the façade crate's `etcd` feature). The traits promise only what
//! both backends guarantee, and one test suite checks both. Shared locks, semaphores, sequences,
//! barriers and stale reads are available only on [`Coordinator`].
//!
//! ```
//! use purlin_raft::{
//!     client::{LockError, LockOptions},
//!     services::{Holding, LockService},
//! };
//!
//! /// Closes the books, on one node at a time. A closer that was paused, and comes back when another has
//! /// begun, writes nothing.
//! async fn close_books(locks: &impl LockService) -> Result<(), LockError> {
//!     let guard = locks.lock("books", LockOptions::default()).await?;
//!     guard.fenced_write("books/closed", "2031").await?;
//!     Ok(())
//! }
//! ```
//!
//! # Three outcomes
//! Every error reports whether the operation may have taken effect: [`KvError::outcome`],
//! [`LockError::outcome`]. On either backend, a write that times out after it was sent is
//! *unknown*.

use std::{future::Future, time::Duration};

use bytes::Bytes;

use crate::{
    client::{
        AskError, Coordinator, Got, Guard, KvError, Leader, Leadership, Listing, LockError,
        LockOptions, Lost, Observer, Watch, Written,
    },
    coordination::{Change, Condition, Operation, Outcome, Relation, Txn},
    error::{CommandError, ReadError},
};

/// Keys and values with revisions, transactions and watches.
///
/// # Units and limits
/// The request size [`limits`](crate::coordination::limits) of a group apply to every backend.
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
    fn get(&self, key: &str) -> impl Future<Output = Result<Got, KvError>> + Send;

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
                other => Err(odd(&other)),
            }
        }
    }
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
        _ => Err(odd(&done)),
    }
}

fn odd(done: &(bool, Vec<Outcome>, u64)) -> KvError {
    CommandError::ReplyLost(format!("{done:?} is no answer to this transaction")).into()
}

/// Named, exclusive locks.
pub trait LockService: Clone + Send + Sync + 'static {
    /// A held lock.
    type Guard: Holding;

    /// Acquires the lock `name` exclusively, waiting in the queue if it is held.
    ///
    /// # Errors
    /// [`LockError`].
    ///
    /// # Guarantees
    /// At most one guard per name is held at a time, provided that the holder checks
    /// [`Holding::is_held`] or works inside [`Holding::run`], and is not paused after the check. To
    /// protect against pauses, use the fencing token, which grows with every grant. Requests are
    /// granted in arrival order.
    ///
    /// # Cancel safety
    /// Dropping the future withdraws the request. At worst it expires after its time to live.
    ///
    /// # Source
    /// Burrows 2006 (Chubby).
    fn lock(
        &self,
        name: &str,
        options: LockOptions,
    ) -> impl Future<Output = Result<Self::Guard, LockError>> + Send;
}

/// Named leader elections.
pub trait ElectionService: Clone + Send + Sync + 'static {
    /// Leadership of an election.
    type Leadership: Holding;
    /// What [`ElectionService::observe`] returns.
    type Observer: Follow<Item = Option<Leader>, Error = AskError>;

    /// Joins the election `name` as a candidate and waits until elected.
    ///
    /// # Errors
    /// [`LockError`].
    ///
    /// # Guarantees
    /// As [`LockService::lock`]. Candidates are elected in the order they joined.
    ///
    /// # Cancel safety
    /// Dropping the future withdraws the candidate; at worst after its time to live.
    fn campaign(
        &self,
        name: &str,
        options: LockOptions,
    ) -> impl Future<Output = Result<Self::Leadership, LockError>> + Send;

    /// Returns the current leader. The read is linearizable.
    ///
    /// # Errors
    /// [`AskError`].
    fn leader(&self, name: &str) -> impl Future<Output = Result<Option<Leader>, AskError>> + Send;

    /// Yields the current leader and then each change. `None` means there is no leader. Of several
    /// changes in quick succession, only the last may be reported.
    fn observe(&self, name: &str) -> Self::Observer;
}

/// A lock or leadership held under a lease. Dropping it releases it.
///
/// The lease is renewed in the background. If it cannot be renewed in time, [`Holding::lost`]
/// completes and [`Holding::is_held`] becomes false before the resource is granted to another
/// client.
pub trait Holding: Send + Sync + 'static {
    /// Returns the fencing token, which is greater than that of every earlier grant. Pass it with
    /// every write to the protected resource, and check it there with
    /// [`Fence`](crate::client::Fence).
    fn token(&self) -> u64;

    /// Returns the lease ID. Pass it to [`Operation::Put`] for keys that should end with the lease.
    fn lease(&self) -> u64;

    /// Returns whether the resource is still held, according to the local monotonic clock.
    fn is_held(&self) -> bool;

    /// Completes when the lease is considered lost. The future may outlive `self`.
    ///
    /// # Cancel safety
    /// Safe.
    fn lost(&self) -> impl Future<Output = ()> + Send + 'static;

    /// Runs `work` while the resource is held. If the lease is lost, `work` is dropped at its
    /// current await point.
    ///
    /// # Errors
    /// [`Lost`]. Requests that `work` already sent may still take effect. If that matters, send
    /// [`Holding::token`] with them.
    ///
    /// # Cancel safety
    /// The same as for `work`. Dropping the future does not release the resource.
    fn run<T>(
        &self,
        work: impl Future<Output = T> + Send,
    ) -> impl Future<Output = Result<T, Lost>> + Send {
        let lost = self.lost();
        async move {
            tokio::select! {
                biased;
                () = lost => Err(Lost),
                done = work => Ok(done),
            }
        }
    }

    /// Writes `key` only if this grant is still held when the write is applied.
    ///
    /// # Errors
    /// [`LockError::Lost`] if the token is stale: nothing was written. [`LockError::Ask`].
    ///
    /// # Guarantees
    /// No write by an earlier holder is accepted after a grant to a later holder, however long any
    /// process is paused.
    ///
    /// # Cancel safety
    /// If the future is dropped, the outcome is unknown.
    fn fenced_write(
        &self,
        key: &str,
        value: impl Into<Bytes> + Send,
    ) -> impl Future<Output = Result<Written, LockError>> + Send;

    /// Unlocks or resigns. Waits up to `within` for the reply. If the release fails, the lease
    /// expires after its time to live.
    fn release(self, within: Duration) -> impl Future<Output = ()> + Send;
}

/// An endless, ordered stream of updates.
pub trait Follow: Send + 'static {
    /// The type of an update.
    type Item;
    /// The error that ends the stream.
    type Error;

    /// Waits for the next update, with no timeout.
    ///
    /// # Errors
    /// Fails if the stream cannot continue without a gap. A lost connection is not an error: the
    /// stream resumes where it stopped.
    ///
    /// # Cancel safety
    /// Safe: the next call returns any change that this call did not.
    fn next(&mut self) -> impl Future<Output = Result<Self::Item, Self::Error>> + Send;
}

impl KvStore for Coordinator {
    type Watch = Watch;

    async fn get(&self, key: &str) -> Result<Got, KvError> {
        self.kv().get(key).await
    }

    async fn txn(&self, txn: Txn) -> Result<(bool, Vec<Outcome>, u64), KvError> {
        self.kv().txn(txn).await
    }

    async fn scan(
        &self,
        prefix: &str,
        after: Option<&str>,
        most: usize,
    ) -> Result<Listing, KvError> {
        self.kv().scan(prefix, after, most).await
    }

    async fn watch(&self, prefix: &str, after: Option<u64>) -> Result<Watch, KvError> {
        self.kv().watch(prefix, after).await
    }
}

impl LockService for Coordinator {
    type Guard = Guard;

    async fn lock(&self, name: &str, options: LockOptions) -> Result<Guard, LockError> {
        self.locks().lock(name, options).await
    }
}

impl ElectionService for Coordinator {
    type Leadership = Leadership;
    type Observer = Observer;

    async fn campaign(&self, name: &str, options: LockOptions) -> Result<Leadership, LockError> {
        self.elections().campaign(name, options).await
    }

    async fn leader(&self, name: &str) -> Result<Option<Leader>, AskError> {
        self.elections().leader(name).await
    }

    fn observe(&self, name: &str) -> Observer {
        self.elections().observe(name)
    }
}

impl Holding for Guard {
    fn token(&self) -> u64 {
        self.token()
    }

    fn lease(&self) -> u64 {
        self.lease()
    }

    fn is_held(&self) -> bool {
        self.is_held()
    }

    fn lost(&self) -> impl Future<Output = ()> + Send + 'static {
        self.lost()
    }

    async fn fenced_write(
        &self,
        key: &str,
        value: impl Into<Bytes> + Send,
    ) -> Result<Written, LockError> {
        self.fenced_write(key, value.into()).await
    }

    async fn release(self, within: Duration) {
        self.release(within).await;
    }
}

impl Holding for Leadership {
    fn token(&self) -> u64 {
        self.token()
    }

    fn lease(&self) -> u64 {
        self.guard().lease()
    }

    fn is_held(&self) -> bool {
        self.is_held()
    }

    fn lost(&self) -> impl Future<Output = ()> + Send + 'static {
        self.lost()
    }

    async fn fenced_write(
        &self,
        key: &str,
        value: impl Into<Bytes> + Send,
    ) -> Result<Written, LockError> {
        self.guard().fenced_write(key, value.into()).await
    }

    async fn release(self, within: Duration) {
        self.resign(within).await;
    }
}

impl Follow for Watch {
    type Item = Change;
    type Error = KvError;

    async fn next(&mut self) -> Result<Change, KvError> {
        self.next().await
    }
}

impl Follow for Observer {
    type Item = Option<Leader>;
    type Error = AskError;

    async fn next(&mut self) -> Result<Option<Leader>, AskError> {
        self.next().await.map_err(|error: ReadError| error.into())
    }
}
