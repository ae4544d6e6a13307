//! Publishes changes to readers, watchers and followers.

use std::sync::{OnceLock, atomic::Ordering};

use bytes::Bytes;
use purlin_core::NodeId;
use tokio::sync::broadcast;

use super::{Inner, ReplicaSet};
use crate::{cell::Cell, slot::Slot, store::Changed, sync::Sync, watch_stream::WatchStream};

/// How many changes a watcher may fall behind before it receives a lag error with the missed count.
const CHANGES_MAX: usize = 4_096;

/// A change to one entry. Watchers receive changes in the order in which their node applied them.
#[derive(Debug, Clone)]
pub struct Change {
    /// The key.
    pub key: Bytes,
    /// The previous value, as last reported to the watcher.
    pub before: Option<Cell>,
    /// The new value, or `None` if the entry was removed.
    pub now: Option<Cell>,
    /// The cause of the change.
    pub origin: Origin,
}

/// Where a change came from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    /// The change was written on this node.
    Here,
    /// The change was received from the given node, which is not necessarily its writer.
    Told(NodeId),
    /// The entry expired.
    Expired,
    /// The key is no longer in this node's interest. Other nodes still keep it.
    Dropped,
}

/// A key that a [`Follower`](crate::follower::Follower) must reread.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangedKey {
    /// The key.
    pub key: Bytes,
    /// Whether another node may have changed it. Always true during a scan.
    pub is_remote: bool,
}

/// Selects the changes that a [`Follower`](crate::follower::Follower) receives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origins {
    /// The changes of [`ReplicaSet::watch`].
    All,
    /// The changes of [`ReplicaSet::watch_others`].
    Remote,
}

impl ReplicaSet {
    /// Subscribes to future changes. A watcher that falls more than 4,096 changes behind receives
    /// the number that it missed, and should reread the keys that it needs.
    #[must_use]
    pub fn watch(&self) -> broadcast::Receiver<Change> {
        self.inner.changes.subscribe(Origins::All)
    }

    /// Like [`ReplicaSet::watch`], but omits local writes, which the writer already knows about,
    /// and expirations, whose time is known from the write.
    #[must_use]
    pub fn watch_others(&self) -> broadcast::Receiver<Change> {
        self.inner.changes.subscribe(Origins::Remote)
    }

    /// Like [`ReplicaSet::watch`], as a stream that ends when the set is closed or dropped.
    pub fn change_stream(&self) -> WatchStream<Change> {
        let mut closed = self.inner.closed.subscribe();
        WatchStream::new(self.watch(), async move { drop(closed.wait_for(|closed| *closed).await) })
    }

    pub(crate) fn watch_keys(&self, origins: Origins) -> broadcast::Receiver<ChangedKey> {
        // Under the writer's lock, each change is either readable already or sent to the receiver.
        let _no_writer = self.inner.sync.lock();
        self.inner.changed_keys.subscribe(origins)
    }
}

/// One channel per [`Origins`] value. Each is created on first use, because it allocates all its
/// slots at once.
pub(super) struct Channels<T> {
    all: OnceLock<broadcast::Sender<T>>,
    remote: OnceLock<broadcast::Sender<T>>,
}

impl<T> Default for Channels<T> {
    fn default() -> Self {
        Self { all: OnceLock::new(), remote: OnceLock::new() }
    }
}

impl<T: Clone> Channels<T> {
    fn subscribe(&self, origins: Origins) -> broadcast::Receiver<T> {
        let channel = match origins {
            Origins::All => &self.all,
            Origins::Remote => &self.remote,
        };
        channel.get_or_init(|| broadcast::Sender::new(CHANGES_MAX)).subscribe()
    }

    /// Returns the channels that have a receiver for changes of `origin`.
    fn watching(&self, origin: &Origin) -> impl Iterator<Item = &broadcast::Sender<T>> {
        let remote =
            self.remote.get().filter(|_| matches!(origin, Origin::Told(_) | Origin::Dropped));
        remote.into_iter().chain(self.all.get()).filter(|channel| channel.receiver_count() > 0)
    }
}

impl Inner {
    /// Publishes an entry's current value to readers and watchers. Called under the writer's lock,
    /// so that both see changes in the same order.
    pub(super) fn publish(&self, sync: &Sync, slot: &Slot, origin: &Origin) {
        let now = sync.store().get(slot);
        let is_watched = self.changes.watching(origin).next().is_some();
        let before = if is_watched { self.view.published(slot) } else { None };
        self.view.publish(slot, now);
        self.published.fetch_add(1, Ordering::Relaxed);
        let key = || Bytes::copy_from_slice(slot.key());
        // A send fails only if all watchers were dropped, which is harmless.
        if is_watched {
            for channel in self.changes.watching(origin) {
                let (before, now, origin) = (before.clone(), now.cloned(), origin.clone());
                drop(channel.send(Change { key: key(), before, now, origin }));
            }
        }
        for channel in self.changed_keys.watching(origin) {
            drop(
                channel
                    .send(ChangedKey { key: key(), is_remote: matches!(origin, Origin::Told(_)) }),
            );
        }
    }

    pub(super) fn publish_all(&self, sync: &Sync, changed: &[Changed], origin: &Origin) {
        for one in changed {
            self.publish(sync, &one.slot, origin);
        }
    }
}
