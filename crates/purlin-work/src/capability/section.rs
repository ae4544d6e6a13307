//! The `[work]` section, and the files that it names.

use std::{path::PathBuf, time::Duration};

use purlin_host::config::{Problem, Settings};

use super::{STORE, WorkStore};
#[cfg(feature = "postgres")]
use crate::store::DatabaseUrl;
use crate::{
    Keys,
    history::{INDEXED_MAX, is_indexable},
};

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
    /// Whether ended jobs move to disk.
    pub history: bool,
    /// The ended jobs that stay in memory.
    pub ended_in_memory: u64,
    /// The paths of the arguments by which the ended jobs on disk are indexed.
    pub indexed_args: Vec<String>,
    /// The directory to which ended jobs are written before they leave memory.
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

pub(super) fn read(settings: &Settings, problems: &mut Vec<Problem>) -> WorkSection {
    let optional_count = |key| settings.is_set(key).then(|| settings.count(key) as u64);
    let indexed_args = settings.list("work.indexed_args");
    if let Some(path) = indexed_args.iter().find(|path| !is_indexable(path)) {
        let text = format!(
            "cannot index {path:?}: give field names of letters, digits, _ and -, joined by dots"
        );
        problems.push(settings.problem("work.indexed_args", text));
    } else if indexed_args.len() > INDEXED_MAX {
        let text = format!("{} arguments exceed limit {INDEXED_MAX}", indexed_args.len());
        problems.push(settings.problem("work.indexed_args", text));
    }
    WorkSection {
        history: settings.switch("work.history"),
        ended_in_memory: settings.count("work.ended_in_memory") as u64,
        indexed_args,
        store: STORE.choose(settings, problems),
        lease: settings.duration("work.lease"),
        file: settings.path("work.file"),
        postgres_url_file: settings.path("work.postgres_url_file"),
        outbox_url_file: settings.path("work.outbox_url_file"),
        key_file: settings.path("work.key_file"),
        retention: settings.is_set("work.retention").then(|| settings.duration("work.retention")),
        archive_dir: settings.path("work.archive_dir"),
        archive_bytes_max: settings.count("work.archive_bytes_max") as u64,
        jobs_max: optional_count("work.jobs_max"),
        bytes_max: optional_count("work.bytes_max"),
        snapshot_every_bytes: settings.count("work.snapshot_every_bytes") as u64,
        publish_endings: settings.switch("work.publish_endings"),
    }
}

/// The contents of the files that the section names.
#[derive(Default)]
pub(super) struct WorkFiles {
    pub(super) keys: Keys,
    #[cfg(feature = "postgres")]
    pub(super) postgres_url: Option<DatabaseUrl>,
    /// The database of the store, unless another is set.
    #[cfg(feature = "postgres")]
    pub(super) outbox_url: Option<DatabaseUrl>,
}

pub(super) fn files(
    settings: &Settings,
    #[cfg_attr(not(feature = "postgres"), expect(unused, reason = "there is no database"))]
    host: Option<&purlin_host::Host>,
) -> Result<WorkFiles, Problem> {
    let mut files = WorkFiles::default();
    if let Some(text) = settings.secret("work.key_file")? {
        files.keys = Keys::parse(&text).map_err(|why| settings.problem("work.key_file", why))?;
    }
    #[cfg(feature = "postgres")]
    {
        use purlin_backend::database::StoreTables;

        const JOBS: StoreTables = StoreTables {
            part: crate::backup::PART,
            key: "work.postgres_url_file",
            tables: &["purlin_work_log", "purlin_work_snapshots"],
            optional: &["purlin_jobs", "purlin_outbox"],
        };
        const EVENTS: StoreTables = StoreTables {
            part: "events",
            key: "events.postgres_url_file",
            tables: &["purlin_events"],
            optional: &["purlin_outbox"],
        };
        let checked = |url: DatabaseUrl, store| match host {
            Some(host) => url.refusing_loss(host, store),
            None => url,
        };
        let url = DatabaseUrl::from_settings(settings, JOBS.key)?;
        // The outbox must create no table in the empty replacement of a store's database, which would fail its restore.
        let own = DatabaseUrl::from_settings(settings, "work.outbox_url_file")?.map(|own| {
            let shares = |store: &StoreTables| {
                let url = settings
                    .is_set(store.key)
                    .then(|| DatabaseUrl::from_settings(settings, store.key));
                matches!(url, Some(Ok(Some(url))) if url.is_same_place(&own))
            };
            [JOBS, EVENTS].into_iter().find(shares).into_iter().fold(own.clone(), checked)
        });
        files.postgres_url = url.map(|url| checked(url, JOBS));
        files.outbox_url = own.or_else(|| files.postgres_url.clone());
    }
    Ok(files)
}
