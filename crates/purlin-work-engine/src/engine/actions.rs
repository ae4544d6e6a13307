//! Cancelling, retrying and deleting jobs.

use super::{Engine, Result, finish::CANCELLED, record::Job, validate};
use crate::{
    Action, JobId, JobState, JournalEntry,
    RefusalKind::Conflict,
    Reply, Selection,
    limits::{JOBS_PER_COMMAND_MAX, PAGE_BYTES_MAX, PAGE_MAX},
};

impl Job {
    /// Returns whether this is a workflow that has started and ended.
    pub(super) fn is_ended_workflow(&self) -> bool {
        self.workflow && self.token() != 0 && self.state.is_ended()
    }

    /// Returns whether this is a workflow that has ended without compensation.
    fn has_final_effects(&self) -> bool {
        self.is_ended_workflow()
            && (self.state == JobState::Completed
                || self.journal().iter().any(JournalEntry::is_abandonment))
    }
}

impl Engine {
    pub(super) fn act(&mut self, action: Action, selection: Selection) -> Result<Reply> {
        let (ids, next) = match selection {
            Selection::Ids(ids) => {
                validate::count("jobs in one request", ids.len(), JOBS_PER_COMMAND_MAX)?;
                if let [id] = ids[..]
                    && self.job(id)?.has_final_effects()
                    && action == Action::Retry
                {
                    return Err(Conflict.with(format!(
                        "workflow {id} has ended without undoing its steps, so a retry would \
                         repeat them: fork it, or start a new workflow"
                    )));
                }
                (ids, None)
            }
            Selection::Filter { filter, cursor } => {
                // Cancelling a batch also cancels its jobs, so they count towards the page.
                let cost = |job: &Job| job.depends_on().len() * (PAGE_BYTES_MAX / PAGE_MAX);
                let (mut jobs, next) = self.select(&filter, &[], cursor, u32::MAX, cost);
                jobs.retain(|job| action != Action::Retry || !job.is_ended_workflow());
                (jobs.iter().map(|job| job.id).collect(), next)
            }
        };
        let count = ids.into_iter().filter(|id| self.act_on(action, *id)).count() as u64;
        Ok(Reply::Changed { count, next })
    }

    /// Applies the action if the job's state permits it, and returns whether it did.
    fn act_on(&mut self, action: Action, id: JobId) -> bool {
        if !self.job(id).is_ok_and(|job| self.permits(action, job)) {
            return false;
        }
        let Ok(mut job) = self.take(id) else { return false };
        match action {
            Action::Cancel => self.cancel(&mut job),
            Action::Retry => self.resume(&mut job),
            Action::Delete => return true,
        }
        self.put(job);
        true
    }

    fn permits(&self, action: Action, job: &Job) -> bool {
        let ended = job.state.is_ended();
        match action {
            _ if self.notifying.contains(&job.id) => false,
            Action::Cancel => !ended && (!job.cancel_requested() || job.state == JobState::Parked),
            Action::Delete => ended,
            Action::Retry if job.batch || job.has_final_effects() => false,
            Action::Retry if ended => job.unique_key().is_none_or(|key| {
                self.holders(job.kind, key).all(|holder| holder.state.is_ended())
            }),
            Action::Retry => {
                !matches!(job.state, JobState::Available | JobState::Running | JobState::Suspended)
            }
        }
    }

    fn cancel(&mut self, job: &mut Job) {
        let run = job.run_mut();
        (run.cancel_requested, run.cancel_unseen) = (true, true);
        // Compensation does not need a `run` that fits the journal.
        job.clear_unfit();
        match job.state {
            JobState::Running => {}
            JobState::Waiting if job.batch => {
                // A member that was a duplicate belongs to the request that created it.
                for id in job.depends_on() {
                    if self
                        .job(*id)
                        .is_ok_and(|member| !member.batch && member.parent() == Some(job.id))
                    {
                        self.act_on(Action::Cancel, *id);
                    }
                }
            }
            _ if job.workflow && job.token() != 0 => self.wake(job),
            _ => self.fail(job, JobState::Cancelled, CANCELLED.into()),
        }
    }

    /// The generation is part of the idempotency keys, and the original of a restored workflow may have used the next ones.
    fn skip_lost_generations(&self, job: &mut Job) {
        if self.header.restored_at.is_some_and(|at| job.created_at <= at) {
            let (flow, seconds) = (job.flow_mut(), self.header.now.wall_ms / 1_000);
            flow.generation = flow.generation.max(u32::try_from(seconds).unwrap_or(0));
        }
    }

    /// Makes a job available now, with at least one try left.
    pub(super) fn resume(&mut self, job: &mut Job) {
        if job.state == JobState::Waiting {
            self.stop_waiting(job);
        }
        if job.state.is_ended() {
            let run = job.run_mut();
            (run.cancel_requested, run.cancel_unseen, run.result) = Default::default();
            if job.is_ended_workflow() {
                self.next_generation(job);
                self.skip_lost_generations(job);
            }
        }
        let tries = self.tries(job);
        if let Some(run) = &mut job.run {
            run.lost_leases = 0;
            if run.attempt >= tries {
                job.tries = run.attempt.saturating_add(1);
            }
        }
        job.clear_unfit();
        self.wake(job);
    }
}
