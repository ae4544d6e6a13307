//! The commands that create, list and remove tables and their indexes.

use std::time::Duration;

use purlin_api::tables::{self as api, IndexReport, TableDefinition, TableReport};
use purlin_client::Request;
use purlin_command::{
    Client, CommandResult, Failure, Output, Tone,
    listing::Row,
    output::{count, human_bytes, report},
    progress::progress_bar,
    table,
};
use serde_json::json;

use super::args::{CreateArgs, IndexCommand};

const POLL_PAUSE: Duration = Duration::from_millis(200);

/// Reads the state of a table. If the table is missing, the error says how to create it.
pub(super) async fn info(client: &Client, name: &str) -> Result<TableReport, Failure> {
    client.call(api::Info::new(name), ()).await.map_err(|failure| match failure {
        Failure::Refused { code, text } if code == "no_such_table" => {
            let text = format!("{text}; create it with `purlin table create {name} --key FIELD`");
            Failure::Refused { code, text }
        }
        failure => failure,
    })
}

pub(super) async fn create(
    client: &Client,
    args: &CreateArgs,
    output: &mut Output,
) -> CommandResult {
    let definition = TableDefinition::new(&split(&args.key));
    let definition = args.index.iter().fold(definition, |it, fields| it.index(&split(fields)));
    let mut definition =
        args.unique.iter().fold(definition, |it, fields| it.unique(&split(fields)));
    definition.types.extend(args.types.iter().cloned());
    let mut table = client.call(api::Create::new(&args.name), &definition).await?;
    for fields in args.index.iter().chain(&args.unique).filter(|_| !args.no_wait) {
        table = wait_for_index(client, table, &split(fields), output).await?;
    }
    let (key, rows) = (table.key.join(","), count(table.rows, "row"));
    report(&table, &format!("table {} has the key {key} and {rows}", table.name), output)
}

pub(super) async fn index(
    client: &Client,
    command: &IndexCommand,
    output: &mut Output,
) -> CommandResult {
    match command {
        IndexCommand::Add { name, fields, unique, no_wait } => {
            let fields = split(fields);
            let add = api::AddIndex::new(name, fields.join(",")).unique(*unique);
            let mut table = client.call(add, ()).await?;
            if !no_wait {
                table = wait_for_index(client, table, &fields, output).await?;
            }
            let (_, state) = state(find_index(&table, &fields)?, table.rows);
            report(&table, &format!("index {} of {name}: {state}", fields.join(",")), output)
        }
        IndexCommand::Remove { name, fields } => {
            let fields = split(fields);
            let exists = find_index(&info(client, name).await?, &fields).is_ok();
            let index = fields.join(",");
            if exists {
                client.call(api::RemoveIndex::new(name, &index), ()).await?;
            }
            report_removal(&format!("index {index} of {name}"), exists, output)
        }
    }
}

pub(super) async fn remove(client: &Client, name: &str, output: &mut Output) -> CommandResult {
    let exists = match client.call(api::Info::new(name), ()).await {
        Err(failure) if failure.word() == "no_such_table" => false,
        // A table that cannot be read may still be removable.
        _ => true,
    };
    if exists {
        client.call(api::Remove::new(name), ()).await?;
    }
    report_removal(&format!("table {name}"), exists, output)
}

pub(super) fn report_removal(what: &str, removed: bool, output: &mut Output) -> CommandResult {
    let line = if removed { format!("removed {what}") } else { format!("{what} does not exist") };
    report(&json!({ "removed": removed }), &line, output)
}

