//! The driver: a state machine that takes an experiment through its steps. It performs no I/O.

mod observations;
#[cfg(test)]
mod tests;

use std::time::Duration;

use purlin_core::Instant;

use self::observations::Observations;
use crate::{
    experiment::{Experiment, Step},
    fault::Fault,
    plan,
    protocol::{Command, LEASE, Phase, Request, Status, millis},
    report::{Report, Verdict},
    run::{self, Run},
};

/// How long the cluster may take to show its steady state before the first fault.
const BASELINE_WITHIN: Duration = Duration::from_secs(15);
/// How long the plan waits for a cluster that has just started.
const SETTLE_WITHIN: Duration = Duration::from_secs(3);

/// The options of one run.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct RunOptions {
    /// Injects faults even if the review says that the cluster would not survive them.
    pub force: bool,
    /// Stops after the plan and its checks.
    pub dry_run: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Lists the members.
    Survey,
    /// Asks whether the cluster would survive each step.
    Check,
    /// Reserves the agents and waits for the steady state.
    Baseline,
    /// Checks the next step again, because its targets have changed.
    Recheck,
    Inject,
    Recover,
    /// Releases the agents.
    End,
    Done,
}

/// The verdict and the reason of a run that ends early.
type Stop = (Verdict, String);

/// Runs one experiment.
///
/// Send each [`request`](Driver::request) to [`Chaos::relay`](crate::Chaos::relay) on the same node,
/// pass the result to [`step`](Driver::step), and wait for [`Driver::INTERVAL`]. The requests renew
/// the leases, so the cluster heals if they stop.
#[derive(Debug)]
pub struct Driver {
    experiment: Experiment,
    options: RunOptions,
    stage: Stage,
    /// The steps of the schedule before their targets are resolved.
    steps: Vec<Step>,
    run: Run,
    phase: Phase,
    observations: Observations,
    /// The node that relays the requests.
    relay: String,
    stage_started: Instant,
    last_reply: Instant,
}

impl Driver {
    /// The time between a reply and the next request.
    pub const INTERVAL: Duration = Duration::from_millis(250);

    /// Creates a driver. `run` is a random number that identifies this run.
    #[must_use]
    pub fn new(experiment: Experiment, options: RunOptions, run: u64, now: Instant) -> Self {
        let (name, timeout_ms) = (experiment.name.clone(), experiment.steady_state.timeout_ms);
        Self {
            phase: Phase { run, experiment: name.clone(), timeout_ms, ..Phase::default() },
            run: Run::new(name, now),
            experiment,
            options,
            stage: Stage::Survey,
            steps: Vec::new(),
            observations: Observations::default(),
            relay: String::new(),
            stage_started: now,
            last_reply: now,
        }
    }

    /// Returns the next request, or `None` when the run has ended.
    #[must_use]
    pub fn request(&self) -> Option<Request> {
        let hold = || Command::Hold(self.phase.clone());
        let faults = |step: &run::Step| step.faults.clone();
        let (command, check) = match self.stage {
            Stage::Survey => (Command::Status, Vec::new()),
            Stage::Check => (Command::Status, self.run.schedule.iter().map(faults).collect()),
            Stage::Recheck => (hold(), self.run.next_step().map(faults).into_iter().collect()),
            Stage::Baseline | Stage::Inject | Stage::Recover => (hold(), Vec::new()),
            Stage::End => (Command::End(Some(self.phase.run)), Vec::new()),
            Stage::Done => return None,
        };
        Some(Request { command, check })
    }

    /// Applies the reply to the latest request, or the reason why there is none. Returns progress
    /// lines for the operator.
    pub fn step(&mut self, now: Instant, reply: Result<&Status, &str>) -> Vec<String> {
        self.run.set_time(now);
        let result = match reply {
            _ if self.stage == Stage::End => {
                self.on_end(reply.ok());
                Ok(())
            }
            Ok(status) => self.on_status(status),
            Err(error) => self.on_no_reply(error),
        };
        if let Err(stop) = result {
            self.stop(stop);
        }
        self.run.take_progress()
    }

    /// Ends the run early. The next request heals all faults.
    pub fn interrupt(&mut self) {
        self.stop((Verdict::Interrupted, "stopped by the operator".to_owned()));
    }

    /// Returns the report. It is complete when [`Driver::request`] returns `None`.
    #[must_use]
    pub fn report(&self) -> &Report {
        &self.run.report
    }

