//! The back end for one node: a log of batches and a snapshot, in one directory.
//!
//! A log record is a batch followed by its wall time and its log time, each a little-endian `u64`.

mod log_clock;
mod snapshot;

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::BoxFuture;
use purlin_core::{Clock, Outcome};
use purlin_host::cut::Participant;
use purlin_store::{AppendError, Disk, DiskLock, Log, LogConfig, Lsn, Pace, record};
use purlin_work_engine::{Command, Engine, Now, Query, QueryResult, Reply, sabotage::Sabotage};
use tokio::{sync::Mutex, task::JoinHandle};

use self::log_clock::LogClock;
use super::{
    Store, StoreError, StoreFuture, format, pinned,
    replica::{self, Replica, SNAPSHOT_EVERY_BYTES, offload, snapshot_threshold, unknown},
};

/// The settings of an [`EmbeddedStore`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct EmbeddedConfig {
    /// The directory of the log and the snapshot. One store at a time may use it.
    pub dir: PathBuf,
    /// The log size that triggers a snapshot, or half the last snapshot if that is larger. A lower
    /// value shortens a restart. Commands wait while the state is encoded. Default 32 MiB.
    pub snapshot_every_bytes: u64,
    /// The pause between two rewrites of all files from memory, which repair unnoticed damage. The first
    /// follows after a 24th of it. Default 24 hours.
    pub scrub_every: Duration,
}

impl EmbeddedConfig {
    /// Returns the default settings for a store in `dir`.
    #[must_use]
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self {
            dir: dir.into(),
            snapshot_every_bytes: SNAPSHOT_EVERY_BYTES,
            scrub_every: Duration::from_secs(24 * 3_600),
        }
    }
}

/// A [`Store`] on the disk of one node. A batch costs one flush.
///
/// On a full disk, commands are not done until space is freed. After a failed flush, commands are
/// refused until the store is reopened. Queries work in both cases. Leases and rate limits do not
/// count the time during which the store is closed or cannot write.
pub struct EmbeddedStore {
    clock: Arc<LogClock>,
    replica: Arc<Replica>,
    /// Orders the batches. Holds `None` if the store is in memory or closed.
    files: Arc<Mutex<Option<Files>>>,
}

impl EmbeddedStore {
    /// Opens or creates the store, and discards a torn write at the end of its log.
    ///
    /// # Errors
    /// [`StoreError::Unusable`] if the directory is in use, inaccessible, damaged or from a newer
    /// release.
    pub async fn open(
        config: EmbeddedConfig,
        disk: Arc<dyn Disk>,
        clock: Arc<dyn Clock>,
    ) -> Result<Self, StoreError> {
        let context = format!("cannot open the job store in {}", config.dir.display());
        let scrub_every = config.scrub_every;
        let opened = offload(disk.pace() == Pace::Blocks, move || Files::open(config, disk)).await;
        let (files, engine) =
            opened.map_err(|why| StoreError::Unusable(format!("{context}: {why}")))?;
        let store = Self::new(engine, Some(files), clock);
        tokio::spawn(scrub(
            Arc::downgrade(&store.files),
            Arc::downgrade(&store.replica),
            scrub_every,
        ));
        Ok(store)
    }

    /// Creates a store without a disk. Its jobs are lost when it is dropped.
    #[must_use]
    pub fn in_memory(clock: Arc<dyn Clock>) -> Self {
        Self::new(Engine::default(), None, clock)
    }

    fn new(engine: Engine, files: Option<Files>, clock: Arc<dyn Clock>) -> Self {
        let clock = Arc::new(LogClock::new(clock, engine.now().log_ms));
        let reader = Arc::clone(&clock);
        let replica = Arc::new(Replica::new(engine, Box::new(move || reader.now())));
        Self { clock, replica, files: Arc::new(Mutex::new(files)) }
    }
}

impl fmt::Debug for EmbeddedStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EmbeddedStore").finish_non_exhaustive()
    }
}

