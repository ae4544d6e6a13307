//! The type-erased hosted machine that the engine drives. It takes and returns bytes.

use std::{
    any::Any,
    collections::BTreeSet,
    io::{self, Read, Write},
};

use bytes::Bytes;
use purlin_core::{NodeName, WallTime};
use purlin_rows::Rows;

use crate::{
    machine::{Effect, EffectKey, LogTime, NodeStatus, Process, QueryReply, Refused},
    snapshot::SnapshotError,
};

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::erased::{Erased, Issued};

/// The position of an entry in a group's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    /// The group's number.
    pub group: u64,
    /// The entry's index.
    pub index: u64,
    /// The term in which the entry was appended.
    pub term: u64,
}

/// The result of applying an entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    /// An encoded [`Response`](crate::hosted::Response) for the proposer.
    pub answer: Bytes,
    /// The effects for the leader to run. Other members can ignore them, as they stay in the
    /// outbox.
    pub effects: Vec<IssuedEffect>,
    /// Whether this entry ended the group.
    pub is_last: bool,
}

/// An effect in the outbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IssuedEffect {
    /// The effect's identity, which is the same in every attempt.
    pub key: EffectKey,
    /// The effect to run.
    pub effect: Effect,
}

/// Why this member cannot apply an entry that others can. It must stop applying and report the
/// error. Its log keeps growing, and a newer release resumes from that entry.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CannotApply {
    /// The group was upgraded to a version that this release does not support.
    #[error(
        "the group runs version {version} of machine {kind:?}, and this release supports up to \
         {known}: start a newer release here"
    )]
    TooOld {
        /// The name of the machine.
        kind: &'static str,
        /// The group's new version.
        version: u32,
        /// The highest version that this release supports.
        known: u32,
    },
    /// The entry has an unknown format, because a newer release wrote it.
    #[error(
        "entry {index} has format {format}, and this release reads 1: start a newer release here"
    )]
    Format {
        /// The entry's index.
        index: u64,
        /// The entry's format byte.
        format: u8,
    },
    /// This release would lose a part of a command that the leader has applied whole.
    #[error(
        "entry {index} is a command of another release, and {why}: start a release whose commands have all its fields and variants"
    )]
    #[non_exhaustive]
    Command {
        /// The entry's index.
        index: u64,
        /// What the decoder reported.
        why: String,
    },
}

/// The status of a hosted machine, apart from the user's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// The group's own clock, as of the last entry.
    pub time: LogTime,
    /// The leader's wall clock as of the last entry. It never decreases.
    pub wall: WallTime,
    /// The version of the machine's behaviour that is in force.
    pub version: u32,
    /// The highest version that this release supports.
    pub supported: u32,
    /// When the leader must append a [`Request::Tick`](crate::hosted::Request::Tick), at the
    /// latest.
    pub due: Option<LogTime>,
    /// When the next timer of the machine fires. [`tick_delay`](crate::hosted::tick_delay) says
    /// when the leader appends a tick before that.
    pub timer: Option<LogTime>,
    /// Open sessions.
    pub sessions: usize,
    /// Effects that wait to be confirmed.
    pub outbox: usize,
    /// If the machine is halted, the index of the command that panicked and the panic message.
    pub halted: Option<(u64, String)>,
}

/// A type-erased hosted machine.
pub trait ErasedMachine: Send + Sync + 'static {
    /// Returns the machine's [`Machine::NAME`](crate::Machine::NAME).
    fn kind(&self) -> &'static str;

    /// Applies one entry. Never panics because of the entry or the machine.
    ///
    /// # Errors
    /// [`CannotApply`]; nothing was changed.
    fn apply(&mut self, at: Position, entry: &[u8]) -> Result<Applied, CannotApply>;

    /// Checks on the leader whether `request`, an encoded [`Request`](crate::hosted::Request), may
    /// be appended to the log.
    ///
    /// # Errors
    /// [`Refused`], also if the machine's check panics.
    fn check(&self, request: &[u8]) -> Result<(), Refused>;

    /// See [`Machine::STRICT_COMMANDS`](crate::Machine::STRICT_COMMANDS).
    #[doc(hidden)]
    fn is_strict(&self) -> bool {
        false
    }

    /// Writes a snapshot of the whole state, followed by a trailer.
    ///
    /// # Errors
    /// Any error from writing to `to`.
    fn snapshot(&self, to: &mut dyn Write) -> io::Result<()>;

    /// Replaces the state with that of a snapshot.
    ///
    /// # Errors
    /// [`SnapshotError`]; nothing was changed.
    fn restore(&mut self, from: &mut dyn Read) -> Result<(), SnapshotError>;

    /// See [`Machine::wants_upgrade`](crate::Machine::wants_upgrade).
    fn wants_upgrade(&self) -> bool {
        true
    }

    /// Returns the version at which such an upgrade stops.
    #[doc(hidden)]
    fn wanted_version(&self) -> u32 {
        u32::MAX
    }

    /// Returns the machine's status.
    fn status(&self) -> Status;

    /// Returns up to `most` unconfirmed effects after `after`, in order. A new leader runs all
    /// unconfirmed effects from the start.
    fn outbox(&self, after: Option<EffectKey>, most: usize) -> Vec<IssuedEffect>;

    /// Returns the monitored nodes with the last status reported for each. Empty while the machine
    /// is halted, because it cannot receive reports.
    fn monitors(&self) -> Vec<(NodeName, Option<NodeStatus>)>;

    /// Returns the monitored processes. Empty while the machine is halted.
    fn processes(&self) -> BTreeSet<Process>;

    /// Hashes the state for comparison between members. Different states collide with probability 1
    /// in 2^64. Costs as much as a snapshot.
    fn digest(&self) -> u64;

    /// Answers a query from a non-member. See [`Machine::query`](crate::Machine::query).
    fn tell(&self, query: &[u8]) -> Option<QueryReply>;

    /// Returns the user's machine for reading. Use `downcast_ref` to recover its type.
    fn machine(&self) -> &dyn Any;

    /// Whether the machine has the state with which it began, and no timer.
    #[doc(hidden)]
    fn is_blank(&self) -> bool {
        false
    }

    /// Returns the rows of an [`OnDisk`](crate::OnDisk), which the engine keeps in a file.
    #[doc(hidden)]
    fn disk_rows(&self) -> Option<&Rows> {
        None
    }

    #[doc(hidden)]
    fn disk_rows_mut(&mut self) -> Option<&mut Rows> {
        None
    }
}