    fn on_status(&mut self, status: &Status) -> Result<(), Stop> {
        self.last_reply = self.run.now;
        match self.stage {
            Stage::Survey if !is_settled(status) && self.run.elapsed() < SETTLE_WITHIN => {
                return Ok(());
            }
            Stage::Survey => return self.make_plan(status).map_err(|why| self.cancel(why)),
            Stage::Check => return self.on_check(status),
            Stage::End | Stage::Done => return Ok(()),
            _ => {}
        }
        self.observations
            .record(self.run.now, &self.phase, status)
            .map_err(|why| self.cancel(why))?;
        let max = self.experiment.duration_max;
        if self.stage != Stage::Recover && self.run.elapsed() > max {
            return Err(self.cancel(format!("the run exceeded `limits.duration` of {max:?}")));
        }
        match self.stage {
            Stage::Recheck => self.on_check(status),
            Stage::Inject => self.watch_faults(),
            _ => self.await_steady_state(status),
        }
    }

    fn on_no_reply(&mut self, error: &str) -> Result<(), Stop> {
        let stops_relay =
            |it: &Fault| it.action.needs_process_control() && it.targets.contains(&self.relay);
        let is_expected = matches!(self.stage, Stage::Inject | Stage::Recover)
            && self.run.schedule[self.current()].faults.iter().any(stops_relay);
        self.observations.restart_timeouts(self.run.now);
        let (relay, waited) = (&self.relay, self.run.now - self.last_reply);
        if is_expected && waited > self.step_limit() {
            Err((Verdict::NotRecovered, format!("{relay} did not come back: start it again")))
        } else if !is_expected && waited > LEASE {
            Err((Verdict::Unknown, format!("lost the connection to {relay}: {error}")))
        } else {
            Ok(())
        }
    }

    fn make_plan(&mut self, status: &Status) -> Result<(), String> {
        self.relay.clone_from(&status.node);
        if let Some(other) = status.agents().find_map(|(_, agent)| agent.experiment.as_ref()) {
            return Err(observations::busy(other));
        }
        self.phase.probes = plan::probes(&self.experiment, status)?;
        self.phase.members = status.members.iter().filter(|member| member.is_up).count();
        self.observations = Observations::new(self.run.now, status);
        self.steps = plan::steps(&self.experiment, status)?;
        let mut schedule = Vec::new();
        for step in &self.steps {
            let faults = plan::resolve(step, self.experiment.nodes_max, status)?;
            schedule.push(run::Step { pause: Duration::ZERO, faults, duration: step.duration });
        }
        for (number, step) in (1..).zip(&schedule) {
            self.run.log(&format!("plan {number}: {step}"));
        }
        self.run.plan(schedule);
        let mut faults = self.run.schedule.iter().flat_map(|step| &step.faults);
        if faults.any(|fault| fault.action.ends_process()) {
            self.run.log(
                "processes will exit: their service manager must restart them, as `purlin up` does",
            );
        }
        self.stage = Stage::Check;
        Ok(())
    }

    fn on_check(&mut self, status: &Status) -> Result<(), Stop> {
        match (&status.invalid, &status.danger) {
            (Some(why), _) => return Err(self.cancel(why.clone())),
            (None, Some(why)) if self.options.force => {
                self.run.log(&format!("forced, although {why}"))
            }
            (None, Some(why)) => return Err(self.cancel(format!("{why}; --force runs it anyway"))),
            (None, None) => {}
        }
        if self.options.dry_run {
            (self.run.report.verdict, self.stage) = (Verdict::Planned, Stage::Done);
        } else if self.stage == Stage::Check {
            self.enter(Stage::Baseline, Vec::new());
        } else {
            self.inject();
        }
        Ok(())
    }

    fn await_steady_state(&mut self, status: &Status) -> Result<(), Stop> {
        let (waited, limit) =
            (self.run.now - self.stage_started, self.experiment.steady_state.recover_within);
        if let Some(why) = self.observations.unsteady(&self.phase) {
            if self.stage == Stage::Baseline && waited > limit.min(BASELINE_WITHIN) {
                return Err(
                    self.cancel(format!("the steady state does not hold without faults: {why}"))
                );
            } else if waited > limit {
                return Err((
                    Verdict::NotRecovered,
                    format!("no steady state {limit:?} after healing: {why}"),
                ));
            }
            self.run.log_if_due(&format!("  waiting: {why}"));
            return Ok(());
        }
        let probes: Vec<_> = self.phase.probes.iter().map(|probe| probe.name()).collect();
        let nodes = self.observations.names().count();
        self.run.log(&format!("steady state holds on {nodes} nodes: {}", probes.join(", ")));
        if let Some(step) = self.run.report.steps.last_mut() {
            step.recovery_ms = Some(millis(waited));
        }
        self.next_step(status)
    }

