//! The public operations on one group's log.

use std::{fmt, ops::Range, sync::Arc};

use bytes::Bytes;

use crate::{
    log::AppendError,
    record::RECORD_BYTES_MAX,
    shared::{
        group::{Change, Group, State},
        health::LogHealth,
        index::Run,
        inner::Inner,
        maintenance::MaintenanceHandle,
        op::{GroupId, Metadata, Op},
        reader::ReadError,
    },
};

/// How many times a read is retried when its entries were concurrently carried forward and their
/// old segment was removed.
const READ_ATTEMPTS: usize = 8;

/// One group's part of a [`SharedLog`](crate::SharedLog). Clones share it.
///
/// Entries are numbered without gaps. Changes are written in call order, and the writer runs their
/// `done` callbacks in that order after the flush. If a change is refused immediately, `done` runs
/// on the calling thread. A callback must return quickly and must not block. It may call this log
/// again.
///
/// # Guarantees
/// An accepted change is visible to readers immediately, and durable when its `done` receives `Ok`.
/// After [`AppendError::Write`], the change and all later in-flight changes of this group are
/// rolled back. The next call may succeed.
#[derive(Clone)]
pub struct GroupLog {
    pub(in crate::shared) handle: Arc<Handle>,
    pub(in crate::shared) group: Arc<Group>,
}

impl fmt::Debug for GroupLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupLog")
            .field("id", &self.group.id)
            .field("bounds", &self.bounds())
            .finish_non_exhaustive()
    }
}

impl GroupLog {
    /// Returns the group's id.
    #[must_use]
    pub fn id(&self) -> GroupId {
        self.group.id
    }

    /// Returns a handle for checking repeatedly whether the disk has space. See
    /// [`SharedLog::has_space`](crate::SharedLog::has_space).
    #[must_use]
    pub fn health(&self) -> LogHealth {
        LogHealth(Arc::clone(&self.handle.inner.log_state))
    }

    /// Appends `entries` atomically. Their indexes must be consecutive and start at the end of
    /// [`GroupLog::bounds`].
    ///
    /// # Units and limits
    /// If the entries total more than 16 MiB, `done` receives [`AppendError::Size`]. One group may
    /// use half of the write queue's limit. Beyond that, `done` receives [`AppendError::Busy`].
    ///
    /// # Errors
    /// `done` receives [`AppendError`], which indicates whether the entries may be in the log.
    pub fn append(
        &self,
        entries: Vec<(u64, Bytes)>,
        done: impl FnOnce(Result<(), AppendError>) + Send + 'static,
    ) {
        let mut state = self.group.lock();
        let bytes = Op::entries_bytes(entries.iter().map(|(_, entry)| entry.len()));
        let pending_metadata: usize =
            state.pending_metadata.values().map(|value| value.len() + 5).sum();
        if let Err(error) = self.admit(&state, bytes.saturating_add(pending_metadata)) {
            drop(state);
            return done(Err(error));
        }
        let out_of_sequence =
            (state.next..).zip(&entries).find(|(expected, (index, _))| expected != index);
        if let Some((_, &(index, _))) = out_of_sequence {
            let error = AppendError::Index { index, first: state.first, next: state.next };
            drop(state);
            return done(Err(error));
        }
        let first = state.next;
        let entries: Vec<Bytes> = entries.into_iter().map(|(_, entry)| entry).collect();
        self.group.trim_cache(&mut state, self.handle.inner.config.cached_bytes_max);
        let op = Op::Entries {
            first,
            metadata: state.take_pending_metadata(),
            entries: entries.clone(),
        };
        self.group.submit(
            &self.handle.inner.log,
            state,
            &op,
            Change::Append(entries),
            Box::new(done),
        );
    }

    fn admit(&self, state: &State, bytes: usize) -> Result<(), AppendError> {
        if state.is_removed {
            return Err(AppendError::Closed);
        }
        if bytes > RECORD_BYTES_MAX {
            return Err(AppendError::Size(bytes));
        }
        let max = self.handle.inner.config.waiting_bytes_max / 2;
        if state.in_flight > 0 && state.in_flight_bytes + bytes > max {
            return Err(AppendError::Busy { waiting: state.in_flight_bytes, max });
        }
        Ok(())
    }

