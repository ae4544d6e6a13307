//! An append-only log of segment files, with a single writer and group commit.
//!
//! The writer is a thread, because a real disk blocks. On a disk in virtual time ([`Pace::Sleeps`])
//! the same logic runs in a task, so that a run depends only on the runtime's scheduler.
//!
//! Segments are created at their full length. A shared log also fills them with zeros in advance,
//! so that a flush allocates nothing and a full disk is detected before it affects a record. This
//! works on file systems that overwrite in place: ext4, XFS, and btrfs, where the log disables
//! copy-on-write for its directory. Every write needs new space on ZFS, and in cloned or
//! snapshotted files on XFS or btrfs. There, a full disk can fail an append to an existing segment,
//! with the same error as when a segment cannot be created.
//!
//! # Source
//! DeWitt et al. 1984 (group commit). The writer batches all records that were queued during the
//! previous flush, so there is no timer or batch size to tune. A batch costs one flush, whether it
//! serves one caller or a thousand.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
};

use parking_lot::{Condvar, Mutex};
use purlin_core::{Advice, Outcome};
use tokio::sync::{Notify, oneshot};

use crate::{
    disk::{Closed, Disk, DiskFile, Pace, Step},
    record::{self, Lsn, RECORD_BYTES_MAX},
    segment::{self, End, HeaderError, SEGMENT_HEADER_BYTES},
};

/// The largest buffer that is kept for the next batch.
const BUFFER_BYTES_KEPT: usize = 1 << 20;

/// The bounds of a log.
#[derive(Debug, Clone)]
pub struct LogConfig {
    /// The size of a segment. The length is set in advance, so that a flush need not update the
    /// file size. A larger record gets a segment of its own. Recommended: 1 MiB to 1 GiB. Default
    /// 64 MiB.
    pub segment_bytes: u64,
    /// The limit on bytes queued for writing. Appends beyond it are refused. Default 64 MiB.
    pub waiting_bytes_max: usize,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self { segment_bytes: 64 << 20, waiting_bytes_max: 64 << 20 }
    }
}

/// Why a record was not appended.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AppendError {
    /// The record is empty or too large. Nothing was written.
    #[error("record of {0} bytes is outside 1 to {RECORD_BYTES_MAX}")]
    Size(usize),
    /// The write queue is full. Nothing was written. Retry at a lower rate.
    #[error("{waiting} bytes wait for the disk, limit {max}")]
    Busy {
        /// The number of bytes queued.
        waiting: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// The write failed, for example because the disk is full. The record is not in the log. The
    /// log stays usable, and later appends may succeed.
    #[error("write failed: {0}")]
    Write(String),
    /// This or an earlier flush failed. Whether the record survives a crash is unknown, so the log
    /// refuses all appends until the node is restarted.
    #[error("flush failed, the log is stopped: {0}")]
    Flush(String),
    /// The entry index is out of sequence or already purged. Nothing was written.
    #[error("entry {index} does not fit a log from entry {first} on whose next entry is {next}")]
    Index {
        /// The rejected index.
        index: u64,
        /// The first index that is not purged.
        first: u64,
        /// The index of the next entry to append.
        next: u64,
    },
    /// The log was closed, or the group removed.
    #[error("the log is closed")]
    Closed,
}

impl AppendError {
    /// Returns unknown if the record may be in the log despite the error, otherwise not done.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Flush(_) => Outcome::Unknown,
            Self::Size(_)
            | Self::Busy { .. }
            | Self::Write(_)
            | Self::Index { .. }
            | Self::Closed => Outcome::NotDone,
        }
    }

    /// Returns what the caller should do next.
    #[must_use]
    pub fn advice(&self) -> Advice {
        match self {
            Self::Busy { .. } | Self::Write(_) => Advice::Retry,
            Self::Flush(_) => Advice::SameRequestIdOnly,
            Self::Size(_) | Self::Index { .. } => Advice::GiveUp,
            Self::Closed => Advice::RetryElsewhere(None),
        }
    }
}

