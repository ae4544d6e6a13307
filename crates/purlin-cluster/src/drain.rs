//! Graceful shutdown: the drain, as a pure state machine.
//!
//! A process that stops abruptly leaves its callers' requests with unknown outcomes. A drain avoids
//! this. The node announces the drain so that it gets no new work, hands off what it owns, finishes
//! accepted requests, and only then leaves the cluster. Every step is limited by a deadline, so the
//! drain reports unfinished work instead of hanging.
//!
//! `Drain` makes the decisions; the loop in `drainer` does the I/O and runs the timers.

use std::{fmt, time::Duration};

use futures_util::future::BoxFuture;
use purlin_core::{Deadline, Instant};

/// How long members have to acknowledge an announcement. An unresponsive member is suspect by then.
/// A longer wait would let one stalled member delay the shutdown of all others.
const CONFIRM_WITHIN: Duration = Duration::from_secs(2);

/// How long a node stays reachable after all members have acknowledged its leave, so that requests
/// already in flight receive a refusal. Longer than a round trip between regions.
const LINGER: Duration = Duration::from_millis(300);

/// The phases of a drain, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Phase {
    /// No drain has started; the node accepts work.
    Serving,
    /// The node notifies the members, so that they stop placing work on it and sending it calls.
    Announcing,
    /// Processes and state move to other nodes.
    HandingOff,
    /// Leadership roles move to other nodes.
    Transferring,
    /// New calls are refused; those accepted before are being answered.
    Finishing,
    /// The node sends its leave message to the members.
    Leaving,
    /// The node has left. This incarnation cannot rejoin.
    Left,
}

impl Phase {
    /// The word used in HTTP bodies, logs and metrics.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Serving => "serving",
            Self::Announcing => "announcing",
            Self::HandingOff => "handing_off",
            Self::Transferring => "transferring",
            Self::Finishing => "finishing",
            Self::Leaving => "leaving",
            Self::Left => "left",
        }
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// When a [`DrainHook`] runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Stage {
    /// Move processes and state to other nodes.
    HandOff,
    /// Transfer leadership roles to other nodes.
    Transfer,
}

/// Work that a higher layer performs when its node is drained.
///
/// All hooks of a stage run concurrently; the next stage begins when all have ended or the deadline
/// has passed, whichever is first. A hook that is still running then is dropped.
pub trait DrainHook: Send + Sync + 'static {
    /// A human-readable name for what the hook drains, such as `supervised processes`.
    fn name(&self) -> &str;

    /// The stage in which the hook runs.
    fn stage(&self) -> Stage;

    /// Runs the hook, once per drain. The future must be safe to drop at any await point.
    ///
    /// # Errors
    /// A message that describes the unfinished work. The drain continues and reports it.
    fn run(&self, deadline: Deadline) -> BoxFuture<'_, Result<(), String>>;
}

/// A source of incoming requests that a drain can close and wait for.
///
/// While finishing, the drain closes every intake and waits until all are empty.
pub trait Intake: Send + Sync + 'static {
    /// A human-readable name for the requests, such as `rpc calls`.
    fn name(&self) -> &str;

    /// Refuses all further requests with a typed "draining" error (outcome: not done). Must be
    /// atomic with accepting: every request accepted earlier is counted by
    /// [`in_flight`](Self::in_flight).
    fn refuse_new(&self);

    /// How many requests were accepted and have no answer written yet.
    fn in_flight(&self) -> usize;

    /// Whether to close this intake only after all others are empty. For services that accepted
    /// requests still need, such as replicated data. Default `false`.
    fn closes_last(&self) -> bool {
        false
    }

    /// Describes the work that stays unfinished if the node leaves now. Called once, just before
    /// the leave message is sent. Default `None`.
    fn left_behind(&self) -> Option<String> {
        None
    }
}

/// A snapshot of a drain's progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DrainProgress {
    /// The current phase.
    pub phase: Phase,
    /// Requests accepted and not yet answered; counted while finishing.
    pub in_flight: usize,
    /// Problems so far, such as failed hooks, missing acknowledgements or an expired deadline.
    pub problems: Vec<String>,
}

/// An input to the drain state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Input {
    /// A drain was requested and must finish by this deadline.
    Begin(Deadline),
    /// All reachable members have acknowledged the drain announcement or the leave message.
    Announced,
    /// All hooks of a stage have ended. Holds the errors of the hooks that failed.
    StageDone(Stage, Vec<String>),
    /// The number of unanswered requests, counted after the intakes were closed.
    InFlight(usize),
    /// The timer fired.
    TimerFired,
}

/// An action for the drain loop to perform.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Output {
    /// Notify the members that this node is draining.
    Announce,
    /// Run the hooks of this stage; stop those of earlier ones.
    Run(Stage),
    /// Close all intakes and poll the number of requests in flight until it is zero.
    RefuseNew,
    /// Send the leave message to the members.
    Leave,
    /// The drain is complete.
    Done,
}

/// One drain of one node.
#[derive(Debug)]
pub(crate) struct Drain {
    phase: Phase,
    deadline: Option<Deadline>,
    confirm_by: Option<Deadline>,
    linger_until: Option<Deadline>,
    in_flight: usize,
    problems: Vec<String>,
}

