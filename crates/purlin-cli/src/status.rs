//! `purlin status`: the state of the cluster and its alarms.

use std::collections::BTreeMap;

use purlin_api::{
    cluster::{self, AlarmReport, NodeReport, Severity},
    raft::{self, RaftGroupReport, RaftGroupsReport},
};
use purlin_command::{
    Client, CommandResult, Failure, Output, Tone,
    members::{Members, summary},
    output::human_micros,
};
use serde::Serialize;

/// The maximum number of Raft groups that get a line of text. The rest are only counted.
const GROUPS_SHOWN_MAX: usize = 5;

#[derive(Debug, Serialize)]
struct Status<'a> {
    node: serde_json::Value,
    epoch: u64,
    alive: usize,
    suspect: usize,
    down: usize,
    left: usize,
    alarms: &'a [AlarmReport],
    groups: &'a [GroupSummary],
    /// `None` if a group has no caught-up majority, or the node cannot tell.
    failures_tolerated: Option<u64>,
}

/// A Raft group as its leader reports it, or else as its most recent member does.
#[derive(Debug, Serialize)]
struct GroupSummary {
    name: String,
    /// `None` unless a member reports that it leads a majority.
    leader: Option<String>,
    voters: Vec<String>,
    /// The number of entries by which each other member is behind the leader.
    lag: BTreeMap<String, u64>,
}

impl GroupSummary {
    /// Summarizes each group of `report`. The group `main` is first.
    fn all(report: RaftGroupsReport) -> Vec<Self> {
        let others = report.nodes.into_iter().flat_map(|node| node.groups);
        let mut reports: Vec<_> = others.chain(report.groups).collect();
        reports.sort_by_key(|it| (it.role == "leader", it.term, it.last_index));
        let latest: BTreeMap<_, _> =
            reports.into_iter().map(|it| ((it.name != "main", it.name.clone()), it)).collect();
        latest.into_values().map(Self::of).collect()
    }

    fn of(report: RaftGroupReport) -> Self {
        Self {
            name: report.name,
            leader: report.leader.filter(|_| report.role == "leader"),
            voters: report.voters,
            lag: report.followers.into_iter().map(|it| (it.node, it.lag)).collect(),
        }
    }

    fn text(&self) -> String {
        if self.voters.is_empty() {
            return "not initialised".to_owned();
        }
        let voters = self.voters.join(" ");
        let Some(leader) = &self.leader else { return format!("no leader, voters {voters}") };
        let lag = match self.lag.iter().max_by_key(|(_, lag)| **lag) {
            Some((node, lag @ 1..)) => format!("{lag} ({node})"),
            _ => "0".to_owned(),
        };
        format!("leader {leader}, voters {voters}, lag {lag}")
    }
}

/// Prints the state of the cluster and its alarms.
///
/// # Errors
/// Exit code 1 when an alarm is an error: something is refused or does not run.
pub(crate) async fn status(client: &Client, output: &mut Output) -> CommandResult {
    let (facts, node) = client.document(cluster::GetNode::new()).await?;
    let members = Members::of(client).await?;
    let (alarms, groups, voters) =
        tokio::join!(alarms(client), groups(client), client.call(raft::GetAutopilot::new(), ()));
    // The node may run an earlier release or no Raft, or the token may not allow the request.
    let voters = voters.ok();
    let (alarms, groups) = (alarms?, groups?);
    if output.is_json() {
        let count = |state| members.count(state);
        output.json(&Status {
            node,
            epoch: members.epoch,
            alive: count("alive"),
            suspect: count("suspect"),
            down: count("down"),
            left: count("left"),
            alarms: &alarms,
            groups: &groups,
            failures_tolerated: voters.and_then(|it| it.failures_tolerated),
        })?;
    } else {
        print(&facts, &members, output)?;
        print_groups(&groups, output)?;
        if let Some(voters) = voters {
            output.line(&format!("voters   the cluster tolerates {}", voters.tolerance()))?;
        }
        print_alarms(&alarms, output)?;
    }
    match alarms.iter().any(|alarm| alarm.severity == Severity::Error) {
        true => Err(Failure::Exited(1)),
        false => Ok(()),
    }
}

/// Fetches the cluster's alarms. Returns none if the node's release lacks the endpoint.
pub(crate) async fn alarms(client: &Client) -> Result<Vec<AlarmReport>, Failure> {
    match client.call(cluster::ListAlarms::new(), ()).await {
        Ok(report) => {
            let unanswered = report.unanswered.into_iter().map(|node| AlarmReport {
                code: "unanswered".to_owned(),
                severity: Severity::Warning,
                text: "did not answer, so its disk and certificate were not checked".to_owned(),
                node: Some(node),
            });
            Ok(report.alarms.into_iter().chain(unanswered).collect())
        }
        Err(Failure::Refused { code, .. }) if code == "no_such_route" => Ok(Vec::new()),
        Err(failure) => Err(failure),
    }
}

/// Fetches the Raft groups of all members. Returns none if the node or the token does not allow it.
async fn groups(client: &Client) -> Result<Vec<GroupSummary>, Failure> {
    match client.call(raft::ListGroups::new().everywhere(true), ()).await {
        Ok(report) => Ok(GroupSummary::all(report)),
        Err(Failure::Refused { .. }) => Ok(Vec::new()),
        Err(failure) => Err(failure),
    }
}

fn print(facts: &NodeReport, members: &Members, output: &mut Output) -> CommandResult {
    let uptime = human_micros(facts.uptime_ms.saturating_mul(1000));
    output.line(&format!(
        "cluster  {}: {}",
        output.styled(Tone::Strong, &facts.cluster),
        summary(members)
    ))?;
    output.line(&format!(
        "node     {} {}, incarnation {}, version {}, up {uptime}",
        output.styled(Tone::Strong, &facts.name),
        facts.state,
        facts.incarnation,
        facts.version,
    ))?;
    for member in
        members.members.iter().filter(|member| !matches!(member.display_state(), "alive" | "left"))
    {
        let standing =
            output.styled(Tone::of_state(member.display_state()), member.display_state());
        let by = if member.suspected_by.is_empty() {
            String::new()
        } else {
            format!(" (by {})", member.suspected_by.join(", "))
        };
        output.line(&format!("{:<8} {} {standing}{by}", "", member.name))?;
    }
    Ok(())
}

fn print_groups(groups: &[GroupSummary], output: &mut Output) -> CommandResult {
    for group in groups.iter().take(GROUPS_SHOWN_MAX) {
        let name = output.styled(Tone::Strong, &group.name);
        output.line(&format!("group    {name}: {}", group.text()))?;
    }
    match groups.len().saturating_sub(GROUPS_SHOWN_MAX) {
        0 => Ok(()),
        more => output.line(&format!("{:<8} and {more} more: see `purlin raft groups`", "")),
    }
}

fn print_alarms(alarms: &[AlarmReport], output: &mut Output) -> CommandResult {
    for alarm in alarms {
        let (word, tone) = match alarm.severity {
            Severity::Error => ("error", Tone::of_state("down")),
            Severity::Warning => ("warning", Tone::Warning),
        };
        let node = alarm.node.as_ref().map(|node| format!("{node}: ")).unwrap_or_default();
        output.line(&format!("{} {node}{}", output.styled_cell(tone, word, 8), alarm.text))?;
    }
    Ok(())
}
