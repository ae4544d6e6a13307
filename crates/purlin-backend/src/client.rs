//! Sends the commands and queries of one node to a group whose machine is on disk.

mod merge;

use std::{
    fmt,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use bytes::Bytes;
use minicbor::bytes::ByteVec;
use purlin_consensus::{CommandError, DiskMachine, Group, OnDisk, ReadError};
use purlin_core::{Advice, Outcome};
use tokio::time::timeout;

use self::merge::Merger;
use crate::StoreError;

/// The time limit of a command or a read.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The time limit of a query that waits for news. It is longer than a member holds the query.
pub const POLL_TIMEOUT: Duration = Duration::from_secs(30);

/// The time limit of the read that follows a query which no member has answered.
const RECHECK_WITHIN: Duration = Duration::from_secs(1);

/// Notes the `index` of a command or a linearizable read in `seen`, which was `before` at its start. A lower
/// index proves that a recovery has shortened the log, so no member would reach the old one.
#[doc(hidden)]
pub fn confirm_index(seen: &AtomicU64, before: u64, index: u64) {
    let order = Ordering::Relaxed;
    if index >= before || seen.compare_exchange(before, index, order, order).is_err() {
        seen.fetch_max(index, order);
    }
}

/// A machine that applies several commands from one log entry.
pub trait Merging: DiskMachine<Command = ByteVec, Reply = ByteVec> {
    /// Returns one command that applies `commands`, of which each succeeds or fails separately.
    fn merge(commands: Vec<Bytes>) -> Vec<u8>;

    /// Returns the replies within the reply to a merged command.
    fn split(reply: &[u8]) -> Option<Vec<&[u8]>>;
}

/// One node's use of a group. It also works on a node without a replica.
pub struct GroupClient<M> {
    group: Group<OnDisk<M>>,
    /// The highest log index that this node has seen.
    seen: AtomicU64,
    merger: Merger,
}

impl<M: Merging> GroupClient<M> {
    /// Also returns the task that sends the commands.
    pub fn new(group: Group<OnDisk<M>>) -> (Self, impl Future<Output = ()>) {
        let (merger, task) = Merger::new(group.clone());
        (Self { group, seen: AtomicU64::new(0), merger }, task)
    }

    /// Returns the group.
    pub fn group(&self) -> &Group<OnDisk<M>> {
        &self.group
    }

    /// Returns the highest log index that this node has written or read.
    pub fn seen(&self) -> u64 {
        self.seen.load(Ordering::Relaxed)
    }

    /// Notes that this node has read the state at `index`.
    pub fn observe(&self, index: u64) {
        self.seen.fetch_max(index, Ordering::Relaxed);
    }

    /// As [`GroupClient::observe`] for a command or a linearizable read, before which this node had seen `before`.
    #[doc(hidden)]
    pub fn confirm(&self, before: u64, index: u64) {
        confirm_index(&self.seen, before, index);
    }

    /// Applies `command` once, and returns its reply.
    ///
    /// # Errors
    /// [`StoreError::outcome`] says whether it may have been applied.
    pub async fn execute(&self, command: Vec<u8>) -> Result<Bytes, StoreError> {
        self.execute_after(self.group.last_recovery(), command).await
    }

    /// As [`GroupClient::execute`]. See `Group::command_after`.
    #[doc(hidden)]
    pub async fn execute_after(
        &self,
        recovery: u64,
        command: Vec<u8>,
    ) -> Result<Bytes, StoreError> {
        let before = self.seen();
        let (index, reply) = self.merger.execute(&self.group, recovery, command).await?;
        self.confirm(before, index);
        Ok(reply)
    }

    /// Answers `query` from a state that includes every command acknowledged before this call.
    ///
    /// # Errors
    /// The group has no majority.
    pub async fn read(&self, query: &[u8]) -> Result<Bytes, StoreError> {
        self.answer(self.read_within(query, REQUEST_TIMEOUT)).await
    }

    async fn read_within(
        &self,
        query: &[u8],
        within: Duration,
    ) -> Result<(u64, Vec<u8>), ReadError> {
        let before = self.seen();
        let read = self.group.read(query, within).await?;
        self.confirm(before, read.index);
        Ok((read.index, read.value))
    }

    /// Answers `query` on a member that has applied entry `min_index`, once the answer is news.
    ///
    /// # Errors
    /// No such member has answered within this time.
    pub async fn poll(
        &self,
        query: &[u8],
        min_index: u64,
        within: Duration,
    ) -> Result<Bytes, StoreError> {
        let polled = async {
            match timeout(within, self.group.long_poll(query, min_index)).await {
                Ok(read) => read.map(|it| (it.index, it.value)),
                // A recovery may have lost that entry.
                Err(_) if min_index > 0 => Box::pin(self.read_within(query, RECHECK_WITHIN)).await,
                Err(_) => Err(ReadError::NoQuorum { group: self.group.name().to_owned() }),
            }
        };
        self.answer(polled).await
    }

    async fn answer(
        &self,
        read: impl Future<Output = Result<(u64, Vec<u8>), ReadError>>,
    ) -> Result<Bytes, StoreError> {
        let (index, answer) = tokio::select! {
            biased;
            read = read => read.map_err(|error| self.unavailable(&error))?,
            _ = self.group.stopped() => return Err(StoreError::Closed),
        };
        self.observe(index);
        Ok(answer.into())
    }

    /// Returns the damage that is known in this member's file.
    pub fn damage(&self) -> Option<String> {
        self.group.status()?.damage
    }

    /// Converts the error of a read. A member with a damaged file stops, so its readers would otherwise
    /// see only a missing leader.
    pub fn unavailable(&self, error: &ReadError) -> StoreError {
        StoreError::Unavailable(match self.damage() {
            Some(why) => format!("{error}; its file is damaged here (alarm damaged_rows): {why}"),
            None => error.to_string(),
        })
    }
}

impl<M> fmt::Debug for GroupClient<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.group.fmt(f)
    }
}

fn convert(error: CommandError) -> StoreError {
    match (error.outcome(), error.advice()) {
        (Outcome::Unknown, _) => StoreError::Unknown(error.to_string()),
        (Outcome::NotDone, Advice::GiveUp) => StoreError::Unusable(error.to_string()),
        (Outcome::NotDone, _) => StoreError::Unavailable(error.to_string()),
    }
}
