//! `purlin drain [NODE]`: drains a node and waits until it has left.

use std::time::Duration;

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use purlin_api::{cluster, jobs, tables};
use purlin_client::{Request, sockets};
use purlin_command::{
    Client, CommandResult, Failure, Output,
    client::millis,
    members::{Member, Members},
};
use serde::Serialize;
use tokio::time::Instant;

use crate::{
    args::DrainArgs,
    forget::{self, VotersByGroup},
};

/// Every refusal that `--force` overrides names this parameter. Each capability has its own code.
const FORCE_ADVICE: &str = "(force=true)";
/// The error code with which a node refuses a drain because a Raft group needs its vote.
const NEEDS_MAJORITY: &str = "needs_majority";
const EMBEDDED: &str = "embedded";
/// The failures of a relayed request that has not reached its member.
const NOT_REACHED: [&str; 3] = ["member_unreachable", "no_member", "unreachable"];
/// The timeout of each read before a drain.
const REPLY_WITHIN: Duration = Duration::from_secs(3);
/// How often the member list is polled to see whether the node has left.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Extra time after the drain deadline for the other members to learn that the node has left.
const MARGIN: Duration = Duration::from_secs(15);
/// How long a node's process may take to exit after leaving. It waits for open HTTP requests.
const EXIT_WITHIN: Duration = Duration::from_secs(15);
/// How often to check whether the process has exited.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, Serialize)]
struct DrainResult<'a> {
    node: &'a str,
    incarnation: u64,
    state: String,
    took_ms: u128,
    /// Whether the node's process has also exited, freeing its ports and its data directory.
    process_ended: bool,
    /// With `--remove`: the new voters of the groups that the node was a member of.
    #[serde(skip_serializing_if = "Option::is_none")]
    voters: Option<VotersByGroup>,
}

pub(crate) async fn drain(client: &Client, args: &DrainArgs, output: &mut Output) -> CommandResult {
    let name = target_name(client, args).await?;
    // The target stops answering, so it must not be asked through another node.
    let mut client = client.on(None);
    let mut members = Members::of(&client).await?;
    // A node that is cut off lists all others as down.
    if members.find(&name).is_some_and(|it| !it.is_reachable()) {
        client = client.preferring_ready().await;
        members = Members::of(&client).await?;
    }
    let client = &client;
    let target = members.find(&name).ok_or_else(|| members.no_such_member(&name))?;
    if !target.is_reachable() {
        if let Some(risk) = Members::cut_off_risk(client, &name).await {
            return Err(Failure::NotDone(risk));
        }
        let advice = if args.remove { ": remove it with `purlin forget`" } else { "" };
        return Err(Failure::NotDone(format!("{name} is {} already{advice}", target.state)));
    }
    let address = target.http_addr.as_deref().ok_or_else(|| {
        let then = if args.remove { ", and then run `purlin forget`" } else { "" };
        Failure::NotDone(format!(
            "{name} advertises no HTTP address: drain it by sending SIGTERM{then}"
        ))
    })?;
    let witness =
        if args.force || target.draining { None } else { find_witness(client, &name).await? };
    let mut drained = match args.remove {
        true => remove(client, &members, target, address, args, output).await?,
        false => drain_member(client, target, address, args, output).await?,
    };
    // A node that is cut off during its drain lists itself as left, although no other node has its last writes.
    if let Some(witness) = witness.filter(|_| drained.state == "left")
        && let Ok(state) = wait_until_left_or_down(&witness, target, Instant::now(), MARGIN).await
    {
        drained.state = state;
    }
    if output.is_json() {
        output.json(&drained)?;
    }
    check_finished(&drained)?;
    if args.no_wait || output.is_json() {
        return Ok(());
    }
    let DrainResult { took_ms, process_ended, .. } = drained;
    output.line(&format!("{name} has left after {took_ms} ms"))?;
    if !process_ended {
        output.note("its process still runs and holds its ports");
    }
    // Report what the drain has stopped. This fails if no other node is known.
    let alarms = crate::status::alarms(client).await.unwrap_or_default();
    for alarm in alarms.iter().filter(|it| matches!(&*it.code, "program" | "no_majority")) {
        output.note(&alarm.text);
    }
    Ok(())
}

