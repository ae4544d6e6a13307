//! Finds caches that other nodes use with another kind or number of replicas, as in a deploy.
//!
//! Each node keeps its own settings, so a write does not reach the copies of another layout. While
//! there are two, every write is therefore also logged as a [removal](crate::removal) of older
//! values. Nodes announce their layouts as expiring keys in the replica set.

use std::{sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use purlin_core::WallTime;
use purlin_replica::{Cell, ReplicaSet};

use crate::{
    backend::CacheState,
    config::{CacheConfig, Kind},
    registry::{Opener, Registry},
};

/// The name of a cache is never empty, so no key of an entry begins with a zero.
pub(crate) const PREFIX: &[u8] = b"\0layouts1";
/// How long an announcement lasts, and the age at which a node that uses the layout repeats it.
const ANNOUNCED_FOR: Duration = Duration::from_secs(120);
const REPEAT_AFTER: Duration = Duration::from_secs(40);

/// Returns the kind and the number of replicas, or `None` for a local cache.
fn layout(config: &CacheConfig) -> Option<[u8; 2]> {
    match config.kind {
        Kind::Local => None,
        Kind::Near => Some([b'n', 0]),
        Kind::Partitioned => Some([b'p', u8::try_from(config.replicas.get()).unwrap_or(u8::MAX)]),
        Kind::Replicated => Some([b'r', 0]),
    }
}

fn is_recent(announcement: &Cell, now: WallTime) -> bool {
    announcement.register().is_some_and(|written| {
        let age = now.as_millis().saturating_sub(written.at.millis().as_millis());
        Duration::from_millis(age) < REPEAT_AFTER
    })
}

impl Registry {
    /// Runs [`CacheState::compare_layouts`] for all open caches.
    pub(crate) fn compare_layouts(&self, set: &ReplicaSet) {
        let caches: Vec<_> = self.open.read().values().cloned().collect();
        caches.iter().for_each(|cache| cache.state().compare_layouts(set));
    }

    /// Returns the names of the open caches that other nodes use with another layout.
    pub(crate) fn with_other_layouts(&self) -> Vec<String> {
        let open = self.open.read();
        let differs = |state: &&CacheState| state.has_other_layout.load(Ordering::Relaxed);
        open.values().map(|cache| cache.state()).filter(differs).map(|it| it.name.clone()).collect()
    }
}

impl CacheState {
    /// Announces this cache's layout if that is due, and notes whether there is another one.
    pub(crate) fn compare_layouts(&self, set: &ReplicaSet) {
        let own = layout(&self.config.read());
        let Some(own) = own.filter(|_| *self.opener.lock() != Opener::OtherNode) else { return };
        let prefix = [PREFIX, self.name.as_bytes(), b"\0"].concat();
        let key = [&prefix[..], &own].concat();
        if !set.get(&key).is_some_and(|cell| is_recent(&cell, self.node.clock.wall())) {
            // The next comparison repeats a refused write.
            drop(set.put(key.clone(), Bytes::new(), Some(ANNOUNCED_FOR)));
        }
        let others: Vec<_> = set.entries(&prefix).filter(|(other, _)| *other != key).collect();
        let was_known = self.has_other_layout.swap(!others.is_empty(), Ordering::Relaxed);
        let has_other_kind = others.iter().any(|(key, _)| key.get(prefix.len()) != own.first());
        // This node's writes so far have not invalidated the copies of the other kind.
        if has_other_kind
            && !was_known
            && self.counts.writes.load(Ordering::Relaxed) > 0
            && let Ok(version) = self.node.stamp()
        {
            self.record_removal(None, version);
        }
    }
}
