//! `purlin raft`: inspects Raft groups and manages their members and leaders.

pub(super) mod args;
mod log;

use std::{collections::BTreeMap, time::Duration};

use purlin_api::raft::{
    self as api, RaftEndRequest, RaftGroupReport, RaftGroupsReport, RaftLeaveRequest,
    RaftMembersReport, RaftMembersRequest, RaftRecoverRequest, RaftRecoveryReport,
    RaftResumeRequest, RaftTransferRequest,
};
use purlin_command::{Client, CommandResult, Failure, Output, Tone, listing::Row, table};

use self::args::RaftCommand;

/// Longer than a node waits for a change of members.
const MEMBERS_WITHIN: Duration = Duration::from_secs(80);
const GROUPS: [&str; 8] =
    ["GROUP", "ROLE", "TERM", "LEADER", "COMMITTED", "APPLIED", "LAG", "CHANGES"];
const MEMBERS: [&str; 6] = ["NODE", "VOTER", "ZONE", "MATCHED", "LAG", "LAST REPLY"];

pub(crate) use log::log;

pub(crate) async fn raft(
    client: &Client,
    command: &RaftCommand,
    output: &mut Output,
) -> CommandResult {
    match command {
        RaftCommand::Groups => {
            let report = client.call(api::ListGroups::new(), ()).await?;
            if output.is_json() {
                return output.json(&report);
            }
            require_enabled(&report)?;
            let rows: Vec<_> = report.groups.iter().map(group_row).collect();
            table(&GROUPS, &rows, output)
        }
        RaftCommand::Members { group, voters, learners, spread, dry_run }
            if !voters.is_empty() || spread.is_some() =>
        {
            let request = RaftMembersRequest {
                group: group.clone(),
                voters: voters.clone(),
                learners: learners.clone(),
                spread: *spread,
                dry_run: *dry_run,
            };
            let client = client.preferring_ready().await;
            let report =
                client.call_within(api::ChangeMembers::new(), &request, MEMBERS_WITHIN).await?;
            match &report.members {
                Some(members) if !output.is_json() => changed(members, output),
                _ => output.json(&report),
            }
        }
        RaftCommand::Members { group, .. } => {
            let report = client.call(api::ListGroups::new(), ()).await?;
            require_enabled(&report)?;
            match named(&report, group) {
                Some(found) => members(found, output),
                None => {
                    let node = &report.node;
                    Err(Failure::NotDone(format!("{node} is not a member of group {group:?}")))
                }
            }
        }
        RaftCommand::Log(command) => log(command, output),
        RaftCommand::Resume { group } => {
            let request = RaftResumeRequest { group: group.clone() };
            let report = client.call(api::Resume::new(), &request).await?;
            if output.is_json() {
                return output.json(&report);
            }
            output.line(&format!("{group} has resumed"))
        }
        RaftCommand::Recover { group, yes_lose } => {
            let request = RaftRecoverRequest { group: group.clone(), yes_lose: *yes_lose };
            let report = client.call(api::Recover::new(), &request).await?;
            recovery(&report, output)
        }
        RaftCommand::Leave { group } => {
            let request = RaftLeaveRequest { group: group.clone() };
            let report = client.call(api::Leave::new(), &request).await?;
            if output.is_json() {
                return output.json(&report);
            }
            output.line(&format!("{} has left {group}", report.node))
        }
        RaftCommand::End { group, yes_lose } => {
            let request = RaftEndRequest { group: group.clone(), yes_lose: *yes_lose };
            let report = client.call(api::EndGroup::new(), &request).await?;
            if output.is_json() {
                return output.json(&report);
            }
            output.line(&format!("{group} was deleted"))
        }
        RaftCommand::Transfer { group, to } => {
            let request = RaftTransferRequest { group: group.clone(), to: to.clone() };
            let report =
                client.preferring_ready().await.call(api::Transfer::new(), &request).await?;
            if output.is_json() {
                return output.json(&report);
            }
            output.line(&format!("{to} is the leader of {group}"))
        }
    }
}

fn recovery(report: &RaftRecoveryReport, output: &mut Output) -> CommandResult {
    if output.is_json() {
        output.json(report)?;
    } else {
        for finding in &report.findings {
            output.line(finding)?;
        }
    }
    match report.done {
        true => Ok(()),
        false => {
            Err(Failure::NotDone("nothing was changed; pass --yes-lose to recover".to_owned()))
        }
    }
}

fn require_enabled(report: &RaftGroupsReport) -> CommandResult {
    if report.enabled {
        return Ok(());
    }
    let node = &report.node;
    Err(Failure::NotDone(format!("Raft is disabled on {node}: set raft.voters")))
}

