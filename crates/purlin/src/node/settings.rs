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
    // Each capability follows its own keys through the host.
    let specs = node.host().declarations().flat_map(|it| it.keys).filter(|spec| spec.is_live);
    let keys: Vec<_> = specs.map(|spec| format!("{}.{}", spec.section, spec.name)).collect();
    let (keys, host) =
        (keys.iter().map(String::as_str).collect::<Vec<_>>(), node.host().downgrade());
    node.settings().follow(&keys, move |config| {
        if let Some(host) = host.upgrade() {
            host.set_settings(&config.settings);
        }
    });
}
