//! The wire format of messages between processes on different nodes. No I/O.
//!
//! ```text
//! call      | 1 | flags | request (8) | process (8) | kind (8) | remaining ms (4) | [trace (25)] | body
//! cast      | 2 | flags | process (8) | kind (8) | [trace (25)] | body
//! reply     | 3 | request (8) | body
//! failure   | 4 | request (8) | failure | [refusal of a guard, or a mark for a denial]
//! consumed  | 5 | process (8) | count (4)
//! whereis   | 6 | request (8) | name                        answered by a reply: process and kind
//! monitor   | 7 | monitor (8) | process (8)
//! demonitor | 8 | monitor (8)
//! down      | 9 | monitor (8) | process (8) | reason
//! gone      | 10 | process (8)                             for casts to a process that is not there
//! description | 11 | signature | trailer                   of the next call or cast with the flag 2
//! ```
//!
//! Numbers are little-endian; failures and reasons are encoded with postcard. Messages omit the
//! receiver's incarnation: the handshake has verified it, and a sender uses the connection to the
//! exact incarnation in the `Pid`.

use std::time::Duration;

use purlin_core::{NodeId, TraceContext};
use purlin_net::rpc::codec::{CAST, FAILURE, REPLY, REQUEST, flags, number, put_trace, trace};
use purlin_process::{CallError, Callee, ExitReason, MessageKind, MonitorId, ProcessId};
use serde::{Deserialize, Serialize};

/// The number of consumed casts after which the receiver notifies their sender.
///
/// At three million casts a second, that is 47,000 notifications of 13 bytes a second. A window
/// must be larger than this value, because up to this many consumed casts stay unreported.
pub const RETURN_EVERY: u32 = 64;

/// Follows a [`Failure::Undecodable`] that stands for [`CallError::Denied`]. Earlier releases ignore
/// it, and report the same outcome, advice and text.
pub(super) const DENIED: u8 = 1;

const CONSUMED: u8 = 5;
const WHEREIS: u8 = 6;
const MONITOR: u8 = 7;
const DEMONITOR: u8 = 8;
const DOWN: u8 = 9;
const GONE: u8 = 10;
/// Not a [`Message`], because that released enum cannot grow.
pub(super) const DESCRIPTION: u8 = 11;
/// The flag of a call or a cast whose body continues in the last description.
pub(super) const DESCRIBED: u8 = 2;

/// One message, borrowed from the bytes it came in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Message<'a> {
    /// A request that expects a reply.
    Call {
        /// The request number, assigned by the caller.
        request: u64,
        /// The target process.
        process: ProcessId,
        /// The message type.
        kind: MessageKind,
        /// The time remaining until the caller's deadline.
        remaining: Duration,
        /// The sender's trace context.
        trace: Option<TraceContext>,
        /// The encoded message.
        body: &'a [u8],
    },
    /// A one-way message without a reply.
    Cast {
        /// The target process.
        process: ProcessId,
        /// The message type.
        kind: MessageKind,
        /// The sender's trace context.
        trace: Option<TraceContext>,
        /// The encoded message.
        body: &'a [u8],
    },
    /// The reply to a call.
    Reply {
        /// The request number of the call.
        request: u64,
        /// The encoded reply.
        body: &'a [u8],
    },
    /// Reports that a call failed.
    Failure {
        /// The request number of the call.
        request: u64,
        /// The encoded `Failure`.
        failure: &'a [u8],
    },
    /// Reports that casts were taken from a mailbox.
    Consumed {
        /// The process that consumed the casts.
        process: ProcessId,
        /// The number of casts consumed since the last report.
        count: u32,
    },
    /// Looks up a process by name.
    Whereis {
        /// The request number, assigned by the caller.
        request: u64,
        /// The registered name to look up.
        name: &'a str,
    },
    /// Requests a notification when a process exits.
    Monitor {
        /// The monitor's ID, assigned by the monitoring node.
        monitor: MonitorId,
        /// The process to monitor.
        process: ProcessId,
    },
    /// Cancels a monitor.
    Demonitor {
        /// The monitor to cancel.
        monitor: MonitorId,
    },
    /// Reports that a monitored process exited.
    Down {
        /// The monitor that fired.
        monitor: MonitorId,
        /// The process that exited.
        process: ProcessId,
        /// The encoded exit reason.
        reason: &'a [u8],
    },
    /// Reports that the target of a cast does not exist and never will again.
    Gone {
        /// The process that does not exist.
        process: ProcessId,
    },
}

/// Whether `frame` is a call or a cast with the flag [`DESCRIBED`].
#[inline]
pub(super) fn is_described(frame: &[u8]) -> bool {
    matches!(frame, [REQUEST | CAST, flags, ..] if flags & DESCRIBED != 0)
}

