//! Starts and heals the faults and probes of one phase on this node.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures_util::future::BoxFuture;
use purlin_cluster::timeline::Notice;
use purlin_net::{Direction, Effect, FaultId, FaultRule};
use tokio::{task::JoinSet, time::sleep};

use super::{
    context::{Context, SharedTally},
    load,
    probes::Prober,
};
use crate::{
    fault::{self, Action, Fault, Traffic},
    host::ProcessFault,
    protocol::{AgentStatus, Phase, Probe, Tally, millis},
};

/// Lets the relaying node forward a phase before that phase stops it.
const PROCESS_FAULT_DELAY: Duration = Duration::from_millis(100);
/// The resolution with which a pause is measured.
const PAUSE_TICK: Duration = Duration::from_millis(10);

pub(super) struct ActivePhase {
    context: Arc<Context>,
    /// Describes the faults of the phase, if it has any.
    pub(super) summary: Option<String>,
    tasks: JoinSet<()>,
    probes: [SharedTally; Probe::ALL.len()],
    target_calls: SharedTally,
    /// One entry per fault of the phase; `None` if the fault is not injected on this node.
    faults: Vec<Option<ActiveFault>>,
}

struct ActiveFault {
    action: Action,
    rules: Vec<FaultId>,
    /// The counter of the fault's hook when the fault began.
    hits_before: u64,
    tally: SharedTally,
}

impl ActivePhase {
    pub(super) fn start(context: &Arc<Context>, phase: &Phase, injects: bool) -> Self {
        let mut active = Self {
            context: Arc::clone(context),
            summary: (!phase.faults.is_empty()).then(|| {
                format!("experiment {}: {}", phase.experiment, fault::describe(&phase.faults))
            }),
            tasks: JoinSet::new(),
            probes: Default::default(),
            target_calls: SharedTally::default(),
            faults: Vec::new(),
        };
        active.add_event("chaos_started", "started", true);
        for fault in &phase.faults {
            let is_target = injects && fault.targets.contains(&context.name);
            let injected = is_target.then(|| active.inject(phase, fault));
            active.faults.push(injected);
        }
        let prober = Arc::new(Prober::new(Arc::clone(context), phase));
        for probe in Probe::ALL.into_iter().filter(|probe| phase.probes.contains(probe)) {
            let tally = Arc::clone(&active.probes[probe as usize]);
            active.spawn(Box::pin(Arc::clone(&prober).repeat(probe, tally)));
        }
        active.spawn(Box::pin(prober.call_targets(Arc::clone(&active.target_calls))));
        active
    }

    pub(super) fn report(&self, status: &mut AgentStatus) {
        status.is_target = self.faults.iter().any(Option::is_some);
        status.probes = self.probes.iter().map(|tally| tally.lock().clone()).collect();
        status.target_calls = self.target_calls.lock().clone();
        let effects = self.faults.iter().map(|fault| fault.as_ref().map(|it| self.effect(it)));
        status.effects = effects.map(Option::unwrap_or_default).collect();
    }

    /// Removes the faults and stops the tasks.
    pub(super) fn heal(self) {
        self.add_event("chaos_ended", "ended", false);
        let hooks = &self.context.node.hooks;
        for fault in self.faults.iter().flatten() {
            let Some(transport) = self.context.transport(&fault.action) else { continue };
            for rule in &fault.rules {
                transport.faults().remove(*rule);
            }
            match fault.action {
                Action::Drop(..) | Action::Delay(..) => transport.reset_connections_with_gaps(),
                Action::FailCalls(_) => transport.faults().fail_calls(0.0),
                Action::Clock(_) => hooks.offset_ms.store(0, Relaxed),
                Action::FailWrites => hooks.writes.is_on.store(false, Relaxed),
                Action::FailFlushes => {
                    hooks.flushes.is_on.store(false, Relaxed);
                    // A log refuses all writes after a failed flush, until the node restarts.
                    if self.effect(fault).done > 0 {
                        self.context.control_process(ProcessFault::Kill);
                    }
                }
                _ => {}
            }
            tracing::info!("healed a chaos fault");
        }
    }

    fn add_event(&self, kind: &'static str, verb: &str, is_problem: bool) {
        let Some(summary) = &self.summary else { return };
        let notice = Notice::new(kind, None, format!("{verb} a fault of {summary}"), is_problem);
        self.context.node.rpc.cluster().add_notice(notice);
    }

