//! The supervisor's logic as a pure state machine, without tasks, clocks or processes.
//!
//! Every child has a current state and a goal. After each input the machine takes the next step
//! towards the goals. It first stops children one at a time in reverse start order, then starts
//! children one at a time in start order. A strategy only determines which children a failure
//! affects. A crash during a restart, or a stop during a start, therefore needs no special case.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use purlin_core::Instant;

use crate::{
    ExitReason,
    supervisor::{Backoff, Intensity, Restart, Shutdown, Strategy},
};

/// A child's position in the start order. Stable across restarts and never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChildNumber(pub u64);

/// The supervision settings of one child.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// The child's id within its supervisor.
    pub id: Arc<str>,
    /// The restart policy.
    pub restart: Restart,
    /// The shutdown policy.
    pub shutdown: Shutdown,
    /// The delay before a restart. With `None`, the child restarts immediately.
    pub backoff: Option<Backoff>,
    /// The failure rate above which the child is quarantined. Every failure that does not trigger
    /// quarantine counts towards the supervisor's restart intensity.
    pub quarantine: Option<Intensity>,
}

/// An event for the state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// The `init` of a child that was being started succeeded.
    Started(ChildNumber),
    /// A child's process ended, or could not be started.
    Exited(ChildNumber, ExitReason),
    /// The timer of the last [`Output::WakeAt`] fired. An early or late wake-up is harmless.
    Woke,
    /// The supervisor must shut down.
    Shutdown,
}

/// An action or notification that the driver must handle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Start the child's process.
    Start {
        /// The child to start.
        child: ChildNumber,
        /// The number of restarts after failures so far.
        restarts: u32,
    },
    /// Ask the child's process to end.
    Stop(ChildNumber),
    /// Kill the child's process.
    Kill(ChildNumber),
    /// The child is up.
    Up(ChildNumber),
    /// The child failed and will be restarted after this delay. This counts towards the intensity.
    Restarting(ChildNumber, Duration),
    /// The child failed to start, on request or during the supervisor's startup.
    StartFailed(ChildNumber, ExitReason),
    /// The child is stopped until it is explicitly restarted.
    Down(ChildNumber),
    /// The child failed too often and is stopped until it is explicitly restarted.
    Quarantined(ChildNumber),
    /// The child's process did not exit after a kill, and the supervisor stops waiting for it.
    Abandoned(ChildNumber),
    /// The child was removed. This is the last output about it.
    Forgotten(ChildNumber),
    /// All initial children are running.
    Ready,
    /// The supervisor must exit with this reason. [`Input::Shutdown`] follows.
    GiveUp(ExitReason),
    /// All children are down after a shutdown.
    Done,
    /// Deliver [`Input::Woke`] at this time.
    WakeAt(Instant),
}

/// The state of a supervised child.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChildState {
    /// The child is not running and has no restart timer.
    Down,
    /// The child is in backoff and restarts at this time.
    Waiting(Instant),
    /// The child's `init` is running.
    Starting,
    /// The child is running.
    Running,
    /// The child was asked to stop or was killed, and has not exited yet.
    Stopping,
    /// The child failed too often and is stopped until it is explicitly restarted.
    Quarantined,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Goal {
    Up,
    Down,
    Removed,
}

#[derive(Debug)]
struct Child {
    rule: Rule,
    state: ChildState,
    goal: Goal,
    /// Whether the child must be stopped and then started again.
    must_restart: bool,
    /// Whether a caller requested this start and must be notified if it fails.
    is_start_requested: bool,
    restarts: u32,
    /// The number of consecutive failures. Reset after a run longer than the maximum backoff.
    consecutive_failures: u32,
    up_since: Instant,
    failures: VecDeque<Instant>,
    /// While stopping, the deadline for killing the child. After the kill, for abandoning it.
    stop_until: Option<Instant>,
    killed: bool,
}

