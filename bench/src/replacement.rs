//! What a replaced machine costs: the latency while 200 groups move, and the speed of one large copy.
//!
//! The nodes are processes on loopback with TLS, and share one disk.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use minicbor::bytes::ByteVec;
use purlin::consensus::machine::QueryReply;
use purlin::consensus::{DiskMachine, Effects, Meta, OnDisk, Raft, Rows};
use purlin::coordination::{CoordinationCapability, catalogue::Autopilot};
use purlin::core::NodeName;
use purlin::{DevAuthority, Node};
use tokio::time::sleep;

use crate::case::{Case, LimitRow, Measurement, Readings, readings, reported};
use crate::deployment::Process;
use crate::failure::Failure;
use crate::harness::Harness;
use crate::machine::proc_file;
use crate::nodes::retry;
use crate::worker::{Arguments, Role, Timings, Worker, runtime};

pub(crate) const ROLES: &[(&str, Role)] = &[("replacement-node", node)];

const SHARDS: u32 = 200;
const WRITERS: u64 = 8;
/// The pause of each writer. Writers that saturate the machine would measure only its processors.
const WRITE_PAUSE: Duration = Duration::from_millis(10);
const AT_REST: Duration = Duration::from_secs(10);
const GROUP: &str = "large";
const ROW_BYTES: usize = 4_000;
const COMMAND_BYTES: usize = 250 * ROW_BYTES;
const TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) fn cases() -> Vec<Case> {
    const VOTER: &[LimitRow] = &[
        LimitRow { name: "replace-voter-p99", unit: "times at rest", limit: 2.0 },
        reported("replace-voter-time", "s"),
    ];
    const COPY: &[LimitRow] = &[
        LimitRow { name: "replace-copy-time", unit: "times cp and sync", limit: 2.0 },
        LimitRow { name: "replace-copy-memory", unit: "MB", limit: 256.0 },
        reported("replace-copy-speed", "MB/s"),
    ];
    let voter = Measurement {
        name: "replace-voter",
        about: "writes while the autopilot replaces a dead voter of 200 shards and of main",
        rows: VOTER,
        read: |harness, _| replace_voter(harness),
    };
    let copy = Measurement {
        name: "replace-copy",
        about: "a new member receives 2 GB of rows (600 MB with --quick): time for each byte, and peak memory",
        rows: COPY,
        // A group of up to 256 MB still has its whole log, and would send that instead.
        read: |harness, quick| copy(harness, if quick { 600 } else { 2_000 }),
    };
    vec![Case::Measurement(voter), Case::Measurement(copy)]
}

/// Starts the node `name` beside `others`. Also returns its data dir.
fn start(
    harness: &Harness,
    (cluster, voters): (&str, &str),
    name: &str,
    others: &[Process],
) -> Result<(Process, String), Failure> {
    let data = harness.new_folder(name)?;
    let mut arguments = vec![cluster, &data, name, voters];
    arguments.extend(others.iter().map(|node| node.ready.as_str()));
    Ok((harness.role("replacement-node", &arguments)?, data))
}

fn request(node: &mut Process, what: &str) -> Result<f64, Failure> {
    node.ask(what)?;
    node.expect("answer", TIMEOUT)?.parse().map_err(Failure::role("reading a number"))
}

fn replace_voter(harness: &Harness) -> Result<Readings, Failure> {
    let (folder, mut nodes) = (harness.new_folder("replacement")?, Vec::new());
    for name in ["n1", "n2", "n3"] {
        nodes.push(start(harness, (&folder, "n1,n2,n3"), name, &nodes)?.0);
    }
    request(&mut nodes[0], "create")?;
    let at_rest = request(&mut nodes[0], "write")?;
    nodes[2].kill()?;
    // The elections belong to the failure, which the row raft-failover measures.
    request(&mut nodes[0], "touch")?;
    let (_new, began) = (start(harness, (&folder, "n1,n2,n3"), "n4", &nodes[..2])?, Instant::now());
    let moving = request(&mut nodes[0], "write-while-n3-votes")?;
    Ok(readings([moving / at_rest, began.elapsed().as_secs_f64()]))
}

fn copy(harness: &Harness, megabytes: u32) -> Result<Readings, Failure> {
    let folder = harness.new_folder("replacement")?;
    let (mut old, data) = start(harness, (&folder, "n1"), "n1", &[])?;
    request(&mut old, &format!("fill {megabytes}"))?;
    let (mut new, _) = start(harness, (&folder, "n1"), "n2", std::slice::from_ref(&old))?;
    request(&mut new, "join")?;
    let speed = f64::from(megabytes) / request(&mut old, "add")?;
    let status = proc_file(new.id(), "status")?;
    let peak = status.lines().find_map(|line| {
        line.strip_prefix("VmHWM:")?.split_whitespace().next()?.parse::<f64>().ok()
    });
    let peak = peak.ok_or_else(|| Failure::Role("the kernel reports no peak memory".to_owned()))?;
    drop((old, new));
    let plain = plain_copy(&Path::new(&data).join("raft/snapshots"))
        .map_err(Failure::role("running cp and sync"))?;
    Ok(readings([plain / speed, peak * 1.024 / 1e3, speed]))
}