    fn inject(&mut self, phase: &Phase, fault: &Fault) -> ActiveFault {
        tracing::warn!(experiment = phase.experiment, %fault, "injecting a chaos fault");
        let (context, tally) = (Arc::clone(&self.context), SharedTally::default());
        let mut active = ActiveFault {
            action: fault.action.clone(),
            rules: Vec::new(),
            hits_before: self.hook_hits(&fault.action),
            tally: Arc::clone(&tally),
        };
        let (ms, share) = (Duration::from_millis, |percent: u64| percent as f64 / 100.0);
        match fault.action.clone() {
            Action::Drop(percent, traffic) => {
                active.rules =
                    self.add_rules(fault, &traffic, Effect::Drop { probability: share(percent) });
            }
            Action::Delay(by, jitter, traffic) => {
                active.rules = self.add_rules(
                    fault,
                    &traffic,
                    Effect::Delay { by: ms(by), jitter: ms(jitter) },
                );
            }
            Action::FailCalls(percent) => {
                context.node.transport.faults().fail_calls(share(percent))
            }
            Action::Clock(offset) => context.node.hooks.offset_ms.store(offset, Relaxed),
            Action::FailWrites => context.node.hooks.writes.is_on.store(true, Relaxed),
            Action::FailFlushes => context.node.hooks.flushes.is_on.store(true, Relaxed),
            Action::Pause(length) => self.stop_process(ProcessFault::Pause(ms(length)), tally),
            Action::Kill => self.stop_process(ProcessFault::Kill, tally),
            Action::Restart => self.stop_process(ProcessFault::Restart, tally),
            // Healing must not abort this task, because it has to stop its supervisor.
            Action::Poison => {
                drop(tokio::spawn(Box::pin(load::poison(context, tally)) as BoxFuture<'static, ()>))
            }
            Action::Publish(topic, payload) => {
                self.spawn(Box::pin(load::publish(context, topic, payload, tally)))
            }
            Action::Herd(clients) => {
                self.spawn(Box::pin(load::herd(context, clients, ms(phase.timeout_ms), tally)))
            }
        }
        active
    }

    fn add_rules(&self, fault: &Fault, traffic: &Traffic, effect: Effect) -> Vec<FaultId> {
        let Ok(lane) = self.context.lane(traffic) else { return Vec::new() };
        let direction = match (traffic.sent, traffic.received) {
            (true, true) => Direction::Both,
            (true, false) => Direction::Outgoing,
            (false, _) => Direction::Incoming,
        };
        let Some(transport) = self.context.transport(&fault.action) else { return Vec::new() };
        let add = |peer| transport.faults().add(FaultRule { peer, lane, direction, effect });
        // The targets of a partition form one side, so they still reach each other.
        let has_side = matches!(fault.action, Action::Drop(100, _)) && fault.targets.len() > 1;
        if traffic.is_wan() || (fault.peers.is_empty() && !has_side) {
            return add(None).into_iter().collect();
        }
        let is_affected = |name: String| match fault.peers.is_empty() {
            true => !fault.targets.contains(&name),
            false => fault.peers.contains(&name),
        };
        let view = self.context.node.rpc.cluster().view();
        let peers = view.members.iter().filter(|member| is_affected(member.name().to_string()));
        peers.filter_map(|member| add(Some(member.name().clone()))).collect()
    }

    /// Passes `fault` to the owner of the process, and measures how long no task runs.
    fn stop_process(&mut self, fault: ProcessFault, tally: SharedTally) {
        let context = Arc::clone(&self.context);
        self.spawn(Box::pin(async move {
            sleep(PROCESS_FAULT_DELAY).await;
            let mut last_tick = context.now();
            context.control_process(fault);
            loop {
                sleep(PAUSE_TICK).await;
                let (now, mut tally) = (context.now(), tally.lock());
                tally.slowest_ms = tally.slowest_ms.max(millis(now - last_tick));
                last_tick = now;
            }
        }));
    }

    fn spawn(&mut self, task: BoxFuture<'static, ()>) {
        self.tasks.spawn(task);
    }

    fn effect(&self, fault: &ActiveFault) -> Tally {
        let mut tally = fault.tally.lock().clone();
        if let Some(transport) = self.context.transport(&fault.action) {
            tally.done +=
                fault.rules.iter().map(|rule| transport.faults().hits(*rule)).sum::<u64>();
        }
        tally.done += self.hook_hits(&fault.action) - fault.hits_before;
        tally
    }

    fn hook_hits(&self, action: &Action) -> u64 {
        let node = &self.context.node;
        match action {
            Action::FailCalls(_) => node.transport.faults().calls_failed(),
            Action::Clock(_) => node.hooks.shifted_readings.load(Relaxed),
            Action::FailWrites => node.hooks.writes.hits.load(Relaxed),
            Action::FailFlushes => node.hooks.flushes.hits.load(Relaxed),
            _ => 0,
        }
    }
}
