//! The events that operators see: membership changes and notices from higher layers, in one order.

use purlin_core::{Epoch, NodeName, WallTime, event_log::Reader};

use crate::swim::Event;

/// Reads the timeline, starting at any retained entry.
pub type Timeline = Reader<TimelineEntry>;

/// One entry of this node's timeline.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TimelineEntry {
    /// The sequence number on this node, from 1 and without gaps.
    pub seq: u64,
    /// The time on this node's wall clock, for display only.
    pub at: WallTime,
    /// The epoch of this node's view at that time.
    pub epoch: Epoch,
    /// What occurred.
    pub what: TimelineEvent,
}

/// The content of a [`TimelineEntry`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TimelineEvent {
    /// The membership changed.
    Membership(Event),
    /// A higher layer reported something.
    Notice(Notice),
}

/// An event from a higher layer, such as a detector's verdict.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Notice {
    /// The event type in HTTP streams, such as `verdict_raised`.
    pub kind: &'static str,
    /// The affected member.
    pub node: Option<NodeName>,
    /// One sentence for operators.
    pub text: String,
    /// Whether a problem begins with this event.
    pub is_problem: bool,
}

impl Notice {
    /// Creates a notice from its fields.
    #[must_use]
    pub fn new(kind: &'static str, node: Option<NodeName>, text: String, is_problem: bool) -> Self {
        Self { kind, node, text, is_problem }
    }
}
