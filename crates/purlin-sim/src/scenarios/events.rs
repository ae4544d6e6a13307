//! Tests the event store under faults, on three voters or on one.
//!
//! The [`application`] appends, follows and projects, and writes what it observes to a history
//! outside the hosts. After the final heal, [`checks`] compares the history with the stored events.
//!
//! Only one host, the victim, loses its disk or gets flipped bits. A member with damaged rows may
//! discard its log, so two such members could destroy the majority.

use std::{collections::BTreeSet, path::PathBuf, time::Duration};

use purlin::{
    consensus::{GroupStatus, Role},
    events::EventStore,
};
use purlin_core::Rng;
use purlin_store::{Disk as _, disk};

use self::history::{Guard, Request, SharedHistory};
use super::{Scenario, disk_group, setup::host_names};
use crate::{Chaos, Failure, Fault, World, ms, secs};

mod application;
mod checks;
mod history;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "events",
    about: "appends under crashes, torn writes, partitions, flipped bits and interrupted \
            transfers: no event is lost or reordered, conditions hold, and a projection equals a \
            plain fold",
    steps: 12,
    one_in: 1,
    run,
    // A high latency makes a seed cheap: steps are longer, and batches fewer.
    build: |world| world.latency(ms(15), ms(20)),
};

/// The deadline after the heal for each check that waits.
const ENDS_WITHIN: Duration = secs(60);
/// The number of streams, and of tags. It is small, so that appends conflict.
const KEYS: usize = 3;
const PAGE_BYTES: usize = 4_096;
const FAULTS: [Fault; 9] = [
    Fault::Partition,
    Fault::OneWay,
    Fault::Pause,
    Fault::Crash,
    Fault::PowerLoss,
    Fault::DiskFull,
    Fault::SlowDisk,
    Fault::FlushFailure,
    Fault::Interruption,
];

fn run(world: &mut World, steps: u32) -> Result<(), Failure> {
    let mut rng = world.rng();
    let hosts = host_names(if rng.chance(0.25) { 1 } else { 3 });
    let victim = hosts[rng.below(hosts.len())].clone();
    // A sole voter can repair its rows only from a complete log.
    let purges = rng.chance(0.5);
    let flips = rng.chance(0.5) && (hosts.len() > 1 || !purges);
    let history = SharedHistory::default();
    for (at, host) in hosts.iter().enumerate() {
        let (voters, scrubs) = (hosts.clone(), flips && *host == victim);
        world.start_with(host, move |node| {
            node.raft_voters(&voters)
                .set("raft.checkpoint_bytes", "4KiB")
                .set("raft.disk_cache_bytes", "64KiB")
                .set("raft.snapshot_every_bytes", "1MiB")
                .set("raft.keep_behind", if purges { "0" } else { "100000" })
                .set("raft.scrub_every", if scrubs { "1s" } else { "24h" })
        })?;
        let history = history.clone();
        world.spawn_on_every_start(host, move |node| application::serve(node, history.clone(), at));
    }
    let opened = world.on(&victim, application::open)?;
    opened.map_err(|error| world.failure(format!("the scope does not open: {error}")))?;
    let possible = FAULTS.into_iter().skip(if hosts.len() == 1 { 2 } else { 0 });
    let (chaos, observed) = (Chaos::new(world).only(possible), BTreeSet::new());
    let purge_step = purges.then(|| rng.below(steps.max(1) as usize));
    let mut run = EventsRun { world, rng, chaos, hosts, victim, history, observed };
    for step in 0..steps as usize {
        if purge_step == Some(step) {
            run.purge_and_transfer()?;
        }
        if flips && run.rng.chance(0.25) {
            run.flip_bit();
        }
        run.step()?;
    }
    run.heal()?;
    run.check()
}

struct EventsRun<'a> {
    world: &'a mut World,
    rng: Rng,
    chaos: Chaos,
    hosts: Vec<String>,
    victim: String,
    history: SharedHistory,
    /// What was already tallied, by name, host and the number of the entry or log.
    observed: BTreeSet<(&'static str, String, u64)>,
}

