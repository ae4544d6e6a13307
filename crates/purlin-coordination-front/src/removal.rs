//! Removes a member from its Raft groups and gives its votes to other nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use purlin_api::{
    cluster::RetireReport,
    raft::{RaftGroupReport, RaftNodeReport},
};
use purlin_cluster::{View, swim::State};
use purlin_consensus::{ManageError, Raft, node::Replica, placement};
use purlin_coordination::{
    CoordinationCapability,
    catalogue::{Catalogue, MAIN, Majority, Mark, Wanted},
};
use purlin_core::{NodeName, Outcome};
use purlin_handler::ClusterHost;
use purlin_host::GroupMembers;
use purlin_shards::ShardsCapability;
use tokio::time::{Instant, sleep};

use crate::{groups, liveness};

/// How long a group may lack a leader, or keep failing, before the removal gives up.
const RETRY_FOR: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const NO_MAJORITY: &str = Raft::NO_MAJORITY;
/// How long the planners avoid a node that is being removed, unless it starts again.
const REMOVAL_MARK_FOR: Duration = Duration::from_secs(24 * 3_600);
/// The timeout of one membership change. A new voter may need a snapshot first.
const CHANGE_WITHIN: Duration = Duration::from_secs(60);

/// Returns the most recent status of every group that has the member `name`.
pub async fn groups_of(node: &ClusterHost, name: &NodeName) -> Vec<RaftGroupReport> {
    latest_groups(groups::everywhere(node).await, name)
}

/// Picks the most recent status of each group in `nodes`, and keeps those with the member `name`.
pub(crate) fn latest_groups(nodes: Vec<RaftNodeReport>, name: &NodeName) -> Vec<RaftGroupReport> {
    let mut reports: Vec<_> = nodes.into_iter().flat_map(|node| node.groups).collect();
    reports.sort_by_key(|report| (report.role == "leader", report.term, report.last_index));
    let latest: BTreeMap<_, _> = reports.into_iter().map(|it| (it.name.clone(), it)).collect();
    let has_member = |group: &RaftGroupReport| {
        group.voters.iter().chain(&group.learners).any(|member| member == name.as_str())
    };
    latest.into_values().filter(has_member).collect()
}

/// Removes `name` from every group that this node uses. An error comes with the outcome of the
/// whole removal, which is unknown if any group may have changed.
///
/// The removal is recorded first, so that no planner gives the node another replica. With
/// `only_if_down`, or if this node lists `name` as down, it is refused while `name` runs.
pub(crate) async fn retire(
    node: &ClusterHost,
    name: &NodeName,
    only_if_down: bool,
) -> Result<RetireReport, (ManageError, Outcome)> {
    let Some(catalogue) = node.service::<CoordinationCapability>().catalogue() else {
        return remove_from_all(node, name, false).await;
    };
    let only_if_down =
        only_if_down || node.cluster().view().get(name).is_none_or(|it| !it.is_reachable());
    if !only_if_down && let Some(why) = Box::pin(unmovable_vote(node, catalogue, name)).await {
        return Err((ManageError::Refused(why), Outcome::NotDone));
    }
    // Without a majority of `main` no planner works, and the removal reports that itself.
    let is_marked = catalogue.mark(name, Mark::Removal, REMOVAL_MARK_FOR).await.is_ok();
    let removal = async {
        let mut has_moved = false;
        // Each removal of a gateway reaches a gateway, because only gateways run the group `purlin.cells`.
        if let Some(global) = catalogue.global() {
            if only_if_down {
                confirm_down(node, name).await.map_err(|error| (error, Outcome::NotDone))?;
            }
            has_moved = global.retire(name).await.map_err(|it| (it.clone(), it.outcome()))?;
        }
        let removed = remove_from_all(node, name, only_if_down).await;
        removed
            .map_err(|(error, outcome)| (error, if has_moved { Outcome::Unknown } else { outcome }))
    };
    let result = Box::pin(removal).await;
    let is_cancelled = match &result {
        // A mark that timed out may have been stored since.
        Err((error, _)) if *error == not_down(name) => true,
        Err((_, outcome)) => is_marked && *outcome == Outcome::NotDone,
        Ok(_) => false,
    };
    if is_cancelled {
        drop(catalogue.unmark(name, Mark::Removal).await);
    } else if !is_marked && result.is_ok() {
        drop(catalogue.mark(name, Mark::Removal, REMOVAL_MARK_FOR).await);
    }
    if result.as_ref().is_ok_and(|it| it.remaining.is_empty()) {
        // If this fails, the hold expires.
        drop(catalogue.unmark(name, Mark::Stop).await);
    }
    result
}

