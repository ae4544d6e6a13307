//! Reads and remote queries: obtains the read index and finds a member to answer.

use std::pin::pin;
use std::time::Duration;

use purlin_cluster::Phase;
use purlin_core::NodeName;
use purlin_core::postcard;
use purlin_net::rpc::Method;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{BACKOFF, GroupState, commands::ATTEMPT_MAX};
use crate::{
    engine::{Engine, ReadError as EngineReadError},
    error::ReadError,
};

/// Asks the leader for the index that a linearizable read must see.
pub(crate) const READ_INDEX: Method<(), ()> = Method::internal("raft.read_index");

/// Queries from nodes that have no replica of the machine.
pub(crate) const QUERY: Method<(), ()> = Method::internal("raft.question");

/// How long a member holds a long poll that has nothing new to report.
pub(super) const LONG_POLL_MAX: Duration = Duration::from_secs(10);

/// How often a node with waiting readers checks that it is still a member.
/// `MEMBERSHIP_CHECK_TIMEOUT` is the timeout of that check.
const MEMBERSHIP_CHECK_INTERVAL: Duration = Duration::from_secs(5);

const MEMBERSHIP_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a waiting reader checks that the group still runs on this node.
const STOP_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The reply to a read index request.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ReadIndexReply {
    At(u64),
    NotLeader(Option<NodeName>),
    NoQuorum,
    Stopped,
}

