//! `purlin supervisor`: shows and manages the placement of supervised children.

mod simulate;

use std::time::Duration;

use purlin_server::shapes::{
    ChildEvent, ChildReport, ChildrenReport, MoveReport, PlanReport, RebalanceReport,
    SupervisorReport, SupervisorsReport,
};

use crate::{
    args::{Global, SupervisorCommand},
    client::{Client, segment},
    exit::CommandResult,
    listing::{Page, Row, list},
    output::{Output, Tone, table},
    programs,
    watching::watch,
};

/// The supervisor whose children are programs.
const PROGRAMS: &str = "exec";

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
            let (name, prefix) = (segment(name), segment(prefix));
            let path = format!("/v1/supervisors/{name}/children?limit=10000&prefix={prefix}");
            let head = ["CHILD", "NODE", "STATE", "FENCE", "RESTARTS", "KIND", "WHY"];
            list::<ChildrenReport>(&client()?, &path, &head, output).await
        }
        SupervisorCommand::Plan { name, limit } => {
            let path = format!("/v1/supervisors/{}/plan?limit={limit}", segment(name));
            list::<PlanReport>(&client()?, &path, &["CHILD", "FROM", "TO", "WHY"], output).await
        }
        SupervisorCommand::Pause { name } => set(&client()?, name, "pause", output).await,
        SupervisorCommand::Resume { name } => set(&client()?, name, "resume", output).await,
        SupervisorCommand::Rebalance { name } => rebalance(&client()?, name, output).await,
        SupervisorCommand::Release { name, child } => {
            release(&client()?, &path(name, child), output).await
        }
        SupervisorCommand::Stop { name, child } => {
            let client = client()?;
            let grace = match &**name {
                PROGRAMS => programs::grace_of(&client, child).await,
                _ => Duration::ZERO,
            };
            let path = path(name, child);
            programs::stop_at(&client, &path, child, grace, output).await
        }
        SupervisorCommand::Move { name, child, to } => {
            let path = format!("{}/move?to={}", path(name, child), segment(to));
            move_child(&client()?, &path, output).await
        }
        SupervisorCommand::Events { name, recent, count } => {
            let path = format!("/v1/supervisors/{}/events?recent={recent}", segment(name));
            watch(&client()?, &path, "child", *count, output, event_line).await
        }
    }
}

async fn all(client: &Client, output: &mut Output) -> CommandResult {
    let report: SupervisorsReport = client.get("/v1/supervisors").await?;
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

impl Page for ChildrenReport {
    fn next(&self) -> Option<&str> {
        self.next.as_deref()
    }

    fn rows(&self) -> Vec<Row> {
        let row = |child: &ChildReport| {
            let why = child.reason.as_ref().or(child.cause.as_ref());
            let mut why = why.map(|why| why.replace(char::is_control, " ")).unwrap_or_default();
            if matches!(child.state.as_str(), "quarantined" | "interrupted") {
                why.push_str("; `purlin supervisor release` starts it now");
            }
            vec![
                (Tone::Strong, child.id.clone()),
                (Tone::Quiet, child.node.clone().unwrap_or_else(|| "-".to_owned())),
                (programs::tone_of(&child.state), child.state.clone()),
                (Tone::Quiet, child.fence.to_string()),
                (Tone::Quiet, child.restarts.to_string()),
                (Tone::Quiet, child.kind.clone()),
                (Tone::Quiet, why),
            ]
        };
        self.children.iter().map(row).collect()
    }
}

impl Page for PlanReport {
    fn next(&self) -> Option<&str> {
        None
    }

    fn is_cut_short(&self) -> bool {
        self.truncated
    }

    fn rows(&self) -> Vec<Row> {
        let moves = self.moves.iter();
        let row = moves.map(|it| {
            vec![
                (Tone::Strong, it.id.clone()),
                (Tone::Quiet, it.from.clone()),
                (Tone::Quiet, it.to.clone()),
                (Tone::Quiet, it.why.clone()),
            ]
        });
        row.collect()
    }
}

async fn set(client: &Client, name: &str, verb: &str, output: &mut Output) -> CommandResult {
    let path = format!("/v1/supervisors/{}/{verb}", segment(name));
    let report: SupervisorReport = client.post(&path, Vec::new()).await?;
    if output.is_json() {
        return output.json(&report);
    }
    let action = if report.paused { "paused rebalancing" } else { "resumed rebalancing" };
    let name = output.styled(Tone::Strong, &report.name);
    output.line(&format!("{name} {action} on all nodes"))
}

async fn rebalance(client: &Client, name: &str, output: &mut Output) -> CommandResult {
    let path = format!("/v1/supervisors/{}/rebalance", segment(name));
    let report: RebalanceReport = client.post(&path, Vec::new()).await?;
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

/// Returns the API path of a child.
fn path(name: &str, child: &str) -> String {
    format!("/v1/supervisors/{}/children/{}", segment(name), segment(child))
}

async fn release(client: &Client, path: &str, output: &mut Output) -> CommandResult {
    let child: ChildReport = client.post(&format!("{path}/release"), Vec::new()).await?;
    if output.is_json() {
        return output.json(&child);
    }
    let node = child.node.map(|node| format!(" on {node}")).unwrap_or_default();
    output.line(&format!("{} was restarted{node}", child.id))
}

async fn move_child(client: &Client, path: &str, output: &mut Output) -> CommandResult {
    let moved: MoveReport = client.post(path, Vec::new()).await?;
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