    /// Drops the entries from `index` on.
    ///
    /// # Errors
    /// `done` receives [`AppendError`], which is [`AppendError::Index`] if `index` is purged.
    pub fn truncate_from(
        &self,
        index: u64,
        done: impl FnOnce(Result<(), AppendError>) + Send + 'static,
    ) {
        let state = self.group.lock();
        if let Err(error) = self.admit(&state, 0) {
            drop(state);
            return done(Err(error));
        }
        if index < state.first {
            let error = AppendError::Index { index, first: state.first, next: state.next };
            drop(state);
            return done(Err(error));
        }
        let (op, change) = if index < state.next {
            (Op::Truncated { from: index }, Change::Truncate(index))
        } else {
            (Op::MetadataSet(Metadata::new()), Change::Nothing)
        };
        self.group.submit(&self.handle.inner.log, state, &op, change, Box::new(done));
    }

    /// Drops all entries up to and including `index`, which may be past the last entry. If no
    /// entries remain, the next entry gets `index + 1`. `mark` is a caller-defined description of
    /// the last purged entry, returned by [`GroupLog::mark`]. Has no effect if `index` is already
    /// purged.
    ///
    /// # Errors
    /// `done` receives [`AppendError`].
    pub fn purge_through(
        &self,
        index: u64,
        mark: Bytes,
        done: impl FnOnce(Result<(), AppendError>) + Send + 'static,
    ) {
        let state = self.group.lock();
        if let Err(error) = self.admit(&state, mark.len()) {
            drop(state);
            return done(Err(error));
        }
        let first = index.saturating_add(1);
        let (op, change) = if first > state.first {
            (Op::Purged { first, mark: mark.clone() }, Change::Purge(first, mark))
        } else {
            (Op::MetadataSet(Metadata::new()), Change::Nothing)
        };
        self.group.submit(&self.handle.inner.log, state, &op, change, Box::new(done));
    }

    /// Durably sets the metadata value of `key`, such as a vote. It survives truncations and
    /// purges.
    ///
    /// # Errors
    /// `done` receives [`AppendError`].
    pub fn put_meta(
        &self,
        key: u8,
        value: Bytes,
        done: impl FnOnce(Result<(), AppendError>) + Send + 'static,
    ) {
        let mut state = self.group.lock();
        if let Err(error) = self.admit(&state, value.len()) {
            drop(state);
            return done(Err(error));
        }
        let mut metadata = state.take_pending_metadata();
        metadata.retain(|(pending_metadata, _)| *pending_metadata != key);
        metadata.push((key, value.clone()));
        let change = Change::SetMetadata(key, value);
        self.group.submit(
            &self.handle.inner.log,
            state,
            &Op::MetadataSet(metadata),
            change,
            Box::new(done),
        );
    }

    /// Sets the metadata value of `key` without a flush. The value is written with the group's next
    /// append or metadata record, or when the log closes. A crash may restore an older value, so
    /// use this only for hints such as the commit index.
    pub fn note_meta(&self, key: u8, value: Bytes) {
        let mut state = self.group.lock();
        state.meta.insert(key, value.clone());
        state.pending_metadata.insert(key, value);
    }

    /// The newest value of `key`.
    #[must_use]
    pub fn meta(&self, key: u8) -> Option<Bytes> {
        self.group.lock().meta.get(&key).cloned()
    }

    /// Returns the mark that [`GroupLog::purge_through`] stored for the last purged entry.
    #[must_use]
    pub fn mark(&self) -> Option<Bytes> {
        self.group.lock().mark.clone()
    }

    /// Returns the range from the first unpurged index to the index of the next entry to append.
    #[must_use]
    pub fn bounds(&self) -> Range<u64> {
        let state = self.group.lock();
        state.first..state.next
    }

