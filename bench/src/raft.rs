//! Raft benchmarks: write and read performance, failover time, and the cost of idle groups.
//!
//! Three nodes run as OS processes on loopback with TLS on. Every write is flushed to disk on a
//! majority before it is acknowledged. Purlin's clients are tasks on the leader's node, and ra's
//! clients are processes on the leader's node. etcd's clients connect to its leader.

use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use minicbor::bytes::ByteVec;
use purlin::agreement::client::LockOptions;
use purlin::agreement::snapshot::{Cut, SnapshotReader, SnapshotWriter};
use purlin::agreement::{Effects, Group, Machine, Meta, Role as Standing};
use purlin::core::NodeName;
use purlin::net::{Direction, FaultRule};
use purlin::{DevAuthority, Node};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use crate::case::{Bar, Case, Contender, Contest, Gauge, GaugeRow, Readings, RowSpec, Unit};
use crate::failure::Failure;
use crate::idle::resident_megabytes;
use crate::machine::{ERL, ETCD, RABBITMQ, processor_seconds};
use crate::peers::{erlang, etcd};
use crate::puppet::{Arguments, Puppet, Role, Timings, perform_timed, runtime};
use crate::rig::{Process, Rig};
use crate::stats::Median;
use crate::workshop::Workshop;

/// The subprocess roles of the Raft benchmarks.
pub(crate) const ROLES: &[(&str, Role)] = &[("raft-node", node)];

/// The payload size of a command.
const VALUE_BYTES: usize = 256;
/// The number of pipelined commands in flight. The baselines use the same number.
const UNDER_WAY: usize = 512;
/// The maximum number of values in the state machine, and so in its snapshots.
const KEPT: usize = 10_000;
/// The timeout for every wait. A row that exceeds it counts as not measured.
const WITHIN: Duration = Duration::from_secs(50);
/// The state machine stores only values that start with this byte.
const KEEP: u8 = 1;
const VOTERS: [&str; 3] = ["n1", "n2", "n3"];
const GROUP: &str = "bench";

const RA: &str = "ra";
const ETCD_3: &str = "etcd";

