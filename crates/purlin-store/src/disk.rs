//! The disk interface: positional reads and writes, flushes, renames and locks.
//!
//! All durable writes go through [`Disk`], so that tests can inject real disk faults: unflushed
//! writes lost or torn in a crash, a full disk, and failed flushes.

use std::{
    fmt,
    fs::{File, OpenOptions, TryLockError},
    io::{self, ErrorKind, Read as _, Seek as _, Write as _},
    os::unix::fs::{FileExt, MetadataExt as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

mod faulty;
mod gate;
mod step;

pub use faulty::{CrashStyle, DiskFaults, FaultyDisk};
pub use gate::{Closed, Gate};
pub use step::{Step, StepCount};

/// The error number with which Unix reports a sector that cannot be read.
const EIO: i32 = 5;

/// A file system, accessed by path. Cheap to share.
pub trait Disk: Send + Sync + fmt::Debug {
    /// Opens `path` for reading and writing. Creates a missing file if `create` is true.
    ///
    /// # Errors
    /// Returns the operating system's error.
    fn open(&self, path: &Path, create: bool) -> io::Result<Box<dyn DiskFile>>;
    /// The names of the files in `dir`, sorted.
    ///
    /// # Errors
    /// Returns the operating system's error.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Creates `dir` and any missing parent directories.
    ///
    /// # Errors
    /// Returns the operating system's error.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;
    /// Removes the file `path`.
    ///
    /// # Errors
    /// Returns the operating system's error.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Renames `from` to `to` in the same directory, replacing it; durable once
    /// [`Disk::sync_dir`] returns.
    ///
    /// # Errors
    /// Returns the operating system's error.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Flushes the directory `dir`, making file creations, renames and removals in it durable.
    ///
    /// # Errors
    /// Returns the operating system's error. A crash may then undo the unflushed changes.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Takes an exclusive lock on the file `path`, creating it if necessary. The lock is released
    /// when the guard is dropped or the process exits for any reason.
    ///
    /// # Errors
    /// [`LockError`].
    fn lock(&self, path: &Path) -> Result<Box<dyn DiskLock>, LockError>;
    /// Returns whether operations block the calling thread or take virtual time.
    fn pace(&self) -> Pace {
        Pace::Blocks
    }
    /// Returns the free and the total bytes of the file system that holds `dir`, if they are known.
    fn space(&self, dir: &Path) -> Option<(u64, u64)> {
        let _ = dir;
        None
    }
    /// Disables copy-on-write for files created in `dir` from now on. A zero-filled file stays
    /// writable on a full disk only if it is overwritten in place. Has no effect if the file system
    /// does not support this.
    fn overwrite_in_place(&self, dir: &Path) {
        let _ = dir;
    }
    /// Reports that a background job has just completed `step`. A real disk ignores this. A
    /// fault-injecting disk may crash here.
    fn reached(&self, step: Step) {
        let _ = step;
    }
}

/// How a disk operation delays its caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pace {
    /// Operations block the calling thread. A caller that must not block uses a separate thread.
    Blocks,
    /// Operations return immediately, and a task sleeps for this duration of virtual time before
    /// each flush. No thread is involved, so runs are deterministic.
    Sleeps(Duration),
}

/// A lock held until it is dropped.
pub trait DiskLock: Send + Sync + fmt::Debug {}

/// Why a file was not locked.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// Another process holds the lock.
    #[error("it is locked{}", holder.map(|pid| format!(" by process {pid}")).unwrap_or_default())]
    Held {
        /// The process id of the holder, if the lock file contains it.
        holder: Option<u32>,
    },
    /// A disk operation failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Whether a read has failed because of the device. Such data counts as damaged.
#[doc(hidden)]
#[must_use]
pub fn is_bad_sector(error: &io::Error) -> bool {
    error.raw_os_error() == Some(EIO)
}

/// Reads the whole file `path`. Returns `None` if it does not exist.
///
/// # Errors
/// Returns the disk's I/O error.
pub fn read(disk: &dyn Disk, path: &Path) -> io::Result<Option<Vec<u8>>> {
    let file = match disk.open(path, false) {
        Ok(file) => file,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let mut bytes = vec![0; usize::try_from(file.len()?).map_err(io::Error::other)?];
    file.read_exact_at(&mut bytes, 0)?;
    Ok(Some(bytes))
}

/// Atomically replaces the contents of the file `path`: a crash leaves either the old or the new
/// contents. The change is durable on return. Intended for small files, because it rewrites the
/// whole file.
///
/// # Errors
/// Returns the disk's I/O error. The file then holds either the old or the new contents.
pub fn replace(disk: &dyn Disk, path: &Path, contents: &[u8]) -> io::Result<()> {
    replace_with(disk, path, &path.with_extension("new"), |file| {
        file.set_len(contents.len() as u64)?;
        file.write_all_at(contents, 0)
    })
}

/// Like [`replace`], but lets `write` fill the file `temporary`, which must be in the directory of
/// `path`. That file may hold the remains of an earlier attempt, so `write` must set its length.
///
/// # Errors
/// Returns the error of the disk or of `write`. The temporary file is not removed.
///
/// # Source
/// Pillai et al. 2014: write a temporary file, flush it, rename it, flush the directory.
pub fn replace_with<T>(
    disk: &dyn Disk,
    path: &Path,
    temporary: &Path,
    write: impl FnOnce(&dyn DiskFile) -> io::Result<T>,
) -> io::Result<T> {
    let file = disk.open(temporary, true)?;
    let written = write(&*file)?;
    file.sync_data()?;
    disk.rename(temporary, path)?;
    disk.sync_dir(&parent(path)).map(|()| written)
}

fn parent(path: &Path) -> PathBuf {
    match path.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => dir.to_owned(),
        _ => PathBuf::from("."),
    }
}

/// An open file.
pub trait DiskFile: Send + Sync + fmt::Debug {
    /// Reads exactly `into.len()` bytes at `offset`.
    ///
    /// # Errors
    /// `UnexpectedEof` if the file is too short.
    fn read_exact_at(&self, into: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes all of `bytes` at `offset`.
    ///
    /// # Errors
    /// After an error, part of `bytes` may have been written.
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Flushes the file's data and the metadata needed to read it back.
    ///
    /// # Errors
    /// After an error, the outcome of every write since the last successful flush is unknown.
    fn sync_data(&self) -> io::Result<()>;
    /// Makes the file `len` bytes long, filling with zeros.
    ///
    /// # Errors
    /// Returns the operating system's error.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Returns the length of the file in bytes.
    ///
    /// # Errors
    /// Returns the operating system's error.
    fn len(&self) -> io::Result<u64>;
    /// Whether the file has no bytes.
    ///
    /// # Errors
    /// Returns the operating system's error.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Returns the disk space that the file takes. Parts that were never written may take none.
    #[doc(hidden)]
    fn allocated_bytes(&self) -> io::Result<u64> {
        self.len()
    }
}

/// The operating system's files.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealDisk;

impl RealDisk {
    /// Returns a shared handle to the real disk.
    #[must_use]
    pub fn shared() -> Arc<dyn Disk> {
        Arc::new(Self)
    }
}

#[derive(Debug)]
struct RealFile(File);

impl Disk for RealDisk {
    fn open(&self, path: &Path, create: bool) -> io::Result<Box<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(create).truncate(false);
        Ok(Box::new(RealFile(options.open(path)?)))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(dir)? {
            names.extend(entry?.file_name().into_string().ok());
        }
        names.sort_unstable();
        Ok(names)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        std::fs::create_dir_all(dir)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_file(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        std::fs::rename(from, to)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }

    #[cfg(target_os = "linux")]
    fn space(&self, dir: &Path) -> Option<(u64, u64)> {
        // Some FUSE and network file systems report no size at all.
        let stat = rustix::fs::statvfs(dir).ok().filter(|it| it.f_blocks > 0)?;
        let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
        Some((bytes(stat.f_bavail), bytes(stat.f_blocks)))
    }

    #[cfg(target_os = "linux")]
    fn overwrite_in_place(&self, dir: &Path) {
        use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
        let set = File::open(dir).and_then(|dir| {
            let flags = ioctl_getflags(&dir)?;
            Ok(ioctl_setflags(&dir, flags | IFlags::NOCOW)?)
        });
        // Btrfs supports the flag. Other file systems reject it, but most overwrite in place
        // anyway.
        drop(set);
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn DiskLock>, LockError> {
        let mut options = OpenOptions::new();
        let mut file = options.read(true).write(true).create(true).truncate(false).open(path)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let mut pid = String::new();
                let read = file.read_to_string(&mut pid).ok();
                return Err(LockError::Held { holder: read.and_then(|_| pid.trim().parse().ok()) });
            }
            Err(TryLockError::Error(error)) => return Err(LockError::Io(error)),
        }
        // The pid is only used in the error above. The file lock provides the exclusion.
        file.set_len(0)?;
        file.rewind()?;
        writeln!(file, "{}", std::process::id())?;
        Ok(Box::new(RealLock(file)))
    }
}

#[derive(Debug)]
struct RealLock(File);

impl Drop for RealLock {
    fn drop(&mut self) {
        // Closing is not enough: a child that is being spawned shares the descriptor until its exec.
        drop(self.0.unlock());
    }
}

impl DiskLock for RealLock {}

impl DiskFile for RealFile {
    fn read_exact_at(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(into, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        self.0.metadata().map(|it| it.len().min(it.blocks() * 512))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unwritten_end_of_a_file_counts_as_no_disk_space() {
        let file = RealFile(tempfile::tempfile().unwrap());
        file.set_len(64 << 20).unwrap();
        assert!(file.allocated_bytes().unwrap() < 1 << 20);
    }

    #[test]
    fn a_dropped_lock_is_free_although_its_descriptor_is_shared() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().lock().unwrap();
        drop(RealLock(file.as_file().try_clone().unwrap()));
        RealDisk.lock(file.path()).unwrap();
    }
}
