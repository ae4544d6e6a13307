//! Tests the shared log's guarantees under crashes, full disks, failed flushes and corruption.
#![expect(clippy::unwrap_used, reason = "a test that cannot build its input should fail loudly")]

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

/// The steps of the log's background jobs.
const STEPS: [Step; 7] = [
    Step::SegmentZeroed,
    Step::SegmentNamed,
    Step::SegmentBegun,
    Step::SegmentRemoved,
    Step::SegmentSummarized,
    Step::EntriesCarried,
    Step::RemovalWitnessed,
];

/// Runs random operations across repeated crashes. Returns the step counts of background jobs.
async fn crash_repeatedly(seed: u64) -> BTreeMap<Step, StepCount> {
    let mut rng = Rng::from_seed(seed);
    let config = SharedLogConfig {
        segment_bytes: 400 + rng.next_u64() % 1_600,
        cached_bytes_max: rng.below(1_000),
        ..small()
    };
    let disk = FaultyDisk::new(rng.next_u64());
    let mut groups: BTreeMap<GroupId, Group> =
        (0..4).map(|id| (GroupId(id), Group::default())).collect();
    let mut unique = 0;
    for incarnation in 0..6 {
        let context = format!("seed {seed} incarnation {incarnation}");
        disk.slow_down(Duration::from_millis(rng.next_u64() % 3));
        disk.fail_writes(0);
        let log = SharedLog::open(disk.mount(), Path::new(DIR), config.clone());
        let log = log.unwrap_or_else(|error| panic!("{context}: {error}"));
        let styles = [CrashStyle::Killed, CrashStyle::Kept, CrashStyle::Lost, CrashStyle::Torn];
        let crashes = disk.faults().crashes;
        let has_crashed = || disk.faults().crashes > crashes;
        for (id, group) in &mut groups {
            let context = format!("{context} group {id}");
            group.recover(Model::of(&log.group(*id), &context), &context);
        }
        if rng.chance(0.5) {
            let step = STEPS[rng.below(STEPS.len())];
            disk.crash_after(Some((step, styles[rng.below(4)])));
        }
        for step in 0..rng.below(80) {
            if has_crashed() {
                break;
            }
            if rng.chance(0.05) {
                disk.fail_writes(1);
            }
            let id = GroupId(rng.next_u64() % 4);
            let group = groups.get_mut(&id).unwrap();
            group.settle(false);
            let removing = matches!(group.in_flight.back(), Some(Op::Remove));
            if !removing {
                let op = group.draw(&mut rng, &mut unique);
                let removes = matches!(op, Op::Remove);
                group.submit(&log, id, op);
                group.settle(false);
                if !removes {
                    let context = format!("{context} step {step} group {id}");
                    let found = Model::of(&log.group(id), &context);
                    assert_eq!(found, group.seen, "{context}");
                }
                if rng.chance(0.3) {
                    group.noted += 1;
                    let noted = group.noted.to_le_bytes().to_vec();
                    log.group(id).note_meta(COMMITTED, noted.into());
                }
            }
            match rng.below(3) {
                0 => tokio::task::yield_now().await,
                1 => tokio::time::sleep(Duration::from_millis(rng.next_u64() % 4)).await,
                _ => {}
            }
        }
        let leftover = rng.chance(0.7).then(|| log.clone());
        drop(log);
        for group in groups.values_mut() {
            group.settle(has_crashed());
        }
        if !has_crashed() {
            disk.crash(styles[rng.below(4)]);
        }
        // A handle left over from the old incarnation must not affect the new one.
        drop(leftover);
    }
    disk.steps()
}

