//! Tests three cells under faults, while a tenant is handed over or failed over.
//!
//! A run without forced failovers must be linearizable. In a run with them, each acknowledged write of the
//! tenant must survive or be reported as lost.

use std::{collections::BTreeSet, sync::Arc};

use purlin::{
    Node, NodeBuilder,
    cells::{CellError, Export},
};
use purlin_core::Rng;

use self::clients::{COUNTER, KEYS, Request, SharedRecord, TENANT};
use super::Scenario;
use crate::{Chaos, Failure, Fault, World, ms, secs};

mod clients;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "cells",
    about: "a tenant is handed over and failed over between three cells, under crashes and partitions: \
            handovers and global keys are linearizable, epochs do not overlap, and each lost write is reported",
    steps: 10,
    one_in: 1,
    run,
    // A high latency makes a seed cheap: steps are longer, and batches fewer.
    build: |world| world.latency(ms(10), ms(15)),
};

const CELLS: [&str; 3] = ["a", "b", "c"];
const FAULTS: [Fault; 7] = [
    Fault::DiskFull,
    Fault::Skew,
    Fault::Partition,
    Fault::OneWay,
    Fault::Pause,
    Fault::Crash,
    Fault::PowerLoss,
];

fn run(world: &mut World, steps: u32) -> Result<(), Failure> {
    let mut rng = world.rng();
    let first: &[&str] = if rng.chance(0.15) { &["a1", "a2", "a3"] } else { &["a1"] };
    world.start_cells(&[("a", first), ("b", &["b1"]), ("c", &["c1"])], configure)?;
    let create = async |node: Node| node.cells().set_home(TENANT, "a").await;
    world
        .on("c1", create)?
        .map_err(|error| world.failure(format!("the tenant is not created: {error}")))?;
    for host in ["a1", "b1", "c1"] {
        let export = async |node: Node| node.cells().export(Export::crdt(COUNTER)).await;
        world
            .on(host, export)?
            .map_err(|error| world.failure(format!("the export is not declared: {error}")))?;
    }
    let (chaos, is_forced) = (Chaos::new(world).only(FAULTS), rng.chance(0.3));
    let mut run = CellsRun {
        world,
        rng,
        chaos,
        is_forced,
        record: SharedRecord::default(),
        clients: Arc::new(()),
    };
    for _ in 0..steps.max(1) {
        run.step()?;
    }
    run.world.heal();
    run.chaos.end(run.world)?;
    run.check()
}

fn configure(node: NodeBuilder) -> NodeBuilder {
    // Services that the scenario does not use would only make a seed more expensive.
    node.services([])
        .set("detectors.enabled", "false")
        .set("work.store", "embedded")
        .set("cells.lease", "1500ms")
        .set("cells.round_trip_max", "80ms")
}

struct CellsRun<'a> {
    world: &'a mut World,
    rng: Rng,
    chaos: Chaos,
    is_forced: bool,
    record: SharedRecord,
    /// Each running client holds one more reference. A crash drops it.
    clients: Arc<()>,
}

