//! `purlin counter | set | map | register | switch | text`: replicated state (CRDTs) that stays
//! writable on every side of a partition.

use purlin_api::state::{
    self, CounterReport, CounterRequest, EntryReport, MapReport, RemovedReport, SetReport,
    SpliceRequest, SwitchReport, SwitchRequest, TextReport, ValuesReport, WrittenReport,
};
use purlin_command::{
    Client, CommandResult, Failure, Output, Tone,
    input::{VALUE_BYTES_MAX, value_of},
    listing::{Page, Row, list},
    values::{print_removed, read},
};
use purlin_endpoint::{
    Endpoint,
    content::{Binary, Data, Empty, Json},
};
use serde_json::json;

use super::args::{
    CounterCommand, MapCommand, RegisterCommand, SetCommand, SwitchCommand, TextCommand,
};

/// The maximum number of characters of a value shown in a table.
const SHOWN_CHARS: usize = 60;

// The commands refuse a value before they send it, so they must know the limit of the nodes.
const _: () = assert!(VALUE_BYTES_MAX == purlin_replica::VALUE_BYTES_MAX);

pub(crate) async fn counter(
    client: &Client,
    command: &CounterCommand,
    output: &mut Output,
) -> CommandResult {
    let report: CounterReport = match command {
        CounterCommand::Get { name } => client.call(state::GetCounter::new(name), ()).await?,
        CounterCommand::Add { name, by, kind } => {
            let request = CounterRequest { by: Some(*by), reset: false };
            client.call(state::AddToCounter::new(name).r#type(kind), &request).await?
        }
        CounterCommand::Reset { name } => {
            let request = CounterRequest { by: None, reset: true };
            client.call(state::AddToCounter::new(name), &request).await?
        }
        CounterCommand::Delete { name } => {
            return delete(client, state::RemoveCounter::new(name), output).await;
        }
    };
    if output.is_json() {
        return output.json_entry(&report);
    }
    output.line(&report.value.to_string())
}

pub(crate) async fn set(
    client: &Client,
    command: &SetCommand,
    output: &mut Output,
) -> CommandResult {
    match command {
        SetCommand::Ls { name } => {
            list_set(client, state::GetSet::new(name).limit(10_000), output).await
        }
        SetCommand::Add { name, elements, kind } => {
            for element in elements {
                let done =
                    client.call(state::InsertElement::new(name, element).r#type(kind), ()).await?;
                if output.is_json() {
                    output.json_entry(&done)?;
                }
            }
            Ok(())
        }
        SetCommand::Remove { name, elements } => {
            for element in elements {
                delete(client, state::RemoveElement::new(name, element), output).await?;
            }
            Ok(())
        }
        SetCommand::Has { name, element } => {
            let found = client.find(state::GetElement::new(name, element)).await?.is_some();
            if output.is_json() {
                output
                    .json_entry(&json!({ "name": name, "element": element, "present": found }))?;
            }
            if found {
                return Ok(());
            }
            Err(Failure::NotDone(format!("{element:?} is not in {name:?}")))
        }
    }
}

async fn list_set(
    client: &Client,
    mut next_page: state::GetSet,
    output: &mut Output,
) -> CommandResult {
    if output.is_json() {
        return list(client, next_page, &["ELEMENT"], set_page, output).await;
    }

    loop {
        let page = client.call(next_page.clone(), ()).await?;
        for element in &page.elements {
            output.line(&output.sanitize(element))?;
        }
        for element in &page.elements_base64 {
            output.note(&format!("not text, base64: {element}"));
        }
        let Some(next) = page.next else { return Ok(()) };
        next_page = next_page.after(next);
    }
}

pub(crate) async fn map(
    client: &Client,
    command: &MapCommand,
    output: &mut Output,
) -> CommandResult {
    match command {
        MapCommand::Ls { name } => {
            let endpoint = state::GetMap::new(name).limit(10_000);
            list(client, endpoint, &["KEY", "WRITER", "VALUE"], map_page, output).await
        }
        MapCommand::Get { name, key } => {
            read(client, state::GetField::new(name, &*key_path(key)), key, output).await
        }
        MapCommand::Put { name, key, value, kind } => {
            let endpoint = state::PutField::new(name, &*key_path(key)).r#type(kind);
            write(client, endpoint, value.as_deref(), output).await
        }
        MapCommand::Delete { name, key: Some(key) } => {
            delete(client, state::RemoveField::new(name, &*key_path(key)), output).await
        }
        MapCommand::Delete { name, key: None } => {
            delete(client, state::RemoveMap::new(name), output).await
        }
    }
}

/// Encodes a map key for a URL path. Slashes are kept, because they separate the keys of a nested
/// map.
fn key_path(key: &str) -> Vec<&str> {
    if key.split('/').any(|key| key == "." || key == "..") {
        // HTTP clients would resolve `.` and `..` as relative path segments.
        return vec![key];
    }
    key.split('/').collect()
}

fn set_page(report: &SetReport) -> Page {
    let coded = report.elements_base64.iter().map(|element| format!("base64:{element}"));
    let elements = report.elements.iter().cloned().chain(coded);
    let rows = elements.map(|element| vec![(Tone::Strong, element)]).collect();
    Page::new(report.next.as_deref(), rows)
}

fn map_page(report: &MapReport) -> Page {
    let rows = report.entries.iter().map(entry_row).collect();
    Page::new(report.next.as_deref(), rows)
}

fn entry_row(entry: &EntryReport) -> Row {
    vec![
        (Tone::Strong, key_text(entry)),
        (Tone::Quiet, entry.origin.clone()),
        (Tone::Quiet, value_text(entry)),
    ]
}

/// Formats an entry's key for a table.
pub(crate) fn key_text(entry: &EntryReport) -> String {
    let coded = || format!("base64:{}", entry.key_base64.as_deref().unwrap_or_default());
    entry.key.clone().unwrap_or_else(coded)
}

/// Formats an entry's value for a table, shortened to one line.
pub(crate) fn value_text(entry: &EntryReport) -> String {
    let Some(text) = &entry.value else {
        let coded = entry.value_base64.as_deref().unwrap_or_default();
        return format!("base64:{}", shortened(coded));
    };
    shortened(&text.replace(['\n', '\r', '\t'], " "))
}

fn shortened(text: &str) -> String {
    let mut chars = text.chars();
    let mut short: String = chars.by_ref().take(SHOWN_CHARS).collect();
    if chars.next().is_some() {
        short.push('…');
    }
    short
}

pub(crate) async fn register(
    client: &Client,
    command: &RegisterCommand,
    output: &mut Output,
) -> CommandResult {
    match command {
        RegisterCommand::Get { name, multi: false } => {
            read(client, state::GetRegister::new(name), name, output).await
        }
        RegisterCommand::Get { name, multi: true } => {
            let report: ValuesReport = client.call(state::GetValues::new(name), ()).await?;
            if output.is_json() {
                return output.json_entry(&report);
            }
            for value in &report.values {
                output.line(value)?;
            }
            for value in &report.values_base64 {
                output.note(&format!("not text, base64: {value}"));
            }
            Ok(())
        }
        RegisterCommand::Put { name, value, multi: false } => {
            write(client, state::PutRegister::new(name), value.as_deref(), output).await
        }
        RegisterCommand::Put { name, value, multi: true } => {
            write(client, state::PutValue::new(name), value.as_deref(), output).await
        }
        RegisterCommand::Delete { name, multi: false } => {
            delete(client, state::RemoveRegister::new(name), output).await
        }
        RegisterCommand::Delete { name, multi: true } => {
            delete(client, state::RemoveValues::new(name), output).await
        }
    }
}

pub(crate) async fn switch(
    client: &Client,
    command: &SwitchCommand,
    output: &mut Output,
) -> CommandResult {
    let (name, kind, on) = match command {
        SwitchCommand::Get { name } => {
            let report: SwitchReport = client.call(state::GetSwitch::new(name), ()).await?;
            let word = if report.on { "on" } else { "off" };
            return if output.is_json() { output.json_entry(&report) } else { output.line(word) };
        }
        SwitchCommand::Delete { name } => {
            return delete(client, state::RemoveSwitch::new(name), output).await;
        }
        SwitchCommand::On { name, kind } => (name, kind, true),
        SwitchCommand::Off { name, kind } => (name, kind, false),
    };
    let report =
        client.call(state::PutSwitch::new(name).r#type(kind), &SwitchRequest { on }).await?;
    if output.is_json() { output.json_entry(&report) } else { Ok(()) }
}

pub(crate) async fn text(
    client: &Client,
    command: &TextCommand,
    output: &mut Output,
) -> CommandResult {
    let report: TextReport = match command {
        TextCommand::Get { name } => {
            return read(client, state::GetText::new(name), name, output).await;
        }
        TextCommand::Delete { name } => {
            return delete(client, state::RemoveText::new(name), output).await;
        }
        TextCommand::Put { name, text } => {
            client.call(state::PutText::new(name), value_of(text.as_deref())?).await?
        }
        TextCommand::Insert { name, text, at, delete } => {
            let insert = String::from_utf8(value_of(Some(text))?)
                .map_err(|error| Failure::NotDone(format!("standard input: {error}")))?;
            let request = SpliceRequest { at: *at, delete: *delete, insert };
            client.call(state::SpliceText::new(name), &request).await?
        }
    };
    if output.is_json() {
        return output.json_entry(&report);
    }
    output.line(&report.chars.to_string())
}

/// Writes a value, and prints its version where it has one.
pub(crate) async fn write(
    client: &Client,
    endpoint: impl Endpoint<Body = Data<Binary>, Response = Json<WrittenReport>>,
    value: Option<&str>,
    output: &mut Output,
) -> CommandResult {
    let done: WrittenReport = client.call(endpoint, value_of(value)?).await?;
    match &done.version {
        _ if output.is_json() => output.json(&done),
        Some(version) => output.line(version),
        None => Ok(()),
    }
}

/// Deletes the value at `endpoint`. If it is absent, prints a note and succeeds.
pub(crate) async fn delete(
    client: &Client,
    endpoint: impl Endpoint<Body = Empty, Response = Json<RemovedReport>>,
    output: &mut Output,
) -> CommandResult {
    print_removed(client.call(endpoint, ()).await?, output)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_path_keeps_slashes_unless_it_has_dot_segments() {
        for (key, path) in [
            ("a", "a"),
            ("eu/de/vat", "eu/de/vat"),
            ("a b/50%", "a%20b/50%25"),
            ("a/../b", "a%2F..%2Fb"),
        ] {
            assert_eq!(purlin_endpoint::PathArgument::encode(&*key_path(key)), path);
        }
    }
}