/// Fails if the node has not handed its data off, so that a script does not delete its disk.
fn check_finished(drained: &DrainResult<'_>) -> CommandResult {
    let name = drained.node;
    let text = format!(
        "{name} is down: it stopped before its drain was finished, or was cut off; keep its data directory"
    );
    match (drained.state.as_str(), &drained.voters) {
        ("down", None) => Err(Failure::NotDone(text)),
        ("down", Some(_)) => Err(Failure::Unknown(format!("{text}; {name} is no longer a member"))),
        _ => Ok(()),
    }
}

async fn target_name(client: &Client, args: &DrainArgs) -> Result<String, Failure> {
    match args.member.as_ref().or_else(|| client.endpoints()[0].member.as_ref()) {
        Some(name) => Ok(name.clone()),
        None if client.is_explicit() => Ok(client.call(cluster::GetNode::new(), ()).await?.name),
        None => Err(Failure::Usage(
            "name the node: purlin drain NODE, or purlin drain --node URL".to_owned(),
        )),
    }
}

/// Returns another given node that reaches `name`. Refuses if other given nodes run, and none reaches it. The node
/// itself cannot tell a partition from the failure of all others, and the last running member may always drain.
async fn find_witness(client: &Client, name: &str) -> Result<Option<Client>, Failure> {
    let report =
        async |node: Client| node.call_within(cluster::GetNode::new(), (), REPLY_WITHIN).await;
    let check = async |other: Client| {
        report(other.clone()).await.ok().filter(|it| it.name != name && it.state == "running")?;
        let relayed = report(other.on(Some(name))).await;
        Some((other, relayed.is_err_and(|it| NOT_REACHED.contains(&it.word()))))
    };
    let (mut checks, mut is_missed) =
        (FuturesUnordered::from_iter(client.given_nodes().map(check)), false);
    while let Some(result) = checks.next().await {
        match result {
            Some((witness, false)) => return Ok(Some(witness)),
            result => is_missed |= result.is_some(),
        }
    }
    if is_missed && client.given_node(|found| found == name).await.is_some() {
        let text = format!("{}; to drain it anyway, pass --force", Members::cut_off_text(name));
        return Err(Failure::Refused { code: "needs_replica".to_owned(), text });
    }
    Ok(None)
}

/// Gives the votes of `target` to other nodes, drains it, and removes it from the member lists.
async fn remove<'a>(
    client: &Client,
    members: &Members,
    target: &'a Member,
    address: &str,
    args: &DrainArgs,
    output: &mut Output,
) -> Result<DrainResult<'a>, Failure> {
    let name = &target.name;
    let Some(survivor) = client.given_node(|found| found != name).await else {
        return Err(Failure::NotDone(format!(
            "cannot remove {name}: another member must finish the removal; give its URL with --node"
        )));
    };
    let node = client.at_member(name).await;
    if !args.force {
        // Check before the votes move. An older release refuses the parameter, and has no jobs.
        let checked = node.request(Request::to(cluster::Drain::new().dry_run(true), ())).await;
        let is_objection = |it: &Failure| can_force(it) && it.word() != NEEDS_MAJORITY;
        checked.err().filter(is_objection).map_or(Ok(()), Err)?;
    }
    let embedded = embedded_data(&node).await.join(" and ");
    if !embedded.is_empty() {
        output.note(&format!(
            "{name} has the only copy of its embedded {embedded}, which no other node takes over: keep its data directory"
        ));
    }
    let voters = forget::retire(&survivor, members, name, forget::Target::Running, output).await?;
    let drained = drain_member(&survivor, target, address, args, output).await;
    let drained = drained.map_err(|failure| forget::incomplete(name, &failure))?;
    forget::unlist(&survivor, name, output).await?;
    Ok(DrainResult { voters: Some(voters), ..drained })
}

/// Names the kinds of data that `node` has in embedded stores. Its build may lack either capability.
async fn embedded_data(node: &Client) -> Vec<&'static str> {
    let (tables, queues, jobs) = tokio::join!(
        node.call_within(tables::List::new(), (), REPLY_WITHIN),
        node.call_within(jobs::ListQueues::new(), (), REPLY_WITHIN),
        node.call_within(jobs::List::new().limit(1), (), REPLY_WITHIN)
    );
    let has_tables = tables.is_ok_and(|it| {
        it.store == EMBEDDED && !(it.tables.is_empty() && it.unavailable.is_empty())
    });
    let has_jobs = queues.is_ok_and(|it| it.store.as_deref() == Some(EMBEDDED))
        && !jobs.is_ok_and(|it| it.jobs.is_empty());
    has_tables.then_some("tables").into_iter().chain(has_jobs.then_some("jobs")).collect()
}

