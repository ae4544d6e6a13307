//! Encoding of messages directly into a connection's send buffer.

use std::io;

use purlin_core::postcard;
use serde::Serialize;

/// A writer that appends one message directly to the buffer that will be encrypted.
///
/// Handed to the closure of [`Peer::send`](crate::Peer::send). It only appends, so a sender cannot
/// corrupt earlier messages.
#[derive(Debug)]
pub struct PayloadBuf<'a> {
    buffer: &'a mut Vec<u8>,
    start: usize,
    failed: Option<String>,
}

impl<'a> PayloadBuf<'a> {
    #[inline]
    pub(crate) fn new(buffer: &'a mut Vec<u8>) -> Self {
        let start = buffer.len();
        Self { buffer, start, failed: None }
    }

    /// How many bytes this message has so far.
    #[must_use]
    pub fn len(&self) -> usize {
        self.buffer.len() - self.start
    }

    /// Whether nothing was written yet.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Appends `bytes`.
    #[inline]
    pub fn put(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Appends one byte.
    #[inline]
    pub fn put_u8(&mut self, byte: u8) {
        self.buffer.push(byte);
    }

    /// Appends `value` in postcard's encoding.
    ///
    /// A value that postcard cannot encode (such as a sequence of unknown length) makes the send
    /// fail with [`SendError::Encode`](crate::SendError::Encode); nothing leaves the node.
    #[inline]
    pub fn encode<T: Serialize + ?Sized>(&mut self, value: &T) {
        if let Err(error) = postcard::append(value, self.buffer) {
            self.failed = Some(error.to_string());
        }
    }

    /// Passes the underlying buffer to `write`. The buffer also holds earlier messages, so `write`
    /// must only append. If it fails, the whole message is refused with
    /// [`SendError::Encode`](crate::SendError::Encode).
    #[inline]
    pub fn append<E: std::fmt::Display>(
        &mut self,
        write: impl FnOnce(&mut Vec<u8>) -> Result<(), E>,
    ) {
        if let Err(error) = write(self.buffer) {
            self.failed = Some(error.to_string());
        }
    }

    #[inline]
    pub(crate) fn take_failure(&mut self) -> Option<String> {
        self.failed.take()
    }
}

impl io::Write for PayloadBuf<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.put(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Appends `value` to `buffer` in postcard's encoding.
///
/// # Errors
/// The error of the crate `postcard` 1 if `value` cannot be encoded. `buffer` may then hold a partial encoding.
pub fn encode_to_vec<T: Serialize + ?Sized>(
    value: &T,
    buffer: &mut Vec<u8>,
) -> Result<(), postcard1::Error> {
    postcard::append(value, buffer).map_err(|error| match error {
        postcard::Error::UnknownLength => postcard1::Error::SerializeSeqLengthUnknown,
        _ => postcard1::Error::SerdeSerCustom,
    })
}
