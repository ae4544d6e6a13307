//! The fencing check, and the transitions between the states of a job.

use super::{Engine, Result, record::Job, validate};
use crate::{
    Ending, JobId, JobProgress, JobState, Refusal,
    RefusalKind::Fenced,
    Reply, Wait,
    limits::{DEFAULT_TRIES, JOURNAL_ENTRIES_MAX, SIGNALS_MAX},
    sabotage::Sabotage,
};

pub(super) const CANCELLED: &str = "cancelled on request";

impl Engine {
    /// Returns the job if it is running under `token`.
    pub(super) fn fenced(&self, id: JobId, token: u64) -> Result<&Job> {
        let accepts = |job: &&Job| {
            job.state == JobState::Running
                && (job.token() == token || Sabotage::ClaimWithoutFence.is_active())
        };
        self.job(id).ok().filter(accepts).ok_or_else(|| {
            Fenced.with(format!("job {id} no longer runs under fencing token {token}"))
        })
    }

    pub(super) fn progress(
        &mut self,
        id: JobId,
        token: u64,
        percent: u8,
        note: String,
    ) -> Result<Reply> {
        self.fenced(id, token)?;
        let mut job = self.take(id)?;
        job.run_mut().progress =
            Some(JobProgress { percent: percent.min(100), note: validate::truncate(note) });
        self.put(job);
        Ok(Reply::Done)
    }

    pub(super) fn finish(&mut self, id: JobId, token: u64, ending: Ending) -> Result<Reply> {
        if self.job(id).is_ok_and(|job| job.is_finished_by(token)) {
            return Ok(Reply::Done);
        }
        self.fenced(id, token)?;
        let mut job = self.take(id)?;
        let run = job.run_mut();
        (run.finished_token, run.lost_leases) = (token, 0);
        // Refusing an invalid ending would make the job run again, with the same ending.
        if let Err(Refusal { message, .. }) = self.apply_ending(&mut job, ending) {
            self.give_up(&mut job, message);
        }
        self.put(job);
        Ok(Reply::Done)
    }

    fn apply_ending(&mut self, job: &mut Job, ending: Ending) -> Result<()> {
        let now = self.now().wall_ms;
        match ending {
            Ending::Complete { result } => {
                validate::json("result", &result)?;
                job.run_mut().result = result;
                self.end(job, JobState::Completed);
            }
            Ending::Cancel { reason } => self.fail(job, JobState::Cancelled, reason),
            Ending::Discard { error } => self.fail(job, JobState::Discarded, error),
            _ if job.cancel_requested() && !job.workflow => {
                self.fail(job, JobState::Cancelled, CANCELLED.into())
            }
            // The workflow must run again to see the cancellation and compensate.
            Ending::Suspend(_) | Ending::Snooze { .. } | Ending::Decline { .. }
                if job.run_mut().cancel_unseen =>
            {
                self.return_job(job)
            }
            Ending::Error { error, .. } if job.run_mut().attempt >= self.tries(job) => {
                self.give_up(job, error)
            }
            Ending::Error { error, retry_in_ms } => {
                job.add_error(now, error);
                self.queue_mut(job.queue).totals.retried += 1;
                job.run_at = now.saturating_add(retry_in_ms);
                self.schedule(job, JobState::Retrying);
            }
            Ending::Snooze { delay_ms } => {
                refund_try(job);
                job.run_at = now.saturating_add(delay_ms);
                self.schedule(job, JobState::Scheduled);
            }
            Ending::Release => self.return_job(job),
            Ending::Suspend(wait) => self.suspend(job, wait)?,
            Ending::Restart { args } => {
                validate::json("arguments", &args)?;
                job.args = args;
                self.next_generation(job);
                self.wake(job);
            }
            Ending::Park { reason } => {
                self.park(job, reason);
                refund_try(job);
            }
            Ending::Decline { reason } => {
                if let Some(version) = self.holder(job).and_then(|runner| runner.version(job.kind))
                {
                    job.add_unfit(version, reason);
                }
                self.return_job(job);
            }
        }
        Ok(())
    }

