//! Leader elections: the [`ElectionService`] trait.

use std::future::Future;

use bytes::Bytes;

use crate::{
    error::AskError,
    follow::Follow,
    lock::{Holding, LockError, LockOptions},
};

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
    /// As [`LockService::lock`](crate::LockService::lock).
    /// Candidates are elected in the order they joined.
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

/// The leader of an election.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leader {
    /// The leader's fencing token, greater than that of every earlier leader.
    pub token: u64,
    /// The leader's owner name.
    pub owner: String,
    /// The value that the leader publishes.
    pub value: Bytes,
}
