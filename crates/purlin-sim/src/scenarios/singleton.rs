//! Tests singletons under faults. A fenced singleton has at most one instance at any instant. An
//! eventual singleton returns to one instance soon after faults are healed.
//!
//! Three to five nodes can run both singletons, and another host grants leases. The lease host gets
//! the same faults except disk loss. It sometimes replies late, and its clock runs up to 15 % fast
//! or slow. Each instance (a turn) records the time of its steps, so an instance on a paused host
//! counts as running only if it takes another step. Turns of the fenced singleton must never
//! overlap under any fault. The eventual singleton may run twice during a partition, but must have
//! exactly one active turn 5 s after all nodes see each other again.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use purlin::{
    Node,
    core::{Clock, NodeId},
    supervisor::singleton::{Fencing, RunError, SingletonRun},
};
use purlin_check::{
    fencing,
    ownership::{self, OwnershipPeriod},
};
use purlin_core::Rng;

use self::leases::{Client, FencingLog, HOST, Service, TTL};
use super::{
    Scenario,
    departures::{Departures, pause},
    setup::{LateJoin, SeenIncarnations, regional_network, restart_stopped_hosts, start_all},
};
use crate::{Chaos, Failure, World, condition::members, ms, secs};

mod leases;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "singleton",
    about: "a fenced and an eventual singleton on 3 to 6 nodes under all faults, joins, drains \
            and leaves: fenced instances never overlap, tokens increase, and each singleton runs \
            once after the heal",
    steps: 60,
    one_in: 1,
    run,
    build: regional_network,
};

const FENCED: &str = "fenced";
const EVENTUAL: &str = "eventual";
/// How often a running singleton records a step.
const STEP_EVERY: Duration = ms(10);
/// Deadline for the eventual singleton to have one instance, counted from when all nodes see each
/// other again.
const EVENTUAL_WITHIN: Duration = secs(5);
/// Deadline for the fenced singleton to run. It covers `EVENTUAL_WITHIN`, the expiry of an
/// unreleased lease on a slow clock, and a backoff of up to 10 s after repeated lease losses.
const FENCED_WITHIN: Duration = secs(22);

/// One run of a singleton, as recorded by the singleton's task.
#[derive(Debug, Clone)]
struct Instance {
    name: &'static str,
    on: NodeId,
    token: u64,
    first: Duration,
    last: Duration,
}

/// All turns, in start order.
type Instances = Arc<Mutex<Vec<Instance>>>;

/// Records steps until stopped. The fenced singleton also writes to the protected resource with its
/// fencing token.
async fn work(
    name: &'static str,
    on: NodeId,
    turn: SingletonRun,
    instances: Instances,
    clock: Arc<dyn Clock>,
    client: Arc<Client>,
) -> Result<(), String> {
    let now = || clock.now().since_start();
    let number = {
        let mut instances = instances.lock();
        instances.push(Instance { name, on, token: turn.token, first: now(), last: now() });
        instances.len() - 1
    };
    let step = || instances.lock()[number].last = now();
    let steps = async {
        loop {
            tokio::time::sleep(STEP_EVERY).await;
            step();
        }
    };
    // Network replies also wake the task, possibly before expired timers are processed.
    let writes = async {
        loop {
            if name == FENCED {
                client.write("singleton/fenced", turn.token).await;
                step();
            }
            tokio::time::sleep(ms(30)).await;
        }
    };
    tokio::select! {
        biased;
        () = writes => Ok(()),
        () = steps => Ok(()),
    }
}

struct Model {
    instances: Instances,
    fencing_log: FencingLog,
    incarnations: SeenIncarnations,
    departures: Departures,
    /// How fast the clock of the service runs, in percent.
    rate: u32,
    rng: Rng,
    is_healed: Arc<AtomicBool>,
    failed_starts: Arc<Mutex<u64>>,
}

impl Model {
    fn new(rng: &mut Rng) -> Self {
        let departures = Departures::except(&[HOST]);
        let rate = 85 + u32::try_from(rng.below(31)).expect("the value fits");
        Self {
            instances: Instances::default(),
            fencing_log: FencingLog::default(),
            incarnations: SeenIncarnations::default(),
            departures,
            rate,
            rng: rng.fork(),
            is_healed: Arc::default(),
            failed_starts: Arc::default(),
        }
    }

