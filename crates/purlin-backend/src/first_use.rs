//! Tasks that start when a store is first used.

use std::{fmt, sync::Once};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::{runtime::Handle, task::JoinSet};

/// Holds tasks until [`start`](Self::start). Dropping it aborts them.
pub struct FirstUse {
    runtime: Handle,
    started: Once,
    state: Mutex<State>,
}

enum State {
    Unused(Vec<BoxFuture<'static, ()>>),
    Running(JoinSet<()>),
    Stopped,
}

impl FirstUse {
    /// Creates an empty list of tasks for `runtime`.
    #[must_use]
    pub fn new(runtime: Handle) -> Self {
        Self { runtime, started: Once::new(), state: Mutex::new(State::Unused(Vec::new())) }
    }

    /// Adds a task. It starts at once if the others have started, and never if they have stopped.
    pub fn add(&self, task: BoxFuture<'static, ()>) {
        match &mut *self.state.lock() {
            State::Unused(waiting) => waiting.push(task),
            State::Running(running) => {
                while running.try_join_next().is_some() {}
                running.spawn_on(task, &self.runtime);
            }
            State::Stopped => {}
        }
    }

    /// Starts the tasks, unless they have started or stopped. Works on any thread.
    #[inline]
    pub fn start(&self) {
        self.started.call_once(|| {
            let mut state = self.state.lock();
            if let State::Unused(waiting) = &mut *state {
                let mut running = JoinSet::new();
                for task in waiting.drain(..) {
                    running.spawn_on(task, &self.runtime);
                }
                *state = State::Running(running);
            }
        });
    }

    /// Whether [`start`](Self::start) was called.
    #[must_use]
    pub fn is_started(&self) -> bool {
        self.started.is_completed()
    }

    /// Aborts the tasks.
    pub fn stop(&self) {
        let _ended = std::mem::replace(&mut *self.state.lock(), State::Stopped);
    }
}

impl fmt::Debug for FirstUse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FirstUse").field("is_started", &self.is_started()).finish_non_exhaustive()
    }
}
