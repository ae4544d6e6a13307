//! Configuration sources and their precedence.

use std::{
    collections::BTreeMap,
    fmt,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use purlin_core::{ClusterName, NodeName, text};

use super::{
    Config, ConfigError, Key, Problem,
    value::{Raw, Value},
};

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

/// URLs that were given in code, by the key of the file that each replaces. They are not values of
/// keys, so that no listing of the settings shows them.
#[cfg(feature = "postgres")]
type DatabaseUrls = BTreeMap<&'static str, purlin_work::store::DatabaseUrl>;

/// The sources of a [`Config`]. The environment overrides the file, and flags override both.
#[derive(Debug, Clone, Default)]
pub struct Sources {
    pub(super) file: Option<PathBuf>,
    pub(super) text: Option<String>,
    base: Option<PathBuf>,
    base_settings: Option<Settings>,
    env: Vec<(String, String)>,
    flags: Vec<(String, Raw, String)>,
    #[cfg(feature = "postgres")]
    pub(crate) database_urls: DatabaseUrls,
}

impl Sources {
    /// Creates an empty set of sources, so that only defaults apply.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the base directory for relative paths. If there is a config file, its paths are
    /// resolved against its own directory instead.
    #[must_use]
    pub fn base(mut self, dir: impl AsRef<Path>) -> Self {
        self.base = Some(dir.as_ref().to_owned());
        self
    }

    /// Reads the `PURLIN_SECTION__KEY` entries of `variables` and ignores the rest.
    #[must_use]
    pub fn env(mut self, variables: impl IntoIterator<Item = (String, String)>) -> Self {
        let ours =
            |name: &str| name.strip_prefix("PURLIN_").is_some_and(|rest| rest.contains("__"));
        self.env.extend(variables.into_iter().filter(|(name, _)| ours(name)));
        // The environment is unordered. Sort it so that errors have a stable order.
        self.env.sort();
        self
    }

    /// Reads the environment variables of this process.
    #[must_use]
    pub fn process_env(self) -> Self {
        // Skip variables that are not UTF-8: they cannot be valid settings.
        self.env(std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        }))
    }

    /// Sets `path` (`section.key`), overriding the file and the environment. Errors show `flag` as
    /// the origin.
    #[must_use]
    pub fn set(
        mut self,
        path: impl Into<String>,
        value: impl Into<String>,
        flag: impl Into<String>,
    ) -> Self {
        self.flags.push((path.into(), Raw::Word(value.into()), flag.into()));
        self
    }

    /// Like [`Sources::set`], but for structured values such as lists and tables.
    pub(crate) fn set_raw(&mut self, path: &str, value: Raw, by: &str) {
        self.flags.push((path.to_owned(), value, by.to_owned()));
    }

    /// Starts from a config that was read before instead of from the defaults.
    pub(crate) fn from_config(config: &Config) -> Self {
        Self { base_settings: Some(config.settings.clone()), ..Self::default() }
    }

    /// Whether `path` was set by a flag, or explicitly in the base config.
    pub(crate) fn is_set(&self, path: &str) -> bool {
        let was_read = self
            .base_settings
            .as_ref()
            .is_some_and(|settings| settings.origin(path) != Origin::Default);
        was_read || self.flags.iter().any(|(given, _, _)| given == path)
    }

    /// Reads all sources into one checked value.
    ///
    /// # Errors
    /// [`ConfigError`] lists every problem found: an unreadable or malformed file, unknown keys,
    /// values of the wrong type or out of bounds, and missing required keys.
    pub fn load(self) -> Result<Config, ConfigError> {
        let (config, problems) = self.read()?;
        ConfigError::unless_empty(problems)?;
        Ok(config)
    }

    /// Returns a best-effort config and its problems.
    pub(super) fn read(self) -> Result<(Config, Vec<Problem>), ConfigError> {
        let Loader { settings, mut problems } = self.settings()?;
        // Stop at invalid TOML, or its required keys would also be reported as missing.
        if problems.iter().any(|problem| problem.key.is_empty()) {
            return Err(ConfigError::of(problems));
        }
        let config = Config::assemble(settings, &mut problems);
        Ok((config, problems))
    }

    fn settings(self) -> Result<Loader, ConfigError> {
        let base = match (&self.file, &self.base) {
            (Some(file), _) => file.parent().map_or_else(PathBuf::new, Path::to_owned),
            (None, Some(base)) => base.clone(),
            (None, None) => PathBuf::new(),
        };
        // Paths in flags and variables are relative to the working directory, unless a base is set.
        let here = self.base.clone().unwrap_or_default();
        let mut loader = Loader::default();
        match self.base_settings {
            Some(settings) => loader.settings = settings,
            None => loader.defaults(&base),
        }
        #[cfg(feature = "cluster")]
        loader.toml(self.file.as_deref(), self.text.as_deref(), &base)?;
        for (name, value) in self.env {
            let path = name
                .strip_prefix("PURLIN_")
                .and_then(|rest| rest.split_once("__"))
                .map(|(section, key)| format!("{}.{}", section.to_lowercase(), key.to_lowercase()))
                .expect("Sources::env keeps only PURLIN_…__…");
            loader.setting(&path, &Raw::Word(value), Origin::Env(name), &here);
        }
        for (path, value, flag) in self.flags {
            loader.setting(&path, &value, Origin::Flag(flag), &here);
        }
        #[cfg(feature = "postgres")]
        loader.settings.database_urls.extend(self.database_urls);
        Ok(loader)
    }
}

