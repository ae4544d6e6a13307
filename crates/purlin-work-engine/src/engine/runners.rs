//! Runners, their leases and their claims.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};
use purlin_core::Fnv1a;

use super::{
    Engine, Result,
    index::{Class, Update, paired_with},
    record::Job,
    tenants::Rank,
    validate,
};
use crate::{
    JobId, JobState,
    RefusalKind::{Full, UnknownRunner},
    Reply, RunnerId, RunnerSpec,
    limits::{
        DEFAULT_AT_ONCE, DUE_PER_COMMAND_MAX, KEY_BYTES_MAX, LEASE_MS_MAX, LOST_LEASES_MAX,
        PAGE_BYTES_MAX, PAGE_MAX, TABLE_MAX,
    },
    sabotage::Sabotage,
};

/// The consecutive expired leases after which a job is available without a delay.
const IMMEDIATE_RESCUES: u8 = 3;

#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct Runner {
    #[n(0)]
    pub(super) id: RunnerId,
    /// Stands for this registration in job records.
    #[n(1)]
    pub(super) number: u64,
    #[n(2)]
    lease_ms: u64,
    #[n(3)]
    renewed_at: u64,
    /// Pairs of kind and code version, in order of kind.
    #[n(4)]
    kinds: Vec<(u16, u64)>,
    #[n(5)]
    pub(super) queues: Vec<(String, u32)>,
    #[n(6)]
    pub(super) draining: bool,
    #[n(7)]
    last_claim: u64,
    /// Whether the runner must renew its lease although it holds no job.
    #[n(8)]
    pub(super) probed: bool,
    /// Pairs of token and job.
    #[cbor(skip)]
    pub(super) held: BTreeSet<(u64, JobId)>,
    /// The tokens of the held jobs whose cancellation was requested.
    #[cbor(skip)]
    pub(super) cancelling: BTreeSet<u64>,
    /// The number of held jobs by queue, without trailing zeros.
    #[cbor(skip)]
    running: Vec<usize>,
}

impl Runner {
    pub(super) fn version(&self, kind: u16) -> Option<u64> {
        let at = self.kinds.binary_search_by_key(&kind, |(kind, _)| *kind).ok()?;
        Some(self.kinds[at].1)
    }

    /// Returns whether the runner takes jobs and has a version of `kind` that is not in `unfit`.
    pub(super) fn fits(&self, kind: u16, unfit: &[u64]) -> bool {
        !self.draining && self.version(kind).is_some_and(|version| !unfit.contains(&version))
    }

    pub(super) fn running(&self, queue: u16) -> usize {
        self.running.get(usize::from(queue)).copied().unwrap_or(0)
    }

    /// Returns the log time at which the lease expires. An idle runner has no lease.
    pub(super) fn expires_at(&self) -> Option<u64> {
        (self.probed || !self.held.is_empty())
            .then(|| self.renewed_at.saturating_add(self.lease_ms))
    }
}

impl Engine {
    pub(super) fn register(&mut self, spec: RunnerSpec) -> Result<Reply> {
        self.admit_runner(&spec)?;
        let RunnerSpec { id, lease_ms, kinds, queues, draining } = spec;
        // An earlier incarnation that holds jobs may still be running them, so it keeps its lease.
        self.runners.retain(|old| {
            old.id.node != id.node || old.id.incarnation >= id.incarnation || !old.held.is_empty()
        });
        if self.runners.iter().all(|runner| runner.id != id) {
            self.add_runner(id.clone())?;
        }
        let (mut versions, mut limits_changed) = (Vec::new(), false);
        for spec in kinds {
            let kind = self.intern_kind(&spec.name);
            if let Err(at) = versions.binary_search_by_key(&kind, |(kind, _)| *kind) {
                versions.insert(at, (kind, spec.version));
            }
            // In a rolling deploy, a draining node must not bring back the old options.
            if !draining || self.kind(kind).is_none() {
                let old = self.kind(kind).map_or((None, None), |old| (old.limit, old.rate));
                limits_changed |= old != (spec.limit, spec.rate);
                self.kinds[usize::from(kind)] = Some(spec);
            }
        }
        for (queue, _) in &queues {
            self.intern_queue(queue);
        }
        if limits_changed {
            self.refresh_all_tenants();
        }
        let at = self.renew(&id)?;
        let runner = &mut self.runners[at];
        // The runner may rely on the lease that it has, so that lease is never shortened.
        runner.lease_ms =
            if runner.held.is_empty() { lease_ms } else { lease_ms.max(runner.lease_ms) };
        (runner.kinds, runner.queues, runner.draining) = (versions, queues, draining);
        self.header.rematch_from = Some(0);
        Ok(Reply::Done)
    }

