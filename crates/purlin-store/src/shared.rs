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
//! - `maintenance`: preallocates the next segment and removes old segments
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

use parking_lot::Mutex;

use crate::{
    disk::Disk,
    log::{AppendError, Log, LogConfig, OpenError, RecordLocation, Recovered, segment_path},
    record::Lsn,
    shared::{
        group::{Group, handle::Handle},
        health::LogState,
        index::{Index, IndexChange, Indexes},
        inner::Inner,
        maintenance::MaintenanceHandle,
        reader::Reader,
        summary::Summary,
    },
};

mod config;
mod group;
mod health;
mod index;
mod inner;
mod maintenance;
mod op;
mod reader;
mod summary;
mod verify;
mod wakeup;

pub use config::SharedLogConfig;
pub use group::handle::GroupLog;
pub use health::LogHealth;
pub use op::{GroupId, OpError};
pub use reader::ReadError;
pub use verify::{Damage, FoundGroup, REPAIRED, Verified, VerifyError, repair, verify};

#[doc(hidden)]
#[allow(deprecated, reason = "keeps a released path")]
pub use crate::deprecated::Room;

/// Why a shared log could not be opened. No valid record was changed on disk.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SharedOpenError {
    /// The underlying log could not be opened.
    #[error("{error}; `purlin raft log verify {dir}` lists the damage")]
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
         `purlin raft log verify {dir}` lists the damage, and `purlin raft log repair {dir}` \
         explains how to recover"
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
        let mut undecodable = None;
        let each =
            |location: RecordLocation, payload: &[u8]| match IndexChange::read(location, payload) {
                Ok((group, index_change)) => {
                    indexes.borrow_mut().apply(location.segment, group, &index_change)
                }
                Err(error) => _ = undecodable.get_or_insert((location, error)),
            };
        let mut summarized = BTreeSet::new();
        let skip = |path: &Path, first: Lsn| {
            let summary = Summary::load(&*disk, path, first)?;
            if !summary.covers_segment(&*disk, path) {
                return None;
            }
            for (group, index_change) in &summary.changes {
                indexes.borrow_mut().apply(first, *group, index_change);
            }
            summarized.insert(first);
            Some(summary.next)
        };
        let pace = disk.pace();
        let reader = Reader::new(Arc::clone(&disk), dir);
        let (log, recovered) = Log::open_with(Arc::clone(&disk), dir, log_config, skip, each)
            .map_err(|error| SharedOpenError::Log { dir: dir.to_owned(), error })?;
        if let Some((location, error)) = undecodable {
            let path = segment_path(dir, location.segment);
            return Err(SharedOpenError::Op { path, offset: location.offset, error });
        }
        remove_orphaned_summaries(&*disk, dir).map_err(|error| {
            let (dir, path) = (dir.to_owned(), dir.to_owned());
            SharedOpenError::Log { dir, error: OpenError::Io { path, error } }
        })?;
        let log_state = Arc::new(LogState::new(log.segments().last().copied().unwrap_or_default()));
        let mut groups = BTreeMap::new();
        for (id, index) in indexes.into_inner().0 {
            if let Some(hole) = index.hole() {
                let (dir, last) = (dir.to_owned(), hole.end - 1);
                return Err(SharedOpenError::Hole { dir, group: id, from: hole.start, last });
            }
            groups.insert(id, Arc::new(Group::new(id, index, Arc::clone(&log_state))));
        }
        let groups = Arc::new(Mutex::new(groups));
        let inner = Arc::new(Inner {
            log,
            reader,
            groups,
            config,
            log_state,
            disk,
            dir: dir.to_owned(),
            recovered,
        });
        if inner.log.segments().is_empty() {
            // Preallocate the first segment too. If the disk is full, a later attempt reports it.
            drop(inner.log.prepare());
        }
        let maintenance = MaintenanceHandle::start(&inner, pace, summarized).map_err(|error| {
            let (dir, path) = (dir.to_owned(), dir.to_owned());
            SharedOpenError::Log { dir, error: OpenError::Io { path, error } }
        })?;
        inner.log_state.wakeup.notify();
        Ok(Self { handle: Arc::new(Handle { maintenance, inner }) })
    }

    /// Whether the disk has space for another segment. If not, callers should start refusing new
    /// work. Writes in flight can still use the preallocated space. Purges are still accepted, and
    /// they free space.
    ///
    /// Preallocation reserves no space on a copy-on-write file system: ZFS, or btrfs and XFS after
    /// a snapshot or clone of the directory. There, a full disk may also fail writes in flight, but
    /// acknowledged writes are never lost. Keep space free with a quota or a reservation.
    #[must_use]
    pub fn has_space(&self) -> bool {
        self.handle.inner.log_state.has_space()
    }

    /// Returns a handle for checking later or repeatedly whether the disk has space.
    #[must_use]
    pub fn health(&self) -> LogHealth {
        LogHealth(Arc::clone(&self.handle.inner.log_state))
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
            Arc::new(Group::new(id, Index::default(), Arc::clone(&self.handle.inner.log_state)))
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
            let is_removed = result.is_ok().then(|| groups.lock().remove(&id));
            drop(is_removed);
            done(result);
        });
    }
}

/// Removes the orphaned and partly written summaries that a crash can leave.
fn remove_orphaned_summaries(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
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
