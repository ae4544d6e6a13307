//! Registry benchmarks: the time to register a name, to look it up, and until other nodes see it.
//!
//! The baseline for unique names is Erlang's `global`, measured in the same run. Most machines lack
//! Elixir's Horde, so the limits are multiples of its results on the machine where they were set:
//! 1,300 registrations per second, visible on other nodes after 111 ms (median), and 0.94 million
//! lookups per second. Purlin runs as three OS processes with TLS on.

use std::hint::black_box;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use purlin::Node;
use purlin::names::Watch;
use purlin_process::{AnyProcess, Metadata, SpawnOptions};
use tokio::runtime::Runtime;

use crate::adder::Adder;
use crate::case::{
    Bar, Case, Comparison, Contender, LimitRow, Measurement, Readings, RowSpec, Unit,
};
use crate::deployment::{Deployment, Process};
use crate::failure::Failure;
use crate::harness::Harness;
use crate::machine::{ERL, ERLC};
use crate::nodes;
use crate::peers::erlang;
use crate::stats::Median;
use crate::worker::{Arguments, Role, Worker, runtime};

/// The subprocess roles of the registry benchmarks.
pub(crate) const ROLES: &[(&str, Role)] =
    &[("names-caller", caller), ("names-other", other), ("names-node", node)];

/// The timeout for a registration to become visible on other nodes.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of names in the lookup benchmark, spread over three nodes.
const LOOKED_UP: u64 = 9_999;

/// The prefix of names whose metadata holds their registration time.
const STAMPED: &str = "stamped:";

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::Comparison(Comparison {
            name: "names",
            about: "unique names registered sequentially by one caller, until all three nodes have them",
            contenders: &[
                Contender { name: "ours", needs: &[], start: ours },
                Contender {
                    name: "Erlang global",
                    needs: &[ERL, ERLC],
                    start: erlang::global_names,
                },
            ],
            rows: &[RowSpec {
                name: "names-global",
                unit: Unit::PerSecond("names", 1),
                peers: &["Erlang global"],
                bar: Bar::AtLeast(50.0),
            }],
        }),
        Case::Measurement(Measurement {
            name: "registry",
            about: "three nodes, each an OS process: one registration by one caller; one lookup among 10,000 names of all three; and at idle, p99 of the time from a registration until a watcher on another node is notified",
            rows: &[
                // 50 times Horde's 1,300 registrations per second, and 10 million lookups per
                // second.
                LimitRow { name: "registry-register", unit: "ns", limit: 15_385.0 },
                LimitRow { name: "registry-lookup", unit: "ns", limit: 100.0 },
                LimitRow { name: "registry-visible", unit: "ms", limit: 5.0 },
            ],
            read,
        }),
    ]
}

fn ours(harness: &Harness) -> Result<Deployment, Failure> {
    let cluster = harness.new_folder("names")?;
    let second = harness.role("names-other", &[&cluster, "n2"])?;
    let third = harness.role("names-other", &[&cluster, "n3", &second.ready])?;
    let caller = harness.role("names-caller", &[&cluster, &second.ready, &third.ready])?;
    Ok(Deployment::default().receiver(second, 1).receiver(third, 1).driver(caller, 1))
}

/// A node with one process to register names for.
struct RegistryNode {
    runtime: Runtime,
    node: Node,
    process: AnyProcess,
}

impl RegistryNode {
    fn start(cluster: &str, name: &str, seeds: &[String]) -> Result<Self, Failure> {
        let runtime = runtime()?;
        let node = runtime.block_on(nodes::start(cluster, name, seeds))?;
        let process = runtime
            .block_on(node.processes().spawn_remote::<Adder>((), SpawnOptions::default()))
            .map_err(Failure::role("spawning a process"))?;
        Ok(Self { process: (&process).into(), node, runtime })
    }

    /// Waits until the cluster has `nodes` members and this node's replica has caught up with them.
    fn join(&self, nodes: usize) -> Result<(), Failure> {
        let within = Duration::from_secs(10);
        self.runtime
            .block_on(self.node.cluster().wait_for_members(nodes, within))
            .map_err(Failure::role("joining"))
            .map(drop)?;
        self.until("all replicas are connected", || {
            let lag = self.node.dist().rows().status().lag;
            lag.len() + 1 == nodes && lag.iter().all(|peer| peer.caught_up.is_some())
        })
    }

    /// Registers `names` names sequentially.
    fn register(&self, names: u64) -> Result<(), Failure> {
        for n in 0..names {
            let name = self.name(n);
            let done = self.node.registry().register(&name, &self.process, Metadata::default());
            done.map_err(Failure::role("registering"))?;
        }
        Ok(())
    }

    fn unregister(&self, names: u64) -> Result<(), Failure> {
        for n in 0..names {
            let done = self.node.registry().unregister(&self.name(n));
            done.map_err(Failure::role("unregistering"))?;
        }
        Ok(())
    }