    fn next_step(&mut self, status: &Status) -> Result<(), Stop> {
        let next = self.run.report.steps.len();
        if self.run.report.why.is_some() {
            self.stage = Stage::End;
        } else if let Some(step) = self.steps.get(next) {
            // An earlier step may have moved the leader.
            let faults = plan::resolve(step, self.experiment.nodes_max, status);
            let faults = faults.map_err(|why| self.cancel(why))?;
            if faults == self.run.schedule[next].faults {
                self.inject();
            } else {
                (self.run.schedule[next].faults, self.stage) = (faults, Stage::Recheck);
            }
        } else {
            (self.run.report.verdict, self.stage) = (Verdict::Passed, Stage::End);
        }
        Ok(())
    }

    fn inject(&mut self) {
        let step = self.run.begin_step();
        self.enter(Stage::Inject, step.faults);
    }

    fn watch_faults(&mut self) -> Result<(), Stop> {
        let (step, elapsed) = (&self.steps[self.current()], self.run.now - self.stage_started);
        let (seen, phase) = (&self.observations, &self.phase);
        if let Some(why) =
            seen.violation(self.run.now, phase, self.experiment.steady_state.tolerate_ms)
        {
            return Err((Verdict::Aborted, why));
        }
        if let Some(why) = seen.lapsed_fault(phase) {
            return Err(self.cancel(why));
        }
        if let Some(node) = seen.absent_target(phase) {
            if elapsed > self.step_limit() {
                return Err((
                    Verdict::NotRecovered,
                    format!("{node} did not come back: start it again"),
                ));
            }
            self.run.log_if_due(&format!("  waiting for {node} to come back"));
        } else if elapsed < step.duration {
            let (left, outage) =
                ((step.duration - elapsed).as_secs() + 1, seen.longest_outage_ms(phase));
            self.run.log_if_due(&format!("  {left} s left, longest outage {outage} ms"));
        } else if let Some(why) = seen.missing_effect(phase, step) {
            return Err((Verdict::NoEffect, why));
        } else {
            self.heal();
        }
        Ok(())
    }

    /// Records the evidence of the current step and removes its faults.
    fn heal(&mut self) {
        let (seen, phase) = (&self.observations, &self.phase);
        self.run.end_step(seen.evidence(phase), seen.longest_outage_ms(phase));
        self.enter(Stage::Recover, Vec::new());
    }

    fn stop(&mut self, (verdict, why): Stop) {
        let next = match (self.stage, verdict) {
            (Stage::End | Stage::Done, _) => return,
            (Stage::Survey | Stage::Check, _) => Stage::Done,
            (Stage::Inject, Verdict::Aborted | Verdict::NoEffect) => Stage::Recover,
            _ => Stage::End,
        };
        if self.stage == Stage::Inject {
            self.run.log(&format!("stopping: {why}"));
            self.heal();
        }
        self.stage = next;
        self.run.fail(verdict, why);
    }

    fn on_end(&mut self, status: Option<&Status>) {
        let has_replied =
            |name: &&String| status.is_some_and(|it| it.agents().any(|(node, _)| node == *name));
        self.run.report.unconfirmed =
            self.observations.names().filter(|name| !has_replied(name)).cloned().collect();
        self.stage = Stage::Done;
        if !self.run.report.unconfirmed.is_empty() {
            let nodes = self.run.report.unconfirmed.join(", ");
            self.run.log(&format!(
                "no confirmation from {nodes}: faults there end when their leases expire"
            ));
        } else if !self.run.report.steps.is_empty() {
            self.run.log("all faults are healed");
        }
    }

    /// Classifies a reason that says nothing about how the cluster handles the faults.
    fn cancel(&self, why: String) -> Stop {
        (
            if self.run.report.steps.is_empty() { Verdict::Refused } else { Verdict::Interrupted },
            why,
        )
    }

    fn enter(&mut self, stage: Stage, faults: Vec<Fault>) {
        (self.stage, self.stage_started) = (stage, self.run.now);
        self.phase.number += 1;
        self.phase.faults = faults;
        self.observations.begin_phase();
    }

    /// Returns the index of the latest step that began.
    fn current(&self) -> usize {
        self.run.report.steps.len() - 1
    }

    /// Returns how long a paused or ended process may be absent.
    fn step_limit(&self) -> Duration {
        self.steps[self.current()].duration + self.experiment.steady_state.recover_within
    }
}

/// Whether all agents have replied, and Raft has a leader if it is used.
fn is_settled(status: &Status) -> bool {
    status.members.iter().all(|member| !member.is_up || member.agent.is_some())
        && (status.agents().any(|(_, it)| it.leader.is_some())
            || status.agents().all(|(_, it)| !it.has_raft))
}
