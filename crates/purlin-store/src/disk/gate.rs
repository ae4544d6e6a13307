//! A disk wrapper that permanently rejects writes once its node has stopped.
//!
//! A node writes logs, snapshots and marker files from threads and tasks that can run briefly after
//! a stop request. The caller that stopped the node may want to remove or copy its directory right
//! away. All writes therefore pass through one gate, and closing it prevents any further change.
//! Because it sees each removal, the gate also finds the files that another program has deleted.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::{Mutex, RwLock, RwLockReadGuard};

use super::{Disk, DiskFile, DiskLock, LockError, Pace, Step};

/// A disk that becomes read-only when it is closed. Clones share the gate.
#[derive(Debug, Clone)]
pub struct Gate {
    disk: Arc<dyn Disk>,
    /// Each modifying operation holds the read lock while it runs.
    is_closed: Arc<RwLock<bool>>,
    /// The files with data that were opened or named through this gate, and not removed through it.
    expected: Arc<Mutex<BTreeSet<PathBuf>>>,
}

/// The error inside the [`io::Error`] that a closed [`Gate`] returns for a modifying operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the node has stopped, so its disk is read-only")]
pub struct Closed;

impl Closed {
    /// Whether `error` came from a closed gate. That is not a disk fault and need not be reported.
    #[must_use]
    pub fn is(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|inner| inner.is::<Self>())
    }
}

impl Gate {
    /// An open gate in front of `disk`.
    #[must_use]
    pub fn new(disk: Arc<dyn Disk>) -> Self {
        Self { disk, is_closed: Arc::default(), expected: Arc::default() }
    }

    /// Closes the gate, so that all later changes fail. Blocks the calling thread until the changes
    /// in progress have finished.
    pub fn close(&self) {
        *self.is_closed.write() = true;
    }

    /// Whether the gate is closed.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        *self.is_closed.read()
    }

    /// Returns a segment, snapshot or file of rows that another program has deleted. Writes to such a file
    /// still succeed while it is open.
    #[doc(hidden)]
    #[must_use]
    pub fn deleted_file(&self) -> Option<PathBuf> {
        let expected = self.expected.lock().clone();
        expected.into_iter().find(|path| {
            let expected = self.expected.lock();
            expected.contains(path)
                && self.disk.open(path, false).is_err_and(|it| it.kind() == io::ErrorKind::NotFound)
        })
    }

    /// Runs `change`, which takes the name `path` away. It may be slow, so another thread can open `path` meanwhile.
    fn forget(&self, path: &Path, change: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let _change = self.open_for_change()?;
        self.expected.lock().remove(path);
        change().inspect(|()| _ = self.expected.lock().remove(path))
    }

    fn open_for_change(&self) -> io::Result<RwLockReadGuard<'_, bool>> {
        let is_closed = self.is_closed.read();
        if *is_closed { Err(io::Error::other(Closed)) } else { Ok(is_closed) }
    }
}

fn holds_data(path: &Path) -> bool {
    let kind = path.extension().or_else(|| path.file_name()).and_then(|it| it.to_str());
    matches!(kind, Some("seg" | "snapshot" | "rows"))
}

impl Disk for Gate {
    fn open(&self, path: &Path, create: bool) -> io::Result<Box<dyn DiskFile>> {
        let _change = if create { Some(self.open_for_change()?) } else { None };
        let expected = holds_data(path).then(|| self.expected.lock());
        let file = self.disk.open(path, create)?;
        if let Some(mut expected) = expected {
            expected.insert(path.to_owned());
        }
        Ok(Box::new(GatedFile { file, gate: self.clone() }))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.disk.list(dir)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let _change = self.open_for_change()?;
        self.disk.create_dir(dir)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.forget(path, || self.disk.remove(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.forget(from, || self.disk.rename(from, to))?;
        self.expected.lock().extend(holds_data(to).then(|| to.to_owned()));
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let _change = self.open_for_change()?;
        self.disk.sync_dir(dir)
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn DiskLock>, LockError> {
        let _change = self.open_for_change()?;
        self.disk.lock(path)
    }

    fn space(&self, dir: &Path) -> Option<(u64, u64)> {
        self.disk.space(dir)
    }

    fn pace(&self) -> Pace {
        self.disk.pace()
    }

    fn overwrite_in_place(&self, dir: &Path) {
        if let Ok(_change) = self.open_for_change() {
            self.disk.overwrite_in_place(dir);
        }
    }

    fn reached(&self, step: Step) {
        self.disk.reached(step);
    }
}

#[derive(Debug)]
struct GatedFile {
    file: Box<dyn DiskFile>,
    gate: Gate,
}

impl DiskFile for GatedFile {
    fn read_exact_at(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(into, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let _change = self.gate.open_for_change()?;
        self.file.write_all_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        let _change = self.gate.open_for_change()?;
        self.file.sync_data()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let _change = self.gate.open_for_change()?;
        self.file.set_len(len)
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        self.file.allocated_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{FaultyDisk, read, replace};

    #[test]
    fn only_a_removal_past_the_gate_counts_as_a_deletion() {
        let disk = FaultyDisk::new(1).mount();
        let (gate, paths) =
            (Gate::new(Arc::clone(&disk)), ["/1.seg", "/2.seg", "/3.seg"].map(Path::new));
        paths.into_iter().for_each(|path| replace(&gate, path, b"7").unwrap());
        gate.remove(paths[0]).and_then(|()| gate.rename(paths[1], paths[2])).unwrap();
        assert_eq!(gate.deleted_file(), None);
        disk.remove(paths[2]).unwrap();
        assert_eq!(gate.deleted_file().as_deref(), Some(paths[2]));
    }

    #[test]
    fn a_closed_gate_makes_the_disk_read_only() {
        let gate = Gate::new(FaultyDisk::new(1).mount());
        let path = Path::new("/data/number");
        replace(&gate, path, b"7").unwrap();
        let file = gate.open(path, false).unwrap();
        gate.close();
        let refusals = [
            file.write_all_at(b"8", 0),
            file.set_len(0),
            file.sync_data(),
            gate.open(Path::new("/data/other"), true).map(drop),
            gate.remove(path),
            gate.rename(path, Path::new("/data/other")),
            gate.create_dir(Path::new("/other")),
            gate.sync_dir(Path::new("/data")),
        ];
        assert!(refusals.iter().all(|refusal| refusal.as_ref().is_err_and(Closed::is)));
        assert_eq!(read(&gate, path).unwrap().unwrap(), b"7");
        assert_eq!(gate.list(Path::new("/data")).unwrap(), ["number"]);
    }
}
