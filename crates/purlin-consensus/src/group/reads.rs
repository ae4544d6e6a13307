//! Reads and remote queries: obtains the read index and finds a member to answer.

use std::time::Duration;

use purlin_core::NodeName;
use purlin_net::rpc::Method;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{PAUSE, Shell, commands::ATTEMPT_MAX};
use crate::{
    engine::{Engine, ReadError as EngineReadError},
    error::ReadError,
};

/// Asks the leader for the index that a linearizable read must see.
pub(crate) const READ_INDEX: Method<(), ()> = Method::new("raft.read_index");

/// Queries from nodes that have no replica of the machine.
pub(crate) const QUESTION: Method<(), ()> = Method::new("raft.question");

/// How long a member holds a long poll that has nothing new to report.
pub(super) const HELD_MAX: Duration = Duration::from_secs(10);

/// How often a node with waiting readers checks that it is still a member. `LOOK_WITHIN` is the
/// timeout of that check.
const LOOK_EVERY: Duration = Duration::from_secs(5);

const LOOK_WITHIN: Duration = Duration::from_secs(1);

/// The reply to a read index request.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Indexed {
    At(u64),
    NotLeader(Option<NodeName>),
    NoQuorum,
    Stopped,
}

impl From<Result<u64, EngineReadError>> for Indexed {
    fn from(result: Result<u64, EngineReadError>) -> Self {
        match result {
            Ok(index) => Self::At(index),
            Err(EngineReadError::NotLeader(leader)) => Self::NotLeader(leader),
            Err(EngineReadError::NoQuorum) => Self::NoQuorum,
            Err(EngineReadError::Stopped) => Self::Stopped,
        }
    }
}

/// When to answer a query.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum When {
    /// Immediately and linearizably, on the leader after it confirms its leadership.
    Now,
    /// On a change or after [`HELD_MAX`], on any member that has applied this index.
    News(u64),
}

impl When {
    /// Answers a query on this member.
    pub(crate) async fn answer(self, engine: &Engine, question: &[u8]) -> Answered {
        let (least, ends) = match self {
            Self::Now => match engine.read_index().await {
                Ok(index) => (index, Instant::now()),
                Err(EngineReadError::NotLeader(leader)) => return Answered::NotLeader(leader),
                Err(EngineReadError::NoQuorum) => return Answered::NoQuorum,
                Err(EngineReadError::Stopped) => return Answered::Stopped,
            },
            Self::News(behind) => (behind, Instant::now() + HELD_MAX),
        };
        let applied = engine.applied();
        if tokio::time::timeout_at(ends, applied.reached(least)).await.is_err() {
            // This member lags too far, so the caller should try another.
            return Answered::NotLeader(None);
        }
        loop {
            let (index, told) = engine.look_here(|machine| machine.tell(question)).await;
            match told {
                None => return Answered::NotUnderstood,
                Some(told) if told.is_news || Instant::now() >= ends => {
                    return Answered::At(index, told.answer);
                }
                Some(_) => {}
            }
            let next = applied.reached(index.saturating_add(1));
            // On timeout, run the query once more so that the caller learns how far it has scanned.
            tokio::time::timeout_at(ends, next).await.ok();
        }
    }
}

/// The reply to a query.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Answered {
    /// The applied index and the machine's encoded answer.
    At(u64, Vec<u8>),
    NotLeader(Option<NodeName>),
    NoQuorum,
    Stopped,
    NotUnderstood,
}

impl Shell {
    /// Whether the group has a leader that a majority follows.
    pub(crate) async fn answers(&self, deadline: Instant) -> bool {
        self.read_index(deadline).await.is_ok()
    }

    /// The index that a linearizable read must see, asked of the leader.
    async fn read_index(&self, deadline: Instant) -> Result<u64, ReadError> {
        let mut pause = PAUSE.0;
        for attempt in 0.. {
            if self.is_over() {
                return Err(self.not_member());
            }
            if self.has_left() {
                return Err(self.gone());
            }
            let last = match self.index_attempt(attempt, deadline).await {
                Ok(index) => return Ok(index),
                Err(error) => error,
            };
            if !self.pause_before(&mut pause, deadline).await {
                return Err(last);
            }
        }
        unreachable!("the loop above has no end but by return")
    }

