//! Links and monitors, which notify a process when another process exits.
//!
//! A link is bidirectional: when one process fails, the other fails too, unless it traps exits. A
//! monitor is one-way and only delivers one [`Info::Down`] to its owner. Both fire immediately if
//! the target has already exited, so an exit cannot be missed.

use std::{fmt, sync::Arc};

use parking_lot::Mutex;

use crate::{
    AnyProcess, ExitReason, Info, MonitorId, Pid, ProcessId, few::Few, mailbox::Signal,
    registry::Registered,
};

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
#[must_use = "dropping it ends the watching"]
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

/// The links, monitors and registrations to notify or remove when a process exits.
#[derive(Default)]
pub(crate) struct Ties(Mutex<Tied>);

#[derive(Default)]
struct Tied {
    /// Set when the process exits. No link, monitor or registration is added afterwards.
    ended: bool,
    links: Few<ProcessId, AnyProcess>,
    watchers: Few<MonitorId, Arc<dyn DownSink>>,
    registered: Vec<Registered>,
}

/// The links and monitors of a process that has just exited.
pub(crate) struct Untied {
    links: Few<ProcessId, AnyProcess>,
    watchers: Few<MonitorId, Arc<dyn DownSink>>,
}

impl Ties {
    /// Records a registration. Returns `false` if the process has exited and must not be
    /// registered.
    pub(crate) fn register(&self, registered: Registered) -> bool {
        let mut tied = self.0.lock();
        if !tied.ended {
            tied.registered.push(registered);
        }
        !tied.ended
    }

    pub(crate) fn unregister(&self, registered: &Registered) {
        self.0.lock().registered.retain(|other| other != registered);
    }

    pub(crate) fn counts(&self) -> (usize, usize) {
        let tied = self.0.lock();
        (tied.links.len(), tied.watchers.len())
    }

    pub(crate) fn watch(&self, pid: &Pid, monitor: MonitorId, sink: Arc<dyn DownSink>) {
        let mut tied = self.0.lock();
        if tied.ended {
            drop(tied);
            sink.down(monitor, pid, &ExitReason::NoProcess);
        } else {
            tied.watchers.insert(monitor, sink);
        }
    }

    pub(crate) fn unwatch(&self, monitor: MonitorId) {
        let sink = self.0.lock().watchers.remove(&monitor);
        drop(sink);
    }

    fn link(&self, to: &AnyProcess) -> bool {
        let mut tied = self.0.lock();
        if !tied.ended {
            tied.links.insert(to.id(), to.clone());
        }
        !tied.ended
    }

    fn unlink(&self, from: ProcessId) -> bool {
        self.0.lock().links.remove(&from).is_some()
    }

    /// Marks the process as exited. New links and monitors fire immediately from now on.
    pub(crate) fn end(&self) -> (Untied, Vec<Registered>) {
        let mut tied = self.0.lock();
        tied.ended = true;
        let untied = Untied {
            links: std::mem::take(&mut tied.links),
            watchers: std::mem::take(&mut tied.watchers),
        };
        (untied, std::mem::take(&mut tied.registered))
    }
}

impl Untied {
    /// Notifies all monitors and linked processes that `pid` exited with `reason`.
    pub(crate) fn tell(self, pid: &Pid, reason: &ExitReason) {
        for (monitor, sink) in self.watchers.into_entries() {
            sink.down(monitor, pid, reason);
        }
        for (_, other) in self.links.into_entries() {
            if other.control().core().ties.unlink(pid.process) {
                carry_exit(&other, pid, reason);
            }
        }
    }
}

/// Links two processes. If one has already exited, the other is notified immediately.
pub(crate) fn link(a: &AnyProcess, b: &AnyProcess) {
    if a.id() == b.id() {
        return;
    }
    let (a_core, b_core) = (a.control().core(), b.control().core());
    if !a_core.ties.link(b) {
        carry_exit(b, &a_core.pid, &ExitReason::NoProcess);
    } else if !b_core.ties.link(a) && a_core.ties.unlink(b.id()) {
        carry_exit(a, &b_core.pid, &ExitReason::NoProcess);
    }
}

/// Removes a link, so that the exit of one process no longer affects the other.
pub(crate) fn unlink(a: &AnyProcess, b: &AnyProcess) {
    a.control().core().ties.unlink(b.id());
    b.control().core().ties.unlink(a.id());
}

fn carry_exit(to: &AnyProcess, from: &Pid, reason: &ExitReason) {
    let control = to.control();
    let core = control.core();
    if core.traps_exit() && core.parent == Some(from.process) {
        // An orphan has no parent to shut it down. As in OTP behaviours, this exit cannot be
        // trapped.
        control.raise(Signal::Exit(reason.clone()));
    } else if core.traps_exit() {
        control.push_info(Info::Exit { from: from.clone(), reason: reason.clone() });
    } else if !reason.is_normal() {
        control.raise(Signal::Exit(reason.clone()));
    }
}

/// Delivers the exit of a monitored process to the monitoring process.
pub(crate) struct DownToProcess(pub(crate) AnyProcess);

impl DownSink for DownToProcess {
    fn down(&self, monitor: MonitorId, process: &Pid, reason: &ExitReason) {
        self.0.control().push_info(Info::Down {
            monitor,
            process: process.clone(),
            reason: reason.clone(),
        });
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
