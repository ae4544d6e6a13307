//! Feature `chaos`: fault experiments on a running cluster.

use purlin_chaos::{Chaos, ChaosCapability};

use super::Node;

impl Node {
    /// Returns the agent that injects the faults of `purlin chaos run`, or `None` unless
    /// `chaos.allow` is set. Guarantee: a fault ends when its driver stops renewing it.
    #[must_use]
    pub fn chaos(&self) -> Option<&Chaos> {
        self.built_in::<ChaosCapability>().agent.as_ref()
    }
}
