//! The declaration of a configuration key.

use std::time::Duration;

/// Declares a key of `purlin.toml`. The key `section.name` is also the variable
/// `PURLIN_SECTION__NAME`.
///
/// Listings and reviews show the value. For a secret, declare the path of a file, and read it with
/// [`Settings::secret`](super::Settings::secret).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeySpec {
    /// The TOML table that contains the key, in lower case.
    pub section: &'static str,
    /// The key's name within its table, in lower case.
    pub name: &'static str,
    /// The type and bounds of the value.
    pub kind: Kind,
    /// The default as it would be written in the environment; `None` means unset.
    pub default: Option<&'static str>,
    /// Describes the key's effect.
    pub doc: &'static str,
    /// Whether the key can change without a restart.
    pub is_live: bool,
    /// Whether a node that `purlin join` adds copies the value from the member that admits it.
    pub is_inherited: bool,
}

impl KeySpec {
    /// Declares a key whose value is the same on all nodes. A node that `purlin join` adds copies it
    /// from the member that admits it. A file that the value names is not copied.
    ///
    /// The key is unset by default.
    #[must_use]
    pub const fn inherited(
        section: &'static str,
        name: &'static str,
        kind: Kind,
        doc: &'static str,
    ) -> Self {
        Self { is_inherited: true, ..Self::per_node(section, name, kind, doc) }
    }

    /// Declares a key that each node sets for itself. It is unset by default.
    #[must_use]
    pub const fn per_node(
        section: &'static str,
        name: &'static str,
        kind: Kind,
        doc: &'static str,
    ) -> Self {
        Self { section, name, kind, default: None, doc, is_live: false, is_inherited: false }
    }

    /// Declares a key as [`per_node`](Self::per_node) does.
    #[deprecated(since = "0.1.3", note = "choose `KeySpec::inherited` or `KeySpec::per_node`")]
    #[must_use]
    pub const fn new(
        section: &'static str,
        name: &'static str,
        kind: Kind,
        doc: &'static str,
    ) -> Self {
        Self::per_node(section, name, kind, doc)
    }

    /// Sets the default, written as in an environment variable: `"250ms"`, `"4MiB"`, `"true"`.
    #[must_use]
    pub const fn default(self, value: &'static str) -> Self {
        Self { default: Some(value), ..self }
    }

    /// Lets the key change while a cluster node runs; see [`Host::follow`](crate::Host::follow).
    ///
    /// # Panics
    /// Unless the key has a default and a scalar value. Only then can a change be stored and undone
    /// as text. In a constant, this is a compile error.
    #[must_use]
    pub const fn live(self) -> Self {
        let is_scalar = !matches!(self.kind, Kind::List | Kind::HostPorts | Kind::Labels);
        assert!(
            self.default.is_some() && is_scalar,
            "a live key needs a default and a scalar value"
        );
        Self { is_live: true, ..self }
    }
}

/// The type and bounds of a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Kind {
    /// A node's name: 1 to 63 letters, digits and inner `-`.
    NodeName,
    /// A cluster name, with the same allowed characters as a node name.
    ClusterName,
    /// Any text that is not empty.
    Text,
    /// A path. Relative paths are resolved against the config file's directory.
    Path,
    /// `IP:PORT`, or `localhost:PORT`.
    Address,
    /// A list of strings; comma-separated in an environment variable.
    List,
    /// A list of `HOST:PORT`.
    HostPorts,
    /// A table of strings; `key=value,key=value` in an environment variable.
    Labels,
    /// A whole number.
    Count {
        /// Smallest allowed.
        min: usize,
        /// Largest allowed.
        max: usize,
    },
    /// Bytes: a whole number, or text with `KiB`, `MiB` or `GiB`.
    Bytes {
        /// Smallest allowed.
        min: usize,
        /// Largest allowed.
        max: usize,
    },
    /// Text with a unit: `250ms`, `5s`, `2m`.
    Duration {
        /// Shortest allowed.
        min: Duration,
        /// Longest allowed.
        max: Duration,
    },
    /// One of these words.
    Choice(&'static [&'static str]),
    /// `true` or `false`.
    Switch,
    /// A log level, or a filter with per-module levels, such as `info,purlin_net=debug`.
    LogFilter,
}

impl Kind {
    pub(super) fn expected(self) -> String {
        match self {
            Self::NodeName | Self::ClusterName => {
                "a name of 1 to 63 letters, digits and inner '-'".to_owned()
            }
            Self::Text => "a non-empty string".to_owned(),
            Self::Path => "a path".to_owned(),
            Self::Address => "an address such as \"127.0.0.1:7400\"".to_owned(),
            Self::List => "a list of strings".to_owned(),
            Self::HostPorts => "a list of \"host:port\"".to_owned(),
            Self::Labels => "a table of strings".to_owned(),
            Self::Count { min, max } => format!("a whole number from {min} to {max}"),
            Self::Bytes { min, max } => {
                format!("bytes from {min} to {max}, with a unit such as KiB or MiB")
            }
            Self::Duration { min, max } => {
                let example = Duration::from_millis(250).max(min).min(max);
                format!("a duration from {min:?} to {max:?}, for instance \"{example:?}\"")
            }
            Self::Choice(words) => format!("one of {}", words.join(", ")),
            Self::Switch => "true or false".to_owned(),
            Self::LogFilter => format!("one of {}", super::log_filter::LOG_LEVELS.join(", ")),
        }
    }
}
