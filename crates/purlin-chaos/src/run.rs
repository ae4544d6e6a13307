//! The schedule, progress and report of one run. It performs no I/O.
//!
//! Both forms of `purlin chaos` are a [`Run`]. An experiment takes its schedule from a file and
//! injects through agents. `purlin-injector` draws its schedule from a seed and injects through the
//! operating system.

use std::{fmt, time::Duration};

use purlin_core::Instant;

pub use crate::fault::{Action, DATAGRAMS, Fault, Traffic};
use crate::{
    fault,
    protocol::millis,
    report::{Report, StepReport, Verdict},
};

const PROGRESS_EVERY: Duration = Duration::from_secs(5);

/// Faults that begin and end together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// The time without faults before the step. It is zero in an experiment, which waits for its
    /// steady state instead.
    pub pause: Duration,
    /// The faults, with their targets resolved to node names.
    pub faults: Vec<Fault>,
    /// How long the faults are active.
    pub duration: Duration,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&fault::describe(&self.faults))?;
        if self.duration.is_zero() { Ok(()) } else { write!(f, " for {:?}", self.duration) }
    }
}

/// Takes a schedule step by step, and records what happens in a [`Report`].
#[derive(Debug)]
pub struct Run {
    pub(crate) schedule: Vec<Step>,
    /// The result so far. Its `steps` are the steps of the schedule that have begun.
    pub report: Report,
    pub(crate) now: Instant,
    started: Instant,
    last_progress: Instant,
    progress: Vec<String>,
}

impl Run {
    /// Creates a run with an empty schedule.
    #[must_use]
    pub fn new(name: String, now: Instant) -> Self {
        Self {
            schedule: Vec::new(),
            report: Report { experiment: name, ..Report::default() },
            now,
            started: now,
            last_progress: now,
            progress: Vec::new(),
        }
    }

    /// Sets the schedule.
    pub fn plan(&mut self, schedule: Vec<Step>) {
        self.report.plan = schedule.iter().map(Step::to_string).collect();
        self.schedule = schedule;
    }

    /// Sets the time of the following calls.
    pub fn set_time(&mut self, now: Instant) {
        self.now = now;
        self.report.lasted_ms = millis(self.elapsed());
    }

    /// Returns the first step that has not begun.
    #[must_use]
    pub fn next_step(&self) -> Option<&Step> {
        self.schedule.get(self.report.steps.len())
    }

    /// Records that the next step begins, and returns it.
    ///
    /// # Panics
    /// If every step has begun.
    pub fn begin_step(&mut self) -> Step {
        let index = self.report.steps.len();
        let step = self.schedule[index].clone();
        self.log(&format!("step {} of {}: {step}", index + 1, self.schedule.len()));
        let (faults, targets) = (step.to_string(), fault::targets(&step.faults));
        self.report.steps.push(StepReport { faults, targets, ..StepReport::default() });
        step
    }

    /// Records what was measured while the faults of the latest step were active.
    pub fn end_step(&mut self, evidence: Vec<String>, longest_outage_ms: u64) {
        for line in &evidence {
            self.log(&format!("  {line}"));
        }
        if let Some(step) = self.report.steps.last_mut() {
            (step.evidence, step.longest_outage_ms) = (evidence, longest_outage_ms);
        }
    }

    /// Sets the verdict of a run that did not pass. Earlier reasons are kept.
    pub fn fail(&mut self, verdict: Verdict, why: String) {
        self.report.verdict = verdict;
        self.report.why = Some(match self.report.why.take() {
            Some(earlier) => format!("{earlier}; then {why}"),
            None => why,
        });
    }

    /// Adds a progress line, with the time since the start.
    pub fn log(&mut self, text: &str) {
        let ms = millis(self.elapsed());
        self.progress.push(format!("{:>4}.{} s  {text}", ms / 1000, ms % 1000 / 100));
        self.last_progress = self.now;
    }

    /// Removes and returns the progress lines for the operator.
    pub fn take_progress(&mut self) -> Vec<String> {
        std::mem::take(&mut self.progress)
    }

    pub(crate) fn log_if_due(&mut self, text: &str) {
        if self.now - self.last_progress >= PROGRESS_EVERY {
            self.log(text);
        }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.now - self.started
    }
}
