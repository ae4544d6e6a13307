//! Decides when a node claims jobs, renews its lease and stops handlers. Performs no I/O.
//!
//! A *session* is one registration with one lease, which follows the schedule of
//! [`purlin_services::keeper`]. Unlike a keeper's lease, it is also renewed by each claim, and is
//! not renewed while no job runs. After losing the lease, the runner stops all handlers and starts
//! a new session. The exceptions are in [`detached`].
//!
//! No other node can claim the jobs of a store that belongs to this node. There the lease ends only
//! when the store says so, and handlers keep running while it is unavailable.

mod claim;
mod detached;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use purlin_core::{Instant, Rng};
use purlin_services::keeper::{grace_period, renewal_interval, usable_for};
use purlin_work_engine::{
    Command, Ending, JobDetail, JobId, Refusal, RefusalKind, Reply, RunnerId, RunnerSpec,
};

use self::claim::{Claim, Stage, StopReason};
use crate::{JobError, Kind};

const CLAIM_MAX: u32 = 1_000;
/// Longer than any process runs.
const UNLIMITED: Duration = Duration::from_secs(50 * 365 * 24 * 3600);

/// The result of a handler. `None` if its future was dropped.
pub(crate) type HandlerResult = Option<Result<String, JobError>>;

#[derive(Debug)]
pub(crate) enum Input {
    /// These are all kinds and slots of the node.
    Offered {
        kinds: Vec<Kind>,
        queues: Vec<(String, u32)>,
    },
    /// The store replied to one of the runner's commands, which was sent at `sent_at`.
    Replied {
        sent_at: Instant,
        command: Command,
        reply: Reply,
    },
    HandlerEnded {
        token: u64,
        result: HandlerResult,
    },
    CancelRequested(Vec<u64>),
    /// The store has removed this session.
    Unregistered(RunnerId),
    DrainRequested {
        grace: Duration,
    },
    /// A test turns claiming off or on.
    Paused(bool),
    TimerFired,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Output {
    Start(Box<JobDetail>),
    /// Notify the handler with this token that a user cancelled the job.
    NotifyCancelled(u64),
    /// Ask the handler to return, or drop it if it does not observe cancellation.
    Interrupt(u64),
    Abort(u64),
    /// The handler that started with the token `handler` continues under `token`.
    Reclaimed {
        handler: u64,
        token: u64,
    },
    /// Queue the command behind the node's earlier commands, and repeat it until it is stored.
    Queue(Command),
    /// Send the heartbeat once, outside the batches, because a batch may hang.
    Heartbeat(Command),
    LeaseLost {
        jobs: usize,
    },
    /// The handler still runs after its abort, so it blocks its thread.
    Stuck {
        id: JobId,
        kind: Kind,
    },
}

/// The part of the runner's state that other tasks read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Status {
    /// The session whose duties to poll.
    pub(crate) session: Option<RunnerId>,
    pub(crate) cancelling: Vec<u64>,
    /// Why the latest registration was refused.
    pub(crate) refusal: Option<Refusal>,
    pub(crate) draining: bool,
    /// The drain has ended all claims.
    pub(crate) drained: bool,
    /// The end of a session is not stored yet.
    pub(crate) leaving: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Unregistered,
    Registered,
    /// The lease is lost, and handlers are still running.
    Stopping,
    Drained,
}

pub(crate) struct Runner {
    /// The registration that the store should have.
    spec: RunnerSpec,
    /// When to send `spec`. Unset while the store has it.
    register_at: Option<Instant>,
    refusal: Option<Refusal>,
    phase: Phase,
    paused: bool,
    kinds: Vec<Kind>,
    /// The claims by fencing token, until their ending is stored.
    claims: BTreeMap<u64, Claim>,
    /// The tokens of the claims that continue after their session has ended.
    detached: BTreeSet<u64>,
    /// When the claims that are still detached are stopped.
    abandon_at: Option<Instant>,
    cancelling: Vec<u64>,
    /// The tokens and kinds of stuck handlers.
    stuck: Vec<(u64, Kind)>,
    /// The number of the latest `Claim` command whose reply was used.
    settled: u64,
    /// Whether the next number has been sent. It is repeated until it has a reply.
    claim_sent: bool,
    leaves_pending: usize,
    lease: Duration,
    /// Whether other nodes can claim jobs from the store.
    is_shared: bool,
    usable_until: Instant,
    heartbeat_at: Instant,
    drain_at: Option<Instant>,
    /// No later than the earliest deadline of a claim.
    check_at: Option<Instant>,
    rng: Rng,
}

