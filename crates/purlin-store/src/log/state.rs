//! The state that a log's handles share with its writer.

use std::{
    collections::VecDeque,
    io,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

use crate::{
    disk::{Closed, Disk, Step},
    log::{
        error::AppendError,
        files::{RecordLocation, Segment, Spare},
    },
    record::Lsn,
};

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

/// Why the log stopped accepting records.
#[derive(Debug, Clone)]
pub(super) enum StopReason {
    Closed,
    Flush(String),
}

/// A callback that receives the result of an append.
pub(crate) type Callback = Box<dyn FnOnce(Result<RecordLocation, AppendError>) + Send>;

pub(super) struct PendingAppend {
    pub(super) lsn: Lsn,
    /// The record's byte offset within its batch.
    pub(super) at: usize,
    pub(super) done: Callback,
}

pub(super) type PendingAppends = Vec<PendingAppend>;

pub(super) struct WriteQueue {
    pub(super) bytes: Vec<u8>,
    pub(super) acks: PendingAppends,
    /// The number of the next record to be appended.
    pub(super) next: Lsn,
    /// Segments whose records are all below this are to be removed.
    pub(super) keep_from: Lsn,
    /// The batch with this record begins a segment.
    pub(super) roll_at: Lsn,
    /// The number of failed writes that caused queued records to be refused.
    pub(super) refusals: u64,
    pub(super) stop_reason: Option<StopReason>,
}

pub(super) struct Shared {
    pub(super) waiting: Mutex<WriteQueue>,
    pub(super) wake: WriterSignal,
    pub(super) config: LogConfig,
    pub(super) disk: Arc<dyn Disk>,
    pub(super) dir: PathBuf,
    pub(super) segments: Mutex<Vec<Segment>>,
    /// The obsolete segments that could not be removed yet, oldest first.
    pub(super) unremoved: Mutex<VecDeque<PathBuf>>,
    pub(super) spare: Mutex<Option<Spare>>,
    /// The last flushed record. Its segment is never removed, because the next open requires it.
    pub(super) flushed: AtomicU64,
}

/// Wakes the writer when there is work.
pub(super) enum WriterSignal {
    Thread(Condvar),
    Task(Notify),
}

impl WriterSignal {
    pub(super) fn notify(&self) {
        match self {
            Self::Thread(condvar) => drop(condvar.notify_one()),
            Self::Task(notify) => notify.notify_one(),
        }
    }
}

impl Shared {
    pub(super) fn has_obsolete_segment(&self, keep_from: Lsn) -> bool {
        self.is_first_obsolete(&self.segments.lock(), keep_from)
    }

    fn is_first_obsolete(&self, segments: &[Segment], keep_from: Lsn) -> bool {
        let keep_from = keep_from.min(Lsn(self.flushed.load(Ordering::Relaxed)));
        segments.get(1).is_some_and(|second| second.first <= keep_from)
    }

    pub(super) fn remove_obsolete_segments(&self, keep_from: Lsn) -> usize {
        if !self.has_obsolete_segment(keep_from) {
            return 0;
        }
        let (mut unremoved, mut count) = (self.unremoved.lock(), 0);
        {
            let mut segments = self.segments.lock();
            while self.is_first_obsolete(&segments, keep_from) {
                unremoved.push_back(segments.remove(0).path);
                count += 1;
            }
        }
        while let Some(oldest) = unremoved.front() {
            match self.disk.remove(oldest) {
                Err(error) if Closed::is(&error) => break,
                // The later ones stay too, because the next open would take a hole for damage.
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    tracing::warn!(path = %oldest.display(), %error, "cannot remove a segment");
                    break;
                }
                Ok(()) | Err(_) => self.disk.reached(Step::SegmentRemoved),
            }
            unremoved.pop_front();
        }
        count
    }
}
