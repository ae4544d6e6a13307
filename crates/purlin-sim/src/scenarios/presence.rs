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
    names::{
        Diff, DistError, Entry, RowKey,
        directory::{Change, ChangeReason},
        presence::DRAIN_LEAVE_DELAY,
    },
    process::{AnyProcess, Metadata, SpawnOptions},
};
use purlin_core::{HlcTimestamp, Rng};
use tokio::sync::mpsc;

use super::{
    Scenario,
    departures::{Departures, incarnations, pause},
    setup::{LateJoin, form_cluster, regional_network, restart_stopped_hosts},
};
use crate::{Chaos, Failure, World, condition::members, ms, secs};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "presence",
    about: "presence on 3 to 6 nodes under all faults, joins, drains and leaves: diffs reproduce \
            the listing, a drain causes no spurious leave, and 5 s after the views converge all \
            nodes list exactly the current clients",
    steps: 80,
    one_in: 1,
    run,
    build: regional_network,
};

const TOPIC: &str = "room";
/// Few enough keys that several clients share a key.
const KEYS: usize = 5;
/// Maximum reconnect delay for the clients of a drained node. Shorter than the time for which their
/// leave events are delayed.
const RECONNECT_WITHIN: Duration = secs(3);
/// The TTL of a leased presence.
const LEASE: Duration = secs(2);
/// Deadline for all nodes to declare a powered-off node down and remove its presences.
const REMOVED_WITHIN: Duration = secs(3);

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
enum Tracking {
    Process,
    Handle,
    Lease,
}

/// A command for a simulated client.
#[derive(Debug, Clone, Copy)]
enum Command {
    Update(u32),
    Leave,
    /// Disconnect abruptly: kill the process, or stop renewing the lease.
    Disconnect,
}

/// Whether a presence must be visible on its own node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Visibility {
    Visible,
    /// The presence is ending, and may or may not be visible.
    Ending,
    Removed,
}

/// The expected state of a presence that a client created.
#[derive(Debug)]
struct ExpectedPresence {
    on: NodeId,
    key: String,
    at: RowKey,
    version: HlcTimestamp,
    visibility: Visibility,
}

type Expected = Arc<Mutex<BTreeMap<RowKey, ExpectedPresence>>>;

fn metadata(number: u32) -> Metadata {
    Metadata::from_iter([("says", number.to_string())])
}

/// Records the entry that was returned to a client.
fn record(expected: &Expected, node: &Node, key: &str, entry: &Entry) {
    let (on, at, version) = (node.id().clone(), entry.at.clone(), entry.version);
    let (key, visibility) = (key.to_owned(), Visibility::Visible);
    let present = ExpectedPresence { on, key, at: at.clone(), version, visibility };
    expected.lock().insert(at, present);
}

fn set_visibility(expected: &Expected, at: &RowKey, visibility: Visibility) {
    if let Some(present) = expected.lock().get_mut(at) {
        present.visibility = visibility;
    }
}