impl Runner {
    pub(crate) fn new(spec: RunnerSpec, is_shared: bool, rng: Rng) -> Self {
        Self {
            is_shared,
            lease: Duration::from_millis(spec.lease_ms),
            spec,
            register_at: None,
            refusal: None,
            phase: Phase::Unregistered,
            paused: false,
            kinds: Vec::new(),
            claims: BTreeMap::new(),
            detached: BTreeSet::new(),
            abandon_at: None,
            cancelling: Vec::new(),
            stuck: Vec::new(),
            settled: 0,
            claim_sent: false,
            leaves_pending: 0,
            usable_until: Instant::ZERO,
            heartbeat_at: Instant::ZERO,
            drain_at: None,
            check_at: None,
            rng,
        }
    }

    /// Applies one input and pushes its effects to `out`, in order. `now` is continuous time.
    pub(crate) fn step(&mut self, now: Instant, input: Input, out: &mut Vec<Output>) {
        // This comes first, so that a late renewal cannot revive the lease.
        if self.needs_lease() && now >= self.usable_until {
            self.lease_lapsed(now, out);
        }
        match input {
            Input::Offered { kinds, queues } => {
                (self.kinds, self.spec.queues) = (kinds, queues);
                self.register_again(now);
            }
            Input::Replied { sent_at, command, reply } => {
                self.replied(now, sent_at, command, reply, out)
            }
            Input::HandlerEnded { token, result } => {
                if self.stuck.extract_if(.., |(stuck, _)| *stuck == token).count() > 0 {
                    self.register_again(now);
                }
                let reclaimed = || self.claims.iter().find(|(_, claim)| claim.handler == token);
                let claim = self.claims.get_key_value(&token).or_else(reclaimed);
                self.finish(claim.map_or(token, |(token, _)| *token), result, out);
            }
            Input::CancelRequested(tokens) => self.cancel(now, &tokens, out),
            Input::Unregistered(session) if self.is_current(&session) => self.lose_lease(now, out),
            Input::Unregistered(_) => {}
            Input::DrainRequested { grace } => {
                self.drain_at = earliest(self.drain_at, Some(now + grace));
                self.spec.draining = true;
                self.register_again(now);
            }
            Input::Paused(paused) => self.paused = paused,
            Input::TimerFired => self.handle_timers(now, out),
        }
        self.end_session_if_idle(now, out);
    }

    /// Returns the command with which the next batch must begin.
    pub(crate) fn registration(&self, now: Instant) -> Option<Command> {
        let is_due = self.is_in_session() && self.register_at.is_some_and(|at| at <= now);
        is_due.then(|| Command::Register(self.spec.clone()))
    }

    /// Returns the command with which `batch` must end, so that jobs start in the same flush that
    /// enqueues them or frees their slots.
    pub(crate) fn claim_after(&mut self, batch: &[Command]) -> Option<Command> {
        let registers =
            matches!(batch.first(), Some(Command::Register(spec)) if spec.id == self.spec.id);
        let frees_nothing = |command: &Command| {
            matches!(
                command,
                Command::Record { .. } | Command::Progress { .. } | Command::Log { .. }
            )
        };
        let is_useful = self.claim_sent || !batch.iter().all(frees_nothing);
        ((registers || self.phase == Phase::Registered) && is_useful).then(|| {
            self.claim_sent = true;
            let max = if self.paused || self.spec.draining { 0 } else { CLAIM_MAX };
            Command::Claim { runner: self.spec.id.clone(), number: self.settled + 1, max }
        })
    }

    /// Returns when to send [`Input::TimerFired`].
    pub(crate) fn wake_at(&self, now: Instant) -> Option<Instant> {
        let lapse = Some(self.usable_until).filter(|&at| at > now);
        let lease = earliest(Some(self.heartbeat_at), lapse).filter(|_| self.needs_lease());
        let register = self.register_at.filter(|&at| at > now);
        [lease, register, self.drain_at, self.check_at, self.abandon_at].into_iter().flatten().min()
    }

    /// Returns the time after which no handler may run, unless the lease is renewed.
    pub(crate) fn must_stop_at(&self) -> Instant {
        self.usable_until + grace_period(self.lease)
    }

    pub(crate) fn status(&self) -> Status {
        Status {
            session: (self.phase == Phase::Registered && !self.paused)
                .then(|| self.spec.id.clone()),
            cancelling: self.cancelling.clone(),
            refusal: self.refusal.clone(),
            draining: self.spec.draining,
            drained: self.phase == Phase::Drained,
            leaving: self.leaves_pending > 0,
        }
    }