/// Defines a contest between three-node clusters of Purlin, ra and etcd. Each row has its own
/// target.
macro_rules! contest {
    ($name:literal, $about:literal, $work:literal, $clients:literal, $rows:expr) => {
        Case::Contest(Contest {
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
    let mut cases = contests();
    cases.extend(gauges());
    cases
}

fn contests() -> Vec<Case> {
    vec![
        contest!(
            "raft-write-1",
            "one client writes 256 B to a group of three and waits until a majority has it on disk",
            "write",
            1,
            &[
                rate("raft-write-1-ra", &[RA], 2.0),
                rate("raft-write-1-etcd", &[ETCD_3], 3.0),
                time("raft-write-1-p50", Unit::MiddleMicros),
                time("raft-write-1-p99", Unit::SlowMicros),
            ]
        ),
        contest!(
            "raft-write-64",
            "64 clients do so",
            "write",
            64,
            &[
                rate("raft-write-64-ra", &[RA], 3.0),
                rate("raft-write-64-etcd", &[ETCD_3], 5.0),
                time("raft-write-64-p50", Unit::MiddleMicros),
                time("raft-write-64-p99", Unit::SlowMicros),
            ]
        ),
        contest!(
            "raft-pipeline",
            "one client does not wait: 512 writes of 256 B are under way (of etcd, which has no such thing, 512 clients)",
            "pipeline",
            512,
            &[
                rate("raft-pipeline-ra", &[RA], 2.0),
                rate("raft-pipeline-etcd", &[ETCD_3], 5.0),
                time("raft-pipeline-p50", Unit::MiddleMicros),
                time("raft-pipeline-p99", Unit::SlowMicros),
            ]
        ),
        contest!(
            "raft-read-1",
            "one client reads from the leader of three what every write before has left",
            "read",
            1,
            &[
                rate("raft-read-1-ra", &[RA], 1.0),
                rate("raft-read-1-etcd", &[ETCD_3], 1.0),
                time("raft-read-1-p99", Unit::SlowMicros),
            ]
        ),
        contest!(
            "raft-read-64",
            "64 clients do so",
            "read",
            64,
            &[
                rate("raft-read-64-ra", &[RA], 2.0),
                rate("raft-read-64-etcd", &[ETCD_3], 2.0),
                time("raft-read-64-p99", Unit::SlowMicros),
            ]
        ),
    ]
}

fn gauges() -> Vec<Case> {
    vec![
        Case::Gauge(Gauge {
            name: "raft-lease-read",
            about: "one task reads under the leader's lease, in its process",
            // One million reads per second.
            rows: &[GaugeRow { name: "raft-lease-read", unit: "ns", limit: 1_000.0 }],
            read: leased,
        }),
        Case::Gauge(Gauge {
            name: "raft-failover",
            about: "the leader is killed (SIGKILL) until another node's write is answered, default times; the middle one of nine",
            rows: &[GaugeRow { name: "raft-failover", unit: "ms", limit: 600.0 }],
            read: failover,
        }),
        Case::Gauge(Gauge {
            name: "raft-lock",
            about: "a free lock is taken, by the time of a write of 256 B; medians of both in turns",
            rows: &[GaugeRow { name: "raft-lock", unit: "x a write", limit: 1.2 }],
            read: lock,
        }),
        Case::Gauge(Gauge {
            name: "raft-write-floor",
            about: "three processes at once write about as many bytes as a write to a group takes, and each waits for the disk that they share",
            rows: &[GaugeRow { name: "raft-write-floor", unit: "us", limit: f64::INFINITY }],
            read: floor,
        }),
        Case::Gauge(Gauge {
            name: "raft-idle",
            about: "the worst of three nodes with 1,000 groups that nobody uses: memory, and processor over 20 s",
            rows: &[
                GaugeRow { name: "raft-idle-memory", unit: "MB RSS", limit: 400.0 },
                GaugeRow { name: "raft-idle-processor", unit: "% of a core", limit: 3.0 },
            ],
            read: idle,
        }),
        Case::Gauge(Gauge {
            name: "raft-snapshot",
            about: "p99 of 8 clients' writes while a new member is sent a snapshot of 10,000 entries, by that without",
            rows: &[GaugeRow { name: "raft-snapshot-p99", unit: "x undisturbed", limit: 2.0 }],
            read: snapshot,
        }),
        Case::Gauge(Gauge {
            name: "raft-one-way-cut",
            about: "one follower hears nobody and is heard by everybody for 20 s, or --cut-seconds, while another node writes: elections",
            rows: &[GaugeRow { name: "raft-one-way-cut", unit: "elections", limit: 0.0 }],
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

    fn restore(from: &mut SnapshotReader<'_>) -> Result<Self, Cut> {
        let mut ledger = Self { written: from.record()?, values: Vec::new() };
        from.many(|value| ledger.values.push(value))?;
        Ok(ledger)
    }
}

/// Starts three nodes. The last one is the leader and runs the clients.
fn ours(workshop: &Workshop, work: &str, clients: u64) -> Result<Rig, Failure> {
    let mut nodes = Nodes::start(workshop, work, clients)?;
    let driver = nodes.all.pop().expect("three were started");
    Ok(nodes.all.into_iter().fold(Rig::alone(driver), Rig::passive))
}

/// Node processes that the harness controls through the line protocol.
struct Nodes {
    cluster: String,
    all: Vec<Process>,
}

impl Nodes {
    /// Starts three voters and makes the last one the leader.
    fn start(workshop: &Workshop, work: &str, clients: u64) -> Result<Self, Failure> {
        let mut nodes = Self { cluster: workshop.new_folder("raft")?, all: Vec::new() };
        for name in VOTERS {
            let node = nodes.enter(workshop, name, work, clients)?;
            nodes.all.push(node);
        }
        nodes.all[2].question("lead")?;
        Ok(nodes)
    }

    fn idle(workshop: &Workshop) -> Result<Self, Failure> {
        Self::start(workshop, "write", 1)
    }

    /// Starts another node without adding it to `all`.
    fn enter(
        &self,
        workshop: &Workshop,
        name: &str,
        work: &str,
        clients: u64,
    ) -> Result<Process, Failure> {
        let (data, clients) = (workshop.new_folder(name)?, clients.to_string());
        let mut arguments = vec![self.cluster.as_str(), &data, name, work, &clients];
        arguments.extend(self.all.iter().map(|node| node.ready.as_str()));
        workshop.role("raft-node", &arguments)
    }
}

fn number(answer: &str) -> Result<f64, Failure> {
    answer.parse().map_err(Failure::role("reading a number"))
}

fn leased(workshop: &Workshop, brief: bool) -> Result<Readings, Failure> {
    let mut nodes = Nodes::idle(workshop)?;
    let mut times = Vec::new();
    for _ in 0..if brief { 3 } else { 9 } {
        times.push(number(&nodes.all[2].question("leased 1000000")?)?);
    }
    Ok(vec![vec![Median::of(&times).value]])
}

fn failover(workshop: &Workshop, brief: bool) -> Result<Readings, Failure> {
    let mut times = Vec::new();
    for _ in 0..if brief { 3 } else { 9 } {
        let mut nodes = Nodes::idle(workshop)?;
        // Write once first, so that this follower has a session and knows the leader.
        nodes.all[0].question("write")?;
        let started = Instant::now();
        nodes.all[2].kill()?;
        nodes.all[0].question("write")?;
        times.push(started.elapsed().as_secs_f64() * 1e3);
    }
    Ok(vec![vec![Median::of(&times).value]])
}

/// Measures the median time per durable write while three processes each write sequentially.
fn floor(workshop: &Workshop, brief: bool) -> Result<Readings, Failure> {
    let writers = VOTERS.map(|name| workshop.role("log-bare", &[&workshop.new_folder(name)?]));
    let mut writers: Vec<Process> = writers.into_iter().collect::<Result<_, _>>()?;
    let (rounds, writes) = if brief { (3, 200) } else { (9, 1_000) };
    let mut times = Vec::new();
    for _ in 0..rounds {
        let started = Instant::now();
        for writer in &mut writers {
            writer.tell(&format!("round {writes}"))?;
        }
        for writer in &mut writers {
            writer.expect("done", WITHIN)?;
        }
        times.push(started.elapsed().as_secs_f64() * 1e6 / f64::from(writes));
    }
    Ok(vec![vec![Median::of(&times).value]])
}

fn lock(workshop: &Workshop, brief: bool) -> Result<Readings, Failure> {
    let mut nodes = Nodes::idle(workshop)?;
    let times = if brief { 200 } else { 2_000 };
    Ok(vec![vec![number(&nodes.all[2].question(&format!("lock {times}"))?)?]])
}

fn idle(workshop: &Workshop, brief: bool) -> Result<Readings, Failure> {
    let (settle, watch) = if brief { (5, 5) } else { (15, 20) };
    let mut nodes = Nodes::idle(workshop)?;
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

fn snapshot(workshop: &Workshop, brief: bool) -> Result<Readings, Failure> {
    let mut nodes = Nodes::start(workshop, "write", 8)?;
    let leader = 2;
    // Write more entries than the log retains behind a snapshot, so that a new member needs the
    // snapshot.
    nodes.all[leader].question(&format!("fill {}", KEPT + 5_000))?;
    let slowest = |node: &mut Process, operations: u64| -> Result<f64, Failure> {
        node.tell(&format!("round {operations}"))?;
        node.expect("done", WITHIN)?;
        let quantiles = node.question("quantiles")?;
        number(quantiles.split(' ').next_back().unwrap_or_default())
    };
    let (mut calm, mut disturbed) = (Vec::new(), Vec::new());
    for round in 0..if brief { 3 } else { 9 } {
        let mut late = nodes.enter(workshop, &format!("late{round}"), "write", 1)?;
        calm.push(slowest(&mut nodes.all[leader], 2_000)?);
        nodes.all[0].ask(&format!("add late{round}"))?;
        disturbed.push(slowest(&mut nodes.all[leader], 2_000)?);
        nodes.all[0].answer()?;
        if late.question("installed")? == "0" {
            return Err(Failure::Role("a new member was sent no snapshot".to_owned()));
        }
        nodes.all[0].question("add")?;
    }
    Ok(vec![vec![Median::of(&disturbed).value / Median::of(&calm).value]])
}

fn one_way_cut(workshop: &Workshop, brief: bool) -> Result<Readings, Failure> {
    let mut nodes = Nodes::idle(workshop)?;
    let length = if brief { Duration::from_secs(5) } else { workshop.cut };
    let before = number(&nodes.all[0].question("term")?)?;
    nodes.all[1].question("deaf")?;
    let started = Instant::now();
    while started.elapsed() < length {
        nodes.all[0].question("write")?;
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(vec![vec![number(&nodes.all[0].question("term")?)? - before]])
}

/// A Purlin node and its handle to the benchmark group.
struct Member {
    runtime: Runtime,
    node: Node,
    group: Group<Ledger>,
}

fn node(puppet: &mut Puppet, arguments: &Arguments) -> Result<(), Failure> {
    let runtime = runtime()?;
    let _inside = runtime.enter();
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
    let raft = node.raft().ok_or_else(|| Failure::Role("no groups here".to_owned()))?;
    let voters = names(&VOTERS)?;
    let group = match VOTERS.contains(&name) {
        true => runtime.block_on(raft.group::<Ledger>(GROUP, &voters)),
        false => runtime.block_on(raft.join::<Ledger>(GROUP, &voters)),
    }
    .map_err(Failure::role("taking part in a group"))?;
    puppet.ready(&node.cluster_addr().to_string());
    let member = Member { runtime, node, group };
    let mut last = Timings::default();
    while let Some(line) = puppet.next_line() {
        if let Some(operations) = line.strip_prefix("round ") {
            let operations = operations.parse().map_err(Failure::role("reading a number"))?;
            let round = operate(member.group.clone(), work.clone(), clients, operations);
            last = perform_timed(&member.runtime, round)?;
            puppet.done(last.0.len() as u64);
        } else if line == "ask quantiles" {
            let [middle, slow] = last.quantiles();
            puppet.answer(&format!("{} {}", middle.as_nanos(), slow.as_nanos()));
        } else if let Some(question) = line.strip_prefix("ask ") {
            puppet.answer(&member.does(question)?);
        } else {
            return Err(Failure::Role(format!("nobody knows how to `{line}`")));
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
            stream::iter(0..operations).map(|_| put(&group, byte)).buffer_unordered(UNDER_WAY);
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
    group.command(&value, WITHIN).await.map_err(Failure::role("writing"))?;
    Ok(began.elapsed())
}

async fn read(group: &Group<Ledger>) -> Result<Duration, Failure> {
    let began = Instant::now();
    group.linearizable(WITHIN, |ledger| ledger.written).await.map_err(Failure::role("reading"))?;
    Ok(began.elapsed())
}

impl Member {
    /// Executes an `ask` request and returns the reply.
    fn does(&self, question: &str) -> Result<String, Failure> {
        let (what, rest) = question.split_once(' ').unwrap_or((question, ""));
        let count = || rest.parse::<u32>().map_err(Failure::role("reading a number"));
        let status =
            || self.group.status().ok_or_else(|| Failure::Role("no member here".to_owned()));
        Ok(match what {
            "lead" => self.lead()?,
            "write" => self.runtime.block_on(write(&self.group))?.as_nanos().to_string(),
            "fill" => {
                let fill = operate(self.group.clone(), "fill".to_owned(), 1, u64::from(count()?));
                perform_timed(&self.runtime, fill)?;
                self.take_snapshot()?
            }
            "leased" => self.leased(count()?)?,
            "lock" => {
                let (node, group, count) = (self.node.clone(), self.group.clone(), count()?);
                let locked = self.runtime.spawn(lock_beside_write(node, group, count));
                self.runtime.block_on(locked).map_err(Failure::role("locking"))??.to_string()
            }
            "groups" => self.many_groups(count()?)?,
            "term" => status()?.term.to_string(),
            "installed" => status()?.snapshots_installed.to_string(),
            "add" => {
                let learners = names(&rest.split_whitespace().collect::<Vec<_>>())?;
                let voters = names(&VOTERS)?;
                let raft = self.node.raft().expect("looked at when it started");
                let change = raft.set_members(GROUP, &voters, &learners, WITHIN);
                self.runtime.block_on(change).map_err(Failure::role("changing members"))?;
                String::new()
            }
            "deaf" => {
                for other in names(&VOTERS)? {
                    let rule = FaultRule::one_way_cut(other, Direction::Incoming);
                    let added = self.node.transport().faults().add(rule);
                    added.ok_or_else(|| Failure::Role("too many faults".to_owned()))?;
                }
                String::new()
            }
            _ => return Err(Failure::Role(format!("nobody knows how to `{question}`"))),
        })
    }

    /// Transfers leadership to this node and opens a session with a first write.
    fn lead(&self) -> Result<String, Failure> {
        let raft = self.node.raft().expect("looked at when it started");
        self.runtime.block_on(async {
            for group in [GROUP, "main"] {
                raft.transfer(group, &self.node.id().name, WITHIN)
                    .await
                    .map_err(Failure::role("taking the lead"))?;
            }
            write(&self.group).await.map(|_| String::new())
        })
    }

    fn take_snapshot(&self) -> Result<String, Failure> {
        let raft = self.node.raft().expect("looked at when it started");
        let until = Instant::now() + WITHIN;
        self.runtime.block_on(raft.snapshot(GROUP)).map_err(Failure::role("taking a snapshot"))?;
        while self.group.status().is_none_or(|status| status.purged.is_none()) {
            if Instant::now() > until {
                return Err(Failure::Role("the log was not shortened".to_owned()));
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
        let raft = self.node.raft().expect("looked at when it started").clone();
        let voters = names(&VOTERS)?;
        self.runtime.block_on(async {
            let mut groups = Vec::new();
            for n in 0..count {
                let group = raft.group::<Ledger>(&format!("idle-{n}"), &voters).await;
                groups.push(group.map_err(Failure::role("beginning a group"))?);
            }
            let until = Instant::now() + WITHIN;
            for group in &groups {
                let leads = |role| matches!(role, Standing::Leader | Standing::Follower);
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
async fn lock_beside_write(node: Node, group: Group<Ledger>, times: u32) -> Result<f64, Failure> {
    let locks = node.locks().ok_or_else(|| Failure::Role("no locks here".to_owned()))?;
    let (mut locked, mut written) = (Timings::default(), Timings::default());
    for n in 0..times {
        written.0.push(write(&group).await?);
        let began = Instant::now();
        let guard = locks
            .lock(&format!("lock-{n}"), LockOptions::default())
            .await
            .map_err(Failure::role("taking a lock"))?;
        locked.0.push(began.elapsed());
        guard.release(WITHIN).await;
    }
    Ok(locked.quantiles()[0].as_secs_f64() / written.quantiles()[0].as_secs_f64())
}