/// Why a log could not be opened. No valid record was changed on disk.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// A disk operation failed.
    #[error("{path}: {error}")]
    Io {
        /// The affected file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        error: io::Error,
    },
    /// Acknowledged records are corrupt. Restore the file from a backup or from another node. To
    /// discard everything after the corruption instead, truncate the file there manually.
    #[error(
        "{path} is damaged at byte {offset}: record {expected} does not check but record {next} \
         behind it does; restore the file, or remove the directory to start without it"
    )]
    Damaged {
        /// The segment.
        path: PathBuf,
        /// Where the damage begins.
        offset: usize,
        /// The LSN expected at that offset.
        expected: Lsn,
        /// The LSN of the next intact record.
        next: Lsn,
    },
    /// Records are missing between two segments.
    #[error(
        "{path} begins with record {found}, but record {expected} is the next: a segment is missing"
    )]
    Hole {
        /// The later segment.
        path: PathBuf,
        /// The LSN of that segment's first record.
        found: Lsn,
        /// The LSN that the segment should begin with.
        expected: Lsn,
    },
    /// A segment was written by another release.
    #[error("{path}: {error}")]
    Header {
        /// The segment.
        path: PathBuf,
        /// What is wrong with its header.
        error: HeaderError,
    },
}

/// The result of recovery when a log was opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Recovered {
    /// The first record kept; one more than `last` when there is none.
    pub first: Lsn,
    /// The last record.
    pub last: Lsn,
    /// The number of bytes discarded from a torn write. None of them had been acknowledged.
    pub torn_bytes: usize,
}

/// The location of a record on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    /// The record's LSN.
    pub lsn: Lsn,
    /// The first LSN of the record's segment, which also names the file.
    pub segment: Lsn,
    /// The record's byte offset in the file.
    pub offset: u64,
}

/// The file of the segment in `dir` whose first record is `first`.
#[must_use]
pub fn segment_path(dir: &Path, first: Lsn) -> PathBuf {
    dir.join(format!("{:020}.seg", first.0))
}

/// Parses a segment's first LSN from its file name.
pub(crate) fn first_of(path: &Path) -> Option<Lsn> {
    path.file_stem()?.to_str()?.parse().ok().map(Lsn)
}

/// The file name of the spare, which is the next segment, filled with zeros in advance.
const SPARE: &str = "spare";

/// The number of bytes written to the spare segment per flush. This bounds how long a flush of the
/// log can be delayed by those writes.
const SPARE_STEP_BYTES: u64 = 1 << 20;

#[derive(Debug)]
struct Segment {
    path: PathBuf,
    first: Lsn,
}

#[derive(Debug)]
struct Tail {
    file: Box<dyn DiskFile>,
    first: Lsn,
    offset: u64,
    len: u64,
}

#[derive(Debug)]
struct Spare {
    file: Box<dyn DiskFile>,
    len: u64,
}

/// Why the log stopped accepting records.
#[derive(Debug, Clone)]
enum Halt {
    Closed,
    Flush(String),
}

/// A callback that receives the result of an append.
type Done = Box<dyn FnOnce(Result<Place, AppendError>) + Send>;

struct Ack {
    lsn: Lsn,
    /// The record's byte offset within its batch.
    at: usize,
    done: Done,
}

type Acks = Vec<Ack>;

struct Waiting {
    bytes: Vec<u8>,
    acks: Acks,
    /// The number of the next record to be appended.
    next: Lsn,
    /// Segments whose records are all below this are to be removed.
    keep_from: Lsn,
    /// The number of failed writes that caused queued records to be refused.
    refusals: u64,
    halt: Option<Halt>,
}

struct Shared {
    waiting: Mutex<Waiting>,
    wake: Wake,
    config: LogConfig,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    segments: Mutex<Vec<Segment>>,
    spare: Mutex<Option<Spare>>,
}

/// Wakes the writer when there is work.
enum Wake {
    Thread(Condvar),
    Task(Notify),
}

impl Wake {
    fn ring(&self) {
        match self {
            Self::Thread(condvar) => drop(condvar.notify_one()),
            Self::Task(notify) => notify.notify_one(),
        }
    }
}

/// The thread or task that runs the writer.
enum Work {
    Thread(Option<thread::JoinHandle<()>>),
    Task(Arc<Mutex<Writer>>),
}

/// An append-only log in its own directory. Clones share the log, and dropping the last closes it.
///
/// # Guarantees
/// A successfully appended record survives any crash. Records are stored in LSN order, without
/// gaps. A refused record is not in the log. A record may be in the log if its append failed with
/// [`AppendError::Flush`] or its future was dropped.
#[derive(Clone)]
pub struct Log {
    handle: Arc<Handle>,
}

