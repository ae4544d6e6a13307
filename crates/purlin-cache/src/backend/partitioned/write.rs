//! Writes to a key's owners, and their handling on each owner.

use std::{sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use purlin_cluster::{MemberCallError, Selector};
use purlin_core::{Deadline, HlcTimestamp, NodeName, Outcome};
use purlin_net::rpc::{CallError, Rejection};
use purlin_ring::key_hash;

use super::{Partitioned, RETRY_EVERY, call_options};
use crate::{
    backend::CacheState,
    config::KEY_BYTES_MAX,
    entry::{Change, ChangeResult, Entry, Packed},
    error::CacheError,
    stats::count,
    store::Store,
    wire::{CHANGE, CLEAR, STORE, Spec, StoreCondition},
};

/// How a write handles an owner that already has a later version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnNewerVersion {
    /// The stored entry arrived first, so this write is actually later. It retries with a newer
    /// version.
    Overwrite,
    /// The stored entry was decided after this write and includes or supersedes it, so it is kept.
    Keep,
    /// The order of the two values in their source is unknown, so the key is removed.
    Remove,
}

/// A write that some owner has not confirmed. If it fails or is dropped, that owner may keep an
/// older value, so those are then removed.
struct Unconfirmed<'a> {
    state: &'a CacheState,
    key: &'a Bytes,
    version: Option<HlcTimestamp>,
}

impl Drop for Unconfirmed<'_> {
    fn drop(&mut self) {
        if let Some(version) = self.version {
            self.state.record_removal(Some(self.key), version);
        }
    }
}

impl Partitioned {
    /// Writes to all owners, retrying until all confirm or the deadline passes. Storing the same
    /// version again has no effect, so retries are safe.
    pub(crate) async fn write_to_owners(
        &self,
        key: &Bytes,
        mut entry: Entry,
        on_newer: OnNewerVersion,
    ) -> Result<(), CacheError> {
        let node = &*self.state.node;
        let (within, replicas) = {
            let config = self.state.config.read();
            (config.within, config.replicas)
        };
        self.drop_copies(Some(key));
        self.state.flights.mark_stale(key);
        self.state.record_write(key, &entry);
        let mut unconfirmed = Unconfirmed { state: &self.state, key, version: Some(entry.version) };
        let deadline = Deadline::after(node.now(), within);
        let attempt_within = (within / 4).max(Duration::from_millis(100));
        let mut confirmed: Vec<NodeName> = Vec::new();
        let mut may_be_elsewhere = false;
        let mut why = String::from("no member is available to store entries");
        loop {
            let hosts_changed = node.hosts_changed.notified();
            let owners = node.placement().owners(key_hash(key), replicas);
            let packed = entry.pack(node.now());
            let missing: Vec<_> =
                owners.iter().filter(|owner| !confirmed.contains(owner)).cloned().collect();
            let left = deadline.remaining(node.now()).unwrap_or_default().min(attempt_within);
            let sent = missing
                .iter()
                .map(|to| self.store_at(to, key, &packed, StoreCondition::IfLater, left));
            let mut later: Option<HlcTimestamp> = None;
            for (name, outcome) in missing.iter().zip(join_all(sent).await) {
                match outcome {
                    Ok(None) => confirmed.push(name.clone()),
                    Ok(_) if on_newer == OnNewerVersion::Keep => confirmed.push(name.clone()),
                    Ok(version) => later = later.max(version),
                    Err(error) => {
                        may_be_elsewhere |= error.outcome() == Outcome::Unknown;
                        why = format!("{name}: {error}");
                    }
                }
            }
            if let Some(version) = later {
                node.hlc.observe(version, node.clock.wall())?;
                entry.version = node.stamp()?;
                if on_newer == OnNewerVersion::Remove {
                    entry = Entry::removed(entry.version, node.now());
                }
                self.state.record_write(key, &entry);
                unconfirmed.version = Some(entry.version);
                may_be_elsewhere |= !confirmed.is_empty();
                confirmed.clear();
            }
            let present = node.placement().owners(key_hash(key), replicas);
            if !present.is_empty() && present.iter().all(|owner| confirmed.contains(owner)) {
                // Drop any copy that was fetched while the write was in flight.
                self.drop_copies(Some(key));
                unconfirmed.version = None;
                return Ok(());
            }
            if deadline.is_past(node.now()) {
                count(&self.state.counts.writes_incomplete);
                return Err(if confirmed.is_empty() && !may_be_elsewhere {
                    CacheError::Unreachable(why)
                } else {
                    let copies = present.iter().filter(|o| confirmed.contains(o)).count();
                    CacheError::Unknown { copies, wanted: present.len(), why }
                });
            }
            if later.is_none() {
                drop(tokio::time::timeout(RETRY_EVERY, hosts_changed).await);
            }
        }
    }

