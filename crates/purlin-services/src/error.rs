//! Errors of commands and reads, with retry advice.

use minicbor::{Decode, Encode};
use purlin_core::{Advice, NodeName, Outcome};

/// An error from a coordination request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// The command was not done, or its outcome is unknown.
    #[error(transparent)]
    Command(#[from] CommandError),
    /// The read failed.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A request to an external service with the same guarantees failed.
    #[error(transparent)]
    Service(#[from] ServiceError),
}

impl RequestError {
    /// Returns the reason if the machine refused the command.
    #[must_use]
    pub fn refused(&self) -> Option<&Refused> {
        match self {
            Self::Command(CommandError::Refused(refused)) => Some(refused),
            Self::Command(_) | Self::Read(_) | Self::Service(_) => None,
        }
    }
}

purlin_core::outcomes!(RequestError {
    Command(error) => error.outcome(), error.advice();
    Read(error) => error.outcome(), error.advice();
    Service(error) => error.outcome, error.advice.clone();
});

/// An error from an external service that implements the traits of this crate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{service}: {why}{mark}", mark = outcome.mark())]
pub struct ServiceError {
    /// The name of the service.
    pub service: &'static str,
    /// The service's error message, or the reason why the request failed.
    pub why: String,
    /// Whether the operation may have taken effect.
    pub outcome: Outcome,
    /// What the caller should do next.
    pub advice: Advice,
}

/// Why a command may not enter the log. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Encode, Decode)]
pub enum Refused {
    /// A value exceeds its limit.
    #[error("{field} of {value} exceeds limit {limit}")]
    #[n(0)]
    AboveLimit {
        /// The name of the field.
        #[n(0)]
        field: String,
        /// The actual size or count.
        #[n(1)]
        value: u64,
        /// The maximum allowed.
        #[n(2)]
        limit: u64,
    },
    /// A value is invalid.
    #[error("{field} {value:?} {why}")]
    #[n(1)]
    Malformed {
        /// The name of the field.
        #[n(0)]
        field: String,
        /// The invalid value.
        #[n(1)]
        value: String,
        /// The problem, as a phrase that follows the value, such as "is empty".
        #[n(2)]
        why: String,
    },
    /// The command would exceed a quota.
    #[error("{field} would grow to {value}, and the quota is {limit}")]
    #[n(2)]
    OverQuota {
        /// The name of the limited quantity.
        #[n(0)]
        field: String,
        /// The total that the command would produce.
        #[n(1)]
        value: u64,
        /// The quota.
        #[n(2)]
        limit: u64,
    },
}

/// Why a command has no reply.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CommandError {
    /// This node found no leader before the deadline. Nothing was done.
    #[error("group {group} has no leader known to this node")]
    NoLeader {
        /// The name of the group.
        group: String,
    },
    /// The leader cannot reach a majority and refuses commands until it can. Nothing was done.
    #[error("the leader of group {group} has no majority: too few voters are reachable")]
    NoQuorum {
        /// The name of the group.
        group: String,
    },
    /// The machine refused the command. Nothing was done.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// Too many commands are pending. Nothing was done. Reduce the request rate.
    #[error("too many pending commands: {waiting}, limit {max}")]
    Full {
        /// The pending amount: bytes on the leader, this node's commands, or low-priority commands.
        waiting: usize,
        /// The limit, in the same unit.
        max: usize,
    },
    /// The leader's disk is full. Nothing was done. Commands are accepted again once space is
    /// freed.
    #[error("the disk of leader {node} is full")]
    NoSpace {
        /// The leader.
        node: NodeName,
    },
    /// The group has stopped on the leader or on the forwarding node. Nothing was done.
    #[error("group {group} has stopped on {node}")]
    Stopped {
        /// The name of the group.
        group: String,
        /// The node on which the group has stopped.
        node: NodeName,
    },
    /// This node has left the cluster and can no longer reach any group. Nothing was done.
    #[error("{node} has left the cluster: use group {group} from another node")]
    Left {
        /// The name of the group.
        group: String,
        /// This node.
        node: NodeName,
    },
    /// An earlier command panicked, and the machine waits to be resumed. Nothing was done.
    #[error(
        "the machine was halted by the command at index {index}: {why}; `purlin raft resume \
         GROUP` skips that command"
    )]
    Halted {
        /// The log index of the command that panicked.
        index: u64,
        /// The panic message.
        why: String,
    },
    /// This command panicked. It may be partly applied, and is not retried.
    #[error(
        "the command panicked at index {index} and halted the machine: {why}; `purlin raft \
         resume GROUP` skips it{mark}",
        mark = self.outcome().mark()
    )]
    Poisoned {
        /// The command's log index.
        index: u64,
        /// The panic message.
        why: String,
    },
    /// The command needs a newer machine version than the group runs. Nothing was done.
    #[error("the command needs version {since} of the machine, and the group runs {version}")]
    TooNew {
        /// The version that introduced the command.
        since: u32,
        /// The version in force.
        version: u32,
    },
    /// The command cannot be decoded by the members. Nothing was done.
    #[error("the members cannot decode the command: {0}")]
    Undecodable(String),
    /// The group has reached its session limit. Nothing was done.
    #[error("the group has {0} sessions, which is the limit")]
    SessionsFull(u64),
    /// The command was sent, but the deadline passed or the leader changed before a reply. It may
    /// have been applied, or may be applied later.
    #[error("the command timed out; it may have been done{mark}", mark = self.outcome().mark())]
    Unknown,
    /// The command was applied, but its reply is no longer kept or cannot be decoded.
    #[error("the command was done, but its reply is lost: {0}{mark}", mark = self.outcome().mark())]
    ReplyLost(String),
    /// The member policy does not grant coordination to this node. The text names the grant.
    #[error("{0}")]
    Denied(String),
    /// The group is a shard whose keys are being moved to other shards. Nothing was done.
    #[error("the shard {group} accepts no writes, because its store is being re-sharded")]
    Resharding {
        /// The name of the group.
        group: String,
    },
    /// A restore is replacing the group's state. Nothing was done.
    #[error("{0}")]
    Restoring(String),
}

