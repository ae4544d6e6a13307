//! Monitors the processes that have rows, and removes their rows when they exit.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use purlin_process::{AnyProcess, DownSink, ExitReason, MonitorId, Monitored as _, Pid, ProcessId};

use super::{ProcessRows, RowStore, State};
use crate::{error::DistError, row::EndReason};

impl RowStore {
    /// Monitors `process`, so that its rows are removed when it exits.
    pub(super) fn bind(&self, process: &AnyProcess) -> Result<(), DistError> {
        let id = process.id();
        {
            let mut state = self.state.lock();
            if state.bound.contains_key(&id) {
                return Ok(());
            }
            state.bound.insert(id, ProcessRows { rows: BTreeMap::new(), monitor: None });
        }
        // The lock must not be held: if the process has already exited, `watch` calls the sink
        // synchronously.
        let sink = Arc::new(ExitMonitor(Weak::clone(&self.weak)));
        let monitor = process.watch(self.processes.next_monitor(), sink);
        let mut state = self.state.lock();
        let Some(bound) = state.bound.get_mut(&id) else {
            drop(state);
            drop(monitor);
            return Err(DistError::NoProcess(id));
        };
        bound.monitor = Some(monitor);
        Ok(())
    }

    pub(super) fn unbind_if_idle(&self, state: &mut State, process: ProcessId) {
        // A process without a monitor is still being bound by another task.
        let is_idle = |bound: &ProcessRows| bound.rows.is_empty() && bound.monitor.is_some();
        if state.bound.get(&process).is_some_and(is_idle) {
            state.bound.remove(&process);
        }
    }

    fn process_ended(&self, process: ProcessId, reason: &ExitReason) {
        let mut state = self.state.lock();
        let Some(bound) = state.bound.remove(&process) else { return };
        let end = if reason.is_normal() { EndReason::Normal } else { EndReason::crashed(reason) };
        for number in bound.rows.into_values() {
            self.end(&mut state, number, end.clone());
        }
    }
}

/// Removes the rows of a process when it exits.
struct ExitMonitor(Weak<RowStore>);

impl DownSink for ExitMonitor {
    fn down(&self, _monitor: MonitorId, process: &Pid, reason: &ExitReason) {
        if let Some(store) = self.0.upgrade() {
            store.process_ended(process.process, reason);
        }
    }
}
