//! An in-memory disk with seeded fault injection.

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use purlin_core::Rng;

use super::{Disk, DiskFile, DiskLock, LockError, Pace, Step, StepCount};

/// The unit in which a torn write is kept or lost. It is small so that small writes tear too.
const SECTOR_BYTES: usize = 64;

/// How a crash affects unflushed writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CrashStyle {
    /// The process is killed but the machine keeps running. The next incarnation reads every write,
    /// but a later power failure can still lose the unflushed ones.
    Killed,
    /// A power failure that all unflushed writes survive.
    Kept,
    /// A power failure that loses all unflushed writes.
    Lost,
    /// A power failure in which the seed decides whether each unflushed write is kept, lost, cut
    /// short or torn sector by sector. In each directory, a prefix of the unflushed creations,
    /// renames and removals survives.
    Torn,
}

/// Counts of injected faults, so that a test can check that they occurred.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskFaults {
    /// Writes refused or cut short because the disk was full.
    pub writes_refused: u64,
    /// Flushes that reported an error.
    pub flushes_failed: u64,
    /// Process kills and power failures.
    pub crashes: u64,
    /// Writes lost in a crash.
    pub writes_lost: u64,
    /// Writes torn by a crash.
    pub writes_torn: u64,
}

/// An in-memory disk that injects faults. Clones share the same contents, also after
/// [`FaultyDisk::crash`]. It never blocks, so a log on it uses a task as its writer.
#[derive(Debug, Clone)]
pub struct FaultyDisk {
    shared: Arc<Mutex<State>>,
    /// The incarnation in which this handle was mounted. With `None`, it stays valid after crashes.
    incarnation: Option<u64>,
}

#[derive(Debug)]
struct State {
    files: BTreeMap<PathBuf, SharedContents>,
    /// The directory entries that survive a crash, as of the last flush of each directory.
    flushed_names: BTreeMap<PathBuf, SharedContents>,
    /// Unflushed directory changes, in order.
    pending_names: Vec<NameChange>,
    locks: BTreeMap<PathBuf, u64>,
    next_lock: u64,
    incarnation: u64,
    rng: Rng,
    bytes_max: u64,
    flush_takes: Duration,
    /// How long a flush takes for each MiB, and the bytes that were written since the last flush.
    mebibyte_takes: Duration,
    unflushed_bytes: usize,
    fail_syncs: u32,
    fail_writes: u32,
    fail_removals: u32,
    faults: DiskFaults,
    changes: u64,
    steps: BTreeMap<Step, StepCount>,
    /// The step after which to crash, and the style of that crash.
    planned: Option<(Step, CrashStyle)>,
    /// The step that triggered the latest crash, if that crash was planned.
    interrupted: Option<Step>,
    /// The file in whose flush the power fails, and the number of its flushes that succeed before.
    fatal_flush: Option<(SharedContents, usize)>,
}

type SharedContents = Arc<Mutex<Contents>>;

#[derive(Debug)]
enum NameChange {
    Created(PathBuf, SharedContents),
    Removed(PathBuf),
    Renamed { from: PathBuf, to: PathBuf },
}

#[derive(Debug, Default)]
struct Contents {
    now: Image,
    flushed: Image,
    /// Changes since the last flush, in order.
    pending: Vec<Change>,
    /// The offset of a byte that cannot be read.
    unreadable: Option<usize>,
}

/// A file's contents. The bytes after the last written one read as zeros and use no space.
#[derive(Debug, Default, Clone)]
struct Image {
    written: Vec<u8>,
    len: usize,
}

#[derive(Debug)]
enum Change {
    Write(usize, Vec<u8>),
    Len(usize),
}

#[derive(Debug)]
struct FaultyFile {
    shared: Arc<Mutex<State>>,
    incarnation: u64,
    contents: SharedContents,
}

#[derive(Debug)]
struct FaultyLock {
    shared: Arc<Mutex<State>>,
    path: PathBuf,
    number: u64,
}