impl Store for EmbeddedStore {
    fn name(&self) -> &'static str {
        "embedded"
    }

    fn execute<'a>(&'a self, commands: &'a [Command]) -> StoreFuture<'a, Vec<Reply>> {
        Box::pin(async move {
            let batch = format::encode(commands)?;
            let mut files = Arc::clone(&self.files).lock_owned().await;
            self.replica.check()?;
            let (replica, clock) = (Arc::clone(&self.replica), Arc::clone(&self.clock));
            // A stored batch must be applied, even if the caller drops this future.
            let task = tokio::spawn(async move {
                match files.as_mut() {
                    Some(files) => {
                        let started_at = clock.start_write();
                        let replies = files.execute(&replica, &batch).await;
                        clock.end_write(started_at, replies.is_ok());
                        replies
                    }
                    None => replica.apply(0, replica.now(), &batch).await,
                }
            });
            task.await.map_err(|error| unknown(&error))?
        })
    }

    fn query<'a>(&'a self, query: &'a Query) -> StoreFuture<'a, QueryResult> {
        Box::pin(self.replica.query(query))
    }

    fn poll<'a>(&'a self, query: &'a Query, within: Duration) -> StoreFuture<'a, QueryResult> {
        Box::pin(self.replica.poll(query, within))
    }

    fn pin(&self) -> StoreFuture<'_, Vec<Box<dyn Participant>>> {
        let store = pinned::Embedded {
            replica: Arc::clone(&self.replica),
            position: 0,
            copy: Err(String::new()),
        };
        Box::pin(async { Ok(vec![Box::new(store) as Box<dyn Participant>]) })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.replica.stop(StoreError::Closed);
            let mut files = self.files.lock().await;
            if let Some(snapshot) = files.take().and_then(|files| files.snapshot) {
                drop(snapshot.await);
            }
        })
    }
}

/// Rewrites the files in each `period`, until the store is closed. Only a restart reads them.
async fn scrub(files: Weak<Mutex<Option<Files>>>, replica: Weak<Replica>, period: Duration) {
    let mut pause = period / 24;
    loop {
        tokio::time::sleep(std::mem::replace(&mut pause, period)).await;
        let Some((files, replica)) = files.upgrade().zip(replica.upgrade()) else { return };
        let mut files = files.lock().await;
        let Some(files) = files.as_mut().filter(|_| replica.check().is_ok()) else { return };
        if let Err(error) = files.rewrite(&replica).await {
            tracing::warn!(%error, "cannot rewrite the files of the job store");
        }
    }
}

/// The locked directory. A running snapshot shares it, so that the lock outlasts all writes.
struct Directory {
    config: EmbeddedConfig,
    disk: Arc<dyn Disk>,
    log: Log,
    _lock: Box<dyn DiskLock>,
}

/// The state of the writer.
struct Files {
    directory: Arc<Directory>,
    /// The bytes appended since the last snapshot began.
    log_bytes: u64,
    snapshot_bytes: u64,
    /// The running snapshot, which returns its size if it succeeds.
    snapshot: Option<JoinHandle<Option<u64>>>,
}

