//! Reads the state of a shard in batches while it changes, and writes it to another shard.
//!
//! Each batch has the current entries of the keys that have changed since the previous batch, and
//! then the next keys in order. Once a batch is complete, the batches together equal the shard at
//! that batch's revision.

use std::{collections::BTreeSet, time::Duration};

use minicbor::{Decode, Encode};
use purlin_consensus::hosted::{decode_whole, encoded};
use purlin_services::{LogTime, error::Refused, limits, validate};

use super::{OUTDATED, Stage, shard_of};
use crate::machine::{Claim, Coordination, Entry, Resource};

/// No encoded [`Query`](crate::machine::Query) begins with this byte.
const EXPORT: u8 = 0xFF;
/// A batch ends with the item that reaches this size.
const BATCH_BYTES: usize = 512 << 10;
/// What an item costs besides its key and value.
const ITEM_BYTES: usize = 64;
/// See [`Batch::mark`]. No shard grants a lease with this id, and it expires when the shard opens.
const MARK_LEASE: u64 = 0;

/// How far a shard has been read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Position {
    /// The changes up to this revision were read, and `skip` further ones. `None` at the start.
    #[n(0)]
    revision: Option<u64>,
    #[n(1)]
    skip: usize,
    /// The last key that was read in order.
    #[n(2)]
    key: String,
    /// Whether the last key was reached.
    #[n(3)]
    pub has_all_keys: bool,
    /// The last lease that was read.
    #[n(4)]
    lease: u64,
}

/// A request for the next [`Batch`].
#[derive(Debug, Clone, Encode, Decode)]
pub struct Export {
    /// Where the previous batch ended.
    #[n(0)]
    pub from: Position,
    /// Also reads the leases, for a store of this many shards. The shard must be frozen, because
    /// the history has no changes of leases.
    #[n(1)]
    pub leases_for: Option<u32>,
    /// Also reads a retired shard. That is the newest copy if a recovery has lost its successors.
    #[n(2)]
    pub if_retired: Option<bool>,
    /// Also reads a shard that is not open yet. The caller knows that it is filled.
    #[n(3)]
    pub if_filling: Option<bool>,
}

/// A part of a shard's state.
#[derive(Debug, Clone, Default, Encode, Decode)]
pub struct Batch {
    /// Its counters and keys.
    #[n(0)]
    pub state: Import,
    /// Its leases, each with a shard that needs it.
    #[n(1)]
    pub leases: Vec<(u32, CopiedLease)>,
    /// Where the next batch begins. `None` if the changes after the request's position are lost.
    #[n(2)]
    pub next: Option<Position>,
    /// Whether nothing else remains to be read at this moment.
    #[n(3)]
    pub is_complete: bool,
    /// Whether the shard is retired, and so needs no freezing.
    #[n(4)]
    pub is_retired: Option<bool>,
    /// The time from which the remaining times count. Release 0.1.2 lacks it.
    #[n(5)]
    pub now: Option<LogTime>,
}

/// Copied state. It is stored in logs and backups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Import {
    /// The step in which the shard began to fill. `None` restores a backup into an open shard.
    #[n(0)]
    pub step: Option<u64>,
    /// The shard's revision becomes at least this.
    #[n(1)]
    pub revision: u64,
    /// Later lease ids and fencing tokens exceed this.
    #[n(2)]
    pub token: u64,
    /// `None` deletes the key. `until` is the remaining time.
    #[n(3)]
    pub entries: Vec<(String, Option<Entry>)>,
    /// Each lease is sent once.
    #[n(4)]
    pub leases: Vec<CopiedLease>,
}

/// A lease with the locks that it holds in one shard. Waiting claims are not copied.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct CopiedLease {
    #[n(0)]
    id: u64,
    #[n(1)]
    left: LogTime,
    #[n(2)]
    owner: String,
    #[n(3)]
    is_of_claim: bool,
    #[n(4)]
    claims: Vec<(Resource, Claim)>,
}

