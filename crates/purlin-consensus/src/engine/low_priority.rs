//! Admission of low-priority commands.
//!
//! A low-priority command asks the leader for a turn before it is sent. The leader admits the first
//! waiter when no proposal is pending, or after a timeout so that constant load cannot starve it.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use tokio::sync::{Mutex, Notify};

/// The maximum wait of the low-priority command at the head of the queue.
const WAIT_MAX: Duration = Duration::from_millis(100);
/// Maximum number of waiting low-priority commands.
pub(super) const WAITERS_MAX: usize = 1_024;

/// Tracks the bytes of pending proposals and the low-priority commands that wait for them.
#[derive(Debug, Default)]
pub(super) struct PendingProposals {
    bytes: AtomicUsize,
    /// Notified when no proposal is pending.
    idle: Notify,
    waiter_count: AtomicUsize,
    /// Held by the low-priority command at the head of the queue.
    first: Mutex<()>,
}

impl PendingProposals {
    /// Adds `bytes` to the pending total and returns the previous total.
    pub(super) fn add(&self, bytes: usize) -> usize {
        self.bytes.fetch_add(bytes, Ordering::Relaxed)
    }

    pub(super) fn remove(&self, bytes: usize) {
        if self.bytes.fetch_sub(bytes, Ordering::Relaxed) == bytes {
            self.idle.notify_one();
        }
    }

    /// Waits for a turn. Fails with the number of waiters if the queue is full.
    ///
    /// # Cancel safety
    /// Dropping the future gives up the place in the queue.
    pub(super) async fn wait_for_turn(&self) -> Result<(), usize> {
        let waiting = self.waiter_count.fetch_add(1, Ordering::Relaxed);
        let _waiter = WaiterGuard(self);
        if waiting >= WAITERS_MAX {
            return Err(waiting);
        }
        let _first = self.first.lock().await;
        let idle = async {
            while self.bytes.load(Ordering::Relaxed) > 0 {
                self.idle.notified().await;
            }
        };
        tokio::time::timeout(WAIT_MAX, idle).await.ok();
        Ok(())
    }
}

/// Counts one waiter until it is dropped.
struct WaiterGuard<'a>(&'a PendingProposals);

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.waiter_count.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_low_priority_command_waits_until_the_leader_is_idle() {
        let (proposed, start) = (PendingProposals::default(), Instant::now());
        assert_eq!(proposed.wait_for_turn().await, Ok(()));
        proposed.add(7);
        proposed.add(1);
        let (turn, ()) = tokio::join!(proposed.wait_for_turn(), async {
            proposed.remove(7);
            tokio::time::sleep(WAIT_MAX / 2).await;
            proposed.remove(1);
        });
        assert!(turn.is_ok() && start.elapsed() < WAIT_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_leader_admits_one_low_priority_command_per_interval() {
        let proposed = PendingProposals::default();
        proposed.add(1);
        let start = Instant::now();
        join_all((0..3).map(|_| proposed.wait_for_turn())).await;
        assert!((WAIT_MAX * 3..WAIT_MAX * 4).contains(&start.elapsed()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_low_priority_command_is_refused_only_while_the_queue_is_full() {
        let proposed = PendingProposals::default();
        proposed.add(1);
        let all = join_all((0..=WAITERS_MAX).map(|_| proposed.wait_for_turn()));
        let last = tokio::time::timeout(WAIT_MAX / 2, all);
        assert!(last.await.is_err(), "all but one wait");
        assert_eq!(proposed.waiter_count.load(Ordering::Relaxed), 0);
        let waiters: Vec<_> = (0..WAITERS_MAX).map(|_| WaiterGuard(&proposed)).collect();
        proposed.waiter_count.store(WAITERS_MAX, Ordering::Relaxed);
        assert_eq!(proposed.wait_for_turn().await, Err(WAITERS_MAX));
        drop(waiters);
        assert_eq!(proposed.wait_for_turn().await, Ok(()));
    }
}
