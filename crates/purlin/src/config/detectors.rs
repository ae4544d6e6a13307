//! The `[detectors]` section, compiled with the feature `health`.

use purlin_health::DetectorConfig;

use super::source::Settings;

pub(super) fn read(settings: &Settings) -> DetectorConfig {
    let mut config = DetectorConfig::default();
    config.enabled = settings.switch("detectors.enabled");
    config.slow_factor =
        u32::try_from(settings.count("detectors.slow_factor")).expect("the key's maximum is 1,000");
    config.slow_floor = settings.duration("detectors.slow_floor");
    config.slow_for = settings.duration("detectors.slow_for");
    config.clock_offset_max = settings.duration("detectors.clock_offset_max");
    config
}
