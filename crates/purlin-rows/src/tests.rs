//! Compares rows with a map in memory, on a disk that tears writes, flips bits and fails.

use std::{
    collections::BTreeMap,
    ops::{Bound, RangeBounds},
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
};

use purlin_core::Rng;
use purlin_store::{Disk as _, FaultyDisk, disk::CrashStyle};

use super::*;

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

const PATH: &str = "/d/rows";
const CACHE_BYTES: usize = 64 << 10;

fn create(disk: &FaultyDisk) -> Checkpoint {
    RowFile::create(&*disk.mount(), Path::new(PATH), Path::new("/d/new"), CACHE_BYTES).unwrap()
}

fn open(disk: &FaultyDisk) -> Result<Checkpoint, Fault> {
    RowFile::open(&*disk.mount(), Path::new(PATH), CACHE_BYTES).map(Option::unwrap)
}

fn key(number: usize) -> Vec<u8> {
    format!("{number:03}").into_bytes()
}

fn copy((key, value): (Row<'_>, Row<'_>)) -> (Vec<u8>, Vec<u8>) {
    (key.to_vec(), value.to_vec())
}

fn contents(rows: &Rows) -> Result<Model, Fault> {
    let all = rows.range(Bound::Unbounded, Bound::Unbounded).map(copy).collect();
    rows.check().map(|()| all)
}

/// Writes or deletes a few runs of consecutive keys.
fn change(rng: &mut Rng, rows: &mut Rows, model: &mut Model) {
    for _ in 0..3 {
        let first = rng.below(300);
        for key in (first..first + rng.below(30)).map(key) {
            if rng.chance(0.15) {
                rows.delete(&key);
                model.remove(&key);
            } else {
                let len = if rng.chance(0.02) { 9_000 } else { rng.below(100) };
                let value = vec![rng.next_u64().to_le_bytes()[0]; len];
                rows.put(&key, &value);
                model.insert(key, value);
            }
        }
    }
}

fn checkpoint(rows: &mut Rows, number: u8) -> Result<(), Fault> {
    let written = rows.freeze().unwrap().write(&Label::new(vec![number], Vec::new()))?;
    rows.rebase(written);
    Ok(())
}

fn assert_same(rng: &mut Rng, rows: &Rows, model: &Model) {
    for _ in 0..8 {
        let from = rng.below(330);
        let (from, to) = (key(from), key((from + rng.below(40)).saturating_sub(5)));
        let mut bound =
            |key| [Bound::Included(key), Bound::Excluded(key), Bound::Unbounded][rng.below(3)];
        let bounds: (Bound<&[u8]>, Bound<&[u8]>) = (bound(&from[..]), bound(&to[..]));
        let inside =
            model.iter().filter(|(key, _)| RangeBounds::<[u8]>::contains(&bounds, &key[..]));
        let mut expected: Vec<_> =
            inside.map(|(key, value)| (key.clone(), value.clone())).collect();
        assert_eq!(rows.range(bounds.0, bounds.1).map(copy).collect::<Vec<_>>(), expected);
        expected.reverse();
        assert_eq!(rows.range_back(bounds.0, bounds.1).map(copy).collect::<Vec<_>>(), expected);
        assert_eq!(rows.get(&from).as_deref(), model.get(&from).map(Vec::as_slice));
    }
}

#[test]
fn a_checkpoint_that_exceeds_the_pages_in_memory_is_written_whole() {
    let disk = FaultyDisk::new(1);
    let model = Model::from_iter((0..=255).map(|byte| (vec![byte], vec![byte; 70_000])));
    let changes = model.iter().map(|(key, value)| (&key[..], Some(&value[..])));
    create(&disk).file().write(changes, &Label::default()).unwrap();
    assert!(contents(&Rows::from(open(&disk).unwrap())).unwrap() == model);
}

