//! One node's history of a supervisor's child events.

use purlin_core::{WallTime, event_log::Reader};

use crate::core::Event;

/// An event and its revision on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordedEvent {
    /// The sequence number: consecutive from 1 within this incarnation of this node.
    pub revision: u64,
    /// When this node saw the event, by its wall clock. For display only.
    pub at: WallTime,
    /// The event.
    pub event: Event,
}

/// A stream of a supervisor's child events, starting at any retained event.
///
/// Starts, moves and removals appear on every node as the records replicate. Lost conflicts and
/// failed handoffs appear only on the node where they occur. The stream ends after the node has
/// shut down.
pub type Events = Reader<RecordedEvent>;

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::Happened;
