//! The deterministic state machine that a user implements.
//!
//! Every member applies the same commands in the same order and must reach the same state. Reading
//! a clock, a random number or a file breaks this: members diverge unnoticed, and the next leader
//! serves different data. [`Machine::apply`] therefore receives the time in [`Meta`] and requests
//! side effects through [`Effects`]. Use [`replay`](crate::replay::replay) in a test to find
//! remaining nondeterminism.
//!
//! # Source
//! Schneider 1990. Effects, timers and monitors are modelled on RabbitMQ's Ra, where they are lost
//! on a leader change. Here they are replicated state.

mod effects;

use minicbor::{Decode, Encode};
use purlin_core::invariants::Violations;
use purlin_core::{Incarnation, NodeId, NodeName, WallTime};
use purlin_process::{ExitReason, Pid, ProcessId};
use purlin_rows::Rows;
pub use purlin_services::{LogTime, error::Refused};

pub use self::effects::{Destination, Effect, EffectError, EffectKey, Effects};
pub(crate) use self::effects::{EffectCapacity, EffectRequest};
use crate::snapshot::{SnapshotError, SnapshotReader, SnapshotWriter};
pub use crate::stored::Stored;

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::machine::{Ended, Seen, Told};

/// Maximum size of a timer's name, in bytes.
pub const TIMER_NAME_BYTES_MAX: usize = 256;
/// Maximum size of a machine's message, in bytes. A node's own message limit may be configured
/// lower, or higher for other senders.
pub const MESSAGE_BYTES_MAX: usize = 1024 * 1024;

