//! Tests a Raft group under faults. The history is linearizable, each term has at most one leader,
//! no acknowledged write is lost, and the group recovers soon after faults are healed.
//!
//! Three or five nodes are voters. One or two more are clients that may become members. Clients on
//! all nodes put, compare-and-set, delete and read keys, run two-key transactions, take sequence
//! numbers, and write under locks. Meanwhile the scenario changes members, transfers leadership and
//! takes snapshots. It injects network, disk, host and clock faults, cluster-wide power losses, and
//! faults aimed at the leader. If a disk failure stops a group, the scenario restarts that node, as
//! an operator would.
//!
//! In half of the runs, voters also lose their disks, but only a minority at a time. These runs
//! change members only at the end, because a disk loss after a change to fewer voters could destroy
//! the majority.
//!
//! All requests and replies form a history, in which unknown outcomes stay open. After the final
//! heal, every node must complete a write within [`WRITES_WITHIN`], every member must read every
//! key, and all members must have equal states. A voter that temporarily receives no messages must
//! not depose the leader. Then the history is checked.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use purlin::{
    Node,
    consensus::{GroupStatus, Role},
    core::NodeName,
};
use purlin_core::Rng;

use self::{
    clients::{Client, GroupSpec, MAIN, Request},
    history::{Completion, How, SharedObservations},
};
use super::{
    Scenario,
    setup::{SeenIncarnations, host_names, regional_network},
};
use crate::{Chaos, Failure, Fault, World, condition::members, ms, secs};

mod clients;
mod history;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "raft",
    about: "keys, locks and sequences on 3 or 5 voters under all faults, membership changes, \
            transfers and snapshots: the history is linearizable, a term has one leader, a lock \
            has one holder, and writes resume within 10 s of the heal",
    steps: 60,
    one_in: 1,
    run,
    build: regional_network,
};

const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
const PAIR: &str = "pair";
const LOCKS: [&str; 2] = ["l", "m"];
/// A second group besides `main`. Nodes that are not among its initial voters may join it.
const SECOND_GROUP: &str = "ledger";
/// Deadline after the heal for every node to complete a write.
const WRITES_WITHIN: Duration = secs(10);
/// How long a change of members may take.
const CHANGES_WITHIN: Duration = secs(4);
/// How long the final check blocks all incoming traffic of one voter.
const INBOUND_BLOCK_TIME: Duration = secs(3);

/// The state of one run: the world, the group under test and its history.
struct RaftRun<'a> {
    world: &'a mut World,
    rng: Rng,
    spec: GroupSpec,
    /// Hosts that are or may become group members.
    pool: Vec<String>,
    all: Vec<String>,
    observations: SharedObservations,
    incarnations: SeenIncarnations,
    /// Whether disks are lost in this world.
    loses_disks: bool,
    /// Hosts that lost their disks and are not voting again yet.
    diskless: BTreeSet<String>,
}

fn parsed(names: &[String]) -> BTreeSet<NodeName> {
    names.iter().map(|name| NodeName::parse(name).expect("the name is valid")).collect()
}

fn run(world: &mut World, steps: u32) -> Result<(), Failure> {
    let mut rng = world.rng();
    let voting = if rng.chance(0.6) { 3 } else { 5 };
    let all = host_names(voting + 1 + rng.below(2));
    let voters = all[..voting].to_vec();
    // Only some runs test a second group, because each group adds simulation time.
    let group = if rng.chance(0.3) { SECOND_GROUP } else { MAIN };
    let (pool, joiners) = match group {
        SECOND_GROUP => (all.clone(), all[voting..].to_vec()),
        _ => (voters.clone(), Vec::new()),
    };
    for name in &all {
        let voters = voters.clone();
        // Keep the log short, so that lagging members need snapshots.
        let (every, behind) = (10 + rng.below(60), rng.below(20));
        world.start_with(name, move |node| {
            let node = node.set("raft.snapshot_every", every.to_string());
            node.set("raft.keep_behind", behind.to_string()).raft_voters(&voters)
        })?;
    }
    let spec = GroupSpec { group, founders: parsed(&voters), joiners: parsed(&joiners) };
    let (observations, incarnations) = (SharedObservations::default(), SeenIncarnations::default());
    let loses_disks = rng.chance(0.5);
    let diskless = BTreeSet::new();
    let mut run =
        RaftRun { world, rng, spec, pool, all, observations, incarnations, loses_disks, diskless };
    run.set_up_new_nodes();
    let terms = run.watch_terms();
    let all = run.all.clone();
    run.world.until(members(&all), secs(20))?;
    // Which disks may be lost depends on the current voters: see `lose_disk`.
    let mut chaos = Chaos::new(run.world).without([Fault::DiskLoss]);
    for _ in 0..steps {
        run.step(&mut chaos)?;
    }
    chaos.end(run.world)?;
    run.settle()?;
    run.tally(&terms.lock());
    Ok(())
}

