//! Stores a group's snapshot in a checksummed file, written under a temporary name and renamed.
//!
//! The previous snapshot is also kept. If the newest is damaged and the log has all entries after
//! the previous one, the group restarts from that. Otherwise only other members have the lost
//! state.

use std::{
    io,
    panic::resume_unwind,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::Mutex;
use purlin_store::disk::{self, Disk, Pace, Step};

use super::codec::decode_meta;

const MAGIC: &[u8; 8] = b"purlSNP1";
/// Magic, checksum, length of the meta.
const HEAD_BYTES: usize = 8 + 4 + 4;

/// The extensions of the files of a machine on disk: its rows, the rows that a leader is sending,
/// and a file that is being created.
pub(super) const ROWS: &str = "rows";
pub(super) const ROWS_INCOMING: &str = "incoming";
pub(super) const ROWS_TEMPORARY: &str = "creating";

/// A snapshot and its metadata, as stored on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoredSnapshot {
    pub(crate) meta: Bytes,
    pub(crate) bytes: Bytes,
}

/// The result of checking a group's snapshot files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SnapshotCheck {
    Intact,
    /// The newest snapshot is damaged or missing. The group replays its log from an older state.
    Older,
    /// No snapshot is usable, and the log is incomplete without one.
    Lost,
}

/// One group's snapshot. Clones share it.
#[derive(Clone)]
pub(crate) struct Snapshots {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// The path of the previous snapshot.
    older: PathBuf,
    /// The current snapshot's metadata, or `None` until the file is first read or written.
    current_meta: Arc<Mutex<Option<Bytes>>>,
    /// The snapshot read by `check`, cached for the next call to `newest`.
    read: Arc<Mutex<Option<StoredSnapshot>>>,
    /// The metadata of the snapshot in the temporary file.
    staged: Arc<Mutex<Option<Bytes>>>,
    /// One writer at a time. Says whether the group has stopped.
    writing: Arc<tokio::sync::Mutex<bool>>,
}

impl Snapshots {
    /// Returns the snapshot store of `group` in `dir`, which must exist.
    pub(crate) fn new(disk: Arc<dyn Disk>, dir: &Path, group: u64) -> Self {
        let path = dir.join(format!("{group:016x}.snapshot"));
        let older = dir.join(format!("{group:016x}.older"));
        Self {
            disk,
            path,
            older,
            current_meta: Arc::default(),
            read: Arc::default(),
            staged: Arc::default(),
            writing: Arc::default(),
        }
    }

    /// Writes `stored` to the temporary file for [`Snapshots::keep`]. This detects a full disk
    /// before openraft depends on the snapshot.
    pub(super) async fn stage(&self, stored: &StoredSnapshot) -> io::Result<()> {
        let _guard = self.writing.lock().await;
        if self.current_meta.lock().as_ref() == Some(&stored.meta) {
            return Ok(());
        }
        self.staged.lock().take();
        let whole = stored.clone();
        self.run(move |disk, path| write_temp(disk, path, &whole)).await?;
        *self.staged.lock() = Some(stored.meta.clone());
        Ok(())
    }

    /// Removes a staged snapshot that was not kept.
    pub(super) async fn unstage(&self) {
        let _guard = self.writing.lock().await;
        if self.staged.lock().take().is_some() {
            // If this fails, the next snapshot overwrites the file.
            drop(self.run(|disk, path| disk.remove(&temp_path(path))).await);
        }
    }

    /// Durably replaces the snapshot with `stored`. Skips the write if it is already current or
    /// staged.
    pub(super) async fn keep(&self, stored: StoredSnapshot) -> io::Result<()> {
        let is_closed = self.writing.lock().await;
        if *is_closed || self.current_meta.lock().as_ref() == Some(&stored.meta) {
            return Ok(());
        }
        let meta = stored.meta.clone();
        let older = self.older.clone();
        let is_staged = self.staged.lock().take().as_ref() == Some(&meta);
        self.run(move |disk, path| {
            if !is_staged {
                write_temp(disk, path, &stored)?;
            }
            // A crash between the two renames leaves the older snapshot, which `check` finds.
            match disk.rename(path, &older) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
            disk.reached(Step::SnapshotMoved);
            disk.rename(&temp_path(path), path)?;
            path.parent().map_or(Ok(()), |dir| disk.sync_dir(dir))?;
            disk.reached(Step::SnapshotKept);
            Ok(())
        })
        .await?;
        *self.current_meta.lock() = Some(meta);
        Ok(())
    }

