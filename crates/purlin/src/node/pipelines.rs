//! Feature `pipelines`: sources, steps, batches and sinks, with an audit.

use purlin_pipeline::{Pipelines, PipelinesCapability};

use super::Node;
use crate::LocalNode;

impl Node {
    /// The pipelines. Guarantee: a source is acknowledged only after every sink has accepted the message,
    /// or it is filtered or stored as a dead letter.
    ///
    /// With `raft.voters` all nodes share the ledgers. Otherwise they are in this node's data dir.
    #[must_use]
    pub fn pipelines(&self) -> &Pipelines {
        self.built_in::<PipelinesCapability>().pipelines()
    }
}

impl LocalNode {
    /// The pipelines, with their ledgers in the data dir. Guarantee: as [`Node::pipelines`].
    #[must_use]
    #[expect(clippy::missing_panics_doc, reason = "the capability is built in")]
    pub fn pipelines(&self) -> &Pipelines {
        self.capability::<PipelinesCapability>().expect("it starts with the node").pipelines()
    }
}
