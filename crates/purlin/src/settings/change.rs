//! Requests to change settings, and their results.

use purlin_host::config::revision::Difference;

use crate::ConfigError;

/// The longest value, author or reason. It bounds the size of the history.
pub(super) const TEXT_BYTES_MAX: usize = 1024;

/// A request for [`LiveSettings::change`](super::LiveSettings::change).
#[derive(Debug, Clone)]
#[must_use]
pub struct Change {
    pub(super) action: Action,
    pub(super) who: String,
    pub(super) why: String,
    pub(super) if_revision: Option<u64>,
    pub(super) is_preview: bool,
}

#[derive(Debug, Clone)]
pub(super) enum Action {
    Edit(Vec<(String, Option<String>)>),
    Rollback(Option<u64>),
    Reload,
}

impl Change {
    /// Overrides `key`. `value` is written as in an environment variable.
    pub fn set(key: &str, value: &str) -> Self {
        Self::edit([(key.to_owned(), Some(value.to_owned()))])
    }

    /// Removes the override of `key`.
    pub fn unset(key: &str) -> Self {
        Self::edit([(key.to_owned(), None)])
    }

    /// Sets several overrides at once, and removes those whose value is `None`.
    pub fn edit(values: impl IntoIterator<Item = (String, Option<String>)>) -> Self {
        Self::of(Action::Edit(values.into_iter().collect()))
    }

    /// Restores the values of revision `to`. `None` undoes the latest change. A value that a
    /// reload has changed since then is restored as an override.
    pub fn rollback(to: Option<u64>) -> Self {
        Self::of(Action::Rollback(to))
    }

    /// Loads the configuration again, and applies its live keys.
    pub fn reload() -> Self {
        Self::of(Action::Reload)
    }

    fn of(action: Action) -> Self {
        let (who, why) = (String::new(), String::new());
        Self { action, who, why, if_revision: None, is_preview: false }
    }

    /// Records the author in the history.
    pub fn by(self, who: impl Into<String>) -> Self {
        Self { who: who.into(), ..self }
    }

    /// Records the reason in the history.
    pub fn because(self, why: impl Into<String>) -> Self {
        Self { why: why.into(), ..self }
    }

    /// Refuses the change unless the node is at `revision`.
    pub fn if_revision(self, revision: u64) -> Self {
        Self { if_revision: Some(revision), ..self }
    }

    /// Only validates the change and reports its effect.
    pub fn preview(self) -> Self {
        Self { is_preview: true, ..self }
    }
}

/// The effect of a [`Change`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChangeReport {
    /// The node's revision now. A preview, or a change without an effect, does not raise it.
    pub revision: u64,
    /// The keys whose value changes, or that gain or lose an override.
    pub changes: Vec<Difference>,
    /// After a reload: the changed keys that take effect only after a restart.
    pub needs_restart: Vec<Difference>,
    /// After a reload: the changed keys that keep their override.
    pub overridden: Vec<Difference>,
}

/// Why a [`Change`] was refused. The settings in effect did not change.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SettingsError {
    /// A key is unknown, a value is invalid, or the reloaded configuration has a problem.
    #[error(transparent)]
    Invalid(#[from] ConfigError),
    /// No component of this node applies a new value of the key.
    #[error("{0} cannot change while this node runs: change its configuration and restart it")]
    NeedsRestart(String),
    /// A value, the author or the reason is too long.
    #[error("{what} of {bytes} bytes exceeds limit {TEXT_BYTES_MAX}")]
    TooLong {
        /// The key, `who` or `why`.
        what: String,
        /// The length of the text.
        bytes: usize,
    },
    /// Another change came first. Read the settings again.
    #[error("the settings are at revision {found}, not {expected}")]
    Conflict {
        /// The argument of [`Change::if_revision`].
        expected: u64,
        /// The node's revision.
        found: u64,
    },
    /// The history is empty.
    #[error("there is no change to roll back")]
    NoHistory,
    /// The history does not reach the revision.
    #[error("cannot roll back to revision {asked}: choose one from {oldest} to {latest}")]
    NoSuchRevision {
        /// The requested revision.
        asked: u64,
        /// The oldest revision that can be restored.
        oldest: u64,
        /// The node's revision.
        latest: u64,
    },
    /// The program has not called [`LiveSettings::reload_with`](super::LiveSettings::reload_with).
    #[error("this node has no configuration that it can load again")]
    NoSource,
    /// The data dir cannot be written. If only the last flush failed, a restart may apply the change.
    #[error("cannot store the settings: {0}")]
    NotStored(String),
}

purlin_core::outcomes!(SettingsError {
    NotStored => NotDone, Retry;
    Invalid | NeedsRestart | TooLong | Conflict | NoHistory | NoSuchRevision | NoSource
        => NotDone, GiveUp;
});
