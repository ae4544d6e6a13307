//! One group's view of the log: its durable state, plus unflushed changes that callers already see.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use super::{
    GroupId, Handle, ReadError, Room,
    index::{Fact, Index, Run},
    op::{Notes, Op},
    reader::Reader,
    upkeep::Bell,
};
use crate::{
    log::{AppendError, Log, Place},
    record::{self, Lsn, RECORD_BYTES_MAX},
};

/// A callback that receives the result of a change.
pub(super) type Done = Box<dyn FnOnce(Result<(), AppendError>) + Send>;

/// How many times a read is retried when its entries were concurrently carried forward and their
/// old segment was removed.
const READ_ATTEMPTS: usize = 8;

/// State shared by all groups of a log.
#[derive(Debug)]
pub(super) struct Common {
    cached_bytes: AtomicUsize,
    groups: AtomicUsize,
    /// The segment of the most recently flushed record.
    segment: AtomicU64,
    /// Whether a spare segment exists or can be created.
    room: AtomicBool,
    /// Whether a flush has failed.
    has_failed: AtomicBool,
    pub(super) bell: Arc<Bell>,
}

impl Common {
    pub(super) fn new(segment: Lsn) -> Self {
        Self {
            cached_bytes: AtomicUsize::new(0),
            groups: AtomicUsize::new(0),
            segment: AtomicU64::new(segment.0),
            room: AtomicBool::new(true),
            has_failed: AtomicBool::new(false),
            bell: Arc::default(),
        }
    }

    pub(super) fn has_room(&self) -> bool {
        self.room.load(Ordering::Relaxed)
    }

    pub(super) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    /// Records whether the disk has space. Returns whether the value changed.
    pub(super) fn set_room(&self, room: bool) -> bool {
        self.room.swap(room, Ordering::Relaxed) != room
    }

    fn landed_in(&self, segment: Lsn) {
        if self.segment.load(Ordering::Relaxed) != segment.0 {
            self.segment.store(segment.0, Ordering::Relaxed);
            self.bell.ring();
        }
    }
}

/// A group, shared by its handles and by the callbacks of its in-flight records.
pub(super) struct Group {
    pub(super) id: GroupId,
    common: Arc<Common>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    /// The index of the flushed records.
    pub(super) durable: Index,
    /// This and the next three fields are the visible state, which includes unflushed changes.
    pub(super) first: u64,
    pub(super) next: u64,
    pub(super) mark: Option<Bytes>,
    pub(super) meta: BTreeMap<u8, Bytes>,
    /// Metadata values to write with the next append or metadata record.
    noted: BTreeMap<u8, Bytes>,
    /// The newest entries, up to `next`. Includes all unflushed entries.
    tail: VecDeque<Bytes>,
    tail_bytes: usize,
    /// The entries below this are flushed.
    flushed_to: u64,
    /// How often entries were dropped from the end.
    pub(super) truncations: u64,
    /// The number of rollbacks to the durable state.
    generation: u64,
    /// The number of in-flight records. The next field is their size in bytes.
    under_way: usize,
    under_way_bytes: usize,
    /// The log's refusal count when the in-flight records were queued.
    taken_at: u64,
    pub(super) gone: bool,
    damage_told: bool,
}

impl State {
    /// Returns `true` on the first call only, so that corruption is logged once.
    pub(super) fn damage_told(&mut self) -> bool {
        !std::mem::replace(&mut self.damage_told, true)
    }

    fn tail_first(&self) -> u64 {
        self.next - self.tail.len() as u64
    }

    /// Rolls the visible state back to the durable state, discarding all in-flight changes.
    fn take_back(&mut self) {
        self.first = self.durable.first();
        self.next = self.durable.next();
        self.mark = self.durable.mark().cloned();
        self.meta = self.durable.notes().map(|(key, value)| (key, value.clone())).collect();
        self.meta.extend(self.noted.iter().map(|(key, value)| (*key, value.clone())));
        self.tail.clear();
        self.tail_bytes = 0;
        self.flushed_to = self.next;
        self.truncations += 1;
        self.generation += 1;
        (self.under_way, self.under_way_bytes) = (0, 0);
        self.gone = false;
    }