    /// Reads the existing entries of `range` in order, until they total at least `bytes_max` bytes.
    /// Returns at least one entry if any exists. Recent entries come from memory. Older entries are
    /// read from disk and verified, which blocks the caller.
    ///
    /// # Errors
    /// [`ReadError`] if a disk read fails or the data is corrupt.
    pub fn read(
        &self,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<(u64, Bytes)>, ReadError> {
        let mut attempt = 0;
        loop {
            let (on_disk, runs, tail) = self.find(&range, bytes_max);
            let mut entries = Vec::new();
            let mut budget = ReadBudget { bytes: 0, max: bytes_max };
            match self.fetch(&on_disk, &runs, &mut budget, &mut entries) {
                Ok(()) => {}
                Err(ReadError::Io { error, .. })
                    if error.kind() == std::io::ErrorKind::NotFound && attempt < READ_ATTEMPTS =>
                {
                    attempt += 1;
                    continue;
                }
                Err(error) => return Err(error),
            }
            for (index, entry) in tail {
                budget.push(index, entry, &mut entries);
            }
            return Ok(entries);
        }
    }

    /// Locates the entries of `range`. Returns the indexes to read from disk, the runs that hold
    /// them, and the cached entries.
    fn find(
        &self,
        range: &Range<u64>,
        bytes_max: usize,
    ) -> (Range<u64>, Vec<Run>, Vec<(u64, Bytes)>) {
        let state = self.group.lock();
        let range = range.start.max(state.first)..range.end.min(state.next);
        if range.is_empty() {
            return (range, Vec::new(), Vec::new());
        }
        let tail_first = state.tail_first();
        // A run may end with entries that an in-flight truncation drops, so stop at the cache.
        let on_disk = range.start..range.end.min(tail_first);
        let mut bytes = 0;
        let mut runs = Vec::new();
        if !on_disk.is_empty() {
            for run in state.durable.runs_of(&on_disk) {
                runs.push(*run);
                // Do not count the first run: most of it may precede the range.
                bytes += if runs.len() > 1 { run.bytes } else { 0 };
                if bytes >= bytes_max as u64 {
                    break;
                }
            }
        }
        let mut tail = Vec::new();
        let mut bytes = 0;
        for index in range.start.max(tail_first)..range.end {
            let at = usize::try_from(index - tail_first).expect("the tail is in memory");
            let entry = &state.tail[at];
            tail.push((index, entry.clone()));
            bytes += entry.len();
            if bytes >= bytes_max {
                break;
            }
        }
        (on_disk, runs, tail)
    }

    fn fetch(
        &self,
        range: &Range<u64>,
        runs: &[Run],
        budget: &mut ReadBudget,
        entries: &mut Vec<(u64, Bytes)>,
    ) -> Result<(), ReadError> {
        for run in runs {
            if budget.is_full() {
                break;
            }
            for (index, entry) in self.handle.inner.reader.read(self.group.id, run, range)? {
                budget.push(index, entry, entries);
            }
        }
        Ok(())
    }
}

/// Counts the bytes of a read and keeps its result contiguous and bounded.
struct ReadBudget {
    bytes: usize,
    max: usize,
}

impl ReadBudget {
    fn is_full(&self) -> bool {
        self.bytes >= self.max.max(1)
    }

    fn push(&mut self, index: u64, entry: Bytes, entries: &mut Vec<(u64, Bytes)>) {
        let follows = entries.last().is_none_or(|(last, _)| last + 1 == index);
        if follows && (entries.is_empty() || !self.is_full()) {
            self.bytes += entry.len();
            entries.push((index, entry));
        }
    }
}

/// Shared by all users of the log. Dropping it closes the log.
pub(in crate::shared) struct Handle {
    /// Declared first, so that background maintenance stops before the log closes.
    #[expect(dead_code, reason = "dropping the handle stops maintenance")]
    pub(in crate::shared) maintenance: MaintenanceHandle,
    pub(in crate::shared) inner: Arc<Inner>,
}
