//! The logs of a node's running and recently exited programs.

use std::{collections::BTreeMap, fmt, path::PathBuf, sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin_cluster::{MemberCallError, MembersRpc};
use purlin_core::{Clock, NodeId, NodeName, watch};
use purlin_net::rpc::{Method, ServeError};
use serde::{Deserialize, Serialize};
use tokio::{sync::Notify, task::AbortHandle};

use crate::{
    files::{self, Files},
    log::{Log, LogLimits, LogStream, Page},
};

/// Bytes of lines per write to a file.
const WRITE_BYTES: usize = 256 << 10;
/// Pause after a failed disk write.
const DISK_PAUSE: Duration = Duration::from_secs(1);
/// Maximum bytes of lines in one reply to another node.
const REPLY_BYTES_MAX: u32 = 256 << 10;
/// Maximum time that a read waits for a new line.
const WAIT_MAX: Duration = Duration::from_secs(20);

pub(crate) const READ: Method<ReadLog, LogRead> = Method::internal("purlin.exec.log");
/// Asks whether the named program is still running on the called node.
pub(crate) const RUNS: Method<String, bool> = Method::internal("purlin.exec.runs");

/// The logs of all programs on one node. Cheap to clone.
#[derive(Clone)]
pub struct Logs {
    inner: Arc<Inner>,
}

struct Inner {
    limits: LogLimits,
    dir: Option<PathBuf>,
    clock: Arc<dyn Clock>,
    names: Mutex<LogTable>,
}

#[derive(Default)]
struct LogTable {
    entries: BTreeMap<String, LogEntry>,
    /// A counter incremented at each start and exit, which orders logs for eviction.
    sequence: u64,
    /// Whether disk writes have been stopped.
    is_closed: bool,
}

struct LogEntry {
    log: Arc<Log>,
    /// The number of running instances. Briefly two while an old instance exits.
    running: usize,
    sequence: u64,
    /// The task that writes the log files, if a directory is configured.
    writer: Option<FileWriter>,
}

/// The task that copies a log to disk.
struct FileWriter {
    task: AbortHandle,
    /// Stops the task after its current write.
    stop: Arc<Notify>,
    /// The number of the last line that was written or failed to be written.
    done: watch::Receiver<u64>,
}

impl Drop for FileWriter {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl fmt::Debug for Logs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = self.inner.names.lock().entries.len();
        f.debug_struct("Logs").field("names", &names).field("dir", &self.inner.dir).finish()
    }
}

/// A request to read a log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadLog {
    /// The program's name.
    pub name: String,
    /// Where to start reading.
    pub from: ReadFrom,
    /// Maximum bytes to return, capped at 256 KiB. At least one line is returned if any exists.
    pub bytes_max: u32,
    /// How long to wait for the first line, in milliseconds, at most 20 s.
    pub wait_ms: u32,
}

/// Where to begin reading.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadFrom {
    /// The given number of lines before the end.
    Last(u32),
    /// At the program's latest start on that node.
    Run,
    /// After the given line, or at the oldest retained line if the node has restarted since.
    After {
        /// The incarnation of the node that numbered the line.
        life: u64,
        /// The line number.
        seq: u64,
    },
}

/// The result of reading a log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogRead {
    /// The node that stores the log. The line numbers in `page` are valid for this incarnation
    /// only.
    pub node: NodeId,
    /// Whether the node has a log of that name at all.
    pub is_known: bool,
    /// Whether the cursor was from another incarnation. If so, the number of missed lines is
    /// unknown.
    pub is_other_life: bool,
    /// The lines.
    pub page: Page,
}

impl Logs {
    /// Keeps output within `limits`, on disk too if there is a `dir`.
    #[must_use]
    pub fn new(limits: LogLimits, dir: Option<PathBuf>, clock: Arc<dyn Clock>) -> Self {
        let names = Mutex::default();
        Self { inner: Arc::new(Inner { limits, dir, clock, names }) }
    }

    /// Opens the log of `name` for one run of the program.
    pub(crate) async fn open(&self, name: &str) -> Writer {
        self.load(name, true).await;
        let log = {
            let mut names = self.inner.names.lock();
            let (sequence, is_closed) = (names.next_sequence(), names.is_closed);
            let entry = names.entries.entry(name.to_owned()).or_insert_with(|| self.new_entry());
            entry.running += 1;
            entry.log.begin_run();
            entry.sequence = sequence;
            let writes = entry.writer.is_none() && !is_closed;
            if let Some(dir) = self.inner.dir.as_ref().filter(|_| writes) {
                let files = Files::of(dir, name, self.inner.limits);
                // The lines already in the log were loaded from these files.
                let after = entry.log.last();
                let (progress, done) = watch::channel(after);
                let stop = Arc::new(Notify::new());
                let writing =
                    write_files(Arc::clone(&entry.log), files, progress, Arc::clone(&stop));
                let task = tokio::spawn(writing).abort_handle();
                entry.writer = Some(FileWriter { task, stop, done });
            }
            Arc::clone(&entry.log)
        };
        self.evict().await;
        Writer { logs: self.clone(), name: name.to_owned(), log }
    }

