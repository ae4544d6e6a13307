//! Adapts a broadcast receiver to a stream.

use std::{
    fmt,
    pin::Pin,
    task::{Context, Poll},
};

use futures_util::stream::{self, BoxStream, Stream};
use tokio::sync::broadcast::{Receiver, error::RecvError};

/// The number of items that a slow [`WatchStream`] missed. The stream continues after them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the watcher fell behind and missed {0} events")]
pub struct Lagged(pub u64);

/// A stream of changes or events. It ends with `None` when its source stops.
#[must_use = "a stream does nothing unless it is polled"]
pub struct WatchStream<T>(BoxStream<'static, Result<T, Lagged>>);

impl<T: Clone + Send + 'static> WatchStream<T> {
    /// Streams `receiver` until its sender is dropped or `stop` resolves. Queued items come first.
    pub fn new(receiver: Receiver<T>, stop: impl Future<Output = ()> + Send + 'static) -> Self {
        let items =
            stream::unfold((receiver, Box::pin(stop)), |(mut receiver, mut stop)| async move {
                // `recv` may yield although items are queued, so the order alone is not enough.
                let is_drained = receiver.is_empty();
                let received = tokio::select! {
                    biased;
                    received = receiver.recv() => received,
                    () = &mut stop, if is_drained => Err(RecvError::Closed),
                };
                let item = match received {
                    Ok(item) => Ok(item),
                    Err(RecvError::Lagged(missed)) => Err(Lagged(missed)),
                    Err(RecvError::Closed) => return None,
                };
                Some((item, (receiver, stop)))
            });
        Self(Box::pin(stream::StreamExt::fuse(items)))
    }
}

impl<T> Stream for WatchStream<T> {
    type Item = Result<T, Lagged>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.as_mut().poll_next(cx)
    }
}

impl<T> fmt::Debug for WatchStream<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchStream").finish_non_exhaustive()
    }
}