/// Refuses if `name` replies, or if another member keeps reaching it.
async fn confirm_down(node: &ClusterHost, name: &NodeName) -> Result<(), ManageError> {
    let Some(catalogue) = node.service::<CoordinationCapability>().catalogue() else {
        return Ok(());
    };
    let deadline = Instant::now() + liveness::NOTICED_WITHIN;
    loop {
        let survey = catalogue.survey_of(None, vec![MAIN.to_owned()]).await;
        match (survey.has_reply(name), liveness::is_reached_elsewhere(node, &survey, name)) {
            (false, false) => return Ok(()),
            (false, true) if Instant::now() < deadline => sleep(liveness::SURVEY_PAUSE).await,
            _ => return Err(not_down(name)),
        }
    }
}

fn not_down(name: &NodeName) -> ManageError {
    ManageError::Refused(format!(
        "{name} is running, although this node has listed it as down: check the network, or remove it with \
         `purlin drain {name} --remove`"
    ))
}

/// Explains why the running node `name` must stay, if a group needs a vote that the removal cannot move. That group
/// is not open, or is a user's and runs only on nodes without the HTTP API.
async fn unmovable_vote(
    node: &ClusterHost,
    catalogue: &Catalogue,
    name: &NodeName,
) -> Option<String> {
    let (survey, movable) = tokio::join!(catalogue.complete_survey(), groups_of(node, name));
    survey.replicas.get(name)?;
    let mut groups = survey.majorities(&BTreeSet::new());
    groups.retain(|it| it.has_voter(name) && movable.iter().all(|other| other.name != it.group));
    groups.retain(|it| it.tolerates(&[name.clone()].into()).is_none());
    for Majority { group, .. } in &groups {
        if catalogue.owner(group) == Some(GroupMembers::Balancer)
            && survey.replicas[name].get(group).is_some_and(|it| !it.is_open && !it.is_damaged)
            && node.service::<ShardsCapability>().shards().has_group(group).await
        {
            return Some(format!(
                "{name} has not opened its copy of group {group} yet: repeat the command"
            ));
        }
    }
    let group =
        groups.iter().find(|it| it.group != MAIN && catalogue.owner(&it.group).is_none())?;
    Some(format!(
        "group {} would have no majority without {name}, and no node with the HTTP API has opened it: let your program \
         open it, or change its members; to give it up, stop {name} and run `purlin forget {name}`",
        group.group
    ))
}

/// Lets the planner give the vote of `removed` in `group` to another node, if none could take it now. Without
/// the autopilot, it does so only if the cluster has such a node, which may just have been slow. The gateways'
/// group always grows again, because only the configured gateways open it.
async fn restore_size_later(
    node: &ClusterHost,
    removed: &NodeName,
    group: &str,
    voters: &BTreeSet<NodeName>,
) {
    let Some(catalogue) = node.service::<CoordinationCapability>().catalogue() else { return };
    let is_managed =
        catalogue.autopilot().is_some_and(|it| group == MAIN || it.groups.contains(group))
            || catalogue.owner(group) == Some(GroupMembers::Operator);
    let view = node.cluster().view();
    let mut others = view.members.iter().filter(|it| it.state != State::Left).map(|it| it.name());
    let has_spare = (group == MAIN || catalogue.owner(group).is_none())
        && others.any(|it| it != removed && !voters.contains(it));
    if !(is_managed || has_spare) || !needs_successor(voters) {
        return;
    }
    let wanted = Wanted::growing((voters.len() | 1).max(3), voters.clone());
    if let Err(error) = catalogue.set_wanted(vec![(group.to_owned(), Some(wanted))]).await {
        tracing::warn!(group, %error, "a group stays smaller after a removal: use `purlin raft members`");
    }
}

/// The members that could take no vote at some time during a removal. One of them may be the replacement, so a group waits
/// for them before it shrinks.
#[derive(Default)]
struct UnavailableMembers {
    names: BTreeSet<NodeName>,
    until: Option<Instant>,
}

impl UnavailableMembers {
    fn add(&mut self, view: &View, removed: &NodeName) {
        let down = view.members.iter().filter(|it| it.state != State::Left && !it.is_placeable());
        self.names.extend(down.map(|it| it.name()).filter(|it| *it != removed).cloned());
    }

