//! The alarms of Raft groups.
//!
//! Voters that are alive may still be unable to vote, for example after they lost their disks. A
//! group therefore counts as working only if a majority acknowledges its leader when asked.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::future::join_all;
use purlin_api::cluster::{AlarmReport, Severity};
use purlin_cluster::{swim::State, view::View};
use purlin_consensus::{GroupStatus, ManageError, Raft, Role};
use purlin_coordination::{CoordinationCapability, catalogue::MAIN};
use purlin_core::NodeName;
use purlin_handler::ClusterHost;
use purlin_host::{GroupMembers, node::config_of};
use purlin_net::policy::{Action, BuiltIn};

/// How long a group has to confirm its leader. This covers two elections at the default timing.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The maximum number of groups that one check asks to confirm their leader.
const GROUPS_ASKED_MAX: usize = 32;

/// Returns alarms for groups without a majority or a leader, for voters that are down, for failed links, and for
/// unfinished changes of members.
pub async fn group_alarms(node: &ClusterHost) -> Vec<AlarmReport> {
    let Some(raft) = node.service::<CoordinationCapability>().raft() else { return Vec::new() };
    let (statuses, voters) = (raft.statuses(), Box::pin(surveyed_voters(node, raft)).await);
    let (mut alarms, lost, unformed, changes, links) = tokio::join!(
        alarms_of(node, raft, &statuses, voters),
        Box::pin(lost_elsewhere(node, &statuses)),
        Box::pin(unformed(node, raft, &statuses)),
        Box::pin(crate::changes::alarms(node, &statuses)),
        Box::pin(failed_links(node))
    );
    alarms.extend(lost.into_iter().chain(changes).chain(links));
    // Another error describes a lost group better.
    if alarms.iter().all(|it| it.severity != Severity::Error) {
        alarms.extend(unformed);
    }
    alarms
}

async fn failed_links(node: &ClusterHost) -> Option<AlarmReport> {
    let mut links = node.service::<CoordinationCapability>().catalogue()?.failed_links().await;
    let [one, other] = links.pop_first()?;
    let more =
        if links.is_empty() { String::new() } else { format!(" (and {} more)", links.len()) };
    let text = format!(
        "the link between {one} and {other} has failed{more}, so neither end can use a group that the other leads: \
         open the cluster port in both directions"
    );
    Some(cluster_alarm("failed_link", Severity::Warning, text))
}

/// Reports a new group of jobs, events or tables that waits for a first voter which is not running.
async fn unformed(
    node: &ClusterHost,
    raft: &Raft,
    statuses: &[GroupStatus],
) -> Option<AlarmReport> {
    let (catalogue, view) =
        (node.service::<CoordinationCapability>().catalogue()?, node.cluster().view());
    let blank = statuses.iter().filter(|it| it.last.is_none()).map(|it| it.name.clone());
    let blank = Vec::from_iter(blank.filter(|it| catalogue.owner(it) == Some(GroupMembers::Main)));
    let is_down = |name: &NodeName| view.get(name).is_none_or(|it| !it.is_reachable());
    let mut replicas = raft.stored_replicas(&blank).into_iter();
    let (group, founder) =
        replicas.find_map(|(group, it)| Some((group, it.founders.into_iter().find(is_down)?)))?;
    raft.confirm_majority(&group, CONFIRM_TIMEOUT).await.err()?;
    let text = format!(
        "group {group} refuses writes, and its first voter {founder} is not running: if this lasts, start {founder}, \
         or see `purlin recover`"
    );
    Some(cluster_alarm("no_majority", Severity::Error, text))
}

/// Asks the members for the voters of `main`, if this node knows only the first ones, and misses a member.
async fn surveyed_voters(node: &ClusterHost, raft: &Raft) -> Option<BTreeSet<NodeName>> {
    let misses = node.cluster().view().members.iter().any(|it| !it.is_reachable());
    let is_member = raft.status_of(MAIN).is_some_and(|it| !it.voters.is_empty());
    let catalogue = node.service::<CoordinationCapability>().catalogue();
    let asked = catalogue.filter(|_| misses && !is_member)?.survey_of(None, vec![MAIN.to_owned()]);
    let survey = tokio::time::timeout(CONFIRM_TIMEOUT / 3, asked).await.ok()?;
    Some(survey.majorities(&BTreeSet::new()).pop()?.voters())
}

