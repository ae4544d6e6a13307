//! `purlin flag`: manages feature flags and shows their audit history.

use std::collections::BTreeMap;

use purlin_api::flags::{
    self as api, AskerRequest, FlagDefinition, FlagReport, FlagsReport, KillRequest,
    RolloutDefinition,
};
use purlin_client::Request;
use purlin_command::{
    Client, CommandResult, Failure, Output, Tone,
    input::object_of,
    listing::{Page, Row, list},
    output::date_time,
    table,
    values::print_removed,
};
use purlin_endpoint::content::Unchecked;
use serde_json::{Value, json};

use super::args::{FlagCommand, Signature};

pub(crate) async fn flag(
    client: &Client,
    command: &FlagCommand,
    output: &mut Output,
) -> CommandResult {
    match command {
        FlagCommand::Ls { prefix } => {
            let endpoint = api::List::new().limit(10_000).prefix(prefix);
            list(client, endpoint, &["FLAG", "STATE", "WRITER", "WHY"], flags_page, output).await
        }
        FlagCommand::Get { name } => {
            let report = get(client, name).await?;
            if output.is_json() {
                return output.json_entry(&report);
            }
            let text = serde_json::to_string_pretty(&definition(report))
                .map_err(|error| Failure::NotDone(error.to_string()))?;
            output.line(&text)
        }
        FlagCommand::Set { name, definition, signature } => {
            set(client, name, definition, signature, output).await
        }
        FlagCommand::On { name, signature } => {
            otherwise(client, name, RolloutDefinition::On, signature, output).await
        }
        FlagCommand::Off { name, signature } => {
            otherwise(client, name, RolloutDefinition::Off, signature, output).await
        }
        FlagCommand::Percent { name, percent, signature } => {
            let share = RolloutDefinition::BasisPoints(*percent);
            otherwise(client, name, share, signature, output).await
        }
        FlagCommand::Kill { name, signature } => kill(client, name, true, signature, output).await,
        FlagCommand::Unkill { name, signature } => {
            kill(client, name, false, signature, output).await
        }
        FlagCommand::Eval { name, actor, groups, attributes } => {
            let asker = AskerRequest {
                actor: actor.clone(),
                groups: groups.clone(),
                attributes: attributes.iter().cloned().collect::<BTreeMap<_, _>>(),
            };
            eval(client, name, &asker, output).await
        }
        FlagCommand::Audit { name } => audit(client, name, output).await,
        FlagCommand::Delete { name, signature } => {
            let Signature { who, why } = signature;
            // The body can hold any text, which the declared headers cannot.
            let request =
                Request::to(api::Remove::new(name), ()).json(&json!({ "who": who, "why": why }));
            print_removed(client.json(request).await?, output)
        }
    }
}

async fn get(client: &Client, name: &str) -> Result<FlagReport, Failure> {
    find(client, name).await?.ok_or_else(|| Failure::NotDone(format!("flag {name:?} not found")))
}

async fn find(client: &Client, name: &str) -> Result<Option<FlagReport>, Failure> {
    let Some(bytes) = client.find(api::Get::new(name)).await? else { return Ok(None) };
    serde_json::from_slice(&bytes)
        .map(Some)
        .map_err(|error| Failure::NotDone(format!("invalid response: {error}")))
}

fn definition(report: FlagReport) -> FlagDefinition {
    FlagDefinition {
        description: report.description,
        killed: report.killed,
        otherwise: report.otherwise,
        rules: report.rules,
    }
}

fn flags_page(report: &FlagsReport) -> Page {
    let rows = report.flags.iter().map(row).collect();
    Page::new(report.next.as_deref(), rows)
}

fn row(flag: &FlagReport) -> Row {
    let tone = match flag.otherwise {
        _ if flag.killed => Tone::Bad,
        RolloutDefinition::On => Tone::Good,
        RolloutDefinition::BasisPoints(_) => Tone::Warning,
        RolloutDefinition::Off => Tone::Quiet,
    };
    let (who, why) = match &flag.last_change {
        Some(change) => (change.who.clone(), change.why.clone()),
        None => (String::new(), String::new()),
    };
    vec![
        (Tone::Strong, flag.name.clone()),
        (tone, flag.summary.clone()),
        (Tone::Quiet, who),
        (Tone::Quiet, why),
    ]
}

async fn set(
    client: &Client,
    name: &str,
    given: &str,
    signature: &Signature,
    output: &mut Output,
) -> CommandResult {
    let mut fields = object_of("the definition", Some(given))?;
    fields.insert("who".to_owned(), json!(signature.who));
    fields.insert("why".to_owned(), json!(signature.why));
    put(client, api::Put::new(name), &Value::Object(fields), output).await
}

/// Changes only the rollout that applies when no rule matches. Fails if an existing flag is changed
/// concurrently.
async fn otherwise(
    client: &Client,
    name: &str,
    rollout: RolloutDefinition,
    signature: &Signature,
    output: &mut Output,
) -> CommandResult {
    let present = find(client, name).await?;
    let endpoint = api::Put::new(name).if_version(present.as_ref().map(|flag| &flag.version));
    let (description, rules) =
        present.map(|flag| (flag.description, flag.rules)).unwrap_or_default();
    let Signature { who, why } = signature;
    let body = json!({
        "description": description, "rules": rules, "otherwise": rollout, "who": who, "why": why,
    });
    put(client, endpoint, &body, output).await
}

async fn put(
    client: &Client,
    endpoint: api::Put,
    body: &Value,
    output: &mut Output,
) -> CommandResult {
    let done = client.call(endpoint, Unchecked(body)).await?;
    match &done.version {
        _ if output.is_json() => output.json(&done),
        Some(version) => output.line(version),
        None => Ok(()),
    }
}

async fn kill(
    client: &Client,
    name: &str,
    killed: bool,
    signature: &Signature,
    output: &mut Output,
) -> CommandResult {
    let Signature { who, why } = signature;
    let request = KillRequest { killed, who: who.clone().into(), why: why.clone().into() };
    let report = client.call(api::Kill::new(name), &request).await?;
    if output.is_json() { output.json(&report) } else { output.line(&report.summary) }
}

async fn eval(
    client: &Client,
    name: &str,
    asker: &AskerRequest,
    output: &mut Output,
) -> CommandResult {
    let report = client.call(api::Evaluate::new(name), asker).await?;
    if output.is_json() { output.json(&report) } else { output.line(&report.explanation) }
}

async fn audit(client: &Client, name: &str, output: &mut Output) -> CommandResult {
    let report = get(client, name).await?;
    let Some(changes) = report.audit else {
        // A missing history differs from an empty one: the node hides it from clients without the
        // token.
        let why = report.audit_note.unwrap_or_else(|| "the audit trail needs the token".to_owned());
        return Err(Failure::NotDone(why));
    };
    if output.is_json() {
        return output.json(&changes);
    }
    let rows: Vec<Vec<(Tone, String)>> = changes
        .iter()
        .map(|change| {
            vec![
                (Tone::Quiet, date_time(change.at_ms)),
                (Tone::Strong, change.who.clone()),
                (Tone::Strong, change.what.clone()),
                (Tone::Quiet, change.why.clone()),
            ]
        })
        .collect();
    table(&["WHEN", "WHO", "WHAT", "WHY"], &rows, output)
}