    /// Whether a group with the voters `staying` still waits. All groups together wait for `RETRY_FOR`.
    fn should_wait(&mut self, staying: &BTreeSet<NodeName>) -> bool {
        needs_successor(staying)
            && !self.names.is_subset(staying)
            && Instant::now() < *self.until.get_or_insert_with(|| Instant::now() + RETRY_FOR)
    }
}

/// With `only_if_down`, each round first asks whether `name` is really down.
async fn remove_from_all(
    node: &ClusterHost,
    name: &NodeName,
    only_if_down: bool,
) -> Result<RetireReport, (ManageError, Outcome)> {
    let (mut report, mut outcome) = (RetireReport::default(), Outcome::NotDone);
    wait_for_suspects(node).await;
    let (mut deadline, mut unavailable) =
        (Instant::now() + RETRY_FOR, UnavailableMembers::default());
    loop {
        let nodes = groups::everywhere(node).await;
        if is_report_missing(node, &nodes, name) {
            if Instant::now() >= deadline {
                let reason = format!("{name} is not down but did not report its groups: try again");
                return Err((ManageError::Refused(reason), outcome));
            }
            sleep(RETRY_INTERVAL).await;
            continue;
        }
        let (mut failure, mut has_changed, mut must_repeat) = (None, false, false);
        let groups = latest_groups(nodes, name);
        if only_if_down && !groups.is_empty() {
            Box::pin(confirm_down(node, name)).await.map_err(|error| (error, outcome))?;
        }
        for group in groups {
            let Some(leader) = group.leader.clone().filter(|_| group.role == "leader") else {
                failure = Some(ManageError::NoQuorum(group.name));
                continue;
            };
            let Some(raft) = node
                .service::<CoordinationCapability>()
                .raft()
                .filter(|raft| raft.names().contains(&group.name))
            else {
                report.remaining.insert(group.name, leader);
                continue;
            };
            match remove_from_group(node, raft, &group, name, &mut unavailable).await {
                Ok(None) => (must_repeat, deadline) = (true, Instant::now() + RETRY_FOR),
                Ok(Some(voters)) => {
                    // Store the size now: a later group may fail, and a repeated removal skips this one.
                    Box::pin(restore_size_later(node, name, &group.name, &voters)).await;
                    (outcome, has_changed) = (Outcome::Unknown, true);
                    if !report.voters.contains_key(&group.name) {
                        deadline = Instant::now() + RETRY_FOR;
                    }
                    report
                        .voters
                        .insert(group.name, voters.iter().map(|it| it.to_string()).collect());
                }
                Err(error) => {
                    if error.outcome() == Outcome::Unknown {
                        outcome = Outcome::Unknown;
                    }
                    // A planner may be changing the same group.
                    let is_busy = group.changing || group.name.starts_with(Raft::PLACED_PREFIX);
                    let may_pass = match &error {
                        ManageError::Refused(why) => {
                            why == Raft::MEMBERS_CHANGED || (is_busy && !why.contains(NO_MAJORITY))
                        }
                        _ => false,
                    };
                    if may_pass && Instant::now() < deadline {
                        must_repeat = true;
                    } else {
                        failure = Some(error);
                    }
                }
            }
        }
        match failure {
            // A step that a planner began before the mark may have added the node again.
            None if must_repeat || (has_changed && Instant::now() < deadline) => {
                sleep(RETRY_INTERVAL).await
            }
            None => return Ok(report),
            Some(error @ ManageError::Refused(_)) => return Err((error, outcome)),
            Some(error) if Instant::now() >= deadline => return Err((error, outcome)),
            Some(_) => sleep(RETRY_INTERVAL).await,
        }
    }
}

/// Whether a group may have a majority because other nodes replaced its forgotten `founders`. A node
/// outside the group knows only the founders, from `raft.voters`.
pub(crate) fn successors_may_have_majority(founders: &BTreeSet<NodeName>, view: &View) -> bool {
    let forgotten = founders.iter().filter(|name| view.get(name).is_none()).count();
    let reachable = view.members.iter().filter(|it| it.is_reachable() && it.id != view.me);
    let (original, others): (Vec<_>, Vec<_>) =
        reachable.partition(|it| founders.contains(it.name()));
    original.len() + others.len().min(forgotten) > founders.len() / 2
}

/// Whether `name` is running but has not reported its groups. It may hold the only copy of a group.
fn is_report_missing(node: &ClusterHost, nodes: &[RaftNodeReport], name: &NodeName) -> bool {
    let view = node.cluster().view();
    // A node without the HTTP API never reports its groups.
    let can_report =
        view.get(name).is_some_and(|it| it.is_reachable() && it.meta.http_addr.is_some());
    can_report && !nodes.iter().any(|it| it.node == name.as_str() && it.problem.is_none())
}