    fn drop_tail(&mut self, from: u64) {
        let keep = usize::try_from(from.saturating_sub(self.tail_first())).unwrap_or(usize::MAX);
        while self.tail.len() > keep {
            self.tail_bytes -= self.tail.pop_back().map_or(0, |entry| entry.len());
        }
        self.next = from;
        self.flushed_to = self.flushed_to.min(from);
        self.truncations += 1;
    }

    fn drop_front(&mut self, first: u64) {
        while !self.tail.is_empty() && self.tail_first() < first {
            self.evict();
        }
        self.first = first;
        self.next = self.next.max(first);
        self.flushed_to = self.flushed_to.max(first);
    }

    fn evict(&mut self) {
        if let Some(entry) = self.tail.pop_front() {
            self.tail_bytes -= entry.len();
        }
    }

    fn take_noted(&mut self) -> Notes {
        std::mem::take(&mut self.noted).into_iter().collect()
    }
}

/// A record's effect on the visible state, applied when the log queues the record.
enum Change {
    Append(Vec<Bytes>),
    Truncate(u64),
    Purge(u64, Bytes),
    Note(u8, Bytes),
    Remove,
    Nothing,
}

/// The data needed to update the group after a record is flushed.
struct Landing {
    fact: Fact,
    generation: u64,
    truncations: u64,
    bytes: usize,
}

impl Group {
    pub(super) fn new(id: GroupId, durable: Index, common: Arc<Common>) -> Self {
        let mut state = State { durable, ..State::default() };
        state.take_back();
        common.groups.fetch_add(1, Ordering::Relaxed);
        Self { id, common, state: Mutex::new(state) }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Queues a record and applies `change` to the visible state. `done` receives the result.
    /// Returns the payload size in bytes.
    fn submit(
        self: &Arc<Self>,
        log: &Log,
        mut state: MutexGuard<'_, State>,
        op: &Op,
        change: Change,
        done: Done,
    ) -> u64 {
        let mut payload = Vec::new();
        op.encode(self.id, &mut payload);
        let bytes = payload.len();
        let truncations = state.truncations + u64::from(matches!(change, Change::Truncate(_)));
        let landing = Landing {
            fact: op.fact(record::size_of(bytes) as u64),
            generation: state.generation,
            truncations,
            bytes,
        };
        let group = Arc::clone(self);
        let landed = Box::new(move |result: Result<Place, AppendError>| {
            let result = group.landed(landing, result);
            done(result);
        });
        let refusals = (state.under_way > 0).then_some(state.taken_at);
        match log.append_with(&payload, refusals, landed) {
            Ok(refusals) => {
                state.taken_at = refusals;
                state.under_way += 1;
                state.under_way_bytes += bytes;
                self.show(&mut state, change);
            }
            Err((error, landed)) => {
                // The record was never queued, so restore the pending metadata that it included.
                if let Op::Entries { notes, .. } | Op::Noted(notes) = op {
                    let given = match &change {
                        Change::Note(key, _) => Some(*key),
                        _ => None,
                    };
                    for (key, value) in notes.iter().filter(|(key, _)| Some(*key) != given) {
                        state.noted.entry(*key).or_insert_with(|| value.clone());
                    }
                }
                drop(state);
                landed(Err(error));
            }
        }
        bytes as u64
    }

    /// Removes the group and all its data.
    pub(super) fn remove(
        self: &Arc<Self>,
        log: &Log,
        done: impl FnOnce(Result<(), AppendError>) + Send + 'static,
    ) {
        let state = self.lock();
        if state.gone {
            drop(state);
            return done(Err(AppendError::Closed));
        }
        self.submit(log, state, &Op::Removed, Change::Remove, Box::new(done));
    }

    /// Writes the pending metadata values in a record of their own.
    pub(super) fn write_noted(self: &Arc<Self>, log: &Log) {
        let mut state = self.lock();
        let notes = state.take_noted();
        if !notes.is_empty() && !state.gone {
            // The values are only hints, so closing the log ignores the result.
            self.submit(log, state, &Op::Noted(notes), Change::Nothing, Box::new(drop));
        }
    }

    /// Rewrites the purge mark and metadata if any of them is stored only in segments before
    /// `from`. Returns the number of bytes submitted.
    pub(super) fn carry_state<L: FnOnce(bool) + Send + 'static>(
        self: &Arc<Self>,
        log: &Log,
        from: Lsn,
        landed: impl FnOnce() -> L,
    ) -> u64 {
        let state = self.lock();
        if state.gone || !state.durable.has_state_before(from) {
            return 0;
        }
        let notes = state.meta.iter().map(|(key, value)| (*key, value.clone())).collect();
        let op = Op::State { first: state.first, mark: state.mark.clone(), notes };
        let landed = landed();
        let done = Box::new(move |result: Result<(), AppendError>| landed(result.is_err()));
        self.submit(log, state, &op, Change::Nothing, done)
    }

