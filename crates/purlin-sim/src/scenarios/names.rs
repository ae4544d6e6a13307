//! Tests the name registry under faults. A registration ends only for a valid reason, a node always
//! finds its own registrations, and a conflict leaves one holder with the merged state.
//!
//! The cluster has three to five nodes, and another joins later. Each step operates on one of a few
//! contended names, may inject a fault or a departure, and then waits. The state of a holder is a
//! set of numbers. After every step, `Book` checks each node's events against the operations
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
    dist::{
        DistError, Entry, OnConflict, RegisterOptions, RowKey, Watch,
        directory::{Change, Why},
    },
    process::{ExitReason, Metadata, SpawnOptions},
};
use purlin_check::ownership::{self, Held};
use purlin_core::Rng;

use self::holder::{Holder, HolderHandle, How, Notes, Numbers, Registration, merge};
use super::{
    Scenario,
    departures::{Departures, lives, pause},
    restart_dead, start_all,
};
use crate::{Chaos, Failure, World, condition::members, ms, secs};

mod holder;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "names",
    about: "names on 3 to 6 nodes under every fault, with joins, drains and leaves: none goes \
            without a reason, one's own is always found, and 5 s after all see each other again \
            each has one holder, who knows what all knew",
    steps: 80,
    one_in: 1,
    run,
    build: |world| world.latency(ms(2), ms(5)),
};

/// Few enough names that nodes conflict often.
const KEYS: usize = 6;
/// How long a merge may take, see `purlin::dist::Merge`.
const MERGE_WITHIN: Duration = secs(5);

/// Tracks the registry events of one node incarnation.
struct Follower {
    of: NodeId,
    watch: Watch,
    /// The holder of each name, reconstructed from events only.
    told: BTreeMap<String, Arc<Entry>>,
}

#[derive(Default)]
struct Book {
    made: Arc<Mutex<Vec<Registration>>>,
    /// Each pending registration holds a clone. Registrations can stay pending on a paused host.
    under_way: Arc<()>,
    followers: BTreeMap<String, Follower>,
    departures: Departures,
    /// Whether all faults have been healed.
    is_calm: Arc<AtomicBool>,
    /// The first violation that a spawned task found.
    broken: Arc<Mutex<Option<String>>>,
    whys: BTreeMap<&'static str, u64>,
    next: u32,
}

