//! Lets a child's process report what it is waiting for.

use std::{fmt, sync::Weak};

use super::{Service, Shell};
use crate::{
    core::{ChildInput, Input},
    record::Cause,
};

/// Lets a supervisor's local children report what they are waiting for, such as a lease. All nodes
/// show the report as [`ChildStatus::Waiting`](crate::ChildStatus::Waiting).
///
/// Does not keep the node alive. Cheap to clone.
#[derive(Clone)]
pub struct WaitReporter {
    service: Weak<Service>,
    shell: Weak<Shell>,
}

impl fmt::Debug for WaitReporter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Needs").finish_non_exhaustive()
    }
}

impl WaitReporter {
    pub(crate) fn new(shell: &Shell) -> Self {
        Self { service: Weak::clone(&shell.service), shell: Weak::clone(&shell.weak) }
    }

    /// Reports what the local child `id` is waiting for, such as `a lease: held by n1`, or `None`
    /// once it is ready. Every change is replicated to all nodes, so omit details that change
    /// often.
    pub fn set(&self, id: &str, reason: Option<&str>) {
        let (Some(service), Some(shell)) = (self.service.upgrade(), self.shell.upgrade()) else {
            return;
        };
        let (id, reason) = (id.into(), reason.map(|reason| Cause::truncated(&reason)));
        shell.step(&service, Input::Child(&id, ChildInput::WaitingFor(reason)));
    }
}
