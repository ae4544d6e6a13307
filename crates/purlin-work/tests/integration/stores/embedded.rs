//! The embedded store on a disk with injected faults.

use std::{path::Path, sync::Arc, time::Duration};

use futures_util::future::join;
use purlin_core::Rng;
use purlin_store::{
    FaultyDisk, Log, LogConfig, Lsn, RealDisk,
    disk::{self, CrashStyle},
    record,
};
use purlin_work::{
    conformance,
    store::{EmbeddedConfig, EmbeddedStore, Store, StoreError},
    testing::TestClock,
};
use tokio::time::sleep;

use super::{add, numbers};

const SNAPSHOT: &str = "/work/snapshot";

fn config(dir: &Path) -> EmbeddedConfig {
    let mut config = EmbeddedConfig::new(dir);
    config.snapshot_every_bytes = 1_000;
    config
}

pub(super) async fn open(disk: &FaultyDisk) -> Result<EmbeddedStore, StoreError> {
    EmbeddedStore::open(config("/work".as_ref()), disk.mount(), Arc::new(TestClock::new())).await
}

async fn disk_with_jobs(count: u64) -> FaultyDisk {
    let disk = FaultyDisk::new(1);
    let store = open(&disk).await.unwrap();
    for number in 0..count {
        add(&store, number).await.unwrap();
    }
    store.close().await;
    disk
}