/// Runs one client on a node until it leaves.
async fn client(
    node: Node,
    (key, tracking, number): (String, Tracking, u32),
    mut commands: mpsc::UnboundedReceiver<Command>,
    expected: Expected,
) {
    let presence = node.presence();
    // If the command channel closes, the client stays until the node stops.
    let mut next = async || match commands.recv().await {
        Some(command) => command,
        None => std::future::pending().await,
    };
    match tracking {
        Tracking::Process => {
            let spawned = node.processes().spawn_remote::<Session>((), SpawnOptions::default());
            let Ok(process) = spawned.await else { return };
            let process: AnyProcess = process.untyped();
            let Ok(mut here) = presence.track(TOPIC, &key, &process, metadata(number)) else {
                return;
            };
            record(&expected, &node, &key, &here);
            loop {
                match next().await {
                    Command::Update(number) => {
                        match presence.track(TOPIC, &key, &process, metadata(number)) {
                            Ok(entry) => here = entry,
                            Err(_) => continue,
                        }
                        record(&expected, &node, &key, &here);
                    }
                    Command::Leave => {
                        presence.untrack(TOPIC, &key, &process);
                        return set_visibility(&expected, &here.at, Visibility::Removed);
                    }
                    Command::Disconnect => {
                        set_visibility(&expected, &here.at, Visibility::Ending);
                        process.kill();
                        process.exited().await;
                        return set_visibility(&expected, &here.at, Visibility::Removed);
                    }
                }
            }
        }
        Tracking::Handle => {
            let Ok(tracked) = presence.track_while_held(TOPIC, &key, metadata(number)) else {
                return;
            };
            // Update once to obtain the handle's entry.
            let Ok(mut here) = tracked.update(metadata(number)) else { return };
            record(&expected, &node, &key, &here);
            loop {
                match next().await {
                    Command::Update(number) => {
                        if let Ok(entry) = tracked.update(metadata(number)) {
                            here = entry;
                            record(&expected, &node, &key, &here);
                        }
                    }
                    Command::Leave | Command::Disconnect => {
                        drop(tracked);
                        return set_visibility(&expected, &here.at, Visibility::Removed);
                    }
                }
            }
        }
        Tracking::Lease => {
            let session = format!("session-{number}");
            let mut current = metadata(number);
            let renew = |current: &Metadata| -> Result<Arc<Entry>, DistError> {
                let entry = presence.lease(TOPIC, &key, &session, current.clone(), LEASE)?;
                record(&expected, &node, &key, &entry);
                Ok(entry)
            };
            let Ok(mut here) = renew(&current) else { return };
            loop {
                // Renew well before expiry. A paused host can still miss the deadline.
                let command = tokio::time::timeout(LEASE / 4, next()).await;
                let before = here.at.clone();
                match command {
                    Err(_) => match renew(&current) {
                        Ok(entry) => here = entry,
                        // The renewal was refused, so the lease may expire before the next attempt.
                        Err(_) => set_visibility(&expected, &before, Visibility::Ending),
                    },
                    Ok(Command::Update(number)) => {
                        match renew(&metadata(number)) {
                            Ok(entry) => (here, current) = (entry, metadata(number)),
                            // The update was refused. Keep renewing with the old metadata, although
                            // the lease may expire first.
                            Err(_) => set_visibility(&expected, &before, Visibility::Ending),
                        }
                    }
                    Ok(Command::Leave) => {
                        presence.release(TOPIC, &key, &session);
                        return set_visibility(&expected, &here.at, Visibility::Removed);
                    }
                    Ok(Command::Disconnect) => {
                        set_visibility(&expected, &here.at, Visibility::Ending);
                        tokio::time::sleep(LEASE + secs(2)).await;
                        return set_visibility(&expected, &here.at, Visibility::Removed);
                    }
                }
                if here.at != before {
                    set_visibility(&expected, &before, Visibility::Removed);
                }
            }
        }
    }
}

/// The presence events of one node incarnation.
#[derive(Default)]
struct EventLog {
    /// The listing before the first diff.
    first: Vec<Arc<Entry>>,
    diffs: Vec<(Duration, Diff)>,
    /// Every raw change, with its time.
    changes: Vec<(Duration, Change)>,
    /// Number of diffs applied so far.
    read: usize,
    /// The listing reconstructed from the diffs.
    listing: BTreeMap<RowKey, Arc<Entry>>,
    /// For each currently absent key, when a drain or leave removed its last presence.
    left: BTreeMap<Arc<str>, Duration>,
}

