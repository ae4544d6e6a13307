//! New jobs: admission, uniqueness, batches and outboxes.

use minicbor::{Decode, Encode};

use super::{
    Engine, Result,
    record::{ITEM_BYTES, JOB_BYTES, Job, Keys, Links, texts_bytes},
    validate,
};
use crate::{
    Capacity, Command, Enqueued, JobId, JobState, NewJob, OutboxView, Refusal,
    RefusalKind::{Conflict, Full, Invalid, NotFound},
    Reply,
    limits::{BATCH_KIND, DEFAULT_QUEUE, JOBS_PER_COMMAND_MAX, KEY_BYTES_MAX, TABLE_MAX},
};

/// The latest import from an outbox.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct Outbox {
    #[n(0)]
    pub(super) source: String,
    #[n(1)]
    pub(super) sequence: u64,
    #[n(2)]
    pub(super) refused: Vec<(u64, Refusal)>,
    /// When a reader last sent sequence 0. No command reads it, and version 1 does not keep it.
    #[n(3)]
    pub(super) read_at: Option<u64>,
}

impl Command {
    /// Returns the request key by which a store recognises a row of the outbox `source`.
    #[doc(hidden)]
    #[must_use]
    pub fn request_of_row(source: &str, id: u64, created_at: i64) -> String {
        format!("{source}/{id}/{created_at}")
    }
}

impl Engine {
    pub(super) fn enqueue(&mut self, mut jobs: Vec<NewJob>) -> Result<Reply> {
        jobs.iter().try_for_each(|job| self.check_not_draining(job))?;
        self.admit(&mut jobs, None)?;
        Ok(Reply::Enqueued(
            jobs.into_iter().map(|job| self.insert(job, Links::default())).collect(),
        ))
    }

    pub(super) fn enqueue_batch(
        &mut self,
        mut jobs: Vec<NewJob>,
        callbacks: Vec<NewJob>,
    ) -> Result<Reply> {
        let members = jobs.len();
        if members == 0 {
            return Err(Invalid.with("a batch needs at least one job"));
        }
        jobs.extend(callbacks);
        jobs.iter().try_for_each(|job| self.check_not_draining(job))?;
        self.admit(&mut jobs, Some(BATCH_KIND))?;
        let callbacks = jobs.split_off(members);
        let mut record =
            NewJob { kind: BATCH_KIND.into(), queue: jobs[0].queue.clone(), ..NewJob::default() };
        let id = self.next_id();
        let links = || Links { parent: Some(id), ..Links::default() };
        let jobs: Vec<Enqueued> = jobs.into_iter().map(|job| self.insert(job, links())).collect();
        record.depends_on = jobs.iter().map(|job| job.id).collect();
        let record = self.build(id, record, Links::default());
        self.add(record);
        let callbacks = callbacks.into_iter().map(|mut callback| {
            callback.depends_on.push(id);
            callback.unique = None;
            self.insert(callback, links())
        });
        Ok(Reply::Batch { id, jobs, callbacks: callbacks.collect() })
    }

    pub(super) fn import(
        &mut self,
        source: String,
        sequence: u64,
        jobs: Vec<(u64, NewJob)>,
    ) -> Result<Reply> {
        let enqueue = |job| Command::Enqueue { request: String::new(), jobs: vec![job] };
        let rows = jobs.into_iter().map(|(row, job)| (row, enqueue(job))).collect();
        self.import_set(source, sequence, rows)
    }

    pub(super) fn import_rows(
        &mut self,
        source: &str,
        sequence: u64,
        rows: Vec<(u64, i64, NewJob)>,
    ) -> Result<Reply> {
        let keyed = |(row, created_at, job)| {
            let request = Command::request_of_row(source, row, created_at);
            (row, Command::Enqueue { request, jobs: vec![job] })
        };
        let rows: Vec<_> = rows.into_iter().map(keyed).collect();
        let newer = self.outboxes.iter().find(|it| it.source == source && it.sequence > sequence);
        let Some(newer) = newer else { return self.import_set(source.to_owned(), sequence, rows) };
        let refusal = Conflict.with("the row may have been enqueued earlier");
        let unknown = rows.iter().filter(|(_, enqueue)| !self.requests.contains(enqueue));
        let refused = unknown.map(|(row, _)| (*row, refusal.clone())).collect();
        Ok(Reply::Imported { sequence: newer.sequence, refused })
    }

