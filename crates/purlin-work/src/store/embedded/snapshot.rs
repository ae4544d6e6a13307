//! The snapshot file: a header and the engine's records, in the log's checksummed framing.
//!
//! Every frame carries the number of the last batch that the snapshot includes.

use std::{
    error::Error,
    io::{self, ErrorKind},
    path::Path,
};

use purlin_store::{
    Disk, DiskFile, Lsn,
    record::{self, Found, RECORD_BYTES_MAX},
};
use purlin_work_engine::{Engine, Restore};
use tokio::sync::OwnedRwLockReadGuard;

use crate::store::format;

const FILE: &str = "snapshot";
const UNFINISHED: &str = "snapshot.new";

#[derive(Default)]
pub(super) struct Loaded {
    pub(super) engine: Engine,
    /// The last batch that `engine` includes.
    pub(super) last: Lsn,
    pub(super) bytes: u64,
}

/// Replaces the snapshot atomically and returns its size. Releases `engine` before the flush.
pub(super) fn save(
    disk: &dyn Disk,
    dir: &Path,
    engine: OwnedRwLockReadGuard<Engine>,
    last: Lsn,
) -> io::Result<u64> {
    let unfinished = dir.join(UNFINISHED);
    let saved = purlin_store::disk::replace_with(disk, &dir.join(FILE), &unfinished, |file| {
        file.set_len(0)?;
        let (mut bytes, mut frame) = (0, Vec::new());
        let mut write = |payload: &[u8]| {
            frame.clear();
            record::append(&mut frame, last, last, payload);
            file.write_all_at(&frame, bytes)?;
            bytes += frame.len() as u64;
            Ok(())
        };
        write(&format::header())?;
        engine.snapshot(&mut write)?;
        drop(engine);
        Ok(bytes)
    });
    // On a full disk, the log needs the space of the partial file.
    saved.inspect_err(|_| drop(disk.remove(&unfinished)))
}

/// Reads the snapshot, or returns an empty engine if there is none.
pub(super) fn load(disk: &dyn Disk, dir: &Path) -> Result<Loaded, String> {
    drop(disk.remove(&dir.join(UNFINISHED)));
    let loaded = match disk.open(&dir.join(FILE), false) {
        Ok(file) => read(&*file),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Loaded::default()),
        Err(error) => Err(error.into()),
    };
    loaded.map_err(|error| format!("cannot read the snapshot: {error}"))
}

fn read(file: &dyn DiskFile) -> Result<Loaded, Box<dyn Error>> {
    let bytes = file.len()?;
    let (mut offset, mut last) = (0, Lsn(0));
    let (mut frame, mut restore) = (Vec::new(), Restore::default());
    while !restore.is_complete() {
        if let Err(error) = read_frame(file, offset, &mut frame) {
            if error.kind() != ErrorKind::UnexpectedEof {
                return Err(error.into());
            }
            frame.clear();
        }
        let Found::Record { lsn, payload, size, .. } = record::read(&frame) else {
            let remedy = "restore the directory from a backup";
            return Err(format!("it is damaged at byte {offset}: {remedy}").into());
        };
        if offset == 0 {
            format::body(payload)?;
            last = lsn;
        } else {
            restore.push(payload)?;
        }
        offset += size as u64;
    }
    Ok(Loaded { engine: restore.finish()?, last, bytes })
}

fn read_frame(file: &dyn DiskFile, offset: u64, frame: &mut Vec<u8>) -> io::Result<()> {
    let mut length = [0; 4];
    file.read_exact_at(&mut length, offset)?;
    frame.resize(record::size_of(RECORD_BYTES_MAX.min(u32::from_le_bytes(length) as usize)), 0);
    file.read_exact_at(frame, offset)
}
