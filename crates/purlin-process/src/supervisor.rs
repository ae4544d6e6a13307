//! Supervisors, which restart failed processes in order, up to a restart limit.
//!
//! A supervisor bounds crash loops, stops and starts dependent children in order, and keeps a child
//! that hangs during shutdown from blocking the node. Children can be added and removed at any
//! time. [`lifecycle`] is the pure state machine that makes the decisions, `driver` executes them,
//! and [`spec`] holds the configuration types.

mod driver;
pub mod lifecycle;
mod policy;
pub mod spec;

pub use driver::{ChildCounts, ChildError, ChildInfo, Supervisor, SupervisorRef};
pub use lifecycle::ChildState;
pub use spec::{Backoff, ChildSpec, Intensity, Restart, Shutdown, Strategy, SupervisorSpec};
