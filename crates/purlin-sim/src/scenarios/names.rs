//! Tests the name registry under faults. A registration ends only for a valid reason, a node always
//! finds its own registrations, and a conflict leaves one holder with the merged state.
//!
//! The cluster has three to five nodes, and another joins later. Each step operates on one of a few
//! contended names, may inject a fault or a departure, and then waits. The state of a holder is a
//! set of numbers. After every step, `Model` checks each node's events against the operations
//! performed and against lookups.
//!
//! Finally all faults are healed. Within 5 s after all nodes see each other as reachable, every
//! name must have one holder that all nodes agree on. Every conflict loser must have stopped, and
//! its state must be preserved. Names are then passed between nodes without faults, and must never
//! have two owners at once.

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
    core::NodeId,
    names::{
        DistError, Entry, OnConflict, RegisterOptions, RowKey, Watch,
        directory::{Change, ChangeReason},
    },
    process::{ExitReason, Metadata, SpawnOptions},
};
use purlin_check::ownership::{self, OwnershipPeriod};
use purlin_core::Rng;

use self::holder::{
    Holder, HolderHandle, MergeOutcome, MergeRecorder, Numbers, Registration, merge,
};
use super::{
    Scenario,
    departures::{Departures, incarnations, pause},
    setup::{LateJoin, form_cluster, regional_network, restart_stopped_hosts},
};
use crate::{Chaos, Failure, World, condition::members, secs};

mod holder;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "names",
    about: "the registry on 3 to 6 nodes under all faults, joins, drains and leaves: every \
            removal has a valid reason, and 5 s after the views converge each name has one holder \
            with the merged state",
    steps: 80,
    one_in: 1,
    run,
    build: regional_network,
};

/// Few enough names that nodes conflict often.
const KEYS: usize = 6;
/// How long a merge may take, see `purlin::names::Merge`.
const MERGE_WITHIN: Duration = secs(5);

/// Tracks the registry events of one node incarnation.
struct EventTracker {
    of: NodeId,
    watch: Watch,
    /// The holder of each name, reconstructed from events only.
    from_events: BTreeMap<String, Arc<Entry>>,
}

#[derive(Default)]
struct Model {
    registrations: Arc<Mutex<Vec<Registration>>>,
    /// Each pending registration holds a clone. Registrations can stay pending on a paused host.
    pending: Arc<()>,
    trackers: BTreeMap<String, EventTracker>,
    departures: Departures,
    /// Whether all faults have been healed.
    is_healed: Arc<AtomicBool>,
    /// The first violation that a spawned task found.
    violation: Arc<Mutex<Option<String>>>,
    reason_counts: BTreeMap<&'static str, u64>,
    next: u32,
}

impl Model {
    /// Performs a random operation on a random name and node.
    fn act(&mut self, world: &mut World, rng: &mut Rng) {
        let hosts = self.departures.in_service(world);
        if hosts.is_empty() {
            return;
        }
        let host = hosts[rng.below(hosts.len())].clone();
        let key = format!("name-{}", rng.below(KEYS));
        match rng.below(20) {
            0..9 => self.register(world, &host, key),
            9..11 => drop(self.unregister(world, &host, &key)),
            11..13 => self.end(world, &host, rng),
            13..15 => {
                let stamp = Metadata::from_iter([("step", self.next.to_string())]);
                world
                    .at(&host, |node| node.registry().update_with(&key, |_| stamp.clone()).is_ok());
            }
            _ => self.send_number(world, &host, key),
        }
    }

    /// Registers a new process under `key`, unless its node already sees a holder.
    fn register(&mut self, world: &mut World, host: &str, key: String) {
        self.next += 1;
        let (number, registrations, violation) =
            (self.next, Arc::clone(&self.registrations), Arc::clone(&self.violation));
        let pending = Arc::clone(&self.pending);
        world.spawn(host, async move |node| {
            let _pending = pending;
            let numbers: Numbers = Arc::new(Mutex::new([number].into()));
            let options = SpawnOptions::default();
            let spawned = node.processes().spawn_remote::<Holder>(Arc::clone(&numbers), options);
            let Ok(process) = spawned.await else { return };
            let options =
                RegisterOptions { on_conflict: OnConflict::Stop, ..RegisterOptions::default() };
            let entry = match node.registry().register(&key, &process, options) {
                Ok(entry) => entry,
                Err(DistError::NameTaken { .. } | _) => return process.stop(ExitReason::Normal),
            };
            let found = node.registry().lookup(&key);
            if found.as_ref() != Some(&entry) {
                let what = format!("{}: {key} is {found:?} right after {entry:?}", node.id());
                violation.lock().get_or_insert(what);
            }
            registrations.lock().push(Registration {
                key,
                on: node.id().clone(),
                at: entry.at.clone(),
                process: process.untyped(),
                numbers,
                from: node.clock().now().since_start(),
                until: None,
                is_unregistered: false,
                is_ending: false,
                ended: None,
                merged: None,
            });
        });
    }