impl Drain {
    pub(crate) fn new() -> Self {
        Self {
            phase: Phase::Serving,
            deadline: None,
            confirm_by: None,
            linger_until: None,
            in_flight: 0,
            problems: Vec::new(),
        }
    }

    pub(crate) fn step(&mut self, now: Instant, input: Input, out: &mut Vec<Output>) {
        match (self.phase, input) {
            (Phase::Serving, Input::Begin(deadline)) => {
                self.deadline = Some(deadline);
                self.confirm_by = Some(Deadline::after(now, CONFIRM_WITHIN));
                self.enter(Phase::Announcing, Output::Announce, out);
            }
            // A second drain request can only shorten the deadline.
            (_, Input::Begin(deadline)) => {
                self.deadline = self.deadline.map(|old| old.min(deadline));
            }
            (Phase::Announcing, Input::Announced) => {
                self.enter(Phase::HandingOff, Output::Run(Stage::HandOff), out);
            }
            (Phase::HandingOff, Input::StageDone(Stage::HandOff, problems)) => {
                self.problems.extend(problems);
                self.enter(Phase::Transferring, Output::Run(Stage::Transfer), out);
            }
            (Phase::Transferring, Input::StageDone(Stage::Transfer, problems)) => {
                self.problems.extend(problems);
                self.enter(Phase::Finishing, Output::RefuseNew, out);
            }
            (Phase::Finishing, Input::InFlight(count)) => {
                self.in_flight = count;
                if count == 0 {
                    self.leave(now, out);
                }
            }
            (Phase::Leaving, Input::Announced) => {
                self.linger_until.get_or_insert_with(|| Deadline::after(now, LINGER));
            }
            // Ignore late or duplicate inputs from an earlier phase.
            (
                _,
                Input::Announced | Input::StageDone(..) | Input::InFlight(_) | Input::TimerFired,
            ) => {}
        }
        self.check_time(now, out);
    }

    fn check_time(&mut self, now: Instant, out: &mut Vec<Output>) {
        let past = |deadline: Option<Deadline>| deadline.is_some_and(|d| d.is_past(now));
        match self.phase {
            Phase::Serving | Phase::Left => {}
            Phase::Leaving => {
                if past(self.linger_until) {
                    self.enter(Phase::Left, Output::Done, out);
                } else if self.linger_until.is_none() && past(self.confirm_by) {
                    self.problems.push("not all members acknowledged the leave message".into());
                    self.enter(Phase::Left, Output::Done, out);
                }
            }
            Phase::Announcing | Phase::HandingOff | Phase::Transferring | Phase::Finishing
                if past(self.deadline) =>
            {
                self.problems.push(format!(
                    "deadline passed while {}{}",
                    self.phase,
                    if self.phase == Phase::Finishing {
                        format!(", {} requests unanswered", self.in_flight)
                    } else {
                        String::new()
                    }
                ));
                if self.phase < Phase::Finishing {
                    out.push(Output::RefuseNew);
                }
                self.leave(now, out);
            }
            Phase::Announcing => {
                if past(self.confirm_by) {
                    self.problems
                        .push("not all members acknowledged the drain announcement".into());
                    self.enter(Phase::HandingOff, Output::Run(Stage::HandOff), out);
                }
            }
            Phase::HandingOff | Phase::Transferring | Phase::Finishing => {}
        }
    }

    fn leave(&mut self, now: Instant, out: &mut Vec<Output>) {
        self.confirm_by = Some(Deadline::after(now, CONFIRM_WITHIN));
        self.enter(Phase::Leaving, Output::Leave, out);
    }

    fn enter(&mut self, phase: Phase, output: Output, out: &mut Vec<Output>) {
        assert!(phase > self.phase, "a drain only goes forward: {} to {phase}", self.phase);
        self.phase = phase;
        out.push(output);
    }

    /// When [`Input::TimerFired`] is due.
    pub(crate) fn wake_at(&self) -> Option<Instant> {
        let confirm_by = self.confirm_by.map(|d| d.at);
        let deadline = self.deadline.map(|d| d.at);
        match self.phase {
            Phase::Serving | Phase::Left => None,
            Phase::Leaving => self.linger_until.map(|d| d.at).or(confirm_by),
            Phase::Announcing => confirm_by.min(deadline),
            Phase::HandingOff | Phase::Transferring | Phase::Finishing => deadline,
        }
    }

    /// Adds descriptions of unfinished work to the drain's report.
    pub(crate) fn add_problems(&mut self, problems: impl IntoIterator<Item = String>) {
        self.problems.extend(problems);
    }

    pub(crate) fn deadline(&self) -> Option<Deadline> {
        self.deadline
    }

