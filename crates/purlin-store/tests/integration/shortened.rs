//! Tests logs whose end is missing, as after an interrupted copy.
#![expect(clippy::unwrap_used, reason = "a test that cannot build its input should fail loudly")]

use purlin_store::{
    Disk as _, FaultyDisk, Log, LogConfig, Lsn, OpenError,
    disk::{self, CrashStyle},
};

const SEGMENT: &str = "/log/00000000000000000001.seg";
const FLUSHED: &str = "/log/flushed";
/// The segment's header and three records.
const WRITTEN: u64 = 24 + 3 * 40;

fn open(disk: &FaultyDisk) -> Result<Log, OpenError> {
    let config = LogConfig { segment_bytes: 400, ..LogConfig::default() };
    Log::open(disk.mount(), "/log".as_ref(), config, |_, _| ()).map(|(log, _)| log)
}

/// Returns the disk of a process that was killed after three appends.
async fn killed() -> FaultyDisk {
    let disk = FaultyDisk::new(1);
    let log = open(&disk).unwrap();
    for _ in 0..3 {
        log.append(vec![7; 16]).await.unwrap();
    }
    disk.crash(CrashStyle::Killed);
    disk
}

fn cut(disk: &FaultyDisk, path: &str, len: u64) {
    disk.open(path.as_ref(), false).unwrap().set_len(len).unwrap();
}

/// Also checks that a refusal leaves the segment as it was.
fn is_refused(disk: &FaultyDisk) -> bool {
    let before = disk::read(disk, SEGMENT.as_ref()).unwrap();
    let Err(error) = open(disk) else { return false };
    assert!(matches!(error, OpenError::Shortened { .. }), "{error}");
    assert_eq!(disk::read(disk, SEGMENT.as_ref()).unwrap(), before);
    true
}

#[tokio::test]
async fn a_log_is_refused_exactly_if_a_cut_has_removed_part_of_a_record() {
    for len in 0..WRITTEN + 30 {
        let disk = killed().await;
        cut(&disk, SEGMENT, len);
        assert_eq!(is_refused(&disk), len < WRITTEN, "{len} bytes");
    }
}

#[tokio::test]
async fn a_log_without_its_last_segment_is_refused() {
    let disk = killed().await;
    disk.remove(SEGMENT.as_ref()).unwrap();
    assert!(is_refused(&disk));
}

#[tokio::test]
async fn a_log_whose_files_are_all_empty_is_refused() {
    let disk = killed().await;
    cut(&disk, SEGMENT, 0);
    cut(&disk, FLUSHED, 0);
    assert!(is_refused(&disk));
}

#[tokio::test]
async fn a_damaged_last_record_is_not_taken_for_a_torn_write() {
    let disk = killed().await;
    disk.flip_bit(SEGMENT.as_ref(), 140, 1);
    assert!(is_refused(&disk));
}

#[tokio::test]
async fn a_copy_that_ended_inside_a_record_is_refused_without_the_file_flushed() {
    let disk = killed().await;
    disk.remove(FLUSHED.as_ref()).unwrap();
    cut(&disk, SEGMENT, WRITTEN - 5);
    assert!(is_refused(&disk));
}

#[tokio::test]
async fn the_log_of_an_earlier_release_is_guarded_after_its_first_open() {
    let disk = killed().await;
    disk.remove(FLUSHED.as_ref()).unwrap();
    assert!(!is_refused(&disk));
    cut(&disk, SEGMENT, WRITTEN - 40);
    assert!(is_refused(&disk));
}

#[tokio::test]
async fn damage_to_the_file_flushed_alone_refuses_nothing() {
    for at in 0..30 {
        let disk = killed().await;
        disk.flip_bit(FLUSHED.as_ref(), at, 2);
        assert!(!is_refused(&disk), "byte {at}");
        cut(&disk, FLUSHED, at as u64);
        assert!(!is_refused(&disk), "{at} bytes");
    }
}

#[tokio::test]
async fn a_log_continues_once_the_operator_has_accepted_its_loss() {
    let disk = killed().await;
    cut(&disk, SEGMENT, WRITTEN - 5);
    disk::replace(&disk, FLUSHED.as_ref(), b"0\r\n").unwrap();
    assert_eq!(open(&disk).unwrap().append(vec![1]).await.unwrap(), Lsn(3));
    assert_eq!(open(&disk).unwrap().next(), Lsn(4));
}

#[tokio::test]
async fn the_file_flushed_keeps_format_1() {
    let text = disk::read(&killed().await, FLUSHED.as_ref()).unwrap().unwrap();
    assert_eq!(String::from_utf8(text).unwrap(), "00000000000000000003 5f8bfc5c\n");
}