    fn import_set(
        &mut self,
        source: String,
        sequence: u64,
        jobs: Vec<(u64, Command)>,
    ) -> Result<Reply> {
        validate::size("outbox name", &source, KEY_BYTES_MAX)?;
        validate::count("jobs in one request", jobs.len(), JOBS_PER_COMMAND_MAX)?;
        let at = self
            .outboxes
            .iter()
            .position(|outbox| outbox.source == source)
            .unwrap_or(self.outboxes.len());
        if at == self.outboxes.len() {
            validate::count("outboxes", at + 1, TABLE_MAX)?;
            self.outboxes.push(Outbox { source, ..Outbox::default() });
        }
        if sequence == 0 {
            self.outboxes[at].read_at = Some(self.now().wall_ms);
        } else if sequence > self.outboxes[at].sequence {
            let refused = jobs
                .into_iter()
                .filter_map(|(row, enqueue)| Some((row, self.execute_once(enqueue).err()?)));
            self.outboxes[at].refused = refused.collect();
            self.outboxes[at].sequence = sequence;
        }
        let outbox = &self.outboxes[at];
        Ok(Reply::Imported { sequence: outbox.sequence, refused: outbox.refused.clone() })
    }

    pub(super) fn outbox_views(&self) -> Vec<OutboxView> {
        let view = |Outbox { source, sequence, read_at, refused }: &Outbox| OutboxView {
            source: source.clone(),
            sequence: *sequence,
            read_at: *read_at,
            refused: Some(refused.iter().map(|it| it.0).collect()),
        };
        self.outboxes.iter().map(view).collect()
    }

    /// Checks that all of the jobs can be inserted, and fills in their queues.
    ///
    /// `extra_kind` is the kind of one further record that the caller adds.
    pub(super) fn admit(&mut self, jobs: &mut [NewJob], extra_kind: Option<&str>) -> Result<()> {
        validate::count("jobs in one request", jobs.len(), JOBS_PER_COMMAND_MAX)?;
        for job in &mut *jobs {
            job.validate()?;
            for id in &job.depends_on {
                self.job(*id)
                    .map_err(|cause| NotFound.with(format!("invalid dependency: {cause}")))?;
            }
            if job.queue.is_none() {
                job.queue = Some(self.queue_of(job).to_owned());
            }
        }
        let kinds: Vec<&str> = jobs.iter().map(|job| job.kind.as_str()).chain(extra_kind).collect();
        let queues: Vec<&str> = jobs.iter().filter_map(|job| job.queue.as_deref()).collect();
        self.check_capacity(kinds.len(), jobs.iter().map(estimate_bytes).sum())?;
        self.reserve_names(&kinds, &queues)
    }

    pub(super) fn bytes(&self) -> u64 {
        (self.index.bytes + self.tenants.bytes()) as u64
    }

    pub(super) fn check_capacity(&self, jobs: usize, bytes: usize) -> Result<()> {
        let Capacity { jobs_max, bytes_max } = self.header.capacity;
        let bounds = [
            ("jobs", self.jobs.len() as u64, jobs as u64, jobs_max),
            ("bytes", self.bytes(), bytes as u64, bytes_max),
        ];
        for (what, stored, new, max) in bounds {
            if new > max.saturating_sub(stored) {
                return Err(Full.with(format!(
                    "the job store is full: {stored} stored and {new} new {what} exceed \
                     limit {max}; wait for jobs to end, or cancel some"
                )));
            }
        }
        Ok(())
    }

    pub(super) fn check_not_draining(&self, job: &NewJob) -> Result<()> {
        let name = self.queue_of(job);
        if self.queue_names.number(name).is_some_and(|queue| self.queue(queue).settings.draining) {
            return Err(Refusal::draining(name));
        }
        Ok(())
    }

    pub(super) fn queue_of<'a>(&'a self, job: &'a NewJob) -> &'a str {
        let of_kind = || self.kind(self.kind_names.number(&job.kind)?)?.queue.as_deref();
        job.queue.as_deref().or_else(of_kind).unwrap_or(DEFAULT_QUEUE)
    }

