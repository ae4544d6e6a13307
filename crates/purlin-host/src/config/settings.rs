//! The checked values of all keys.

use std::{
    collections::BTreeMap,
    fmt,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use super::{Problem, value::Value};

/// The source of a setting.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Origin {
    /// No source set the key.
    Default,
    /// A line of a file.
    File {
        /// The file.
        path: Arc<Path>,
        /// Its line, counted from 1.
        line: usize,
    },
    /// An environment variable.
    Env(String),
    /// A command-line flag or a call in the program.
    Flag(String),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File { path, line } => write!(f, "{}:{line}", path.display()),
            Self::Env(name) | Self::Flag(name) => f.write_str(name),
        }
    }
}

/// The value and origin of every key that is set. Each value is within the bounds of its key.
///
/// A key is named by its path, `section.name`.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Settings {
    #[doc(hidden)]
    pub values: BTreeMap<String, (Value, Origin)>,
    #[doc(hidden)]
    pub secrets: Secrets,
}

/// Secrets that were given in code, by the key of the file that each replaces. They are not values
/// of keys, so that no listing of the settings shows them.
#[doc(hidden)]
#[derive(Clone, Default)]
pub struct Secrets(pub BTreeMap<&'static str, String>);

impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

impl Settings {
    /// Whether `key` has a value, which may be its default.
    #[must_use]
    pub fn is_set(&self, key: &str) -> bool {
        self.values.contains_key(key) || self.secrets.0.contains_key(key)
    }

    /// Returns the value of a key of the kind `Text` or `Choice`.
    #[must_use]
    pub fn text(&self, key: &str) -> Option<String> {
        match self.get(key) {
            Some(Value::Text(value)) => Some(value.clone()),
            _ => None,
        }
    }

    /// Returns the value of a key of the kind `Path`.
    #[must_use]
    pub fn path(&self, key: &str) -> Option<PathBuf> {
        match self.get(key) {
            Some(Value::Path(value)) => Some(value.clone()),
            _ => None,
        }
    }

    /// Returns the value of a key of the kind `Address`.
    #[must_use]
    pub fn address(&self, key: &str) -> Option<SocketAddr> {
        match self.get(key) {
            Some(Value::Address(value)) => Some(*value),
            _ => None,
        }
    }

    /// Returns the value of a key of the kind `List` or `HostPorts`. Empty if it is unset.
    #[must_use]
    pub fn list(&self, key: &str) -> Vec<String> {
        match self.get(key) {
            Some(Value::List(value)) => value.clone(),
            _ => Vec::new(),
        }
    }

    /// Returns the value of a key of the kind `Labels`. Empty if it is unset.
    #[must_use]
    pub fn labels(&self, key: &str) -> BTreeMap<String, String> {
        match self.get(key) {
            Some(Value::Labels(value)) => value.clone(),
            _ => BTreeMap::new(),
        }
    }

    /// Returns the value of a key of the kind `Count` or `Bytes`.
    ///
    /// # Panics
    /// If the key has another kind, or is not [set](Self::is_set).
    #[must_use]
    pub fn count(&self, key: &str) -> usize {
        match self.get(key) {
            Some(Value::Count(value)) => *value,
            other => panic!("{key} must be a count that is set, found {other:?}"),
        }
    }

    /// Returns the value of a key of the kind `Duration`.
    ///
    /// # Panics
    /// If the key has another kind, or is not [set](Self::is_set).
    #[must_use]
    pub fn duration(&self, key: &str) -> Duration {
        match self.get(key) {
            Some(Value::Duration(value)) => *value,
            other => panic!("{key} must be a duration that is set, found {other:?}"),
        }
    }

    /// Returns the value of a key of the kind `Switch`.
    ///
    /// # Panics
    /// If the key has another kind, or is not [set](Self::is_set).
    #[must_use]
    pub fn switch(&self, key: &str) -> bool {
        match self.get(key) {
            Some(Value::Switch(value)) => *value,
            other => panic!("{key} must be a switch that is set, found {other:?}"),
        }
    }

    /// Reads the file that `key` names, and trims its text.
    ///
    /// # Errors
    /// The file is unreadable. The problem omits the path, because it may be the secret itself.
    pub fn secret(&self, key: &str) -> Result<Option<String>, Problem> {
        if let Some(given) = self.secrets.0.get(key) {
            return Ok(Some(given.clone()));
        }
        let Some(path) = self.path(key) else { return Ok(None) };
        let bytes = std::fs::read(path)
            .map_err(|why| self.problem(key, format!("must name a readable file: {why}")))?;
        let text = purlin_core::text::decode(&bytes).map_err(|why| self.problem(key, why))?;
        Ok(Some(text.trim().to_owned()))
    }

    /// Creates a problem for `key`. It displays as the origin of the value, the key and `text`.
    #[must_use]
    pub fn problem(&self, key: &str, text: impl fmt::Display) -> Problem {
        Problem::new(self.origin(key), key, text.to_string())
    }

    /// Returns the source that set `key`.
    #[must_use]
    pub fn origin(&self, key: &str) -> Origin {
        self.values.get(key).map_or(Origin::Default, |(_, origin)| origin.clone())
    }

    #[doc(hidden)]
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&Value> {
        self.values.get(key).map(|(value, _)| value)
    }
}
