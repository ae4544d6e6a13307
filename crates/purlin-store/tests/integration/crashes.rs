//! Tests the log's guarantees under crashes, full disks, failed flushes and corruption.
#![expect(clippy::unwrap_used, reason = "a test that cannot build its input should fail loudly")]

use std::{collections::BTreeMap, path::Path, time::Duration};

use purlin_core::{Outcome, Rng};
use purlin_store::{
    AppendError, Disk, FaultyDisk, LockError, Log, LogConfig, Lsn, OpenError, RealDisk, Recovered,
    disk::{self, CrashStyle, Step, StepCount},
    segment,
};

const DIR: &str = "/log";

fn small() -> LogConfig {
    LogConfig { segment_bytes: 400, waiting_bytes_max: 10_000 }
}

type Records = BTreeMap<Lsn, Vec<u8>>;

fn open(disk: &FaultyDisk) -> Result<(Log, Recovered, Records), OpenError> {
    open_with(disk, small())
}

fn open_with(disk: &FaultyDisk, config: LogConfig) -> Result<(Log, Recovered, Records), OpenError> {
    let mut records = Records::new();
    let (log, recovered) = Log::open(disk.mount(), Path::new(DIR), config, |lsn, payload| {
        records.insert(lsn, payload.to_vec());
    })?;
    Ok((log, recovered, records))
}

/// The steps of the log's background jobs.
const STEPS: [Step; 3] = [Step::SegmentNamed, Step::SegmentBegun, Step::SegmentRemoved];

