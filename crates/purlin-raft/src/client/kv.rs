//! Keys and values.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use purlin_core::{Advice, Outcome as Ended};

use super::{
    AskError, Coordinator,
    keeper::{Ends, Keeper},
    odd,
};
use crate::{
    coordination::{
        Answer, Change, Command, Compacted, Entry, Outcome, Page, Question, Reply, Txn, limits,
    },
    error::{CommandError, ReadError},
};

/// A key-value store with versions, transactions and watches. Clones refer to the same store.
///
/// Not suited to large or frequently written data. Every write needs a round trip to a majority and
/// a disk flush on each of those members. Every member holds all data in memory. See [`limits`].
///
/// # Guarantees
/// Linearizable: each call takes effect at one point between its start and its end. Without a
/// majority, writes fail and only [`Kv::get_stale`] and [`Kv::scan_stale`] can read. An
/// acknowledged write survives any failure that leaves a majority of the disks intact.
#[derive(Debug, Clone)]
pub struct Kv {
    on: Coordinator,
}

/// The result of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Written {
    /// The key's version now.
    pub version: u64,
    /// The store's revision now.
    pub revision: u64,
}

/// The result of reading a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Got {
    /// The key's entry; `None` when it is absent.
    pub entry: Option<Entry>,
    /// The store's revision at the time of the read. A watch from this revision misses no change.
    pub revision: u64,
}

/// A page of keys, all read at the same revision.
pub type Listing = Page;

