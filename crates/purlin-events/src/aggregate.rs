//! Aggregates: the state of one stream, and commands that decide on it.
//!
//! Each node has at most one actor for an identity. It holds the state, runs commands in order, and is
//! dropped when it has been idle for long. The expected version keeps the actors of different nodes
//! consistent, so they need no placement and commands need no encoding.

mod dispatch;
mod load;
mod truncation;

use std::{any::Any, collections::BTreeMap, fmt, sync::Arc};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde::{Serialize, de::DeserializeOwned};

pub(crate) use self::load::{from_json, snapshot_key, to_json};
pub use self::{dispatch::Dispatch, load::Loaded};
use crate::{Event, EventError, IntoEvents, Scope};

/// A scope keeps between this many and twice as many actors on each node.
const ACTORS: usize = 5_000;

/// A state that is the fold of one stream. `#[purlin::aggregate]` implements it.
pub trait Aggregate: Default + Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The stream of the identity `ID` is `NAME-ID`.
    const NAME: &'static str;
    /// The types that [`apply`](Self::apply) handles. A command may store no other type.
    const TYPES: &'static [&'static str];
    /// The number of events after which a snapshot is stored. A state that depends on an event with a
    /// subject gets none, because it could not be forgotten.
    const SNAPSHOT_EVERY: Option<u64> = None;
    /// Snapshots of another version are ignored.
    const SNAPSHOT_VERSION: u32 = 1;
    /// Whether [`apply`](Self::apply) reads only an event's type and data. A command then need not
    /// read its events back.
    #[doc(hidden)]
    const READS_ONLY_DATA: bool = false;
    /// A hash of the code of `apply`. A snapshot with another is used only if the stream is truncated.
    #[doc(hidden)]
    const CODE: u64 = 0;

    /// Changes the state for one event. Forgotten events are skipped.
    ///
    /// # Errors
    /// The event has an unknown type or does not decode.
    fn apply(&mut self, event: &Event) -> Result<(), EventError>;
}

/// The cached `Loaded<A>` of one identity. Its lock orders the commands.
type Actor = Arc<tokio::sync::Mutex<Option<Box<dyn Any + Send>>>>;

/// Loads a state at a version, as JSON.
type Inspector = fn(Scope, String, u64) -> BoxFuture<'static, Result<Loaded<String>, EventError>>;

/// The aggregates of one scope on one node.
#[derive(Default)]
pub(crate) struct Aggregates {
    /// The actors that were used since the last rotation, and those from before it.
    actors: Mutex<[BTreeMap<String, Actor>; 2]>,
    inspectors: Mutex<BTreeMap<&'static str, Inspector>>,
}

impl Aggregates {
    fn actor(&self, stream: &str) -> Actor {
        let [recent, older] = &mut *self.actors.lock();
        if let Some(actor) = recent.get(stream) {
            return Arc::clone(actor);
        }
        let actor = older.remove(stream).unwrap_or_default();
        if recent.len() >= ACTORS {
            *older = std::mem::take(recent);
        }
        Arc::clone(recent.entry(stream.to_owned()).or_insert(actor))
    }
}

/// One identity of the aggregate `A`. Cheap to clone.
pub struct Handle<A> {
    scope: Scope,
    stream: String,
    aggregate: std::marker::PhantomData<fn() -> A>,
}

impl Scope {
    /// Returns the handle of the identity `id` of `A`. Reads nothing.
    pub fn aggregate<A: Aggregate>(&self, id: impl fmt::Display) -> Handle<A> {
        self.register::<A>();
        let stream = format!("{}-{id}", A::NAME);
        Handle { scope: self.clone(), stream, aggregate: std::marker::PhantomData }
    }

    /// Lets the console and the HTTP API of this node show the states of `A`. Its first use does so too.
    pub fn register<A: Aggregate>(&self) {
        let inspector: Inspector = |scope, stream, version| {
            Box::pin(async move {
                let loaded = Loaded::<A>::at(&scope, &stream, version).await?;
                loaded.try_map(to_json)
            })
        };
        self.0.aggregates.inspectors.lock().entry(A::NAME).or_insert(inspector);
    }

    /// Returns the state of `stream` at `version`, as JSON. Pass `u64::MAX` for the current state.
    ///
    /// # Errors
    /// [`EventError::NotFound`] if no aggregate for the stream is [registered](Scope::register) here.
    #[purlin_macros::compiled_once]
    pub async fn inspect(&self, stream: &str, version: u64) -> Result<Loaded<String>, EventError> {
        let owns = |name: &str| stream.strip_prefix(name).is_some_and(|id| id.starts_with('-'));
        let inspectors = self.0.aggregates.inspectors.lock().clone();
        let Some((_, inspector)) = inspectors.into_iter().rfind(|(name, _)| owns(name)) else {
            return Err(EventError::NotFound(format!("the code of an aggregate for {stream:?}")));
        };
        inspector(self.clone(), stream.to_owned(), version).await
    }
}

impl<A: Aggregate> Handle<A> {
    /// Returns the name of the stream.
    #[must_use]
    pub fn stream(&self) -> &str {
        &self.stream
    }

    /// Prepares a command. `decide` may run several times, and must have no effects.
    pub fn dispatch<T: IntoEvents, E>(
        &self,
        decide: impl Fn(&A) -> Result<T, E> + Send + Sync + 'static,
    ) -> Dispatch<A, E> {
        Dispatch::new(self.clone(), Box::new(move |state| decide(state).map(T::into_events)))
    }

    /// Loads the current state, from the snapshot and the later events.
    ///
    /// # Errors
    /// An event does not decode, the stream is deleted or truncated, or the back end did not answer.
    pub async fn load(&self) -> Result<Loaded<A>, EventError> {
        self.load_at(u64::MAX).await
    }

    /// Loads the state as it was at `version`.
    ///
    /// # Errors
    /// As [`Handle::load`].
    pub async fn load_at(&self, version: u64) -> Result<Loaded<A>, EventError> {
        Box::pin(Loaded::at(&self.scope, &self.stream, version)).await
    }
}

impl<A> Clone for Handle<A> {
    fn clone(&self) -> Self {
        Self { scope: self.scope.clone(), stream: self.stream.clone(), aggregate: self.aggregate }
    }
}

impl<A> fmt::Debug for Handle<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} in {:?}", self.stream, self.scope)
    }
}