/// Reports the groups that this node does not run, and most of whose voters are down. Shards have their own alarm.
async fn lost_elsewhere(node: &ClusterHost, running: &[GroupStatus]) -> Vec<AlarmReport> {
    let Some(catalogue) = node.service::<CoordinationCapability>().catalogue() else {
        return Vec::new();
    };
    let view = node.cluster().view();
    let of_stores = || catalogue.groups_of(Some(GroupMembers::Main));
    let is_complete = view.members.iter().all(|it| it.is_reachable())
        && of_stores().iter().flat_map(|(_, voters)| voters).all(|it| view.get(it).is_some());
    // A node without a log does not keep its copy current.
    let read = || tokio::time::timeout(CONFIRM_TIMEOUT / 3, catalogue.read_now());
    if is_complete || !matches!(read().await, Ok(Ok(()))) {
        return Vec::new();
    }
    // A blank log lists no voters, so only the record shows that its group is lost.
    let running = running.iter().filter(|it| !it.voters.is_empty());
    let running = BTreeSet::from_iter(running.map(|it| it.name.as_str()));
    let (groups, mut lost) =
        ([catalogue.groups_of(None), of_stores()].concat(), BTreeMap::<_, Vec<_>>::new());
    for (group, voters) in groups.iter().filter(|(it, _)| !running.contains(it.as_str())) {
        // The record of a group that no program opens any more keeps its forgotten voters.
        let is_down = |voter: &NodeName| view.get(voter).is_some_and(|it| !it.is_reachable());
        let is_used = || match catalogue.owner(group) {
            Some(_) => catalogue.open_group(group),
            None => voters.iter().any(is_down),
        };
        if Voters::of(voters, &view).lack_majority(None) && is_used() {
            lost.entry(voters).or_default().push(group.as_str());
        }
    }
    let text = |(voters, names): (_, Vec<_>)| Voters::of(voters, &view).alarm_text(&names, false);
    lost.into_iter().map(|it| cluster_alarm("no_majority", Severity::Error, text(it))).collect()
}

/// Returns why this node is not ready: `main` has no majority, or a vote of this node is not restored or not configured.
///
/// Another group without a majority does not count, or one lost shard would stop all its members.
pub async fn unready_reason(node: &ClusterHost) -> Option<String> {
    let service = node.service::<CoordinationCapability>();
    let Some((raft, main)) = service.raft().zip(service.main()) else {
        return service.missing_raft(node).await;
    };
    let statuses = Vec::from_iter(main.status());
    let alarms = Box::pin(alarms_of(node, raft, &statuses, None)).await;
    match alarms.into_iter().find(|it| it.severity == Severity::Error) {
        Some(alarm) => Some(alarm.text),
        None => service.catalogue()?.unready_reason().await,
    }
}

/// Whether this node cannot reach a member that is alive. That member may lead any group.
#[must_use]
pub fn has_failed_link(node: &ClusterHost) -> bool {
    let catalogue = node.service::<CoordinationCapability>().catalogue();
    catalogue.is_some_and(|it| !it.missed_members().is_empty())
}

/// Whether this node misses a member, and gets no confirmation of a majority of `main` in `within`.
pub async fn is_cut_off(node: &ClusterHost, within: Duration) -> bool {
    let Some(raft) = node.service::<CoordinationCapability>().raft() else { return false };
    let misses = || {
        let view = node.cluster().view();
        view.members.iter().any(|it| matches!(it.state, State::Suspect | State::Down))
            || has_failed_link(node)
    };
    // A short check serves a refusal, which must stay cheap while all members are alive.
    (within >= CONFIRM_TIMEOUT || misses())
        && matches!(raft.confirm_majority(MAIN, within).await, Err(ManageError::NoQuorum(_)))
        && misses()
}

