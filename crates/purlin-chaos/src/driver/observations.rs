//! The agents' replies in the current phase, and the conclusions from them.

use purlin_core::Instant;

use crate::{
    experiment::Step,
    fault::{self, Action},
    protocol::{AgentStatus, LEASE, Phase, Probe, Status, Tally, millis},
};

/// The consecutive successes of each probe that confirm the steady state.
const STEADY_STREAK: u64 = 3;

#[derive(Debug, Default)]
pub(super) struct Observations(Vec<Participant>);

#[derive(Debug)]
struct Participant {
    name: String,
    replied_at: Instant,
    /// Whether the agent replied to the latest request.
    is_current: bool,
    /// The last reply before this phase.
    before: AgentStatus,
    /// The last reply in this phase.
    latest: Option<AgentStatus>,
}

pub(super) fn busy(experiment: &str) -> String {
    format!(
        "the experiment {experiment:?} is running: wait for it, or end it with `purlin chaos heal`"
    )
}

impl Observations {
    pub(super) fn new(now: Instant, status: &Status) -> Self {
        let participants = status.agents().map(|(name, agent)| Participant {
            name: name.clone(),
            replied_at: now,
            is_current: false,
            before: agent.clone(),
            latest: None,
        });
        Self(participants.collect())
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &String> {
        self.0.iter().map(|node| &node.name)
    }

    pub(super) fn begin_phase(&mut self) {
        for node in &mut self.0 {
            if let Some(latest) = node.latest.take() {
                node.before = latest;
            }
        }
    }

    /// Excuses missing replies up to `now`, because the relaying node was unreachable.
    pub(super) fn restart_timeouts(&mut self, now: Instant) {
        self.0.iter_mut().for_each(|node| node.replied_at = now);
    }

    /// Stores the replies. Fails if an agent has refused the run.
    pub(super) fn record(
        &mut self,
        now: Instant,
        phase: &Phase,
        status: &Status,
    ) -> Result<(), String> {
        for node in &mut self.0 {
            node.is_current = false;
            let Some((_, agent)) = status.agents().find(|(name, _)| **name == node.name) else {
                continue;
            };
            if agent.phase != Some((phase.run, phase.number)) {
                let healed = || "`purlin chaos heal` ended it".to_owned();
                return Err(agent.experiment.as_deref().map_or_else(healed, busy));
            }
            (node.replied_at, node.is_current, node.latest) = (now, true, Some(agent.clone()));
        }
        Ok(())
    }

    /// Returns why the steady state is not confirmed on all nodes.
    pub(super) fn unsteady(&self, phase: &Phase) -> Option<String> {
        match self.0.iter().find(|node| !node.is_current) {
            Some(node) => Some(format!("{} does not reply", node.name)),
            None => self.0.iter().find_map(|node| node.failing_probe(phase, STEADY_STREAK)),
        }
    }

    /// Returns how the steady state is violated under the faults.
    pub(super) fn violation(
        &self,
        now: Instant,
        phase: &Phase,
        tolerate_ms: u64,
    ) -> Option<String> {
        for node in self.judged(phase) {
            let (name, waited) = (&node.name, millis(now - node.replied_at));
            if waited > tolerate_ms.max(millis(LEASE)) {
                return Some(format!("{name} has not replied for {waited} ms"));
            }
            for probe in &phase.probes {
                let Tally { outage_ms, error, .. } = node.probe(*probe);
                if outage_ms > tolerate_ms {
                    return Some(format!(
                        "the probe `{}` failed on {name} for {outage_ms} ms ({error}), but \
                         `steady_state.tolerate` is {tolerate_ms} ms",
                        probe.name()
                    ));
                }
            }
        }
        None
    }

    /// Detects a target that does not have its fault. An agent never injects a fault twice.
    pub(super) fn lapsed_fault(&self, phase: &Phase) -> Option<String> {
        let leased = phase.faults.iter().filter(|fault| !fault.action.is_one_shot());
        let mut targets = leased.flat_map(|fault| self.among(&fault.targets));
        let node = targets.find(|node| node.latest.as_ref().is_some_and(|it| !it.is_target))?;
        let cause = if node.has_restarted() { "the node restarted" } else { "its lease expired" };
        Some(format!("the fault on {} ended early, because {cause}", node.name))
    }

    /// Returns a paused or ended node that does not work again yet.
    pub(super) fn absent_target(&self, phase: &Phase) -> Option<String> {
        let fault = phase.faults.first().filter(|fault| fault.action.is_one_shot())?;
        let is_back = |node: &&Participant| {
            node.effect(0, &fault.action).is_some() && node.failing_probe(phase, 1).is_none()
        };
        self.among(&fault.targets).find(|node| !is_back(node)).map(|node| node.name.clone())
    }

    /// Returns why a fault cannot be shown to have taken effect.
    pub(super) fn missing_effect(&self, phase: &Phase, step: &Step) -> Option<String> {
        for (index, (fault, spec)) in phase.faults.iter().zip(&step.faults).enumerate() {
            if self.among(&fault.targets).all(|node| node.effect(index, &fault.action).is_none()) {
                return Some(format!("\"{fault}\" affected nothing: run it longer or under load"));
            }
            for node in self.among(&fault.targets) {
                let works = |probe: &&Probe| node.probe(**probe).streak > 0;
                if let Some(probe) = spec.breaks.iter().find(works) {
                    return Some(format!(
                        "the probe `{}` still succeeds on {}",
                        probe.name(),
                        node.name
                    ));
                }
            }
        }
        None
    }

    pub(super) fn longest_outage_ms(&self, phase: &Phase) -> u64 {
        let replies = self.judged(phase).into_iter().flat_map(|node| &node.latest);
        replies.flat_map(|agent| &agent.probes).map(|tally| tally.outage_ms).max().unwrap_or(0)
    }

    pub(super) fn evidence(&self, phase: &Phase) -> Vec<String> {
        let mut lines = Vec::new();
        for (index, fault) in phase.faults.iter().enumerate() {
            for node in self.among(&fault.targets) {
                let effect = node.effect(index, &fault.action);
                lines.extend(effect.map(|effect| format!("{}: {effect}", node.name)));
            }
        }
        let judged = self.judged(phase);
        lines.extend(judged.iter().find_map(|node| {
            let (old, new) = (node.before.leader.as_ref()?, node.latest.as_ref()?.leader.as_ref()?);
            (old != new).then(|| format!("the leader changed from {old} to {new}"))
        }));
        let mut calls = self.0.iter().flat_map(|it| &it.latest).map(|it| it.target_calls.clone());
        lines.extend(summarize("calls to the targets", &mut calls));
        let is_exempt = |node: &&Participant| judged.iter().all(|other| other.name != node.name);
        let exempt: Vec<_> =
            self.0.iter().filter(is_exempt).filter(|it| !it.has_restarted()).collect();
        for probe in &phase.probes {
            for group in [&judged, &exempt] {
                let nodes = match group.len() {
                    0..=5 => group.iter().map(|it| it.name.as_str()).collect::<Vec<_>>().join(", "),
                    count => format!("{count} nodes"),
                };
                let mut tallies = group.iter().map(|node| node.probe(*probe));
                lines.extend(summarize(&format!("`{}` on {nodes}", probe.name()), &mut tallies));
            }
        }
        lines
    }

    /// Returns the nodes that must keep working. Exemptions never leave the run without such a node.
    fn judged(&self, phase: &Phase) -> Vec<&Participant> {
        let except = |names: &Vec<String>| -> Vec<_> {
            self.0.iter().filter(|node| !names.contains(&node.name)).collect()
        };
        let exemptions = [fault::exempt(&phase.faults), fault::disabled(&phase.faults), Vec::new()];
        exemptions.iter().map(except).find(|nodes| !nodes.is_empty()).unwrap_or_default()
    }

    fn among<'a>(&'a self, names: &'a [String]) -> impl Iterator<Item = &'a Participant> {
        self.0.iter().filter(|node| names.contains(&node.name))
    }
}

impl Participant {
    fn probe(&self, probe: Probe) -> Tally {
        self.latest
            .as_ref()
            .and_then(|it| it.probes.get(probe as usize))
            .cloned()
            .unwrap_or_default()
    }

