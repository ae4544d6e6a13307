//! Processes that survive their node.
//!
//! A node-local supervisor dies with its node, and so do its children. Here every node stores a
//! record of each child, with an id and a *kind* from which any node can start it. One node runs
//! the child, another takes over if that node fails, and the child's address stays valid. When a
//! node is drained or joins, children move with their state.
//!
//! In reading order:
//! - [`kind`]: how a node starts a process from a kind name and encoded arguments
//! - [`record`]: the replicated records of children
//! - [`core`]: one node's state machine (pure)
//! - [`placement`]: node selection and rebalancing (pure)
//! - [`split`]: which side of a partition keeps running (pure)
//! - [`events`]: the event history; `shell`: I/O with the replica set, members and processes
//! - [`handle`]: [`Supervisors`], [`Supervisor`]; [`route`]: [`Child`], a location-independent
//!   address
//! - `status`: [`ChildStatus`], a child's status and its reason
//! - [`singleton`]: work that runs on one node at a time
//!
//! `core` and `shell` each begin with a list of their submodules. `children` is the map of children
//! by id, and `waiters` tracks the tasks that wait for a child to change.

mod capability;
mod child_info;
mod children;
mod config;
pub mod core;
mod deprecated;
mod error;
pub mod events;
pub mod handle;
pub mod kind;
mod lease_wait;
pub mod placement;
#[doc(hidden)]
pub mod record;
#[doc(hidden)]
pub mod route;
mod shell;
pub mod singleton;
pub mod split;
mod status;
mod waiters;

pub use capability::SupervisorCapability;
pub use config::{CHILDREN, Dependencies, SUPERVISORS_MAX, SupervisorConfig};
pub use error::TooManySupervisors;
pub use handle::{
    ACTOR_IDLE_FOR, ChildInfo, LostCopy, StartChildError, StopOutcome, Supervisor, SupervisorError,
    Supervisors,
};
pub use kind::{FencingToken, HandoffState, Kind, KindError, StartContext};
pub use lease_wait::report_lease_waits;
pub use record::{Cause, ChildOptions, Placement, PlacementState, Spec};
pub use route::Child;
pub use shell::WaitReporter;
pub use status::{Absence, ChildStatus, ListedChild};

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use deprecated::{Birth, Footing, Handed, Listed, Needs, Place, PlaceState, Stopped};

#[doc(hidden)]
pub use kind::Fence;
