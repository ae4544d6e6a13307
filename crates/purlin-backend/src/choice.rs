//! Selects a store from the settings.

use std::fmt;

use purlin_host::config::{Problem, Settings};

/// The names by which one capability's store is configured, recorded and replicated.
#[derive(Debug, Clone, Copy)]
pub struct StoreSpec {
    /// The section with the keys `store` and `postgres_url_file`. It also names the [record](crate::Record).
    pub section: &'static str,
    /// One stored item in messages, such as `job`. An appended `s` must form its plural.
    pub item: &'static str,
    /// The name of the Raft group, or the start of each name if the store has several.
    pub group: &'static str,
    /// The method with which the members start the store on each other.
    pub method: &'static str,
    /// What to do about a database URL that the selected store does not use.
    pub unused_url_advice: &'static str,
}

/// Where a capability stores its state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum StoreKind {
    /// In the node's data dir, or in memory without one. Other nodes do not share this state.
    Embedded,
    /// In a Raft group with the same members as the group `main`.
    Replicated,
    /// In a PostgreSQL database.
    Postgres,
}

impl StoreKind {
    /// Returns the value of the key `store` that selects this store.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Embedded => "embedded",
            Self::Replicated => "replicated",
            Self::Postgres => "postgres",
        }
    }
}

impl fmt::Display for StoreKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl StoreSpec {
    /// Resolves the key `store`, and adds its conflicts with other keys to `problems`.
    pub fn choose(&self, settings: &Settings, problems: &mut Vec<Problem>) -> StoreKind {
        let (key, url_key) = (self.key(), format!("{}.postgres_url_file", self.section));
        let (has_voters, has_url) =
            (!settings.list("raft.voters").is_empty(), settings.is_set(&url_key));
        let kind = match settings.text(&key).as_deref() {
            Some("embedded") => StoreKind::Embedded,
            Some("replicated") => StoreKind::Replicated,
            Some("postgres") => StoreKind::Postgres,
            _ if has_url => StoreKind::Postgres,
            _ if has_voters => StoreKind::Replicated,
            _ => StoreKind::Embedded,
        };
        let conflict = match (kind, has_url) {
            (StoreKind::Replicated, _) if !has_voters => "requires raft.voters".to_owned(),
            (StoreKind::Postgres, false) => format!("requires {url_key}"),
            (StoreKind::Embedded | StoreKind::Replicated, true) => {
                format!("does not use {url_key}: {}", self.unused_url_advice)
            }
            _ => return kind,
        };
        problems.push(settings.problem(&key, format!("is {kind}, which {conflict}")));
        kind
    }

    /// Adapts the `chosen` store to a node without a network, which ignores `raft.voters`.
    ///
    /// # Errors
    /// The settings ask for the replicated store explicitly.
    pub fn without_raft(
        &self,
        settings: &Settings,
        chosen: StoreKind,
    ) -> Result<StoreKind, Problem> {
        if settings.text(&self.key()).as_deref() == Some("replicated") {
            return Err(settings.problem(&self.key(), "is replicated, but a LocalNode has no Raft"));
        }
        Ok(if chosen == StoreKind::Replicated { StoreKind::Embedded } else { chosen })
    }

    pub(crate) fn key(&self) -> String {
        format!("{}.store", self.section)
    }
}

/// Returns the pause between two scrubs of an embedded store. A build without Raft lacks the key.
#[doc(hidden)]
#[must_use]
pub fn scrub_every(settings: &Settings) -> std::time::Duration {
    match settings.is_set("raft.scrub_every") {
        true => settings.duration("raft.scrub_every"),
        false => std::time::Duration::from_secs(24 * 3_600),
    }
}
