//! What the shared log recovers after a crash.

use super::*;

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
