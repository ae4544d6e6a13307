//! Validates, writes and removes this node's rows.

use std::{sync::Arc, time::Duration};

use purlin_core::HlcTimestamp;
use purlin_process::{AnyProcess, Metadata, ProcessId};

use super::{Draft, Inner, State};
use crate::{
    conflict::OnConflict,
    directory::Input,
    error::{DistError, check_key, check_scope},
    row::{self, End, Entry, RowKey, Space, Word},
};

/// How long the reason for a row's removal stays in the replica set: several round trips and
/// retries. A node that syncs later sees the removal without its reason.
const REASON_KEPT_FOR: Duration = Duration::from_secs(5);

impl Inner {
    /// Writes a row that is removed when `process` exits. If the process already has a row with
    /// this space, scope and key, replaces its metadata, or fails for a unique name.
    pub(crate) fn add(
        &self,
        draft: &Draft<'_>,
        process: &AnyProcess,
    ) -> Result<Arc<Entry>, DistError> {
        self.check(draft)?;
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
            let place = (draft.space, Arc::clone(draft.scope), Arc::from(draft.key));
            if draft.space == Space::Unique {
                if let Some(holder) = state.directory.holder(draft.scope, draft.key) {
                    let by = holder.pid().expect("every name has a process");
                    self.unbind_if_idle(&mut state, process.id());
                    return Err(DistError::NameTaken { key: draft.key.to_owned(), by });
                }
            } else if let Some(&number) = bound.rows.get(&place) {
                return self.rewrite(&mut state, number, draft.metadata.clone());
            }
            let added = self.write_new(&mut state, draft, Some(process));
            match &added {
                Ok(entry) => {
                    let bound =
                        state.bound.get_mut(&process.id()).expect("the entry was looked up above");
                    bound.rows.insert(place, entry.at.number);
                }
                Err(_) => self.unbind_if_idle(&mut state, process.id()),
            }
            return added;
        }
    }

    /// Writes a row that is not tied to a process.
    pub(crate) fn add_free(&self, draft: &Draft<'_>) -> Result<Arc<Entry>, DistError> {
        self.check(draft)?;
        self.write_new(&mut self.state.lock(), draft, None)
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
    pub(crate) fn end_row(&self, number: u64, end: End) {
        self.end(&mut self.state.lock(), number, end);
    }

    /// Validates the caller's scope, key and metadata.
    pub(super) fn check(&self, draft: &Draft<'_>) -> Result<(), DistError> {
        let (scope, key) = match draft.space {
            Space::Unique | Space::Shared => ("scope", "key"),
            Space::Group => ("scope", "group"),
            Space::Presence => ("topic", "key"),
        };
        check_scope(scope, draft.scope)?;
        check_key(key, draft.key)?;
        self.check_metadata(&draft.metadata)
    }

    pub(crate) fn check_metadata(&self, metadata: &Metadata) -> Result<(), DistError> {
        let bytes = row::metadata_bytes(metadata);
        let max = self.config.metadata_bytes_max.min(row::METADATA_BYTES_LIMIT);
        if bytes > max { Err(DistError::Metadata { bytes, max }) } else { Ok(()) }
    }

    pub(super) fn write_new(
        &self,
        state: &mut State,
        draft: &Draft<'_>,
        process: Option<&AnyProcess>,
    ) -> Result<Arc<Entry>, DistError> {
        let (count, max) = (state.directory.own(draft.space), self.config.entries_max);
        if count >= max {
            return Err(DistError::TooMany { count, max });
        }
        let (count, max) = (self.index.len(draft.space), self.config.scopes_max);
        let is_scope = draft.space != Space::Presence;
        if is_scope && count >= max && self.index.get(draft.space, draft.scope).is_none() {
            return Err(DistError::TooManyScopes { count, max });
        }
        if !state.quotas.is_empty() {
            self.check_quota(state, draft)?;
        }
        if draft.space == Space::Presence {
            let shelf = self.index.get(draft.space, draft.scope);
            let count = shelf.map_or(0, |shelf| shelf.count(draft.key));
            let max = self.config.presences_per_key_max;
            if count >= max {
                return Err(DistError::TooManyOfKey { key: draft.key.to_owned(), count, max });
            }
        }
        self.rows.check_open()?;
        let since = self.rows.now()?;
        let number = state.next_row;
        let entry = Entry {
            at: RowKey { owner: self.me.clone(), number },
            space: draft.space,
            scope: Arc::clone(draft.scope),
            key: draft.key.into(),
            process: process.map(AnyProcess::id),
            kind: process.map_or("", AnyProcess::kind).into(),
            metadata: draft.metadata.clone(),
            since,
            version: since,
            local: process.cloned(),
        };
        let entry = self.publish(state, entry)?;
        state.next_row += 1;
        if draft.on_conflict != OnConflict::default() {
            state.on_conflict.insert(number, draft.on_conflict);
        }
        Ok(entry)
    }

    fn check_quota(&self, state: &State, draft: &Draft<'_>) -> Result<(), DistError> {
        let space = if draft.space == Space::Shared { Space::Unique } else { draft.space };
        let quota = state.quotas.get(&(space, Arc::clone(draft.scope)));
        let count = self.index.get(space, draft.scope).map_or(0, |shelf| shelf.len());
        match quota {
            Some(&max) if count >= max => {
                Err(DistError::ScopeFull { scope: draft.scope.to_string(), count, max })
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
        let version = self.rows.put(entry.at.to_bytes(), row::held(&entry), None)?;
        let entry = Arc::new(Entry { version, ..entry });
        let held = Word::Held(Arc::clone(&entry));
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
        let place = (space, Arc::clone(scope), Arc::from(key));
        let number = state.bound.get(&process).and_then(|bound| bound.rows.get(&place)).copied();
        if let Some(number) = number {
            self.end(&mut state, number, End::Asked);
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
        self.end(&mut state, number, End::Asked);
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
        expected.map_or(Ok(()), |expected| unchanged(holder, expected))?;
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
        let place = (space, Arc::clone(scope), Arc::from(key));
        let number = state.bound.get(&process).and_then(|bound| bound.rows.get(&place)).copied();
        let Some(number) = number else { return Err(DistError::Absent(key.to_owned())) };
        let at = RowKey { owner: self.me.clone(), number };
        unchanged(state.directory.row(&at).expect("bound rows exist"), expected)?;
        self.rewrite(&mut state, number, metadata)
    }

    /// Ends a local row: hides it immediately and replicates the reason.
    pub(super) fn end(&self, state: &mut State, number: u64, end: End) {
        let at = RowKey { owner: self.me.clone(), number };
        let Some(entry) = state.directory.row(&at).cloned() else { return };
        state.on_conflict.remove(&number);
        if let Some(lease) = state.leases.remove(&number) {
            state.sessions.remove(&lease.session);
            state.ends.remove(&(lease.until, number));
        }
        if let Some(process) = entry.process
            && let Some(bound) = state.bound.get_mut(&process)
        {
            bound.rows.remove(&(entry.space, Arc::clone(&entry.scope), Arc::clone(&entry.key)));
            self.unbind_if_idle(state, process);
        }
        self.step(state, Input::Row(at, Some(Word::Ended(end.clone()))));
        self.tell_end(state, number, end);
        if state.owed.contains_key(&number) {
            // Wake the background task to schedule the retry. `tell_end` must not do this, or
            // failing retries would spin.
            self.follower.wake();
        }
    }

    /// Replicates the reason why a row ended. A failed write is queued in `owed` for a retry.
    pub(super) fn tell_end(&self, state: &mut State, number: u64, end: End) {
        let at = RowKey { owner: self.me.clone(), number };
        // The tombstone expires on every node, so no second message is needed to delete it.
        let told = self.rows.put(at.to_bytes(), row::ended(&end), Some(REASON_KEPT_FOR));
        if let Err(error) = told {
            tracing::warn!(?at, %error, "cannot replicate the removal of a row, retrying");
            state.owed.insert(number, end);
        }
    }
}

fn unchanged(entry: &Entry, expected: HlcTimestamp) -> Result<(), DistError> {
    if entry.version == expected {
        return Ok(());
    }
    Err(DistError::Overwritten { key: entry.key.to_string(), is: entry.version, expected })
}