async fn assert_refused(disk: &FaultyDisk, cause: &str) {
    let error = open(disk).await.unwrap_err();
    assert!(matches!(&error, StoreError::Unusable(why) if why.contains(cause)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn the_embedded_store_conforms() {
    let disk = FaultyDisk::new(1);
    disk.slow_down(Duration::from_millis(2));
    let report = conformance::run(async || {
        disk.crash(CrashStyle::Lost);
        let store: Arc<dyn Store> = Arc::new(open(&disk).await.unwrap());
        [store.clone(), store]
    });
    assert_eq!(report.await.failed, []);
}

#[tokio::test(start_paused = true)]
async fn a_batch_is_invisible_until_it_is_flushed() {
    let disk = FaultyDisk::new(1);
    disk.slow_down(Duration::from_secs(2));
    let store = open(&disk).await.unwrap();
    tokio::select! {
        biased;
        _ = add(&store, 7) => panic!("acknowledged before the flush"),
        () = sleep(Duration::from_secs(1)) => assert!(numbers(&store).await.is_empty()),
    }
    sleep(Duration::from_secs(2)).await;
    assert_eq!(numbers(&store).await, [7]);
}

#[tokio::test(start_paused = true)]
async fn torn_writes_lose_no_acknowledged_job() {
    let mut torn = 0;
    for seed in 0..purlin_fixtures::simulation::seed_count(4) {
        let (disk, mut rng) = (FaultyDisk::new(seed), Rng::from_seed(seed));
        disk.slow_down(Duration::from_millis(2));
        let mut next = 0;
        for _ in 0..12 {
            let store = open(&disk).await.unwrap();
            let found = numbers(&store).await;
            // The batch that the crash interrupted may have survived.
            next += u64::from(found.len() as u64 > next);
            assert_eq!(found, Vec::from_iter(0..next), "seed {seed}");
            let write = async {
                while add(&store, next).await.is_ok() {
                    next += 1;
                }
            };
            let crash = async {
                sleep(rng.jitter(Duration::from_millis(80))).await;
                disk.crash(CrashStyle::Torn);
            };
            join(write, crash).await;
        }
        torn += disk.faults().writes_torn;
    }
    assert!(torn > 0);
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_refuses_commands_until_space_is_freed() {
    let disk = disk_with_jobs(100).await;
    let store = open(&disk).await.unwrap();
    disk.limit(disk.bytes() + 3_000);
    let mut next = 100;
    while add(&store, next).await.is_ok() {
        next += 1;
    }
    assert!(matches!(add(&store, next).await, Err(StoreError::Unavailable(_))));
    assert_eq!(numbers(&store).await, Vec::from_iter(0..next));
    disk.limit(u64::MAX);
    add(&store, next).await.unwrap();
    disk.crash(CrashStyle::Lost);
    assert_eq!(numbers(&open(&disk).await.unwrap()).await, Vec::from_iter(0..=next));
}

#[tokio::test(start_paused = true)]
async fn a_failed_flush_is_unknown_and_stops_further_commands() {
    let disk = disk_with_jobs(1).await;
    let store = open(&disk).await.unwrap();
    disk.fail_syncs(1);
    assert!(matches!(add(&store, 1).await, Err(StoreError::Unknown(_))));
    assert!(matches!(add(&store, 2).await, Err(StoreError::Unusable(_))));
    assert_eq!(numbers(&store).await, [0]);
}

#[tokio::test(start_paused = true)]
async fn snapshots_bound_the_log() {
    let disk = FaultyDisk::new(1);
    let store = open(&disk).await.unwrap();
    for _ in 0..1_000 {
        store.execute(&[purlin_work::engine::Command::Tick]).await.unwrap();
    }
    assert!(disk.bytes() < 10_000, "{}", disk.bytes());
}

#[tokio::test(start_paused = true)]
async fn a_damaged_or_missing_snapshot_is_refused() {
    let disk = disk_with_jobs(150).await;
    disk.flip_bit(SNAPSHOT.as_ref(), 60, 3);
    assert_refused(&disk, "damaged at byte 32").await;
    disk.mount().open(SNAPSHOT.as_ref(), false).unwrap().set_len(32).unwrap();
    assert_refused(&disk, "damaged at byte 32").await;
    disk.mount().remove(SNAPSHOT.as_ref()).unwrap();
    assert_refused(&disk, "a file is missing").await;
}

#[tokio::test(start_paused = true)]
async fn a_log_that_was_cut_short_is_refused() {
    let disk = disk_with_jobs(3).await;
    let segment = format!("/work/{:020}.seg", 1);
    disk.mount().open(segment.as_ref(), false).unwrap().set_len(0).unwrap();
    assert_refused(&disk, "it ends at record 0, but had at least 3").await;
    disk::replace(&*disk.mount(), "/work/flushed".as_ref(), b"0\n").unwrap();
    assert!(numbers(&open(&disk).await.unwrap()).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn files_that_are_damaged_while_the_store_runs_are_rewritten_within_a_day() {
    let disk = disk_with_jobs(50).await;
    let store = open(&disk).await.unwrap();
    let files = disk.mount().list("/work".as_ref()).unwrap();
    for name in files.iter().filter(|name| *name != "lock") {
        disk.flip_bit(&Path::new("/work").join(name), 9, 1);
    }
    sleep(Duration::from_secs(24 * 3_600)).await;
    store.close().await;
    assert_eq!(numbers(&open(&disk).await.unwrap()).await.len(), 50);
}

#[tokio::test(start_paused = true)]
async fn data_of_a_newer_release_is_refused() {
    let disk = disk_with_jobs(1).await;
    let log = Log::open(disk.mount(), "/work".as_ref(), LogConfig::default(), |_, _| ());
    log.unwrap().0.append([&[1, 99][..], &[0; 20]].concat()).await.unwrap();
    assert_refused(&disk, "batch 2 of the job log: it has engine version 99").await;
    let mut snapshot = Vec::new();
    record::append(&mut snapshot, Lsn(1), Lsn(1), &[2, 1, 0, 0, 0]);
    disk::replace(&*disk.mount(), SNAPSHOT.as_ref(), &snapshot).unwrap();
    assert_refused(&disk, "format 2, and this release reads 1: start a newer release").await;
}

#[tokio::test(start_paused = true)]
async fn a_directory_serves_one_store_at_a_time() {
    let disk = FaultyDisk::new(1);
    let first = open(&disk).await.unwrap();
    assert_refused(&disk, "locked").await;
    first.close().await;
    open(&disk).await.unwrap();
}

#[tokio::test]
async fn a_directory_of_format_1_opens_and_continues() {
    let dir = tempfile::tempdir().unwrap();
    let stored = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/stored/embedded-1");
    for file in std::fs::read_dir(stored).unwrap().map(Result::unwrap) {
        std::fs::copy(file.path(), dir.path().join(file.file_name())).unwrap();
    }
    for count in [20, 40] {
        let clock = Arc::new(TestClock::new());
        let store = EmbeddedStore::open(config(dir.path()), RealDisk::shared(), clock);
        let store = store.await.unwrap();
        assert_eq!(numbers(&store).await, Vec::from_iter(0..count));
        for number in count..count + 20 {
            add(&store, number).await.unwrap();
        }
        store.close().await;
    }
}