impl<'a> Message<'a> {
    /// Decodes one message; `None` if it is malformed.
    #[must_use]
    pub fn read(bytes: &'a [u8]) -> Option<Self> {
        let (&tag, bytes) = bytes.split_first()?;
        Some(match tag {
            REQUEST => {
                let (&flags, bytes) = bytes.split_first()?;
                let (request, bytes) = number(bytes)?;
                let (process, bytes) = number(bytes)?;
                let (kind, bytes) = number(bytes)?;
                let (millis, bytes) = bytes.split_first_chunk()?;
                let (trace, body) = trace(flags, bytes)?;
                Self::Call {
                    request,
                    process: ProcessId(process),
                    kind: MessageKind(kind),
                    remaining: Duration::from_millis(u64::from(u32::from_le_bytes(*millis))),
                    trace,
                    body,
                }
            }
            CAST => {
                let (&flags, bytes) = bytes.split_first()?;
                let (process, bytes) = number(bytes)?;
                let (kind, bytes) = number(bytes)?;
                let (trace, body) = trace(flags, bytes)?;
                let (process, kind) = (ProcessId(process), MessageKind(kind));
                Self::Cast { process, kind, trace, body }
            }
            REPLY => {
                let (request, body) = number(bytes)?;
                Self::Reply { request, body }
            }
            FAILURE => {
                let (request, failure) = number(bytes)?;
                Self::Failure { request, failure }
            }
            CONSUMED => {
                let (process, bytes) = number(bytes)?;
                let count = u32::from_le_bytes(bytes.try_into().ok()?);
                Self::Consumed { process: ProcessId(process), count }
            }
            WHEREIS => {
                let (request, name) = number(bytes)?;
                Self::Whereis { request, name: std::str::from_utf8(name).ok()? }
            }
            MONITOR => {
                let (monitor, bytes) = number(bytes)?;
                let (process, rest) = number(bytes)?;
                rest.is_empty().then_some(())?;
                Self::Monitor { monitor: MonitorId(monitor), process: ProcessId(process) }
            }
            DEMONITOR => {
                let (monitor, rest) = number(bytes)?;
                rest.is_empty().then_some(())?;
                Self::Demonitor { monitor: MonitorId(monitor) }
            }
            DOWN => {
                let (monitor, bytes) = number(bytes)?;
                let (process, reason) = number(bytes)?;
                Self::Down { monitor: MonitorId(monitor), process: ProcessId(process), reason }
            }
            GONE => {
                let (process, rest) = number(bytes)?;
                rest.is_empty().then_some(())?;
                Self::Gone { process: ProcessId(process) }
            }
            _ => return None,
        })
    }

    /// Writes the message in pieces; `body` may be left empty and written afterwards instead.
    #[inline]
    pub fn write(&self, mut put: impl FnMut(&[u8])) {
        match *self {
            Self::Call { request, process, kind, remaining, trace, body } => {
                put(&[REQUEST, flags(trace.as_ref())]);
                put(&request.to_le_bytes());
                put(&process.0.to_le_bytes());
                put(&kind.0.to_le_bytes());
                let millis = u32::try_from(remaining.as_millis()).unwrap_or(u32::MAX);
                put(&millis.to_le_bytes());
                put_trace(&mut put, trace.as_ref());
                put(body);
            }
            Self::Cast { process, kind, trace, body } => {
                let mut head = [0; 18];
                head[..2].copy_from_slice(&[CAST, flags(trace.as_ref())]);
                head[2..10].copy_from_slice(&process.0.to_le_bytes());
                head[10..].copy_from_slice(&kind.0.to_le_bytes());
                put(&head);
                put_trace(&mut put, trace.as_ref());
                put(body);
            }
            Self::Reply { request, body } => {
                put(&[REPLY]);
                put(&request.to_le_bytes());
                put(body);
            }
            Self::Failure { request, failure } => {
                put(&[FAILURE]);
                put(&request.to_le_bytes());
                put(failure);
            }
            Self::Consumed { process, count } => {
                put(&[CONSUMED]);
                put(&process.0.to_le_bytes());
                put(&count.to_le_bytes());
            }
            Self::Whereis { request, name } => {
                put(&[WHEREIS]);
                put(&request.to_le_bytes());
                put(name.as_bytes());
            }
            Self::Monitor { monitor, process } => {
                put(&[MONITOR]);
                put(&monitor.0.to_le_bytes());
                put(&process.0.to_le_bytes());
            }
            Self::Demonitor { monitor } => {
                put(&[DEMONITOR]);
                put(&monitor.0.to_le_bytes());
            }
            Self::Down { monitor, process, reason } => {
                put(&[DOWN]);
                put(&monitor.0.to_le_bytes());
                put(&process.0.to_le_bytes());
                put(reason);
            }
            Self::Gone { process } => {
                put(&[GONE]);
                put(&process.0.to_le_bytes());
            }
        }
    }
}

