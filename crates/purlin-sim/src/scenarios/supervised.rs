//! Tests supervised children under faults. No child is lost, duplicates are temporary, and the
//! states of duplicates are merged.
//!
//! The cluster has three to five nodes, and another joins later. Each step starts, stops, moves or
//! calls a child, may inject a fault or a drain, and then waits. A child's state is a set of
//! numbers that moves with it. A child may be missing at the end only if it was stopped, or if all
//! nodes with its record crashed before replicating it. Finally all faults are healed. Within 5 s
//! after all members see each other again, no child may run twice. Within another 25 s, exactly the
//! recorded children must run. Each remaining instance must have the state that its duplicates had
//! at the heal.
//!
//! One seed in four lets only the majority side of a partition run children. These runs inject
//! partitions and crashes one at a time. A child may then run twice only for as long as the
//! minority side takes to stop it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use purlin::{
    Node,
    core::{NodeId, NodeName, Outcome},
    dist::supervisor::{
        Birth, ChildInfo, ChildOptions, Fence, Kind, KindError, LostCopy, StartChildError,
        Supervisor, SupervisorConfig,
        core::Gate,
        split::{Policy, SplitConfig},
    },
    process::{Context, Pid},
};
use purlin_core::Rng;

use super::{Scenario, restart_dead, start_all};
use crate::{Chaos, Failure, Fault, World, condition::members, ms, secs};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "supervised",
    about: "children of a supervisor on 3 to 6 nodes under every fault, with joins, drains and \
            moves: none is lost, and after the heal each runs once and knows what its copies knew",
    steps: 60,
    one_in: 1,
    run,
    build: |world| world.latency(ms(2), ms(5)),
};

const IDS: usize = 8;
/// Maximum difference between two wall clocks.
const CLOCKS_DIFFER: Duration = secs(6);
const SUPERVISOR: &str = "rooms";

type Numbers = Arc<Mutex<BTreeSet<u32>>>;

/// A start of a child.
struct Start {
    id: String,
    /// The start argument. Two starts with the same id are different children, not duplicates, and
    /// the later start wins.
    first: u32,
    fence: Fence,
    numbers: Numbers,
}

/// Every process that was ever started as a child.
type Starts = Arc<Mutex<BTreeMap<Pid, Start>>>;

/// A child that stores a set of numbers.
struct Room {
    numbers: Numbers,
    is_sealed: bool,
}

#[purlin::server(kind = "sim.Room")]
impl Room {
    #[init]
    fn open(
        starts: Starts,
        child: (String, u32),
        fence: Fence,
        numbers: BTreeSet<u32>,
        ctx: &mut Context<Self>,
    ) -> Self {
        let numbers: Numbers = Arc::new(Mutex::new(numbers));
        let (id, first) = child;
        let start = Start { id, first, fence, numbers: Arc::clone(&numbers) };
        starts.lock().insert(ctx.pid().clone(), start);
        Self { numbers, is_sealed: false }
    }

    /// Returns the numbers and rejects further additions. Called on the losing duplicate.
    #[call]
    fn seal(&mut self) -> BTreeSet<u32> {
        self.is_sealed = true;
        self.numbers.lock().clone()
    }

    /// Adds `numbers` unless sealed. Returns whether they were added.
    #[call]
    fn absorb(&mut self, numbers: BTreeSet<u32>) -> bool {
        if !self.is_sealed {
            self.numbers.lock().extend(numbers);
        }
        !self.is_sealed
    }
}

struct Rooms(Starts);

impl Kind for Rooms {
    const NAME: &'static str = "room";
    type Server = Room;
    type Args = u32;
    type State = BTreeSet<u32>;

    fn args(
        &self,
        first: u32,
        birth: Birth<BTreeSet<u32>>,
    ) -> Result<(Starts, (String, u32), Fence, BTreeSet<u32>), KindError> {
        let numbers = birth.state.unwrap_or_else(|| BTreeSet::from([first]));
        Ok((Arc::clone(&self.0), (birth.id.to_string(), first), birth.fence, numbers))
    }

    fn hand_off(&self, room: &mut Room) -> Option<BTreeSet<u32>> {
        Some(room.numbers.lock().clone())
    }
}