    /// Waits for the snapshot that is being stored, and discards later ones. openraft does not stop its builder,
    /// whose file could otherwise outlive the log.
    pub(super) async fn close(&self) {
        *self.writing.lock().await = true;
    }

    /// Durably removes the current, previous and temporary snapshot files, and the files of rows.
    pub(crate) async fn forget(&self) -> io::Result<()> {
        let _guard = self.writing.lock().await;
        self.current_meta.lock().take();
        let older = self.older.clone();
        self.run(move |disk, path| {
            for path in [path, &older, &temp_path(path)] {
                remove_if_present(disk, path)?;
            }
            for extension in [ROWS, ROWS_INCOMING, ROWS_TEMPORARY] {
                remove_if_present(disk, &path.with_extension(extension))?;
            }
            path.parent().map_or(Ok(()), |dir| disk.sync_dir(dir))
        })
        .await
    }

    /// Checks that the snapshot is usable with a log that starts at index `first`. If it is damaged
    /// or missing, promotes the previous snapshot, provided that one is usable.
    pub(crate) async fn check(&self, first: u64) -> io::Result<SnapshotCheck> {
        let _guard = self.writing.lock().await;
        let older = self.older.clone();
        let (checked, read) = self.run(move |disk, path| choose(disk, path, &older, first)).await?;
        *self.read.lock() = read;
        Ok(checked)
    }

    /// Returns the current snapshot.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] when the file is damaged.
    pub(super) async fn newest(&self) -> io::Result<Option<StoredSnapshot>> {
        if let Some(read) = self.read.lock().take() {
            *self.current_meta.lock() = Some(read.meta.clone());
            return Ok(Some(read));
        }
        let stored = self.stored().await?;
        if let Some(stored) = &stored {
            *self.current_meta.lock() = Some(stored.meta.clone());
        }
        Ok(stored)
    }

    /// As [`Snapshots::newest`], but always from the file, and without noting what it has read.
    pub(super) async fn stored(&self) -> io::Result<Option<StoredSnapshot>> {
        let mut read = self.run(disk::read).await?;
        if read.is_none() {
            // `keep` may be between its two renames. A missing snapshot would stop a leader's group.
            let _guard = self.writing.lock().await;
            read = self.run(disk::read).await?;
        }
        let Some(bytes) = read else { return Ok(None) };
        let stored = decode(bytes.into()).ok_or_else(|| {
            let text = format!(
                "{} is damaged: remove it to get a new one from the leader",
                self.path.display()
            );
            io::Error::new(io::ErrorKind::InvalidData, text)
        })?;
        Ok(Some(stored))
    }

    /// Returns the free space of the disk, if it is known.
    pub(super) fn free_bytes(&self) -> Option<u64> {
        self.disk.space(self.path.parent()?).map(|(free, _)| free)
    }

    /// Returns the disk space of the snapshot and the file of rows. A file that cannot be opened counts as empty.
    pub(super) async fn stored_bytes(&self) -> u64 {
        let (disk, paths) =
            (Arc::clone(&self.disk), [self.path.clone(), self.path.with_extension(ROWS)]);
        let sum = move || {
            paths.iter().filter_map(|it| disk.open(it, false).ok()?.allocated_bytes().ok()).sum()
        };
        self.offload(sum).await.unwrap_or(0)
    }

    /// As [`Snapshots::run`], for work that flushes nothing and so takes no simulated time. A panic
    /// of `work` continues in the caller.
    pub(crate) async fn offload<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        match self.disk.pace() {
            Pace::Sleeps(_) => Ok(work()),
            Pace::Blocks => tokio::task::spawn_blocking(work).await.map_err(|error| {
                error.try_into_panic().map_or_else(io::Error::other, |panic| resume_unwind(panic))
            }),
        }
    }

    /// Runs `work` in a context where it may block on the disk.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Disk, &Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        match self.disk.pace() {
            Pace::Sleeps(pause) => {
                tokio::time::sleep(pause).await;
                work(&*self.disk, &self.path)
            }
            Pace::Blocks => {
                let (disk, path) = (Arc::clone(&self.disk), self.path.clone());
                tokio::task::spawn_blocking(move || work(&*disk, &path))
                    .await
                    .map_err(io::Error::other)?
            }
        }
    }
}

