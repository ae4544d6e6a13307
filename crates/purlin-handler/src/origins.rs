//! Maps node tags to node names. A stored write identifies its writer's incarnation by an 8-byte
//! tag.

use std::collections::HashMap;

use parking_lot::RwLock;
use purlin_cluster::view::View;
use purlin_core::{NodeId, NodeName, hlc::NodeTag};
use purlin_replica::DataCapability;

use crate::ClusterHost;

/// The limit on recorded incarnations. Above it, the map is cleared and refilled from the current
/// members.
const INCARNATIONS_MAX: usize = 65_536;

/// The incarnations that this node has seen, including those from before its own restarts.
#[derive(Debug, Default)]
pub struct WriterNames {
    names: RwLock<HashMap<NodeTag, NodeName>>,
}

impl WriterNames {
    /// Starts with `node` and the writers that it has stored.
    #[must_use]
    pub fn of(host: &ClusterHost) -> Self {
        let origins = Self::default();
        origins
            .record_tags(host.service::<DataCapability>().crdt.earlier_writers().iter().cloned());
        origins.record_tags(host.data_dir().map(|data| data.writers()).unwrap_or_default());
        origins.record_node(host.id());
        origins
    }

    /// Records the members of `view`, so that their writes can be attributed after they have left.
    /// Returns whether any is new.
    pub fn record_members(&self, view: &View) -> bool {
        let incarnations = view.members.iter().map(|member| &member.id);
        self.record_tags(incarnations.map(|id| (NodeTag::of(id), id.name.clone())))
    }

    /// Returns the node name for `tag`, or the tag in hex if it is unknown.
    pub fn name(&self, tag: NodeTag) -> String {
        let names = self.names.read();
        names.get(&tag).map_or_else(|| format!("{:016x}", tag.0), NodeName::to_string)
    }

    /// Records one incarnation.
    pub fn record_node(&self, id: &NodeId) {
        self.record_tags([(NodeTag::of(id), id.name.clone())]);
    }

    /// Records incarnations by their tags. Returns whether any is new.
    pub fn record_tags(&self, incarnations: impl IntoIterator<Item = (NodeTag, NodeName)>) -> bool {
        let mut names = self.names.write();
        if names.len() > INCARNATIONS_MAX {
            names.clear();
        }
        let before = names.len();
        names.extend(incarnations);
        names.len() != before
    }

    /// Returns all recorded incarnations, sorted by tag.
    pub fn all(&self) -> Vec<(NodeTag, NodeName)> {
        let names = self.names.read();
        let mut all: Vec<_> = names.iter().map(|(tag, name)| (*tag, name.clone())).collect();
        all.sort_unstable();
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recorded_incarnation_is_shown_by_name() {
        let origins = WriterNames::default();
        let known: NodeId = "n1@7".parse().unwrap();
        origins.record_node(&known);
        assert_eq!(origins.name(NodeTag::of(&known)), "n1");
        assert_eq!(origins.name(NodeTag(0xab)), "00000000000000ab");
    }

    #[test]
    fn recorded_writers_keep_their_names_after_a_restart() {
        let (before, after) = (WriterNames::default(), WriterNames::default());
        let known: NodeId = "n1@7".parse().unwrap();
        before.record_node(&known);
        assert!(after.record_tags(before.all()));
        assert!(!after.record_tags(before.all()), "nothing new the second time");
        assert_eq!(after.name(NodeTag::of(&known)), "n1");
    }
}
