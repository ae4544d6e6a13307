//! The JSON bodies of these endpoints.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

/// The settings of one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct SettingsReport {
    /// The node's name.
    pub node: String,
    /// The number of this node's latest change, or 0 before the first.
    pub revision: u64,
    /// The keys that can change while the node runs.
    pub settings: Vec<SettingReport>,
    /// The changes that the last reload found and that need a restart.
    pub needs_restart: Vec<SettingDifference>,
}

/// A key that can change while the node runs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct SettingReport {
    /// The key, as `section.name`.
    #[cfg_attr(feature = "openapi", schema(example = "log.level"))]
    pub key: String,
    /// The value in effect.
    pub value: Option<String>,
    /// `override`, `default`, a line of the file, a variable or a flag.
    pub origin: String,
    /// If the key has an override: the value without it.
    pub configured: Option<String>,
    /// What the key does.
    pub doc: String,
}

/// The old and the new value of a key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct SettingDifference {
    /// The key, as `section.name`.
    pub key: String,
    /// The old value, if the key was set.
    pub from: Option<String>,
    /// The new value, if the key is set.
    pub to: Option<String>,
    /// Whether the new value is an override.
    pub is_override: bool,
}

impl fmt::Display for SettingDifference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [from, to] = [&self.from, &self.to].map(|it| it.as_deref().unwrap_or("(unset)"));
        write!(f, "{} {from} -> {to}", self.key)
    }
}

/// The effect of a change on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct SettingsChangeReport {
    /// The node's name. No other node is affected.
    pub node: String,
    /// The node's revision now.
    pub revision: u64,
    /// Whether this is a preview, so that nothing has changed.
    pub is_preview: bool,
    /// The keys whose value changes, or that gain or lose an override.
    pub changes: Vec<SettingDifference>,
    /// After a reload: the changed keys that take effect only after a restart.
    pub needs_restart: Vec<SettingDifference>,
    /// After a reload: the changed keys that keep their override.
    pub overridden: Vec<SettingDifference>,
}

/// The latest changes of one node's settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct SettingsHistory {
    /// The node's name.
    pub node: String,
    /// At most 100 changes, oldest first.
    pub revisions: Vec<SettingsRevision>,
}

/// One change in the history.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct SettingsRevision {
    /// Counts this node's changes, from 1.
    pub revision: u64,
    /// The time of the change, in Unix milliseconds.
    pub at_ms: u64,
    /// `set`, `unset`, `reload` or `rollback to N`.
    pub action: String,
    /// The name of the caller, or `SIGHUP`.
    pub who: String,
    /// The reason, or an empty string.
    pub why: String,
    /// The keys that changed.
    pub changes: Vec<SettingDifference>,
}

/// A request to set or remove overrides.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SettingsRequest {
    /// The new value of each key, as a string, a number or a boolean. `null` removes the override.
    #[cfg_attr(feature = "openapi", schema(value_type = Object, example = json!({"log.level": "debug", "http.streams_max": null})))]
    pub values: BTreeMap<String, serde_json::Value>,
}
