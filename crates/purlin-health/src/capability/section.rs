//! The `[detectors]` section.

use std::time::Duration;

use purlin_host::config::{KeySpec, Kind, Settings};

use crate::DetectorConfig;

pub(super) fn read(settings: &Settings) -> DetectorConfig {
    DetectorConfig {
        enabled: settings.switch("detectors.enabled"),
        slow_factor: u32::try_from(settings.count("detectors.slow_factor"))
            .expect("the key's maximum is 1,000"),
        slow_floor: settings.duration("detectors.slow_floor"),
        slow_for: settings.duration("detectors.slow_for"),
        clock_offset_max: settings.duration("detectors.clock_offset_max"),
    }
}

pub(super) const KEYS: &[KeySpec] = &[
    KeySpec::inherited(
        "detectors",
        "enabled",
        Kind::Switch,
        "whether this node detects faults, reports verdicts and avoids slow nodes",
    )
    .default("true"),
    KeySpec::inherited(
        "detectors",
        "slow_factor",
        Kind::Count { min: 2, max: 1_000 },
        "a slow round trip exceeds this multiple of the cluster's median",
    )
    .default("10")
    .live(),
    KeySpec::inherited(
        "detectors",
        "slow_floor",
        Kind::Duration { min: Duration::from_millis(5), max: Duration::from_secs(60) },
        "a round trip up to this long is never slow",
    )
    .default("100ms")
    .live(),
    KeySpec::inherited(
        "detectors",
        "slow_for",
        Kind::Duration { min: Duration::from_secs(1), max: Duration::from_secs(600) },
        "how long all round trips of a node must be slow; recovery takes twice as long",
    )
    .default("3s")
    .live(),
    KeySpec::inherited(
        "detectors",
        "clock_offset_max",
        Kind::Duration { min: Duration::from_millis(10), max: Duration::from_secs(3600) },
        "largest tolerated difference between this node's wall clock and most others",
    )
    .default("500ms")
    .live(),
];
