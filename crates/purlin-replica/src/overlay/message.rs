//! Messages between the overlays of two replicas. They are part of the wire format.
//!
//! They share the set's service with the [replica's messages](crate::wire), and are sent only to a
//! release that has the overlay. Kinds are only ever appended.

use purlin_core::hlc::NodeTag;
use purlin_core::postcard;
use serde::{Deserialize, Serialize};

use super::{interests::MemberInterest, tallies::Tally};
use crate::wire::{MessageError, OVERLAY, UNVERSIONED};

/// A message between the overlays of two replicas of one set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message(pub(super) Body);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Body {
    /// Creates or renews a link.
    Heartbeat(Heartbeat),
    /// The sender runs the set and has no link to the receiver.
    Unlinked { asks: bool },
    /// The interests of members that do not keep every key, or did not earlier.
    Interests(Vec<MemberInterest>),
    /// The sender lacks the state of these members, and waits for it for `for_ms`.
    Wanted { members: Vec<NodeTag>, for_ms: u32 },
    /// The sender's state includes the state of these members.
    Offered(Vec<NodeTag>),
    /// Acknowledgements of ended incarnations by the list of members that has the hash `members`.
    Tallies { members: u64, tallies: Vec<Tally> },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Heartbeat {
    /// Whether the sender chooses this link itself.
    pub(super) is_chosen: bool,
    /// Whether the sender waits for a reply.
    pub(super) asks: bool,
    /// The fingerprint of the sender's state.
    pub(super) state: u64,
    /// The hash of the interests that the sender knows.
    pub(super) interests: u64,
}

impl Message {
    /// Encodes the message.
    ///
    /// # Panics
    /// Never: every message can be written.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_extend(&self.0, vec![UNVERSIONED, OVERLAY])
            .expect("numbers and bytes can always be written")
    }

    /// Decodes a message. Returns `None` if the bytes are for the replica, not for its overlay.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Result<Self, MessageError>> {
        let body = postcard::from_bytes(bytes.strip_prefix(&[UNVERSIONED, OVERLAY])?);
        Some(body.map(Self).map_err(|error| MessageError::Undecodable(error.to_string())))
    }
}
