//! Cache events for watchers.

use std::sync::OnceLock;

use bytes::Bytes;
use tokio::sync::broadcast::{self, Receiver, Sender};

/// The number of events buffered for a slow watcher. Beyond it, the oldest are dropped and the
/// watcher receives the number that it missed.
pub const EVENTS_KEPT: usize = 1_024;

/// A cache event on this node, with the affected key.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum CacheEvent {
    /// A read found a value.
    Hit(Bytes),
    /// A read found no value.
    Miss(Bytes),
    /// An entry was evicted because the cache was full.
    Evicted(Bytes),
    /// An entry expired and was removed.
    Expired(Bytes),
}

/// The event channel of one cache. Until the first watcher subscribes, an event costs one atomic
/// load.
#[derive(Debug, Default)]
pub(crate) struct Events(OnceLock<Sender<CacheEvent>>);

impl Events {
    pub(crate) fn watch(&self) -> Receiver<CacheEvent> {
        self.0.get_or_init(|| broadcast::channel(EVENTS_KEPT).0).subscribe()
    }

    pub(crate) fn emit(&self, event: impl FnOnce() -> CacheEvent) {
        if let Some(watchers) = self.0.get()
            && watchers.receiver_count() > 0
        {
            // The send fails only if the last watcher was just dropped, which is harmless.
            drop(watchers.send(event()));
        }
    }
}
