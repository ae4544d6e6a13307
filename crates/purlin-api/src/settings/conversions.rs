//! Converts between the bodies and the node's own types.

use purlin_host::config::revision::{Difference, Revision};

use super::{SettingDifference, SettingsRevision};

impl SettingDifference {
    /// Converts each of `differences`.
    #[must_use]
    pub fn all(differences: &[Difference]) -> Vec<Self> {
        let convert =
            |Difference { key, from, to, is_override, .. }| Self { key, from, to, is_override };
        differences.iter().cloned().map(convert).collect()
    }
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
