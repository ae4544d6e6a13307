//! Benchmarks of the event store.
//!
//! Purlin runs as a full node that is the only voter, and acknowledges an append when it is on disk.
//! Every event has 200 bytes of data. A comparison with a baseline uses the HTTP API from another
//! process, unless its name says `library`. The other cases use the library.
//!
//! [`appender`] is the workload that the baselines share, [`node`] is the measured process, [`loads`]
//! runs inside it, and [`http`] is its client.

pub(crate) mod appender;
mod http;
mod loads;
mod node;

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use self::appender::DATA_BYTES;
use self::node::VOTER;
use crate::case::{
    Case, Comparison, Contender, LimitRow, Measurement, Readings, Unit, contender, rate, readings,
    reported,
};
use crate::deployment::{Deployment, Process};
use crate::failure::Failure;
use crate::harness::Harness;
use crate::machine::PYTHON;
use crate::peers::{postgres_events, umadb};
use crate::stats::Median;
use crate::worker::Role;

/// The subprocess roles of the event benchmarks.
pub(crate) const ROLES: &[(&str, Role)] = &[
    ("events-library", node::library),
    ("events-server", node::server),
    ("events-client", http::client),
    ("events-node", node::measured),
];

const APPENDS: Unit = Unit::PerSecond("appends", 1);
const UMADB: &[&str] = &["umadb", "umadb tuned"];
/// The most events in one request to a node, which must end within the timeout of a round.
const STEP: u64 = 250_000;
/// A new member has caught up when it lags by less than this time.
const LAG_MAX: Duration = Duration::from_millis(250);
const JOIN_TIMEOUT: Duration = Duration::from_secs(600);

const COMPARISONS: [Comparison; 6] = [
    Comparison {
        name: "events-append-1",
        about: "one client appends one event at a time over HTTP, unless its tag has a newer event; UmaDB uses gRPC",
        contenders: &[
            contender("ours", |harness| over_http(harness, "tag", 1)),
            default_umadb::<1>(),
            tuned_umadb::<1>(),
        ],
        rows: &[rate("events-append-1", APPENDS, UMADB, 1.5)],
    },
    Comparison {
        name: "events-append-64",
        about: "events-append-1 with 64 clients, each with its own tag",
        contenders: &[
            contender("ours", |harness| over_http(harness, "tag", 64)),
            default_umadb::<64>(),
            tuned_umadb::<64>(),
        ],
        rows: &[rate("events-append-64", APPENDS, UMADB, 1.5)],
    },
    Comparison {
        name: "events-append-postgres",
        about: "64 clients append one event at a time over HTTP, each to its own stream with an expected version",
        contenders: &[
            contender("ours", |harness| over_http(harness, "version", 64)),
            contender("postgres", |harness| postgres_events::start(harness, 64)),
        ],
        rows: &[rate("events-append-postgres", APPENDS, &["postgres"], 5.0)],
    },
    Comparison {
        name: "events-library-1",
        about: "events-append-1 with Purlin's client as a task of the node",
        contenders: &[
            contender("ours", |harness| in_process(harness, "tag", 1)),
            default_umadb::<1>(),
            tuned_umadb::<1>(),
        ],
        rows: &[rate("events-library-1", APPENDS, UMADB, 1.5)],
    },
    Comparison {
        name: "events-library-64",
        about: "events-append-64 with Purlin's clients as tasks of the node",
        contenders: &[
            contender("ours", |harness| in_process(harness, "tag", 64)),
            default_umadb::<64>(),
            tuned_umadb::<64>(),
        ],
        rows: &[rate("events-library-64", APPENDS, UMADB, 1.5)],
    },
    Comparison {
        name: "events-library-postgres",
        about: "events-append-postgres with Purlin's clients as tasks of the node",
        contenders: &[
            contender("ours", |harness| in_process(harness, "version", 64)),
            contender("postgres", |harness| postgres_events::start(harness, 64)),
        ],
        rows: &[rate("events-library-postgres", APPENDS, &["postgres"], 5.0)],
    },
];

