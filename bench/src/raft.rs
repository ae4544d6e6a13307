//! Raft benchmarks: write and read performance, failover time, and the cost of idle groups.
//!
//! Three nodes run as OS processes on loopback with TLS on. Every write is flushed to disk on a
//! majority before it is acknowledged. Purlin's clients are tasks on the leader's node, and ra's
//! clients are processes on the leader's node. etcd's clients connect to its leader.

use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use minicbor::bytes::ByteVec;
use purlin::consensus::snapshot::{SnapshotError, SnapshotReader, SnapshotWriter};
use purlin::consensus::{Effects, Group, Machine, Meta, Role as RaftRole};
use purlin::coordination::client::LockOptions;
use purlin::core::NodeName;
use purlin::net::{Direction, FaultRule};
use purlin::{DevAuthority, Node};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use crate::case::{
    Bar, Case, Comparison, Contender, LimitRow, Measurement, Readings, RowSpec, Unit,
};
use crate::deployment::{Deployment, Process};
use crate::failure::Failure;
use crate::harness::Harness;
use crate::idle::resident_megabytes;
use crate::machine::{ERL, ETCD, RABBITMQ, processor_seconds};
use crate::peers::{erlang, etcd};
use crate::stats::Median;
use crate::worker::{Arguments, Role, Timings, Worker, run_timed_round, runtime};

/// The subprocess roles of the Raft benchmarks.
pub(crate) const ROLES: &[(&str, Role)] = &[("raft-node", node)];

/// The payload size of a command.
const VALUE_BYTES: usize = 256;
/// The number of pipelined commands in flight. The baselines use the same number.
const IN_FLIGHT: usize = 512;
/// The maximum number of values in the state machine, and so in its snapshots.
const KEPT: usize = 10_000;
/// The timeout for every wait. A row that exceeds it counts as not measured.
const TIMEOUT: Duration = Duration::from_secs(50);
/// The state machine stores only values that start with this byte.
const KEEP: u8 = 1;
const VOTERS: [&str; 3] = ["n1", "n2", "n3"];
const GROUP: &str = "bench";

const RA: &str = "ra";
const ETCD_3: &str = "etcd";

/// Defines a comparison between three-node clusters of Purlin, ra and etcd. Each row has its own
/// target.
macro_rules! comparison {
    ($name:literal, $about:literal, $work:literal, $clients:literal, $rows:expr) => {
        Case::Comparison(Comparison {
            name: $name,
            about: $about,
            contenders: &[
                Contender { name: "ours", needs: &[], start: |w| ours(w, $work, $clients) },
                Contender {
                    name: RA,
                    needs: &[ERL, RABBITMQ],
                    start: |w| match $work {
                        "pipeline" => erlang::ra(w, $work, 1),
                        _ => erlang::ra(w, $work, $clients),
                    },
                },
                Contender {
                    name: ETCD_3,
                    needs: &[ETCD],
                    start: |w| match $work {
                        "read" => etcd::start(w, "read", $clients),
                        _ => etcd::start(w, "write", $clients),
                    },
                },
            ],
            rows: const { $rows },
        })
    };
}

