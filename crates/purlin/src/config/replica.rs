//! The `[replica]` section, compiled with the feature `data`.

use purlin_replica::{Interest, JournalConfig};

use super::{Problem, source::Settings};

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
        problems.push(Problem {
            origin: settings.origin("replica.interest"),
            key: "replica.interest".to_owned(),
            text: error.to_string(),
        });
        Interest::all()
    });
    let mut journal = JournalConfig::default();
    journal.segment_bytes = settings.count("replica.segment_bytes") as u64;
    journal.compact_after_bytes = settings.count("replica.compact_after");
    ReplicaSection { interest, journal }
}
