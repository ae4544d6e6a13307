//! Sends commands to the leader, and retries them only when that is safe.

use std::pin::{Pin, pin};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::MutexGuard;
use purlin_cluster::MemberCallError;
use purlin_core::postcard;
use purlin_core::{NodeName, Outcome, backoff::Backoff};
use purlin_net::{policy::Denial, rpc::Method};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{GroupState, recoveries::refused_for};
use crate::{
    engine::{ProposeError, Proposed},
    error::CommandError,
    hosted::{ClientSession, Request, Response, Slot, encoded},
    machine::Refused,
};

/// How long the group keeps a node's idle session.
const SESSION_TTL: Duration = Duration::from_secs(300);

/// Initial and maximum backoff for a command that found no leader.
pub(crate) const BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(5), Duration::from_millis(100));

/// Timeout of one attempt, for requests that are safe to repeat.
pub(super) const ATTEMPT_MAX: Duration = Duration::from_secs(5);

/// How long the leader waits for its own command before it also watches for another leader. Most
/// commands are applied sooner, and no election is faster.
const WATCH_AFTER: Duration = Duration::from_millis(100);

/// How long a command is retried while the leader's disk is full. In that time, leadership moves to
/// a voter with free space, if there is one.
const DISK_FULL_RETRY_WINDOW: Duration = Duration::from_secs(1);

/// Commands forwarded to the leader.
pub(crate) const PROPOSE: Method<(), ()> = Method::internal("raft.propose");

/// Requests a turn for a low-priority command.
pub(crate) const TURN: Method<(), ()> = Method::internal("raft.turn");

/// The result of a forwarded command.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ProposeReply {
    /// The command's log index and the encoded reply.
    Done(u64, Vec<u8>),
    NotLeader(Option<NodeName>),
    NoQuorum,
    /// A refusal of the machine, encoded as it is stored.
    Refused(Vec<u8>),
    Full(u64, u64),
    NoSpace,
    Stopped,
    Lost,
}

impl From<Result<(u64, Bytes), ProposeError>> for ProposeReply {
    fn from(result: Result<(u64, Bytes), ProposeError>) -> Self {
        match result {
            Ok((index, answer)) => Self::Done(index, answer.into()),
            Err(ProposeError::NotLeader(leader)) => Self::NotLeader(leader),
            Err(ProposeError::NoQuorum) => Self::NoQuorum,
            Err(ProposeError::Refused(refused)) => Self::Refused(encoded(&refused)),
            Err(ProposeError::Full { waiting, max }) => Self::Full(waiting as u64, max as u64),
            Err(ProposeError::NoSpace) => Self::NoSpace,
            Err(ProposeError::Stopped) => Self::Stopped,
            Err(ProposeError::Lost) => Self::Lost,
        }
    }
}

/// Why an attempt ended without an answer.
enum AttemptError {
    /// Not done. A retry may succeed.
    Retryable(CommandError),
    /// Not done. The command is not retried.
    Final(CommandError),
    /// The outcome is unknown.
    Unknown,
}

/// Releases a session slot when its command finishes, fails or is cancelled.
struct SlotGuard<'a> {
    group_state: &'a GroupState,
    slot: Slot,
}

impl Drop for SlotGuard<'_> {
    fn drop(&mut self) {
        if let Some((_, slots)) = self.group_state.slots.lock().as_mut()
            && slots.session() == self.slot.session
        {
            slots.answered(self.slot.seq);
        }
        self.group_state.freed.notify_one();
    }
}

impl GroupState {
    /// Submits `request` and returns its log index and reply.
    ///
    /// If `is_repeatable` is set, retries when the outcome is unknown.
    pub(crate) fn submit(
        &self,
        request: &[u8],
        deadline: Instant,
        is_repeatable: bool,
    ) -> impl Future<Output = Result<(u64, Response), CommandError>> {
        self.submit_after(self.recoveries.last(), request, deadline, is_repeatable)
    }