impl FaultyDisk {
    /// Creates an empty disk. Until faults are configured, it fails only in crashes.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let state = State {
            files: BTreeMap::new(),
            flushed_names: BTreeMap::new(),
            pending_names: Vec::new(),
            locks: BTreeMap::new(),
            next_lock: 0,
            incarnation: 0,
            rng: Rng::from_seed(seed),
            bytes_max: u64::MAX,
            flush_takes: Duration::ZERO,
            mebibyte_takes: Duration::ZERO,
            unflushed_bytes: 0,
            fail_syncs: 0,
            fail_writes: 0,
            fail_removals: 0,
            faults: DiskFaults::default(),
            changes: 0,
            steps: BTreeMap::new(),
            planned: None,
            interrupted: None,
            fatal_flush: None,
        };
        Self { shared: Arc::new(Mutex::new(state)), incarnation: None }
    }

    /// Returns a handle for the current incarnation. After the next crash all operations on it
    /// fail, so that leftover tasks of the old incarnation cannot affect the new one.
    #[must_use]
    pub fn mount(&self) -> Arc<dyn Disk> {
        let incarnation = self.shared.lock().incarnation;
        Arc::new(Self { shared: Arc::clone(&self.shared), incarnation: Some(incarnation) })
    }

    /// Limits the disk's capacity to `bytes_max` bytes. A write that exceeds it stores the bytes
    /// that fit and then fails.
    pub fn limit(&self, bytes_max: u64) {
        self.shared.lock().bytes_max = bytes_max;
    }

    /// Sets how long each flush takes on the runtime's clock.
    pub fn slow_down(&self, flush_takes: Duration) {
        self.shared.lock().flush_takes = flush_takes;
    }

    /// Makes each flush of a log longer by this time for each MiB that it writes.
    pub fn limit_bandwidth(&self, mebibyte_takes: Duration) {
        self.shared.lock().mebibyte_takes = mebibyte_takes;
    }

    /// Makes the next `count` file flushes fail. Later flushes do not persist the affected writes.
    pub fn fail_syncs(&self, count: u32) {
        self.shared.lock().fail_syncs = count;
    }

    /// The next `count` writes stop half-way, as on a disk that fills up.
    pub fn fail_writes(&self, count: u32) {
        self.shared.lock().fail_writes = count;
    }

    /// Makes the next `count` removals of files fail.
    #[doc(hidden)]
    pub fn fail_removals(&self, count: u32) {
        self.shared.lock().fail_removals = count;
    }

    /// How many bytes the disk holds.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.shared.lock().bytes()
    }

    /// Plans a crash, as with [`FaultyDisk::crash`], right after a background job next completes
    /// the given step. Disk operations of code that is still running then fail. `None` cancels the
    /// plan.
    pub fn crash_after(&self, planned: Option<(Step, CrashStyle)>) {
        self.shared.lock().planned = planned;
    }

    /// Plans a power failure with torn writes during a flush of the existing file at `path`, after
    /// `spared` other flushes of it. Any crash cancels the plan.
    pub fn crash_in_flush(&self, path: &Path, spared: usize) {
        let mut state = self.shared.lock();
        state.fatal_flush = state.files.get(path).map(|contents| (Arc::clone(contents), spared));
    }

    /// Returns and clears the step that triggered the planned crash, so that the caller can stop
    /// the rest of the simulated process.
    #[must_use]
    pub fn take_interruption(&self) -> Option<Step> {
        self.shared.lock().interrupted.take()
    }

    /// Returns the counts of the steps that background jobs have completed on this disk.
    #[must_use]
    pub fn steps(&self) -> BTreeMap<Step, StepCount> {
        self.shared.lock().steps.clone()
    }

    /// Returns the number of changes to file contents and names so far, flushed or not.
    #[must_use]
    pub fn changes(&self) -> u64 {
        self.shared.lock().changes
    }

    /// Returns the counts of the faults injected so far.
    #[must_use]
    pub fn faults(&self) -> DiskFaults {
        self.shared.lock().faults
    }

    /// Flips bit `bit` of the byte at `offset` in `path`, in both the cached and the durable copy.
    ///
    /// # Panics
    /// If that byte was never written, because the test would otherwise corrupt nothing.
    pub fn flip_bit(&self, path: &Path, offset: usize, bit: u8) {
        let state = self.shared.lock();
        let mut contents = state.files[path].lock();
        contents.now.written[offset] ^= 1 << bit;
        contents.flushed.written[offset] ^= 1 << bit;
    }

    /// Fails each later read of the byte at `offset` in `path`, as a bad sector does.
    ///
    /// # Panics
    /// If the file does not exist.
    #[doc(hidden)]
    pub fn fail_reads_at(&self, path: &Path, offset: usize) {
        self.shared.lock().files[path].lock().unreadable = Some(offset);
    }

    /// Simulates a process kill or a power failure, depending on `style`. Releases all locks.
    /// Operations on previously opened files and mounted handles fail from now on.
    pub fn crash(&self, style: CrashStyle) {
        let mut state = self.shared.lock();
        state.incarnation += 1;
        state.planned = None;
        state.interrupted = None;
        state.fatal_flush = None;
        state.locks.clear();
        state.faults.crashes += 1;
        if style != CrashStyle::Killed {
            state.lose_names(style);
            state.lose_writes(style);
        }
    }

    /// Locks the state. Fails if the disk has crashed since this handle was mounted.
    fn mounted_state(&self) -> io::Result<MutexGuard<'_, State>> {
        let state = self.shared.lock();
        match self.incarnation {
            Some(incarnation) if incarnation != state.incarnation => Err(crashed_error()),
            _ => Ok(state),
        }
    }
}