impl Export {
    /// Encodes the request for [`Group::read`](purlin_consensus::Group::read).
    #[must_use]
    pub fn to_query(&self) -> Vec<u8> {
        [&[EXPORT], &encoded(self)[..]].concat()
    }

    pub(super) fn from_query(query: &[u8]) -> Option<Self> {
        decode_whole(query.strip_prefix(&[EXPORT])?).ok()
    }
}

impl Batch {
    /// Returns the batch that marks `count` shards as having every key that is older than their copy.
    /// The mark is a lease, because release 0.1.2 must apply it too.
    #[must_use]
    pub fn mark(state: Import, count: u32) -> Self {
        let (left, owner, claims) = (LogTime::ZERO, String::new(), Vec::new());
        let mark = CopiedLease { id: MARK_LEASE, left, owner, is_of_claim: false, claims };
        Self { state, leases: (0..count).map(|at| (at, mark.clone())).collect(), ..Self::default() }
    }
}

impl Coordination {
    /// Whether the shard has every key that its store had before the shard was filled.
    #[doc(hidden)]
    #[must_use]
    pub fn has_old_keys(&self) -> bool {
        self.shard.is_some_and(|shard| match shard.stage {
            Stage::Filling => self.lease(MARK_LEASE).is_some(),
            Stage::Open | Stage::Frozen | Stage::Retired => !shard.is_lost(),
        })
    }

    pub(super) fn export(&self, Export { from: mut at, leases_for, .. }: Export) -> Batch {
        if *at.revision.get_or_insert_with(|| self.revision()) < self.kv.compacted() {
            return Batch::default();
        }
        let state =
            Import { revision: self.revision(), token: self.numbers.last, ..Import::default() };
        let (mut batch, mut bytes) = (Batch { state, ..Batch::default() }, 0);
        batch.is_complete = self.export_changes(&mut at, &mut batch, &mut bytes)
            && self.export_keys(&mut at, &mut batch, &mut bytes)
            && leases_for.is_none_or(|count| self.export_leases(count, &mut at, &mut batch, bytes));
        let is_retired = self.shard.map(|shard| shard.stage == Stage::Retired);
        Batch { next: Some(at), is_retired, now: Some(self.now), ..batch }
    }

    fn export_changes(&self, at: &mut Position, batch: &mut Batch, bytes: &mut usize) -> bool {
        let mut changes =
            self.kv.history().after(at.revision.unwrap_or(0)).skip(at.skip).peekable();
        let mut added = BTreeSet::new();
        while let Some(change) = changes.next_if(|_| *bytes < BATCH_BYTES) {
            // A later key is read in its turn.
            if (at.has_all_keys || change.key <= at.key) && added.insert(&change.key) {
                *bytes += self.export_key(&change.key, batch);
            }
            at.skip += 1;
            if changes.peek().is_none_or(|next| next.revision != change.revision) {
                (at.revision, at.skip) = (Some(change.revision), 0);
            }
        }
        changes.peek().is_none()
    }

    fn export_keys(&self, at: &mut Position, batch: &mut Batch, bytes: &mut usize) -> bool {
        if !at.has_all_keys {
            let after = at.key.clone();
            let mut keys = self.kv.after(&after).peekable();
            while let Some((key, _)) = keys.next_if(|_| *bytes < BATCH_BYTES) {
                *bytes += self.export_key(key, batch);
                at.key.clone_from(key);
            }
            at.has_all_keys = keys.peek().is_none();
        }
        at.has_all_keys
    }

    /// Adds the current entry of `key`, and returns its size.
    fn export_key(&self, key: &str, batch: &mut Batch) -> usize {
        let remaining =
            |it: &Entry| Entry { until: it.until.map(|at| self.left(at)), ..it.clone() };
        let entry = self.get(key).map(remaining);
        let bytes = ITEM_BYTES + key.len() + entry.as_ref().map_or(0, |it| it.value.len());
        batch.state.entries.push((key.to_owned(), entry));
        bytes
    }