    fn admit_runner(&mut self, spec: &RunnerSpec) -> Result<()> {
        validate::size("node name", &spec.id.node, KEY_BYTES_MAX)?;
        validate::range("lease in milliseconds", spec.lease_ms, 1, LEASE_MS_MAX)?;
        validate::count("queues", spec.queues.len(), TABLE_MAX)?;
        spec.kinds.iter().try_for_each(validate::kind)?;
        let kinds: Vec<&str> = spec.kinds.iter().map(|kind| kind.name.as_str()).collect();
        let queues: Vec<&str> = spec.queues.iter().map(|(queue, _)| queue.as_str()).collect();
        queues.iter().try_for_each(|queue| validate::name("queue", queue))?;
        self.reserve_names(&kinds, &queues)
    }

    /// Adds a runner. A full table drops the runner that has been idle the longest.
    fn add_runner(&mut self, id: RunnerId) -> Result<()> {
        if self.runners.len() >= TABLE_MAX {
            let idle = self.runners.iter().enumerate().filter(|(_, runner)| runner.held.is_empty());
            let Some((at, _)) = idle.min_by_key(|(_, runner)| runner.renewed_at) else {
                return Err(Full.with(format!("{TABLE_MAX} runners hold jobs, which is the limit")));
            };
            self.runners.remove(at);
        }
        self.header.last_runner += 1;
        self.runners.push(Runner { id, number: self.header.last_runner, ..Runner::default() });
        Ok(())
    }

    pub(super) fn leave(&mut self, id: &RunnerId) -> Reply {
        if let Some(at) = self.runners.iter().position(|runner| runner.id == *id) {
            for (_, job) in self.remove_runner(at).held {
                self.release(job);
            }
        }
        Reply::Done
    }

    pub(super) fn claim(&mut self, id: &RunnerId, number: u64, max: u32) -> Result<Reply> {
        let at = self.renew(id)?;
        if number <= self.runners[at].last_claim {
            let held = self.held_jobs(at).filter(|job| claim_number(job) == number);
            return Ok(Reply::Claimed(held.map(|job| self.detail(job)).collect()));
        }
        self.runners[at].last_claim = number;
        let (mut claimed, mut bytes) = (Vec::new(), 0);
        while claimed.len() < PAGE_MAX.min(max as usize) && bytes < PAGE_BYTES_MAX {
            let offers = self.claimable(&self.runners[at], self.now().log_ms);
            let best =
                offers.min_by_key(|(class, rank)| (self.queue(class.queue).last_token, *rank));
            let Some((_, Rank { id, .. })) = best else { break };
            let mut job = self.take(id)?;
            self.start(&mut job, at);
            bytes += job.bytes();
            claimed.push(self.detail(&job));
            self.put(job);
        }
        Ok(Reply::Claimed(claimed))
    }

