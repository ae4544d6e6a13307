//! Values that carry their own description, because no connection leads from their writer to their reader.
//!
//! Each begins with the postcard that an earlier release would have written. That release ignores the rest.

use crate::postcard;
use serde::{Serialize, de::DeserializeOwned};

use crate::shape::{
    Error, Signature, Trailer, named,
    positional::{add_names, write_postcard},
    trace,
    trailer::{HAS_POSTCARD, HAS_SIGNATURE, HAS_TOKENS},
};

/// Returns the postcard of `value`, if a reader can understand it with the signature `own` alone.
#[inline]
pub fn plain<T: Serialize>(value: &T, own: &Signature) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    (!own.needs_names && write_postcard(value, &mut out).is_ok()).then_some(out)
}

/// Appends the result of [`Signature::encoded`] to that of [`plain`].
#[must_use]
pub fn with_signature(mut bytes: Vec<u8>, signature: &[u8]) -> Vec<u8> {
    let postcard_bytes = bytes.len();
    bytes.extend_from_slice(signature);
    Trailer { fingerprint: 0, postcard_bytes, form: HAS_POSTCARD | HAS_SIGNATURE }
        .write(&mut bytes, 0);
    bytes
}

/// Whether `bytes` are the result of [`with_signature`] for `own`.
#[must_use]
pub fn is_plain(bytes: &[u8], own: &Signature) -> bool {
    Trailer::of(bytes).and_then(|it| it.part(HAS_SIGNATURE, bytes)) == Some(own.encoded())
}

/// Returns the postcard of `value`, followed by the shape of that value. If it has none, the value with its names follows.
///
/// # Errors
/// Postcard cannot encode the value.
pub fn with_names<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, Error> {
    let (mut bytes, mut form) = (Vec::new(), HAS_POSTCARD | HAS_TOKENS);
    if write_postcard(value, &mut bytes).is_err() {
        (bytes, form) = (postcard::to_vec(value)?, HAS_TOKENS);
    } else if let Some(shape) = trace::shape_of(value) {
        return Ok(with_signature(bytes, &postcard::to_vec(&shape)?));
    }
    let postcard_bytes = bytes.len();
    named::write(value, &mut bytes)?;
    Trailer { fingerprint: 0, postcard_bytes, form }.write(&mut bytes, 0);
    Ok(bytes)
}

/// Reads the result of [`with_signature`] or [`with_names`]. Other bytes are the postcard of a type with the encoded
/// signature `beside`, or else unchecked.
///
/// # Errors
/// The value would lose or change a part.
pub fn read<T: DeserializeOwned>(bytes: &[u8], beside: Option<&[u8]>) -> Result<T, Error> {
    read_unless(bytes, beside, |it| it == Signature::of::<T, ()>().encoded())
}

/// As [`read`], for a reader that does not probe its type.
///
/// # Errors
/// As [`read`].
#[inline]
pub fn read_by_names<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Error> {
    read_unless(bytes, None, |_| false)
}

#[inline]
fn read_unless<T: DeserializeOwned>(
    bytes: &[u8],
    beside: Option<&[u8]>,
    is_own: fn(&[u8]) -> bool,
) -> Result<T, Error> {
    let (postcard, signature) = match Trailer::of(bytes) {
        None => (bytes, beside),
        Some(trailer) => match trailer.part(HAS_TOKENS, bytes) {
            Some(tokens) => return named::read(tokens),
            None => (&bytes[..trailer.postcard_bytes], trailer.part(HAS_SIGNATURE, bytes)),
        },
    };
    match signature.filter(|it| !is_own(it)) {
        None => Ok(postcard::from_bytes(postcard)?),
        Some(other) => named::read(&add_names(&postcard::from_bytes(other)?, postcard)?),
    }
}
