//! Keys and values with versions, revisions and transactions.
//!
//! Every write creates a new *revision* of the whole store. Each key has a *version* that starts at
//! 1 whenever the key is created. A condition on either makes a read-modify-write atomic.
//!
//! # Source
//! etcd's data model (revision, version, compare-then-else, watch with compaction); Chubby's
//! sequencers for a write that holds only while a lock is held.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use bytes::Bytes;
use minicbor::{Decode, Encode};

use super::{
    history::{Change, Changes, Compacted, History, Versioned},
    leases::Leases,
    limits,
    locks::{Claims, Resource},
};
use crate::machine::{LogTime, Refused};

/// A key's value and metadata.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Entry {
    /// The value.
    #[cbor(n(0), with = "crate::hosted::blob")]
    pub value: Bytes,
    /// 1 when the key is created, incremented by each later write.
    #[n(1)]
    pub version: u64,
    /// The revision at which the key was created.
    #[n(2)]
    pub created: u64,
    /// The revision of the last write.
    #[n(3)]
    pub modified: u64,
    /// The lease whose end deletes the key.
    #[n(4)]
    pub lease: Option<u64>,
    /// When the key expires, on the group's clock.
    #[n(5)]
    pub until: Option<LogTime>,
}

/// One operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Operation {
    /// Reads a key.
    #[n(0)]
    Get {
        /// The key to read.
        #[n(0)]
        key: String,
    },
    /// Writes a key.
    #[n(1)]
    Put {
        /// The key to write.
        #[n(0)]
        key: String,
        /// The new value.
        #[cbor(n(1), with = "crate::hosted::blob")]
        value: Bytes,
        /// The key's time to live in milliseconds. Cannot be combined with `lease`.
        #[n(2)]
        ttl_ms: Option<u64>,
        /// The lease whose end deletes the key.
        #[n(3)]
        lease: Option<u64>,
    },
    /// Removes a key, if it is there.
    #[n(2)]
    Delete {
        /// The key to delete.
        #[n(0)]
        key: String,
    },
}

/// A condition that selects the branch of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Condition {
    /// Compares the key's version with a number. An absent key has version 0.
    #[n(0)]
    Version {
        /// The key to test.
        #[n(0)]
        key: String,
        /// The comparison operator.
        #[n(1)]
        is: Relation,
        /// The version to compare with.
        #[n(2)]
        than: u64,
    },
    /// Compares the revision of the key's last write with a number. It is 0 for an absent key.
    #[n(1)]
    Modified {
        /// The key to test.
        #[n(0)]
        key: String,
        /// The comparison operator.
        #[n(1)]
        is: Relation,
        /// The revision to compare with.
        #[n(2)]
        than: u64,
    },
    /// Compares the key's value byte by byte. For an absent key only `NotEqual` holds.
    #[n(2)]
    Value {
        /// The key to test.
        #[n(0)]
        key: String,
        /// The comparison operator.
        #[n(1)]
        is: Relation,
        /// The value to compare with.
        #[cbor(n(2), with = "crate::hosted::blob")]
        than: Bytes,
    },
    /// Holds if the grant with this fencing token is still held. A stale token fails.
    #[n(3)]
    Held {
        /// The granted resource.
        #[n(0)]
        resource: Resource,
        /// The token of the grant.
        #[n(1)]
        token: u64,
    },
}

/// A comparison operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum Relation {
    /// The operands are equal.
    #[n(0)]
    Equal,
    /// The operands differ.
    #[n(1)]
    NotEqual,
    /// The stored operand is less than the given one.
    #[n(2)]
    Less,
    /// The stored operand is greater than the given one.
    #[n(3)]
    Greater,
}

impl Relation {
    fn holds<T: Ord + ?Sized>(self, one: &T, other: &T) -> bool {
        match self {
            Self::Equal => one == other,
            Self::NotEqual => one != other,
            Self::Less => one < other,
            Self::Greater => one > other,
        }
    }
}

