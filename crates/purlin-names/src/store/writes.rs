//! Validates, writes and removes this node's rows.

use std::{sync::Arc, time::Duration};

use purlin_core::HlcTimestamp;
use purlin_process::{AnyProcess, Metadata, ProcessId};

use super::{NewRow, RowStore, State};
use crate::{
    conflict::OnConflict,
    directory::Input,
    error::{DistError, check_key, check_scope},
    row::{self, EndReason, Entry, RowKey, RowValue, Space},
};

/// How long the reason for a row's removal stays in the replica set: several round trips and
/// retries. A node that syncs later sees the removal without its reason.
const REASON_KEPT_FOR: Duration = Duration::from_secs(5);

impl RowStore {
    /// Writes a row that is removed when `process` exits. If the process already has a row with
    /// this space, scope and key, replaces its metadata, or fails for a unique name.
    pub(crate) fn add(
        &self,
        new_row: &NewRow<'_>,
        process: &AnyProcess,
    ) -> Result<Arc<Entry>, DistError> {
        self.check(new_row)?;
        if process.pid().node != self.me {
            let node = process.pid().node.clone();
            return Err(DistError::Elsewhere { key: process.pid().to_string(), node });
        }
        loop {
            self.bind(process)?;
            let mut state = self.state.lock();
            let Some(bound) = state.bound.get(&process.id()) else {
                // The process's last row was removed since `bind`, which dropped the monitor.
                continue;
            };
            let slot = (new_row.space, Arc::clone(new_row.scope), Arc::from(new_row.key));
            if new_row.space == Space::Unique {
                if let Some(holder) = state.directory.holder(new_row.scope, new_row.key) {
                    let by = holder.pid().expect("every name has a process");
                    self.unbind_if_idle(&mut state, process.id());
                    return Err(DistError::NameTaken { key: new_row.key.to_owned(), by });
                }
            } else if let Some(&number) = bound.rows.get(&slot) {
                return self.rewrite(&mut state, number, new_row.metadata.clone());
            }
            let added = self.write_new(&mut state, new_row, Some(process));
            match &added {
                Ok(entry) => {
                    let bound =
                        state.bound.get_mut(&process.id()).expect("the entry was looked up above");
                    bound.rows.insert(slot, entry.at.number);
                }
                Err(_) => self.unbind_if_idle(&mut state, process.id()),
            }
            return added;
        }
    }

    /// Writes a row that is not tied to a process.
    pub(crate) fn add_detached(&self, new_row: &NewRow<'_>) -> Result<Arc<Entry>, DistError> {
        self.check(new_row)?;
        self.write_new(&mut self.state.lock(), new_row, None)
    }

    /// Gives the row `number` of this node new metadata.
    pub(crate) fn update_row(
        &self,
        number: u64,
        metadata: Metadata,
    ) -> Result<Arc<Entry>, DistError> {
        self.check_metadata(&metadata)?;
        self.rewrite(&mut self.state.lock(), number, metadata)
    }

    /// Ends the row `number` of this node.
    pub(crate) fn end_row(&self, number: u64, end: EndReason) {
        self.end(&mut self.state.lock(), number, end);
    }

    /// Validates the caller's scope, key and metadata.
    pub(super) fn check(&self, new_row: &NewRow<'_>) -> Result<(), DistError> {
        let (scope, key) = match new_row.space {
            Space::Unique | Space::Shared => ("scope", "key"),
            Space::Group => ("scope", "group"),
            Space::Presence => ("topic", "key"),
        };
        check_scope(scope, new_row.scope)?;
        check_key(key, new_row.key)?;
        self.check_metadata(&new_row.metadata)
    }

    pub(crate) fn check_metadata(&self, metadata: &Metadata) -> Result<(), DistError> {
        let bytes = row::metadata_bytes(metadata);
        let max = self.config.metadata_bytes_max.min(row::METADATA_BYTES_LIMIT);
        if bytes > max { Err(DistError::Metadata { bytes, max }) } else { Ok(()) }
    }

