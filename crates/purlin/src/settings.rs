//! Settings that change while a node runs.
//!
//! A [`Change`] sets or removes *overrides*, undoes earlier changes, or loads the configuration
//! again. An override takes precedence over the file, the environment and the flags. Overrides and
//! their history are stored in the data dir, if the node has one.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use purlin::{DevAuthority, Node, settings::Change};
//!
//! let node = Node::builder().name("n1").dev(&DevAuthority::new()?).start().await?;
//! node.settings().change(Change::set("limits.processes_max", "5000").by("ada")).await?;
//! assert_eq!(node.settings().current().limits.processes_max, 5000);
//! node.settings().change(Change::rollback(None)).await?;
//! # node.shutdown().await;
//! # Ok(()) }
//! ```
//!
//! `change` has the requests and results, `state` decides what a change does, and `stored` is the
//! file. This module orders the changes and passes them to the components that follow a key.

mod change;
mod state;
mod stored;
#[cfg(test)]
mod tests;

use std::{fmt, sync::Arc};

use parking_lot::Mutex;
use purlin_core::Clock;

#[doc(inline)]
pub use purlin_host::config::revision::{Difference, Revision};

pub use self::change::{Change, ChangeReport, SettingsError};
use self::{change::Action, state::State};
use crate::{
    Config, ConfigError, DataDir,
    config::{Key, Problem},
};

/// The number of revisions that a node keeps. The oldest is dropped first.
pub const HISTORY_MAX: usize = 100;

/// The settings of one running node. Cheap to clone.
///
/// # Guarantees
/// A change affects only this node. It is applied completely or not at all, and it is on disk
/// before it takes effect.
#[derive(Clone)]
pub struct LiveSettings(Arc<Shared>);

struct Shared {
    /// Locked during a whole change, so that followers see changes in order.
    hooks: Mutex<Hooks>,
    state: Mutex<Arc<State>>,
    data: Option<Arc<DataDir>>,
    clock: Arc<dyn Clock>,
}

type Follower = Box<dyn Fn(&Config) + Send>;
type Check = Box<dyn Fn(&Config) -> Vec<Problem> + Send>;
type Loader = Box<dyn Fn() -> Result<Config, ConfigError> + Send>;
type Observer = Box<dyn Fn(&Result<ChangeReport, SettingsError>) + Send>;

#[derive(Default)]
struct Hooks {
    followers: Vec<Follower>,
    checks: Vec<Check>,
    loader: Option<Loader>,
    observers: Vec<Observer>,
}

/// A node's settings at one revision.
#[derive(Debug, Clone)]
pub struct Snapshot(Arc<State>);

impl fmt::Debug for LiveSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "settings at revision {}", self.snapshot().revision())
    }
}

impl LiveSettings {
    /// Loads the stored overrides. They take effect when a component follows their keys.
    pub(crate) fn open(
        config: &Config,
        data: Option<Arc<DataDir>>,
        clock: Arc<dyn Clock>,
    ) -> Result<Self, ConfigError> {
        let state = match &data {
            Some(data) => stored::load(config, data)?,
            None => State::new(config, stored::Record::default())?,
        };
        let state = Mutex::new(Arc::new(state));
        Ok(Self(Arc::new(Shared { hooks: Mutex::default(), state, data, clock })))
    }

    /// Returns the configuration in effect. [`Node::config`](crate::Node::config) stays as it was at
    /// the start.
    #[must_use]
    pub fn current(&self) -> Arc<Config> {
        Arc::clone(&self.0.state.lock().current)
    }

