//! Tests presence under faults. Every node eventually lists every client, diffs reproduce the
//! listing, a drain causes no spurious leave and join, and a node's clients are removed when it is
//! declared down.
//!
//! The cluster has three to five nodes, and another joins later. Clients join, update their
//! metadata and leave. Each presence is tied to a process, a handle or a lease. The clients of a
//! drained node reconnect to other nodes within 3 s. A callback on each node records diffs.
//! Starting from the initial listing, each diff must apply cleanly, and the result must equal the
//! final listing.
//!
//! Within 5 s after all nodes see each other as reachable again, every node must list exactly the
//! current clients with their latest metadata.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin::{
    Node,
    core::NodeId,
    dist::{
        Diff, DistError, Entry, RowKey,
        directory::{Change, Why},
        presence::CALM_FOR,
    },
    process::{AnyProcess, Metadata, SpawnOptions},
};
use purlin_core::{HlcTimestamp, Rng};
use tokio::sync::mpsc;

use super::{
    Scenario,
    departures::{Departures, lives, pause},
    restart_dead, start_all,
};
use crate::{Chaos, Failure, World, condition::members, ms, secs};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "presence",
    about: "presences on 3 to 6 nodes under every fault, with joins, drains and leaves: diffs add \
            up to what is listed, a drain is no flicker, nobody outlives the verdict about a node, \
            and 5 s after all see each other again all list exactly who is there",
    steps: 80,
    one_in: 1,
    run,
    build: |world| world.latency(ms(2), ms(5)),
};

const TOPIC: &str = "room";
/// Few enough keys that several clients share a key.
const KEYS: usize = 5;
/// Maximum reconnect delay for the clients of a drained node. Shorter than the time for which their
/// leave events are delayed.
const BACK_WITHIN: Duration = secs(3);
/// The TTL of a leased presence.
const LEASE: Duration = secs(2);
/// Deadline for all nodes to declare a powered-off node down and remove its presences.
const GONE_WITHIN: Duration = secs(3);

/// A process to which a client's presence can be tied.
struct Session;

#[purlin::server(kind = "sim.Session")]
impl Session {
    #[init]
    fn open() -> Self {
        Self
    }
}

/// What keeps a client present.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Keeper {
    Process,
    Handle,
    Lease,
}

/// A command for a simulated client.
#[derive(Debug, Clone, Copy)]
enum Order {
    Say(u32),
    Leave,
    /// Disconnect abruptly: kill the process, or stop renewing the lease.
    Vanish,
}

/// Whether a presence must be visible on its own node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Here,
    /// The presence is ending, and may or may not be visible.
    Going,
    Over,
}

/// The expected state of a presence that a client created.
#[derive(Debug)]
struct Present {
    on: NodeId,
    key: String,
    at: RowKey,
    version: HlcTimestamp,
    stage: Stage,
}

type Register = Arc<Mutex<BTreeMap<RowKey, Present>>>;

fn said(number: u32) -> Metadata {
    Metadata::from_iter([("says", number.to_string())])
}

/// Records the entry that was returned to a client.
fn note(register: &Register, node: &Node, key: &str, said: &Entry) {
    let (on, at, version) = (node.id().clone(), said.at.clone(), said.version);
    let (key, stage) = (key.to_owned(), Stage::Here);
    let present = Present { on, key, at: at.clone(), version, stage };
    register.lock().insert(at, present);
}

fn set(register: &Register, at: &RowKey, stage: Stage) {
    if let Some(present) = register.lock().get_mut(at) {
        present.stage = stage;
    }
}

