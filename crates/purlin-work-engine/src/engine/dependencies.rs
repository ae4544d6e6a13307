//! Jobs that wait for other jobs: dependents, batch records and parent workflows.

use std::collections::BTreeSet;

use super::{
    Engine,
    finish::CANCELLED,
    index::paired_with,
    record::{Job, Links},
};
use crate::{
    EntryKind, EntryState, JobId, JobState, Json, RunIf,
    limits::{DUE_PER_COMMAND_MAX, JOURNAL_BYTES_MAX, SCAN_MAX},
};

impl Engine {
    pub(super) fn await_dependencies(&mut self, job: &mut Job) {
        let links = job.links.get_or_insert_default();
        for id in &links.depends_on {
            match self.job(*id).map(|dependency| dependency.state) {
                Ok(JobState::Completed) => {}
                Ok(state) if !state.is_ended() => {
                    self.waiters.insert((*id, job.id));
                    links.dependencies_left += 1;
                }
                _ => links.dependencies_failed += 1,
            }
        }
        self.evaluate_dependencies(job);
    }

    fn evaluate_dependencies(&mut self, job: &mut Job) {
        let Links { run_if, dependencies_left: left, dependencies_failed: failed, .. } =
            **job.links.get_or_insert_default();
        let total = job.depends_on().len();
        let failure = |what| format!("{failed} of {total} {what} did not complete");
        if !job.batch && run_if == RunIf::Completed && failed > 0 {
            self.fail(job, JobState::Cancelled, failure("dependencies"));
        } else if left > 0 {
            job.enter(JobState::Waiting);
        } else if job.batch {
            match failed {
                0 => self.end(job, JobState::Completed),
                _ if job.cancel_requested() => {
                    self.fail(job, JobState::Cancelled, CANCELLED.into())
                }
                _ => self.fail(job, JobState::Discarded, failure("jobs")),
            }
        } else if run_if == RunIf::Failed && failed == 0 {
            self.fail(job, JobState::Cancelled, "not needed, because no dependency failed".into());
        } else {
            job.run_at = job.run_at.max(self.now().wall_ms);
            self.schedule(job, JobState::Scheduled);
        }
    }

    pub(super) fn stop_waiting(&mut self, job: &Job) {
        for id in job.related() {
            self.waiters.remove(&(id, job.id));
        }
    }

    /// Passes the endings of jobs to their waiters. A long chain takes several commands.
    pub(super) fn notify_waiters(&mut self) {
        for _ in 0..DUE_PER_COMMAND_MAX {
            let Some(&ended) = self.notifying.first() else { return };
            let Some(waiter) = paired_with(&self.waiters, ended).next() else {
                self.notifying.remove(&ended);
                continue;
            };
            self.waiters.remove(&(ended, waiter));
            if self.job(waiter).is_ok_and(|job| !job.state.is_ended())
                && let Ok(mut job) = self.take(waiter)
            {
                if job.state == JobState::Waiting {
                    self.dependency_ended(&mut job, ended);
                } else {
                    self.child_ended(&mut job, ended);
                }
                self.put(job);
            }
        }
    }

    fn dependency_ended(&mut self, job: &mut Job, dependency: JobId) {
        let failed = !self.job(dependency).is_ok_and(|job| job.state == JobState::Completed);
        let links = job.links.get_or_insert_default();
        links.dependencies_left = links.dependencies_left.saturating_sub(1);
        links.dependencies_failed = links.dependencies_failed.saturating_add(failed.into());
        self.evaluate_dependencies(job);
    }

    /// Copies a child's ending to its parent's journal, where retention cannot remove it.
    pub(super) fn child_ended(&self, parent: &mut Job, child: JobId) {
        let ending = self.result_of(child);
        let size = ending.as_ref().map_or_else(String::len, |result| result.len());
        let mut bytes = parent.journal_bytes();
        for entry in &mut parent.flow_mut().journal {
            if (entry.kind, entry.state, entry.child)
                != (EntryKind::Child, EntryState::Started, Some(child))
            {
                continue;
            }
            bytes += size;
            let fits = bytes <= JOURNAL_BYTES_MAX * 3 / 2;
            let ending = if fits {
                ending.clone()
            } else {
                Err("the journal is too full for the child's result".into())
            };
            entry.ended_at = Some(self.now().wall_ms);
            match ending {
                Ok(result) => (entry.state, entry.output) = (EntryState::Done, Some(result)),
                Err(error) => (entry.state, entry.error) = (EntryState::Failed, Some(error)),
            }
        }
        if parent.wait().is_some_and(|wait| wait.children.contains(&child)) {
            self.wake(parent);
        }
    }

    fn result_of(&self, id: JobId) -> Result<Json, String> {
        let job = self.job(id).map_err(|refusal| refusal.message)?;
        match &job.run {
            Some(run) if job.state == JobState::Completed => Ok(run.result.clone()),
            _ => Err(job.error().unwrap_or_default().to_owned()),
        }
    }

    /// Returns `id` and the jobs that wait for it, also indirectly, as far as [`SCAN_MAX`] allows.
    pub(super) fn blocked_by(&self, id: JobId) -> BTreeSet<JobId> {
        let (mut found, mut open, mut budget) = (BTreeSet::new(), vec![id], SCAN_MAX);
        while let Some(id) = open.pop() {
            if found.insert(id) {
                let before = open.len();
                open.extend(paired_with(&self.waiters, id).take(budget));
                budget -= open.len() - before;
            }
        }
        found
    }
}