    /// Returns the values, the overrides and the history.
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        Snapshot(Arc::clone(&self.0.state.lock()))
    }

    /// Whether `key` can change on this node, because a component [follows](Self::follow) it.
    #[must_use]
    pub fn is_live(&self, key: &str) -> bool {
        self.snapshot().is_live(key)
    }

    /// Makes `keys` live. Calls `apply` now, and after each change of any key.
    ///
    /// `apply` must not block or register another callback. The node owns it, so it must not hold
    /// the node.
    ///
    /// # Panics
    /// If a key is unknown or is not [live](Key::is_live).
    pub fn follow(&self, keys: &[&str], apply: impl Fn(&Config) + Send + 'static) {
        self.add_follower(keys, Box::new(apply));
    }

    fn add_follower(&self, keys: &[&str], apply: Follower) {
        for key in keys {
            assert!(
                self.current().require_key(key).is_ok_and(Key::is_live),
                "{key} is not a live key"
            );
        }
        let mut hooks = self.0.hooks.lock();
        let state = self.snapshot().0.with_followed(keys);
        apply(&state.current);
        *self.0.state.lock() = Arc::new(state);
        hooks.followers.push(apply);
    }

    /// Adds your own validation. A change is refused if `check` finds a problem in its result.
    pub fn validate_with(&self, check: impl Fn(&Config) -> Vec<Problem> + Send + 'static) {
        self.0.hooks.lock().checks.push(Box::new(check));
    }

    /// Enables [`Change::reload`], which SIGHUP also runs. `load` must return the whole
    /// configuration, including the settings that were made on the builder.
    pub fn reload_with(&self, load: impl Fn() -> Result<Config, ConfigError> + Send + 'static) {
        self.0.hooks.lock().loader = Some(Box::new(load));
    }

    /// Calls `observe` with the result of each reload that SIGHUP caused.
    pub fn on_signalled_reload(
        &self,
        observe: impl Fn(&Result<ChangeReport, SettingsError>) + Send + 'static,
    ) {
        self.0.hooks.lock().observers.push(Box::new(observe));
    }

    /// Validates `change` and, unless it is a preview, stores and applies it.
    ///
    /// # Errors
    /// [`SettingsError`]. The settings in effect did not change.
    ///
    /// # Cancel safety
    /// If the future is dropped, the change is applied completely or not at all.
    pub async fn change(&self, change: Change) -> Result<ChangeReport, SettingsError> {
        let shared = Arc::clone(&self.0);
        let Some(data) = self.0.data.clone() else { return shared.change(&change) };
        let stopping = || Err(SettingsError::NotStored("the node is stopping".to_owned()));
        data.without_blocking(move |_| shared.change(&change)).await.unwrap_or_else(stopping)
    }

    /// Reloads the configuration in the background, if the program has enabled reloads.
    pub(crate) fn reload_on_signal(&self) {
        let settings = self.clone();
        tokio::spawn(async move {
            let result = settings.change(Change::reload().by("SIGHUP")).await;
            match &result {
                Err(SettingsError::NoSource) => return,
                Err(error) => tracing::error!(%error, "the configuration was not reloaded"),
                Ok(_) => tracing::info!("the configuration was reloaded"),
            }
            settings.0.hooks.lock().observers.iter().for_each(|observe| observe(&result));
        });
    }
}

impl Shared {
    fn change(&self, change: &Change) -> Result<ChangeReport, SettingsError> {
        let hooks = self.hooks.lock();
        let before = Arc::clone(&self.state.lock());
        let loaded = match change.action {
            Action::Reload => Arc::new(hooks.loader.as_ref().ok_or(SettingsError::NoSource)?()?),
            Action::Edit(_) | Action::Rollback(_) => Arc::clone(&before.loaded),
        };
        let (after, report) = before.apply(change, loaded, self.clock.wall())?;
        let problems = hooks.checks.iter().flat_map(|check| check(&after.current));
        ConfigError::unless_empty(problems.collect())?;
        if change.is_preview {
            return Ok(report);
        }
        if let Some(data) = self.data.as_ref().filter(|_| !report.changes.is_empty()) {
            stored::save(&after.record, data)
                .map_err(|error| SettingsError::NotStored(error.to_string()))?;
        }
        hooks.followers.iter().for_each(|apply| apply(&after.current));
        *self.state.lock() = Arc::new(after);
        log(change, &report);
        Ok(report)
    }
}

fn log(change: &Change, report: &ChangeReport) {
    for Difference { key, from, to, .. } in &report.changes {
        let (from, to) = (from.as_deref(), to.as_deref());
        let (revision, who) = (report.revision, change.who.as_str());
        tracing::info!(key, from, to, revision, who, "a setting was changed");
    }
    for Difference { key, .. } in &report.needs_restart {
        tracing::warn!(key, "a changed setting takes effect only after a restart");
    }
    for Difference { key, .. } in &report.overridden {
        tracing::warn!(key, "a changed setting has an override: see `purlin settings unset`");
    }
}

impl Snapshot {
    /// Returns the number of the latest change, or 0 before the first.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.0.record.revision()
    }

    /// Returns the latest [`HISTORY_MAX`] changes, oldest first.
    #[must_use]
    pub fn history(&self) -> &[Revision] {
        &self.0.record.history
    }

    /// Returns the configuration in effect.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.0.current
    }

    /// Whether `key` can change on this node.
    #[must_use]
    pub fn is_live(&self, key: &str) -> bool {
        self.0.followed.contains(key)
    }

    /// Returns the value of `key` in effect, as [`Change::set`] takes it.
    #[must_use]
    pub fn value(&self, key: &str) -> Option<String> {
        self.0.current.text_of(key)
    }

    /// Returns the value that `key` has without its override.
    #[must_use]
    pub fn configured_value(&self, key: &str) -> Option<String> {
        self.0.loaded.text_of(key)
    }

    /// Whether `key` has an override.
    #[must_use]
    pub fn is_overridden(&self, key: &str) -> bool {
        self.0.record.overrides.contains_key(key)
    }

    /// Returns the changes that the last reload found and that need a restart.
    #[must_use]
    pub fn needs_restart(&self) -> Vec<Difference> {
        self.0.needs_restart()
    }
}