struct Handle {
    shared: Arc<Shared>,
    work: Work,
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let next = self.handle.shared.waiting.lock().next;
        f.debug_struct("Log").field("next", &next).finish_non_exhaustive()
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.waiting.lock().halt.get_or_insert(Halt::Closed);
        self.shared.wake.ring();
        match &mut self.work {
            // Ignore the join result: there is nothing left to do, even if the writer panicked.
            Work::Thread(thread) => {
                // A callback may drop the last handle on the writer thread, which must not join
                // itself.
                let other = thread.take().filter(|it| it.thread().id() != thread::current().id());
                drop(other.map(thread::JoinHandle::join));
            }
            // Write the queued records synchronously, so that the log is complete when it is
            // reopened.
            Work::Task(writer) => {
                let mut answers = writer.lock().finish();
                answers.give();
                loop {
                    let Some(refused) = writer.lock().begin() else { break };
                    refused.give();
                    answers = writer.lock().finish();
                    answers.give();
                }
            }
        }
    }
}

impl Log {
    /// Returns the segment file in `dir` that holds the record `lsn`, for use in error messages.
    /// Returns `dir` if the file cannot be determined.
    #[must_use]
    pub fn file_of(disk: &dyn Disk, dir: &Path, lsn: Lsn) -> PathBuf {
        let names = disk.list(dir).unwrap_or_default();
        let first = |name: &String| name.strip_suffix(".seg")?.parse::<u64>().ok();
        let files = names.iter().filter_map(|name| Some((first(name)?, name)));
        let file = files.filter(|&(first, _)| first <= lsn.0).max();
        file.map_or_else(|| dir.to_owned(), |(_, name)| dir.join(name))
    }