/// Crashes and reopens a log repeatedly on one disk. Checks that acknowledged records survive,
/// refused records never appear, and LSNs have no gaps. Returns the step counts of background jobs.
async fn crash_repeatedly(seed: u64) -> BTreeMap<Step, StepCount> {
    let mut rng = Rng::from_seed(seed);
    let disk = FaultyDisk::new(rng.next_u64());
    let mut acked = Records::new();
    let mut refused: Vec<Vec<u8>> = Vec::new();
    let mut payload = 0_u64;
    let mut forgotten = Lsn(0);
    let segment_bytes = 150 + rng.next_u64() % 1_500;
    let record_bytes = 1 + rng.below(120);
    for incarnation in 0..8 {
        disk.slow_down(Duration::from_millis(rng.next_u64() % 3));
        disk.fail_writes(0);
        let config = LogConfig { segment_bytes, ..small() };
        let (log, recovered, records) = open_with(&disk, config).unwrap();
        for (lsn, payload) in acked.range(forgotten..) {
            assert_eq!(
                records.get(lsn),
                Some(payload),
                "seed {seed} incarnation {incarnation}: {lsn} was lost"
            );
        }
        for (lsn, payload) in &records {
            assert!(
                !refused.contains(payload),
                "seed {seed} incarnation {incarnation}: {lsn} was refused"
            );
        }
        let numbers: Vec<u64> = records.keys().map(|lsn| lsn.0).collect();
        let expected: Vec<u64> = (recovered.first.0..=recovered.last.0).collect();
        assert_eq!(numbers, expected, "seed {seed} incarnation {incarnation}: gaps");
        // A recovered record must survive from now on, even if its outcome was unknown.
        acked.clone_from(&records);
        let styles = [CrashStyle::Killed, CrashStyle::Kept, CrashStyle::Lost, CrashStyle::Torn];
        let crashes = disk.faults().crashes;
        let has_crashed = || disk.faults().crashes > crashes;
        if rng.chance(0.5) {
            disk.crash_after(Some((STEPS[rng.below(3)], styles[rng.below(4)])));
        }
        for _ in 0..rng.below(40) {
            if has_crashed() {
                break;
            }
            if rng.chance(0.1) {
                forgotten = forgotten.max(Lsn(log.next().0.saturating_sub(rng.next_u64() % 30)));
                log.forget_before(forgotten);
            }
            if rng.chance(0.1) {
                disk.fail_writes(1);
            }
            let batch = 1 + rng.below(4);
            let waiting: Vec<_> = (0..batch)
                .map(|_| {
                    payload += 1;
                    let bytes =
                        [payload.to_le_bytes().to_vec(), vec![7; rng.below(record_bytes)]].concat();
                    (bytes.clone(), log.append_later(bytes))
                })
                .collect();
            for (bytes, sent) in waiting {
                // After a disk crash the log stops and refuses appends immediately.
                let sent = match sent {
                    Ok(sent) => sent.await.unwrap(),
                    Err(error) => Err(error),
                };
                match sent {
                    Ok(lsn) => drop(acked.insert(lsn, bytes)),
                    Err(error) if has_crashed() && error.outcome() == Outcome::Unknown => {}
                    Err(error) => {
                        assert_eq!(error.outcome(), Outcome::NotDone, "{error}");
                        refused.push(bytes);
                    }
                }
            }
        }
        if has_crashed() {
            continue;
        }
        // Crash while the last write is in flight.
        payload += 1;
        let bytes = payload.to_le_bytes().to_vec();
        let mut last = log.append_later(bytes.clone()).unwrap();
        for _ in 0..rng.below(3) {
            tokio::task::yield_now().await;
        }
        if rng.chance(0.3) {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let leftover = rng.chance(0.7).then(|| log.clone());
        drop(log);
        disk.crash(styles[rng.below(4)]);
        // A handle left over from the old incarnation must not affect the new one.
        drop(leftover);
        if let Ok(Ok(lsn)) = last.try_recv() {
            acked.insert(lsn, bytes);
        }
    }
    disk.steps()
}

#[tokio::test(start_paused = true)]
async fn recovery_agrees_with_every_reported_append_outcome() {
    if let Ok(seed) = std::env::var("PURLIN_STORE_SEED") {
        drop(crash_repeatedly(seed.parse().unwrap()).await);
        return;
    }
    let mut interrupted = BTreeMap::new();
    for seed in 0..300 {
        for (step, count) in crash_repeatedly(seed).await {
            *interrupted.entry(step).or_insert(0) += count.interrupted;
        }
    }
    println!("crashes after steps: {interrupted:?}");
    assert!(STEPS.iter().all(|step| interrupted.get(step) > Some(&0)), "{interrupted:?}");
}

#[tokio::test]
async fn a_failed_flush_is_final_until_the_restart() {
    let disk = FaultyDisk::new(1);
    let (log, ..) = open(&disk).unwrap();
    log.append(b"one".to_vec()).await.unwrap();
    disk.fail_syncs(1);
    let error = log.append(b"two".to_vec()).await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::Unknown);
    let again = log.append(b"three".to_vec()).await.unwrap_err();
    assert!(matches!(again, AppendError::Flush(_)), "{again}");
    drop(log);
    disk.crash(CrashStyle::Lost);
    let (_, recovered, records) = open(&disk).unwrap();
    assert_eq!((records.len(), recovered.last), (1, Lsn(1)));
}

#[tokio::test]
async fn a_record_left_in_the_page_cache_by_a_failed_flush_does_not_become_a_hole() {
    let disk = FaultyDisk::new(1);
    let (log, ..) = open(&disk).unwrap();
    log.append(b"one".to_vec()).await.unwrap();
    disk.fail_syncs(1);
    log.append(b"two".to_vec()).await.unwrap_err();
    drop(log);
    // The next incarnation reads the second record from the page cache, where it is marked clean.
    disk.crash(CrashStyle::Killed);
    let (log, _, records) = open(&disk).unwrap();
    log.append(b"three".to_vec()).await.unwrap();
    drop(log);
    disk.crash(CrashStyle::Lost);
    let (.., after) = open(&disk).unwrap();
    assert_eq!(after.len(), records.len() + 1, "{after:?}");
}

#[tokio::test]
async fn appends_resume_when_disk_space_is_freed() {
    let disk = FaultyDisk::new(1);
    let (log, ..) = open(&disk).unwrap();
    disk.limit(500);
    let mut kept = 0;
    let error = loop {
        match log.append(vec![1; 100]).await {
            Ok(_) => kept += 1,
            Err(error) => break error,
        }
    };
    assert!(matches!(error, AppendError::Write(_)), "{error}");
    disk.limit(u64::MAX);
    assert_eq!(log.append(vec![2; 100]).await.unwrap(), Lsn(kept + 1));
    drop(log);
    disk.crash(CrashStyle::Lost);
    let (_, _, records) = open(&disk).unwrap();
    assert_eq!(records.len() as u64, kept + 1);
}

