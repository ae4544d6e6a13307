//! The expiry of ended jobs.

use std::collections::BTreeSet;

use super::{Engine, Header, index::Update, record::Job};
use crate::{JobId, JobState, limits::DUE_PER_COMMAND_MAX};

const GROUPS: usize = 4;
/// The group bit of cancelled and discarded jobs.
const FAILED: usize = 1;
/// The group bit of jobs whose retention starts only at the end of their unique window.
const UNIQUE: usize = 2;

/// The ended jobs in groups, each in order of expiry.
///
/// At a bound the largest group loses its oldest job. A flood of successes therefore does not
/// displace the failures, and old failures do not displace a result before it is read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct EndedJobs {
    groups: [BTreeSet<(u64, JobId)>; GROUPS],
    bytes: [usize; GROUPS],
}

/// Bounds on the ended jobs.
#[derive(Clone, Copy)]
pub(super) struct Bounds {
    /// Does not count the jobs within their unique window.
    pub(super) ended: u64,
    pub(super) jobs: u64,
    pub(super) bytes: u64,
}

/// Returns the group of an ended job, and the time at which its retention starts.
fn classify(job: &Job) -> (usize, u64) {
    let ended_at = job.run.as_ref().map_or(0, |run| run.ended_at);
    let unique_until = job.keys.as_ref().map_or(0, |keys| keys.unique_until);
    let group = FAILED * usize::from(job.state != JobState::Completed)
        + UNIQUE * usize::from(unique_until > ended_at);
    (group, ended_at.max(unique_until))
}

impl EndedJobs {
    pub(super) fn update(&mut self, job: &Job, bytes: usize, update: Update) {
        let (group, from) = classify(job);
        update.set(&mut self.groups[group], (from, job.id));
        update.sum(&mut self.bytes[group], bytes);
    }

    pub(super) fn counts(&self) -> [usize; GROUPS] {
        self.groups.each_ref().map(BTreeSet::len)
    }
}

impl Engine {
    pub(super) fn prune(&mut self) {
        let now = self.now().wall_ms;
        if self.header.retention.archive || self.next_expiry().is_none_or(|at| at > now) {
            return;
        }
        let ids: Vec<JobId> =
            self.expired(now).take(DUE_PER_COMMAND_MAX).map(|job| job.id).collect();
        for id in ids {
            drop(self.take(id));
        }
    }

    /// Returns the wall time from which [`Self::expired`] has a job.
    pub(super) fn next_expiry(&self) -> Option<u64> {
        let ended = &self.index.ended;
        let firsts = ended.groups.each_ref().map(|group| group.first().map(|(from, _)| *from));
        if self.overfull_group(self.bounds(), firsts, ended.counts(), ended.bytes).is_some() {
            return Some(0);
        }
        (0..GROUPS).filter_map(|group| Some(self.expiry(group, firsts[group]?))).min()
    }

    /// Returns the jobs that are too old or exceed a bound.
    pub(super) fn expired(&self, now: u64) -> impl Iterator<Item = &Job> {
        self.beyond(now, self.bounds())
    }

    /// Returns when the retention of `job` ends, if the job has ended.
    pub(super) fn expiry_of(&self, job: &Job) -> Option<u64> {
        let (group, from) = classify(job);
        job.state.is_ended().then(|| self.expiry(group, from))
    }

    fn bounds(&self) -> Bounds {
        let Header { capacity, retention, .. } = self.header;
        let (jobs, bytes) = (capacity.jobs_max / 2, capacity.bytes_max / 4);
        Bounds { ended: retention.ended_max, jobs, bytes }
    }

    /// Returns the jobs that are too old at `now`, or exceed `bounds`.
    pub(super) fn beyond(&self, now: u64, bounds: Bounds) -> impl Iterator<Item = &Job> {
        let ended = &self.index.ended;
        let (mut counts, mut bytes) = (ended.counts(), ended.bytes);
        let mut groups = ended.groups.each_ref().map(|group| group.iter().peekable());
        let next = move || {
            let firsts = groups.each_mut().map(|group| group.peek().map(|(from, _)| *from));
            let too_old = (0..GROUPS)
                .find(|&group| firsts[group].is_some_and(|from| self.expiry(group, from) <= now));
            let group = too_old.or_else(|| self.overfull_group(bounds, firsts, counts, bytes))?;
            let job = self.job(groups[group].next()?.1).ok()?;
            counts[group] -= 1;
            bytes[group] = bytes[group].saturating_sub(job.bytes());
            Some(job)
        };
        std::iter::from_fn(next).take_while(|job| !self.notifying.contains(&job.id))
    }

    /// Rounds the expiry up by at most a minute, so that an idle cluster prunes in few writes.
    fn expiry(&self, group: usize, from: u64) -> u64 {
        let retention = self.header.retention;
        let keep = if group & FAILED == 0 { retention.completed_ms } else { retention.failed_ms };
        from.saturating_add(keep)
            .checked_next_multiple_of((keep / 100).clamp(1, 60_000))
            .unwrap_or(u64::MAX)
    }

    /// Returns the group that must lose its first job. `firsts` has the time of each first job.
    fn overfull_group(
        &self,
        bounds: Bounds,
        firsts: [Option<u64>; GROUPS],
        counts: [usize; GROUPS],
        bytes: [usize; GROUPS],
    ) -> Option<usize> {
        let now = self.header.now;
        // Only the capacity may shorten a unique window.
        let in_window = |group: usize| group & UNIQUE != 0 && firsts[group] > Some(now.wall_ms);
        let removable =
            std::array::from_fn(|group| if in_window(group) { 0 } else { counts[group] });
        let bounds = [(removable, bounds.ended), (counts, bounds.jobs), (bytes, bounds.bytes)];
        let (sizes, _) =
            bounds.into_iter().find(|(sizes, max)| sizes.iter().sum::<usize>() as u64 > *max)?;
        (0..GROUPS).max_by_key(|group| sizes[*group])
    }
}