impl Files {
    fn open(config: EmbeddedConfig, disk: Arc<dyn Disk>) -> Result<(Self, Engine), String> {
        let dir = &config.dir;
        let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty());
        disk.create_dir(dir)
            .and_then(|()| disk.sync_dir(parent.unwrap_or_else(|| Path::new("."))))
            .map_err(|error| error.to_string())?;
        let lock = disk.lock(&dir.join("lock")).map_err(|error| error.to_string())?;
        let snapshot::Loaded { mut engine, last, bytes } = snapshot::load(&*disk, dir)?;
        let (mut log_bytes, mut replayed) = (0, Ok(()));
        let mut next = last.next();
        let segment_bytes = config.snapshot_every_bytes.clamp(4 << 10, 8 << 20);
        let log_config = LogConfig { segment_bytes, ..LogConfig::default() };
        let (log, found) = Log::open(Arc::clone(&disk), dir, log_config, |lsn, payload| {
            if lsn == next && replayed.is_ok() {
                replayed = replay(&mut engine, lsn, payload);
                log_bytes += record::size_of(payload.len()) as u64;
                next = lsn.next();
            }
        })
        .map_err(|error| error.to_string())?;
        replayed?;
        if next != log.next() {
            return Err(format!(
                "a file is missing: the snapshot ends with batch {last}, and the log has batches \
                 {} to {}: restore the directory from a backup",
                found.first, found.last
            ));
        }
        log.forget_before(last);
        let directory = Arc::new(Directory { config, disk, log, _lock: lock });
        Ok((Self { directory, log_bytes, snapshot_bytes: bytes, snapshot: None }, engine))
    }

    async fn execute(&mut self, replica: &Replica, batch: &[u8]) -> Result<Vec<Reply>, StoreError> {
        let Directory { config, log, .. } = &*self.directory;
        let failed = |error| format!("cannot store jobs in {}: {error}", config.dir.display());
        let (lsn, now) = (log.next(), replica.now());
        let payload = [batch, &now.wall_ms.to_le_bytes(), &now.log_ms.to_le_bytes()].concat();
        let bytes = record::size_of(payload.len()) as u64;
        let flushed = log.append_later(payload).map_err(|error: AppendError| {
            StoreError::Unusable(format!("{}: check the disk and restart the node", failed(error)))
        })?;
        if !Sabotage::AcknowledgeBeforeStore.is_active()
            && let Err(error) = flushed.await.map_err(|error| unknown(&error))?
        {
            return Err(match error.outcome() {
                Outcome::NotDone => StoreError::Unavailable(failed(error)),
                Outcome::Unknown => unknown(&error),
            });
        }
        let replies = replica.apply(lsn.0, now, batch).await.map_err(|error| unknown(&error))?;
        self.log_bytes += bytes;
        self.snapshot_if_due(replica, lsn).await;
        Ok(replies)
    }

    /// Writes an empty batch into a new segment, and a snapshot that replaces all earlier segments.
    async fn rewrite(&mut self, replica: &Replica) -> Result<(), StoreError> {
        if let Some(running) = self.snapshot.take() {
            drop(running.await);
        }
        self.directory.log.roll();
        self.log_bytes =
            snapshot_threshold(self.directory.config.snapshot_every_bytes, self.snapshot_bytes);
        let nothing: [Command; 0] = [];
        self.execute(replica, &format::encode(&nothing)?).await.map(drop)
    }

    /// Starts a snapshot in the background. The engine has applied exactly the batches to `last`.
    async fn snapshot_if_due(&mut self, replica: &Replica, last: Lsn) {
        if let Some(finished) = self.snapshot.take_if(|task| task.is_finished())
            && let Ok(Some(bytes)) = finished.await
        {
            self.snapshot_bytes = bytes;
        }
        let every_bytes = self.directory.config.snapshot_every_bytes;
        let is_due = self.log_bytes >= snapshot_threshold(every_bytes, self.snapshot_bytes);
        if !is_due || self.snapshot.is_some() {
            return;
        }
        let Ok(engine) = replica.read().await else { return };
        self.log_bytes = 0;
        let directory = Arc::clone(&self.directory);
        self.snapshot = Some(tokio::spawn(async move {
            let saved = offload(directory.disk.pace() == Pace::Blocks, move || {
                let Directory { config, disk, log, .. } = &*directory;
                let bytes = snapshot::save(&**disk, &config.dir, engine, last)
                    .map_err(|error| format!("{}: {error}", config.dir.display()))?;
                // Keeping batch `last` preserves the numbering if a crash loses the next segment.
                log.forget_before(last);
                Ok(bytes)
            });
            let warn = |error| tracing::warn!(error, "cannot write a job snapshot: the log grows");
            saved.await.map_err(warn).ok()
        }));
    }
}

fn replay(engine: &mut Engine, lsn: Lsn, payload: &[u8]) -> Result<(), String> {
    let truncated = || format!("batch {lsn} of the job log is truncated");
    let (rest, log_ms) = payload.split_last_chunk().ok_or_else(truncated)?;
    let (batch, wall_ms) = rest.split_last_chunk().ok_or_else(truncated)?;
    let now = Now { wall_ms: u64::from_le_bytes(*wall_ms), log_ms: u64::from_le_bytes(*log_ms) };
    replica::apply(engine, lsn.0, now, batch).map(drop)
}
