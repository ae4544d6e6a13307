//! Feature `events`: the event store.

use purlin_events::{EventStore, EventsCapability};

use super::Node;

impl Node {
    /// The event store. Guarantee: an append is durable, is checked against its conditions in the same
    /// step, and has one position for all readers.
    ///
    /// It needs `raft.voters`, which may name only this node, or `events.postgres_url_file`.
    #[must_use]
    pub fn event_store(&self) -> &EventStore {
        self.built_in::<EventsCapability>().store()
    }
}

#[cfg(feature = "postgres")]
impl crate::LocalNode {
    /// The event store in the database of `events.postgres_url_file`. Without a database, use a [`Node`]
    /// that is its own only voter.
    #[must_use]
    #[expect(clippy::missing_panics_doc, reason = "the capability is built in")]
    pub fn event_store(&self) -> &EventStore {
        self.capability::<EventsCapability>().expect("it starts with the node").store()
    }
}