/// Runs one client on a node until it leaves.
async fn client(
    node: Node,
    (key, keeper, number): (String, Keeper, u32),
    mut orders: mpsc::UnboundedReceiver<Order>,
    register: Register,
) {
    let presence = node.presence();
    // If the command channel closes, the client stays until the node stops.
    let mut next = async || match orders.recv().await {
        Some(order) => order,
        None => std::future::pending().await,
    };
    match keeper {
        Keeper::Process => {
            let spawned = node.processes().spawn_remote::<Session>((), SpawnOptions::default());
            let Ok(process) = spawned.await else { return };
            let process: AnyProcess = process.untyped();
            let Ok(mut here) = presence.track(TOPIC, &key, &process, said(number)) else { return };
            note(&register, &node, &key, &here);
            loop {
                match next().await {
                    Order::Say(number) => {
                        match presence.track(TOPIC, &key, &process, said(number)) {
                            Ok(entry) => here = entry,
                            Err(_) => continue,
                        }
                        note(&register, &node, &key, &here);
                    }
                    Order::Leave => {
                        presence.untrack(TOPIC, &key, &process);
                        return set(&register, &here.at, Stage::Over);
                    }
                    Order::Vanish => {
                        set(&register, &here.at, Stage::Going);
                        process.kill();
                        process.exited().await;
                        return set(&register, &here.at, Stage::Over);
                    }
                }
            }
        }
        Keeper::Handle => {
            let Ok(tracked) = presence.track_while_held(TOPIC, &key, said(number)) else { return };
            // Update once to obtain the handle's entry.
            let Ok(mut here) = tracked.update(said(number)) else { return };
            note(&register, &node, &key, &here);
            loop {
                match next().await {
                    Order::Say(number) => {
                        if let Ok(entry) = tracked.update(said(number)) {
                            here = entry;
                            note(&register, &node, &key, &here);
                        }
                    }
                    Order::Leave | Order::Vanish => {
                        drop(tracked);
                        return set(&register, &here.at, Stage::Over);
                    }
                }
            }
        }
        Keeper::Lease => {
            let session = format!("session-{number}");
            let mut says = said(number);
            let renew = |says: &Metadata| -> Result<Arc<Entry>, DistError> {
                let entry = presence.lease(TOPIC, &key, &session, says.clone(), LEASE)?;
                note(&register, &node, &key, &entry);
                Ok(entry)
            };
            let Ok(mut here) = renew(&says) else { return };
            loop {
                // Renew well before expiry. A paused host can still miss the deadline.
                let order = tokio::time::timeout(LEASE / 4, next()).await;
                let before = here.at.clone();
                match order {
                    Err(_) => match renew(&says) {
                        Ok(entry) => here = entry,
                        // The renewal was refused, so the lease may expire before the next attempt.
                        Err(_) => set(&register, &before, Stage::Going),
                    },
                    Ok(Order::Say(number)) => {
                        match renew(&said(number)) {
                            Ok(entry) => (here, says) = (entry, said(number)),
                            // The update was refused. Keep renewing with the old metadata, although
                            // the lease may expire first.
                            Err(_) => set(&register, &before, Stage::Going),
                        }
                    }
                    Ok(Order::Leave) => {
                        presence.release(TOPIC, &key, &session);
                        return set(&register, &here.at, Stage::Over);
                    }
                    Ok(Order::Vanish) => {
                        set(&register, &here.at, Stage::Going);
                        tokio::time::sleep(LEASE + secs(2)).await;
                        return set(&register, &here.at, Stage::Over);
                    }
                }
                if here.at != before {
                    set(&register, &before, Stage::Over);
                }
            }
        }
    }
}

/// The presence events of one node incarnation.
#[derive(Default)]
struct Told {
    /// The listing before the first diff.
    first: Vec<Arc<Entry>>,
    diffs: Vec<(Duration, Diff)>,
    /// Every raw change, with its time.
    changes: Vec<(Duration, Change)>,
    /// Number of diffs applied so far.
    read: usize,
    /// The listing reconstructed from the diffs.
    sum: BTreeMap<RowKey, Arc<Entry>>,
    /// For each currently absent key, when a drain or leave removed its last presence.
    left: BTreeMap<Arc<str>, Duration>,
}

impl Told {
    /// Applies the diffs received since the previous call.
    fn add_up(&mut self) -> Result<(), String> {
        if self.read == 0 {
            self.sum = self.first.drain(..).map(|entry| (entry.at.clone(), entry)).collect();
        }
        let new: Vec<(Duration, Diff)> = self.diffs[self.read..].to_vec();
        self.read = self.diffs.len();
        for (at, diff) in new {
            self.apply(at, &diff).map_err(|what| format!("{what} at {at:?}, in {diff:?}"))?;
        }
        Ok(())
    }

