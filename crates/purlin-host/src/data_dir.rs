//! The directory that a node keeps across restarts. It holds a lock file, the last incarnation, the
//! clock's high-water mark, the node names for the tags in stored writes, the cluster's history
//! and the last known members.
//!
//! The directory is locked before it is read. Otherwise two processes could use the same name with
//! interleaved incarnations and supersede each other. The operating system releases the lock when
//! the process exits or is killed.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use purlin_core::{Fnv1a, Incarnation, NodeName, WallTime, hlc::NodeTag};
use purlin_store::{
    Disk, DiskLock, LockError,
    disk::{self, Gate, Pace},
};
use tokio::time::Instant;

use crate::Alarm;

const LOCK: &str = "lock";
const INCARNATION: &str = "incarnation";
const HIGH_WATER: &str = "high_water";
const WRITERS: &str = "writers";
const ORIGIN: &str = "origin";
/// A disk hangs if a small write takes this long. By then the node's clock refuses timestamps too.
const HANGS_AFTER: Duration = Duration::from_secs(5);

/// Why a data directory cannot be used. Nothing in it was changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DataDirError {
    /// The directory cannot be created, read or written. Check permissions, free space and the
    /// path.
    #[error("data dir {} is not usable: cannot {action} {}: {source}", dir.display(), path.display())]
    Io {
        /// The data directory.
        dir: PathBuf,
        /// The operation that failed.
        action: &'static str,
        /// The path on which the operation failed.
        path: PathBuf,
        /// The operating system error.
        source: io::Error,
    },
    /// Another process has locked the directory. Stop that process or choose another directory.
    #[error("data dir {} is in use by another node{}", dir.display(), holder.map(|pid| format!(" (pid {pid})")).unwrap_or_default())]
    InUse {
        /// The data directory.
        dir: PathBuf,
        /// The pid of the lock holder, if it was recorded.
        holder: Option<u32>,
    },
    /// A file that must contain a number is corrupt. Guessing the number could reuse an incarnation
    /// or a timestamp.
    #[error(
        "data dir {} is damaged: {} holds {found:?} instead of a number; write a number higher \
         than any previous value, or use a new data dir",
        dir.display(), path.display()
    )]
    Damaged {
        /// The data directory.
        dir: PathBuf,
        /// The damaged file.
        path: PathBuf,
        /// The content of the file.
        found: String,
    },
    /// The record of the cluster's history is corrupt. Without it, the node could join another
    /// founding of the cluster.
    #[error(
        "{} is damaged: copy that file from another member, or use a new data dir",
        path.display()
    )]
    DamagedHistory {
        /// The damaged file.
        path: PathBuf,
    },
    /// At an earlier start, the members refused this node, because a working voter had its name.
    #[error(
        "another machine was running under this node's name, so this one stays stopped: to start it, rename it or \
         stop the other, and delete {}",
        path.display()
    )]
    NameInUse {
        /// The file that marks the directory.
        path: PathBuf,
    },
}

/// A data directory, locked by this process until dropped.
#[derive(Debug)]
pub struct DataDir {
    disk: Arc<dyn Disk>,
    /// The wrapper that `disk` writes through. Closing it stops all writes.
    gate: Gate,
    path: PathBuf,
    /// The directory lock; `None` after the directory is closed.
    lock: Mutex<Option<Box<dyn DiskLock>>>,
    was_used: bool,
    last_use: Option<(Incarnation, WallTime)>,
    /// When the running write of [`DataDir::probe`] began.
    probe_began: Mutex<Option<Instant>>,
}

