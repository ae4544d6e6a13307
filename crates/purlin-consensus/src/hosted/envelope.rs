//! The formats of log entries and their replies.
//!
//! An entry consists of a stamp, added by the leader, and a request, encoded by the caller. The
//! stamp is a fixed-size header, so adding it takes one copy of the request and no decoding.

use std::cell::Cell;

use bytes::{BufMut, Bytes, BytesMut};
use minicbor::{Decode, Encode};
use purlin_core::{NodeName, WallTime};

use crate::machine::{EffectKey, Ended, LogTime, Process, Refused, Seen};

/// Maximum size of a request, in bytes.
pub const REQUEST_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The format version, stored in the first byte of an entry.
const FORMAT: u8 = 1;
const STAMP_BYTES: usize = 1 + 3 * 8;

/// The time and term at which the leader accepted a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Stamp {
    /// The leader's term. If it differs from the entry's term, that leadership ended before the
    /// entry was appended, and the stamp's time is ignored.
    pub term: u64,
    /// The group's clock: [`LogClock`](super::LogClock).
    pub time: LogTime,
    /// The leader's wall clock.
    pub wall: WallTime,
}

/// The format byte of an entry whose header is unknown or truncated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct UnknownFormat(pub(super) u8);

impl Stamp {
    /// Builds a log entry from this stamp and an encoded `request`.
    #[must_use]
    pub fn entry(&self, request: &[u8]) -> Bytes {
        let mut entry = BytesMut::with_capacity(STAMP_BYTES + request.len());
        entry.put_u8(FORMAT);
        entry.put_u64_le(self.term);
        entry.put_u64_le(self.time.as_millis());
        entry.put_u64_le(self.wall.as_millis());
        entry.put_slice(request);
        entry.freeze()
    }

    pub(super) fn split(entry: &[u8]) -> Result<(Self, &[u8]), UnknownFormat> {
        let format = entry.first().copied().unwrap_or(0);
        if format != FORMAT || entry.len() < STAMP_BYTES {
            return Err(UnknownFormat(format));
        }
        let (head, request) = entry.split_at(STAMP_BYTES);
        let word = |n: usize| {
            let at = 1 + 8 * n;
            u64::from_le_bytes(head[at..at + 8].try_into().expect("8 bytes"))
        };
        let time = LogTime::from_millis(word(1));
        Ok((Self { term: word(0), time, wall: WallTime::from_millis(word(2)) }, request))
    }
}

/// Identifies a command within a session, so that retries are deduplicated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Slot {
    /// The session ID, which is the index of the entry that opened it.
    #[n(0)]
    pub session: u64,
    /// The command's sequence number, from 1. A retry reuses the number of the first attempt.
    #[n(1)]
    pub seq: u64,
    /// The caller will not resend any command up to this sequence number.
    #[n(2)]
    pub acked: u64,
}

/// The operation that a log entry carries.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Request {
    /// A command of the machine.
    #[n(0)]
    Command {
        /// For deduplication; without it, a retry may apply twice.
        #[n(0)]
        slot: Option<Slot>,
        /// The version of the machine that introduced the command.
        #[n(1)]
        since: u32,
        /// The command, encoded.
        #[cbor(n(2), with = "minicbor::bytes")]
        body: Vec<u8>,
    },
    /// Begin a session.
    #[n(1)]
    Open {
        /// The session expires after this many milliseconds without a request.
        #[n(0)]
        ttl_ms: u64,
    },
    /// Keep a session alive without a command.
    #[n(2)]
    Keep {
        /// The session ID.
        #[n(0)]
        session: u64,
    },
    /// End a session.
    #[n(3)]
    Close {
        /// The session ID.
        #[n(0)]
        session: u64,
    },
    /// Only advances the group's clock. The leader appends it when a timer or session is due.
    #[n(4)]
    Tick,
    /// The leader reports that a monitored node changed status.
    #[n(5)]
    NodeSeen {
        /// The monitored node.
        #[cbor(n(0), with = "crate::hosted::names")]
        node: NodeName,
        /// The node's new status.
        #[n(1)]
        seen: Seen,
    },
    /// Every member supports this version of the machine.
    #[n(6)]
    Upgrade {
        /// The version to upgrade to.
        #[n(0)]
        to: u32,
    },
    /// Confirms that the leader has run all effects up to `through`.
    #[n(7)]
    Ran {
        /// The key of the last completed effect.
        #[n(0)]
        through: EffectKey,
    },
    /// Apply a follow-up command that waits in the outbox.
    #[n(8)]
    Appended {
        /// The command's key in the outbox.
        #[n(0)]
        key: EffectKey,
    },
    /// Resume the machine after a command panicked.
    #[n(9)]
    Resume,
    /// The leader reports that a monitored process has ended.
    #[n(10)]
    ProcessEnded {
        /// The monitored process.
        #[n(0)]
        process: Process,
        /// How the process ended.
        #[n(1)]
        how: Ended,
    },
    /// End the group. All later requests are ignored.
    #[n(11)]
    End,
}

