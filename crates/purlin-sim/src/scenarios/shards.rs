//! Tests a sharded store under faults, while its shards move and while it is re-sharded.
//!
//! The [`clients`] record keys and locks in one history. After the final heal the store must come to
//! rest, and the history must be linearizable.

use std::sync::Arc;

use purlin::{
    Node, NodeBuilder,
    shards::{Kind, StoreState},
};
use purlin_core::{NodeName, Rng};

use self::clients::{KEYS, Request, STORE, SharedHistory};
use super::{Scenario, setup::host_names};
use crate::{Chaos, Failure, Fault, World, ms, secs};

mod clients;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "shards",
    about: "keys and locks of a sharded store, while shards move and the store is re-sharded, under \
            crashes, partitions and full disks: the history is linearizable, and the store comes to rest",
    steps: 16,
    one_in: 1,
    run,
    // A high latency makes a seed cheap: steps are longer, and batches fewer.
    build: |world| world.latency(ms(10), ms(15)),
};

const FAULTS: [Fault; 7] = [
    Fault::Partition,
    Fault::OneWay,
    Fault::Pause,
    Fault::Crash,
    Fault::PowerLoss,
    Fault::DiskFull,
    Fault::SlowDisk,
];

fn run(world: &mut World, steps: u32) -> Result<(), Failure> {
    let (hosts, mut rng) = (host_names(4), world.rng());
    // With one voter in `main` a run is cheaper, and the shards often work without it.
    let voters = hosts[..if rng.chance(0.5) { 3 } else { 1 }].to_vec();
    for host in &hosts {
        let voters = voters.clone();
        world.start_with(host, move |node| configure(node, &voters))?;
    }
    let count = 1 + u32::from(rng.chance(0.5));
    let create = async move |node: Node| {
        while node.cluster().view().alive().count() < 4 {
            tokio::time::sleep(ms(50)).await;
        }
        node.shards().create_with(STORE, count, 3).await.map(drop)
    };
    let created = world.on(&hosts[3], create)?;
    created.map_err(|error| world.failure(format!("the store is not created: {error}")))?;
    let chaos = Chaos::new(world).only(FAULTS);
    let (history, clients) = (SharedHistory::default(), Arc::new(()));
    let mut run = ShardsRun { world, rng, chaos, hosts, history, clients };
    for _ in 0..steps.max(1) {
        run.step()?;
    }
    run.world.heal();
    run.chaos.end(run.world)?;
    run.check()
}

fn configure(node: NodeBuilder, voters: &[String]) -> NodeBuilder {
    // Services that the scenario does not use would only make a seed more expensive.
    node.raft_voters(voters)
        .services([])
        .set("detectors.enabled", "false")
        .set("work.store", "embedded")
        .set("shards.replace_after", "2s")
}

struct ShardsRun<'a> {
    world: &'a mut World,
    rng: Rng,
    chaos: Chaos,
    hosts: Vec<String>,
    history: SharedHistory,
    /// Each running client holds one more reference. A crash drops it.
    clients: Arc<()>,
}

impl ShardsRun<'_> {
    fn step(&mut self) -> Result<(), Failure> {
        for _ in 0..3 {
            let request = Request::draw(&mut self.rng);
            self.start(request);
            self.world.run_for(self.rng.jitter(ms(120)))?;
        }
        match self.rng.below(100) {
            0..14 => drop(self.chaos.inject(self.world)?),
            14..45 => drop(self.chaos.end(self.world)?),
            45..70 => self.move_shard(),
            70..80 => {
                let count = 1 + u32::from(self.rng.chance(0.5));
                self.operate(async move |node| {
                    node.shards().reshard(STORE, count).await.unwrap_or(())
                });
            }
            _ => {}
        }
        Ok(())
    }

    fn move_shard(&mut self) {
        let (shard, from) = (self.rng.below(2), self.rng.below(3));
        let hosts: Vec<NodeName> = self.hosts.iter().filter_map(|it| it.parse().ok()).collect();
        self.operate(async move |node| {
            let Some(store) = node.shards().list().await.ok().and_then(|mut all| all.pop()) else {
                return;
            };
            let shard = shard % store.shards.len();
            let voters = &store.shards[shard].voters;
            let to = hosts.iter().find(|host| !voters.contains(host));
            node.shards().move_shard((Kind::Keys, STORE, shard), voters.get(from), to).await.ok();
        });
    }

    fn start(&mut self, request: Request) {
        let (history, running) = (self.history.clone(), Arc::clone(&self.clients));
        self.operate(async move |node| {
            request.run(node, history).await;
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

    fn check(&mut self) -> Result<(), Failure> {
        let rest = self.world.on(&self.hosts[0], rest)?;
        let group =
            rest.map_err(|why| self.world.failure(format!("the store comes to rest: {why}")))?;
        let (history, clients) = (self.history.clone(), Arc::downgrade(&self.clients));
        KEYS.into_iter().for_each(|key| self.start(Request::Get(key)));
        let have_ended = move |_: &World| match clients.strong_count() - 1 {
            0 => Ok(()),
            count => Err(format!("{count} are running")),
        };
        self.world.until(("the clients to end", have_ended), secs(60))?;
        let (checked, (done, not_done, unknown)) = {
            let history = &history.lock().0;
            (history.check(), history.outcome_counts())
        };
        let undecided = checked
            .map_err(|why| self.world.failure(format!("the history is linearizable: {why}")))?;
        self.world.tally("undecided histories", undecided.is_some().into());
        self.world.tally("done", done).tally("not done", not_done).tally("unknown", unknown);
        self.world.tally("runs that ended with a moved shard", group.into());
        Ok(())
    }
}

/// Waits until each shard has a leader and three voters, and nothing changes. Returns whether a shard is pinned.
async fn rest(node: Node) -> Result<bool, String> {
    let mut last = String::new();
    for _ in 0..200 {
        match node.shards().list().await.as_deref() {
            Ok([store])
                if store.state == StoreState::Ready
                    && store.shards.iter().all(|it| {
                        it.leader.is_some() && it.voters.len() == 3 && it.moving_to.is_none()
                    }) =>
            {
                return Ok(store.shards.iter().any(|it| it.is_pinned));
            }
            other => last = format!("{other:?}"),
        }
        tokio::time::sleep(ms(200)).await;
    }
    Err(last)
}
