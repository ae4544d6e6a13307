//! Wraps a node's clock and disk, so that faults can be switched on at run time.

use std::{
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::Relaxed},
    },
};

use purlin_core::{Clock, Instant, WallTime};
use purlin_store::{Disk, DiskFile, DiskLock, LockError, Pace, disk::Step};

/// The clock and disk faults of one node. A node that does not allow chaos has no hooks.
#[derive(Debug, Default)]
pub struct Hooks {
    pub(crate) offset_ms: AtomicI64,
    pub(crate) shifted_readings: AtomicU64,
    pub(crate) writes: DiskFault,
    pub(crate) flushes: DiskFault,
}

#[derive(Debug, Default)]
pub(crate) struct DiskFault {
    pub(crate) is_on: AtomicBool,
    pub(crate) hits: AtomicU64,
}

impl Hooks {
    /// Replaces `clock` and `disk` with wrappers that the returned hooks control.
    pub fn install(clock: &mut Arc<dyn Clock>, disk: &mut Arc<dyn Disk>) -> Arc<Self> {
        let hooks = Arc::<Self>::default();
        *clock = Arc::new(Hooked(Arc::clone(clock), Arc::clone(&hooks)));
        *disk = Arc::new(Hooked(Arc::clone(disk), Arc::clone(&hooks)));
        hooks
    }
}

impl DiskFault {
    fn check(&self) -> io::Result<()> {
        if !self.is_on.load(Relaxed) {
            return Ok(());
        }
        self.hits.fetch_add(1, Relaxed);
        Err(io::Error::other("disk error injected by a chaos experiment"))
    }
}

#[derive(Debug)]
struct Hooked<T>(T, Arc<Hooks>);

impl Clock for Hooked<Arc<dyn Clock>> {
    fn now(&self) -> Instant {
        self.0.now()
    }

    fn continuous(&self) -> Instant {
        self.0.continuous()
    }

    fn wall(&self) -> WallTime {
        let offset = self.1.offset_ms.load(Relaxed);
        if offset != 0 {
            self.1.shifted_readings.fetch_add(1, Relaxed);
        }
        WallTime::from_millis(self.0.wall().as_millis().saturating_add_signed(offset))
    }
}

impl Disk for Hooked<Arc<dyn Disk>> {
    fn open(&self, path: &Path, create: bool) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(Hooked(self.0.open(path, create)?, Arc::clone(&self.1))))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.0.list(dir)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.create_dir(dir)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.remove(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.1.flushes.check()?;
        self.0.sync_dir(dir)
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn DiskLock>, LockError> {
        self.0.lock(path)
    }

    fn pace(&self) -> Pace {
        self.0.pace()
    }

    fn space(&self, dir: &Path) -> Option<(u64, u64)> {
        self.0.space(dir)
    }

    fn overwrite_in_place(&self, dir: &Path) {
        self.0.overwrite_in_place(dir);
    }

    fn reached(&self, step: Step) {
        self.0.reached(step);
    }
}

impl DiskFile for Hooked<Box<dyn DiskFile>> {
    fn read_exact_at(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(into, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.1.writes.check()?;
        self.0.write_all_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.1.flushes.check()?;
        self.0.sync_data()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        self.0.allocated_bytes()
    }
}
