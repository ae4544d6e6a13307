//! The wire format of remote calls. No I/O.
//!
//! ```text
//! request | 1 | flags | call (8) | method (8) | remaining ms (4) | [trace (25)] | body
//! cast    | 2 | flags | method (8) | [trace (25)] | body
//! reply   | 3 | call (8) | body
//! failure | 4 | call (8) | code | text
//! cancel  | 5 | call (8)
//! confirm | 6 | method (8) | fingerprint (8)
//! ```

use std::{fmt, time::Duration};

use purlin_core::{Fnv1a, TraceContext};

use super::codec::{CAST, FAILURE, REPLY, REQUEST, flags, number, put_trace, trace};
use crate::{frame::ServiceId, payload::PayloadBuf};

/// The service number of remote calls.
pub const RPC: ServiceId = ServiceId(1);

const CANCEL: u8 = 5;
const CONFIRMATION: u8 = 6;

/// The flag of a request whose sender reads a reply by names.
pub(crate) const CHECKED: u8 = 2;
/// The flag of a request or cast whose body ends with its shape and the fingerprint of its types.
pub(crate) const DESCRIBED: u8 = 4;

/// A method's number on the wire: a hash of its name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MethodId(pub u64);

impl MethodId {
    /// The number of the method called `name` (FNV-1a, 64 bits).
    #[must_use]
    pub const fn of(name: &str) -> Self {
        Self(Fnv1a::hash(name.as_bytes()))
    }
}

impl fmt::Debug for MethodId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Why a call failed at the callee, as sent to the caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
#[non_exhaustive]
pub enum FailureCode {
    /// The callee has no handler for the method.
    NoMethod = 1,
    /// The request could not be decoded.
    Undecodable = 2,
    /// The handler refused and did nothing.
    Rejected = 3,
    /// The handler refused and did nothing; another node may accept.
    RejectedHere = 4,
    /// Too many handlers run.
    Overloaded = 5,
    /// The handler panicked.
    Panicked = 6,
    /// The handler ended without an answer.
    Abandoned = 7,
    /// The handler ran, its reply could not be sent.
    ReplyUnsendable = 8,
    /// The handler was stopped at the caller's deadline.
    Deadline = 9,
    /// The process called does not exist.
    NoProcess = 10,
    /// The target process is a later incarnation than the one addressed.
    Stale = 11,
    /// The node is being drained and takes no new calls.
    Draining = 12,
    /// An unknown code, sent by a newer version.
    Other = 255,
}

impl FailureCode {
    fn from_wire(byte: u8) -> Self {
        match byte {
            1 => Self::NoMethod,
            2 => Self::Undecodable,
            3 => Self::Rejected,
            4 => Self::RejectedHere,
            5 => Self::Overloaded,
            6 => Self::Panicked,
            7 => Self::Abandoned,
            8 => Self::ReplyUnsendable,
            9 => Self::Deadline,
            10 => Self::NoProcess,
            11 => Self::Stale,
            12 => Self::Draining,
            _ => Self::Other,
        }
    }
}

/// The header fields that requests and casts share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Head {
    /// The requested method.
    pub method: MethodId,
    /// The caller's trace.
    pub trace: Option<TraceContext>,
}

/// Writes the header of a request.
#[inline]
pub(crate) fn request(payload: &mut PayloadBuf<'_>, call: u64, within: Duration, head: &Head) {
    // Round up, so that a short timeout does not become zero and prevent the handler from running.
    let millis = within.as_nanos().div_ceil(1_000_000);
    let millis = u32::try_from(millis).unwrap_or(u32::MAX);
    let mut fixed = [0; 22];
    fixed[0] = REQUEST;
    fixed[1] = flags(head.trace.as_ref());
    fixed[2..10].copy_from_slice(&call.to_le_bytes());
    fixed[10..18].copy_from_slice(&head.method.0.to_le_bytes());
    fixed[18..22].copy_from_slice(&millis.to_le_bytes());
    payload.put(&fixed);
    put_trace(&mut |part| payload.put(part), head.trace.as_ref());
}

/// Writes the header of a cast.
#[inline]
pub(crate) fn cast(payload: &mut PayloadBuf<'_>, head: &Head) {
    let mut fixed = [0; 10];
    fixed[0] = CAST;
    fixed[1] = flags(head.trace.as_ref());
    fixed[2..10].copy_from_slice(&head.method.0.to_le_bytes());
    payload.put(&fixed);
    put_trace(&mut |part| payload.put(part), head.trace.as_ref());
}