pub(super) async fn list(
    client: &Client,
    name: Option<&str>,
    output: &mut Output,
) -> CommandResult {
    let (tables, unavailable, document) = match name {
        Some(name) => {
            client.document(api::Info::new(name)).await.map(|it| (vec![it.0], Vec::new(), it.1))?
        }
        None => client
            .document(api::List::new().partial(true))
            .await
            .map(|it| (it.0.tables, it.0.unavailable, it.1))?,
    };
    if output.is_json() {
        output.json(&document)?;
    } else {
        let lines: Vec<_> = tables.iter().flat_map(lines).collect();
        table(&["TABLE", "KEY", "ROWS", "SIZE", "INDEX", "STATE"], &lines, output)?;
        let types =
            tables.iter().flat_map(|it| &it.types).map(|(field, it)| format!("{field}={it}"));
        match Vec::from_iter(types).join(", ") {
            types if types.is_empty() => {}
            types => output.line(&format!("types: {types}"))?,
        }
    }
    match unavailable.join(", ") {
        groups if groups.is_empty() => Ok(()),
        groups => Err(Failure::NotDone(format!(
            "the list lacks the groups that did not answer: {groups}"
        ))),
    }
}

/// Returns a line for each index. Only the first has the cells of the table.
fn lines(table: &TableReport) -> Vec<Row> {
    let details = [table.key.join(","), table.rows.to_string(), human_bytes(table.bytes)];
    let mut lines = vec![vec![(Tone::Strong, table.name.clone())]];
    lines[0].extend(details.map(|text| (Tone::Quiet, text)));
    lines.resize(table.indexes.len().max(1), vec![(Tone::Quiet, String::new()); 4]);
    for (line, index) in lines.iter_mut().zip(&table.indexes) {
        let name = index.fields.join(",") + if index.unique { " (unique)" } else { "" };
        line.extend([(Tone::Quiet, name), state(index, table.rows)]);
    }
    lines
}

fn state(index: &IndexReport, rows: u64) -> (Tone, String) {
    let (state, reason) = (&index.state, index.reason.as_deref().unwrap_or_default());
    let progress = format!("{} of {}", index.built.min(rows), count(rows, "row"));
    match state.as_str() {
        "ready" => (Tone::Good, state.clone()),
        "building" => (Tone::Warning, format!("building: {progress}")),
        "waiting" => (Tone::Warning, format!("waiting at {progress}: {reason}")),
        _ => (Tone::Bad, format!("{state}: {reason}")),
    }
}

/// Waits until the index on `fields` is ready, and returns the table's state at that time.
async fn wait_for_index(
    client: &Client,
    mut table: TableReport,
    fields: &[&str],
    output: &mut Output,
) -> Result<TableReport, Failure> {
    let progress = progress_bar("{wide_bar} indexed {human_pos} of {human_len} rows", output);
    let (name, mut noted) = (fields.join(","), None);
    loop {
        let index = find_index(&table, fields)?;
        match (index.state.as_str(), &index.reason) {
            ("ready", _) => {
                drop(progress);
                if index.built > 0 && index.lacking == index.built {
                    let what = if fields.len() == 1 { "the field" } else { "all the fields" };
                    output.note(&format!("warning: no row had {what} {name}: check the spelling"));
                }
                return Ok(table);
            }
            ("failed", reason) => {
                let (table, reason) = (&table.name, reason.as_deref().unwrap_or_default());
                let text = format!(
                    "the build of index {name} failed: {reason}; correct the rows and repeat the command, or run `purlin table index remove {table} {name}`"
                );
                return Err(Failure::Refused { code: "index_failed".to_owned(), text });
            }
            (_, Some(reason)) if noted != index.reason => {
                progress.suspend(|| output.note(&format!("the build of {name} waits: {reason}")));
                noted = Some(reason.clone());
            }
            _ => {}
        }
        progress.set_length(table.rows);
        progress.set_position(index.built);
        tokio::time::sleep(POLL_PAUSE).await;
        let polled = client.retry_json(Request::to(api::Info::new(&table.name), ())).await;
        table = polled.map_err(|failure| {
            let cause = failure.text().unwrap_or_default();
            Failure::Unknown(format!("index {name} was added, but its state is unknown: {cause}"))
        })?;
    }
}

fn find_index<'a>(table: &'a TableReport, fields: &[&str]) -> Result<&'a IndexReport, Failure> {
    let missing = || Failure::NotDone(format!("{} has no index {}", table.name, fields.join(",")));
    table.indexes.iter().find(|it| it.fields == fields).ok_or_else(missing)
}

fn split(fields: &str) -> Vec<&str> {
    fields.split(',').map(str::trim).collect()
}