impl State {
    fn bytes(&self) -> u64 {
        self.files.values().map(|contents| contents.lock().now.written.len() as u64).sum()
    }

    fn lose_names(&mut self, style: CrashStyle) {
        if style == CrashStyle::Kept {
            self.flush_names(|_| true);
            return;
        }
        // A journaling file system preserves a prefix of each directory's changes.
        let mut left = BTreeMap::<PathBuf, usize>::new();
        for change in &self.pending_names {
            *left.entry(change.dir().to_owned()).or_default() += 1;
        }
        for count in left.values_mut() {
            *count = if style == CrashStyle::Torn { self.rng.below(*count + 1) } else { 0 };
        }
        self.flush_names(|change| {
            let left = left.get_mut(change.dir()).expect("counted above");
            let keeps = *left > 0;
            *left = left.saturating_sub(1);
            keeps
        });
        self.pending_names.clear();
        self.files.clone_from(&self.flushed_names);
    }

    fn flush_names(&mut self, mut flushes: impl FnMut(&NameChange) -> bool) {
        for change in std::mem::take(&mut self.pending_names) {
            if !flushes(&change) {
                self.pending_names.push(change);
                continue;
            }
            match change {
                NameChange::Created(path, contents) => {
                    self.flushed_names.insert(path, contents);
                }
                NameChange::Removed(path) => drop(self.flushed_names.remove(&path)),
                NameChange::Renamed { from, to } => {
                    if let Some(contents) = self.flushed_names.remove(&from) {
                        self.flushed_names.insert(to, contents);
                    }
                }
            }
        }
    }

    fn lose_writes(&mut self, style: CrashStyle) {
        let Self { files, rng, faults, .. } = self;
        for contents in files.values() {
            let Contents { now, flushed, pending, .. } = &mut *contents.lock();
            if style == CrashStyle::Kept {
                flushed.clone_from(now);
                pending.clear();
                continue;
            }
            for change in pending.drain(..) {
                let outcome = if style == CrashStyle::Torn { rng.below(4) } else { 0 };
                match (change, outcome) {
                    (_, 0) => faults.writes_lost += 1,
                    (change, 1) => flushed.apply(&change),
                    (Change::Len(len), _) => flushed.set_len(len),
                    // Disks write sectors, but nothing here relies on their size.
                    (Change::Write(offset, bytes), 2) => {
                        faults.writes_torn += 1;
                        flushed.write(offset, &bytes[..rng.below(bytes.len() + 1)]);
                    }
                    // Sectors can also reach the disk in any order.
                    (Change::Write(offset, bytes), _) => {
                        faults.writes_torn += 1;
                        for (n, sector) in bytes.chunks(SECTOR_BYTES).enumerate() {
                            if rng.chance(0.5) {
                                flushed.write(offset + n * SECTOR_BYTES, sector);
                            }
                        }
                    }
                }
            }
            now.clone_from(flushed);
        }
    }
}