#[tokio::test(start_paused = true)]
async fn acknowledged_changes_of_all_groups_survive_disk_faults() {
    let (mut interrupted, seeds) = (BTreeMap::new(), seeds(300));
    let is_sweep = seeds.end - seeds.start >= 300;
    for seed in seeds {
        for (step, count) in crash_repeatedly(seed).await {
            *interrupted.entry(step).or_insert(0) += count.interrupted;
        }
    }
    println!("crashes after steps: {interrupted:?}");
    let is_covered = STEPS.iter().all(|step| interrupted.get(step) > Some(&0));
    assert!(is_covered || !is_sweep, "{interrupted:?}");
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
async fn a_slow_group_does_not_keep_the_log_of_a_fast_one() {
    let disk = FaultyDisk::new(1);
    let log = open(&disk).unwrap();
    let (slow, fast) = (log.group(GroupId(1)), log.group(GroupId(2)));
    append(&slow, &[50; 5]).await.unwrap();
    await_callback(|done| slow.put_meta(VOTE, Bytes::from_static(b"vote"), done)).await.unwrap();
    purge(&slow, 1).await;
    for n in 0..300 {
        append(&fast, &[100]).await.unwrap();
        purge(&fast, n).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    maintenance().await;
    let names = segments(&disk);
    assert!(names.len() <= 6, "{names:?}");
    drop((slow, fast, log));
    disk.crash(CrashStyle::Lost);
    let log = open(&disk).unwrap();
    let slow = log.group(GroupId(1));
    assert_eq!((slow.bounds(), slow.meta(VOTE)), (2..5, Some(Bytes::from_static(b"vote"))));
    assert_eq!(slow.mark(), Some(Bytes::from_static(b"mark")));
    let entries = slow.read(0..9, usize::MAX).unwrap();
    let expected: Vec<_> =
        (2..5_u64).map(|n| (n, Bytes::from(vec![n.to_le_bytes()[0]; 50]))).collect();
    assert_eq!(entries, expected);
}

/// Returns a log in which a quarter of the entries belong to a removed group, and the number of its segments.
async fn with_removed_group(disk: &FaultyDisk) -> (SharedLog, usize) {
    let log = open(disk).unwrap();
    for _ in 0..40 {
        append(&log.group(GroupId(1)), &[150; 3]).await.unwrap();
        append(&log.group(GroupId(2)), &[150]).await.unwrap();
    }
    await_callback(|done| log.remove(GroupId(2), done)).await.unwrap();
    maintenance().await;
    (log, segments(disk).len())
}

#[tokio::test(start_paused = true)]
async fn the_entries_of_a_removed_group_are_freed_when_the_disk_runs_short() {
    let disk = FaultyDisk::new(1);
    disk.limit(1 << 20);
    let (log, before) = with_removed_group(&disk).await;
    disk.limit(disk.bytes() + 3_000);
    maintenance().await;
    assert!(segments(&disk).len() + 5 <= before, "{} of {before}", segments(&disk).len());
    assert_eq!(log.group(GroupId(1)).read(0..120, usize::MAX).unwrap().len(), 120);
}

#[tokio::test(start_paused = true)]
async fn a_log_on_a_short_disk_stops_carrying_entries_that_free_nothing() {
    let disk = FaultyDisk::new(1);
    let log = open(&disk).unwrap();
    // Each entry leaves a third of its segment unused, wherever it is written.
    for _ in 0..40 {
        append(&log.group(GroupId(1)), &[400]).await.unwrap();
    }
    disk.limit(disk.bytes() + 3_000);
    append(&log.group(GroupId(1)), &[400]).await.unwrap();
    maintenance().await;
    let before = segments(&disk);
    maintenance().await;
    assert_eq!(segments(&disk), before);
}

#[tokio::test(start_paused = true)]
async fn carrying_entries_forward_never_keeps_a_writer_waiting() {
    let disk = FaultyDisk::new(1);
    let config = SharedLogConfig {
        segment_bytes: 32 << 10,
        carried_bytes_per_second: 256 << 10,
        ..SharedLogConfig::default()
    };
    let log = SharedLog::open(disk.mount(), Path::new(DIR), config).unwrap();
    let (slow, fast) = (log.group(GroupId(1)), log.group(GroupId(2)));
    for _ in 0..200 {
        append(&slow, &[1_000]).await.unwrap();
    }
    let oldest = segments(&disk)[0].clone();
    let flush = Duration::from_millis(10);
    disk.slow_down(flush);
    let mut worst = Duration::ZERO;
    for n in 0..900 {
        let start = tokio::time::Instant::now();
        append(&fast, &[2_000]).await.unwrap();
        worst = worst.max(start.elapsed());
        purge(&fast, n).await;
    }
    assert!(!segments(&disk).contains(&oldest), "nothing was carried forward meanwhile");
    // An append waits at most for the flush in progress and for its own flush.
    assert!(worst <= 2 * flush, "an append took {worst:?}");
    assert_eq!(slow.read(0..200, usize::MAX).unwrap().len(), 200);
}

#[tokio::test(start_paused = true)]
async fn a_crash_loop_does_not_fill_the_disk() {
    let disk = FaultyDisk::new(1);
    let log = open(&disk).unwrap();
    append(&log.group(GroupId(1)), &[100; 10]).await.unwrap();
    drop(log);
    let mut most = 0;
    for incarnation in 0..100_u64 {
        let log = open(&disk).unwrap();
        let group = log.group(GroupId(2));
        // Each incarnation writes a vote and one entry, then crashes at some point during
        // maintenance.
        let vote = Bytes::from(incarnation.to_le_bytes().to_vec());
        await_callback(|done| group.put_meta(VOTE, vote, done)).await.unwrap();
        append(&group, &[60]).await.unwrap();
        if incarnation > 2 {
            purge(&group, incarnation - 2).await;
        }
        tokio::time::sleep(Duration::from_millis(incarnation)).await;
        disk.crash([CrashStyle::Killed, CrashStyle::Torn][usize::from(incarnation % 2 == 0)]);
        drop((group, log));
        most = most.max(disk.bytes());
    }
    let log = open(&disk).unwrap();
    assert_eq!(log.group(GroupId(1)).read(0..10, usize::MAX).unwrap().len(), 10);
    // The bound allows for twice the live data, four segments, the spare and the summaries.
    assert!(most <= 2 * 1_100 + 6 * 1_100 + 2_000, "{most} bytes");
}

#[tokio::test(start_paused = true)]
async fn group_appends_resume_when_disk_space_is_freed() {
    let disk = FaultyDisk::new(1);
    let log = open(&disk).unwrap();
    let group = log.group(GroupId(1));
    append(&group, &[50; 3]).await.unwrap();
    maintenance().await;
    assert!(log.has_space());
    disk.limit(disk.bytes() + 100);
    let mut kept = 3;
    let error = loop {
        // Appends succeed until the preallocated space is used up.
        match append(&group, &[40, 40]).await {
            Ok(()) => kept += 2,
            Err(error) => break error,
        }
    };
    assert!(matches!(error, AppendError::Write(_)), "{error}");
    assert_eq!((error.outcome(), group.bounds()), (Outcome::NotDone, 0..kept));
    assert!(kept > 10, "{kept} entries fitted into the preallocated space");
    assert_eq!(group.read(0..kept, usize::MAX).unwrap().len() as u64, kept);
    maintenance().await;
    assert!(!log.has_space());
    disk.limit(u64::MAX);
    maintenance().await;
    assert!(log.has_space());
    append(&group, &[40, 40]).await.unwrap();
    drop((group, log));
    disk.crash(CrashStyle::Lost);
    assert_eq!(open(&disk).unwrap().group(GroupId(1)).bounds(), 0..kept + 2);
}

#[tokio::test(start_paused = true)]
async fn a_flipped_bit_in_a_finished_segment_fails_reads_of_one_group_only() {
    let disk = FaultyDisk::new(1);
    let log = open(&disk).unwrap();
    let (corrupted, intact) = (log.group(GroupId(1)), log.group(GroupId(2)));
    for _ in 0..40 {
        append(&corrupted, &[60]).await.unwrap();
        append(&intact, &[60]).await.unwrap();
    }
    maintenance().await;
    drop((corrupted, intact, log));
    let path = Path::new(DIR).join(&segments(&disk)[1]);
    // In the payload of the first record of the second segment.
    disk.flip_bit(&path, 24 + 24 + 30, 3);
    let log = open(&disk).unwrap();
    let victims: Vec<ReadError> = [1, 2]
        .into_iter()
        .filter_map(|id| log.group(GroupId(id)).read(0..40, usize::MAX).err())
        .collect();
    let [error] = &victims[..] else { panic!("{victims:?}") };
    let text = error.to_string();
    assert!(text.contains(path.to_str().unwrap()) && text.contains("purlin raft log"), "{text}");
}

#[tokio::test(start_paused = true)]
async fn the_error_for_a_corrupt_log_names_the_verify_command() {
    let disk = FaultyDisk::new(1);
    let log = open(&disk).unwrap();
    for _ in 0..3 {
        append(&log.group(GroupId(1)), &[60]).await.unwrap();
    }
    drop(log);
    let path = Path::new(DIR).join(&segments(&disk)[0]);
    disk.flip_bit(&path, 24 + 24 + 30, 3);
    let text = open(&disk).unwrap_err().to_string();
    assert!(
        text.contains(&format!("{} is damaged at byte 24", path.display()))
            && text.contains("`purlin raft log verify /raft`"),
        "{text}"
    );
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

/// Builds a log and corrupts it at random. Returns its disk and each group's history of states.
async fn corrupted(seed: u64) -> (FaultyDisk, BTreeMap<GroupId, Vec<Model>>) {
    let mut rng = Rng::from_seed(seed);
    let disk = FaultyDisk::new(seed);
    let log = open(&disk).unwrap();
    let mut groups: BTreeMap<GroupId, Group> =
        (0..4).map(|id| (GroupId(id), Group::default())).collect();
    let mut states: BTreeMap<GroupId, Vec<Model>> =
        groups.keys().map(|id| (*id, vec![Model::default()])).collect();
    let mut unique = 0;
    for _ in 0..20 + rng.below(100) {
        let id = GroupId(rng.next_u64() % 4);
        let group = groups.get_mut(&id).unwrap();
        let op = group.draw(&mut rng, &mut unique);
        group.submit(&log, id, op);
        while !group.in_flight.is_empty() {
            tokio::time::sleep(Duration::from_millis(1)).await;
            group.settle(false);
        }
        states.get_mut(&id).unwrap().push(group.flushed.clone());
    }
    if rng.chance(0.5) {
        maintenance().await;
    }
    drop(log);
    let names = segments(&disk);
    let victim = Path::new(DIR).join(&names[rng.below(names.len())]);
    let length = disk::read(&disk, &victim).unwrap().unwrap();
    let written = length.iter().rposition(|&byte| byte != 0).unwrap();
    match rng.below(5) {
        4 => {
            let file = disk.open(&Path::new(DIR).join(&names[names.len() - 1]), false).unwrap();
            file.set_len(rng.next_u64() % file.len().unwrap()).unwrap();
            file.sync_data().unwrap();
        }
        0 if names.len() > 2 => {
            let missing = 1 + rng.below(names.len() - 2);
            disk.remove(&Path::new(DIR).join(&names[missing])).unwrap();
            disk.sync_dir(Path::new(DIR)).unwrap();
        }
        1 => {
            let file = disk.open(&victim, false).unwrap();
            let at = rng.below(written);
            let size = 64.min(length.len() - at);
            file.write_all_at(&vec![0; size], at as u64).unwrap();
            file.sync_data().unwrap();
        }
        _ => disk.flip_bit(&victim, rng.below(written), 5),
    }
    while rng.chance(0.3) {
        let path = Path::new(DIR).join(&names[rng.below(names.len())]);
        let length = disk::read(&disk, &path).unwrap().map_or(0, |it| it.len());
        if length > 24 {
            disk.flip_bit(&path, 24 + rng.below(length - 24), 3);
        }
    }
    (disk, states)
}

async fn repaired(seed: u64) -> bool {
    let (disk, states) = corrupted(seed).await;
    let found = verify(&disk, Path::new(DIR)).unwrap();
    let again = verify(&disk, Path::new(DIR)).unwrap();
    assert_eq!(found, again, "seed {seed}: verification is read-only");
    if !found.is_intact() {
        disk.fail_writes(1);
        assert!(repair(&disk, Path::new(DIR)).is_err(), "seed {seed}: the disk refused");
        let interrupted = verify(&disk, Path::new(DIR)).unwrap();
        assert!(!interrupted.is_intact(), "seed {seed}: an interrupted repair hid the damage");
        repair(&disk, Path::new(DIR)).unwrap();
        let after = verify(&disk, Path::new(DIR)).unwrap();
        assert!(after.is_intact(), "seed {seed}: {found:#?}\n{after:#?}");
    }
    disk.crash(CrashStyle::Lost);
    let log = open(&disk).unwrap_or_else(|error| panic!("seed {seed}: {error}\n{found:#?}"));
    for (id, states) in &states {
        let now = Model::of(&log.group(*id), &format!("seed {seed} group {id}"));
        let group = found.groups.iter().find(|group| group.id == *id);
        let context = format!("seed {seed} group {id}: {now:#?}\n{found:#?}");
        if let Some(group) = group {
            let kept = match group.lost.start {
                start if start < group.bounds.start => 0..0,
                start => group.bounds.start..start,
            };
            assert_eq!(now.first..now.next(), kept, "{context}");
        }
        // The remaining entries must all belong to one earlier state, ignoring later purges.
        let was = states.iter().any(|state| {
            now.entries.iter().all(|(index, entry)| state.entries.get(index) == Some(entry))
        });
        assert!(was, "{context}");
        if !found.is_intact() && group.is_none_or(|group| group.in_doubt) {
            // The group must be flagged, so that its owner can detect the possible data loss.
            let is_flagged = log.group(*id).meta(REPAIRED).is_some_and(|flag| *flag == [1]);
            let exists = now.first < now.next() || group.is_some_and(|it| it.lost.is_empty());
            assert!(is_flagged || !exists, "{context}");
            continue;
        }
        assert_eq!(Some(&now), states.last(), "{context}");
    }
    append(&log.group(GroupId(9)), &[10]).await.unwrap();
    found.is_intact()
}

#[tokio::test(start_paused = true)]
async fn a_repair_rolls_back_only_the_affected_groups() {
    let (mut intact, mut all) = (0, 0);
    for seed in seeds(400) {
        intact += u64::from(repaired(seed).await);
        all += 1;
    }
    assert!(all == 1 || intact * 2 < all, "{intact} of {all} logs had no detectable damage");
}

/// Flips a bit of the first entry with the text "needle".
fn damage_needle(disk: &FaultyDisk) {
    let find = |name: &String| {
        let path = Path::new(DIR).join(name);
        let at = disk::read(disk, &path).unwrap()?.windows(6).position(|it| it == b"needle")?;
        Some((path, at))
    };
    let (path, at) = segments(disk).iter().find_map(find).unwrap();
    disk.flip_bit(&path, at, 0);
}

#[tokio::test(start_paused = true)]
async fn a_repair_discards_nothing_for_a_damaged_entry_that_was_dropped() {
    for (is_removed, has_summary) in [(false, false), (false, true), (true, false), (true, true)] {
        let disk = FaultyDisk::new(1);
        let log = open(&disk).unwrap();
        let (damaged, other) = (GroupId(1), GroupId(2));
        append(&log.group(other), &[10]).await.unwrap();
        log.group(damaged).append(vec![(0, "needle".into())], drop);
        maintenance().await;
        append(&log.group(other), &[600]).await.unwrap();
        match is_removed {
            true => log.remove(damaged, drop),
            false => purge(&log.group(damaged), 0).await,
        }
        maintenance().await;
        append(&log.group(damaged), &[10, 10]).await.unwrap();
        let state = |log: &SharedLog| [damaged, other].map(|id| Model::of(&log.group(id), ""));
        let before = state(&log);
        drop(log);
        damage_needle(&disk);
        if !has_summary {
            disk.remove(&Path::new(DIR).join(&segments(&disk)[0]).with_extension("idx")).unwrap();
        }
        disk.crash_in_flush(&Path::new(DIR).join(&segments(&disk)[0]), 0);
        let found = verify(&disk, Path::new(DIR)).unwrap();
        repair(&*disk.mount(), Path::new(DIR)).unwrap_err();
        repair(&disk, Path::new(DIR)).unwrap();
        let after = state(&open(&disk).unwrap());
        assert_eq!(after[0], before[0], "{found:?}");
        assert_eq!(found.groups[0].in_doubt, !is_removed && !has_summary);
        // Without a summary, the lost record may have been one of the other group.
        assert_eq!(after[1] == before[1], has_summary, "{found:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_damaged_entry_is_never_read_as_the_entry_that_it_replaced() {
    let disk = FaultyDisk::new(1);
    let group = open(&disk).unwrap().group(GroupId(1));
    append(&group, &[10, 10]).await.unwrap();
    group.truncate_from(1, drop);
    group.append(vec![(1, "needle".into())], drop);
    maintenance().await;
    append(&group, &[600]).await.unwrap();
    maintenance().await;
    drop(group);
    damage_needle(&disk);
    let read = open(&disk).unwrap().group(GroupId(1)).read(1..2, usize::MAX);
    assert!(matches!(read, Err(ReadError::Damaged { index: 1, .. })), "{read:?}");
}

#[tokio::test(start_paused = true)]
async fn verification_reports_the_damage_of_each_group() {
    let disk = FaultyDisk::new(1);
    let log = open(&disk).unwrap();
    for _ in 0..5 {
        append(&log.group(GroupId(1)), &[60]).await.unwrap();
    }
    for _ in 0..10 {
        append(&log.group(GroupId(2)), &[60]).await.unwrap();
    }
    maintenance().await;
    drop(log);
    let intact = verify(&disk, Path::new(DIR)).unwrap();
    assert!(intact.is_intact() && intact.records == 15 && intact.groups.len() == 2, "{intact:?}");
    // The third record: an entry of the first group, in a segment with nothing of the second.
    let path = Path::new(DIR).join(&segments(&disk)[0]);
    let record = 112;
    disk.flip_bit(&path, 24 + 2 * record + 40, 0);
    let corrupted = verify(&disk, Path::new(DIR)).unwrap();
    let [damage] = &corrupted.damage[..] else { panic!("{corrupted:?}") };
    assert_eq!((&damage.path, damage.records.clone()), (&path, 3..4));
    assert_eq!(damage.bytes, 24 + 2 * record as u64..24 + 3 * record as u64);
    let [one, two] = &corrupted.groups[..] else { panic!("{corrupted:?}") };
    assert_eq!((one.bounds.clone(), one.lost.clone(), one.in_doubt), (0..5, 2..5, true));
    assert!(!two.in_doubt);
}

#[tokio::test(start_paused = true)]
async fn a_segment_that_is_the_last_again_after_a_crash_is_read_to_its_new_end() {
    let disk = FaultyDisk::new(1);
    let log = open(&disk).unwrap();
    let group = log.group(GroupId(1));
    append(&group, &[60, 60]).await.unwrap();
    maintenance().await;
    disk.slow_down(Duration::from_secs(1));
    // Cut the power after the second segment is created and the first one is summarized.
    group.purge_through(0, Bytes::new(), drop);
    tokio::time::sleep(Duration::from_millis(500)).await;
    group.append(vec![(2, vec![1; 500].into())], drop);
    tokio::time::sleep(Duration::from_secs(1)).await;
    let names = disk.list(Path::new(DIR)).unwrap();
    assert!(names.iter().any(|name| name.ends_with(".idx")), "{names:?}");
    assert_eq!(segments(&disk).len(), 2, "{names:?}");
    disk.crash(CrashStyle::Lost);
    drop((group, log));
    disk.slow_down(Duration::ZERO);
    // This open removes the unfinished segment. Only the next one appends to the first segment
    // again.
    drop(open(&disk).unwrap());
    for expected in [1..3, 1..3] {
        let log = open(&disk).unwrap();
        let group = log.group(GroupId(1));
        if group.bounds() == (1..2) {
            append(&group, &[60]).await.unwrap();
            // This record is written while the log closes, after summaries have stopped being
            // written.
            log.group(GroupId(2)).append(vec![(0, vec![1; 600].into())], drop);
        }
        assert_eq!(group.bounds(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn appends_after_an_unfinished_segment_follow_the_summarized_segments() {
    let disk = FaultyDisk::new(1);
    let log = open(&disk).unwrap();
    append(&log.group(GroupId(1)), &[60]).await.unwrap();
    for _ in 0..4 {
        append(&log.group(GroupId(2)), &[600]).await.unwrap();
    }
    maintenance().await;
    drop(log);
    // The first segment has no summary, the following ones do, and the last one is unfinished.
    let names = segments(&disk);
    disk.remove(&Path::new(DIR).join(&names[0]).with_extension("idx")).unwrap();
    let last = disk.open(&Path::new(DIR).join(&names[names.len() - 1]), false).unwrap();
    last.set_len(0).unwrap();
    last.sync_data().unwrap();
    // A crash in the creation of a segment comes before the flush of its record.
    disk::replace(&disk, &Path::new(DIR).join("flushed"), b"0").unwrap();
    disk.sync_dir(Path::new(DIR)).unwrap();
    let log = open(&disk).unwrap();
    assert_eq!(log.group(GroupId(2)).bounds(), 0..3);
    append(&log.group(GroupId(1)), &[60]).await.unwrap();
    drop(log);
    for name in disk.list(Path::new(DIR)).unwrap().iter().filter(|name| name.ends_with("idx")) {
        disk.remove(&Path::new(DIR).join(name)).unwrap();
    }
    let log = open(&disk).unwrap();
    assert_eq!((log.group(GroupId(1)).bounds(), log.group(GroupId(2)).bounds()), (0..2, 0..3));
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