    /// Returns this node's log of `name`, from memory or from an earlier incarnation's files.
    pub async fn get(&self, name: &str) -> Option<Arc<Log>> {
        self.load(name, false).await;
        self.inner.names.lock().entries.get(name).map(|entry| Arc::clone(&entry.log))
    }

    /// Waits until the disk write of every current line has completed or failed. A node calls this
    /// before it exits. Returns immediately if there is no log directory.
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    pub async fn flushed(&self) {
        let waits: Vec<_> = {
            let names = self.inner.names.lock();
            let writers = names.entries.values().filter_map(|entry| {
                let done = entry.writer.as_ref()?.done.clone();
                Some((entry.log.last(), done))
            });
            writers.collect()
        };
        for (last, mut done) in waits {
            while *done.borrow_and_update() < last {
                if done.changed().await.is_err() {
                    // The writer has stopped, for example because its log was evicted.
                    break;
                }
            }
        }
    }

    /// Stops all disk writes and waits for those in progress. Later output is kept in memory only.
    /// Call [`Logs::flushed`] first.
    ///
    /// # Cancel safety
    /// Dropping the future stops the waiting only.
    pub async fn close(&self) {
        let writers: Vec<_> = {
            let mut names = self.inner.names.lock();
            names.is_closed = true;
            let writers = names.entries.values().filter_map(|entry| entry.writer.as_ref());
            writers.map(|writer| (Arc::clone(&writer.stop), writer.done.clone())).collect()
        };
        for (stop, mut done) in writers {
            stop.notify_one();
            // The sender is dropped when the task exits.
            while done.changed().await.is_ok() {}
        }
    }

    fn new_entry(&self) -> LogEntry {
        let log = Arc::new(Log::new(self.inner.limits));
        LogEntry { log, running: 0, sequence: 0, writer: None }
    }

    /// Loads the log that an earlier incarnation left on disk.
    async fn load(&self, name: &str, even_if_empty: bool) {
        let Some(dir) = &self.inner.dir else { return };
        if crate::spec::check_name(name).is_err()
            || self.inner.names.lock().entries.contains_key(name)
        {
            return;
        }
        let limits = self.inner.limits;
        let tail = Files::of(dir, name, limits).tail(limits.memory_bytes_max).await;
        if tail.is_empty() && !even_if_empty {
            return;
        }
        let entry = self.new_entry();
        for (at, stream, is_part, text) in tail {
            entry.log.push(at, stream, is_part, text);
        }
        // Another task may have loaded the log concurrently.
        self.inner.names.lock().entries.entry(name.to_owned()).or_insert(entry);
    }

    /// Evicts the logs of exited programs, oldest first, down to `names_max` logs.
    async fn evict(&self) {
        let evicted = {
            let mut names = self.inner.names.lock();
            if names.is_closed {
                return;
            }
            let mut evicted = Vec::new();
            while names.entries.len() > self.inner.limits.names_max
                && let Some(oldest) = names.ended_longest_ago()
            {
                names.entries.remove(&oldest);
                evicted.push(oldest);
            }
            evicted
        };
        let Some(dir) = &self.inner.dir else { return };
        for name in evicted {
            Files::of(dir, &name, self.inner.limits).remove().await;
        }
        let on_disk = files::names(dir).await;
        let too_many = on_disk.len().saturating_sub(self.inner.limits.names_max);
        for name in on_disk.into_iter().take(too_many) {
            if !self.inner.names.lock().entries.contains_key(&name) {
                Files::of(dir, &name, self.inner.limits).remove().await;
            }
        }
    }

    /// Whether `name` is running on this node, or its output is still being collected.
    #[must_use]
    pub fn runs(&self, name: &str) -> bool {
        self.inner.names.lock().entries.get(name).is_some_and(|entry| entry.running > 0)
    }

