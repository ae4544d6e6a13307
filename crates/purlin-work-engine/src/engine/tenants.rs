//! The order of available jobs, and the limits by tenant.
//!
//! Each tenant of a queue has one line of available jobs for each [`Class`]. A line that no tenant
//! or kind limit blocks *offers* its first job. A claim compares only the best offer of each class,
//! so its cost does not depend on the number of waiting jobs or blocked tenants.
//!
//! Tenants take turns by self-clocked fair queueing: each start moves the tenant's next turn
//! beyond the queue's virtual time, by the inverse of its weight.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeBounds,
};

use minicbor::{Decode, Encode};

use super::{
    Engine,
    index::{Class, Update},
    queues::Block,
    record::Job,
    window::Window,
};
use crate::{Blocker, JobId, KindSpec, QueueSettings, limits::SCAN_MAX};

/// The estimated memory of a tenant with one line.
const TENANT_BYTES: usize = 1_024;

/// A queue and a tenant's name. Jobs without a tenant share the empty name.
pub(super) type TenantKey = (u16, String);

/// The tenants that have available or running jobs, or starts in a rate limit's window.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Tenants {
    pub(super) all: BTreeMap<TenantKey, Tenant>,
    pub(super) offers: BTreeMap<Class, BTreeSet<Rank>>,
    /// The tenants that a rate limit blocks, by the log time of their next start.
    pub(super) blocked: BTreeSet<(u64, TenantKey)>,
    /// The tenants without jobs, by the log time at which their windows are empty.
    idle: BTreeSet<(u64, TenantKey)>,
}

