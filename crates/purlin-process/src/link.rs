//! Links and monitors, which notify a process when another process exits.
//!
//! A link is bidirectional: when one process fails, the other fails too, unless it traps exits. A
//! monitor is one-way and only delivers one [`Info::Down`](crate::Info::Down) to its owner. Both
//! fire immediately if the target has already exited, so an exit cannot be missed.

use std::{fmt, sync::Arc};

use parking_lot::Mutex;

use crate::{ExitReason, MonitorId, Pid};

pub(crate) mod propagation;
pub(crate) mod relations;

/// Receives one notification when a monitored process exits.
pub trait DownSink: Send + Sync {
    /// Reports that `process`, watched by `monitor`, exited with `reason`. Must not block.
    fn down(&self, monitor: MonitorId, process: &Pid, reason: &ExitReason);
}

/// Anything that can be monitored: local references, remote ones, and addresses that are either.
pub trait Monitored {
    /// Notifies `sink` once when the process exits, or immediately if it has already exited. A
    /// remote process also counts as exited, with [`ExitReason::NodeDown`], when its node is
    /// declared down.
    fn watch(&self, monitor: MonitorId, sink: Arc<dyn DownSink>) -> Unwatch;
}

/// A guard that cancels its monitor when dropped.
#[must_use = "dropping the guard cancels the monitor"]
pub struct Unwatch(Option<Box<dyn FnOnce() + Send + Sync>>);

impl Unwatch {
    /// Runs `end` when this is dropped.
    pub fn new(end: impl FnOnce() + Send + Sync + 'static) -> Self {
        Self(Some(Box::new(end)))
    }

    /// Detaches the guard. The monitor then stays active until the process exits.
    pub fn forever(mut self) {
        self.0 = None;
    }
}

impl Drop for Unwatch {
    fn drop(&mut self) {
        if let Some(end) = self.0.take() {
            end();
        }
    }
}

impl fmt::Debug for Unwatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Unwatch").field("armed", &self.0.is_some()).finish()
    }
}

/// Delivers the exit of a monitored process to a waiting task.
pub(crate) struct DownToWaiter(pub(crate) Mutex<Option<tokio::sync::oneshot::Sender<ExitReason>>>);

impl DownSink for DownToWaiter {
    fn down(&self, _monitor: MonitorId, _process: &Pid, reason: &ExitReason) {
        if let Some(waiter) = self.0.lock().take() {
            // The receiver may have been dropped.
            drop(waiter.send(reason.clone()));
        }
    }
}
