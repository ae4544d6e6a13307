//! Applies the split policy: re-evaluates [`SplitResolver`] on each change to decide whether this
//! side of a partition may run children.

use std::{sync::Arc, time::Duration};

use purlin_core::{Instant, NodeName};
use purlin_services::{
    keeper::usable_for,
    lease::{LeaseError, Leases},
};

use super::{Service, Shell};
use crate::{
    core::{Gate, Input},
    split::{Connectivity, LeaseStatus, Policy, SplitConfig, SplitError, SplitResolver, Verdict},
};

/// The TTL of the lease that lets one side of a partition keep running.
const SPLIT_LEASE: Duration = Duration::from_secs(30);
/// How often a stopped side re-evaluates the policy.
const STOPPED_POLL: Duration = Duration::from_millis(500);
/// Minimum interval between evaluations while the verdict is undecided.
const UNDECIDED_POLL: Duration = Duration::from_millis(20);

/// The split policy state of one supervisor.
#[derive(Default)]
pub(crate) struct SplitState {
    split: Option<SplitResolver>,
    /// When to re-evaluate the policy.
    pub(super) at: Option<Instant>,
    pub(crate) leases: Option<Arc<dyn Leases>>,
    lease: LeaseStatus,
    /// When `lease` becomes stale, on the continuous clock.
    lease_until: Option<Instant>,
    is_requesting: bool,
}

impl SplitState {
    pub(crate) fn forget(&mut self, node: &NodeName) {
        if let Some(split) = &mut self.split {
            split.forget(node);
        }
    }
}

impl Shell {
    /// Replaces the split configuration.
    pub(crate) fn configure_split(&self, config: SplitConfig) -> Result<(), SplitError> {
        let split = SplitResolver::new(config)?;
        let is_none = split.config().policy == Policy::None;
        let mut split_state = self.split_state.lock();
        split_state.at = None;
        split_state.split = (!is_none).then_some(split);
        Ok(())
    }

    /// Evaluates the split policy and passes the result to the core.
    pub(crate) fn evaluate_split(&self, service: &Service) {
        let view = service.cluster.view();
        let (gate, should_request) = {
            let mut split_state = self.split_state.lock();
            let now = service.clock.now();
            if split_state.lease_until.is_some_and(|until| until <= service.clock.continuous()) {
                (split_state.lease, split_state.lease_until) = (LeaseStatus::Unknown, None);
            }
            let connectivity = Connectivity::of(
                &view,
                service.cluster.last_received_at(),
                split_state.lease.clone(),
            );
            let Some(split) = &mut split_state.split else {
                drop(split_state);
                self.step(service, Input::GateChanged(Gate::Open));
                return;
            };
            let verdict = split.step(now, &connectivity);
            let (gate, at, should_request) = match verdict {
                Verdict::Keep { .. } => (Gate::Open, None, false),
                // Poll, because no event signals that an unstable view has become stable.
                Verdict::Stop { why } => {
                    (Gate::Shut(why.to_string().into()), Some(now + STOPPED_POLL), false)
                }
                Verdict::Undecided { until, ask_lease, .. } => {
                    (Gate::Waiting, Some(until.max(now + UNDECIDED_POLL)), ask_lease)
                }
            };
            let isolation_check_at =
                Some(split.isolation_check_at(&connectivity)).filter(|at| *at > now);
            split_state.at = at.into_iter().chain(isolation_check_at).min();
            let should_request = should_request && !split_state.is_requesting;
            split_state.is_requesting |= should_request;
            // The first reachable node by name acquires the lease. The others query its holder.
            let is_first = connectivity.reached.first() == Some(&connectivity.me);
            (gate, should_request.then(|| (split_state.leases.clone(), is_first)))
        };
        if let Some((leases, is_first)) = should_request {
            self.spawn_with(service, move |service, shell| async move {
                shell.request_lease(&service, leases, is_first).await;
            });
        }
        self.step(service, Input::GateChanged(gate));
    }

    async fn request_lease(
        &self,
        service: &Service,
        leases: Option<Arc<dyn Leases>>,
        is_first: bool,
    ) {
        let name = format!("split/{}", self.name);
        let requested_at = service.clock.continuous();
        let result = match &leases {
            None => None,
            Some(leases) if is_first => match leases.acquire(&name, &service.me, SPLIT_LEASE).await
            {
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
            let mut split_state = self.split_state.lock();
            split_state.is_requesting = false;
            split_state.lease = match result {
                Some(holder) => LeaseStatus::Held(holder),
                None => LeaseStatus::Unreachable,
            };
            split_state.lease_until = Some(requested_at + usable_for(SPLIT_LEASE));
        }
        self.evaluate_split(service);
    }
}
