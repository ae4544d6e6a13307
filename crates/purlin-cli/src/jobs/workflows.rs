//! `purlin workflows`.

use std::path::Path;

use purlin::{
    work::{
        engine::Json,
        workflow::{Rehearsal, rehearse},
    },
    work_external::WorkFile,
};
use serde_json::json;

use super::{
    Writes, enqueue::enqueue, field, file, get, json_argument, list, parse, read, report, show,
};
use crate::{
    args::WorkflowsCommand,
    backup::progress_bar,
    client::{Client, segment},
    exit::{CommandResult, Failure},
    output::Output,
};

pub(crate) async fn workflows(
    client: &Client,
    command: &WorkflowsCommand,
    output: &mut Output,
) -> CommandResult {
    let path = |id: &str, rest: &str| format!("/v1/workflows/{}/{rest}", segment(id));
    match command {
        WorkflowsCommand::Start(args) => enqueue(client, args, true, output).await,
        WorkflowsCommand::Ls(args) => list(client, args, true, output).await,
        WorkflowsCommand::Show(args) => show(client, args, output).await,
        WorkflowsCommand::Signal { id, name, payload, key } => {
            let payload = json_argument("PAYLOAD", payload)?;
            let awaited = read(client, id).await?.waits_for.unwrap_or_default().signals;
            let path = path(id, "signals/") + &segment(name);
            let response = Writes::new(client, key).post(path, payload).await?;
            if !awaited.is_empty() && !awaited.contains(name) {
                let awaited = awaited.join(" or ");
                output.note(&format!(
                    "warning: the workflow waits for {awaited}, so {name} stays unread"
                ));
            }
            report(&response, &format!("sent {name} to workflow {id}"), output)
        }
        WorkflowsCommand::Query { id, name } => {
            output.json_text(&get(client, path(id, "queries/") + &segment(name)).await?)
        }
        WorkflowsCommand::Check { export, work, kind } => {
            let rehearsal =
                check(client, export.as_deref(), work.as_deref(), kind.as_deref(), output).await?;
            print_rehearsal(&rehearsal, output)
        }
        WorkflowsCommand::Export { kind } => {
            let progress = progress_bar("{spinner} exporting {elapsed}", output);
            let lines = download(client, "export", kind.as_deref()).await?;
            drop(progress);
            lines.lines().try_for_each(|line| output.json_text(line))
        }
        WorkflowsCommand::Fork { ids, from, key } => {
            let mut writes = Writes::new(client, key);
            for id in ids {
                let response =
                    writes.post(path(id, "fork"), json!({ "from": from }).to_string()).await?;
                report(&response, &field(&response, "id")?, output)?;
                output.flush()?;
            }
            Ok(())
        }
        WorkflowsCommand::Resolve { id, action, result } => {
            let body =
                format!(r#"{{"action":"{action}","result":{}}}"#, json_argument("RESULT", result)?);
            let response: Json = client.post(&path(id, "resolve"), body).await?;
            report(&response, &format!("resolved workflow {id}"), output)
        }
    }
}

/// Rehearses `export` or the live workflows, against the file `work` or the node's code.
async fn check(
    client: &Client,
    export: Option<&Path>,
    work: Option<&Path>,
    kind: Option<&str>,
    output: &Output,
) -> Result<Rehearsal, Failure> {
    let code = work.map(WorkFile::load).transpose().map_err(Failure::not_done)?;
    let export = export.map(file::read).transpose()?;
    let _progress = progress_bar("{spinner} rehearsing {elapsed}", output);
    let lines = match export {
        Some(lines) => lines,
        None if code.is_some() => download(client, "export", kind).await?,
        None => return parse(&download(client, "check", kind).await?),
    };
    match code {
        Some(code) => rehearse(&code.workflows(), &lines).await.map_err(Failure::not_done),
        None => parse(&client.post::<Json>("/v1/workflows/check", lines).await?),
    }
}

/// Reads from a single node, because nodes may run different code.
async fn download(client: &Client, route: &str, kind: Option<&str>) -> Result<String, Failure> {
    let query = kind.map(|kind| format!("?kind={}", segment(kind))).unwrap_or_default();
    let body =
        client.pinned().await?.download(&format!("/v1/workflows/{route}{query}"), drop).await?;
    String::from_utf8(body.into()).map_err(Failure::not_done)
}

fn print_rehearsal(rehearsal: &Rehearsal, output: &mut Output) -> CommandResult {
    if output.is_json() {
        output.json(rehearsal)?;
    } else {
        output.line(rehearsal.to_string().trim_end())?;
    }
    if !rehearsal.stopped.is_empty() {
        let remedy = "keep a node with the old code until they end, or they will be parked";
        return Err(Failure::NotDone(format!("some workflows would stop: {remedy}")));
    }
    if rehearsal.unchecked > 0 {
        let remedy = "choose code that has their kind with --node or --work, or select one --kind";
        return Err(Failure::Unknown(format!("some workflows were not checked: {remedy}")));
    }
    Ok(())
}
