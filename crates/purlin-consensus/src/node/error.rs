//! Errors from starting Raft, opening a group and managing a group.

use std::{io, path::PathBuf};

use purlin_core::NodeName;
use purlin_net::rpc::ServeError;
use purlin_store::shared::SharedOpenError;

use super::{GROUP_NAME_BYTES_MAX, Timing};

/// Why Raft could not start on a node. Nothing was left running.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The timeouts are inconsistent.
    #[error(
        "heartbeat {:?}, election_min {:?}, election_max {:?}: heartbeat must be above zero, \
         election_min at least twice heartbeat, and election_max above election_min",
        .0.heartbeat, .0.election_min, .0.election_max
    )]
    Timing(Timing),
    /// The log cannot be used.
    #[error(transparent)]
    Log(#[from] SharedOpenError),
    /// A directory cannot be made.
    #[error("{path}: {error}")]
    Io {
        /// The path of the directory.
        path: PathBuf,
        /// The I/O error.
        error: io::Error,
    },
    /// One of Raft's RPC method names is already registered on this node.
    #[error(transparent)]
    Serve(#[from] ServeError),
}

/// Why a group could not be opened. Nothing was changed in the group.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GroupError {
    /// The name has an invalid length or character.
    #[error(
        "group name {0:?} is not 1 to {GROUP_NAME_BYTES_MAX} letters, digits, `-`, `_`, `.` or `/`"
    )]
    Name(String),
    /// A group needs at least one voter.
    #[error("group {0} has no voters")]
    NoVoters(String),
    /// The group runs here already, with another machine.
    #[error("group {group} runs machine {running:?} here, not {asked:?}")]
    OtherMachine {
        /// The name of the group.
        group: String,
        /// The machine that the group runs.
        running: &'static str,
        /// The requested machine.
        asked: &'static str,
    },
    /// The group was ended with [`Raft::end`](crate::Raft::end). Its name can be reused once no
    /// node has its tombstone.
    #[error("group {0} has ended")]
    Ended(String),
    /// Too many groups.
    #[error("{0} groups on this node, which is the limit")]
    TooMany(usize),
    /// Its log or snapshot cannot be used.
    #[error("group {group}: {error}")]
    Io {
        /// The name of the group.
        group: String,
        /// The I/O error.
        error: io::Error,
    },
    /// The node's groups have been stopped.
    #[error("the groups of this node have been stopped")]
    Stopped,
}

/// An error from a management request, such as a membership change, transfer or snapshot.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ManageError {
    /// This node has no such group.
    #[error("no group {0:?} on this node")]
    NoGroup(String),
    /// The request did not reach the leader. Nothing was done.
    #[error("this node does not lead group {group}{}", leader.as_ref().map(|leader| format!("; {leader} does")).unwrap_or_default())]
    NotLeader {
        /// The name of the group.
        group: String,
        /// The last known leader.
        leader: Option<NodeName>,
    },
    /// The leader cannot reach a majority. Nothing was done.
    #[error("group {0} has no majority: start its voters, or see `purlin recover --help`")]
    NoQuorum(String),
    /// The request was refused for the given reason. Nothing was done.
    #[error("{0}")]
    Refused(String),
    /// The group has stopped on this node. Nothing was done.
    #[error("group {0} has stopped on this node")]
    Stopped(String),
    /// The request was in progress at the deadline or a leader change. It may be partly or fully
    /// done.
    #[error(
        "group {0} did not reply in time; the request may have been done{mark}",
        mark = self.outcome().mark()
    )]
    Unknown(String),
    /// This node has left the group but could not delete the group's data from its disk. Retry.
    #[error(
        "left group {group} but could not delete its log: {why}{mark}",
        mark = self.outcome().mark()
    )]
    Kept {
        /// The name of the group.
        group: String,
        /// The disk error.
        why: String,
    },
}

purlin_core::outcomes!(ManageError {
    NotLeader { leader, .. } => NotDone, RetryElsewhere(leader.clone());
    NoQuorum => NotDone, Retry;
    Stopped => NotDone, RetryElsewhere(None);
    NoGroup | Refused => NotDone, GiveUp;
    // Management requests specify a target state, so they are safe to repeat.
    Unknown | Kept => Unknown, Retry;
});
