//! Feature `health`: detectors.

use purlin_health::{Health, HealthCapability};

use super::Node;

impl Node {
    /// Level 1: verdicts on slow nodes, one-way partitions, gray failures, clock offsets, repeated
    /// elections, growing queues and overload. Guarantee: connected members agree within seconds.
    #[must_use]
    pub fn health(&self) -> &Health {
        self.built_in::<HealthCapability>()
    }
}