purlin_core::outcomes!(CommandError {
    NoLeader | NoQuorum | Full | TooNew | SessionsFull | NoSpace | Resharding | Restoring => NotDone, Retry;
    Stopped | Left => NotDone, RetryElsewhere(None);
    Refused | Denied | Halted | Undecodable => NotDone, GiveUp;
    Unknown | ReplyLost => Unknown, SameRequestIdOnly;
    Poisoned => Unknown, GiveUp;
});

/// Why nothing was read. A read changes nothing, so it may always be repeated.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// This node found no leader before the deadline.
    #[error("group {group} has no leader known to this node")]
    NoLeader {
        /// The name of the group.
        group: String,
    },
    /// The leader cannot reach a majority, or holds no lease.
    #[error("the leader of group {group} has no majority: too few voters are reachable")]
    NoQuorum {
        /// The name of the group.
        group: String,
    },
    /// Only the leader serves this kind of read, and this node is not the leader.
    #[error("this node does not lead group {group}{}", leader.as_ref().map(|leader| format!("; {leader} does")).unwrap_or_default())]
    NotLeader {
        /// The name of the group.
        group: String,
        /// The last known leader.
        leader: Option<NodeName>,
    },
    /// This node is not a member of the group, so it has no state to read.
    #[error("{node} is not a member of group {group}")]
    NotMember {
        /// The name of the group.
        group: String,
        /// This node.
        node: NodeName,
    },
    /// The local state may be older than the requested bound.
    #[error("the state of group {group} on {node} may be older than {bound_ms} ms")]
    TooOld {
        /// The name of the group.
        group: String,
        /// This node.
        node: NodeName,
        /// The maximum age allowed, in milliseconds.
        bound_ms: u64,
    },
    /// This member did not catch up with the leader before the deadline.
    #[error("{node} did not catch up with entry {index} of group {group} in time")]
    Behind {
        /// The name of the group.
        group: String,
        /// This node.
        node: NodeName,
        /// The log index that the read waited for.
        index: u64,
    },
    /// The group has stopped on this node.
    #[error("group {group} has stopped on {node}")]
    Stopped {
        /// The name of the group.
        group: String,
        /// This node.
        node: NodeName,
    },
    /// This node has left the cluster and can no longer reach any group.
    #[error("{node} has left the cluster: use group {group} from another node")]
    Left {
        /// The name of the group.
        group: String,
        /// This node.
        node: NodeName,
    },
    /// The group is a shard whose keys are being moved to other shards.
    #[error("the shard {group} serves no reads, because its store is being re-sharded")]
    Resharding {
        /// The name of the group.
        group: String,
    },
}

purlin_core::outcomes!(ReadError {
    // Reads change nothing.
    NoLeader | NoQuorum | Behind | Resharding => NotDone, Retry;
    NotLeader { leader, .. } => NotDone, RetryElsewhere(leader.clone());
    NotMember | TooOld | Stopped | Left => NotDone, RetryElsewhere(None);
});
