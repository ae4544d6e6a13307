//! Tests jobs, limits, cron and sagas under faults, on the replicated and the embedded store.
//!
//! Every node runs the [`application`] and enqueues work. Handlers and clients write what they
//! observe to a [`History`] outside the hosts, so a crash loses none of it. After the final heal,
//! all work must end within [`ENDS_WITHIN`]. Then [`checks`] compares the history with the stored
//! jobs. The lease is short, so that most faults outlast it.

use std::time::Duration;

use purlin::{
    consensus::{GroupStatus, Role},
    work::{
        Work, WorkError,
        engine::{JobFilter, JobView, Query, QueryResult},
        store::ReplicatedStore,
    },
};
use purlin_core::Rng;

use self::{
    application::{Application, Arguments, LIMITED, ORDER, PLAIN, RATED, STEPS},
    history::{History, SharedHistory, StoredJob},
};
use super::{Scenario, setup::host_names};
use crate::{Builder, Chaos, Failure, Fault, World, ms, secs, time::EPOCH};

mod application;
mod checks;
pub(super) mod deploy;
mod history;

pub(super) const REPLICATED: Scenario = Scenario {
    name: "work",
    about: "jobs, cron and sagas on 3 voters under crashes, partitions, clock jumps and torn \
            writes: no job is lost or commits past its fence, limits hold, each tick is enqueued \
            once, and each saga commits or compensates",
    steps: 20,
    one_in: 1,
    run: |world, steps| run(world, steps, 3),
    build: slow_network,
};

pub(super) const EMBEDDED: Scenario = Scenario {
    name: "work-embedded",
    about: "the workload and checks of `work` on one node with the embedded store",
    steps: 40,
    run: |world, steps| run(world, steps, 0),
    ..REPLICATED
};

/// The deadline after the heal for all work to end.
const ENDS_WITHIN: Duration = secs(60);
/// The largest error of a wall clock. A jump of this size passes several cron ticks.
const JUMP_MS: i64 = 8_000;
/// The faults that affect a single node.
const HOST_FAULTS: [Fault; 8] = [
    Fault::Pause,
    Fault::Slow,
    Fault::Crash,
    Fault::PowerLoss,
    Fault::DiskFull,
    Fault::SlowDisk,
    Fault::FlushFailure,
    Fault::Interruption,
];

/// Sets a high latency, which makes a seed cheap: steps are longer, and batches fewer.
fn slow_network(world: Builder) -> Builder {
    world.latency(ms(15), ms(20))
}

fn run(world: &mut World, steps: u32, voters: usize) -> Result<(), Failure> {
    let mut rng = world.rng();
    // A fourth node runs jobs without a replica.
    let hosts = host_names(voters + usize::from(voters == 0 || rng.chance(0.15)));
    let history = SharedHistory::default();
    history.lock().clocks_jump = rng.chance(0.6);
    let snapshot_every = format!("{}KiB", 4 << rng.below(4));
    for host in &hosts {
        let snapshot_every = snapshot_every.clone();
        world.start_with(host, move |node| match voters {
            0 => node.set("work.lease", "1s").set("work.snapshot_every_bytes", &snapshot_every),
            _ => node.set("work.lease", "1s").raft_voters(host_names(voters)),
        })?;
        let history = history.clone();
        world.spawn_on_every_start(host, move |node| Application::new(&node, &history).serve());
    }
    let shared = history.clone();
    let serves = move |_: &World| shared.lock().cron_from.map(drop).ok_or_else(String::new);
    world.until(("a node to register its handlers", serves), secs(20))?;
    let chaos = match voters {
        0 => Chaos::new(world).only(HOST_FAULTS),
        _ => Chaos::new(world).without([Fault::DiskLoss, Fault::Skew]),
    };
    let mut run = WorkRun { world, rng, chaos, hosts, history };
    for _ in 0..steps {
        run.step()?;
    }
    run.heal()?;
    run.check()
}

struct WorkRun<'a> {
    world: &'a mut World,
    rng: Rng,
    chaos: Chaos,
    hosts: Vec<String>,
    history: SharedHistory,
}

