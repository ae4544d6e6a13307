//! Applies remote writes, membership changes and timers to the supervisors.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use purlin_cluster::View;
use purlin_core::Instant;
use purlin_replica::follower::{ChangedKey, Follower};

use super::{Service, Shell};
use crate::{
    core::{Input, MemberInfo},
    placement::Candidate,
    record::RecordKey,
};

/// Polling interval while members' records are still arriving.
const RECORDS_EVERY: Duration = Duration::from_millis(20);

impl Follower for Service {
    fn apply(&self, keys: &[ChangedKey]) {
        for changed in keys {
            self.reload(&changed.key);
        }
    }

    fn begin_scan(&self) -> Vec<Bytes> {
        let mut keys = Vec::new();
        for shell in self.all() {
            let ids: Vec<Arc<str>> = shell.state.lock().core.ids().cloned().collect();
            for id in ids {
                keys.push(RecordKey::Spec(Arc::clone(&shell.name), Arc::clone(&id)).to_bytes());
                keys.push(RecordKey::Place(Arc::clone(&shell.name), id).to_bytes());
            }
        }
        keys
    }

    fn members_changed(&self, view: &View) {
        let members = member_infos(view);
        // Update completeness first: a returning member's records have not arrived yet.
        self.check_records_complete(false);
        for shell in self.all() {
            let members = members.clone();
            // Apply the split policy before the members, so that a losing side starts no failover.
            shell.evaluate_split(self);
            shell.step(self, Input::MembersChanged(members));
        }
    }

    fn tick(&self, is_caught_up: bool) {
        // Records count as arrived only once they have been applied.
        if is_caught_up {
            self.check_records_complete(true);
        }
        self.handle_timers();
        if self.processes.is_shutting_down() && self.processes.live() == 0 {
            self.all().iter().for_each(|shell| shell.events.close());
        }
    }

    fn next_deadline(&self) -> Option<Instant> {
        let is_complete = self.sync_progress.lock().is_complete;
        let poll_at = (!is_complete).then(|| self.clock.now() + RECORDS_EVERY);
        let deadlines = self.all().into_iter().flat_map(|shell| {
            let core_at = shell.state.lock().core.wake_at();
            [core_at, shell.split_state.lock().at]
        });
        deadlines.flatten().chain(poll_at).min()
    }

    fn has_retries(&self) -> bool {
        self.all().iter().any(|shell| !shell.state.lock().unwritten.is_empty())
    }
}

impl Service {
    /// Applies each change of the slow members to all supervisors, until the node stops.
    pub(super) fn follow_slow_members(&self) {
        let (mut slow, weak) = (self.cluster.slow_members(), self.weak.clone());
        tokio::spawn(async move {
            while slow.changed().await.is_ok()
                && let Some(service) = weak.upgrade()
            {
                service.all().iter().for_each(|shell| service.apply_slow_members(shell));
            }
        });
    }

    pub(super) fn apply_slow_members(&self, shell: &Arc<Shell>) {
        let slow = self.cluster.slow_members();
        // Read under the lock, so that a concurrent call cannot apply an older list last.
        let mut state = shell.state.lock();
        let names = slow.borrow().clone();
        shell.step_locked(self, &mut state, Input::SlowChanged(names));
    }

    fn handle_timers(&self) {
        let now = self.clock.now();
        for shell in self.all() {
            let evaluate_at = shell.split_state.lock().at;
            if evaluate_at.is_some_and(|at| at <= now) {
                shell.evaluate_split(self);
            }
            let is_due = {
                let state = shell.state.lock();
                !state.unwritten.is_empty() || state.core.wake_at().is_some_and(|at| at <= now)
            };
            if is_due {
                shell.retry_writes(self);
                shell.step(self, Input::Woke);
            }
        }
    }

    /// Wakes the background task if `at` is before its planned wake-up.
    pub(super) fn wake_by(&self, at: Option<Instant>) {
        if let Some(at) = at {
            self.follower.wake_by(at);
        }
    }
}

pub(super) fn member_infos(view: &View) -> Vec<MemberInfo> {
    let members = view.members.iter().map(|member| MemberInfo {
        node: member.id.clone(),
        standing: member.into(),
        candidate: member.is_placeable().then(|| Candidate::of(member)),
    });
    members.collect()
}
