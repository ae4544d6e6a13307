//! Encodes messages and replies directly into a frame.

use serde::Serialize;

use crate::{
    RemoteMessage,
    shape::{self, ReplyForm, Signature},
};

/// A value that can write itself into a frame.
pub trait Encode {
    /// Appends the encoded value to `out`.
    ///
    /// # Errors
    /// Returns the encoder's error. `out` may then hold part of the value.
    fn encode(&self, out: &mut Vec<u8>) -> Result<(), EncodeError>;

    /// Returns the fingerprint in the trailer that [`Encode::encode`] writes, if it writes one.
    #[doc(hidden)]
    fn fingerprint(&self) -> Option<u64> {
        None
    }
}

/// Why a value could not be encoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct EncodeError(pub String);

impl From<shape::Error> for EncodeError {
    fn from(error: shape::Error) -> Self {
        Self(error.to_string())
    }
}

impl<T: Serialize> Encode for T {
    fn encode(&self, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        Ok(shape::write_postcard(self, out)?)
    }
}

#[inline]
pub(super) fn signature<M: RemoteMessage>() -> &'static Signature {
    Signature::of::<M, M::Reply>()
}

/// A message that is written with the fingerprint of its types.
pub(super) struct Shaped<'a, M>(&'a M, &'static Signature);

impl<'a, M: RemoteMessage> Shaped<'a, M> {
    pub(super) fn new(message: &'a M) -> Self {
        Self(message, signature::<M>())
    }
}

impl<M: RemoteMessage> Encode for Shaped<'_, M> {
    fn encode(&self, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        Ok(shape::write(self.0, self.1, out)?)
    }

    fn fingerprint(&self) -> Option<u64> {
        Some(self.1.fingerprint())
    }
}

/// A reply in a form that its caller can read.
pub(super) struct Reply<'a, R>(pub(super) &'a R, pub(super) ReplyForm);

impl<R: Serialize> Encode for Reply<'_, R> {
    fn encode(&self, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        Ok(shape::write_reply(self.0, self.1, out)?)
    }
}