    /// Copies the group's first entries in `segment` to the end of the log, up to about `bytes_max`
    /// bytes. Returns the number of bytes submitted.
    pub(super) fn carry_entries<L: FnOnce(bool) + Send + 'static>(
        self: &Arc<Self>,
        log: &Log,
        reader: &Reader,
        segment: Lsn,
        bytes_max: u64,
        landed: impl FnOnce() -> L,
    ) -> Result<u64, ReadError> {
        let (run, end, truncations) = {
            let state = self.lock();
            let run = state.durable.runs().find(|run| run.segment == segment).copied();
            // The durable index still has the entries that an in-flight truncation drops. Stop at
            // `flushed_to`, so that copying does not restore them.
            (run, state.flushed_to, state.truncations)
        };
        let Some(run) = run.filter(|run| run.first < end) else { return Ok(0) };
        let entries = reader.read(self.id, &run, &(run.first..run.next.min(end)))?;
        let state = self.lock();
        if state.gone || state.truncations != truncations {
            // The entries may have been dropped during the read. The next step retries.
            return Ok(0);
        }
        let mut bytes = 0;
        let first = run.first.max(state.first);
        let entries: Vec<Bytes> = entries
            .into_iter()
            .filter(|(index, _)| *index >= first)
            .map_while(|(_, entry)| {
                let fits = bytes < bytes_max;
                bytes += entry.len() as u64;
                fits.then_some(entry)
            })
            .collect();
        if entries.is_empty() {
            return Ok(0);
        }
        let landed = landed();
        let done = Box::new(move |result: Result<(), AppendError>| landed(result.is_err()));
        let op = Op::Carried { first, entries };
        Ok(self.submit(log, state, &op, Change::Nothing, done))
    }

    fn show(&self, state: &mut State, change: Change) {
        let held = state.tail_bytes;
        match change {
            Change::Append(entries) => {
                state.next += entries.len() as u64;
                state.tail_bytes += entries.iter().map(Bytes::len).sum::<usize>();
                state.tail.extend(entries);
            }
            Change::Truncate(from) => state.drop_tail(from),
            Change::Purge(first, mark) => {
                state.drop_front(first);
                state.mark = Some(mark);
            }
            Change::Note(key, value) => drop(state.meta.insert(key, value)),
            Change::Remove => state.gone = true,
            Change::Nothing => {}
        }
        self.count(held, state.tail_bytes);
    }

    fn count(&self, before: usize, after: usize) {
        if after >= before {
            self.common.cached_bytes.fetch_add(after - before, Ordering::Relaxed);
        } else {
            self.common.cached_bytes.fetch_sub(before - after, Ordering::Relaxed);
        }
    }

    /// Evicts the oldest flushed entries while the cache of all groups exceeds `max` bytes and this
    /// group exceeds its share.
    fn shed(&self, state: &mut State, max: usize) {
        let share = max / self.common.groups.load(Ordering::Relaxed).max(1);
        let held = state.tail_bytes;
        let mut over = self.common.cached_bytes.load(Ordering::Relaxed).saturating_sub(max);
        while over > 0 && state.tail_bytes > share && state.tail_first() < state.flushed_to {
            let before = state.tail_bytes;
            state.evict();
            over = over.saturating_sub(before - state.tail_bytes);
        }
        self.count(held, state.tail_bytes);
    }

    fn landed(
        &self,
        landing: Landing,
        result: Result<Place, AppendError>,
    ) -> Result<(), AppendError> {
        let Landing { fact, generation, truncations, bytes } = landing;
        if let Err(AppendError::Flush(_)) = &result {
            self.common.has_failed.store(true, Ordering::Relaxed);
        }
        let mut state = self.state.lock();
        if state.generation == generation {
            match &result {
                Ok(place) => {
                    let fact = fact.at(*place);
                    self.common.landed_in(place.segment);
                    if matches!(fact, Fact::Purged { .. } | Fact::Truncated { .. } | Fact::Removed)
                    {
                        self.common.bell.ring();
                    }
                    state.durable.apply(place.segment, &fact);
                    if state.truncations == truncations {
                        // No truncation followed this record, so all durable entries are current.
                        state.flushed_to = state.flushed_to.max(state.durable.next());
                    }
                    state.under_way -= 1;
                    state.under_way_bytes -= bytes;
                }
                Err(AppendError::Write(_)) if state.under_way > 0 => {
                    // All other in-flight records follow this one and are refused with it.
                    let held = state.tail_bytes;
                    state.take_back();
                    self.count(held, 0);
                }
                // The record was never queued, or a flush failed and the outcome is unknown.
                Err(_) => {}
            }
        }
        result.map(drop)
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        let held = self.state.get_mut().tail_bytes;
        self.count(held, 0);
        self.common.groups.fetch_sub(1, Ordering::Relaxed);
    }
}