    /// Opens or creates the log in `dir` and calls `each` for every record in order. On return all
    /// of those records are durable, even if they were never acknowledged.
    ///
    /// # Errors
    /// [`OpenError`] if a disk operation fails or acknowledged records are missing. No valid record
    /// is changed in that case.
    ///
    /// # Panics
    /// Outside a tokio runtime, with a disk that [sleeps](Pace::Sleeps).
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        config: LogConfig,
        mut each: impl FnMut(Lsn, &[u8]),
    ) -> Result<(Self, Recovered), OpenError> {
        Self::open_with(disk, dir, config, |_, _| None, |place, payload| each(place.lsn, payload))
    }

    /// Like [`Log::open`], but can skip segments. `skip` is called for every segment except the
    /// last. If it returns the LSN after the segment's last record, the segment's records are
    /// neither read nor verified.
    pub(crate) fn open_with(
        disk: Arc<dyn Disk>,
        dir: &Path,
        config: LogConfig,
        mut skip: impl FnMut(&Path, Lsn) -> Option<Lsn>,
        mut each: impl FnMut(Place, &[u8]),
    ) -> Result<(Self, Recovered), OpenError> {
        let io_error = |path: &Path| {
            let path = path.to_owned();
            move |error| OpenError::Io { path, error }
        };
        disk.create_dir(dir).map_err(io_error(dir))?;
        disk.overwrite_in_place(dir);
        let names = disk.list(dir).map_err(io_error(dir))?;
        if names.iter().any(|name| name == SPARE) {
            // The spare may be only partly zero-filled.
            let spare = dir.join(SPARE);
            disk.remove(&spare).map_err(io_error(&spare))?;
        }
        let paths: Vec<PathBuf> =
            names.iter().filter(|name| name.ends_with(".seg")).map(|name| dir.join(name)).collect();
        let mut segments: Vec<Segment> = Vec::new();
        let mut tail = None;
        let mut next = Lsn(1);
        let mut torn_bytes = 0;
        for (n, path) in paths.iter().enumerate() {
            let is_last = n + 1 == paths.len();
            let file = disk.open(path, false).map_err(io_error(path))?;
            let len = file.len().map_err(io_error(path))?;
            if !is_last {
                let mut header = [0; SEGMENT_HEADER_BYTES];
                let whole = len >= header.len() as u64;
                if whole {
                    file.read_exact_at(&mut header, 0).map_err(io_error(path))?;
                }
                if let Ok(first) = segment::read_header(if whole { &header } else { &[] })
                    && let Some(after) = skip(path, first)
                {
                    if !segments.is_empty() && first != next {
                        let path = path.clone();
                        return Err(OpenError::Hole { path, found: first, expected: next });
                    }
                    next = after;
                    // An earlier segment cannot be the tail, because this one follows it.
                    tail = None;
                    segments.push(Segment { path: path.clone(), first });
                    continue;
                }
            }
            let mut bytes = vec![0; usize::try_from(len).unwrap_or(usize::MAX)];
            file.read_exact_at(&mut bytes, 0).map_err(io_error(path))?;
            let first = match segment::read_header(&bytes) {
                Ok(first) => first,
                // If a crash interrupted the creation of this segment, it holds no acknowledged
                // records.
                Err(HeaderError::Unfinished) if is_last => {
                    let named = first_of(path).unwrap_or(next);
                    if let End::Damaged { offset, next } = segment::judge(&bytes, 0, named) {
                        let (path, expected) = (path.clone(), named);
                        return Err(OpenError::Damaged { path, offset, expected, next });
                    }
                    torn_bytes += bytes.iter().filter(|&&byte| byte != 0).count();
                    disk.remove(path).map_err(io_error(path))?;
                    continue;
                }
                Err(error) => return Err(OpenError::Header { path: path.clone(), error }),
            };
            if !segments.is_empty() && first != next {
                return Err(OpenError::Hole { path: path.clone(), found: first, expected: next });
            }
            let (offset, after, end) = segment::scan(&bytes, first, |lsn, offset, payload| {
                each(Place { lsn, segment: first, offset: offset as u64 }, payload);
            });
            next = after;
            match end {
                End::Clean => {}
                End::Torn { bytes } if is_last => torn_bytes += bytes,
                End::Torn { .. } => {
                    let path = path.clone();
                    return Err(OpenError::Damaged {
                        path,
                        offset,
                        expected: after,
                        next: after.next(),
                    });
                }
                End::Damaged { offset, next } => {
                    let path = path.clone();
                    return Err(OpenError::Damaged { path, offset, expected: after, next });
                }
            }
            if torn_bytes > 0 {
                // Erase the torn bytes, so that a later recovery cannot find them after new
                // records.
                let zeros = vec![0; bytes.len() - offset];
                file.write_all_at(&zeros, offset as u64).map_err(io_error(path))?;
            }
            if is_last {
                // A killed process can leave records that are readable but not durable. After a
                // failed flush the kernel even marks their pages clean, so a flush alone would skip
                // them. Rewrite them before flushing.
                file.write_all_at(&bytes[..offset], 0).map_err(io_error(path))?;
                file.sync_data().map_err(io_error(path))?;
            }
            tail = Some(Tail { file, first, offset: offset as u64, len });
            segments.push(Segment { path: path.clone(), first });
        }
        // The last segment's directory entry may not be durable either.
        disk.sync_dir(dir).map_err(io_error(dir))?;
        let first = segments.first().map_or(next, |segment| segment.first);
        let recovered = Recovered { first, last: Lsn(next.0 - 1), torn_bytes };
        let shared = Arc::new(Shared {
            waiting: Mutex::new(Waiting {
                bytes: Vec::new(),
                acks: Vec::new(),
                next,
                keep_from: first,
                refusals: 0,
                halt: None,
            }),
            wake: match disk.pace() {
                Pace::Blocks => Wake::Thread(Condvar::new()),
                Pace::Sleeps(_) => Wake::Task(Notify::new()),
            },
            config,
            disk,
            dir: dir.to_owned(),
            segments: Mutex::new(segments),
            spare: Mutex::new(None),
        });
        let mut writer = Writer { tail, shared: Arc::clone(&shared), under_way: None };
        let work = match &shared.wake {
            Wake::Thread(_) => {
                let thread = thread::Builder::new().name("purlin-log".to_owned());
                let thread = thread.spawn(move || writer.run_thread()).map_err(io_error(dir))?;
                Work::Thread(Some(thread))
            }
            Wake::Task(_) => {
                let writer = Arc::new(Mutex::new(writer));
                tokio::spawn(run_task(Arc::clone(&writer), Arc::clone(&shared)));
                Work::Task(writer)
            }
        };
        let handle = Arc::new(Handle { shared, work });
        Ok((Self { handle }, recovered))
    }

    /// Appends `payload`, waits until it is durable, and returns its LSN.
    ///
    /// # Errors
    /// [`AppendError`] says whether the record may be in the log.
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the append. Treat the outcome as unknown.
    pub async fn append(&self, payload: Vec<u8>) -> Result<Lsn, AppendError> {
        self.append_later(payload)?.await.unwrap_or(Err(AppendError::Closed))
    }

    /// Queues `payload` and returns a receiver that resolves when the record is durable or has
    /// failed. LSNs are assigned in call order.
    ///
    /// # Errors
    /// [`AppendError`] when the record is refused at once; nothing was written.
    pub fn append_later(
        &self,
        payload: Vec<u8>,
    ) -> Result<oneshot::Receiver<Result<Lsn, AppendError>>, AppendError> {
        let (sender, done) = oneshot::channel();
        self.append_with(&payload, None, told(sender)).map_err(|(error, _)| error)?;
        Ok(done)
    }

    /// Like [`Log::append_later`], but only if [`Log::refusals`] still equals `refusals`. Use it
    /// for a record that is valid only if all earlier records were written.
    ///
    /// # Errors
    /// [`AppendError::Write`] if the count has changed, otherwise as [`Log::append_later`].
    pub fn append_without_gap(
        &self,
        payload: Vec<u8>,
        refusals: u64,
    ) -> Result<oneshot::Receiver<Result<Lsn, AppendError>>, AppendError> {
        let (sender, done) = oneshot::channel();
        self.append_with(&payload, Some(refusals), told(sender)).map_err(|(error, _)| error)?;
        Ok(done)
    }

    /// Returns how many times a failed write refused records that [`Log::append_later`] had queued.
    #[must_use]
    pub fn refusals(&self) -> u64 {
        self.handle.shared.waiting.lock().refusals
    }

    /// Queues `payload`. The writer calls `done` with the result, in LSN order. `done` must return
    /// quickly and may append. If `refusals` is given, the append fails unless it equals the log's
    /// current refusal count.
    ///
    /// Returns the refusal count at the time the record was queued.
    ///
    /// # Errors
    /// Returns the error and `done`, which was not called. Nothing was written.
    pub(crate) fn append_with(
        &self,
        payload: &[u8],
        refusals: Option<u64>,
        done: Done,
    ) -> Result<u64, (AppendError, Done)> {
        if payload.is_empty() || payload.len() > RECORD_BYTES_MAX {
            return Err((AppendError::Size(payload.len()), done));
        }
        let shared = &self.handle.shared;
        let mut waiting = shared.waiting.lock();
        match &waiting.halt {
            Some(Halt::Closed) => return Err((AppendError::Closed, done)),
            Some(Halt::Flush(error)) => return Err((AppendError::Flush(error.clone()), done)),
            None => {}
        }
        if refusals.is_some_and(|refusals| refusals != waiting.refusals) {
            let error = AppendError::Write("a record before it was refused".to_owned());
            return Err((error, done));
        }
        let max = shared.config.waiting_bytes_max;
        let held: usize = waiting.bytes.len();
        if held > 0 && held + payload.len() > max {
            return Err((AppendError::Busy { waiting: held, max }, done));
        }
        let lsn = waiting.next;
        waiting.next = lsn.next();
        // All earlier batches are flushed before this batch is written.
        let flushed = waiting.acks.first().map_or(lsn, |first| first.lsn);
        waiting.acks.push(Ack { lsn, at: held, done });
        record::append(&mut waiting.bytes, lsn, flushed, payload);
        let refusals = waiting.refusals;
        drop(waiting);
        shared.wake.ring();
        Ok(refusals)
    }

    /// Returns the first LSN of each segment, in order.
    pub(crate) fn segments(&self) -> Vec<Lsn> {
        self.handle.shared.segments.lock().iter().map(|segment| segment.first).collect()
    }

    /// Creates the next segment in advance and fills it with zeros, so that flushes allocate no
    /// blocks and a full disk is detected here first. Returns `false` if a spare already exists.
    /// Blocks while it writes the whole segment.
    pub(crate) fn prepare(&self) -> io::Result<bool> {
        let shared = &self.handle.shared;
        if shared.spare.lock().is_some() {
            return Ok(false);
        }
        let (path, len) = (shared.dir.join(SPARE), shared.config.segment_bytes);
        let make = || -> io::Result<Box<dyn DiskFile>> {
            let file = shared.disk.open(&path, true)?;
            file.set_len(0)?;
            let zeros = vec![0; usize::try_from(len.min(SPARE_STEP_BYTES)).unwrap_or(usize::MAX)];
            let mut offset = 0;
            while offset < len {
                let step = usize::try_from(len - offset).unwrap_or(usize::MAX).min(zeros.len());
                file.write_all_at(&zeros[..step], offset)?;
                file.sync_data()?;
                offset += step as u64;
                shared.disk.reached(Step::SegmentZeroed);
            }
            Ok(file)
        };
        match make() {
            Ok(file) => {
                *shared.spare.lock() = Some(Spare { file, len });
                Ok(true)
            }
            Err(error) => {
                // A partial spare would only waste disk space.
                drop(shared.disk.remove(&path));
                Err(error)
            }
        }
    }

    /// The number the next record will get.
    #[must_use]
    pub fn next(&self) -> Lsn {
        self.handle.shared.waiting.lock().next
    }

    /// Allows the log to discard records below `first`. Segments that hold only such records are
    /// removed in the background.
    pub fn forget_before(&self, first: Lsn) {
        let mut waiting = self.handle.shared.waiting.lock();
        waiting.keep_from = waiting.keep_from.max(first);
        drop(waiting);
        self.handle.shared.wake.ring();
    }

    /// Like [`Log::forget_before`], but removes the segments on the calling thread, so that slow
    /// removals do not stall the writer. Returns the number of segments removed.
    pub(crate) fn remove_before(&self, first: Lsn) -> usize {
        self.handle.shared.forget(first)
    }
}

