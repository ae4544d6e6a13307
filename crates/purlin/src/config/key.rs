mod table;

use std::time::Duration;

use self::table::KEYS;

/// A key of `purlin.toml`: its name, the type and bounds of its value, and its default.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Key {
    /// The TOML table that contains the key.
    pub section: &'static str,
    /// The key's name within its table.
    pub name: &'static str,
    /// The type and bounds of the value.
    pub kind: Kind,
    /// The default as it would be written in the environment; `None` means unset.
    pub default: Option<&'static str>,
    /// Describes the key's effect, its trade-offs and the source of its default.
    pub doc: &'static str,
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
    /// A log level, or a filter with per-module levels: see
    /// [`parse_log_filter`](super::parse_log_filter).
    LogFilter,
}

/// The limit of `purlin-names`, which may not be compiled.
pub(super) const METADATA_BYTES_LIMIT: usize = 64 << 10;

impl Key {
    /// Returns all keys, grouped by section.
    #[must_use]
    pub const fn all() -> &'static [Self] {
        KEYS
    }

    /// `section.key`, as error messages and [`Sources::set`](super::Sources::set) name it.
    #[must_use]
    pub fn path(&self) -> String {
        format!("{}.{}", self.section, self.name)
    }

    /// The environment variable that overrides it: `PURLIN_SECTION__KEY`.
    #[must_use]
    pub fn env(&self) -> String {
        format!("PURLIN_{}__{}", self.section.to_uppercase(), self.name.to_uppercase())
    }

    pub(super) fn find(path: &str) -> Option<&'static Self> {
        let (section, name) = path.split_once('.')?;
        KEYS.iter().find(|key| key.section == section && key.name == name)
    }

    /// Builds the error text for an unknown key, suggesting the most similar known key.
    pub(super) fn suggest(unknown: &str) -> String {
        let (section, name) = unknown.split_once('.').unwrap_or((unknown, ""));
        // A key in the wrong table matches by name, although its full path may resemble no key.
        let misplaced = KEYS.iter().find(|key| key.name == name).map(Self::path);
        let nearest =
            misplaced.or_else(|| nearest(unknown, KEYS.iter().map(Self::path))).or_else(|| {
                let siblings = KEYS.iter().filter(|key| key.section == section);
                nearest(name, siblings.map(|key| key.name.to_owned()))
                    .map(|key| format!("{section}.{key}"))
            });
        match nearest {
            Some(nearest) => format!("is unknown; did you mean {nearest}?"),
            None if KEYS.iter().any(|key| key.section == section) => {
                let known: Vec<_> =
                    KEYS.iter().filter(|key| key.section == section).map(|key| key.name).collect();
                format!("is unknown; the keys of [{section}] are {}", known.join(", "))
            }
            None => {
                let mut known: Vec<_> = KEYS.iter().map(|key| key.section).collect();
                known.dedup();
                format!("is unknown; sections are {}", known.join(", "))
            }
        }
    }

    /// As [`Key::suggest`], for the name of a table.
    pub(super) fn suggest_section(unknown: &str) -> String {
        let mut known: Vec<_> = KEYS.iter().map(|key| key.section).collect();
        known.dedup();
        if let Some(key) = KEYS.iter().find(|key| key.name == unknown) {
            return format!("must be inside a section; did you mean {}?", key.path());
        }
        match nearest(unknown, known.iter().map(|&section| section.to_owned())) {
            Some(nearest) => format!("is unknown; did you mean [{nearest}]?"),
            None => format!("is unknown; sections are {}", known.join(", ")),
        }
    }
}

fn nearest(word: &str, known: impl Iterator<Item = String>) -> Option<String> {
    // Below this threshold, unrelated keys of one section match (checked on all pairs).
    purlin_core::text::nearest(word, known, purlin_core::text::Nearness::Similarity(0.85))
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
                format!("a duration from {min:?} to {max:?}, for instance \"250ms\"")
            }
            Self::Choice(words) => format!("one of {}", words.join(", ")),
            Self::Switch => "true or false".to_owned(),
            Self::LogFilter => format!("one of {}", super::LOG_LEVELS.join(", ")),
        }
    }
}
