//! `purlin context`: lists, saves, selects and removes named clusters.

use std::path::PathBuf;

use purlin_command::{
    Client, CommandResult, Failure, Global, Output, Tone,
    client::{Endpoint, parse_url, read_token},
    contexts::{Context, Contexts},
    table,
};
use serde_json::json;

use crate::args::ContextCommand;

pub(crate) fn run(global: &Global, command: &ContextCommand, output: &mut Output) -> CommandResult {
    let message = match command {
        ContextCommand::List => return list(global, output),
        ContextCommand::Add { name, urls } => {
            add(name, urls, global)?;
            format!("added {name}; select it with --cluster {name} or `purlin context use {name}`")
        }
        ContextCommand::Use { name, .. } => {
            Contexts::update(|contexts| contexts.select(name.as_deref()))?;
            if Contexts::name_in_environment().is_some() || global.node.is_some() {
                output.note("PURLIN_CLUSTER or PURLIN_NODE is set and overrides the selection");
            }
            format!("commands now use {}", name.as_deref().unwrap_or("the oldest `purlin up`"))
        }
        ContextCommand::Remove { name } => {
            Contexts::update(|contexts| contexts.remove(name))?;
            format!("removed {name}")
        }
    };
    if output.is_json() { list(global, output) } else { output.line(&message) }
}

fn add(name: &str, urls: &[String], global: &Global) -> CommandResult {
    let Global { token_file, ca_file, .. } = global;
    let urls = urls.iter().map(|url| parse_url(url, ca_file.is_some()));
    let absolute = |path: &Option<PathBuf>| {
        path.as_ref().map(std::path::absolute).transpose().map_err(Failure::not_done)
    };
    let urls = urls.collect::<Result<Vec<_>, _>>()?;
    let token = token_file.as_deref().map(read_token).transpose()?;
    // Creating a client checks the CA file.
    Client::of(Endpoint::all(&urls, token.as_ref(), ca_file.as_deref()))?;
    let (token_file, ca_file) = (absolute(token_file)?, absolute(ca_file)?);
    let context = Context { name: name.to_owned(), urls, token_file, ca_file, local: None };
    Contexts::update(|contexts| contexts.add(context))
}

fn list(global: &Global, output: &mut Output) -> CommandResult {
    let contexts = Contexts::load()?;
    let selected = contexts.selected(global.cluster.as_deref()).unwrap_or_else(|failure| {
        output.note(failure.text().unwrap_or_default());
        None
    });
    let source = |context: &Context| if context.local.is_some() { "up" } else { "saved" };
    if output.is_json() {
        let entry = |it: &Context| json!({ "name": it.name, "source": source(it), "urls": it.urls, "token_file": it.token_file, "ca_file": it.ca_file });
        let all: Vec<_> = contexts.iter().map(entry).collect();
        return output.json(&json!({ "selected": selected.map(|it| &it.name), "contexts": all }));
    }
    let row = |context: &Context| {
        vec![
            (Tone::Good, if selected == Some(context) { "*" } else { "" }.to_owned()),
            (Tone::Strong, context.name.clone()),
            (Tone::Quiet, source(context).to_owned()),
            (Tone::Quiet, context.urls.join(" ")),
        ]
    };
    let rows: Vec<_> = contexts.iter().map(row).collect();
    if rows.is_empty() {
        return output.line("no contexts: run `purlin up`, or `purlin context add NAME URL`");
    }
    table(&["", "NAME", "SOURCE", "NODES"], &rows, output)
}