    /// Sends a loaded entry to all owners. Best effort, because the next load repeats it.
    pub(crate) async fn fill_owners(&self, key: &Bytes, entry: &Entry, condition: StoreCondition) {
        let (within, replicas) = {
            let config = self.state.config.read();
            (config.within, config.replicas)
        };
        let owners = self.state.node.placement().owners(key_hash(key), replicas);
        let packed = entry.pack(self.state.node.now());
        let sent = owners.iter().map(|to| self.store_at(to, key, &packed, condition, within));
        if join_all(sent).await.iter().any(Result::is_err) {
            count(&self.state.counts.writes_incomplete);
        }
    }

    async fn store_at(
        &self,
        name: &NodeName,
        key: &Bytes,
        packed: &Packed,
        condition: StoreCondition,
        within: Duration,
    ) -> Result<Option<HlcTimestamp>, MemberCallError> {
        let message = (self.spec(), vec![(key.clone(), packed.clone())], condition);
        if name == &self.state.node.me().name {
            return self.store_entries(message.1, condition).map_err(|refusal| {
                let text = refusal.text().to_owned();
                MemberCallError::Call(CallError::Rejected { text, elsewhere: true })
            });
        }
        let options = call_options(packed.value_bytes(), within);
        self.state.node.rpc().call(name, STORE, &message, options).await
    }

    /// Runs a conditional change on the key's first owner. Retries only if the outcome is "not
    /// done".
    pub(crate) async fn change_at_owner(
        &self,
        key: &Bytes,
        change: Change,
    ) -> Result<ChangeResult, CacheError> {
        let node = &*self.state.node;
        let (within, replicas) = {
            let config = self.state.config.read();
            (config.within, config.replicas)
        };
        let deadline = Deadline::after(node.now(), within);
        let mut why = String::from("no member is available to store entries");
        while let Some(left) = deadline.remaining(node.now()) {
            let hosts_changed = node.hosts_changed.notified();
            let first = node.placement().owners(key_hash(key), replicas).into_iter().next();
            match first {
                Some(name) if name == node.me().name => return self.decide(key, change).await,
                Some(name) => {
                    let message = (self.spec(), key.clone(), change.clone());
                    match node.rpc().call(&name, CHANGE, &message, left).await {
                        Ok(Some(result)) => return Ok(result),
                        Ok(None) => {
                            let (copies, wanted) = (1, replicas.get());
                            let why = format!(
                                "{name} did not receive confirmations from all other owners"
                            );
                            return Err(CacheError::Unknown { copies, wanted, why });
                        }
                        Err(error) if error.outcome() == Outcome::Unknown => {
                            let wanted = replicas.get();
                            let why = format!("{name}: {error}");
                            return Err(CacheError::Unknown { copies: 0, wanted, why });
                        }
                        Err(error) => why = format!("{name}: {error}"),
                    }
                }
                None => {}
            }
            drop(tokio::time::timeout(RETRY_EVERY, hosts_changed).await);
        }
        Err(CacheError::Unreachable(why))
    }

    /// Applies a conditional change as the first owner and replicates the result to the other
    /// owners.
    async fn decide(&self, key: &Bytes, change: Change) -> Result<ChangeResult, CacheError> {
        if self.store().get(key, self.state.node.now()).is_none() {
            // This node may have just become the owner, so the entry may still be on other nodes.
            let _found = self.get_remote(key).await?;
        }
        let now = self.state.node.now();
        let (changed, result) = self
            .store()
            .update(key.clone(), |existing| self.state.apply_change(&change, existing, now))?;
        if let Some(entry) = changed {
            self.write_to_owners(key, entry, OnNewerVersion::Keep).await?;
        }
        Ok(result)
    }