    async fn index_attempt(&self, attempt: usize, deadline: Instant) -> Result<u64, ReadError> {
        let group = || self.name.clone();
        let no_leader = || ReadError::NoLeader { group: group() };
        let target = self.find(attempt, deadline).await;
        let Some((target, followed)) = target else { return Err(no_leader()) };
        let ends = deadline.min(Instant::now() + ATTEMPT_MAX);
        let asked = async {
            match self.engine() {
                Some(engine) if target == self.me => {
                    match tokio::time::timeout_at(ends, engine.read_index()).await {
                        Ok(result) => Ok(result.into()),
                        Err(_) => Ok(Indexed::NoQuorum),
                    }
                }
                _ => match self.ask(READ_INDEX, &target, ends, &[]).await {
                    Ok(reply) => self.indexed(&reply).ok_or_else(no_leader),
                    Err(_) => {
                        self.hint.lock().take();
                        Err(no_leader())
                    }
                },
            }
        };
        let indexed = tokio::select! {
            biased;
            indexed = asked => indexed?,
            // A deposed leader may be partitioned and never reply.
            () = self.somebody_else_leads(&target, followed) => return Err(no_leader()),
        };
        match indexed {
            Indexed::At(index) => Ok(index),
            Indexed::NotLeader(leader) => {
                self.named(leader);
                Err(no_leader())
            }
            Indexed::NoQuorum => {
                // The target may be a deposed leader, so ask other nodes next.
                self.named(None);
                Err(ReadError::NoQuorum { group: group() })
            }
            Indexed::Stopped => Err(ReadError::Stopped { group: group(), node: target }),
        }
    }

    /// Runs a query on a member. Returns the applied index and the answer.
    pub(super) async fn question(
        &self,
        when: When,
        question: &[u8],
        deadline: Instant,
    ) -> Result<(u64, Vec<u8>), ReadError> {
        let mut pause = PAUSE.0;
        for attempt in 0.. {
            if self.is_over() {
                return Err(self.not_member());
            }
            if self.has_left() {
                return Err(self.gone());
            }
            let last = match self.question_once(when, question, attempt, deadline).await {
                Ok(answer) => return Ok(answer),
                Err(error @ ReadError::NotMember { .. }) => return Err(error),
                Err(error) => error,
            };
            if !self.pause_before(&mut pause, deadline).await {
                return Err(last);
            }
        }
        unreachable!("the loop above has no end but by return")
    }

    async fn question_once(
        &self,
        when: When,
        question: &[u8],
        attempt: usize,
        deadline: Instant,
    ) -> Result<(u64, Vec<u8>), ReadError> {
        let group = || self.name.clone();
        let no_leader = || ReadError::NoLeader { group: group() };
        let held = match when {
            When::Now => Duration::ZERO,
            When::News(_) => HELD_MAX,
        };
        let ends = deadline.min(Instant::now() + held + ATTEMPT_MAX);
        let Some(target) = self.target(attempt, deadline).await else { return Err(no_leader()) };
        let here = match when {
            When::Now => self.engine().filter(|_| target == self.me),
            When::News(_) => self.member().ok(),
        };
        let answered = match here {
            Some(engine) => {
                let answer = self.answer(&engine, when, question);
                tokio::time::timeout_at(ends, answer).await.unwrap_or(Answered::NoQuorum)
            }
            None => {
                let mut body = postcard::to_stdvec(&when).expect("encoding to memory");
                body.extend_from_slice(question);
                let answer = self.ask(QUESTION, &target, ends, &body).await;
                let answer = answer.ok().and_then(|answer| postcard::from_bytes(&answer).ok());
                answer.ok_or_else(|| {
                    self.hint.lock().take();
                    no_leader()
                })?
            }
        };
        match answered {
            Answered::At(index, answer) => {
                if self.engine.read().is_none() {
                    self.named(Some(target));
                }
                Ok((index, answer))
            }
            Answered::NotLeader(leader) => {
                self.named(leader);
                Err(no_leader())
            }
            Answered::NoQuorum => {
                // The target may be on the minority side of a partition.
                self.hint.lock().take();
                Err(ReadError::NoQuorum { group: group() })
            }
            Answered::Stopped => {
                self.hint.lock().take();
                Err(ReadError::Stopped { group: group(), node: target })
            }
            Answered::NotUnderstood => {
                Err(ReadError::NotMember { group: group(), node: self.me.clone() })
            }
        }
    }