// A limit is an upper bound, so the target of a rate is on the time per event.
const MEASUREMENTS: [Measurement; 5] = [
    Measurement {
        name: "events-batched",
        about: "8 clients append a million events (200,000 with --quick) in batches of 100, each with one stream and one tag out of 100,000; then one reader reads all of them",
        rows: &[
            reported("events-batched-append", "events/s"),
            LimitRow { name: "events-batched-append-time", unit: "ns/event", limit: 6_666.0 },
            reported("events-batched-read", "events/s"),
            LimitRow { name: "events-batched-read-time", unit: "ns/event", limit: 1_000.0 },
        ],
        read: batched,
    },
    Measurement {
        name: "events-growth",
        about: "the appends of events-batched up to 30 million events (2 million with --quick; needs 12 GB of disk without it): time of the last million against the second, peak private memory, time from a start after SIGKILL until an append, and allocated bytes of the data directory",
        rows: &[
            reported("events-growth-early", "events/s"),
            reported("events-growth-late", "events/s"),
            LimitRow { name: "events-growth-time", unit: "x early", limit: 1.0 / 0.8 },
            LimitRow { name: "events-growth-memory", unit: "MB", limit: 256.0 },
            LimitRow { name: "events-growth-restart", unit: "s", limit: 2.0 },
            LimitRow { name: "events-growth-disk", unit: "x payload", limit: 2.0 },
        ],
        read: growth,
    },
    Measurement {
        name: "events-subscriber",
        about: "10,000 appends of one event per second: time from when an append is due until a follower has it, and until the consumer of a persistent subscription has it",
        rows: &[
            LimitRow { name: "events-subscriber-p99", unit: "ms", limit: 5.0 },
            reported("events-subscriber-persistent-p99", "ms"),
        ],
        read: subscriber,
    },
    Measurement {
        name: "events-aggregate",
        about: "median time to load an aggregate whose 1,000 events lie among 100,000 others: from all of them, and from a snapshot and the last 100",
        rows: &[
            LimitRow { name: "events-aggregate-replay", unit: "ms", limit: 1.0 },
            LimitRow { name: "events-aggregate-snapshot", unit: "ms", limit: 1.0 },
        ],
        read: aggregate,
    },
    Measurement {
        name: "events-join",
        about: "a new member receives 2 GB of event data (100 MB with --quick) while the leader is sent 10,000 events/s: time until it has caught up, the rate that the leader kept, and peak private memory",
        rows: &[
            reported("events-join-time", "s"),
            reported("events-join-writes", "events/s"),
            LimitRow { name: "events-join-leader-memory", unit: "MB", limit: 256.0 },
            LimitRow { name: "events-join-member-memory", unit: "MB", limit: 256.0 },
        ],
        read: join,
    },
];

pub(crate) fn cases() -> Vec<Case> {
    let comparisons = COMPARISONS.into_iter().map(Case::Comparison);
    comparisons.chain(MEASUREMENTS.map(Case::Measurement)).collect()
}

const fn default_umadb<const CLIENTS: u64>() -> Contender {
    Contender { name: UMADB[0], needs: &[PYTHON], start: |it| umadb::start(it, &[], CLIENTS) }
}

const fn tuned_umadb<const CLIENTS: u64>() -> Contender {
    let start = |harness: &Harness| umadb::start(harness, umadb::TUNED, CLIENTS);
    Contender { name: UMADB[1], needs: &[PYTHON], start }
}

fn over_http(harness: &Harness, condition: &str, clients: u64) -> Result<Deployment, Failure> {
    let server = harness.role("events-server", &[&harness.new_folder("events")?, VOTER])?;
    let client =
        harness.role("events-client", &[&server.ready, condition, &clients.to_string()])?;
    Ok(Deployment::with_driver(client).passive(server))
}

fn in_process(harness: &Harness, condition: &str, clients: u64) -> Result<Deployment, Failure> {
    let (folder, clients) = (harness.new_folder("events")?, clients.to_string());
    let node = harness.role("events-library", &[&folder, VOTER, condition, &clients])?;
    Ok(Deployment::with_driver(node))
}

fn batched(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let (folder, events) = (harness.temporary_folder()?, if quick { 200_000 } else { 1_000_000 });
    let mut node = start_voter(harness, folder.path())?;
    let append = append(&mut node, events)?;
    let reads = (0..5).map(|_| ask(&mut node, &format!("read {events}")));
    let read = Median::of(&reads.collect::<Result<Vec<_>, _>>()?).value;
    let [append, read] = [append, read].map(|seconds| seconds / events as f64);
    Ok(readings([1.0 / append, append * 1e9, 1.0 / read, read * 1e9]))
}

