//! A guard as a tower layer.

use std::{
    fmt,
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use tower_layer::Layer;
use tower_service::Service;

use crate::{AttemptError, Completion, Guard, GuardError, Priority, call::with_timeout};

impl Guard {
    /// Returns a tower layer that runs each request at most once. Requests need not be `Clone`.
    pub fn layer<Q, R>(&self) -> GuardLayer<Q, R> {
        self.warn_if_repeating();
        GuardLayer::new(self, None)
    }

    /// Returns a tower layer that also retries and hedges, with clones of the request.
    pub fn retry_layer<Q: Clone, R>(&self) -> GuardLayer<Q, R> {
        GuardLayer::new(self, Some(Q::clone))
    }
}

/// Applies a guard to a tower service with requests `Q` and responses `R`.
#[must_use]
pub struct GuardLayer<Q, R> {
    guard: Guard,
    clone_request: Option<fn(&Q) -> Q>,
    priority: Option<fn(&Q) -> Priority>,
    is_idempotent: fn(&Q) -> bool,
    classify: fn(&R) -> Completion,
}

impl<Q, R> GuardLayer<Q, R> {
    fn new(guard: &Guard, clone_request: Option<fn(&Q) -> Q>) -> Self {
        Self {
            guard: guard.clone(),
            clone_request,
            priority: None,
            is_idempotent: |_| false,
            classify: |_| Completion::Success,
        }
    }

    /// Takes the priority from each request.
    pub fn priority_by(self, priority: fn(&Q) -> Priority) -> Self {
        Self { priority: Some(priority), ..self }
    }

    /// Declares the matching requests [idempotent](Guard::idempotent).
    pub fn idempotent_if(self, is_idempotent: fn(&Q) -> bool) -> Self {
        Self { is_idempotent, ..self }
    }

    /// Classifies responses for the breaker and the adaptive limit, for example HTTP status 500 as
    /// a failure. Every response is still returned: only errors are retried.
    pub fn classify(self, classify: fn(&R) -> Completion) -> Self {
        Self { classify, ..self }
    }
}

impl<Q, R> Clone for GuardLayer<Q, R> {
    fn clone(&self) -> Self {
        Self { guard: self.guard.clone(), ..*self }
    }
}

impl<Q, R> fmt::Debug for GuardLayer<Q, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("GuardLayer").field(&self.guard).finish()
    }
}

impl<S, Q, R> Layer<S> for GuardLayer<Q, R> {
    type Service = GuardService<S, Q, R>;

    fn layer(&self, inner: S) -> Self::Service {
        GuardService { inner, layer: self.clone() }
    }
}

/// A guarded tower service.
///
/// It is always ready, because it refuses requests instead of queueing them. Each attempt waits
/// until a clone of the inner service is ready, and that wait counts as latency.
#[derive(Debug)]
pub struct GuardService<S, Q, R> {
    inner: S,
    layer: GuardLayer<Q, R>,
}

impl<S: Clone, Q, R> Clone for GuardService<S, Q, R> {
    fn clone(&self) -> Self {
        self.layer.layer(self.inner.clone())
    }
}

impl<S, Q, R> Service<Q> for GuardService<S, Q, R>
where
    S: Service<Q, Response = R, Error: AttemptError + Send, Future: Send> + Clone + Send + 'static,
    Q: Send + 'static,
    R: Send + 'static,
{
    type Response = R;
    type Error = GuardError<S::Error>;
    type Future = Pin<Box<dyn Future<Output = Result<R, Self::Error>> + Send>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Q) -> Self::Future {
        let GuardLayer { mut guard, clone_request, priority, is_idempotent, classify } =
            self.layer.clone();
        if let Some(priority) = priority {
            guard = guard.priority(priority(&request));
        }
        guard.is_idempotent |= is_idempotent(&request);
        let (inner, mut original) = (self.inner.clone(), Some(request));
        let attempt = move |within| {
            let request = match clone_request {
                Some(clone) => original.as_ref().map(clone),
                None => original.take(),
            };
            let request = request.expect("a request that cannot be cloned has one attempt");
            let mut inner = inner.clone();
            with_timeout(within, async move {
                poll_fn(|context| inner.poll_ready(context)).await?;
                inner.call(request).await
            })
        };
        Box::pin(async move {
            guard.run(Duration::MAX, clone_request.is_some(), classify, attempt).await
        })
    }
}