    /// Reads this node's log of `request.name`.
    pub async fn read_local(&self, me: &NodeId, request: &ReadLog) -> LogRead {
        let Some(log) = self.get(&request.name).await else {
            let (is_known, is_other_life, page) = (false, false, Page::default());
            return LogRead { node: me.clone(), is_known, is_other_life, page };
        };
        let (after, is_other_life) = match request.from {
            ReadFrom::Last(count) => {
                (log.before_last(usize::try_from(count).unwrap_or(usize::MAX)), false)
            }
            ReadFrom::Run => (log.run_began_after(), false),
            ReadFrom::After { life, seq } if life == me.incarnation.0 => (seq, false),
            ReadFrom::After { .. } => (0, true),
        };
        let wait = Duration::from_millis(request.wait_ms.into()).min(WAIT_MAX);
        if !wait.is_zero() {
            // A timeout results in an empty page.
            drop(tokio::time::timeout(wait, log.wait(after)).await);
        }
        let bytes_max = request.bytes_max.min(REPLY_BYTES_MAX);
        let page = log.after(after, usize::try_from(bytes_max).unwrap_or(usize::MAX));
        LogRead { node: me.clone(), is_known: true, is_other_life, page }
    }

    /// Serves log reads from other nodes. `me` is this node.
    ///
    /// # Errors
    /// [`ServeError`] if this service is already registered on `rpc`.
    pub fn serve(&self, rpc: &MembersRpc, me: NodeId) -> Result<(), ServeError> {
        let logs = self.clone();
        rpc.serve(RUNS, move |_, name: String| {
            let runs = logs.runs(&name);
            async move { Ok(runs) }
        })?;
        let logs = self.clone();
        rpc.serve(READ, move |_, request: ReadLog| {
            let (logs, me) = (logs.clone(), me.clone());
            async move { Ok(logs.read_local(&me, &request).await) }
        })
    }
}

/// Reads the log of `request.name` from the remote member `node`.
///
/// # Errors
/// [`MemberCallError`]. Always safe to retry.
///
/// # Cancel safety
/// Safe: it changes nothing.
pub async fn read_remote(
    rpc: &MembersRpc,
    node: &NodeName,
    request: &ReadLog,
) -> Result<LogRead, MemberCallError> {
    let wait = Duration::from_millis(request.wait_ms.into()).min(WAIT_MAX);
    rpc.call(node, READ, request, wait + Duration::from_secs(5)).await
}

impl LogTable {
    fn next_sequence(&mut self) -> u64 {
        self.sequence += 1;
        self.sequence
    }

    fn ended_longest_ago(&self) -> Option<String> {
        let ended = self.entries.iter().filter(|(_, entry)| entry.running == 0);
        ended.min_by_key(|(_, entry)| entry.sequence).map(|(name, _)| name.clone())
    }
}

/// Writes to one program's log. The program counts as running while a writer exists.
#[derive(Debug)]
pub(crate) struct Writer {
    logs: Logs,
    name: String,
    log: Arc<Log>,
}

impl Writer {
    pub(crate) fn log(&self) -> &Arc<Log> {
        &self.log
    }

    pub(crate) fn note(&self, text: impl fmt::Display) {
        let text = text.to_string().replace(['\n', '\r'], " ");
        self.push(LogStream::Note, false, text);
    }

    pub(crate) fn push(&self, stream: LogStream, is_part: bool, text: String) {
        self.log.push(self.logs.inner.clock.wall(), stream, is_part, text);
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let mut names = self.logs.inner.names.lock();
        let sequence = names.next_sequence();
        if let Some(entry) = names.entries.get_mut(&self.name) {
            entry.running = entry.running.saturating_sub(1);
            entry.sequence = sequence;
        }
    }
}

/// Copies new lines to disk, starting after the line number in `done` and advancing it. If a write
/// fails, those lines are missing from the file, but the program is never blocked.
async fn write_files(log: Arc<Log>, mut files: Files, done: watch::Sender<u64>, stop: Arc<Notify>) {
    loop {
        let after = *done.borrow();
        tokio::select! {
            biased;
            () = stop.notified() => return,
            () = log.wait(after) => {}
        }
        let page = log.after(after, WRITE_BYTES);
        if page.missed > 0 {
            tracing::warn!(missed = page.missed, ?files, "log lines dropped: the disk is too slow");
        }
        let written = files.append(&page.lines).await;
        done.send_replace(page.next);
        if let Err(error) = written {
            tracing::warn!(%error, ?files, lost = page.lines.len(), "output cannot be written to disk");
            tokio::time::sleep(DISK_PAUSE).await;
        }
    }
}

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::read_there;

#[cfg(test)]
mod tests {
    use purlin_core::{Incarnation, SystemClock};

    use super::*;

    fn logs(dir: Option<PathBuf>, names_max: usize) -> Logs {
        let limits = LogLimits { names_max, ..LogLimits::default() };
        Logs::new(limits, dir, Arc::new(SystemClock::new()))
    }

