//! Rules on Raft groups: quorums, failure domains and the state of each group.

use super::{Evaluation, Rule};
use crate::{
    GroupFacts, MemberFacts, Quorum, text,
    topology::{Statuses, listed, newest_voters},
};

pub(super) const RULES: &[(&str, Rule)] = &[
    ("QUORUM-001", cannot_commit),
    ("QUORUM-002", |run| each_quorum(run, missing_voters)),
    ("QUORUM-003", |run| each_quorum(run, even_voters)),
    ("QUORUM-004", |run| each_quorum(run, few_voters)),
    ("QUORUM-005", |run| each_quorum(run, many_voters)),
    ("ZONE-001", |run| each_quorum(run, voters_share_zone)),
    ("ZONE-002", no_zone),
    ("ZONE-003", unknown_leader_zone),
    ("ZONE-004", |run| each_quorum(run, voters_share_address)),
    ("RAFT-001", no_leader),
    ("RAFT-002", |run| each_status(run, halted)),
    ("RAFT-003", |run| each_status(run, lagging)),
    ("RAFT-004", |run| each_status(run, stopped)),
    ("BLAST-001", dominant_group),
    ("BLAST-002", dominant_leader),
];

/// Prevents a pass if a member may have unreported groups, or if there is no group.
pub(super) fn require_groups(run: &mut Evaluation<'_>) {
    run.each_node(&|_, node| node.groups.as_ref().map(drop));
    if run.topology.groups.is_empty() {
        run.skip("no Raft group was found");
    }
}

fn each_quorum(run: &mut Evaluation<'_>, rule: fn(&mut Evaluation<'_>, &Quorum)) {
    require_groups(run);
    for group in &run.topology.groups {
        rule(run, group);
    }
}

fn each_status(run: &mut Evaluation<'_>, rule: fn(&mut Evaluation<'_>, &GroupFacts)) {
    require_groups(run);
    run.each_node(&|run, node| {
        node.groups.as_ref()?.iter().for_each(|status| rule(run, status));
        Some(())
    });
}

/// Passes only with evidence: a leader reports itself only while a majority acknowledges it.
fn cannot_commit(run: &mut Evaluation<'_>) {
    each_quorum(run, no_majority);
    for (name, statuses) in run.groups {
        if newest_voters(statuses).is_none() {
            let text = format!("group {name} is not initialised: its first start needs all voters");
            run.fail(text).with("group", name).with("nodes", "all voters");
        } else if leader(run, statuses).is_none() {
            run.skip("no majority acknowledges a leader");
        }
    }
}

fn no_majority(run: &mut Evaluation<'_>, group: &Quorum) {
    if group.available() < group.majority() {
        report_unavailable(run, group);
    }
}

fn missing_voters(run: &mut Evaluation<'_>, group: &Quorum) {
    if group.available() < group.majority() {
        run.skip("a majority is already lost");
    } else if !group.unavailable.is_empty() {
        report_unavailable(run, group);
    }
}

fn report_unavailable(run: &mut Evaluation<'_>, group: &Quorum) {
    let missing = listed(&group.unavailable);
    let (label, all) = (group.label(), group.voters.len());
    let (left, needed) = (group.available(), group.majority());
    let text =
        format!("{label} has {left} of {all} voters and needs {needed} (missing: {missing})");
    run.problem(left <= needed, text)
        .with("group", &group.name)
        .with("nodes", &missing)
        .with("node", &group.unavailable[0]);
}

fn even_voters(run: &mut Evaluation<'_>, group: &Quorum) {
    let count = group.voters.len();
    if count.is_multiple_of(2) {
        let can_grow = count < run.topology.up_except(&[]).len();
        let better = if can_grow { count + 1 } else { count - 1 }.clamp(3, 7);
        run.issue(voter_count(group)).with("group", &group.name).with("count", &better.to_string());
    }
}

fn few_voters(run: &mut Evaluation<'_>, group: &Quorum) {
    if group.voters.len() < 3 {
        run.problem(run.facts.members.len() >= 3, voter_count(group)).with("group", &group.name);
    }
}

fn many_voters(run: &mut Evaluation<'_>, group: &Quorum) {
    if group.voters.len() > 7 {
        run.issue(voter_count(group)).with("group", &group.name);
    }
}

fn voter_count(group: &Quorum) -> String {
    let (count, label, voters) = (group.voters.len(), group.label(), listed(&group.voters));
    let noun = if count == 1 { "voter" } else { "voters" };
    format!("{label} has {count} {noun} ({voters}) and can lose {}", count - group.majority())
}

fn voters_share_zone(run: &mut Evaluation<'_>, group: &Quorum) {
    let members = run.facts.members.iter();
    let zones: Vec<_> = members.filter_map(|it| Some((it.zone.as_deref()?, &*it.name))).collect();
    let is_avoidable = text::grouped(&zones).len() >= 3;
    if let Some(text) = critical_domain(run, group, "zone", |member| member.zone.as_deref()) {
        let count = group.voters.len().to_string();
        run.problem(is_avoidable, text).with("group", &group.name).with("count", &count);
    }
}

fn voters_share_address(run: &mut Evaluation<'_>, group: &Quorum) {
    fn address(member: &MemberFacts) -> Option<&str> {
        Some(&*member.ip).filter(|ip| !ip.is_empty())
    }
    if let Some(text) = critical_domain(run, group, "address", address) {
        run.issue(text).with("group", &group.name);
    }
}

