//! The summary and hints that `up` prints when the cluster is ready.

use std::time::Duration;

use purlin_api::cluster::ListMembers;
use purlin_command::{
    CommandResult, Output, Tone, contexts::Contexts, output::human_micros, table,
};
use purlin_endpoint::Endpoint as _;
use serde::Serialize;

use super::layout::Layout;

/// The most nodes in the table.
const ROWS_MAX: usize = 32;

#[derive(Debug, Serialize)]
struct Summary<'a> {
    context: &'a str,
    dir: &'a std::path::Path,
    token_file: &'a std::path::Path,
    took_ms: u128,
    nodes: Vec<NodeSummary<'a>>,
}

#[derive(Debug, Serialize)]
struct NodeSummary<'a> {
    name: &'a str,
    pid: u32,
    url: String,
    console: String,
    cluster_addr: String,
    dir: &'a std::path::Path,
}

pub(super) fn print(
    layout: &Layout,
    context: &str,
    pids: &[u32],
    took: Duration,
    output: &mut Output,
) -> CommandResult {
    let nodes: Vec<_> = layout
        .nodes
        .iter()
        .zip(pids)
        .map(|(node, &pid)| NodeSummary {
            name: &node.name,
            pid,
            url: node.url(),
            // Browsers never send the URL fragment, so the token stays out of logs.
            console: format!("{}/#token={}", node.url(), layout.token.reveal()),
            cluster_addr: node.cluster_addr.to_string(),
            dir: &node.dir,
        })
        .collect();
    if output.is_json() {
        return output.json(&Summary {
            context,
            dir: &layout.dir,
            token_file: &layout.token_file,
            took_ms: took.as_millis(),
            nodes,
        });
    }
    let count = match nodes.len() {
        1 => "one node".to_owned(),
        2 => "two nodes".to_owned(),
        3 => "three nodes".to_owned(),
        more => format!("{more} nodes"),
    };
    let took = human_micros(u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
    output.line(&format!(
        "{}, one cluster, up in {took}; files in {}",
        output.styled(Tone::Strong, &count),
        layout.dir.display()
    ))?;
    output.line("")?;
    let rows: Vec<_> = nodes
        .iter()
        .take(ROWS_MAX)
        .map(|node| {
            vec![
                (Tone::Good, format!("  {}", node.name)),
                (Tone::Quiet, node.pid.to_string()),
                (Tone::Quiet, node.cluster_addr.clone()),
                (Tone::Strong, node.console.clone()),
            ]
        })
        .collect();
    table(&["  NODE", "PID", "CLUSTER", "CONSOLE"], &rows, output)?;
    if nodes.len() > ROWS_MAX {
        output.line(&format!("  and {} more, on the next ports", nodes.len() - ROWS_MAX))?;
    }
    output.line("")?;
    print_hints(&nodes, context, output)
}

fn print_hints(nodes: &[NodeSummary<'_>], context: &str, output: &mut Output) -> CommandResult {
    let contexts = Contexts::load().unwrap_or_default();
    let is_selected =
        contexts.selected(None).is_ok_and(|it| it.is_none_or(|it| it.name == context));
    let program = crate::program::name();
    let purlin =
        if is_selected { program.clone() } else { format!("{program} --cluster {context}") };
    if !is_selected {
        output.line(&format!(
            "Commands use another cluster by default. Switch with: {program} context use {context}"
        ))?;
    }
    output.line("Try in another terminal:")?;
    let first = &nodes[0];
    let last = &nodes[nodes.len() - 1];
    let mut hints = vec![
        (format!("{purlin} members --watch"), "follow the membership".to_owned()),
        (format!("{purlin} sub feed --node {}", last.name), format!("subscribe on {}", last.name)),
        (
            format!("{purlin} pub feed hello --node {}", first.name),
            format!("publish on {}", first.name),
        ),
        (
            format!("curl {}{}", first.url, ListMembers::DECLARATION.path),
            "list the members over HTTP".to_owned(),
        ),
        (
            format!("{purlin} run web -- sleep 1000"),
            "keep a command running on some node".to_owned(),
        ),
        (format!("{program} join {}", first.url), "add a node".to_owned()),
    ];
    if let Some(second) = nodes.get(1) {
        hints.push((
            format!("kill -9 {}", second.pid),
            format!("watch the others declare {} down", second.name),
        ));
        hints.push((
            format!("{program} node --data {}", second.dir.display()),
            "restart it".to_owned(),
        ));
        hints.push((
            format!("{purlin} drain {}", last.name),
            format!("stop {} gracefully", last.name),
        ));
    }
    let width = hints.iter().map(|(command, _)| command.len()).max().unwrap_or(0).min(44);
    for (command, why) in hints {
        let command = output.styled_cell(Tone::Strong, &command, width);
        output.line(&format!("  {command}  {}", output.styled(Tone::Quiet, &why)))?;
    }
    output.line("")?;
    output.line("Ctrl-C drains all nodes; a second one stops them at once.")
}
