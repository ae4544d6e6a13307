//! The history of changed settings. `purlin::settings` re-exports these types.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The old and the new value of a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Difference {
    /// The key, as `section.name`.
    pub key: String,
    /// The old value, if the key was set.
    pub from: Option<String>,
    /// The new value, if the key is set.
    pub to: Option<String>,
    /// Whether the new value is an override.
    pub is_override: bool,
}

/// One change in the history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Revision {
    /// Counts this node's changes, from 1.
    pub number: u64,
    /// The time of the change, in Unix milliseconds.
    pub at_ms: u64,
    /// `set`, `unset`, `reload` or `rollback to N`.
    pub action: String,
    /// The author, or an empty string.
    pub who: String,
    /// The reason, or an empty string.
    pub why: String,
    /// The keys that changed.
    pub changes: Vec<Difference>,
    #[doc(hidden)]
    pub overrides_before: BTreeMap<String, String>,
}

#[doc(hidden)]
impl Difference {
    #[must_use]
    pub fn new(key: String, from: Option<String>, to: Option<String>, is_override: bool) -> Self {
        Self { key, from, to, is_override }
    }
}

#[doc(hidden)]
impl Revision {
    /// Creates a revision without an author, a reason or changes.
    #[must_use]
    pub fn new(number: u64, at_ms: u64, action: String) -> Self {
        let (who, why) = Default::default();
        Self {
            number,
            at_ms,
            action,
            who,
            why,
            changes: Vec::new(),
            overrides_before: BTreeMap::new(),
        }
    }
}