/// The leader of each term.
type Terms = Arc<Mutex<BTreeMap<u64, String>>>;

impl RaftRun<'_> {
    fn step(&mut self, chaos: &mut Chaos) -> Result<(), Failure> {
        for _ in 0..=self.rng.below(2) {
            self.act();
        }
        if self.rng.chance(0.1) {
            chaos.inject(self.world)?;
        }
        if self.rng.chance(0.06) {
            self.disrupt_leader();
        }
        if self.rng.chance(0.02) {
            self.lose_all_power()?;
        }
        if self.loses_disks && self.rng.chance(0.1) {
            self.lose_disk(chaos)?;
        }
        // No clock jumps in runs with disk loss: a node without its disk derives its incarnation
        // from the clock alone.
        if !self.loses_disks && self.rng.chance(0.02) {
            // Raft must not depend on the wall clock.
            let host = self.any_host();
            let off = if self.rng.chance(0.5) { 3_600_000 } else { -3_600_000 };
            self.world.jump_clock(&host, off);
            self.world.tally("clocks an hour off", 1);
        }
        if !self.loses_disks && self.rng.chance(0.05) {
            self.change_members();
        }
        if self.rng.chance(0.04) {
            self.transfer_leadership();
        }
        if self.rng.chance(0.1) {
            self.restart_stopped()?;
        }
        self.set_up_new_nodes();
        let most = if self.rng.chance(0.1) { secs(2) } else { ms(200) };
        let pause = self.rng.jitter(most);
        self.world.run_for(pause)?;
        Ok(())
    }

    fn any_host(&mut self) -> String {
        self.all[self.rng.below(self.all.len())].clone()
    }

    /// Starts or joins the group on each new node incarnation.
    fn set_up_new_nodes(&mut self) {
        for host in self.world.running() {
            if !self.incarnations.is_new(self.world, &host) {
                continue;
            }
            let spec = self.spec.clone();
            self.world.spawn(&host, async move |node| drop(spec.coordinator(&node).await));
        }
    }

    fn client(&self, node: Node) -> Client {
        Client { node, spec: self.spec.clone(), observations: Arc::clone(&self.observations) }
    }

    fn request(&mut self, host: &str, key: &'static str, request: Request) -> usize {
        let number =
            self.observations.lock().invoke(key.to_owned(), request.act(), self.world.now());
        let client = |node| self.client(node);
        let Some(client) = self.world.at(host, |node| client(node.clone())) else { return number };
        self.world.spawn(host, async move |_| client.request(number, key, request).await);
        number
    }

    /// Starts a random client operation on a random host.
    fn act(&mut self) {
        let hosts = self.world.running();
        if hosts.is_empty() {
            return;
        }
        let host = hosts[self.rng.below(hosts.len())].clone();
        let key = KEYS[self.rng.below(KEYS.len())];
        let new = self.observations.lock().value();
        match self.rng.below(100) {
            0..25 => {
                self.request(&host, key, Request::Put(new));
            }
            25..31 => {
                self.request(&host, key, Request::Delete);
            }
            31..43 => {
                // Usually expect a recently generated value.
                let expected = self.observations.lock().recent(1 + self.rng.below(12));
                self.request(&host, key, Request::Cas(expected, new));
            }
            43..48 => {
                self.request(&host, key, Request::Cas(None, new));
            }
            48..62 => {
                self.request(&host, key, Request::Get);
            }
            62..74 => {
                // Read on a node that considers itself leader. It may be a stale leader.
                let leaders = self.leaders();
                let host = match leaders.len() {
                    0 => host,
                    many => leaders[self.rng.below(many)].clone(),
                };
                self.request(&host, key, Request::Leased);
            }
            74..79 => {
                self.request(&host, PAIR, Request::PutPair(new));
            }
            79..85 => {
                self.request(&host, PAIR, Request::GetPair);
            }
            85..90 => {
                if let Some(client) = self.world.at(&host, |node| self.client(node.clone())) {
                    self.world.spawn(&host, async move |_| client.number().await);
                }
            }
            90..97 => self.hold(&host),
            _ => {
                let group = self.spec.group;
                self.world.spawn(&host, async move |node| {
                    if let Some(raft) = node.raft() {
                        // Ignore errors: the node may not be a member, or its group may have
                        // stopped.
                        drop(raft.snapshot(group).await);
                    }
                });
            }
        }
    }

    fn hold(&mut self, host: &str) {
        let lock = LOCKS[self.rng.below(LOCKS.len())];
        let ttl = secs(1) + self.rng.jitter(secs(2));
        let (wait, work) = (self.rng.jitter(secs(4)), self.rng.jitter(secs(3)));
        if let Some(client) = self.world.at(host, |node| self.client(node.clone())) {
            self.world.spawn(host, async move |_| client.hold(lock, ttl, wait, work).await);
        }
    }

    /// Builds a failure that includes the group's status on every host.
    fn failure(&self, what: &str) -> Failure {
        let seen = |host: &String| match self.status(host) {
            Some(it) => format!(
                "{host}: {:?} of term {} following {}, last {:?}, applied {:?}, voters {:?}, learners {:?}, \
                 joint: {}, quiet: {}, stopped: {:?}",
                it.role,
                it.term,
                it.leader.map_or_else(|| "no leader".to_owned(), |leader| leader.to_string()),
                it.last,
                it.applied,
                it.voters,
                it.learners,
                it.is_joint,
                it.is_quiet,
                it.stopped
            ),
            None => format!("{host} is not a member"),
        };
        let seen: Vec<String> = self.all.iter().map(seen).collect();
        self.world.failure(format!("{what}\n{}", seen.join("\n")))
    }

    /// The group as the node of `host` sees it, if it is a member.
    fn status(&self, host: &str) -> Option<GroupStatus> {
        status(self.world, host, self.spec.group)
    }

    /// Returns the hosts that consider themselves leader.
    fn leaders(&self) -> Vec<String> {
        let leads = |host: &String| self.status(host).is_some_and(|status| is_leader(status.role));
        self.world.running().into_iter().filter(leads).collect()
    }

    /// Partitions the leader in one or both directions, pauses it, or powers it off.
    fn disrupt_leader(&mut self) {
        let Some(leader) = self.leaders().pop() else { return };
        let others: Vec<String> =
            self.all.iter().filter(|host| **host != leader).cloned().collect();
        match self.rng.below(5) {
            0 => drop(self.world.isolate(&leader)),
            1 => {
                for other in &others {
                    self.world.cut_one_way(&leader, other);
                }
            }
            2 => {
                for other in &others {
                    self.world.cut_one_way(other, &leader);
                }
            }
            3 => {
                let time = self.rng.jitter(secs(4));
                self.world.pause(&leader, time);
            }
            _ => drop(self.world.power_off(&leader)),
        }
        self.world.tally("leader faults", 1);
    }

    /// Powers off all hosts at once, then restarts them.
    fn lose_all_power(&mut self) -> Result<(), Failure> {
        for host in self.world.running() {
            self.world.power_off(&host);
        }
        self.world.tally("cluster-wide power losses", 1);
        for host in self.all.clone() {
            self.restart(&host)?;
        }
        Ok(())
    }

    /// Erases a random voter's disk, provided that a majority of voters keep theirs.
    fn lose_disk(&mut self, chaos: &mut Chaos) -> Result<(), Failure> {
        let leader = self.leaders().pop().and_then(|leader| self.status(&leader));
        let is_settled = |status: &GroupStatus| !status.is_joint;
        let Some(leader) = leader.filter(|it| it.role == Role::Leader && is_settled(it)) else {
            return Ok(());
        };
        let still = self.diskless.iter().filter(|host| {
            let votes = |it: &GroupStatus| it.role == Role::Follower || is_leader(it.role);
            !self.status(host).is_some_and(|status| is_settled(&status) && votes(&status))
        });
        self.diskless = still.cloned().collect();
        if (self.diskless.len() + 1) * 2 >= leader.voters.len() {
            return Ok(());
        }
        let voters: Vec<&NodeName> = leader.voters.iter().collect();
        let host = voters[self.rng.below(voters.len())].to_string();
        if self.diskless.insert(host.clone()) {
            chaos.lose_disk(self.world, &host);
            self.world.tally("lost disks of voters", 1);
            if self.rng.chance(0.7) {
                self.restart(&host)?;
            }
        }
        Ok(())
    }

    fn restart(&mut self, host: &str) -> Result<(), Failure> {
        // Clear disk faults first: a node refuses to start on a full or failing disk.
        self.world.disk(host).limit(u64::MAX);
        self.world.disk(host).fail_syncs(0);
        self.world.restart(host)?;
        Ok(())
    }

    /// Restarts nodes whose groups have stopped after a disk failure.
    fn restart_stopped(&mut self) -> Result<(), Failure> {
        for host in self.world.running() {
            let is_stopped = self.world.at(&host, |node| {
                let statuses = node.raft().map(|raft| raft.statuses()).unwrap_or_default();
                statuses.iter().any(|status| status.role == Role::Stopped)
            });
            if is_stopped == Some(true) {
                self.world.tally("stopped groups", 1);
                self.world.crash(&host);
                self.restart(&host)?;
            }
        }
        Ok(())
    }

    /// Requests a change to a random set of voters and learners.
    fn change_members(&mut self) {
        let mut hosts = self.pool.clone();
        self.rng.shuffle(&mut hosts);
        let voting = 2 + self.rng.below(hosts.len().min(5) - 1);
        let (voters, rest) = hosts.split_at(voting);
        let learning = self.rng.below(rest.len() + 1);
        let (voters, learners) = (parsed(voters), parsed(&rest[..learning]));
        let running = self.world.running();
        if running.is_empty() {
            return;
        }
        // Any node can forward the request to the leader.
        let host = running[self.rng.below(running.len())].clone();
        self.world.note(format!("changing to voters {voters:?} and learners {learners:?}"));
        let (group, observations) = (self.spec.group, Arc::clone(&self.observations));
        self.world.spawn(&host, async move |node| {
            let Some(raft) = node.raft() else { return };
            let changed = raft.set_members(group, &voters, &learners, CHANGES_WITHIN).await;
            let mut observations = observations.lock();
            match changed {
                Ok(()) => observations.changes += 1,
                Err(error) => observations.change_error = Some(error.to_string()),
            }
        });
    }

    fn transfer_leadership(&mut self) {
        let to = self.pool[self.rng.below(self.pool.len())].clone();
        let running = self.world.running();
        if running.is_empty() {
            return;
        }
        let host = running[self.rng.below(running.len())].clone();
        let (group, observations) = (self.spec.group, Arc::clone(&self.observations));
        self.world.note(format!("{host} requests a leadership transfer to {to}"));
        let to = NodeName::parse(&to).expect("the name is valid");
        self.world.spawn(&host, async move |node| {
            let Some(raft) = node.raft() else { return };
            if raft.transfer(group, &to, secs(2)).await.is_ok() {
                observations.lock().transfers += 1;
            }
        });
    }

    /// Adds the invariant that no term has two leaders. Checks only the group under test, because
    /// another group may lose all its disks and start over.
    fn watch_terms(&mut self) -> Terms {
        let (terms, group) = (Terms::default(), self.spec.group);
        let (known, mut next) = (Arc::clone(&terms), Duration::ZERO);
        self.world.always("a term has one leader", move |world| {
            // Sampling every 10 ms is enough, because leadership lasts much longer.
            if world.now() < next {
                return Ok(());
            }
            next = world.now() + ms(10);
            let mut terms = known.lock();
            for host in world.running() {
                let status = status(world, &host, group);
                let Some(status) = status.filter(|status| is_leader(status.role)) else { continue };
                let leader = terms.entry(status.term).or_insert_with(|| host.clone());
                if *leader != host {
                    return Err(format!("{leader} and {host} led term {}", status.term));
                }
            }
            Ok(())
        });
        terms
    }

    fn settle(&mut self) -> Result<(), Failure> {
        for host in self.all.clone() {
            self.world.jump_clock(&host, 0);
        }
        self.restart_stopped()?;
        self.set_up_new_nodes();
        self.check_writes()?;
        self.check_equal_states()?;
        self.check_reads()?;
        self.check_blocked_voter_keeps_leader()?;
        let undecided =
            self.observations.lock().check().map_err(|what| self.world.failure(what))?;
        if let Some(undecided) = undecided {
            self.world.note(undecided);
            self.world.tally("undecided histories", 1);
        }
        Ok(())
    }

    /// Checks that every node completes a write within [`WRITES_WITHIN`], retrying as needed.
    fn check_writes(&mut self) -> Result<(), Failure> {
        let until = self.world.now() + WRITES_WITHIN;
        let mut waiting: BTreeMap<String, Option<usize>> =
            self.all.iter().map(|host| (host.clone(), None)).collect();
        while !waiting.is_empty() {
            if self.world.now() >= until {
                let what = format!(
                    "{WRITES_WITHIN:?} after the heal no write is answered on {:?}",
                    waiting.keys()
                );
                return Err(self.failure(&what));
            }
            for (host, number) in std::mem::take(&mut waiting) {
                let is_done = number.map(|number| self.is_done(number));
                let number = match is_done {
                    Some(Some(true)) => continue,
                    Some(None) => number,
                    None | Some(Some(false)) => {
                        let key = KEYS[self.rng.below(KEYS.len())];
                        let new = self.observations.lock().value();
                        Some(self.request(&host, key, Request::Put(new)))
                    }
                };
                waiting.insert(host, number);
            }
            self.world.run_for(ms(50))?;
        }
        Ok(())
    }

    /// Whether operation `number` ended as done; `None` while it is pending.
    fn is_done(&self, number: usize) -> Option<bool> {
        let observations = self.observations.lock();
        let ended = observations.asked[number].ended.as_ref();
        ended.map(|Completion { how, .. }| matches!(how, How::Done(..)))
    }

    /// Changes the members once more, then waits until all members have equal states.
    fn check_equal_states(&mut self) -> Result<(), Failure> {
        let before = self.observations.lock().changes;
        let until = self.world.now() + secs(20);
        // Wait for earlier membership changes to finish or time out.
        self.world.run_for(clients::REQUEST_TIMEOUT)?;
        while self.observations.lock().changes == before {
            if self.world.now() >= until {
                let why = self.observations.lock().change_error.take();
                let what = "no membership change succeeded within 20 s";
                return Err(self.failure(&format!("{what}: {why:?}")));
            }
            self.change_members();
            self.world.run_for(CHANGES_WITHIN)?;
        }
        let (all, group) = (self.all.clone(), self.spec.group);
        let equal = move |world: &World| {
            let statuses: Vec<GroupStatus> =
                all.iter().filter_map(|host| status(world, host, group)).collect();
            let leader = statuses.iter().find(|status| status.role == Role::Leader);
            let leader = leader.ok_or_else(|| "there is no leader".to_owned())?;
            let members = leader.voters.union(&leader.learners);
            let digest = |host: &NodeName| {
                world.at(host.as_str(), |node| node.raft()?.digest(group).ok()).flatten()
            };
            let digests: BTreeMap<_, _> = members.map(|host| (host, digest(host))).collect();
            let different: BTreeSet<_> = digests.values().collect();
            match different.len() {
                1 => Ok(()),
                _ => Err(format!("the digests are {digests:?}: {statuses:#?}")),
            }
        };
        self.world.until(("members to have equal states", equal), secs(10))?;
        Ok(())
    }

    /// Checks that every member can read every key, and that non-members can read the key pair.
    fn check_reads(&mut self) -> Result<(), Failure> {
        let mut reads = Vec::new();
        let leader = self.leaders().pop();
        let status = leader.and_then(|leader| self.status(&leader));
        for host in self.all.clone() {
            let name = NodeName::parse(&host).expect("the name is valid");
            let is_member = status.as_ref().is_some_and(|status| {
                status.voters.contains(&name) || status.learners.contains(&name)
            });
            if is_member {
                reads.extend(
                    KEYS.map(|key| (host.clone(), key, self.request(&host, key, Request::Get))),
                );
            }
            let number = self.request(&host, PAIR, Request::GetPair);
            reads.push((host, PAIR, number));
        }
        self.world.run_for(clients::REQUEST_TIMEOUT + secs(1))?;
        reads.retain(|(_, _, number)| self.is_done(*number) != Some(true));
        if reads.is_empty() {
            return Ok(());
        }
        let unanswered: Vec<String> =
            reads.iter().map(|(host, key, _)| format!("of {key} on {host}")).collect();
        Err(self.failure(&format!("last reads were not answered: {}", unanswered.join(", "))))
    }

    /// Checks that a voter that can send but not receive does not depose the leader, either during
    /// the fault or after it heals.
    fn check_blocked_voter_keeps_leader(&mut self) -> Result<(), Failure> {
        let (all, group) = (self.all.clone(), self.spec.group);
        let leads = move |world: &World| {
            let statuses = all.iter().filter_map(|host| Some((host, status(world, host, group)?)));
            let leader = statuses.into_iter().find(|(_, status)| status.role == Role::Leader);
            let (leader, status) = leader?;
            Some((leader.clone(), status.term, status.voters))
        };
        let Some((leader, term, voters)) = leads(self.world) else {
            return Err(self.failure("there is no leader after the heal"));
        };
        if voters.len() < 3 {
            // With two voters, losing either loses the majority.
            return Ok(());
        }
        let blocked: Vec<&NodeName> =
            voters.iter().filter(|name| name.as_str() != leader).collect();
        let blocked = blocked[self.rng.below(blocked.len())].to_string();
        for other in self.all.iter().filter(|host| **host != blocked) {
            self.world.cut_one_way(other, &blocked);
        }
        self.world.run_for(INBOUND_BLOCK_TIME)?;
        self.world.heal();
        self.world.run_for(INBOUND_BLOCK_TIME)?;
        let now = leads(self.world).map(|(leader, term, _)| (leader, term));
        match now {
            Some(now) if now == (leader.clone(), term) => Ok(()),
            other => {
                let what = format!(
                    "{blocked} received nothing for {INBOUND_BLOCK_TIME:?}; {leader} led term \
                     {term} before, and then {other:?}"
                );
                Err(self.failure(&what))
            }
        }
    }

    fn tally(&mut self, terms: &BTreeMap<u64, String>) {
        let installed: u64 = self
            .all
            .iter()
            .filter_map(|host| self.status(host))
            .map(|status| status.snapshots_installed)
            .sum();
        let number = |count: usize| u64::try_from(count).expect("the count fits");
        let observations = Arc::clone(&self.observations);
        let observations = observations.lock();
        let (done, not_done, unknown) = observations.outcome_counts();
        self.world
            .tally("leaderships", number(terms.len()))
            .tally("snapshots at the end", installed)
            .tally("done", done)
            .tally("not done", not_done)
            .tally("unknown", unknown)
            .tally("grants", number(observations.grants.len()))
            .tally("fenced writes", number(observations.accepted.len()))
            .tally("numbers", number(observations.taken.len()))
            .tally("changes of members", observations.changes)
            .tally("transfers", observations.transfers);
    }
}

fn is_leader(role: Role) -> bool {
    matches!(role, Role::Leader | Role::LeaderWithoutQuorum)
}

fn status(world: &World, host: &str, group: &str) -> Option<GroupStatus> {
    let statuses = world.at(host, |node| node.raft().map(|raft| raft.statuses())).flatten()?;
    statuses.into_iter().find(|status| status.name == group)
}
