//! A snapshot of one child's spec and placement.

use std::sync::Arc;

use bytes::Bytes;
use purlin_core::NodeId;
use purlin_process::Pid;

use crate::{
    kind::FencingToken,
    record::{Cause, ChildOptions, Placement, PlacementState, Spec},
};

/// A child, as this node knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChildInfo {
    /// The child's id.
    pub id: Arc<str>,
    /// The name of the child's kind.
    pub kind: Arc<str>,
    /// The encoded arguments.
    pub args: Bytes,
    /// The supervision options.
    pub options: Arc<ChildOptions>,
    /// The placement, or `None` if no node has been chosen yet.
    pub place: Option<Placement>,
}

impl ChildInfo {
    pub(crate) fn of(id: &Arc<str>, spec: &Spec, placement: Option<&Placement>) -> Self {
        Self {
            id: Arc::clone(id),
            kind: Arc::clone(&spec.kind),
            args: spec.plain_args(),
            options: Arc::clone(&spec.options),
            place: placement.cloned(),
        }
    }

    /// Returns the node that runs the child or is assigned to start it.
    #[must_use]
    pub fn node(&self) -> Option<&NodeId> {
        self.place.as_ref().map(|placement| &placement.node)
    }

    /// Returns the child's pid, if it is running.
    #[must_use]
    pub fn pid(&self) -> Option<Pid> {
        let placement = self.place.as_ref()?;
        let PlacementState::Running(process) = placement.state else { return None };
        Some(Pid { node: placement.node.clone(), process })
    }

    /// Returns the last recorded state: `starting`, `running`, `asleep`, `quarantined`,
    /// `interrupted` or `refused`. [`Supervisor::status`](crate::Supervisor::status) also
    /// accounts for the current state of the child's node.
    #[must_use]
    pub fn state(&self) -> &'static str {
        self.place.as_ref().map_or("starting", |placement| placement.state.as_str())
    }

    /// Returns the fencing token of the latest start, or 0 before the first start.
    #[must_use]
    pub fn fence(&self) -> FencingToken {
        self.place.as_ref().map_or(FencingToken(0), |placement| placement.fence)
    }

    /// Returns the number of restarts caused by failures of the child or its node.
    #[must_use]
    pub fn restarts(&self) -> u32 {
        self.place.as_ref().map_or(0, |placement| placement.restarts)
    }

    /// Returns the reason for the current placement or state.
    #[must_use]
    pub fn cause(&self) -> Option<&Cause> {
        self.place.as_ref().map(|placement| &placement.cause)
    }
}