fn growth(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let (window, events) = if quick { (250_000, 2_000_000) } else { (1_000_000, 30_000_000) };
    let folder = harness.temporary_folder()?;
    let mut node = start_voter(harness, folder.path())?;
    append(&mut node, window)?;
    let early = window as f64 / append(&mut node, window)?;
    append(&mut node, events - 3 * window)?;
    let late = window as f64 / append(&mut node, window)?;
    let (head, memory) = (ask(&mut node, "head")?, ask(&mut node, "memory")?);
    node.kill()?;
    let disk = allocated_bytes(folder.path()).map_err(Failure::os("measuring the directory"))?;

    let began = Instant::now();
    let mut node = start_voter(harness, folder.path())?;
    let kept = ask(&mut node, "head")?;
    append(&mut node, loads::BATCH)?;
    let restart = began.elapsed().as_secs_f64();
    if kept != head {
        return Err(Failure::Role(format!("the head was {head}, and is {kept} after the restart")));
    }
    let memory = memory.max(ask(&mut node, "memory")?);
    let payload = events as f64 * DATA_BYTES as f64;
    Ok(readings([early, late, early / late, memory, restart, disk as f64 / payload]))
}

fn subscriber(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let (folder, milliseconds) = (harness.temporary_folder()?, if quick { 2_000 } else { 20_000 });
    let mut node = start_voter(harness, folder.path())?;
    // Warm up.
    ask(&mut node, "follow 200")?;
    let follow = ask(&mut node, &format!("follow {milliseconds}"))?;
    Ok(readings([follow * 1e3, ask(&mut node, &format!("consume {milliseconds}"))? * 1e3]))
}

fn aggregate(harness: &Harness, _quick: bool) -> Result<Readings, Failure> {
    let folder = harness.temporary_folder()?;
    let mut node = start_voter(harness, folder.path())?;
    Ok(readings([ask(&mut node, "replay")? * 1e3, ask(&mut node, "restore")? * 1e3]))
}

fn join(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let (folder, bytes) =
        (harness.temporary_folder()?, if quick { 100_000_000 } else { 2_000_000_000 });
    let mut leader = start_voter(harness, folder.path())?;
    append(&mut leader, bytes / DATA_BYTES as u64)?;
    let path = folder.path().display().to_string();
    let mut member = harness.role("events-node", &[&path, "n2", &leader.ready])?;
    // Forget the peak of the appends so far.
    ask(&mut leader, "memory")?;
    ask(&mut leader, "write")?;
    ask(&mut leader, "add n2")?;
    let (began, first) = (Instant::now(), ask(&mut leader, "head")?);
    loop {
        let applied = ask(&mut leader, "applied")?;
        std::thread::sleep(LAG_MAX);
        let received = ask(&mut member, "applied")?;
        if received >= applied {
            break;
        }
        if began.elapsed() > JOIN_TIMEOUT {
            let progress = format!("{received} of {applied} entries after {JOIN_TIMEOUT:?}");
            return Err(Failure::Role(format!("the new member has applied {progress}")));
        }
    }
    let seconds = began.elapsed().as_secs_f64();
    let writes = (ask(&mut leader, "head")? - first) / seconds;
    Ok(readings([seconds, writes, ask(&mut leader, "memory")?, ask(&mut member, "memory")?]))
}

/// Starts the voter and waits until its scope answers.
fn start_voter(harness: &Harness, folder: &Path) -> Result<Process, Failure> {
    let mut node = harness.role("events-node", &[&folder.display().to_string(), VOTER])?;
    ask(&mut node, "head")?;
    Ok(node)
}

fn ask(node: &mut Process, request: &str) -> Result<f64, Failure> {
    node.request(request)?.parse().map_err(Failure::role("reading a number"))
}

/// Appends `events` events in batches, and returns the seconds that it took.
fn append(node: &mut Process, events: u64) -> Result<f64, Failure> {
    let steps = (0..events.div_ceil(STEP)).map(|step| STEP.min(events - step * STEP));
    steps.map(|events| ask(node, &format!("append {events}"))).sum()
}

/// Returns the disk space of `path` and everything below it. Holes in files do not count.
fn allocated_bytes(path: &Path) -> std::io::Result<u64> {
    let metadata = path.symlink_metadata()?;
    let mut bytes = metadata.blocks() * 512;
    if metadata.is_dir() {
        for entry in path.read_dir()? {
            bytes += allocated_bytes(&entry?.path())?;
        }
    }
    Ok(bytes)
}