#[tokio::test]
async fn a_flipped_bit_before_acknowledged_records_fails_the_open() {
    let disk = FaultyDisk::new(1);
    let (log, ..) = open(&disk).unwrap();
    for n in 1..=3 {
        log.append(vec![n; 20]).await.unwrap();
    }
    drop(log);
    let path = Path::new(DIR).join(format!("{:020}.seg", 1));
    disk.flip_bit(&path, 24 + 24 + 3, 2);
    let error = open(&disk).unwrap_err();
    let OpenError::Damaged { offset: 24, expected: Lsn(1), next: Lsn(2), .. } = &error else {
        panic!("{error}");
    };
    let text = error.to_string();
    assert!(text.contains("is damaged at byte 24") && text.contains("restore"), "{text}");
}

#[tokio::test]
async fn a_segment_that_lost_its_header_is_not_taken_for_an_unfinished_one() {
    let disk = FaultyDisk::new(1);
    let (log, ..) = open(&disk).unwrap();
    for n in 0..3 {
        log.append(vec![n]).await.unwrap();
    }
    drop(log);
    disk.flip_bit(&Path::new(DIR).join(format!("{:020}.seg", 1)), 2, 1);
    for _ in 0..2 {
        assert!(matches!(open(&disk), Err(OpenError::Damaged { offset: 0, .. })));
    }
}

#[tokio::test]
async fn a_missing_segment_fails_the_open() {
    let disk = FaultyDisk::new(1);
    let (log, ..) = open(&disk).unwrap();
    for n in 1..=30 {
        log.append(vec![n; 60]).await.unwrap();
    }
    drop(log);
    let names = disk.list(Path::new(DIR)).unwrap();
    assert!(names.len() > 3, "{names:?}");
    disk.remove(&Path::new(DIR).join(&names[1])).unwrap();
    assert!(matches!(open(&disk).unwrap_err(), OpenError::Hole { .. }));
}

#[tokio::test]
async fn obsolete_segments_are_removed() {
    let disk = FaultyDisk::new(1);
    let (log, ..) = open(&disk).unwrap();
    for n in 1..=50 {
        log.append(vec![n; 60]).await.unwrap();
    }
    log.forget_before(Lsn(40));
    log.append(vec![51]).await.unwrap();
    drop(log);
    let (_, recovered, records) = open(&disk).unwrap();
    assert!(recovered.first > Lsn(30) && recovered.first <= Lsn(40), "{recovered:?}");
    assert_eq!(records.last_key_value().unwrap().0, &Lsn(51));
}