/// Merges the state of the losing duplicate into the remaining instance.
async fn merge(lost: LostCopy) {
    let Some(loser) = lost.process.downcast::<Room>() else { return };
    let Ok(numbers) = RoomHandle::from(loser).seal().await else { return };
    loop {
        let child = lost.supervisor.child::<Room>(&lost.id);
        let given = child.call_within(RoomAbsorb { numbers: numbers.clone() }, secs(1)).await;
        if matches!(given, Ok(true)) {
            return;
        }
        tokio::time::sleep(ms(50)).await;
    }
}

fn rooms(node: &Node) -> Supervisor {
    node.supervisor(SUPERVISOR).expect("one supervisor of a plain name")
}

/// The child records and the running child processes on one node.
struct Seen {
    of: NodeId,
    listed: BTreeSet<ChildOf>,
    running: Vec<Pid>,
}

/// A child: its id and the number it was started from. Two starts of an id are two children.
type ChildOf = (String, u32);

fn child_of(child: &ChildInfo) -> ChildOf {
    let number = postcard::from_bytes(&child.args).expect("every room is started from a number");
    (child.id.to_string(), number)
}

/// A start in progress. Its record may still be rolled back.
struct UnderWay {
    all: Arc<Mutex<BTreeSet<ChildOf>>>,
    child: ChildOf,
}

impl UnderWay {
    fn new(all: &Arc<Mutex<BTreeSet<ChildOf>>>, child: &ChildOf) -> Self {
        all.lock().insert(child.clone());
        Self { all: Arc::clone(all), child: child.clone() }
    }
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        self.all.lock().remove(&self.child);
    }
}

#[derive(Default)]
struct Book {
    starts: Starts,
    /// Children that were asked to stop or failed to start. They may or may not exist.
    given_up: Arc<Mutex<BTreeSet<ChildOf>>>,
    /// Children whose start was attempted on a node that had no child with that id.
    tried: Arc<Mutex<BTreeSet<ChildOf>>>,
    /// Starts in progress.
    starting: Arc<Mutex<BTreeSet<ChildOf>>>,
    /// When each start was requested, by start argument.
    begun: BTreeMap<u32, Duration>,
    /// The nodes that listed each child at the previous check.
    known_by: BTreeMap<ChildOf, BTreeSet<NodeId>>,
    lives: BTreeMap<String, NodeId>,
    leaving: BTreeMap<String, Arc<AtomicBool>>,
    next: u32,
    /// The voters of the keep-majority split policy, if this run uses it.
    voters: Option<Vec<String>>,
    /// Until when duplicates are tolerated despite the split policy.
    doubt_until: Duration,
}

impl Book {
    fn in_service(&self, world: &World) -> Vec<String> {
        world.running().into_iter().filter(|host| !self.leaving.contains_key(host)).collect()
    }

    fn act(&mut self, world: &mut World, rng: &mut Rng) {
        let hosts = self.in_service(world);
        if hosts.is_empty() {
            return;
        }
        let host = hosts[rng.below(hosts.len())].clone();
        self.next += 1;
        let (number, id) = (self.next, format!("room-{}", rng.below(IDS)));
        match rng.below(20) {
            0..8 => self.start(world, &host, id, number),
            8..10 => self.stop(world, &host, id),
            10..12 => {
                let to = hosts[rng.below(hosts.len())].clone();
                let to = world.at(&to, |node| node.id().clone());
                let Some(to) = to else { return };
                world.spawn(&host, async move |node| {
                    // The child may be on any node, and the move is allowed to fail.
                    drop(rooms(&node).move_child(&id, &to).await);
                });
            }
            12 => drop(world.at(&host, |node| rooms(node).rebalance())),
            _ => drop(world.spawn(&host, async move |node| {
                let numbers = BTreeSet::from([number]);
                let child = rooms(&node).child::<Room>(&id);
                drop(child.call_within(RoomAbsorb { numbers }, secs(2)).await);
            })),
        }
    }

