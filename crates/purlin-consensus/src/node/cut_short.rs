//! Finds a log that was cut short, as by an interrupted copy.
//!
//! Opening it would remove the last record as an incomplete write. A member then gets the rest from the
//! others, but a sole voter would lose acknowledged writes without a notice.

use std::io;

use purlin_store::{
    Disk, Pace, disk,
    segment::{self, End},
};

use super::{Raft, RaftConfig};

/// A segment has its full length from the start, so at least this many zeros follow an incomplete write.
const ZEROS_MIN: usize = 32;

impl Raft {
    /// Fails if the last segment of the log is too short, and ends inside a record. Changes nothing.
    #[doc(hidden)]
    pub fn check_log_length(config: &RaftConfig, disk: &dyn Disk) -> io::Result<()> {
        let (dir, full) = (config.dir.join("log"), config.log.segment_bytes);
        let names = disk.list(&dir).unwrap_or_default();
        let Some(last) = names.iter().rfind(|name| name.ends_with(".seg")) else { return Ok(()) };
        let path = dir.join(last);
        // A simulated disk can keep a write and lose the earlier change of the length.
        if disk.pace() != Pace::Blocks || disk.open(&path, false)?.len()? >= full {
            return Ok(());
        }
        let bytes = disk::read(disk, &path)?.unwrap_or_default();
        let Ok(first) = segment::read_header(&bytes) else { return Ok(()) };
        let (.., end) = segment::scan(&bytes, first, |_, _, _| ());
        let ends_in_record = bytes.iter().rev().take(ZEROS_MIN).any(|byte| *byte != 0);
        if !matches!(end, End::Torn { .. }) || !ends_in_record {
            return Ok(());
        }
        let path = path.display();
        Err(io::Error::other(format!(
            "{path} was cut short, so acknowledged writes are missing: put the whole file back, or \
             restore a backup; to continue without those writes, run `truncate -s {full} {path}`"
        )))
    }
}
