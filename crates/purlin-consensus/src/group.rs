//! The user's handle to a group. A command is done, not done or unknown, and a read carries its
//! consistency guarantee in its type.
//!
//! Any node may use a group, member or not. Each attempt sends a command to the leader at most
//! once. An attempt that was not done is retried until the deadline. An attempt with an unknown
//! outcome is retried only if the command has a session sequence number, by which the machine
//! deduplicates it.
//!
//! - this file: [`Group`] and its type-erased implementation
//! - `commands`, `reads`: routing and retries; `peers`: leader discovery; `status`: status reports
//! - `recoveries`: refuses requests that were made before a recovery

mod commands;
mod peers;
mod reads;
mod recoveries;
mod status;

use std::{
    collections::{BTreeSet, VecDeque},
    fmt,
    marker::PhantomData,
    ops::Deref,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, AtomicUsize},
    },
    time::Duration,
};

use parking_lot::{Mutex, RwLock};
use purlin_cluster::{MembersRpc, Selector};
use purlin_core::{Clock, NodeName, Outcome, watch};
use purlin_ring::Bucket;
use purlin_store::shared::LogHealth;
use tokio::{sync::Notify, time::Instant};
use tracing::{Instrument as _, Span, field::Empty};

use crate::{
    engine::Engine,
    error::{CommandError, ReadError},
    hosted::{ClientSession, Hosted, Response},
    machine::Machine,
    node::Registrar,
};

pub use crate::engine::Role;
use commands::ATTEMPT_MAX;
pub(crate) use commands::{BACKOFF, PROPOSE, ProposeReply, TURN};
pub(crate) use peers::{ELIGIBLE, PROBE_TIMEOUT, SUPPORTED};
use reads::LONG_POLL_MAX;
pub(crate) use reads::{QUERY, QueryMode, READ_INDEX, ReadIndexReply};
pub(crate) use recoveries::Recoveries;
pub use status::{FollowerStatus, GroupStatus};

/// Marker types for read guarantees. A function that takes a `ReadResult<_, Linearizable>` cannot
/// be passed the result of a weaker read.
pub mod guarantee {
    /// The read sees every command acknowledged before it began. A majority confirms this, without
    /// relying on clocks.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum Linearizable {}

    /// As [`Linearizable`], as long as no two members' monotonic clocks differ in rate by more than
    /// a tenth. Answered by the leader alone.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum Leased {}

    /// The state is no older than the age that the reader specified.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum Bounded {}

    /// The member's local state, which may be arbitrarily stale.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum Stale {}
}

use guarantee::{Bounded, Leased, Linearizable, Stale};

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::group::{Done, Seen};

/// The result of a read, with its guarantee in the type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadResult<T, G> {
    /// The value that was read.
    pub value: T,
    /// The index of the last entry applied to the state that was read.
    pub index: u64,
    guarantee: PhantomData<G>,
}

impl<T, G> ReadResult<T, G> {
    fn new((index, value): (u64, T)) -> Self {
        Self { value, index, guarantee: PhantomData }
    }

    /// Returns the value without its guarantee.
    pub fn into_inner(self) -> T {
        self.value
    }
}

impl<T, G> Deref for ReadResult<T, G> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

/// The result of an applied command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Committed<R> {
    /// The machine's reply.
    pub reply: R,
    /// The log index of the attempt that got the reply.
    pub index: u64,
}