    /// Starts a child with `id`, which may be new or used before.
    fn start(&mut self, world: &mut World, host: &str, id: String, number: u32) {
        let (given_up, tried) = (Arc::clone(&self.given_up), Arc::clone(&self.tried));
        let starting = Arc::clone(&self.starting);
        self.begun.insert(number, world.now());
        world.spawn(host, async move |node| {
            let child = (id, number);
            tried.lock().insert(child.clone());
            // A crash also ends the start, and the record is then not rolled back.
            let under_way = UnderWay::new(&starting, &child);
            let options = ChildOptions::default();
            let started = rooms(&node).start_child::<Rooms>(&child.0, &number, options).await;
            match started {
                // Nothing was written.
                Err(StartChildError::Exists { .. }) => drop(tried.lock().remove(&child)),
                // The record is rolled back.
                Err(error) if error.outcome() == Outcome::NotDone => {
                    given_up.lock().insert(child);
                }
                Ok(_) | Err(_) => {}
            }
            drop(under_way);
        });
    }

    fn stop(&mut self, world: &mut World, host: &str, id: String) {
        let given_up = Arc::clone(&self.given_up);
        world.spawn(host, async move |node| {
            if let Some(child) = rooms(&node).which(&id) {
                given_up.lock().insert(child_of(&child));
                drop(rooms(&node).stop_child(&id).await);
            }
        });
    }

    fn drain(&mut self, world: &mut World, rng: &mut Rng) {
        let hosts = self.in_service(world);
        if hosts.len() < 3 {
            return;
        }
        let host = hosts[rng.below(hosts.len())].clone();
        let has_left = Arc::new(AtomicBool::new(false));
        self.leaving.insert(host.clone(), Arc::clone(&has_left));
        world.note(format!("{host} is drained"));
        world.spawn(&host, async move |node| {
            node.drain(Some(secs(3))).await;
            has_left.store(true, Ordering::Relaxed);
        });
    }

    fn let_go(&mut self, world: &mut World, all: bool) {
        self.leaving.retain(|host, has_left| {
            let is_running = world.is_running(host);
            if is_running && (all || has_left.load(Ordering::Relaxed)) {
                world.crash(host);
                return false;
            }
            is_running
        });
    }

    /// Configures the supervisor and registers the child kind on newly started nodes.
    fn enlist(&mut self, world: &World) {
        for host in world.running() {
            world.at(&host, |node| {
                if self.lives.get(&host) == Some(node.id()) {
                    return;
                }
                self.lives.insert(host.clone(), node.id().clone());
                let supervisor = rooms(node);
                if let Some(voters) = &self.voters {
                    let names = voters.iter().map(|it| NodeName::parse(it).expect("a plain name"));
                    let voters = names.collect();
                    let split = SplitConfig { voters, ..SplitConfig::new(Policy::KeepMajority) };
                    let config = SupervisorConfig { split, ..SupervisorConfig::default() };
                    supervisor.configure(config).expect("voters and waits are in bounds");
                }
                supervisor.on_conflict(merge);
                // If the disk refuses the write, the kind is announced later; see `Supervisor`.
                drop(supervisor.register_kind(Rooms(Arc::clone(&self.starts))));
            });
        }
    }

    fn see(&self, world: &World) -> Vec<Seen> {
        let starts = self.starts.lock();
        let see = |host: &String| {
            world.at(host, |node| {
                let supervisor = rooms(node);
                let children = supervisor.children("", None, usize::MAX);
                let processes = node.processes().all();
                let running =
                    processes.iter().filter(|it| it.is_alive()).map(|it| it.pid().clone());
                Seen {
                    of: node.id().clone(),
                    listed: children.iter().map(child_of).collect(),
                    running: running.filter(|pid| starts.contains_key(pid)).collect(),
                }
            })
        };
        world.running().iter().filter_map(see).collect()
    }

    /// Checks that no child record has disappeared from the cluster without a valid reason.
    fn look(&mut self, world: &World) -> Result<(), String> {
        self.enlist(world);
        let seen = self.see(world);
        let mut known_by: BTreeMap<ChildOf, BTreeSet<NodeId>> = BTreeMap::new();
        for Seen { of, listed, .. } in &seen {
            for child in listed {
                known_by.entry(child.clone()).or_default().insert(of.clone());
            }
        }
        for (child, knew) in &self.known_by {
            let alive: Vec<_> =
                knew.iter().filter(|of| seen.iter().any(|it| it.of == **of)).collect();
            if !alive.is_empty() && !known_by.contains_key(child) && !self.may_vanish(child) {
                let story = self.story(world, &child.0);
                return Err(format!("{child:?} was known to {alive:?}, and to nobody now{story}"));
            }
        }
        self.known_by = known_by;
        Ok(())
    }