/// Returns a callback that sends the result of an append to `sender`.
fn told(sender: oneshot::Sender<Result<Lsn, AppendError>>) -> Done {
    // The receiver may have been dropped, which does not undo the append.
    Box::new(|result| drop(sender.send(result.map(|place| place.lsn))))
}

impl Shared {
    fn can_forget(&self, keep_from: Lsn) -> bool {
        self.segments.lock().get(1).is_some_and(|second| second.first <= keep_from)
    }

    fn forget(&self, keep_from: Lsn) -> usize {
        let mut gone = Vec::new();
        {
            let mut segments = self.segments.lock();
            while segments.get(1).is_some_and(|second| second.first <= keep_from) {
                gone.push(segments.remove(0));
            }
        }
        for oldest in &gone {
            if let Err(error) = self.disk.remove(&oldest.path)
                && !Closed::is(&error)
            {
                tracing::warn!(path = %oldest.path.display(), %error, "cannot remove a segment");
            }
            self.disk.reached(Step::SegmentRemoved);
        }
        gone.len()
    }
}

struct Writer {
    tail: Option<Tail>,
    shared: Arc<Shared>,
    under_way: Option<Batch>,
}

/// Records that are written but not yet flushed.
struct Batch {
    acks: Acks,
    bytes: Vec<u8>,
}

