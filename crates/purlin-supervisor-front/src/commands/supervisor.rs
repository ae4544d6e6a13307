//! `purlin supervisor`: shows and manages the placement of supervised children.

mod simulate;

use std::time::Duration;

use purlin_api::supervisors::{
    self as api, ChildEvent, ChildReport, ChildrenReport, MoveReport, PROGRAMS, PlanReport,
    RebalanceReport, SupervisorReport, SupervisorsReport,
};
use purlin_command::{
    Client, CommandResult, Global, Output, Tone,
    children::{grace_of, stop_at, tone_of},
    listing::{Page, Row, list},
    table,
    watching::watch,
};
use purlin_endpoint::{
    Endpoint,
    content::{Empty, Json},
};

use super::args::SupervisorCommand;

pub(crate) async fn supervisor(
    global: &Global,
    command: &SupervisorCommand,
    output: &mut Output,
) -> CommandResult {
    let client = || Client::new(global);
    match command {
        SupervisorCommand::SimulateSplit(args) => {
            simulate::simulate_split(global, args, output).await
        }
        SupervisorCommand::Ls { name: None, .. } => all(&client()?, output).await,
        SupervisorCommand::Ls { name: Some(name), prefix } => {
            let endpoint = api::ListChildren::new(name).limit(10_000).prefix(prefix);
            let head = ["CHILD", "NODE", "STATE", "FENCE", "RESTARTS", "KIND", "WHY"];
            list(&client()?, endpoint, &head, children_page, output).await
        }
        SupervisorCommand::Plan { name, limit } => {
            let endpoint = api::GetPlan::new(name).limit(limit);
            list(&client()?, endpoint, &["CHILD", "FROM", "TO", "WHY"], plan_page, output).await
        }
        SupervisorCommand::Pause { name } => set(&client()?, api::Pause::new(name), output).await,
        SupervisorCommand::Resume { name } => set(&client()?, api::Resume::new(name), output).await,
        SupervisorCommand::Rebalance { name } => rebalance(&client()?, name, output).await,
        SupervisorCommand::Release { name, child } => {
            release(&client()?, api::ReleaseChild::new(name, child), output).await
        }
        SupervisorCommand::Stop { name, child } => {
            let client = client()?;
            let grace = match &**name {
                PROGRAMS => grace_of(&client, child).await,
                _ => Duration::ZERO,
            };
            let endpoint = api::StopChild::new(name, child);
            stop_at(&client, endpoint, child, grace, output).await
        }
        SupervisorCommand::Move { name, child, to } => {
            let endpoint = api::MoveChild::new(name, child, to);
            move_child(&client()?, endpoint, output).await
        }
        SupervisorCommand::Events { name, recent, count } => {
            let endpoint = api::Watch::new(name).recent(recent);
            watch(&client()?, endpoint, "child", *count, output, event_line).await
        }
    }
}

async fn all(client: &Client, output: &mut Output) -> CommandResult {
    let report: SupervisorsReport = client.call(api::List::new(), ()).await?;
    if output.is_json() {
        return output.json_entry(&report);
    }
    let rows: Vec<Row> = report.supervisors.iter().map(row).collect();
    table(&["SUPERVISOR", "CHILDREN", "MOVES", "GATE", "PLANNER", "NODES"], &rows, output)
}

fn row(it: &SupervisorReport) -> Row {
    let moves = match (it.paused, it.pending_moves) {
        (true, pending) => (Tone::Warning, format!("{pending}, paused")),
        (false, pending) => (Tone::Quiet, pending.to_string()),
    };
    let tone = match it.gate.as_str() {
        "open" => Tone::Good,
        "waiting" => Tone::Warning,
        _ => Tone::Bad,
    };
    let reason = it.gate_reason.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
    let nodes: Vec<_> =
        it.nodes.iter().map(|node| format!("{} {}", node.node, node.children)).collect();
    vec![
        (Tone::Strong, it.name.clone()),
        (Tone::Quiet, it.children.to_string()),
        moves,
        (tone, format!("{}{reason}", it.gate)),
        (Tone::Quiet, it.planner.clone().unwrap_or_else(|| "-".to_owned())),
        (Tone::Quiet, nodes.join(", ")),
    ]
}

