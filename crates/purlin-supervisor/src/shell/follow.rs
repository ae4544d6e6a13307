//! The background task that handles remote writes, membership changes and timers.

use std::{
    sync::{Weak, atomic::Ordering},
    time::Duration,
};

use purlin_cluster::{State as Liveness, View, Why as DownWhy};
use purlin_core::Instant;
use purlin_names::{
    directory::Standing,
    news::{News, news},
};
use purlin_replica::Change as Told;
use tokio::sync::broadcast;

use super::Hub;
use crate::{core::Seen, placement::Candidate};

/// Polling interval while members' records are still arriving.
const RECORDS_EVERY: Duration = Duration::from_millis(20);
/// Retry interval for writes that the clock or the replica rejected.
const RETRY_EVERY: Duration = Duration::from_millis(100);

/// Handles remote writes, membership changes and timers until the last handle is dropped.
pub(super) async fn follow(
    weak: Weak<Hub>,
    mut told: broadcast::Receiver<Told>,
    mut views: purlin_cluster::Watch,
) {
    loop {
        let pause = {
            let Some(hub) = weak.upgrade() else { return };
            hub.pause()
        };
        let Some(hub) = weak.upgrade() else { return };
        tokio::select! {
            biased;
            // Membership changes come first: they are rare and affect many decisions.
            view = views.changed() => hub.look(&view),
            heard = news(&mut told) => match heard {
                Some(News::Keys(keys)) => keys.iter().for_each(|key| hub.hear(key)),
                Some(News::All) => hub.compare(),
                None => return,
            },
            () = hub.wake.notified() => {}
            () = tokio::time::sleep(pause) => {}
        }
        // Records count as arrived only once they have been applied.
        if told.is_empty() {
            hub.look_for_records(true);
        }
        hub.woke();
    }
}

impl Hub {
    fn look(&self, view: &View) {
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

    pub(super) fn woke(&self) {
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

    fn pause(&self) -> Duration {
        let now = self.clock.now();
        // Wake at least once per second to check whether all handles were dropped.
        let is_complete = self.arrivals.lock().is_complete;
        let mut pause = if is_complete { Duration::from_secs(1) } else { RECORDS_EVERY };
        for room in self.all() {
            let state = room.state.lock();
            if !state.owed.is_empty() {
                pause = pause.min(RETRY_EVERY);
            }
            let judge_at = room.judge.lock().at;
            for at in [state.core.wake_at(), judge_at].into_iter().flatten() {
                pause = pause.min(at.saturating_since(now));
            }
        }
        let until = (now + pause).since_start().as_nanos();
        self.sleeps_until.store(u64::try_from(until).unwrap_or(u64::MAX), Ordering::Relaxed);
        pause
    }

    /// Wakes the background task if `at` is before its planned wake-up.
    pub(super) fn wake_by(&self, at: Option<Instant>) {
        let Some(at) = at else { return };
        let at = u64::try_from(at.since_start().as_nanos()).unwrap_or(u64::MAX);
        if at < self.sleeps_until.load(Ordering::Relaxed) {
            self.wake.notify_one();
        }
    }
}

pub(super) fn seen(view: &View) -> Vec<Seen> {
    let standing = |member: &purlin_cluster::Member| match (member.state, member.why) {
        (Liveness::Alive | Liveness::Suspect, _) => Standing::Present,
        (Liveness::Down, Some(DownWhy::Superseded)) => Standing::Superseded,
        (Liveness::Down, _) => Standing::Down,
        (Liveness::Left, _) => Standing::Left { drained: member.meta.draining },
    };
    let members = view.members.iter().map(|member| Seen {
        node: member.id.clone(),
        standing: standing(member),
        candidate: member.is_placeable().then(|| Candidate::of(member)),
    });
    members.collect()
}