    pub(super) fn write_new(
        &self,
        state: &mut State,
        new_row: &NewRow<'_>,
        process: Option<&AnyProcess>,
    ) -> Result<Arc<Entry>, DistError> {
        let (count, max) = (state.directory.own(new_row.space), self.config.entries_max);
        if count >= max {
            return Err(DistError::TooMany { count, max });
        }
        let (count, max) = (self.index.len(new_row.space), self.config.scopes_max);
        let is_scope = new_row.space != Space::Presence;
        if is_scope && count >= max && self.index.get(new_row.space, new_row.scope).is_none() {
            return Err(DistError::TooManyScopes { count, max });
        }
        if !state.quotas.is_empty() {
            self.check_quota(state, new_row)?;
        }
        if new_row.space == Space::Presence {
            let scope_index = self.index.get(new_row.space, new_row.scope);
            let count = scope_index.map_or(0, |scope_index| scope_index.count(new_row.key));
            let max = self.config.presences_per_key_max;
            if count >= max {
                return Err(DistError::TooManyOfKey { key: new_row.key.to_owned(), count, max });
            }
        }
        self.rows.check_open()?;
        let since = self.rows.now()?;
        let number = state.next_row;
        let entry = Entry {
            at: RowKey { owner: self.me.clone(), number },
            space: new_row.space,
            scope: Arc::clone(new_row.scope),
            key: new_row.key.into(),
            process: process.map(AnyProcess::id),
            kind: process.map_or("", AnyProcess::kind).into(),
            metadata: new_row.metadata.clone(),
            since,
            version: since,
            local: process.cloned(),
        };
        let entry = self.publish(state, entry)?;
        state.next_row += 1;
        if new_row.on_conflict != OnConflict::default() {
            state.on_conflict.insert(number, new_row.on_conflict);
        }
        Ok(entry)
    }

    fn check_quota(&self, state: &State, new_row: &NewRow<'_>) -> Result<(), DistError> {
        let space = if new_row.space == Space::Shared { Space::Unique } else { new_row.space };
        let quota = state.quotas.get(&(space, Arc::clone(new_row.scope)));
        let count = self.index.get(space, new_row.scope).map_or(0, |scope_index| scope_index.len());
        match quota {
            Some(&max) if count >= max => {
                Err(DistError::ScopeFull { scope: new_row.scope.to_string(), count, max })
            }
            _ => Ok(()),
        }
    }

    /// Sets the number of entries at which this node stops adding to `scope`.
    pub(crate) fn set_quota(&self, space: Space, scope: &Arc<str>, max: Option<usize>) {
        let (mut state, scope) = (self.state.lock(), (space, Arc::clone(scope)));
        match max {
            Some(max) => drop(state.quotas.insert(scope, max)),
            None => drop(state.quotas.remove(&scope)),
        }
    }

    /// Gives the row `number` of this node new metadata.
    pub(super) fn rewrite(
        &self,
        state: &mut State,
        number: u64,
        metadata: Metadata,
    ) -> Result<Arc<Entry>, DistError> {
        self.rows.check_open()?;
        let at = RowKey { owner: self.me.clone(), number };
        let entry = Entry::clone(state.directory.row(&at).expect("bound rows exist"));
        self.publish(state, Entry { metadata, ..entry })
    }

    /// Writes a local row to the replica set and makes it visible.
    pub(super) fn publish(&self, state: &mut State, entry: Entry) -> Result<Arc<Entry>, DistError> {
        let version = self.rows.put(entry.at.to_bytes(), row::encode_active(&entry), None)?;
        let entry = Arc::new(Entry { version, ..entry });
        let held = RowValue::Held(Arc::clone(&entry));
        self.step(state, Input::Row(entry.at.clone(), Some(held)));
        Ok(entry)
    }

    /// Removes the row of `process` under `key`. Returns whether it existed.
    pub(crate) fn remove(
        &self,
        space: Space,
        scope: &Arc<str>,
        key: &str,
        process: ProcessId,
    ) -> bool {
        let mut state = self.state.lock();
        let slot = (space, Arc::clone(scope), Arc::from(key));
        let number = state.bound.get(&process).and_then(|bound| bound.rows.get(&slot)).copied();
        if let Some(number) = number {
            self.end(&mut state, number, EndReason::Asked);
        }
        number.is_some()
    }