impl From<Result<u64, EngineReadError>> for ReadIndexReply {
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
pub(crate) enum QueryMode {
    /// Immediately and linearizably, on the leader after it confirms its leadership.
    Linearizable,
    /// On a change or after [`LONG_POLL_MAX`], on any member that has applied this index.
    LongPoll(u64),
}

impl QueryMode {
    /// Answers a query on this member.
    pub(crate) async fn answer(self, engine: &Engine, query: &[u8]) -> QueryResponse {
        let (least, ends) = match self {
            Self::Linearizable => match engine.read_index().await {
                Ok(index) => (index, Instant::now()),
                Err(EngineReadError::NotLeader(leader)) => return QueryResponse::NotLeader(leader),
                Err(EngineReadError::NoQuorum) => return QueryResponse::NoQuorum,
                Err(EngineReadError::Stopped) => return QueryResponse::Stopped,
            },
            Self::LongPoll(behind) => (behind, Instant::now() + LONG_POLL_MAX),
        };
        let applied = engine.applied();
        if tokio::time::timeout_at(ends, applied.reached(least)).await.is_err() {
            // This member lags too far, so the caller should try another.
            return QueryResponse::NotLeader(None);
        }
        loop {
            let Ok((index, reply)) = engine.query(query).await else {
                return QueryResponse::Stopped;
            };
            match reply {
                None => return QueryResponse::Unsupported,
                Some(reply) if reply.is_news || Instant::now() >= ends => {
                    return QueryResponse::At(index, reply.answer);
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
pub(crate) enum QueryResponse {
    /// The applied index and the machine's encoded answer.
    At(u64, Vec<u8>),
    NotLeader(Option<NodeName>),
    NoQuorum,
    Stopped,
    Unsupported,
}

impl GroupState {
    /// Whether the group has a leader that a majority follows.
    pub(crate) async fn has_quorum(&self, deadline: Instant) -> bool {
        self.read_index(deadline).await.is_ok()
    }

    /// As [`GroupState::has_quorum`], but concurrent callers share one check.
    #[purlin_macros::compiled_once]
    pub(crate) async fn check_majority(&self, within: Duration) -> bool {
        let called_at = Instant::now();
        let deadline = called_at + within;
        let Ok(mut last) = tokio::time::timeout_at(deadline, self.majority_check.lock()).await
        else {
            return false;
        };
        // A failure is not shared, because the other caller may have had less time.
        if last.is_some_and(|(ended_at, is_confirmed)| is_confirmed && ended_at > called_at) {
            return true;
        }
        let is_confirmed = self.has_quorum(deadline).await;
        *last = Some((Instant::now(), is_confirmed));
        is_confirmed
    }

    /// The index that a linearizable read must see, asked of the leader.
    #[purlin_macros::compiled_once]
    async fn read_index(&self, deadline: Instant) -> Result<u64, ReadError> {
        let mut backoff = BACKOFF;
        for attempt in 0.. {
            if self.has_ended() {
                return Err(self.not_member());
            }
            if self.has_left() {
                return Err(self.left_error());
            }
            let last = match self.index_attempt(attempt, deadline).await {
                Ok(index) => return Ok(index),
                Err(error) => error,
            };
            if !self.pause_before(&mut backoff, deadline).await {
                return Err(last);
            }
        }
        unreachable!("the retry loop exits only by returning")
    }

    async fn index_attempt(&self, attempt: usize, deadline: Instant) -> Result<u64, ReadError> {
        let group = || self.name.clone();
        let no_leader = || ReadError::NoLeader { group: group() };
        let target = self.find(attempt, deadline).await;
        let Some((target, followed)) = target else { return Err(no_leader()) };
        let ends = deadline.min(Instant::now() + ATTEMPT_MAX);
        let requested = async {
            match self.engine() {
                Some(engine) if target == self.me => {
                    match tokio::time::timeout_at(ends, engine.read_index()).await {
                        Ok(result) => Ok(result.into()),
                        Err(_) => Ok(ReadIndexReply::NoQuorum),
                    }
                }
                _ => match self.call(READ_INDEX, &target, ends, &[]).await {
                    Ok(reply) => self.decode_index_reply(&reply).ok_or_else(no_leader),
                    Err(_) => {
                        self.hint.lock().take();
                        Err(no_leader())
                    }
                },
            }
        };
        let indexed = self.unless_replaced(&target, followed, pin!(requested)).await;
        match indexed.ok_or_else(no_leader)?? {
            ReadIndexReply::At(index) => Ok(index),
            ReadIndexReply::NotLeader(leader) => {
                self.set_leader_hint(leader);
                Err(no_leader())
            }
            ReadIndexReply::NoQuorum => {
                // The target may be a deposed leader, so ask other nodes next.
                self.set_leader_hint(None);
                Err(ReadError::NoQuorum { group: group() })
            }
            ReadIndexReply::Stopped => {
                self.hint.lock().take_if(|hint| *hint == target);
                Err(ReadError::Stopped { group: group(), node: target })
            }
        }
    }

    /// Runs a query on a member. Returns the applied index and the answer.
    #[purlin_macros::compiled_once]
    pub(super) async fn query(
        &self,
        mode: QueryMode,
        query: &[u8],
        deadline: Instant,
    ) -> Result<(u64, Vec<u8>), ReadError> {
        let mut backoff = BACKOFF;
        for attempt in 0.. {
            if self.has_ended() {
                return Err(self.not_member());
            }
            if self.has_left() {
                return Err(self.left_error());
            }
            let last = match self.query_once(mode, query, attempt, deadline).await {
                Ok(answer) => return Ok(answer),
                Err(error @ ReadError::NotMember { .. }) => return Err(error),
                Err(error) => error,
            };
            if !self.pause_before(&mut backoff, deadline).await {
                return Err(last);
            }
        }
        unreachable!("the retry loop exits only by returning")
    }

    /// Runs a linearizable query on this member, or on the leader if this node cannot answer it.
    #[purlin_macros::compiled_once]
    pub(super) async fn read(
        &self,
        query: &[u8],
        deadline: Instant,
    ) -> Result<(u64, Vec<u8>), ReadError> {
        if self.readable().is_some() {
            match self.read_here(query, deadline).await {
                Err(ReadError::NotMember { .. } | ReadError::Stopped { .. }) => {}
                read => return read,
            }
        }
        self.query(QueryMode::Linearizable, query, deadline).await
    }

    /// Returns the engine, unless it has stopped or its file is closed, as on a full disk.
    fn readable(&self) -> Option<Engine> {
        self.member()
            .ok()
            .filter(|engine| engine.rows_fault().is_none() && !self.needs_other_member())
    }

    pub(super) fn needs_other_member(&self) -> bool {
        let has_stopped = self.engine.read().as_ref().is_some_and(Engine::has_stopped);
        has_stopped && !*self.shut_down.borrow() && !self.is_only_voter()
    }

    /// Waits until this member has applied entry `index`. A stopped one counts as no member.
    #[purlin_macros::compiled_once]
    pub(super) async fn reached_while_running(&self, index: u64) -> Result<(), ReadError> {
        // Polled, because a second subscription for each waiting reader would cost more.
        let stopped = async {
            while !self.needs_other_member() {
                tokio::time::sleep(STOP_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            reached = self.reached_as_member(index) => reached,
            () = stopped => Err(self.not_member()),
        }
    }

    async fn read_here(
        &self,
        query: &[u8],
        deadline: Instant,
    ) -> Result<(u64, Vec<u8>), ReadError> {
        let least = self.caught_up(deadline).await?;
        let engine = self.member()?;
        let answered = tokio::time::timeout_at(deadline, engine.query(query)).await;
        match answered.map_err(|_busy| self.behind(least))? {
            // The group was reopened meanwhile, and is replaying its log.
            Ok((index, _)) if index < least => Err(self.engine_error(EngineReadError::Stopped)),
            Ok((index, Some(reply))) => Ok((index, reply.answer)),
            Ok((_, None)) => Err(self.not_member()),
            Err(error) => Err(self.engine_error(error)),
        }
    }

    async fn query_once(
        &self,
        mode: QueryMode,
        query: &[u8],
        attempt: usize,
        deadline: Instant,
    ) -> Result<(u64, Vec<u8>), ReadError> {
        let group = || self.name.clone();
        let no_leader = || ReadError::NoLeader { group: group() };
        let held = match mode {
            QueryMode::Linearizable => Duration::ZERO,
            QueryMode::LongPoll(_) => LONG_POLL_MAX,
        };
        let ends = deadline.min(Instant::now() + held + ATTEMPT_MAX);
        // A member answers a long poll from its own state, so it needs no leader.
        let readable = self.readable();
        let (target, followed) = match mode {
            QueryMode::LongPoll(_) if readable.is_some() => (self.me.clone(), None),
            _ => self.find(attempt, deadline).await.ok_or_else(no_leader)?,
        };
        let here = match mode {
            QueryMode::Linearizable => self.engine().filter(|_| target == self.me),
            QueryMode::LongPoll(_) => readable,
        };
        let answered = match here {
            Some(engine) => {
                let answer = self.answer(&engine, mode, query);
                tokio::time::timeout_at(ends, answer).await.unwrap_or(QueryResponse::NoQuorum)
            }
            None => {
                let mut body = postcard::to_vec(&mode).expect("encoding to memory");
                body.extend_from_slice(query);
                let answer = pin!(self.call(QUERY, &target, ends, &body));
                let answer = self.unless_replaced(&target, followed, answer).await;
                let answer = answer.ok_or_else(no_leader)?.ok();
                let answer = answer.and_then(|answer| postcard::from_bytes(&answer).ok());
                answer.ok_or_else(|| {
                    self.hint.lock().take();
                    no_leader()
                })?
            }
        };
        match answered {
            QueryResponse::At(index, answer) => {
                if self.engine().is_none_or(|engine| engine.has_stopped()) {
                    self.set_leader_hint(Some(target));
                }
                Ok((index, answer))
            }
            QueryResponse::NotLeader(leader) => {
                self.set_leader_hint(leader);
                Err(no_leader())
            }
            QueryResponse::NoQuorum => {
                // The target may be on the minority side of a partition.
                self.hint.lock().take();
                Err(ReadError::NoQuorum { group: group() })
            }
            QueryResponse::Stopped => {
                self.hint.lock().take();
                Err(ReadError::Stopped { group: group(), node: target })
            }
            QueryResponse::Unsupported => {
                Err(ReadError::NotMember { group: group(), node: self.me.clone() })
            }
        }
    }

    /// Answers another node's query. Redirects a long poll once a drain would wait for it, or while this
    /// member is cut off: the other node may reach the majority.
    pub(crate) async fn answer_remote(
        &self,
        engine: &Engine,
        mode: QueryMode,
        query: &[u8],
    ) -> QueryResponse {
        if self.needs_other_member() {
            return QueryResponse::Stopped;
        }
        let mut drain = self.rpc.cluster().drain_progress();
        let finishing = async { drop(drain.wait_for(|now| now.phase >= Phase::Finishing).await) };
        let cut_off = async {
            tokio::time::sleep(STOP_CHECK_INTERVAL).await;
            while !engine.is_cut_off() {
                tokio::time::sleep(STOP_CHECK_INTERVAL).await;
            }
        };
        let is_long_poll = matches!(mode, QueryMode::LongPoll(_));
        tokio::select! {
            biased;
            answered = self.answer(engine, mode, query) => answered,
            () = finishing, if is_long_poll => QueryResponse::NotLeader(None),
            () = cut_off, if is_long_poll => QueryResponse::NoQuorum,
        }
    }

    /// Answers a query on this member, or redirects the caller if this node is no longer a member.
    async fn answer(&self, engine: &Engine, mode: QueryMode, query: &[u8]) -> QueryResponse {
        tokio::select! {
            biased;
            _ = self.membership_ended() => QueryResponse::NotLeader(None),
            answered = mode.answer(engine, query) => answered,
        }
    }

    /// Waits until this node has left the cluster or is not a member of the group. A removed member
    /// is not notified, so this polls the leader.
    #[purlin_macros::compiled_once]
    pub(super) async fn membership_ended(&self) -> ReadError {
        let mut views = self.rpc.cluster().watch();
        let leaves = async {
            while !self.has_left() {
                views.changed().await;
            }
            self.left_error()
        };
        tokio::select! {
            biased;
            left_error = leaves => left_error,
            removed = self.removed() => removed,
        }
    }

    async fn removed(&self) -> ReadError {
        loop {
            let engine = match self.member() {
                Ok(engine) => engine,
                Err(not_member) => return not_member,
            };
            tokio::time::sleep(MEMBERSHIP_CHECK_INTERVAL).await;
            // A quiet group needs no polling, because its leader tracks its quiet followers.
            if !engine.is_quiet() && self.is_membership_check_due() {
                drop(self.read_index(Instant::now() + MEMBERSHIP_CHECK_TIMEOUT).await);
            }
        }
    }

    /// Whether a membership check is due. All waiting readers share one check.
    fn is_membership_check_due(&self) -> bool {
        let mut membership_checked_at = self.membership_checked_at.lock();
        let is_time =
            membership_checked_at.is_none_or(|at| at.elapsed() >= MEMBERSHIP_CHECK_INTERVAL);
        if is_time {
            *membership_checked_at = Some(Instant::now());
        }
        is_time
    }

    /// Returns the engine, or an error if this node is not a member.
    pub(crate) fn member(&self) -> Result<Engine, ReadError> {
        self.engine().filter(|engine| !engine.is_removed()).ok_or_else(|| self.not_member())
    }

    fn left_error(&self) -> ReadError {
        ReadError::Left { group: self.name.clone(), node: self.me.clone() }
    }

    fn not_member(&self) -> ReadError {
        ReadError::NotMember { group: self.name.clone(), node: self.me.clone() }
    }

    /// Waits until this member has applied the read index, and returns it. Records when the index
    /// was requested, for bounded reads.
    pub(crate) async fn caught_up(&self, deadline: Instant) -> Result<u64, ReadError> {
        self.member()?;
        let requested = self.rpc.clock().continuous();
        let index = self.read_index(deadline).await?;
        let reached = async {
            match self.member()?.applied().index() >= index {
                true => self.reached(index).await,
                // A node that leaves meanwhile receives no more entries.
                false => Box::pin(self.reached_as_member(index)).await,
            }
        };
        tokio::time::timeout_at(deadline, reached).await.map_err(|_late| self.behind(index))??;
        let mut bounded = self.bounded.lock();
        if bounded.is_none_or(|(at, _)| at < requested) {
            *bounded = Some((requested, index));
        }
        Ok(index)
    }

    /// Reads the local state once the machine is not busy. Looks up the engine again, because the
    /// group may have been reopened while the caller waited.
    pub(super) async fn read_local_by<R>(
        &self,
        deadline: Instant,
        read: impl FnOnce(&dyn crate::ErasedMachine) -> R,
    ) -> Result<(u64, R), ReadError> {
        let engine = self.member()?;
        let seen = tokio::time::timeout_at(deadline, engine.read_local_async(read)).await;
        seen.map_err(|_busy| self.behind(engine.applied().index() + 1))
    }

    pub(super) fn behind(&self, index: u64) -> ReadError {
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
