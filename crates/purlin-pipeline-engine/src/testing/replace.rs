//! Replaces the ends of an application's pipeline.

use std::sync::Arc;

use crate::{Failure, Message, Pipeline, Route, Sink, Source};

impl Pipeline {
    /// Replaces the source, for a test.
    pub fn with_source(self, source: impl Source) -> Self {
        Self { source: Arc::new(source), ..self }
    }

    /// Replaces the connector of the route `name`, for a test. Its condition, batching and guard remain.
    ///
    /// # Panics
    /// If the pipeline has no such route to a connector.
    pub fn with_sink(self, name: &str, sink: impl Sink) -> Self {
        self.with_route(Route::<Message>::sink(name, sink))
    }

    /// Replaces the function of the route `name`, for a test. Its condition, batching and guard remain.
    ///
    /// # Panics
    /// If the pipeline has no such route to a function of `T`.
    pub fn with_batch<T, E, F>(
        self,
        name: &str,
        write: impl Fn(Vec<T>) -> F + Send + Sync + 'static,
    ) -> Self
    where
        T: Clone + Send + Sync + 'static,
        E: Into<Failure>,
        F: Future<Output = Result<(), E>> + Send + 'static,
    {
        self.with_route(Route::batch(name, write))
    }

    fn with_route<T>(mut self, route: Route<T>) -> Self {
        let new = Arc::into_inner(route.split().1).expect("a new route is not shared");
        let names = Vec::from_iter(self.sinks.iter().map(|sink| Arc::clone(&sink.name)));
        let old = self.sinks.iter_mut().filter_map(Arc::get_mut).find(|it| it.name == new.name);
        let Some(old) = old else { panic!("no route is called {}; there are {names:?}", new.name) };
        assert!(
            old.takes == new.takes,
            "the route {} takes other values: use with_sink for a connector, and with_batch with \
             the same type for a function",
            new.name
        );
        (old.description, old.write) = (new.description, new.write);
        self
    }
}
