//! Runs one command of an aggregate.

use std::{
    fmt,
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use futures_util::future::{BoxFuture, join_all};

use super::{Aggregate, Handle, Loaded};
use crate::{
    Appended, Conflict, DecisionError, Done, Event, EventError, NewEvent, Projection, StoreError,
    event::{Stamp, body::Body},
};

const SEEN_WITHIN: Duration = Duration::from_secs(5);
/// How long a command waits for the earlier commands of its identity on this node.
const TURN_WITHIN: Duration = Duration::from_secs(30);

type Decide<A, E> = Box<dyn Fn(&A) -> Result<Vec<NewEvent>, E> + Send + Sync>;

/// What the store knows of a command's key.
enum Earlier {
    Done(Done),
    /// The id for the command's last event, if it has a key.
    None(Option<String>),
}

/// A command for an aggregate. Await it.
///
/// # Guarantees
/// The command decides on the latest state: after a conflict with another node it runs again. Its events
/// are stored together or not at all. They are applied first, and not stored if that fails or panics.
///
/// # Errors
/// After an unknown outcome, repeat the command only with the same key for [`Dispatch::once`].
///
/// # Cancel safety
/// If the future is dropped, the outcome is unknown.
#[must_use = "a command does not run until `.await`"]
pub struct Dispatch<A, E> {
    handle: Handle<A>,
    decide: Decide<A, E>,
    key: Option<String>,
    causation: Option<String>,
    correlation: Option<String>,
    metadata: Option<String>,
    projections: Vec<&'static str>,
    seen_within: Duration,
}

impl<A: Aggregate, E> Dispatch<A, E> {
    pub(super) fn new(handle: Handle<A>, decide: Decide<A, E>) -> Self {
        let (key, causation, correlation, metadata, projections) = Default::default();
        Self {
            handle,
            decide,
            key,
            causation,
            correlation,
            metadata,
            projections,
            seen_within: SEEN_WITHIN,
        }
    }

    /// Makes the command safe to repeat: once a command with `key` has stored events in this stream,
    /// later ones store nothing and succeed. In a workflow, pass the key of the step.
    pub fn once(self, key: impl fmt::Display) -> Self {
        Self { key: Some(key.to_string()), ..self }
    }

    /// Takes the causation and the correlation of the events from `cause`.
    pub fn caused_by(self, cause: &Event) -> Self {
        let id = cause.id();
        self.correlation(cause.correlation().unwrap_or(&id)).causation(&*id)
    }

    /// Sets the causation of the events.
    pub fn causation(self, id: impl Into<String>) -> Self {
        Self { causation: Some(id.into()), ..self }
    }

    /// Sets the correlation of the events.
    pub fn correlation(self, id: impl Into<String>) -> Self {
        Self { correlation: Some(id.into()), ..self }
    }

    /// Attaches JSON to the events, such as the user who sent the command.
    pub fn metadata(self, json: impl Into<String>) -> Self {
        Self { metadata: Some(json.into()), ..self }
    }

    /// Also waits until the read model of `P` has the events. If it is late, the command is still done,
    /// and [`Done::is_seen`] is `false`.
    pub fn seen_by<P: Projection>(mut self) -> Self {
        self.projections.push(P::NAME);
        self
    }

    /// Sets how long [`Dispatch::seen_by`] waits. The default is 5 s.
    pub fn seen_within(self, seen_within: Duration) -> Self {
        Self { seen_within, ..self }
    }

    async fn run(&self) -> Result<Done, DecisionError<E>> {
        let Handle { scope, stream, .. } = &self.handle;
        let actor = scope.0.aggregates.actor(stream);
        let Ok(mut cache) = tokio::time::timeout(TURN_WITHIN, actor.lock()).await else {
            let text = format!("too many commands wait for {stream:?}");
            return Err(EventError::from(StoreError::Unavailable(text)).into());
        };
        // A panic or a cancellation leaves the cache empty.
        let cached = cache.take().and_then(|cached| cached.downcast::<(u64, Loaded<A>)>().ok());
        // After a loss, other events can bring the stream to the cached version again.
        let losses = scope.losses();
        let cached = cached.filter(|it| it.0 == losses);
        let is_cached = cached.is_some();
        let mut cached = cached.unwrap_or_else(|| Box::new((losses, Loaded::default())));
        let result = self.decide_on(&mut cached.1, losses, is_cached).await;
        if !cached.1.is_personal && !matches!(result, Err(DecisionError::Store(_))) {
            *cache = Some(cached);
        }
        result
    }

    async fn decide_on(
        &self,
        loaded: &mut Loaded<A>,
        losses: u64,
        is_cached: bool,
    ) -> Result<Done, DecisionError<E>> {
        let Handle { scope, stream, .. } = &self.handle;
        // A repetition must be recognised before it is refused, so it cannot begin with a stale state.
        let (mut may_be_stale, mut retries) = (is_cached && self.key.is_none(), 0);
        let (mut may_be_repetition, mut losses) = (self.key.is_some(), losses);
        let mut id = None;
        loop {
            if !may_be_stale {
                loaded.catch_up(scope, stream, u64::MAX).await?;
                match self.find_earlier().await? {
                    Earlier::Done(done) => return Ok(done),
                    Earlier::None(free) => id = free,
                }
            }
            let recovery = scope.last_recovery();
            if std::mem::replace(&mut losses, scope.losses()) != losses {
                (*loaded, may_be_stale) = (Loaded::default(), false);
                continue;
            }
            // An append proves that the state was current. Any other result needs a read.
            let needs_read = std::mem::take(&mut may_be_stale);
            let events = match (self.decide)(&loaded.state) {
                Ok(events) if !events.is_empty() => self.describe(events, id.as_ref())?,
                _ if needs_read => continue,
                Ok(_) => {
                    let (position, version) = (loaded.position, loaded.version);
                    return Ok(Done { position, version, stored: 0, is_seen: true });
                }
                Err(refusal) => return Err(DecisionError::Refused(refusal)),
            };
            let version = loaded.version;
            let applied = match self.try_events(loaded, &events) {
                Err(_) if needs_read => continue,
                applied => applied?,
            };
            match scope.append_to(stream, version, events.clone()).decided_after(recovery).await {
                Ok(appended) => {
                    self.follow(loaded, applied, &events, appended).await;
                    return Ok(appended.into());
                }
                // Another node has run the same command at the same time.
                Err(EventError::Conflict(Conflict::Id { .. })) if may_be_repetition => {
                    may_be_repetition = false;
                }
                Err(error) => scope.pause_after(error, &mut retries).await?,
            }
        }
    }

    /// Finds the result of an earlier command with the same key. The id of its last event has the stream and the key.
    async fn find_earlier(&self) -> Result<Earlier, EventError> {
        let (Handle { scope, stream, .. }, Some(key)) = (&self.handle, &self.key) else {
            return Ok(Earlier::None(None));
        };
        if key.is_empty() {
            return Err(EventError::Invalid("the key of `once` is empty".to_owned()));
        }
        // Stored events have the first form. In it, `a` with `b/c` equals `a/b` with `c`.
        for id in [format!("{stream}/{key}"), format!("{}/{stream}/{key}", stream.len())] {
            match scope.find(&id).await? {
                None => return Ok(Earlier::None(Some(id))),
                Some(it) if it.stream() == Some(stream) => {
                    let (position, version) = (it.position(), it.version());
                    return Ok(Earlier::Done(Done { position, version, stored: 0, is_seen: true }));
                }
                Some(_) => {}
            }
        }
        Err(EventError::Invalid(format!(
            "events of other streams have the ids for the key {key:?}"
        )))
    }

    /// Adds the options to `events`, and refuses a type that would make the stream unreadable.
    fn describe(
        &self,
        events: Vec<NewEvent>,
        id: Option<&String>,
    ) -> Result<Vec<NewEvent>, EventError> {
        let last = events.len() - 1;
        let describe = |(at, event): (usize, NewEvent)| {
            let kind = event.text(crate::event::body::Field::Kind).unwrap_or_default();
            if !A::TYPES.contains(&kind) {
                return Err(EventError::UnknownType { kind: kind.to_owned(), reader: A::NAME });
            }
            let event = id.into_iter().filter(|_| at == last).fold(event, NewEvent::id);
            let event = self.causation.iter().fold(event, NewEvent::causation);
            let event = self.correlation.iter().fold(event, NewEvent::correlation);
            Ok(self.metadata.iter().fold(event, NewEvent::metadata).stream(&self.handle.stream))
        };
        events.into_iter().enumerate().map(describe).collect()
    }

    /// Applies `events` as if they had `position`.
    fn apply(
        &self,
        loaded: &mut Loaded<A>,
        events: &[NewEvent],
        position: u64,
    ) -> Result<(), EventError> {
        let Handle { scope, stream, .. } = &self.handle;
        events.iter().try_for_each(|event| {
            let body = Body::parse(event.body()?).expect("it was just encoded");
            let stamp = Stamp { version: loaded.version + 1, at_ms: scope.now_ms(), nonce: 0 };
            let event = Event { position, stamp, body, is_forgotten: false };
            catch_unwind(AssertUnwindSafe(|| loaded.apply(stream, &event))).unwrap_or_else(
                |panic| {
                    let why = purlin_core::error::panic_message(&*panic).unwrap_or("no message");
                    Err(EventError::Invalid(format!(
                        "{} panics at the event {}: {why}",
                        A::NAME,
                        event.kind()
                    )))
                },
            )
        })
    }

    /// Checks that `events` can be applied, because a stored event that cannot would make the stream unreadable.
    ///
    /// A copy takes them, so that a conflict does not cost the state. If JSON gives no true copy, the state itself is
    /// taken, and returned with the events applied.
    fn try_events(
        &self,
        loaded: &mut Loaded<A>,
        events: &[NewEvent],
    ) -> Result<Option<Loaded<A>>, EventError> {
        let position = loaded.position + 1;
        if loaded.copy().is_some_and(|mut copy| self.apply(&mut copy, events, position).is_ok()) {
            return Ok(None);
        }
        let mut taken = std::mem::take(loaded);
        self.apply(&mut taken, events, position).map(|()| Some(taken))
    }

    /// Applies the stored events to the state. The command is done, so a failure only drops the state.
    async fn follow(
        &self,
        loaded: &mut Loaded<A>,
        taken: Option<Loaded<A>>,
        events: &[NewEvent],
        appended: Appended,
    ) {
        let Handle { scope, stream, .. } = &self.handle;
        if appended.version == appended.stored as u64 {
            scope.mark_aggregate(A::NAME).await;
        }
        let applied = match taken {
            None if A::READS_ONLY_DATA => {
                self.apply(loaded, &events[..appended.stored], appended.last)
            }
            Some(mut taken) if A::READS_ONLY_DATA && taken.version == appended.version => {
                taken.position = appended.last;
                *loaded = taken;
                Ok(())
            }
            // Only the store knows their positions, times and assigned ids.
            _ => Box::pin(loaded.catch_up(scope, stream, appended.version)).await.map(drop),
        };
        match applied {
            Ok(()) => Box::pin(loaded.snapshot_if_due(scope, stream)).await,
            Err(_) => *loaded = Loaded::default(),
        }
    }
}

impl<A: Aggregate, E: Send + 'static> IntoFuture for Dispatch<A, E> {
    type Output = Result<Done, DecisionError<E>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let done = self.run().await?;
            let scope = &self.handle.scope;
            let waits =
                self.projections.iter().map(|it| scope.seen(it, done.position, self.seen_within));
            let is_seen = !join_all(waits.collect::<Vec<_>>()).await.contains(&false);
            Ok(Done { is_seen, ..done })
        })
    }
}

impl<A, E> fmt::Debug for Dispatch<A, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Dispatch").field(&self.handle).finish()
    }
}
