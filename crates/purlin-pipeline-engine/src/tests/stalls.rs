//! A stalled lane waits on disk, and the others continue.

use std::{io, path::Path};

use purlin_store::{
    Disk,
    disk::{DiskFile, DiskLock, FaultyDisk, LockError},
};

use super::*;
use crate::testing::Faults;

const COUNT: u32 = 6_000;
const IN_FLIGHT: usize = 200;

/// A pipeline with three lanes, of which the first waits for `faults`.
struct Stall {
    ends: Ends,
    faults: Arc<Faults>,
    run: TestRun,
}

impl Stall {
    fn start(fault: Fault, disk: Arc<dyn Disk>, spill_bytes: u64) -> Self {
        let (ends, faults) = (Ends::default(), Arc::new(Faults::default()));
        ends.push_lanes(0..COUNT, 3);
        faults.always(fault);
        let shared = Arc::clone(&faults);
        let pipeline = ends.checked(move |number| {
            let faults = Arc::clone(&shared);
            async move { if number % 3 == 0 { faults.apply(|| ()).await } else { Ok(()) } }
        });
        let pipeline = pipeline.in_flight(IN_FLIGHT).spill_bytes(spill_bytes);
        let run = TestRun::start_with_disk(&TestStore::default(), "test", pipeline, disk);
        Self { ends, faults, run }
    }

    async fn until_others_are_done(&self) -> Status {
        self.run.until(|status| status.counts.done >= u64::from(COUNT / 3 * 2)).await
    }

    async fn until_error(&self, cause: &str) -> Status {
        self.run.until(|status| status.error.as_ref().is_some_and(|it| it.contains(cause))).await
    }

