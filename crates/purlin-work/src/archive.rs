//! The archive: jobs whose retention has ended, as JSON lines in a bounded set of files.

use std::{io, path::PathBuf, sync::Arc};

use purlin_store::{Disk, DiskFile, Pace};
use purlin_work_engine::JobDetail;
use tokio::sync::Mutex;

use crate::store::StoreError;

/// The file name carries the format version.
const PREFIX: &str = "jobs-v1-";
const SUFFIX: &str = ".jsonl";
/// A full archive has about this many files, so a deletion removes a small share of it.
const FILES: u64 = 8;

/// A directory that receives each job, as one line of JSON, before the job leaves memory.
///
/// # Guarantees
/// A job is flushed to the archive of at least one node before it is deleted. It can appear twice,
/// so readers deduplicate by `job.id`. Each node needs its own directory.
#[derive(Debug, Clone)]
pub struct Archive {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    bytes_max: u64,
    /// Retention and the history both write.
    writer: Arc<Mutex<()>>,
}

impl Archive {
    /// Archives to `dir`. Above `bytes_max`, the oldest files are deleted. The newest always stays.
    #[must_use]
    pub fn new(disk: Arc<dyn Disk>, dir: impl Into<PathBuf>, bytes_max: u64) -> Self {
        Self { disk, dir: dir.into(), bytes_max, writer: Arc::default() }
    }

    /// Appends a line for each job, and flushes them.
    pub(crate) async fn add(&self, jobs: &[&JobDetail]) -> Result<(), StoreError> {
        let mut lines = Vec::new();
        for job in jobs {
            serde_json::to_writer(&mut lines, job).expect("a job contains no map");
            lines.push(b'\n');
        }
        self.append(lines).await.map_err(|error| {
            metrics::counter!("purlin_work_archive_errors_total").increment(1);
            StoreError::Unavailable(format!(
                "expired jobs stay stored until the archive is writable: {error}"
            ))
        })?;
        metrics::counter!("purlin_work_archived_total").increment(jobs.len() as u64);
        Ok(())
    }

    async fn append(&self, lines: Vec<u8>) -> io::Result<()> {
        let _writer = self.writer.lock().await;
        let written = match self.disk.pace() {
            Pace::Sleeps(flush) => {
                tokio::time::sleep(flush).await;
                self.write(&lines)
            }
            Pace::Blocks => {
                let archive = self.clone();
                tokio::task::spawn_blocking(move || archive.write(&lines)).await?
            }
        };
        written.map_err(|error| io::Error::other(format!("{}: {error}", self.dir.display())))
    }

    fn write(&self, lines: &[u8]) -> io::Result<()> {
        self.disk.create_dir(&self.dir)?;
        let _lock = self.disk.lock(&self.dir.join(".lock")).map_err(io::Error::other)?;
        let number = |name: &String| name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?.parse().ok();
        let numbers: Vec<u64> = self.disk.list(&self.dir)?.iter().filter_map(number).collect();
        let mut newest = numbers.last().copied().unwrap_or(1);
        let mut file = self.disk.open(&self.path(newest), true)?;
        let mut length = truncate_torn_line(&*file)?;
        if length > 0 && length + lines.len() as u64 > self.bytes_max / FILES {
            (newest, length) = (newest + 1, 0);
            file = self.disk.open(&self.path(newest), true)?;
        }
        let mut total = length + lines.len() as u64;
        for &older in numbers.iter().rev().filter(|&&number| number < newest) {
            total += self.disk.open(&self.path(older), false)?.len()?;
            if total > self.bytes_max {
                self.disk.remove(&self.path(older))?;
            }
        }
        file.write_all_at(lines, length)?;
        file.sync_data()?;
        self.disk.sync_dir(&self.dir)
    }

    fn path(&self, number: u64) -> PathBuf {
        self.dir.join(format!("{PREFIX}{number:010}{SUFFIX}"))
    }
}

/// Removes the incomplete last line that a crash or a full disk left. Returns the new length.
fn truncate_torn_line(file: &dyn DiskFile) -> io::Result<u64> {
    let mut block = [0; 4096];
    let mut length = file.len()?;
    while length > 0 {
        let tail = &mut block[..length.min(4096) as usize];
        length -= tail.len() as u64;
        file.read_exact_at(tail, length)?;
        if let Some(newline) = tail.iter().rposition(|&byte| byte == b'\n') {
            length += newline as u64 + 1;
            break;
        }
    }
    file.set_len(length)?;
    Ok(length)
}

#[cfg(test)]
mod tests {
    use purlin_store::{FaultyDisk, disk::read};

    use super::*;

    fn contents(archive: &Archive) -> String {
        let files = (1..100).filter_map(|n| read(&*archive.disk, &archive.path(n)).unwrap());
        String::from_utf8(files.flatten().collect()).unwrap()
    }

    #[test]
    fn a_full_archive_keeps_the_newest_lines() {
        let archive = Archive::new(FaultyDisk::new(1).mount(), "/archive", 64);
        let lines: Vec<_> = (100..150).map(|id| format!("{id}\n")).collect();
        for line in &lines {
            archive.write(line.as_bytes()).unwrap();
            assert!(contents(&archive).len() <= 64);
        }
        assert_eq!(contents(&archive), lines[34..].concat());
    }

    #[test]
    fn a_torn_line_is_removed_before_the_next_append() {
        let archive = Archive::new(FaultyDisk::new(1).mount(), "/archive", 1 << 20);
        archive.write(format!("1\n{}", "x".repeat(5000)).as_bytes()).unwrap();
        archive.write(b"2\n").unwrap();
        assert_eq!(contents(&archive), "1\n2\n");
    }
}