    /// Registers the singletons on newly started nodes, and starts the lease service if its host is
    /// newly started.
    fn set_up_new_nodes(&mut self, world: &mut World) -> Result<(), Failure> {
        for host in self.departures.in_service(world) {
            if !self.incarnations.is_new(world, &host) {
                continue;
            }
            if host == HOST {
                let (disk, rng) = (world.disk(HOST).mount(), self.rng.fork());
                let notes = (Arc::clone(&self.fencing_log), Arc::clone(&self.is_healed));
                let started =
                    world.at(HOST, |node| Service::start(node, disk, self.rate, notes, rng));
                if let Some(Err(error)) = started {
                    return Err(world.failure(format!("the lease service: {error}")));
                }
                continue;
            }
            for name in [FENCED, EVENTUAL] {
                let (instances, failed_starts) =
                    (Arc::clone(&self.instances), Arc::clone(&self.failed_starts));
                world.spawn(&host, async move |node| {
                    run_candidate(node, name, instances, failed_starts).await
                });
            }
        }
        Ok(())
    }

    /// Checks the safety properties over the whole history: fenced turns do not overlap, tokens
    /// increase, and no stale token is accepted.
    fn check(&self) -> Result<(), String> {
        let instances = self.instances.lock();
        let fenced: Vec<&Instance> = instances.iter().filter(|turn| turn.name == FENCED).collect();
        let held: Vec<OwnershipPeriod<&str, (&NodeId, u64)>> = fenced
            .iter()
            .map(|turn| OwnershipPeriod {
                resource: FENCED,
                owner: (&turn.on, turn.token),
                from: turn.first,
                // The period includes the instant of the last step.
                until: Some(turn.last + Duration::from_nanos(1)),
            })
            .collect();
        ownership::check(&held).map_err(|two| two.to_string())?;
        if let Some(pair) = fenced.windows(2).find(|pair| pair[1].token <= pair[0].token) {
            return Err(format!("{:?} follows {:?}", pair[1], pair[0]));
        }
        fencing::check(&self.fencing_log.lock()).map_err(|violation| violation.to_string())
    }

    /// The host of the last turn of the fenced singleton.
    fn runs_on(&self) -> Option<String> {
        let instances = self.instances.lock();
        let last = instances.iter().rev().find(|turn| turn.name == FENCED);
        last.map(|turn| turn.on.name.to_string())
    }

    /// Checks that exactly one turn of `name` took a step after `since`, and that it is still
    /// running.
    fn runs_once(&self, now: Duration, name: &str, since: Duration) -> Result<(), String> {
        let instances = self.instances.lock();
        let recent = instances.iter().filter(|turn| turn.name == name && turn.last > since);
        match recent.collect::<Vec<_>>()[..] {
            [] => Err(format!("{name} does not run")),
            [turn] if turn.last + ms(100) < now => Err(format!("{turn:?} has stopped")),
            [_] => Ok(()),
            ref several => Err(format!("{name} runs {} times: {several:?}", several.len())),
        }
    }

    fn tally(&self, world: &mut World) {
        let instances = self.instances.lock();
        let count = |name| instances.iter().filter(|turn| turn.name == name).count();
        let overlap = instances.iter().enumerate().filter(|(at, turn)| {
            let earlier = instances[..*at].iter().filter(|other| other.name == turn.name);
            turn.name == EVENTUAL && earlier.into_iter().any(|other| other.last > turn.first)
        });
        let (granted, accepted) = {
            let fencing_log = self.fencing_log.lock();
            let granted =
                fencing_log.iter().filter(|it| matches!(it, fencing::Event::Granted { .. }));
            (granted.clone().count(), fencing_log.len() - granted.count())
        };
        let number = |count: usize| u64::try_from(count).expect("the count fits");
        world.tally("fenced instances", number(count(FENCED)));
        world.tally("eventual instances", number(count(EVENTUAL)));
        world.tally("overlapping eventual instances", number(overlap.count()));
        world.tally("leases", number(granted));
        world.tally("writes accepted", number(accepted));
        world.tally("failed singleton starts", *self.failed_starts.lock());
    }
}

/// Makes `node` a candidate for running the singleton `name`.
async fn run_candidate(
    node: Node,
    name: &'static str,
    instances: Instances,
    failed_starts: Arc<Mutex<u64>>,
) {
    let (on, clock, client) =
        (node.id().clone(), Arc::clone(node.clock()), Arc::new(Client::of(&node)));
    let mut singleton = node.singleton(name).expect("the name is valid");
    if name == FENCED {
        singleton = singleton.fenced(Fencing { leases: Arc::clone(&client) as _, ttl: TTL });
    }
    let run = singleton.run(move |turn| {
        let (on, instances, clock, client) =
            (on.clone(), Arc::clone(&instances), Arc::clone(&clock), Arc::clone(&client));
        work(name, on, turn, instances, clock, client)
    });
    if let Err(RunError::Start(_)) = run.await {
        *failed_starts.lock() += 1;
    }
}