/// Callbacks and their results, to be run after all locks are released.
#[must_use = "somebody waits for it"]
#[derive(Default)]
struct Answers(Vec<(Done, Result<Place, AppendError>)>);

impl Answers {
    fn give(self) {
        for (done, result) in self.0 {
            done(result);
        }
    }

    fn refuse(&mut self, acks: Acks, error: &AppendError) {
        self.0.extend(acks.into_iter().map(|ack| (ack.done, Err(error.clone()))));
    }
}

enum WriteFailure {
    /// None of the batch is in the log. It is safe to retry.
    Write(io::Error),
    /// The state on disk is unknown.
    Flush(io::Error),
}

/// Closes the log when the writer exits for any reason, including a panic in a callback.
struct Ending(Arc<Shared>);

impl Drop for Ending {
    fn drop(&mut self) {
        let mut waiting = self.0.waiting.lock();
        waiting.halt.get_or_insert(Halt::Closed);
        let acks = std::mem::take(&mut waiting.acks);
        drop(waiting);
        drop(acks);
    }
}

impl Writer {
    fn run_thread(&mut self) {
        let shared = Arc::clone(&self.shared);
        let _ending = Ending(Arc::clone(&shared));
        let Wake::Thread(wake) = &shared.wake else { return };
        loop {
            {
                let mut waiting = shared.waiting.lock();
                while waiting.acks.is_empty()
                    && waiting.halt.is_none()
                    && !shared.can_forget(waiting.keep_from)
                {
                    wake.wait(&mut waiting);
                }
                if waiting.acks.is_empty() && waiting.halt.is_some() {
                    return;
                }
            }
            self.begin().unwrap_or_default().give();
            self.finish().give();
        }
    }

    /// Writes the queued records without flushing them. Returns `None` if the queue is empty.
    fn begin(&mut self) -> Option<Answers> {
        let (bytes, acks) = {
            let mut waiting = self.shared.waiting.lock();
            (std::mem::take(&mut waiting.bytes), std::mem::take(&mut waiting.acks))
        };
        let first = acks.first()?.lsn;
        match self.write(&bytes, first) {
            Ok(()) => {
                self.under_way = Some(Batch { acks, bytes });
                Some(Answers::default())
            }
            Err(failure) => Some(self.refuse(first, acks, failure)),
        }
    }