fn children_page(report: &ChildrenReport) -> Page {
    let row = |child: &ChildReport| {
        let why = child.reason.as_ref().or(child.cause.as_ref());
        let mut why = why.map(|why| why.replace(char::is_control, " ")).unwrap_or_default();
        if matches!(child.state.as_str(), "quarantined" | "interrupted") {
            why.push_str("; `purlin supervisor release` starts it now");
        }
        vec![
            (Tone::Strong, child.id.clone()),
            (Tone::Quiet, child.node.clone().unwrap_or_else(|| "-".to_owned())),
            (tone_of(&child.state), child.state.clone()),
            (Tone::Quiet, child.fence.to_string()),
            (Tone::Quiet, child.restarts.to_string()),
            (Tone::Quiet, child.kind.clone()),
            (Tone::Quiet, why),
        ]
    };
    let rows = report.children.iter().map(row).collect();
    Page::new(report.next.as_deref(), rows)
}

fn plan_page(report: &PlanReport) -> Page {
    let moves = report.moves.iter();
    let row = moves.map(|it| {
        vec![
            (Tone::Strong, it.id.clone()),
            (Tone::Quiet, it.from.clone()),
            (Tone::Quiet, it.to.clone()),
            (Tone::Quiet, it.why.clone()),
        ]
    });
    let rows = row.collect();
    Page::new(None, rows).cut_short(report.truncated)
}

async fn set(
    client: &Client,
    endpoint: impl Endpoint<Body = Empty, Response = Json<SupervisorReport>>,
    output: &mut Output,
) -> CommandResult {
    let report: SupervisorReport = client.call(endpoint, ()).await?;
    if output.is_json() {
        return output.json(&report);
    }
    let action = if report.paused { "paused rebalancing" } else { "resumed rebalancing" };
    let name = output.styled(Tone::Strong, &report.name);
    output.line(&format!("{name} {action} on all nodes"))
}

async fn rebalance(client: &Client, name: &str, output: &mut Output) -> CommandResult {
    let endpoint = api::Rebalance::new(name);
    let report: RebalanceReport = client.call(endpoint, ()).await?;
    if output.is_json() {
        return output.json(&report);
    }
    let moves = match report.moves {
        0 => "no moves are needed".to_owned(),
        1 => "moving 1 child".to_owned(),
        more => format!("moving {more} children, one at a time"),
    };
    let waits = if report.paused && report.moves > 0 { " once rebalancing is resumed" } else { "" };
    output.line(&format!("{moves}{waits}"))
}

async fn release(
    client: &Client,
    endpoint: api::ReleaseChild,
    output: &mut Output,
) -> CommandResult {
    let child: ChildReport = client.call(endpoint, ()).await?;
    if output.is_json() {
        return output.json(&child);
    }
    let node = child.node.map(|node| format!(" on {node}")).unwrap_or_default();
    output.line(&format!("{} was restarted{node}", child.id))
}

async fn move_child(
    client: &Client,
    endpoint: api::MoveChild,
    output: &mut Output,
) -> CommandResult {
    let moved: MoveReport = client.call(endpoint, ()).await?;
    if output.is_json() {
        return output.json(&moved);
    }
    let MoveReport { id, from, to, .. } = moved;
    let text = if from == to {
        format!("is on {to} already")
    } else {
        format!("moved from {from} to {to}")
    };
    output.line(&format!("{id} {text}"))
}

fn event_line(event: &ChildEvent, output: &Output) -> String {
    let tone = match event.what.as_str() {
        "started" | "restarted" | "moved" => Tone::Good,
        "slept" | "removed" | "replaced" => Tone::Quiet,
        _ => Tone::Bad,
    };
    let what = output.styled_cell(tone, &event.what, 15);
    let node = event.node.as_ref().map(|node| format!(" on {node}")).unwrap_or_default();
    let cause = event.cause.as_ref().map(|cause| format!("  {cause}")).unwrap_or_default();
    format!("{what}  {}{node}, fencing token {}{cause}", event.id, event.fence)
}
