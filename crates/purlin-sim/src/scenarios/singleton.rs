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
    collections::BTreeMap,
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
    dist::singleton::{Fencing, RunError, Turn},
};
use purlin_check::{
    fencing,
    ownership::{self, Held},
};
use purlin_core::Rng;

use self::leases::{Client, HOST, Service, Story, TTL};
use super::{
    Scenario,
    departures::{Departures, pause},
    restart_dead, start_all,
};
use crate::{Chaos, Failure, World, condition::members, ms, secs};

mod leases;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "singleton",
    about: "a fenced and an eventual singleton on 3 to 6 nodes and a lease service under every \
            fault, with joins, drains and leaves: two turns of the fenced one never overlap and \
            tokens only grow, and after all see each other again both run, once",
    steps: 60,
    one_in: 1,
    run,
    build: |world| world.latency(ms(2), ms(5)),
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
struct Ran {
    name: &'static str,
    on: NodeId,
    token: u64,
    first: Duration,
    last: Duration,
}

/// All turns, in start order.
type Turns = Arc<Mutex<Vec<Ran>>>;

/// Records steps until stopped. The fenced singleton also writes to the protected resource with its
/// fencing token.
async fn work(
    name: &'static str,
    on: NodeId,
    turn: Turn,
    turns: Turns,
    clock: Arc<dyn Clock>,
    client: Arc<Client>,
) -> Result<(), String> {
    let now = || clock.now().since_start();
    let number = {
        let mut turns = turns.lock();
        turns.push(Ran { name, on, token: turn.token, first: now(), last: now() });
        turns.len() - 1
    };
    let step = || turns.lock()[number].last = now();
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

struct Book {
    turns: Turns,
    story: Story,
    lives: BTreeMap<String, NodeId>,
    departures: Departures,
    /// How fast the clock of the service runs, in percent.
    rate: u32,
    rng: Rng,
    is_calm: Arc<AtomicBool>,
    unstarted: Arc<Mutex<u64>>,
}

impl Book {
    fn new(rng: &mut Rng) -> Self {
        let departures = Departures::but(&[HOST]);
        let rate = 85 + u32::try_from(rng.below(31)).expect("small");
        Self {
            turns: Turns::default(),
            story: Story::default(),
            lives: BTreeMap::new(),
            departures,
            rate,
            rng: rng.fork(),
            is_calm: Arc::default(),
            unstarted: Arc::default(),
        }
    }

    /// Registers the singletons on newly started nodes, and starts the lease service if its host is
    /// newly started.
    fn enlist(&mut self, world: &mut World) -> Result<(), Failure> {
        for host in self.departures.in_service(world) {
            let life = world.at(&host, |node| node.id().clone());
            if self.lives.get(&host) == life.as_ref() {
                continue;
            }
            self.lives.extend(life.map(|life| (host.clone(), life)));
            if host == HOST {
                let (disk, rng) = (world.disk(HOST).mount(), self.rng.fork());
                let notes = (Arc::clone(&self.story), Arc::clone(&self.is_calm));
                let started =
                    world.at(HOST, |node| Service::start(node, disk, self.rate, notes, rng));
                if let Some(Err(error)) = started {
                    return Err(world.failure(format!("the lease service: {error}")));
                }
                continue;
            }
            for name in [FENCED, EVENTUAL] {
                let (turns, unstarted) = (Arc::clone(&self.turns), Arc::clone(&self.unstarted));
                world.spawn(&host, async move |node| offer(node, name, turns, unstarted).await);
            }
        }
        Ok(())
    }

    /// Checks the safety properties over the whole history: fenced turns do not overlap, tokens
    /// increase, and no stale token is accepted.
    fn check(&self) -> Result<(), String> {
        let turns = self.turns.lock();
        let fenced: Vec<&Ran> = turns.iter().filter(|turn| turn.name == FENCED).collect();
        let held: Vec<Held<&str, (&NodeId, u64)>> = fenced
            .iter()
            .map(|turn| Held {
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
        fencing::check(&self.story.lock()).map_err(|violation| violation.to_string())
    }

    /// The host of the last turn of the fenced singleton.
    fn runs_on(&self) -> Option<String> {
        let turns = self.turns.lock();
        let last = turns.iter().rev().find(|turn| turn.name == FENCED);
        last.map(|turn| turn.on.name.to_string())
    }

    /// Checks that exactly one turn of `name` took a step after `since`, and that it is still
    /// running.
    fn runs_once(&self, now: Duration, name: &str, since: Duration) -> Result<(), String> {
        let turns = self.turns.lock();
        let recent = turns.iter().filter(|turn| turn.name == name && turn.last > since);
        match recent.collect::<Vec<_>>()[..] {
            [] => Err(format!("{name} does not run")),
            [turn] if turn.last + ms(100) < now => Err(format!("{turn:?} has stopped")),
            [_] => Ok(()),
            ref several => Err(format!("{name} runs {} times: {several:?}", several.len())),
        }
    }

    fn tally(&self, world: &mut World) {
        let turns = self.turns.lock();
        let count = |name| turns.iter().filter(|turn| turn.name == name).count();
        let overlap = turns.iter().enumerate().filter(|(at, turn)| {
            let earlier = turns[..*at].iter().filter(|other| other.name == turn.name);
            turn.name == EVENTUAL && earlier.into_iter().any(|other| other.last > turn.first)
        });
        let (granted, accepted) = {
            let story = self.story.lock();
            let granted = story.iter().filter(|it| matches!(it, fencing::Event::Granted { .. }));
            (granted.clone().count(), story.len() - granted.count())
        };
        let number = |count: usize| u64::try_from(count).expect("few");
        world.tally("fenced turns", number(count(FENCED)));
        world.tally("eventual turns", number(count(EVENTUAL)));
        world.tally("eventual turns beside another", number(overlap.count()));
        world.tally("leases", number(granted));
        world.tally("writes accepted", number(accepted));
        world.tally("offers that started nothing", *self.unstarted.lock());
    }
}

/// Makes `node` a candidate for running the singleton `name`.
async fn offer(node: Node, name: &'static str, turns: Turns, unstarted: Arc<Mutex<u64>>) {
    let (on, clock, client) =
        (node.id().clone(), Arc::clone(node.clock()), Arc::new(Client::of(&node)));
    let mut singleton = node.singleton(name).expect("a plain name");
    if name == FENCED {
        singleton = singleton.fenced(Fencing { leases: Arc::clone(&client) as _, ttl: TTL });
    }
    let run = singleton.run(move |turn| {
        let (on, turns, clock, client) =
            (on.clone(), Arc::clone(&turns), Arc::clone(&clock), Arc::clone(&client));
        work(name, on, turn, turns, clock, client)
    });
    if let Err(RunError::Start(_)) = run.await {
        *unstarted.lock() += 1;
    }
}

fn run(world: &mut World, steps: u32) -> Result<(), Failure> {
    let mut rng = world.rng();
    let mut names = start_all(world, 3 + rng.below(3))?;
    world.start(HOST)?;
    names.push(HOST.to_owned());
    world.until(members(&names), secs(20))?;
    let mut book = Book::new(&mut rng);
    let mut chaos = Chaos::new(world);
    chaos.keep_disk(HOST);
    let joins_at = rng.below(usize::try_from(steps.max(1)).expect("few steps"));
    for step in 0..steps {
        book.enlist(world)?;
        if rng.chance(0.2) {
            chaos.strike(world)?;
        }
        if rng.chance(0.05) {
            strike_service(world, &mut rng);
        }
        if rng.chance(0.05)
            && let Some(host) = book.runs_on()
        {
            strike_holder(world, &host, &mut rng);
        }
        if rng.chance(0.03) {
            book.departures.depart(world, &mut rng);
        }
        if usize::try_from(step) == Ok(joins_at) {
            world.start("late")?;
            names.push("late".to_owned());
            chaos.add_host("late");
        }
        book.departures.let_go(world, false);
        book.enlist(world)?;
        world.run_for(pause(&mut rng))?;
        book.check().map_err(|what| world.failure(what))?;
    }
    book.departures.let_go(world, true);
    chaos.end(world)?;
    restart_dead(world, &names)?;
    book.enlist(world)?;
    book.is_calm.store(true, Ordering::Relaxed);
    world.until(members(&names), secs(60))?;
    settle(world, book)
}

/// Isolates, pauses or kills the lease service.
fn strike_service(world: &mut World, rng: &mut Rng) {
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
fn strike_holder(world: &mut World, host: &str, rng: &mut Rng) {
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
fn settle(world: &mut World, book: Book) -> Result<(), Failure> {
    let healed = world.now();
    let book = Arc::new(Mutex::new(book));
    let runs = |name: &'static str| {
        let book = Arc::clone(&book);
        let looks = move |world: &World| {
            book.lock().runs_once(world.now(), name, world.now().saturating_sub(ms(200)))
        };
        (format!("the {name} singleton to run once"), looks)
    };
    world.until(runs(EVENTUAL), EVENTUAL_WITHIN)?;
    world.run_for((healed + EVENTUAL_WITHIN).saturating_sub(world.now()))?;
    world.until(runs(FENCED), (healed + FENCED_WITHIN).saturating_sub(world.now()))?;
    let since = world.now();
    let host = book.lock().runs_on().expect("it runs");
    world.run_for(secs(2))?;
    for name in [FENCED, EVENTUAL] {
        // No second instance may have run since both singletons settled.
        let runs = book.lock().runs_once(world.now(), name, since);
        runs.map_err(|what| world.failure(what))?;
    }
    let before = book.lock().turns.lock().len();
    book.lock().departures.leave(world, &host, true);
    let (again, to) = (Arc::clone(&book), host.clone());
    let moved = move |_: &World| {
        let book = again.lock();
        let turns = book.turns.lock();
        let next = turns[before..].iter().find(|turn| turn.name == FENCED);
        next.filter(|turn| turn.on.name.as_str() != to)
            .map(drop)
            .ok_or_else(|| format!("{to} had it"))
    };
    // A drain releases the lease, so the next holder need not wait for it to expire.
    world.until(("the fenced singleton to run elsewhere after a drain", moved), secs(10))?;
    let mut book = Arc::into_inner(book).expect("nothing waits any more").into_inner();
    book.departures.let_go(world, true);
    book.check().map_err(|what| world.failure(what))?;
    book.tally(world);
    Ok(())
}
