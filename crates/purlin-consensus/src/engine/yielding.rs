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
const YIELDS_FOR: Duration = Duration::from_millis(100);
/// Maximum number of waiting low-priority commands.
pub(super) const YIELDING_MAX: usize = 1_024;

/// Tracks the bytes of pending proposals and the low-priority commands that wait for them.
#[derive(Debug, Default)]
pub(super) struct Proposed {
    bytes: AtomicUsize,
    /// Notified when no proposal is pending.
    idle: Notify,
    yielding: AtomicUsize,
    /// Held by the low-priority command at the head of the queue.
    first: Mutex<()>,
}

impl Proposed {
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
    pub(super) async fn turn(&self) -> Result<(), usize> {
        let waiting = self.yielding.fetch_add(1, Ordering::Relaxed);
        let _place = Place(self);
        if waiting >= YIELDING_MAX {
            return Err(waiting);
        }
        let _first = self.first.lock().await;
        let idle = async {
            while self.bytes.load(Ordering::Relaxed) > 0 {
                self.idle.notified().await;
            }
        };
        tokio::time::timeout(YIELDS_FOR, idle).await.ok();
        Ok(())
    }
}

/// Counts one waiter until it is dropped.
struct Place<'a>(&'a Proposed);

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.0.yielding.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn who_yields_comes_when_nothing_else_waits_and_under_endless_load_each_in_its_turn() {
        let (proposed, start) = (Proposed::default(), Instant::now());
        assert_eq!(proposed.turn().await, Ok(()));
        proposed.add(7);
        proposed.add(1);
        let (turn, ()) = tokio::join!(proposed.turn(), async {
            proposed.remove(7);
            tokio::time::sleep(YIELDS_FOR / 2).await;
            proposed.remove(1);
        });
        assert!(turn.is_ok() && start.elapsed() < YIELDS_FOR);
        proposed.add(1);
        let start = Instant::now();
        join_all((0..3).map(|_| proposed.turn())).await;
        assert!((YIELDS_FOR * 3..YIELDS_FOR * 4).contains(&start.elapsed()));
    }

    #[tokio::test(start_paused = true)]
    async fn one_too_many_is_refused_and_who_gives_up_makes_room() {
        let proposed = Proposed::default();
        proposed.add(1);
        let all = join_all((0..=YIELDING_MAX).map(|_| proposed.turn()));
        let last = tokio::time::timeout(YIELDS_FOR / 2, all);
        assert!(last.await.is_err(), "all but one wait");
        assert_eq!(proposed.yielding.load(Ordering::Relaxed), 0);
        let places: Vec<_> = (0..YIELDING_MAX).map(|_| Place(&proposed)).collect();
        proposed.yielding.store(YIELDING_MAX, Ordering::Relaxed);
        assert_eq!(proposed.turn().await, Err(YIELDING_MAX));
        drop(places);
        assert_eq!(proposed.turn().await, Ok(()));
    }
}
