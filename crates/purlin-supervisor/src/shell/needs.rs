//! Lets a child's process report what it is waiting for.

use std::{fmt, sync::Weak};

use super::{Hub, Room};
use crate::record::Cause;

/// Lets a supervisor's local children report what they are waiting for, such as a lease. All nodes
/// show the report as [`ChildStatus::Waiting`](crate::ChildStatus::Waiting).
///
/// Does not keep the node alive. Cheap to clone.
#[derive(Clone)]
pub struct Needs {
    hub: Weak<Hub>,
    room: Weak<Room>,
}

impl fmt::Debug for Needs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Needs").finish_non_exhaustive()
    }
}

impl Needs {
    pub(crate) fn new(room: &Room) -> Self {
        Self { hub: Weak::clone(&room.hub), room: Weak::clone(&room.weak) }
    }

    /// Reports what the local child `id` is waiting for, such as `a lease: held by n1`, or `None`
    /// once it is ready. Every change is replicated to all nodes, so omit details that change
    /// often.
    pub fn set(&self, id: &str, what: Option<&str>) {
        let (Some(hub), Some(room)) = (self.hub.upgrade(), self.room.upgrade()) else { return };
        let (id, what) = (id.into(), what.map(|what| Cause::words(&what)));
        room.step(&hub, |core, now, out| core.set_needs(now, &id, what, out));
    }
}