    fn start(&mut self, job: &mut Job, runner: usize) {
        self.header.last_token += 1;
        job.enter(JobState::Running);
        job.workflow |= self.kind(job.kind).is_some_and(|spec| spec.workflow);
        let (run, runner) = (job.run_mut(), &self.runners[runner]);
        run.attempt = run.attempt.saturating_add(1);
        run.token = self.header.last_token;
        run.runner = runner.number;
        run.claim_number = runner.last_claim;
        run.node.clone_from(&runner.id.node);
        run.started_at = self.now().wall_ms;
        run.cancel_unseen = false;
        run.progress = None;
        self.record_start(job);
    }

    /// Returns the best offer of each class for which `runner` has the code and a free slot.
    pub(super) fn offers_for(&self, runner: &Runner) -> impl Iterator<Item = (&Class, Rank)> {
        self.tenants
            .offers
            .iter()
            .filter(|(class, _)| {
                runner.fits(class.kind, &class.unfit) && self.has_slot(runner, class.queue)
            })
            .filter_map(|(class, ranks)| Some((class, *ranks.first()?)))
    }

    pub(super) fn claimable(
        &self,
        runner: &Runner,
        now: u64,
    ) -> impl Iterator<Item = (&Class, Rank)> {
        self.offers_for(runner)
            .filter(move |(class, _)| self.queue(class.queue).block(now).is_none())
    }

    pub(super) fn has_slot(&self, runner: &Runner, queue: u16) -> bool {
        runner.running(queue) < self.slots(runner, queue) as usize
    }

    pub(super) fn slots(&self, runner: &Runner, queue: u16) -> u32 {
        let name = self.queue_names.name(queue);
        match runner.queues.iter().find(|own| own.0 == name).map(|own| own.1) {
            Some(0) => 0,
            own => self.queue(queue).settings.local_limit.or(own).unwrap_or(DEFAULT_AT_ONCE),
        }
    }

    pub(super) fn heartbeat(
        &mut self,
        id: &RunnerId,
        settled: u64,
        mut held: Vec<u64>,
    ) -> Result<Reply> {
        let at = self.renew(id)?;
        held.sort_unstable();
        let unreceived = self.held_jobs(at).filter(|job| {
            claim_number(job) <= settled && held.binary_search(&job.token()).is_err()
        });
        for id in unreceived.map(|job| job.id).collect::<Vec<_>>() {
            self.release(id);
        }
        let runner = &mut self.runners[at];
        // An abandoned claim that arrives later must not take jobs.
        runner.last_claim = runner.last_claim.max(settled);
        held.retain(|token| paired_with(&runner.held, *token).next().is_none());
        Ok(Reply::Renewed { cancel: runner.cancelling.iter().copied().collect(), lost: held })
    }

    pub(super) fn expire_leases(&mut self) {
        let now = self.now().log_ms;
        let expired = |runner: &Runner| runner.expires_at().is_some_and(|at| at <= now);
        while let Some(at) = self.runners.iter().position(expired) {
            let runner = self.remove_runner(at);
            for (_, id) in &runner.held {
                self.rescue(*id, &runner);
            }
        }
    }

    /// Makes a job available after its lease expired. The job may never have started, so this
    /// costs no try.
    fn rescue(&mut self, id: JobId, runner: &Runner) {
        let Ok(mut job) = self.take(id) else { return };
        if Sabotage::SlotReleasedTwice.is_active() {
            self.update_slots(&job, Update::Remove);
        }
        self.queue_mut(job.queue).totals.rescued += 1;
        job.add_error(self.now().wall_ms, format!("the lease of node {} expired", runner.id.node));
        let run = job.run_mut();
        run.lost_leases = run.lost_leases.saturating_add(1);
        let lost = run.lost_leases;
        self.return_job(&mut job);
        if lost >= LOST_LEASES_MAX && !job.state.is_ended() {
            let reason = format!("{lost} leases expired in a row: the job may crash its node");
            self.park(&mut job, reason);
        } else if lost > IMMEDIATE_RESCUES && job.state == JobState::Available {
            // A job that crashes its node also interrupts the jobs that were claimed with it.
            // Different delays separate them, so that the others can finish.
            let spread = runner.lease_ms.saturating_mul((lost - IMMEDIATE_RESCUES).into());
            let delay = Fnv1a::hash(&job.token().to_le_bytes()) % spread.max(1);
            job.run_at = self.now().wall_ms.saturating_add(delay);
            self.schedule(&mut job, JobState::Retrying);
        }
        self.put(job);
    }

