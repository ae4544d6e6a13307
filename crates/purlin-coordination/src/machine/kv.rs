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
use purlin_services::{
    LogTime,
    error::Refused,
    kv::{Change, Compacted, Condition, Entry, Operation, Outcome, Page, Relation, Txn, Versioned},
    limits, validate,
};

use super::{
    history::{Changes, History},
    leases::Leases,
    locks::Claims,
    refusals,
};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Kv {
    entries: BTreeMap<String, Entry>,
    bytes: u64,
    revision: u64,
    expiries: BTreeSet<(LogTime, String)>,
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
        hidden: Option<&str>,
        after: Option<&str>,
        most: usize,
        now: LogTime,
    ) -> Page {
        let from = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            _ => Bound::Included(prefix),
        };
        let most = most.clamp(1, limits::PAGE_MAX);
        let mut remaining = self
            .entries
            .range::<str, _>((from, Bound::Unbounded))
            .take_while(|(key, _)| key.starts_with(prefix))
            .filter(|(key, _)| hidden.is_none_or(|hidden| !key.starts_with(hidden)));
        let mut entries = Vec::new();
        let mut bytes = 0;
        while entries.len() < most && bytes < limits::VALUE_BYTES_MAX as u64 {
            let Some((key, entry)) = remaining.next() else {
                break;
            };
            bytes += bytes_of(key, &entry.value);
            entries.push((key.clone(), entry.clone()));
        }
        Page { entries, has_more: remaining.next().is_some(), revision: self.revision, now }
    }

    pub(super) fn changes(
        &self,
        after: u64,
        prefix: &str,
        most: usize,
    ) -> Result<Changes, Compacted> {
        self.history.since(after, prefix, most.clamp(1, limits::PAGE_MAX), self.revision)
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
    fn check_quota(&self, operations: &[Operation], leases: &Leases) -> Result<(), Refused> {
        let (mut bytes, mut keys) = (self.bytes, self.entries.len() as u64);
        let (mut freed, mut removed) = (0, 0);
        // Several operations may attach keys to the same lease.
        let mut attached: BTreeMap<u64, u64> = BTreeMap::new();
        for operation in operations {
            let Some(key) = operation.written_key() else {
                continue;
            };
            let old = self.get(key);
            freed += old.map_or(0, |entry| bytes_of(key, &entry.value));
            removed += u64::from(old.is_some());
            let Operation::Put { value, lease, .. } = operation else {
                continue;
            };
            bytes += bytes_of(key, value);
            keys += 1;
            if let Some(lease) = lease {
                let Some(many) = leases.keys_of(*lease) else {
                    return Err(validate::malformed("lease", lease, refusals::NO_LEASE));
                };
                let more = attached.entry(*lease).or_default();
                *more += 1;
                let all = many as u64 + *more;
                validate::quota("keys of the lease", all, limits::LEASE_KEYS_MAX as u64)?;
            }
        }
        let read = operations.iter().map(|operation| match operation {
            Operation::Get { key } => self.get(key).map_or(0, |entry| entry.value.len() as u64),
            Operation::Put { .. } | Operation::Delete { .. } => 0,
        });
        validate::at_most("bytes read at once", read.sum(), limits::TXN_READ_BYTES_MAX)?;
        validate::quota("bytes of all keys and values", bytes - freed, limits::KV_BYTES_MAX)?;
        validate::quota("keys", keys - removed, limits::KEYS_MAX as u64)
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
        self.check_quota(operations, leases)?;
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
        let existing = self.detach(key, leases);
        if existing {
            self.changed(revision, key, None);
        }
        existing
    }

    /// Removes a key from the map, its lease and the expiry index. Returns whether it existed.
    pub(super) fn detach(&mut self, key: &str, leases: &mut Leases) -> bool {
        let Some((key, entry)) = self.entries.remove_entry(key) else {
            return false;
        };
        self.bytes -= bytes_of(&key, &entry.value);
        if let Some(lease) = entry.lease {
            leases.detach_key(lease, &key);
        }
        if let Some(until) = entry.until {
            self.expiries.remove(&(until, key));
        }
        true
    }

    pub(super) fn insert(&mut self, key: String, entry: Entry) {
        self.bytes += bytes_of(&key, &entry.value);
        if let Some(until) = entry.until {
            self.expiries.insert((until, key.clone()));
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

    pub(super) fn next_expiry(&self) -> Option<LogTime> {
        self.expiries.first().map(|(until, _)| *until)
    }

    /// Removes up to `most` expired keys in one revision and returns their count.
    pub(super) fn expire(&mut self, now: LogTime, most: usize, leases: &mut Leases) -> usize {
        let due = self.expiries.iter().take(most).take_while(|(until, _)| *until <= now);
        let keys: BTreeSet<String> = due.map(|(_, key)| key.clone()).collect();
        self.remove_all(&keys, leases);
        keys.len()
    }

    /// Discards the changes up to `revision`, which must not exceed the current revision.
    pub(super) fn compact(&mut self, revision: u64) -> Result<(), Refused> {
        validate::at_most("revision", revision, self.revision)?;
        self.history.compact(revision);
        Ok(())
    }

    /// Raises the revision to at least `revision`. A jump discards the change history.
    pub(super) fn advance(&mut self, revision: u64) {
        if revision > self.revision {
            self.revision = revision;
            self.history.compact(revision);
        }
    }

    /// Returns the entries after the key `after`, in order.
    pub(super) fn after(&self, after: &str) -> impl Iterator<Item = (&String, &Entry)> {
        self.entries.range::<str, _>((Bound::Excluded(after), Bound::Unbounded))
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

    pub(super) fn restore_change(&mut self, change: Change) {
        self.history.push(change);
    }
}