    fn failing_probe(&self, phase: &Phase, streak: u64) -> Option<String> {
        let probe = *phase.probes.iter().find(|probe| self.probe(**probe).streak < streak)?;
        let error = self.probe(probe).error;
        let error = if error.is_empty() { "too few results" } else { &error };
        Some(format!("the probe `{}` on {}: {error}", probe.name(), self.name))
    }

    fn has_restarted(&self) -> bool {
        self.latest.as_ref().is_some_and(|latest| latest.incarnation != self.before.incarnation)
    }

    /// Describes what the fault at `index` has done on this node, if it has done anything.
    fn effect(&self, index: usize, action: &Action) -> Option<String> {
        let latest = self.latest.as_ref()?;
        let Tally { done, failed, slowest_ms, .. } = *latest.effects.get(index)?;
        let (count, what) = match action {
            Action::Kill | Action::Restart => {
                return self
                    .has_restarted()
                    .then(|| format!("is back as incarnation {}", latest.incarnation));
            }
            Action::Pause(ms) => {
                return (slowest_ms >= ms / 2).then(|| format!("ran no task for {slowest_ms} ms"));
            }
            Action::Drop(..) => (done, "messages dropped"),
            Action::Delay(..) => (done, "messages delayed"),
            Action::FailCalls(_) => (done, "incoming calls failed"),
            Action::Clock(_) => (done, "readings of the wall clock shifted"),
            Action::FailWrites | Action::FailFlushes => (done, "disk operations failed"),
            Action::Publish(..) => (done, "poison messages sent to subscribers"),
            Action::Poison => (
                failed,
                &*format!("consumer crashes, {done} other messages handled after restarts"),
            ),
            Action::Herd(_) => (
                done + failed,
                &*format!("writes in waves, {failed} failed, slowest {slowest_ms} ms"),
            ),
        };
        (count > 0).then(|| format!("{count} {what}"))
    }
}

fn summarize(what: &str, tallies: &mut dyn Iterator<Item = Tally>) -> Option<String> {
    let (mut done, mut all, mut slowest, mut outage) = (0, 0, 0, 0);
    for tally in tallies {
        (done, all) = (done + tally.done, all + tally.done + tally.failed);
        (slowest, outage) = (tally.slowest_ms.max(slowest), tally.outage_ms.max(outage));
    }
    let mut line = format!("{what}: {done} of {all} succeeded");
    for (label, ms) in [("slowest", slowest), ("longest outage", outage)] {
        if ms > 0 {
            line.push_str(&format!(", {label} {ms} ms"));
        }
    }
    (all > 0).then_some(line)
}