    /// Handles another node's conditional change. Returns `None` if it was applied but not
    /// confirmed by all owners.
    pub(crate) async fn handle_change(
        &self,
        key: Bytes,
        change: Change,
    ) -> Result<Option<ChangeResult>, Rejection> {
        if key.is_empty() || key.len() > KEY_BYTES_MAX {
            return Err(Rejection::new(CacheError::Key(key.len()).to_string()));
        }
        match self.decide(&key, change).await {
            Err(error) if error.outcome() == Outcome::NotDone => {
                Err(Rejection::here(error.to_string()))
            }
            Err(error) => {
                tracing::debug!(%error, cache = %self.state.name, "some owners did not confirm the change");
                Ok(None)
            }
            Ok(result) => Ok(Some(result)),
        }
    }

    /// Stores received entries. Returns the highest local version that superseded one of them, if
    /// any.
    pub(crate) fn store_entries(
        &self,
        entries: Vec<(Bytes, Packed)>,
        condition: StoreCondition,
    ) -> Result<Option<HlcTimestamp>, Rejection> {
        let max = self.state.config.read().value_bytes_max;
        let now = self.state.node.now();
        let mut later = None;
        for (key, packed) in entries {
            if key.is_empty() || key.len() > KEY_BYTES_MAX {
                return Err(Rejection::new(CacheError::Key(key.len()).to_string()));
            }
            if packed.value_bytes() > max {
                count(&self.state.counts.refused_too_large);
                let bytes = packed.value_bytes();
                return Err(Rejection::new(CacheError::TooLarge { bytes, max }.to_string()));
            }
            self.state.node.observe(packed.version())?;
            let entry = packed.unpack(now);
            let version = entry.version;
            // A near copy may remain from before this node owned the key.
            self.drop_copies(Some(&key));
            let refused = |error: CacheError| Rejection::here(error.to_string());
            match condition {
                StoreCondition::Copy => later = later.max(self.merge(&key, entry).err()),
                StoreCondition::IfLater => {
                    self.state.flights.mark_stale(&key);
                    let merged = self.write_and_invalidate(Some(&key), version, || {
                        let outcome = self.merge(&key, entry);
                        (outcome, outcome.is_ok())
                    });
                    later = later.max(merged.map_err(refused)?.err());
                }
                StoreCondition::IfStill { seen, began } => {
                    let fill =
                        |store: &Store, key, entry| store.fill_remote(key, entry, seen, began);
                    let filled = self.write_and_invalidate(Some(&key), version, || {
                        ((), self.admit(&key, entry, fill) == Ok(true))
                    });
                    filled.map_err(refused)?;
                }
            }
        }
        Ok(later)
    }

    pub(super) async fn clear_everywhere(&self) -> Result<(), CacheError> {
        self.clear_local()?;
        let Some(services) = self.state.node.services() else { return Ok(()) };
        let (spec, within) = {
            let config = self.state.config.read();
            (Spec::of(&self.state.name, &config), config.within)
        };
        let message = (spec, self.state.node.stamp()?);
        let outcomes = services.rpc.multi_call(&Selector::all(), CLEAR, &message, within).await;
        let wanted = outcomes.len() + 1;
        let failed: Vec<String> = outcomes
            .iter()
            .filter_map(|(node, outcome)| {
                outcome.as_ref().err().map(|error| format!("{node}: {error}"))
            })
            .collect();
        if failed.is_empty() {
            return Ok(());
        }
        count(&self.state.counts.writes_incomplete);
        let (copies, why) = (wanted - failed.len(), failed.join("; "));
        Err(CacheError::Unknown { copies, wanted, why })
    }

    /// Clears this node's entries and near copies.
    pub(crate) fn clear_local(&self) -> Result<(), CacheError> {
        let version = self.state.node.stamp()?;
        self.drop_copies(None);
        self.state.flights.mark_all_stale();
        self.write_and_invalidate(None, version, || (self.store().clear(version), true))
    }

    /// Runs `change` on this node's part of a partitioned cache. If it reports a modification and
    /// any node keeps near copies, sends an invalidation.
    pub(crate) fn write_and_invalidate<R>(
        &self,
        key: Option<&Bytes>,
        version: HlcTimestamp,
        change: impl FnOnce() -> (R, bool),
    ) -> Result<R, CacheError> {
        if !self.is_copied.load(Ordering::Relaxed) {
            return Ok(change().0);
        }
        self.state.node.write_and_invalidate(self.state.invalidation(key, version), change)
    }

    /// Invalidates the local near copy of `key`, or all near copies.
    pub(super) fn drop_copies(&self, key: Option<&Bytes>) {
        if let Some(copies) = self.copies.get() {
            key.map_or_else(|| copies.invalidate_all(), |key| copies.invalidate(key));
        }
    }
}
