//! Applies remote writes, membership changes and timers to the supervisors.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use purlin_cluster::View;
use purlin_core::Instant;
use purlin_replica::follower::{ChangedKey, Follower};

use super::Hub;
use crate::{core::Seen, placement::Candidate, record::RecordKey};

/// Polling interval while members' records are still arriving.
const RECORDS_EVERY: Duration = Duration::from_millis(20);

impl Follower for Hub {
    fn apply(&self, keys: &[ChangedKey]) {
        for changed in keys {
            self.hear(&changed.key);
        }
    }

    fn begin_scan(&self) -> Vec<Bytes> {
        let mut keys = Vec::new();
        for room in self.all() {
            let ids: Vec<Arc<str>> = room.state.lock().core.ids().cloned().collect();
            for id in ids {
                keys.push(RecordKey::Spec(Arc::clone(&room.name), Arc::clone(&id)).to_bytes());
                keys.push(RecordKey::Place(Arc::clone(&room.name), id).to_bytes());
            }
        }
        keys
    }

    fn members_changed(&self, view: &View) {
        let members = seen(view);
        // Update completeness first: a returning member's records have not arrived yet.
        self.look_for_records(false);
        for room in self.all() {
            let members = members.clone();
            // Apply the split policy before the members, so that a losing side starts no failover.
            room.judge(self);
            room.step(self, |core, now, out| core.members_changed(now, members, out));
        }
    }

    fn tick(&self, is_caught_up: bool) {
        // Records count as arrived only once they have been applied.
        if is_caught_up {
            self.look_for_records(true);
        }
        self.woke();
        if self.processes.is_shutting_down() && self.processes.live() == 0 {
            self.all().iter().for_each(|room| room.story.close());
        }
    }

    fn next_deadline(&self) -> Option<Instant> {
        let is_complete = self.arrivals.lock().is_complete;
        let poll_at = (!is_complete).then(|| self.clock.now() + RECORDS_EVERY);
        let deadlines = self.all().into_iter().flat_map(|room| {
            let core_at = room.state.lock().core.wake_at();
            [core_at, room.judge.lock().at]
        });
        deadlines.flatten().chain(poll_at).min()
    }

    fn has_retries(&self) -> bool {
        self.all().iter().any(|room| !room.state.lock().owed.is_empty())
    }
}

impl Hub {
    fn woke(&self) {
        let now = self.clock.now();
        for room in self.all() {
            let judge_at = room.judge.lock().at;
            if judge_at.is_some_and(|at| at <= now) {
                room.judge(self);
            }
            let is_due = {
                let state = room.state.lock();
                !state.owed.is_empty() || state.core.wake_at().is_some_and(|at| at <= now)
            };
            if is_due {
                room.pay(self);
                room.step(self, |core, now, out| core.woke(now, out));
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

pub(super) fn seen(view: &View) -> Vec<Seen> {
    let members = view.members.iter().map(|member| Seen {
        node: member.id.clone(),
        standing: member.into(),
        candidate: member.is_placeable().then(|| Candidate::of(member)),
    });
    members.collect()
}