impl Request {
    /// Encodes the request for the log.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        encoded(self).into()
    }

    /// Reads what [`Request::encode`] wrote.
    ///
    /// # Errors
    /// [`Refused::Malformed`].
    pub fn decode(bytes: &[u8]) -> Result<Self, Refused> {
        decode_whole(bytes).map_err(|why| Refused::Malformed {
            field: "request".to_owned(),
            value: format!("of {} bytes", bytes.len()),
            why,
        })
    }
}

/// The result of a request, which is the same on every member.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Answer {
    /// The command was applied, now or in an earlier attempt; this is its reply, encoded.
    #[n(0)]
    Done {
        /// The reply.
        #[cbor(n(0), with = "minicbor::bytes")]
        reply: Vec<u8>,
    },
    /// A request other than a command succeeded.
    #[n(1)]
    Noted,
    /// The session began.
    #[n(2)]
    Opened {
        /// The session ID.
        #[n(0)]
        session: u64,
    },
    /// There is no such session: it ended, or its group was restored. This attempt did nothing; an
    /// earlier one may have.
    #[n(3)]
    NoSession,
    /// An earlier attempt was applied, and its reply is no longer kept.
    #[n(4)]
    Forgotten,
    /// The sequence number is beyond the session's window of in-flight commands. Nothing was done.
    #[n(5)]
    OutsideWindow {
        /// The highest sequence number currently allowed.
        #[n(0)]
        last: u64,
    },
    /// An earlier command halted the machine. Nothing was done.
    #[n(6)]
    Halted {
        /// The log index of the command that panicked.
        #[n(0)]
        index: u64,
        /// The panic message.
        #[n(1)]
        why: String,
    },
    /// This command panicked. It may be partly applied, and is not retried.
    #[n(7)]
    Poisoned {
        /// The command's log index.
        #[n(0)]
        index: u64,
        /// The panic message.
        #[n(1)]
        why: String,
    },
    /// The request cannot be decoded. Nothing was done.
    #[n(8)]
    Undecodable {
        /// The decoding error.
        #[n(0)]
        why: String,
    },
    /// The command needs a newer machine version than the group runs. Nothing was done.
    #[n(9)]
    TooNew {
        /// The version that introduced the command.
        #[n(0)]
        since: u32,
        /// The version in force.
        #[n(1)]
        version: u32,
    },
    /// This attempt did nothing, because the caller had already acknowledged its sequence number.
    /// The caller has either received the earlier result or abandoned it.
    #[n(11)]
    Acknowledged,
    /// The group has reached its session limit. Nothing was done.
    #[n(10)]
    SessionsFull {
        /// The maximum number of sessions.
        #[n(0)]
        limit: u64,
    },
}

impl Answer {
    /// Encodes the reply for the caller.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        encoded(self).into()
    }

    /// Reads what [`Answer::encode`] wrote.
    ///
    /// # Errors
    /// A human-readable decoding error.
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        decode_whole(bytes)
    }
}

/// The maximum capacity that the scratch buffer retains between values.
const SCRATCH_BYTES_MAX: usize = 64 * 1024;

/// Encodes `value` for the log or a message, in a vector with no spare capacity.
///
/// # Panics
/// If its `Encode` fails, which derived ones do not.
pub fn encoded<T: Encode<()>>(value: &T) -> Vec<u8> {
    thread_local! {
        /// The encoded size is not known in advance, and one copy is cheaper than growing a vector.
        static SCRATCH: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
    }
    let mut scratch = SCRATCH.take();
    minicbor::encode(value, &mut scratch).expect("encoding to memory");
    let exact = scratch.as_slice().to_vec();
    scratch.clear();
    scratch.shrink_to(SCRATCH_BYTES_MAX);
    SCRATCH.set(scratch);
    exact
}

/// Decodes one value that must fill `bytes`.
pub fn decode_whole<T: for<'b> Decode<'b, ()>>(bytes: &[u8]) -> Result<T, String> {
    let mut decoder = minicbor::Decoder::new(bytes);
    let value = decoder.decode().map_err(|error| error.to_string())?;
    let left = bytes.len() - decoder.position();
    if left > 0 { Err(format!("{left} bytes are left over")) } else { Ok(value) }
}
