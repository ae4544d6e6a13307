//! Read-only queries of the core's state.

use std::{collections::BTreeMap, ops::Bound, sync::Arc, time::Duration};

use purlin_core::{HlcTimestamp, NodeId, NodeName};
use purlin_process::ProcessId;

use super::{Child, Core, Gate, Stage, lifecycle::quarantined_for};
use crate::{
    kind::{FencingToken, HandoffState},
    record::{Host, Placement, PlacementExtras, PlacementState, Spec},
};

/// What is left on this node of a child that was removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RemainingWork {
    /// The child has no local process.
    Nothing,
    /// A start in progress. Its process is stopped as soon as it exists.
    Start,
    /// A process that has not ended.
    Process(ProcessId),
    /// A request to another node to start its successor there.
    Successor,
}

impl Child {
    /// Returns the duration of the child's current quarantine.
    pub(super) fn quarantined_for(&self) -> Duration {
        let pause = self.extras.as_ref().and_then(|extras| extras.pause);
        // Earlier releases do not record the duration.
        pause.unwrap_or_else(|| quarantined_for(1))
    }
}

/// Queries.
impl Core {
    /// Returns the spec and current placement of the child `id`, if it exists.
    #[must_use]
    pub fn child(&self, id: &str) -> Option<(&Arc<Spec>, Option<&Placement>)> {
        let child = self.children.get(id)?;
        let (version, spec) = child.spec.as_ref()?;
        let placement = child.placement.as_ref().map(|(_, placement)| placement);
        Some((spec, placement.filter(|placement| placement.spec == *version)))
    }

    /// The version of the spec of `id`.
    #[must_use]
    pub fn version(&self, id: &str) -> Option<HlcTimestamp> {
        self.children.get(id)?.spec.as_ref().map(|(version, _)| *version)
    }

    /// Returns the version of the placement of `id`.
    pub(crate) fn placement_version(&self, id: &str) -> Option<HlcTimestamp> {
        self.children.get(id)?.placement.as_ref().map(|(version, _)| *version)
    }

    /// Returns the extra fields stored with the placement of `id`.
    pub(crate) fn extras(&self, id: &str) -> Option<&PlacementExtras> {
        self.children.get(id)?.extras.as_deref()
    }

