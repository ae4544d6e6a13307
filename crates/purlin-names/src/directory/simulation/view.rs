//! A simulated membership view. The including module must have `Standing` in scope.

use std::{collections::BTreeMap, time::Duration};

use purlin_core::{Instant, NodeId, NodeName};

use super::Standing;

/// How long a view keeps a down node. Short, so that nodes are dropped during a partition.
const FORGET_AFTER: Duration = Duration::from_secs(15);

/// One node's membership view: each member's state and when it entered that state.
#[derive(Default)]
pub(crate) struct View(pub(crate) BTreeMap<NodeName, (NodeId, Standing, Instant)>);

impl View {
    /// Updates the state of `node`. Returns whether it changed.
    pub(crate) fn look_at(
        &mut self,
        node: &NodeId,
        has_left: bool,
        reaches: bool,
        now: Instant,
    ) -> bool {
        let seen = self.0.get(&node.name);
        let next = match seen {
            _ if reaches => Some((node.clone(), Standing::Present)),
            Some((it, ..)) if has_left && it == node => {
                Some((node.clone(), Standing::Left { drained: false }))
            }
            Some((it, Standing::Down, since)) => {
                (now - *since < FORGET_AFTER).then(|| (it.clone(), Standing::Down))
            }
            Some((it, Standing::Present, _)) => Some((it.clone(), Standing::Down)),
            Some((it, standing, _)) => Some((it.clone(), *standing)),
            None => None,
        };
        if next.as_ref().map(|(id, standing)| (id, standing)) == seen.map(|(id, it, _)| (id, it)) {
            return false;
        }
        match next {
            Some((id, it)) => drop(self.0.insert(node.name.clone(), (id, it, now))),
            None => drop(self.0.remove(&node.name)),
        }
        true
    }
}