/// Writes the header of a reply.
#[inline]
pub(crate) fn reply(payload: &mut PayloadBuf<'_>, call: u64) {
    let mut fixed = [0; 9];
    fixed[0] = REPLY;
    fixed[1..9].copy_from_slice(&call.to_le_bytes());
    payload.put(&fixed);
}

pub(crate) fn failure(payload: &mut PayloadBuf<'_>, call: u64, code: FailureCode, text: &str) {
    payload.put_u8(FAILURE);
    payload.put(&call.to_le_bytes());
    payload.put_u8(code as u8);
    let end = text.char_indices().map(|(at, _)| at).find(|at| *at >= 512).unwrap_or(text.len());
    payload.put(&text.as_bytes()[..end]);
}

pub(crate) fn cancel(payload: &mut PayloadBuf<'_>, call: u64) {
    payload.put_u8(CANCEL);
    payload.put(&call.to_le_bytes());
}

/// Writes that the handler of `method` has the types with `fingerprint`. Only a described request causes it.
pub(crate) fn confirmation(payload: &mut PayloadBuf<'_>, method: MethodId, fingerprint: u64) {
    payload.put_u8(CONFIRMATION);
    payload.put(&method.0.to_le_bytes());
    payload.put(&fingerprint.to_le_bytes());
}

/// Reads the result of [`confirmation`]. It is no [`Message`], because released programs match all variants of that.
pub(crate) fn read_confirmation(payload: &[u8]) -> Option<(MethodId, u64)> {
    let (method, rest) = number(payload.strip_prefix(&[CONFIRMATION])?)?;
    Some((MethodId(method), number(rest)?.0))
}

/// A message of the call protocol, borrowed from its frame.
#[derive(Debug, PartialEq, Eq)]
pub enum Message<'a> {
    /// A request that expects a reply.
    Request {
        /// The call number, assigned by the caller.
        call: u64,
        /// The time remaining until the caller's deadline.
        within: Duration,
        /// Method and trace.
        head: Head,
        /// The encoded request.
        body: &'a [u8],
    },
    /// A one-way request without a reply.
    Cast {
        /// Method and trace.
        head: Head,
        /// The encoded message.
        body: &'a [u8],
    },
    /// The reply to a request.
    Reply {
        /// The call number, assigned by the caller.
        call: u64,
        /// The encoded reply.
        body: &'a [u8],
    },
    /// Reports that a request or cast failed.
    Failure {
        /// The call number; zero for casts.
        call: u64,
        /// The kind of failure.
        code: FailureCode,
        /// A human-readable description.
        text: &'a str,
    },
    /// Cancels a call because the caller has stopped waiting.
    Cancel {
        /// The call number, assigned by the caller.
        call: u64,
    },
}

/// The bytes are not a valid RPC message. The message is counted and dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("rpc message of kind {kind:?} with {bytes} bytes is malformed")]
pub struct WireError {
    /// The first byte, if any.
    pub kind: Option<u8>,
    /// The message length in bytes.
    pub bytes: usize,
}

impl<'a> Message<'a> {
    /// Reads a frame's payload.
    ///
    /// # Errors
    /// [`WireError`].
    #[inline]
    pub fn decode(payload: &'a [u8]) -> Result<Self, WireError> {
        Self::parse(payload)
            .ok_or_else(|| WireError { kind: payload.first().copied(), bytes: payload.len() })
    }

    #[inline]
    fn parse(payload: &'a [u8]) -> Option<Self> {
        let (&kind, rest) = payload.split_first()?;
        Some(match kind {
            REQUEST => {
                let (&flags, rest) = rest.split_first()?;
                let (call, rest) = number(rest)?;
                let (method, rest) = number(rest)?;
                let (millis, rest) = rest.split_first_chunk::<4>()?;
                let (trace, body) = trace(flags, rest)?;
                Self::Request {
                    call,
                    within: Duration::from_millis(u64::from(u32::from_le_bytes(*millis))),
                    head: Head { method: MethodId(method), trace },
                    body,
                }
            }
            CAST => {
                let (&flags, rest) = rest.split_first()?;
                let (method, rest) = number(rest)?;
                let (trace, body) = trace(flags, rest)?;
                Self::Cast { head: Head { method: MethodId(method), trace }, body }
            }
            REPLY => {
                let (call, body) = number(rest)?;
                Self::Reply { call, body }
            }
            FAILURE => {
                let (call, rest) = number(rest)?;
                let (&code, text) = rest.split_first()?;
                let text = std::str::from_utf8(text).ok()?;
                Self::Failure { call, code: FailureCode::from_wire(code), text }
            }
            CANCEL => Self::Cancel { call: number(rest)?.0 },
            _ => return None,
        })
    }