impl WorkRun<'_> {
    fn step(&mut self) -> Result<(), Failure> {
        self.enqueue();
        let pause = self.rng.jitter(ms(300));
        self.world.run_for(pause)?;
        let host = self.hosts[self.rng.below(self.hosts.len())].clone();
        match self.rng.below(100) {
            0..12 => drop(self.chaos.inject(self.world)?),
            12..15 => self.lose_power(&[host])?,
            15 => self.lose_power(&self.hosts.clone())?,
            16..20 if self.hosts.len() > 1 => {
                let leader = self.hosts.iter().find(|host| self.has_role(host, Role::Leader));
                let host = leader.filter(|_| self.rng.chance(0.5)).unwrap_or(&host);
                self.world.isolate(host).tally(Fault::Partition.as_str(), 1);
                // The partition may end before, at or after the end of the lease.
                self.world.run_for(self.rng.jitter(secs(2)))?;
            }
            20..28 if self.history.lock().clocks_jump => {
                let error = [-JUMP_MS, -1_500, 0, 1_500, JUMP_MS][self.rng.below(5)];
                self.world.jump_clock(&host, error).tally("clock jumps", 1);
            }
            28..36 => drop(self.chaos.end(self.world)?),
            _ => {}
        }
        Ok(())
    }

    /// Enqueues random work on a random running host.
    fn enqueue(&mut self) {
        let hosts = self.world.running();
        if hosts.is_empty() {
            return;
        }
        let host = &hosts[self.rng.below(hosts.len())];
        // Bursts fill the limits.
        let bursts = [(PLAIN, 1), (PLAIN, 1), (ORDER, 1), (ORDER, 1), (LIMITED, 4), (RATED, 2)];
        let (kind, count) = bursts[self.rng.below(bursts.len())];
        for _ in 0..count {
            let arguments = Arguments {
                request: Some(self.history.lock().add_request()),
                tenant: self.rng.below(3),
                declined_step: self.rng.below(2 * STEPS.len()),
            };
            let (history, rng) = (&self.history, self.rng.fork());
            self.world
                .spawn(host, |node| Application::new(&node, history).request(kind, arguments, rng));
        }
    }

    /// Powers off `hosts` while writes are in progress, and restarts them.
    fn lose_power(&mut self, hosts: &[String]) -> Result<(), Failure> {
        for host in hosts {
            self.world.slow_disk(host, ms(30));
        }
        self.enqueue();
        let pause = self.rng.jitter(ms(80));
        self.world.run_for(pause)?;
        for host in hosts {
            self.world.power_off(host).tally(Fault::PowerLoss.as_str(), 1);
        }
        self.chaos.end(self.world).map(drop)
    }

    fn has_role(&self, host: &str, role: Role) -> bool {
        let statuses = self.world.at(host, |node| node.raft().map(|raft| raft.statuses()));
        let matches = |it: &GroupStatus| it.name == ReplicatedStore::GROUP && it.role == role;
        statuses.flatten().is_some_and(|statuses| statuses.iter().any(matches))
    }

    /// Ends all faults, and restarts the nodes whose store may have stopped after a disk fault.
    fn heal(&mut self) -> Result<(), Failure> {
        self.world.heal();
        let disk_faults = [Fault::FlushFailure, Fault::DiskFull];
        if disk_faults.iter().any(|fault| self.chaos.happened().contains(fault)) {
            // A failing flush on a slow disk reports its error later.
            self.world.run_for(ms(400))?;
        }
        let flush_failed = self.chaos.happened().contains(&Fault::FlushFailure);
        // Correcting a fast clock would only delay the timers that it has set.
        let error = if self.history.lock().clocks_jump { JUMP_MS } else { 0 };
        for host in &self.hosts {
            if flush_failed || self.has_role(host, Role::Stopped) {
                self.world.crash(host);
            }
            self.world.jump_clock(host, error);
        }
        let now = u64::try_from(self.world.now().as_millis()).expect("milliseconds fit");
        self.history.lock().cron_until = (EPOCH.as_millis() + now).saturating_add_signed(error);
        self.chaos.end(self.world).map(drop)
    }

    /// Waits until all work has ended, and runs the checks.
    fn check(&mut self) -> Result<(), Failure> {
        let deadline = self.world.now() + ENDS_WITHIN;
        let (history, jobs) = loop {
            self.world.run_for(ms(500))?;
            // The listing must be newer than everything in the history.
            let acknowledged = self.history.lock().clone();
            let listed = self.world.on(&self.hosts[0], async |node| list(node.jobs()).await)?;
            let ended = listed.map_err(|error| error.to_string()).and_then(|jobs| {
                let jobs: Vec<_> = jobs.iter().map(StoredJob::from).collect();
                checks::all_ended(&acknowledged, &jobs).map(|()| jobs)
            });
            match ended {
                Ok(jobs) => {
                    let History { requests, results, .. } = acknowledged;
                    break (History { requests, results, ..self.history.lock().clone() }, jobs);
                }
                Err(why) if self.world.now() >= deadline => {
                    let violations = acknowledged.violations.join("; ");
                    let what = format!("{ENDS_WITHIN:?} after the heal, {why}\n{violations}");
                    return Err(self.world.failure(what));
                }
                Err(_) => {}
            }
        };
        checks::check(&history, &jobs).map_err(|what| self.world.failure(what))?;
        for (what, count) in history.tallies(&jobs) {
            self.world.tally(what, count as u64);
        }
        let queues = self.world.on("n1", async |node| node.jobs().query(Query::Queues).await)?;
        if let Ok(QueryResult::Queues(queues)) = queues {
            self.world.tally("rescued jobs", queues.iter().map(|it| it.totals.rescued).sum());
        }
        self.world.until(("the replicas to have equal states", equal_replicas), secs(20)).map(drop)
    }
}

/// Detects state that a snapshot omits, or that depends on the node.
fn equal_replicas(world: &World) -> Result<(), String> {
    let digest = |host: &String| {
        world.at(host, |node| node.raft()?.digest(ReplicatedStore::GROUP).ok()).flatten()
    };
    let mut digests: Vec<_> = world.running().iter().filter_map(digest).collect();
    digests.dedup();
    if digests.len() > 1 { Err(format!("the digests are {digests:?}")) } else { Ok(()) }
}

/// Reads all jobs, newest first.
async fn list(work: &Work) -> Result<Vec<JobView>, WorkError> {
    let (mut jobs, mut cursor) = (Vec::new(), None);
    loop {
        let query = Query::List { filter: JobFilter::default(), cursor, limit: 1_000 };
        let QueryResult::List(page) = work.query(query).await? else {
            unreachable!("a list query")
        };
        jobs.extend(page.jobs);
        cursor = page.next;
        if cursor.is_none() {
            return Ok(jobs);
        }
    }
}
