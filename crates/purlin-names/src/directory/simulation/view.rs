//! A simulated membership view. The including module must have `MemberStatus` in scope.

use std::{collections::BTreeMap, time::Duration};

use purlin_core::{Instant, NodeId, NodeName};

use super::MemberStatus;

/// How long a view keeps a down node. Short, so that nodes are dropped during a partition.
const FORGET_AFTER: Duration = Duration::from_secs(15);

/// One node's membership view: each member's state and when it entered that state.
#[derive(Default)]
pub(crate) struct View(pub(crate) BTreeMap<NodeName, (NodeId, MemberStatus, Instant)>);

impl View {
    /// Updates the state of `node`. Returns whether it changed.
    pub(crate) fn update(
        &mut self,
        node: &NodeId,
        has_left: bool,
        reaches: bool,
        now: Instant,
    ) -> bool {
        let seen = self.0.get(&node.name);
        let next = match seen {
            _ if reaches => Some((node.clone(), MemberStatus::Present)),
            Some((it, ..)) if has_left && it == node => {
                Some((node.clone(), MemberStatus::Left { drained: false }))
            }
            Some((it, MemberStatus::Down, since)) => {
                (now - *since < FORGET_AFTER).then(|| (it.clone(), MemberStatus::Down))
            }
            Some((it, MemberStatus::Present, _)) => Some((it.clone(), MemberStatus::Down)),
            Some((it, status, _)) => Some((it.clone(), *status)),
            None => None,
        };
        if next.as_ref().map(|(id, status)| (id, status)) == seen.map(|(id, it, _)| (id, it)) {
            return false;
        }
        match next {
            Some((id, it)) => drop(self.0.insert(node.name.clone(), (id, it, now))),
            None => drop(self.0.remove(&node.name)),
        }
        true
    }
}