    /// Returns the holder of the unique name `key`, or an error if no local process holds it.
    fn own_name<'a>(
        &self,
        state: &'a State,
        scope: &str,
        key: &str,
    ) -> Result<&'a Arc<Entry>, DistError> {
        match state.directory.holder(scope, key) {
            None => Err(DistError::Absent(key.to_owned())),
            Some(holder) if holder.at.owner == self.me => Ok(holder),
            Some(holder) => {
                Err(DistError::Elsewhere { key: key.to_owned(), node: holder.at.owner.clone() })
            }
        }
    }

    /// Unregisters the unique name `key`, if a local process holds it.
    pub(crate) fn remove_name(&self, scope: &str, key: &str) -> Result<(), DistError> {
        let mut state = self.state.lock();
        let number = self.own_name(&state, scope, key)?.at.number;
        self.end(&mut state, number, EndReason::Asked);
        Ok(())
    }

    /// Changes the metadata of the unique name `key`, if a process of this node has it and its
    /// version is still `expected`.
    pub(crate) fn update_name(
        &self,
        scope: &str,
        key: &str,
        expected: Option<HlcTimestamp>,
        change: impl FnOnce(&Metadata) -> Metadata,
    ) -> Result<Arc<Entry>, DistError> {
        let mut state = self.state.lock();
        let holder = self.own_name(&state, scope, key)?;
        expected.map_or(Ok(()), |expected| check_version(holder, expected))?;
        let number = holder.at.number;
        let metadata = change(&holder.metadata);
        self.check_metadata(&metadata)?;
        self.rewrite(&mut state, number, metadata)
    }

    /// Replaces the metadata of `process` under a non-unique key, if its version is still
    /// `expected`.
    pub(crate) fn update_shared(
        &self,
        (space, scope, key): (Space, &Arc<str>, &str),
        process: ProcessId,
        expected: HlcTimestamp,
        metadata: Metadata,
    ) -> Result<Arc<Entry>, DistError> {
        self.check_metadata(&metadata)?;
        let mut state = self.state.lock();
        let slot = (space, Arc::clone(scope), Arc::from(key));
        let number = state.bound.get(&process).and_then(|bound| bound.rows.get(&slot)).copied();
        let Some(number) = number else { return Err(DistError::Absent(key.to_owned())) };
        let at = RowKey { owner: self.me.clone(), number };
        check_version(state.directory.row(&at).expect("bound rows exist"), expected)?;
        self.rewrite(&mut state, number, metadata)
    }

    /// Ends a local row: hides it immediately and replicates the reason.
    pub(super) fn end(&self, state: &mut State, number: u64, end: EndReason) {
        let at = RowKey { owner: self.me.clone(), number };
        let Some(entry) = state.directory.row(&at).cloned() else { return };
        state.on_conflict.remove(&number);
        if let Some(lease) = state.leases.remove(&number) {
            state.sessions.remove(&lease.session);
            state.expiries.remove(&(lease.until, number));
        }
        if let Some(process) = entry.process
            && let Some(bound) = state.bound.get_mut(&process)
        {
            bound.rows.remove(&(entry.space, Arc::clone(&entry.scope), Arc::clone(&entry.key)));
            self.unbind_if_idle(state, process);
        }
        self.step(state, Input::Row(at, Some(RowValue::Ended(end.clone()))));
        self.replicate_end(state, number, end);
        if state.unreplicated.contains_key(&number) {
            // Wake the background task to schedule the retry. `replicate_end` must not do this, or
            // failing retries would spin.
            self.follower.wake();
        }
    }

    /// Replicates the reason why a row ended. A failed write is queued in `unreplicated` for a retry.
    pub(super) fn replicate_end(&self, state: &mut State, number: u64, end: EndReason) {
        let at = RowKey { owner: self.me.clone(), number };
        // The tombstone expires on every node, so no second message is needed to delete it.
        let written = self.rows.put(at.to_bytes(), row::encode_ended(&end), Some(REASON_KEPT_FOR));
        if let Err(error) = written {
            tracing::warn!(?at, %error, "cannot replicate the removal of a row, retrying");
            state.unreplicated.insert(number, end);
        }
    }
}

fn check_version(entry: &Entry, expected: HlcTimestamp) -> Result<(), DistError> {
    if entry.version == expected {
        return Ok(());
    }
    Err(DistError::Overwritten { key: entry.key.to_string(), is: entry.version, expected })
}
