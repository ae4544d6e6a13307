//! Configuration sources and their precedence.

use std::path::{Path, PathBuf};

use purlin_core::text;
use purlin_host::{Capability, config::Secrets, node::Declaration};

use super::{
    Config, ConfigError, Origin, Problem, Settings, conflicts,
    key::Keys,
    value::{Raw, Value},
};
use crate::capabilities;

/// The sources of a [`Config`]. The environment overrides the file, and flags override both.
#[derive(Debug, Clone, Default)]
pub struct Sources {
    pub(super) file: Option<PathBuf>,
    pub(super) text: Option<String>,
    base: Option<PathBuf>,
    base_settings: Option<Settings>,
    env: Vec<(String, String)>,
    flags: Vec<(String, Raw, String)>,
    pub(crate) secrets: Secrets,
    capabilities: Vec<Declaration>,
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

    /// Accepts the keys of the capability `C`, and includes it in the checks.
    #[must_use]
    pub fn capability<C: Capability>(self) -> Self {
        self.declare(Declaration::of::<C>())
    }

    pub(crate) fn declare(mut self, added: Declaration) -> Self {
        let is_added = |it: &Declaration| it.is(&added);
        if !capabilities::declarations().iter().any(is_added)
            && !self.capabilities.iter().any(is_added)
        {
            self.capabilities.push(added);
        }
        self
    }

    /// Like [`Sources::set`], but for structured values such as lists and tables.
    pub(crate) fn set_raw(&mut self, path: &str, value: Raw, by: &str) {
        self.flags.push((path.to_owned(), value, by.to_owned()));
    }

    /// Starts from a config that was read before instead of from the defaults.
    pub(crate) fn from_config(config: &Config) -> Self {
        Self {
            base_settings: Some(config.settings.clone()),
            capabilities: config.capabilities.clone(),
            ..Self::default()
        }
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
        let capabilities = self.capabilities.clone();
        let Loader { settings, mut problems, .. } = self.settings()?;
        // Stop at invalid TOML, or its required keys would also be reported as missing.
        if problems.iter().any(|problem| problem.key.is_empty()) {
            return Err(ConfigError::of(problems));
        }
        let config = Config::assemble(settings, capabilities, &mut problems);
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
        let (keys, settings) =
            (Keys::with(&self.capabilities), self.base_settings.unwrap_or_default());
        let mut loader = Loader { keys, settings, problems: Vec::new() };
        loader.defaults(&base);
        // A capability may rely on its defaults, so stop if one of them is invalid.
        ConfigError::unless_empty(std::mem::take(&mut loader.problems))?;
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
        loader.settings.secrets.0.extend(self.secrets.0);
        Ok(loader)
    }
}

/// Collects settings and their problems from one source after another.
pub(super) struct Loader {
    pub(super) keys: Keys,
    settings: Settings,
    pub(super) problems: Vec<Problem>,
}

impl Loader {
    /// Sets each key that has a default and no value, and refuses a key that is declared twice.
    fn defaults(&mut self, base: &Path) {
        for key in self.keys.0.clone() {
            let path = key.path();
            if self
                .keys
                .iter()
                .filter(|it| (it.section, it.name) == (key.section, key.name))
                .count()
                > 1
            {
                self.problems.push(Problem::new(Origin::Default, &path, "is declared twice"));
            }
            if let Some(default) = key.default.filter(|_| !self.settings.is_set(&path)) {
                self.setting(&path, &Raw::Word(default.to_owned()), Origin::Default, base);
            }
        }
        self.problems.dedup();
    }

    pub(super) fn setting(&mut self, path: &str, raw: &Raw, origin: Origin, base: &Path) {
        let Some(key) = self.keys.find(path) else {
            let text = conflicts::missing_feature(path).unwrap_or_else(|| self.keys.suggest(path));
            return self.problems.push(Problem::new(origin, path, text));
        };
        if let Raw::Text(text) | Raw::Word(text) = raw
            && (path.starts_with("tls.")
                || matches!(path, "http.token_file" | "http.tls_key" | "gossip.key_file"))
            && text::looks_secret(text)
            && !base.join(text).exists()
        {
            let text = "must be the path of a file, not its content".to_owned();
            return self.problems.push(Problem::new(origin, path, text));
        }
        match Value::read(key.kind, raw, base) {
            Ok(value) => {
                self.settings.values.insert(key.path(), (value, origin));
            }
            Err(text) => self.problems.push(Problem::new(origin, path, text)),
        }
    }
}
