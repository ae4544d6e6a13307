//! Encodes messages and replies directly into a frame.

use serde::Serialize;

/// A value that can write itself into a frame.
pub trait Encode {
    /// Appends the encoded value to `out`.
    ///
    /// # Errors
    /// Returns the encoder's error. `out` may then hold part of the value.
    fn encode(&self, out: &mut Vec<u8>) -> Result<(), EncodeError>;
}

/// Why a value could not be encoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct EncodeError(pub String);

struct AppendToVec<'a>(&'a mut Vec<u8>);

impl postcard::ser_flavors::Flavor for AppendToVec<'_> {
    type Output = ();

    #[inline]
    fn try_extend(&mut self, data: &[u8]) -> postcard::Result<()> {
        self.0.extend_from_slice(data);
        Ok(())
    }

    #[inline]
    fn try_push(&mut self, data: u8) -> postcard::Result<()> {
        self.0.push(data);
        Ok(())
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

impl<T: Serialize> Encode for T {
    fn encode(&self, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        postcard::serialize_with_flavor(self, AppendToVec(out))
            .map_err(|error| EncodeError(error.to_string()))
    }
}
