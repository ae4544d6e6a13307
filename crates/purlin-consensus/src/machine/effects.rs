//! The side effects that a machine may request.

use std::{fmt, time::Duration};

use bytes::Bytes;
use minicbor::{Decode, Encode};
use purlin_core::NodeName;

#[cfg(doc)]
use super::Machine;
use super::{MESSAGE_BYTES_MAX, Process, Stored, TIMER_NAME_BYTES_MAX};

/// Collects the side effects that a machine requests.
///
/// Timers and monitors are replicated state, so they survive leader changes, restarts and
/// snapshots. Messages and appended commands stay in a replicated outbox until the leader confirms
/// them in the log, so they run at least once. Under one leader, the messages to each destination
/// arrive in [`EffectKey`] order, and so do commands. No destination blocks another.
#[derive(Debug)]
pub struct Effects {
    pub(crate) requests: Vec<EffectRequest>,
    pub(crate) capacity: EffectCapacity,
}

impl Effects {
    /// Sends `body` to `to`, at least once.
    ///
    /// # Errors
    /// [`EffectError::Message`], [`EffectError::OutboxFull`].
    ///
    /// # Guarantees
    /// A message counts as delivered only when its subscribers have it, even across leader changes.
    /// For a topic, those are the subscribers known to the leader on reachable members, so a
    /// partitioned subscriber misses it. For a node, delivery waits while the node is unreachable.
    /// Its subscribers get the message when it returns, even as a new incarnation.
    ///
    /// A message is dropped if its destination has acknowledged nothing for 30 s, or immediately if
    /// it is undeliverable, for example to an invalid topic. This is logged as an error and counted
    /// in `purlin_raft_messages_lost_total`. Later messages are still sent.
    pub fn send(&mut self, to: Destination, body: Bytes) -> Result<(), EffectError> {
        if body.len() > MESSAGE_BYTES_MAX {
            return Err(EffectError::Message { len: body.len() });
        }
        self.take_outbox(body.len())?;
        self.requests.push(EffectRequest::Send(to, body));
        Ok(())
    }

    /// Appends a follow-up command to the log, to be applied exactly once.
    ///
    /// # Errors
    /// [`EffectError::OutboxFull`].
    ///
    /// # Panics
    /// If `command`'s `Encode` fails, which derived ones do not.
    pub fn append<C: Stored>(&mut self, command: &C) -> Result<(), EffectError> {
        let command = Bytes::from(crate::hosted::encoded(command));
        self.take_outbox(command.len())?;
        self.requests.push(EffectRequest::Append(command));
        Ok(())
    }

    /// Calls [`Machine::timeout`] with `name` once, `after` from now on the group's clock. A timer
    /// of that name which is set already is replaced.
    ///
    /// A timer never fires early. It is late by one commit, plus any time without a leader.
    ///
    /// # Errors
    /// [`EffectError::TimerName`], [`EffectError::TooMany`].
    pub fn timer(&mut self, name: &str, after: Duration) -> Result<(), EffectError> {
        if name.len() > TIMER_NAME_BYTES_MAX {
            return Err(EffectError::TimerName { len: name.len() });
        }
        if self.capacity.timers == 0 {
            return Err(EffectError::TooMany { what: "timers", limit: self.capacity.timers_max });
        }
        self.capacity.timers -= 1;
        self.requests.push(EffectRequest::Timer(name.to_owned(), after));
        Ok(())
    }

    /// Cancels the timer `name`, if it is set. It does not fire afterwards.
    pub fn cancel(&mut self, name: &str) {
        self.requests.push(EffectRequest::Cancel(name.to_owned()));
    }

    /// Monitors `node`. [`Machine::node_changed`] is called once with its current status, and then
    /// whenever the leader sees that change.
    ///
    /// # Errors
    /// [`EffectError::TooMany`].
    pub fn monitor(&mut self, node: NodeName) -> Result<(), EffectError> {
        self.take_monitor()?;
        self.requests.push(EffectRequest::Monitor(node));
        Ok(())
    }

    /// Stops monitoring `node`.
    pub fn demonitor(&mut self, node: NodeName) {
        self.requests.push(EffectRequest::Demonitor(node));
    }

