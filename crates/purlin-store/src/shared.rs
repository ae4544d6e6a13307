//! One write-ahead log for all Raft groups of a node.
//!
//! With one log per group, a node with a thousand groups would flush a thousand files and saturate
//! the disk. Here all groups write to one [`Log`], and one flush covers the queued records of all
//! of them. The cost is that entries of fast and slow groups are interleaved, and a segment can be
//! removed only when no group needs it. The live entries of slow groups are therefore carried
//! forward: copied to the end of the log in the background.
//!
//! In reading order:
//! - `op`: the record types: entries, truncations, purges and metadata
//! - `index`: the location of each group's entries, built by replaying the records
//! - `reader`: reads entries from the segments
//! - `summary`: summaries of finished segments, so that opening need not read those segments
//! - `verify`: finds and repairs corruption in a log that does not open
//! - `upkeep`: preallocates the next segment and removes old segments
//! - `group`: one group's view of the log, including unflushed changes and their rollback after a
//!   failed write
//!
//! # Source
//! Ongaro 2014 (what a Raft log must keep); DeWitt et al. 1984 (group commit); Rosenblum and
//! Ousterhout 1991 (cleaning segments by copying live data forward).

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::Mutex;

mod group;
mod index;
mod op;
mod reader;
mod summary;
mod upkeep;
mod verify;

pub use group::GroupLog;
pub use op::{GroupId, OpError};
pub use reader::ReadError;
pub use verify::{Damage, FoundGroup, REPAIRED, Verified, VerifyError, repair, verify};

use crate::{
    disk::Disk,
    log::{AppendError, Log, LogConfig, OpenError, Place, Recovered, segment_path},
    record::{self, Lsn},
};
use group::{Common, Group};
use index::{Fact, Index, Run};
use op::{Notes, Op};
use reader::Reader;
use summary::Summary;
use upkeep::Keeper;

/// The bounds of a shared log.
#[derive(Debug, Clone)]
pub struct SharedLogConfig {
    /// The size of a segment, and the unit in which disk space is freed. One spare segment is
    /// filled with zeros in advance, so that a flush allocates no blocks. The log therefore uses at
    /// least twice this size. Recommended: 1 MiB to 1 GiB. Default 16 MiB.
    pub segment_bytes: u64,
    /// The limit on bytes queued for writing, across all groups. Appends beyond it are refused with
    /// [`AppendError::Busy`]. Default 16 MiB.
    pub waiting_bytes_max: usize,
    /// The size in bytes of the cache of recent entries, across all groups. A group that stops
    /// writing may keep its share, so the cache can reach twice this size. Default 32 MiB.
    pub cached_bytes_max: usize,
    /// The rate limit for copying live entries out of old segments so that those can be removed. If
    /// it is too low for the rate of appends and purges, the log grows. Default 32 MiB.
    pub carried_bytes_per_second: u64,
}

impl Default for SharedLogConfig {
    fn default() -> Self {
        Self {
            segment_bytes: 16 << 20,
            waiting_bytes_max: 16 << 20,
            cached_bytes_max: 32 << 20,
            carried_bytes_per_second: 32 << 20,
        }
    }
}

/// Why a shared log could not be opened. No valid record was changed on disk.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SharedOpenError {
    /// The underlying log could not be opened.
    #[error("{error}; `purlin raft log verify {dir}` lists what is hurt")]
    Log {
        /// The directory of the log.
        dir: PathBuf,
        /// The cause.
        error: OpenError,
    },
    /// This release cannot decode a record.
    #[error("{path}: {error} at byte {offset}")]
    Op {
        /// The segment.
        path: PathBuf,
        /// Where the record begins.
        offset: u64,
        /// Why decoding failed.
        error: OpError,
    },
    /// Entries of a group are missing.
    #[error(
        "{dir}: entries {from} to {last} of group {group} are missing; restore the directory; \
         `purlin raft log verify {dir}` lists what is hurt, and `purlin raft log repair {dir}` says \
         how to go on"
    )]
    Hole {
        /// The directory of the log.
        dir: PathBuf,
        /// The affected group.
        group: GroupId,
        /// The first missing index.
        from: u64,
        /// The last missing index.
        last: u64,
    },
}

/// One log for all groups of a node, in its own directory. Clones share the log. It closes when all
/// clones and all of its [`GroupLog`]s are dropped.
///
/// # Guarantees
/// A change whose `done` callback received `Ok` survives any crash, and changes are recovered in
/// call order. A refused change is neither in the log nor visible to readers. After a failed flush
/// the log refuses all changes until the node is restarted. A change that failed with
/// [`AppendError::Flush`] may be in the log.
#[derive(Clone)]
pub struct SharedLog {
    handle: Arc<Handle>,
}

struct Inner {
    log: Log,
    reader: Reader,
    groups: Arc<Mutex<BTreeMap<GroupId, Arc<Group>>>>,
    config: SharedLogConfig,
    common: Arc<Common>,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    recovered: Recovered,
}

