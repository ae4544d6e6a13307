//! Measures the optional services. Reads their cells directly, because an accessor would start a
//! deferred service.
#![cfg_attr(
    not(all(feature = "programs", feature = "coordination")),
    allow(unused, reason = "each feature uses a part of this file")
)]

use purlin_review::{GroupFacts, NodeFacts, ReplicaFacts};

use super::measure::{ITEMS_MAX, add_limit, keep_worst, millis, shortened};
use crate::Node;

/// The maximum number of Raft groups that one node reports.
const GROUPS_MAX: usize = 500;
/// The maximum number of supervised children whose status one node reads.
const CHILDREN_READ_MAX: usize = 20_000;

pub(super) fn measure(node: &Node, facts: &mut NodeFacts) {
    // A service that is not compiled or not started has none of these.
    facts.lost_messages = Some(Vec::new());
    facts.groups = Some(Vec::new());
    facts.replicas = Some(Vec::new());
    facts.unfenced_singletons = Some(Vec::new());
    facts.unfenced_writes = Some(0);
    facts.supervisors_without_policy = Some(Vec::new());
    facts.failing_children = Some(Vec::new());
    facts.unused = Some(Vec::new());
    facts.used = Some(Vec::new());
    facts.work = Some(purlin_review::WorkFacts::default());
    #[cfg(feature = "pubsub")]
    topics(node, facts);
    #[cfg(feature = "data")]
    replicas(node, facts);
    #[cfg(feature = "cache")]
    if node.inner.services.caches.get().is_some_and(|caches| !caches.stats().is_empty()) {
        add(&mut facts.used, "cache");
    }
    #[cfg(feature = "names")]
    names(node, facts);
    #[cfg(feature = "supervisor")]
    supervisors(node, facts);
    #[cfg(feature = "programs")]
    programs(node, facts);
    #[cfg(feature = "coordination")]
    coordination(node, facts);
    #[cfg(feature = "health")]
    verdicts(node, facts);
}

/// Adds `name` to a bounded list without duplicates.
fn add(list: &mut Option<Vec<String>>, name: &str) {
    let (list, name) = (list.get_or_insert_default(), shortened(name));
    if list.len() < ITEMS_MAX && !list.contains(&name) {
        list.push(name);
    }
}

#[cfg(feature = "pubsub")]
fn topics(node: &Node, facts: &mut NodeFacts) {
    let stats = node.pubsub().stats();
    if stats.published > 0 || stats.subscriptions > 0 {
        add(&mut facts.used, "pubsub");
    }
    let lost = facts.lost_messages.get_or_insert_default();
    for subscription in node.pubsub().subscriptions(usize::MAX) {
        let pattern = shortened(subscription.pattern.as_str());
        keep_worst(lost, (pattern, subscription.lagged), |item| item.1);
    }
}

#[cfg(feature = "data")]
fn replicas(node: &Node, facts: &mut NodeFacts) {
    let sets = node.inner.services.replica_sets.lock().clone();
    for status in sets.iter().map(|(set, _)| set.status()) {
        match (status.name, status.keys) {
            ("crdt" | "ephemeral", 1..) => add(&mut facts.used, "data"),
            ("flags", 1..) => add(&mut facts.used, "flags"),
            _ => {}
        }
        let mut replica = ReplicaFacts::default();
        replica.name = status.name.to_owned();
        replica.keys = status.keys as u64;
        replica.unpersisted = status.unpersisted;
        for lag in status.lag {
            keep_worst(&mut replica.lags, (lag.node.name.to_string(), lag.writes), |item| item.1);
        }
        facts.replicas.get_or_insert_default().push(replica);
    }
}

#[cfg(feature = "names")]
fn names(node: &Node, facts: &mut NodeFacts) {
    let Some(dist) = node.inner.services.names.get() else { return };
    let counts = [dist.registry().counts(), dist.groups().counts(), dist.presence().counts()];
    let own = counts.iter().flatten().filter(|(owner, _)| owner == node.id());
    let most = own.map(|(_, count)| *count).max().unwrap_or(0);
    add_limit(facts, "dist.entries_max", most, node.config().dist.entries_max);
    if dist.rows().status().keys > 0 {
        add(&mut facts.used, "names");
    }
}

#[cfg(feature = "supervisor")]
fn supervisors(node: &Node, facts: &mut NodeFacts) {
    use purlin_supervisor::{
        ChildStatus::{Blocked, NoNode, Quarantined},
        singleton::SINGLETONS,
        split::Policy,
    };

    let Some(supervisors) = node.inner.services.supervisors.get() else { return };
    for (name, _) in supervisors.singletons().iter().filter(|(_, is_fenced)| !is_fenced) {
        add(&mut facts.unfenced_singletons, name);
    }
    let names = supervisors.names();
    for name in &names {
        let Some(supervisor) = supervisors.get(name).ok().filter(|it| it.count() > 0) else {
            continue;
        };
        add(&mut facts.used, "supervisor");
        let children = supervisor.list("", None, CHILDREN_READ_MAX / names.len());
        // A node that only replicates the records has never configured the supervisor.
        let is_host = supervisor.counts().contains_key(node.id());
        if is_host && &**name != SINGLETONS && supervisor.split_config().policy == Policy::None {
            add(&mut facts.supervisors_without_policy, name);
        }
        let failing = facts.failing_children.get_or_insert_default();
        for listed in children {
            if matches!(listed.status, Quarantined { .. } | NoNode { .. } | Blocked { .. })
                && failing.len() < ITEMS_MAX
            {
                let child = format!("{name}/{}", listed.child.id);
                failing.push((shortened(&child), shortened(&listed.status.to_string())));
            }
        }
    }
}