    /// Answers a query on this member, or redirects the caller if this node is no longer a member.
    pub(crate) async fn answer(&self, engine: &Engine, when: When, question: &[u8]) -> Answered {
        tokio::select! {
            biased;
            _ = self.left_out() => Answered::NotLeader(None),
            answered = when.answer(engine, question) => answered,
        }
    }

    /// Waits until this node has left the cluster or is not a member of the group. A removed member
    /// is not notified, so this polls the leader.
    pub(super) async fn left_out(&self) -> ReadError {
        let mut views = self.rpc.cluster().watch();
        let leaves = async {
            while !self.has_left() {
                views.changed().await;
            }
            self.gone()
        };
        tokio::select! {
            biased;
            gone = leaves => gone,
            removed = self.removed() => removed,
        }
    }

    async fn removed(&self) -> ReadError {
        loop {
            let engine = match self.member() {
                Ok(engine) => engine,
                Err(not_member) => return not_member,
            };
            tokio::time::sleep(LOOK_EVERY).await;
            // A quiet group needs no polling, because its leader tracks its quiet followers.
            if !engine.is_quiet() && self.is_to_look() {
                drop(self.read_index(Instant::now() + LOOK_WITHIN).await);
            }
        }
    }

    /// Whether a membership check is due. All waiting readers share one check.
    fn is_to_look(&self) -> bool {
        let mut looked = self.looked.lock();
        let is_time = looked.is_none_or(|at| at.elapsed() >= LOOK_EVERY);
        if is_time {
            *looked = Some(Instant::now());
        }
        is_time
    }

    /// Returns the engine, or an error if this node is not a member.
    pub(crate) fn member(&self) -> Result<Engine, ReadError> {
        self.engine().filter(|engine| !engine.is_outside()).ok_or_else(|| self.not_member())
    }

    fn gone(&self) -> ReadError {
        ReadError::Left { group: self.name.clone(), node: self.me.clone() }
    }

    fn not_member(&self) -> ReadError {
        ReadError::NotMember { group: self.name.clone(), node: self.me.clone() }
    }

    /// Waits until this member has applied the read index, and returns it. Records when the index
    /// was requested, for bounded reads.
    pub(super) async fn caught_up(&self, deadline: Instant) -> Result<u64, ReadError> {
        self.member()?;
        let asked = self.rpc.clock().continuous();
        let index = self.read_index(deadline).await?;
        let reached = self.reached(index);
        tokio::time::timeout_at(deadline, reached).await.map_err(|_late| self.behind(index))??;
        let mut bounded = self.bounded.lock();
        if bounded.is_none_or(|(at, _)| at < asked) {
            *bounded = Some((asked, index));
        }
        Ok(index)
    }

    /// Reads the local state once the machine is not busy. Looks up the engine again, because the
    /// group may have been reopened while the caller waited.
    pub(super) async fn look<R>(
        &self,
        deadline: Instant,
        read: impl FnOnce(&dyn crate::Erased) -> R,
    ) -> Result<(u64, R), ReadError> {
        let engine = self.member()?;
        let seen = tokio::time::timeout_at(deadline, engine.look_here(read)).await;
        seen.map_err(|_busy| self.behind(engine.applied().index() + 1))
    }

    fn behind(&self, index: u64) -> ReadError {
        ReadError::Behind { group: self.name.clone(), node: self.me.clone(), index }
    }

    pub(super) fn engine_error(&self, error: EngineReadError) -> ReadError {
        let group = self.name.clone();
        match error {
            EngineReadError::NotLeader(leader) => ReadError::NotLeader { group, leader },
            EngineReadError::NoQuorum => ReadError::NoQuorum { group },
            EngineReadError::Stopped => ReadError::Stopped { group, node: self.me.clone() },
        }
    }
}
