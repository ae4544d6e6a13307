//! Work that outlives its caller.

use std::{
    future::Future,
    pin::Pin,
    task::{Context, Poll},
};

use crate::kind::BoxFuture;

/// Spawns a task, unless the runtime is shutting down.
pub(super) fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        runtime.spawn(task);
    }
}

/// A future that runs inline, and continues as a spawned task if it is dropped before completion.
pub(crate) struct DetachOnDrop<T: Send + 'static>(Option<BoxFuture<'static, T>>);

impl<T: Send + 'static> DetachOnDrop<T> {
    pub(crate) fn new(work: impl Future<Output = T> + Send + 'static) -> Self {
        Self(Some(Box::pin(work)))
    }
}

impl<T: Send + 'static> Future for DetachOnDrop<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        // Take the future out while polling, so that `Drop` does not respawn it after a panic.
        let mut work = self.0.take().expect("a future is not polled after completion");
        let polled = work.as_mut().poll(cx);
        if polled.is_pending() {
            self.0 = Some(work);
        }
        polled
    }
}

impl<T: Send + 'static> Drop for DetachOnDrop<T> {
    fn drop(&mut self) {
        if let Some(work) = self.0.take() {
            spawn(async move { drop(work.await) });
        }
    }
}