/// `voters` are those of `main`, for a node that is no member of it. They replace the configured ones.
async fn alarms_of(
    node: &ClusterHost,
    raft: &Raft,
    statuses: &[GroupStatus],
    voters: Option<BTreeSet<NodeName>>,
) -> Vec<AlarmReport> {
    let view = node.cluster().view();
    let main = node.service::<CoordinationCapability>().main().map(|group| group.name().to_owned());
    let main = main.as_deref();
    let configured = &voters
        .unwrap_or_else(|| config_of::<CoordinationCapability>(&node.settings()).voters.clone());
    let mut lost: BTreeMap<&BTreeSet<NodeName>, Vec<&str>> = BTreeMap::new();
    let mut others = Vec::new();
    for (group, names) in similar_groups(statuses, main, configured) {
        let has_leader = group.has_log.then_some(group.leader.is_some());
        let is_lost = !group.voters.is_empty()
            && Voters::of(group.voters, &view).lack_majority(has_leader)
            && (group.has_log || !crate::removal::successors_may_have_majority(configured, &view));
        // The autopilot or a recovery may have replaced founders that are still listed as down.
        let may_have_moved = is_lost
            && !group.has_log
            && view.alive().any(|it| it.id != view.me && !configured.contains(it.name()));
        let is_lost = is_lost
            && !(may_have_moved
                && raft.confirm_majority(names[0], CONFIRM_TIMEOUT / 3).await.is_ok());
        match is_lost {
            true => lost.entry(group.voters).or_default().extend(names),
            false => others.push((group, names)),
        }
    }
    let coordinates = |names: &[&str]| main.is_some_and(|main| names.contains(&main));
    let mut alarms = down_voters(&others, &view);
    alarms.extend(lost.iter().map(|(voters, names)| {
        let text = Voters::of(voters, &view).alarm_text(names, coordinates(names));
        cluster_alarm("no_majority", Severity::Error, text)
    }));
    // The member policy may keep this node out of all groups, which says nothing about them.
    let may_ask =
        node.transport().authorizer().allows(&node.id().name, Action::Use(BuiltIn::Coordination));
    // An application's group without voters is still being created.
    others.retain(|(group, _)| may_ask && !group.voters.is_empty());
    others.sort_by_key(|(group, names)| (!coordinates(names), group.leader.is_some()));
    others.truncate(GROUPS_ASKED_MAX);
    let checks = others.iter().map(|(_, names)| raft.confirm_writable(names[0], CONFIRM_TIMEOUT));
    let results = join_all(checks).await;
    let failed = others.iter().zip(results);
    let failed = failed.filter(|(_, result)| matches!(result, Err(ManageError::NoQuorum(_))));
    let failed = Vec::from_iter(failed.map(|(it, _)| it));
    let unconfirmed: Vec<&str> = failed.iter().flat_map(|(_, names)| names).copied().collect();
    if let Some((group, names)) = failed.first() {
        let text = format!(
            "no majority acknowledges a leader{}, so {}: a voter that never started, lost its disk, \
             cannot write to it or cannot reach the others does not count; if only this node reports that, it cannot \
             reach the leader; if most voters have lost their disks, see `purlin recover`",
            Box::pin(missing_voters(node, names[0], group.voters)).await,
            refused_writes(&unconfirmed, coordinates(&unconfirmed))
        );
        alarms.push(cluster_alarm("no_majority", Severity::Error, text));
    }
    let reported = lost.into_values().flatten().chain(unconfirmed).collect();
    alarms.extend(leaderless(node, &raft.statuses(), &reported));
    alarms
}

/// Names the `voters` of `group` that do not reply, or have lost a log that others still have.
async fn missing_voters(node: &ClusterHost, group: &str, voters: &BTreeSet<NodeName>) -> String {
    let Some(catalogue) = node.service::<CoordinationCapability>().catalogue() else {
        return String::new();
    };
    let asked = catalogue.survey_of(Some(voters.clone()), vec![group.to_owned()]);
    // A readiness probe waits for this too.
    let Ok(survey) = tokio::time::timeout(CONFIRM_TIMEOUT / 3, asked).await else {
        return String::new();
    };
    let votes = |voter: &NodeName| {
        survey.replicas.get(voter).map(|it| it.get(group).is_some_and(|it| it.votes))
    };
    let has_formed = voters.iter().any(|voter| votes(voter) == Some(true));
    let is_missing = |voter: &&NodeName| match votes(voter) {
        Some(votes) => has_formed && !votes,
        None => !survey.without_method.contains(*voter),
    };
    match Vec::from_iter(voters.iter().filter(is_missing).map(NodeName::as_str)).join(", ") {
        names if names.is_empty() => names,
        names => format!(" (missing: {names})"),
    }
}

/// Whether a verdict already reports the elections of `group`.
#[cfg(feature = "health")]
fn has_repeated_elections(node: &ClusterHost, group: &str) -> bool {
    let verdicts = node.service::<purlin_health::HealthCapability>().verdicts();
    verdicts
        .iter()
        .any(|it| it.id == purlin_health::Detector::RepeatedElections && it.subject == group)
}

