//! Runs a handler on the batches of a subscription.

use std::{any::Any, panic::AssertUnwindSafe, sync::Arc, time::Duration};

use futures_util::{FutureExt as _, StreamExt as _, future::BoxFuture, stream};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{Batch, Consumer};
use crate::{Event, EventError, HandlerError, Scope};

const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Handles a batch, and acknowledges it.
pub(crate) type Handler =
    Arc<dyn for<'a> Fn(&'a Batch) -> BoxFuture<'a, Result<(), HandlerError>> + Send + Sync>;

/// A task that handles events. It runs until the node stops, even if this value is dropped.
#[derive(Debug, Clone)]
pub struct Running {
    stop: CancellationToken,
    ended: CancellationToken,
}

impl Running {
    /// Spawns `task`, which must end soon after its token is cancelled.
    pub(crate) fn spawn<F>(scope: &Scope, task: impl FnOnce(CancellationToken) -> F) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (stop, ended) = (scope.0.runtime.stopping.child_token(), CancellationToken::new());
        let task = scope.0.runtime.handlers.track_future(task(stop.clone()));
        let guard = ended.clone().drop_guard();
        scope.spawn(Box::pin(async move {
            let _guard = guard;
            task.await;
        }));
        Self { stop, ended }
    }

    /// Claims no further batch, and waits for the handlers that are running.
    pub async fn stop(&self) {
        self.stop.cancel();
        self.ended.cancelled().await;
    }
}

impl Consumer {
    /// Calls `handler` with the events of each batch, and acknowledges the batch if it succeeds. The
    /// lanes run concurrently. A panic is a failure, and so is a handler that outlasts its claim.
    ///
    /// # Errors
    /// The subscription belongs to a projection.
    pub fn run<F>(
        &self,
        handler: impl Fn(Vec<Event>) -> F + Send + Sync + 'static,
    ) -> Result<Running, EventError>
    where
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        self.refuse_projection("consumed")?;
        let handler: Handler = Arc::new(move |batch| {
            let handled = handler(batch.events().to_vec());
            Box::pin(async move {
                handled.await?;
                Ok(batch.commit(&crate::backend::Commit::default()).await.map(drop)?)
            })
        });
        Ok(Running::spawn(&self.scope, |stop| self.clone().consume(handler, stop)))
    }

    /// Handles batches until `stop` is cancelled or the subscription is removed.
    pub(crate) fn consume(
        self,
        handler: Handler,
        stop: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        let batches = stream::unfold((self, stop), |(consumer, stop)| async move {
            Some((consumer.next_until_stopped(&stop).await?, (consumer, stop)))
        });
        Box::pin(
            batches.for_each_concurrent(None, move |batch| handle(Arc::clone(&handler), batch)),
        )
    }

    async fn next_until_stopped(&self, stop: &CancellationToken) -> Option<Batch> {
        let (scope, subscription) = (self.scope.name(), &self.name);
        while !stop.is_cancelled() {
            match self.next_until(stop.cancelled()).await {
                Ok(batch) => return batch,
                Err(EventError::NotFound(_)) => {
                    tracing::info!(scope, subscription, "the subscription was removed");
                    break;
                }
                Err(error) => tracing::debug!(scope, subscription, %error, "cannot claim a batch"),
            }
            stop.run_until_cancelled(sleep(RETRY_DELAY)).await;
        }
        None
    }
}

async fn handle(handler: Handler, batch: Batch) {
    let handled = async { handler(&batch).await };
    let handled = AssertUnwindSafe(handled).catch_unwind();
    let error = match timeout(batch.ack_within, handled).await {
        Ok(Ok(Ok(()))) => return,
        Ok(Ok(Err(error))) => error,
        Ok(Err(panic)) => describe_panic(&*panic),
        Err(_) => format!("the handler did not end within {:?}", batch.ack_within).into(),
    };
    // If this fails too, the claim expires.
    drop(batch.fail_with(&error).await);
}

pub(crate) fn describe_panic(panic: &(dyn Any + Send)) -> HandlerError {
    let message = purlin_core::error::panic_message(panic).unwrap_or("no message");
    format!("the handler panicked: {message}").into()
}