const fn rate(name: &'static str, peer: &'static [&'static str], least: f64) -> RowSpec {
    RowSpec { name, unit: Unit::PerSecond("ops", 1), peers: peer, bar: Bar::AtLeast(least) }
}

/// Defines a latency row: Purlin must be no slower than either baseline.
const fn time(name: &'static str, unit: Unit) -> RowSpec {
    RowSpec { name, unit, peers: &[RA, ETCD_3], bar: Bar::AtMost(1.0) }
}

pub(crate) fn cases() -> Vec<Case> {
    let mut cases = comparisons();
    cases.extend(measurements());
    cases
}

fn comparisons() -> Vec<Case> {
    vec![
        comparison!(
            "raft-write-1",
            "one client writes 256 B to a group of three and waits until a majority has it on disk",
            "write",
            1,
            &[
                rate("raft-write-1-ra", &[RA], 2.0),
                rate("raft-write-1-etcd", &[ETCD_3], 3.0),
                time("raft-write-1-p50", Unit::P50Micros),
                time("raft-write-1-p99", Unit::P99Micros),
            ]
        ),
        comparison!(
            "raft-write-64",
            "64 concurrent clients write 256 B to a group of three",
            "write",
            64,
            &[
                rate("raft-write-64-ra", &[RA], 5.0),
                rate("raft-write-64-etcd", &[ETCD_3], 7.0),
                time("raft-write-64-p50", Unit::P50Micros),
                time("raft-write-64-p99", Unit::P99Micros),
            ]
        ),
        comparison!(
            "raft-pipeline",
            "one client keeps 512 writes of 256 B in flight (etcd has no pipelining and uses 512 clients)",
            "pipeline",
            512,
            &[
                rate("raft-pipeline-ra", &[RA], 2.0),
                rate("raft-pipeline-etcd", &[ETCD_3], 5.0),
                time("raft-pipeline-p50", Unit::P50Micros),
                time("raft-pipeline-p99", Unit::P99Micros),
            ]
        ),
        comparison!(
            "raft-read-1",
            "one client makes linearizable reads on the leader of three nodes",
            "read",
            1,
            &[
                rate("raft-read-1-ra", &[RA], 2.0),
                rate("raft-read-1-etcd", &[ETCD_3], 1.0),
                time("raft-read-1-p99", Unit::P99Micros),
            ]
        ),
        comparison!(
            "raft-read-64",
            "64 concurrent clients make linearizable reads on the leader of three nodes",
            "read",
            64,
            &[
                rate("raft-read-64-ra", &[RA], 2.0),
                rate("raft-read-64-etcd", &[ETCD_3], 2.0),
                time("raft-read-64-p99", Unit::P99Micros),
            ]
        ),
    ]
}

fn measurements() -> Vec<Case> {
    vec![
        Case::Measurement(Measurement {
            name: "raft-lease-read",
            about: "one task reads under the leader's lease, in its process",
            // One million reads per second.
            rows: &[LimitRow { name: "raft-lease-read", unit: "ns", limit: 1_000.0 }],
            read: leased,
        }),
        Case::Measurement(Measurement {
            name: "raft-failover",
            about: "time from SIGKILL of the leader until another node's write succeeds, with default timeouts; median of nine",
            rows: &[LimitRow { name: "raft-failover", unit: "ms", limit: 300.0 }],
            read: failover,
        }),
        Case::Measurement(Measurement {
            name: "raft-lock",
            about: "median time to acquire a free lock, divided by that of an interleaved 256 B write",
            rows: &[LimitRow { name: "raft-lock", unit: "x a write", limit: 1.2 }],
            read: lock,
        }),
        Case::Measurement(Measurement {
            name: "raft-write-floor",
            about: "three processes at once write about as many bytes as a write to a group takes, and each waits for the disk that they share",
            rows: &[LimitRow { name: "raft-write-floor", unit: "us", limit: f64::INFINITY }],
            read: floor,
        }),
        Case::Measurement(Measurement {
            name: "raft-idle",
            about: "the worst of three nodes with 1,000 idle groups: memory, and processor over 20 s",
            rows: &[
                LimitRow { name: "raft-idle-memory", unit: "MB RSS", limit: 400.0 },
                LimitRow { name: "raft-idle-processor", unit: "% of a core", limit: 3.0 },
            ],
            read: idle,
        }),
        Case::Measurement(Measurement {
            name: "raft-snapshot",
            about: "p99 of 8 clients' writes while a new member is sent a snapshot of 10,000 entries, divided by p99 without a snapshot",
            rows: &[LimitRow { name: "raft-snapshot-p99", unit: "x undisturbed", limit: 2.0 }],
            read: snapshot,
        }),
        Case::Measurement(Measurement {
            name: "raft-one-way-cut",
            about: "elections while one follower can send but not receive for 20 s (--cut-seconds) and another node writes",
            rows: &[LimitRow { name: "raft-one-way-cut", unit: "elections", limit: 0.0 }],
            read: one_way_cut,
        }),
    ]
}

/// A state machine that counts commands, like the one in the ra baseline. It also stores the first
/// `KEPT` values that begin with [`KEEP`].
#[derive(Debug, Default)]
struct Ledger {
    values: Vec<ByteVec>,
    written: u64,
}

impl Machine for Ledger {
    const NAME: &'static str = "ledger";
    const VERSION: u32 = 1;
    type Command = ByteVec;
    type Reply = u64;

    fn apply(&mut self, _: &Meta, value: ByteVec, _: &mut Effects) -> u64 {
        self.written += 1;
        if value.first() == Some(&KEEP) && self.values.len() < KEPT {
            self.values.push(value);
        }
        self.written
    }

    fn snapshot(&self, into: &mut SnapshotWriter<'_>) -> std::io::Result<()> {
        into.record(&self.written)?;
        into.many(self.values.iter().cloned())
    }

    fn restore(from: &mut SnapshotReader<'_>) -> Result<Self, SnapshotError> {
        let mut ledger = Self { written: from.record()?, values: Vec::new() };
        from.many(|value| ledger.values.push(value))?;
        Ok(ledger)
    }
}

/// Starts three nodes. The last one is the leader and runs the clients.
fn ours(harness: &Harness, work: &str, clients: u64) -> Result<Deployment, Failure> {
    let mut nodes = Nodes::start(harness, work, clients)?;
    let driver = nodes.all.pop().expect("three were started");
    Ok(nodes.all.into_iter().fold(Deployment::with_driver(driver), Deployment::passive))
}

/// Node processes that the harness controls through the line protocol.
struct Nodes {
    cluster: String,
    all: Vec<Process>,
}

impl Nodes {
    /// Starts three voters and makes the last one the leader.
    fn start(harness: &Harness, work: &str, clients: u64) -> Result<Self, Failure> {
        let mut nodes = Self { cluster: harness.new_folder("raft")?, all: Vec::new() };
        for name in VOTERS {
            let node = nodes.start_node(harness, name, work, clients)?;
            nodes.all.push(node);
        }
        nodes.all[2].request("lead")?;
        Ok(nodes)
    }

    fn idle(harness: &Harness) -> Result<Self, Failure> {
        Self::start(harness, "write", 1)
    }

    /// Starts another node without adding it to `all`.
    fn start_node(
        &self,
        harness: &Harness,
        name: &str,
        work: &str,
        clients: u64,
    ) -> Result<Process, Failure> {
        let (data, clients) = (harness.new_folder(name)?, clients.to_string());
        let mut arguments = vec![self.cluster.as_str(), &data, name, work, &clients];
        arguments.extend(self.all.iter().map(|node| node.ready.as_str()));
        harness.role("raft-node", &arguments)
    }
}

fn number(answer: &str) -> Result<f64, Failure> {
    answer.parse().map_err(Failure::role("reading a number"))
}

fn leased(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let mut nodes = Nodes::idle(harness)?;
    let mut times = Vec::new();
    for _ in 0..if quick { 3 } else { 9 } {
        times.push(number(&nodes.all[2].request("leased 1000000")?)?);
    }
    Ok(vec![vec![Median::of(&times).value]])
}

fn failover(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let mut times = Vec::new();
    for _ in 0..if quick { 3 } else { 9 } {
        let mut nodes = Nodes::idle(harness)?;
        // Write once first, so that this follower has a session and knows the leader.
        nodes.all[0].request("write")?;
        let started = Instant::now();
        nodes.all[2].kill()?;
        nodes.all[0].request("write")?;
        times.push(started.elapsed().as_secs_f64() * 1e3);
    }
    Ok(vec![vec![Median::of(&times).value]])
}

/// Measures the median time per durable write while three processes each write sequentially.
fn floor(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let writers = VOTERS.map(|name| harness.role("log-bare", &[&harness.new_folder(name)?]));
    let mut writers: Vec<Process> = writers.into_iter().collect::<Result<_, _>>()?;
    let (rounds, writes) = if quick { (3, 200) } else { (9, 1_000) };
    let mut times = Vec::new();
    for _ in 0..rounds {
        let started = Instant::now();
        for writer in &mut writers {
            writer.send_line(&format!("round {writes}"))?;
        }
        for writer in &mut writers {
            writer.expect("done", TIMEOUT)?;
        }
        times.push(started.elapsed().as_secs_f64() * 1e6 / f64::from(writes));
    }
    Ok(vec![vec![Median::of(&times).value]])
}

fn lock(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let mut nodes = Nodes::idle(harness)?;
    let times = if quick { 200 } else { 2_000 };
    Ok(vec![vec![number(&nodes.all[2].request(&format!("lock {times}"))?)?]])
}

fn idle(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let (settle, watch) = if quick { (5, 5) } else { (15, 20) };
    let mut nodes = Nodes::idle(harness)?;
    for node in &mut nodes.all {
        node.ask("groups 1000")?;
    }
    for node in &mut nodes.all {
        node.answer()?;
    }
    std::thread::sleep(Duration::from_secs(settle));
    let pids: Vec<u32> = nodes.all.iter().map(Process::id).collect();
    let read = || pids.iter().map(|&pid| processor_seconds(pid)).collect::<Result<Vec<_>, _>>();
    let (started, before) = (Instant::now(), read()?);
    std::thread::sleep(Duration::from_secs(watch));
    let (elapsed, after) = (started.elapsed().as_secs_f64(), read()?);
    let shares = before.iter().zip(after).map(|(before, after)| (after - before) / elapsed * 100.0);
    let memory = pids.iter().map(|&pid| resident_megabytes(pid)).collect::<Result<_, _>>()?;
    Ok(vec![memory, shares.collect()])
}

fn snapshot(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let mut nodes = Nodes::start(harness, "write", 8)?;
    let leader = 2;
    // Write more entries than the log retains behind a snapshot, so that a new member needs the
    // snapshot.
    nodes.all[leader].request(&format!("fill {}", KEPT + 5_000))?;
    let slowest = |node: &mut Process, operations: u64| -> Result<f64, Failure> {
        node.send_line(&format!("round {operations}"))?;
        node.expect("done", TIMEOUT)?;
        let quantiles = node.request("quantiles")?;
        number(quantiles.split(' ').next_back().unwrap_or_default())
    };
    let (mut baseline, mut disturbed) = (Vec::new(), Vec::new());
    for round in 0..if quick { 3 } else { 9 } {
        let mut late = nodes.start_node(harness, &format!("late{round}"), "write", 1)?;
        baseline.push(slowest(&mut nodes.all[leader], 2_000)?);
        nodes.all[0].ask(&format!("add late{round}"))?;
        disturbed.push(slowest(&mut nodes.all[leader], 2_000)?);
        nodes.all[0].answer()?;
        if late.request("installed")? == "0" {
            return Err(Failure::Role("a new member was sent no snapshot".to_owned()));
        }
        nodes.all[0].request("add")?;
    }
    Ok(vec![vec![Median::of(&disturbed).value / Median::of(&baseline).value]])
}

fn one_way_cut(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let mut nodes = Nodes::idle(harness)?;
    let length = if quick { Duration::from_secs(5) } else { harness.cut };
    let before = number(&nodes.all[0].request("term")?)?;
    nodes.all[1].request("deaf")?;
    let started = Instant::now();
    while started.elapsed() < length {
        nodes.all[0].request("write")?;
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(vec![vec![number(&nodes.all[0].request("term")?)? - before]])
}

/// A Purlin node and its handle to the benchmark group.
struct Member {
    runtime: Runtime,
    node: Node,
    group: Group<Ledger>,
}

fn node(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let runtime = runtime()?;
    let _runtime_guard = runtime.enter();
    let (cluster, data, name) = (arguments.text(0)?, arguments.text(1)?, arguments.text(2)?);
    let (work, clients) = (arguments.text(3)?.to_owned(), arguments.number(4)?);
    let authority =
        DevAuthority::in_dir(cluster).map_err(Failure::role("making keys for the cluster"))?;
    let node = runtime
        .block_on(
            Node::builder()
                .name(name)
                .dev(&authority)
                .join(arguments.rest(5))
                .data_dir(data)
                .raft_voters(VOTERS)
                .start(),
        )
        .map_err(Failure::role("starting a node"))?;
    let raft =
        node.raft().ok_or_else(|| Failure::Role("Raft is not enabled on this node".to_owned()))?;
    let voters = names(&VOTERS)?;
    let group = match VOTERS.contains(&name) {
        true => runtime.block_on(raft.group::<Ledger>(GROUP, &voters)),
        false => runtime.block_on(raft.join::<Ledger>(GROUP, &voters)),
    }
    .map_err(Failure::role("joining a group"))?;
    worker.ready(&node.cluster_addr().to_string());
    let member = Member { runtime, node, group };
    let mut last = Timings::default();
    while let Some(line) = worker.next_line() {
        if let Some(operations) = line.strip_prefix("round ") {
            let operations = operations.parse().map_err(Failure::role("reading a number"))?;
            let round = operate(member.group.clone(), work.clone(), clients, operations);
            last = run_timed_round(&member.runtime, round)?;
            worker.done(last.0.len() as u64);
        } else if line == "ask quantiles" {
            let [p50, p99] = last.quantiles();
            worker.answer(&format!("{} {}", p50.as_nanos(), p99.as_nanos()));
        } else if let Some(request) = line.strip_prefix("ask ") {
            worker.answer(&member.handle_request(request)?);
        } else {
            return Err(Failure::Role(format!("unknown command `{line}`")));
        }
    }
    Ok(())
}

fn names<T: AsRef<str>>(names: &[T]) -> Result<std::collections::BTreeSet<NodeName>, Failure> {
    let parsed = names.iter().map(|name| NodeName::parse(name.as_ref())).collect::<Result<_, _>>();
    parsed.map_err(Failure::role("naming nodes"))
}

/// Runs `operations` operations and returns the latency of each.
async fn operate(
    group: Group<Ledger>,
    work: String,
    clients: u64,
    operations: u64,
) -> Result<Timings, Failure> {
    if work == "pipeline" || work == "fill" {
        let byte = if work == "fill" { KEEP } else { 7 };
        let writes =
            stream::iter(0..operations).map(|_| put(&group, byte)).buffer_unordered(IN_FLIGHT);
        return writes.collect::<Vec<_>>().await.into_iter().collect::<Result<_, _>>().map(Timings);
    }
    let mut tasks = JoinSet::new();
    for client in 0..clients {
        let share = operations / clients + u64::from(client < operations % clients);
        let (group, reads) = (group.clone(), work == "read");
        tasks.spawn(async move {
            let mut times = Vec::new();
            for _ in 0..share {
                times.push(if reads { read(&group).await? } else { write(&group).await? });
            }
            Ok::<_, Failure>(times)
        });
    }
    let mut timings = Timings::default();
    while let Some(done) = tasks.join_next().await {
        timings.0.extend(done.map_err(Failure::role("running a client"))??);
    }
    Ok(timings)
}

async fn write(group: &Group<Ledger>) -> Result<Duration, Failure> {
    put(group, 7).await
}

async fn put(group: &Group<Ledger>, byte: u8) -> Result<Duration, Failure> {
    let value = ByteVec::from(vec![byte; VALUE_BYTES]);
    let began = Instant::now();
    group.command(&value, TIMEOUT).await.map_err(Failure::role("writing"))?;
    Ok(began.elapsed())
}

async fn read(group: &Group<Ledger>) -> Result<Duration, Failure> {
    let began = Instant::now();
    group.linearizable(TIMEOUT, |ledger| ledger.written).await.map_err(Failure::role("reading"))?;
    Ok(began.elapsed())
}

impl Member {
    /// Executes an `ask` request and returns the reply.
    fn handle_request(&self, request: &str) -> Result<String, Failure> {
        let (what, rest) = request.split_once(' ').unwrap_or((request, ""));
        let count = || rest.parse::<u32>().map_err(Failure::role("reading a number"));
        let status = || {
            self.group
                .status()
                .ok_or_else(|| Failure::Role("this node is not a member of the group".to_owned()))
        };
        Ok(match what {
            "lead" => self.lead()?,
            "write" => self.runtime.block_on(write(&self.group))?.as_nanos().to_string(),
            "fill" => {
                let fill = operate(self.group.clone(), "fill".to_owned(), 1, u64::from(count()?));
                run_timed_round(&self.runtime, fill)?;
                self.take_snapshot()?
            }
            "leased" => self.leased(count()?)?,
            "lock" => {
                let (node, group, count) = (self.node.clone(), self.group.clone(), count()?);
                let locked = self.runtime.spawn(lock_to_write_ratio(node, group, count));
                self.runtime.block_on(locked).map_err(Failure::role("locking"))??.to_string()
            }
            "groups" => self.many_groups(count()?)?,
            "term" => status()?.term.to_string(),
            "installed" => status()?.snapshots_installed.to_string(),
            "add" => {
                let learners = names(&rest.split_whitespace().collect::<Vec<_>>())?;
                let voters = names(&VOTERS)?;
                let raft = self.node.raft().expect("checked at startup");
                let change = raft.set_members(GROUP, &voters, &learners, TIMEOUT);
                self.runtime.block_on(change).map_err(Failure::role("changing members"))?;
                String::new()
            }
            "deaf" => {
                for other in names(&VOTERS)? {
                    let rule = FaultRule::one_way_partition(other, Direction::Incoming);
                    let added = self.node.transport().faults().add(rule);
                    added.ok_or_else(|| Failure::Role("too many faults".to_owned()))?;
                }
                String::new()
            }
            _ => return Err(Failure::Role(format!("unknown command `{request}`"))),
        })
    }

    /// Transfers leadership to this node and opens a session with a first write.
    fn lead(&self) -> Result<String, Failure> {
        let raft = self.node.raft().expect("checked at startup");
        self.runtime.block_on(async {
            for group in [GROUP, "main"] {
                raft.transfer(group, &self.node.id().name, TIMEOUT)
                    .await
                    .map_err(Failure::role("transferring leadership"))?;
            }
            write(&self.group).await.map(|_| String::new())
        })
    }

    fn take_snapshot(&self) -> Result<String, Failure> {
        let raft = self.node.raft().expect("checked at startup");
        let until = Instant::now() + TIMEOUT;
        self.runtime.block_on(raft.snapshot(GROUP)).map_err(Failure::role("taking a snapshot"))?;
        while self.group.status().is_none_or(|status| status.purged.is_none()) {
            if Instant::now() > until {
                return Err(Failure::Role("the log was not compacted".to_owned()));
            }
            self.runtime.block_on(tokio::time::sleep(Duration::from_millis(5)));
        }
        Ok(String::new())
    }

    #[expect(clippy::cast_precision_loss, reason = "nanoseconds of a few seconds")]
    fn leased(&self, reads: u32) -> Result<String, Failure> {
        let started = Instant::now();
        let mut sum = 0_u64;
        for _ in 0..reads {
            let read = self.group.leased(|ledger| ledger.written);
            sum += read.map_err(Failure::role("reading under a lease"))?.into_inner();
        }
        std::hint::black_box(sum);
        Ok((started.elapsed().as_nanos() as f64 / f64::from(reads)).to_string())
    }

    fn many_groups(&self, count: u32) -> Result<String, Failure> {
        let raft = self.node.raft().expect("checked at startup").clone();
        let voters = names(&VOTERS)?;
        self.runtime.block_on(async {
            let mut groups = Vec::new();
            for n in 0..count {
                let group = raft.group::<Ledger>(&format!("idle-{n}"), &voters).await;
                groups.push(group.map_err(Failure::role("creating a group"))?);
            }
            let until = Instant::now() + TIMEOUT;
            for group in &groups {
                let leads = |role| matches!(role, RaftRole::Leader | RaftRole::Follower);
                while group.leader().is_none()
                    || group.status().is_none_or(|status| !leads(status.role))
                {
                    if Instant::now() > until {
                        return Err(Failure::Role(format!("{group:?} has no leader")));
                    }
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            }
            Ok(String::new())
        })
    }
}

/// Alternates writes and uncontended lock acquisitions. Returns the median lock latency divided by
/// the median write latency.
async fn lock_to_write_ratio(node: Node, group: Group<Ledger>, times: u32) -> Result<f64, Failure> {
    let locks = node
        .locks()
        .ok_or_else(|| Failure::Role("locks are not enabled on this node".to_owned()))?;
    let (mut locked, mut written) = (Timings::default(), Timings::default());
    for n in 0..times {
        written.0.push(write(&group).await?);
        let began = Instant::now();
        let guard = locks
            .lock(&format!("lock-{n}"), LockOptions::default())
            .await
            .map_err(Failure::role("taking a lock"))?;
        locked.0.push(began.elapsed());
        guard.release(TIMEOUT).await;
    }
    Ok(locked.quantiles()[0].as_secs_f64() / written.quantiles()[0].as_secs_f64())
}
