//! The interface through which a leader delivers the messages of machines.

use std::{fmt, future::Future, pin::Pin};

use bytes::Bytes;

use crate::machine::{Destination, EffectKey};

/// Delivers the messages that machines send with [`Effects::send`](crate::Effects::send).
pub trait MessageSink: Send + Sync + fmt::Debug + 'static {
    /// Delivers one message, retrying until all current receivers have it.
    ///
    /// The future is dropped on timeout ([`Effects::send`](crate::Effects::send)) or when the
    /// leader changes. The next leader delivers the message again, with the same key.
    ///
    /// # Errors
    /// A human-readable reason if the message can never be delivered. It is not retried.
    fn carry(
        &self,
        group: &str,
        key: EffectKey,
        to: &Destination,
        body: &Bytes,
    ) -> Pin<Box<dyn Future<Output = Result<(), String>> + Send + '_>>;
}
