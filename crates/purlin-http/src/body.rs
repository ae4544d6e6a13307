//! The body of a response.

use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;

use crate::error::{Error, cause};

/// The body of a response, read as it arrives. Dropping it early closes the connection.
#[derive(Debug)]
pub struct Body {
    pub(crate) incoming: Incoming,
    pub(crate) server: String,
}

impl Body {
    /// Waits for the next part of the body. Returns `None` at its end. Cancel safe.
    ///
    /// # Errors
    /// [`Error::Incomplete`] if the connection ends before the body does.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, Error> {
        while let Some(frame) = self.incoming.frame().await {
            let frame = frame.map_err(|error| Error::Incomplete {
                server: self.server.clone(),
                reason: cause(&error),
            })?;
            if let Ok(data) = frame.into_data() {
                return Ok(Some(data));
            }
        }
        Ok(None)
    }

    /// Reads the rest of the body.
    ///
    /// # Errors
    /// [`Error::TooLarge`] as soon as more than `bytes_max` have arrived, or as [`Body::chunk`].
    pub async fn bytes(mut self, bytes_max: usize) -> Result<Bytes, Error> {
        let mut all = BytesMut::new();
        while let Some(chunk) = self.chunk().await? {
            if chunk.len() > bytes_max - all.len() {
                return Err(Error::TooLarge { server: self.server, bytes_max });
            }
            all.extend_from_slice(&chunk);
        }
        Ok(all.freeze())
    }
}