/// The type-erased implementation of a group handle.
pub(crate) struct GroupState {
    pub(crate) name: String,
    pub(crate) id: u64,
    pub(crate) me: NodeName,
    /// The voters with which this node opened the group.
    pub(crate) voters: BTreeSet<NodeName>,
    /// The nodes to contact while no leader is known. They start as `voters`.
    pub(crate) contacts: Mutex<BTreeSet<NodeName>>,
    pub(crate) rpc: MembersRpc,
    /// Whether this node's disk has free space.
    pub(crate) disk_space: LogHealth,
    /// The engine, if this node is a member. It is replaced when the group is reopened.
    engine: RwLock<Option<Engine>>,
    /// Whether this node knows that the group has permanently ended.
    ended: watch::Sender<bool>,
    /// Whether this node has stopped all its groups.
    pub(crate) shut_down: watch::Sender<bool>,
    leader_changes: AtomicU64,
    /// The times of the most recent leader changes.
    recent: Mutex<VecDeque<Instant>>,
    /// The last reported leader. Mainly used on nodes without an engine.
    hint: Mutex<Option<NodeName>>,
    /// Round-robin counter that selects the next node to ask for the leader.
    turn: AtomicUsize,
    session: tokio::sync::Mutex<()>,
    /// The session, with the last recovery that was known when it was opened.
    slots: Mutex<Option<(u64, ClientSession)>>,
    /// Notified when a session slot becomes free.
    freed: Notify,
    /// The last read index and when it was requested, on the continuous clock.
    bounded: Mutex<Option<(purlin_core::Instant, u64)>>,
    /// When this node last checked that it is still a member.
    membership_checked_at: Mutex<Option<Instant>>,
    /// When the last [`GroupState::check_majority`] ended, and its result.
    majority_check: tokio::sync::Mutex<Option<(Instant, bool)>>,
    /// Whether the last leader that replied has a member with this node's name.
    pub(crate) is_listed: AtomicBool,
    /// Whether the last leader that confirmed a read could not commit.
    pub(crate) leader_cannot_commit: AtomicBool,
    /// Whether this node's configuration lets it only use the group.
    pub(crate) declines_vote: AtomicBool,
    pub(crate) registrar: Arc<OnceLock<Box<dyn Registrar>>>,
    recoveries: Recoveries,
    unaffected: Mutex<Option<recoveries::Unaffected>>,
}

impl GroupState {
    pub(crate) fn new(
        name: String,
        id: u64,
        recoveries: Recoveries,
        voters: BTreeSet<NodeName>,
        rpc: MembersRpc,
        disk_space: LogHealth,
        engine: Option<Engine>,
    ) -> Self {
        Self {
            name,
            id,
            me: rpc.cluster().node().name.clone(),
            contacts: Mutex::new(voters.clone()),
            voters,
            rpc,
            disk_space,
            engine: RwLock::new(engine),
            ended: watch::Sender::new(false),
            shut_down: watch::Sender::new(false),
            leader_changes: AtomicU64::new(0),
            recent: Mutex::default(),
            hint: Mutex::new(None),
            turn: AtomicUsize::new(0),
            session: tokio::sync::Mutex::new(()),
            slots: Mutex::new(None),
            freed: Notify::new(),
            bounded: Mutex::new(None),
            membership_checked_at: Mutex::new(None),
            majority_check: tokio::sync::Mutex::new(None),
            is_listed: false.into(),
            leader_cannot_commit: false.into(),
            declines_vote: false.into(),
            registrar: Arc::default(),
            recoveries,
            unaffected: Mutex::new(None),
        }
    }

    /// Returns the current engine, if this node is a member.
    pub(crate) fn engine(&self) -> Option<Engine> {
        self.engine.read().clone()
    }

    /// Sets the engine that runs the group on this node.
    pub(crate) fn set_engine(&self, engine: Engine) {
        self.end_exemption();
        *self.engine.write() = Some(engine);
    }

    /// Makes this node a client only. Returns the engine, which the caller must stop.
    pub(crate) fn leave(&self) -> Option<Engine> {
        self.engine.write().take()
    }

    /// Marks the group as permanently ended.
    pub(crate) fn end(&self) {
        self.engine.write().take();
        self.ended.send_replace(true);
    }

    fn has_ended(&self) -> bool {
        *self.ended.borrow()
    }

    /// Whether this node has left the cluster, so that no other member replies to it. Always false
    /// for a sole voter, which accepts commands until it is stopped.
    fn has_left(&self) -> bool {
        self.rpc.cluster().has_left() && !self.is_only_voter()
    }

