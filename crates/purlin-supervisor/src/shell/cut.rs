//! Applies the split policy: re-evaluates [`Split`] on each change to decide whether this side of a
//! partition may run children.

use std::{sync::Arc, time::Duration};

use purlin_core::{Instant, NodeName};
use purlin_services::{
    keeper::usable_for,
    lease::{LeaseError, Leases},
};

use super::{Hub, Room};
use crate::{
    core::Gate,
    split::{LeaseSight, Policy, Sight, Split, SplitConfig, SplitError, Verdict},
};

/// The TTL of the lease that lets one side of a partition keep running.
const SPLIT_LEASE: Duration = Duration::from_secs(30);
/// How often a stopped side re-evaluates the policy.
const STOPPED_AGAIN: Duration = Duration::from_millis(500);
/// Minimum interval between evaluations while the verdict is undecided.
const JUDGE_AGAIN: Duration = Duration::from_millis(20);

/// The split policy state of one supervisor.
#[derive(Default)]
pub(crate) struct Judge {
    split: Option<Split>,
    /// When to re-evaluate the policy.
    pub(super) at: Option<Instant>,
    pub(crate) leases: Option<Arc<dyn Leases>>,
    lease: LeaseSight,
    /// When `lease` becomes stale, on the continuous clock.
    lease_until: Option<Instant>,
    asks: bool,
}

impl Judge {
    pub(crate) fn forget(&mut self, node: &NodeName) {
        if let Some(split) = &mut self.split {
            split.forget(node);
        }
    }
}

impl Room {
    /// Replaces the split configuration.
    pub(crate) fn judge_by(&self, config: SplitConfig) -> Result<(), SplitError> {
        let split = Split::new(config)?;
        let is_none = split.config().policy == Policy::None;
        let mut judge = self.judge.lock();
        judge.at = None;
        judge.split = (!is_none).then_some(split);
        Ok(())
    }

    /// Evaluates the split policy and passes the result to the core.
    pub(crate) fn judge(&self, hub: &Hub) {
        let view = hub.cluster.view();
        let (gate, ask) = {
            let mut judge = self.judge.lock();
            let now = hub.clock.now();
            if judge.lease_until.is_some_and(|until| until <= hub.clock.continuous()) {
                (judge.lease, judge.lease_until) = (LeaseSight::Unknown, None);
            }
            let sight = Sight::of(&view, hub.cluster.heard_at(), judge.lease.clone());
            let Some(split) = &mut judge.split else {
                drop(judge);
                self.step(hub, |core, now, out| core.gate_changed(now, Gate::Open, out));
                return;
            };
            let verdict = split.step(now, &sight);
            let (gate, at, ask) = match verdict {
                Verdict::Keep { .. } => (Gate::Open, None, false),
                // Poll, because no event signals that an unstable view has become stable.
                Verdict::Stop { why } => {
                    (Gate::Shut(why.to_string().into()), Some(now + STOPPED_AGAIN), false)
                }
                Verdict::Undecided { until, ask_lease, .. } => {
                    (Gate::Waiting, Some(until.max(now + JUDGE_AGAIN)), ask_lease)
                }
            };
            let listen_at = Some(split.listen_at(&sight)).filter(|at| *at > now);
            judge.at = at.into_iter().chain(listen_at).min();
            let ask = ask && !judge.asks;
            judge.asks |= ask;
            // The first reachable node by name acquires the lease. The others query its holder.
            let is_first = sight.reached.first() == Some(&sight.me);
            (gate, ask.then(|| (judge.leases.clone(), is_first)))
        };
        if let Some((leases, is_first)) = ask {
            self.with(hub, move |hub, room| async move {
                room.ask_lease(&hub, leases, is_first).await;
            });
        }
        self.step(hub, |core, now, out| core.gate_changed(now, gate, out));
    }

    async fn ask_lease(&self, hub: &Hub, leases: Option<Arc<dyn Leases>>, is_first: bool) {
        let name = format!("split/{}", self.name);
        let asked_at = hub.clock.continuous();
        let answer = match &leases {
            None => None,
            Some(leases) if is_first => match leases.acquire(&name, &hub.me, SPLIT_LEASE).await {
                Ok(lease) => Some(lease.holder.name),
                Err(LeaseError::Held { by, .. }) => Some(by.name),
                Err(_) => None,
            },
            Some(leases) => match leases.holder(&name).await {
                Ok(holder) => holder.map(|holder| holder.name),
                Err(_) => None,
            },
        };
        {
            let mut judge = self.judge.lock();
            judge.asks = false;
            judge.lease = match answer {
                Some(holder) => LeaseSight::Held(holder),
                None => LeaseSight::Unreachable,
            };
            judge.lease_until = Some(asked_at + usable_for(SPLIT_LEASE));
        }
        self.judge(hub);
    }
}
