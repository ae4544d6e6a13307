//! The `[work]` section, compiled with the feature `work`.

use std::{fmt, path::PathBuf, time::Duration};

use purlin_work::Keys;
#[cfg(feature = "postgres")]
use purlin_work::store::DatabaseUrl;

use super::{Config, ConfigError, Problem, source::Settings};

/// The `[work]` section: jobs, cron and workflows.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct WorkSection {
    /// Where jobs are stored. The value `auto` is already resolved.
    pub store: WorkStore,
    /// How long a node keeps its running jobs without a heartbeat.
    pub lease: Duration,
    /// The TOML file that defines commands and HTTP calls as jobs and workflows.
    pub file: Option<PathBuf>,
    /// The file with the URL of the database of [`WorkStore::Postgres`].
    pub postgres_url_file: Option<PathBuf>,
    /// The file with the URL of the database whose outbox this node drains.
    pub outbox_url_file: Option<PathBuf>,
    /// The file with the keys for encrypted arguments.
    pub key_file: Option<PathBuf>,
    /// How long ended jobs are kept. `None` keeps the store's setting.
    pub retention: Option<Duration>,
    /// The directory to which ended jobs are written before they are deleted.
    pub archive_dir: Option<PathBuf>,
    /// The size of the archive above which its oldest files are deleted.
    pub archive_bytes_max: u64,
    /// The most stored jobs. `None` keeps the store's setting.
    pub jobs_max: Option<u64>,
    /// The most memory for stored jobs. `None` keeps the store's setting.
    pub bytes_max: Option<u64>,
    /// Bytes of commands between two snapshots of the embedded store.
    pub snapshot_every_bytes: u64,
    /// Whether this node publishes a message for each job that ends.
    pub publish_endings: bool,
}

/// Where a node stores jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum WorkStore {
    /// In the node's data dir, or in memory without one. Other nodes do not share these jobs.
    Embedded,
    /// In a Raft group with the same members as the group `main`.
    Replicated,
    /// In a PostgreSQL database.
    Postgres,
}

impl WorkStore {
    /// Returns the value of `work.store` that selects this store.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Embedded => "embedded",
            Self::Replicated => "replicated",
            Self::Postgres => "postgres",
        }
    }
}

impl fmt::Display for WorkStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

pub(super) fn read(settings: &Settings, problems: &mut Vec<Problem>) -> WorkSection {
    let has_voters = !settings.list("raft.voters").is_empty();
    let postgres_url_file = settings.path("work.postgres_url_file");
    let has_url = has_url(settings, "work.postgres_url_file");
    let store = match settings.text("work.store").as_deref() {
        Some("embedded") => WorkStore::Embedded,
        Some("replicated") => WorkStore::Replicated,
        Some("postgres") => WorkStore::Postgres,
        _ if has_url => WorkStore::Postgres,
        _ if has_voters => WorkStore::Replicated,
        _ => WorkStore::Embedded,
    };
    let conflict = match (store, has_url) {
        (WorkStore::Replicated, _) if !has_voters => Some("requires raft.voters"),
        (WorkStore::Postgres, false) => Some("requires work.postgres_url_file"),
        (WorkStore::Embedded | WorkStore::Replicated, true) => {
            Some("does not use work.postgres_url_file: for an outbox, set work.outbox_url_file")
        }
        _ => None,
    };
    problems.extend(conflict.map(|conflict| Problem {
        origin: settings.origin("work.store"),
        key: "work.store".to_owned(),
        text: format!("is {store}, which {conflict}"),
    }));
    let optional_count = |key| settings.get(key).map(|_| settings.count(key) as u64);
    WorkSection {
        store,
        lease: settings.duration("work.lease"),
        file: settings.path("work.file"),
        postgres_url_file,
        outbox_url_file: settings.path("work.outbox_url_file"),
        key_file: settings.path("work.key_file"),
        retention: settings.get("work.retention").map(|_| settings.duration("work.retention")),
        archive_dir: settings.path("work.archive_dir"),
        archive_bytes_max: settings.count("work.archive_bytes_max") as u64,
        jobs_max: optional_count("work.jobs_max"),
        bytes_max: optional_count("work.bytes_max"),
        snapshot_every_bytes: settings.count("work.snapshot_every_bytes") as u64,
        publish_endings: settings.switch("work.publish_endings"),
    }
}