/// Collects settings and their problems from one source after another.
#[derive(Default)]
pub(super) struct Loader {
    settings: Settings,
    pub(super) problems: Vec<Problem>,
}

impl Loader {
    fn defaults(&mut self, base: &Path) {
        for key in Key::all() {
            if let Some(default) = key.default {
                self.setting(&key.path(), &Raw::Word(default.to_owned()), Origin::Default, base);
            }
        }
    }

    pub(super) fn setting(&mut self, path: &str, raw: &Raw, origin: Origin, base: &Path) {
        let Some(key) = Key::find(path) else {
            self.problems.push(Problem { origin, key: path.to_owned(), text: Key::suggest(path) });
            return;
        };
        if let Raw::Text(text) | Raw::Word(text) = raw
            && (path.starts_with("tls.")
                || matches!(path, "http.token_file" | "http.tls_key" | "gossip.key_file"))
            && text::looks_secret(text)
            && !base.join(text).exists()
        {
            let text = "must be the path of a file, not its content".to_owned();
            return self.problems.push(Problem { origin, key: path.to_owned(), text });
        }
        match Value::read(key.kind, raw, base) {
            Ok(value) => {
                self.settings.values.insert(key.path(), (value, origin));
            }
            Err(text) => self.problems.push(Problem { origin, key: path.to_owned(), text }),
        }
    }
}

/// The effective value and origin of every key that is set.
#[derive(Debug, Clone, Default)]
pub(super) struct Settings {
    pub(super) values: BTreeMap<String, (Value, Origin)>,
    #[cfg(feature = "postgres")]
    pub(super) database_urls: DatabaseUrls,
}

impl Settings {
    pub(super) fn get(&self, path: &str) -> Option<&Value> {
        self.values.get(path).map(|(value, _)| value)
    }

    pub(super) fn origin(&self, path: &str) -> Origin {
        self.values.get(path).map_or(Origin::Default, |(_, origin)| origin.clone())
    }

    pub(super) fn text(&self, path: &str) -> Option<String> {
        match self.get(path) {
            Some(Value::Text(text)) => Some(text.clone()),
            _ => None,
        }
    }

    pub(super) fn path(&self, path: &str) -> Option<PathBuf> {
        match self.get(path) {
            Some(Value::Path(path)) => Some(path.clone()),
            _ => None,
        }
    }

    pub(super) fn address(&self, path: &str) -> Option<SocketAddr> {
        match self.get(path) {
            Some(Value::Address(address)) => Some(*address),
            _ => None,
        }
    }

    pub(super) fn list(&self, path: &str) -> Vec<String> {
        match self.get(path) {
            Some(Value::List(items)) => items.clone(),
            _ => Vec::new(),
        }
    }

    pub(super) fn labels(&self, path: &str) -> BTreeMap<String, String> {
        match self.get(path) {
            Some(Value::Labels(labels)) => labels.clone(),
            _ => BTreeMap::new(),
        }
    }

    pub(super) fn count(&self, path: &str) -> usize {
        match self.get(path) {
            Some(Value::Count(count)) => *count,
            other => unreachable!("{path} is a count with a default, found {other:?}"),
        }
    }

    pub(super) fn duration(&self, path: &str) -> Duration {
        match self.get(path) {
            Some(Value::Duration(duration)) => *duration,
            other => unreachable!("{path} is a duration with a default, found {other:?}"),
        }
    }

    pub(super) fn switch(&self, path: &str) -> bool {
        match self.get(path) {
            Some(Value::Switch(is_on)) => *is_on,
            other => unreachable!("{path} is a switch with a default, found {other:?}"),
        }
    }

    pub(super) fn node_name(&self, path: &str) -> Option<NodeName> {
        match self.get(path) {
            Some(Value::NodeName(name)) => Some(name.clone()),
            _ => None,
        }
    }

    pub(super) fn cluster_name(&self, path: &str) -> ClusterName {
        match self.get(path) {
            Some(Value::ClusterName(name)) => name.clone(),
            other => unreachable!("{path} has a default, found {other:?}"),
        }
    }
}
