//! The links, monitors and registrations of one process.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::{DownSink, ExitReason, MonitorId, Pid, ProcessId, small_map::SmallMap};

/// The links, monitors and registrations to notify or remove when a process exits.
/// `P` is a reference to a linked process.
pub(crate) struct Relations<P>(Mutex<RelationsState<P>>);

struct RelationsState<P> {
    stage: Stage,
    links: SmallMap<ProcessId, P>,
    watchers: SmallMap<MonitorId, Arc<dyn DownSink>>,
}

enum Stage {
    /// The process runs and has these registrations.
    Running(Vec<RegistryKey>),
    /// The clean-up after the exit has begun. No registration is added.
    Exiting,
    /// The process has exited. No link or monitor is added.
    Ended(ExitReason),
}

/// The links and monitors of a process that has just exited.
pub(crate) struct ExitObservers<P> {
    pub(super) links: SmallMap<ProcessId, P>,
    pub(super) watchers: SmallMap<MonitorId, Arc<dyn DownSink>>,
}

impl<P> Relations<P> {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(RelationsState {
            stage: Stage::Running(Vec::new()),
            links: SmallMap::default(),
            watchers: SmallMap::default(),
        }))
    }

    /// Records a registration. Returns `false` if the process has exited and must not be
    /// registered.
    pub(crate) fn register(&self, registered: RegistryKey) -> bool {
        let mut state = self.0.lock();
        let Stage::Running(keys) = &mut state.stage else { return false };
        keys.push(registered);
        true
    }

    pub(crate) fn unregister(&self, registered: &RegistryKey) {
        if let Stage::Running(keys) = &mut self.0.lock().stage {
            keys.retain(|other| other != registered);
        }
    }

    pub(crate) fn counts(&self) -> (usize, usize) {
        let state = self.0.lock();
        (state.links.len(), state.watchers.len())
    }

    pub(crate) fn watch(&self, pid: &Pid, monitor: MonitorId, sink: Arc<dyn DownSink>) {
        if let Err((sink, _)) = self.try_watch(monitor, sink) {
            sink.down(monitor, pid, &ExitReason::NoProcess);
        }
    }

    /// Adds a monitor. If the process has exited, returns `sink` and the exit reason instead.
    pub(crate) fn try_watch(
        &self,
        monitor: MonitorId,
        sink: Arc<dyn DownSink>,
    ) -> Result<(), (Arc<dyn DownSink>, ExitReason)> {
        let mut state = self.0.lock();
        if let Stage::Ended(reason) = &state.stage {
            return Err((sink, reason.clone()));
        }
        state.watchers.insert(monitor, sink);
        Ok(())
    }

    pub(crate) fn unwatch(&self, monitor: MonitorId) {
        let sink = self.0.lock().watchers.remove(&monitor);
        drop(sink);
    }

    pub(super) fn link(&self, id: ProcessId, to: P) -> bool {
        let mut state = self.0.lock();
        let has_ended = matches!(state.stage, Stage::Ended(_));
        if !has_ended {
            state.links.insert(id, to);
        }
        !has_ended
    }

    pub(super) fn unlink(&self, from: ProcessId) -> bool {
        self.0.lock().links.remove(&from).is_some()
    }

    /// Refuses further registrations, passes the existing ones to `clean_up`, and returns the links
    /// and monitors to notify.
    ///
    /// A monitor that is added during `clean_up` is returned too. If it fired at once, its owner
    /// could find the exited process still registered.
    pub(crate) fn end(
        &self,
        reason: &ExitReason,
        clean_up: impl FnOnce(Vec<RegistryKey>),
    ) -> ExitObservers<P> {
        let stage = std::mem::replace(&mut self.0.lock().stage, Stage::Exiting);
        if let Stage::Running(registered) = stage {
            clean_up(registered);
        }
        let mut state = self.0.lock();
        state.stage = Stage::Ended(reason.clone());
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
        let observers =
            relations.end(&ExitReason::Normal, |_| assert!(relations.link(ProcessId(1), ())));
        assert_eq!(observers.links.len(), 1);
    }

    #[test]
    fn the_exit_reason_is_kept_for_a_late_monitor() {
        struct Ignore;
        impl DownSink for Ignore {
            fn down(&self, _: MonitorId, _: &Pid, _: &ExitReason) {}
        }
        let (relations, reason) = (Relations::<()>::new(), ExitReason::failed("exit status 7"));
        relations.end(&reason, drop);
        let late = relations.try_watch(MonitorId(1), Arc::new(Ignore));
        assert_eq!(late.map_err(|(_, reason)| reason), Err(reason));
    }

    #[test]
    fn a_registration_during_clean_up_is_refused() {
        let relations = Relations::<()>::new();
        relations.end(&ExitReason::Normal, |_| {
            assert!(!relations.register(RegistryKey::Name("late".into())))
        });
    }
}
