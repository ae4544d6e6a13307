//! Passes one message through its steps and routes. Steps that do not wait need no task.

use std::{
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use purlin_core::event_types::Linked;
use tokio::time::{Instant, timeout};

use crate::{
    BoxFuture, Failure, Input, Message,
    route::{Routed, Router},
};

/// The result of steps. `None` means that one of them has dropped the message.
pub(crate) type Processed<T> = Result<Option<T>, Failure>;
/// The value for each sink that takes a message.
pub(crate) type Routes = Vec<Routed>;

pub(crate) trait Process<T>: Send + Sync {
    /// Runs the steps until they end, or until one of them waits.
    fn start(&self, message: &Message, limit: &TimeLimit) -> Started<T>;
}

/// All steps of a pipeline, and then its routes.
pub(crate) trait Dispatch: Send + Sync {
    /// As [`Process::start`]. `spare` is empty, and may be taken to save an allocation.
    fn start(&self, message: &Message, limit: &TimeLimit, spare: &mut Routes) -> Started<Routes>;
}

pub(crate) enum Started<T> {
    Ended(Processed<T>),
    Waiting(BoxFuture<'static, Processed<T>>),
}

/// The time that all steps of one try have together.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TimeLimit {
    pub(crate) began: Instant,
    pub(crate) length: Duration,
}

impl<T> Started<T> {
    pub(crate) async fn finish(self) -> Processed<T> {
        match self {
            Self::Ended(result) => result,
            Self::Waiting(rest) => rest.await,
        }
    }
}

/// Has the event type of the input, if the source is an event store. The headers of other sources may be stale.
pub(crate) struct Decode(pub(crate) Option<&'static Linked>);

impl<T: Input> Process<T> for Decode {
    fn start(&self, message: &Message, _: &TimeLimit) -> Started<T> {
        let value =
            self.0.map_or(Ok(()), |it| message.check_type(it)).and_then(|()| T::decode(message));
        Started::Ended(value.map(Some).map_err(|it| it.in_step(&"decode".into())))
    }
}

pub(crate) struct Step<T, S> {
    pub(crate) before: Box<dyn Process<T>>,
    pub(crate) name: Arc<str>,
    pub(crate) step: Arc<S>,
}

impl<T, U, E, F, S> Process<U> for Step<T, S>
where
    T: Send + 'static,
    U: Send + 'static,
    E: Into<Failure>,
    F: Future<Output = Result<Option<U>, E>> + Send + 'static,
    S: Fn(T) -> F + Send + Sync + 'static,
{
    fn start(&self, message: &Message, limit: &TimeLimit) -> Started<U> {
        match self.before.start(message, limit) {
            Started::Ended(Ok(Some(value))) => start_step((self.step)(value), &self.name, limit),
            Started::Ended(other) => Started::Ended(other.map(|_| None)),
            Started::Waiting(before) => {
                let (step, name, limit) = (Arc::clone(&self.step), Arc::clone(&self.name), *limit);
                Started::Waiting(Box::pin(async move {
                    let Some(value) = before.await? else { return Ok(None) };
                    start_step(step(value), &name, &limit).finish().await
                }))
            }
        }
    }
}

fn start_step<U, E: Into<Failure>>(
    step: impl Future<Output = Result<Option<U>, E>> + Send + 'static,
    name: &Arc<str>,
    limit: &TimeLimit,
) -> Started<U> {
    let mut step = Box::pin(step);
    if let Poll::Ready(result) = step.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        return Started::Ended(result.map_err(|error| error.into().in_step(name)));
    }
    let (name, TimeLimit { began, length }) = (Arc::clone(name), *limit);
    Started::Waiting(Box::pin(async move {
        let result = match timeout(length.saturating_sub(began.elapsed()), step).await {
            Ok(result) => result.map_err(Into::into),
            Err(_) => Err(Failure::from(format!("no result within {length:?}"))),
        };
        result.map_err(|failure| failure.in_step(&name))
    }))
}

pub(crate) struct Routing<T> {
    pub(crate) before: Box<dyn Process<T>>,
    pub(crate) routers: Arc<[Router<T>]>,
    /// The event type that the first step takes.
    pub(crate) input: Option<&'static Linked>,
}

impl<T: Send + 'static> Dispatch for Routing<T> {
    fn start(&self, message: &Message, limit: &TimeLimit, spare: &mut Routes) -> Started<Routes> {
        let started = self.before.start(message, limit);
        // The routes replace the payload, and keep the headers.
        let upcast = self.input.map(|it| message.upcast_as(it));
        let message = upcast.as_ref().unwrap_or(message);
        match started {
            Started::Ended(Ok(Some(value))) => {
                Started::Ended(route(&self.routers, &value, message, std::mem::take(spare)))
            }
            Started::Ended(other) => Started::Ended(other.map(|_| None)),
            Started::Waiting(before) => {
                let (routers, message) = (Arc::clone(&self.routers), message.clone());
                Started::Waiting(Box::pin(async move {
                    let Some(value) = before.await? else { return Ok(None) };
                    route(&routers, &value, &message, Routes::new())
                }))
            }
        }
    }
}

fn route<T>(
    routers: &[Router<T>],
    value: &T,
    source: &Message,
    mut routes: Routes,
) -> Processed<Routes> {
    routes.reserve_exact(routers.len());
    for (sink, router) in routers.iter().enumerate() {
        router.route(sink, value, source, &mut routes)?;
    }
    Ok((routers.is_empty() || !routes.is_empty()).then_some(routes))
}