    /// Unregisters `key` on `host` and stops its holder one second later. Returns whether `host`
    /// had the holder.
    fn unregister(&mut self, world: &mut World, host: &str, key: &str) -> bool {
        let now = world.now();
        let taken = world.at(host, |node| {
            let mine = node.registry().lookup(key)?;
            node.registry().unregister(key).ok()?;
            let mut registrations = self.registrations.lock();
            let it = registrations.iter_mut().find(|it| it.at == mine.at)?;
            (it.is_unregistered, it.until) = (true, Some(now));
            Some(it.process.clone())
        });
        let Some(process) = taken.flatten() else { return false };
        world.spawn(host, async move |_node| {
            tokio::time::sleep(secs(1)).await;
            process.stop(ExitReason::Normal);
        });
        true
    }

    /// Kills, stops or drains a random registered process on `host`.
    fn end(&mut self, world: &World, host: &str, rng: &mut Rng) {
        let mut registrations = self.registrations.lock();
        let mine = |it: &&mut Registration| it.on.name.as_str() == host && it.process.is_alive();
        let mut of_host: Vec<_> = registrations.iter_mut().filter(mine).collect();
        if of_host.is_empty() {
            return;
        }
        let at = rng.below(of_host.len());
        of_host[at].is_ending = true;
        let process = &of_host[at].process;
        world.at(host, |_| match rng.below(3) {
            0 => process.kill(),
            1 => process.stop(ExitReason::Normal),
            _ => process.drain(),
        });
    }

    /// Sends a new number to the holder of `key`.
    fn send_number(&mut self, world: &mut World, host: &str, key: String) {
        self.next += 1;
        let number = self.next;
        world.spawn(host, async move |node| {
            if let Ok(Some(holder)) = node.registry().address::<Holder>(&key) {
                drop(HolderHandle::from(holder).within(secs(1)).absorb(vec![number]).await);
            }
        });
    }

    /// Reads each node's new events, and checks them against the operations performed and the
    /// node's registry.
    fn check(&mut self, world: &World) -> Result<(), String> {
        let incarnations = incarnations(world);
        let hosts = self.departures.in_service(world);
        let mut elsewhere = Vec::new();
        for host in &hosts {
            let read = world.at(host, |node| self.read(world.now(), host, node));
            let ended = read.unwrap_or_else(|| Ok(Vec::new()));
            let ended = ended.map_err(|what| format!("{host}: {what}"))?;
            elsewhere.extend(ended.into_iter().map(|change| (host, change)));
        }
        // Check remote removals last, once the reason reported by each owner node is known.
        for (host, change) in elsewhere {
            let registrations = self.registrations.lock();
            let ended = ended(&change).expect("the list holds only removals");
            let it = registrations.iter().find(|it| it.at == ended.at);
            if !it.is_some_and(|it| {
                is_valid_remote_reason(it, &change, &incarnations, &self.departures.departed)
            }) {
                return Err(format!("{host}: {:?} ended: {change:?}", ended.at));
            }
        }
        for host in &hosts {
            let checked = world.at(host, |node| self.compare(host, node));
            checked.unwrap_or(Ok(())).map_err(|what| format!("{host}: {what}"))?;
        }
        self.violation.lock().take().map_or(Ok(()), Err)
    }

