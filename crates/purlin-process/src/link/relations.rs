//! The links, monitors and registrations of one process.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::{DownSink, ExitReason, MonitorId, Pid, ProcessId, small_map::SmallMap};

/// The links, monitors and registrations to notify or remove when a process exits.
/// `P` is a reference to a linked process.
pub(crate) struct Relations<P>(Mutex<RelationsState<P>>);

struct RelationsState<P> {
    /// Set when the process exits. No link, monitor or registration is added afterwards.
    ended: bool,
    /// Whether the clean-up after the exit has begun.
    is_exiting: bool,
    links: SmallMap<ProcessId, P>,
    watchers: SmallMap<MonitorId, Arc<dyn DownSink>>,
    registered: Vec<RegistryKey>,
}

/// The links and monitors of a process that has just exited.
pub(crate) struct ExitObservers<P> {
    pub(super) links: SmallMap<ProcessId, P>,
    pub(super) watchers: SmallMap<MonitorId, Arc<dyn DownSink>>,
}

impl<P> Relations<P> {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(RelationsState {
            ended: false,
            is_exiting: false,
            links: SmallMap::default(),
            watchers: SmallMap::default(),
            registered: Vec::new(),
        }))
    }

    /// Records a registration. Returns `false` if the process has exited and must not be
    /// registered.
    pub(crate) fn register(&self, registered: RegistryKey) -> bool {
        let mut state = self.0.lock();
        if !state.is_exiting {
            state.registered.push(registered);
        }
        !state.is_exiting
    }

    pub(crate) fn unregister(&self, registered: &RegistryKey) {
        self.0.lock().registered.retain(|other| other != registered);
    }

    pub(crate) fn counts(&self) -> (usize, usize) {
        let state = self.0.lock();
        (state.links.len(), state.watchers.len())
    }

    pub(crate) fn watch(&self, pid: &Pid, monitor: MonitorId, sink: Arc<dyn DownSink>) {
        let mut state = self.0.lock();
        if state.ended {
            drop(state);
            sink.down(monitor, pid, &ExitReason::NoProcess);
        } else {
            state.watchers.insert(monitor, sink);
        }
    }

    pub(crate) fn unwatch(&self, monitor: MonitorId) {
        let sink = self.0.lock().watchers.remove(&monitor);
        drop(sink);
    }

    pub(super) fn link(&self, id: ProcessId, to: P) -> bool {
        let mut state = self.0.lock();
        if !state.ended {
            state.links.insert(id, to);
        }
        !state.ended
    }

    pub(super) fn unlink(&self, from: ProcessId) -> bool {
        self.0.lock().links.remove(&from).is_some()
    }

    /// Refuses further registrations, passes the existing ones to `clean_up`, and returns the links
    /// and monitors to notify.
    ///
    /// A monitor that is added during `clean_up` is returned too. If it fired at once, its owner
    /// could find the exited process still registered.
    pub(crate) fn end(&self, clean_up: impl FnOnce(Vec<RegistryKey>)) -> ExitObservers<P> {
        let registered = {
            let mut state = self.0.lock();
            state.is_exiting = true;
            std::mem::take(&mut state.registered)
        };
        clean_up(registered);
        let mut state = self.0.lock();
        state.ended = true;
        ExitObservers {
            links: std::mem::take(&mut state.links),
            watchers: std::mem::take(&mut state.watchers),
        }
    }
}

/// A registration to remove when its process exits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RegistryKey {
    Name(Arc<str>),
    Key(Arc<str>),
}

impl RegistryKey {
    pub(crate) fn text(&self) -> &str {
        match self {
            Self::Name(text) | Self::Key(text) => text,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_observer_added_during_clean_up_is_notified_afterwards() {
        let relations = Relations::new();
        let observers = relations.end(|_| assert!(relations.link(ProcessId(1), ())));
        assert_eq!(observers.links.len(), 1);
    }

    #[test]
    fn a_registration_during_clean_up_is_refused() {
        let relations = Relations::<()>::new();
        relations.end(|_| assert!(!relations.register(RegistryKey::Name("late".into()))));
    }
}