fn run(world: &mut World, steps: u32) -> Result<(), Failure> {
    let mut rng = world.rng();
    let mut names = start_all(world, 3 + rng.below(3))?;
    world.start(HOST)?;
    names.push(HOST.to_owned());
    world.until(members(&names), secs(20))?;
    let mut model = Model::new(&mut rng);
    let mut chaos = Chaos::new(world);
    chaos.keep_disk(HOST);
    let late = LateJoin::draw(&mut rng, steps);
    for step in 0..steps {
        model.set_up_new_nodes(world)?;
        if rng.chance(0.2) {
            chaos.inject(world)?;
        }
        if rng.chance(0.05) {
            disrupt_service(world, &mut rng);
        }
        if rng.chance(0.05)
            && let Some(host) = model.runs_on()
        {
            disrupt_holder(world, &host, &mut rng);
        }
        if rng.chance(0.03) {
            model.departures.depart(world, &mut rng);
        }
        if let Some(host) = late.start_if_due(world, step, &mut names)? {
            chaos.add_host(host);
        }
        model.departures.kill_departed(world, false);
        model.set_up_new_nodes(world)?;
        world.run_for(pause(&mut rng))?;
        model.check().map_err(|what| world.failure(what))?;
    }
    model.departures.kill_departed(world, true);
    chaos.end(world)?;
    restart_stopped_hosts(world, &names)?;
    model.set_up_new_nodes(world)?;
    model.is_healed.store(true, Ordering::Relaxed);
    world.until(members(&names), secs(60))?;
    settle(world, model)
}

/// Isolates, pauses or kills the lease service.
fn disrupt_service(world: &mut World, rng: &mut Rng) {
    if !world.is_running(HOST) {
        return;
    }
    match rng.below(3) {
        0 => drop(world.isolate(HOST)),
        1 => {
            let time = rng.jitter(secs(6));
            world.pause(HOST, time);
        }
        _ => drop(world.crash(HOST)),
    }
}

/// Injects a fault on the fenced singleton's host: a pause longer than the lease, isolation, or a
/// one-way partition from the lease service.
fn disrupt_holder(world: &mut World, host: &str, rng: &mut Rng) {
    if !world.is_running(host) {
        return;
    }
    match rng.below(5) {
        0 => drop(world.isolate(host)),
        1 => drop(world.cut_one_way(host, HOST)),
        2 => drop(world.cut_one_way(HOST, host)),
        _ => {
            let time = TTL + rng.jitter(secs(6));
            world.pause(host, time);
        }
    }
}

/// Checks that each singleton has exactly one instance, and that the fenced singleton moves when
/// its node is drained.
fn settle(world: &mut World, model: Model) -> Result<(), Failure> {
    let healed = world.now();
    let model = Arc::new(Mutex::new(model));
    let runs = |name: &'static str| {
        let model = Arc::clone(&model);
        let check = move |world: &World| {
            model.lock().runs_once(world.now(), name, world.now().saturating_sub(ms(200)))
        };
        (format!("the {name} singleton to run once"), check)
    };
    world.until(runs(EVENTUAL), EVENTUAL_WITHIN)?;
    world.run_for((healed + EVENTUAL_WITHIN).saturating_sub(world.now()))?;
    world.until(runs(FENCED), (healed + FENCED_WITHIN).saturating_sub(world.now()))?;
    let since = world.now();
    let host = model.lock().runs_on().expect("the singleton is running");
    world.run_for(secs(2))?;
    for name in [FENCED, EVENTUAL] {
        // No second instance may have run since both singletons settled.
        let runs = model.lock().runs_once(world.now(), name, since);
        runs.map_err(|what| world.failure(what))?;
    }
    let before = model.lock().instances.lock().len();
    model.lock().departures.leave(world, &host, Some(secs(2)));
    let (again, to) = (Arc::clone(&model), host.clone());
    let moved = move |_: &World| {
        let model = again.lock();
        let instances = model.instances.lock();
        let next = instances[before..].iter().find(|turn| turn.name == FENCED);
        next.filter(|turn| turn.on.name.as_str() != to)
            .map(drop)
            .ok_or_else(|| format!("it has not moved from {to}"))
    };
    // A drain releases the lease, so the next holder need not wait for it to expire.
    world.until(("the fenced singleton to run elsewhere after a drain", moved), secs(10))?;
    let mut model = Arc::into_inner(model).expect("all conditions have been dropped").into_inner();
    model.departures.kill_departed(world, true);
    model.check().map_err(|what| world.failure(what))?;
    model.tally(world);
    Ok(())
}