impl Book {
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
            _ => self.tell(world, &host, key),
        }
    }

    /// Registers a new process under `key`, unless its node already sees a holder.
    fn register(&mut self, world: &mut World, host: &str, key: String) {
        self.next += 1;
        let (number, made, broken) = (self.next, Arc::clone(&self.made), Arc::clone(&self.broken));
        let under_way = Arc::clone(&self.under_way);
        world.spawn(host, async move |node| {
            let _under_way = under_way;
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
                broken.lock().get_or_insert(what);
            }
            made.lock().push(Registration {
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
            let mut made = self.made.lock();
            let it = made.iter_mut().find(|it| it.at == mine.at)?;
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
        let mut made = self.made.lock();
        let mine = |it: &&mut Registration| it.on.name.as_str() == host && it.process.is_alive();
        let mut of_host: Vec<_> = made.iter_mut().filter(mine).collect();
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
    fn tell(&mut self, world: &mut World, host: &str, key: String) {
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
    fn look(&mut self, world: &World) -> Result<(), String> {
        let lives = lives(world);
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
            let made = self.made.lock();
            let ended = ended(&change).expect("only ends were kept");
            let it = made.iter().find(|it| it.at == ended.at);
            if !it.is_some_and(|it| is_reason(it, &change, &lives, &self.departures.departed)) {
                return Err(format!("{host}: {:?} ended: {change:?}", ended.at));
            }
        }
        for host in &hosts {
            let looked = world.at(host, |node| self.compare(host, node));
            looked.unwrap_or(Ok(())).map_err(|what| format!("{host}: {what}"))?;
        }
        self.broken.lock().take().map_or(Ok(()), Err)
    }

    /// Applies a node's new events. Returns the removals of registrations owned by other nodes.
    fn read(&mut self, now: Duration, host: &str, node: &Node) -> Result<Vec<Change>, String> {
        let registry = node.registry();
        if self.followers.get(host).is_none_or(|follower| follower.of != *node.id()) {
            let notes = Notes::new(&self.made, &self.is_calm, node.clock());
            registry.on_conflict(move |lost| merge(lost, notes.clone()));
            let (of, watch) = (node.id().clone(), registry.watch("", 0));
            self.followers.insert(host.to_owned(), Follower { of, watch, told: BTreeMap::new() });
        }
        let follower = self.followers.get_mut(host).expect("it was made above");
        let mut made = self.made.lock();
        let mut elsewhere = Vec::new();
        while let Some(event) = follower.watch.try_next() {
            let change = &event.map_err(|missed| missed.to_string())?.change;
            *self.whys.entry(change.why.as_str()).or_default() += 1;
            follower.hear(change)?;
            let Some(ended) = ended(change) else { continue };
            if ended.at.owner != follower.of {
                elsewhere.push(change.clone());
                continue;
            }
            let it = made.iter_mut().find(|it| it.at == ended.at);
            let it = it.ok_or_else(|| format!("tells of {ended:?}, which nobody registered"))?;
            if !is_own_reason(it, &change.why) {
                return Err(format!("{} at {:?} ended as {:?}", it.key, it.at, change.why));
            }
            it.ended = Some(change.why.clone());
            it.until = it.until.or(Some(now));
        }
        Ok(elsewhere)
    }

    /// Checks that a node's registry matches its events and contains its own registrations.
    fn compare(&self, host: &str, node: &Node) -> Result<(), String> {
        let (registry, follower) = (node.registry(), &self.followers[host]);
        let made = self.made.lock();
        let shown: BTreeMap<String, Arc<Entry>> = registry
            .scan("", None, usize::MAX)
            .into_iter()
            .map(|entry| (entry.key.to_string(), entry))
            .collect();
        // Lookups hide an exited process immediately, but its event follows slightly later.
        let is_over = |entry: &Entry| {
            let own = made.iter().find(|it| it.at == entry.at && it.on == follower.of);
            own.is_some_and(|it| !it.process.is_alive())
        };
        for key in shown.keys().chain(follower.told.keys()) {
            let (shown, told) = (shown.get(key), follower.told.get(key));
            if shown != told && !told.is_some_and(|it| is_over(it)) {
                return Err(format!("shows {shown:?} as {key}, and told of {told:?}"));
            }
        }
        let own = made.iter().filter(|it| it.on == follower.of && it.is_held());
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
        if Arc::strong_count(&self.under_way) > 1 {
            return Err("somebody registers at this moment".to_owned());
        }
        let lives = lives(world);
        let made = self.made.lock();
        let running: Vec<&Registration> = made.iter().filter(|it| lives.contains(&it.on)).collect();
        let mut holders: BTreeMap<&str, &Registration> = BTreeMap::new();
        for it in running.iter().filter(|it| it.is_held()) {
            if let Some(other) = holders.insert(&it.key, it) {
                return Err(format!("{} has two holders, {:?} and {:?}", it.key, other.at, it.at));
            }
        }
        for it in running.iter().filter(|it| it.ended == Some(Why::Conflict)) {
            if it.process.is_alive() {
                let (key, at, how) = (&it.key, &it.at, &it.merged);
                return Err(format!("{at:?} has lost {key} and runs on; its merge: {how:?}"));
            }
        }
        let truth: BTreeMap<&str, &RowKey> =
            holders.iter().map(|(key, it)| (*key, &it.at)).collect();
        let mut before: Option<(String, Vec<Arc<Entry>>)> = None;
        for host in world.running() {
            let seen = world.at(&host, |node| node.registry().scan("", None, usize::MAX));
            let seen = seen.unwrap_or_default();
            let rows: BTreeMap<&str, &RowKey> = seen.iter().map(|it| (&*it.key, &it.at)).collect();
            if rows != truth {
                return Err(format!("{host} sees {rows:?}, and there is {truth:?}"));
            }
            // Metadata and versions must also match.
            if let Some((other, theirs)) = before.replace((host.clone(), seen))
                && before.as_ref().is_some_and(|(_, seen)| *seen != theirs)
            {
                return Err(format!("{host} and {other} see other versions"));
            }
        }
        running.iter().filter(|it| it.is_beaten()).try_for_each(|it| {
            let lost = is_kept(it, holders.get(&*it.key).copied(), &made, &lives);
            lost.map_err(|what| format!("{} at {:?}: {what}", it.key, it.at))
        })
    }

    /// Adds this run's counts to the sweep statistics.
    fn tally(&self, world: &mut World) {
        let made = self.made.lock();
        let count = |is: fn(&Registration) -> bool| {
            u64::try_from(made.iter().filter(|it| is(it)).count()).expect("few")
        };
        let how = |it: &Registration| it.merged.map(|merged| merged.how);
        let brought = made.iter().filter(|it| how(it) == Some(How::Brought)).count();
        world.tally("registrations", count(|_| true));
        world.tally("conflicts", count(|it| it.ended == Some(Why::Conflict)));
        world.tally("merges", u64::try_from(brought).expect("few"));
        for (why, count) in &self.whys {
            world.tally(why, *count);
        }
    }

    /// Returns the ownership periods after `since`, as seen by each owner's node.
    fn periods(&self, since: Duration) -> Vec<Held<String, RowKey>> {
        let made = self.made.lock();
        let lasted = made.iter().filter(|it| it.until.is_none_or(|until| until > since));
        let lasted = lasted.filter(|it| it.until.is_some() || it.is_held());
        let held = lasted.map(|it| Held {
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
fn is_kept(
    it: &Registration,
    holder: Option<&Registration>,
    made: &[Registration],
    lives: &BTreeSet<NodeId>,
) -> Result<(), String> {
    let merged = it.merged.ok_or("its hook was not called")?;
    match merged.how {
        How::UnderWay => return Err("its merge is under way".to_owned()),
        How::TooLate => return Err("it had ended before it was asked".to_owned()),
        How::Brought => {}
        How::CutShort(after) if merged.in_calm || after < MERGE_WITHIN => {
            return Err(format!("its merge was cut short after {after:?}"));
        }
        // The merge only had to find a holder that was registered before it began searching.
        How::ToNobody(since) if merged.in_calm && holder.is_some_and(|it| it.from <= since) => {
            return Err("its merge found nobody".to_owned());
        }
        // Faults kept the merge from reaching the holder, or the name had no holder.
        How::CutShort(_) | How::ToNobody(_) => return Ok(()),
    }
    let mut missing = it.numbers.lock().clone();
    if let Some(holder) = holder {
        let has = holder.numbers.lock();
        missing.retain(|number| !has.contains(number));
    }
    let of_key = made.iter().filter(|other| other.key == it.key && other.at != it.at);
    for other in of_key {
        let cut_off = other.merged.is_some_and(|merged| merged.how != How::Brought);
        if !lives.contains(&other.on) || !(other.is_held() || other.is_beaten()) || cut_off {
            let had = other.numbers.lock();
            missing.retain(|number| !had.contains(number));
        }
    }
    if missing.is_empty() { Ok(()) } else { Err(format!("{missing:?} were lost in the merge")) }
}

impl Follower {
    /// Applies a change, and checks that its previous value matches the tracked value.
    fn hear(&mut self, change: &Change) -> Result<(), String> {
        let key = change.entry().key.to_string();
        let told = match &change.now {
            Some(now) => self.told.insert(key, Arc::clone(now)),
            None => self.told.remove(&key),
        };
        if told == change.before {
            return Ok(());
        }
        Err(format!("tells {change:?} when {told:?} was there"))
    }
}

/// Returns the registration that `change` removes or replaces.
fn ended(change: &Change) -> Option<&Arc<Entry>> {
    let is_same = |entry: &Entry| change.now.as_ref().is_some_and(|now| now.at == entry.at);
    change.before.as_ref().filter(|entry| !is_same(entry))
}

/// Whether a node may give this reason for the end of its own registration.
fn is_own_reason(it: &Registration, why: &Why) -> bool {
    match why {
        Why::Unregistered => it.is_unregistered,
        Why::Normal | Why::Crashed(_) => !it.process.is_alive(),
        Why::Conflict => true,
        _ => false,
    }
}

/// Whether `change` has a valid reason for removing a registration owned by another node.
fn is_reason(
    it: &Registration,
    change: &Change,
    lives: &BTreeSet<NodeId>,
    departed: &BTreeMap<NodeId, bool>,
) -> bool {
    let is_over = !lives.contains(&it.on);
    match &change.why {
        // Membership decides whether a node is reachable, so this reason is always accepted.
        Why::NodeDown => true,
        Why::NodeDrained => departed.get(&it.on) == Some(&true),
        Why::NodeLeft => departed.contains_key(&it.on),
        Why::NodeRestarted | Why::NodeForgotten => is_over,
        Why::Unregistered => it.is_unregistered,
        Why::Normal | Why::Crashed(_) => is_over || !it.process.is_alive(),
        // Either a later registration is now visible, or the owner node reported a conflict with a
        // registration that this node may not have received.
        Why::Conflict => {
            let beats =
                |now: &Entry| change.before.as_ref().is_some_and(|it| it.since <= now.since);
            let said_so = it.ended == Some(Why::Conflict) || departed.contains_key(&it.on);
            is_over || said_so || change.now.as_deref().is_some_and(beats)
        }
        Why::Unexplained => is_over || !it.is_held(),
        _ => false,
    }
}

fn run(world: &mut World, steps: u32) -> Result<(), Failure> {
    let mut rng = world.rng();
    let mut names = start_all(world, 3 + rng.below(3))?;
    world.until(members(&names), secs(20))?;
    let mut book = Book::default();
    let mut chaos = Chaos::new(world);
    let joins_at = rng.below(usize::try_from(steps.max(1)).expect("few steps"));
    for step in 0..steps {
        book.act(world, &mut rng);
        if rng.chance(0.15) {
            chaos.strike(world)?;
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
        book.look(world).map_err(|what| world.failure(what))?;
        world.run_for(pause(&mut rng))?;
        book.look(world).map_err(|what| world.failure(what))?;
    }
    book.departures.let_go(world, true);
    chaos.end(world)?;
    restart_dead(world, &names)?;
    book.is_calm.store(true, Ordering::Relaxed);
    world.until(members(&names), secs(60))?;
    let book = Arc::new(Mutex::new(book));
    until_settled(world, &book)?;
    pass_around(world, &book, &names, &mut rng)?;
    let book = book.lock();
    book.tally(world);
    Ok(())
}

/// Waits up to five seconds for the registry to converge.
fn until_settled(world: &mut World, book: &Arc<Mutex<Book>>) -> Result<(), Failure> {
    let book = Arc::clone(book);
    let settled = move |world: &World| {
        let mut book = book.lock();
        book.look(world)?;
        book.is_settled(world)
    };
    world.until(("one holder of each name, for all, who knows what all knew", settled), secs(5))?;
    Ok(())
}

/// Passes each name to a new owner without faults. A random node registers the name once it sees
/// that the name is free.
fn pass_around(
    world: &mut World,
    book: &Arc<Mutex<Book>>,
    names: &[String],
    rng: &mut Rng,
) -> Result<(), Failure> {
    let since = world.now();
    for key in (0..KEYS).map(|key| format!("name-{key}")) {
        for host in names {
            if book.lock().unregister(world, host, &key) {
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
        book.lock().register(world, &taker, key);
    }
    until_settled(world, book)?;
    let periods = book.lock().periods(since);
    ownership::check(&periods).map_err(|two| world.failure(two.to_string()))
}
