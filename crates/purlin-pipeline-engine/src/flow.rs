//! The steps of a pipeline.

use std::{fmt, sync::Arc};

use purlin_core::event_types::Linked;

use crate::{
    Failure, Input, Output, Pipeline, Route, Sink, Source,
    pipeline::{Lanes, Options},
    process::{Decode, Process, Routing, Step},
};

/// A source and its steps so far, which yield values of `T`. End it with [`Flow::to`] or [`Flow::routes`].
#[must_use = "end a flow with `to` or `routes`"]
pub struct Flow<T> {
    name: Arc<str>,
    source: Arc<dyn Source>,
    steps: Vec<Arc<str>>,
    process: Box<dyn Process<T>>,
    /// The event type that the first step takes.
    input: Option<&'static Linked>,
}

impl<T: Input> Flow<T> {
    pub(crate) fn new(name: Arc<str>, source: Arc<dyn Source>) -> Self {
        let input = T::event_type();
        let process = Box::new(Decode(input.filter(|_| source.describe().kind == "events")));
        Self { name, source, steps: Vec::new(), process, input }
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
        let (Self { name: pipeline, source, mut steps, process, input }, name) =
            (self, Arc::from(name));
        steps.push(Arc::clone(&name));
        let process = Box::new(Step { before: process, name, step: Arc::new(step) });
        Flow { name: pipeline, source, steps, process, input }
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
        let Self { name, source, steps, process, input } = self;
        let (routers, sinks): (Vec<_>, _) = routes.into_iter().map(Route::split).unzip();
        let process = Arc::new(Routing { before: process, routers: routers.into(), input });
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

impl<T> fmt::Debug for Flow<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "flow {} with steps {:?}", self.name, self.steps)
    }
}
