//! Wakes the maintenance thread or task when there is work.

use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

/// Wakes the maintenance thread or task.
#[derive(Debug, Default)]
pub(super) struct Wakeup {
    state: Mutex<WakeupState>,
    thread: Condvar,
    task: Notify,
}

#[derive(Debug, Default)]
struct WakeupState {
    is_notified: bool,
    stopped: bool,
}

impl Wakeup {
    pub(super) fn notify(&self) {
        self.state.lock().is_notified = true;
        self.thread.notify_one();
        self.task.notify_one();
    }

    pub(super) fn stop(&self) {
        self.state.lock().stopped = true;
        self.thread.notify_one();
        self.task.notify_one();
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.state.lock().stopped
    }

    /// Blocks the thread until `next` is due or maintenance is stopped.
    pub(super) fn wait(&self, next: Next) {
        let mut state = self.state.lock();
        match next {
            Next::Pause(pause) => {
                // A wake-up does not shorten the pause.
                let mut timed_out = false;
                while !state.stopped && !timed_out {
                    timed_out = self.thread.wait_for(&mut state, pause).timed_out();
                }
            }
            Next::Idle => {
                while !state.stopped && !state.is_notified {
                    self.thread.wait(&mut state);
                }
                state.is_notified = false;
            }
            Next::IdleFor(most) => {
                self.thread.wait_while_for(&mut state, |it| !it.stopped && !it.is_notified, most);
                state.is_notified = false;
            }
        }
    }

    pub(super) async fn wait_async(&self, next: Next) {
        match next {
            Next::Pause(pause) => {
                let stopped = async {
                    while !self.is_stopped() {
                        self.task.notified().await;
                    }
                };
                // Both a timeout and a stop end the wait, so ignore the result.
                drop(tokio::time::timeout(pause, stopped).await);
            }
            Next::Idle => self.notified().await,
            Next::IdleFor(most) => drop(tokio::time::timeout(most, self.notified()).await),
        }
    }

    /// Waits for a wake-up or the stop.
    async fn notified(&self) {
        loop {
            {
                let mut state = self.state.lock();
                if state.stopped || std::mem::take(&mut state.is_notified) {
                    return;
                }
            }
            self.task.notified().await;
        }
    }
}

/// When to run the next step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Next {
    /// At the next wake-up.
    Idle,
    /// At the next wake-up, or after this delay.
    IdleFor(Duration),
    /// After this delay, regardless of wake-ups.
    Pause(Duration),
}