impl EventsRun<'_> {
    fn step(&mut self) -> Result<(), Failure> {
        self.append();
        let pause = self.rng.jitter(ms(250));
        self.world.run_for(pause)?;
        let host = self.hosts[self.rng.below(self.hosts.len())].clone();
        match self.rng.below(100) {
            0..20 => drop(self.chaos.inject(self.world)?),
            20..25 => self.lose_power(&[host])?,
            25..28 => self.lose_power(&self.hosts.clone())?,
            28..33 if self.hosts.len() > 1 => {
                let leads = |host: &&String| self.has_role(host, Role::Leader);
                let host = self.hosts.iter().find(leads).unwrap_or(&host);
                self.world.isolate(host).tally(Fault::Partition.as_str(), 1);
                self.append();
                self.world.run_for(self.rng.jitter(secs(2)))?;
            }
            33..38 if self.world.is_running(&host) => {
                self.append();
                self.world.run_for(self.rng.jitter(ms(80)))?;
                self.world.crash(&host).tally(Fault::Crash.as_str(), 1);
            }
            38..55 => drop(self.chaos.end(self.world)?),
            55..60 if self.world.is_running(&host) => self.tear_checkpoint(&host)?,
            _ => {}
        }
        self.observe();
        Ok(())
    }

    /// Starts a few appends on random running hosts. Their guards use only acknowledged results.
    fn append(&mut self) {
        let hosts = self.world.running();
        for _ in 0..if hosts.is_empty() { 0 } else { 1 + self.rng.below(4) } {
            let (rng, mut history) = (&mut self.rng, self.history.lock());
            let (stream, tag) = (rng.below(KEYS), rng.below(KEYS));
            let guard = match rng.below(3) {
                0 => Guard::None,
                1 => Guard::Version(history.newest(|it| it.stream == stream).version),
                _ => Guard::NoTagAfter(history.newest(|it| it.tag == tag).last),
            };
            let (count, has_ids) = (1 + rng.below(3), rng.chance(0.5));
            let number = history.add(Request { stream, tag, guard, count, has_ids });
            // On a paused host, the task begins only after the heal. It counts from now.
            let client = history.client();
            drop(history);
            let (host, history) = (&hosts[rng.below(hosts.len())], self.history.clone());
            self.world.spawn(host, |node| async move {
                application::append(node, history, number).await;
                drop(client);
            });
        }
    }

    /// Powers off `hosts` while writes are in progress, and restarts them.
    fn lose_power(&mut self, hosts: &[String]) -> Result<(), Failure> {
        for host in hosts {
            self.world.slow_disk(host, ms(100));
        }
        self.append();
        let pause = self.rng.jitter(ms(200));
        self.world.run_for(pause)?;
        for host in hosts {
            self.world.power_off(host).tally(Fault::PowerLoss.as_str(), 1);
        }
        self.chaos.end(self.world).map(drop)
    }

    /// Powers off `host` in one of the two flushes of its next checkpoint, and restarts it.
    fn tear_checkpoint(&mut self, host: &str) -> Result<(), Failure> {
        let crashes = self.world.disk(host).faults().crashes;
        let has_crashed = |run: &Self| run.world.disk(host).faults().crashes > crashes;
        self.world.disk(host).crash_in_flush(&file("rows"), self.rng.below(2));
        // A checkpoint is due after about ten events.
        for _ in 0..4 {
            self.append();
            if self.wait(ms(150), has_crashed)? {
                self.world.tally("torn checkpoints", 1);
                break;
            }
        }
        self.world.power_off(host).tally(Fault::PowerLoss.as_str(), 1);
        self.chaos.end(self.world).map(drop)
    }

    /// Flips one bit in a written page of the victim's file of rows.
    fn flip_bit(&mut self) {
        let (disk, path) = (self.world.disk(&self.victim), file("rows"));
        // After a failed flush, the page may have no durable copy.
        let image = disk::read(disk, &path).ok().flatten();
        let image = image.filter(|_| disk.faults().flushes_failed == 0).unwrap_or_default();
        let pages = image.chunks(PAGE_BYTES).enumerate();
        let pages: Vec<_> = pages.filter(|(_, page)| **page != [0; PAGE_BYTES]).collect();
        if pages.is_empty() {
            return;
        }
        let (number, page) = pages[self.rng.below(pages.len())];
        let offset = number * PAGE_BYTES + self.rng.below(page.len());
        disk.flip_bit(&path, offset, self.rng.next_u64().to_le_bytes()[0] % 8);
        self.world.note(format!("a bit flips at byte {offset} of the rows of {}", self.victim));
        self.world.tally("flipped bits", 1);
    }

    /// Makes the members purge their logs. The victim then loses its disk, so that it needs the
    /// rows of another member, and loses power while it receives them.
    fn purge_and_transfer(&mut self) -> Result<(), Failure> {
        self.heal()?;
        let is_stored = self.rng.chance(0.3);
        self.world.on(&self.victim, |node| application::fill_log(node, is_stored))?;
        let has_purged =
            |run: &Self, host: &str| status(run.world, host).is_some_and(|it| it.purged.is_some());
        let hosts = self.hosts.clone();
        self.wait(secs(3), |run| hosts.iter().all(|host| has_purged(run, host)))?;
        self.observe();
        if hosts.len() == 1 {
            return Ok(());
        }
        self.chaos.lose_disk(self.world, &self.victim);
        self.world.tally(Fault::DiskLoss.as_str(), 1);
        self.chaos.end(self.world)?;
        self.append();
        let incoming = file("incoming");
        let receives = |run: &Self| run.world.disk(&run.victim).open(&incoming, false).is_ok();
        if self.wait(secs(8), receives)? {
            // The loss of the sender makes the receiver continue with another checkpoint.
            let leader = hosts.iter().find(|host| self.has_role(host, Role::Leader));
            let host = leader.filter(|_| self.rng.chance(0.3)).unwrap_or(&self.victim);
            self.world.power_off(host).tally("interrupted transfers", 1);
            self.chaos.end(self.world)?;
        }
        Ok(())
    }

    /// Runs until `holds` or for `within`, and returns whether it holds.
    fn wait(&mut self, within: Duration, holds: impl Fn(&Self) -> bool) -> Result<bool, Failure> {
        let end = self.world.now() + within;
        while !holds(self) && self.world.now() < end {
            self.world.run_for(ms(15))?;
        }
        Ok(holds(self))
    }

    fn has_role(&self, host: &str, role: Role) -> bool {
        status(self.world, host).is_some_and(|it| it.role == role)
    }

    fn observe(&mut self) {
        for host in &self.hosts {
            let Some(status) = status(self.world, host) else { continue };
            let installed = (status.snapshots_installed > 0).then_some(status.log);
            for (what, index) in [
                ("checkpoints", status.snapshot),
                ("purges", status.purged),
                ("members with damaged rows", status.damage.map(|_| status.log)),
                ("installed transfers", installed.filter(|_| status.purged.is_some())),
            ] {
                if index.is_some_and(|index| self.observed.insert((what, host.clone(), index))) {
                    self.world.tally(what, 1);
                }
            }
        }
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
        let deadline = self.world.now() + ENDS_WITHIN;
        // An append with an unknown outcome may be stored during the read, which then repeats.
        let (history, stored) = loop {
            self.wait(ENDS_WITHIN, |run| !run.history.lock().has_running_clients())?;
            let history = self.history.lock().clone();
            match self.world.on(&self.hosts[0], application::read_stored)? {
                Ok(stored) => break (history, stored),
                Err(why) if self.world.now() >= deadline => {
                    return Err(self.world.failure(format!("after the heal, {why:?}")));
                }
                Err(_) => drop(self.world.run_for(ms(200))?),
            }
        };
        checks::check(&history, &stored).map_err(|what| self.world.failure(what))?;
        let (shared, events) = (self.history.clone(), stored.events.clone());
        let have_followed = move |_: &World| checks::followers_caught_up(&shared.lock(), &events);
        self.world.until(("the followers to catch up", have_followed), ENDS_WITHIN)?;
        let are_equal = |world: &World| disk_group::equal_replicas(world, &group());
        self.world.until(("the replicas to have equal rows", are_equal), ENDS_WITHIN)?;
        self.observe();
        for (what, count) in history.tallies(&stored.events) {
            self.world.tally(what, count as u64);
        }
        Ok(())
    }
}

fn group() -> String {
    format!("{}{}", EventStore::GROUP_PREFIX, EventStore::DEFAULT)
}

fn file(extension: &str) -> PathBuf {
    disk_group::file(&group(), extension)
}

fn status(world: &World, host: &str) -> Option<GroupStatus> {
    disk_group::status(world, host, &group())
}