    fn me(incarnation: u64) -> NodeId {
        NodeId { name: "n1".parse().unwrap(), incarnation: Incarnation(incarnation) }
    }

    fn request(from: ReadFrom) -> ReadLog {
        ReadLog { name: "job".to_owned(), from, bytes_max: 1 << 20, wait_ms: 0 }
    }

    fn texts(read: &LogRead) -> Vec<&str> {
        read.page.lines.iter().map(|line| &*line.text).collect()
    }

    #[tokio::test]
    async fn output_survives_a_node_restart() {
        let dir = tempfile::tempdir().unwrap();
        let before = logs(Some(dir.path().join("exec")), 8);
        let writer = before.open("job").await;
        writer.push(LogStream::Out, false, "hello".to_owned());
        writer.note("ended: exit\nstatus 0");
        drop(writer);
        let read = before.read_local(&me(1), &request(ReadFrom::Last(10))).await;
        assert_eq!(texts(&read), ["hello", "ended: exit status 0"]);
        before.flushed().await;
        let path = dir.path().join("exec/job.log");
        assert!(std::fs::read_to_string(&path).unwrap().contains("ended"));
        // The next incarnation renumbers the lines and reports the cursor as stale.
        let after = logs(Some(dir.path().join("exec")), 8);
        let read = after.read_local(&me(2), &request(ReadFrom::After { life: 1, seq: 1 })).await;
        assert!(read.is_known && read.is_other_life);
        assert_eq!(texts(&read), ["hello", "ended: exit status 0"]);
        let read = after.read_local(&me(2), &request(ReadFrom::After { life: 2, seq: 1 })).await;
        assert_eq!(texts(&read), ["ended: exit status 0"]);
        // It appends to the same file without duplicating the loaded lines.
        let writer = after.open("job").await;
        writer.note("started");
        after.flushed().await;
        assert!(std::fs::read_to_string(&path).unwrap().contains("started"));
        assert_eq!(std::fs::read_to_string(&path).unwrap().matches("hello").count(), 1);
    }

    #[tokio::test]
    async fn output_that_cannot_be_written_stays_in_memory() {
        // No folder can be created below a file.
        let file = tempfile::NamedTempFile::new().unwrap();
        let logs = logs(Some(file.path().join("exec")), 8);
        let writer = logs.open("job").await;
        for line in ["first", "second"] {
            writer.push(LogStream::Out, false, line.to_owned());
            logs.flushed().await;
        }
        let read = logs.read_local(&me(1), &request(ReadFrom::Last(10))).await;
        assert_eq!(texts(&read), ["first", "second"]);
    }

    #[tokio::test]
    async fn nothing_is_written_to_disk_after_a_close() {
        let dir = tempfile::tempdir().unwrap();
        let logs = logs(Some(dir.path().join("exec")), 8);
        let writer = logs.open("job").await;
        writer.note("before");
        logs.flushed().await;
        logs.close().await;
        std::fs::remove_dir_all(dir.path()).unwrap();
        writer.note("after");
        drop(logs.open("another").await);
        logs.flushed().await;
        assert!(!dir.path().exists());
        assert_eq!(logs.get("job").await.unwrap().last(), 2, "it is still kept in memory");
    }

    #[tokio::test]
    async fn the_log_of_the_earliest_exited_program_is_evicted_first() {
        let dir = tempfile::tempdir().unwrap();
        let logs = logs(Some(dir.path().to_owned()), 2);
        let runs = logs.open("runs").await;
        runs.note("here");
        drop(logs.open("first").await);
        drop(logs.open("second").await);
        assert!(logs.runs("runs") && !logs.runs("second"));
        assert!(logs.get("first").await.is_none());
        assert!(logs.get("second").await.is_some() && logs.get("runs").await.is_some());
        let request = ReadLog { name: "first".into(), ..request(ReadFrom::Last(1)) };
        assert!(!logs.read_local(&me(1), &request).await.is_known);
    }

    #[tokio::test]
    async fn a_read_waits_for_a_line_until_its_timeout() {
        let logs = logs(None, 8);
        let writer = logs.open("job").await;
        let late = ReadLog { wait_ms: 1, ..request(ReadFrom::After { life: 1, seq: 0 }) };
        assert_eq!(texts(&logs.read_local(&me(1), &late).await), Vec::<&str>::new());
        let me = me(1);
        let long_poll = ReadLog { wait_ms: 20_000, ..late };
        let (read, ()) =
            tokio::join!(logs.read_local(&me, &long_poll), async { writer.note("now") });
        assert_eq!(texts(&read), ["now"]);
    }
}
