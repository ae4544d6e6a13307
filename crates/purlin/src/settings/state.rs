//! Decides what a change does. No I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use purlin_core::WallTime;

use super::{
    Difference, HISTORY_MAX, Revision,
    change::{Action, Change, ChangeReport, SettingsError, TEXT_BYTES_MAX},
    stored::Record,
};
use crate::{Config, ConfigError};

type Overrides = BTreeMap<String, String>;

/// The settings of a node between two changes.
#[derive(Debug, Clone)]
pub(super) struct State {
    /// The configuration from the start or from the last reload, without overrides.
    pub(super) loaded: Arc<Config>,
    /// The values in effect. Only followed keys differ from the start.
    pub(super) current: Arc<Config>,
    pub(super) followed: BTreeSet<String>,
    pub(super) record: Record,
}

impl State {
    /// Validates the overrides of `record`. No key is followed yet.
    pub(super) fn new(config: &Config, record: Record) -> Result<Self, ConfigError> {
        config.with_overrides(&record.overrides)?;
        let loaded = Arc::new(config.clone());
        Ok(Self { current: Arc::clone(&loaded), loaded, followed: BTreeSet::new(), record })
    }

    pub(super) fn with_followed(&self, keys: &[&str]) -> Self {
        let mut next = self.clone();
        next.followed.extend(keys.iter().map(|&key| key.to_owned()));
        next.update_current().expect("the overrides are valid, and live keys depend on no other");
        next
    }

    /// Returns the state after `change`. `loaded` replaces the configuration.
    pub(super) fn apply(
        &self,
        change: &Change,
        loaded: Arc<Config>,
        now: WallTime,
    ) -> Result<(Self, ChangeReport), SettingsError> {
        check_length("who", &change.who)?;
        check_length("why", &change.why)?;
        let found = self.record.revision();
        if let Some(expected) = change.if_revision.filter(|&expected| expected != found) {
            return Err(SettingsError::Conflict { expected, found });
        }
        let (action, overrides) = self.overrides_after(&change.action)?;
        let mut next = Self { loaded, ..self.clone() };
        next.record.overrides = overrides;
        next.update_current()?;
        let changes = self.changes_to(&next);
        if !changes.is_empty() {
            let history = &mut next.record.history;
            let mut revision = Revision::new(found + 1, now.as_millis(), action);
            (revision.who, revision.why) = (change.who.clone(), change.why.clone());
            revision.changes.clone_from(&changes);
            revision.overrides_before.clone_from(&self.record.overrides);
            history.push(revision);
            history.drain(..history.len().saturating_sub(HISTORY_MAX));
        }
        let is_reload = matches!(change.action, Action::Reload);
        let report = ChangeReport {
            revision: if change.is_preview { found } else { next.record.revision() },
            changes,
            needs_restart: if is_reload { next.needs_restart() } else { Vec::new() },
            overridden: differences(&self.loaded, &next.loaded, |key| next.has_override(key)),
        };
        Ok((next, report))
    }

    pub(super) fn needs_restart(&self) -> Vec<Difference> {
        differences(&self.current, &self.loaded, |key| !self.followed.contains(key))
    }

    fn has_override(&self, key: &str) -> bool {
        self.record.overrides.contains_key(key)
    }

    fn update_current(&mut self) -> Result<(), ConfigError> {
        let wanted = self.loaded.with_overrides(&self.record.overrides)?;
        self.current = Arc::new(self.current.with_values_of(&wanted, &self.followed)?);
        Ok(())
    }

    /// Returns the name of `action` in the history, and the overrides that it leaves.
    fn overrides_after(&self, action: &Action) -> Result<(String, Overrides), SettingsError> {
        match action {
            Action::Reload => Ok(("reload".to_owned(), self.record.overrides.clone())),
            Action::Edit(values) => {
                let sets = values.iter().any(|(_, value)| value.is_some());
                Ok((if sets { "set" } else { "unset" }.to_owned(), self.edited(values)?))
            }
            Action::Rollback(to) => {
                let to = to.unwrap_or_else(|| self.record.revision().saturating_sub(1));
                Ok((format!("rollback to {to}"), self.rolled_back(to)?))
            }
        }
    }

    fn edited(&self, values: &[(String, Option<String>)]) -> Result<Overrides, SettingsError> {
        let mut overrides = self.record.overrides.clone();
        for (key, value) in values {
            let key = self.loaded.require_key(&key.trim().to_ascii_lowercase())?.path();
            match value {
                None => drop(overrides.remove(&key)),
                Some(value) if self.followed.contains(&key) => {
                    check_length(&key, value)?;
                    overrides.insert(key, unquoted(value.trim()).to_owned());
                }
                Some(_) => return Err(SettingsError::NeedsRestart(key)),
            }
        }
        Ok(overrides)
    }

    fn rolled_back(&self, to: u64) -> Result<Overrides, SettingsError> {
        let history = &self.record.history;
        let oldest = history.first().ok_or(SettingsError::NoHistory)?.number.saturating_sub(1);
        let latest = self.record.revision();
        if !(oldest..=latest).contains(&to) {
            return Err(SettingsError::NoSuchRevision { asked: to, oldest, latest });
        }
        let undone = &history[history.partition_point(|revision| revision.number <= to)..];
        let Some(first) = undone.first() else { return Ok(self.record.overrides.clone()) };
        let mut overrides = first.overrides_before.clone();
        // The node does not edit its file, so only an override can undo a reload.
        let reloaded = undone.iter().filter(|revision| revision.action == "reload");
        for Difference { key, .. } in reloaded.flat_map(|revision| &revision.changes) {
            let mut changes = undone.iter().flat_map(|revision| &revision.changes);
            let value = changes.find(|change| change.key == *key).and_then(|it| it.from.clone());
            if let Some(value) = value.filter(|it| Some(it) != self.loaded.text_of(key).as_ref()) {
                overrides.entry(key.clone()).or_insert(value);
            }
        }
        Ok(overrides)
    }

    fn changes_to(&self, next: &Self) -> Vec<Difference> {
        let change = |key: String| {
            let (from, to) = (self.current.text_of(&key), next.current.text_of(&key));
            let is_override = next.has_override(&key);
            let differs = from != to || is_override != self.has_override(&key);
            differs.then(|| Difference::new(key, from, to, is_override))
        };
        self.loaded.key_paths().into_iter().filter_map(change).collect()
    }
}

fn differences(old: &Config, new: &Config, include: impl Fn(&str) -> bool) -> Vec<Difference> {
    let difference = |key: String| {
        let (from, to) = (old.text_of(&key), new.text_of(&key));
        (from != to && include(&key)).then(|| Difference::new(key, from, to, false))
    };
    old.key_paths().into_iter().filter_map(difference).collect()
}

/// Removes the quotes of a value that was copied from a TOML file.
fn unquoted(value: &str) -> &str {
    value.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(value)
}

fn check_length(what: &str, text: &str) -> Result<(), SettingsError> {
    match text.len() {
        ..=TEXT_BYTES_MAX => Ok(()),
        bytes => Err(SettingsError::TooLong { what: what.to_owned(), bytes }),
    }
}