/// An exit reason on the wire.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reason {
    /// See [`ExitReason::Normal`].
    Normal,
    /// See [`ExitReason::Shutdown`].
    Shutdown,
    /// See [`ExitReason::Stopped`].
    Stopped(String),
    /// See [`ExitReason::Killed`].
    Killed,
    /// See [`ExitReason::Panicked`].
    Panicked(String),
    /// See [`ExitReason::Failed`].
    Failed(String),
    /// See [`ExitReason::NoProcess`].
    NoProcess,
    /// See [`ExitReason::NodeDown`].
    NodeDown(NodeId),
}

impl From<&ExitReason> for Reason {
    fn from(reason: &ExitReason) -> Self {
        match reason {
            ExitReason::Normal => Self::Normal,
            ExitReason::Shutdown => Self::Shutdown,
            ExitReason::Stopped(why) => Self::Stopped(why.as_ref().to_owned()),
            ExitReason::Killed => Self::Killed,
            ExitReason::Panicked(text) => Self::Panicked(text.as_ref().to_owned()),
            ExitReason::Failed(error) => Self::Failed(error.as_ref().to_owned()),
            ExitReason::NoProcess => Self::NoProcess,
            ExitReason::NodeDown(node) => Self::NodeDown(node.clone()),
            // This release has no wire variant for the reason, so send its text.
            other => Self::Failed(other.to_string()),
        }
    }
}

impl From<Reason> for ExitReason {
    fn from(reason: Reason) -> Self {
        match reason {
            Reason::Normal => Self::Normal,
            Reason::Shutdown => Self::Shutdown,
            Reason::Stopped(why) => Self::Stopped(why.into()),
            Reason::Killed => Self::Killed,
            Reason::Panicked(text) => Self::Panicked(text.into()),
            Reason::Failed(error) => Self::Failed(error.into()),
            Reason::NoProcess => Self::NoProcess,
            Reason::NodeDown(node) => Self::NodeDown(node),
        }
    }
}

/// Why a call from another node has no reply, on the wire.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Failure {
    /// See [`CallError::NoProcess`].
    NoProcess(u64),
    /// See [`CallError::Overloaded`]: messages, bytes and their limits.
    Overloaded(u64, u64, u64, u64),
    /// See [`CallError::Expired`].
    Expired,
    /// See [`CallError::ExitedBefore`].
    ExitedBefore(Reason),
    /// See [`CallError::ExitedDuring`].
    ExitedDuring(Reason),
    /// See [`CallError::UnknownMessage`].
    UnknownMessage(u64, String),
    /// See [`CallError::Undecodable`].
    Undecodable(u64, String),
    /// See [`CallError::Draining`].
    Draining,
    /// The reply could not be sent: the callee did run.
    ReplyUnsendable(String),
}

impl Failure {
    /// Converts a local call error into the failure to send to the remote caller.
    #[must_use]
    pub fn of(error: &CallError) -> Self {
        match error {
            CallError::NoProcess(Callee::Id(process)) => Self::NoProcess(process.0),
            CallError::NoProcess(Callee::Name(_)) => Self::NoProcess(0),
            CallError::Overloaded { messages, bytes, messages_max, bytes_max } => Self::Overloaded(
                *messages as u64,
                *bytes as u64,
                *messages_max as u64,
                *bytes_max as u64,
            ),
            // The refusal follows as a second value, which release 0.1.0 ignores.
            CallError::Refused(_) => Self::Overloaded(0, 0, 0, 0),
            CallError::Expired(_) => Self::Expired,
            CallError::ExitedBefore(reason) => Self::ExitedBefore(reason.into()),
            CallError::ExitedDuring(reason) => Self::ExitedDuring(reason.into()),
            CallError::UnknownMessage { kind, server } => {
                Self::UnknownMessage(kind.0, server.clone())
            }
            CallError::Undecodable { kind, reason } => Self::Undecodable(kind.0, reason.clone()),
            CallError::Denied(text) => Self::Undecodable(0, text.clone()),
            CallError::Draining => Self::Draining,
            // A callee does not produce these errors. To be safe, report that it may have run.
            other => Self::ReplyUnsendable(other.to_string()),
        }
    }