    fn is_only_voter(&self) -> bool {
        let Some(engine) = self.engine() else { return false };
        let voters = engine.status().voters;
        // A group that is not initialised yet has only its configured voters.
        let voters = if voters.is_empty() { &self.voters } else { &voters };
        voters.iter().eq([&self.me])
    }

    /// Waits until the group has permanently ended.
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    pub(crate) async fn ended(&self) {
        let mut changes = self.ended.subscribe();
        // Cannot fail, because `self` owns the sender.
        drop(changes.wait_for(|ended| *ended).await);
    }

    /// Waits until this member has applied entry `index`, even if the group is reopened meanwhile.
    async fn reached(&self, index: u64) -> Result<(), ReadError> {
        loop {
            let engine = self.member()?;
            tokio::select! {
                biased;
                () = engine.applied().reached(index) => return Ok(()),
                () = engine.ended() => tokio::time::sleep(BACKOFF.max()).await,
            }
        }
    }

    /// As [`GroupState::reached`], for as long as this node is a member.
    async fn reached_as_member(&self, index: u64) -> Result<(), ReadError> {
        tokio::select! {
            biased;
            reached = self.reached(index) => reached,
            not_member = self.membership_ended() => Err(not_member),
        }
    }

    /// Opens the span of one command, which covers all its attempts.
    fn command_span(&self, machine: &'static str) -> Span {
        tracing::debug_span!(
            target: "purlin::span",
            "raft_command",
            otel.kind = "client",
            group = self.name,
            machine,
            index = Empty,
            outcome = Empty,
        )
    }

    fn check_not_restoring(&self) -> Result<(), CommandError> {
        let refusal = self.registrar.get().and_then(|it| it.command_refusal(&self.name));
        refusal.map_or(Ok(()), |why| Err(CommandError::Restoring(why)))
    }

    fn no_leader(&self) -> CommandError {
        CommandError::NoLeader { group: self.name.clone() }
    }

    fn no_quorum(&self) -> CommandError {
        CommandError::NoQuorum { group: self.name.clone() }
    }

    fn left(&self) -> CommandError {
        CommandError::Left { group: self.name.clone(), node: self.me.clone() }
    }

    fn stopped(&self, node: &NodeName) -> CommandError {
        CommandError::Stopped { group: self.name.clone(), node: node.clone() }
    }
}

/// A handle to a group that runs the machine `M`. Cheap to clone. The node owns the group.
///
/// # Guarantees
/// An acknowledged command is on the disks of a majority, and every later linearizable read sees
/// it. This holds while a minority is down, and across restarts. If a majority is down or
/// unreachable, new commands are not done and in-flight commands are unknown. Linearizable and
/// lease reads are then refused within an election timeout, while stale reads continue. A member
/// whose messages are lost in a one-way partition is treated as fully partitioned. Clock jumps have
/// no effect.
pub struct Group<M> {
    group_state: Arc<GroupState>,
    machine: PhantomData<fn() -> M>,
}

impl<M> Clone for Group<M> {
    fn clone(&self) -> Self {
        Self { group_state: Arc::clone(&self.group_state), machine: PhantomData }
    }
}

impl<M> fmt::Debug for Group<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "group {} on {}", self.group_state.name, self.group_state.me)
    }
}

impl<M: Machine> Group<M> {
    pub(crate) fn new(group_state: Arc<GroupState>) -> Self {
        Self { group_state, machine: PhantomData }
    }

