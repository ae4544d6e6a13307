//! How the shared log reports and repairs corruption.

use super::*;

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