impl CellsRun<'_> {
    fn step(&mut self) -> Result<(), Failure> {
        self.load(4)?;
        let cell = CELLS[self.rng.below(CELLS.len())];
        match self.rng.below(100) {
            0..12 => drop(self.chaos.inject(self.world)?),
            12..45 => drop(self.chaos.end(self.world)?),
            45..60 if self.is_forced => self.lose_home(cell)?,
            45..85 => self
                .operate(async move |node| node.cells().set_home(TENANT, cell).await.unwrap_or(())),
            _ => {}
        }
        Ok(())
    }

    fn load(&mut self, requests: usize) -> Result<(), Failure> {
        for _ in 0..requests {
            let request = Request::draw(&mut self.rng, self.is_forced);
            self.start(request);
            self.world.run_for(self.rng.jitter(ms(100)))?;
        }
        Ok(())
    }

    /// Disconnects the home, and fails the tenant over to `to`. Clients continue in all cells.
    fn lose_home(&mut self, to: &'static str) -> Result<(), Failure> {
        self.world.heal();
        self.chaos.end(self.world)?;
        let host = format!("{to}1");
        let Ok(plan) = self
            .world
            .on(&host, async move |node| node.cells().rehearse(TENANT, Some(to)).await)?
        else {
            return Ok(());
        };
        let (home, others): (Vec<_>, Vec<_>) =
            self.world.names().into_iter().partition(|it| it.starts_with(&plan.from));
        self.world.partition(home, others);
        self.world
            .spawn(&host, async move |node| node.cells().fail_over(&plan).await.unwrap_or(()));
        self.load(24)
    }

    fn start(&mut self, request: Request) {
        let (record, running) = (self.record.clone(), Arc::clone(&self.clients));
        self.operate(async move |node| {
            request.run(node, record).await;
            drop(running);
        });
    }

    /// Runs `action` on a random running host.
    fn operate<F: Future<Output = ()> + Send + 'static>(&mut self, action: impl FnOnce(Node) -> F) {
        let hosts = self.world.running();
        if !hosts.is_empty() {
            self.world.spawn(&hosts[self.rng.below(hosts.len())], action);
        }
    }

    fn until_clients_end(&mut self) -> Result<(), Failure> {
        let clients = Arc::downgrade(&self.clients);
        let have_ended = move |_: &World| match clients.strong_count() - 1 {
            0 => Ok(()),
            count => Err(format!("{count} are running")),
        };
        self.world.until(("the clients to end", have_ended), secs(60)).map(drop)
    }

    fn check(&mut self) -> Result<(), Failure> {
        self.until_clients_end()?;
        let end = self.world.on("b1", end_state)?;
        let (epoch, kept, lost) =
            end.map_err(|why| self.world.failure(format!("the tenant comes to rest: {why}")))?;
        KEYS.into_iter().for_each(|key| self.start(Request::Get(key)));
        self.until_clients_end()?;
        let record = std::mem::take(&mut *self.record.lock());
        let fail = |what: &str, why: String| self.world.failure(format!("{what}: {why}"));
        record.check_epochs().map_err(|why| fail("one home writes at a time", why))?;
        let undecided =
            record.history.check().map_err(|why| fail("the history is linearizable", why))?;
        if let Some(key) =
            record.unique_keys().find(|key| !kept.contains(*key) && !lost.contains(*key))
        {
            return Err(fail("each acknowledged write is kept or reported as lost", key.clone()));
        } else if !self.is_forced && !lost.is_empty() {
            return Err(fail("a handover loses nothing", format!("{lost:?}")));
        }
        let counters_agree = |world: &World| {
            let count = |node: &Node| node.cells().crdt().ok()?.read(COUNTER).map(|it| it.count());
            let counts: BTreeSet<_> =
                world.names().iter().map(|host| world.at(host, count)).collect();
            if counts.len() == 1 { Ok(()) } else { Err(format!("{counts:?}")) }
        };
        self.world.until(("the exported counter to converge", counters_agree), secs(60))?;
        let (done, not_done, unknown) = record.history.outcome_counts();
        self.world.tally("undecided histories", undecided.is_some().into());
        self.world.tally("done", done).tally("not done", not_done).tally("unknown", unknown);
        self.world
            .tally("changes of the home", epoch - 1)
            .tally("keys reported as lost", lost.len() as u64);
        Ok(())
    }
}

/// Waits until the tenant is served and each cell has reported. Returns its epoch, its keys and the lost keys.
async fn end_state(node: Node) -> Result<(u64, BTreeSet<String>, BTreeSet<String>), CellError> {
    let read = async || {
        let epoch = node.cells().settled(TENANT).await?.epoch;
        let kept = node.cells().tenant(TENANT).scan("", None, usize::MAX).await?;
        let (lost, status) = (node.cells().lost(TENANT).await?, node.cells().status().await?);
        if !lost.pending.is_empty() || status.cells.iter().any(|cell| !cell.reachable) {
            return Err(CellError::Unavailable(format!(
                "{:?} have not reported; {status:?}",
                lost.pending
            )));
        }
        let lost = lost.losses.into_iter().flat_map(|loss| loss.changes).map(|it| it.key);
        Ok((epoch, kept.into_iter().map(|it| it.key).collect(), lost.collect()))
    };
    for _ in 0..60 {
        if let Ok(state) = Box::pin(read()).await {
            return Ok(state);
        }
        tokio::time::sleep(ms(250)).await;
    }
    Box::pin(read()).await
}