fn index(index: Option<u64>) -> String {
    index.map_or_else(|| "-".to_owned(), |index| index.to_string())
}

fn group_row(group: &RaftGroupReport) -> Row {
    let tone = match group.role.as_str() {
        "leader_without_quorum" | "stopped" => Tone::Bad,
        "candidate" => Tone::Warning,
        _ => Tone::Quiet,
    };
    vec![
        (Tone::Strong, group.name.clone()),
        (tone, group.role.clone()),
        (Tone::Quiet, group.term.to_string()),
        (Tone::Quiet, group.leader.clone().unwrap_or_else(|| "-".to_owned())),
        (Tone::Quiet, index(group.committed_index)),
        (Tone::Quiet, index(group.applied_index)),
        // Only the leader knows the followers' progress.
        (Tone::Quiet, index(group.followers.iter().map(|it| it.lag).max())),
        (Tone::Quiet, group.leader_changes.to_string()),
    ]
}

fn named<'a>(report: &'a RaftGroupsReport, group: &str) -> Option<&'a RaftGroupReport> {
    report.groups.iter().find(|it| it.name == group)
}

/// Prints the members after a membership change, or the planned members of a dry run.
fn changed(members: &RaftMembersReport, output: &mut Output) -> CommandResult {
    let row = |node: &String, votes| member_row(node, votes, &members.zones);
    let voters = members.voters.iter().map(|node| row(node, "yes"));
    let learners = members.learners.iter().map(|node| row(node, "no"));
    table(&MEMBERS[..3], &voters.chain(learners).collect::<Vec<_>>(), output)?;
    if !members.done {
        output.note("nothing was changed");
    }
    warn_of_zones(&members.critical_zones, output)
}

fn member_row(node: &String, votes: &str, zones: &BTreeMap<String, String>) -> Row {
    let zone = zones.get(node).map_or("-", String::as_str);
    vec![
        (Tone::Strong, node.clone()),
        (Tone::Quiet, votes.to_owned()),
        (Tone::Quiet, zone.to_owned()),
    ]
}

fn warn_of_zones(critical: &[String], output: &mut Output) -> CommandResult {
    if critical.is_empty() {
        return Ok(());
    }
    output.line(&format!("the group loses its majority if {} fails", critical.join(" or ")))
}

fn members(found: &RaftGroupReport, output: &mut Output) -> CommandResult {
    if output.is_json() {
        return output.json(found);
    }
    let row = |node: &String, votes: &str| {
        let follower = found.followers.iter().find(|it| it.node == *node);
        let is_leader = found.leader.as_ref() == Some(node);
        let (matched, lag, last_reply) = match follower {
            Some(it) => {
                let last_reply =
                    it.heard_ms.map_or_else(|| "never".to_owned(), |ms| format!("{ms} ms"));
                (index(it.matched_index), it.lag.to_string(), last_reply)
            }
            None if is_leader => (index(found.last_index), "0".to_owned(), "leader".to_owned()),
            // Only the leader knows the followers' progress.
            None => ("-".to_owned(), "-".to_owned(), "-".to_owned()),
        };
        let mut row = member_row(node, votes, &found.zones);
        row.extend([matched, lag, last_reply].map(|text| (Tone::Quiet, text)));
        row
    };
    let voters = found.voters.iter().map(|node| row(node, "yes"));
    let learners = found.learners.iter().map(|node| row(node, "no"));
    let rows: Vec<_> = voters.chain(learners).collect();
    table(&MEMBERS, &rows, output)?;
    warn_of_zones(&found.critical_zones, output)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(followers: &str) -> RaftGroupReport {
        let rest = r#""machine": "m", "role": "leader", "term": 3, "leader": "n1", "last_index": 9,
            "committed_index": 9, "applied_index": 9, "snapshot_index": null, "voters": ["n1"],
            "learners": [], "changing": false, "leader_changes": 1, "version": 1, "sessions": 0,
            "outbox": 0, "halted_index": null, "halted_reason": null, "stopped_reason": null,
            "overdue_ms": null"#;
        let json = format!(r#"{{"name": "main", "followers": [{followers}], {rest}}}"#);
        serde_json::from_str(&json).unwrap()
    }

    #[test]
    fn the_lag_of_a_group_is_that_of_its_slowest_member() {
        let at = GROUPS.iter().position(|head| *head == "LAG").unwrap();
        let follower = |node, lag| {
            format!(r#"{{"node": "{node}", "matched_index": 1, "lag": {lag}, "heard_ms": 1}}"#)
        };
        let led = group(&[follower("n2", 2), follower("n3", 8)].join(","));
        assert_eq!(group_row(&led)[at].1, "8");
        assert_eq!(group_row(&group(""))[at].1, "-");
    }
}
