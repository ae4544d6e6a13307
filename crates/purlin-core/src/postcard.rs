//! The postcard encoding of messages and stored records, with one error type.
//!
//! The crate `postcard` has an error type for each direction and each buffer, and prints only the names of
//! their variants. Operators read these errors, so all layers encode and decode through this module.

use std::convert::Infallible;

use postcard::ser_flavors::Flavor;
use postcard::{DecodeError, DeserializerError, SerializerError, UnexpectedEnd};
use serde::{Deserialize, Serialize};

/// Why a value cannot be encoded or decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The input is too short.
    #[error("the bytes end before the value does")]
    Short,
    /// The input has bytes that no value of the named kind has.
    #[error("the bytes are not a valid {0}")]
    Invalid(&'static str),
    /// The type needs a format that describes itself.
    #[error("postcard cannot read a type that inspects its input, such as an untagged enum")]
    Unsupported,
    /// A list or map did not state its length.
    #[error("postcard cannot write a list or map of unknown length, such as a flattened field")]
    UnknownLength,
    /// The type's own `Serialize` or `Deserialize` failed.
    #[error("the type has refused the value")]
    Refused,
}

/// The result of encoding or decoding.
pub type Result<T> = std::result::Result<T, Error>;

/// The error of a [`Serializer`].
pub type WriteError = SerializerError<Infallible, Infallible>;

impl From<WriteError> for Error {
    #[cold]
    fn from(error: WriteError) -> Self {
        match error {
            SerializerError::SeqLengthUnknown => Self::UnknownLength,
            _ => Self::Refused,
        }
    }
}

impl From<DeserializerError<UnexpectedEnd, Infallible>> for Error {
    #[cold]
    fn from(error: DeserializerError<UnexpectedEnd, Infallible>) -> Self {
        match error {
            DeserializerError::Decode(error) => match error {
                DecodeError::Pop(_) => Self::Short,
                DecodeError::BadVarint => Self::Invalid("integer"),
                DecodeError::BadBool => Self::Invalid("boolean"),
                DecodeError::BadOption => Self::Invalid("option"),
                DecodeError::BadUtf8 => Self::Invalid("text in UTF-8"),
                _ => Self::Invalid("value"),
            },
            DeserializerError::Custom(_) => Self::Refused,
            _ => Self::Unsupported,
        }
    }
}

/// Decodes a value from the start of `bytes`, and ignores the rest.
///
/// # Errors
/// The bytes do not begin with a `T`.
#[inline]
pub fn from_bytes<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T> {
    Ok(postcard::from_bytes(bytes)?)
}

/// Decodes a value from the start of `bytes`, and returns it with the rest.
///
/// # Errors
/// The bytes do not begin with a `T`.
#[inline]
pub fn take_from_bytes<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<(T, &'a [u8])> {
    Ok(postcard::take_from_bytes(bytes)?)
}

/// Appends `value` to `out`.
///
/// # Errors
/// Postcard cannot encode the value. `out` may then have a part of it.
#[inline]
pub fn append<T: Serialize + ?Sized>(value: &T, out: &mut Vec<u8>) -> Result<()> {
    Ok(value.serialize(&mut serializer(out))?)
}

/// Returns `prefix`, followed by `value`.
///
/// # Errors
/// Postcard cannot encode the value.
#[inline]
pub fn to_extend<T: Serialize + ?Sized>(value: &T, mut prefix: Vec<u8>) -> Result<Vec<u8>> {
    append(value, &mut prefix).map(|()| prefix)
}

/// Encodes `value`.
///
/// # Errors
/// Postcard cannot encode the value.
#[inline]
pub fn to_vec<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>> {
    to_extend(value, Vec::new())
}

/// Counts the bytes of `value` without a buffer.
///
/// # Errors
/// Postcard cannot encode the value.
pub fn size<T: Serialize + ?Sized>(value: &T) -> Result<usize> {
    Ok(postcard::serialized_size(value)?)
}

/// A serializer that appends to a vector.
pub type Serializer<'a> = postcard::Serializer<Append<'a>>;

/// Returns a serializer that appends to `out`.
#[inline]
pub fn serializer(out: &mut Vec<u8>) -> Serializer<'_> {
    Serializer::from_flavor(Append(out))
}

/// The buffer of a [`Serializer`].
#[derive(Debug)]
pub struct Append<'a>(&'a mut Vec<u8>);

impl Flavor for Append<'_> {
    type Output = ();
    type PushError = Infallible;
    type FinalizeError = Infallible;

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> std::result::Result<(), Infallible> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    #[inline]
    fn try_push(&mut self, byte: u8) -> std::result::Result<(), Infallible> {
        self.0.push(byte);
        Ok(())
    }

    fn finalize(self) -> std::result::Result<(), Infallible> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU8;

    use super::*;

    #[test]
    fn the_bytes_are_those_that_the_releases_stored() {
        let value = (300_u64, -2_i32, Some("é"), 'ß', 1.0_f32, vec![true]);
        let bytes = [0xac, 2, 3, 1, 2, 0xc3, 0xa9, 2, 0xc3, 0x9f, 0, 0, 0x80, 0x3f, 1, 1];
        assert_eq!(to_extend(&value, vec![7]).unwrap(), [&[7], &bytes[..]].concat());
        assert_eq!(size(&value), Ok(bytes.len()));
        assert_eq!(from_bytes(&bytes), Ok(value));
    }

    #[test]
    fn bytes_after_a_value_are_left_for_later_releases() {
        assert_eq!(from_bytes(&[1, 2]), Ok(1_u8));
        assert_eq!(take_from_bytes(&[1, 2]), Ok((1_u8, &[2][..])));
    }

    #[test]
    fn an_error_names_its_cause() {
        assert_eq!(from_bytes::<u32>(&[0x80]), Err(Error::Short));
        assert_eq!(from_bytes::<bool>(&[2]), Err(Error::Invalid("boolean")));
        assert_eq!(from_bytes::<NonZeroU8>(&[0]), Err(Error::Refused));
        assert_eq!(from_bytes::<serde_json::Value>(&[0]), Err(Error::Unsupported));
    }
}
