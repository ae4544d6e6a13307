//! Keys and values.

use std::time::Duration;

use bytes::Bytes;
use purlin_consensus::CommandError;

use super::{
    Coordinator, GetResult, Keeper, KvError, Listing, RequestError, Watch, Written, is_foreign,
    lessor::ReleaseTarget, unexpected_reply,
};
use crate::machine::{Command, Coordination, Outcome, Query, QueryResult, Reply, Txn};

/// A key-value store with versions, transactions and watches. Clones refer to the same store.
///
/// Not suited to large or frequently written data. Every write needs a round trip to a majority and
/// a disk flush on each of those members. Every member holds all data in memory. See
/// [`limits`](purlin_services::limits).
///
/// # Guarantees
/// Linearizable: each call takes effect at one point between its start and its end. Without a
/// majority, writes fail and only [`Kv::get_stale`] and [`Kv::scan_stale`] can read. An
/// acknowledged write survives any failure that leaves a majority of the disks intact.
#[derive(Debug, Clone)]
pub struct Kv {
    coordinator: Coordinator,
}

impl Kv {
    pub(super) fn new(coordinator: Coordinator) -> Self {
        Self { coordinator }
    }

    fn check_not_restoring(&self, key: &str) -> Result<(), RequestError> {
        let refusal = self.coordinator.group.key_refusal().filter(|_| is_foreign(key));
        refusal.map_or(Ok(()), |why| Err(CommandError::Restoring(why).into()))
    }

    /// Reads `key` linearizably.
    ///
    /// # Errors
    /// [`KvError::Ask`].
    ///
    /// # Guarantees
    /// Sees every write that was acknowledged before the call began. A node outside the group
    /// forwards the read to the leader.
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    pub async fn get(&self, key: &str) -> Result<GetResult, KvError> {
        self.check_not_restoring(key)?;
        match self.coordinator.query(&Query::Key { key: key.to_owned() }).await? {
            QueryResult::Key { entry, revision } => Ok(GetResult { entry, revision }),
            other => Err(self.coordinator.unexpected_result(&other).into()),
        }
    }

    /// Like [`Kv::get`], but reads locally if this node holds the leader lease. Otherwise falls
    /// back to [`Kv::get`].
    ///
    /// # Errors
    /// As [`Kv::get`].
    ///
    /// # Guarantees
    /// As [`Kv::get`], as long as no two members' monotonic clocks differ in rate by more than a
    /// tenth.
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    pub async fn get_leased(&self, key: &str) -> Result<GetResult, KvError> {
        self.check_not_restoring(key)?;
        match self.coordinator.group.leased(|machine| read_key(machine, key)) {
            Ok(seen) => Ok(seen.into_inner()),
            Err(_) => self.get(key).await,
        }
    }

    /// Reads `key` from this member's local state, which may be stale.
    ///
    /// # Errors
    /// [`KvError::Ask`] if this node is not a member of the group.
    pub fn get_stale(&self, key: &str) -> Result<GetResult, KvError> {
        self.check_not_restoring(key)?;
        Ok(self.coordinator.group.stale(|machine| read_key(machine, key))?.into_inner())
    }

    /// Writes `key` unconditionally.
    ///
    /// # Errors
    /// [`KvError::Ask`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the outcome is unknown.
    pub fn put(
        &self,
        key: &str,
        value: impl Into<Bytes>,
    ) -> impl Future<Output = Result<Written, KvError>> + Send {
        self.put_with(key, value.into(), None, None, None)
    }

    /// Writes `key` if its version is `version`. Version 0 means that the key must be absent.
    ///
    /// # Errors
    /// [`KvError::Conflict`], [`KvError::Ask`].
    ///
    /// # Cancel safety
    /// As [`Kv::put`].
    pub fn put_if(
        &self,
        key: &str,
        value: impl Into<Bytes>,
        version: u64,
    ) -> impl Future<Output = Result<Written, KvError>> + Send {
        self.put_with(key, value.into(), Some(version), None, None)
    }

    /// Writes `key` with options. `if_version` is the version that the key must have. `ttl` expires
    /// the key that long after the write. `lease` is the ID of a lease whose end deletes the key.
    ///
    /// # Errors
    /// [`KvError::Conflict`], [`KvError::Ask`].
    ///
    /// # Cancel safety
    /// As [`Kv::put`].
    pub async fn put_with(
        &self,
        key: &str,
        value: Bytes,
        if_version: Option<u64>,
        ttl: Option<Duration>,
        lease: Option<u64>,
    ) -> Result<Written, KvError> {
        let key = key.to_owned();
        let ttl_ms = ttl.map(millis);
        match self
            .coordinator
            .execute(&Command::Put { key, value, if_version, ttl_ms, lease })
            .await?
        {
            Reply::Written { version, revision } => Ok(Written { version, revision }),
            Reply::Conflict { version, revision } => Err(KvError::Conflict { version, revision }),
            other => Err(unexpected_reply(&other).into()),
        }
    }

    /// Deletes `key`. Returns whether it existed, and the store's revision afterwards.
    ///
    /// # Errors
    /// [`KvError::Conflict`] if the key's version is not `if_version`, [`KvError::Ask`].
    ///
    /// # Cancel safety
    /// As [`Kv::put`].
    pub async fn delete(&self, key: &str, if_version: Option<u64>) -> Result<(bool, u64), KvError> {
        match self.coordinator.execute(&Command::Delete { key: key.to_owned(), if_version }).await?
        {
            Reply::Deleted { was_there, revision } => Ok((was_there, revision)),
            Reply::Conflict { version, revision } => Err(KvError::Conflict { version, revision }),
            other => Err(unexpected_reply(&other).into()),
        }
    }

