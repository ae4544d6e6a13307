//! Appends messages to a file, each as one line.

use std::{
    fs::{File, TryLockError},
    io::{self, Write as _},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use purlin_pipeline_engine::{
    Batch, Batching, BoxFuture, Description, Failure, MESSAGE_BYTES_MAX, Sink,
};
use serde::{Deserialize, de::IgnoredAny};
use tokio::sync::Mutex;

use super::{
    checked_path, directory_of, is_unfinished_json, line_start, on_disk, read_at, regular_file,
};

const LOCK_WITHIN: Duration = Duration::from_secs(5);
const LOCK_RETRY_AFTER: Duration = Duration::from_millis(1);
/// A write that a kill or a power failure interrupts ends at a multiple of this, or with zeros.
const PAGE_BYTES: u64 = 4 << 10;

/// Appends each payload to a file as one line, and flushes it. Keys and headers are not written.
///
/// Several nodes and pipelines may append to one file. JSON loses its line breaks, and another payload with
/// a line break is rejected. `docs/operations/connectors/file.md` has the details.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
#[must_use]
pub struct FileSink {
    file: PathBuf,
    /// Held until a write has ended, even if its future is dropped, so that no later write overtakes it.
    #[serde(skip)]
    turn: Arc<Mutex<()>>,
}

impl FileSink {
    /// Appends to the file at `path`, which is created if it is missing. Its directory must exist.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { file: path.into(), turn: Arc::default() }
    }

    /// Resolves a relative path against `dir`.
    ///
    /// # Errors
    /// The path cannot name a file.
    pub fn checked(self, dir: &Path) -> Result<Self, String> {
        Ok(Self { file: checked_path(&self.file, dir)?, ..self })
    }
}

impl Sink for FileSink {
    fn describe(&self) -> Description {
        Description::new("file", self.file.to_string_lossy(), "the line is flushed to the disk")
    }

    fn batching(&self) -> Batching {
        // Each batch costs a flush.
        let mut batching = Batching::default();
        batching.size = 5_000;
        batching
    }

    fn write(&self, batch: Batch) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            let (lines, path) = (crate::lines::join(&batch)?, self.file.clone());
            let turn = Arc::clone(&self.turn).lock_owned().await;
            on_disk("write to", &self.file, move || {
                let _turn = turn;
                append(&path, &lines)
            })
            .await
        })
    }
}

fn append(path: &Path, lines: &[u8]) -> io::Result<()> {
    let mut file = open_locked(path)?;
    let size = end_last_line(&mut file, path)?;
    if size == 0 {
        File::open(directory_of(path))?.sync_all()?;
    }
    if let Err(error) = file.write_all(lines).and_then(|()| file.sync_data()) {
        // If this fails too, the next write finds the torn line.
        file.set_len(size).ok();
        return Err(error);
    }
    // A process that was forked meanwhile shares the lock, so closing the file may not release it.
    file.unlock()
}

/// Opens the file anew for each batch, so that a rotation needs no signal.
fn open_locked(path: &Path) -> io::Result<File> {
    let began = Instant::now();
    while began.elapsed() < LOCK_WITHIN {
        regular_file(path)?;
        let file = File::options().read(true).append(true).create(true).open(path)?;
        match file.try_lock() {
            Ok(()) if regular_file(path)?.map(|it| it.ino()) == Some(file.metadata()?.ino()) => {
                return Ok(file);
            }
            Ok(()) | Err(TryLockError::WouldBlock) => thread::sleep(LOCK_RETRY_AFTER),
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
    Err(io::Error::other(format!("another writer has locked it for {LOCK_WITHIN:?}")))
}

/// Makes the file end with a line break, and returns its size. A torn line was never acknowledged, so it is
/// removed. It is kept in `PATH.torn`, because another program may have written it.
fn end_last_line(file: &mut File, path: &Path) -> io::Result<u64> {
    let size = file.metadata()?.len();
    let start = line_start(file, size)?;
    if start == size {
        return Ok(size);
    }
    let line = read_at(file, start, (size - start).min(MESSAGE_BYTES_MAX as u64))?;
    let is_cut =
        size.is_multiple_of(PAGE_BYTES) && serde_json::from_slice::<IgnoredAny>(&line).is_err();
    let is_torn = is_cut || line.ends_with(b"\0") || is_unfinished_json(&line);
    if !is_torn || (line.len() as u64) < size - start {
        return file.write_all(b"\n").map(|()| size + 1);
    }
    let mut aside = path.as_os_str().to_owned();
    aside.push(".torn");
    let kept = File::options().append(true).create(true).open(&aside);
    kept.and_then(|mut kept| kept.write_all(&[&line[..], b"\n"].concat()))?;
    tracing::warn!(file = %aside.display(), bytes = line.len(), "moved a torn line aside");
    file.set_len(start).map(|()| start)
}
