//! Streams of updates: the [`Follow`] trait and its adapter to [`Stream`].

use std::{
    fmt,
    future::{Future, pending, poll_fn},
    panic::resume_unwind,
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures_util::{FutureExt as _, Stream};
use tokio::task::JoinHandle;

/// An endless, ordered stream of updates.
pub trait Follow: Send + 'static {
    /// The type of an update.
    type Item;
    /// The error that ends the stream.
    type Error;

    /// Waits for the next update, with no timeout.
    ///
    /// # Errors
    /// Fails if the stream cannot continue without a gap. A lost connection is not an error: the
    /// stream resumes where it stopped.
    ///
    /// # Cancel safety
    /// Safe: the next call returns any change that this call did not.
    fn next(&mut self) -> impl Future<Output = Result<Self::Item, Self::Error>> + Send;
}

type Update<F> = Result<<F as Follow>::Item, <F as Follow>::Error>;

/// Adapts a [`Follow`] to a [`Stream`], which yields its first error and then ends with `None`.
///
/// A poll that has to wait continues on a tokio task. A stream that is no longer polled therefore
/// holds no lock that other requests need. At most one update is read ahead.
pub struct FollowStream<F: Follow> {
    /// `None` while `task` owns the source.
    source: Option<F>,
    task: Option<JoinHandle<(F, Update<F>)>>,
    has_ended: bool,
}

impl<F: Follow<Item: Send, Error: Send>> FollowStream<F> {
    /// Wraps `source`.
    pub fn new(source: F) -> Self {
        Self { source: Some(source), task: None, has_ended: false }
    }

    /// Returns the source, or `None` while a poll is in progress.
    pub fn source(&self) -> Option<&F> {
        self.source.as_ref()
    }

    /// As [`FollowStream::source`], for changing it.
    pub fn source_mut(&mut self) -> Option<&mut F> {
        self.source.as_mut()
    }

    /// As [`Follow::next`]. It first completes a poll that is in progress, so no update is skipped.
    ///
    /// # Errors
    /// Those of the source.
    pub async fn recv(&mut self) -> Update<F> {
        if let Some(source) = &mut self.source {
            return source.next().await;
        }
        match poll_fn(|cx| self.poll_update(cx)).await {
            Some(update) => update,
            None => pending().await,
        }
    }

    /// Returns `None` if the runtime has shut down and dropped the source.
    fn poll_update(&mut self, cx: &mut Context<'_>) -> Poll<Option<Update<F>>> {
        if let Some(mut source) = self.source.take() {
            let mut step = Box::pin(async move {
                let update = source.next().await;
                (source, update)
            });
            if let Some((source, update)) = step.as_mut().now_or_never() {
                self.source = Some(source);
                return Poll::Ready(Some(update));
            }
            self.task = Some(tokio::spawn(step));
        }
        let Some(task) = &mut self.task else { return Poll::Ready(None) };
        let joined = ready!(task.poll_unpin(cx));
        self.task = None;
        match joined {
            Ok((source, update)) => {
                self.source = Some(source);
                Poll::Ready(Some(update))
            }
            Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
            Err(_cancelled) => Poll::Ready(None),
        }
    }
}

impl<F: Follow<Item: Send, Error: Send>> Stream for FollowStream<F> {
    type Item = Update<F>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        let update = ready!(self.poll_update(cx));
        self.has_ended = !matches!(update, Some(Ok(_)));
        Poll::Ready(update)
    }
}

impl<F: Follow> Unpin for FollowStream<F> {}

impl<F: Follow> Drop for FollowStream<F> {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

impl<F: Follow + fmt::Debug> fmt::Debug for FollowStream<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FollowStream").field("source", &self.source).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt as _;
    use tokio::sync::mpsc;

    use super::*;

    struct Numbers(mpsc::Receiver<u8>);

    impl Follow for Numbers {
        type Item = u8;
        type Error = ();

        async fn next(&mut self) -> Result<u8, ()> {
            self.0.recv().await.ok_or(())
        }
    }

    /// Returns a stream with a poll in progress.
    fn polled() -> (mpsc::Sender<u8>, FollowStream<Numbers>) {
        let (sender, receiver) = mpsc::channel(4);
        let mut stream = FollowStream::new(Numbers(receiver));
        assert_eq!(stream.next().now_or_never(), None);
        (sender, stream)
    }

    #[tokio::test]
    async fn a_stream_ends_after_its_first_error() {
        let (sender, stream) = polled();
        sender.send(1).await.unwrap();
        drop(sender);
        assert_eq!(stream.collect::<Vec<_>>().await, [Ok(1), Err(())]);
    }

    #[tokio::test]
    async fn an_abandoned_poll_loses_no_update() {
        let (sender, mut stream) = polled();
        sender.send(1).await.unwrap();
        sender.send(2).await.unwrap();
        assert_eq!([stream.recv().await, stream.recv().await], [Ok(1), Ok(2)]);
    }

    #[tokio::test]
    async fn dropping_a_polled_stream_drops_its_source() {
        let (sender, stream) = polled();
        drop(stream);
        sender.closed().await;
    }
}