#[tokio::test]
async fn a_segment_that_cannot_be_removed_leaves_no_hole() {
    let disk = FaultyDisk::new(1);
    let (log, ..) = open(&disk).unwrap();
    for n in 1..=50 {
        log.append(vec![n; 60]).await.unwrap();
    }
    disk.fail_removals(1);
    log.forget_before(Lsn(40));
    log.append(vec![51]).await.unwrap();
    drop(log);
    assert_eq!(open(&disk).unwrap().2.len(), 51);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_of_concurrent_writers_are_recovered_from_a_real_disk() {
    let dir = tempfile::tempdir().unwrap();
    let (log, _) = Log::open(RealDisk::shared(), dir.path(), small(), |_, _| {}).unwrap();
    let tasks: Vec<_> = (0..200_u8)
        .map(|n| {
            let log = log.clone();
            tokio::spawn(async move { (log.append(vec![n; 10]).await.unwrap(), n) })
        })
        .collect();
    let mut acked = Records::new();
    for task in tasks {
        let (lsn, n) = task.await.unwrap();
        acked.insert(lsn, vec![n; 10]);
    }
    drop(log);
    let mut records = Records::new();
    Log::open(RealDisk::shared(), dir.path(), small(), |lsn, payload| {
        records.insert(lsn, payload.to_vec());
    })
    .unwrap();
    assert_eq!(records, acked);
}

#[tokio::test(start_paused = true)]
async fn a_recovered_record_survives_a_later_power_failure() {
    let disk = FaultyDisk::new(1);
    let (log, ..) = open(&disk).unwrap();
    log.append(b"one".to_vec()).await.unwrap();
    disk.slow_down(Duration::from_secs(1));
    let _unknown = log.append_later(b"two".to_vec()).unwrap();
    tokio::task::yield_now().await;
    disk.crash(CrashStyle::Killed);
    let (_log, _, records) = open(&disk).unwrap();
    assert_eq!(records.len(), 2, "the write was in flight");
    disk.crash(CrashStyle::Lost);
    let (.., records) = open(&disk).unwrap();
    assert_eq!(records.len(), 2, "a recovered record must be durable");
}

#[tokio::test]
async fn a_recovered_segment_survives_a_later_power_failure() {
    let disk = FaultyDisk::new(1);
    let file = disk.open(&Path::new(DIR).join(format!("{:020}.seg", 1)), true).unwrap();
    file.set_len(400).unwrap();
    file.write_all_at(&segment::header(Lsn(1)), 0).unwrap();
    disk.crash(CrashStyle::Killed);
    let (log, ..) = open(&disk).unwrap();
    log.append(b"one".to_vec()).await.unwrap();
    disk.crash(CrashStyle::Lost);
    let (.., records) = open(&disk).unwrap();
    assert_eq!(records.len(), 1);
}

#[tokio::test]
async fn a_recreated_segment_is_not_removed_as_obsolete() {
    let disk = FaultyDisk::new(1);
    let (log, ..) = open(&disk).unwrap();
    log.append(vec![1; 300]).await.unwrap();
    // The next record needs a new segment. Creating it succeeds, but writing the record fails.
    disk.limit(disk.bytes() + 24 + 50);
    let error = log.append(vec![2; 100]).await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::NotDone, "{error}");
    disk.limit(u64::MAX);
    // This record is too large for that segment, so the segment is recreated with the same LSN.
    log.append(vec![3; 390]).await.unwrap();
    log.forget_before(Lsn(2));
    log.append(vec![4; 10]).await.unwrap();
    drop(log);
    let (.., records) = open(&disk).unwrap();
    let kept: Vec<(u64, u8)> = records.iter().map(|(lsn, bytes)| (lsn.0, bytes[0])).collect();
    assert_eq!(kept, [(2, 3), (3, 4)]);
}

#[tokio::test]
async fn nothing_is_written_to_a_segment_that_could_not_be_recreated() {
    let disk = FaultyDisk::new(1);
    let (log, ..) = open(&disk).unwrap();
    log.append(vec![1; 300]).await.unwrap();
    disk.limit(disk.bytes() + 24 + 50);
    log.append(vec![2; 100]).await.unwrap_err();
    // The next record is too large for the current segment, and the disk is too full for another.
    disk.limit(disk.bytes() - 24 + 10);
    let error = log.append(vec![3; 390]).await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::NotDone, "{error}");
    disk.limit(u64::MAX);
    log.append(vec![4; 10]).await.unwrap();
    drop(log);
    let (.., records) = open(&disk).unwrap();
    assert_eq!(records.values().map(|bytes| bytes[0]).collect::<Vec<_>>(), [1, 4]);
}

#[tokio::test(start_paused = true)]
async fn queued_appends_share_one_flush() {
    let disk = FaultyDisk::new(1);
    disk.slow_down(Duration::from_millis(100));
    let (log, ..) = open(&disk).unwrap();
    let start = tokio::time::Instant::now();
    let first = log.append_later(vec![1]).unwrap();
    tokio::task::yield_now().await;
    let later: Vec<_> = (0..50).map(|n| log.append_later(vec![n]).unwrap()).collect();
    first.await.unwrap().unwrap();
    assert_eq!(start.elapsed(), Duration::from_millis(100));
    for done in later {
        done.await.unwrap().unwrap();
    }
    assert_eq!(start.elapsed(), Duration::from_millis(200));
}

