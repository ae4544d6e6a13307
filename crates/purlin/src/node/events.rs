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