    /// Flushes the written batch, removes obsolete segments, and returns the callbacks to run.
    fn finish(&mut self) -> Answers {
        let mut answers = Answers::default();
        if let Some(Batch { acks, bytes }) = self.under_way.take() {
            let tail = self.tail.as_mut().expect("what is under way is in the tail");
            match tail.file.sync_data() {
                Ok(()) => {
                    let (segment, base) = (tail.first, tail.offset);
                    tail.offset += bytes.len() as u64;
                    self.reuse(bytes);
                    answers.0.extend(acks.into_iter().map(|Ack { lsn, at, done }| {
                        (done, Ok(Place { lsn, segment, offset: base + at as u64 }))
                    }));
                }
                Err(error) => {
                    answers = self.refuse(acks[0].lsn, acks, WriteFailure::Flush(error));
                }
            }
        }
        let keep_from = self.shared.waiting.lock().keep_from;
        self.shared.forget(keep_from);
        answers
    }

    /// Recycles a buffer, so that the next batch need not allocate one.
    fn reuse(&self, mut bytes: Vec<u8>) {
        if bytes.capacity() > BUFFER_BYTES_KEPT {
            return;
        }
        bytes.clear();
        let mut waiting = self.shared.waiting.lock();
        if waiting.bytes.is_empty() && waiting.bytes.capacity() < bytes.capacity() {
            waiting.bytes = bytes;
        }
    }

    /// Fails `acks`, which begin at LSN `first`, and all records queued after them.
    fn refuse(&self, first: Lsn, acks: Acks, failure: WriteFailure) -> Answers {
        let mut waiting = self.shared.waiting.lock();
        waiting.bytes.clear();
        let error = match failure {
            WriteFailure::Write(error) => {
                // These LSNs will be reused. Records queued in the meantime are refused too, so
                // that the log has no gap.
                waiting.next = first;
                waiting.refusals += 1;
                AppendError::Write(error.to_string())
            }
            WriteFailure::Flush(error) => {
                if waiting.halt.is_none() && !Closed::is(&error) {
                    let dir = self.shared.dir.display();
                    tracing::error!(%dir, %error, "flush failed, the log is stopped");
                }
                waiting.halt = Some(Halt::Flush(error.to_string()));
                AppendError::Flush(error.to_string())
            }
        };
        let later = std::mem::take(&mut waiting.acks);
        drop(waiting);
        let mut answers = Answers::default();
        answers.refuse(acks, &error);
        answers.refuse(later, &error);
        answers
    }

    /// Writes `bytes` at the end of the log, without flushing.
    fn write(&mut self, bytes: &[u8], first: Lsn) -> Result<(), WriteFailure> {
        let need = bytes.len() as u64;
        let fits = self.tail.as_ref().is_some_and(|tail| tail.offset + need <= tail.len);
        if !fits {
            self.roll(first, need)?;
        }
        let tail = self.tail.as_mut().expect("rolling makes a tail");
        if let Err(error) = tail.file.write_all_at(bytes, tail.offset) {
            // The failed write may have left complete records. Erase them before reporting the
            // failure, because their LSNs will be reused. Truncating needs no free space, whereas
            // overwriting with zeros could fail on a full disk.
            let scrubbed = tail.file.set_len(tail.offset);
            let scrubbed = scrubbed.and_then(|()| tail.file.set_len(tail.len));
            return match scrubbed.and_then(|()| tail.file.sync_data()) {
                Ok(()) => Err(WriteFailure::Write(error)),
                Err(error) => Err(WriteFailure::Flush(error)),
            };
        }
        Ok(())
    }

