//! The input of a split policy: which members one node can reach.

use std::collections::{BTreeMap, BTreeSet};

use purlin_cluster::{swim::State, view::View};
use purlin_core::{Instant, NodeName};

/// The attributes of a member that policies use.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MemberAttributes {
    /// The member's start time, comparable between members. Smaller is older.
    pub since: u64,
    /// The member's roles.
    pub roles: BTreeSet<String>,
}

/// One node's view of the cluster at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Connectivity {
    /// The observing node.
    pub me: NodeName,
    /// All members that have not left, reachable or not, including `me`.
    pub members: BTreeMap<NodeName, MemberAttributes>,
    /// Members known to have left gracefully. A member that was only dropped from the view is not
    /// included, and so still counts.
    pub left: BTreeSet<NodeName>,
    /// The members that are reachable, directly or indirectly, including `me`.
    pub reached: BTreeSet<NodeName>,
    /// Pairs that do not reach each other directly, as far as it is known here.
    pub broken: BTreeSet<(NodeName, NodeName)>,
    /// The state of the lease, for [`Policy::Lease`](super::Policy::Lease).
    pub lease: LeaseStatus,
    /// When this node last received a message from any other node.
    pub heard_at: Instant,
}

/// The known state of the lease used by [`Policy::Lease`](super::Policy::Lease).
///
/// The caller must reset it to `Unknown` once the lease may have expired.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum LeaseStatus {
    /// The lease was not requested, or the reply is stale.
    #[default]
    Unknown,
    /// The given node holds the lease.
    Held(NodeName),
    /// The lease service could not be reached.
    Unreachable,
}

impl Connectivity {
    /// Converts a membership view. Alive and suspect members count as reachable, and each suspicion
    /// counts as a broken link.
    #[must_use]
    pub fn of(view: &View, heard_at: Instant, lease: LeaseStatus) -> Self {
        let present = || view.members.iter().filter(|member| member.state != State::Left);
        let attributes =
            |since, roles: &BTreeSet<String>| MemberAttributes { since, roles: roles.clone() };
        Self {
            me: view.me.name.clone(),
            members: present()
                .map(|m| (m.id.name.clone(), attributes(m.id.incarnation.0, &m.meta.roles)))
                .collect(),
            left: view
                .members
                .iter()
                .filter(|member| member.state == State::Left)
                .map(|member| member.id.name.clone())
                .collect(),
            reached: present()
                .filter(|member| member.is_reachable() || member.id == view.me)
                .map(|member| member.id.name.clone())
                .collect(),
            broken: view.suspicions().map(|(by, whom)| (by.clone(), whom.clone())).collect(),
            lease,
            heard_at,
        }
    }

    /// Returns a copy in which only `me` is reachable.
    pub(super) fn alone(&self) -> Self {
        Self { reached: BTreeSet::from([self.me.clone()]), ..self.clone() }
    }

    /// Returns a reachable member whose direct link to `node` is broken.
    pub(super) fn cannot_reach(&self, node: &NodeName) -> Option<&NodeName> {
        self.broken.iter().find_map(|(a, b)| match (a == node, b == node) {
            (true, _) if self.reached.contains(b) => Some(b),
            (_, true) if self.reached.contains(a) => Some(a),
            _ => None,
        })
    }

    /// Returns the reachable nodes that have no broken link to another reachable node.
    pub(super) fn fully_connected(&self) -> BTreeSet<NodeName> {
        self.reached.iter().filter(|node| self.cannot_reach(node).is_none()).cloned().collect()
    }
}