/// Reports whether a log can accept more writes, without keeping it open. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Room(Arc<Common>);

impl Room {
    /// As [`SharedLog::has_room`].
    #[must_use]
    pub fn is_there(&self) -> bool {
        self.0.has_room()
    }

    /// Whether a flush has failed. If so, the log refuses all writes until the node is restarted.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.0.has_failed()
    }
}

/// Shared by all users of the log. Dropping it closes the log.
struct Handle {
    /// Declared first, so that background maintenance stops before the log closes.
    #[expect(dead_code, reason = "it ends when it is dropped")]
    keeper: Keeper,
    inner: Arc<Inner>,
}

impl Inner {
    fn groups(&self) -> Vec<Arc<Group>> {
        self.groups.lock().values().cloned().collect()
    }
}

impl fmt::Debug for SharedLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let groups = self.handle.inner.groups.lock().len();
        f.debug_struct("SharedLog")
            .field("log", &self.handle.inner.log)
            .field("groups", &groups)
            .finish_non_exhaustive()
    }
}

impl SharedLog {
    /// Opens or creates the log in `dir`. All recovered records are durable on return.
    ///
    /// # Errors
    /// [`SharedOpenError`] if a disk operation fails, or acknowledged records are corrupt or
    /// missing. No valid record is changed in that case.
    ///
    /// # Panics
    /// Outside a tokio runtime, with a disk that [sleeps](crate::Pace::Sleeps).
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        config: SharedLogConfig,
    ) -> Result<Self, SharedOpenError> {
        let log_config = LogConfig {
            segment_bytes: config.segment_bytes,
            waiting_bytes_max: config.waiting_bytes_max,
        };
        let indexes = RefCell::new(Indexes::default());
        let mut wrong = None;
        let each = |place: Place, payload: &[u8]| match Fact::read(place, payload) {
            Ok((group, fact)) => indexes.borrow_mut().apply(place.segment, group, &fact),
            Err(error) => _ = wrong.get_or_insert((place, error)),
        };
        let mut summarized = BTreeSet::new();
        let skip = |path: &Path, first: Lsn| {
            let summary = Summary::load(&*disk, path, first)?;
            if !summary.is_all(&*disk, path) {
                return None;
            }
            for (group, fact) in &summary.facts {
                indexes.borrow_mut().apply(first, *group, fact);
            }
            summarized.insert(first);
            Some(summary.next)
        };
        let pace = disk.pace();
        let reader = Reader::new(Arc::clone(&disk), dir);
        let (log, recovered) = Log::open_with(Arc::clone(&disk), dir, log_config, skip, each)
            .map_err(|error| SharedOpenError::Log { dir: dir.to_owned(), error })?;
        if let Some((place, error)) = wrong {
            let path = segment_path(dir, place.segment);
            return Err(SharedOpenError::Op { path, offset: place.offset, error });
        }
        tidy(&*disk, dir).map_err(|error| {
            let (dir, path) = (dir.to_owned(), dir.to_owned());
            SharedOpenError::Log { dir, error: OpenError::Io { path, error } }
        })?;
        let common = Arc::new(Common::new(log.segments().last().copied().unwrap_or_default()));
        let mut groups = BTreeMap::new();
        for (id, index) in indexes.into_inner().0 {
            if let Some(hole) = index.hole() {
                let (dir, last) = (dir.to_owned(), hole.end - 1);
                return Err(SharedOpenError::Hole { dir, group: id, from: hole.start, last });
            }
            groups.insert(id, Arc::new(Group::new(id, index, Arc::clone(&common))));
        }
        let groups = Arc::new(Mutex::new(groups));
        let inner = Arc::new(Inner {
            log,
            reader,
            groups,
            config,
            common,
            disk,
            dir: dir.to_owned(),
            recovered,
        });
        if inner.log.segments().is_empty() {
            // Preallocate the first segment too. If the disk is full, a later attempt reports it.
            drop(inner.log.prepare());
        }
        let keeper = Keeper::start(&inner, pace, summarized).map_err(|error| {
            let (dir, path) = (dir.to_owned(), dir.to_owned());
            SharedOpenError::Log { dir, error: OpenError::Io { path, error } }
        })?;
        inner.common.bell.ring();
        Ok(Self { handle: Arc::new(Handle { keeper, inner }) })
    }

    /// Whether the disk has space for another segment. If not, callers should start refusing new
    /// work. Writes in flight can still use the preallocated space. Purges are still accepted, and
    /// they free space.
    ///
    /// Preallocation reserves no space on a copy-on-write file system: ZFS, or btrfs and XFS after
    /// a snapshot or clone of the directory. There, a full disk may also fail writes in flight, but
    /// acknowledged writes are never lost. Keep space free with a quota or a reservation.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.handle.inner.common.has_room()
    }

    /// Returns a handle for checking later or repeatedly whether the disk has space.
    #[must_use]
    pub fn room(&self) -> Room {
        Room(Arc::clone(&self.handle.inner.common))
    }

    /// Returns the result of recovery when the log was opened.
    #[must_use]
    pub fn recovered(&self) -> Recovered {
        self.handle.inner.recovered
    }

    /// Returns the groups that have data in the log or were requested since it was opened, sorted.
    #[must_use]
    pub fn groups(&self) -> Vec<GroupId> {
        self.handle.inner.groups.lock().keys().copied().collect()
    }

    /// Returns the log of the group `id`, which is empty for a new group. Writes nothing.
    #[must_use]
    pub fn group(&self, id: GroupId) -> GroupLog {
        let mut groups = self.handle.inner.groups.lock();
        let group = groups.entry(id).or_insert_with(|| {
            Arc::new(Group::new(id, Index::default(), Arc::clone(&self.handle.inner.common)))
        });
        GroupLog { handle: Arc::clone(&self.handle), group: Arc::clone(group) }
    }

    /// Removes the group `id` and all its data. Appends to the group fail from this call on. After
    /// `done` receives `Ok`, [`SharedLog::group`] creates a new, empty group for `id`.
    ///
    /// # Errors
    /// `done` receives [`AppendError`]. After [`AppendError::Write`] the group is unchanged.
    pub fn remove(&self, id: GroupId, done: impl FnOnce(Result<(), AppendError>) + Send + 'static) {
        let group = self.handle.inner.groups.lock().get(&id).cloned();
        let Some(group) = group else { return done(Ok(())) };
        let groups = Arc::clone(&self.handle.inner.groups);
        group.remove(&self.handle.inner.log, move |result| {
            let gone = result.is_ok().then(|| groups.lock().remove(&id));
            drop(gone);
            done(result);
        });
    }
}

