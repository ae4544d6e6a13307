//! Applies the options of a kind to the jobs that were enqueued before its first registration.

use purlin_core::Fnv1a;

use super::{Engine, Result, index::paired_with, record::Job, validate};
use crate::{
    Adoption, JobId, JobState, Json, KindSpec, NewJob, Reply, UniqueKey,
    limits::{DEFAULT_QUEUE, JSON_BYTES_MAX, PAGE_MAX},
};

impl Engine {
    pub(super) fn adopt(
        &mut self,
        spec: KindSpec,
        jobs: Vec<Adoption>,
        publish: bool,
    ) -> Result<Reply> {
        validate::kind(&spec)?;
        validate::count("jobs in one request", jobs.len(), PAGE_MAX)?;
        for Adoption { job, .. } in &jobs {
            // Encryption adds a third, which must not keep large arguments readable.
            validate::size("arguments", &job.args, JSON_BYTES_MAX * 3 / 2)?;
            NewJob { args: Json::default(), ..job.clone() }.validate()?;
        }
        let queues: Vec<&str> = jobs.iter().filter_map(|it| it.job.queue.as_deref()).collect();
        self.reserve_names(&[&spec.name], &queues)?;
        let (kind, mut count) = (self.intern_kind(&spec.name), 0);
        for Adoption { id, args_hash, job: new } in jobs {
            let is_unchanged =
                |job: &Job| job.kind == kind && Fnv1a::hash(job.args.as_bytes()) == args_hash;
            if self.job(id).is_ok_and(is_unchanged) {
                self.adopt_job(id, new)?;
                count += 1;
            }
        }
        if publish && self.kind(kind).is_none() {
            self.kinds[usize::from(kind)] = Some(spec);
            self.refresh_all_tenants();
        }
        Ok(Reply::Changed { count, next: Some(self.header.last_id + 1) })
    }

    fn adopt_job(&mut self, id: JobId, new: NewJob) -> Result<()> {
        let mut job = self.take(id)?;
        // `put` refreshes only the line that the job enters.
        self.refresh_tenant(&job.tenant_key());
        job.args = new.args;
        if !job.is_unstarted() {
            self.put(job);
            return Ok(());
        }
        job.workflow |= new.workflow;
        if job.priority == 0 {
            job.priority = new.priority.unwrap_or(0);
        }
        if let Some(queue) = new.queue.filter(|queue| queue != DEFAULT_QUEUE)
            && self.queue_names.name(job.queue) == DEFAULT_QUEUE
        {
            job.queue = self.intern_queue(&queue);
            self.queue_mut(job.queue).totals.enqueued += 1;
        }
        if !new.tags.is_empty() {
            job.links.get_or_insert_default().tags = new.tags;
        }
        if let Some(tenant) = new.tenant.filter(|it| !it.is_empty() && job.tenant().is_empty()) {
            job.keys.get_or_insert_default().tenant = tenant.into();
        }
        if let Some(unique) = new.unique.filter(|_| job.unique_key().is_none()) {
            self.make_unique(&mut job, unique);
        }
        self.put(job);
        Ok(())
    }

    /// Gives `job` its key. Of two duplicates, the one that an enqueue would not have kept is
    /// cancelled, unless another job waits for it.
    fn make_unique(&mut self, job: &mut Job, unique: UniqueKey) {
        let counts = |other: &&Job| {
            let age = job.created_at.abs_diff(other.created_at);
            unique.counts(other.state) && unique.within_ms.is_none_or(|window| age < window)
        };
        let holder = self.holders(job.kind, &unique.key).filter(counts).max_by_key(|it| it.id);
        let is_awaited = |id| paired_with(&self.waiters, id).next().is_some();
        match holder.map(|other| (other.id, other.is_unstarted())) {
            Some((older, true)) if unique.replace && older < job.id => {
                if !is_awaited(older)
                    && let Ok(mut older) = self.take(older)
                {
                    self.fail(
                        &mut older,
                        JobState::Cancelled,
                        format!("replaced by job {}", job.id),
                    );
                    self.put(older);
                }
            }
            Some((holder, _)) if !is_awaited(job.id) => {
                return self.fail(job, JobState::Cancelled, format!("duplicate of job {holder}"));
            }
            _ => {}
        }
        let until = unique.within_ms.map_or(0, |window| job.created_at.saturating_add(window));
        let keys = job.keys.get_or_insert_default();
        (keys.unique, keys.unique_until) = (Some(unique.key.into()), until);
    }
}

impl Job {
    fn is_unstarted(&self) -> bool {
        self.token() == 0 && !self.state.is_ended()
    }
}