/// A transaction. Runs `then` if all conditions hold and `otherwise` if not, in one revision.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Txn {
    /// The conditions, which must all hold. An empty list always holds.
    #[n(0)]
    pub conditions: Vec<Condition>,
    /// The operations to run if all conditions hold. A branch may write each key only once.
    #[n(1)]
    pub then: Vec<Operation>,
    /// The operations to run if any condition fails.
    #[n(2)]
    pub otherwise: Vec<Operation>,
}

/// The result of one operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Outcome {
    /// What was read, as it was before the transaction; `None` for an absent key.
    #[n(0)]
    Got(#[n(0)] Option<Entry>),
    /// The key was written. Contains its new version.
    #[n(1)]
    Written(#[n(0)] u64),
    /// The key was deleted. Contains whether it existed.
    #[n(2)]
    Deleted(#[n(0)] bool),
}

/// One page of an ordered key listing.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Page {
    /// The keys with their values.
    #[n(0)]
    pub entries: Vec<(String, Entry)>,
    /// Whether more keys follow this page.
    #[n(1)]
    pub has_more: bool,
    /// The revision at which this page was read. The next page may have a later revision.
    #[n(2)]
    pub revision: u64,
    /// The group's time when the last command was applied.
    #[n(3)]
    pub now: LogTime,
}

impl Txn {
    /// Runs the checks that do not need the state.
    pub(super) fn check(&self) -> Result<(), Refused> {
        let parts = limits::TXN_PARTS_MAX as u64;
        limits::at_most("conditions", self.conditions.len() as u64, parts)?;
        for condition in &self.conditions {
            match condition {
                Condition::Version { key, .. }
                | Condition::Modified { key, .. }
                | Condition::Value { key, .. } => limits::key(key)?,
                Condition::Held { resource, .. } => resource.check()?,
            }
        }
        for (branch, name) in [(&self.then, "then"), (&self.otherwise, "otherwise")] {
            limits::at_most(&format!("operations of `{name}`"), branch.len() as u64, parts)?;
            let mut written = BTreeSet::new();
            for operation in branch {
                operation.check()?;
                if let Some(key) = operation.writes()
                    && !written.insert(key)
                {
                    return Err(limits::malformed("key", key, "is written twice in one branch"));
                }
            }
        }
        Ok(())
    }
}

impl Operation {
    fn check(&self) -> Result<(), Refused> {
        match self {
            Self::Get { key } | Self::Delete { key } => limits::key(key),
            Self::Put { key, value, ttl_ms, lease } => {
                limits::key(key)?;
                let most = limits::VALUE_BYTES_MAX as u64;
                limits::at_most("bytes of the value", value.len() as u64, most)?;
                if ttl_ms.is_some() && lease.is_some() {
                    return Err(limits::malformed("key", key, "has a ttl and a lease: choose one"));
                }
                ttl_ms.map_or(Ok(()), limits::ttl)
            }
        }
    }

    fn writes(&self) -> Option<&str> {
        match self {
            Self::Get { .. } => None,
            Self::Put { key, .. } | Self::Delete { key } => Some(key),
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Kv {
    entries: BTreeMap<String, Entry>,
    bytes: u64,
    revision: u64,
    ends: BTreeSet<(LogTime, String)>,
    history: History,
}

fn bytes_of(key: &str, value: &Bytes) -> u64 {
    (key.len() + value.len()) as u64
}

impl Kv {
    pub(super) fn revision(&self) -> u64 {
        self.revision
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn compacted(&self) -> u64 {
        self.history.compacted()
    }

    pub(super) fn get(&self, key: &str) -> Option<&Entry> {
        self.entries.get(key)
    }

    pub(super) fn version(&self, key: &str) -> u64 {
        self.get(key).map_or(0, |entry| entry.version)
    }

    pub(super) fn scan(
        &self,
        prefix: &str,
        after: Option<&str>,
        most: usize,
        now: LogTime,
    ) -> Page {
        let from = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            _ => Bound::Included(prefix),
        };
        let most = most.clamp(1, limits::PAGE_MAX);
        let mut behind = self
            .entries
            .range::<str, _>((from, Bound::Unbounded))
            .take_while(|(key, _)| key.starts_with(prefix));
        let mut entries = Vec::new();
        let mut bytes = 0;
        while entries.len() < most && bytes < limits::VALUE_BYTES_MAX as u64 {
            let Some((key, entry)) = behind.next() else {
                break;
            };
            bytes += bytes_of(key, &entry.value);
            entries.push((key.clone(), entry.clone()));
        }
        Page { entries, has_more: behind.next().is_some(), revision: self.revision, now }
    }

    pub(super) fn changes(
        &self,
        after: u64,
        prefix: &str,
        most: usize,
    ) -> Result<Changes, Compacted> {
        self.history.behind(after, prefix, most.clamp(1, limits::PAGE_MAX), self.revision)
    }

    fn holds(&self, condition: &Condition, claims: &Claims) -> bool {
        match condition {
            Condition::Version { key, is, than } => is.holds(&self.version(key), than),
            Condition::Modified { key, is, than } => {
                is.holds(&self.get(key).map_or(0, |entry| entry.modified), than)
            }
            Condition::Value { key, is, than } => match self.get(key) {
                Some(entry) => is.holds(&entry.value, than),
                None => *is == Relation::NotEqual,
            },
            Condition::Held { resource, token } => claims.is_held(resource, *token),
        }
    }

    /// Checks the leases and limits for all `operations` before any of them runs.
    fn check_room(&self, operations: &[Operation], leases: &Leases) -> Result<(), Refused> {
        let (mut bytes, mut keys) = (self.bytes, self.entries.len() as u64);
        let (mut freed, mut gone) = (0, 0);
        // Several operations may attach keys to the same lease.
        let mut attached: BTreeMap<u64, u64> = BTreeMap::new();
        for operation in operations {
            let Some(key) = operation.writes() else {
                continue;
            };
            let old = self.get(key);
            freed += old.map_or(0, |entry| bytes_of(key, &entry.value));
            gone += u64::from(old.is_some());
            let Operation::Put { value, lease, .. } = operation else {
                continue;
            };
            bytes += bytes_of(key, value);
            keys += 1;
            if let Some(lease) = lease {
                let Some(many) = leases.keys_of(*lease) else {
                    return Err(limits::malformed("lease", lease, "is over, or never was"));
                };
                let more = attached.entry(*lease).or_default();
                *more += 1;
                let all = many as u64 + *more;
                limits::room("keys of the lease", all, limits::LEASE_KEYS_MAX as u64)?;
            }
        }
        let read = operations.iter().map(|operation| match operation {
            Operation::Get { key } => self.get(key).map_or(0, |entry| entry.value.len() as u64),
            Operation::Put { .. } | Operation::Delete { .. } => 0,
        });
        limits::at_most("bytes read at once", read.sum(), limits::TXN_READ_BYTES_MAX)?;
        limits::room("bytes of all keys and values", bytes - freed, limits::KV_BYTES_MAX)?;
        limits::room("keys", keys - gone, limits::KEYS_MAX as u64)
    }

    /// Runs a transaction. Returns whether the conditions held, and the operations' results. A
    /// refused transaction changes nothing.
    pub(super) fn txn(
        &mut self,
        txn: &Txn,
        now: LogTime,
        claims: &Claims,
        leases: &mut Leases,
    ) -> Result<(bool, Vec<Outcome>), Refused> {
        let succeeded = txn.conditions.iter().all(|condition| self.holds(condition, claims));
        let operations = if succeeded { &txn.then } else { &txn.otherwise };
        self.check_room(operations, leases)?;
        // Reads see the state before the transaction, so they come first.
        let mut outcomes: Vec<Option<Outcome>> = operations
            .iter()
            .map(|operation| match operation {
                Operation::Get { key } => Some(Outcome::Got(self.get(key).cloned())),
                Operation::Put { .. } | Operation::Delete { .. } => None,
            })
            .collect();
        let revision = self.revision + 1;
        for (operation, outcome) in operations.iter().zip(&mut outcomes) {
            match operation {
                Operation::Get { .. } => {}
                Operation::Put { key, value, ttl_ms, lease } => {
                    let until = ttl_ms.map(|ms| now.after(std::time::Duration::from_millis(ms)));
                    let version = self.put(revision, key, value.clone(), until, *lease, leases);
                    *outcome = Some(Outcome::Written(version));
                }
                Operation::Delete { key } => {
                    *outcome = Some(Outcome::Deleted(self.remove(revision, key, leases)));
                }
            }
        }
        self.history.trim();
        Ok((succeeded, outcomes.into_iter().flatten().collect()))
    }

    fn put(
        &mut self,
        revision: u64,
        key: &str,
        value: Bytes,
        until: Option<LogTime>,
        lease: Option<u64>,
        leases: &mut Leases,
    ) -> u64 {
        let old = self.entries.get(key);
        let version = old.map_or(1, |old| old.version + 1);
        let created = old.map_or(revision, |old| old.created);
        self.detach(key, leases);
        let entry =
            Entry { value: value.clone(), version, created, modified: revision, lease, until };
        self.insert(key.to_owned(), entry);
        if let Some(lease) = lease {
            leases.attach_key(lease, key);
        }
        self.changed(revision, key, Some(Versioned { value, version }));
        version
    }

    fn remove(&mut self, revision: u64, key: &str, leases: &mut Leases) -> bool {
        let there = self.detach(key, leases);
        if there {
            self.changed(revision, key, None);
        }
        there
    }

    /// Removes a key from the map, its lease and the expiry index. Returns whether it existed.
    fn detach(&mut self, key: &str, leases: &mut Leases) -> bool {
        let Some((key, entry)) = self.entries.remove_entry(key) else {
            return false;
        };
        self.bytes -= bytes_of(&key, &entry.value);
        if let Some(lease) = entry.lease {
            leases.detach_key(lease, &key);
        }
        if let Some(until) = entry.until {
            self.ends.remove(&(until, key));
        }
        true
    }

    pub(super) fn insert(&mut self, key: String, entry: Entry) {
        self.bytes += bytes_of(&key, &entry.value);
        if let Some(until) = entry.until {
            self.ends.insert((until, key.clone()));
        }
        self.entries.insert(key, entry);
    }

    fn changed(&mut self, revision: u64, key: &str, value: Option<Versioned>) {
        self.revision = revision;
        self.history.push(Change { revision, key: key.to_owned(), value });
    }

    /// Removes the keys of a lease that ended, in one revision.
    pub(super) fn remove_all(&mut self, keys: &BTreeSet<String>, leases: &mut Leases) {
        let revision = self.revision + 1;
        for key in keys {
            self.remove(revision, key, leases);
        }
        self.history.trim();
    }

    pub(super) fn next_end(&self) -> Option<LogTime> {
        self.ends.first().map(|(until, _)| *until)
    }

    /// Removes up to `most` expired keys in one revision and returns their count.
    pub(super) fn expire(&mut self, now: LogTime, most: usize, leases: &mut Leases) -> usize {
        let due = self.ends.iter().take(most).take_while(|(until, _)| *until <= now);
        let keys: BTreeSet<String> = due.map(|(_, key)| key.clone()).collect();
        self.remove_all(&keys, leases);
        keys.len()
    }

    /// Discards the changes up to `revision`, which must not exceed the current revision.
    pub(super) fn compact(&mut self, revision: u64) -> Result<(), Refused> {
        limits::at_most("revision", revision, self.revision)?;
        self.history.compact(revision);
        Ok(())
    }

    pub(super) fn entries(&self) -> impl ExactSizeIterator<Item = (String, Entry)> {
        self.entries.iter().map(|(key, entry)| (key.clone(), entry.clone()))
    }

    pub(super) fn history(&self) -> &History {
        &self.history
    }

    /// An empty store at a revision, to be filled from a snapshot.
    pub(super) fn at(revision: u64, compacted: u64) -> Self {
        Self { revision, history: History::new(compacted), ..Self::default() }
    }

    pub(super) fn remember(&mut self, change: Change) {
        self.history.push(change);
    }
}