#[test]
fn a_file_replaced_whole_is_the_old_or_the_new_one_after_any_crash() {
    let path = Path::new("/data/incarnation");
    let (mut old, mut new) = (0, 0);
    for seed in 0..400 {
        let disk = FaultyDisk::new(seed);
        let mut rng = Rng::from_seed(seed);
        disk::replace(&disk, path, b"old").unwrap();
        // Interrupt the replacement with a full disk, a failed flush, or a crash after the rename.
        let done = match rng.below(4) {
            0 => {
                disk.limit(disk.bytes() + rng.next_u64() % 3);
                disk::replace(&disk, path, b"newer").is_ok()
            }
            1 => {
                disk.fail_syncs(1);
                disk::replace(&disk, path, b"newer").is_ok()
            }
            2 => {
                let temporary = disk.open(Path::new("/data/incarnation.new"), true).unwrap();
                temporary.write_all_at(b"newer", 0).unwrap();
                temporary.sync_data().unwrap();
                disk.rename(Path::new("/data/incarnation.new"), path).unwrap();
                false
            }
            _ => disk::replace(&disk, path, b"newer").is_ok(),
        };
        let styles = [CrashStyle::Killed, CrashStyle::Kept, CrashStyle::Lost, CrashStyle::Torn];
        disk.crash(styles[rng.below(4)]);
        match disk::read(&disk, path).unwrap().as_deref() {
            Some(b"old") if !done => old += 1,
            Some(b"newer") => new += 1,
            other => panic!("seed {seed}: {other:?}, done: {done}"),
        }
    }
    assert!(old > 100 && new > 100, "{old} old, {new} new");
}

#[test]
fn a_replaced_real_file_has_only_the_new_contents() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("mark");
    let disk = RealDisk::shared();
    assert_eq!(disk::read(&*disk, &path).unwrap(), None);
    for text in ["a longer one", "short"] {
        disk::replace(&*disk, &path, text.as_bytes()).unwrap();
        assert_eq!(disk::read(&*disk, &path).unwrap().unwrap(), text.as_bytes());
    }
    assert_eq!(disk.list(dir.path()).unwrap(), ["mark"]);
}

#[test]
fn a_lock_is_exclusive_until_it_is_dropped_or_the_disk_crashes() {
    let disk = FaultyDisk::new(1);
    let path = Path::new("/data/lock");
    let old = disk.mount();
    let lock = old.lock(path).unwrap();
    assert!(matches!(disk.lock(path), Err(LockError::Held { .. })));
    disk.crash(CrashStyle::Killed);
    let next = disk.mount().lock(path).unwrap();
    drop(lock);
    assert!(matches!(disk.lock(path), Err(LockError::Held { .. })), "the new lock is held");
    drop(next);
    drop(disk.lock(path).unwrap());
    assert!(old.lock(path).is_err() && old.list(Path::new("/data")).is_err());
}

#[test]
fn a_faulty_disk_counts_its_injected_faults() {
    let disk = FaultyDisk::new(1);
    let path = Path::new("/file");
    let file = disk.open(path, true).unwrap();
    disk.limit(5);
    file.write_all_at(b"abcdefgh", 0).unwrap_err();
    assert_eq!(disk::read(&disk, path).unwrap().unwrap(), b"abcde", "a prefix was written");
    disk.limit(u64::MAX);
    disk.fail_syncs(1);
    file.sync_data().unwrap_err();
    file.sync_data().unwrap();
    disk.sync_dir(Path::new("/")).unwrap();
    file.write_all_at(b"xyz", 5).unwrap();
    disk.crash(CrashStyle::Lost);
    assert_eq!(disk::read(&disk, path).unwrap().unwrap(), b"", "a failed flush loses its writes");
    let faults = disk.faults();
    assert_eq!((faults.writes_refused, faults.flushes_failed), (1, 1));
    assert_eq!((faults.crashes, faults.writes_lost), (1, 1));
}