impl NameChange {
    fn dir(&self) -> &Path {
        let (Self::Created(path, _) | Self::Removed(path) | Self::Renamed { to: path, .. }) = self;
        path.parent().unwrap_or(path)
    }
}

impl Image {
    fn write(&mut self, offset: usize, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        let end = offset + bytes.len();
        if self.written.len() < end {
            self.written.resize(end, 0);
        }
        self.written[offset..end].copy_from_slice(bytes);
        self.len = self.len.max(end);
    }

    fn set_len(&mut self, len: usize) {
        self.written.truncate(len);
        self.len = len;
    }

    fn apply(&mut self, change: &Change) {
        match change {
            Change::Write(offset, bytes) => self.write(*offset, bytes),
            Change::Len(len) => self.set_len(*len),
        }
    }

    fn read(&self, into: &mut [u8], offset: usize) -> io::Result<()> {
        if offset.checked_add(into.len()).is_none_or(|end| end > self.len) {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        let stored = self.written.get(offset..).unwrap_or_default();
        let stored = &stored[..stored.len().min(into.len())];
        into[..stored.len()].copy_from_slice(stored);
        into[stored.len()..].fill(0);
        Ok(())
    }
}

impl Contents {
    fn change(&mut self, change: Change) {
        self.now.apply(&change);
        self.pending.push(change);
    }
}

fn missing(path: &Path) -> io::Error {
    io::Error::new(ErrorKind::NotFound, format!("{} does not exist", path.display()))
}

fn crashed_error() -> io::Error {
    io::Error::other("the disk crashed after this handle was opened")
}

fn full() -> io::Error {
    io::Error::new(ErrorKind::StorageFull, "no space left on device")
}

fn to_usize(offset: u64) -> io::Result<usize> {
    usize::try_from(offset).map_err(|error| io::Error::new(ErrorKind::InvalidInput, error))
}

impl Disk for FaultyDisk {
    fn open(&self, path: &Path, create: bool) -> io::Result<Box<dyn DiskFile>> {
        let mut state = self.mounted_state()?;
        let contents = match state.files.get(path) {
            Some(contents) => Arc::clone(contents),
            None if create => {
                let contents = SharedContents::default();
                state.changes += 1;
                state.files.insert(path.to_owned(), Arc::clone(&contents));
                let change = NameChange::Created(path.to_owned(), Arc::clone(&contents));
                state.pending_names.push(change);
                contents
            }
            None => return Err(missing(path)),
        };
        let shared = Arc::clone(&self.shared);
        Ok(Box::new(FaultyFile { shared, incarnation: state.incarnation, contents }))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let state = self.mounted_state()?;
        let inside = state.files.keys().filter(|path| path.parent() == Some(dir));
        let name = |path: &PathBuf| path.file_name()?.to_str().map(str::to_owned);
        Ok(inside.filter_map(name).collect())
    }