    /// Applies a node's new events. Returns the removals of registrations owned by other nodes.
    fn read(&mut self, now: Duration, host: &str, node: &Node) -> Result<Vec<Change>, String> {
        let registry = node.registry();
        if self.trackers.get(host).is_none_or(|tracker| tracker.of != *node.id()) {
            let recorder = MergeRecorder::new(&self.registrations, &self.is_healed, node.clock());
            registry.on_conflict(move |lost| merge(lost, recorder.clone()));
            let (of, watch) = (node.id().clone(), registry.watch("", 0));
            self.trackers
                .insert(host.to_owned(), EventTracker { of, watch, from_events: BTreeMap::new() });
        }
        let tracker = self.trackers.get_mut(host).expect("the tracker was inserted above");
        let mut registrations = self.registrations.lock();
        let mut elsewhere = Vec::new();
        while let Some(event) = tracker.watch.try_next() {
            let change = &event.map_err(|missed| missed.to_string())?.change;
            *self.reason_counts.entry(change.why.as_str()).or_default() += 1;
            tracker.apply(change)?;
            let Some(ended) = ended(change) else { continue };
            if ended.at.owner != tracker.of {
                elsewhere.push(change.clone());
                continue;
            }
            let it = registrations.iter_mut().find(|it| it.at == ended.at);
            let it = it.ok_or_else(|| format!("reports {ended:?}, which was never registered"))?;
            if !is_valid_local_reason(it, &change.why) {
                return Err(format!("{} at {:?} ended as {:?}", it.key, it.at, change.why));
            }
            it.ended = Some(change.why.clone());
            it.until = it.until.or(Some(now));
        }
        Ok(elsewhere)
    }

    /// Checks that a node's registry matches its events and contains its own registrations.
    fn compare(&self, host: &str, node: &Node) -> Result<(), String> {
        let (registry, tracker) = (node.registry(), &self.trackers[host]);
        let registrations = self.registrations.lock();
        let shown: BTreeMap<String, Arc<Entry>> = registry
            .scan("", None, usize::MAX)
            .into_iter()
            .map(|entry| (entry.key.to_string(), entry))
            .collect();
        // Lookups hide an exited process immediately, but its event follows slightly later.
        let has_ended = |entry: &Entry| {
            let own = registrations.iter().find(|it| it.at == entry.at && it.on == tracker.of);
            own.is_some_and(|it| !it.process.is_alive())
        };
        for key in shown.keys().chain(tracker.from_events.keys()) {
            let (shown, from_events) = (shown.get(key), tracker.from_events.get(key));
            if shown != from_events && !from_events.is_some_and(|it| has_ended(it)) {
                return Err(format!(
                    "shows {shown:?} as {key}, but its events give {from_events:?}"
                ));
            }
        }
        let own = registrations.iter().filter(|it| it.on == tracker.of && it.is_held());
        for it in own {
            let found = registry.lookup(&it.key);
            if found.as_ref().is_none_or(|entry| entry.at != it.at) {
                return Err(format!("finds {found:?} as {}, which is its own {:?}", it.key, it.at));
            }
        }
        Ok(())
    }

    /// Checks that every name has one holder that all nodes agree on, that all conflict losers have
    /// stopped, and that their state is preserved.
    fn is_settled(&self, world: &World) -> Result<(), String> {
        if Arc::strong_count(&self.pending) > 1 {
            return Err("a registration is pending".to_owned());
        }
        let incarnations = incarnations(world);
        let registrations = self.registrations.lock();
        let running: Vec<&Registration> =
            registrations.iter().filter(|it| incarnations.contains(&it.on)).collect();
        let mut holders: BTreeMap<&str, &Registration> = BTreeMap::new();
        for it in running.iter().filter(|it| it.is_held()) {
            if let Some(other) = holders.insert(&it.key, it) {
                return Err(format!("{} has two holders, {:?} and {:?}", it.key, other.at, it.at));
            }
        }
        for it in running.iter().filter(|it| it.ended == Some(ChangeReason::Conflict)) {
            if it.process.is_alive() {
                let (key, at, outcome) = (&it.key, &it.at, &it.merged);
                return Err(format!(
                    "{at:?} has lost {key} but still runs; its merge: {outcome:?}"
                ));
            }
        }
        let expected: BTreeMap<&str, &RowKey> =
            holders.iter().map(|(key, it)| (*key, &it.at)).collect();
        let mut before: Option<(String, Vec<Arc<Entry>>)> = None;
        for host in world.running() {
            let seen = world.at(&host, |node| node.registry().scan("", None, usize::MAX));
            let seen = seen.unwrap_or_default();
            let rows: BTreeMap<&str, &RowKey> = seen.iter().map(|it| (&*it.key, &it.at)).collect();
            if rows != expected {
                return Err(format!("{host} sees {rows:?}, but should see {expected:?}"));
            }
            // Metadata and versions must also match.
            if let Some((other, theirs)) = before.replace((host.clone(), seen))
                && before.as_ref().is_some_and(|(_, seen)| *seen != theirs)
            {
                return Err(format!("{host} and {other} see different versions"));
            }
        }
        running.iter().filter(|it| it.lost_conflict()).try_for_each(|it| {
            let lost = check_state_preserved(
                it,
                holders.get(&*it.key).copied(),
                &registrations,
                &incarnations,
            );
            lost.map_err(|what| format!("{} at {:?}: {what}", it.key, it.at))
        })
    }

