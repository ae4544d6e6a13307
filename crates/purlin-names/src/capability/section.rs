//! The `[dist]` section.

use std::time::Duration;

use purlin_host::config::{KeySpec, Kind, Settings};

use crate::{DistConfig, row::METADATA_BYTES_LIMIT};

pub(super) fn read(settings: &Settings) -> DistConfig {
    DistConfig {
        entries_max: settings.count("dist.entries_max"),
        presences_per_key_max: settings.count("dist.presences_per_key_max"),
        metadata_bytes_max: settings.count("dist.metadata_bytes_max"),
        events_max: settings.count("dist.events_max"),
        scopes_max: settings.count("dist.scopes_max"),
        unknown_for: settings.duration("dist.unknown_for"),
    }
}

pub(super) const KEYS: &[KeySpec] = &[
    KeySpec::inherited(
        "dist",
        "entries_max",
        Kind::Count { min: 1, max: 100_000_000 },
        "maximum names, group memberships and presences of this node, counted separately; \
         each uses about 1.5 KB on every node",
    )
    .default("1000000"),
    KeySpec::inherited(
        "dist",
        "presences_per_key_max",
        Kind::Count { min: 1, max: 100_000_000 },
        "maximum presences of one key in one topic, so that one client cannot exhaust \
         dist.entries_max (default is an estimate)",
    )
    .default("1000"),
    KeySpec::inherited(
        "dist",
        "metadata_bytes_max",
        Kind::Bytes { min: 0, max: METADATA_BYTES_LIMIT },
        "maximum metadata size of one entry (default is an estimate)",
    )
    .default("4KiB"),
    KeySpec::inherited(
        "dist",
        "events_max",
        Kind::Count { min: 1, max: 10_000_000 },
        "number of changes retained for late or slow watchers (default is an estimate)",
    )
    .default("16384"),
    KeySpec::inherited(
        "dist",
        "scopes_max",
        Kind::Count { min: 1, max: 1_000_000 },
        "maximum scopes of names, and of groups, that this node may open (default is an \
         estimate)",
    )
    .default("1024"),
    KeySpec::inherited(
        "dist",
        "unknown_for",
        Kind::Duration { min: Duration::from_secs(1), max: Duration::from_secs(3600) },
        "how long to keep entries whose owner is not a known member (default is an estimate)",
    )
    .default("60s"),
];