    fn export_leases(
        &self,
        count: u32,
        at: &mut Position,
        batch: &mut Batch,
        mut bytes: usize,
    ) -> bool {
        let mut leases = self.leases.after(at.lease).peekable();
        while let Some((id, lease)) = leases.next_if(|_| bytes < BATCH_BYTES) {
            let granted = |resource: &Resource| {
                let claim = self.held(resource)?.granted.iter().find(|it| it.lease == id)?;
                Some((resource.clone(), claim.clone()))
            };
            let all: Vec<_> = lease.claims.iter().filter_map(granted).collect();
            let names = lease.keys.iter().chain(all.iter().map(|(resource, _)| &resource.name));
            for shard in names.map(|name| shard_of(name, count)).collect::<BTreeSet<_>>() {
                let mut claims = all.clone();
                claims.retain(|(resource, _)| shard_of(&resource.name, count) == shard);
                let size = |it: &(Resource, Claim)| ITEM_BYTES + it.0.name.len() + it.1.value.len();
                bytes += ITEM_BYTES + lease.owner.len() + claims.iter().map(size).sum::<usize>();
                let (left, owner) = (self.left(lease.until), lease.owner.clone());
                let is_of_claim = lease.is_of_claim;
                batch.leases.push((shard, CopiedLease { id, left, owner, is_of_claim, claims }));
            }
            at.lease = id;
        }
        leases.peek().is_none()
    }

    fn left(&self, until: LogTime) -> LogTime {
        LogTime::ZERO.after(self.now.until(until))
    }

    fn deadline(&self, left: LogTime) -> LogTime {
        self.now.after(Duration::from_millis(left.as_millis()))
    }

    pub(super) fn import(&mut self, import: Import) -> Result<(), Refused> {
        let Import { step, revision, token, entries, leases } = import;
        let shard = self.shard.filter(|shard| match step {
            Some(step) => shard.stage == Stage::Filling && shard.step == step,
            None => shard.is_open(),
        });
        let shard =
            shard.ok_or_else(|| validate::malformed("step", step.unwrap_or(0), OUTDATED))?;
        entries.iter().try_for_each(|(key, _)| shard.check_name(key))?;
        validate::quota("bytes of all keys and values", self.kv.bytes(), limits::KV_BYTES_MAX)?;
        validate::quota("keys", self.kv.len() as u64, limits::KEYS_MAX as u64)?;
        // The history lacks these writes, so a watch must not continue across them.
        self.kv.advance(revision.max(self.revision() + u64::from(shard.is_open())));
        self.numbers.raise(token);
        for (key, entry) in entries {
            self.kv.detach(&key, &mut self.leases);
            let Some(entry) = entry else { continue };
            if let Some(lease) = entry.lease {
                self.keep_lease(lease);
                self.leases.attach_key(lease, &key);
            }
            self.kv
                .insert(key, Entry { until: entry.until.map(|left| self.deadline(left)), ..entry });
        }
        leases.into_iter().for_each(|lease| self.import_lease(lease));
        Ok(())
    }

    /// Creates the lease `id` if it is missing. It expires when the shard opens, unless it is copied.
    fn keep_lease(&mut self, id: u64) {
        if self.leases.get(id).is_none() {
            self.leases.grant(id, self.now, 0, "");
        }
    }

    fn import_lease(&mut self, copied: CopiedLease) {
        let CopiedLease { id, left, owner, is_of_claim, claims } = copied;
        self.keep_lease(id);
        let mut lease = self.leases.remove(id).expect("the lease was just created");
        (lease.until, lease.owner, lease.is_of_claim) = (self.deadline(left), owner, is_of_claim);
        for (resource, claim) in claims {
            if lease.claims.insert(resource.clone()) {
                self.claims.restore(resource, claim);
            }
        }
        self.leases.insert(id, lease);
    }
}