    /// Whether `child` may be missing: it was stopped, its start failed or is pending, or another
    /// child with the same id replaced it.
    fn may_vanish(&self, child: &ChildOf) -> bool {
        self.given_up.lock().contains(child)
            || self.starting.lock().contains(child)
            || self.is_replaced(child)
    }

    /// Whether another start with the same id may have won against this child. Of two concurrent
    /// starts, the later hybrid timestamp wins, which depends on clock skew.
    fn is_replaced(&self, (id, first): &ChildOf) -> bool {
        let at = |number: &u32| self.begun[number];
        let holds = |number: &u32| {
            number > first || number < first && at(first) <= at(number) + CLOCKS_DIFFER
        };
        self.tried.lock().iter().any(|(other, number)| other == id && holds(number))
    }

    /// Returns each child's state, merged over its instances on `hosts`. Skips children that were
    /// asked to stop or failed to start.
    fn have(&self, world: &World, hosts: &[String]) -> BTreeMap<ChildOf, BTreeSet<u32>> {
        let (starts, given_up) = (self.starts.lock(), self.given_up.lock());
        let mut have: BTreeMap<(String, u32), BTreeSet<u32>> = BTreeMap::new();
        for pid in self.see_running_on(world, hosts) {
            let Some(start) = starts.get(&pid) else { continue };
            if !given_up.contains(&(start.id.clone(), start.first)) {
                have.entry((start.id.clone(), start.first))
                    .or_default()
                    .extend(start.numbers.lock().iter());
            }
        }
        have
    }

    /// Formats every node's events for the child `id`, for failure messages.
    fn story(&self, world: &World, id: &str) -> String {
        let mut story = String::new();
        for host in world.running() {
            let told = world.at(&host, |node| {
                let mut events = rooms(node).events_after(0);
                let all = std::iter::from_fn(move || events.try_next()).filter_map(Result::ok);
                let about = all.filter(|it| &*it.event.id == id);
                about.map(|it| format!("\n    {} {:?}", it.at.as_millis(), it.event)).collect()
            });
            let told: String = told.unwrap_or_default();
            story.push_str(&format!("\n  {host} tells:{told}"));
        }
        story
    }

    /// Returns the hosts that the split policy allows to run children. The others will stop their
    /// children and lose that state.
    fn keeping(&self, world: &World) -> Vec<String> {
        let keeps = |host: &String| world.at(host, |node| rooms(node).gate() == Gate::Open);
        world.running().into_iter().filter(|host| keeps(host) == Some(true)).collect()
    }

    fn see_running(&self, world: &World) -> Vec<Pid> {
        self.see_running_on(world, &world.running())
    }

    fn see_running_on(&self, world: &World, hosts: &[String]) -> Vec<Pid> {
        let of = |host: &String| world.at(host, |node| node.processes().all());
        let all = hosts.iter().filter_map(of).flatten();
        all.filter(|it| it.is_alive()).map(|it| it.pid().clone()).collect()
    }

    /// Returns the children with more than one running instance of the same start.
    fn doubled(&self, world: &World) -> Vec<(String, Vec<Pid>)> {
        let starts = self.starts.lock();
        let mut copies: BTreeMap<(&str, u32), Vec<Pid>> = BTreeMap::new();
        for pid in self.see_running(world) {
            if let Some(start) = starts.get(&pid) {
                copies.entry((&start.id, start.first)).or_default().push(pid);
            }
        }
        let doubled = copies.into_iter().filter(|(_, copies)| copies.len() > 1);
        doubled.map(|((id, _), copies)| (id.to_owned(), copies)).collect()
    }

    /// Runs [`Book::look`]. With a split policy, also checks that no child runs twice, except
    /// shortly after a partition.
    fn look_at_all(&mut self, world: &World) -> Result<(), String> {
        self.look(world)?;
        if self.voters.is_none() || world.now() <= self.doubt_until {
            return Ok(());
        }
        match self.doubled(world).first() {
            None => Ok(()),
            Some((id, copies)) => {
                let story = self.story(world, id);
                Err(format!("{id} runs as {copies:?} where one side may run it{story}"))
            }
        }
    }