    async fn resume(&self) {
        self.faults.clear();
        let status = self.ends.settle(&self.run).await;
        assert_eq!((status.spilled, status.in_flight, status.error), (0, 0, None));
        assert_eq!(
            (self.run.store().counts().done, self.run.store().holes()),
            (COUNT.into(), vec![])
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_stalled_lane_leaves_the_memory_to_the_others_and_resumes_in_order() {
    for fault in [Fault::Hang, Fault::Unavailable, Fault::Slow(5 * MILLI)] {
        let (stall, began) =
            (Stall::start(fault, FaultyDisk::new(0).mount(), u64::MAX), Instant::now());
        let status = stall.until_others_are_done().await;
        assert!(began.elapsed() < 50 * MILLI, "{:?}", began.elapsed());
        assert!(status.in_flight <= IN_FLIGHT && status.spilled > 1_700, "{status:?}");
        stall.resume().await;
        stall.ends.assert_each_lane_has(0..COUNT, 3);
    }
}

#[tokio::test(start_paused = true)]
async fn many_stalled_lanes_leave_the_memory_to_the_others() {
    let ends = Ends::default();
    ends.push_lanes(0..4_100, 41);
    let check = |number| {
        std::future::ready(if number % 41 > 0 { Err(Failure::unavailable("down")) } else { Ok(()) })
    };
    let run = TestRun::start(ends.checked(check).in_flight(1_000));
    run.until(|status| status.counts.done == 100).await;
}

#[tokio::test(start_paused = true)]
async fn a_lane_whose_own_sink_is_down_leaves_the_memory_to_the_others() {
    let (ends, down) = (Ends::default(), TestSink::default());
    ends.push_lanes(0..2_000, 2);
    down.faults().always(Fault::Unavailable);
    let odd = Route::sink("odd", down.clone()).size(10).when(|number: &u32| number % 2 == 1);
    let routes = [ends.route().when(|number| number % 2 == 0), odd];
    let run = TestRun::start(ends.flow().routes(routes).in_flight(100));
    run.until(|status| status.counts.done == 1_000).await;
    down.faults().clear();
    ends.settle(&run).await;
    assert_eq!(down.values::<u32>(), Vec::from_iter((1..2_000).step_by(2)));
}

#[tokio::test(start_paused = true)]
async fn other_lanes_continue_behind_a_long_row_of_a_stalled_lane() {
    let ends = Ends::default();
    ends.push_lanes(0..12_000, 1);
    ends.source.push(Message::new("12000").with_key("other"));
    let run = TestRun::start(ends.checked(hang_below(12_000)).in_flight(IN_FLIGHT));
    run.until(|status| status.counts.done == 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_source_with_one_lane_is_not_copied_to_disk() {
    let ends = Ends::default();
    ends.push(0..12_000);
    let run = TestRun::start(ends.checked(hang_below(12_000)).in_flight(IN_FLIGHT));
    sleep(20 * SECOND).await;
    assert!(run.status().await.spilled < 11_000);
}

fn hang_below(end: u32) -> impl Fn(u32) -> BoxFuture<'static, Result<(), Failure>> {
    move |number| Box::pin(pause(if number < end { 3_600 * SECOND } else { MILLI }))
}

#[tokio::test(start_paused = true)]
async fn a_slow_lane_frees_spill_space_before_it_has_caught_up() {
    let stall = Stall::start(Fault::Slow(5 * MILLI), FaultyDisk::new(0).mount(), 30_000);
    let read = stall.until_error("exceed limit").await.counts.read;
    let status = stall.run.until(|status| status.counts.read > read).await;
    assert!(status.spilled > 500, "{status:?}");
}

#[tokio::test(start_paused = true)]
async fn a_slow_sink_spills_nothing() {
    let (ends, disk) = (Ends::default(), FaultyDisk::new(0));
    ends.push_lanes(0..5_000, 3);
    ends.sink.faults().always(Fault::Slow(200 * MILLI));
    let pipeline = ends.flow().routes([ends.route().size(100)]).in_flight(2_000);
    ends.settle(&TestRun::start_with_disk(&TestStore::default(), "test", pipeline, disk.mount()))
        .await;
    assert_eq!(disk.changes(), 0);
}

#[tokio::test(start_paused = true)]
async fn reading_stops_visibly_at_the_limit_of_the_spill_files() {
    let stall = Stall::start(Fault::Hang, FaultyDisk::new(0).mount(), 20_000);
    let status = stall.until_error("exceed limit 20000 bytes").await;
    assert!(status.state == State::Blocked && status.counts.read < COUNT.into());
    stall.resume().await;
    stall.ends.assert_each_lane_has(0..COUNT, 3);
}

#[tokio::test(start_paused = true)]
async fn reading_stops_visibly_until_a_full_spill_disk_has_space() {
    let disk = FaultyDisk::new(0);
    disk.limit(100);
    let stall = Stall::start(Fault::Hang, disk.mount(), u64::MAX);
    let status = stall.until_error("cannot write the messages of a stalled lane").await;
    assert!(status.state == State::Blocked && status.spilled < 1_000);
    disk.limit(u64::MAX);
    stall.until_others_are_done().await;
    stall.resume().await;
    stall.ends.assert_each_lane_has(0..COUNT, 3);
}

/// A disk that never removes a file, so that a test can damage it.
#[derive(Debug)]
struct Keeping(FaultyDisk);

impl Disk for Keeping {
    fn open(&self, path: &Path, create: bool) -> io::Result<Box<dyn DiskFile>> {
        self.0.open(path, create)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.0.list(dir)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.create_dir(dir)
    }

    fn remove(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.sync_dir(dir)
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn DiskLock>, LockError> {
        self.0.lock(path)
    }
}

#[tokio::test(start_paused = true)]
async fn the_messages_of_a_damaged_spill_file_are_read_again_from_the_source() {
    let disk = FaultyDisk::new(0);
    let stall = Stall::start(Fault::Hang, Arc::new(Keeping(disk.clone())), u64::MAX);
    stall.until_others_are_done().await;
    let file = disk.open(Path::new("spill/pipeline_numbers.spill"), false).unwrap();
    file.write_all_at(b"damage", 20_000).unwrap();
    stall.resume().await;
    assert!(stall.run.store().counts().repeated > 0);
    let mut seen = std::collections::BTreeSet::new();
    let first = stall.ends.written().into_iter().filter(|it| it % 3 == 0 && seen.insert(*it));
    assert!(first.eq((0..COUNT).step_by(3)));
}
