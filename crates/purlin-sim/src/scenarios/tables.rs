//! Tests transactions on tables under faults, on three voters or in the embedded store.
//!
//! The [`application`] runs transactions and watches, and writes what it observes to a history
//! outside the hosts. After the final heal, [`checks`] compares the history with the stored rows, and
//! every member compares its indexes with a rebuild.
//!
//! A run lasts only a few virtual seconds, so that a sweep can afford 10,000 seeds. The scenario
//! `events` covers the slower faults of the same storage: lost disks and flipped bits.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin::{NodeBuilder, consensus::Role};
use purlin_core::Rng;
use tokio::sync::mpsc;

use self::{application::Request, history::SharedHistory};
use super::{Scenario, disk_group, setup::host_names};
use crate::{Chaos, Failure, Fault, World, ms, secs};

mod application;
mod checks;
mod history;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "tables",
    about: "transactions and an index build under crashes, torn writes, partitions and full \
            disks: the history is strictly serializable, a watch folds to the table, and indexes \
            equal a rebuild",
    steps: 14,
    one_in: 1,
    run,
    // A high latency makes a seed cheap: steps are longer, and batches fewer.
    build: |world| world.latency(ms(10), ms(15)),
};

const GROUP: &str = "purlin.tables.default";
/// The deadline after the heal for each check that waits.
const ENDS_WITHIN: Duration = secs(60);
const FAULTS: [Fault; 9] = [
    Fault::Partition,
    Fault::OneWay,
    Fault::Pause,
    Fault::Crash,
    Fault::PowerLoss,
    Fault::DiskFull,
    Fault::SlowDisk,
    Fault::FlushFailure,
    Fault::Skew,
];

fn run(world: &mut World, steps: u32) -> Result<(), Failure> {
    let mut rng = world.rng();
    let hosts = host_names(if rng.chance(0.15) { 1 } else { 3 });
    let history = SharedHistory::default();
    history.lock().watchers.resize(hosts.len().min(2), Vec::new());
    let is_large = rng.chance(0.02);
    // The build takes several steps in a table of either size.
    let step_rows = if is_large { "500" } else { "2" };
    for host in &hosts {
        let voters = hosts.clone();
        world.start_with(host, move |node| {
            configure(node, &voters).set("tables.index_batch_rows", step_rows)
        })?;
    }
    let opened =
        world.on(&hosts[0], |node| application::create(node, history.clone(), is_large))?;
    opened.map_err(|error| world.failure(format!("the tables do not open: {error}")))?;
    let queues = Queues::default();
    for (at, host) in hosts.iter().enumerate() {
        let (name, history, queues) = (host.clone(), history.clone(), queues.clone());
        world.spawn_on_every_start(host, move |node| {
            let (queue, requests) = mpsc::unbounded_channel();
            queues.lock().insert(name.clone(), queue);
            application::serve(node, history.clone(), at, requests)
        });
    }
    let possible = FAULTS.into_iter().skip(if hosts.len() == 1 { 2 } else { 0 });
    let chaos = Chaos::new(world).only(possible);
    let index_step = (steps as usize + rng.below(2 * steps.max(1) as usize)) / 4;
    let mut run = TablesRun { world, rng, chaos, hosts, history, queues, clients: Arc::new(()) };
    for step in 0..steps.max(1) as usize {
        if step == index_step {
            let host = run.any_host();
            run.world.spawn_on_every_start(&host, application::add_index);
            run.start_clients();
        }
        run.step()?;
    }
    run.heal()?;
    run.check()
}

fn configure(node: NodeBuilder, voters: &[String]) -> NodeBuilder {
    let node = if voters.len() > 1 { node.raft_voters(voters) } else { node };
    // Services that the scenario does not use would only make a seed more expensive.
    node.services([])
        .set("detectors.enabled", "false")
        .set("work.store", "embedded")
        .set("raft.checkpoint_bytes", "4KiB")
        .set("raft.disk_cache_bytes", "64KiB")
}

/// The queue of requests of each host's latest incarnation.
type Queues = Arc<Mutex<BTreeMap<String, mpsc::UnboundedSender<(Request, Arc<()>)>>>>;

struct TablesRun<'a> {
    world: &'a mut World,
    rng: Rng,
    chaos: Chaos,
    hosts: Vec<String>,
    history: SharedHistory,
    queues: Queues,
    /// Each running client holds one more reference. A crash drops it.
    clients: Arc<()>,
}

