//! The steps of a pipeline.

use std::{fmt, marker::PhantomData, sync::Arc};

use crate::{
    BoxFuture, Failure, Input, Message, Output, Pipeline, Route, Sink, Source,
    pipeline::{Lanes, Options},
    route::{Routed, Router},
};

/// A source and its steps so far, which yield values of `T`. End it with [`Flow::to`] or [`Flow::routes`].
#[must_use = "end a flow with `to` or `routes`"]
pub struct Flow<T> {
    name: Arc<str>,
    source: Arc<dyn Source>,
    steps: Vec<Arc<str>>,
    process: Box<dyn Process<T>>,
}

/// Runs steps on a message. `None` means that one of them has dropped it.
pub(crate) trait Process<T>: Send + Sync {
    fn run<'a>(&'a self, message: &'a Message) -> BoxFuture<'a, Result<Option<T>, Failure>>;
}

impl<T: Input> Flow<T> {
    pub(crate) fn new(name: Arc<str>, source: Arc<dyn Source>) -> Self {
        Self { name, source, steps: Vec::new(), process: Box::new(Decode(PhantomData)) }
    }
}

impl<T: Send + 'static> Flow<T> {
    /// Adds a step that changes each value.
    pub fn each<U, E, F>(self, name: &str, step: impl Fn(T) -> F + Send + Sync + 'static) -> Flow<U>
    where
        U: Send + 'static,
        E: Into<Failure>,
        F: Future<Output = Result<U, E>> + Send + 'static,
    {
        self.filter_map(name, move |value| {
            let result = step(value);
            async move { result.await.map(Some) }
        })
    }

    /// Adds a step that drops the values for which `keep` is false. The audit counts them as filtered.
    pub fn filter(self, name: &str, keep: impl Fn(&T) -> bool + Send + Sync + 'static) -> Self {
        self.filter_map(name, move |value| {
            std::future::ready(Ok::<_, Failure>(Some(value).filter(&keep)))
        })
    }

    /// Adds a step that changes each value, or drops it by returning `None`.
    pub fn filter_map<U, E, F>(
        self,
        name: &str,
        step: impl Fn(T) -> F + Send + Sync + 'static,
    ) -> Flow<U>
    where
        U: Send + 'static,
        E: Into<Failure>,
        F: Future<Output = Result<Option<U>, E>> + Send + 'static,
    {
        let (Self { name: pipeline, source, mut steps, process }, name) = (self, Arc::from(name));
        steps.push(Arc::clone(&name));
        Flow {
            name: pipeline,
            source,
            steps,
            process: Box::new(Step { before: process, name, step }),
        }
    }

    /// Writes every value to `sink`, whose route is named after its kind.
    pub fn to(self, sink: impl Sink) -> Pipeline
    where
        T: Output,
    {
        self.routes([Route::sink(&sink.describe().kind, sink)])
    }

    /// Offers each value to every route. It is done when all that took it have written it, and filtered if
    /// none took it. Without any route, it is done after the last step.
    pub fn routes(self, routes: impl IntoIterator<Item = Route<T>>) -> Pipeline {
        let Self { name, source, steps, process } = self;
        let (routers, sinks) = routes.into_iter().map(Route::split).unzip();
        let process = Arc::new(Routing { before: process, routers });
        Pipeline {
            name,
            source,
            steps,
            process,
            sinks,
            lanes: Lanes::ByKey,
            options: Options::default(),
        }
    }
}

struct Decode<T>(PhantomData<fn() -> T>);

impl<T: Input> Process<T> for Decode<T> {
    fn run<'a>(&'a self, message: &'a Message) -> BoxFuture<'a, Result<Option<T>, Failure>> {
        let decoded = T::decode(message).map_err(|failure| failure.in_step(&"decode".into()));
        Box::pin(std::future::ready(decoded.map(Some)))
    }
}

struct Step<T, S> {
    before: Box<dyn Process<T>>,
    name: Arc<str>,
    step: S,
}

impl<T, U, E, F, S> Process<U> for Step<T, S>
where
    T: Send + 'static,
    E: Into<Failure>,
    F: Future<Output = Result<Option<U>, E>> + Send,
    S: Fn(T) -> F + Send + Sync,
{
    fn run<'a>(&'a self, message: &'a Message) -> BoxFuture<'a, Result<Option<U>, Failure>> {
        Box::pin(async move {
            let Some(value) = self.before.run(message).await? else { return Ok(None) };
            (self.step)(value).await.map_err(|error| error.into().in_step(&self.name))
        })
    }
}

struct Routing<T> {
    before: Box<dyn Process<T>>,
    routers: Vec<Router<T>>,
}

impl<T: Send + 'static> Process<Vec<Routed>> for Routing<T> {
    fn run<'a>(
        &'a self,
        message: &'a Message,
    ) -> BoxFuture<'a, Result<Option<Vec<Routed>>, Failure>> {
        Box::pin(async move {
            let Some(value) = self.before.run(message).await? else { return Ok(None) };
            let mut routed = Vec::with_capacity(self.routers.len());
            for (sink, router) in self.routers.iter().enumerate() {
                routed.extend(router.route(sink, &value, message)?);
            }
            Ok((self.routers.is_empty() || !routed.is_empty()).then_some(routed))
        })
    }
}

impl<T> fmt::Debug for Flow<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "flow {} with steps {:?}", self.name, self.steps)
    }
}
