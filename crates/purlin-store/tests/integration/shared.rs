//! A model of the shared log, and the tests of its operations. The submodules test it under faults.
#![expect(clippy::unwrap_used, reason = "a test that cannot build its input should fail loudly")]

mod crashes;
mod damage;
mod space;

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    ops::Range,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use purlin_core::{Outcome, Rng};
use purlin_store::{
    AppendError, Disk, DiskFile, DiskLock, FaultyDisk, GroupId, GroupLog, LockError, Pace,
    ReadError, RealDisk, SharedLog, SharedLogConfig, SharedOpenError,
    disk::{self, CrashStyle, Step, StepCount},
    shared::{REPAIRED, repair, verify},
};

const DIR: &str = "/raft";
const VOTE: u8 = 1;
const COMMITTED: u8 = 2;

fn small() -> SharedLogConfig {
    SharedLogConfig {
        segment_bytes: 700,
        waiting_bytes_max: 20_000,
        cached_bytes_max: 300,
        carried_bytes_per_second: 1 << 20,
    }
}

fn open(disk: &FaultyDisk) -> Result<SharedLog, SharedOpenError> {
    SharedLog::open(disk.mount(), Path::new(DIR), small())
}

/// Returns the first `count` seeds by default. `PURLIN_STORE_SEED=7` replays one seed, and
/// `PURLIN_STORE_SEED=0..9000` runs a range.
fn seeds(count: u64) -> Range<u64> {
    let Ok(wanted) = std::env::var("PURLIN_STORE_SEED") else { return 0..count };
    match wanted.split_once("..") {
        Some((from, to)) => from.parse().unwrap()..to.parse().unwrap(),
        None => wanted.parse().map(|seed| seed..seed + 1).unwrap(),
    }
}

/// A naive model of a group's state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Model {
    first: u64,
    entries: BTreeMap<u64, Bytes>,
    mark: Option<Bytes>,
    vote: Option<Bytes>,
}

#[derive(Debug, Clone)]
enum Op {
    Append(Vec<(u64, Bytes)>),
    Truncate(u64),
    Purge(u64, Bytes),
    Vote(Bytes),
    Remove,
}

impl Model {
    fn next(&self) -> u64 {
        self.entries.last_key_value().map_or(self.first, |(last, _)| last + 1)
    }

    fn apply(&mut self, op: &Op) {
        match op {
            Op::Append(entries) => self.entries.extend(entries.iter().cloned()),
            Op::Truncate(from) => drop(self.entries.split_off(from)),
            Op::Purge(through, mark) => {
                if *through >= self.first {
                    self.first = through + 1;
                    self.entries = self.entries.split_off(&(through + 1));
                    self.mark = Some(mark.clone());
                }
            }
            Op::Vote(vote) => self.vote = Some(vote.clone()),
            Op::Remove => *self = Self::default(),
        }
    }

    fn of(group: &GroupLog, context: &str) -> Self {
        let bounds = group.bounds();
        let entries = group.read(bounds.clone(), usize::MAX);
        let entries = entries.unwrap_or_else(|error| panic!("{context}: {error}"));
        assert_eq!(entries.len() as u64, bounds.end - bounds.start, "{context}: {bounds:?}");
        Self {
            first: bounds.start,
            entries: entries.into_iter().collect(),
            mark: group.mark(),
            vote: group.meta(VOTE),
        }
    }
}

type Results = Arc<Mutex<VecDeque<Result<(), AppendError>>>>;

/// A simulated group: its flushed state, in-flight operations and expected visible state.
#[derive(Default)]
struct Group {
    flushed: Model,
    seen: Model,
    in_flight: VecDeque<Op>,
    results: Results,
    noted: u64,
}

impl Group {
    fn draw(&self, rng: &mut Rng, unique: &mut u64) -> Op {
        let (first, next) = (self.seen.first, self.seen.next());
        let mut bytes = |size: usize| {
            *unique += 1;
            let mut bytes = unique.to_le_bytes().to_vec();
            bytes.resize(8 + size, 7);
            Bytes::from(bytes)
        };
        match rng.below(20) {
            0..=11 => {
                let count = rng.below(5) as u64;
                Op::Append((next..next + count).map(|n| (n, bytes(rng.below(60)))).collect())
            }
            12..=13 => Op::Truncate(first + rng.next_u64() % (next - first + 1)),
            14..=16 => Op::Purge(first + rng.next_u64() % (next - first + 2), bytes(4)),
            17 if rng.chance(0.1) => Op::Remove,
            _ => Op::Vote(bytes(8)),
        }
    }