/// A deterministic state machine that a group replicates.
///
/// Use it only for state that needs consensus. Each command costs a round trip to a majority and a
/// disk flush on each of those members.
///
/// # Determinism
/// Given the same state, [`Meta`] and command, `apply` must leave the same state and give the same
/// reply and effects, on every member, architecture and release of the same [`Meta::version`]. No
/// clock, no randomness, no file, no iteration over a hash map.
///
/// # Panic handling
/// If `apply` panics, every member records the command's index and halts the machine. That command
/// and all later ones get an error. No command is applied until an operator resumes the machine,
/// which calls [`Machine::resumed`]. No member crashes, then or at a restart.
///
/// A node whose machine has halted while a majority continues replaces its copy. Until then its reads and
/// replies are wrong.
///
/// # Restart
/// The state is rebuilt from the last snapshot and the later commands in the log, so every
/// acknowledged command survives.
///
/// # Example
/// ```
/// # mod purlin { pub use purlin_consensus as consensus; }
/// use purlin::consensus::machine::{Effects, Machine, Meta};
/// // The derives need the name `minicbor` in scope, but no dependency on that crate.
/// use purlin::consensus::minicbor::{self, Decode, Encode};
/// use purlin::consensus::snapshot::{SnapshotError, SnapshotReader, SnapshotWriter};
///
/// #[derive(Encode, Decode)]
/// struct Add {
///     #[n(0)]
///     by: u64,
/// }
///
/// #[derive(Default)]
/// struct Counter(u64);
///
/// impl Machine for Counter {
///     const NAME: &'static str = "counter";
///     const VERSION: u32 = 1;
///     type Command = Add;
///     type Reply = u64;
///
///     fn apply(&mut self, _: &Meta, Add { by }: Add, _: &mut Effects) -> u64 {
///         self.0 = self.0.saturating_add(by);
///         self.0
///     }
///
///     fn snapshot(&self, into: &mut SnapshotWriter<'_>) -> std::io::Result<()> {
///         into.record(&self.0)
///     }
///
///     fn restore(from: &mut SnapshotReader<'_>) -> Result<Self, SnapshotError> {
///         Ok(Self(from.record()?))
///     }
/// }
/// ```
pub trait Machine: Default + Send + Sync + 'static {
    /// The name of this kind of machine. Stored in snapshots, so that no other kind restores them.
    const NAME: &'static str;

    /// The highest behaviour version that this release supports, at least 1. Increment it whenever
    /// a command's behaviour changes.
    ///
    /// A group keeps its old version until every member supports the new one. See
    /// [`Meta::version`].
    const VERSION: u32;

    /// Whether the members of a node's group compare hashes of their snapshots, once in each
    /// `raft.scrub_every`. A difference raises the alarm `diverged`.
    ///
    /// Set it only if equal states write equal snapshots. Iterating over a `HashMap` does not.
    const COMPARES_STATE: bool = false;

    /// Whether a command must keep all its values when this release decodes it. A leader refuses any other. A member
    /// that meets one in its log stops applying entries, and raises an alarm, instead of reaching another state.
    ///
    /// So keep each field and variant in the type for as long as a log may have it. Set `false` only if the decoder
    /// changes values on purpose, and [`Machine::since`] covers each change of the commands.
    const STRICT_COMMANDS: bool = true;

    /// The command type. It is stored in the log, so extend it with new numbered fields and
    /// variants.
    type Command: Stored;

    /// The reply type. Replies are cached for a while, so that a retry gets the same reply.
    type Reply: Stored;

    /// Applies one command.
    fn apply(&mut self, meta: &Meta, command: Self::Command, effects: &mut Effects) -> Self::Reply;

    /// Validates `command` on the leader before it is appended to the log.
    ///
    /// Use it to reject oversized or invalid arguments without the cost of a write. The state may
    /// change before the command is applied, so `apply` must not rely on this check.
    ///
    /// # Errors
    /// [`Refused`], naming field, value and bound.
    fn check(&self, command: &Self::Command) -> Result<(), Refused> {
        let _ = command;
        Ok(())
    }

    /// Returns the version that introduced `command`. While the group runs an older version, every
    /// member refuses the command, including members that support it.
    #[must_use]
    fn since(command: &Self::Command) -> u32 {
        let _ = command;
        1
    }

    /// Returns whether the leader should raise the group's version once all members support it.
    ///
    /// Older releases cannot run an upgraded group. Return `false` until the state shows that the
    /// new version is needed, to keep a rollback possible until then.
    fn wants_upgrade(&self) -> bool {
        true
    }

    /// Returns the version at which such an upgrade stops. For Purlin's own crates.
    #[doc(hidden)]
    fn wanted_version(&self) -> u32 {
        Self::VERSION
    }

    /// Called when a timer set with [`Effects::timer`] is due.
    fn timeout(&mut self, meta: &Meta, timer: &str, effects: &mut Effects) {
        let _ = (meta, timer, effects);
    }

    /// Called when the leader sees a status change of a node monitored with [`Effects::monitor`].
    ///
    /// The status is only the leader's view, so `up` may follow `down`. All members receive the
    /// same report at the same log index.
    fn node_changed(
        &mut self,
        meta: &Meta,
        node: &NodeName,
        seen: NodeStatus,
        effects: &mut Effects,
    ) {
        let _ = (meta, node, seen, effects);
    }

    /// Called when a process monitored with [`Effects::monitor_process`] ends. The monitor is
    /// removed.
    fn process_ended(
        &mut self,
        meta: &Meta,
        process: &Process,
        how: &ProcessExit,
        effects: &mut Effects,
    ) {
        let _ = (meta, process, how, effects);
    }

    /// Called when the group moves to a newer behaviour version. `meta.version` is `to`.
    fn upgraded(&mut self, meta: &Meta, from: u32, to: u32, effects: &mut Effects) {
        let _ = (meta, from, to, effects);
    }

    /// Called when an operator resumes the machine after a panic. The state is as the panic left
    /// it, so repair it here if a command can panic half-way.
    fn resumed(&mut self, meta: &Meta, effects: &mut Effects) {
        let _ = (meta, effects);
    }

    /// Answers a query from a node that has no replica. The machine defines the encoding of both.
    /// Returns `None` for an unsupported query, which the default implementation always does.
    ///
    /// Queries are sent with [`Group::query`](crate::Group::query) and
    /// [`Group::long_poll`](crate::Group::long_poll).
    fn query(&self, query: &[u8]) -> Option<QueryReply> {
        #[expect(deprecated, reason = "released machines implement the former name")]
        self.tell(query)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `query`")]
    fn tell(&self, query: &[u8]) -> Option<QueryReply> {
        let _ = query;
        None
    }

    /// Writes the whole state, as records.
    ///
    /// Commands are blocked meanwhile, so the state should fit comfortably in memory. A few hundred
    /// megabytes take about a second. Use a [`DiskMachine`](crate::DiskMachine) for more.
    ///
    /// # Errors
    /// Any error from the writer.
    fn snapshot(&self, into: &mut SnapshotWriter<'_>) -> std::io::Result<()>;

    /// Reads back what [`Machine::snapshot`] wrote, possibly in an older release.
    ///
    /// # Errors
    /// [`SnapshotError`] when the records end early or are not what was expected. The member then
    /// takes an older snapshot, or one from the leader.
    fn restore(from: &mut SnapshotReader<'_>) -> Result<Self, SnapshotError>;

    /// Reports the invariants that the state violates. A simulation calls it after each entry.
    #[doc(hidden)]
    fn find_violations(&self, found: &mut Violations) {
        let _ = found;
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

/// A machine's answer to a query from a node that has no replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueryReply {
    /// The answer, encoded.
    pub answer: Vec<u8>,
    /// Whether the answer should end a long poll. If not, the query runs again after the next
    /// entry.
    pub is_news: bool,
}

/// Where and when a command is applied. The same on every member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Meta {
    /// The group's number.
    pub group: u64,
    /// The entry's log index. Increases with every entry. A restore adds a large number to it and to the term, so
    /// that neither repeats. To wait for an entry, use the index of its [`Committed`](crate::Committed) instead.
    pub index: u64,
    /// The entry's term. Never decreases.
    pub term: u64,
    /// The time on the group's clock. Never decreases. See [`LogTime`].
    pub time: LogTime,
    /// The leader's wall clock, which never decreases here. Use it for display and never for
    /// expiry, because it may jump forward by hours.
    pub wall: WallTime,
    /// The behaviour version in force, at most [`Machine::VERSION`]. Code that changes a command's
    /// behaviour must check it, and keep the old behaviour for older versions.
    pub version: u32,
}

/// A node's status in the leader's view.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub enum NodeStatus {
    /// The node is a reachable member of the cluster.
    #[n(0)]
    Up,
    /// The node is down, has left or is unknown.
    #[n(1)]
    Down,
}

/// A serializable [`Pid`], for use in commands and in a machine's state.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Process {
    #[cbor(n(0), with = "crate::hosted::cbor_node_name")]
    node: NodeName,
    #[n(1)]
    incarnation: u64,
    #[n(2)]
    number: u64,
}

