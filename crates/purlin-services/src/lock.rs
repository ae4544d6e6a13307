//! Locks: the [`LockService`] trait, the guard's trait, options and errors.

use std::{future::Future, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;

use crate::{
    error::{ReadError, RequestError},
    kv::Written,
};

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

/// A lock or leadership held under a lease. Dropping it releases it.
///
/// The lease is renewed in the background. If it cannot be renewed in time, [`Holding::lost`]
/// completes and [`Holding::is_held`] becomes false before the resource is granted to another
/// client.
pub trait Holding: Send + Sync + 'static {
    /// Returns the fencing token, which is greater than that of every earlier grant. Pass it with
    /// every write to the protected resource, and check it there with
    /// [`Fence`](crate::fence::Fence).
    fn token(&self) -> u64;

    /// Returns the lease ID. Pass it to [`Put`](crate::kv::Operation::Put) for
    /// keys that should end with the lease.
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
    /// In a generic function that is spawned, pass a `String`, `Vec<u8>` or [`Bytes`] as `value`.
    /// For a string literal there, use [`Holding::fenced_write_boxed`].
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

    /// As [`Holding::fenced_write`], but the future's type does not depend on that of `value`.
    ///
    /// Use it in a generic `async fn` that is spawned. There, `fenced_write` with a string literal
    /// fails to compile with "implementation of `From` is not general enough".
    fn fenced_write_boxed<'a>(
        &'a self,
        key: &'a str,
        value: impl Into<Bytes>,
    ) -> BoxFuture<'a, Result<Written, LockError>> {
        Box::pin(self.fenced_write(key, value.into()))
    }

    /// Unlocks or resigns. Waits up to `within` for the reply. If the release fails, the lease
    /// expires after its time to live.
    fn release(self, within: Duration) -> impl Future<Output = ()> + Send;
}

/// Options for acquiring a lock.
#[derive(Debug, Clone)]
pub struct LockOptions {
    /// The lease's time to live. The lease is renewed five times per `ttl`. A shorter value detects
    /// a failed holder sooner. A longer value loses fewer locks on a slow network. The range is 100
    /// ms to 30 days. The default is 10 s (a guess).
    pub ttl: Duration,
    /// How long to wait in the queue. `None` waits forever, and zero does not wait.
    pub wait: Option<Duration>,
    /// A human-readable name for the holder, at most 256 bytes.
    pub owner: String,
    /// A value that the holder publishes, at most 4 KiB.
    pub value: Bytes,
}

impl Default for LockOptions {
    fn default() -> Self {
        let (owner, value) = (String::new(), Bytes::new());
        Self { ttl: Duration::from_secs(10), wait: None, owner, value }
    }
}

/// Why a lock, permit or leadership is not held.
///
/// If the outcome is unknown, the resource may have been granted anyway. Such a grant lasts until
/// its lease expires.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// Another client holds the resource, and the wait time was zero. Nothing was done.
    #[error("{name:?} is held{}", if owner.is_empty() { String::new() } else { format!(" by {owner}") })]
    Taken {
        /// The name of the resource.
        name: String,
        /// The holder's owner name.
        owner: String,
        /// Time until the holder's lease expires, unless it is renewed.
        ends_in: Duration,
    },
    /// The resource was not granted within the wait time. The request is withdrawn.
    #[error("{name:?} was not granted within {waited:?}")]
    TimedOut {
        /// The name of the resource.
        name: String,
        /// How long the call waited.
        waited: Duration,
    },
    /// The lease was lost, for example while the request waited in the queue.
    #[error(transparent)]
    Lost(#[from] Lost),
    /// The request to the group failed or was refused.
    #[error(transparent)]
    Ask(#[from] RequestError),
}

impl From<ReadError> for LockError {
    fn from(error: ReadError) -> Self {
        Self::Ask(error.into())
    }
}

purlin_core::outcomes!(LockError {
    Taken | TimedOut | Lost => NotDone, Retry;
    Ask(error) => error.outcome(), error.advice();
});

/// The lease has ended or may have ended. Another client may now hold what it protected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the lease is lost: it has ended or could not be renewed in time")]
pub struct Lost;