    fn apply(&mut self, at: Duration, diff: &Diff) -> Result<(), String> {
        if diff.missed {
            return Err("misses changes".to_owned());
        }
        for update in &diff.updates {
            let before = self.sum.remove(&update.before.at);
            if before.as_ref() != Some(&update.before) {
                return Err(format!("updates {:?}, and {before:?} was there", update.before));
            }
            if update.before.at == update.now.at && update.before.version >= update.now.version {
                return Err(format!("takes {:?} back", update.before));
            }
            if self.sum.insert(update.now.at.clone(), Arc::clone(&update.now)).is_some() {
                return Err(format!("says twice that {:?} is there", update.now));
            }
        }
        for joined in &diff.joins {
            if self.sum.insert(joined.at.clone(), Arc::clone(joined)).is_some() {
                return Err(format!("says twice that {joined:?} joins"));
            }
            let was_gone = self.left.remove(&joined.key);
            if let Some(left) = was_gone
                && self.came(joined, at) < left + CALM_FOR
            {
                return Err(format!("{} flickers: it left in peace at {left:?}", joined.key));
            }
        }
        for (left, why) in &diff.leaves {
            if self.sum.remove(&left.at).is_none() {
                return Err(format!("says that {left:?} leaves, who was not there"));
            }
            let is_last = !self.sum.values().any(|entry| entry.key == left.key);
            if is_last && matches!(why, Why::NodeDrained | Why::NodeLeft) {
                let since = self.went(left, at);
                self.left.insert(Arc::clone(&left.key), since);
            }
        }
        Ok(())
    }

    /// Returns the latest changes, for failure messages.
    fn last(&self) -> &[(Duration, Change)] {
        &self.changes[self.changes.len().saturating_sub(5)..]
    }

    /// Returns when this node last saw `entry` join, no later than `at`.
    fn came(&self, entry: &Entry, at: Duration) -> Duration {
        let is_it = |change: &Change| {
            change.before.is_none() && change.now.as_ref().is_some_and(|now| now.at == entry.at)
        };
        let found = self.changes.iter().rev().find(|(when, change)| *when <= at && is_it(change));
        found.map_or(at, |(when, _)| *when)
    }

    /// Returns when this node last saw `entry` leave, no later than `at`.
    fn went(&self, entry: &Entry, at: Duration) -> Duration {
        let is_it = |change: &Change| {
            change.now.is_none() && change.before.as_ref().is_some_and(|it| it.at == entry.at)
        };
        let found = self.changes.iter().rev().find(|(when, change)| *when <= at && is_it(change));
        found.map_or(at, |(when, _)| *when)
    }
}

type Story = Arc<Mutex<Told>>;

/// Records the node's presence events until the node stops.
async fn follow(node: Node, story: Story) {
    let (presence, clock) = (node.presence(), Arc::clone(node.clock()));
    // List and subscribe without an `await` in between, so that no change is missed.
    story.lock().first = presence.list(TOPIC, None, usize::MAX);
    let mut watch = presence.watch(TOPIC, presence.revision());
    let (into, time) = (Arc::clone(&story), Arc::clone(&clock));
    let _handling = presence.on_diff(TOPIC, CALM_FOR, move |diff| {
        into.lock().diffs.push((time.now().since_start(), diff));
        std::future::ready(())
    });
    loop {
        let event = watch.next().await.expect("far fewer events than are remembered");
        story.lock().changes.push((clock.now().since_start(), event.change.clone()));
    }
}

#[derive(Default)]
struct Book {
    register: Register,
    clients: Vec<(NodeId, String, mpsc::UnboundedSender<Order>)>,
    stories: BTreeMap<String, (NodeId, Story)>,
    departures: Departures,
    whys: BTreeMap<&'static str, u64>,
    next: u32,
}

impl Book {
    /// Makes a client join, leave or update its metadata on a random node.
    fn act(&mut self, world: &mut World, rng: &mut Rng) {
        let hosts = self.departures.in_service(world);
        if hosts.is_empty() {
            return;
        }
        let host = hosts[rng.below(hosts.len())].clone();
        let life = world.at(&host, |node| node.id().clone());
        let here: Vec<usize> = (0..self.clients.len())
            .filter(|&at| Some(&self.clients[at].0) == life.as_ref())
            .collect();
        self.next += 1;
        let order = match rng.below(10) {
            0..4 => None,
            4..7 => Some(Order::Say(self.next)),
            7..9 => Some(Order::Leave),
            _ => Some(Order::Vanish),
        };
        match order {
            Some(order) if !here.is_empty() => {
                let at = here[rng.below(here.len())];
                // The client may have failed to join, or its node may be stopping.
                self.clients[at].2.send(order).ok();
                if !matches!(order, Order::Say(_)) {
                    self.clients.remove(at);
                }
            }
            _ => {
                let key = format!("user-{}", rng.below(KEYS));
                self.come(world, &host, key, rng, ms(0));
            }
        }
    }

