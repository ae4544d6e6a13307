//! Lets requests wait for a reload that one background task performs.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use tokio::sync::{Notify, watch};

/// Schedules the reloads of a file or a key set. Any number of requests share one reload, and a
/// minimum gap bounds the work that unauthenticated clients can cause.
#[derive(Debug, Default)]
pub(super) struct Reloader {
    wanted: Notify,
    started: AtomicU64,
    finished: watch::Sender<u64>,
}

impl Reloader {
    /// Waits up to `within` for the end of a reload that begins after this call. Returns `false` on
    /// a timeout. Cancel safe.
    pub(super) async fn reload(&self, within: Duration) -> bool {
        let round = self.started.load(Ordering::SeqCst) + 1;
        let mut finished = self.finished.subscribe();
        self.wanted.notify_one();
        tokio::time::timeout(within, finished.wait_for(|it| *it >= round)).await.is_ok()
    }

    /// Starts a reload and returns its number.
    pub(super) fn begin(&self) -> u64 {
        self.started.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// Ends the reload `round`, and waits until the next is due: after `gap` if a request waits for
    /// it, otherwise after `every`.
    pub(super) async fn finish(&self, round: u64, gap: Duration, every: Duration) {
        self.finished.send_replace(round);
        let (pause, wanted) = (tokio::time::sleep(gap), self.wanted.notified());
        if tokio::time::timeout(every, wanted).await.is_ok() {
            pause.await;
        }
    }
}
