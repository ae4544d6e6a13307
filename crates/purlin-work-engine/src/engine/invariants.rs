//! The check that no job is stuck and no slot is miscounted.

use super::{Engine, record::Job};
use crate::{JobState, Wait};

const REPORTED_MAX: usize = 100;

impl Engine {
    /// Returns up to 100 violations of the engine's invariants. Reads every job.
    ///
    /// Every unfinished job has a live lease, a place in line, a timer, a signal or job that it
    /// waits for, or a stated reason for being parked. Every used slot belongs to a running job.
    #[must_use]
    pub fn check_invariants(&self) -> Vec<String> {
        let mut violations = Vec::new();
        let (mut bytes, mut timers, mut ended) = (0, 0, 0);
        let mut running = vec![0; self.queues.len()];
        for job in self.jobs.values() {
            bytes += job.bytes();
            timers += usize::from(job.timer().is_some());
            ended += usize::from(job.state.is_ended());
            running[usize::from(job.queue)] += usize::from(job.state == JobState::Running);
            if violations.len() < REPORTED_MAX
                && let Some(lack) = self.lack(job)
            {
                violations.push(format!("job {} is {} without {lack}", job.id, job.state));
            }
        }
        let mut compare = |what: &str, counted: usize, actual: usize| {
            if counted != actual {
                violations.push(format!(
                    "the count of {what} is {counted}, but the jobs add up to {actual}"
                ));
            }
        };
        for (name, queue) in self.queue_names.iter() {
            compare(
                &format!("used slots of queue {name:?}"),
                self.queue(queue).running,
                running[usize::from(queue)],
            );
        }
        let running = running.iter().sum();
        compare("used slots of tenants", self.tenants.running(), running);
        compare("leased jobs", self.runners.iter().map(|runner| runner.held.len()).sum(), running);
        compare(
            "listed jobs",
            self.index.by_class.values().map(|ids| ids.len()).sum(),
            self.jobs.len(),
        );
        compare("ended jobs", self.index.ended.counts().iter().sum(), ended);
        compare("timers", self.index.timers.len(), timers);
        compare("bytes", self.index.bytes, bytes);
        let log_bytes = self.jobs.values().map(|job| job.log_bytes()).sum();
        compare("bytes of logs", self.index.logged.bytes, log_bytes);
        let unnotified = self.waiters.iter().filter(|(id, _)| {
            !self.notifying.contains(id) && !self.job(*id).is_ok_and(|job| !job.state.is_ended())
        });
        violations.extend(
            unnotified
                .take(REPORTED_MAX)
                .map(|(id, waiter)| format!("job {waiter} waits for job {id}, which has ended")),
        );
        violations.truncate(REPORTED_MAX);
        violations
    }

    /// Returns what the job would need to make progress, if it is stuck.
    fn lack(&self, job: &Job) -> Option<&'static str> {
        if job.timer().is_some_and(|at| !self.index.timers.contains(&(at, job.id))) {
            return Some("a timer");
        }
        let rematching = self.header.rematch_from.is_some();
        let (is_sound, lack) = match job.state {
            JobState::Available if self.lacks_code(job) => (rematching, "a runner that fits"),
            JobState::Available => (self.is_in_line(job), "a place in line"),
            JobState::Running => {
                let holder =
                    self.holder(job).filter(|runner| runner.held.contains(&(job.token(), job.id)));
                (
                    holder.is_some_and(|runner| runner.expires_at() >= Some(self.now().log_ms)),
                    "a live lease",
                )
            }
            JobState::Waiting => {
                let left = job.links.as_ref().map_or(0, |links| links.dependencies_left as usize);
                (left > 0 && left == self.awaited(job).len(), "a dependency to wake it")
            }
            JobState::Suspended => {
                let is_pending =
                    |wait: &Wait| *wait != Wait::default() && !self.has_arrived(job, wait);
                (job.wait().is_some_and(is_pending), "a timer, signal or child to wake it")
            }
            JobState::Parked if job.awaits_code() => {
                (rematching || self.lacks_code(job), "a reason")
            }
            JobState::Parked => (job.error().is_some(), "a reason"),
            _ => return None,
        };
        (!is_sound).then_some(lack)
    }
}
