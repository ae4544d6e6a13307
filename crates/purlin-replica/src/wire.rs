//! Messages between replicas. They are part of the wire format, and their size is bounded before
//! decoding.
//!
//! The first byte of a message is its version. Version 0 is reserved for `Greet` and `Unreadable`,
//! whose layout never changes, so any two releases can exchange their supported versions. For all
//! other messages, a release supports its own version and the previous one. New kinds and fields
//! require a new version. Two replicas use their highest common version. If there is none, each
//! notifies the other, counts the event and reports the other as incompatible, instead of silently
//! dropping its messages.

use purlin_core::hlc::NodeTag;
use purlin_core::postcard;
use serde::{Deserialize, Serialize};

use crate::{
    context::ScopedContexts,
    digest::{FANOUT, Leaf},
    interest::Interest,
    log::Seq,
    slot::Slot,
    store::{Entries, Update},
};

#[doc(hidden)]
#[expect(deprecated, reason = "re-exports former names")]
pub use crate::deprecated::Terms;

/// The version this release writes.
pub const VERSION: u8 = 1;
/// The oldest version this release reads.
pub const OLDEST: u8 = 1;

/// The version byte of the messages whose layout is the same in all releases.
pub(crate) const UNVERSIONED: u8 = 0;
const GREET: u8 = 1;
const UNREADABLE: u8 = 2;
/// Starts a message of the overlay, which only releases with an overlay receive.
pub(crate) const OVERLAY: u8 = 3;

/// A range of supported protocol versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versions {
    /// The oldest supported version.
    pub oldest: u8,
    /// The newest supported version.
    pub newest: u8,
}

impl Versions {
    /// The versions that this release supports.
    pub const OURS: Self = Self { oldest: OLDEST, newest: VERSION };

    /// Returns the highest version in both ranges, or `None` if they do not overlap.
    #[must_use]
    pub fn common(self, theirs: Self) -> Option<u8> {
        let newest = self.newest.min(theirs.newest);
        (newest >= self.oldest && newest >= theirs.oldest).then_some(newest)
    }
}

impl std::fmt::Display for Versions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.oldest == self.newest {
            true => write!(f, "version {}", self.newest),
            false => write!(f, "versions {} to {}", self.oldest, self.newest),
        }
    }
}

/// The first message between two replicas. It is sent again when the sender's interest changes.
///
/// Later releases may append fields. Unknown trailing bytes are ignored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Greeting {
    /// The versions that the sender supports.
    pub speaks: Versions,
    /// The number of this greeting. It increases when the sender's interest changes.
    pub number: u32,
    /// The number of the latest greeting received from the other replica, or 0 if none.
    pub heard: u32,
    /// Whether the sender still needs an acknowledgement of its greeting.
    pub asks: bool,
    /// Which keys the sender keeps.
    pub keeps: Interest,
    /// The subset of `keeps` that the sender wants to continue keeping.
    pub wants: Interest,
    /// Whether the sender still keeps every key that it wrote in this incarnation.
    pub keeps_own: bool,
}

/// The greeting numbers that identify the interests on which a comparison is based.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GreetingNumbers {
    /// The requester's greeting number.
    pub asker: u32,
    /// The responder's greeting number.
    pub answerer: u32,
}

/// The id of an anti-entropy session, assigned by the requester.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Session(pub u32);

/// A message between two replicas of one set. Kinds are only ever appended, under a new version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// Announces the sender's versions and interest.
    Greet(Greeting),
    /// Reports that the sender does not support the version `heard`.
    Unreadable {
        /// The unsupported version.
        heard: u8,
        /// The versions that the sender supports.
        speaks: Versions,
    },
    /// The sender's log up to `upto`, as one update.
    Updates {
        /// The position in the sender's log.
        upto: Seq,
        /// The deltas between the receiver's last confirmation and `upto`.
        #[serde(with = "crate::pack")]
        update: Update,
        /// The number of the receiver's greeting whose interest was used to filter the update.
        by: u32,
        /// Whether the filter kept all entries.
        whole: bool,
    },
    /// Confirms that the sender has joined the receiver's log up to `upto`.
    Confirm {
        /// The position in the receiver's log.
        upto: Seq,
    },
    /// Refuses all or part of a batch. The receiver retries it later.
    Refuse {
        /// The position in the receiver's log.
        upto: Seq,
        /// A human-readable reason.
        reason: String,
    },
    /// Asks the receiver to run anti-entropy, because it may lack writes that the sender cannot
    /// stream.
    Behind,
    /// Starts an anti-entropy session to fetch what the sender lacks.
    Compare {
        /// The session id.
        session: Session,
        /// Identifies the keys to compare, which are those that both replicas keep.
        terms: GreetingNumbers,
        /// The requester's root digest.
        root: u64,
        /// The requester's causal contexts.
        seen: ScopedContexts,
        /// The incarnations that the requester considers ended and no longer accepts messages from.
        ended: Vec<NodeTag>,
    },
    /// Answers `Compare` when the requester lacks nothing.
    Equal {
        /// The session id.
        session: Session,
        /// As in [`Message::Branches`].
        ended: Vec<NodeTag>,
    },
    /// Answers `Compare` with branch digests when the states may differ.
    Branches {
        /// The session id.
        session: Session,
        /// The responder's causal contexts. Every later piece is at least as new.
        seen: ScopedContexts,
        /// The incarnations that the responder considers ended, including pruned ones that the
        /// requester still tracks.
        ended: Vec<NodeTag>,
        /// The responder's branch digests, in order. There are exactly [`FANOUT`].
        hashes: Vec<u64>,
    },
    /// Requests the leaves of a branch whose digests differ from `hashes`, starting at `from`.
    Fetch {
        /// The session id.
        session: Session,
        /// The same terms as in `Compare`.
        terms: GreetingNumbers,
        /// The branch.
        branch: u8,
        /// The requester's leaf digests, in order. There are none or exactly [`FANOUT`].
        hashes: Vec<u64>,
        /// The slot at which to resume if the previous response was truncated.
        from: Option<Slot>,
    },
    /// Answers `Fetch` with the entries of the differing leaves.
    Pieces {
        /// The session id.
        session: Session,
        /// The branch.
        branch: u8,
        /// The pieces, in slot order.
        pieces: Vec<Piece>,
        /// Where the next fetch has to begin; `None` when the branch is done.
        next: Option<Slot>,
    },
}