    /// Connects a new client to `host` after `pause`.
    fn come(&mut self, world: &mut World, host: &str, key: String, rng: &mut Rng, pause: Duration) {
        self.next += 1;
        let keeper = [Keeper::Process, Keeper::Handle, Keeper::Lease][rng.below(3)];
        let (number, register) = (self.next, Arc::clone(&self.register));
        let (orders, taken) = mpsc::unbounded_channel();
        self.clients.extend(world.at(host, |node| (node.id().clone(), key.clone(), orders)));
        world.spawn(host, async move |node| {
            tokio::time::sleep(pause).await;
            client(node, (key, keeper, number), taken, register).await;
        });
    }

    /// Makes a node leave. If it is drained, its clients reconnect to other nodes.
    fn depart(&mut self, world: &mut World, rng: &mut Rng) {
        let Some(host) = self.departures.depart(world, rng) else { return };
        let Some(life) = world.at(&host, |node| node.id().clone()) else { return };
        let (of_it, others): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.clients).into_iter().partition(|(on, ..)| *on == life);
        self.clients = others;
        let to = self.departures.in_service(world);
        if self.departures.departed.get(&life) == Some(&true) && !to.is_empty() {
            for (_, key, _) in of_it {
                let host = to[rng.below(to.len())].clone();
                let pause = rng.jitter(BACK_WITHIN);
                self.come(world, &host, key, rng, pause);
            }
        }
    }

    /// Starts recording events on newly started nodes.
    fn enlist(&mut self, world: &mut World) {
        for host in self.departures.in_service(world) {
            let Some(life) = world.at(&host, |node| node.id().clone()) else { continue };
            if self.stories.get(&host).is_some_and(|(of, _)| *of == life) {
                continue;
            }
            let story = Story::default();
            self.stories.insert(host.clone(), (life, Arc::clone(&story)));
            world.spawn(&host, async move |node| follow(node, story).await);
        }
    }

    /// Checks each node's listing against its own clients and its membership view, and applies its
    /// new diffs.
    fn look(&mut self, world: &World) -> Result<(), String> {
        for host in self.departures.in_service(world) {
            let looked = world.at(&host, |node| self.look_at(node));
            let Some((_, story)) = self.stories.get(&host) else { continue };
            let mut story = story.lock();
            looked
                .unwrap_or(Ok(()))
                .map_err(|what| format!("{host}: {what}; it told {:?}", story.last()))?;
            story.add_up().map_err(|what| format!("{host}: {what}"))?;
        }
        Ok(())
    }

    fn look_at(&self, node: &Node) -> Result<(), String> {
        let presence = node.presence();
        let listed = presence.list(TOPIC, None, usize::MAX);
        let counted: usize = presence.counts_in(TOPIC).iter().map(|(_, count)| count).sum();
        if listed.len() != presence.count(TOPIC) || counted != listed.len() {
            let count = presence.count(TOPIC);
            return Err(format!("lists {} and counts {count}, {counted}", listed.len()));
        }
        let rows: BTreeMap<&RowKey, &Arc<Entry>> = listed.iter().map(|it| (&it.at, it)).collect();
        let register = self.register.lock();
        for present in register.values().filter(|present| present.on == *node.id()) {
            let seen = rows.get(&present.at);
            match present.stage {
                Stage::Here if seen.is_none_or(|it| it.version != present.version) => {
                    return Err(format!("shows {seen:?} for its own {present:?}"));
                }
                Stage::Over if seen.is_some() => {
                    return Err(format!("still shows its own {present:?}"));
                }
                Stage::Here | Stage::Going | Stage::Over => {}
            }
            if seen.is_some() && !presence.get(TOPIC, &present.key).contains(rows[&present.at]) {
                return Err(format!("lists {present:?} and does not find it by its key"));
            }
        }
        let view = node.cluster().view();
        let there = |owner: &NodeId| {
            let member = view.members.iter().find(|member| member.id == *owner);
            member.is_some_and(purlin::cluster::Member::is_reachable)
        };
        let outlived = listed.iter().find(|entry| !there(&entry.at.owner));
        outlived.map_or(Ok(()), |it| Err(format!("shows {it:?}, whose node is gone for it")))
    }

    /// Checks that all nodes list exactly the current clients, at their latest versions.
    fn is_settled(&self, world: &World) -> Result<(), String> {
        let lives = lives(world);
        let register = self.register.lock();
        let there = register.values().filter(|it| lives.contains(&it.on));
        let there: BTreeMap<&RowKey, HlcTimestamp> =
            there.filter(|it| it.stage == Stage::Here).map(|it| (&it.at, it.version)).collect();
        for host in world.running() {
            let listed = world.at(&host, |node| node.presence().list(TOPIC, None, usize::MAX));
            let listed = listed.unwrap_or_default();
            let seen: BTreeMap<&RowKey, HlcTimestamp> =
                listed.iter().map(|it| (&it.at, it.version)).collect();
            if seen != there {
                return Err(format!("{host} lists {seen:?}, and there are {there:?}"));
            }
        }
        Ok(())
    }

    /// Checks that each node's diffs reproduce its listing.
    fn adds_up(&self, world: &World) -> Result<(), String> {
        for (host, (_, story)) in &self.stories {
            let listed = world.at(host, |node| node.presence().list(TOPIC, None, usize::MAX));
            let Some(listed) = listed else { continue };
            let listed: BTreeMap<RowKey, Arc<Entry>> =
                listed.into_iter().map(|entry| (entry.at.clone(), entry)).collect();
            let mut story = story.lock();
            story.add_up()?;
            if story.sum != listed {
                return Err(format!("{host} told of {:?} and lists {listed:?}", story.sum));
            }
        }
        Ok(())
    }

    fn tally(&mut self, world: &mut World) {
        let number = |count: usize| u64::try_from(count).expect("few");
        world.tally("presences", number(self.register.lock().len()));
        for (_, story) in self.stories.values() {
            let story = story.lock();
            world.tally("diffs", number(story.diffs.len()));
            let moved = story.diffs.iter().flat_map(|(_, diff)| &diff.updates);
            let moved = moved.filter(|update| update.before.at != update.now.at);
            world.tally("clients back after a drain", number(moved.count()));
            for (_, change) in &story.changes {
                *self.whys.entry(change.why.as_str()).or_default() += 1;
            }
        }
        for (why, count) in &self.whys {
            world.tally(why, *count);
        }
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
        book.enlist(world);
        book.act(world, &mut rng);
        if rng.chance(0.15) {
            chaos.strike(world)?;
        }
        if rng.chance(0.03) {
            book.depart(world, &mut rng);
        }
        if usize::try_from(step) == Ok(joins_at) {
            world.start("late")?;
            names.push("late".to_owned());
            chaos.add_host("late");
        }
        book.departures.let_go(world, false);
        book.enlist(world);
        world.run_for(pause(&mut rng))?;
        book.look(world).map_err(|what| world.failure(what))?;
    }
    book.departures.let_go(world, true);
    chaos.end(world)?;
    restart_dead(world, &names)?;
    book.enlist(world);
    world.until(members(&names), secs(60))?;
    settle(world, book, &names, &mut rng)
}

