//! Switches openraft's election timer, which runs only if this member may campaign and is not quiet.

use std::{sync::Arc, time::Duration};

use openraft::Raft;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::{logs::DropWithoutLogs, machine::Machine, types::Types};

/// The reasons for which a member's election timer is off.
pub(super) struct ElectionTimer {
    raft: DropWithoutLogs<Raft<Types, Machine>>,
    state: Mutex<State>,
    wake_delay: Duration,
    runtime: Handle,
}

struct State {
    is_allowed: bool,
    is_paused: bool,
    /// Counts the pauses, so that a delayed wake does not end a later pause.
    pauses: u64,
}

impl ElectionTimer {
    /// `log` is the random number of this member's log. `is_allowed` must match openraft's configuration.
    pub(super) fn new(
        raft: Raft<Types, Machine>,
        is_allowed: bool,
        heartbeat: Duration,
        log: u64,
    ) -> Arc<Self> {
        let share = u32::from(log.to_le_bytes()[0]) + 1;
        Arc::new(Self {
            raft: DropWithoutLogs::new(raft),
            state: Mutex::new(State { is_allowed, is_paused: false, pauses: 0 }),
            wake_delay: heartbeat / 5 * share / 256,
            runtime: Handle::current(),
        })
    }

    /// Sets whether this member may start an election when its timeout expires.
    pub(super) fn allow(&self, is_allowed: bool) {
        self.change(|state| state.is_allowed = is_allowed);
    }

    /// Stops the timer while the group is quiet.
    pub(super) fn pause(&self) {
        self.change(|state| (state.is_paused, state.pauses) = (true, state.pauses + 1));
    }

    /// Starts the timer again, after a delay that differs between the members.
    ///
    /// The timeout of a quiet follower has long expired. Without the delay, it would campaign before it has
    /// handled the message that woke it, and followers that wake together would split the vote.
    pub(super) fn resume(self: &Arc<Self>) {
        let (timer, delay, pause) =
            (Arc::downgrade(self), self.wake_delay, self.state.lock().pauses);
        self.runtime.spawn(async move {
            tokio::time::sleep(delay).await;
            if let Some(timer) = timer.upgrade() {
                timer.change(|state| state.is_paused &= state.pauses != pause);
            }
        });
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);
        self.raft.runtime_config().elect(state.is_allowed && !state.is_paused);
    }
}