    /// Returns the group's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.group_state.name
    }

    /// Returns the group's number, which is derived from its name.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.group_state.id
    }

    /// Returns the name of this node.
    #[must_use]
    pub fn node(&self) -> &NodeName {
        &self.group_state.me
    }

    /// The clock of this node.
    #[must_use]
    pub fn clock(&self) -> &Arc<dyn Clock> {
        self.group_state.rpc.clock()
    }

    /// Whether this node is a member: it has the state, and can read it.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.group_state.member().is_ok()
    }

    /// Returns the last known leader.
    #[must_use]
    pub fn leader(&self) -> Option<NodeName> {
        match self.group_state.engine() {
            Some(engine) => engine.leader(),
            None => self.group_state.hint.lock().clone(),
        }
    }

    /// Sends `command` to the leader, to be applied exactly once.
    ///
    /// # Units and limits
    /// `within` counts from this call on the local monotonic clock. A request has at most
    /// [`REQUEST_BYTES_MAX`](crate::hosted::REQUEST_BYTES_MAX) bytes. A node has at most
    /// [`WINDOW`](crate::hosted::WINDOW) commands in flight, and further commands wait for a slot.
    ///
    /// # Errors
    /// [`CommandError`]; [`CommandError::outcome`] says whether it may have been done.
    ///
    /// # Guarantees
    /// Each call is applied at most once, even if it is resent after a leader change or a lost
    /// connection, unless the group receives nothing from this node for five minutes in between. A
    /// call made after another has returned is applied after it. On a node, a call that began before a
    /// recovery of the group is not sent to the recovered group, because it may depend on lost writes.
    ///
    /// # Cancel safety
    /// If the future is dropped, the outcome is unknown.
    ///
    /// # Source
    /// Ongaro 2014 §6.3.
    pub async fn command(
        &self,
        command: &M::Command,
        within: Duration,
    ) -> Result<Committed<M::Reply>, CommandError> {
        self.command_after(self.last_recovery(), command, within).await
    }

    /// Returns the Unix time in milliseconds of the cluster's last recovery, or 0. It grows before a recovered
    /// group answers a request of this node.
    #[doc(hidden)]
    #[must_use]
    pub fn last_recovery(&self) -> u64 {
        self.group_state.recoveries.last()
    }

    /// Explains why a restore keeps the application from writing keys.
    #[doc(hidden)]
    #[must_use]
    pub fn key_refusal(&self) -> Option<String> {
        self.group_state.registrar.get()?.key_refusal(&self.group_state.name)
    }

    /// Returns a number that differs between foundings of the cluster, and after each recovery of this group.
    #[doc(hidden)]
    pub async fn history(&self) -> u64 {
        let mut known = self.group_state.rpc.transport().history();
        // A new cluster founds its history just after the first election, and release 0.1.0 founds none.
        drop(tokio::time::timeout(Duration::from_secs(2), known.wait_for(Option::is_some)).await);
        let founding = known.borrow().as_ref().and_then(|it| it.numbers().next());
        founding.unwrap_or(0).wrapping_add(self.group_state.recorded_epoch().into())
    }

    /// As [`Group::command`], for a command that was made while [`Group::last_recovery`] returned `recovery`.
    #[doc(hidden)]
    pub async fn command_after(
        &self,
        recovery: u64,
        command: &M::Command,
        within: Duration,
    ) -> Result<Committed<M::Reply>, CommandError> {
        self.group_state.check_not_restoring()?;
        let deadline = Instant::now() + within;
        let build = |slot| Hosted::<M>::request(command, slot).encode();
        let span = self.group_state.command_span(M::NAME);
        let submitted =
            self.group_state.submit_once(recovery, build, deadline).instrument(span.clone()).await;
        record_outcome(&span, submitted.and_then(decode_reply))
    }

    /// As [`Group::command`], at low priority. The leader admits it when no other command is
    /// pending.
    ///
    /// # Units and limits
    /// A leader that is never idle admits one every 100 ms, in arrival order. At most 1,024 may
    /// wait.
    ///
    /// # Errors
    /// As [`Group::command`]; [`CommandError::Full`] when too many wait.
    ///
    /// # Guarantees
    /// As [`Group::command`], but later commands may be applied before it.
    ///
    /// # Cancel safety
    /// As [`Group::command`].
    pub async fn command_low(
        &self,
        command: &M::Command,
        within: Duration,
    ) -> Result<Committed<M::Reply>, CommandError> {
        let (recovery, deadline) = (self.last_recovery(), Instant::now() + within);
        self.group_state.wait_for_turn(deadline).await?;
        self.command_after(recovery, command, deadline.saturating_duration_since(Instant::now()))
            .await
    }

    /// Sends `command` without a session sequence number, and does not retry if the outcome is
    /// unknown. Use it for commands that are safe to apply twice or that the machine deduplicates.
    ///
    /// # Errors
    /// As [`Group::command`].
    ///
    /// # Cancel safety
    /// As [`Group::command`].
    pub async fn command_unnumbered(
        &self,
        command: &M::Command,
        within: Duration,
    ) -> Result<Committed<M::Reply>, CommandError> {
        self.group_state.check_not_restoring()?;
        let deadline = Instant::now() + within;
        let request = Hosted::<M>::request(command, None).encode();
        let span = self.group_state.command_span(M::NAME);
        let submitted =
            self.group_state.submit(&request, deadline, false).instrument(span.clone()).await;
        record_outcome(&span, submitted.and_then(decode_reply))
    }

    /// Resumes the machine after a command halted it.
    ///
    /// # Errors
    /// As [`Group::command`].
    pub async fn resume(&self, within: Duration) -> Result<(), CommandError> {
        self.group_state.resume(Instant::now() + within).await
    }

    /// Reads a state that includes every command acknowledged before this call.
    ///
    /// The leader confirms its leadership with a majority and returns its applied index. This
    /// member waits until it has applied that index, then reads locally. On the leader this costs
    /// one round trip to the nearest majority, shared by concurrent reads, and no disk access.
    ///
    /// # Errors
    /// [`ReadError`].
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    pub async fn linearizable<R>(
        &self,
        within: Duration,
        read: impl FnOnce(&M) -> R,
    ) -> Result<ReadResult<R, Linearizable>, ReadError> {
        let deadline = Instant::now() + within;
        let least = self.group_state.caught_up(deadline).await?;
        let seen = self.group_state.read_local_by(deadline, |machine| read(downcast(machine)));
        match seen.await? {
            // The group was reopened meanwhile, and is replaying its log.
            (index, _) if index < least => Err(self.group_state.behind(least)),
            seen => Ok(ReadResult::new(seen)),
        }
    }

    /// Reads on the leader under its lease, without contacting other members.
    ///
    /// # Errors
    /// [`ReadError::NotLeader`] on other members, and [`ReadError::NoQuorum`] without a lease.
    /// Retry with [`Group::linearizable`]. A group that has been idle for a few seconds has no
    /// lease. The failed read makes its leader acquire one.
    ///
    /// # Guarantees
    /// As [`guarantee::Leased`]. A lease lasts nine tenths of the shortest time in which the others
    /// could elect a new leader. It counts from the send time of the last request that a majority
    /// acknowledged.
    pub fn leased<R>(
        &self,
        read: impl FnOnce(&M) -> R,
    ) -> Result<ReadResult<R, Leased>, ReadError> {
        let engine = self.group_state.member()?;
        engine
            .read_leased(|machine| read(downcast(machine)))
            .map(ReadResult::new)
            .map_err(|error| self.group_state.engine_error(error))
    }

    /// Reads the local state. Catches up with the leader first if it may be older than `age_max`.
    ///
    /// # Errors
    /// [`ReadError`] if this member must catch up and cannot do so in time.
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    pub async fn bounded<R>(
        &self,
        age_max: Duration,
        within: Duration,
        read: impl FnOnce(&M) -> R,
    ) -> Result<ReadResult<R, Bounded>, ReadError> {
        let applied = self.group_state.member()?.applied().index();
        let now = self.clock().continuous();
        let is_fresh =
            |(requested_at, _): &(purlin_core::Instant, u64)| now - *requested_at <= age_max;
        let known = self.group_state.bounded.lock().filter(is_fresh);
        let is_applied = known.is_some_and(|(_, index)| applied >= index);
        let deadline = Instant::now() + within;
        if !is_applied {
            self.group_state.caught_up(deadline).await?;
        }
        self.group_state
            .read_local_by(deadline, |machine| read(downcast(machine)))
            .await
            .map(ReadResult::new)
    }

    /// Reads the local state, which may be arbitrarily stale.
    ///
    /// # Errors
    /// [`ReadError::NotMember`].
    pub fn stale<R>(&self, read: impl FnOnce(&M) -> R) -> Result<ReadResult<R, Stale>, ReadError> {
        let engine = self.group_state.member()?;
        Ok(ReadResult::new(engine.read_local(|machine| read(downcast(machine)))))
    }

    /// As [`Group::stale`], for tasks. First waits until this member has applied entry `min_index`.
    ///
    /// # Errors
    /// [`ReadError::NotMember`], or [`ReadError::Behind`] after `within`.
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    pub async fn stale_from<R>(
        &self,
        min_index: u64,
        within: Duration,
        read: impl FnOnce(&M) -> R,
    ) -> Result<ReadResult<R, Stale>, ReadError> {
        let (state, deadline) = (&self.group_state, Instant::now() + within);
        if state.member()?.applied().index() < min_index {
            let reached = Box::pin(tokio::time::timeout_at(deadline, state.reached(min_index)));
            reached.await.map_err(|_late| state.behind(min_index))??;
        }
        match state.read_local_by(deadline, |machine| read(downcast(machine))).await? {
            (index, _) if index < min_index => Err(state.behind(min_index)),
            seen => Ok(ReadResult::new(seen)),
        }
    }

    /// Waits, with no timeout, until this member has applied entry `index`. Pass a command's
    /// [`Committed::index`] to make sure that [`Group::stale`] sees the command.
    ///
    /// # Errors
    /// [`ReadError::NotMember`].
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    pub async fn applied(&self, index: u64) -> Result<(), ReadError> {
        self.group_state.reached_as_member(index).await
    }

    /// Waits until this member has applied an entry after `seen`, and returns its applied index.
    ///
    /// # Errors
    /// [`ReadError::NotMember`].
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    pub async fn applied_after(&self, seen: u64) -> Result<u64, ReadError> {
        self.group_state.reached_as_member(seen.saturating_add(1)).await?;
        Ok(self.group_state.member()?.applied().index())
    }

    /// Whether the group has stopped on this running node, so that only another member has its later entries.
    #[doc(hidden)]
    #[must_use]
    pub fn needs_other_member(&self) -> bool {
        self.group_state.needs_other_member()
    }

    /// As [`Group::applied_after`], but fails with `NotMember` too if [`Group::needs_other_member`].
    #[doc(hidden)]
    pub async fn applied_while_running(&self, seen: u64) -> Result<(), ReadError> {
        self.group_state.reached_while_running(seen.saturating_add(1)).await
    }

    /// Runs an encoded query ([`Machine::query`]) on the leader. Use it on non-members, which have
    /// no local state for [`Group::linearizable`].
    ///
    /// # Errors
    /// [`ReadError`]. [`ReadError::NotMember`] also means that the machine does not support the
    /// query.
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    pub async fn query(
        &self,
        query: &[u8],
        within: Duration,
    ) -> Result<ReadResult<Vec<u8>, Linearizable>, ReadError> {
        let deadline = Instant::now() + within;
        self.group_state.query(QueryMode::Linearizable, query, deadline).await.map(ReadResult::new)
    }

    /// Runs an encoded query ([`Machine::query`]) on a state that includes every command
    /// acknowledged before this call. A member reads its own state, and any other node asks the
    /// leader. Prefer this for a [`DiskMachine`](crate::DiskMachine), because it does not block the
    /// calling thread on the disk.
    ///
    /// # Errors
    /// As [`Group::query`].
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    pub async fn read(
        &self,
        query: &[u8],
        within: Duration,
    ) -> Result<ReadResult<Vec<u8>, Linearizable>, ReadError> {
        self.group_state.read(query, Instant::now() + within).await.map(ReadResult::new)
    }

    /// Long-polls an encoded query on a member that has applied entry `min_index`, locally if this
    /// node is a member. Returns as soon as the machine reports something new. Also returns
    /// periodically without a change, so that the caller can advance its position. Retries until a
    /// member replies.
    ///
    /// # Errors
    /// [`ReadError::NotMember`] if the machine does not support the query, or [`ReadError::Left`]
    /// if this node has left the cluster.
    ///
    /// # Guarantees
    /// If `min_index` is the [`ReadResult::index`] of the previous answer, answers never go back in
    /// time.
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    pub async fn long_poll(
        &self,
        query: &[u8],
        min_index: u64,
    ) -> Result<ReadResult<Vec<u8>, Stale>, ReadError> {
        loop {
            let deadline = Instant::now() + LONG_POLL_MAX + ATTEMPT_MAX;
            match self.group_state.query(QueryMode::LongPoll(min_index), query, deadline).await {
                Ok(answer) => return Ok(ReadResult::new(answer)),
                Err(error @ (ReadError::NotMember { .. } | ReadError::Left { .. })) => {
                    return Err(error);
                }
                // Keep retrying until the partition heals.
                Err(_) => {}
            }
        }
    }

    /// Returns the reachable nodes that match `among`, use this group and have free disk space.
    pub async fn eligible_nodes(&self, among: &Selector) -> Vec<Bucket<NodeName>> {
        self.group_state.eligible_nodes(among).await
    }

    /// Waits until [`Raft::stop`](crate::Raft::stop) has stopped the group on this node, and
    /// returns the error for reads that are still waiting.
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    pub async fn stopped(&self) -> ReadError {
        let mut changes = self.group_state.shut_down.subscribe();
        // Cannot fail, because `self` owns the sender.
        drop(changes.wait_for(|is_shut_down| *is_shut_down).await);
        ReadError::Stopped {
            group: self.group_state.name.clone(),
            node: self.group_state.me.clone(),
        }
    }

    /// Returns the group's status on this member, or `None` if this node is not a member.
    #[must_use]
    pub fn status(&self) -> Option<GroupStatus> {
        self.group_state.status()
    }
}