    fn submit(&mut self, log: &SharedLog, id: GroupId, op: Op) {
        let results = Arc::clone(&self.results);
        let done = move |result| results.lock().unwrap().push_back(result);
        let group = log.group(id);
        self.seen.apply(&op);
        self.in_flight.push_back(op.clone());
        match op {
            Op::Append(entries) => group.append(entries, done),
            Op::Truncate(from) => group.truncate_from(from, done),
            Op::Purge(through, mark) => group.purge_through(through, mark, done),
            Op::Vote(vote) => group.put_meta(VOTE, vote, done),
            Op::Remove => log.remove(id, done),
        }
    }

    /// Applies the results received so far. A refused operation must have no effect.
    fn settle(&mut self, has_crashed: bool) {
        let results = std::mem::take(&mut *self.results.lock().unwrap());
        for result in results {
            let op = self.in_flight.pop_front().unwrap();
            match result {
                Ok(()) => self.flushed.apply(&op),
                // The disk crashed, so this and all later in-flight operations have an unknown
                // outcome.
                Err(error) if has_crashed && error.outcome() == Outcome::Unknown => {
                    self.in_flight.push_front(op);
                    return;
                }
                Err(error) => {
                    assert_eq!(error.outcome(), Outcome::NotDone, "{error}");
                    self.seen.clone_from(&self.flushed);
                }
            }
        }
        if self.in_flight.is_empty() {
            assert_eq!(self.seen, self.flushed);
        }
    }

    /// Checks that the recovered state is the flushed state plus a prefix of the in-flight
    /// operations.
    fn recover(&mut self, found: Model, context: &str) {
        let mut expected = vec![self.flushed.clone()];
        for op in self.in_flight.drain(..) {
            self.flushed.apply(&op);
            expected.push(self.flushed.clone());
        }
        assert!(expected.contains(&found), "{context}: {found:#?}\nnot among {expected:#?}");
        self.flushed.clone_from(&found);
        self.seen = found;
        self.results = Results::default();
    }
}

/// Passes a callback to `call` and waits for the value that the callback receives.
async fn await_callback<F>(call: impl FnOnce(Box<dyn FnOnce(F) + Send>)) -> F
where
    F: Send + 'static,
{
    let (sender, receiver) = tokio::sync::oneshot::channel();
    call(Box::new(move |result| drop(sender.send(result))));
    receiver.await.unwrap()
}

async fn append(group: &GroupLog, sizes: &[usize]) -> Result<(), AppendError> {
    let next = group.bounds().end;
    let entries = (next..).zip(sizes);
    let entries =
        entries.map(|(index, size)| (index, Bytes::from(vec![index.to_le_bytes()[0]; *size])));
    let entries = entries.collect();
    await_callback(|done| group.append(entries, done)).await
}

async fn purge(group: &GroupLog, through: u64) {
    await_callback(|done| group.purge_through(through, Bytes::from_static(b"mark"), done))
        .await
        .unwrap();
}

/// Sleeps in virtual time until background maintenance has finished.
async fn maintenance() {
    tokio::time::sleep(Duration::from_secs(60)).await;
}

fn segments(disk: &FaultyDisk) -> Vec<String> {
    let names = disk.list(Path::new(DIR)).unwrap();
    names.into_iter().filter(|name| name.ends_with(".seg")).collect()
}

/// A disk that counts the bytes read from it.
#[derive(Debug)]
struct Counting {
    disk: Arc<dyn Disk>,
    read: Arc<AtomicU64>,
}

#[derive(Debug)]
struct CountingFile {
    file: Box<dyn DiskFile>,
    read: Arc<AtomicU64>,
}

