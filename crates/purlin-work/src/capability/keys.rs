//! The keys of the `[work]` section.

use std::time::Duration;

use purlin_host::config::{KeySpec, Kind};

pub(super) const KEYS: &[KeySpec] = &[
    KeySpec::inherited(
        "work",
        "store",
        Kind::Choice(&["auto", "embedded", "replicated", "postgres"]),
        "where jobs are stored; auto is postgres with work.postgres_url_file, else \
         replicated with raft.voters, else embedded; must be the same on all nodes",
    )
    .default("auto"),
    KeySpec::inherited(
        "work",
        "lease",
        Kind::Duration { min: Duration::from_secs(1), max: Duration::from_secs(3600) },
        "how long after a crash of this node its running jobs start elsewhere",
    )
    .default("10s"),
    KeySpec::per_node(
        "work",
        "file",
        Kind::Path,
        "TOML file that defines commands and HTTP calls as jobs and workflows",
    ),
    KeySpec::inherited(
        "work",
        "postgres_url_file",
        Kind::Path,
        "file with the URL of the PostgreSQL database that stores jobs",
    ),
    KeySpec::per_node(
        "work",
        "outbox_url_file",
        Kind::Path,
        "file with the URL of the PostgreSQL database in whose transactions jobs are \
         enqueued; work.postgres_url_file if unset",
    ),
    KeySpec::inherited(
        "work",
        "key_file",
        Kind::Path,
        "keys for encrypted arguments, 64 hexadecimal digits per line; the first encrypts",
    ),
    KeySpec::inherited(
        "work",
        "retention",
        Kind::Duration { min: Duration::from_secs(1), max: Duration::from_secs(315_360_000) },
        "how long ended jobs are kept; if never set, one day, and seven for failed jobs",
    ),
    KeySpec::inherited(
        "work",
        "history",
        Kind::Switch,
        "whether ended jobs move to disk, and PostgreSQL has the table purlin_jobs; if not, at \
         most 100,000 are kept; must be the same on all nodes",
    )
    .default("true"),
    KeySpec::inherited(
        "work",
        "ended_in_memory",
        Kind::Count { min: 10, max: 80_000 },
        "ended jobs that stay in memory; older ones move to disk",
    )
    .default("50000"),
    KeySpec::inherited(
        "work",
        "indexed_args",
        Kind::List,
        "arguments by which the ended jobs on disk are indexed, such as order or to.name",
    ),
    KeySpec::per_node(
        "work",
        "archive_dir",
        Kind::Path,
        "directory to which ended jobs are written before they leave memory",
    ),
    KeySpec::per_node(
        "work",
        "archive_bytes_max",
        Kind::Bytes { min: 1 << 20, max: (1_usize << 20).saturating_mul(1 << 20) },
        "size of the archive above which its oldest files are deleted",
    )
    .default("1GiB"),
    KeySpec::per_node(
        "work",
        "jobs_max",
        Kind::Count { min: 10, max: 100_000_000 },
        "stored jobs at which new jobs are refused; 2,000,000 if never set",
    ),
    KeySpec::per_node(
        "work",
        "bytes_max",
        Kind::Bytes { min: 1 << 20, max: (1_usize << 20).saturating_mul(64 << 10) },
        "memory for stored jobs at which new jobs are refused; 1 GiB if never set",
    ),
    KeySpec::per_node(
        "work",
        "snapshot_every_bytes",
        Kind::Bytes { min: 1 << 10, max: 1024 << 20 },
        "minimum bytes of commands between two snapshots of the embedded store",
    )
    .default("32MiB"),
    KeySpec::inherited(
        "work",
        "publish_endings",
        Kind::Switch,
        "whether this node publishes each job that ends on purlin/jobs/KIND/STATE",
    )
    .default("false"),
];