    /// Adds this run's counts to the sweep statistics.
    fn tally(&self, world: &mut World) {
        let registrations = self.registrations.lock();
        let count = |is: fn(&Registration) -> bool| {
            u64::try_from(registrations.iter().filter(|it| is(it)).count()).expect("the count fits")
        };
        let outcome = |it: &Registration| it.merged.map(|merged| merged.outcome);
        let delivered =
            registrations.iter().filter(|it| outcome(it) == Some(MergeOutcome::Delivered)).count();
        world.tally("registrations", count(|_| true));
        world.tally("conflicts", count(|it| it.ended == Some(ChangeReason::Conflict)));
        world.tally("merges", u64::try_from(delivered).expect("the count fits"));
        for (why, count) in &self.reason_counts {
            world.tally(why, *count);
        }
    }

    /// Returns the ownership periods after `since`, as seen by each owner's node.
    fn periods(&self, since: Duration) -> Vec<OwnershipPeriod<String, RowKey>> {
        let registrations = self.registrations.lock();
        let lasted = registrations.iter().filter(|it| it.until.is_none_or(|until| until > since));
        let lasted = lasted.filter(|it| it.until.is_some() || it.is_held());
        let held = lasted.map(|it| OwnershipPeriod {
            resource: it.key.clone(),
            owner: it.at.clone(),
            from: it.from.max(since),
            until: it.until,
        });
        held.collect()
    }
}

/// Checks that a conflict loser's state reached the current holder, or another holder that lost it
/// for a valid reason.
fn check_state_preserved(
    it: &Registration,
    holder: Option<&Registration>,
    registrations: &[Registration],
    incarnations: &BTreeSet<NodeId>,
) -> Result<(), String> {
    let merged = it.merged.ok_or("its hook was not called")?;
    match merged.outcome {
        MergeOutcome::InProgress => return Err("its merge is in progress".to_owned()),
        MergeOutcome::LoserExited => {
            return Err("the loser exited before its state was read".to_owned());
        }
        MergeOutcome::Delivered => {}
        MergeOutcome::Cancelled(after) if merged.after_heal || after < MERGE_WITHIN => {
            return Err(format!("its merge was cancelled after {after:?}"));
        }
        // The merge only had to find a holder that was registered before it began searching.
        MergeOutcome::NoHolder(since)
            if merged.after_heal && holder.is_some_and(|it| it.from <= since) =>
        {
            return Err("its merge found no holder".to_owned());
        }
        // Faults kept the merge from reaching the holder, or the name had no holder.
        MergeOutcome::Cancelled(_) | MergeOutcome::NoHolder(_) => return Ok(()),
    }
    let mut missing = it.numbers.lock().clone();
    if let Some(holder) = holder {
        let has = holder.numbers.lock();
        missing.retain(|number| !has.contains(number));
    }
    let of_key = registrations.iter().filter(|other| other.key == it.key && other.at != it.at);
    for other in of_key {
        let cut_off = other.merged.is_some_and(|merged| merged.outcome != MergeOutcome::Delivered);
        if !incarnations.contains(&other.on)
            || !(other.is_held() || other.lost_conflict())
            || cut_off
        {
            let had = other.numbers.lock();
            missing.retain(|number| !had.contains(number));
        }
    }
    if missing.is_empty() { Ok(()) } else { Err(format!("{missing:?} were lost in the merge")) }
}

impl EventTracker {
    /// Applies a change, and checks that its previous value matches the tracked value.
    fn apply(&mut self, change: &Change) -> Result<(), String> {
        let key = change.entry().key.to_string();
        let from_events = match &change.now {
            Some(now) => self.from_events.insert(key, Arc::clone(now)),
            None => self.from_events.remove(&key),
        };
        if from_events == change.before {
            return Ok(());
        }
        Err(format!("reports {change:?}, but the previous entry was {from_events:?}"))
    }
}

/// Returns the registration that `change` removes or replaces.
fn ended(change: &Change) -> Option<&Arc<Entry>> {
    let is_same = |entry: &Entry| change.now.as_ref().is_some_and(|now| now.at == entry.at);
    change.before.as_ref().filter(|entry| !is_same(entry))
}