    fn replied(
        &mut self,
        now: Instant,
        sent_at: Instant,
        command: Command,
        reply: Reply,
        out: &mut Vec<Output>,
    ) {
        match (command, reply) {
            (Command::Register(spec), reply) if spec.id == self.spec.id && self.is_in_session() => {
                self.refusal = reply.into_result().err();
                if self.refusal.is_none() {
                    self.phase = Phase::Registered;
                }
                if spec == self.spec {
                    self.register_at = self.refusal.is_some().then(|| now + self.lease);
                }
            }
            (Command::Finish { id, token, ending }, Reply::Refused(refusal))
                if !matches!(refusal.kind, RefusalKind::Fenced | RefusalKind::NotFound)
                    && !matches!(ending, Ending::Park { .. }) =>
            {
                // The job still holds its slot, and would end in the same way again.
                let ending = Ending::Park { reason: refusal.message };
                out.push(Output::Queue(Command::Finish { id, token, ending }));
            }
            (Command::Finish { token, .. }, Reply::Refused(refusal))
                if refusal.kind == RefusalKind::Fenced
                    && !self.spec.draining
                    && self.claims.get(&token).is_some_and(|claim| claim.outliving.is_some()) =>
            {
                self.detached.insert(token);
            }
            (Command::Finish { token, .. }, _) => self.forget(token),
            (Command::Leave { .. }, _) => self.leaves_pending -= 1,
            (Command::Claim { runner, .. } | Command::Heartbeat { runner, .. }, reply)
                if self.is_current(&runner) =>
            {
                self.renewed(now, sent_at, reply, out);
            }
            _ => {}
        }
    }

    fn renewed(&mut self, now: Instant, sent_at: Instant, reply: Reply, out: &mut Vec<Output>) {
        let usable = if self.is_shared { usable_for(self.lease) } else { UNLIMITED };
        let usable_until = self.usable_until.max(sent_at + usable);
        match reply {
            // Another node may have these jobs by now. The repeated claim shows which remain.
            Reply::Claimed(jobs) if now >= usable_until && !jobs.is_empty() => return,
            Reply::Claimed(jobs) => {
                (self.settled, self.claim_sent) = (self.settled + 1, false);
                for job in jobs {
                    self.start(now, job, out);
                }
                let is_due = (!self.detached.is_empty()).then(|| now + self.lease);
                self.abandon_at = is_due.map(|at| self.abandon_at.unwrap_or(at));
            }
            Reply::Renewed { cancel, lost } => {
                self.cancel(now, &cancel, out);
                self.stop(now, &lost, StopReason::Released, out);
            }
            _ => return self.lose_lease(now, out),
        }
        self.usable_until = usable_until;
        self.heartbeat_at = self.heartbeat_at.max(sent_at + renewal_interval(self.lease));
    }

    fn start(&mut self, now: Instant, claimed: JobDetail, out: &mut Vec<Output>) {
        let (job, token) = (&claimed.job, claimed.job.token);
        if self.reattach(job, out) {
            return;
        }
        let kind = self.kinds.iter().find(|kind| kind.name() == job.kind);
        let Some(kind) = kind.filter(|_| !self.spec.draining) else {
            return out.push(Output::Queue(Command::Finish {
                id: job.id,
                token,
                ending: Ending::Release,
            }));
        };
        let claim = Claim::new(now, &claimed, kind.clone());
        self.check_at = earliest(self.check_at, claim.deadline);
        self.claims.insert(token, claim);
        out.push(Output::Start(Box::new(claimed)));
    }

    fn cancel(&mut self, now: Instant, tokens: &[u64], out: &mut Vec<Output>) {
        for &token in tokens {
            if let Some(claim) = self.claims.get(&token)
                && !self.cancelling.contains(&token)
            {
                self.cancelling.push(token);
                out.push(Output::NotifyCancelled(claim.handler));
                // A workflow keeps running, because it has to compensate.
                if !claim.kind.is_workflow() {
                    self.stop(now, &[token], StopReason::Cancelled, out);
                }
            }
        }
    }

    fn stop(&mut self, now: Instant, tokens: &[u64], reason: StopReason, out: &mut Vec<Output>) {
        for token in tokens {
            if let Some(claim) = self.claims.get_mut(token)
                && claim.stage == Stage::Running
            {
                claim.stage = Stage::Interrupted(reason);
                claim.outliving.take_if(|_| reason == StopReason::Released);
                claim.deadline = Some(now + grace_period(self.lease));
                self.check_at = earliest(self.check_at, claim.deadline);
                out.push(Output::Interrupt(claim.handler));
            }
        }
    }

    fn finish(&mut self, token: u64, result: HandlerResult, out: &mut Vec<Output>) {
        if let Some(claim) = self.claims.get_mut(&token)
            && claim.stage != Stage::Ended
        {
            let ending = claim.end(result, &mut self.rng);
            out.push(Output::Queue(Command::Finish { id: claim.id, token, ending }));
        }
    }

