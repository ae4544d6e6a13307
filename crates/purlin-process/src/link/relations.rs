//! The links, monitors and registrations of one process.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::{DownSink, ExitReason, MonitorId, Pid, ProcessId, few::Few};

/// The links, monitors and registrations to notify or remove when a process exits.
/// `P` is a reference to a linked process.
pub(crate) struct Ties<P>(Mutex<Tied<P>>);

struct Tied<P> {
    /// Set when the process exits. No link, monitor or registration is added afterwards.
    ended: bool,
    links: Few<ProcessId, P>,
    watchers: Few<MonitorId, Arc<dyn DownSink>>,
    registered: Vec<Registered>,
}

/// The links and monitors of a process that has just exited.
pub(crate) struct Untied<P> {
    pub(super) links: Few<ProcessId, P>,
    pub(super) watchers: Few<MonitorId, Arc<dyn DownSink>>,
}

impl<P> Ties<P> {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(Tied {
            ended: false,
            links: Few::default(),
            watchers: Few::default(),
            registered: Vec::new(),
        }))
    }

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

    pub(super) fn link(&self, id: ProcessId, to: P) -> bool {
        let mut tied = self.0.lock();
        if !tied.ended {
            tied.links.insert(id, to);
        }
        !tied.ended
    }

    pub(super) fn unlink(&self, from: ProcessId) -> bool {
        self.0.lock().links.remove(&from).is_some()
    }

    /// Marks the process as exited. New links and monitors fire immediately from now on.
    pub(crate) fn end(&self) -> (Untied<P>, Vec<Registered>) {
        let mut tied = self.0.lock();
        tied.ended = true;
        let untied = Untied {
            links: std::mem::take(&mut tied.links),
            watchers: std::mem::take(&mut tied.watchers),
        };
        (untied, std::mem::take(&mut tied.registered))
    }
}

/// A registration to remove when its process exits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Registered {
    Name(Arc<str>),
    Key(Arc<str>),
}

impl Registered {
    pub(crate) fn text(&self) -> &str {
        match self {
            Self::Name(text) | Self::Key(text) => text,
        }
    }
}
