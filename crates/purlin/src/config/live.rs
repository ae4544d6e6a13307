//! The keys that can change while a node runs, and the configurations that such changes produce.

use std::collections::{BTreeMap, BTreeSet};

use super::{Config, ConfigError, Key, Origin, Problem, Sources, show::to_toml, value::Value};

/// The live keys of the node itself. Each has a default and a scalar value, so that a change can be stored and undone as text.
const LIVE: [&str; 9] = [
    "node.drain_deadline",
    "http.connections_max",
    "http.streams_max",
    "http.head_timeout",
    "http.body_timeout",
    "http.requests_per_second",
    "http.stream_writes_per_second",
    "limits.processes_max",
    "log.level",
];

/// The origin that an overridden key shows.
const OVERRIDE: &str = "override";

impl Key {
    /// Whether the `purlin` binary can change this key without a restart. In your own program, see
    /// [`LiveSettings::is_live`](crate::settings::LiveSettings::is_live).
    #[must_use]
    pub fn is_live(&self) -> bool {
        LIVE.contains(&self.path().as_str()) || self.is_declared_live()
    }
}

impl Config {
    /// Finds the key `path`. The error suggests a similar key.
    pub(crate) fn require_key(&self, path: &str) -> Result<&'static Key, ConfigError> {
        let keys = self.keys();
        keys.find(path)
            .ok_or_else(|| Problem::new(Origin::Default, path, keys.suggest(path)).into())
    }

    pub(crate) fn key_paths(&self) -> Vec<String> {
        self.keys().iter().map(Key::path).collect()
    }

    /// Returns the value of `key` as it would be written in an environment variable.
    pub(crate) fn text_of(&self, key: &str) -> Option<String> {
        self.settings.get(key).map(|value| match value {
            Value::Text(text) => text.clone(),
            other => to_toml(other).trim_matches('"').to_owned(),
        })
    }

    /// Validates `overrides` and applies them.
    pub(crate) fn with_overrides(
        &self,
        overrides: &BTreeMap<String, String>,
    ) -> Result<Self, ConfigError> {
        let set = |sources: Sources, (key, value)| sources.set(key, value, OVERRIDE);
        overrides.iter().fold(Sources::from_config(self), set).load()
    }

    /// Takes the values of `keys` from `other`.
    pub(crate) fn with_values_of(
        &self,
        other: &Self,
        keys: &BTreeSet<String>,
    ) -> Result<Self, ConfigError> {
        let (mut settings, mut problems) = (self.settings.clone(), Vec::new());
        let taken = other.settings.values.iter().filter(|(key, _)| keys.contains(*key));
        settings.values.extend(taken.map(|(key, value)| (key.clone(), value.clone())));
        let config = Self::assemble(settings, self.capabilities.clone(), &mut problems);
        ConfigError::unless_empty(problems).map(|()| config)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_live_key_can_be_restored_from_its_text() {
        let config = Sources::new().text("[node]\nname = 'n1'").load().unwrap();
        for key in &Key::all().iter().filter(|key| key.is_live()).map(Key::path).collect::<Vec<_>>()
        {
            let text = config.text_of(key).expect(key);
            let value = Value::read(
                config.require_key(key).unwrap().kind,
                &super::super::value::Raw::Word(text),
                "".as_ref(),
            );
            assert_eq!(value.as_ref().ok(), config.settings.get(key), "{key}");
        }
    }
}
