//! `purlin workflows`.

use std::path::Path;

use purlin_api::workflows::{self as api, WorkflowId};
use purlin_client::Request;
use purlin_command::{Client, CommandResult, Failure, Output, progress::progress_bar};
use purlin_endpoint::{Endpoint, content::Empty};
use purlin_work::{
    engine::Json,
    workflow::{Rehearsal, rehearse},
};
use purlin_work_external::WorkFile;
use serde_json::json;

use super::{
    Writes, enqueue::enqueue, file, get, json_argument, list, parse, raw, read, report, show,
};
use crate::commands::args::WorkflowsCommand;

pub(crate) async fn workflows(
    client: &Client,
    command: &WorkflowsCommand,
    output: &mut Output,
) -> CommandResult {
    match command {
        WorkflowsCommand::Start(args) => enqueue(client, args, true, output).await,
        WorkflowsCommand::Ls(args) => list(client, args, true, output).await,
        WorkflowsCommand::Show(args) => show(client, args, output).await,
        WorkflowsCommand::Signal { id, name, payload, key } => {
            let payload = json_argument("PAYLOAD", payload)?;
            let awaited = read(client, id).await?.waits_for.unwrap_or_default().signals;
            let request = Request::to(api::Signal::new(id, name), &raw(payload)?);
            let response = Writes::new(client, key).send(request).await?;
            if !awaited.is_empty() && !awaited.contains(name) {
                let awaited = awaited.join(" or ");
                output.note(&format!(
                    "warning: the workflow waits for {awaited}, so {name} stays unread"
                ));
            }
            report(&response, &format!("sent {name} to workflow {id}"), output)
        }
        WorkflowsCommand::Query { id, name } => {
            output.json_text(&get(client, api::Query::new(id, name)).await?)
        }
        WorkflowsCommand::Check { export, work, kind } => {
            let rehearsal =
                check(client, export.as_deref(), work.as_deref(), kind.as_deref(), output).await?;
            print_rehearsal(&rehearsal, output)
        }
        WorkflowsCommand::Export { kind } => {
            let progress = progress_bar("{spinner} exporting {elapsed}", output);
            let lines = download(client, api::Export::new().kind(kind)).await?;
            drop(progress);
            lines.lines().try_for_each(|line| output.json_text(line))
        }
        WorkflowsCommand::Fork { ids, from, key } => {
            let mut writes = Writes::new(client, key);
            for id in ids {
                let response =
                    writes.send(Request::to(api::Fork::new(id), &json!({ "from": from }))).await?;
                report(&response, &parse::<WorkflowId>(&response)?.id.to_string(), output)?;
                output.flush()?;
            }
            Ok(())
        }
        WorkflowsCommand::Resolve { id, action, result } => {
            let body =
                format!(r#"{{"action":"{action}","result":{}}}"#, json_argument("RESULT", result)?);
            let response: Json =
                client.json(Request::to(api::Resolve::new(id), &raw(body)?)).await?;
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
        None if code.is_some() => download(client, api::Export::new().kind(kind)).await?,
        None => return parse(&download(client, api::Check::new().kind(kind)).await?),
    };
    match code {
        Some(code) => rehearse(&code.workflows(), &lines).await.map_err(Failure::not_done),
        None => parse(&client.json::<Json>(Request::to(api::CheckExport::new(), lines)).await?),
    }
}

/// Reads from a single node, because nodes may run different code.
async fn download(
    client: &Client,
    endpoint: impl Endpoint<Body = Empty>,
) -> Result<String, Failure> {
    let body = client.pinned().await?.download(Request::to(endpoint, ()), drop).await?;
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