impl Process {
    /// Converts back to a process ID.
    #[must_use]
    pub fn pid(&self) -> Pid {
        let node = NodeId::new(self.node.clone(), Incarnation(self.incarnation));
        Pid { node, process: ProcessId(self.number) }
    }
}

impl From<&Pid> for Process {
    fn from(pid: &Pid) -> Self {
        let (node, incarnation) = (pid.node.name.clone(), pid.node.incarnation.0);
        Self { node, incarnation, number: pid.process.0 }
    }
}

/// How a monitored process ended, as reported to the leader.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum ProcessExit {
    /// The process exited while it was monitored.
    #[n(0)]
    Exited {
        /// Whether the process finished normally or was asked to stop.
        #[n(0)]
        as_planned: bool,
        /// A human-readable reason, truncated to 1,024 bytes.
        #[n(1)]
        why: String,
    },
    /// The process had already ended, or was never addressable from other nodes.
    #[n(1)]
    NoProcess,
    /// The process's node is down or unreachable, so the process may still be running. Monitor the
    /// node, and monitor the process again when the node returns.
    #[n(2)]
    NodeDown,
}

impl From<&ExitReason> for ProcessExit {
    fn from(reason: &ExitReason) -> Self {
        match reason {
            ExitReason::NoProcess => Self::NoProcess,
            ExitReason::NodeDown(_) => Self::NodeDown,
            other => {
                let why = crate::hosted::truncate_reason(&other.to_string()).to_owned();
                Self::Exited { as_planned: other.is_normal(), why }
            }
        }
    }
}
