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
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use purlin::{
    Node,
    core::{NodeId, NodeName, Outcome},
    process::{Context, Pid},
    supervisor::{
        ChildInfo, ChildOptions, FencingToken, Kind, KindError, LostCopy, StartChildError,
        StartContext, Supervisor, SupervisorConfig,
        core::Gate,
        split::{Policy, SplitConfig},
    },
};
use purlin_core::Rng;
use purlin_core::postcard;

use super::{
    Scenario,
    departures::Departures,
    setup::{LateJoin, SeenIncarnations, regional_network, restart_stopped_hosts, start_all},
};
use crate::{Chaos, Failure, Fault, World, condition::members, ms, secs};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "supervised",
    about: "supervised children on 3 to 6 nodes under all faults, joins, drains and moves: no \
            child is lost, and after the heal each runs once with the merged state of its \
            duplicates",
    steps: 60,
    one_in: 1,
    run,
    build: regional_network,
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
    fence: FencingToken,
    numbers: Numbers,
}

/// Every process that was ever started as a child.
type Starts = Arc<Mutex<BTreeMap<Pid, Start>>>;

/// A child that stores a set of numbers.
struct NumberSet {
    numbers: Numbers,
    is_sealed: bool,
}

#[purlin::server(kind = "sim.Room")]
impl NumberSet {
    #[init]
    fn open(
        starts: Starts,
        child: (String, u32),
        fence: FencingToken,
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

struct NumberSetKind(Starts);

impl Kind for NumberSetKind {
    const NAME: &'static str = "room";
    type Server = NumberSet;
    type Args = u32;
    type State = BTreeSet<u32>;

    fn args(
        &self,
        first: u32,
        context: StartContext<BTreeSet<u32>>,
    ) -> Result<(Starts, (String, u32), FencingToken, BTreeSet<u32>), KindError> {
        let numbers = context.state.unwrap_or_else(|| BTreeSet::from([first]));
        Ok((Arc::clone(&self.0), (context.id.to_string(), first), context.fence, numbers))
    }

    fn hand_off(&self, child: &mut NumberSet) -> Option<BTreeSet<u32>> {
        Some(child.numbers.lock().clone())
    }
}

/// Merges the state of the losing duplicate into the remaining instance.
async fn merge(lost: LostCopy) {
    let Some(loser) = lost.process.downcast::<NumberSet>() else { return };
    let Ok(numbers) = NumberSetHandle::from(loser).seal().await else { return };
    loop {
        let child = lost.supervisor.child::<NumberSet>(&lost.id);
        let given = child.call_within(NumberSetAbsorb { numbers: numbers.clone() }, secs(1)).await;
        if matches!(given, Ok(true)) {
            return;
        }
        tokio::time::sleep(ms(50)).await;
    }
}

fn supervisor_of(node: &Node) -> Supervisor {
    node.supervisor(SUPERVISOR).expect("the supervisor name is valid")
}

/// The child records and the running child processes on one node.
struct NodeSnapshot {
    of: NodeId,
    listed: BTreeSet<ChildKey>,
    running: Vec<Pid>,
}

/// A child: its id and the number it was started from. Two starts of an id are two children.
type ChildKey = (String, u32);

fn child_key(child: &ChildInfo) -> ChildKey {
    let number = postcard::from_bytes(&child.args).expect("the start argument is a number");
    (child.id.to_string(), number)
}

/// The number under which a stop is pending.
const ANY_START: u32 = u32::MAX;

/// A start or a stop in progress. A start's record may still be rolled back.
struct Pending {
    all: Arc<Mutex<BTreeSet<ChildKey>>>,
    child: ChildKey,
}

impl Pending {
    fn new(all: &Arc<Mutex<BTreeSet<ChildKey>>>, child: &ChildKey) -> Self {
        all.lock().insert(child.clone());
        Self { all: Arc::clone(all), child: child.clone() }
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.all.lock().remove(&self.child);
    }
}

#[derive(Default)]
struct Model {
    starts: Starts,
    /// Children that were asked to stop or failed to start. They may or may not exist.
    abandoned: Arc<Mutex<BTreeSet<ChildKey>>>,
    /// Children whose start was attempted on a node that had no child with that id.
    tried: Arc<Mutex<BTreeSet<ChildKey>>>,
    /// Starts and stops in progress.
    pending: Arc<Mutex<BTreeSet<ChildKey>>>,
    /// When each start was requested, by start argument.
    begun: BTreeMap<u32, Duration>,
    /// The nodes that listed each child at the previous check.
    known_by: BTreeMap<ChildKey, BTreeSet<NodeId>>,
    incarnations: SeenIncarnations,
    departures: Departures,
    next: u32,
    /// The voters of the keep-majority split policy, if this run uses it.
    voters: Option<Vec<String>>,
    /// Until when duplicates are tolerated despite the split policy.
    duplicates_allowed_until: Duration,
}

impl Model {
    fn act(&mut self, world: &mut World, rng: &mut Rng) {
        let hosts = self.departures.in_service(world);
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
                    drop(supervisor_of(&node).move_child(&id, &to).await);
                });
            }
            12 => drop(world.at(&host, |node| supervisor_of(node).rebalance())),
            _ => drop(world.spawn(&host, async move |node| {
                let numbers = BTreeSet::from([number]);
                let child = supervisor_of(&node).child::<NumberSet>(&id);
                drop(child.call_within(NumberSetAbsorb { numbers }, secs(2)).await);
            })),
        }
    }

    /// Starts a child with `id`, which may be new or used before.
    fn start(&mut self, world: &mut World, host: &str, id: String, number: u32) {
        let (abandoned, tried) = (Arc::clone(&self.abandoned), Arc::clone(&self.tried));
        let all_pending = Arc::clone(&self.pending);
        self.begun.insert(number, world.now());
        world.spawn(host, async move |node| {
            let child = (id, number);
            tried.lock().insert(child.clone());
            // A crash also ends the start, and the record is then not rolled back.
            let pending = Pending::new(&all_pending, &child);
            let options = ChildOptions::default();
            let started =
                supervisor_of(&node).start_child::<NumberSetKind>(&child.0, &number, options).await;
            match started {
                // Nothing was written.
                Err(StartChildError::Exists { .. }) => drop(tried.lock().remove(&child)),
                // The record is rolled back.
                Err(error) if error.outcome() == Outcome::NotDone => {
                    abandoned.lock().insert(child);
                }
                Ok(_) | Err(_) => {}
            }
            drop(pending);
        });
    }

    fn stop(&mut self, world: &mut World, host: &str, id: String) {
        let (abandoned, tried) = (Arc::clone(&self.abandoned), Arc::clone(&self.tried));
        let pending = Arc::clone(&self.pending);
        world.spawn(host, async move |node| {
            if let Some(child) = supervisor_of(&node).which(&id) {
                abandoned.lock().insert(child_key(&child));
                // A stop names only the id, so it may also end a child that this node has not seen yet.
                let _pending = Pending::new(&pending, &(id.clone(), ANY_START));
                drop(supervisor_of(&node).stop_child(&id).await);
                abandoned.lock().extend(tried.lock().iter().filter(|it| it.0 == id).cloned());
            }
        });
    }

    /// Configures the supervisor and registers the child kind on newly started nodes.
    fn set_up_new_nodes(&mut self, world: &World) {
        for host in world.running() {
            if !self.incarnations.is_new(world, &host) {
                continue;
            }
            world.at(&host, |node| {
                let supervisor = supervisor_of(node);
                if let Some(voters) = &self.voters {
                    let names =
                        voters.iter().map(|it| NodeName::parse(it).expect("the name is valid"));
                    let voters = names.collect();
                    let split = SplitConfig { voters, ..SplitConfig::new(Policy::KeepMajority) };
                    let config = SupervisorConfig { split, ..SupervisorConfig::default() };
                    supervisor.configure(config).expect("voters and waits are in bounds");
                }
                supervisor.on_conflict(merge);
                // If the disk refuses the write, the kind is announced later; see `Supervisor`.
                drop(supervisor.register_kind(NumberSetKind(Arc::clone(&self.starts))));
            });
        }
    }

    fn snapshot(&self, world: &World) -> Vec<NodeSnapshot> {
        let starts = self.starts.lock();
        let snapshot = |host: &String| {
            world.at(host, |node| {
                let supervisor = supervisor_of(node);
                let children = supervisor.children("", None, usize::MAX);
                let processes = node.processes().all();
                let running =
                    processes.iter().filter(|it| it.is_alive()).map(|it| it.pid().clone());
                NodeSnapshot {
                    of: node.id().clone(),
                    listed: children.iter().map(child_key).collect(),
                    running: running.filter(|pid| starts.contains_key(pid)).collect(),
                }
            })
        };
        world.running().iter().filter_map(snapshot).collect()
    }

    /// Checks that no child record has disappeared from the cluster without a valid reason.
    fn check_records(&mut self, world: &World) -> Result<(), String> {
        self.set_up_new_nodes(world);
        let seen = self.snapshot(world);
        let mut known_by: BTreeMap<ChildKey, BTreeSet<NodeId>> = BTreeMap::new();
        for NodeSnapshot { of, listed, .. } in &seen {
            for child in listed {
                known_by.entry(child.clone()).or_default().insert(of.clone());
            }
        }
        for (child, listed_by) in &self.known_by {
            let alive: Vec<_> =
                listed_by.iter().filter(|of| seen.iter().any(|it| it.of == **of)).collect();
            if !alive.is_empty() && !known_by.contains_key(child) && !self.may_vanish(child) {
                let event_report = self.event_report(world, &child.0);
                return Err(format!(
                    "{child:?} was listed by {alive:?}, but no node lists it now{event_report}"
                ));
            }
        }
        self.known_by = known_by;
        Ok(())
    }

    /// Whether `child` may be missing: it was stopped, its start failed or is pending, or another
    /// child with the same id replaced it.
    fn may_vanish(&self, child: &ChildKey) -> bool {
        self.abandoned.lock().contains(child)
            || self
                .pending
                .lock()
                .iter()
                .any(|it| it.0 == child.0 && [child.1, ANY_START].contains(&it.1))
            || self.is_replaced(child)
    }

    /// Whether another start with the same id may have won against this child. Of two concurrent
    /// starts, the later hybrid timestamp wins, which depends on clock skew.
    fn is_replaced(&self, (id, first): &ChildKey) -> bool {
        let at = |number: &u32| self.begun[number];
        let holds = |number: &u32| {
            number > first || number < first && at(first) <= at(number) + CLOCKS_DIFFER
        };
        self.tried.lock().iter().any(|(other, number)| other == id && holds(number))
    }

    /// Returns each child's state, merged over its instances on `hosts`. Skips children that were
    /// asked to stop or failed to start.
    fn merged_states(&self, world: &World, hosts: &[String]) -> BTreeMap<ChildKey, BTreeSet<u32>> {
        let (starts, abandoned) = (self.starts.lock(), self.abandoned.lock());
        let mut merged_states: BTreeMap<(String, u32), BTreeSet<u32>> = BTreeMap::new();
        for pid in self.running_pids_on(world, hosts) {
            let Some(start) = starts.get(&pid) else { continue };
            if !abandoned.contains(&(start.id.clone(), start.first)) {
                merged_states
                    .entry((start.id.clone(), start.first))
                    .or_default()
                    .extend(start.numbers.lock().iter());
            }
        }
        merged_states
    }

    /// Formats every node's events for the child `id`, for failure messages.
    fn event_report(&self, world: &World, id: &str) -> String {
        let mut event_report = String::new();
        for host in world.running() {
            let lines = world.at(&host, |node| {
                let mut events = supervisor_of(node).events_after(0);
                let all = std::iter::from_fn(move || events.try_next()).filter_map(Result::ok);
                let about = all.filter(|it| &*it.event.id == id);
                about.map(|it| format!("\n    {} {:?}", it.at.as_millis(), it.event)).collect()
            });
            let lines: String = lines.unwrap_or_default();
            event_report.push_str(&format!("\n  events on {host}:{lines}"));
        }
        event_report
    }

    /// Returns the hosts that the split policy allows to run children. The others will stop their
    /// children and lose that state.
    fn allowed_hosts(&self, world: &World) -> Vec<String> {
        let keeps = |host: &String| world.at(host, |node| supervisor_of(node).gate() == Gate::Open);
        world.running().into_iter().filter(|host| keeps(host) == Some(true)).collect()
    }

    fn running_pids(&self, world: &World) -> Vec<Pid> {
        self.running_pids_on(world, &world.running())
    }

    fn running_pids_on(&self, world: &World, hosts: &[String]) -> Vec<Pid> {
        let of = |host: &String| world.at(host, |node| node.processes().all());
        let all = hosts.iter().filter_map(of).flatten();
        all.filter(|it| it.is_alive()).map(|it| it.pid().clone()).collect()
    }

    /// Returns the children with more than one running instance of the same start.
    fn duplicates(&self, world: &World) -> Vec<(String, Vec<Pid>)> {
        let starts = self.starts.lock();
        let mut copies: BTreeMap<(&str, u32), Vec<Pid>> = BTreeMap::new();
        for pid in self.running_pids(world) {
            if let Some(start) = starts.get(&pid) {
                copies.entry((&start.id, start.first)).or_default().push(pid);
            }
        }
        let duplicates = copies.into_iter().filter(|(_, copies)| copies.len() > 1);
        duplicates.map(|((id, _), copies)| (id.to_owned(), copies)).collect()
    }

    /// Runs [`Model::check_records`]. With a split policy, also checks that no child runs twice, except
    /// shortly after a partition.
    fn check_safety(&mut self, world: &World) -> Result<(), String> {
        self.check_records(world)?;
        if self.voters.is_none() || world.now() <= self.duplicates_allowed_until {
            return Ok(());
        }
        match self.duplicates(world).first() {
            None => Ok(()),
            Some((id, copies)) => {
                let event_report = self.event_report(world, id);
                Err(format!("{id} runs as {copies:?} despite the split policy{event_report}"))
            }
        }
    }

    /// Checks that no child id has two running processes.
    fn check_no_duplicates(&self, world: &World) -> Result<(), String> {
        let starts = self.starts.lock();
        let mut copies: BTreeMap<&str, Vec<Pid>> = BTreeMap::new();
        for pid in self.running_pids(world) {
            if let Some(start) = starts.get(&pid) {
                copies.entry(&start.id).or_default().push(pid);
            }
        }
        match copies.iter().find(|(_, copies)| copies.len() > 1) {
            None => Ok(()),
            Some((id, copies)) => {
                Err(format!("{id} runs as {copies:?}{}", self.event_report(world, id)))
            }
        }
    }

    /// Checks that each recorded child runs exactly once and that no other child runs.
    fn check_each_runs_once(&self, world: &World) -> Result<(), String> {
        let seen = self.snapshot(world);
        let starts = self.starts.lock();
        let mut copies: BTreeMap<&str, Vec<(&Pid, FencingToken)>> = BTreeMap::new();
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
                let event_report = self.event_report(world, id);
                return Err(format!("{} lists {id}, which runs nowhere{event_report}", it.of));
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
    let mut model = Model { voters: has_policy.then(|| names.clone()), ..Model::default() };
    model.set_up_new_nodes(world);
    world.until(members(&names), secs(20))?;
    if has_policy {
        run_with_partitions(world, &mut model, &mut rng, steps)?;
    } else {
        run_with_all_faults(world, &mut model, &mut rng, &mut names, steps)?;
    }
    settle(world, model, &names)
}

