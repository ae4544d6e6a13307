//! Supervisor benchmarks: the time to start a child, the memory of an idle child, the failover time
//! after a node is killed, and the share of children that move when a node joins.
//!
//! Most machines lack Elixir's Horde, so the limits are multiples of its result on the machine
//! where they were set: 2,200 starts per second. Purlin's nodes are OS processes with TLS on. The
//! moves after a join are counted in the rebalancing plan, which depends only on the child records.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use purlin::Node;
use purlin::supervisor::{
    ChildOptions, Kind, KindError, StartContext, Supervisor,
    placement::{Candidate, Constraints, PlacedChild, Placer, Strategy},
};
use purlin_core::{Incarnation, NodeId, NodeName};
use tokio::runtime::Runtime;

use crate::adder::Adder;
use crate::case::{Case, LimitRow, Measurement, Readings, Unit, readings, reported};
use crate::deployment::Process;
use crate::failure::Failure;
use crate::harness::Harness;
use crate::idle::resident_megabytes;
use crate::nodes;
use crate::stats::Median;
use crate::worker::{Arguments, Role, Worker, runtime};

/// The subprocess roles of the supervisor benchmarks.
pub(crate) const ROLES: &[(&str, Role)] = &[("children-node", node)];

/// The timeout for every wait.
const TIMEOUT: Duration = Duration::from_secs(50);
/// The number of children in the failover case. A third of them run on the killed node.
const CHILDREN: usize = 1_000;
/// The remote calls in a round with which a start is compared.
const CALLS: u64 = 8_000;
/// The number of children in the join case.
const MANY: usize = 100_000;
/// The load imbalance tolerated before rebalancing, in percent. Equals the supervisor's default.
const SLACK_PERCENT: u32 = 10;

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::Measurement(Measurement {
            name: "supervisor-start",
            about: "children started on three nodes by one caller, sequentially and with 64 concurrent starts",
            rows: &[
                const { reported("supervisor-start", "us") },
                LimitRow { name: "supervisor-start-calls", unit: "x a remote call", limit: 1.5 },
                // 10 times Horde's 2,200 starts per second.
                LimitRow { name: "supervisor-start-64", unit: "us", limit: 45.4 },
            ],
            read: starts,
        }),
        Case::Measurement(Measurement {
            name: "supervisor-failover",
            about: "time from SIGKILL of one of three nodes until both survivors find all 1,000 children running once; worst of 30",
            rows: &[LimitRow { name: "supervisor-failover", unit: "ms", limit: 1_500.0 }],
            read: failover,
        }),
        Case::Measurement(Measurement {
            name: "supervisor-memory",
            about: "memory of one idle child on a single node, its record included",
            rows: &[LimitRow { name: "supervisor-memory", unit: "B a child", limit: 3_072.0 }],
            read: memory,
        }),
        Case::Measurement(Measurement {
            name: "supervisor-join",
            about: "the share of 100,000 children on four nodes that moves when a fifth joins, and the time to plan the moves",
            rows: &[
                LimitRow { name: "supervisor-join", unit: "%", limit: 25.0 },
                LimitRow { name: "supervisor-join-plan", unit: "ms", limit: f64::INFINITY },
            ],
            read: join,
        }),
    ]
}

/// Children that do nothing until they are called.
pub(crate) struct Adders;

impl Kind for Adders {
    const NAME: &'static str = "adder";
    type Server = Adder;
    type Args = ();
    type State = ();

    fn args(&self, (): (), _: StartContext<()>) -> Result<(), KindError> {
        Ok(())
    }
}

/// A node that runs children.
struct Host {
    runtime: Runtime,
    node: Node,
    supervisor: Supervisor,
}

/// Runs a node that handles the harness's `ask` requests one at a time.
fn node(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let host = Host::start(arguments.text(0)?, arguments.text(1)?, arguments.rest(2))?;
    worker.ready(&host.node.cluster_addr().to_string());
    while let Some(request) = worker.next_request() {
        let words: Vec<&str> = request.split_whitespace().collect();
        worker.answer(&host.answer(&words)?);
    }
    Ok(())
}

impl Host {
    fn start(cluster: &str, name: &str, seeds: &[String]) -> Result<Self, Failure> {
        let runtime = runtime()?;
        let node = runtime.block_on(nodes::start(cluster, name, seeds))?;
        let supervisor = node.supervisor("bench").map_err(Failure::role("naming a supervisor"))?;
        supervisor.register_kind(Adders).map_err(Failure::role("registering a kind"))?;
        Ok(Self { runtime, node, supervisor })
    }