/// One group's part of a [`SharedLog`](super::SharedLog). Clones share it.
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
    pub(super) handle: Arc<Handle>,
    pub(super) group: Arc<Group>,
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
    /// [`SharedLog::has_room`](super::SharedLog::has_room).
    #[must_use]
    pub fn room(&self) -> Room {
        Room(Arc::clone(&self.handle.inner.common))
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
        let noted: usize = state.noted.values().map(|value| value.len() + 5).sum();
        if let Err(error) = self.admit(&state, bytes.saturating_add(noted)) {
            drop(state);
            return done(Err(error));
        }
        let out_of_turn =
            (state.next..).zip(&entries).find(|(expected, (index, _))| expected != index);
        if let Some((_, &(index, _))) = out_of_turn {
            let error = AppendError::Index { index, first: state.first, next: state.next };
            drop(state);
            return done(Err(error));
        }
        let first = state.next;
        let entries: Vec<Bytes> = entries.into_iter().map(|(_, entry)| entry).collect();
        self.group.shed(&mut state, self.handle.inner.config.cached_bytes_max);
        let op = Op::Entries { first, notes: state.take_noted(), entries: entries.clone() };
        self.group.submit(
            &self.handle.inner.log,
            state,
            &op,
            Change::Append(entries),
            Box::new(done),
        );
    }

    fn admit(&self, state: &State, bytes: usize) -> Result<(), AppendError> {
        if state.gone {
            return Err(AppendError::Closed);
        }
        if bytes > RECORD_BYTES_MAX {
            return Err(AppendError::Size(bytes));
        }
        let max = self.handle.inner.config.waiting_bytes_max / 2;
        if state.under_way > 0 && state.under_way_bytes + bytes > max {
            return Err(AppendError::Busy { waiting: state.under_way_bytes, max });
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
            (Op::Noted(Notes::new()), Change::Nothing)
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
            (Op::Noted(Notes::new()), Change::Nothing)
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
        let mut notes = state.take_noted();
        notes.retain(|(noted, _)| *noted != key);
        notes.push((key, value.clone()));
        let change = Change::Note(key, value);
        self.group.submit(&self.handle.inner.log, state, &Op::Noted(notes), change, Box::new(done));
    }

    /// Sets the metadata value of `key` without a flush. The value is written with the group's next
    /// append or metadata record, or when the log closes. A crash may restore an older value, so
    /// use this only for hints such as the commit index.
    pub fn note_meta(&self, key: u8, value: Bytes) {
        let mut state = self.group.lock();
        state.meta.insert(key, value.clone());
        state.noted.insert(key, value);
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
            let mut taken = Taken { bytes: 0, max: bytes_max };
            match self.fetch(&on_disk, &runs, &mut taken, &mut entries) {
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
                taken.push(index, entry, &mut entries);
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
        taken: &mut Taken,
        entries: &mut Vec<(u64, Bytes)>,
    ) -> Result<(), ReadError> {
        for run in runs {
            if taken.is_full() {
                break;
            }
            for (index, entry) in self.handle.inner.reader.read(self.group.id, run, range)? {
                taken.push(index, entry, entries);
            }
        }
        Ok(())
    }
}

/// Counts the bytes of a read and keeps its result contiguous and bounded.
struct Taken {
    bytes: usize,
    max: usize,
}

impl Taken {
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