    fn handle_timers(&mut self, now: Instant, out: &mut Vec<Output>) {
        if self.needs_lease() && now >= self.heartbeat_at {
            self.heartbeat_at = now + renewal_interval(self.lease);
            let (runner, settled) = (self.spec.id.clone(), self.settled);
            out.push(Output::Heartbeat(Command::Heartbeat {
                runner,
                settled,
                held: self.attached().map(|(token, _)| *token).collect(),
            }));
        }
        if self.abandon_at.take_if(|at| *at <= now).is_some() {
            self.abandon_detached(now, out);
        }
        if self.drain_at.take_if(|at| *at <= now).is_some() {
            self.abandon_detached(now, out);
            self.stop(now, &self.tokens(), StopReason::Released, out);
        }
        if self.check_at.is_some_and(|at| at <= now) {
            for token in self.tokens() {
                self.escalate(now, token, out);
            }
            self.check_at = self.claims.values().filter_map(|claim| claim.deadline).min();
        }
    }

    /// Moves a claim whose deadline has passed to its next stage.
    fn escalate(&mut self, now: Instant, token: u64, out: &mut Vec<Output>) {
        let is_due = |claim: &&mut Claim| claim.deadline.is_some_and(|at| at <= now);
        let Some(claim) = self.claims.get_mut(&token).filter(is_due) else { return };
        match claim.stage {
            Stage::Running => self.stop(now, &[token], StopReason::TimedOut, out),
            Stage::Interrupted(reason) => {
                claim.stage = Stage::Aborted(reason);
                claim.deadline = Some(now + grace_period(self.lease));
                out.push(Output::Abort(claim.handler));
            }
            Stage::Aborted(_) => {
                out.push(Output::Stuck { id: claim.id, kind: claim.kind.clone() });
                self.stuck.push((claim.handler, claim.kind.clone()));
                self.register_again(now);
                self.finish(token, None, out);
            }
            Stage::Ended => {}
        }
    }

    fn lose_lease(&mut self, now: Instant, out: &mut Vec<Output>) {
        self.phase = Phase::Stopping;
        self.detach();
        let tokens: Vec<u64> = self.attached().map(|(token, _)| *token).collect();
        if !tokens.is_empty() {
            out.push(Output::LeaseLost { jobs: tokens.len() });
        }
        self.stop(now, &tokens, StopReason::Released, out);
    }

    /// `Leave` makes the session's jobs available, so it must follow the end of all handlers.
    fn end_session_if_idle(&mut self, now: Instant, out: &mut Vec<Output>) {
        let has_ended = |claim: &Claim| claim.stage == Stage::Ended;
        let ends = match self.phase {
            Phase::Stopping if self.spec.draining => self.claims.values().all(has_ended),
            Phase::Stopping => self.attached().map(|(_, claim)| claim).all(has_ended),
            Phase::Unregistered | Phase::Registered => self.spec.draining && self.claims.is_empty(),
            Phase::Drained => false,
        };
        if !ends {
            return;
        }
        if !self.kinds.is_empty() || self.phase != Phase::Unregistered {
            self.leaves_pending += 1;
            out.push(Output::Queue(Command::Leave { runner: self.spec.id.clone() }));
        }
        self.phase = if self.spec.draining { Phase::Drained } else { Phase::Unregistered };
        self.spec.id.session += 1;
        (self.settled, self.claim_sent, self.usable_until) = (0, false, Instant::ZERO);
        self.claims.retain(|token, _| self.detached.contains(token));
        self.cancelling.clear();
        self.register_again(now);
    }

    /// Omits kinds with a stuck handler, whose retries would otherwise block one thread each.
    fn register_again(&mut self, now: Instant) {
        let is_usable =
            |kind: &&Kind| self.stuck.iter().all(|(_, stuck)| stuck.name() != kind.name());
        // The store must also learn that the last kind was removed, or it would keep sending its jobs.
        let was_offering = !self.spec.kinds.is_empty() || self.phase == Phase::Registered;
        self.spec.kinds = self.kinds.iter().filter(is_usable).map(Kind::to_spec).collect();
        self.register_at = (was_offering || !self.kinds.is_empty()).then_some(now);
    }

    fn tokens(&self) -> Vec<u64> {
        self.claims.keys().copied().collect()
    }

    /// Returns the claims of the current session.
    fn attached(&self) -> impl Iterator<Item = (&u64, &Claim)> {
        self.claims.iter().filter(|(token, _)| !self.detached.contains(token))
    }

    fn forget(&mut self, token: u64) {
        self.claims.remove(&token);
        self.detached.remove(&token);
        self.cancelling.retain(|&cancelling| cancelling != token);
    }

    fn is_in_session(&self) -> bool {
        matches!(self.phase, Phase::Unregistered | Phase::Registered)
    }

    fn is_current(&self, session: &RunnerId) -> bool {
        self.phase == Phase::Registered && *session == self.spec.id
    }

    fn needs_lease(&self) -> bool {
        self.phase == Phase::Registered && self.claims.len() > self.detached.len()
    }
}

pub(crate) fn earliest(a: Option<Instant>, b: Option<Instant>) -> Option<Instant> {
    a.into_iter().chain(b).min()
}
