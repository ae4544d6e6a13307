//! Feature `flags`: feature flags.

use std::sync::Arc;

use purlin_replica::{Flags, LateWrites, ReplicaConfig, replica};

use super::{Node, replicas};
use crate::StartError;

impl Node {
    /// Level 4: feature flags, evaluated locally. Guarantee: same as [`Node::crdt`], including
    /// durability.
    #[must_use]
    pub fn flags(&self) -> &Flags {
        self.on_first_use(&self.inner.services.flags, start)
    }
}

pub(super) fn start(node: &Node) -> Result<Flags, StartError> {
    let config = replicas::durable(node, ReplicaConfig::new(replica::FLAGS, "flags"));
    let set = replicas::start(node, config, LateWrites::Refused)?;
    set.follow(node.cluster());
    Ok(Flags::new(set, Arc::clone(node.clock()), node.id().name.clone()))
}
