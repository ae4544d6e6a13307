//! The body of a request.
//!
//! A server that refuses a request may respond early and close the connection. A write error would
//! then hide the response. A large body is therefore delayed briefly and sent in chunks, yielding
//! between them so that an early response can be read.

use std::{
    convert::Infallible,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};

/// Larger bodies are sent in chunks.
const UNCHUNKED_BYTES_MAX: usize = 512 << 10;
const CHUNK_BYTES: usize = 64 << 10;
/// The delay between the headers and a large body, which gives the server time to refuse it.
const BODY_DELAY: Duration = Duration::from_millis(10);

pub(crate) struct Upload {
    rest: Bytes,
    /// The wait before the next chunk. A small body has none.
    pause: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl Upload {
    pub(crate) fn new(body: Bytes) -> Self {
        let mut upload = Self { rest: body, pause: None };
        if upload.rest.len() > UNCHUNKED_BYTES_MAX {
            // The block starts the timer at the first poll, which follows the headers.
            upload.pause = Some(Box::pin(async { tokio::time::sleep(BODY_DELAY).await }));
        }
        upload
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let mut length = self.rest.len();
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(context));
            *pause = Box::pin(tokio::task::yield_now());
            length = length.min(CHUNK_BYTES);
        }
        Poll::Ready((length > 0).then(|| Ok(Frame::data(self.rest.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.rest.len() as u64)
    }
}