    fn release(&mut self, id: JobId) {
        if let Ok(mut job) = self.take(id) {
            self.return_job(&mut job);
            self.put(job);
        }
    }

    /// Parks the workflows that no runner fits any more, and resumes those that a new runner fits.
    pub(super) fn rematch_versions(&mut self) {
        let Some(from) = self.header.rematch_from else { return };
        let mut rest = self.index.version_bound.range(from..).copied();
        let page: Vec<JobId> = rest.by_ref().take(DUE_PER_COMMAND_MAX).collect();
        self.header.rematch_from = rest.next();
        for id in page {
            if self.job(id).is_ok_and(|job| job.awaits_code() != self.lacks_code(job))
                && let Ok(mut job) = self.take(id)
            {
                self.make_available(&mut job);
                self.put(job);
            }
        }
    }

    pub(super) fn lacks_code(&self, job: &Job) -> bool {
        !job.unfit().is_empty()
            && !self.runners.iter().any(|runner| runner.fits(job.kind, job.unfit()))
    }

    /// Starts a lease for each idle runner that should claim a workflow with unfit versions.
    ///
    /// Idle runners send no heartbeats. Without this lease, the workflow could wait forever for a
    /// runner that has crashed, instead of being parked.
    pub(super) fn probe_runners(&mut self) {
        if self.index.version_bound.is_empty() {
            return;
        }
        let now = self.now().log_ms;
        for at in 0..self.runners.len() {
            let runner = &self.runners[at];
            if runner.expires_at().is_none()
                && self.claimable(runner, now).any(|(class, _)| !class.unfit.is_empty())
            {
                (self.runners[at].probed, self.runners[at].renewed_at) = (true, now);
            }
        }
    }

    pub(super) fn holder(&self, job: &Job) -> Option<&Runner> {
        let number = job.run.as_ref()?.runner;
        self.runners.iter().find(|runner| runner.number == number)
    }

    pub(super) fn update_holder(&mut self, job: &Job, update: Update) {
        let Some(run) = &job.run else { return };
        let Some(runner) = self.runners.iter_mut().find(|runner| runner.number == run.runner)
        else {
            return;
        };
        update.set(&mut runner.held, (run.token, job.id));
        if run.cancel_requested {
            update.set(&mut runner.cancelling, run.token);
        }
        let queue = usize::from(job.queue);
        runner.running.resize(runner.running.len().max(queue + 1), 0);
        update.sum(&mut runner.running[queue], 1);
        while runner.running.pop_if(|count| *count == 0).is_some() {}
    }

    fn held_jobs(&self, runner: usize) -> impl Iterator<Item = &Job> {
        self.jobs_of(self.runners[runner].held.iter().map(|(_, id)| *id))
    }

    /// Renews a runner's lease and returns its position.
    fn renew(&mut self, id: &RunnerId) -> Result<usize> {
        let Some(at) = self.runners.iter().position(|runner| runner.id == *id) else {
            return Err(UnknownRunner.with(
                "the runner's lease has expired, or it is not registered: register it again",
            ));
        };
        (self.runners[at].probed, self.runners[at].renewed_at) = (false, self.now().log_ms);
        Ok(at)
    }

    fn remove_runner(&mut self, at: usize) -> Runner {
        self.header.rematch_from = Some(0);
        self.runners.remove(at)
    }
}

fn claim_number(job: &Job) -> u64 {
    job.run.as_ref().map_or(0, |run| run.claim_number)
}