fn downcast<M: Machine>(machine: &dyn crate::ErasedMachine) -> &M {
    // The group was made with this type: `Raft::group` compares the kinds.
    machine.machine().downcast_ref().expect("a group has one type of machine")
}

fn record_outcome<R>(
    span: &Span,
    result: Result<Committed<R>, CommandError>,
) -> Result<Committed<R>, CommandError> {
    if !span.is_disabled() {
        match result.as_ref().map_err(CommandError::outcome) {
            Ok(committed) => span.record("index", committed.index).record("outcome", "done"),
            Err(Outcome::NotDone) => span.record("outcome", "not_done"),
            Err(Outcome::Unknown) => span.record("outcome", "unknown"),
        };
    }
    result
}

fn decode_reply<R: crate::machine::Stored>(
    (index, answer): (u64, Response),
) -> Result<Committed<R>, CommandError> {
    match answer {
        Response::Done { reply } => match crate::hosted::decode_whole(&reply) {
            Ok(reply) => Ok(Committed { reply, index }),
            Err(why) => Err(CommandError::ReplyLost(why)),
        },
        Response::Forgotten | Response::Acknowledged => {
            Err(CommandError::ReplyLost("the session no longer stores it".to_owned()))
        }
        Response::Halted { index, why } => Err(CommandError::Halted { index, why }),
        Response::Poisoned { index, why } => Err(CommandError::Poisoned { index, why }),
        Response::Undecodable { why } => Err(CommandError::Undecodable(why)),
        Response::TooNew { since, version } => Err(CommandError::TooNew { since, version }),
        Response::SessionsFull { limit } => Err(CommandError::SessionsFull(limit)),
        Response::NoSession => Err(CommandError::Unknown),
        other @ (Response::Noted | Response::Opened { .. } | Response::OutsideWindow { .. }) => {
            Err(CommandError::ReplyLost(format!("unexpected response to a command: {other:?}")))
        }
    }
}