    pub(crate) fn progress(&self) -> DrainProgress {
        DrainProgress {
            phase: self.phase,
            in_flight: self.in_flight,
            problems: self.problems.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(secs: u64) -> Instant {
        Instant::from_start(Duration::from_secs(secs))
    }

    fn step(drain: &mut Drain, secs: u64, input: Input) -> Vec<Output> {
        let mut out = Vec::new();
        drain.step(at(secs), input, &mut out);
        out
    }

    fn begin(secs: u64) -> Input {
        Input::Begin(Deadline { at: at(secs) })
    }

    #[test]
    fn a_drain_goes_through_its_phases_in_order() {
        let mut drain = Drain::new();
        assert_eq!(step(&mut drain, 0, begin(30)), [Output::Announce]);
        assert_eq!(step(&mut drain, 1, Input::Announced), [Output::Run(Stage::HandOff)]);
        let done = Input::StageDone(Stage::HandOff, vec!["one stayed".into()]);
        assert_eq!(step(&mut drain, 1, done.clone()), [Output::Run(Stage::Transfer)]);
        assert_eq!(step(&mut drain, 1, done), [], "a duplicate input is ignored");
        let done = Input::StageDone(Stage::Transfer, vec![]);
        assert_eq!(step(&mut drain, 2, done), [Output::RefuseNew]);
        assert_eq!(step(&mut drain, 2, Input::InFlight(3)), []);
        assert_eq!(drain.progress().in_flight, 3);
        assert_eq!(step(&mut drain, 3, Input::InFlight(0)), [Output::Leave]);
        assert_eq!(step(&mut drain, 3, Input::Announced), []);
        assert_eq!(drain.wake_at(), Some(at(3) + LINGER), "late requests still receive a refusal");
        assert_eq!(step(&mut drain, 4, Input::TimerFired), [Output::Done]);
        assert_eq!(drain.progress().problems, ["one stayed"]);
    }

    #[test]
    fn a_drain_reports_the_phase_that_its_deadline_interrupted() {
        let mut drain = Drain::new();
        step(&mut drain, 0, begin(10));
        step(&mut drain, 0, Input::Announced);
        assert_eq!(drain.wake_at(), Some(at(10)));
        assert_eq!(step(&mut drain, 10, Input::TimerFired), [Output::RefuseNew, Output::Leave]);
        assert_eq!(drain.progress().problems, ["deadline passed while handing_off"]);
        assert_eq!(step(&mut drain, 12, Input::TimerFired), [Output::Done]);
    }

    #[test]
    fn unanswered_requests_are_waited_for_until_the_deadline_only() {
        let mut drain = Drain::new();
        step(&mut drain, 0, begin(10));
        step(&mut drain, 0, Input::Announced);
        step(&mut drain, 0, Input::StageDone(Stage::HandOff, vec![]));
        step(&mut drain, 0, Input::StageDone(Stage::Transfer, vec![]));
        assert_eq!(step(&mut drain, 9, Input::InFlight(2)), []);
        assert_eq!(step(&mut drain, 10, Input::InFlight(2)), [Output::Leave]);
        assert!(drain.progress().problems[0].contains("2 requests unanswered"));
    }

    #[test]
    fn a_missing_acknowledgement_does_not_block_a_drain() {
        let mut drain = Drain::new();
        step(&mut drain, 0, begin(60));
        assert_eq!(drain.wake_at(), Some(at(2)));
        assert_eq!(step(&mut drain, 2, Input::TimerFired), [Output::Run(Stage::HandOff)]);
    }

    #[test]
    fn a_second_drain_request_can_only_shorten_the_deadline() {
        let mut drain = Drain::new();
        step(&mut drain, 0, begin(60));
        step(&mut drain, 0, Input::Announced);
        assert_eq!(step(&mut drain, 1, begin(600)), []);
        assert_eq!(drain.wake_at(), Some(at(60)));
        assert_eq!(step(&mut drain, 2, begin(1)), [Output::RefuseNew, Output::Leave]);
        assert_eq!(step(&mut drain, 3, begin(1)), []);
    }

    proptest! {
        #[test]
        fn a_drain_completes_for_every_input_sequence(inputs in proptest::collection::vec((0_u64..4, 0_usize..7), 0..60)) {
            let mut drain = Drain::new();
            let (mut secs, mut phase, mut left) = (0, Phase::Serving, 0);
            let mut give = |drain: &mut Drain, secs: u64, input: Input| {
                let out = step(drain, secs, input);
                let now = drain.progress().phase;
                assert!(now >= phase);
                phase = now;
                left += out.iter().filter(|o| **o == Output::Leave).count();
                assert!(left <= 1);
            };
            give(&mut drain, 0, begin(20));
            for (wait, input) in inputs {
                secs += wait;
                let input = match input {
                    0 => begin(secs + 20),
                    1 => Input::Announced,
                    2 => Input::StageDone(Stage::HandOff, vec![]),
                    3 => Input::StageDone(Stage::Transfer, vec![]),
                    4 => Input::InFlight(1),
                    5 => Input::InFlight(0),
                    _ => Input::TimerFired,
                };
                give(&mut drain, secs, input);
            }
            while let Some(wake) = drain.wake_at() {
                secs = secs.max(wake.since_start().as_secs() + 1);
                give(&mut drain, secs, Input::TimerFired);
            }
            prop_assert_eq!(drain.progress().phase, Phase::Left);
        }
    }
}