#[test]
fn rows_behave_like_a_sorted_map_before_during_and_after_checkpoints() {
    for seed in 0..4 {
        let (mut rng, disk) = (Rng::from_seed(seed), FaultyDisk::new(seed));
        let (mut rows, mut model) = (Rows::from(create(&disk)), Model::new());
        for _ in 0..10 {
            change(&mut rng, &mut rows, &mut model);
            let frozen = rows.freeze().unwrap();
            change(&mut rng, &mut rows, &mut model);
            assert_same(&mut rng, &rows, &model);
            let written = frozen.write(&Label::default()).unwrap();
            assert_same(&mut rng, &rows, &model);
            rows.rebase(written);
            assert_same(&mut rng, &rows, &model);
        }
    }
}

#[test]
fn a_panic_undoes_only_the_writes_of_its_command() {
    for mut rows in [Rows::default(), Rows::from(create(&FaultyDisk::new(1)))] {
        let (mut rng, mut model) = (Rng::from_seed(1), Model::new());
        rows.atomically(|rows| change(&mut rng, rows, &mut model));
        let bytes = rows.active_bytes();
        let command = |rows: &mut Rows| {
            (0..9).for_each(|_| change(&mut rng, rows, &mut Model::new()));
            rows.put(&[0; KEY_BYTES_MAX + 1], b"");
        };
        catch_unwind(AssertUnwindSafe(|| rows.atomically(command))).unwrap_err();
        assert_eq!(contents(&rows).unwrap(), model);
        // With a file, the undone values still fill their chunk.
        assert!(rows.active_bytes() == bytes || (rows.has_file() && rows.active_bytes() > bytes));
    }
}

#[test]
fn rows_of_the_maximum_size_are_read_back_across_checksum_pages() {
    let disk = FaultyDisk::new(1);
    let mut rows = Rows::from(create(&disk));
    let model: Model =
        (0..2).map(|n| (vec![n; KEY_BYTES_MAX], vec![n + 1; VALUE_BYTES_MAX])).collect();
    model.iter().for_each(|(key, value)| rows.put(key, value));
    checkpoint(&mut rows, 1).unwrap();
    disk.crash(CrashStyle::Lost);
    assert!(contents(&open(&disk).unwrap().into()).unwrap() == model);
}

/// A disk on which the power fails before a chosen operation that changes a file.
mod power {
    use std::{
        io,
        sync::{
            Arc,
            atomic::{AtomicUsize, Ordering},
        },
    };

    use purlin_store::disk::{Disk, DiskFile, DiskLock, LockError};

    use super::*;

    #[derive(Debug, Clone)]
    pub(super) struct Failing {
        pub(super) disk: FaultyDisk,
        pub(super) left: Arc<AtomicUsize>,
        /// With `None`, the next flush fails and the power stays on.
        pub(super) style: Option<CrashStyle>,
    }

    #[derive(Debug)]
    struct File(Box<dyn DiskFile>, Failing);

    impl File {
        fn counted(&self) -> &dyn DiskFile {
            if self.1.left.fetch_sub(1, Ordering::Relaxed) == 0 {
                let disk = &self.1.disk;
                self.1.style.map_or_else(|| disk.fail_syncs(1), |style| disk.crash(style));
            }
            &*self.0
        }
    }

    impl DiskFile for File {
        fn read_exact_at(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
            self.0.read_exact_at(into, offset)
        }

        fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
            self.counted().write_all_at(bytes, offset)
        }

        fn sync_data(&self) -> io::Result<()> {
            self.counted().sync_data()
        }

        fn set_len(&self, len: u64) -> io::Result<()> {
            self.counted().set_len(len)
        }

        fn len(&self) -> io::Result<u64> {
            self.0.len()
        }
    }

    impl Disk for Failing {
        fn open(&self, path: &Path, create: bool) -> io::Result<Box<dyn DiskFile>> {
            Ok(Box::new(File(self.disk.open(path, create)?, self.clone())))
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
    }
}