/// Runs the workload with overlapping faults of all kinds, then heals them.
fn run_with_all_faults(
    world: &mut World,
    model: &mut Model,
    rng: &mut Rng,
    names: &mut Vec<String>,
    steps: u32,
) -> Result<(), Failure> {
    let mut chaos = Chaos::new(world);
    let late = LateJoin::draw(rng, steps);
    for step in 0..steps {
        model.act(world, rng);
        if rng.chance(0.12) {
            chaos.inject(world)?;
            model.set_up_new_nodes(world);
        }
        if rng.chance(0.03)
            && let Some(host) = model.departures.choose(world, rng)
        {
            model.departures.leave(world, &host, Some(secs(3)));
        }
        late.start_if_due(world, step, names)?;
        model.departures.kill_departed(world, false);
        model.check_records(world).map_err(|what| world.failure(what))?;
        world.run_for(rng.jitter(ms(300)))?;
        model.check_records(world).map_err(|what| world.failure(what))?;
    }
    model.departures.kill_departed(world, true);
    chaos.end(world)?;
    restart_all(world, model, names)
}

fn restart_all(world: &mut World, model: &mut Model, names: &[String]) -> Result<(), Failure> {
    restart_stopped_hosts(world, names)?;
    model.set_up_new_nodes(world);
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
const CHECK_INTERVAL: Duration = ms(100);
/// How long a minority side may keep running children. It covers failure detection, the policy's 5
/// s stability period, and stopping the children.
const STOPS_WITHIN: Duration = secs(8);
/// How long after the members see each other again a child may still run twice.
const SINGLE_WITHIN: Duration = secs(5);

/// Runs the workload under the split policy. Injects partitions and crashes one at a time, and
/// heals each before the next.
///
/// No host is paused or partially reachable, because the policy does not guarantee that such a host
/// stops in time; see `purlin::supervisor::split`.
fn run_with_partitions(
    world: &mut World,
    model: &mut Model,
    rng: &mut Rng,
    steps: u32,
) -> Result<(), Failure> {
    let names = world.running();
    let mut chaos = Chaos::new(world).only(MILD);
    let mut left = steps;
    while left > 0 {
        let healthy_steps = left.min(3 + u32::try_from(rng.below(5)).expect("the count fits"));
        left -= healthy_steps;
        act_for(world, model, rng, &mut chaos, healthy_steps, ms(500))?;
        let mut shuffled = names.clone();
        rng.shuffle(&mut shuffled);
        model.duplicates_allowed_until = world.now() + STOPS_WITHIN;
        match rng.below(4) {
            0 => drop(world.crash(&shuffled[0])),
            1 => drop(world.power_off(&shuffled[0])),
            _ => {
                let (one, other) = shuffled.split_at(1 + rng.below(names.len() - 1));
                world.partition(one, other);
            }
        }
        let faulty_steps = left.min(3 + u32::try_from(rng.below(9)).expect("the count fits"));
        left -= faulty_steps;
        act_for(world, model, rng, &mut chaos, faulty_steps, secs(4))?;
        chaos.end(world)?;
        restart_all(world, model, &names)?;
        let allows_duplicates = world.now() < model.duplicates_allowed_until;
        wait_for_members(world, model, &names)?;
        if allows_duplicates {
            model.duplicates_allowed_until = world.now() + SINGLE_WITHIN;
        }
    }
    Ok(())
}

/// Performs `steps` random operations, each followed by a delay of at most `pause`.
fn act_for(
    world: &mut World,
    model: &mut Model,
    rng: &mut Rng,
    chaos: &mut Chaos,
    steps: u32,
    pause: Duration,
) -> Result<(), Failure> {
    for _ in 0..steps {
        model.act(world, rng);
        if rng.chance(0.1) {
            chaos.inject(world)?;
        }
        let end = world.now() + rng.jitter(pause);
        while world.now() < end {
            model.check_safety(world).map_err(|what| world.failure(what))?;
            world.run_for(CHECK_INTERVAL.min(end - world.now()))?;
        }
    }
    Ok(())
}

/// Waits until all nodes see each other as reachable.
fn wait_for_members(world: &mut World, model: &mut Model, names: &[String]) -> Result<(), Failure> {
    let (mut met, end) = (members(names), world.now() + secs(60));
    while let Err(what) = met.check(world) {
        if world.now() >= end {
            return Err(world.failure(what));
        }
        model.check_safety(world).map_err(|what| world.failure(what))?;
        world.run_for(CHECK_INTERVAL)?;
    }
    Ok(())
}

/// Checks that after the heal each child runs once, with the merged state of its duplicates.
fn settle(world: &mut World, model: Model, names: &[String]) -> Result<(), Failure> {
    let before = model.merged_states(world, &model.allowed_hosts(world));
    let model = Arc::new(Mutex::new(model));
    let shared = Arc::clone(&model);
    let check_no_duplicates = move |world: &World| {
        let mut model = shared.lock();
        model.check_safety(world)?;
        model.check_no_duplicates(world)
    };
    let shared = Arc::clone(&model);
    let check_each_runs_once = move |world: &World| {
        let mut model = shared.lock();
        model.check_safety(world)?;
        model.check_each_runs_once(world)
    };
    world.until(members(names), secs(60))?;
    // The deadlines start now that all nodes see each other.
    world.until(("no child to run twice", check_no_duplicates), SINGLE_WITHIN)?;
    // Children of a node that no current member has seen are restarted only after 20 s.
    world.until(("each child to run once", check_each_runs_once), secs(25))?;
    // Children and their state must also survive rebalancing.
    world.run_for(secs(5))?;
    let mut model = model.lock();
    model.check_records(world).map_err(|what| world.failure(what))?;
    let merged_states = model.merged_states(world, &world.running());
    for (child, numbers) in before {
        let kept = merged_states.get(&child);
        let is_kept = match kept {
            Some(kept) => kept.is_superset(&numbers) || model.abandoned.lock().contains(&child),
            None => model.may_vanish(&child),
        };
        if !is_kept {
            let event_report = model.event_report(world, &child.0);
            return Err(
                world.failure(format!("{child:?} had {numbers:?}, and now {kept:?}{event_report}"))
            );
        }
    }
    Ok(())
}