    /// As [`Self::submit`], for a request that was made with knowledge of `recovery`.
    async fn submit_after(
        &self,
        recovery: u64,
        request: &[u8],
        deadline: Instant,
        is_repeatable: bool,
    ) -> Result<(u64, Response), CommandError> {
        // The future of the retries has several kilobytes, so the leader's own commands avoid it.
        let mut proposed = self.try_propose(recovery, request);
        if let Some(proposed) = &mut proposed
            && let Some(applied) =
                proposed.applied_by(deadline.min(Instant::now() + WATCH_AFTER)).await
        {
            return decoded(applied, false);
        }
        self.submit_with_retries(recovery, request, proposed, deadline, is_repeatable).await
    }

    fn try_propose(&self, recovery: u64, request: &[u8]) -> Option<Proposed> {
        let may_propose =
            !self.has_ended() && !self.has_left() && recovery >= self.required_recovery();
        self.engine().filter(|_| may_propose)?.try_propose(request)
    }

    /// As [`Self::submit_after`]. `proposed` is the first attempt, if that has begun.
    #[purlin_macros::compiled_once]
    async fn submit_with_retries(
        &self,
        recovery: u64,
        request: &[u8],
        proposed: Option<Proposed>,
        deadline: Instant,
        is_repeatable: bool,
    ) -> Result<(u64, Response), CommandError> {
        let (mut proposed, mut backoff) = (proposed, BACKOFF);
        let mut is_unknown = false;
        let disk_full_deadline = Instant::now() + DISK_FULL_RETRY_WINDOW;
        for attempt in 0.. {
            // A second founding is shut down while its node runs on. In the cluster's own group, the number of
            // its session may belong to another node, whose replies it would then receive.
            let is_shut_down = *self.shut_down.borrow();
            if proposed.is_none() && (self.has_ended() || (is_shut_down && !self.has_left())) {
                let stopped = self.stopped(&self.me);
                return Err(if is_unknown { CommandError::Unknown } else { stopped });
            }
            if proposed.is_none() && self.has_left() {
                return Err(if is_unknown { CommandError::Unknown } else { self.left() });
            }
            let result =
                self.attempt(recovery, request, proposed.take(), attempt, deadline, is_repeatable);
            let last = match result.await {
                Ok(applied) => return decoded(applied, is_unknown),
                Err(AttemptError::Unknown) if is_repeatable => {
                    is_unknown = true;
                    CommandError::Unknown
                }
                Err(AttemptError::Unknown) => return Err(CommandError::Unknown),
                Err(AttemptError::Retryable(error)) => error,
                // An earlier attempt may still have been applied.
                Err(AttemptError::Final(_)) if is_unknown => return Err(CommandError::Unknown),
                Err(AttemptError::Final(error)) => return Err(error),
            };
            let is_full = matches!(last, CommandError::NoSpace { .. });
            let ends = if is_full { deadline.min(disk_full_deadline) } else { deadline };
            if !self.pause_before(&mut backoff, ends).await {
                return Err(if is_unknown { CommandError::Unknown } else { last });
            }
        }
        unreachable!("the retry loop exits only by returning")
    }

    /// Resumes the machine after a command halted it.
    #[purlin_macros::compiled_once]
    pub(crate) async fn resume(&self, deadline: Instant) -> Result<(), CommandError> {
        let (_, answer) = self.submit(&Request::Resume.encode(), deadline, true).await?;
        resumed(answer)
    }

    /// Backs off exponentially. Returns `false` without waiting if the wait would reach `deadline`.
    pub(super) async fn pause_before(&self, backoff: &mut Backoff, deadline: Instant) -> bool {
        if Instant::now() + backoff.delay() >= deadline {
            return false;
        }
        if self.pause(backoff.advance()).await {
            // A new leader may refuse the first attempt, until a majority has answered it.
            backoff.reset();
        }
        true
    }