    fn answer(&self, words: &[&str]) -> Result<String, Failure> {
        let number = |text: &str| text.parse::<usize>().map_err(Failure::role("reading a number"));
        match *words {
            ["hosts", nodes] => {
                let nodes = number(nodes)?;
                self.until("all nodes accept children", || {
                    self.supervisor.hosts(Adders::NAME).len() == nodes
                        && self.node.cluster().view().alive().count() == nodes
                })?;
            }
            ["start", name, children] => return self.start_one_by_one(name, number(children)?),
            ["start", name, children, at_once] => {
                return self.start_at_once(name, number(children)?, number(at_once)?);
            }
            ["know", children, nodes] => {
                let (children, nodes) = (number(children)?, number(nodes)?);
                self.until("all children run", || self.running(children, nodes))?;
            }
            ["here"] => return Ok(self.here().to_string()),
            _ => return Err(Failure::Role(format!("unknown request {words:?}"))),
        }
        Ok(String::new())
    }

    fn start_one_by_one(&self, name: &str, children: usize) -> Result<String, Failure> {
        let started = Instant::now();
        let (supervisor, name) = (self.supervisor.clone(), name.to_owned());
        // Call from a spawned task, as all other benchmarks do.
        let caller = self.runtime.spawn(async move {
            for n in 0..children {
                start_child(&supervisor, &name, n).await?;
            }
            Ok::<_, Failure>(())
        });
        self.runtime.block_on(caller).map_err(Failure::role("starting"))??;
        Ok(micros(started, children).to_string())
    }

    fn start_at_once(
        &self,
        name: &str,
        children: usize,
        at_once: usize,
    ) -> Result<String, Failure> {
        let started = Instant::now();
        self.runtime.block_on(async {
            let mut tasks = Vec::new();
            for first in 0..at_once {
                let (supervisor, name) = (self.supervisor.clone(), name.to_owned());
                tasks.push(tokio::spawn(async move {
                    for n in (first..children).step_by(at_once) {
                        start_child(&supervisor, &name, n).await?;
                    }
                    Ok::<_, Failure>(())
                }));
            }
            for task in tasks {
                task.await.map_err(Failure::role("starting"))??;
            }
            Ok::<_, Failure>(())
        })?;
        Ok(micros(started, children).to_string())
    }

    /// Whether this node sees `nodes` alive members and `children` running children. Each child
    /// must be on an alive member, and each local child must have a process.
    fn running(&self, children: usize, nodes: usize) -> bool {
        let view = self.node.cluster().view();
        if view.alive().count() != nodes {
            return false;
        }
        let known = self.supervisor.children("", None, usize::MAX);
        let runs = |pid: purlin_process::Pid| {
            view.alive().any(|member| member.id == pid.node)
                && (pid.node != *self.node.id() || self.node.processes().get(pid.process).is_some())
        };
        known.len() == children && known.iter().all(|child| child.pid().is_some_and(runs))
    }

    /// Counts the child processes on this node, independently of the supervisor's records.
    fn here(&self) -> usize {
        let processes = self.node.processes().list();
        processes.iter().filter(|process| process.kind == "Adder").count()
    }

    fn until(&self, what: &str, mut holds: impl FnMut() -> bool) -> Result<(), Failure> {
        let deadline = Instant::now() + TIMEOUT;
        while !holds() {
            if Instant::now() > deadline {
                return Err(Failure::Role(format!(
                    "timed out after {TIMEOUT:?} waiting until {what}"
                )));
            }
            self.runtime.block_on(async { tokio::time::sleep(Duration::from_millis(2)).await });
        }
        Ok(())
    }
}

async fn start_child(supervisor: &Supervisor, name: &str, n: usize) -> Result<(), Failure> {
    let id = format!("{name}-{n:06}");
    let started = supervisor.start_child::<Adders>(&id, &(), ChildOptions::default()).await;
    started.map(drop).map_err(Failure::role("starting a child"))
}

#[expect(clippy::cast_precision_loss, reason = "counts here are far below 2^52")]
fn micros(started: Instant, count: usize) -> f64 {
    started.elapsed().as_secs_f64() * 1e6 / count as f64
}

/// Starts three nodes and waits until each knows that all three can run children.
fn three(harness: &Harness) -> Result<[Process; 3], Failure> {
    let cluster = harness.new_folder("children")?;
    let first = harness.role("children-node", &[&cluster, "n1"])?;
    let second = harness.role("children-node", &[&cluster, "n2", &first.ready])?;
    let third = harness.role("children-node", &[&cluster, "n3", &first.ready, &second.ready])?;
    let mut all = [first, second, third];
    request_all(&mut all, "hosts 3")?;
    Ok(all)
}

