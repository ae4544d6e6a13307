//! openraft's generic types, instantiated for this crate.

use std::fmt;

use bytes::Bytes;
use openraft::{RaftTypeConfig, base::OptionalSend, raft::responder::Responder};
use purlin_core::NodeName;

use super::runtime::Runtime;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Types;

impl RaftTypeConfig for Types {
    type D = Proposal;
    type R = Bytes;
    type NodeId = u64;
    type Node = MemberNode;
    type Term = u64;
    // As in the Raft paper: at most one leader per term, which our checker verifies.
    type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>;
    type Vote = openraft::impls::Vote<Self::LeaderId>;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<u64, MemberNode>;
    type Payload = Payload;
    type Entry = openraft::Entry<CommittedLeaderId, Self::Payload>;
    type AsyncRuntime = Runtime;
    type Responder<T>
        = CallbackResponder<T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

pub(super) type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>;
pub(super) type CommittedLeaderId = <LeaderId as openraft::vote::RaftLeaderId>::Committed;
pub(super) type Vote = openraft::impls::Vote<LeaderId>;
pub(super) type LogId = openraft::LogId<CommittedLeaderId>;
pub(super) type Payload = openraft::EntryPayload<Proposal, Membership>;
pub(super) type Entry = openraft::Entry<CommittedLeaderId, Payload>;
pub(super) type Membership = openraft::Membership<u64, MemberNode>;
pub(super) type StoredMembership = openraft::StoredMembership<CommittedLeaderId, Membership>;
pub(super) type SnapshotMeta = openraft::SnapshotMeta<CommittedLeaderId, Membership>;

/// A log entry's payload for the machine, including the leader's timestamp.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Proposal(pub(super) Bytes);

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// The node name of a group member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MemberNode(pub(super) NodeName);

/// Delivers a result through a callback on the completing task, without an extra task hop.
pub(super) struct CallbackResponder<T>(Box<dyn FnOnce(T) + Send>);

impl<T> CallbackResponder<T> {
    pub(super) fn new(then: impl FnOnce(T) + Send + 'static) -> Self {
        Self(Box::new(then))
    }
}

impl<T: OptionalSend + 'static> Responder<Types, T> for CallbackResponder<T> {
    fn on_complete(self, result: T) {
        (self.0)(result);
    }
}