    /// Converts the failure into the local caller's error. `within` is the call's timeout.
    #[must_use]
    pub fn into_error(self, within: Duration) -> CallError {
        let size = |number: u64| usize::try_from(number).unwrap_or(usize::MAX);
        match self {
            Self::NoProcess(process) => CallError::NoProcess(Callee::Id(ProcessId(process))),
            Self::Overloaded(messages, bytes, messages_max, bytes_max) => CallError::Overloaded {
                messages: size(messages),
                bytes: size(bytes),
                messages_max: size(messages_max),
                bytes_max: size(bytes_max),
            },
            Self::Expired => CallError::Expired(within),
            Self::ExitedBefore(reason) => CallError::ExitedBefore(reason.into()),
            Self::ExitedDuring(reason) => CallError::ExitedDuring(reason.into()),
            Self::UnknownMessage(kind, server) => {
                CallError::UnknownMessage { kind: MessageKind(kind), server }
            }
            Self::Undecodable(kind, reason) => {
                CallError::Undecodable { kind: MessageKind(kind), reason }
            }
            Self::Draining => CallError::Draining,
            Self::ReplyUnsendable(text) => CallError::ReplyUndecodable(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use purlin_core::postcard;

    use super::*;

    fn traces() -> impl Strategy<Value = Option<TraceContext>> {
        let trace = any::<([u8; 16], [u8; 8], u8)>()
            .prop_map(|(trace_id, parent_id, flags)| TraceContext { trace_id, parent_id, flags });
        proptest::option::of(trace)
    }

    fn written(message: &Message<'_>) -> Vec<u8> {
        let mut bytes = Vec::new();
        message.write(|part| bytes.extend_from_slice(part));
        bytes
    }

    proptest! {
        #[test]
        fn every_message_round_trips(
            a: u64,
            b: u64,
            c: u64,
            millis: u32,
            trace in traces(),
            body: Vec<u8>,
            name: String,
        ) {
            let (process, kind, monitor) = (ProcessId(a), MessageKind(b), MonitorId(b));
            let remaining = Duration::from_millis(u64::from(millis));
            for message in [
                Message::Call { request: c, process, kind, remaining, trace, body: &body },
                Message::Cast { process, kind, trace, body: &body },
                Message::Reply { request: c, body: &body },
                Message::Failure { request: c, failure: &body },
                Message::Consumed { process, count: millis },
                Message::Whereis { request: c, name: &name },
                Message::Monitor { monitor, process },
                Message::Demonitor { monitor },
                Message::Down { monitor, process, reason: &body },
                Message::Gone { process },
            ] {
                let bytes = written(&message);
                prop_assert_eq!(Message::read(&bytes), Some(message));
            }
        }

        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes: Vec<u8>) {
            if let Some(message) = Message::read(&bytes) {
                drop(written(&message));
            }
        }

        #[test]
        fn a_truncated_message_is_rejected(process: u64, cut in 0_usize..17) {
            let message = Message::Monitor { monitor: MonitorId(1), process: ProcessId(process) };
            let bytes = written(&message);
            prop_assert_eq!(Message::read(&bytes[..cut]), None);
        }
    }

    #[test]
    fn call_messages_have_the_released_layout() {
        let (request, process, kind, body) = (7, ProcessId(8), MessageKind(9), &b"x"[..]);
        let [seven, eight, nine] = [7, 8, 9].map(u64::to_le_bytes);
        let remaining = Duration::from_millis(10);
        let call = Message::Call { request, process, kind, remaining, trace: None, body };
        assert_eq!(
            written(&call),
            [&[1, 0][..], &seven, &eight, &nine, &[10, 0, 0, 0], body].concat()
        );
        let cast = Message::Cast { process, kind, trace: None, body };
        assert_eq!(written(&cast), [&[2, 0][..], &eight, &nine, body].concat());
        assert_eq!(written(&Message::Reply { request, body }), [&[3][..], &seven, body].concat());
        assert_eq!(
            written(&Message::Failure { request, failure: body }),
            [&[4][..], &seven, body].concat()
        );
    }

    #[test]
    fn every_failure_round_trips() {
        let within = Duration::from_secs(5);
        for error in [
            CallError::NoProcess(Callee::Id(ProcessId(7))),
            CallError::Overloaded { messages: 1, bytes: 2, messages_max: 3, bytes_max: 4 },
            CallError::Expired(within),
            CallError::ExitedBefore(ExitReason::Panicked("x".into())),
            CallError::ExitedDuring(ExitReason::stopped("y")),
            CallError::UnknownMessage { kind: MessageKind(9), server: "Cart".to_owned() },
            CallError::Undecodable { kind: MessageKind(9), reason: "short".to_owned() },
            CallError::Draining,
        ] {
            let wire = postcard::to_vec(&Failure::of(&error)).unwrap();
            let back: Failure = postcard::from_bytes(&wire).unwrap();
            assert_eq!(back.into_error(within), error);
        }
    }
}