    /// Waits for `most`, or until the leader or the membership changes. Returns `true` after
    /// such a change.
    pub(crate) async fn pause(&self, most: Duration) -> bool {
        let changed = async {
            match self.engine() {
                Some(engine) => {
                    let mut changes = engine.watch_leadership();
                    changes.now();
                    if !changes.changed().await {
                        // The group has stopped on this node, so wait for the full delay.
                        std::future::pending::<()>().await;
                    }
                }
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = changed => true,
            () = tokio::time::sleep(most) => false,
        }
    }

    async fn attempt(
        &self,
        recovery: u64,
        request: &[u8],
        proposed: Option<Proposed>,
        attempt: usize,
        deadline: Instant,
        is_repeatable: bool,
    ) -> Result<(u64, Bytes), AttemptError> {
        let found = match proposed {
            Some(_) => Some((self.me.clone(), Some(self.me.clone()))),
            None => self.find(attempt, deadline).await,
        };
        let Some((target, followed)) = found else {
            return Err(AttemptError::Retryable(self.no_leader()));
        };
        let ends = match is_repeatable {
            true => deadline.min(Instant::now() + ATTEMPT_MAX),
            false => deadline,
        };
        // Pinned in place, because these large futures would be copied into their wrappers.
        let answered = pin!(async {
            let result = match (proposed, self.engine()) {
                (Some(proposed), _) => tokio::time::timeout_at(ends, proposed.answer()).await,
                (None, Some(engine)) if target == self.me => {
                    self.check_not_outdated(recovery, self.required_recovery())?;
                    tokio::time::timeout_at(ends, pin!(engine.propose(request))).await
                }
                _ => return self.forward(recovery, PROPOSE, &target, request, ends).await,
            };
            result.map_err(|_late| AttemptError::Unknown)?.map_err(|it| self.refused(it, &target))
        });
        if !is_repeatable {
            return answered.await;
        }
        // If the leader is replaced, a retry determines the outcome.
        let answer = self.unless_replaced(&target, followed, answered).await;
        answer.unwrap_or(Err(AttemptError::Unknown))
    }

    /// Waits for the `reply` of `target`. Returns `None` once another node leads, because a deposed
    /// leader may be partitioned and never reply.
    pub(super) async fn unless_replaced<T>(
        &self,
        target: &NodeName,
        followed: Option<NodeName>,
        reply: Pin<&mut impl Future<Output = T>>,
    ) -> Option<T> {
        tokio::select! {
            biased;
            reply = reply => Some(reply),
            () = self.leader_replaced(target, followed) => None,
        }
    }

    /// Waits until this member follows a leader other than `target` and `followed`, its leader when
    /// the request was sent. The two differ if `followed` was stale and another node named
    /// `target`.
    async fn leader_replaced(&self, target: &NodeName, followed: Option<NodeName>) {
        let Some(engine) = self.engine() else { return std::future::pending().await };
        let mut changes = engine.watch_leadership();
        loop {
            let now = changes.leader();
            if now != followed && now.is_some_and(|leader| leader != *target) {
                return;
            }
            if !changes.changed().await {
                return std::future::pending().await;
            }
        }
    }

    fn refused(&self, error: ProposeError, by: &NodeName) -> AttemptError {
        match error {
            ProposeError::NotLeader(leader) => {
                self.set_leader_hint(leader);
                AttemptError::Retryable(self.no_leader())
            }
            ProposeError::NoQuorum => AttemptError::Retryable(self.no_quorum()),
            ProposeError::Refused(refused) => AttemptError::Final(refused.into()),
            ProposeError::Full { waiting, max } => {
                AttemptError::Final(CommandError::Full { waiting, max })
            }
            ProposeError::NoSpace => {
                AttemptError::Retryable(CommandError::NoSpace { node: by.clone() })
            }
            ProposeError::Stopped => AttemptError::Retryable(self.stopped(by)),
            ProposeError::Lost => AttemptError::Unknown,
        }
    }

    /// Waits until the leader admits a low-priority command.
    #[purlin_macros::compiled_once]
    pub(super) async fn wait_for_turn(&self, deadline: Instant) -> Result<(), CommandError> {
        let mut backoff = BACKOFF;
        for attempt in 0.. {
            if self.has_left() {
                return Err(self.left());
            }
            let last = match self.request_turn(attempt, deadline).await {
                Ok(()) => return Ok(()),
                Err(AttemptError::Final(error)) => return Err(error),
                Err(AttemptError::Retryable(error)) => error,
                // Only a turn was requested, so the command itself is not done.
                Err(AttemptError::Unknown) => self.no_leader(),
            };
            if !self.pause_before(&mut backoff, deadline).await {
                return Err(last);
            }
        }
        unreachable!("the retry loop exits only by returning")
    }

    async fn request_turn(&self, attempt: usize, deadline: Instant) -> Result<(), AttemptError> {
        let Some((target, followed)) = self.find(attempt, deadline).await else {
            return Err(AttemptError::Retryable(self.no_leader()));
        };
        match self.engine() {
            Some(engine) if target == self.me => {
                let turn = tokio::time::timeout_at(deadline, engine.wait_for_turn()).await;
                let turn = turn.map_err(|_late| AttemptError::Retryable(self.no_quorum()))?;
                turn.map_err(|error| self.refused(error, &target))
            }
            _ => {
                let turn = pin!(self.forward(0, TURN, &target, &[], deadline));
                let turn = self.unless_replaced(&target, followed, turn).await;
                turn.ok_or(AttemptError::Unknown)?.map(drop)
            }
        }
    }

    /// Ends a command that was made with knowledge of the recovery `known`, if the group requires a later one.
    fn check_not_outdated(&self, known: u64, required: u64) -> Result<(), AttemptError> {
        match self.recoveries.of_command(known) >= required {
            true => Ok(()),
            false => Err(AttemptError::Final(self.no_leader())),
        }
    }

    async fn forward(
        &self,
        recovery: u64,
        method: Method<(), ()>,
        to: &NodeName,
        request: &[u8],
        deadline: Instant,
    ) -> Result<(u64, Bytes), AttemptError> {
        let reply = self
            .call_after(self.recoveries.of_command(recovery), method, to, deadline, request)
            .await;
        let forwarded = match reply {
            Ok(reply) => postcard::from_bytes(&reply),
            Err(MemberCallError::Call(error)) if let Some(denial) = Denial::of(&error) => {
                return Err(AttemptError::Final(CommandError::Denied(denial.to_string())));
            }
            Err(MemberCallError::Call(error)) if let Some(required) = refused_for(&error) => {
                self.check_not_outdated(recovery, required)?;
                return Err(AttemptError::Retryable(self.no_leader()));
            }
            Err(error) => {
                self.hint.lock().take();
                return Err(match error.outcome() {
                    Outcome::NotDone => AttemptError::Retryable(self.no_leader()),
                    Outcome::Unknown => AttemptError::Unknown,
                });
            }
        };
        let error = match forwarded {
            Ok(ProposeReply::Done(index, answer)) => {
                if self.engine.read().is_none() {
                    *self.hint.lock() = Some(to.clone());
                }
                return Ok((index, answer.into()));
            }
            Ok(ProposeReply::NotLeader(leader)) => ProposeError::NotLeader(leader),
            Ok(ProposeReply::NoQuorum) => {
                // The target may be a deposed leader, so ask other nodes next.
                self.set_leader_hint(None);
                ProposeError::NoQuorum
            }
            Ok(ProposeReply::Refused(refused)) => match minicbor::decode::<Refused>(&refused) {
                Ok(refused) => ProposeError::Refused(refused),
                Err(_) => return Err(AttemptError::Unknown),
            },
            Ok(ProposeReply::Full(waiting, max)) => ProposeError::Full {
                waiting: usize::try_from(waiting).unwrap_or(usize::MAX),
                max: usize::try_from(max).unwrap_or(usize::MAX),
            },
            Ok(ProposeReply::NoSpace) => ProposeError::NoSpace,
            Ok(ProposeReply::Stopped) => {
                // A stopped leader never names its successor.
                self.set_leader_hint(None);
                ProposeError::Stopped
            }
            Ok(ProposeReply::Lost) | Err(_) => return Err(AttemptError::Unknown),
        };
        Err(self.refused(error, to))
    }

    /// Submits a command in this node's session, so that retries apply it only once.
    pub(crate) async fn submit_once(
        &self,
        recovery: u64,
        build: impl Fn(Option<Slot>) -> Bytes,
        deadline: Instant,
    ) -> Result<(u64, Response), CommandError> {
        loop {
            let slot = self.slot(deadline).await?;
            let used = SlotGuard { group_state: self, slot };
            let result = self.submit_after(recovery, &build(Some(slot)), deadline, true).await;
            match result {
                // The idle session expired and the command was not done. See `submit`.
                Ok((_, Response::NoSession)) => {
                    self.forget(slot.session);
                    drop(used);
                    if Instant::now() >= deadline {
                        return Err(CommandError::Unknown);
                    }
                }
                result => return result,
            }
        }
    }

    /// Makes the next command open a new session. A session's id is an index of the log, so a recovery may
    /// give it to another node.
    pub(crate) fn forget_session(&self) {
        *self.slots.lock() = None;
    }

    fn forget(&self, session: u64) {
        let mut slots = self.slots.lock();
        if slots.as_ref().is_some_and(|(_, slots)| slots.session() == session) {
            *slots = None;
        }
    }

    /// Returns this node's session, unless this node has learned of a recovery since it was opened.
    fn current_session(&self) -> MutexGuard<'_, Option<(u64, ClientSession)>> {
        let mut session = self.slots.lock();
        session.take_if(|(recovery, _)| *recovery < self.recoveries.last());
        session
    }

