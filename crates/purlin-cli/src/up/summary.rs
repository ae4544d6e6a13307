//! The summary and hints that `up` prints when the cluster is ready.

use std::time::Duration;

use purlin_api::cluster::ListMembers;
use purlin_command::{
    CommandResult, Output, Tone, contexts::Contexts, output::human_micros, table,
};
use purlin_endpoint::Endpoint as _;
use serde::Serialize;

use super::{cells::NAMES, layout::Layout};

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

impl<'a> Summary<'a> {
    fn of(layout: &'a Layout, context: &'a str, pids: &[u32], took: Duration) -> Self {
        let nodes = layout.nodes.iter().zip(pids).map(|(node, &pid)| NodeSummary {
            name: &node.name,
            pid,
            url: node.url(),
            // Browsers never send the URL fragment, so the token stays out of logs.
            console: format!("{}/#token={}", node.url(), layout.token.reveal()),
            cluster_addr: node.cluster_addr.to_string(),
            dir: &node.dir,
        });
        let (dir, token_file) = (&*layout.dir, &*layout.token_file);
        Self { context, dir, token_file, took_ms: took.as_millis(), nodes: nodes.collect() }
    }
}

pub(super) fn print(
    layout: &Layout,
    context: &str,
    pids: &[u32],
    took: Duration,
    output: &mut Output,
) -> CommandResult {
    let summary = Summary::of(layout, context, pids, took);
    if output.is_json() {
        return output.json(&summary);
    }
    let nodes = summary.nodes;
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
    print_nodes(&nodes, output)?;
    print_hints(&nodes, context, output)
}

/// Prints one summary for each cell and its context.
pub(super) fn print_cells(
    cells: &[(String, &Layout)],
    pids: &[u32],
    took: Duration,
    output: &mut Output,
) -> CommandResult {
    let summaries = cells.iter().zip(pids.chunks(pids.len() / cells.len()));
    let summaries: Vec<_> =
        summaries.map(|((name, it), pids)| Summary::of(it, name, pids, took)).collect();
    if output.is_json() {
        return output.json(&serde_json::json!({ "cells": summaries }));
    }
    for (cell, Summary { context, dir, nodes, .. }) in NAMES.iter().zip(&summaries) {
        let cell = output.styled(Tone::Strong, cell);
        output.line(&format!(
            "cell {cell}, reached with --cluster {context}; files in {}",
            dir.display()
        ))?;
        print_nodes(nodes, output)?;
    }
    let (last, program) = (cells.len() - 1, crate::program::name());
    let at = |cell: usize, command: &str| {
        format!("{program} --cluster {} cells {command}", cells[cell].0)
    };
    let pids: Vec<_> = summaries[0].nodes.iter().map(|node| node.pid.to_string()).collect();
    let mut hints = vec![
        (at(0, "ls"), "the cells and their lag"),
        (at(0, &format!("home acme {}", NAMES[0])), "give a tenant a home"),
        (at(last, "put acme/plan gold"), "write from any cell"),
    ];
    if cells.len() >= 3 {
        hints.push((format!("kill -9 {}", pids.join(" ")), "lose the tenant's region"));
        hints.push((at(last, "failover acme --yes-lose"), "move the tenant to a standby"));
    }
    output.line("Try in another terminal:")?;
    print_commands(
        hints.into_iter().map(|(command, why)| (command, why.to_owned())).collect(),
        output,
    )
}

fn print_nodes(nodes: &[NodeSummary<'_>], output: &mut Output) -> CommandResult {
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
    output.line("")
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
    print_commands(hints, output)
}

fn print_commands(hints: Vec<(String, String)>, output: &mut Output) -> CommandResult {
    let width = hints.iter().map(|(command, _)| command.len()).max().unwrap_or(0).min(44);
    for (command, why) in hints {
        let command = output.styled_cell(Tone::Strong, &command, width);
        output.line(&format!("  {command}  {}", output.styled(Tone::Quiet, &why)))?;
    }
    output.line("")?;
    output.line("Ctrl-C drains all nodes; a second one stops them at once.")
}
