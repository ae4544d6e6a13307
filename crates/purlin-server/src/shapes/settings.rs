//! The JSON bodies of the routes for live settings.

use std::collections::BTreeMap;

use purlin::settings::{Difference, Revision};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The settings of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SettingReport {
    /// The key, as `section.name`.
    #[schema(example = "log.level")]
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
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

impl std::fmt::Display for SettingDifference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [from, to] = [&self.from, &self.to].map(|it| it.as_deref().unwrap_or("(unset)"));
        write!(f, "{} {from} -> {to}", self.key)
    }
}

impl SettingDifference {
    pub(crate) fn all(differences: &[Difference]) -> Vec<Self> {
        let convert =
            |Difference { key, from, to, is_override, .. }| Self { key, from, to, is_override };
        differences.iter().cloned().map(convert).collect()
    }
}

/// The effect of a change on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SettingsHistory {
    /// The node's name.
    pub node: String,
    /// At most 100 changes, oldest first.
    pub revisions: Vec<SettingsRevision>,
}

/// One change in the history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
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

impl From<&Revision> for SettingsRevision {
    fn from(revision: &Revision) -> Self {
        Self {
            revision: revision.number,
            at_ms: revision.at_ms,
            action: revision.action.clone(),
            who: revision.who.clone(),
            why: revision.why.clone(),
            changes: SettingDifference::all(&revision.changes),
        }
    }
}

/// A request to set or remove overrides.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct SettingsRequest {
    /// The new value of each key, as a string, a number or a boolean. `null` removes the override.
    #[schema(value_type = Object, example = json!({"log.level": "debug", "http.streams_max": null}))]
    pub(crate) values: BTreeMap<String, serde_json::Value>,
}
