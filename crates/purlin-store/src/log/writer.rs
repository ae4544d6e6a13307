//! Writes and flushes batches of queued records, and starts new segments.

use std::{
    io,
    sync::{Arc, atomic::Ordering},
};

use parking_lot::Mutex;

use crate::{
    disk::{Closed, DiskFile, Pace, Step},
    log::{
        error::AppendError,
        files::{RecordLocation, SPARE, Segment, Spare, Tail, segment_path},
        flushed::FlushedFile,
        state::{Callback, PendingAppend, PendingAppends, Shared, StopReason, WriterSignal},
    },
    record::Lsn,
    segment::{self, SEGMENT_HEADER_BYTES},
};

/// The largest buffer that is kept for the next batch.
const BUFFER_BYTES_KEPT: usize = 1 << 20;

pub(super) struct Writer {
    tail: Option<Tail>,
    shared: Arc<Shared>,
    in_flight: Option<Batch>,
    /// `None` until the log has a segment, or if the disk was too full to create the file.
    flushed: Option<FlushedFile>,
}

/// Records that are written but not yet flushed.
struct Batch {
    acks: PendingAppends,
    bytes: Vec<u8>,
}

/// Callbacks and their results, to be run after all locks are released.
#[must_use = "callers wait for these callbacks"]
#[derive(Default)]
pub(super) struct Completions(Vec<(Callback, Result<RecordLocation, AppendError>)>);

impl Completions {
    pub(super) fn run(self) {
        for (done, result) in self.0 {
            done(result);
        }
    }

    fn refuse(&mut self, acks: PendingAppends, error: &AppendError) {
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
struct CloseOnDrop(Arc<Shared>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        let mut waiting = self.0.waiting.lock();
        waiting.stop_reason.get_or_insert(StopReason::Closed);
        let acks = std::mem::take(&mut waiting.acks);
        drop(waiting);
        drop(acks);
    }
}

impl Writer {
    pub(super) fn new(shared: Arc<Shared>, tail: Option<Tail>, last: Lsn) -> Self {
        // After a failure, the next roll tries again.
        let open = || FlushedFile::open(&*shared.disk, &shared.dir, last).ok();
        let flushed = (tail.is_some() || last > Lsn(0)).then(open).flatten();
        Self { tail, shared, in_flight: None, flushed }
    }

    pub(super) fn run_thread(&mut self) {
        let shared = Arc::clone(&self.shared);
        let _close = CloseOnDrop(Arc::clone(&shared));
        let WriterSignal::Thread(wake) = &shared.wake else { return };
        loop {
            {
                let mut waiting = shared.waiting.lock();
                while waiting.acks.is_empty()
                    && waiting.stop_reason.is_none()
                    && !shared.has_obsolete_segment(waiting.keep_from)
                {
                    wake.wait(&mut waiting);
                }
                if waiting.acks.is_empty() && waiting.stop_reason.is_some() {
                    return;
                }
            }
            self.write_batch().unwrap_or_default().run();
            self.flush_batch().run();
        }
    }

    /// Writes the queued records without flushing them. Returns `None` if the queue is empty.
    pub(super) fn write_batch(&mut self) -> Option<Completions> {
        let (bytes, acks, roll_at) = {
            let mut waiting = self.shared.waiting.lock();
            (std::mem::take(&mut waiting.bytes), std::mem::take(&mut waiting.acks), waiting.roll_at)
        };
        let first = acks.first()?.lsn;
        match self.write(&bytes, first, first == roll_at) {
            Ok(()) => {
                self.in_flight = Some(Batch { acks, bytes });
                Some(Completions::default())
            }
            Err(failure) => Some(self.refuse(first, acks, failure)),
        }
    }

    /// Flushes the written batch, removes obsolete segments, and returns the callbacks to run.
    pub(super) fn flush_batch(&mut self) -> Completions {
        let mut completions = Completions::default();
        if let Some(Batch { acks, bytes }) = self.in_flight.take() {
            let tail =
                self.tail.as_mut().expect("a batch in flight was written to the tail segment");
            match tail.file.sync_data() {
                Ok(()) => {
                    let (segment, base) = (tail.first, tail.offset);
                    tail.offset += bytes.len() as u64;
                    self.reuse(bytes);
                    let last = acks[acks.len() - 1].lsn;
                    self.shared.flushed.store(last.0, Ordering::Relaxed);
                    if let Some(flushed) = &self.flushed {
                        flushed.advance(last);
                    }
                    completions.0.extend(acks.into_iter().map(
                        |PendingAppend { lsn, at, done }| {
                            (done, Ok(RecordLocation { lsn, segment, offset: base + at as u64 }))
                        },
                    ));
                }
                Err(error) => {
                    completions = self.refuse(acks[0].lsn, acks, WriteFailure::Flush(error));
                }
            }
        }
        let keep_from = self.shared.waiting.lock().keep_from;
        self.shared.remove_obsolete_segments(keep_from);
        completions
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
    fn refuse(&self, first: Lsn, acks: PendingAppends, failure: WriteFailure) -> Completions {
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
                if waiting.stop_reason.is_none() && !Closed::is(&error) {
                    let dir = self.shared.dir.display();
                    tracing::error!(%dir, %error, "flush failed, the log is stopped");
                }
                waiting.stop_reason = Some(StopReason::Flush(error.to_string()));
                AppendError::Flush(error.to_string())
            }
        };
        let later = std::mem::take(&mut waiting.acks);
        drop(waiting);
        let mut completions = Completions::default();
        completions.refuse(acks, &error);
        completions.refuse(later, &error);
        completions
    }

    /// Writes `bytes` at the end of the log, without flushing.
    fn write(&mut self, bytes: &[u8], first: Lsn, must_roll: bool) -> Result<(), WriteFailure> {
        let need = bytes.len() as u64;
        let fits = self.tail.as_ref().is_some_and(|tail| tail.offset + need <= tail.len);
        if !fits || must_roll {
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
        if self.flushed.is_none() {
            let opened = FlushedFile::open(&*shared.disk, &shared.dir, Lsn(first.0 - 1));
            self.flushed = Some(opened.map_err(WriteFailure::Write)?);
        }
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
pub(super) async fn run_task(writer: Arc<Mutex<Writer>>, shared: Arc<Shared>) {
    let WriterSignal::Task(wake) = &shared.wake else { return };
    loop {
        wake.notified().await;
        loop {
            let Some(refused) = writer.lock().write_batch() else { break };
            refused.run();
            let pace = shared.disk.pace();
            if let Pace::Sleeps(flush_takes) = pace
                && !flush_takes.is_zero()
            {
                tokio::time::sleep(flush_takes).await;
            }
            let completions = writer.lock().flush_batch();
            completions.run();
        }
        let completions = writer.lock().flush_batch();
        completions.run();
        if shared.waiting.lock().stop_reason.is_some() {
            return;
        }
    }
}
