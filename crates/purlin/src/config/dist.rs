//! The `[dist]` section, compiled with the feature `names`.

use purlin_names::DistConfig;

use super::source::Settings;

const _: () = assert!(super::key::METADATA_BYTES_LIMIT == purlin_names::row::METADATA_BYTES_LIMIT);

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
