//! Turns the delayed messages of a replaced importer into a gap. They would follow those of its successor.

use std::sync::OnceLock;

use parking_lot::RwLock;
use purlin_core::{NodeId, WallTime};

use crate::{hub::Hub, message::Message};

/// The last change of the node that imports messages from other clusters.
#[derive(Debug, Clone)]
pub(crate) struct Takeover {
    /// The header that each imported message has.
    pub(crate) header: &'static str,
    pub(crate) successor: NodeId,
    pub(crate) at: WallTime,
}

/// Empty until the first takeover, so that other nodes take no lock.
pub(super) type LastTakeover = OnceLock<RwLock<Takeover>>;

impl Hub {
    pub(crate) fn record_takeover(&self, mut takeover: Takeover) {
        // A clock that is ahead must not suppress the next importer, whose notice can be lost.
        takeover.at = takeover.at.min(self.clock.wall());
        let last = self.takeover.get_or_init(|| RwLock::new(takeover.clone()));
        *last.write() = takeover;
    }

    /// Whether another node has imported `message` before the last takeover.
    #[inline]
    pub(super) fn is_overtaken(&self, message: &Message) -> bool {
        self.takeover.get().map(RwLock::read).is_some_and(|last| {
            message.published_at().millis() < last.at
                && *message.publisher() != last.successor
                && message.headers().get(last.header).is_some()
        })
    }
}