/// Removes the orphaned and partly written summaries that a crash can leave.
fn tidy(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    let names = disk.list(dir)?;
    let mut segments: Vec<&String> = names.iter().filter(|name| name.ends_with(".seg")).collect();
    // The last segment can still grow, so remove any summary that it had before a crash.
    segments.pop();
    for name in &names {
        let path = dir.join(name);
        let orphan = path.extension().is_some_and(|extension| extension == summary::EXTENSION)
            && !segments.iter().any(|other| dir.join(other) == path.with_extension("seg"));
        if orphan || path.extension().is_some_and(|extension| extension == "new") {
            disk.remove(&path)?;
        }
    }
    Ok(())
}

/// The index of each group, built by replaying the records.
#[derive(Debug, Default)]
struct Indexes(BTreeMap<GroupId, Index>);

impl Indexes {
    fn apply(&mut self, segment: Lsn, group: GroupId, fact: &Fact) {
        match fact {
            Fact::Removed => drop(self.0.remove(&group)),
            Fact::Blank => {}
            Fact::Entries(..)
            | Fact::Carried(_)
            | Fact::Truncated { .. }
            | Fact::Purged { .. }
            | Fact::Noted(_) => self.0.entry(group).or_default().apply(segment, fact),
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        for group in self.groups.lock().values() {
            group.write_noted(&self.log);
        }
    }
}

impl Op {
    /// Returns the record's effect on the index, without entry data. [`Fact::at`] adds the
    /// location.
    fn fact(&self, span: u64) -> Fact {
        let run = |first: u64, entries: &[Bytes], carried| Run {
            first,
            next: first + entries.len() as u64,
            segment: Lsn(0),
            offset: 0,
            span,
            bytes: entries.iter().map(|entry| entry.len() as u64 + 4).sum(),
            carried,
        };
        match self {
            Self::Entries { first, notes, entries } => {
                Fact::Entries(run(*first, entries, false), notes.clone())
            }
            Self::Carried { first, entries } => Fact::Carried(run(*first, entries, true)),
            Self::Truncated { from } => Fact::Truncated { from: *from },
            Self::Purged { first, mark } => {
                Fact::Purged { first: *first, mark: Some(mark.clone()), notes: Notes::new() }
            }
            Self::Noted(notes) => Fact::Noted(notes.clone()),
            Self::State { first, mark, notes } => {
                Fact::Purged { first: *first, mark: mark.clone(), notes: notes.clone() }
            }
            Self::Removed => Fact::Removed,
            Self::Blank => Fact::Blank,
        }
    }
}

impl Fact {
    fn at(mut self, place: Place) -> Self {
        if let Self::Entries(run, _) | Self::Carried(run) = &mut self {
            (run.segment, run.offset) = (place.segment, place.offset);
        }
        self
    }

    /// Decodes the record at `place` into its group and its effect on the index.
    fn read(place: Place, payload: &[u8]) -> Result<(GroupId, Self), OpError> {
        let (group, op) = Op::decode(Bytes::copy_from_slice(payload))?;
        Ok((group, op.fact(record::size_of(payload.len()) as u64).at(place)))
    }
}