    fn name(&self, n: u64) -> String {
        name(self.node.id().name.as_str(), n)
    }

    /// Waits until this node sees exactly `names` names across the cluster.
    fn wait_for_names(&self, names: u64) -> Result<(), Failure> {
        self.until("the names are replicated", || {
            let counts = self.node.registry().counts();
            counts.iter().map(|(_, count)| *count as u64).sum::<u64>() == names
        })
    }

    fn until(&self, what: &str, mut holds: impl FnMut() -> bool) -> Result<(), Failure> {
        let deadline = Instant::now() + REPLICATION_TIMEOUT;
        while !holds() {
            if Instant::now() > deadline {
                return Err(Failure::Role(format!(
                    "timed out after {REPLICATION_TIMEOUT:?} waiting until {what}"
                )));
            }
            self.runtime.block_on(async { tokio::time::sleep(Duration::from_micros(500)).await });
        }
        Ok(())
    }
}

fn name(node: &str, n: u64) -> String {
    format!("{node}:cart:{n:07}")
}

/// Runs the node that registers the names.
fn caller(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let member = RegistryNode::start(arguments.text(0)?, "n1", arguments.rest(1))?;
    member.join(1 + arguments.rest(1).len())?;
    worker.ready("");
    while let Some(names) = worker.next_round() {
        member.register(names)?;
        worker.done(names);
        let replicated =
            member.node.registry().sync_to(purlin::names::SyncTo::All, REPLICATION_TIMEOUT);
        member.runtime.block_on(replicated).map_err(Failure::role("replicating the names"))?;
        // Give the other nodes time to count the names. They start the next round only after the
        // names are removed.
        member.runtime.block_on(async { tokio::time::sleep(Duration::from_millis(200)).await });
        member.unregister(names)?;
    }
    Ok(())
}

/// A node that waits for the caller's names.
fn other(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let member = RegistryNode::start(arguments.text(0)?, arguments.text(1)?, arguments.rest(2))?;
    worker.ready(&member.node.cluster_addr().to_string());
    while let Some(names) = worker.next_round() {
        member.wait_for_names(0)?;
        worker.armed();
        member.wait_for_names(names)?;
        worker.done(names);
    }
    Ok(())
}

/// Runs a node that handles the harness's `ask` requests one at a time.
fn node(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let member = RegistryNode::start(arguments.text(0)?, arguments.text(1)?, arguments.rest(2))?;
    worker.ready(&member.node.cluster_addr().to_string());
    let mut watch = None;
    while let Some(request) = worker.next_request() {
        let (what, number) = request.split_once(' ').unwrap_or((&request, "0"));
        let number: u64 = number.parse().map_err(Failure::role("reading a number"))?;
        worker.answer(&member.answer(what, number, &mut watch)?);
    }
    Ok(())
}

impl RegistryNode {
    fn answer(
        &self,
        what: &str,
        number: u64,
        watch: &mut Option<Watch>,
    ) -> Result<String, Failure> {
        match what {
            "join" => {
                self.join(usize::try_from(number).map_err(Failure::role("counting nodes"))?)?;
            }
            "register" => {
                let started = Instant::now();
                self.register(number)?;
                return Ok(nanos(started, number).to_string());
            }
            "unregister" => self.unregister(number)?,
            "see" => self.wait_for_names(number)?,
            "rest" => {
                self.until("all names are removed", || self.node.dist().rows().status().keys == 0)?
            }
            "lookup" => return self.look_up(number).map(|nanos| nanos.to_string()),
            "tell" => self.register_timestamped(number)?,
            "watch" => {
                let registry = self.node.registry();
                *watch = Some(registry.watch(STAMPED, registry.revision()));
            }
            "collect" => {
                let watch = watch.as_mut();
                let watch =
                    watch.ok_or_else(|| Failure::Role("no watch was started".to_owned()))?;
                return self.runtime.block_on(measure_delays(watch, number));
            }
            _ => return Err(Failure::Role(format!("unknown request {what}"))),
        }
        Ok(String::new())
    }

    fn look_up(&self, lookups: u64) -> Result<f64, Failure> {
        let each = LOOKED_UP / 3;
        // Store the equal-length names contiguously, so that the caller's storage does not affect
        // the timing.
        let names: String =
            ["n1", "n2", "n3"].iter().flat_map(|node| (0..each).map(|n| name(node, n))).collect();
        let length = name("n1", 0).len();
        let started = Instant::now();
        let mut at = 0;
        for _ in 0..lookups {
            // A large prime stride defeats cache prefetching.
            at = (at + 7_919 * length) % names.len();
            let name = &names[at..at + length];
            if black_box(self.node.registry().lookup(name)).is_none() {
                return Err(Failure::Role(format!("{name} was not found")));
            }
        }
        Ok(nanos(started, lookups))
    }