    /// Checks that no child id has two running processes.
    fn none_doubled(&self, world: &World) -> Result<(), String> {
        let starts = self.starts.lock();
        let mut copies: BTreeMap<&str, Vec<Pid>> = BTreeMap::new();
        for pid in self.see_running(world) {
            if let Some(start) = starts.get(&pid) {
                copies.entry(&start.id).or_default().push(pid);
            }
        }
        match copies.iter().find(|(_, copies)| copies.len() > 1) {
            None => Ok(()),
            Some((id, copies)) => Err(format!("{id} runs as {copies:?}{}", self.story(world, id))),
        }
    }

    /// Checks that each recorded child runs exactly once and that no other child runs.
    fn each_once(&self, world: &World) -> Result<(), String> {
        let seen = self.see(world);
        let starts = self.starts.lock();
        let mut copies: BTreeMap<&str, Vec<(&Pid, Fence)>> = BTreeMap::new();
        for pid in seen.iter().flat_map(|it| &it.running) {
            let start = &starts[pid];
            copies.entry(&start.id).or_default().push((pid, start.fence));
        }
        if let Some((id, copies)) = copies.iter().find(|(_, copies)| copies.len() > 1) {
            return Err(format!("{id} runs as {copies:?}"));
        }
        for it in &seen {
            if let Some((id, _)) =
                it.listed.iter().find(|(id, _)| !copies.contains_key(id.as_str()))
            {
                let story = self.story(world, id);
                return Err(format!("{} lists {id}, which runs nowhere{story}", it.of));
            }
            let is_listed = |id: &str| it.listed.iter().any(|(listed, _)| listed == id);
            if let Some(id) = copies.keys().find(|id| !is_listed(id)) {
                return Err(format!("{} does not list {id}, which runs", it.of));
            }
        }
        Ok(())
    }
}

fn run(world: &mut World, steps: u32) -> Result<(), Failure> {
    let mut rng = world.rng();
    let has_policy = rng.chance(0.25);
    let mut names = start_all(world, 3 + rng.below(3))?;
    let mut book = Book { voters: has_policy.then(|| names.clone()), ..Book::default() };
    book.enlist(world);
    world.until(members(&names), secs(20))?;
    if has_policy {
        cuts(world, &mut book, &mut rng, steps)?;
    } else {
        faults(world, &mut book, &mut rng, &mut names, steps)?;
    }
    settle(world, book, &names)
}

/// Runs the workload with overlapping faults of all kinds, then heals them.
fn faults(
    world: &mut World,
    book: &mut Book,
    rng: &mut Rng,
    names: &mut Vec<String>,
    steps: u32,
) -> Result<(), Failure> {
    let mut chaos = Chaos::new(world);
    let joins_at = rng.below(usize::try_from(steps.max(1)).expect("few steps"));
    for step in 0..steps {
        book.act(world, rng);
        if rng.chance(0.12) {
            chaos.strike(world)?;
            book.enlist(world);
        }
        if rng.chance(0.03) {
            book.drain(world, rng);
        }
        if usize::try_from(step) == Ok(joins_at) {
            world.start("late")?;
            names.push("late".to_owned());
        }
        book.let_go(world, false);
        book.look(world).map_err(|what| world.failure(what))?;
        world.run_for(rng.jitter(ms(300)))?;
        book.look(world).map_err(|what| world.failure(what))?;
    }
    book.let_go(world, true);
    chaos.end(world)?;
    revive(world, book, names)
}

fn revive(world: &mut World, book: &mut Book, names: &[String]) -> Result<(), Failure> {
    restart_dead(world, names)?;
    book.enlist(world);
    Ok(())
}

/// Faults that may be combined with a partition, because they neither pause a host nor make it
/// partially reachable.
const MILD: [Fault; 6] = [
    Fault::Delay,
    Fault::Duplicate,
    Fault::Skew,
    Fault::DiskFull,
    Fault::SlowDisk,
    Fault::FlushFailure,
];
const LOOK_EVERY: Duration = ms(100);
/// How long a minority side may keep running children. It covers failure detection, the policy's 5
/// s stability period, and stopping the children.
const STOPS_WITHIN: Duration = secs(8);
/// How long after the members see each other again a child may still run twice.
const SINGLE_WITHIN: Duration = secs(5);