impl Disk for Counting {
    fn open(&self, path: &Path, create: bool) -> io::Result<Box<dyn DiskFile>> {
        let file = self.disk.open(path, create)?;
        Ok(Box::new(CountingFile { file, read: Arc::clone(&self.read) }))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.disk.list(dir)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.disk.create_dir(dir)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.disk.remove(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.disk.sync_dir(dir)
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn DiskLock>, LockError> {
        self.disk.lock(path)
    }

    fn pace(&self) -> Pace {
        self.disk.pace()
    }
}

impl DiskFile for CountingFile {
    fn read_exact_at(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
        self.read.fetch_add(into.len() as u64, Ordering::Relaxed);
        self.file.read_exact_at(into, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
}

#[tokio::test(start_paused = true)]
async fn opening_a_large_log_reads_only_one_whole_segment() {
    let disk = FaultyDisk::new(1);
    let config = SharedLogConfig { segment_bytes: 64 << 10, ..small() };
    let path = Path::new(DIR);
    let log = SharedLog::open(disk.mount(), path, config.clone()).unwrap();
    let group = log.group(GroupId(7));
    for _ in 0..1_000 {
        append(&group, &[3_000]).await.unwrap();
    }
    maintenance().await;
    drop((log, group));
    disk.crash(CrashStyle::Lost);
    let names = segments(&disk);
    assert!(names.len() > 40, "{names:?}");
    let read = Arc::new(AtomicU64::new(0));
    let counting = Counting { disk: disk.mount(), read: Arc::clone(&read) };
    let log = SharedLog::open(Arc::new(counting), path, config.clone()).unwrap();
    let read = read.load(Ordering::Relaxed);
    let bound = config.segment_bytes + names.len() as u64 * 1_024;
    assert!(read <= bound, "{read} bytes were read of {} segments, bound {bound}", names.len());
    let entries = log.group(GroupId(7)).read(0..1_000, usize::MAX).unwrap();
    assert_eq!(entries.len(), 1_000);
    assert!(entries.iter().all(|(index, entry)| entry[..] == vec![index.to_le_bytes()[0]; 3_000]));
    drop(log);
    // Corrupt summaries only make opening slower.
    for name in disk.list(path).unwrap().iter().filter(|name| name.ends_with(".idx")) {
        disk.flip_bit(&path.join(name), 9, 1);
    }
    let log = SharedLog::open(disk.mount(), path, config).unwrap();
    assert_eq!(log.group(GroupId(7)).read(0..1_000, usize::MAX).unwrap(), entries);
}

#[tokio::test(start_paused = true)]
async fn a_failed_flush_is_final_until_the_restart() {
    let disk = FaultyDisk::new(1);
    let log = open(&disk).unwrap();
    let group = log.group(GroupId(1));
    append(&group, &[10]).await.unwrap();
    disk.fail_syncs(1);
    let error = append(&group, &[10]).await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::Unknown, "{error}");
    let error = append(&log.group(GroupId(2)), &[10]).await.unwrap_err();
    assert!(matches!(error, AppendError::Flush(_)), "{error}");
    drop((group, log));
    disk.crash(CrashStyle::Lost);
    assert_eq!(open(&disk).unwrap().group(GroupId(1)).bounds(), 0..1);
}

#[tokio::test(start_paused = true)]
async fn an_index_out_of_sequence_is_refused() {
    let disk = FaultyDisk::new(1);
    let log = open(&disk).unwrap();
    let group = log.group(GroupId(1));
    append(&group, &[10; 4]).await.unwrap();
    let gap = await_callback(|done| group.append(vec![(5, Bytes::new())], done)).await.unwrap_err();
    assert_eq!(
        gap.to_string(),
        "entry 5 is out of sequence: the log starts at 0 and its next entry is 4"
    );
    purge(&group, 2).await;
    let purged = await_callback(|done| group.truncate_from(2, done)).await.unwrap_err();
    assert!(matches!(purged, AppendError::Index { index: 2, first: 3, next: 4 }), "{purged}");
    let large =
        await_callback(|done| group.append(vec![(4, vec![0; 17 << 20].into())], done)).await;
    assert!(matches!(large, Err(AppendError::Size(_))));
    assert_eq!(group.bounds(), 3..4);
    // Purge past the end of the log, as after installing a snapshot.
    purge(&group, 9).await;
    append(&group, &[10]).await.unwrap();
    assert_eq!((group.bounds(), group.read(0..99, 1).unwrap().len()), (10..11, 1));
}

#[tokio::test(start_paused = true)]
async fn a_recreated_group_has_no_data_of_the_removed_group() {
    let disk = FaultyDisk::new(1);
    let log = open(&disk).unwrap();
    let group = log.group(GroupId(1));
    append(&group, &[10; 4]).await.unwrap();
    await_callback(|done| log.remove(GroupId(1), done)).await.unwrap();
    let closed = append(&group, &[10]).await.unwrap_err();
    assert!(matches!(closed, AppendError::Closed), "{closed}");
    assert_eq!(log.groups(), []);
    append(&log.group(GroupId(1)), &[10]).await.unwrap();
    drop((group, log));
    let log = open(&disk).unwrap();
    assert_eq!((log.groups(), log.group(GroupId(1)).bounds()), (vec![GroupId(1)], 0..1));
}

#[tokio::test(start_paused = true)]
async fn lazily_written_metadata_survives_a_clean_close() {
    let disk = FaultyDisk::new(1);
    let log = open(&disk).unwrap();
    let group = log.group(GroupId(1));
    append(&group, &[10]).await.unwrap();
    disk.slow_down(Duration::from_secs(1));
    let start = tokio::time::Instant::now();
    group.note_meta(COMMITTED, Bytes::from_static(b"9"));
    tokio::task::yield_now().await;
    assert_eq!(start.elapsed(), Duration::ZERO);
    assert_eq!(group.meta(COMMITTED), Some(Bytes::from_static(b"9")));
    drop((group, log));
    disk.crash(CrashStyle::Lost);
    let log = open(&disk).unwrap();
    assert_eq!(log.group(GroupId(1)).meta(COMMITTED), Some(Bytes::from_static(b"9")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_of_concurrent_groups_are_recovered_from_a_real_disk() {
    let dir = tempfile::tempdir().unwrap();
    let config = SharedLogConfig { segment_bytes: 20_000, ..SharedLogConfig::default() };
    let log = SharedLog::open(RealDisk::shared(), dir.path(), config.clone()).unwrap();
    let tasks: Vec<_> = (0..50)
        .map(|id| {
            let group = log.group(GroupId(id));
            tokio::spawn(async move {
                for n in 0..20 {
                    append(&group, &[100, 10]).await.unwrap();
                    if n % 3 == 0 {
                        purge(&group, n).await;
                    }
                }
            })
        })
        .collect();
    for task in tasks {
        task.await.unwrap();
    }
    drop(log);
    let log = SharedLog::open(RealDisk::shared(), dir.path(), config).unwrap();
    assert_eq!(log.groups().len(), 50);
    for id in log.groups() {
        let group = log.group(id);
        assert_eq!(group.bounds(), 19..40);
        assert_eq!(group.read(0..40, usize::MAX).unwrap().len(), 21);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panicking_callback_closes_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let config = SharedLogConfig { segment_bytes: 20_000, ..SharedLogConfig::default() };
    let log = SharedLog::open(RealDisk::shared(), dir.path(), config.clone()).unwrap();
    let group = log.group(GroupId(1));
    group.append(vec![(0, Bytes::from_static(b"kept"))], |_| panic!("on purpose"));
    // A later append never hangs: it is flushed in the same batch, dropped with the writer, or
    // refused.
    let closed = loop {
        let next = group.bounds().end;
        let (sender, receiver) = tokio::sync::oneshot::channel();
        group.append(vec![(next, Bytes::new())], move |result| drop(sender.send(result)));
        if let Ok(Err(error)) = receiver.await {
            break error;
        }
    };
    assert!(matches!(closed, AppendError::Closed), "{closed}");
    drop((group, log));
    let log = SharedLog::open(RealDisk::shared(), dir.path(), config).unwrap();
    let kept = log.group(GroupId(1)).read(0..1, 1).unwrap();
    assert_eq!(kept, [(0, Bytes::from_static(b"kept"))]);
}
