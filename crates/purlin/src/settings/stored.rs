//! The file in the data dir that holds the overrides and the history.

use std::collections::BTreeMap;

use purlin_core::text;
use purlin_store::disk;
use serde::{Deserialize, Serialize};

use super::{Revision, state::State};
use crate::{
    Config, ConfigError, DataDir, DataDirError,
    config::{Origin, Problem},
};

/// The file exists only after the first change.
const FILE: &str = "settings.toml";
const FORMAT: i64 = 1;

/// The content of the file, after its line `format = 1`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    #[serde(default)]
    pub(super) overrides: BTreeMap<String, String>,
    /// Oldest first.
    #[serde(default)]
    pub(super) history: Vec<Revision>,
}

impl Record {
    pub(super) fn revision(&self) -> u64 {
        self.history.last().map_or(0, |revision| revision.number)
    }

    pub(super) fn encode(&self) -> String {
        let body = toml::to_string(self).expect("a record has only strings, numbers and tables");
        format!("# Written by `purlin settings`.\nformat = {FORMAT}\n{body}")
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, String> {
        let text = text::decode(bytes).map_err(|error| error.to_string())?;
        let table: toml::Table =
            text.parse().map_err(|it: toml::de::Error| it.message().to_owned())?;
        match table.get("format").and_then(toml::Value::as_integer) {
            Some(FORMAT) => table.try_into().map_err(|error| error.message().to_owned()),
            Some(other) => Err(format!("it has format {other}, and this release reads {FORMAT}")),
            None => Err("it has no format number".to_owned()),
        }
    }
}

/// Reads the file. A node does not start with an unusable one, because it would ignore settings.
pub(super) fn load(config: &Config, data: &DataDir) -> Result<State, ConfigError> {
    let path = data.path().join(FILE);
    let unusable = |why: String| {
        let text = format!(
            "cannot use {}: {why}; correct the file, or delete it to drop all overrides",
            path.display()
        );
        ConfigError::one(Problem::new(Origin::Default, "", text))
    };
    let record = match disk::read(&**data.disk(), &path) {
        Ok(Some(bytes)) => Record::decode(&bytes).map_err(unusable)?,
        Ok(None) => Record::default(),
        Err(error) => return Err(unusable(error.to_string())),
    };
    let state = State::new(config, record).map_err(|error| unusable(error.to_string()))?;
    for (key, value) in &state.record.overrides {
        tracing::info!(
            key,
            value,
            "an override from `purlin settings` replaces a configured value"
        );
    }
    Ok(state)
}

pub(super) fn save(record: &Record, data: &DataDir) -> Result<(), DataDirError> {
    data.replace(&data.path().join(FILE), &record.encode())
}