pub(super) fn remove_if_present(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    match disk.remove(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Where the next snapshot is written.
fn temp_path(path: &Path) -> PathBuf {
    path.with_extension("new")
}

fn write_temp(disk: &dyn Disk, path: &Path, stored: &StoredSnapshot) -> io::Result<()> {
    let temp_path = temp_path(path);
    write(disk, &temp_path, &encode(stored)).inspect_err(|_| {
        // Remove the partial file, because the log needs the space. The write error is returned.
        drop(disk.remove(&temp_path));
    })
}

fn write(disk: &dyn Disk, path: &Path, file: &[u8]) -> io::Result<()> {
    let written = disk.open(path, true)?;
    written.set_len(file.len() as u64)?;
    written.write_all_at(file, 0)?;
    written.sync_data()?;
    disk.reached(Step::SnapshotWritten);
    Ok(())
}

/// See [`Snapshots::check`].
fn choose(
    disk: &dyn Disk,
    path: &Path,
    older: &Path,
    first: u64,
) -> io::Result<(SnapshotCheck, Option<StoredSnapshot>)> {
    let usable = |stored: &StoredSnapshot| {
        let meta = decode_meta(&stored.meta).ok();
        meta.is_some_and(|meta| meta.last_log_id.map_or(0, |id| id.index + 1) >= first)
    };
    // Remove any partial file left by a crash.
    drop(disk.remove(&temp_path(path)));
    // A file with a bad sector counts as one that does not decode.
    let read = |path: &Path| match disk::read(disk, path) {
        Err(error) if disk::is_bad_sector(&error) => Ok(Some(Vec::new())),
        read => read,
    };
    let newest = read(path)?;
    if newest.is_none() && first == 0 {
        return Ok((SnapshotCheck::Intact, None));
    }
    let exists = newest.is_some();
    if let Some(stored) = newest.and_then(|file| decode(file.into())).filter(usable) {
        return Ok((SnapshotCheck::Intact, Some(stored)));
    }
    let before = read(older)?.and_then(|file| decode(file.into())).filter(usable);
    if let Some(stored) = before {
        disk.rename(older, path)?;
        return Ok((SnapshotCheck::Older, Some(stored)));
    }
    if first > 0 {
        return Ok((SnapshotCheck::Lost, None));
    }
    // The log is complete, so no snapshot is needed.
    if exists {
        disk.remove(path)?;
    }
    Ok((SnapshotCheck::Older, None))
}

fn encode(stored: &StoredSnapshot) -> Vec<u8> {
    let mut file = Vec::with_capacity(HEAD_BYTES + stored.meta.len() + stored.bytes.len());
    file.extend_from_slice(MAGIC);
    file.extend_from_slice(&[0; 4]);
    let meta_len = u32::try_from(stored.meta.len()).expect("a membership is far below 4 GiB");
    file.extend_from_slice(&meta_len.to_le_bytes());
    file.extend_from_slice(&stored.meta);
    file.extend_from_slice(&stored.bytes);
    let sum = crc32c::crc32c(&file[12..]);
    file[8..12].copy_from_slice(&sum.to_le_bytes());
    file
}

fn decode(file: Bytes) -> Option<StoredSnapshot> {
    let head = file.get(..HEAD_BYTES)?;
    let sum = u32::from_le_bytes(head[8..12].try_into().ok()?);
    if &head[..8] != MAGIC || crc32c::crc32c(&file[12..]) != sum {
        return None;
    }
    let meta_len = usize::try_from(u32::from_le_bytes(head[12..16].try_into().ok()?)).ok()?;
    let rest = file.slice(HEAD_BYTES..);
    (meta_len <= rest.len())
        .then(|| StoredSnapshot { meta: rest.slice(..meta_len), bytes: rest.slice(meta_len..) })
}

#[cfg(test)]
mod tests {
    use purlin_store::FaultyDisk;

    use super::{
        super::{
            codec::{encode_meta, log_id},
            types::SnapshotMeta,
        },
        *,
    };

    /// Stores one snapshot for each index in `through`, in order.
    async fn with_snapshots(disk: &FaultyDisk, through: &[u64]) -> Snapshots {
        disk.create_dir(Path::new("/s")).expect("the disk has free space");
        let snapshots = Snapshots::new(disk.mount(), Path::new("/s"), 1);
        for index in through {
            let last_log_id = Some(log_id(1, *index));
            let meta = SnapshotMeta { last_log_id, ..SnapshotMeta::default() };
            let (meta, bytes) = (encode_meta(&meta), Bytes::from(index.to_string()));
            snapshots.keep(StoredSnapshot { meta, bytes }).await.expect("the disk has free space");
        }
        snapshots
    }

    #[tokio::test]
    async fn a_removed_snapshot_returns_neither_by_a_late_builder_nor_by_a_power_cut() {
        let disk = FaultyDisk::new(1);
        let snapshots = with_snapshots(&disk, &[5]).await;
        let late = snapshots.newest().await.unwrap().unwrap();
        snapshots.close().await;
        snapshots.forget().await.unwrap();
        snapshots.keep(late).await.unwrap();
        disk.crash(disk::CrashStyle::Lost);
        assert_eq!(with_snapshots(&disk, &[]).await.newest().await.unwrap(), None);
    }

    fn damage(disk: &FaultyDisk, name: &str, truncate: bool) {
        let file = disk.open(&Path::new("/s").join(name), false).expect("the item exists");
        let len = file.len().expect("the file has a length");
        let damaged =
            if truncate { file.set_len(len - 1) } else { file.write_all_at(&[0xff], len - 1) };
        damaged.and_then(|()| file.sync_data()).expect("the disk is healthy");
    }

    #[tokio::test]
    async fn a_damaged_snapshot_falls_back_to_the_previous_one_if_the_log_has_the_rest() {
        for truncate in [false, true] {
            let disk = FaultyDisk::new(1);
            let snapshots = with_snapshots(&disk, &[10, 20]).await;
            assert_eq!(
                snapshots.check(15).await.expect("the files are readable"),
                SnapshotCheck::Intact
            );
            damage(&disk, "0000000000000001.snapshot", truncate);
            // There is a gap between the older snapshot and the start of the log.
            assert_eq!(
                snapshots.check(12).await.expect("the files are readable"),
                SnapshotCheck::Lost
            );
            assert_eq!(
                snapshots.check(11).await.expect("the files are readable"),
                SnapshotCheck::Older
            );
            let newest =
                snapshots.newest().await.expect("the checksum matches").expect("the item exists");
            assert_eq!(newest.bytes, Bytes::from_static(b"10"));
        }
    }

    #[tokio::test]
    async fn staging_a_snapshot_costs_no_extra_disk_space() {
        let disk = FaultyDisk::new(1);
        let snapshots = with_snapshots(&disk, &[10]).await;
        let before = disk.bytes();
        let next = |index| {
            let last_log_id = Some(log_id(1, index));
            let meta = SnapshotMeta { last_log_id, ..SnapshotMeta::default() };
            StoredSnapshot { meta: encode_meta(&meta), bytes: Bytes::from_static(b"next") }
        };
        disk.limit(before + 10);
        snapshots.stage(&next(20)).await.expect_err("the disk is full");
        assert_eq!(disk.bytes(), before);
        disk.limit(u64::MAX);
        snapshots.stage(&next(20)).await.expect("the disk has free space");
        snapshots.unstage().await;
        assert_eq!(disk.bytes(), before);
        snapshots.stage(&next(30)).await.expect("the disk has free space");
        disk.limit(disk.bytes());
        snapshots.keep(next(30)).await.expect("the snapshot is already staged");
        assert_eq!(snapshots.newest().await.expect("the checksum matches"), Some(next(30)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_waits_for_a_snapshot_that_is_being_replaced() -> io::Result<()> {
        let disk = FaultyDisk::new(1);
        let snapshots = with_snapshots(&disk, &[10]).await;
        let writing = snapshots.writing.lock().await;
        disk.rename(&snapshots.path, &snapshots.older)?;
        let finish = async {
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            let renamed = disk.rename(&snapshots.older, &snapshots.path);
            drop(writing);
            renamed
        };
        let (newest, ()) = tokio::try_join!(snapshots.newest(), finish)?;
        assert!(newest.is_some());
        Ok(())
    }

    #[tokio::test]
    async fn a_complete_log_needs_no_snapshot() {
        let disk = FaultyDisk::new(1);
        let snapshots = with_snapshots(&disk, &[10]).await;
        damage(&disk, "0000000000000001.snapshot", false);
        assert_eq!(snapshots.check(0).await.expect("the files are readable"), SnapshotCheck::Older);
        assert_eq!(snapshots.newest().await.expect("a missing snapshot is not an error"), None);
    }

    #[test]
    fn only_an_undamaged_snapshot_file_is_decoded() {
        let stored =
            StoredSnapshot { meta: Bytes::from_static(b"meta"), bytes: Bytes::from_static(b"all") };
        let file = encode(&stored);
        assert_eq!(decode(file.clone().into()), Some(stored));
        for at in 0..file.len() * 8 {
            let mut damaged = file.clone();
            damaged[at / 8] ^= 1 << (at % 8);
            assert_eq!(decode(damaged.into()), None, "bit {at}");
        }
        for len in 0..file.len() {
            assert_eq!(decode(Bytes::copy_from_slice(&file[..len])), None, "{len} bytes");
        }
    }
}
