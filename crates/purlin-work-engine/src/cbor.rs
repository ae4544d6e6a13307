//! Encodes CBOR to memory.
//!
//! minicbor writes most values one byte at a time. Its own writer for a `Vec` is not inlined, so
//! each byte costs two calls.

use std::convert::Infallible;

use minicbor::{Encode, encode::Write};

/// Appends the encoding of `value` to `into`.
pub fn encode(value: &impl Encode<()>, into: &mut Vec<u8>) {
    encode_with(value, |bytes| into.extend_from_slice(bytes));
}

/// Passes the encoding of `value` to `write`, in pieces.
pub fn encode_with(value: &impl Encode<()>, write: impl FnMut(&[u8])) {
    minicbor::encode(value, Writer(write)).expect("derived encoders cannot fail");
}

struct Writer<F>(F);

impl<F: FnMut(&[u8])> Write for Writer<F> {
    type Error = Infallible;

    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        self.0(bytes);
        Ok(())
    }
}
