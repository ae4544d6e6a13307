//! Renders the effective configuration as TOML values with their origins.

use std::time::Duration;

use super::{Config, Key, Origin, key::Keys, value::Value};

/// The effective value of one key after all sources are merged.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct EffectiveSetting {
    /// The key.
    pub key: &'static Key,
    /// Its value as TOML; `None` when it is unset.
    pub value: Option<String>,
    /// The source that set the value.
    pub origin: Origin,
}

impl Config {
    pub(super) fn keys(&self) -> Keys {
        Keys::with(&self.capabilities)
    }

    /// Every key with its value and where the value came from, in the order of [`Key::all`].
    /// The keys of your own capabilities follow.
    ///
    /// The result needs no redaction: secrets are stored in files, and settings hold only their
    /// paths.
    #[must_use]
    pub fn effective_settings(&self) -> Vec<EffectiveSetting> {
        self.keys()
            .iter()
            .map(|key| EffectiveSetting {
                key,
                value: self.settings.get(&key.path()).map(to_toml),
                origin: self.settings.origin(&key.path()),
            })
            .collect()
    }
}

pub(super) fn to_toml(value: &Value) -> String {
    match value {
        Value::NodeName(name) => quoted(name.as_str()),
        Value::ClusterName(name) => quoted(name.as_str()),
        Value::Text(text) => quoted(text),
        Value::Path(path) => quoted(&path.display().to_string()),
        Value::Address(address) => quoted(&address.to_string()),
        Value::List(items) => {
            let items: Vec<_> = items.iter().map(|item| quoted(item)).collect();
            format!("[{}]", items.join(", "))
        }
        Value::Labels(labels) => {
            let pairs: Vec<_> = labels
                .iter()
                .map(|(key, value)| format!("{} = {}", quoted(key), quoted(value)))
                .collect();
            format!("{{ {} }}", pairs.join(", "))
        }
        Value::Count(count) => count.to_string(),
        Value::Switch(is_on) => is_on.to_string(),
        Value::Duration(duration) => quoted(&with_unit(*duration)),
    }
}

fn quoted(text: &str) -> String {
    toml::Value::String(text.to_owned()).to_string()
}

fn with_unit(duration: Duration) -> String {
    if duration.subsec_millis() == 0 {
        format!("{}s", duration.as_secs())
    } else {
        format!("{}ms", duration.as_millis())
    }
}
