//! The interface between processes and the network.
//!
//! This crate does no network I/O. The sending side of a transport implements [`RemoteTarget`], and
//! the receiving side calls [`Processes::deliver`](crate::Processes::deliver). On the wire, a
//! message is a [`MessageKind`](crate::MessageKind) and postcard bytes, which end with the
//! fingerprint of its types. The connection's reader
//! task decodes a reply directly into the slot of the pending call, so a reply wakes only the
//! caller's task.

mod encode;
mod inbound;
mod reference;
mod server;
pub(crate) mod trace;

pub use encode::{Encode, EncodeError};
pub use inbound::{
    ConsumeRoute, Consumed, DecodeError, Inbound, ReplyRoute, ReplyTo, Response, Target,
    Undelivered,
};
pub use reference::{Outbound, RemoteRef, RemoteTarget, ReplySlot};
#[doc(hidden)]
pub use server::MessageVisitor;
pub use server::{RemoteMessage, RemoteServer};
pub use trace::{current_trace, with_trace};

#[doc(hidden)]
#[allow(deprecated, reason = "keeps a released path")]
pub use crate::deprecated::Answer;