/// The order in which jobs start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    priority: u8,
    /// The tenant's turn in an offer, and zero within a line.
    turn: u64,
    run_at: u64,
    pub(super) id: JobId,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct Tenant {
    #[n(0)]
    turn: u64,
    #[n(1)]
    total: Usage,
    #[n(2)]
    kinds: Vec<(u16, Usage)>,
    /// In order of class.
    #[cbor(skip)]
    lines: Vec<Line>,
    /// The time of the entry in `blocked` or `idle`.
    #[cbor(skip)]
    timer: Option<u64>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
struct Usage {
    #[n(0)]
    window: Window,
    #[cbor(skip)]
    running: usize,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Line {
    class: Class,
    jobs: BTreeSet<Rank>,
    offer: Option<Rank>,
}

impl Job {
    pub(super) fn tenant_key(&self) -> TenantKey {
        (self.queue, self.tenant().to_owned())
    }

    fn rank(&self) -> Rank {
        Rank { priority: self.priority, turn: 0, run_at: self.run_at, id: self.id }
    }
}

impl Tenants {
    pub(super) fn bytes(&self) -> usize {
        self.all.len() * TENANT_BYTES
    }

    pub(super) fn kinds_and_queues(&self) -> impl Iterator<Item = (u16, u16)> {
        self.all
            .iter()
            .flat_map(|(key, tenant)| tenant.kinds.iter().map(|(kind, _)| (*kind, key.0)))
    }

    pub(super) fn running(&self) -> usize {
        self.all.values().map(|tenant| tenant.total.running).sum()
    }
}

impl Tenant {
    /// Returns the available jobs within `range`, line by line.
    fn ranks(&self, range: impl RangeBounds<Rank> + Clone) -> impl Iterator<Item = &Rank> {
        self.lines.iter().flat_map(move |line| line.jobs.range(range.clone()))
    }

    fn usage_mut(&mut self, kind: u16) -> &mut Usage {
        let at = self.kinds.iter().position(|usage| usage.0 == kind).unwrap_or_else(|| {
            self.kinds.push((kind, Usage::default()));
            self.kinds.len() - 1
        });
        &mut self.kinds[at].1
    }

    fn block(
        &self,
        queue: &QueueSettings,
        kind: u16,
        spec: Option<&KindSpec>,
        now: u64,
    ) -> Option<Block> {
        let unused = Usage::default();
        let usage =
            self.kinds.iter().find(|usage| usage.0 == kind).map_or(&unused, |usage| &usage.1);
        Block::of_limit(Blocker::TenantLimit, queue.tenant_limit, self.total.running)
            .or_else(|| Block::of_limit(Blocker::KindLimit, spec?.limit, usage.running))
            .or_else(|| {
                Block::of_rate(Blocker::TenantRate, queue.tenant_rate, &self.total.window, now)
            })
            .or_else(|| Block::of_rate(Blocker::KindRate, spec?.rate, &usage.window, now))
    }
}

impl Line {
    fn set_offer(&mut self, offer: Option<Rank>, offers: &mut BTreeMap<Class, BTreeSet<Rank>>) {
        if self.offer == offer {
            return;
        }
        let ranks = offers.entry(self.class.clone()).or_default();
        if let Some(old) = std::mem::replace(&mut self.offer, offer) {
            ranks.remove(&old);
        }
        ranks.extend(offer);
        if ranks.is_empty() {
            offers.remove(&self.class);
        }
    }
}

impl Engine {
    pub(super) fn update_line(&mut self, job: &Job, update: Update) {
        let (lines, class) = (&mut self.tenant_mut(job).lines, job.class());
        let at = lines.binary_search_by(|line| line.class.cmp(&class)).unwrap_or_else(|at| {
            lines.reserve_exact(1);
            lines.insert(at, Line { class, jobs: BTreeSet::new(), offer: None });
            at
        });
        update.set(&mut lines[at].jobs, job.rank());
    }

    pub(super) fn update_slots(&mut self, job: &Job, update: Update) {
        update.sum(&mut self.queue_mut(job.queue).running, 1);
        let tenant = self.tenant_mut(job);
        update.sum(&mut tenant.total.running, 1);
        update.sum(&mut tenant.usage_mut(job.kind).running, 1);
    }

    /// Counts the start of a job against all rate limits, and ends its tenant's turn.
    pub(super) fn record_start(&mut self, job: &Job) {
        let now = self.now().log_ms;
        let kind_rate = self.kind(job.kind).and_then(|spec| spec.rate);
        let queue = &mut self.queues[usize::from(job.queue)];
        let tenant = self.tenants.all.entry(job.tenant_key()).or_default();
        queue.window.record(queue.settings.rate, now);
        tenant.total.window.record(queue.settings.tenant_rate, now);
        tenant.usage_mut(job.kind).window.record(kind_rate, now);
        queue.turn = queue.turn.max(tenant.turn);
        tenant.turn = queue.next_turn(job.tenant());
        queue.last_token = job.token();
        queue.totals.started += 1;
    }

    /// Refreshes the tenants whose timer is due. Each timer stems from one earlier start.
    pub(super) fn wake_tenants(&mut self) {
        let now = self.now().log_ms;
        let first_due = |timers: &BTreeSet<(u64, TenantKey)>| {
            timers.first().filter(|(at, _)| *at <= now).cloned()
        };
        while let Some((_, key)) =
            first_due(&self.tenants.blocked).or_else(|| first_due(&self.tenants.idle))
        {
            self.refresh_tenant(&key);
        }
    }

    pub(super) fn refresh_all_tenants(&mut self) {
        for key in self.tenants.all.keys().cloned().collect::<Vec<_>>() {
            self.refresh_tenant(&key);
        }
    }

    /// Recomputes a tenant's offers and timer, or removes the tenant if it has no state left.
    pub(super) fn refresh_tenant(&mut self, key: &TenantKey) {
        let Tenants { all, offers, blocked, idle } = &mut self.tenants;
        let Some(tenant) = all.get_mut(key) else { return };
        let (now, settings) = (self.header.now.log_ms, &self.queues[usize::from(key.0)].settings);
        let spec = |kind: u16| self.kinds[usize::from(kind)].as_ref();
        if let Some(at) = tenant.timer.take() {
            let timer = (at, key.clone());
            blocked.remove(&timer);
            idle.remove(&timer);
        }
        for at in 0..tenant.lines.len() {
            let kind = tenant.lines[at].class.kind;
            let first =
                tenant.lines[at].jobs.first().map(|rank| Rank { turn: tenant.turn, ..*rank });
            let block = first.and_then(|_| tenant.block(settings, kind, spec(kind), now));
            tenant.timer = earliest(tenant.timer, block.and_then(|block| block.until));
            tenant.lines[at].set_offer(first.filter(|_| block.is_none()), offers);
        }
        tenant.lines.retain(|line| !line.jobs.is_empty());
        if !tenant.lines.is_empty() || tenant.total.running > 0 {
            blocked.extend(tenant.timer.map(|at| (at, key.clone())));
            return;
        }
        let kinds = tenant
            .kinds
            .iter()
            .filter_map(|(kind, usage)| usage.window.empty_at(spec(*kind)?.rate));
        tenant.timer = kinds.chain(tenant.total.window.empty_at(settings.tenant_rate)).max();
        match tenant.timer {
            Some(at) if at > now => _ = idle.insert((at, key.clone())),
            _ => _ = all.remove(key),
        }
    }

    pub(super) fn tenant_block(&self, job: &Job, now: u64) -> Option<Block> {
        let tenant = self.tenants.all.get(&job.tenant_key())?;
        tenant.block(&self.queue(job.queue).settings, job.kind, self.kind(job.kind), now)
    }

    /// Counts the available jobs of the queue that precede `job`, up to [`SCAN_MAX`]. The count
    /// assumes that no job arrives and that no limit makes a tenant miss its turn.
    pub(super) fn jobs_ahead(&self, job: &Job) -> usize {
        let (queue, rank) = (self.queue(job.queue), job.rank());
        let Some(own) = self.tenants.all.get(&job.tenant_key()) else { return 0 };
        let first = Rank { priority: rank.priority, turn: 0, run_at: 0, id: 0 };
        // The turn in which a tenant starts a job, after `earlier` jobs of the same priority.
        let turn_of = |name: &str, tenant: &Tenant, earlier: usize| match earlier as u64 {
            0 => tenant.turn,
            earlier => {
                tenant.turn.max(queue.turn).saturating_add(earlier * queue.turn_length(name))
            }
        };
        let mut ahead = own.ranks(first..rank).take(SCAN_MAX).count();
        let own_rank = Rank { turn: turn_of(job.tenant(), own, ahead), ..rank };
        let tenants = self.tenants.all.range((job.queue, String::new())..);
        for ((_, name), tenant) in tenants.take_while(|(key, _)| key.0 == job.queue) {
            if ahead >= SCAN_MAX {
                break;
            }
            ahead += tenant.ranks(..first).take(SCAN_MAX).count();
            if name == job.tenant() {
                continue;
            }
            let turns = (0..SCAN_MAX).map(|earlier| turn_of(name, tenant, earlier));
            let same_priority = first..=Rank { run_at: u64::MAX, id: JobId::MAX, ..first };
            ahead += turns
                .zip(tenant.ranks(same_priority))
                .take_while(|(turn, other)| Rank { turn: *turn, ..**other } < own_rank)
                .count();
        }
        ahead.min(SCAN_MAX)
    }

    /// Returns whether an available job is in a line that is offered or blocked by a limit.
    pub(super) fn is_in_line(&self, job: &Job) -> bool {
        let Some(tenant) = self.tenants.all.get(&job.tenant_key()) else { return false };
        let Some(line) = tenant.lines.iter().find(|line| line.jobs.contains(&job.rank())) else {
            return false;
        };
        match (self.tenant_block(job, self.now().log_ms), line.offer) {
            (None, Some(offer)) => {
                self.tenants.offers.get(&line.class).is_some_and(|ranks| ranks.contains(&offer))
            }
            (Some(block), None) => block.until.is_none() || tenant.timer.is_some(),
            _ => false,
        }
    }

    fn tenant_mut(&mut self, job: &Job) -> &mut Tenant {
        // A new tenant waits one turn, so that a stream of new tenants cannot starve the others.
        let queue = &self.queues[usize::from(job.queue)];
        let new = || Tenant { turn: queue.next_turn(job.tenant()), ..Tenant::default() };
        self.tenants.all.entry(job.tenant_key()).or_insert_with(new)
    }
}

pub(super) fn earliest(a: Option<u64>, b: Option<u64>) -> Option<u64> {
    a.into_iter().chain(b).min()
}