impl Child {
    fn is_alive(&self) -> bool {
        match self.state {
            ChildState::Starting | ChildState::Running | ChildState::Stopping => true,
            ChildState::Down | ChildState::Waiting(_) | ChildState::Quarantined => false,
        }
    }

    fn must_stop(&self) -> bool {
        matches!(self.state, ChildState::Starting | ChildState::Running)
            && (self.must_restart || self.goal != Goal::Up)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The initial children are starting.
    Booting,
    Up,
    /// The supervisor has failed and waits for [`Input::Shutdown`].
    GivingUp,
    ShuttingDown,
    Done,
}

/// Why a request about a child was refused. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// A child with this id already exists.
    #[error("child {0:?} already exists")]
    Duplicate(Arc<str>),
    /// No child has this id.
    #[error("no child {0:?}")]
    Unknown(Arc<str>),
    /// The limit on children is reached.
    #[error("{children} children exist; the limit is {children_max}")]
    TooMany {
        /// The current number of children.
        children: usize,
        /// The configured limit.
        children_max: usize,
    },
    /// The supervisor is shutting down.
    #[error("the supervisor is shutting down")]
    ShuttingDown,
}

/// How long a killed child may take to exit before it is abandoned.
const KILL_GRACE: Duration = Duration::from_secs(5);

/// The state machine of a supervisor.
#[derive(Debug)]
pub struct Lifecycle {
    strategy: Strategy,
    intensity: Intensity,
    children_max: usize,
    phase: Phase,
    children: BTreeMap<ChildNumber, Child>,
    by_id: BTreeMap<Arc<str>, ChildNumber>,
    next: u64,
    /// The times of the child failures within the intensity window.
    failures: VecDeque<Instant>,
    timers: BTreeSet<(Instant, ChildNumber)>,
    alive: usize,
}

impl Lifecycle {
    /// Creates the state machine with its initial children. Call `boot` to start them.
    ///
    /// # Errors
    /// Fails if two children have the same id or there are more than `children_max`.
    pub fn new(
        strategy: Strategy,
        intensity: Intensity,
        children_max: usize,
        rules: impl IntoIterator<Item = Rule>,
    ) -> Result<Self, Refusal> {
        let mut lifecycle = Self {
            strategy,
            intensity,
            children_max,
            phase: Phase::Booting,
            children: BTreeMap::new(),
            by_id: BTreeMap::new(),
            next: 1,
            failures: VecDeque::new(),
            timers: BTreeSet::new(),
            alive: 0,
        };
        for rule in rules {
            lifecycle.insert(rule)?;
        }
        Ok(lifecycle)
    }

    /// Applies one input. Effects are pushed to `out`, in order.
    pub fn step(&mut self, now: Instant, input: Input, out: &mut Vec<Output>) {
        let touched = match input {
            Input::Started(child) => {
                self.started(now, child, out);
                Some(child)
            }
            Input::Exited(child, reason) => {
                self.exited(now, child, &reason, out);
                Some(child)
            }
            Input::Woke => {
                self.fire_timers(now, out);
                None
            }
            Input::Shutdown => {
                self.shut_down(now, out);
                None
            }
        };
        self.reconcile(now, touched, out);
        self.schedule_wake(out);
    }

    /// Starts the initial children. Call it once, before any input.
    pub fn boot(&mut self, now: Instant, out: &mut Vec<Output>) {
        self.reconcile(now, None, out);
        self.schedule_wake(out);
    }

    /// Adds a child after the others and starts it.
    ///
    /// # Errors
    /// [`Refusal`]. The state is unchanged.
    pub fn add(
        &mut self,
        now: Instant,
        rule: Rule,
        out: &mut Vec<Output>,
    ) -> Result<ChildNumber, Refusal> {
        self.admit()?;
        let number = self.insert(rule)?;
        self.child(number).is_start_requested = true;
        self.reconcile(now, Some(number), out);
        self.schedule_wake(out);
        Ok(number)
    }