fn can_force(failure: &Failure) -> bool {
    failure.text().is_some_and(|text| text.contains(FORCE_ADVICE))
}

/// Drains `target`, whose HTTP address is `address`, and waits until it has stopped.
async fn drain_member<'a>(
    client: &Client,
    target: &'a Member,
    address: &str,
    args: &DrainArgs,
    output: &mut Output,
) -> Result<DrainResult<'a>, Failure> {
    let (name, incarnation) = (&target.name, target.incarnation);
    let drain = cluster::Drain::new().deadline_ms(args.deadline.map(millis));
    let started = Instant::now();
    let node = client.at_member(name).await;
    match node.call(drain.clone(), ()).await {
        // The first request omits the parameter, because an older release would refuse it.
        Err(failure) if args.force && can_force(&failure) => {
            node.call(drain.force(true), ()).await?;
        }
        Err(failure) if failure.word() == "member_draining" => {}
        result => drop(result?),
    }
    if !output.is_json() {
        output.note(&format!("{name} is draining"));
    }
    if args.no_wait {
        let (state, took_ms) = ("draining".to_owned(), started.elapsed().as_millis());
        let (process_ended, voters) = (false, None);
        return Ok(DrainResult { node: name, incarnation, state, took_ms, process_ended, voters });
    }
    // The node's default deadline is at most an hour. The user can stop waiting with Ctrl-C.
    let timeout = args.deadline.unwrap_or(Duration::from_secs(3600)) + MARGIN;
    let state = wait_until_left_or_down(client, target, started, timeout).await?;
    let process_ended = wait_until_exited(&node, address, incarnation).await;
    let took_ms = started.elapsed().as_millis();
    Ok(DrainResult { node: name, incarnation, state, took_ms, process_ended, voters: None })
}

/// Waits until the process of `node` has ended, which frees its HTTP port. Returns false if the
/// process keeps running: a service that embeds a node may continue after the node has left.
async fn wait_until_exited(node: &Client, address: &str, incarnation: u64) -> bool {
    let has_ended = async {
        while sockets::is_listening(address).await {
            let request = node.call(cluster::GetNode::new(), ());
            // A timeout means that the port is open but no longer served, so the process is about
            // to exit.
            if let Ok(Ok(found)) = tokio::time::timeout(POLL_INTERVAL, request).await
                && found.incarnation != incarnation
            {
                // A new process has bound the port.
                return;
            }
            tokio::time::sleep(EXIT_POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(EXIT_WITHIN, has_ended).await.is_ok()
}

async fn wait_until_left_or_down(
    client: &Client,
    target: &Member,
    started: Instant,
    timeout: Duration,
) -> Result<String, Failure> {
    let mut last = target.state.clone();
    while started.elapsed() < timeout {
        match Members::of(client).await {
            Ok(members) => {
                let now = members.members.iter().find(|member| {
                    member.name == target.name && member.incarnation == target.incarnation
                });
                match now.map(|member| member.state.as_str()) {
                    // A member that is no longer listed counts as left.
                    None | Some("left") => return Ok("left".to_owned()),
                    Some("down") => return Ok("down".to_owned()),
                    Some(state) => state.clone_into(&mut last),
                }
            }
            // The only known endpoint may be the node that left.
            Err(Failure::Unreachable(_)) if client.endpoints().len() == 1 => {
                return Ok("left".to_owned());
            }
            Err(failure) => return Err(failure),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(Failure::Unknown(format!(
        "{} was asked to drain but is still {last} after {timeout:?}",
        target.name
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removal_succeeds_only_if_its_node_has_left() {
        let outcome = |state: &str| {
            let (state, voters) = (state.to_owned(), Some(VotersByGroup::new()));
            let drained = DrainResult {
                node: "n1",
                incarnation: 1,
                state,
                took_ms: 1,
                process_ended: true,
                voters,
            };
            check_finished(&drained).map_err(|it| it.outcome())
        };
        assert_eq!(["left", "down"].map(outcome), [Ok(()), Err("unknown")]);
    }
}