    /// Registers one name every 5 ms, with the current time in its metadata.
    fn register_timestamped(&self, names: u64) -> Result<(), Failure> {
        for n in 0..names {
            self.runtime.block_on(async { tokio::time::sleep(Duration::from_millis(5)).await });
            let stamp = Metadata::from_iter([("at", now()?.as_nanos().to_string())]);
            let name = format!("{STAMPED}{n}");
            let done = self.node.registry().register(&name, &self.process, stamp);
            done.map_err(Failure::role("registering"))?;
        }
        Ok(())
    }
}

/// Waits for `names` watch events. Returns the delay of each since its registration, in
/// milliseconds.
async fn measure_delays(watch: &mut Watch, names: u64) -> Result<String, Failure> {
    let mut delays = String::new();
    for _ in 0..names {
        let event = watch.next().await.map_err(Failure::role("watching"))?;
        let now = now()?;
        let stamp = event.change.entry().metadata.get("at").map(str::parse::<u64>);
        let stamp = stamp.and_then(Result::ok).map(Duration::from_nanos);
        let stamp = stamp.ok_or_else(|| Failure::Role("a name has no timestamp".to_owned()))?;
        delays.push_str(&format!(" {}", now.saturating_sub(stamp).as_secs_f64() * 1e3));
    }
    Ok(delays)
}

/// Reads the wall clock, which all processes on a machine share.
fn now() -> Result<Duration, Failure> {
    SystemTime::now().duration_since(UNIX_EPOCH).map_err(Failure::role("reading the clock"))
}

#[expect(clippy::cast_precision_loss, reason = "counts here are far below 2^52")]
fn nanos(started: Instant, count: u64) -> f64 {
    started.elapsed().as_secs_f64() * 1e9 / count as f64
}

fn read(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let (rounds, registrations, lookups, samples) =
        if quick { (3, 5_000, 300_000, 200) } else { (7, 20_000, 2_000_000, 1_000) };
    let cluster = harness.new_folder("registry")?;
    let mut first = harness.role("names-node", &[&cluster, "n1"])?;
    let mut second = harness.role("names-node", &[&cluster, "n2", &first.ready])?;
    let mut third = harness.role("names-node", &[&cluster, "n3", &first.ready, &second.ready])?;
    let mut all = [&mut first, &mut second, &mut third];
    request_all(&mut all, "join 3")?;

    request_all(&mut all, &format!("register {}", LOOKED_UP / 3))?;
    request_all(&mut all, &format!("see {LOOKED_UP}"))?;
    let looked_up: Result<Vec<f64>, Failure> =
        (0..rounds).map(|_| number(&all[0].request(&format!("lookup {lookups}"))?)).collect();
    request_all(&mut all, &format!("unregister {}", LOOKED_UP / 3))?;
    request_all(&mut all, "see 0")?;

    let mut registered = Vec::new();
    for _ in 0..rounds {
        registered.push(number(&all[0].request(&format!("register {registrations}"))?)?);
        request_all(&mut all, &format!("see {registrations}"))?;
        all[0].request(&format!("unregister {registrations}"))?;
        request_all(&mut all, "see 0")?;
    }

    request_all(&mut all, "rest")?;
    request_all(&mut all[1..], "watch")?;
    for watcher in &mut all[1..] {
        watcher.ask(&format!("collect {samples}"))?;
    }
    all[0].request(&format!("tell {samples}"))?;
    let mut visible = Vec::new();
    for watcher in &mut all[1..] {
        let delays: Result<Vec<f64>, Failure> =
            watcher.answer()?.split_whitespace().map(number).collect();
        visible.push(percentile_99(delays?));
    }
    let median = |readings: &[f64]| vec![Median::of(readings).value];
    Ok(vec![median(&registered), median(&looked_up?), visible])
}

fn request_all(nodes: &mut [&mut Process], what: &str) -> Result<(), Failure> {
    nodes.iter_mut().try_for_each(|node| node.request(what).map(drop))
}

fn number(text: &str) -> Result<f64, Failure> {
    text.trim().parse().map_err(Failure::role("reading a number"))
}

fn percentile_99(mut readings: Vec<f64>) -> f64 {
    readings.sort_by(f64::total_cmp);
    let at = (readings.len() * 99 / 100).min(readings.len().saturating_sub(1));
    readings.get(at).copied().unwrap_or(f64::INFINITY)
}

#[cfg(test)]
mod tests {
    use super::percentile_99;

    #[test]
    fn p99_exceeds_99_percent_of_readings() {
        assert_eq!(percentile_99((0..100).rev().map(f64::from).collect()), 99.0);
        assert_eq!(percentile_99((0..1_000).map(f64::from).collect()), 990.0);
        assert_eq!(percentile_99(vec![7.0]), 7.0);
        assert_eq!(percentile_99(Vec::new()), f64::INFINITY);
    }
}