#[cfg(feature = "programs")]
fn programs(node: &Node, facts: &mut NodeFacts) {
    let Some(programs) = node.inner.services.programs.get() else { return };
    let all = programs.list("", None, CHILDREN_READ_MAX);
    if !all.is_empty() {
        add(&mut facts.used, "programs");
    } else if node.config().exec.enabled {
        add(&mut facts.unused, "exec.enabled");
    }
    #[cfg(feature = "coordination")]
    let has_leases = node.leases().is_some();
    #[cfg(not(feature = "coordination"))]
    let has_leases = false;
    let singletons = all.iter().filter(|it| it.spec.as_ref().is_some_and(|spec| spec.singleton));
    if node.config().exec.enabled && !has_leases {
        singletons.for_each(|program| add(&mut facts.unfenced_singletons, &program.child.id));
    } else if singletons.count() == all.len() {
        // A program that runs under a lease needs no split policy.
        let supervisors = facts.supervisors_without_policy.get_or_insert_default();
        supervisors.retain(|name| name != purlin_programs::PROGRAMS);
    }
}

#[cfg(feature = "coordination")]
fn coordination(node: &Node, facts: &mut NodeFacts) {
    let Some((raft, main)) = node.raft().zip(node.coordination()) else { return };
    let config = &node.config().raft;
    facts.timeouts.election_min_ms = Some(millis(config.timing.election_min));
    facts.timeouts.election_max_ms = Some(millis(config.timing.election_max));
    facts.timeouts.singleton_lease_ms = Some(millis(config.singleton_lease));
    facts.unfenced_writes = node.coordinator().map(|coordinator| coordinator.write_counts().1);

    let group_count = raft.names().len();
    add_limit(facts, "raft.groups_max", group_count, config.groups_max);
    let (mut first, mut healthy) = (Vec::new(), Vec::new());
    let mut main_has_leader = false;
    for group in raft.statuses().into_iter().map(group_facts) {
        if group.name == main.name() {
            main_has_leader = group.leader.is_some();
            first.insert(0, group);
        } else if group.leader.is_none() || group.halted.is_some() || group.stopped.is_some() {
            first.push(group);
        } else {
            healthy.push(group);
        }
    }
    first.append(&mut healthy);
    first.truncate(GROUPS_MAX);
    facts.groups = Some(first);

    let is_written = main.stale(|machine| {
        machine.revision() > 0 || machine.last_token() > 0 || machine.sequences().next().is_some()
    });
    if group_count > 1 || is_written.is_ok_and(|read| read.into_inner()) {
        add(&mut facts.used, "coordination");
    } else if main_has_leader {
        // Without a leader, this member may not have applied its log yet.
        add(&mut facts.unused, "raft.voters");
    }
}

#[cfg(feature = "coordination")]
fn group_facts(status: purlin_consensus::GroupStatus) -> GroupFacts {
    use purlin_consensus::Role;

    let mut group = GroupFacts::default();
    group.stopped = status.health_problem().as_deref().map(shortened);
    group.halted = status.halted.map(|(index, message)| (shortened(&message), index));
    group.name = status.name;
    group.voters = status.voters.iter().map(ToString::to_string).collect();
    if !matches!(status.role, Role::Candidate | Role::LeaderWithoutQuorum) {
        group.leader = status.leader.map(|leader| leader.to_string());
    }
    group.committed = status.committed.unwrap_or(0);
    for follower in status.followers {
        keep_worst(&mut group.lags, (follower.node.to_string(), follower.lag), |item| item.1);
    }
    group
}

#[cfg(feature = "health")]
fn verdicts(node: &Node, facts: &mut NodeFacts) {
    if !node.health().is_enabled() {
        return;
    }
    let (now_ms, list) = (node.clock().wall().as_millis(), facts.verdicts.insert(Vec::new()));
    for verdict in node.health().verdicts() {
        let mut entry = purlin_review::VerdictFacts::default();
        entry.id = verdict.id.id().to_owned();
        entry.node = verdict.nodes.into_iter().next().unwrap_or_default();
        entry.subject = verdict.subject;
        entry.text = verdict.text;
        entry.for_ms = now_ms.saturating_sub(verdict.since_ms);
        if list.iter().filter(|other| other.id == entry.id).count() < ITEMS_MAX {
            list.push(entry);
        }
    }
}