    fn create_dir(&self, _dir: &Path) -> io::Result<()> {
        self.mounted_state().map(drop)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.mounted_state()?;
        if state.fail_removals > 0 {
            state.fail_removals -= 1;
            return Err(ErrorKind::PermissionDenied.into());
        }
        state.files.remove(path).ok_or_else(|| missing(path))?;
        state.changes += 1;
        state.pending_names.push(NameChange::Removed(path.to_owned()));
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.mounted_state()?;
        let contents = state.files.remove(from).ok_or_else(|| missing(from))?;
        state.changes += 1;
        state.files.insert(to.to_owned(), contents);
        let (from, to) = (from.to_owned(), to.to_owned());
        state.pending_names.push(NameChange::Renamed { from, to });
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.mounted_state()?.flush_names(|change| change.dir() == dir);
        Ok(())
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn DiskLock>, LockError> {
        let mut state = self.mounted_state()?;
        if state.locks.contains_key(path) {
            return Err(LockError::Held { holder: None });
        }
        let number = state.next_lock;
        state.next_lock += 1;
        state.locks.insert(path.to_owned(), number);
        let shared = Arc::clone(&self.shared);
        Ok(Box::new(FaultyLock { shared, path: path.to_owned(), number }))
    }

    fn space(&self, _dir: &Path) -> Option<(u64, u64)> {
        let state = self.shared.lock();
        let total = state.bytes_max;
        (total < u64::MAX).then(|| (total.saturating_sub(state.bytes()), total))
    }

    fn pace(&self) -> Pace {
        let state = self.shared.lock();
        let kibibytes = u32::try_from(state.unflushed_bytes >> 10).unwrap_or(u32::MAX);
        Pace::Sleeps(state.flush_takes + state.mebibyte_takes * kibibytes / 1_024)
    }

    fn reached(&self, step: Step) {
        let Ok(mut state) = self.mounted_state() else { return };
        let planned = state.planned.take_if(|(planned, _)| *planned == step);
        let count = state.steps.entry(step).or_default();
        count.reached += 1;
        count.interrupted += u64::from(planned.is_some());
        drop(state);
        if let Some((_, style)) = planned {
            self.crash(style);
            self.shared.lock().interrupted = Some(step);
        }
    }
}

impl DiskLock for FaultyLock {}

impl Drop for FaultyLock {
    fn drop(&mut self) {
        let mut state = self.shared.lock();
        // After a crash the next incarnation may hold the lock on this path.
        if state.locks.get(&self.path) == Some(&self.number) {
            state.locks.remove(&self.path);
        }
    }
}

impl FaultyFile {
    fn mounted_state(&self) -> io::Result<MutexGuard<'_, State>> {
        let state = self.shared.lock();
        if state.incarnation == self.incarnation { Ok(state) } else { Err(crashed_error()) }
    }
}

impl DiskFile for FaultyFile {
    fn read_exact_at(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
        let _state = self.mounted_state()?;
        let (contents, offset) = (self.contents.lock(), to_usize(offset)?);
        match contents.unreadable {
            Some(at) if (offset..offset + into.len()).contains(&at) => {
                Err(io::Error::from_raw_os_error(super::EIO))
            }
            _ => contents.now.read(into, offset),
        }
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut state = self.mounted_state()?;
        let offset = to_usize(offset)?;
        let free_bytes = to_usize(state.bytes_max.saturating_sub(state.bytes()))?;
        let mut contents = self.contents.lock();
        let held = contents.now.written.len();
        let mut fits =
            bytes.len().min((held + free_bytes.min(usize::MAX - held)).saturating_sub(offset));
        if state.fail_writes > 0 {
            state.fail_writes -= 1;
            fits = fits.min(bytes.len() / 2);
        }
        state.changes += 1;
        state.unflushed_bytes += fits;
        // The bytes that fit are stored even if the write fails.
        contents.change(Change::Write(offset, bytes[..fits].to_vec()));
        if fits < bytes.len() {
            state.faults.writes_refused += 1;
            return Err(full());
        }
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.mounted_state()?;
        state.unflushed_bytes = 0;
        match state.fatal_flush.as_mut().filter(|(file, _)| Arc::ptr_eq(file, &self.contents)) {
            Some((_, 0)) => {
                drop(state);
                let disk = FaultyDisk { shared: Arc::clone(&self.shared), incarnation: None };
                disk.crash(CrashStyle::Torn);
                return Err(crashed_error());
            }
            Some((_, spared)) => *spared -= 1,
            None => {}
        }
        let Contents { flushed, pending, .. } = &mut *self.contents.lock();
        if state.fail_syncs > 0 {
            state.fail_syncs -= 1;
            state.faults.flushes_failed += 1;
            // Like Linux, mark the pages clean, so that no later flush writes them.
            pending.clear();
            return Err(io::Error::other("input/output error"));
        }
        for change in pending.drain(..) {
            flushed.apply(&change);
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.mounted_state()?.changes += 1;
        self.contents.lock().change(Change::Len(to_usize(len)?));
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        let _state = self.mounted_state()?;
        Ok(self.contents.lock().now.len as u64)
    }
}
