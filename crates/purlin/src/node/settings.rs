//! Passes changed settings to the node's own components.

use super::Node;
use crate::settings::LiveSettings;

impl Node {
    /// Level 0: the settings that can change while the node runs. Guarantee: local.
    #[must_use]
    pub fn settings(&self) -> &LiveSettings {
        &self.inner.settings
    }
}

pub(super) fn start(node: &Node) {
    // A drain reads the deadline when it begins.
    node.settings().follow(&["node.drain_deadline"], |_| {});
    let processes = node.processes().clone();
    node.settings().follow(&["limits.processes_max"], move |config| {
        processes.set_processes_max(config.limits.processes_max);
    });
    #[cfg(feature = "health")]
    {
        let health = node.health().clone();
        let keys = [
            "detectors.slow_factor",
            "detectors.slow_floor",
            "detectors.slow_for",
            "detectors.clock_offset_max",
        ];
        node.settings().follow(&keys, move |it| health.set_thresholds(it.detectors.clone()));
    }
}