/// Whether the file of `key` is set, or its URL was given in code.
fn has_url(settings: &Settings, key: &str) -> bool {
    #[cfg(feature = "postgres")]
    if settings.database_urls.contains_key(key) {
        return true;
    }
    settings.path(key).is_some()
}

/// The contents of the files that the section names.
#[derive(Default)]
pub(crate) struct WorkFiles {
    pub(crate) keys: Keys,
    #[cfg(feature = "postgres")]
    pub(crate) postgres_url: Option<DatabaseUrl>,
    /// The database of the store, unless another is set.
    #[cfg(feature = "postgres")]
    pub(crate) outbox_url: Option<DatabaseUrl>,
    #[cfg(feature = "work-external")]
    pub(crate) definitions: Option<purlin_work_external::WorkFile>,
}

impl Config {
    /// Selects the store for a node without a network, which ignores `raft.voters`.
    pub(crate) fn without_raft(mut self) -> Result<Self, ConfigError> {
        if self.settings.text("work.store").as_deref() == Some("replicated") {
            return Err(self.refuse("work.store", &"is replicated, but a LocalNode has no Raft"));
        } else if self.work.store == WorkStore::Replicated {
            self.work.store = WorkStore::Embedded;
        }
        Ok(self)
    }

    pub(crate) fn work_files(&self) -> Result<WorkFiles, ConfigError> {
        let mut files = WorkFiles::default();
        if let Some(text) = self.secret("work.key_file")? {
            files.keys = Keys::parse(&text).map_err(|why| self.refuse("work.key_file", &why))?;
        }
        #[cfg(feature = "postgres")]
        {
            files.postgres_url = self.database_url("work.postgres_url_file")?;
            let own = self.database_url("work.outbox_url_file")?;
            files.outbox_url = own.or_else(|| files.postgres_url.clone());
        }
        #[cfg(feature = "work-external")]
        if let Some(path) = &self.work.file {
            let file = purlin_work_external::WorkFile::load(path);
            let file = file.map_err(|why| self.refuse("work.file", &why))?;
            if file.has_commands() && !self.exec.enabled {
                return Err(self.refuse("work.file", &"defines commands: set exec.enabled = true"));
            }
            if let Some(kind) = file.encrypted_kinds().first().filter(|_| files.keys.is_empty()) {
                let text = format!("encrypts the arguments of jobs.{kind}: set work.key_file");
                return Err(self.refuse("work.file", &text));
            }
            files.definitions = Some(file);
        }
        Ok(files)
    }

    pub(crate) fn refuse(&self, key: &str, text: &dyn fmt::Display) -> ConfigError {
        let origin = self.settings.origin(key);
        ConfigError::one(Problem { origin, key: key.to_owned(), text: text.to_string() })
    }

    pub(crate) fn has_outbox_url(&self) -> bool {
        has_url(&self.settings, "work.outbox_url_file")
    }

    #[cfg(feature = "postgres")]
    fn database_url(&self, key: &str) -> Result<Option<DatabaseUrl>, ConfigError> {
        let url = match self.settings.database_urls.get(key) {
            Some(url) => url.clone(),
            None => {
                let file = self.secret(key)?.zip(self.settings.path(key));
                let Some((text, path)) = file else { return Ok(None) };
                DatabaseUrl::new(text).reread_from(path)
            }
        };
        url.check().map_err(|error| self.refuse(key, &format!("has an {error}")))?;
        Ok(Some(url))
    }

    /// Reads the file of `key`. Errors omit the path, because it may be the secret itself.
    fn secret(&self, key: &str) -> Result<Option<String>, ConfigError> {
        let Some(path) = self.settings.path(key) else { return Ok(None) };
        let bytes = std::fs::read(path)
            .map_err(|why| self.refuse(key, &format!("must name a readable file: {why}")))?;
        let text = purlin_core::text::decode(&bytes).map_err(|why| self.refuse(key, &why))?;
        Ok(Some(text.trim().to_owned()))
    }
}