/// Opens and writes a file until a fault that is drawn from `styles` interrupts it, many times. The
/// file must always hold the last written checkpoint or a later attempt.
fn survives(seed: u64, styles: &[Option<CrashStyle>]) -> FaultyDisk {
    let (mut rng, disk) = (Rng::from_seed(seed), FaultyDisk::new(seed));
    drop(create(&disk));
    let mut allowed = vec![Model::new()];
    for _ in 0..25 {
        let left = std::sync::Arc::new(rng.below(70).into());
        let failing =
            power::Failing { disk: disk.clone(), left, style: styles[rng.below(styles.len())] };
        let mut rows = match RowFile::open(&failing, Path::new(PATH), CACHE_BYTES) {
            Ok(found) => Rows::from(found.unwrap()),
            Err(Fault::Io(_)) => continue,
            Err(fault) => panic!("seed {seed}: {fault}"),
        };
        let mut model = contents(&rows).unwrap_or_else(|fault| panic!("seed {seed}: {fault}"));
        assert!(allowed.contains(&model), "seed {seed}");
        let fault = loop {
            allowed = vec![model.clone()];
            change(&mut rng, &mut rows, &mut model);
            allowed.push(model.clone());
            if let Err(fault) = checkpoint(&mut rows, 1) {
                break fault;
            }
        };
        assert!(matches!(fault, Fault::Io(_)), "seed {seed}: {fault}");
    }
    disk
}

#[test]
fn a_power_failure_leaves_the_last_checkpoint_or_the_interrupted_one() {
    let styles = [CrashStyle::Torn, CrashStyle::Torn, CrashStyle::Killed].map(Some);
    let torn: u64 = (0..SEEDS).map(|seed| survives(seed, &styles).faults().writes_torn).sum();
    assert!(torn > 0);
}

#[test]
fn a_file_that_is_reopened_after_a_failed_flush_survives_a_power_failure() {
    let styles = [None, Some(CrashStyle::Torn)];
    let failed: u64 = (0..SEEDS).map(|seed| survives(seed, &styles).faults().flushes_failed).sum();
    assert!(failed > 0);
}

/// Adds the row `number`, and writes that number as the label.
fn append_in_background(file: &RowFile, number: u8) -> Result<Checkpoint, Fault> {
    let label = Label::new(vec![number], Vec::new());
    file.write_in_background([(&[number][..], Some(&[number; 9_000][..]))], &label)
}

fn appended_through(last: u8) -> Model {
    (1..=last).map(|number| (vec![number], vec![number; 9_000])).collect()
}

#[test]
fn a_fault_during_writes_in_the_background_leaves_a_whole_checkpoint() {
    let styles = [Some(CrashStyle::Torn), Some(CrashStyle::Killed), None];
    for (operations, style) in (20..80).zip(styles.into_iter().cycle()) {
        let disk = FaultyDisk::new(operations as u64);
        drop(create(&disk));
        let left = std::sync::Arc::new(operations.into());
        let failing = power::Failing { disk: disk.clone(), left, style };
        let empty = RowFile::open(&failing, Path::new(PATH), CACHE_BYTES).unwrap().unwrap();
        let fault = (1..=200).find_map(|number| append_in_background(empty.file(), number).err());
        assert!(matches!(fault, Some(Fault::Io(_))), "{operations}: {fault:?}");
        drop(empty);
        let found = open(&disk).unwrap();
        let last = found.label().meta.first().copied().unwrap_or(0);
        assert!(contents(&found.into()).unwrap() == appended_through(last), "{operations}");
    }
}

#[test]
fn a_write_makes_the_earlier_writes_in_the_background_durable() {
    let disk = FaultyDisk::new(1);
    let file = create(&disk).file().clone();
    for number in 1..=30 {
        let written = append_in_background(&file, number).unwrap();
        assert!(contents(&written.into()).unwrap() == appended_through(number));
    }
    file.write([], &Label::default()).unwrap();
    disk.crash(CrashStyle::Lost);
    assert!(contents(&open(&disk).unwrap().into()).unwrap() == appended_through(30));
}

const SEEDS: u64 = 3;

