//! Keeps new children off slow nodes. Their existing children stay.
//!
//! Nodes learn of a verdict at different times, but concurrent starts of one child must reach the
//! same node. The slow node therefore decides: it declines new children from before the other nodes
//! know of the verdict until after they know of its end. A node that skips it picks the same
//! substitute as a node that was declined.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use purlin_core::{Instant, NodeId, NodeName};

use super::{Core, StartRequest};
use crate::{
    placement::{Constraints, Unplaceable},
    record::{Cause, PlacementState},
};

/// How long the end of a verdict, or a new placement, may take to reach all members.
const SPREAD_WITHIN: Duration = Duration::from_secs(5);
/// How many declined children are remembered. The oldest is dropped first.
const DECLINED_MAX: usize = 1_024;

#[derive(Debug, Default)]
pub(super) struct SlowNodes {
    names: Vec<NodeName>,
    /// When this node last stopped being slow.
    recovered_at: Option<Instant>,
    /// Children that may be starting on a substitute, oldest first.
    declined: VecDeque<(Instant, Arc<str>)>,
}

impl Core {
    /// Replaces the list of slow members.
    pub(crate) fn slow_changed(&mut self, now: Instant, names: Vec<NodeName>) {
        for recovered in self.slow.names.iter().filter(|name| !names.contains(name)) {
            if *recovered == self.me.name {
                self.slow.recovered_at = Some(now);
            }
            if self.config.rebalance_on_join {
                self.rebalance_at = Some(now + self.config.rebalance_after);
            }
        }
        self.slow.names = names;
    }

    /// Decides whether this node declines a start because it is slow and another node is eligible.
    pub(crate) fn declines(&mut self, now: Instant, id: &Arc<str>, request: &StartRequest) -> bool {
        let is_recent = |at: Instant| now < at + SPREAD_WITHIN;
        self.slow.declined.retain(|(at, _)| is_recent(*at));
        let is_slow = self.is_slow(&self.me) || self.slow.recovered_at.is_some_and(is_recent);
        let was_declined = self.slow.declined.iter().any(|(_, other)| other == id);
        let spec = &request.spec;
        let declines = (is_slow || was_declined)
            && matches!(request.cause, Cause::Asked | Cause::Woken)
            && self.local_version(id).is_none()
            && !self.is_stale_start(id, request)
            && self
                .choose_fast(
                    id,
                    &spec.kind,
                    &spec.options.wish,
                    std::slice::from_ref(&self.me.name),
                )
                .is_ok();
        if declines && !was_declined {
            if self.slow.declined.len() == DECLINED_MAX {
                self.slow.declined.pop_front();
            }
            self.slow.declined.push_back((now, Arc::clone(id)));
        }
        declines
    }

    /// Whether this node's records rule out the start. A substitute may not have them yet, so this
    /// node must answer the request itself.
    fn is_stale_start(&self, id: &str, request: &StartRequest) -> bool {
        if self.removed.get(id).is_some_and(|(removed, _)| *removed >= request.version) {
            return true;
        }
        let Some((spec, Some(placement))) = self.child(id) else { return false };
        let is_stopped =
            matches!(placement.state, PlacementState::Quarantined | PlacementState::Interrupted);
        spec.is_same(&request.spec) && (is_stopped || self.runs_elsewhere(id))
    }

    pub(super) fn is_slow(&self, node: &NodeId) -> bool {
        self.slow.names.contains(&node.name)
    }

    /// As [`Core::choose_fixed`], but excludes slow nodes too.
    pub(super) fn choose_fast(
        &self,
        id: &str,
        kind: &str,
        constraints: &Constraints,
        tried: &[NodeName],
    ) -> Result<NodeId, Unplaceable> {
        self.choose_fixed(id, kind, constraints, &[tried, &self.slow.names].concat())
    }
}