impl EventLog {
    /// Applies the diffs received since the previous call.
    fn apply_new_diffs(&mut self) -> Result<(), String> {
        if self.read == 0 {
            self.listing = self.first.drain(..).map(|entry| (entry.at.clone(), entry)).collect();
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
            let before = self.listing.remove(&update.before.at);
            if before.as_ref() != Some(&update.before) {
                return Err(format!(
                    "updates {:?}, but the previous entry was {before:?}",
                    update.before
                ));
            }
            if update.before.at == update.now.at && update.before.version >= update.now.version {
                return Err(format!("does not increase the version of {:?}", update.before));
            }
            if self.listing.insert(update.now.at.clone(), Arc::clone(&update.now)).is_some() {
                return Err(format!("adds {:?} twice", update.now));
            }
        }
        for joined in &diff.joins {
            if self.listing.insert(joined.at.clone(), Arc::clone(joined)).is_some() {
                return Err(format!("reports the join of {joined:?} twice"));
            }
            let was_gone = self.left.remove(&joined.key);
            if let Some(left) = was_gone
                && self.joined_at(joined, at) < left + DRAIN_LEAVE_DELAY
            {
                return Err(format!(
                    "{} rejoins too soon after a graceful leave at {left:?}",
                    joined.key
                ));
            }
        }
        for (left, why) in &diff.leaves {
            if self.listing.remove(&left.at).is_none() {
                return Err(format!("reports the leave of {left:?}, which was not listed"));
            }
            let is_last = !self.listing.values().any(|entry| entry.key == left.key);
            if is_last && matches!(why, ChangeReason::NodeDrained | ChangeReason::NodeLeft) {
                let since = self.left_at(left, at);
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
    fn joined_at(&self, entry: &Entry, at: Duration) -> Duration {
        let is_it = |change: &Change| {
            change.before.is_none() && change.now.as_ref().is_some_and(|now| now.at == entry.at)
        };
        let found = self.changes.iter().rev().find(|(when, change)| *when <= at && is_it(change));
        found.map_or(at, |(when, _)| *when)
    }

    /// Returns when this node last saw `entry` leave, no later than `at`.
    fn left_at(&self, entry: &Entry, at: Duration) -> Duration {
        let is_it = |change: &Change| {
            change.now.is_none() && change.before.as_ref().is_some_and(|it| it.at == entry.at)
        };
        let found = self.changes.iter().rev().find(|(when, change)| *when <= at && is_it(change));
        found.map_or(at, |(when, _)| *when)
    }
}

type SharedEventLog = Arc<Mutex<EventLog>>;

/// Records the node's presence events until the node stops.
async fn follow(node: Node, log: SharedEventLog) {
    let (presence, clock) = (node.presence(), Arc::clone(node.clock()));
    // List and subscribe without an `await` in between, so that no change is missed.
    log.lock().first = presence.list(TOPIC, None, usize::MAX);
    let mut watch = presence.watch(TOPIC, presence.revision());
    let (into, time) = (Arc::clone(&log), Arc::clone(&clock));
    let _handling = presence.on_diff(TOPIC, DRAIN_LEAVE_DELAY, move |diff| {
        into.lock().diffs.push((time.now().since_start(), diff));
        std::future::ready(())
    });
    loop {
        let event = watch.next().await.expect("the event history is not exceeded");
        log.lock().changes.push((clock.now().since_start(), event.change.clone()));
    }
}

#[derive(Default)]
struct Model {
    expected: Expected,
    clients: Vec<(NodeId, String, mpsc::UnboundedSender<Command>)>,
    logs: BTreeMap<String, (NodeId, SharedEventLog)>,
    departures: Departures,
    reason_counts: BTreeMap<&'static str, u64>,
    next: u32,
}

impl Model {
    /// Makes a client join, leave or update its metadata on a random node.
    fn act(&mut self, world: &mut World, rng: &mut Rng) {
        let hosts = self.departures.in_service(world);
        if hosts.is_empty() {
            return;
        }
        let host = hosts[rng.below(hosts.len())].clone();
        let incarnation = world.at(&host, |node| node.id().clone());
        let here: Vec<usize> = (0..self.clients.len())
            .filter(|&at| Some(&self.clients[at].0) == incarnation.as_ref())
            .collect();
        self.next += 1;
        let command = match rng.below(10) {
            0..4 => None,
            4..7 => Some(Command::Update(self.next)),
            7..9 => Some(Command::Leave),
            _ => Some(Command::Disconnect),
        };
        match command {
            Some(command) if !here.is_empty() => {
                let at = here[rng.below(here.len())];
                // The client may have failed to join, or its node may be stopping.
                self.clients[at].2.send(command).ok();
                if !matches!(command, Command::Update(_)) {
                    self.clients.remove(at);
                }
            }
            _ => {
                let key = format!("user-{}", rng.below(KEYS));
                self.connect(world, &host, key, rng, ms(0));
            }
        }
    }

    /// Connects a new client to `host` after `pause`.
    fn connect(
        &mut self,
        world: &mut World,
        host: &str,
        key: String,
        rng: &mut Rng,
        pause: Duration,
    ) {
        self.next += 1;
        let tracking = [Tracking::Process, Tracking::Handle, Tracking::Lease][rng.below(3)];
        let (number, expected) = (self.next, Arc::clone(&self.expected));
        let (commands, taken) = mpsc::unbounded_channel();
        self.clients.extend(world.at(host, |node| (node.id().clone(), key.clone(), commands)));
        world.spawn(host, async move |node| {
            tokio::time::sleep(pause).await;
            client(node, (key, tracking, number), taken, expected).await;
        });
    }

    /// Makes a node leave. If it is drained, its clients reconnect to other nodes.
    fn depart(&mut self, world: &mut World, rng: &mut Rng) {
        let Some(host) = self.departures.depart(world, rng) else { return };
        let Some(incarnation) = world.at(&host, |node| node.id().clone()) else { return };
        let (affected, others): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.clients).into_iter().partition(|(on, ..)| *on == incarnation);
        self.clients = others;
        let to = self.departures.in_service(world);
        if self.departures.departed.get(&incarnation) == Some(&true) && !to.is_empty() {
            for (_, key, _) in affected {
                let host = to[rng.below(to.len())].clone();
                let pause = rng.jitter(RECONNECT_WITHIN);
                self.connect(world, &host, key, rng, pause);
            }
        }
    }

    /// Starts recording events on newly started nodes.
    fn set_up_new_nodes(&mut self, world: &mut World) {
        for host in self.departures.in_service(world) {
            let Some(incarnation) = world.at(&host, |node| node.id().clone()) else { continue };
            if self.logs.get(&host).is_some_and(|(of, _)| *of == incarnation) {
                continue;
            }
            let log = SharedEventLog::default();
            self.logs.insert(host.clone(), (incarnation, Arc::clone(&log)));
            world.spawn(&host, async move |node| follow(node, log).await);
        }
    }

    /// Checks each node's listing against its own clients and its membership view, and applies its
    /// new diffs.
    fn check(&mut self, world: &World) -> Result<(), String> {
        for host in self.departures.in_service(world) {
            let checked = world.at(&host, |node| self.check_node(node));
            let Some((_, log)) = self.logs.get(&host) else { continue };
            let mut log = log.lock();
            checked
                .unwrap_or(Ok(()))
                .map_err(|what| format!("{host}: {what}; last changes: {:?}", log.last()))?;
            log.apply_new_diffs().map_err(|what| format!("{host}: {what}"))?;
        }
        Ok(())
    }

    fn check_node(&self, node: &Node) -> Result<(), String> {
        let presence = node.presence();
        let listed = presence.list(TOPIC, None, usize::MAX);
        let counted: usize = presence.counts_in(TOPIC).iter().map(|(_, count)| count).sum();
        if listed.len() != presence.count(TOPIC) || counted != listed.len() {
            let count = presence.count(TOPIC);
            return Err(format!("lists {} and counts {count}, {counted}", listed.len()));
        }
        let rows: BTreeMap<&RowKey, &Arc<Entry>> = listed.iter().map(|it| (&it.at, it)).collect();
        let expected = self.expected.lock();
        for present in expected.values().filter(|present| present.on == *node.id()) {
            let seen = rows.get(&present.at);
            match present.visibility {
                Visibility::Visible if seen.is_none_or(|it| it.version != present.version) => {
                    return Err(format!("shows {seen:?} for its own {present:?}"));
                }
                Visibility::Removed if seen.is_some() => {
                    return Err(format!("still shows its own {present:?}"));
                }
                Visibility::Visible | Visibility::Ending | Visibility::Removed => {}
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
        let stale = listed.iter().find(|entry| !there(&entry.at.owner));
        stale.map_or(Ok(()), |it| Err(format!("shows {it:?}, whose node is unreachable")))
    }

    /// Checks that all nodes list exactly the current clients, at their latest versions.
    fn is_settled(&self, world: &World) -> Result<(), String> {
        let incarnations = incarnations(world);
        let expected = self.expected.lock();
        let there = expected.values().filter(|it| incarnations.contains(&it.on));
        let there: BTreeMap<&RowKey, HlcTimestamp> = there
            .filter(|it| it.visibility == Visibility::Visible)
            .map(|it| (&it.at, it.version))
            .collect();
        for host in world.running() {
            let listed = world.at(&host, |node| node.presence().list(TOPIC, None, usize::MAX));
            let listed = listed.unwrap_or_default();
            let seen: BTreeMap<&RowKey, HlcTimestamp> =
                listed.iter().map(|it| (&it.at, it.version)).collect();
            if seen != there {
                return Err(format!("{host} lists {seen:?}, but should list {there:?}"));
            }
        }
        Ok(())
    }

    /// Checks that each node's diffs reproduce its listing.
    fn check_diffs(&self, world: &World) -> Result<(), String> {
        for (host, (_, log)) in &self.logs {
            let listed = world.at(host, |node| node.presence().list(TOPIC, None, usize::MAX));
            let Some(listed) = listed else { continue };
            let listed: BTreeMap<RowKey, Arc<Entry>> =
                listed.into_iter().map(|entry| (entry.at.clone(), entry)).collect();
            let mut log = log.lock();
            log.apply_new_diffs()?;
            if log.listing != listed {
                return Err(format!(
                    "the diffs of {host} give {:?}, but it lists {listed:?}",
                    log.listing
                ));
            }
        }
        Ok(())
    }

    fn tally(&mut self, world: &mut World) {
        let number = |count: usize| u64::try_from(count).expect("the count fits");
        world.tally("presences", number(self.expected.lock().len()));
        for (_, log) in self.logs.values() {
            let log = log.lock();
            world.tally("diffs", number(log.diffs.len()));
            let moved = log.diffs.iter().flat_map(|(_, diff)| &diff.updates);
            let moved = moved.filter(|update| update.before.at != update.now.at);
            world.tally("reconnects after a drain", number(moved.count()));
            for (_, change) in &log.changes {
                *self.reason_counts.entry(change.why.as_str()).or_default() += 1;
            }
        }
        for (why, count) in &self.reason_counts {
            world.tally(why, *count);
        }
    }
}

fn run(world: &mut World, steps: u32) -> Result<(), Failure> {
    let mut rng = world.rng();
    let mut names = form_cluster(world, 3 + rng.below(3))?;
    let mut model = Model::default();
    let mut chaos = Chaos::new(world);
    let late = LateJoin::draw(&mut rng, steps);
    for step in 0..steps {
        model.set_up_new_nodes(world);
        model.act(world, &mut rng);
        if rng.chance(0.15) {
            chaos.inject(world)?;
        }
        if rng.chance(0.03) {
            model.depart(world, &mut rng);
        }
        if let Some(host) = late.start_if_due(world, step, &mut names)? {
            chaos.add_host(host);
        }
        model.departures.kill_departed(world, false);
        model.set_up_new_nodes(world);
        world.run_for(pause(&mut rng))?;
        model.check(world).map_err(|what| world.failure(what))?;
    }
    model.departures.kill_departed(world, true);
    chaos.end(world)?;
    restart_stopped_hosts(world, &names)?;
    model.set_up_new_nodes(world);
    world.until(members(&names), secs(60))?;
    settle(world, model, &names, &mut rng)
}

fn settle(world: &mut World, model: Model, names: &[String], rng: &mut Rng) -> Result<(), Failure> {
    let model = Arc::new(Mutex::new(model));
    let settled = || {
        let model = Arc::clone(&model);
        move |world: &World| {
            let mut model = model.lock();
            model.check(world)?;
            model.is_settled(world)
        }
    };
    world.until(("all nodes to list exactly the current clients", settled()), secs(5))?;
    // Wait until leave events delayed by a drain are delivered and failure detection is back to
    // normal speed.
    world.run_for(DRAIN_LEAVE_DELAY + secs(1))?;
    let seen = model.lock().check_diffs(world);
    seen.map_err(|what| world.failure(what))?;
    // A crashed node's presences must disappear on each node as soon as it declares that node down.
    let dead = names[rng.below(names.len())].clone();
    for _ in 0..3 {
        let key = format!("user-{}", rng.below(KEYS));
        model.lock().connect(world, &dead, key, rng, ms(0));
    }
    world.until(("all nodes to list the new clients", settled()), secs(5))?;
    if rng.chance(0.5) {
        world.crash(&dead);
    } else {
        world.power_off(&dead);
    }
    world.until(("all nodes to list the remaining clients", settled()), REMOVED_WITHIN)?;
    let mut model = Arc::into_inner(model).expect("all conditions have been dropped").into_inner();
    let seen = model.check(world).and_then(|()| model.check_diffs(world));
    seen.map_err(|what| world.failure(what))?;
    model.tally(world);
    Ok(())
}
