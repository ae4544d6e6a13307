//! The `[replica]` section.

use purlin_host::config::{KeySpec, Kind, Problem, Settings};

use crate::{Interest, JournalConfig};

/// The `[replica]` section: replicated state on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplicaSection {
    /// The names for which this node replicates named state and ephemeral values. Flags and
    /// replicated caches are always fully replicated on every node.
    pub interest: Interest,
    /// Segment size and compaction settings of the on-disk journals.
    pub journal: JournalConfig,
}

pub(super) fn read(settings: &Settings, problems: &mut Vec<Problem>) -> ReplicaSection {
    let prefixes = settings.list("replica.interest");
    let interest = match prefixes.is_empty() {
        true => Ok(Interest::all()),
        false => Interest::prefixes(prefixes),
    };
    let interest = interest.unwrap_or_else(|error| {
        problems.push(settings.problem("replica.interest", error));
        Interest::all()
    });
    let journal = JournalConfig {
        segment_bytes: settings.count("replica.segment_bytes") as u64,
        compact_after_bytes: settings.count("replica.compact_after"),
    };
    ReplicaSection { interest, journal }
}

pub(super) const KEYS: &[KeySpec] = &[
    KeySpec::per_node(
        "replica",
        "interest",
        Kind::List,
        "name prefixes of the CRDTs and ephemeral values that this node replicates; all \
         names if unset",
    ),
    KeySpec::per_node(
        "replica",
        "segment_bytes",
        Kind::Bytes { min: 16 << 10, max: 1024 << 20 },
        "segment size of the journals for CRDTs, flags and supervised children; each \
         journal uses at least one segment",
    )
    .default("4MiB"),
    KeySpec::per_node(
        "replica",
        "compact_after",
        Kind::Bytes { min: 4 << 10, max: 4096 << 20 },
        "bytes of changes after which a journal is compacted; if the state is larger, its \
         size applies instead",
    )
    .default("8MiB"),
];
