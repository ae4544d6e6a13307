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
    sync::{Arc, atomic::AtomicU64},
    thread,
};

use parking_lot::{Condvar, Mutex};
use tokio::sync::{Notify, oneshot};

use crate::{
    disk::{Disk, DiskFile, Pace, Step},
    log::{
        error::io_error,
        files::{SPARE, Spare},
        recovery::Recovery,
        state::{Callback, PendingAppend, Shared, StopReason, WriteQueue, WriterSignal},
        writer::{Writer, run_task},
    },
    record::{self, Lsn, RECORD_BYTES_MAX},
};

mod error;
mod files;
pub(crate) mod flushed;
mod recovery;
mod state;
mod writer;

pub use error::{AppendError, OpenError};
pub(crate) use files::first_lsn_of;
pub use files::{RecordLocation, segment_path};
pub use recovery::Recovered;
pub use state::LogConfig;

#[doc(hidden)]
#[allow(deprecated, reason = "keeps a released path")]
pub use crate::deprecated::Place;

/// The number of bytes written to the spare segment per flush. This bounds how long a flush of the
/// log can be delayed by those writes.
const SPARE_STEP_BYTES: u64 = 1 << 20;

/// The thread or task that runs the writer.
enum WriterHandle {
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
    work: WriterHandle,
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let next = self.handle.shared.waiting.lock().next;
        f.debug_struct("Log").field("next", &next).finish_non_exhaustive()
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.waiting.lock().stop_reason.get_or_insert(StopReason::Closed);
        self.shared.wake.notify();
        match &mut self.work {
            // Ignore the join result: there is nothing left to do, even if the writer panicked.
            WriterHandle::Thread(thread) => {
                // A callback may drop the last handle on the writer thread, which must not join
                // itself.
                let other = thread.take().filter(|it| it.thread().id() != thread::current().id());
                drop(other.map(thread::JoinHandle::join));
            }
            // Write the queued records synchronously, so that the log is complete when it is
            // reopened.
            WriterHandle::Task(writer) => {
                let mut completions = writer.lock().flush_batch();
                completions.run();
                loop {
                    let Some(refused) = writer.lock().write_batch() else { break };
                    refused.run();
                    completions = writer.lock().flush_batch();
                    completions.run();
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
        Self::open_with(
            disk,
            dir,
            config,
            |_, _| None,
            |location, payload| each(location.lsn, payload),
        )
    }

    /// Like [`Log::open`], but can skip segments. `skip` is called for every segment except the
    /// last. If it returns the LSN after the segment's last record, the segment's records are
    /// neither read nor verified.
    pub(crate) fn open_with(
        disk: Arc<dyn Disk>,
        dir: &Path,
        config: LogConfig,
        mut skip: impl FnMut(&Path, Lsn) -> Option<Lsn>,
        mut each: impl FnMut(RecordLocation, &[u8]),
    ) -> Result<(Self, Recovered), OpenError> {
        let recovery = Recovery::run(&*disk, dir, &mut skip, &mut each)?;
        let recovered = recovery.report();
        Ok((Self::start(disk, dir, config, recovery)?, recovered))
    }

    /// Starts the writer of a recovered log.
    fn start(
        disk: Arc<dyn Disk>,
        dir: &Path,
        config: LogConfig,
        recovery: Recovery,
    ) -> Result<Self, OpenError> {
        let Recovered { first, last, .. } = recovery.report();
        let Recovery { segments, tail, next, .. } = recovery;
        let shared = Arc::new(Shared {
            waiting: Mutex::new(WriteQueue {
                bytes: Vec::new(),
                acks: Vec::new(),
                next,
                keep_from: first,
                roll_at: Lsn(0),
                refusals: 0,
                stop_reason: None,
            }),
            wake: match disk.pace() {
                Pace::Blocks => WriterSignal::Thread(Condvar::new()),
                Pace::Sleeps(_) => WriterSignal::Task(Notify::new()),
            },
            config,
            disk,
            dir: dir.to_owned(),
            segments: Mutex::new(segments),
            unremoved: Mutex::default(),
            spare: Mutex::new(None),
            flushed: AtomicU64::new(last.0),
        });
        let mut writer = Writer::new(Arc::clone(&shared), tail, last);
        let work = match &shared.wake {
            WriterSignal::Thread(_) => {
                let thread = thread::Builder::new().name("purlin-log".to_owned());
                let thread = thread.spawn(move || writer.run_thread()).map_err(io_error(dir))?;
                WriterHandle::Thread(Some(thread))
            }
            WriterSignal::Task(_) => {
                let writer = Arc::new(Mutex::new(writer));
                tokio::spawn(run_task(Arc::clone(&writer), Arc::clone(&shared)));
                WriterHandle::Task(writer)
            }
        };
        Ok(Self { handle: Arc::new(Handle { shared, work }) })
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
        self.append_with(&payload, None, send_result(sender)).map_err(|(error, _)| error)?;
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
        self.append_with(&payload, Some(refusals), send_result(sender))
            .map_err(|(error, _)| error)?;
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
        done: Callback,
    ) -> Result<u64, (AppendError, Callback)> {
        self.append_up_to(self.handle.shared.config.waiting_bytes_max, payload, refusals, done)
    }

    /// As [`Log::append_with`], also while the queue is full. The caller bounds these records. Writers that
    /// keep the queue full would otherwise stop the work that frees their space.
    pub(crate) fn append_maintenance(
        &self,
        payload: &[u8],
        refusals: Option<u64>,
        done: Callback,
    ) -> Result<u64, (AppendError, Callback)> {
        self.append_up_to(usize::MAX, payload, refusals, done)
    }

    fn append_up_to(
        &self,
        max: usize,
        payload: &[u8],
        refusals: Option<u64>,
        done: Callback,
    ) -> Result<u64, (AppendError, Callback)> {
        if payload.is_empty() || payload.len() > RECORD_BYTES_MAX {
            return Err((AppendError::Size(payload.len()), done));
        }
        let shared = &self.handle.shared;
        let mut waiting = shared.waiting.lock();
        match &waiting.stop_reason {
            Some(StopReason::Closed) => return Err((AppendError::Closed, done)),
            Some(StopReason::Flush(error)) => {
                return Err((AppendError::Flush(error.clone()), done));
            }
            None => {}
        }
        if refusals.is_some_and(|refusals| refusals != waiting.refusals) {
            let error = AppendError::Write("an earlier record was refused".to_owned());
            return Err((error, done));
        }
        let held: usize = waiting.bytes.len();
        if held > 0 && held + payload.len() > max {
            return Err((AppendError::Busy { waiting: held, max }, done));
        }
        let lsn = waiting.next;
        waiting.next = lsn.next();
        // All earlier batches are flushed before this batch is written.
        let flushed = waiting.acks.first().map_or(lsn, |first| first.lsn);
        waiting.acks.push(PendingAppend { lsn, at: held, done });
        record::append(&mut waiting.bytes, lsn, flushed, payload);
        let refusals = waiting.refusals;
        drop(waiting);
        shared.wake.notify();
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
        self.handle.shared.wake.notify();
    }

    /// Makes the next record begin a segment, so that all earlier segments can be removed. No append may
    /// be under way.
    #[doc(hidden)]
    pub fn roll(&self) {
        let mut waiting = self.handle.shared.waiting.lock();
        waiting.roll_at = waiting.next;
    }

    /// Like [`Log::forget_before`], but removes the segments on the calling thread, so that slow
    /// removals do not stall the writer. Returns the number of segments removed.
    pub(crate) fn remove_before(&self, first: Lsn) -> usize {
        self.handle.shared.remove_obsolete_segments(first)
    }
}

/// Returns a callback that sends the result of an append to `sender`.
fn send_result(sender: oneshot::Sender<Result<Lsn, AppendError>>) -> Callback {
    // The receiver may have been dropped, which does not undo the append.
    Box::new(|result| drop(sender.send(result.map(|location| location.lsn))))
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, time::Duration};

    use super::*;
    use crate::disk::{DiskLock, LockError, RealDisk};

    /// A disk that signals each rename of the spare, and delays it until the test replies or a timeout expires.
    #[derive(Debug)]
    struct SlowToRename {
        renaming: mpsc::SyncSender<()>,
        resume: Mutex<mpsc::Receiver<()>>,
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
            if from.ends_with(SPARE) {
                self.renaming.send(()).map_err(io::Error::other)?;
                // The timeout prevents a deadlock: the test may be blocked on this rename.
                let _resumed = self.resume.lock().recv_timeout(Duration::from_millis(100));
            }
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
    fn preparing_a_spare_does_not_overwrite_the_spare_being_renamed() {
        let dir = tempfile::tempdir().unwrap();
        let (renaming, seen) = mpsc::sync_channel(1);
        let (resume_sender, resume) = mpsc::channel();
        let disk = Arc::new(SlowToRename { renaming, resume: Mutex::new(resume) });
        let config = LogConfig { segment_bytes: 4096, ..LogConfig::default() };
        let (log, _) = Log::open(disk, dir.path(), config.clone(), |_, _| {}).unwrap();
        assert!(log.prepare().unwrap());
        let (done, results) = mpsc::channel();
        let done = Box::new(move |result: Result<RecordLocation, _>| done.send(result).unwrap());
        assert!(log.append_with(b"acknowledged", None, done).is_ok());
        seen.recv().unwrap();
        assert!(log.prepare().unwrap());
        let _late = resume_sender.send(());
        results.recv().unwrap().unwrap();
        drop(log);
        let mut found = Vec::new();
        let each = |_, payload: &[u8]| found.push(payload.to_vec());
        drop(Log::open(RealDisk::shared(), dir.path(), config, each).unwrap());
        assert_eq!(found, [b"acknowledged"]);
    }
}