impl DataDir {
    /// Makes the directory on `disk` if needed and locks it.
    ///
    /// # Errors
    /// [`DataDirError::InUse`] if another process holds the lock, or [`DataDirError::Io`] on a file
    /// system error.
    pub fn open(disk: Arc<dyn Disk>, path: &Path) -> Result<Self, DataDirError> {
        let dir = path.to_owned();
        let refused = |action, at| {
            let dir = dir.clone();
            move |source| DataDirError::Io { dir, action, path: at, source }
        };
        let gate = Gate::new(disk);
        let disk: Arc<dyn Disk> = Arc::new(gate.clone());
        disk.create_dir(path).map_err(refused("create", dir.clone()))?;
        let lock_path = path.join(LOCK);
        match disk.lock(&lock_path) {
            Ok(lock) => {
                let was_used = !matches!(disk::read(&*disk, &path.join(INCARNATION)), Ok(None));
                let mut data = Self {
                    disk,
                    gate,
                    path: dir,
                    lock: Mutex::new(Some(lock)),
                    was_used,
                    last_use: None,
                    probe_began: Mutex::default(),
                };
                // The start of a node reports a file that is unreadable.
                let last = data.number(INCARNATION).ok().flatten().map(Incarnation);
                data.last_use = last.zip(data.high_water().ok().flatten());
                Ok(data)
            }
            Err(LockError::Held { holder }) => Err(DataDirError::InUse { dir, holder }),
            Err(LockError::Io(source)) => Err(refused("lock", lock_path)(source)),
            Err(error) => Err(refused("lock", lock_path)(io::Error::other(error))),
        }
    }

    /// Returns the path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether a node had started in the directory before it was opened.
    #[must_use]
    pub fn was_used(&self) -> bool {
        self.was_used
    }

    /// Returns the incarnation that used the directory before it was opened, and a time some seconds after its end.
    #[doc(hidden)]
    #[must_use]
    pub fn last_use(&self) -> Option<(Incarnation, WallTime)> {
        self.last_use
    }

    /// Allocates the next incarnation and records it durably before returning it.
    ///
    /// # Errors
    /// [`DataDirError::Damaged`] if the record is not a number, or [`DataDirError::Io`] if it
    /// cannot be read or written. No incarnation was allocated.
    ///
    /// # Guarantees
    /// The result is greater than every earlier incarnation from this directory, even after a power
    /// loss.
    pub fn next_incarnation(&self, wall: WallTime) -> Result<Incarnation, DataDirError> {
        let recorded = self.number(INCARNATION)?.map(Incarnation);
        let next = Incarnation::at_start(wall, recorded);
        self.replace(&self.path.join(INCARNATION), &format!("{next}\n"))?;
        Ok(next)
    }

    /// Returns the high-water mark: an upper bound on the hybrid timestamps that earlier
    /// incarnations issued.
    ///
    /// # Errors
    /// [`DataDirError::Damaged`] when the record is not a number, [`DataDirError::Io`] when it
    /// cannot be read.
    pub fn high_water(&self) -> Result<Option<WallTime>, DataDirError> {
        Ok(self.number(HIGH_WATER)?.map(WallTime::from_millis))
    }

    /// Records that timestamps up to `mark` may be issued; durable when it returns.
    ///
    /// # Errors
    /// [`DataDirError::Io`]. The previous mark still applies.
    pub fn record_high_water(&self, mark: WallTime) -> Result<(), DataDirError> {
        self.replace(&self.path.join(HIGH_WATER), &format!("{}\n", mark.as_millis()))
    }

    /// Returns the node name for each incarnation tag, as stored by [`DataDir::record_writers`].
    /// Skips unreadable entries, because the names are used only for display.
    #[must_use]
    pub fn writers(&self) -> Vec<(NodeTag, NodeName)> {
        let bytes = disk::read(&*self.disk, &self.path.join(WRITERS)).ok().flatten();
        let text = String::from_utf8(bytes.unwrap_or_default()).unwrap_or_default();
        let writer = |line: &str| {
            let (tag, name) = line.split_once(' ')?;
            Some((NodeTag(u64::from_str_radix(tag, 16).ok()?), NodeName::parse(name).ok()?))
        };
        text.lines().filter_map(writer).collect()
    }

    /// Stores the node name for each tag, for use after a restart.
    ///
    /// # Errors
    /// [`DataDirError::Io`]. The previous record is kept.
    pub fn record_writers(&self, writers: &[(NodeTag, NodeName)]) -> Result<(), DataDirError> {
        let lines = writers.iter().map(|(tag, name)| format!("{:016x} {name}\n", tag.0));
        self.replace(&self.path.join(WRITERS), &lines.collect::<String>())
    }

    /// Stops all writes through this directory's disk and releases the lock. After this returns,
    /// the node no longer modifies the directory.
    pub(crate) async fn close(self: Arc<Self>) {
        self.without_blocking(|data| {
            data.gate.close();
            data.lock.lock().take();
        })
        .await;
    }