#[cfg(not(feature = "health"))]
fn has_repeated_elections(_: &ClusterHost, _: &str) -> bool {
    false
}

/// The membership states of a group's voters in this node's view.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Voters {
    all: BTreeSet<NodeName>,
    alive: BTreeSet<NodeName>,
    /// The number of voters that are alive or suspect.
    possible: usize,
}

impl Voters {
    fn of(all: &BTreeSet<NodeName>, view: &View) -> Self {
        let state = |name: &NodeName| view.get(name).map(|member| member.state);
        let alive = all.iter().filter(|name| state(name) == Some(State::Alive)).cloned().collect();
        let possible = all
            .iter()
            .filter(|name| matches!(state(name), Some(State::Alive | State::Suspect)))
            .count();
        Self { all: all.clone(), alive, possible }
    }

    fn quorum(&self) -> usize {
        self.all.len() / 2 + 1
    }

    /// Whether a group with these voters has lost its majority. `has_leader` is `None` if this node
    /// is not a member of the group.
    fn lack_majority(&self, has_leader: Option<bool>) -> bool {
        // A suspect may only be slow. It counts as missing only if the group also has no leader.
        self.possible < self.quorum()
            || (has_leader == Some(false) && self.alive.len() < self.quorum())
    }

    /// Builds the alarm text for the groups in `names`, which all have these voters.
    fn alarm_text(&self, names: &[&str], keeps_coordination: bool) -> String {
        let missing: Vec<&str> = self.all.difference(&self.alive).map(NodeName::as_str).collect();
        let effect = refused_writes(names, keeps_coordination);
        let wanted = self.quorum().saturating_sub(self.alive.len());
        format!(
            "no majority: {} of {} voters reachable (missing: {}), so {effect} until {wanted} more {} back",
            self.alive.len(),
            self.all.len(),
            missing.join(", "),
            if wanted == 1 { "is" } else { "are" },
        )
    }
}

/// Says which writes fail while the groups in `names` cannot commit.
fn refused_writes(names: &[&str], keeps_coordination: bool) -> String {
    match (keeps_coordination, names) {
        (true, [_]) => "keys, locks, elections and leases refuse writes".to_owned(),
        (true, [_, _]) => {
            "keys, locks, elections, leases and 1 more group refuse writes".to_owned()
        }
        (true, _) => format!(
            "keys, locks, elections, leases and {} more groups refuse writes",
            names.len() - 1
        ),
        (false, [name]) => format!("group {name} refuses writes"),
        (false, _) => format!("group {} and {} more refuse writes", names[0], names.len() - 1),
    }
}

/// Names the first of the groups in `names`, and counts the rest.
pub(crate) fn groups_label(names: &[&str]) -> String {
    match names {
        [name] => format!("group {name}"),
        _ => format!("group {} and {} more", names[0], names.len() - 1),
    }
}

pub(crate) fn cluster_alarm(code: &str, severity: Severity, text: String) -> AlarmReport {
    AlarmReport { code: code.to_owned(), severity, text, node: None }
}

/// What this node knows about a group without asking other nodes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Group<'a> {
    voters: &'a BTreeSet<NodeName>,
    leader: Option<&'a NodeName>,
    /// Whether this node has a log of the group. If not, `voters` are only the configured ones.
    has_log: bool,
}

fn leader_of(status: &GroupStatus) -> Option<&NodeName> {
    let has_failed = matches!(status.role, Role::Candidate | Role::LeaderWithoutQuorum);
    status.leader.as_ref().filter(|_| !has_failed)
}

/// Lists the names of the groups by their voters and leader, so that one group can be asked for
/// many. The coordination group `main` is first in its list, even if this node is not a member.
fn similar_groups<'a>(
    statuses: &'a [GroupStatus],
    main: Option<&'a str>,
    configured: &'a BTreeSet<NodeName>,
) -> BTreeMap<Group<'a>, Vec<&'a str>> {
    let of = |status: &'a GroupStatus| Group {
        voters: &status.voters,
        leader: leader_of(status),
        has_log: !status.voters.is_empty(),
    };
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    if let Some(main) = main {
        let own = statuses.iter().find(|it| it.name == main).map(of).filter(|it| it.has_log);
        let group = own.unwrap_or(Group { voters: configured, leader: None, has_log: false });
        groups.insert(group, vec![main]);
    }
    for status in statuses.iter().filter(|it| Some(it.name.as_str()) != main) {
        groups.entry(of(status)).or_default().push(status.name.as_str());
    }
    groups
}