/// Waits briefly until no member is suspect, so that a slow node is not passed over as a successor.
async fn wait_for_suspects(node: &ClusterHost) {
    let (cluster, deadline) = (node.cluster(), Instant::now() + RETRY_FOR);
    let has_suspects = || cluster.view().members.iter().any(|it| it.state == State::Suspect);
    while has_suspects() && Instant::now() < deadline {
        sleep(RETRY_INTERVAL).await;
    }
}

/// Removes `name` from one group and returns the new voters, or `None` if the group waits for a successor.
async fn remove_from_group(
    node: &ClusterHost,
    raft: &Raft,
    group: &RaftGroupReport,
    name: &NodeName,
    unavailable: &mut UnavailableMembers,
) -> Result<Option<BTreeSet<NodeName>>, ManageError> {
    let parse = |names: &[String]| {
        BTreeSet::from_iter(names.iter().filter_map(|it| NodeName::recorded(it).ok()))
    };
    let before =
        placement::Members { voters: parse(&group.voters), learners: parse(&group.learners) };
    let removed = BTreeSet::from([name.clone()]);
    let (staying, learners) = (&before.voters - &removed, &before.learners - &removed);
    let view = node.cluster().view();
    unavailable.add(&view, name);
    let available = view.members.iter().filter(|it| it.is_placeable() && it.name() != name);
    let mut available: BTreeSet<_> = available.map(|member| member.name().clone()).collect();
    if let Some(catalogue) = node.service::<CoordinationCapability>().catalogue() {
        let marks = catalogue.known_marks(RETRY_INTERVAL * 10).await;
        available.retain(|it| !marks.contains_key(&(it.clone(), Mark::Stop)));
        available
            .retain(|it| staying.contains(it) || !marks.contains_key(&(it.clone(), Mark::Removal)));
        if needs_successor(&staying) && !available.is_subset(&staying) {
            let placed_as = if is_on_all_voters(node, &group.name) { MAIN } else { &group.name };
            let disks = catalogue.disks(placed_as, None).await;
            available.retain(|it| staying.contains(it) || disks.refusal(it).is_none());
        }
        // A down node has no vote to lose, so its removal cannot make the group worse.
        if view.get(name).is_some_and(|it| it.is_reachable()) {
            let asked = catalogue.survey_of(Some(&staying & &available), vec![group.name.clone()]);
            let logs = asked.await.replicas;
            available.retain(|it| {
                !logs.get(it).and_then(|it| it.get(&group.name)).is_some_and(Replica::cannot_vote)
            });
        }
    }
    let zones = placement::zones(&view, staying.union(&available));
    let votes = staying.len() < group.voters.len();
    let choices = match votes {
        true => voter_choices(&staying, &learners, &available, &zones),
        false => vec![staying.clone()],
    };
    if !choices.is_empty()
        && group.leader.as_deref() == Some(name.as_str())
        && !staying.is_disjoint(&available)
    {
        // A refusal after the transfer would leave the group with a leader that lacks links.
        check_any_has_majority(node, &group.name, &choices).await?;
        transfer_to_one_of(node, raft, (&group.name, &before.voters), &staying & &available)
            .await?;
    }
    let mut refusal = ManageError::Refused(format!(
        "group {} {NO_MAJORITY} without {name}: add a node with enough disk space, or forget its down voters first, or repair their full or damaged disks, or wait until a hold has ended",
        group.name
    ));
    for voters in choices {
        unavailable.add(&node.cluster().view(), name);
        if votes && voters == staying && unavailable.should_wait(&staying) {
            return Ok(None);
        }
        let learners = learners.difference(&voters).cloned().collect();
        match raft
            .replace_members(&group.name, Some(before.clone()), &voters, &learners, CHANGE_WITHIN)
            .await
        {
            Err(ManageError::Refused(why)) if why == Raft::MEMBERS_CHANGED => {
                return Err(ManageError::Refused(why));
            }
            // The successor may not use this group.
            Err(error @ ManageError::Refused(_)) => {
                refusal = error;
                if is_on_all_voters(node, &group.name) {
                    unavailable.names.extend(&voters - &staying);
                }
            }
            result => return result.map(|()| Some(voters)),
        }
    }
    Err(refusal)
}