    /// Extracts the call number from the first bytes of a request, as returned in an error frame.
    #[must_use]
    pub fn call_of_head(head: &[u8]) -> Option<u64> {
        (head.first() == Some(&REQUEST)).then(|| number(head.get(2..)?).map(|(call, _)| call))?
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn written(write: impl FnOnce(&mut PayloadBuf<'_>)) -> Vec<u8> {
        let mut bytes = Vec::new();
        write(&mut PayloadBuf::new(&mut bytes));
        bytes
    }

    fn traces() -> impl Strategy<Value = Option<TraceContext>> {
        prop::option::of(
            any::<([u8; 16], [u8; 8], u8)>().prop_map(|(trace_id, parent_id, flags)| {
                TraceContext { trace_id, parent_id, flags }
            }),
        )
    }

    #[test]
    fn a_method_has_the_number_of_its_name() {
        // The published FNV-1a test vector for "a".
        assert_eq!(MethodId::of("a"), MethodId(0xaf63_dc4c_8601_ec8c));
    }

    #[test]
    fn a_request_has_the_released_layout() {
        let trace = Some(TraceContext { trace_id: [5; 16], parent_id: [6; 8], flags: 1 });
        let head = Head { method: MethodId(8), trace };
        let fixed = b"\x01\x01\x07\0\0\0\0\0\0\0\x08\0\0\0\0\0\0\0\x09\0\0\0";
        let expected = [&fixed[..], &[5; 16], &[6; 8], &[1]].concat();
        assert_eq!(written(|p| request(p, 7, Duration::from_millis(9), &head)), expected);
    }

    #[test]
    fn remaining_time_is_rounded_up() {
        let head = Head { method: MethodId(1), trace: None };
        let bytes = written(|p| request(p, 1, Duration::from_micros(1), &head));
        let Ok(Message::Request { within, .. }) = Message::decode(&bytes) else { panic!() };
        assert_eq!(within, Duration::from_millis(1));
    }

    #[test]
    fn long_texts_are_truncated_at_a_character_boundary() {
        let bytes = written(|p| failure(p, 7, FailureCode::Panicked, &"é".repeat(500)));
        let Ok(Message::Failure { text, .. }) = Message::decode(&bytes) else { panic!() };
        assert_eq!(text.len(), 512);
    }

    proptest! {
        #[test]
        fn rpc_messages_round_trip(
            call: u64, method: u64, millis: u32, trace in traces(),
            body in prop::collection::vec(any::<u8>(), 0..50)
        ) {
            let head = Head { method: MethodId(method), trace };
            let within = Duration::from_millis(u64::from(millis));
            let bytes = written(|p| { request(p, call, within, &head); p.put(&body); });
            prop_assert_eq!(Message::call_of_head(&bytes), Some(call));
            prop_assert_eq!(
                Message::decode(&bytes),
                Ok(Message::Request { call, within, head, body: &body })
            );
            let bytes = written(|p| { cast(p, &head); p.put(&body); });
            prop_assert_eq!(Message::call_of_head(&bytes), None);
            prop_assert_eq!(Message::decode(&bytes), Ok(Message::Cast { head, body: &body }));
            let bytes = written(|p| { reply(p, call); p.put(&body); });
            prop_assert_eq!(Message::decode(&bytes), Ok(Message::Reply { call, body: &body }));
            let bytes = written(|p| cancel(p, call));
            prop_assert_eq!(Message::decode(&bytes), Ok(Message::Cancel { call }));
        }

        #[test]
        fn hostile_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            drop(Message::decode(&bytes));
            let _call = Message::call_of_head(&bytes);
        }
    }
}