    /// Stops a child and keeps it for a later restart.
    ///
    /// # Errors
    /// [`Refusal`]. The state is unchanged.
    pub fn stop(
        &mut self,
        now: Instant,
        id: &str,
        out: &mut Vec<Output>,
    ) -> Result<ChildNumber, Refusal> {
        self.set_goal(now, id, Goal::Down, out)
    }

    /// Stops a child and removes it.
    ///
    /// # Errors
    /// [`Refusal`]. The state is unchanged.
    pub fn remove(
        &mut self,
        now: Instant,
        id: &str,
        out: &mut Vec<Output>,
    ) -> Result<ChildNumber, Refusal> {
        self.set_goal(now, id, Goal::Removed, out)
    }

    /// Starts a stopped or quarantined child, or stops and restarts a running one. Does not count
    /// towards any restart intensity.
    ///
    /// # Errors
    /// [`Refusal`]. The state is unchanged.
    pub fn restart(
        &mut self,
        now: Instant,
        id: &str,
        out: &mut Vec<Output>,
    ) -> Result<ChildNumber, Refusal> {
        self.admit()?;
        let number = self.find(id)?;
        let child = self.child(number);
        child.goal = Goal::Up;
        child.is_start_requested = true;
        child.failures.clear();
        match child.state {
            ChildState::Running | ChildState::Starting => child.must_restart = true,
            ChildState::Waiting(until) => {
                child.state = ChildState::Down;
                self.timers.remove(&(until, number));
            }
            ChildState::Quarantined => child.state = ChildState::Down,
            ChildState::Down | ChildState::Stopping => {}
        }
        self.reconcile(now, Some(number), out);
        self.schedule_wake(out);
        Ok(number)
    }

    /// The children in order, with their states and restarts.
    pub fn children(&self) -> impl Iterator<Item = (ChildNumber, &Rule, ChildState, u32)> {
        self.children
            .iter()
            .map(|(&number, child)| (number, &child.rule, child.state, child.restarts))
    }

    /// How many children there are, up or not.
    #[must_use]
    pub fn len(&self) -> usize {
        self.children.len()
    }