/// Transfers the leadership of `group` to the first of `successors` that would keep it. If there is none, the leader
/// must remove itself.
async fn transfer_to_one_of(
    node: &ClusterHost,
    raft: &Raft,
    (group, voters): (&str, &BTreeSet<NodeName>),
    mut successors: BTreeSet<NodeName>,
) -> Result<(), ManageError> {
    if let Some(catalogue) = node.service::<CoordinationCapability>().catalogue() {
        successors = &successors - &catalogue.unfit_leaders(group, voters).await;
    }
    let Some(successor) = successors.first() else { return Ok(()) };
    match raft.transfer(group, successor, RETRY_FOR).await {
        // Another removal has taken that vote. The change of the members reports it.
        Err(ManageError::Refused(why)) if why.ends_with(Raft::NO_VOTER) => Ok(()),
        result => result,
    }
}

/// Refuses with the reason of the last of `choices`, unless one of them would have a majority.
async fn check_any_has_majority(
    node: &ClusterHost,
    group: &str,
    choices: &[BTreeSet<NodeName>],
) -> Result<(), ManageError> {
    let Some(catalogue) = node.service::<CoordinationCapability>().catalogue() else {
        return Ok(());
    };
    let mut result = Ok(());
    for voters in choices {
        match catalogue.voters_refusal(group, voters, None, RETRY_FOR).await {
            Some(why) => result = Err(ManageError::Refused(why)),
            None => return Ok(()),
        }
    }
    result
}

/// Whether each voter of `main` is expected to run `group`, so that a refusal suggests a fault.
fn is_on_all_voters(node: &ClusterHost, group: &str) -> bool {
    let catalogue = node.service::<CoordinationCapability>().catalogue();
    group == MAIN || catalogue.is_some_and(|it| it.owner(group) == Some(GroupMembers::Main))
}

/// A fourth or sixth voter would not let the group survive more failures.
fn needs_successor(staying: &BTreeSet<NodeName>) -> bool {
    staying.len() < 3 || staying.len().is_multiple_of(2)
}

/// Lists the voter sets that could follow the removal of a voter, best first. Each has a majority
/// of `available` nodes. Successors from zones with few voters come first, then learners.
fn voter_choices(
    staying: &BTreeSet<NodeName>,
    learners: &BTreeSet<NodeName>,
    available: &BTreeSet<NodeName>,
    zones: &BTreeMap<NodeName, String>,
) -> Vec<BTreeSet<NodeName>> {
    let mut successors: Vec<_> =
        available.difference(staying).filter(|_| needs_successor(staying)).collect();
    successors.sort_by_key(|node| {
        let same_zone = staying.iter().filter(|voter| zones.get(*voter) == zones.get(*node));
        (same_zone.count(), !learners.contains(*node))
    });
    successors
        .into_iter()
        .map(|successor| staying.iter().chain([successor]).cloned().collect())
        .chain([staying.clone()])
        .filter(|voters| voters.intersection(available).count() > voters.len() / 2)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(text: &str) -> BTreeSet<NodeName> {
        text.split_whitespace().map(|name| name.parse().unwrap()).collect()
    }

    /// The first letter of a name is its zone.
    fn choices(staying: &str, available: &str) -> Vec<BTreeSet<NodeName>> {
        let zone = |name: NodeName| (name.clone(), name.as_str()[..1].to_owned());
        let zones = names(available).into_iter().map(zone).collect();
        voter_choices(&names(staying), &names(""), &names(available), &zones)
    }

    #[test]
    fn a_successor_from_a_zone_without_voters_is_preferred() {
        assert_eq!(choices("a1 b1", "a1 a2 b1 c1"), ["a1 b1 c1", "a1 b1 a2", "a1 b1"].map(names));
    }

    #[test]
    fn a_listed_log_without_a_vote_cannot_vote_but_one_that_is_being_added_may() {
        let voters = vec![vec![("a1".parse().unwrap(), 7, true)]];
        let replica =
            |log, votes| Replica { log, votes, voters: voters.clone(), ..Replica::default() };
        let logs = [replica(7, false), replica(7, true), replica(8, false)];
        assert_eq!(logs.each_ref().map(Replica::cannot_vote), [true, false, false]);
    }

    #[test]
    fn a_fourth_voter_gets_no_successor() {
        assert_eq!(choices("a1 b1 c1", "a1 b1 c1 d1"), [names("a1 b1 c1")]);
    }

    #[test]
    fn voters_without_an_available_majority_are_never_chosen() {
        assert_eq!(choices("a1 b1", "a1 c1"), [names("a1 b1 c1")]);
        assert_eq!(choices("a1 b1", "a1"), []);
        assert_eq!(choices("", ""), []);
    }
}