/// Whether a node may give this reason for the end of its own registration.
fn is_valid_local_reason(it: &Registration, why: &ChangeReason) -> bool {
    match why {
        ChangeReason::Unregistered => it.is_unregistered,
        ChangeReason::Normal | ChangeReason::Crashed(_) => !it.process.is_alive(),
        ChangeReason::Conflict => true,
        _ => false,
    }
}

/// Whether `change` has a valid reason for removing a registration owned by another node.
fn is_valid_remote_reason(
    it: &Registration,
    change: &Change,
    incarnations: &BTreeSet<NodeId>,
    departed: &BTreeMap<NodeId, bool>,
) -> bool {
    let has_ended = !incarnations.contains(&it.on);
    match &change.why {
        // Membership decides whether a node is reachable, so this reason is always accepted.
        ChangeReason::NodeDown => true,
        ChangeReason::NodeDrained => departed.get(&it.on) == Some(&true),
        ChangeReason::NodeLeft => departed.contains_key(&it.on),
        ChangeReason::NodeRestarted | ChangeReason::NodeForgotten => has_ended,
        ChangeReason::Unregistered => it.is_unregistered,
        ChangeReason::Normal | ChangeReason::Crashed(_) => has_ended || !it.process.is_alive(),
        // Either a later registration is now visible, or the owner node reported a conflict with a
        // registration that this node may not have received.
        ChangeReason::Conflict => {
            let beats =
                |now: &Entry| change.before.as_ref().is_some_and(|it| it.since <= now.since);
            let was_reported =
                it.ended == Some(ChangeReason::Conflict) || departed.contains_key(&it.on);
            has_ended || was_reported || change.now.as_deref().is_some_and(beats)
        }
        ChangeReason::Unexplained => has_ended || !it.is_held(),
        _ => false,
    }
}

fn run(world: &mut World, steps: u32) -> Result<(), Failure> {
    let mut rng = world.rng();
    let mut names = form_cluster(world, 3 + rng.below(3))?;
    let mut model = Model::default();
    let mut chaos = Chaos::new(world);
    let late = LateJoin::draw(&mut rng, steps);
    for step in 0..steps {
        model.act(world, &mut rng);
        if rng.chance(0.15) {
            chaos.inject(world)?;
        }
        if rng.chance(0.03) {
            model.departures.depart(world, &mut rng);
        }
        if let Some(host) = late.start_if_due(world, step, &mut names)? {
            chaos.add_host(host);
        }
        model.departures.kill_departed(world, false);
        model.check(world).map_err(|what| world.failure(what))?;
        world.run_for(pause(&mut rng))?;
        model.check(world).map_err(|what| world.failure(what))?;
    }
    model.departures.kill_departed(world, true);
    chaos.end(world)?;
    restart_stopped_hosts(world, &names)?;
    model.is_healed.store(true, Ordering::Relaxed);
    world.until(members(&names), secs(60))?;
    let model = Arc::new(Mutex::new(model));
    until_settled(world, &model)?;
    transfer_names(world, &model, &names, &mut rng)?;
    let model = model.lock();
    model.tally(world);
    Ok(())
}

/// Waits up to five seconds for the registry to converge.
fn until_settled(world: &mut World, model: &Arc<Mutex<Model>>) -> Result<(), Failure> {
    let model = Arc::clone(model);
    let settled = move |world: &World| {
        let mut model = model.lock();
        model.check(world)?;
        model.is_settled(world)
    };
    world.until(("each name to have one holder with the merged state", settled), secs(5))?;
    Ok(())
}

/// Passes each name to a new owner without faults. A random node registers the name once it sees
/// that the name is free.
fn transfer_names(
    world: &mut World,
    model: &Arc<Mutex<Model>>,
    names: &[String],
    rng: &mut Rng,
) -> Result<(), Failure> {
    let since = world.now();
    for key in (0..KEYS).map(|key| format!("name-{key}")) {
        for host in names {
            if model.lock().unregister(world, host, &key) {
                break;
            }
        }
        let (taker, is_free) = (names[rng.below(names.len())].clone(), key.clone());
        let to = taker.clone();
        let free = move |world: &World| {
            let seen = world.at(&to, |node| node.registry().lookup(&is_free)).flatten();
            seen.map_or(Ok(()), |seen| Err(format!("{to} sees {seen:?}")))
        };
        world.until((format!("{key} to be free"), free), secs(5))?;
        model.lock().register(world, &taker, key);
    }
    until_settled(world, model)?;
    let periods = model.lock().periods(since);
    ownership::check(&periods).map_err(|two| world.failure(two.to_string()))
}
