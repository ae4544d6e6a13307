//! Compares the log that a node's Raft groups share with a bare write and `fdatasync`.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Instant;

use bytes::Bytes;
use purlin::store::{AppendError, GroupId, GroupLog, RealDisk, SharedLog, SharedLogConfig};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use crate::case::{Bar, Case, Comparison, Contender, RowSpec, Unit};
use crate::deployment::Deployment;
use crate::failure::Failure;
use crate::harness::Harness;
use crate::worker::{Arguments, Role, Timings, Worker, run_round, runtime};

/// The subprocess roles of the log benchmarks.
pub(crate) const ROLES: &[(&str, Role)] = &[("log-append", append), ("log-bare", bare)];

/// The size of an appended entry, typical of a small command.
const ENTRY_BYTES: usize = 256;

/// The size of an entry in the log, including headers. The baseline writes the same amount.
const RECORD_BYTES: usize = 304;

/// The size of the baseline's file. Writes wrap around at its end.
const FILE_BYTES: u64 = 16 << 20;

/// A group purges its oldest entries every `KEPT` appends, as it would after a snapshot.
const KEPT: u64 = 4_096;

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::Comparison(Comparison {
            name: "log-append",
            about: "one writer appends 256 B to the shared log and waits until it is on disk",
            contenders: &[
                Contender { name: "ours", needs: &[], start: |harness| ours(harness, "1") },
                Contender { name: "write+fdatasync", needs: &[], start: floor },
            ],
            rows: &[RowSpec {
                name: "log-append-1",
                unit: Unit::Micros,
                peers: &["write+fdatasync"],
                bar: Bar::AtMost(1.75),
            }],
        }),
        Case::Comparison(Comparison {
            name: "log-append-many",
            about: "64 writers of 64 groups append 256 B to the shared log and each waits until its own is on disk",
            contenders: &[
                Contender { name: "ours", needs: &[], start: |harness| ours(harness, "64") },
                Contender { name: "write+fdatasync", needs: &[], start: floor },
            ],
            rows: &[RowSpec {
                name: "log-append-64",
                unit: Unit::PerSecond("appends", 1),
                peers: &["write+fdatasync"],
                bar: Bar::AtLeast(8.0),
            }],
        }),
    ]
}

fn ours(harness: &Harness, writers: &str) -> Result<Deployment, Failure> {
    let folder = harness.new_folder("log")?;
    harness.role("log-append", &[&folder, writers]).map(Deployment::with_driver)
}

pub(crate) fn floor(harness: &Harness) -> Result<Deployment, Failure> {
    let folder = harness.new_folder("bare")?;
    harness.role("log-bare", &[&folder]).map(Deployment::with_driver)
}

/// Appends one entry and waits until it is durable, as a group does to commit a command.
async fn durable(group: &GroupLog, entry: &Bytes) -> Result<(), AppendError> {
    let next = group.bounds().end;
    let (sender, done) = oneshot::channel();
    group.append(vec![(next, entry.clone())], move |result| drop(sender.send(result)));
    done.await.unwrap_or(Err(AppendError::Closed))?;
    if next % KEPT == KEPT - 1 {
        group.purge_through(next - KEPT / 2, Bytes::new(), drop);
    }
    Ok(())
}

fn append(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let (folder, writers) = (arguments.text(0)?, arguments.number(1)?);
    let runtime = runtime()?;
    let log = SharedLog::open(RealDisk::shared(), Path::new(folder), SharedLogConfig::default())
        .map_err(Failure::role("opening the log"))?;
    worker.ready("");
    while let Some(appends) = worker.next_round() {
        let log = log.clone();
        let round = async move {
            let mut tasks = JoinSet::new();
            for writer in 0..writers {
                let group = log.group(GroupId(writer));
                let share = appends / writers + u64::from(writer < appends % writers);
                tasks.spawn(async move {
                    let entry = Bytes::from(vec![7; ENTRY_BYTES]);
                    for _ in 0..share {
                        durable(&group, &entry).await?;
                    }
                    Ok::<_, AppendError>(share)
                });
            }
            let mut done = 0;
            while let Some(share) = tasks.join_next().await {
                done += share.unwrap_or(Err(AppendError::Closed))?;
            }
            Ok::<_, AppendError>(done)
        };
        worker.done(run_round(&runtime, round)?);
    }
    Ok(())
}

/// Runs the baseline: writes and syncs preallocated blocks, which costs only the system calls and
/// the disk.
fn bare(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let path = Path::new(arguments.text(0)?).join("bare");
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(true)
        .open(&path)
        .map_err(Failure::os("making a file"))?;
    let write = |bytes: &[u8], offset: u64| {
        file.write_all_at(bytes, offset).and_then(|()| file.sync_data())
    };
    let zeros = vec![0; 1 << 20];
    for offset in (0..FILE_BYTES).step_by(zeros.len()) {
        write(&zeros, offset).map_err(Failure::os("filling a file"))?;
    }
    let record = [7; RECORD_BYTES];
    let mut offset = 0;
    worker.ready("");
    worker.timed_rounds(|appends| {
        let mut timings = Timings::default();
        for _ in 0..appends {
            if offset + RECORD_BYTES as u64 > FILE_BYTES {
                offset = 0;
            }
            let began = Instant::now();
            write(&record, offset).map_err(Failure::os("writing"))?;
            timings.0.push(began.elapsed());
            offset += RECORD_BYTES as u64;
        }
        Ok(timings)
    })
}
