//! Detects memory pressure on this node.

use std::{
    sync::{Weak, atomic::Ordering},
    time::Duration,
};

use super::{Hub, Room};

/// Polling interval for memory usage.
const EVERY: Duration = Duration::from_secs(1);

impl Hub {
    /// Polls memory usage against `high` until the node stops.
    pub(crate) fn limit_memory(&self, high: u64, used: impl Fn() -> Option<u64> + Send + 'static) {
        let hub = Weak::clone(&self.weak);
        tokio::spawn(async move {
            loop {
                {
                    let Some(hub) = hub.upgrade() else { return };
                    let is_short = used().is_some_and(|used| used > high);
                    if hub.is_short.swap(is_short, Ordering::SeqCst) != is_short {
                        tracing::info!(is_short, high, "memory pressure changed");
                        hub.all().iter().for_each(|room| room.take_memory(&hub));
                    }
                }
                tokio::time::sleep(EVERY).await;
            }
        });
    }
}

impl Room {
    pub(super) fn take_memory(&self, hub: &Hub) {
        let is_short = hub.is_short.load(Ordering::SeqCst);
        self.step(hub, |core, now, _| core.set_short_of_memory(now, is_short));
    }
}
