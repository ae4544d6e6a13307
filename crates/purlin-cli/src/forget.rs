//! `purlin forget`: removes a member permanently. `purlin drain --remove` uses the same steps.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    time::Duration,
};

use purlin_api::{
    cluster::{self, ForgottenReport, RetireReport},
    raft,
};
use purlin_command::{Client, CommandResult, Failure, Output, members::Members};
use serde_json::json;

use crate::{args::ForgetArgs, backup::is_unknown_parameter};

/// How long a node may take to change its groups. New voters may need snapshots first.
const RETIRE_WITHIN: Duration = Duration::from_secs(600);
const PROGRESS_EVERY: Duration = Duration::from_secs(15);

/// The new voters of each changed group.
pub(crate) type VotersByGroup = BTreeMap<String, Vec<String>>;

/// The state in which a command expects the member that it removes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    Running,
    Down,
}

pub(crate) async fn forget(
    client: &Client,
    args: &ForgetArgs,
    output: &mut Output,
) -> CommandResult {
    let (name, client) = (&args.member, &client.preferring_ready().await.pinned().await?);
    let members = Members::of(client).await?;
    let member = members.find(name);
    if let Some(member) = member.filter(|member| member.is_reachable()) {
        let text = format!(
            "{name} is {}, not down: remove a running node with `purlin drain {name} --remove`",
            member.state
        );
        return Err(Failure::Refused { code: "not_down".to_owned(), text });
    }
    if let Some(risk) = Members::cut_off_risk(client, name).await {
        output.note(&risk);
    }
    // A voter that has been down for long is no longer listed, but it still has its vote.
    let voters = retire(client, &members, name, Target::Down, output).await?;
    // The record of a restore can also name a node that is no longer listed.
    if member.is_none()
        && voters.is_empty()
        && client.call(cluster::Forget::new(name), ()).await.is_err()
    {
        return Err(members.no_such_member(name));
    }
    let ForgottenReport { confirmed, unconfirmed, .. } = unlist(client, name, output).await?;
    if output.is_json() {
        return output.json(
            &json!({ "node": name, "voters": voters, "confirmed": confirmed, "unconfirmed": unconfirmed }),
        );
    }
    output.line(&format!("{name} is no longer a member"))
}

/// Removes `name` from all Raft groups, and prints their new voters.
pub(crate) async fn retire(
    client: &Client,
    members: &Members,
    name: &str,
    target: Target,
    output: &mut Output,
) -> Result<VotersByGroup, Failure> {
    if !output.is_json() {
        output.note(&format!("removing {name} from its Raft groups"));
    }
    let (mut node, mut contacted, mut voters) = (client.clone(), BTreeSet::new(), BTreeMap::new());
    let failure = loop {
        let result = tokio::select! {
            result = retire_on(&node, name, target) => result,
            never = print_progress(name, output) => match never {},
        };
        let report = match result {
            Ok(report) => report,
            Err(failure) => break failure,
        };
        print_voters(&report.voters, output)?;
        voters.extend(report.voters);
        let Some((group, leader)) = report.remaining.into_iter().next() else { return Ok(voters) };
        match members.client(&leader, client).await {
            Some(next) if contacted.insert(leader.clone()) => node = next,
            _ => {
                break Failure::NotDone(format!(
                    "cannot reach {leader}, the leader of group {group}"
                ));
            }
        }
    };
    Err(if voters.is_empty() { failure } else { incomplete(name, &failure) })
}

async fn print_progress(name: &str, output: &mut Output) -> Infallible {
    loop {
        tokio::time::sleep(PROGRESS_EVERY).await;
        if !output.is_json() {
            output.note(&format!(
                "still moving the votes of {name}: `purlin status` shows what delays a group"
            ));
        }
    }
}

async fn retire_on(node: &Client, name: &str, target: Target) -> Result<RetireReport, Failure> {
    let request = cluster::Retire::new(name).if_down((target == Target::Down).then_some(true));
    match node.call_within(request, (), RETIRE_WITHIN).await {
        // The node runs an earlier release.
        Err(failure) if is_unknown_parameter(&failure) => {
            node.call_within(cluster::Retire::new(name), (), RETIRE_WITHIN).await
        }
        result => result,
    }
}

/// Removes the retired member `name` from all member lists.
pub(crate) async fn unlist(
    client: &Client,
    name: &str,
    output: &mut Output,
) -> Result<ForgottenReport, Failure> {
    let report = match client.call(cluster::Forget::new(name), ()).await {
        Err(failure) if failure.word() == "no_member" => ForgottenReport::default(),
        result => result.map_err(|failure| incomplete(name, &failure))?,
    };
    for (member, reason) in &report.unconfirmed {
        output.note(&format!("{member} may still list {name}: {reason}"));
    }
    warn_if_no_failure_is_tolerated(client, name, output).await;
    Ok(report)
}

/// The removed node `name` may have the only copy of a group.
async fn warn_if_no_failure_is_tolerated(client: &Client, name: &str, output: &mut Output) {
    // The node may run an earlier release or no Raft.
    let Ok(report) = client.call(raft::GetAutopilot::new(), ()).await else { return };
    let advice = match report.failures_tolerated {
        None => format!("keep the data directory of {name}, and see `purlin status`"),
        Some(0) => "stop no other node".to_owned(),
        Some(_) => return,
    };
    output.note(&format!("the cluster tolerates {}: {advice}", report.tolerance()));
}

/// Reports a failure that followed a successful step of the removal.
pub(crate) fn incomplete(name: &str, failure: &Failure) -> Failure {
    Failure::Unknown(format!(
        "{name} is only partly removed: {}; repeat the command, or run `purlin forget {name}` if it has stopped",
        failure.text().unwrap_or_default()
    ))
}

fn print_voters(groups: &VotersByGroup, output: &mut Output) -> CommandResult {
    for (group, voters) in groups {
        if !output.is_json() {
            output.line(&format!("voters of group {group}: {}", voters.join(", ")))?;
            output.flush()?;
        }
        // The groups of jobs, events and tables follow the members of `main`, which gets its own note.
        // The balancer replaces the voter of a shard.
        // The alarm `gateway` says how to replace a gateway.
        let is_managed = purlin::built_in_reserved().any(|it| it.group(group).is_some());
        if voters.len() < 3 && !is_managed {
            output.note(&format!(
                "group {group} cannot survive the loss of a voter: add nodes with enough disk space; if the autopilot does not manage it, \
                 then run `purlin raft members {group} --spread 3`"
            ));
        }
    }
    Ok(())
}