fn request_all(nodes: &mut [Process], what: &str) -> Result<Vec<String>, Failure> {
    nodes.iter_mut().try_for_each(|node| node.ask(what))?;
    nodes.iter_mut().map(Process::answer).collect()
}

fn starts(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let (rounds, children) = if quick { (3, 1_000) } else { (7, 4_000) };
    let mut all = three(harness)?;
    let mut remote = crate::remote::calls(harness, 1)?;
    let (mut one_by_one, mut at_once, mut calls) = (Vec::new(), Vec::new(), Vec::new());
    for round in 0..rounds {
        calls.push(Unit::Micros.express(CALLS, remote.round(CALLS)?));
        let reply = all[0].request(&format!("start one{round} {children}"))?;
        one_by_one.push(reply.parse().map_err(Failure::role("reading a time"))?);
        let reply = all[0].request(&format!("start many{round} {children} 64"))?;
        at_once.push(reply.parse().map_err(Failure::role("reading a time"))?);
        request_all(&mut all, &format!("know {} 3", 2 * children * (round + 1)))?;
    }
    let [start, at_once, call] = [one_by_one, at_once, calls].map(|it| Median::of(&it).value);
    Ok(readings([start, start / call, at_once]))
}

fn failover(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let runs = if quick { 3 } else { 30 };
    (0..runs).map(|_| one_failover(harness)).collect::<Result<_, _>>().map(|times| vec![times])
}

fn one_failover(harness: &Harness) -> Result<f64, Failure> {
    let mut all = three(harness)?;
    all[0].request(&format!("start child {CHILDREN} 64"))?;
    request_all(&mut all, &format!("know {CHILDREN} 3"))?;
    let [first, second, mut third] = all;
    let started = Instant::now();
    third.kill()?;
    let mut survivors = [first, second];
    request_all(&mut survivors, &format!("know {CHILDREN} 2"))?;
    let elapsed = started.elapsed();
    let here: Vec<usize> = request_all(&mut survivors, "here")?
        .iter()
        .map(|count| count.parse().map_err(Failure::role("reading a count")))
        .collect::<Result<_, Failure>>()?;
    match here.iter().sum::<usize>() {
        CHILDREN => Ok(elapsed.as_secs_f64() * 1e3),
        run => Err(Failure::Role(format!("{CHILDREN} children were started, {run} run: {here:?}"))),
    }
}

fn memory(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let children = if quick { 5_000 } else { 50_000 };
    let cluster = harness.new_folder("children")?;
    let mut node = harness.role("children-node", &[&cluster, "n1"])?;
    node.request("hosts 1")?;
    // Warm up, so that one-time allocations are not attributed to the children.
    node.request("start first 100 64")?;
    let before = resident_megabytes(node.id())?;
    node.request(&format!("start child {children} 64"))?;
    let grown = (resident_megabytes(node.id())? - before) * 1e6;
    Ok(vec![vec![grown / children as f64]])
}

#[expect(clippy::cast_precision_loss, reason = "children here are far below 2^52")]
fn join(_: &Harness, quick: bool) -> Result<Readings, Failure> {
    let many = if quick { MANY / 10 } else { MANY };
    let nodes = (1..=5)
        .map(|n| {
            let name = NodeName::parse(&format!("n{n}")).map_err(Failure::role("naming a node"))?;
            Ok(NodeId::new(name, Incarnation(1)))
        })
        .collect::<Result<Vec<_>, Failure>>()?;
    let candidates =
        |nodes: &[NodeId]| nodes.iter().cloned().map(Candidate::new).collect::<Vec<_>>();
    let (mut placer, wish) = (Placer::new(Strategy::default()), Constraints::default());
    placer.set_candidates(candidates(&nodes[..4])).map_err(Failure::role("naming nodes"))?;
    let mut placed: BTreeMap<String, NodeId> = BTreeMap::new();
    for n in 0..many {
        let id = format!("child-{n:06}");
        let node = placer.place(&id, &wish, |_| None).map_err(Failure::role("placing"))?;
        placer.add(&node, &wish);
        placed.insert(id, node);
    }
    placer.set_candidates(candidates(&nodes)).map_err(Failure::role("naming nodes"))?;
    let started = Instant::now();
    let children =
        placed.iter().map(|(id, node)| PlacedChild { id, wish: &wish, node, stays: false });
    let moves = placer.moves(children, SLACK_PERCENT, usize::MAX);
    let took = started.elapsed().as_secs_f64() * 1e3;
    if let Some(other) = moves.iter().find(|one| one.to != nodes[4]) {
        return Err(Failure::Role(format!("{} would move to {}", other.id, other.to)));
    }
    Ok(vec![vec![moves.len() as f64 / many as f64 * 100.0], vec![took]])
}