    /// Inserts a job that [`Self::admit`] has accepted, unless it is a duplicate.
    pub(super) fn insert(&mut self, new: NewJob, links: Links) -> Enqueued {
        if let Some(old) = self.duplicate_of(&new) {
            let waits = matches!(
                old.state,
                JobState::Available | JobState::Scheduled | JobState::Retrying | JobState::Waiting
            );
            let replaced = waits
                && old.journal().is_empty()
                && new.unique.as_ref().is_some_and(|unique| unique.replace);
            let id = old.id;
            if replaced {
                self.replace(id, new);
            }
            return Enqueued { id, duplicate: true, replaced };
        }
        let id = self.next_id();
        let job = self.build(id, new, links);
        self.add(job)
    }

    pub(super) fn duplicate_of(&self, new: &NewJob) -> Option<&Job> {
        let unique = new.unique.as_ref()?;
        let counts = |job: &&Job| {
            let age = self.now().wall_ms.saturating_sub(job.created_at);
            unique.counts(job.state) && unique.within_ms.is_none_or(|window| age < window)
        };
        self.holders(self.kind_names.number(&new.kind)?, &unique.key)
            .filter(counts)
            .max_by_key(|job| job.id)
    }

    fn replace(&mut self, id: JobId, new: NewJob) {
        let Ok(mut job) = self.take(id) else { return };
        let new = *self.build(id, new, Links::default());
        (job.args, job.run_at, job.priority) = (new.args, new.run_at, new.priority);
        (job.tries, job.timeout_ms) = (new.tries, new.timeout_ms);
        if job.links.is_some() || new.links.is_some() {
            let (links, new) = (job.links.get_or_insert_default(), *new.links.unwrap_or_default());
            (links.tags, links.metadata) = (new.tags, new.metadata);
        }
        if job.state != JobState::Waiting {
            self.schedule(&mut job, JobState::Scheduled);
        }
        self.put(job);
    }

    pub(super) fn next_id(&mut self) -> JobId {
        self.header.last_id += 1;
        self.header.last_id
    }

    pub(super) fn build(&mut self, id: JobId, new: NewJob, links: Links) -> Box<Job> {
        let now = self.now().wall_ms;
        let kind = self.intern_kind(&new.kind);
        let queue = self.intern_queue(new.queue.as_deref().unwrap_or(DEFAULT_QUEUE));
        let spec = self.kind(kind);
        let window = new.unique.as_ref().and_then(|unique| unique.within_ms);
        let keys = Keys {
            tenant: new.tenant.unwrap_or_default().into(),
            unique: new.unique.map(|unique| unique.key.into()),
            unique_until: window.map_or(0, |window| now.saturating_add(window)),
        };
        let NewJob { tags, metadata, mut depends_on, run_if, .. } = new;
        depends_on.sort_unstable();
        depends_on.dedup();
        let links = Links { tags, metadata, depends_on, run_if, ..links };
        Box::new(Job {
            id,
            kind,
            queue,
            priority: new.priority.or_else(|| spec?.priority).unwrap_or(0),
            workflow: new.workflow || spec.is_some_and(|spec| spec.workflow),
            batch: new.kind == BATCH_KIND,
            tries: new.tries.unwrap_or(0),
            timeout_ms: new.timeout_ms.and_then(|ms| ms.try_into().ok()).unwrap_or(0),
            created_at: now,
            run_at: now.saturating_add(new.delay_ms.unwrap_or(0)).max(new.run_at.unwrap_or(0)),
            args: new.args,
            keys: (keys != Keys::default()).then(|| Box::new(keys)),
            links: (links != Links::default()).then(|| Box::new(links)),
            ..Job::default()
        })
    }

    /// Gives a new record its first state and stores it.
    pub(super) fn add(&mut self, mut job: Box<Job>) -> Enqueued {
        let id = job.id;
        self.queue_mut(job.queue).totals.enqueued += u64::from(!job.batch);
        if job.depends_on().is_empty() {
            self.schedule(&mut job, JobState::Scheduled);
        } else {
            self.await_dependencies(&mut job);
        }
        self.put(job);
        Enqueued { id, duplicate: false, replaced: false }
    }
}

pub(super) fn estimate_bytes(job: &NewJob) -> usize {
    let unique = job.unique.as_ref().map(|unique| unique.key.as_str());
    let texts = [Some(job.args.as_str()), job.metadata.as_deref(), job.tenant.as_deref(), unique];
    let texts: usize = texts.into_iter().flatten().map(str::len).sum();
    JOB_BYTES + texts + texts_bytes(&job.tags) + ITEM_BYTES * job.depends_on.len()
}