/// Describes the failure domain that holds so many voters that its loss ends the majority.
fn critical_domain(
    run: &mut Evaluation<'_>,
    group: &Quorum,
    kind: &str,
    domain: fn(&MemberFacts) -> Option<&str>,
) -> Option<String> {
    let all = group.voters.len();
    if all < 3 {
        run.skip("a group has fewer than three voters");
        return None;
    }
    let voters = run.facts.members.iter().filter(|member| group.voters.contains(&member.name));
    let known: Vec<_> = voters.filter_map(|voter| Some((domain(voter)?, &*voter.name))).collect();
    if known.len() < all {
        run.skip(&format!("the {kind} of a voter is not known"));
    }
    let (name, inside) = text::grouped(&known).into_iter().next()?;
    let (count, label, inside) = (inside.len(), group.label(), text::names(&inside));
    (count + group.majority() > all)
        .then(|| format!("{count} of {all} voters of {label} share the {kind} {name}: {inside}"))
}

fn no_zone(run: &mut Evaluation<'_>) {
    let members = run.facts.members.iter();
    let without: Vec<_> = members.filter(|it| it.zone.is_none()).map(|it| &*it.name).collect();
    if !run.skip_single_node() && !without.is_empty() {
        let nodes = text::names(&without);
        run.issue(format!("{nodes}: node.zone is not set")).with("nodes", &nodes);
    }
}

fn unknown_leader_zone(run: &mut Evaluation<'_>) {
    require_groups(run);
    let groups = &run.topology.groups;
    let votes = |member: &&MemberFacts| groups.iter().any(|it| it.voters.contains(&member.name));
    let zones: Vec<_> =
        run.facts.members.iter().filter(votes).filter_map(|it| it.zone.as_deref()).collect();
    run.each_node(&|run, node| {
        for zone in node.list("raft.leader_zones")?.iter().filter(|it| !zones.contains(&&***it)) {
            let found = run.issue(format!("raft.leader_zones names {zone:?}, which has no voter"));
            if !zones.is_empty() {
                found.with("zone", text::nearest(&text::one_line(zone), &zones));
            }
        }
        Some(())
    });
}

/// Returns the leader. A follower's report counts only if the leader is up and sent no status.
fn leader<'a>(run: &Evaluation<'_>, statuses: &Statuses<'a>) -> Option<&'a str> {
    statuses.iter().filter_map(|(_, status)| status.leader.as_deref()).find(|leader| match statuses
        .iter()
        .find(|(node, _)| node == leader)
    {
        Some((_, own)) => own.leader.as_deref() == Some(leader),
        None => run.topology.up_except(&[]).contains(leader),
    })
}

fn no_leader(run: &mut Evaluation<'_>) {
    require_groups(run);
    for (name, statuses) in run.groups {
        if leader(run, statuses).is_none() {
            let text = match newest_voters(statuses) {
                Some(_) => format!("group {name} has no leader"),
                None => {
                    format!("group {name} is not initialised: its first start needs all voters")
                }
            };
            run.fail(text).with("group", name);
        }
    }
}

fn halted(run: &mut Evaluation<'_>, status: &GroupFacts) {
    if let Some((message, index)) = &status.halted {
        let name = &status.name;
        run.fail(format!("group {name} halted at entry {index}: {message}")).with("group", name);
    }
}

fn lagging(run: &mut Evaluation<'_>, status: &GroupFacts) {
    for (follower, lag) in status.lags.iter().filter(|(_, lag)| *lag >= 1_000) {
        run.issue(format!("{follower} is {lag} entries behind in group {}", status.name))
            .with("node", follower);
    }
}

fn stopped(run: &mut Evaluation<'_>, status: &GroupFacts) {
    if let Some(why) = &status.stopped {
        run.fail(why.clone());
    }
}

fn dominant_group(run: &mut Evaluation<'_>) {
    require_groups(run);
    let entries = run.groups.iter().map(|(name, statuses)| {
        (statuses.iter().map(|(_, it)| u128::from(it.committed)).max().unwrap_or(0), *name)
    });
    let total: u128 = entries.clone().map(|(entries, _)| entries).sum();
    // One group is the right start, so it needs much more traffic to be a finding.
    let least = if run.groups.len() == 1 { 1_000_000 } else { 1_000 };
    if let Some((most, name)) = entries.max()
        && most >= least
        && most * 10 >= total * 9
    {
        run.issue(format!("group {name} committed {most} of all {total} entries"))
            .with("group", name);
    }
}

fn dominant_leader(run: &mut Evaluation<'_>) {
    require_groups(run);
    let movable = run.groups.iter().filter(|(_, all)| all.iter().any(|it| it.1.voters.len() > 1));
    let led: Vec<_> = movable.filter_map(|(name, all)| Some((leader(run, all)?, *name))).collect();
    if let [(node, groups)] = &text::grouped(&led)[..]
        && groups.len() >= 4
    {
        let voters = newest_voters(&run.groups[groups[0]]).unwrap_or_default();
        let found = run.issue(format!("{node} leads all {} replicated groups", groups.len()));
        if let Some(other) = voters.iter().find(|voter| voter != node) {
            found.with("group", groups[0]).with("node", other);
        }
    }
}
