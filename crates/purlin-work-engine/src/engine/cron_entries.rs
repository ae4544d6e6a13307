//! Cron entries with their stored next tick.
//!
//! Commands never evaluate a schedule. Time zone data differs between releases, so replicas would
//! diverge.

use minicbor::{Decode, Encode};

use super::{Engine, Result, enqueue::estimate_bytes, record::Links, validate};
use crate::{
    CronSpec, CronView, JobId, NewJob,
    RefusalKind::Invalid,
    Reply,
    cron::Schedule,
    limits::{KEY_BYTES_MAX, NAME_BYTES_MAX, PAGE_MAX, TABLE_MAX},
};

/// A cron entry and its position in the schedule.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct CronEntry {
    #[n(0)]
    pub(super) spec: CronSpec,
    #[n(1)]
    pub(super) revision: u64,
    #[n(2)]
    pub(super) next_at: Option<u64>,
    #[n(3)]
    pub(super) last_at: Option<u64>,
    #[n(4)]
    pub(super) last_job: Option<JobId>,
}

impl Engine {
    pub(super) fn put_cron(&mut self, spec: CronSpec, next_at: Option<u64>) -> Result<Reply> {
        check_spec(&spec)?;
        let at = match self.find_cron(&spec.name) {
            Ok(at) if self.cron[at].spec == spec => return Ok(Reply::Done),
            Ok(at) => at,
            Err(at) => {
                validate::count("cron entries", self.cron.len() + 1, TABLE_MAX)?;
                self.cron.insert(at, CronEntry { next_at, ..CronEntry::default() });
                at
            }
        };
        let entry = self.revise_cron(at);
        if (&entry.spec.expression, &entry.spec.zone) != (&spec.expression, &spec.zone) {
            entry.next_at = next_at;
        }
        entry.spec = spec;
        Ok(Reply::Done)
    }

    pub(super) fn fire_cron(
        &mut self,
        name: &str,
        revision: u64,
        mut ticks: Vec<u64>,
        next_at: Option<u64>,
    ) -> Result<Reply> {
        let Some(at) = self.find_cron(name).ok().filter(|at| self.cron[*at].revision == revision)
        else {
            return Ok(Reply::Enqueued(Vec::new()));
        };
        validate::count("cron ticks", ticks.len(), PAGE_MAX)?;
        if !ticks.iter().chain(&next_at).is_sorted_by(|a, b| a < b) {
            return Err(Invalid.with("cron ticks must be in rising order"));
        }
        let entry = &self.cron[at];
        let accepts = self.check_not_draining(&entry.spec.job).is_ok();
        // A changed schedule or a clock that was set back can produce a tick again.
        ticks.retain(|tick| accepts && Some(*tick) > entry.last_at);
        self.check_capacity(ticks.len(), ticks.len() * estimate_bytes(&entry.spec.job))?;
        let mut jobs: Vec<NewJob> = ticks
            .iter()
            .map(|tick| NewJob { run_at: Some(*tick), ..entry.spec.job.clone() })
            .collect();
        self.admit(&mut jobs, None)?;
        let mut enqueued = Vec::new();
        for (job, tick) in jobs.into_iter().zip(ticks) {
            let job = self.insert(job, Links { cron_tick_at: Some(tick), ..Links::default() });
            (self.cron[at].last_at, self.cron[at].last_job) = (Some(tick), Some(job.id));
            enqueued.push(job);
        }
        self.revise_cron(at).next_at = next_at;
        Ok(Reply::Enqueued(enqueued))
    }

    pub(super) fn find_cron(&self, name: &str) -> Result<usize, usize> {
        self.cron.binary_search_by(|entry| entry.spec.name.as_str().cmp(name))
    }

    fn revise_cron(&mut self, at: usize) -> &mut CronEntry {
        self.header.last_cron_revision += 1;
        self.cron[at].revision = self.header.last_cron_revision;
        &mut self.cron[at]
    }

    pub(super) fn cron_views(&self) -> Vec<CronView> {
        let described = |entry: &CronEntry| {
            let mut view = self.cron_view(entry);
            match Schedule::parse(&view.expression, &entry.spec.zone) {
                Ok(schedule) => {
                    view.description = schedule.describe();
                    view.upcoming =
                        std::iter::successors(view.next_at, |at| schedule.next_after(*at))
                            .take(5)
                            .collect();
                }
                Err(error) => view.description = error.to_string(),
            }
            view
        };
        self.cron.iter().map(described).collect()
    }

    pub(super) fn cron_view(&self, entry: &CronEntry) -> CronView {
        let CronEntry { ref spec, revision, next_at, last_at, last_job } = *entry;
        CronView {
            name: spec.name.clone(),
            expression: spec.expression.clone(),
            zone: if spec.zone.is_empty() { "UTC".into() } else { spec.zone.clone() },
            missed: spec.missed,
            kind: spec.job.kind.clone(),
            queue: self.queue_of(&spec.job).to_owned(),
            revision,
            next_at,
            last_at,
            last_job,
            description: String::new(),
            upcoming: Vec::new(),
        }
    }
}

pub(super) fn check_spec(spec: &CronSpec) -> Result<()> {
    validate::name("cron name", &spec.name)?;
    validate::size("cron expression", &spec.expression, KEY_BYTES_MAX)?;
    validate::size("time zone", &spec.zone, NAME_BYTES_MAX)?;
    if !spec.job.depends_on.is_empty() {
        return Err(Invalid.with("a cron job cannot have dependencies"));
    }
    spec.job.validate()
}