fn filled(disk: &FaultyDisk) -> (Checkpoint, Model) {
    let (mut rng, mut rows, mut model) =
        (Rng::from_seed(1), Rows::from(create(disk)), Model::new());
    (0..8).for_each(|_| change(&mut rng, &mut rows, &mut model));
    (rows.freeze().unwrap().write(&Label::default()).unwrap(), model)
}

#[test]
fn a_flipped_bit_never_gives_a_wrong_answer() {
    let (mut rng, disk) = (Rng::from_seed(1), FaultyDisk::new(1));
    let model = filled(&disk).1;
    let stored =
        |disk: &FaultyDisk| purlin_store::disk::read(disk, Path::new(PATH)).unwrap().unwrap();
    let image = stored(&disk);
    let used: Vec<usize> = (0..image.len()).filter(|at| image[*at] != 0).collect();
    let mut detected = 0;
    for round in 0..120 {
        let (disk, mut damaged) = (FaultyDisk::new(1), image.clone());
        // The first bytes in use are the headers and the checksums.
        damaged[used[rng.below(if round % 3 == 0 { 600 } else { used.len() })]] ^=
            1 << rng.below(8);
        disk.open(Path::new(PATH), true).unwrap().write_all_at(&damaged, 0).unwrap();
        match open(&disk).and_then(|found| contents(&found.into())) {
            Ok(found) => assert!(found == model, "round {round}"),
            Err(Fault::Damaged(_)) => detected += 1,
            Err(fault) => panic!("round {round}: {fault}"),
        }
    }
    assert!(detected > 0);
}

fn scrub(checkpoint: &Checkpoint) -> Result<(), Fault> {
    let mut step = Some(Scrub::default());
    while let Some(next) = step {
        step = checkpoint.scrub(next)?;
    }
    Ok(())
}

#[test]
fn a_scrub_finds_damage_in_cached_and_in_unread_pages() {
    let disk = FaultyDisk::new(1);
    let mut rows = Rows::from(create(&disk));
    rows.put(b"key", b"needle");
    let written = rows.freeze().unwrap().write(&Label::default()).unwrap();
    assert_eq!(scrub(&written), Ok(()));
    let image = purlin_store::disk::read(&disk, Path::new(PATH)).unwrap().unwrap();
    disk.flip_bit(Path::new(PATH), image.windows(6).position(|at| at == b"needle").unwrap(), 0);
    assert!(matches!(scrub(&written), Err(Fault::Damaged(_))));
    assert!(matches!(open(&disk).and_then(|found| scrub(&found)), Err(Fault::Damaged(_))));
}

#[test]
fn a_truncated_file_is_damaged() {
    for len in [0, 5_000, 8_192, 20_480, 20_500] {
        let disk = FaultyDisk::new(1);
        drop(filled(&disk));
        disk.open(Path::new(PATH), false).unwrap().set_len(len).unwrap();
        let found = open(&disk).and_then(|found| scrub(&found));
        assert!(matches!(found, Err(Fault::Damaged(_))), "{len} bytes: {found:?}");
    }
}

#[test]
fn a_file_that_lost_any_eighth_of_its_length_is_damaged() {
    for eighths in 1..8 {
        let disk = FaultyDisk::new(1);
        drop(filled(&disk));
        let file = disk.open(Path::new(PATH), false).unwrap();
        file.set_len(file.len().unwrap() * eighths / 8).unwrap();
        let found = open(&disk).and_then(|found| scrub(&found));
        assert!(matches!(found, Err(Fault::Damaged(_))), "{eighths} eighths: {found:?}");
    }
}

#[test]
fn a_closed_or_dropped_file_writes_nothing() {
    let disk = FaultyDisk::new(1);
    let written = filled(&disk).0;
    let changes = disk.changes();
    written.file().close();
    assert_eq!(written.file().write([], &Label::default()).unwrap_err(), Fault::Closed);
    drop(written);
    assert_eq!(disk.changes(), changes);
    let opened = open(&disk).unwrap();
    let changes = disk.changes();
    drop(opened);
    assert_eq!(disk.changes(), changes);
}