    /// Monitors `process`. [`Machine::process_ended`] is called once when it ends, or promptly if
    /// it has already ended.
    ///
    /// The process must be addressable from other nodes. A leader change never loses an exit, but
    /// the new leader may only be able to report that the process does not exist.
    ///
    /// # Errors
    /// [`EffectError::TooMany`]: nodes and processes count together.
    pub fn monitor_process(&mut self, process: Process) -> Result<(), EffectError> {
        self.take_monitor()?;
        self.requests.push(EffectRequest::MonitorProcess(process));
        Ok(())
    }

    /// Stops monitoring `process`.
    pub fn demonitor_process(&mut self, process: Process) {
        self.requests.push(EffectRequest::DemonitorProcess(process));
    }

    fn take_monitor(&mut self) -> Result<(), EffectError> {
        if self.capacity.monitors == 0 {
            return Err(EffectError::TooMany {
                what: "monitors",
                limit: self.capacity.monitors_max,
            });
        }
        self.capacity.monitors -= 1;
        Ok(())
    }

    fn take_outbox(&mut self, more: usize) -> Result<(), EffectError> {
        let EffectCapacity { outbox_count: count, outbox_bytes: bytes, .. } = self.capacity;
        if count >= self.capacity.outbox_count_max
            || bytes.saturating_add(more) > self.capacity.outbox_bytes_max
        {
            return Err(EffectError::OutboxFull { count, bytes, more });
        }
        self.capacity.outbox_count += 1;
        self.capacity.outbox_bytes += more;
        Ok(())
    }
}

/// Where a message of a machine goes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Destination {
    /// To the subscribers of the topic `raft/GROUP` on one node.
    Node(NodeName),
    /// To the subscribers of a topic.
    Topic(String),
}

/// Identifies an effect. The key is the same in every attempt and on every leader.
///
/// A receiver can drop duplicates by tracking the greatest key it has handled per destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct EffectKey {
    /// The [`Meta::index`](super::Meta::index) of the command that issued the effect.
    #[n(0)]
    pub index: u64,
    /// The effect's position among that command's effects, from 0.
    #[n(1)]
    pub n: u32,
}

impl fmt::Display for EffectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.index, self.n)
    }
}

/// An action that leaders retry until its completion is recorded in the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Deliver a message. It may arrive more than once, with the same key.
    Send {
        /// The destination.
        to: Destination,
        /// The message body.
        body: Bytes,
    },
    /// Append the follow-up command stored under this effect's key. It is applied only once, even
    /// if it is appended several times.
    Append,
}

/// Why an effect was rejected. The command continues, and its other changes are not undone.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EffectError {
    /// The outbox is full of unconfirmed effects.
    #[error("outbox of {bytes} bytes and {count} effects is full: cannot add {more} bytes")]
    OutboxFull {
        /// The number of effects in the outbox.
        count: usize,
        /// Their total size in bytes.
        bytes: usize,
        /// The size of the rejected effect in bytes.
        more: usize,
    },
    /// The message is too long.
    #[error("message of {len} bytes exceeds limit {MESSAGE_BYTES_MAX}")]
    Message {
        /// The size of the message in bytes.
        len: usize,
    },
    /// There are too many timers or monitors.
    #[error("{what} would exceed limit {limit}")]
    TooMany {
        /// Either `timers` or `monitors`.
        what: &'static str,
        /// The maximum allowed.
        limit: usize,
    },
    /// The name of a timer is too long.
    #[error("timer name of {len} bytes exceeds limit {TIMER_NAME_BYTES_MAX}")]
    TimerName {
        /// The size of the name in bytes.
        len: usize,
    },
}

/// The capacity left for a command's effects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EffectCapacity {
    pub(crate) outbox_count: usize,
    pub(crate) outbox_bytes: usize,
    pub(crate) outbox_count_max: usize,
    pub(crate) outbox_bytes_max: usize,
    /// How many more timers may be set. During the command, resetting a timer also counts.
    pub(crate) timers: usize,
    pub(crate) timers_max: usize,
    pub(crate) monitors: usize,
    pub(crate) monitors_max: usize,
}

/// One side effect that a command requested.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum EffectRequest {
    Send(Destination, Bytes),
    Append(Bytes),
    Timer(String, Duration),
    Cancel(String),
    Monitor(NodeName),
    Demonitor(NodeName),
    MonitorProcess(Process),
    DemonitorProcess(Process),
}