    fn suspend(&mut self, job: &mut Job, wait: Wait) -> Result<()> {
        validate::count("awaited signals", wait.signals.len(), SIGNALS_MAX)?;
        validate::count("awaited children", wait.children.len(), JOURNAL_ENTRIES_MAX)?;
        wait.signals.iter().try_for_each(|name| validate::name("signal", name))?;
        refund_try(job);
        if wait == Wait::default() {
            self.park(
                job,
                "the workflow suspended without a timer, signal or child to wake it".into(),
            );
        } else if wait.until.is_some_and(|at| at <= self.now().wall_ms)
            || self.has_arrived(job, &wait)
        {
            self.wake(job);
        } else {
            job.enter(JobState::Suspended);
            job.flow_mut().wait = Some(wait);
        }
        Ok(())
    }

    /// Returns whether an awaited signal is in the inbox, or an awaited child has ended.
    pub(super) fn has_arrived(&self, job: &Job, wait: &Wait) -> bool {
        job.signals().iter().any(|signal| wait.signals.contains(&signal.name))
            || wait.children.iter().any(|child| !self.waiters.contains(&(*child, job.id)))
    }

    pub(super) fn tries(&self, job: &Job) -> u32 {
        match job.tries {
            0 => self.kind(job.kind).and_then(|spec| spec.tries).unwrap_or(DEFAULT_TRIES),
            own => own,
        }
    }

    /// Ends a claim without a result. The job keeps its try and its place in line.
    pub(super) fn return_job(&mut self, job: &mut Job) {
        if job.cancel_requested() && !job.workflow {
            self.fail(job, JobState::Cancelled, CANCELLED.into());
        } else {
            refund_try(job);
            self.make_available(job);
        }
    }

    /// Makes the job wait in `state` until its `run_at`.
    pub(super) fn schedule(&self, job: &mut Job, state: JobState) {
        if job.run_at > self.now().wall_ms { job.enter(state) } else { self.make_available(job) }
    }

    /// Makes the job available at the end of its line.
    pub(super) fn wake(&self, job: &mut Job) {
        job.run_at = self.now().wall_ms;
        self.make_available(job);
    }

    /// Makes the job available, or parks it while no runner's version fits.
    pub(super) fn make_available(&self, job: &mut Job) {
        if self.lacks_code(job) {
            job.enter(JobState::Parked);
            job.flow_mut().awaits_code = true;
        } else {
            job.enter(JobState::Available);
        }
    }

    pub(super) fn park(&self, job: &mut Job, reason: String) {
        job.add_error(self.now().wall_ms, reason);
        job.enter(JobState::Parked);
    }

    /// Discards a job. A workflow is parked instead, because it has not compensated its steps.
    fn give_up(&mut self, job: &mut Job, error: String) {
        if job.workflow {
            self.park(job, error)
        } else {
            self.fail(job, JobState::Discarded, error)
        }
    }

    pub(super) fn fail(&mut self, job: &mut Job, state: JobState, error: String) {
        job.add_error(self.now().wall_ms, error);
        self.end(job, state);
    }

    pub(super) fn end(&mut self, job: &mut Job, state: JobState) {
        self.stop_waiting(job);
        job.enter(state);
        job.clear_unfit();
        job.run_mut().ended_at = self.now().wall_ms;
        let totals = &mut self.queue_mut(job.queue).totals;
        match state {
            _ if job.batch => {}
            JobState::Completed => totals.completed += 1,
            JobState::Cancelled => totals.cancelled += 1,
            _ => totals.discarded += 1,
        }
    }

    pub(super) fn next_generation(&mut self, job: &mut Job) {
        self.stop_waiting(job);
        job.clear_unfit();
        job.run_mut().attempt = 0;
        let flow = job.flow_mut();
        flow.journal = Vec::new();
        flow.generation = flow.generation.wrapping_add(1);
    }
}

fn refund_try(job: &mut Job) {
    let run = job.run_mut();
    run.attempt = run.attempt.saturating_sub(1);
}