/// Copies the largest file in `dir`, and returns the megabytes per second.
pub(crate) fn plain_copy(dir: &Path) -> std::io::Result<f64> {
    let files =
        fs::read_dir(dir)?.flatten().filter_map(|it| Some((it.metadata().ok()?.len(), it.path())));
    let ((_, file), copy) = (files.max().ok_or(std::io::ErrorKind::NotFound)?, dir.join("copy"));
    Command::new("sync").status()?;
    let began = Instant::now();
    let is_done =
        Command::new("cp").arg("--reflink=never").args([&file, &copy]).status()?.success()
            && Command::new("sync").arg(&copy).status()?.success();
    // The file is sparse, so its length would overstate the speed.
    let bytes = std::os::unix::fs::MetadataExt::blocks(&fs::metadata(&copy)?) * 512;
    is_done
        .then(|| bytes as f64 / 1e6 / began.elapsed().as_secs_f64())
        .ok_or_else(|| std::io::Error::other("a command failed"))
}

/// Stores each command as rows under the index of its entry.
struct Blocks;

impl DiskMachine for Blocks {
    const NAME: &'static str = "blocks";
    const VERSION: u32 = 1;
    type Command = ByteVec;
    type Reply = ();

    fn apply(rows: &mut Rows, meta: &Meta, command: ByteVec, _: &mut Effects) {
        for (at, row) in (0_u16..).zip(command.chunks(ROW_BYTES)) {
            rows.put(&[&meta.index.to_be_bytes()[..], &at.to_be_bytes()].concat(), row);
        }
    }

    fn query(_: &Rows, _: &[u8]) -> Option<QueryReply> {
        None
    }
}

fn node(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let runtime = runtime()?;
    let _runtime_guard = runtime.enter();
    let authority = DevAuthority::in_dir(arguments.text(0)?)
        .map_err(Failure::role("making keys for the cluster"))?;
    let builder =
        Node::builder().data_dir(arguments.text(1)?).name(arguments.text(2)?).dev(&authority);
    let builder = builder.raft_voters(arguments.text(3)?.split(',')).join(arguments.rest(4));
    let node = runtime.block_on(builder.start()).map_err(Failure::role("starting a node"))?;
    worker.ready(&node.cluster_addr().to_string());
    while let Some(request) = worker.next_request() {
        let answer = runtime.block_on(answer(&node, &request));
        worker.answer(
            &answer.map_err(|error| Failure::Role(format!("{request}: {error}")))?.to_string(),
        );
    }
    Ok(())
}

/// Returns the p99 of the writes in seconds, or else the time that the request took.
async fn answer(node: &Node, request: &str) -> Result<f64, Box<dyn std::error::Error>> {
    let (raft, began) = (node.raft().ok_or("Raft is not enabled")?, Instant::now());
    let first = BTreeSet::from([NodeName::parse("n1")?]);
    match request.split_once(' ').unwrap_or((request, "")) {
        ("create", _) => {
            retry(async || node.shards().create("s", SHARDS).await.map(drop)).await?;
            let catalogue =
                node.host().get::<CoordinationCapability>()?.catalogue().ok_or("no catalogue")?;
            catalogue
                .set_autopilot(Some(&Autopilot {
                    dead_after: Duration::from_secs(3),
                    groups: BTreeSet::new(),
                }))
                .await?;
            // The leaders spread meanwhile.
            sleep(AT_REST).await;
        }
        ("touch", _) => {
            let store = node.shards().open("s").await?;
            for key in 0..5 * SHARDS {
                retry(async || store.put(&key.to_string(), "").await).await?;
            }
        }
        ("write", _) => return write(node, &|| began.elapsed() < AT_REST).await,
        ("write-while-n3-votes", _) => {
            let (is_moving, done) = (std::cell::Cell::new(true), wait_until_replaced(raft));
            let continues = || is_moving.get();
            return tokio::join!(write(node, &continues), async {
                done.await;
                is_moving.set(false)
            })
            .0;
        }
        ("fill", megabytes) => {
            let group = raft.group::<OnDisk<Blocks>>(GROUP, &first).await?;
            let mut rng = purlin::core::Rng::from_seed(1);
            let command = ByteVec::from(Vec::from_iter(
                (0..COMMAND_BYTES / 8).flat_map(|_| rng.next_u64().to_le_bytes()),
            ));
            for _ in 0..megabytes.parse::<u32>()? {
                group.command(&command, TIMEOUT).await?;
            }
        }
        ("join", _) => drop(raft.join::<OnDisk<Blocks>>(GROUP, &first).await?),
        ("add", _) => {
            let new = BTreeSet::from([NodeName::parse("n2")?]);
            retry(async || raft.set_members(GROUP, &first, &new, TIMEOUT).await).await?;
            while raft.status_of(GROUP).is_none_or(|it| it.followers.iter().all(|it| it.lag > 0)) {
                sleep(Duration::from_millis(20)).await;
            }
        }
        _ => return Err("unknown request".into()),
    }
    Ok(began.elapsed().as_secs_f64())
}

async fn wait_until_replaced(raft: &Raft) {
    while raft.statuses().iter().any(|it| it.voters.iter().any(|voter| voter.as_str() == "n3")) {
        sleep(Duration::from_secs(1)).await;
    }
}

async fn write(
    node: &Node,
    continues: &dyn Fn() -> bool,
) -> Result<f64, Box<dyn std::error::Error>> {
    let store = &node.shards().open("s").await?;
    let writer = async |writer: u64| {
        let mut times = Vec::new();
        while continues() {
            let (key, began) = (format!("{writer}/{}", times.len() % 1_000), Instant::now());
            retry(async || store.put(&key, vec![0; 256]).await).await?;
            times.push(began.elapsed());
            sleep(WRITE_PAUSE).await;
        }
        Ok::<_, Box<dyn std::error::Error>>(times)
    };
    let times =
        join_all((0..WRITERS).map(writer)).await.into_iter().collect::<Result<Vec<_>, _>>()?;
    Ok(Timings(times.concat()).quantiles()[1].as_secs_f64())
}