    /// Begins a segment whose first record is `first`.
    fn roll(&mut self, first: Lsn, need: u64) -> Result<(), WriteFailure> {
        let shared = &*self.shared;
        let path = segment_path(&shared.dir, first);
        let header_bytes = SEGMENT_HEADER_BYTES as u64;
        let need = header_bytes + need;
        if self.tail.as_ref().is_some_and(|tail| tail.first == first) {
            // Every write to the tail segment failed, so it is recreated under the same name. Drop
            // it first: if recreating fails, the file is removed and must not be written to.
            self.tail = None;
            shared.segments.lock().pop();
        }
        // Hold the lock until the spare is renamed, because the next spare reuses the old name.
        let mut spare = shared.spare.lock();
        let taken = spare.take_if(|spare| spare.len >= need);
        let make = || -> io::Result<(Box<dyn DiskFile>, u64)> {
            if let Some(Spare { file, len }) = taken {
                file.write_all_at(&segment::header(first), 0)?;
                shared.disk.rename(&shared.dir.join(SPARE), &path)?;
                return Ok((file, len));
            }
            let len = shared.config.segment_bytes.max(need);
            let file = shared.disk.open(&path, true)?;
            // A file with this name may already exist.
            file.set_len(0)?;
            file.set_len(len)?;
            file.write_all_at(&segment::header(first), 0)?;
            Ok((file, len))
        };
        let made = make();
        drop(spare);
        let (file, len) = match made {
            Ok(made) => made,
            Err(error) => {
                // Recovery would mistake the empty, unfinished segment for the tail. Its removal
                // must be durable, because later records may still fit into the previous segment.
                let removed = match shared.disk.remove(&path) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                    Ok(()) | Err(_) => shared.disk.sync_dir(&shared.dir),
                };
                return match removed {
                    Ok(()) => Err(WriteFailure::Write(error)),
                    Err(error) => Err(WriteFailure::Flush(error)),
                };
            }
        };
        shared.disk.reached(Step::SegmentNamed);
        shared.disk.sync_dir(&shared.dir).map_err(WriteFailure::Flush)?;
        shared.disk.reached(Step::SegmentBegun);
        shared.segments.lock().push(Segment { path, first });
        self.tail = Some(Tail { file, first, offset: header_bytes, len });
        Ok(())
    }
}

/// Runs the writer as a task, for a disk whose flushes take virtual time.
async fn run_task(writer: Arc<Mutex<Writer>>, shared: Arc<Shared>) {
    let Wake::Task(wake) = &shared.wake else { return };
    loop {
        wake.notified().await;
        loop {
            let Some(refused) = writer.lock().begin() else { break };
            refused.give();
            let pace = shared.disk.pace();
            if let Pace::Sleeps(flush_takes) = pace
                && !flush_takes.is_zero()
            {
                tokio::time::sleep(flush_takes).await;
            }
            let answers = writer.lock().finish();
            answers.give();
        }
        let answers = writer.lock().finish();
        answers.give();
        if shared.waiting.lock().halt.is_some() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, time::Duration};

    use super::*;
    use crate::disk::{DiskLock, LockError, RealDisk};

    /// A disk that signals each rename and delays it until the test replies or a timeout expires.
    #[derive(Debug)]
    struct SlowToRename {
        renaming: mpsc::SyncSender<()>,
        go_on: Mutex<mpsc::Receiver<()>>,
    }

    impl Disk for SlowToRename {
        fn open(&self, path: &Path, create: bool) -> io::Result<Box<dyn DiskFile>> {
            RealDisk.open(path, create)
        }

        fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
            RealDisk.list(dir)
        }

        fn create_dir(&self, dir: &Path) -> io::Result<()> {
            RealDisk.create_dir(dir)
        }

        fn remove(&self, path: &Path) -> io::Result<()> {
            RealDisk.remove(path)
        }

        fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
            self.renaming.send(()).map_err(io::Error::other)?;
            // The timeout prevents a deadlock: the test may be blocked on this rename.
            let _answer = self.go_on.lock().recv_timeout(Duration::from_millis(100));
            RealDisk.rename(from, to)
        }

        fn sync_dir(&self, dir: &Path) -> io::Result<()> {
            RealDisk.sync_dir(dir)
        }

        fn lock(&self, path: &Path) -> Result<Box<dyn DiskLock>, LockError> {
            RealDisk.lock(path)
        }
    }

    #[test]
    fn the_next_spare_is_not_made_of_the_one_that_is_being_taken() {
        let dir = tempfile::tempdir().unwrap();
        let (renaming, seen) = mpsc::sync_channel(1);
        let (answer, go_on) = mpsc::channel();
        let disk = Arc::new(SlowToRename { renaming, go_on: Mutex::new(go_on) });
        let config = LogConfig { segment_bytes: 4096, ..LogConfig::default() };
        let (log, _) = Log::open(disk, dir.path(), config.clone(), |_, _| {}).unwrap();
        assert!(log.prepare().unwrap());
        let (done, landed) = mpsc::channel();
        let done = Box::new(move |result: Result<Place, _>| done.send(result).unwrap());
        assert!(log.append_with(b"acknowledged", None, done).is_ok());
        seen.recv().unwrap();
        assert!(log.prepare().unwrap());
        let _late = answer.send(());
        landed.recv().unwrap().unwrap();
        drop(log);
        let mut found = Vec::new();
        let each = |_, payload: &[u8]| found.push(payload.to_vec());
        drop(Log::open(RealDisk::shared(), dir.path(), config, each).unwrap());
        assert_eq!(found, [b"acknowledged"]);
    }
}