    /// Whether the supervisor has no children.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.children.is_empty()
    }

    fn admit(&self) -> Result<(), Refusal> {
        match self.phase {
            Phase::Booting | Phase::Up => Ok(()),
            Phase::GivingUp | Phase::ShuttingDown | Phase::Done => Err(Refusal::ShuttingDown),
        }
    }

    fn find(&self, id: &str) -> Result<ChildNumber, Refusal> {
        self.by_id.get(id).copied().ok_or_else(|| Refusal::Unknown(id.into()))
    }

    fn child(&mut self, number: ChildNumber) -> &mut Child {
        self.children.get_mut(&number).expect("numbers come from `children`")
    }

    fn insert(&mut self, rule: Rule) -> Result<ChildNumber, Refusal> {
        if self.by_id.contains_key(&rule.id) {
            return Err(Refusal::Duplicate(rule.id));
        }
        if self.children.len() >= self.children_max {
            let (children, children_max) = (self.children.len(), self.children_max);
            return Err(Refusal::TooMany { children, children_max });
        }
        let number = ChildNumber(self.next);
        self.next += 1;
        self.by_id.insert(Arc::clone(&rule.id), number);
        self.children.insert(
            number,
            Child {
                rule,
                state: ChildState::Down,
                goal: Goal::Up,
                must_restart: false,
                is_start_requested: false,
                restarts: 0,
                consecutive_failures: 0,
                up_since: Instant::ZERO,
                failures: VecDeque::new(),
                stop_until: None,
                killed: false,
            },
        );
        Ok(number)
    }

    fn set_goal(
        &mut self,
        now: Instant,
        id: &str,
        goal: Goal,
        out: &mut Vec<Output>,
    ) -> Result<ChildNumber, Refusal> {
        self.admit()?;
        let number = self.find(id)?;
        let child = self.child(number);
        child.goal = goal;
        child.must_restart = false;
        if !child.is_alive() {
            if let ChildState::Waiting(until) = child.state {
                self.timers.remove(&(until, number));
            }
            self.mark_stopped(number, out);
        }
        self.reconcile(now, Some(number), out);
        self.schedule_wake(out);
        Ok(number)
    }

    fn started(&mut self, now: Instant, number: ChildNumber, out: &mut Vec<Output>) {
        let Some(child) = self.children.get_mut(&number) else { return };
        if child.state == ChildState::Starting {
            child.state = ChildState::Running;
            child.is_start_requested = false;
            child.up_since = now;
            out.push(Output::Up(number));
        }
    }

    fn exited(
        &mut self,
        now: Instant,
        number: ChildNumber,
        reason: &ExitReason,
        out: &mut Vec<Output>,
    ) {
        let Some(child) = self.children.get_mut(&number) else { return };
        let was = child.state;
        if !child.is_alive() {
            return;
        }
        self.alive -= 1;
        child.state = ChildState::Down;
        if let Some(until) = child.stop_until.take() {
            self.timers.remove(&(until, number));
        }
        if was == ChildState::Stopping || child.must_restart || child.goal != Goal::Up {
            // Not a failure: the child was being stopped or was about to be.
            child.must_restart = false;
            if child.goal != Goal::Up {
                self.mark_stopped(number, out);
            }
            return;
        }
        if !matches!(self.phase, Phase::Booting | Phase::Up) {
            return;
        }
        if was == ChildState::Starting && child.is_start_requested {
            child.is_start_requested = false;
            child.goal = if child.restarts == 0 && child.up_since == Instant::ZERO {
                Goal::Removed
            } else {
                Goal::Down
            };
            out.push(Output::StartFailed(number, reason.clone()));
            self.mark_stopped(number, out);
            return;
        }
        if was == ChildState::Starting && self.phase == Phase::Booting {
            let id = Arc::clone(&child.rule.id);
            out.push(Output::StartFailed(number, reason.clone()));
            self.give_up(format!("child {id:?} did not start: {reason}"), out);
            return;
        }
        let should_restart = match child.rule.restart {
            Restart::Permanent => true,
            Restart::Transient => !reason.is_normal(),
            Restart::Temporary => false,
        };
        if should_restart {
            self.failed(now, number, reason, out);
        } else {
            let forget =
                child.rule.restart == Restart::Temporary || self.strategy == Strategy::Dynamic;
            child.goal = if forget { Goal::Removed } else { Goal::Down };
            self.mark_stopped(number, out);
        }
    }

    /// Schedules the restart of a failed child, unless a restart limit is exceeded.
    fn failed(
        &mut self,
        now: Instant,
        number: ChildNumber,
        reason: &ExitReason,
        out: &mut Vec<Output>,
    ) {
        let (intensity, strategy) = (self.intensity, self.strategy);
        let child = self.child(number);
        if let Some(limit) = child.rule.quarantine
            && exceeds(&mut child.failures, limit, now)
        {
            child.goal = Goal::Down;
            child.state = ChildState::Quarantined;
            out.push(Output::Quarantined(number));
            return;
        }
        if exceeds(&mut self.failures, intensity, now) {
            let child = self.child(number);
            let id = Arc::clone(&child.rule.id);
            let Intensity { restarts_max, within } = intensity;
            self.give_up(
                format!(
                    "more than {restarts_max} restarts in {within:?}; the last failure was child \
                     {id:?}: {reason}"
                ),
                out,
            );
            return;
        }
        let child = self.child(number);
        child.restarts = child.restarts.saturating_add(1);
        let mut delay = Duration::ZERO;
        if let Some(backoff) = child.rule.backoff {
            let ran_long = now - child.up_since > backoff.most;
            child.consecutive_failures =
                if ran_long { 1 } else { child.consecutive_failures.saturating_add(1) };
            delay = backoff.after(child.consecutive_failures);
        }
        if !delay.is_zero() {
            child.state = ChildState::Waiting(now + delay);
            self.timers.insert((now + delay, number));
        }
        out.push(Output::Restarting(number, delay));
        match strategy {
            Strategy::OneForOne | Strategy::Dynamic => {}
            Strategy::OneForAll => {
                let others = self.children.iter_mut().filter(|(other, _)| **other != number);
                others.for_each(|(_, child)| stop_with_sibling(child));
            }
            Strategy::RestForOne => {
                let after = (std::ops::Bound::Excluded(number), std::ops::Bound::Unbounded);
                self.children.range_mut(after).for_each(|(_, child)| stop_with_sibling(child));
            }
        }
    }

    fn give_up(&mut self, why: String, out: &mut Vec<Output>) {
        if matches!(self.phase, Phase::Booting | Phase::Up) {
            self.phase = Phase::GivingUp;
            out.push(Output::GiveUp(ExitReason::Failed(why.into())));
        }
    }

    /// Marks a child as stopped, and removes it if that is its goal.
    fn mark_stopped(&mut self, number: ChildNumber, out: &mut Vec<Output>) {
        let child = self.child(number);
        child.state = ChildState::Down;
        child.is_start_requested = false;
        out.push(Output::Down(number));
        if child.goal == Goal::Removed {
            let id = Arc::clone(&child.rule.id);
            self.children.remove(&number);
            self.by_id.remove(&id);
            out.push(Output::Forgotten(number));
        }
    }

    fn shut_down(&mut self, now: Instant, out: &mut Vec<Output>) {
        if matches!(self.phase, Phase::ShuttingDown | Phase::Done) {
            return;
        }
        self.phase = Phase::ShuttingDown;
        let mut to_stop = Vec::new();
        for (&number, child) in &mut self.children {
            child.goal = Goal::Down;
            child.must_restart = false;
            if let ChildState::Waiting(until) = child.state {
                child.state = ChildState::Down;
                self.timers.remove(&(until, number));
            }
            if self.strategy == Strategy::Dynamic && child.must_stop() {
                to_stop.push(number);
            }
        }
        for number in to_stop {
            self.begin_stop(now, number, out);
        }
    }

    fn fire_timers(&mut self, now: Instant, out: &mut Vec<Output>) {
        while let Some(&(at, number)) = self.timers.first()
            && at <= now
        {
            self.timers.pop_first();
            let child = self.child(number);
            match child.state {
                ChildState::Stopping if !child.killed => {
                    child.killed = true;
                    child.stop_until = Some(now + KILL_GRACE);
                    self.timers.insert((now + KILL_GRACE, number));
                    out.push(Output::Kill(number));
                }
                ChildState::Stopping => {
                    child.stop_until = None;
                    out.push(Output::Abandoned(number));
                    self.exited(now, number, &ExitReason::Killed, out);
                }
                ChildState::Down
                | ChildState::Waiting(_)
                | ChildState::Starting
                | ChildState::Running
                | ChildState::Quarantined => {}
            }
            if self.is_independent() {
                self.reconcile_child(now, number, out);
            }
        }
    }

    /// Whether children start and stop independently of each other. They never do during startup,
    /// when each initial child waits for the previous one.
    fn is_independent(&self) -> bool {
        self.phase == Phase::Up && matches!(self.strategy, Strategy::OneForOne | Strategy::Dynamic)
    }

    /// Takes the next steps towards the goals. `touched` is the child that the input concerned. If
    /// children are independent, only that child is examined, however many there are.
    fn reconcile(&mut self, now: Instant, touched: Option<ChildNumber>, out: &mut Vec<Output>) {
        match self.phase {
            Phase::Done | Phase::GivingUp => {}
            Phase::ShuttingDown => {
                // Dynamic children were all stopped together when the shutdown began.
                if self.strategy != Strategy::Dynamic {
                    self.stop_last(now, out);
                }
                if self.alive == 0 {
                    self.phase = Phase::Done;
                    out.push(Output::Done);
                }
            }
            Phase::Up if self.is_independent() => {
                if let Some(number) = touched {
                    self.reconcile_child(now, number, out);
                }
            }
            Phase::Up | Phase::Booting => {
                if self.stop_last(now, out) {
                    return;
                }
                let all_up = self.start_first(now, out);
                if all_up && self.phase == Phase::Booting {
                    self.phase = Phase::Up;
                    out.push(Output::Ready);
                }
            }
        }
    }

    fn reconcile_child(&mut self, now: Instant, number: ChildNumber, out: &mut Vec<Output>) {
        let Some(child) = self.children.get(&number) else { return };
        if child.must_stop() {
            self.begin_stop(now, number, out);
        } else {
            self.start_if_due(now, number, out);
        }
    }

    /// Stops the last child that must stop, unless a child is already stopping. Returns whether any
    /// child is now stopping.
    fn stop_last(&mut self, now: Instant, out: &mut Vec<Output>) -> bool {
        if self.children.values().any(|child| child.state == ChildState::Stopping) {
            return true;
        }
        let last = self.children.iter().rev().find(|(_, child)| child.must_stop());
        let Some(number) = last.map(|(&number, _)| number) else { return false };
        self.begin_stop(now, number, out);
        true
    }

    /// Starts the first child that should run but does not, unless it is already starting. Returns
    /// whether all children that should run are running.
    fn start_first(&mut self, now: Instant, out: &mut Vec<Output>) -> bool {
        let first = self
            .children
            .iter()
            .find(|(_, child)| child.goal == Goal::Up && child.state != ChildState::Running);
        let Some(number) = first.map(|(&number, _)| number) else { return true };
        self.start_if_due(now, number, out);
        false
    }

    fn start_if_due(&mut self, now: Instant, number: ChildNumber, out: &mut Vec<Output>) {
        let child = self.child(number);
        let due = match child.state {
            ChildState::Down => child.goal == Goal::Up,
            ChildState::Waiting(until) => child.goal == Goal::Up && until <= now,
            ChildState::Starting
            | ChildState::Running
            | ChildState::Stopping
            | ChildState::Quarantined => false,
        };
        if !due {
            return;
        }
        let was = std::mem::replace(&mut child.state, ChildState::Starting);
        child.killed = false;
        child.must_restart = false;
        out.push(Output::Start { child: number, restarts: child.restarts });
        if let ChildState::Waiting(until) = was {
            self.timers.remove(&(until, number));
        }
        self.alive += 1;
    }

    fn begin_stop(&mut self, now: Instant, number: ChildNumber, out: &mut Vec<Output>) {
        let child = self.child(number);
        child.state = ChildState::Stopping;
        child.killed = child.rule.shutdown == Shutdown::Kill;
        let timeout = match child.rule.shutdown {
            Shutdown::Within(timeout) => Some(timeout),
            Shutdown::Kill => Some(KILL_GRACE),
            Shutdown::Unbounded => None,
        };
        child.stop_until = timeout.map(|timeout| now + timeout);
        out.push(if child.killed { Output::Kill(number) } else { Output::Stop(number) });
        if let Some(until) = child.stop_until {
            self.timers.insert((until, number));
        }
    }

    fn schedule_wake(&self, out: &mut Vec<Output>) {
        out.extend(self.timers.first().map(|&(at, _)| Output::WakeAt(at)));
    }
}

/// Marks a child to be stopped because a sibling failed.
fn stop_with_sibling(child: &mut Child) {
    if child.goal != Goal::Up {
        return;
    }
    if child.rule.restart == Restart::Temporary {
        child.goal = Goal::Removed;
    } else if matches!(child.state, ChildState::Starting | ChildState::Running) {
        child.must_restart = true;
    }
}

/// Records a failure at `now`. Returns whether the failures exceed `limit`.
fn exceeds(failures: &mut VecDeque<Instant>, limit: Intensity, now: Instant) -> bool {
    failures.push_back(now);
    while failures.front().is_some_and(|&first| now - first > limit.within) {
        failures.pop_front();
    }
    // The queue holds at most the limit plus one, because exceeding the limit stops the restarts.
    failures.len() > usize::try_from(limit.restarts_max).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests;
