//! The settings and limits of a queue.

use minicbor::{Decode, Encode};

use super::{Engine, Result, validate, window::Window};
use crate::{
    Blocker, QueueChange, QueueSettings, QueueTotals, Reply, StartRate, TenantWeight,
    limits::{KEY_BYTES_MAX, TABLE_MAX},
};

/// The virtual time of one turn at weight 1. All weights up to 16 divide it exactly.
const TURN: u64 = 720_720;
const WEIGHT_MAX: u64 = 1_000;

#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct Queue {
    #[n(0)]
    pub(super) settings: QueueSettings,
    #[n(1)]
    pub(super) totals: QueueTotals,
    #[n(2)]
    pub(super) window: Window,
    /// The virtual time of fair queueing: the latest turn that a tenant has taken.
    #[n(3)]
    pub(super) turn: u64,
    /// The token of the latest claim. A claim serves the queue with the oldest token first.
    #[n(4)]
    pub(super) last_token: u64,
    #[cbor(skip)]
    pub(super) running: usize,
}

/// A limit that is reached.
#[derive(Debug, Clone, Copy)]
pub(super) struct Block {
    pub(super) by: Blocker,
    pub(super) limit: Option<u32>,
    /// For a rate limit, the log time at which it allows the next start.
    pub(super) until: Option<u64>,
}

impl Block {
    pub(super) fn of_limit(by: Blocker, limit: Option<u32>, running: usize) -> Option<Self> {
        (running >= limit? as usize).then_some(Self { by, limit, until: None })
    }

    pub(super) fn of_rate(
        by: Blocker,
        rate: Option<StartRate>,
        window: &Window,
        now: u64,
    ) -> Option<Self> {
        Some(Self { by, limit: Some(rate?.count), until: Some(window.blocked_until(rate, now)?) })
    }
}

impl Queue {
    pub(super) fn block(&self, now: u64) -> Option<Block> {
        if self.settings.paused_at.is_some() {
            return Some(Block { by: Blocker::Paused, limit: None, until: None });
        }
        Block::of_limit(Blocker::GlobalLimit, self.settings.global_limit, self.running)
            .or_else(|| Block::of_rate(Blocker::QueueRate, self.settings.rate, &self.window, now))
    }

    /// Returns the turn of a tenant that has just arrived or started a job.
    pub(super) fn next_turn(&self, tenant: &str) -> u64 {
        self.turn.saturating_add(self.turn_length(tenant))
    }

    /// Returns the virtual time between two turns of a tenant.
    pub(super) fn turn_length(&self, tenant: &str) -> u64 {
        let weights = &self.settings.weights;
        let weight = find_weight(weights, tenant).map_or(1, |at| weights[at].weight.max(1));
        TURN / u64::from(weight)
    }
}

impl Engine {
    pub(super) fn change_queue(&mut self, name: &str, changes: Vec<QueueChange>) -> Result<Reply> {
        validate::name("queue", name)?;
        let known = self.queue_names.number(name);
        let mut settings =
            known.map(|queue| self.queue(queue).settings.clone()).unwrap_or_default();
        let tenant_limits = (settings.tenant_limit, settings.tenant_rate);
        for change in changes {
            match change {
                QueueChange::Pause => _ = settings.paused_at.get_or_insert(self.header.now.wall_ms),
                QueueChange::Resume => (settings.paused_at, settings.draining) = (None, false),
                QueueChange::Drain => settings.draining = true,
                QueueChange::LocalLimit(limit) => settings.local_limit = limit,
                QueueChange::GlobalLimit(limit) => settings.global_limit = limit,
                QueueChange::Rate(rate) => settings.rate = rate,
                QueueChange::TenantLimit(limit) => settings.tenant_limit = limit,
                QueueChange::TenantRate(rate) => settings.tenant_rate = rate,
                QueueChange::Weight(weight) => set_weight(&mut settings.weights, weight)?,
            }
        }
        validate::rate(settings.rate)?;
        validate::rate(settings.tenant_rate)?;
        self.reserve_names(&[], &[name])?;
        let affects_tenants = tenant_limits != (settings.tenant_limit, settings.tenant_rate);
        let queue = self.intern_queue(name);
        self.queue_mut(queue).settings = settings;
        if affects_tenants {
            self.refresh_all_tenants();
        }
        Ok(Reply::Done)
    }
}

fn find_weight(weights: &[TenantWeight], tenant: &str) -> Result<usize, usize> {
    weights.binary_search_by(|weight| weight.tenant.as_str().cmp(tenant))
}

fn set_weight(weights: &mut Vec<TenantWeight>, new: TenantWeight) -> Result<()> {
    validate::size("tenant", &new.tenant, KEY_BYTES_MAX)?;
    validate::range("weight", new.weight.into(), 1, WEIGHT_MAX)?;
    weights.retain(|weight| weight.tenant != new.tenant);
    if let (Err(at), 2..) = (find_weight(weights, &new.tenant), new.weight) {
        weights.insert(at, new);
    }
    validate::count("tenant weights", weights.len(), TABLE_MAX)
}