fn settle(world: &mut World, book: Book, names: &[String], rng: &mut Rng) -> Result<(), Failure> {
    let book = Arc::new(Mutex::new(book));
    let settled = || {
        let book = Arc::clone(&book);
        move |world: &World| {
            let mut book = book.lock();
            book.look(world)?;
            book.is_settled(world)
        }
    };
    world.until(("all to list exactly who is there", settled()), secs(5))?;
    // Wait until leave events delayed by a drain are delivered and failure detection is back to
    // normal speed.
    world.run_for(CALM_FOR + secs(1))?;
    let seen = book.lock().adds_up(world);
    seen.map_err(|what| world.failure(what))?;
    // A crashed node's presences must disappear on each node as soon as it declares that node down.
    let dead = names[rng.below(names.len())].clone();
    for _ in 0..3 {
        let key = format!("user-{}", rng.below(KEYS));
        book.lock().come(world, &dead, key, rng, ms(0));
    }
    world.until(("all to list who came last", settled()), secs(5))?;
    if rng.chance(0.5) {
        world.crash(&dead);
    } else {
        world.power_off(&dead);
    }
    world.until(("all to list who is left", settled()), GONE_WITHIN)?;
    let mut book = Arc::into_inner(book).expect("nothing waits any more").into_inner();
    let seen = book.look(world).and_then(|()| book.adds_up(world));
    seen.map_err(|what| world.failure(what))?;
    book.tally(world);
    Ok(())
}