/// Everything a replica keeps in a part of one leaf.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Piece {
    /// The leaf.
    pub leaf: Leaf,
    /// The first slot of the part; `None` for the start of the leaf.
    pub from: Option<Slot>,
    /// The first slot after the part; `None` for the end of the leaf.
    pub to: Option<Slot>,
    /// The entries.
    #[serde(with = "crate::pack::entries")]
    pub entries: Entries,
}

/// Why a message was refused: it was counted and dropped.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MessageError {
    /// The message has a version that this release does not support.
    #[error(
        "replica message has version {0}; this release supports versions {OLDEST} to {VERSION}"
    )]
    Version(u8),
    /// The bytes cannot be decoded as a message.
    #[error("undecodable replica message: {0}")]
    Undecodable(String),
    /// The message has the wrong number of digests.
    #[error("expected {FANOUT} digests, found {found}")]
    Digests {
        /// The number of digests in the message.
        found: usize,
    },
    /// A piece holds slots outside its own range.
    #[error("key {slot:?} is outside the range of its piece of leaf {leaf:?}")]
    OutsideOfPiece {
        /// The leaf.
        leaf: Leaf,
        /// The slot.
        slot: Slot,
    },
}

impl Message {
    /// Encodes the message.
    ///
    /// # Panics
    /// Never: every message can be written.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let written = match self {
            Self::Greet(greeting) => postcard::to_extend(greeting, vec![UNVERSIONED, GREET]),
            Self::Unreadable { heard, speaks } => {
                postcard::to_extend(&(heard, speaks), vec![UNVERSIONED, UNREADABLE])
            }
            other => postcard::to_extend(other, vec![VERSION]),
        };
        written.expect("maps, numbers and bytes can always be written")
    }

    /// Decodes a message and checks that its fields are consistent.
    ///
    /// # Errors
    /// [`MessageError`]: count it and drop the message. The sender will retry.
    pub fn decode(bytes: &[u8]) -> Result<Self, MessageError> {
        let undecodable = |error: postcard::Error| MessageError::Undecodable(error.to_string());
        let message = match bytes {
            [UNVERSIONED, GREET, rest @ ..] => {
                Self::Greet(postcard::take_from_bytes(rest).map_err(undecodable)?.0)
            }
            [UNVERSIONED, UNREADABLE, rest @ ..] => {
                let (heard, speaks) = postcard::take_from_bytes(rest).map_err(undecodable)?.0;
                Self::Unreadable { heard, speaks }
            }
            [OLDEST..=VERSION, rest @ ..] => postcard::from_bytes(rest).map_err(undecodable)?,
            [version, ..] if *version != UNVERSIONED => {
                return Err(MessageError::Version(*version));
            }
            _ => return Err(MessageError::Undecodable("unknown greeting type".to_owned())),
        };
        match &message {
            Self::Branches { hashes, .. } if hashes.len() != FANOUT => {
                Err(MessageError::Digests { found: hashes.len() })
            }
            Self::Fetch { hashes, .. } if !hashes.is_empty() && hashes.len() != FANOUT => {
                Err(MessageError::Digests { found: hashes.len() })
            }
            Self::Pieces { pieces, .. } => {
                pieces.iter().try_for_each(Piece::check)?;
                Ok(message)
            }
            Self::Branches { .. }
            | Self::Fetch { .. }
            | Self::Greet(_)
            | Self::Unreadable { .. }
            | Self::Updates { .. }
            | Self::Confirm { .. }
            | Self::Refuse { .. }
            | Self::Behind
            | Self::Compare { .. }
            | Self::Equal { .. } => Ok(message),
        }
    }
}

impl Piece {
    /// Returns the inclusive start and exclusive end of the piece's slot range.
    pub(crate) fn range(&self) -> (Slot, Option<Slot>) {
        let (start, end) = self.leaf.range();
        (self.from.clone().unwrap_or(start), self.to.clone().or(end))
    }

    fn check(&self) -> Result<(), MessageError> {
        let (start, end) = self.leaf.range();
        let (from, to) = self.range();
        let inside = |slot: &Slot| {
            *slot >= start
                && end.as_ref().is_none_or(|end| slot < end)
                && *slot >= from
                && to.as_ref().is_none_or(|to| slot < to)
        };
        let bounds = self.from.iter().filter(|&slot| Leaf::of(slot) != self.leaf);
        let outside = self.entries.iter().map(|(slot, _)| slot).filter(|slot| !inside(slot));
        match bounds.chain(outside).next() {
            Some(slot) => Err(MessageError::OutsideOfPiece { leaf: self.leaf, slot: slot.clone() }),
            None => Ok(()),
        }
    }
}
