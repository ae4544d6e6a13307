//! Feature `health`: detectors.

use purlin_health::Health;

use super::Node;

impl Node {
    /// Level 1: verdicts on slow nodes, one-way partitions, gray failures, clock offsets, repeated
    /// elections, growing queues and overload. Guarantee: connected members agree within seconds.
    #[must_use]
    pub fn health(&self) -> &Health {
        self.inner.services.health.get().expect("the detectors start with the node")
    }
}

pub(super) fn start(node: &Node) {
    let health = Health::start(
        node.config().detectors.clone(),
        node.rpc().clone(),
        node.transport().clone(),
        node.remote().clone(),
        node.processes().clone(),
        node.config().limits.backlog_bytes_max,
    );
    node.inner.services.health.get_or_init(|| health.expect("a node starts its detectors once"));
}