impl TablesRun<'_> {
    fn step(&mut self) -> Result<(), Failure> {
        self.start_clients();
        self.world.run_for(self.rng.jitter(ms(200)))?;
        let host = self.any_host();
        match self.rng.below(100) {
            0..15 => drop(self.chaos.inject(self.world)?),
            15..17 => self.lose_power(&self.hosts.clone())?,
            17..21 if self.hosts.len() > 1 => {
                let status = |host| disk_group::status(self.world, host, GROUP);
                let leads = |host| status(host).is_some_and(|it| it.role == Role::Leader);
                let host = self.hosts.iter().find(|host| leads(host)).unwrap_or(&host);
                self.world.isolate(host).tally(Fault::Partition.as_str(), 1);
                self.start_clients();
                self.world.run_for(self.rng.jitter(secs(1)))?;
            }
            21..25 if self.world.is_running(&host) => self.tear_checkpoint(&host)?,
            25..50 => drop(self.chaos.end(self.world)?),
            _ => {}
        }
        Ok(())
    }

    fn any_host(&mut self) -> String {
        self.hosts[self.rng.below(self.hosts.len())].clone()
    }

    /// Starts a few requests on random running hosts.
    fn start_clients(&mut self) {
        let hosts = self.world.running();
        for _ in 0..if hosts.is_empty() { 0 } else { 1 + self.rng.below(4) } {
            let request = (Request::draw(&mut self.rng), Arc::clone(&self.clients));
            let sent = self.queues.lock()[&hosts[self.rng.below(hosts.len())]].send(request);
            sent.expect("a running host serves its queue");
        }
    }

    /// Powers off `hosts` while writes are in progress, and restarts them.
    fn lose_power(&mut self, hosts: &[String]) -> Result<(), Failure> {
        for host in hosts {
            self.world.slow_disk(host, ms(100));
        }
        self.start_clients();
        self.world.run_for(self.rng.jitter(ms(200)))?;
        for host in hosts {
            self.world.power_off(host).tally(Fault::PowerLoss.as_str(), 1);
        }
        self.chaos.end(self.world).map(drop)
    }

    /// Powers off `host` in one of the two flushes of its next checkpoint, and restarts it.
    fn tear_checkpoint(&mut self, host: &str) -> Result<(), Failure> {
        let crashes = self.world.disk(host).faults().crashes;
        let file = match self.hosts.len() {
            1 => "/data/tables_default.rows".into(),
            _ => disk_group::file(GROUP, "rows"),
        };
        self.world.disk(host).crash_in_flush(&file, self.rng.below(2));
        for round in 0..40 {
            if round % 10 == 0 {
                self.start_clients();
            }
            if self.world.run_for(ms(10))?.disk(host).faults().crashes > crashes {
                self.world.tally("torn checkpoints", 1);
                break;
            }
        }
        self.world.power_off(host).tally(Fault::PowerLoss.as_str(), 1);
        self.chaos.end(self.world).map(drop)
    }

    /// Ends all faults, and restarts the nodes whose log has stopped after a failed flush.
    fn heal(&mut self) -> Result<(), Failure> {
        self.world.heal();
        for host in &self.hosts {
            if self.world.disk(host).faults().flushes_failed > 0 {
                self.world.crash(host);
            }
        }
        self.chaos.end(self.world).map(drop)
    }

    fn check(&mut self) -> Result<(), Failure> {
        let clients = Arc::downgrade(&self.clients);
        let have_ended = move |_: &World| match clients.strong_count() - 1 {
            0 => Ok(()),
            count => Err(format!("{count} are running")),
        };
        self.world.until(("the clients to end", have_ended), ENDS_WITHIN)?;
        let history = self.history.clone();
        let stored = self.world.on(&self.hosts[0], |node| application::finish(node, history))?;
        let stored = stored.map_err(|why| self.world.failure(format!("after the heal, {why}")))?;
        let (history, last) = (self.history.clone(), stored.last_attempt);
        let have_watched = move |_: &World| checks::watchers_caught_up(&history.lock(), last);
        self.world.until(("the watchers to catch up", have_watched), ENDS_WITHIN)?;
        let history = self.history.lock().clone();
        let tallies = checks::check(history, &stored).map_err(|what| self.world.failure(what))?;
        for what in tallies {
            self.world.tally(what, 1);
        }
        if self.hosts.len() > 1 {
            let are_equal = |world: &World| disk_group::equal_replicas(world, GROUP);
            self.world.until(("the replicas to have equal rows", are_equal), ENDS_WITHIN)?;
        }
        for host in &self.hosts {
            let found = self.world.on(host, async |node| node.tables().verify("default").await)?;
            if !found.as_ref().is_ok_and(Vec::is_empty) {
                return Err(self
                    .world
                    .failure(format!("indexes equal a rebuild: {host}: {found:?}")));
            }
        }
        Ok(())
    }
}