/// Returns one alarm for each voter of `groups` that is down or has left.
fn down_voters(groups: &[(Group<'_>, Vec<&str>)], view: &View) -> Vec<AlarmReport> {
    let mut down: BTreeMap<&NodeName, (Vec<&str>, bool)> = BTreeMap::new();
    for (group, names) in groups {
        let voters = Voters::of(group.voters, view);
        // A configured voter that is not listed may have been replaced.
        let is_down =
            |name: &&NodeName| view.get(name).map_or(group.has_log, |it| !it.is_reachable());
        for voter in group.voters.iter().filter(is_down) {
            let (affected, is_bare) = down.entry(voter).or_default();
            affected.extend(names);
            *is_bare |= voters.possible <= voters.quorum();
        }
    }
    let alarm = |(voter, (names, is_bare)): (&NodeName, (Vec<&str>, bool))| {
        let effect = match is_bare {
            true => "the loss of one more voter stops writes",
            false => "fewer failures are tolerated",
        };
        let text = format!(
            "a voter of {} is not running, so {effect}: start it, or run `purlin forget {voter}`",
            groups_label(&names)
        );
        let node = Some(voter.to_string());
        AlarmReport { node, ..cluster_alarm("voter_down", Severity::Warning, text) }
    };
    down.into_iter().map(alarm).collect()
}

/// Returns an alarm for the groups that have no leader and no other alarm.
fn leaderless(
    node: &ClusterHost,
    statuses: &[GroupStatus],
    reported: &BTreeSet<&str>,
) -> Option<AlarmReport> {
    let names = statuses.iter().filter(|it| leader_of(it).is_none()).map(|it| it.name.as_str());
    let names: Vec<_> =
        names.filter(|it| !reported.contains(it) && !has_repeated_elections(node, it)).collect();
    (!names.is_empty()).then(|| {
        let verb = if names.len() == 1 { "has" } else { "have" };
        let mut text = format!("{} {verb} no leader: an election is under way", groups_label(&names));
        if statuses.iter().any(|it| it.last.is_none() && names.contains(&it.name.as_str())) {
            text += ", or a new group waits for all its first voters; if one is lost, see `purlin recover`";
        }
        cluster_alarm("no_leader", Severity::Warning, text)
    })
}

/// Returns the text of the alarm `other_history` if `raft`, which runs on `me`, has a refused log.
#[must_use]
pub fn foreign_logs(me: &NodeName, raft: &Raft) -> Option<String> {
    let groups = raft.foreign_groups();
    let names: Vec<&str> = groups.iter().map(AsRef::as_ref).collect();
    (!names.is_empty()).then(|| {
        format!(
            "the log of {} on {me} is not part of the leader's history and serves no reads: \
             stop {me}, move its data directory aside to keep that data, and start it again",
            groups_label(&names)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn voters(all: &[&str], alive: &[&str], suspect: usize) -> Voters {
        let names = |names: &[&str]| names.iter().map(|name| name.parse().unwrap()).collect();
        Voters { all: names(all), alive: names(alive), possible: alive.len() + suspect }
    }

    #[test]
    fn a_majority_is_lost_when_too_few_voters_may_still_answer() {
        assert!(voters(&["n1", "n2", "n3"], &["n1"], 0).lack_majority(Some(true)));
        assert!(!voters(&["n1", "n2", "n3"], &["n1", "n2"], 0).lack_majority(Some(true)));
    }

    #[test]
    fn suspects_count_against_the_majority_only_without_a_leader() {
        let two_suspects = voters(&["n1", "n2", "n3"], &["n1"], 2);
        assert!(!two_suspects.lack_majority(Some(true)));
        assert!(two_suspects.lack_majority(Some(false)));
        assert!(!two_suspects.lack_majority(None));
    }

    #[test]
    fn the_no_majority_alarm_explains_the_outage() {
        let text = voters(&["n1", "n2", "n3"], &["n1"], 0).alarm_text(&["main"], true);
        assert_eq!(
            text,
            "no majority: 1 of 3 voters reachable (missing: n2, n3), so keys, locks, elections and leases \
             refuse writes until 1 more is back"
        );
    }
}