    /// Iterates in id order over the children whose ids begin with `prefix`, after `after`.
    pub fn children<'a>(
        &'a self,
        prefix: &'a str,
        after: Option<&str>,
    ) -> impl Iterator<Item = (&'a Arc<str>, &'a Arc<Spec>, Option<&'a Placement>)> {
        let from = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            _ => Bound::Included(prefix),
        };
        let ids = self.children.ids_from(from);
        ids.take_while(move |id| id.starts_with(prefix)).filter_map(|id| {
            let (spec, placement) = self.child(id)?;
            Some((id, spec, placement))
        })
    }

    /// Returns every id that has a spec, a placement or local state.
    pub(crate) fn ids(&self) -> impl Iterator<Item = &Arc<str>> {
        self.children.ids()
    }

    /// Returns the number of children.
    #[must_use]
    pub fn count(&self) -> usize {
        self.spec_count
    }

    /// Returns the number of running or assigned children on each node.
    #[must_use]
    pub fn counts(&self) -> &BTreeMap<NodeId, usize> {
        &self.children_per_node
    }

    /// Returns the number of children that have a local process or are waiting for one.
    #[must_use]
    pub fn local_count(&self) -> usize {
        self.children.values().filter(|child| child.local.is_some()).count()
    }

    /// Whether the local child is in the middle of a handoff or move.
    #[must_use]
    pub fn is_moving(&self, id: &str) -> bool {
        let local = self.children.get(id).and_then(|child| child.local.as_ref());
        local.is_some_and(|local| {
            matches!(
                local.stage,
                Stage::HandingOff(..) | Stage::StoppingToMove(..) | Stage::Delivering(..)
            )
        })
    }

    /// Whether `process` lost a conflict with another copy of the child.
    pub(crate) fn is_losing(&self, id: &str, process: ProcessId) -> bool {
        let local = self.children.get(id).and_then(|child| child.local.as_ref());
        local.is_some_and(|local| local.stage == Stage::Merging(process))
    }

    /// Whether a process of the child is being started here.
    pub(crate) fn is_starting(&self, id: &str) -> bool {
        let local = self.children.get(id).and_then(|child| child.local.as_ref());
        local.is_some_and(|local| matches!(local.stage, Stage::Starting | Stage::Stopping(None)))
    }

    /// Returns the host records.
    #[must_use]
    pub fn hosts(&self) -> &BTreeMap<NodeId, Host> {
        &self.hosts
    }

    /// Returns whether this side of a partition may run children.
    #[must_use]
    pub fn gate(&self) -> &Gate {
        &self.gate
    }

    /// Returns a fencing token above those of all known starts of `id`.
    #[must_use]
    pub fn next_token(&self, id: &str) -> FencingToken {
        let Some(child) = self.children.get(id) else { return FencingToken(1) };
        // Start from the spec's timestamp, so that tokens keep increasing when a removed id is
        // reused. The unit is microseconds, as in the tokens of leases after a restore.
        let created = child.spec.as_ref().map_or(0, |(version, _)| version.millis().as_millis());
        let first = created.saturating_mul(1_000);
        let placed = child.placement.as_ref().map_or(0, |(_, placement)| placement.fence.0);
        let local = child.local.as_ref().map_or(0, |local| local.fence.0);
        FencingToken(first.max(placed.max(local).saturating_add(1)))
    }

    /// Whether the records of all members have arrived, so that an unknown child can be assumed
    /// absent.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.has_all_records
    }

    /// Returns the spec version of the child's local process, also while a removed child stops.
    pub(crate) fn local_version(&self, id: &str) -> Option<HlcTimestamp> {
        Some(self.children.get(id)?.local.as_ref()?.spec)
    }

    /// What is left here of the child `id` that was removed as of `version`.
    pub(crate) fn remaining_work(&self, id: &str, version: HlcTimestamp) -> RemainingWork {
        let local = self.children.get(id).and_then(|child| child.local.as_ref());
        match local.filter(|local| local.spec <= version).map(|local| &local.stage) {
            None | Some(Stage::BackingOff) => RemainingWork::Nothing,
            Some(Stage::Starting | Stage::Stopping(None)) => RemainingWork::Start,
            Some(
                Stage::Running(process)
                | Stage::Stopping(Some(process))
                | Stage::Merging(process)
                | Stage::HandingOff(process, _)
                | Stage::StoppingToMove(process, ..),
            ) => RemainingWork::Process(*process),
            Some(Stage::Delivering(..)) => RemainingWork::Successor,
        }
    }

    pub(super) fn is_stopping(&self, id: &str) -> bool {
        let local = self.children.get(id).and_then(|child| child.local.as_ref());
        local.is_some_and(|local| matches!(local.stage, Stage::Stopping(_) | Stage::Merging(_)))
    }

    pub(super) fn is_running(&self, id: &str) -> bool {
        let local = self.children.get(id).and_then(|child| child.local.as_ref());
        local.is_some_and(|local| matches!(local.stage, Stage::Running(_)))
    }

    pub(super) fn node_of(&self, id: &str) -> Option<&NodeId> {
        self.child(id)?.1.map(|placement| &placement.node)
    }

    pub(super) fn idle_for(&self, id: &str) -> Option<Duration> {
        self.children.get(id)?.spec.as_ref()?.1.options.idle_for
    }

    /// Whether the child is recorded as assigned to or running on this node.
    pub(super) fn is_placed_here(&self, id: &str) -> bool {
        self.child(id).is_some_and(|(_, placement)| {
            placement.is_some_and(|placement| {
                let runs = matches!(
                    placement.state,
                    PlacementState::Running(_) | PlacementState::Assigned { .. }
                );
                placement.node == self.me && runs
            })
        })
    }

    pub(super) fn runs_elsewhere(&self, id: &str) -> bool {
        let Some((_, Some(placement))) = self.child(id) else { return false };
        let runs =
            matches!(placement.state, PlacementState::Running(_) | PlacementState::Assigned { .. });
        runs && placement.node != self.me && self.lost_from(&placement.node).is_none()
    }

    pub(super) fn asleep_state(&self, id: &str) -> Option<HandoffState> {
        match &self.child(id)?.1?.state {
            PlacementState::Asleep(state) => state.as_deref().cloned(),
            _ => None,
        }
    }

    pub(super) fn refusals(&self, id: &str) -> Vec<NodeName> {
        match self.child(id).and_then(|(_, placement)| placement).map(|placement| &placement.state)
        {
            Some(PlacementState::Assigned { refused } | PlacementState::Refused { refused }) => {
                refused.clone()
            }
            _ => Vec::new(),
        }
    }
}
