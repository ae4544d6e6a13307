//! Creates links, and propagates an exit to linked and monitoring processes.

use crate::{
    AnyProcess, DownSink, ExitReason, Info, MonitorId, Pid, link::relations::ExitObservers,
    mailbox::signal::Signal,
};

impl ExitObservers<AnyProcess> {
    /// Notifies all monitors and linked processes that `pid` exited with `reason`.
    pub(crate) fn notify(self, pid: &Pid, reason: &ExitReason) {
        for (monitor, sink) in self.watchers.into_entries() {
            sink.down(monitor, pid, reason);
        }
        for (_, other) in self.links.into_entries() {
            if other.control().core().relations.unlink(pid.process) {
                propagate_exit(&other, pid, reason);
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
    if !a_core.relations.link(b.id(), b.clone()) {
        propagate_exit(b, &a_core.pid, &ExitReason::NoProcess);
    } else if !b_core.relations.link(a.id(), a.clone()) && a_core.relations.unlink(b.id()) {
        propagate_exit(a, &b_core.pid, &ExitReason::NoProcess);
    }
}

/// Removes a link, so that the exit of one process no longer affects the other.
pub(crate) fn unlink(a: &AnyProcess, b: &AnyProcess) {
    a.control().core().relations.unlink(b.id());
    b.control().core().relations.unlink(a.id());
}

fn propagate_exit(to: &AnyProcess, from: &Pid, reason: &ExitReason) {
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
