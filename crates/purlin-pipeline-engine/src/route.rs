//! Which values go to which sink, and in which batches.

use std::{
    any::{Any, TypeId},
    fmt,
    hash::{BuildHasher as _, Hash},
    sync::Arc,
    time::Duration,
};

use foldhash::quality::FixedState;
use purlin_guard::Guard;

use crate::{
    Batch, Batching, BoxFuture, Description, Failure, Message, Output, Sink, pipeline::DELAY_MAX,
};

/// A sink, with the values that it takes and the batches that it gets.
///
/// The batches of one lane are written in order, unless they have different [keys](Route::key). A batch
/// that fails delays the other lanes in it.
#[must_use]
pub struct Route<T> {
    router: Router<T>,
    destination: Destination,
}

type Of<T, R> = Box<dyn Fn(&T) -> R + Send + Sync>;
type Write = dyn Fn(Arc<str>, Vec<Value>) -> BoxFuture<'static, Result<(), Failure>> + Send + Sync;

pub(crate) struct Router<T> {
    name: Arc<str>,
    when: Option<Of<T, bool>>,
    key: Option<Of<T, u64>>,
    encode: fn(&T, &Message) -> Result<Value, Failure>,
}

pub(crate) struct Destination {
    pub(crate) name: Arc<str>,
    pub(crate) description: Description,
    pub(crate) batching: Batching,
    pub(crate) guard: Option<Guard>,
    /// The type of a function's values. A connector takes messages.
    #[cfg_attr(
        not(any(test, feature = "testing")),
        expect(dead_code, reason = "for the test kit")
    )]
    pub(crate) takes: Option<TypeId>,
    /// Takes the name of the writer, and a batch.
    pub(crate) write: Box<Write>,
}

/// What a sink takes.
#[derive(Debug, Clone)]
pub(crate) enum Value {
    Message(Message),
    Typed(Arc<dyn Any + Send + Sync>),
}

/// A value on its way to one sink.
#[derive(Debug, Clone)]
pub(crate) struct Routed {
    pub(crate) sink: usize,
    pub(crate) key: Option<u64>,
    pub(crate) bytes: usize,
    pub(crate) value: Value,
}

impl<T: Output> Route<T> {
    /// Creates a route to a connector. `name` is part of its idempotency keys, so do not change it.
    pub fn sink(name: &str, sink: impl Sink) -> Self {
        let (description, batching, sink) = (sink.describe(), sink.batching(), Arc::new(sink));
        let write = move |writer, values: Vec<Value>| -> BoxFuture<'static, _> {
            let messages = values.into_iter().filter_map(|value| match value {
                Value::Message(message) => Some(message),
                Value::Typed(_) => None,
            });
            let (sink, batch) = (Arc::clone(&sink), Batch::new(writer, messages.collect()));
            Box::pin(async move { sink.write(batch).await })
        };
        let encode = |value: &T, source: &Message| value.encode(source).map(Value::Message);
        Self::new(name, description, batching, None, encode, Box::new(write))
    }
}

impl<T: Clone + Send + Sync + 'static> Route<T> {
    /// Creates a route to a function. After its last try, a batch is split to find the value at fault.
    pub fn batch<E, F>(name: &str, write: impl Fn(Vec<T>) -> F + Send + Sync + 'static) -> Self
    where
        E: Into<Failure>,
        F: Future<Output = Result<(), E>> + Send + 'static,
    {
        let write = move |_, values: Vec<Value>| -> BoxFuture<'static, _> {
            let values = values.iter().filter_map(|value| match value {
                Value::Typed(value) => value.downcast_ref().cloned(),
                Value::Message(_) => None,
            });
            let written = write(values.collect());
            Box::pin(async move { written.await.map_err(Into::into) })
        };
        let description = Description::new("function", name, "the function has returned Ok");
        let encode = |value: &T, _: &Message| Ok(Value::Typed(Arc::new(value.clone())));
        let takes = Some(TypeId::of::<T>());
        Self::new(name, description, Batching::default(), takes, encode, Box::new(write))
    }
}

impl<T> Route<T> {
    /// Takes only the values for which `takes` is true.
    pub fn when(mut self, takes: impl Fn(&T) -> bool + Send + Sync + 'static) -> Self {
        self.router.when = Some(Box::new(takes));
        self
    }

    /// Puts only values with the same key into a batch.
    pub fn key<K: Hash>(mut self, key: impl Fn(&T) -> K + Send + Sync + 'static) -> Self {
        self.router.key = Some(Box::new(move |value| FixedState::default().hash_one(key(value))));
        self
    }

    /// Sets [`Batching::size`].
    pub fn size(mut self, messages: usize) -> Self {
        self.destination.batching.size = messages;
        self
    }

    /// Sets [`Batching::bytes`]. For a function, the sizes of the messages that were read count.
    pub fn bytes(mut self, bytes: usize) -> Self {
        self.destination.batching.bytes = bytes;
        self
    }

    /// Sets [`Batching::within`].
    pub fn within(mut self, time: Duration) -> Self {
        self.destination.batching.within = time.min(DELAY_MAX);
        self
    }

    /// Sets [`Batching::at_once`].
    pub fn at_once(mut self, writes: usize) -> Self {
        self.destination.batching.at_once = writes;
        self
    }

    /// Sets [`Batching::timeout`].
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.destination.batching.timeout = timeout;
        self
    }

    /// Asks `guard` before each write. A batch that it refuses waits, and uses no try.
    pub fn guard(mut self, guard: Guard) -> Self {
        guard.warn_if_repeating();
        self.destination.guard = Some(guard);
        self
    }

    fn new(
        name: &str,
        description: Description,
        batching: Batching,
        takes: Option<TypeId>,
        encode: fn(&T, &Message) -> Result<Value, Failure>,
        write: Box<Write>,
    ) -> Self {
        let name = Arc::<str>::from(name);
        let router = Router { name: Arc::clone(&name), when: None, key: None, encode };
        Self {
            router,
            destination: Destination { name, description, batching, guard: None, takes, write },
        }
    }

    pub(crate) fn split(self) -> (Router<T>, Arc<Destination>) {
        (self.router, Arc::new(self.destination))
    }
}

impl<T> Router<T> {
    /// Adds `value` to `routes`, if this route takes it.
    pub(crate) fn route(
        &self,
        sink: usize,
        value: &T,
        source: &Message,
        routes: &mut Vec<Routed>,
    ) -> Result<(), Failure> {
        if self.when.as_ref().is_some_and(|takes| !takes(value)) {
            return Ok(());
        }
        let key = self.key.as_ref().map(|key| key(value));
        let value = (self.encode)(value, source).map_err(|failure| failure.in_step(&self.name))?;
        let bytes = match &value {
            Value::Message(message) => message.size(),
            Value::Typed(_) => source.size(),
        };
        routes.push(Routed { sink, key, bytes, value });
        Ok(())
    }
}

impl<T> fmt::Debug for Route<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "route {}", self.destination.name)
    }
}