    /// Runs a transaction. Returns whether its conditions held, the results of the branch that ran,
    /// and the store's revision afterwards.
    ///
    /// # Errors
    /// [`KvError::Ask`].
    ///
    /// # Cancel safety
    /// As [`Kv::put`].
    pub async fn txn(&self, txn: Txn) -> Result<(bool, Vec<Outcome>, u64), KvError> {
        match self.coordinator.execute(&Command::Txn { txn }).await? {
            Reply::Txn { succeeded, outcomes, revision } => Ok((succeeded, outcomes, revision)),
            other => Err(unexpected_reply(&other).into()),
        }
    }

    /// Returns one page of the keys that begin with `prefix`, in order, starting after `after`.
    ///
    /// # Units and limits
    /// A page is limited to `most` keys, to 1,000 keys and to about a megabyte. Each
    /// page is read at one revision. The next page may be read at a later revision.
    ///
    /// # Errors
    /// [`KvError::Ask`].
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    pub async fn scan(
        &self,
        prefix: &str,
        after: Option<&str>,
        most: usize,
    ) -> Result<Listing, KvError> {
        self.check_not_restoring(prefix)?;
        let (prefix, after) = (prefix.to_owned(), after.map(str::to_owned));
        match self.coordinator.query(&Query::Keys { prefix, after, most: most as u64 }).await? {
            QueryResult::Keys(page) => Ok(page),
            other => Err(self.coordinator.unexpected_result(&other).into()),
        }
    }

    /// As [`Kv::scan`], but reads this member's local state, which may be stale.
    ///
    /// # Errors
    /// [`KvError::Ask`] if this node is not a member of the group.
    pub fn scan_stale(
        &self,
        prefix: &str,
        after: Option<&str>,
        most: usize,
    ) -> Result<Listing, KvError> {
        self.check_not_restoring(prefix)?;
        Ok(self.coordinator.group.stale(|machine| machine.scan(prefix, after, most))?.into_inner())
    }

    /// Watches the keys that begin with `prefix` for changes after revision `after`. With `None`,
    /// the watch starts at the current revision.
    ///
    /// # Errors
    /// [`KvError::Ask`].
    #[purlin_macros::compiled_once]
    pub async fn watch(&self, prefix: &str, after: Option<u64>) -> Result<Watch, KvError> {
        let mut feed = self.feed(prefix);
        feed.is_checked = after.is_none();
        let after = match after {
            Some(after) => after,
            None => match self.coordinator.query(&Query::Revision).await? {
                QueryResult::Revision(now) => now,
                other => return Err(self.coordinator.unexpected_result(&other).into()),
            },
        };
        Ok(Watch::new(feed, after))
    }

    /// Returns the [feed](purlin_services::feed) of the keys that begin with `prefix`.
    #[must_use]
    pub fn feed(&self, prefix: &str) -> super::KeyFeed {
        super::KeyFeed::new(self.coordinator.clone(), prefix)
    }

    /// Grants a lease that is renewed until the returned handle is dropped. Use it for keys that
    /// should be deleted when this program ends.
    ///
    /// # Errors
    /// [`KvError::Ask`].
    ///
    /// # Cancel safety
    /// Dropping the future may leave a lease behind, which ends after `ttl`.
    #[purlin_macros::compiled_once]
    pub async fn lease(&self, ttl: Duration, owner: &str) -> Result<KvLease, KvError> {
        self.grant(ttl, owner, ReleaseTarget::Lease).await
    }

    /// As [`Kv::lease`] in a shard. `revoke` ends the lease, which a re-shard may have copied.
    #[doc(hidden)]
    #[purlin_macros::compiled_once]
    pub async fn lease_in_shard(
        &self,
        ttl: Duration,
        owner: &str,
        revoke: super::lessor::Revoke,
    ) -> Result<KvLease, KvError> {
        self.grant(ttl, owner, ReleaseTarget::Copies(revoke)).await
    }

    async fn grant(
        &self,
        ttl: Duration,
        owner: &str,
        target: ReleaseTarget,
    ) -> Result<KvLease, KvError> {
        let requested_at = self.coordinator.clock().continuous();
        let command = Command::Grant { ttl_ms: millis(ttl), owner: owner.to_owned() };
        match self.coordinator.execute(&command).await? {
            Reply::Leased { lease, .. } => {
                let keeper = self.coordinator.keep_lease(lease, requested_at, ttl, target);
                Ok(KvLease { keeper })
            }
            other => Err(unexpected_reply(&other).into()),
        }
    }

    /// Discards the change history up to `revision`. Watches that have not reached it fail with
    /// [`KvError::Compacted`].
    ///
    /// # Errors
    /// [`KvError::Ask`].
    pub async fn compact(&self, revision: u64) -> Result<(), KvError> {
        self.coordinator.execute(&Command::Compact { revision }).await?;
        Ok(())
    }
}

fn read_key(machine: &Coordination, key: &str) -> GetResult {
    GetResult { entry: machine.get(key).cloned(), revision: machine.revision() }
}

pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// An automatically renewed lease for keys. Dropping it revokes the lease and deletes the keys.
#[derive(Debug)]
pub struct KvLease {
    keeper: Keeper,
}

impl KvLease {
    /// Returns the lease ID, for [`Kv::put_with`].
    #[must_use]
    pub fn number(&self) -> u64 {
        self.keeper.lease()
    }

    /// Returns whether the lease is still held, according to the local clock.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.keeper.is_held()
    }

    /// Completes when the lease is considered lost.
    pub async fn lost(&self) {
        self.keeper.lost().await;
    }

    /// Revokes the lease and deletes its keys. Waits up to `within` for the reply.
    pub async fn end(self, within: Duration) {
        self.keeper.end(within).await;
    }
}
