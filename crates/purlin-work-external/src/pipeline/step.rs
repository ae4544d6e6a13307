//! The steps of a pipeline in a work file.

use std::path::Path;

use purlin_pipeline::{CloudEvents, Failure, Message};

use super::{
    call::{self, Call},
    condition::Condition,
    field::{Field, json_of},
};
use crate::{
    action::Runners,
    command, json, request,
    table::{Parsed, Table},
};

/// The key that chooses each kind of step, and its further keys.
const KINDS: [(&str, &[&[&str]]); 6] = [
    ("filter", &[]),
    ("select", &[]),
    ("key", &[]),
    ("cloud_events", &[&["source", "type"]]),
    ("command", &[call::KEYS, call::COMMAND_KEYS, command::KEYS]),
    ("url", &[call::KEYS, request::KEYS]),
];

#[derive(Debug)]
pub(super) enum Step {
    Filter(Condition),
    /// The names of the new payload's fields, and their values.
    Select(Vec<(String, Field)>),
    Key(Field),
    CloudEvents(CloudEvents),
    Call(Call),
}

impl Step {
    /// Returns the key that chooses the step, and refuses the keys of other steps.
    pub(super) fn kind(table: &Table<'_>) -> Parsed<&'static str> {
        let Some((kind, keys)) = KINDS.into_iter().find(|(kind, _)| table.get(kind).is_some())
        else {
            let kinds = KINDS.map(|(kind, _)| kind);
            let others = KINDS.iter().flat_map(|(_, keys)| keys.iter().copied());
            table.allow(&Vec::from_iter([&kinds[..], &["name"]].into_iter().chain(others)))?;
            return Err(table.error("", &format!("set one of {}", kinds.join(", "))));
        };
        table.allow(&[&[kind, "name"], &keys.concat()])?;
        Ok(kind)
    }

    /// `names` are those of the pipeline and of the step.
    pub(super) fn parse(
        kind: &str,
        table: &Table<'_>,
        names: [&str; 2],
        dir: &Path,
    ) -> Parsed<Self> {
        let invalid = |why: String| table.error(kind, &why);
        Ok(match kind {
            "filter" => Self::Filter(Condition::parse(table.required(kind)?).map_err(invalid)?),
            "select" => Self::Select(
                parse_selection(&table.list(kind)?.unwrap_or_default()).map_err(invalid)?,
            ),
            "key" => Self::Key(Field::parse(table.required(kind)?).map_err(invalid)?),
            "cloud_events" => Self::CloudEvents(parse_cloud_events(table)?),
            _ => Self::Call(Call::parse(table, names, dir)?),
        })
    }

    pub(super) fn is_command(&self) -> bool {
        matches!(self, Self::Call(call) if call.is_command())
    }

    /// Returns the message for the next step, unless this one drops it.
    pub(super) async fn run(
        &self,
        message: Message,
        runners: &Runners,
    ) -> Result<Option<Message>, Failure> {
        Ok(Some(match self {
            Self::Filter(condition) => return Ok(condition.holds(&message)?.then_some(message)),
            Self::Select(fields) => select(fields, message)?,
            Self::Key(field) => {
                let key = field.bytes(&message)?;
                message.with_key(
                    key.ok_or_else(|| Failure::rejected("the field of the key has no value"))?,
                )
            }
            Self::CloudEvents(mode) => mode.convert(&message)?,
            Self::Call(call) => Box::pin(call.run(message, runners)).await?,
        }))
    }
}

fn parse_selection(entries: &[&str]) -> Result<Vec<(String, Field)>, String> {
    let mut fields = Vec::<(String, _)>::new();
    for entry in entries {
        let last = entry.rsplit('.').next().unwrap_or_default().trim_start_matches('$');
        let (field, name) = entry.split_once(" as ").unwrap_or((entry, last));
        let name = json::quoted(name.trim());
        if fields.iter().any(|(other, _)| *other == name) {
            return Err(format!("two fields have the name {name}: write \"{field} as NAME\""));
        }
        fields.push((name, Field::parse(field.trim())?));
    }
    if fields.is_empty() { Err("needs at least one field".to_owned()) } else { Ok(fields) }
}

fn select(fields: &[(String, Field)], message: Message) -> Result<Message, Failure> {
    let mut selected = Vec::new();
    for (name, field) in fields {
        let value = match field {
            Field::Payload if let Ok(whole) = json_of(&message) => Some(whole.to_owned()),
            _ if !field.is_in_json()
                && field.bytes(&message)?.is_some_and(|it| str::from_utf8(&it).is_err()) =>
            {
                return Err(Failure::rejected(format!("the value of {name} is not UTF-8")));
            }
            _ => field.json(&message)?,
        };
        if value.is_none() && !field.fits(&message) {
            return Err(Failure::rejected(format!("{name} needs a payload that is a JSON object")));
        }
        selected.extend(value.map(|value| format!("{name}:{value}")));
    }
    Ok(message.with_payload(format!("{{{}}}", selected.join(","))))
}

fn parse_cloud_events(table: &Table<'_>) -> Parsed<CloudEvents> {
    let mode = match &*table.required("cloud_events")?.to_ascii_lowercase() {
        "binary" => CloudEvents::binary(),
        "structured" => CloudEvents::structured(),
        "kafka" => CloudEvents::kafka(),
        _ => return Err(table.error("cloud_events", &"must be binary, structured or kafka")),
    };
    match (table.text("source")?, table.text("type")?) {
        (None, None) => Ok(mode),
        (Some(source), Some(kind)) if !source.is_empty() && !kind.is_empty() => {
            Ok(mode.wrap(source, kind))
        }
        _ => Err(table.error("", &"set both source and type, or neither")),
    }
}