/// Runs the workload under the split policy. Injects partitions and crashes one at a time, and
/// heals each before the next.
///
/// No host is paused or partially reachable, because the policy does not guarantee that such a host
/// stops in time; see `purlin_dist::supervisor::split`.
fn cuts(world: &mut World, book: &mut Book, rng: &mut Rng, steps: u32) -> Result<(), Failure> {
    let names = world.running();
    let mut chaos = Chaos::new(world).only(MILD);
    let mut left = steps;
    while left > 0 {
        let calm = left.min(3 + u32::try_from(rng.below(5)).expect("few"));
        left -= calm;
        act_for(world, book, rng, &mut chaos, calm, ms(500))?;
        let mut shuffled = names.clone();
        rng.shuffle(&mut shuffled);
        book.doubt_until = world.now() + STOPS_WITHIN;
        match rng.below(4) {
            0 => drop(world.crash(&shuffled[0])),
            1 => drop(world.power_off(&shuffled[0])),
            _ => {
                let (one, other) = shuffled.split_at(1 + rng.below(names.len() - 1));
                world.partition(one, other);
            }
        }
        let cut = left.min(3 + u32::try_from(rng.below(9)).expect("few"));
        left -= cut;
        act_for(world, book, rng, &mut chaos, cut, secs(4))?;
        chaos.end(world)?;
        revive(world, book, &names)?;
        let is_doubted = world.now() < book.doubt_until;
        meet(world, book, &names)?;
        if is_doubted {
            book.doubt_until = world.now() + SINGLE_WITHIN;
        }
    }
    Ok(())
}

/// Performs `steps` random operations, each followed by a delay of at most `pause`.
fn act_for(
    world: &mut World,
    book: &mut Book,
    rng: &mut Rng,
    chaos: &mut Chaos,
    steps: u32,
    pause: Duration,
) -> Result<(), Failure> {
    for _ in 0..steps {
        book.act(world, rng);
        if rng.chance(0.1) {
            chaos.strike(world)?;
        }
        let end = world.now() + rng.jitter(pause);
        while world.now() < end {
            book.look_at_all(world).map_err(|what| world.failure(what))?;
            world.run_for(LOOK_EVERY.min(end - world.now()))?;
        }
    }
    Ok(())
}

/// Waits until all nodes see each other as reachable.
fn meet(world: &mut World, book: &mut Book, names: &[String]) -> Result<(), Failure> {
    let (mut met, end) = (members(names), world.now() + secs(60));
    while let Err(what) = met.check(world) {
        if world.now() >= end {
            return Err(world.failure(what));
        }
        book.look_at_all(world).map_err(|what| world.failure(what))?;
        world.run_for(LOOK_EVERY)?;
    }
    Ok(())
}

/// Checks that after the heal each child runs once, with the merged state of its duplicates.
fn settle(world: &mut World, book: Book, names: &[String]) -> Result<(), Failure> {
    let was = book.have(world, &book.keeping(world));
    let book = Arc::new(Mutex::new(book));
    let looking = Arc::clone(&book);
    let none_doubled = move |world: &World| {
        let mut book = looking.lock();
        book.look_at_all(world)?;
        book.none_doubled(world)
    };
    let looking = Arc::clone(&book);
    let each_once = move |world: &World| {
        let mut book = looking.lock();
        book.look_at_all(world)?;
        book.each_once(world)
    };
    world.until(members(names), secs(60))?;
    // The deadlines start now that all nodes see each other.
    world.until(("no child to run twice", none_doubled), SINGLE_WITHIN)?;
    // Children of a node that no current member has seen are restarted only after 20 s.
    world.until(("each child to run once", each_once), secs(25))?;
    // Children and their state must also survive rebalancing.
    world.run_for(secs(5))?;
    let mut book = book.lock();
    book.look(world).map_err(|what| world.failure(what))?;
    let have = book.have(world, &world.running());
    for (child, numbers) in was {
        let kept = have.get(&child);
        let is_kept = match kept {
            Some(kept) => kept.is_superset(&numbers) || book.given_up.lock().contains(&child),
            None => book.may_vanish(&child),
        };
        if !is_kept {
            let story = book.story(world, &child.0);
            return Err(
                world.failure(format!("{child:?} had {numbers:?}, and now {kept:?}{story}"))
            );
        }
    }
    Ok(())
}