    /// Returns an error if another program has deleted a file that this node uses.
    pub(crate) async fn deletion_alarm(&self) -> Option<Alarm> {
        let gate = self.gate.clone();
        let path = match self.is_real() {
            true => tokio::task::spawn_blocking(move || gate.deleted_file()).await.ok()??,
            false => gate.deleted_file()?,
        };
        let text = format!(
            "{} was deleted while this node runs, so a restart loses its data: take a backup now, and \
             then treat the disk as lost",
            path.display()
        );
        Some(Alarm::error("disk", text))
    }

    /// Whether the node has stopped, so that the disk refuses all writes.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.gate.is_closed()
    }

    /// Returns the disk, which is usable until the directory is closed.
    #[must_use]
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    /// Whether the directory is on a disk of the operating system, and not on a simulated one.
    #[doc(hidden)]
    #[must_use]
    pub fn is_real(&self) -> bool {
        self.disk.pace() == Pace::Blocks
    }

    /// Runs `work`, which writes to the directory, without blocking a runtime thread. Returns
    /// `None` if the runtime is shutting down.
    pub async fn without_blocking<T: Send + 'static>(
        self: Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Option<T> {
        match self.disk.pace() {
            // `None` if the runtime is shutting down, when the result is no longer needed.
            Pace::Blocks => tokio::task::spawn_blocking(move || work(&self)).await.ok(),
            Pace::Sleeps(flush_takes) => {
                tokio::time::sleep(flush_takes).await;
                Some(work(&self))
            }
        }
    }

    /// As [`DataDir::without_blocking`], for the one periodic write whose duration shows a hanging disk.
    pub(crate) async fn probe<T: Send + 'static>(
        self: &Arc<Self>,
        write: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Option<T> {
        *self.probe_began.lock() = Some(Instant::now());
        let result = Arc::clone(self).without_blocking(write).await;
        self.probe_began.lock().take();
        result
    }

    /// Returns an error while the disk hangs. Such a disk fails no write, and its node still replies to others.
    #[doc(hidden)]
    #[must_use]
    pub fn hang_alarm(&self) -> Option<Alarm> {
        self.probe_began.lock().filter(|began| began.elapsed() >= HANGS_AFTER)?;
        let path = self.path.display();
        Some(Alarm::error(
            "disk",
            format!("the disk of {path} hangs: a write has taken over {HANGS_AFTER:?}"),
        ))
    }

    /// Replaces the file `name`, unless the directory is closed. Returns `false` if the write
    /// failed and should be repeated.
    #[doc(hidden)]
    pub async fn store_if_open(
        data: &std::sync::Weak<Self>,
        name: &'static str,
        content: String,
    ) -> bool {
        let Some(data) = data.upgrade() else { return true };
        let write = move |data: &Self| match data.replace(&data.path.join(name), &content) {
            Err(error) if !data.is_closed() => {
                tracing::warn!(%error, "a write to the data dir failed and will be repeated");
                false
            }
            _ => true,
        };
        data.without_blocking(write).await.unwrap_or(true)
    }

    /// Returns a number that tells this directory from an earlier one at the same path. The first call stores `now`.
    ///
    /// # Errors
    /// The file cannot be read or written.
    #[doc(hidden)]
    pub async fn origin(self: Arc<Self>, now: WallTime) -> Result<u64, String> {
        static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
        let read = self.without_blocking(move |data| {
            let _turn = ONE_AT_A_TIME.lock();
            if let Some(origin) = data.number(ORIGIN)? {
                return Ok(origin);
            }
            let path = Fnv1a::hash(data.path.as_os_str().as_encoded_bytes());
            let origin = path.wrapping_add(now.as_millis());
            data.replace(&data.path.join(ORIGIN), &format!("{origin}\n")).map(|()| origin)
        });
        read.await.ok_or("the node has stopped")?.map_err(|error| error.to_string())
    }

    /// Returns the text of the file `name`, or `None` if it does not exist.
    ///
    /// # Errors
    /// [`DataDirError::Io`].
    pub fn read(&self, name: &str) -> Result<Option<String>, DataDirError> {
        let path = self.path.join(name);
        let bytes =
            disk::read(&*self.disk, &path).map_err(|source| self.io("read", path, source))?;
        Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
    }

    fn number(&self, name: &str) -> Result<Option<u64>, DataDirError> {
        let Some(found) = self.read(name)? else { return Ok(None) };
        match found.trim().parse() {
            Ok(number) => Ok(Some(number)),
            Err(_) => {
                let path = self.path.join(name);
                Err(DataDirError::Damaged { dir: self.path.clone(), path, found })
            }
        }
    }

    /// Replaces the content of the file at `path` atomically; durable when it returns.
    ///
    /// # Errors
    /// [`DataDirError::Io`]. The file has either its previous or its new content.
    pub fn replace(&self, path: &Path, content: &str) -> Result<(), DataDirError> {
        disk::replace(&*self.disk, path, content.as_bytes())
            .map_err(|source| self.io("write", path.to_owned(), source))
    }

    fn io(&self, action: &'static str, path: PathBuf, source: io::Error) -> DataDirError {
        DataDirError::Io { dir: self.path.clone(), action, path, source }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use purlin_store::{FaultyDisk, RealDisk, disk::CrashStyle};

    use super::*;

    fn open(path: &Path) -> Result<DataDir, DataDirError> {
        DataDir::open(RealDisk::shared(), path)
    }

    fn at(millis: u64) -> WallTime {
        WallTime::from_millis(millis)
    }

    #[test]
    fn an_incarnation_grows_even_when_the_wall_clock_goes_back() {
        let dir = tempfile::tempdir().unwrap();
        let data = open(dir.path()).unwrap();
        assert_eq!(data.next_incarnation(at(1_000)).unwrap(), Incarnation(1_000));
        assert_eq!(data.next_incarnation(at(500)).unwrap(), Incarnation(1_001));
        drop(data);
        let data = open(dir.path()).unwrap();
        assert_eq!(data.next_incarnation(at(0)).unwrap(), Incarnation(1_002));
    }

    #[test]
    fn two_holders_never_share_a_directory() {
        let dir = tempfile::tempdir().unwrap();
        let first = open(dir.path()).unwrap();
        let error = open(dir.path()).unwrap_err();
        assert!(
            error
                .to_string()
                .contains(&format!("in use by another node (pid {})", std::process::id())),
            "{error}"
        );
        drop(first);
        open(dir.path()).unwrap();
    }

    #[test]
    fn a_file_in_place_of_the_directory_gives_a_one_line_error() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        let error = open(&file.join("data")).unwrap_err().to_string();
        assert!(error.contains("is not usable: cannot create"), "{error}");
        assert!(!error.contains('\n'), "{error}");
    }

    #[test]
    fn a_damaged_incarnation_record_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(INCARNATION), "12x").unwrap();
        let error = open(dir.path()).unwrap().next_incarnation(at(5)).unwrap_err().to_string();
        assert!(error.contains("holds \"12x\" instead of a number"), "{error}");
    }

    #[test]
    fn no_crash_of_the_machine_gives_an_incarnation_twice() {
        let styles = [CrashStyle::Killed, CrashStyle::Kept, CrashStyle::Lost, CrashStyle::Torn];
        for (seed, skip) in (0..50).zip((0..4).cycle()) {
            let disk = FaultyDisk::new(seed);
            let mut last = Incarnation(0);
            for style in styles.iter().cycle().skip(skip).take(12) {
                let data = DataDir::open(disk.mount(), Path::new("/data")).unwrap();
                let next = data.next_incarnation(at(7)).unwrap();
                assert!(next > last, "seed {seed}: {next} after {last}");
                last = next;
                disk.crash(*style);
            }
        }
    }

    #[test]
    fn writer_names_are_read_back_without_damaged_lines() {
        let dir = tempfile::tempdir().unwrap();
        let data = open(dir.path()).unwrap();
        assert_eq!(data.writers(), []);
        let n1 = (NodeTag(0x258c), NodeName::parse("n1").unwrap());
        data.record_writers(std::slice::from_ref(&n1)).unwrap();
        assert_eq!(data.writers(), std::slice::from_ref(&n1));
        let path = dir.path().join(WRITERS);
        let content = fs::read_to_string(&path).unwrap();
        fs::write(&path, format!("no tag\n{content}12")).unwrap();
        assert_eq!(data.writers(), [n1]);
    }
}
