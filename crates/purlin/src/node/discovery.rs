//! Feature `discovery`: sources of addresses.

use purlin_discovery::Source;

use super::NodeBuilder;

impl NodeBuilder {
    /// Adds a source such as Kubernetes or Consul to those of the `[discovery]` section. The node
    /// registers there when it starts, and withdraws when it drains or shuts down.
    #[must_use]
    pub fn discovery_source(mut self, source: Source) -> Self {
        self.sources.push(source);
        self
    }
}