/// Why a key was not read or written.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KvError {
    /// The key does not have the expected version. Nothing was done.
    #[error("the key is in version {version}, not in the one asked for")]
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
    Ask(#[from] AskError),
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

impl KvError {
    /// Returns whether the operation may have taken effect.
    #[must_use]
    pub fn outcome(&self) -> Ended {
        match self {
            Self::Conflict { .. } | Self::Compacted(_) => Ended::NotDone,
            Self::Ask(error) => error.outcome(),
        }
    }

    /// Returns what the caller should do next.
    #[must_use]
    pub fn advice(&self) -> Advice {
        match self {
            // The caller must read the current state before it tries again.
            Self::Conflict { .. } | Self::Compacted(_) => Advice::GiveUp,
            Self::Ask(error) => error.advice(),
        }
    }
}

impl Kv {
    pub(super) fn new(on: Coordinator) -> Self {
        Self { on }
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
    pub async fn get(&self, key: &str) -> Result<Got, KvError> {
        match self.on.look(&Question::Key { key: key.to_owned() }).await? {
            Answer::Key { entry, revision } => Ok(Got { entry, revision }),
            other => Err(self.on.odd_answer(&other).into()),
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
    pub async fn get_leased(&self, key: &str) -> Result<Got, KvError> {
        match self.on.group.leased(|machine| got(machine, key)) {
            Ok(seen) => Ok(seen.into_inner()),
            Err(_) => self.get(key).await,
        }
    }

    /// Reads `key` from this member's local state, which may be stale.
    ///
    /// # Errors
    /// [`KvError::Ask`] if this node is not a member of the group.
    pub fn get_stale(&self, key: &str) -> Result<Got, KvError> {
        Ok(self.on.group.stale(|machine| got(machine, key))?.into_inner())
    }

    /// Writes `key` unconditionally.
    ///
    /// # Errors
    /// [`KvError::Ask`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the outcome is unknown.
    pub async fn put(&self, key: &str, value: impl Into<Bytes>) -> Result<Written, KvError> {
        self.put_with(key, value.into(), None, None, None).await
    }

    /// Writes `key` if its version is `version`. Version 0 means that the key must be absent.
    ///
    /// # Errors
    /// [`KvError::Conflict`], [`KvError::Ask`].
    ///
    /// # Cancel safety
    /// As [`Kv::put`].
    pub async fn put_if(
        &self,
        key: &str,
        value: impl Into<Bytes>,
        version: u64,
    ) -> Result<Written, KvError> {
        self.put_with(key, value.into(), Some(version), None, None).await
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
        match self.on.ask(&Command::Put { key, value, if_version, ttl_ms, lease }).await? {
            Reply::Written { version, revision } => Ok(Written { version, revision }),
            Reply::Conflict { version, revision } => Err(KvError::Conflict { version, revision }),
            other => Err(odd(&other).into()),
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
        match self.on.ask(&Command::Delete { key: key.to_owned(), if_version }).await? {
            Reply::Deleted { was_there, revision } => Ok((was_there, revision)),
            Reply::Conflict { version, revision } => Err(KvError::Conflict { version, revision }),
            other => Err(odd(&other).into()),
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
        match self.on.ask(&Command::Txn { txn }).await? {
            Reply::Txn { succeeded, outcomes, revision } => Ok((succeeded, outcomes, revision)),
            other => Err(odd(&other).into()),
        }
    }

    /// Returns one page of the keys that begin with `prefix`, in order, starting after `after`.
    ///
    /// # Units and limits
    /// A page is limited to `most` keys, to [`limits::PAGE_MAX`] keys and to about a megabyte. Each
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
        let (prefix, after) = (prefix.to_owned(), after.map(str::to_owned));
        match self.on.look(&Question::Keys { prefix, after, most: most as u64 }).await? {
            Answer::Keys(page) => Ok(page),
            other => Err(self.on.odd_answer(&other).into()),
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
        Ok(self.on.group.stale(|machine| machine.scan(prefix, after, most))?.into_inner())
    }

    /// Watches the keys that begin with `prefix` for changes after revision `after`. With `None`,
    /// the watch starts at the current revision.
    ///
    /// # Errors
    /// [`KvError::Ask`].
    pub async fn watch(&self, prefix: &str, after: Option<u64>) -> Result<Watch, KvError> {
        let after = match after {
            Some(after) => after,
            None => match self.on.look(&Question::Revision).await? {
                Answer::Revision(now) => now,
                other => return Err(self.on.odd_answer(&other).into()),
            },
        };
        let (prefix, on) = (prefix.to_owned(), self.on.clone());
        Ok(Watch { on, prefix, after, seen: 0, ready: VecDeque::new() })
    }

    /// Grants a lease that is renewed until the returned handle is dropped. Use it for keys that
    /// should be deleted when this program ends.
    ///
    /// # Errors
    /// [`KvError::Ask`].
    ///
    /// # Cancel safety
    /// Dropping the future may leave a lease behind, which ends after `ttl`.
    pub async fn lease(&self, ttl: Duration, owner: &str) -> Result<KvLease, KvError> {
        let asked = self.on.clock().continuous();
        let command = Command::Grant { ttl_ms: millis(ttl), owner: owner.to_owned() };
        match self.on.ask(&command).await? {
            Reply::Leased { lease, .. } => {
                let keeper = Keeper::of_group(&self.on, lease, asked, ttl, Ends::Lease);
                Ok(KvLease { keeper })
            }
            other => Err(odd(&other).into()),
        }
    }

    /// Discards the change history up to `revision`. Watches that have not reached it fail with
    /// [`KvError::Compacted`].
    ///
    /// # Errors
    /// [`KvError::Ask`].
    pub async fn compact(&self, revision: u64) -> Result<(), KvError> {
        self.on.ask(&Command::Compact { revision }).await?;
        Ok(())
    }
}

fn got(machine: &crate::coordination::Coordination, key: &str) -> Got {
    Got { entry: machine.get(key).cloned(), revision: machine.revision() }
}

pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// An ordered, gap-free stream of key changes.
#[derive(Debug)]
pub struct Watch {
    on: Coordinator,
    prefix: String,
    after: u64,
    /// The log index of the last answer from another node.
    seen: u64,
    ready: VecDeque<Change>,
}

impl Watch {
    /// Waits for the next change, with no timeout.
    ///
    /// # Errors
    /// [`KvError::Compacted`] when this watch fell so far behind that changes are no longer kept:
    /// read the keys again and watch from there. [`KvError::Ask`].
    ///
    /// # Guarantees
    /// Returns each change once, in revision order, as soon as this member has applied it. A node
    /// outside the group reads from a member. On the minority side the watch blocks until the
    /// partition heals, then delivers all missed changes.
    ///
    /// # Cancel safety
    /// Safe: the next call returns any change that this call did not.
    pub async fn next(&mut self) -> Result<Change, KvError> {
        loop {
            if let Some(change) = self.ready.pop_front() {
                return Ok(change);
            }
            let (after, prefix) = (self.after, self.prefix.as_str());
            let seen = self.on.group.stale(|machine| {
                machine.changes(after, prefix, limits::PAGE_MAX).map(|found| {
                    let is_new = found.through > after && found.through <= machine.revision();
                    (found, is_new)
                })
            });
            let seen = match seen {
                Err(ReadError::NotMember { .. }) => {
                    self.look_elsewhere().await?;
                    continue;
                }
                seen => seen?,
            };
            let index = seen.index;
            let (found, is_new) = seen.into_inner()?;
            self.after = found.through;
            self.ready.extend(found.changes);
            if self.ready.is_empty() && !is_new {
                match self.on.group.applied_after(index).await {
                    // If this node has left the group, the next iteration asks a member.
                    Ok(_) | Err(ReadError::NotMember { .. }) => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
    }

    /// Fetches the next changes from a member of the group.
    async fn look_elsewhere(&mut self) -> Result<(), KvError> {
        let question = Question::Changes { after: self.after, prefix: self.prefix.clone() };
        match self.on.news(&question, &mut self.seen).await? {
            Answer::Changes { changes, through } => {
                self.after = self.after.max(through);
                self.ready.extend(changes);
                Ok(())
            }
            Answer::Compacted(compacted) => Err(Compacted { compacted }.into()),
            other => Err(self.on.odd_answer(&other).into()),
        }
    }

    /// Returns all watched changes of the next revision, so a transaction's changes arrive
    /// together. Do not mix with [`Watch::next`], which may consume only part of a revision.
    ///
    /// # Errors
    /// As [`Watch::next`].
    ///
    /// # Cancel safety
    /// As [`Watch::next`].
    pub async fn next_revision(&mut self) -> Result<Vec<Change>, KvError> {
        let first = self.next().await?;
        let revision = first.revision;
        let mut changes = vec![first];
        while self.ready.front().is_some_and(|change| change.revision == revision) {
            changes.extend(self.ready.pop_front());
        }
        Ok(changes)
    }

    /// Returns the revision from which a new watch can resume without missing a change.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.ready.front().map_or(self.after, |change| change.revision.saturating_sub(1))
    }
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