    /// Allocates a sequence number in this node's session.
    async fn slot(&self, deadline: Instant) -> Result<Slot, CommandError> {
        loop {
            let freed = self.freed.notified();
            let taken = self.current_session().as_mut().map(|(_, slots)| slots.take());
            match taken {
                Some(Some(slot)) => return Ok(slot),
                Some(None) => {}
                None => {
                    self.open_session(deadline).await?;
                    continue;
                }
            }
            if tokio::time::timeout_at(deadline, freed).await.is_err() {
                let max = usize::try_from(crate::hosted::WINDOW).unwrap_or(usize::MAX);
                return Err(CommandError::Full { waiting: max, max });
            }
        }
    }

    #[purlin_macros::compiled_once]
    async fn open_session(&self, deadline: Instant) -> Result<(), CommandError> {
        // One caller opens the session for all. Its deadline may be later, so bound the wait.
        let alone = tokio::time::timeout_at(deadline, self.session.lock()).await;
        let Ok(_guard) = alone else { return Err(self.no_leader()) };
        if self.slots.lock().is_some() {
            return Ok(());
        }
        let ttl_ms = u64::try_from(SESSION_TTL.as_millis()).unwrap_or(u64::MAX);
        let (request, recovery) = (Request::Open { ttl_ms }.encode(), self.recoveries.last());
        // Safe to retry: a duplicate session expires on its own.
        match self.submit_after(recovery, &request, deadline, true).await {
            Ok((_, Response::Opened { session })) => {
                *self.slots.lock() = Some((recovery, ClientSession::new(session)));
                Ok(())
            }
            Ok((_, Response::SessionsFull { limit })) => Err(CommandError::SessionsFull(limit)),
            Ok((_, other)) => Err(CommandError::ReplyLost(format!(
                "unexpected response to opening a session: {other:?}"
            ))),
            // The caller tries again, because the command itself may know of the recovery.
            Err(_) if recovery < self.recoveries.last() && Instant::now() < deadline => Ok(()),
            // The command itself was not sent.
            Err(CommandError::Unknown) => Err(self.no_leader()),
            Err(error) => Err(error),
        }
    }
}

/// Decodes a machine's reply. `is_retry` is set if an earlier attempt may have been applied.
fn decoded((index, answer): (u64, Bytes), is_retry: bool) -> Result<(u64, Response), CommandError> {
    match Response::decode(&answer) {
        // The session expired after that attempt.
        Ok(Response::NoSession) if is_retry => Err(CommandError::Unknown),
        Ok(answer) => Ok((index, answer)),
        Err(why) => Err(CommandError::ReplyLost(why)),
    }
}

/// Interprets the reply to a resume request.
fn resumed(answer: Response) -> Result<(), CommandError> {
    match answer {
        Response::Noted => Ok(()),
        // The machine panicked again while handling the resume.
        Response::Poisoned { index, why } => Err(CommandError::Halted { index, why }),
        other => {
            Err(CommandError::ReplyLost(format!("unexpected response to a resume: {other:?}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resume_fails_if_the_machine_panics_again() {
        assert_eq!(resumed(Response::Noted), Ok(()));
        let again = Response::Poisoned { index: 7, why: "again".to_owned() };
        let halted = CommandError::Halted { index: 7, why: "again".to_owned() };
        assert_eq!(resumed(again), Err(halted));
    }
}
