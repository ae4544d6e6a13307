//! Appends messages to the event store.

use std::collections::BTreeSet;

use futures_util::future::try_join_all;
use purlin_core::event_types::{Labels, Linked, upcast};
use purlin_events::{
    Conflict, EventError, EventsCapability, NewEvent, Scope,
    limits::{TAGS_MAX, TEXT_BYTES_MAX},
};
use purlin_host::Host;
use serde::Deserialize;

use super::{Text, keys};
use crate::{Batch, BoxFuture, Description, Failure, Message, Sink};

/// The ids that are looked up at once.
const LOOKUPS: usize = 16;

/// Appends each payload as the data of an event.
///
/// # Guarantees
/// The event's id is the message's idempotency key, so a message is stored once for as long as its event
/// exists. A message without an [identity](Message::identity) is stored at least once.
#[derive(Debug, Clone)]
#[must_use]
pub struct EventSink {
    scope: Scope,
    kind: Text,
    stream: Option<Text>,
    tags: Vec<Text>,
}

/// An [`EventSink`] in the work file: `{ events = "SCOPE", type = "Ordered", stream = …, tags = […] }`.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EventSinkOptions {
    events: String,
    #[serde(rename = "type")]
    kind: Text,
    stream: Option<Text>,
    #[serde(default)]
    tags: Vec<Text>,
}

impl EventSinkOptions {
    /// Checks the options without I/O.
    ///
    /// # Errors
    /// The first invalid option.
    pub fn check(&self) -> Result<(), String> {
        if self.tags.len() > TAGS_MAX {
            return Err(format!("{} tags exceed limit {TAGS_MAX}", self.tags.len()));
        }
        let mut texts = self.tags.iter().chain([&self.kind]).chain(&self.stream);
        texts.try_for_each(|text| check_text(&text.example()))
    }

    /// Builds the sink.
    ///
    /// # Errors
    /// An option is invalid, or the node has no event store.
    pub fn open(self, host: &Host) -> Result<EventSink, String> {
        self.check()?;
        let Self { events, kind, stream, tags } = self;
        Ok(EventSink { scope: open_scope(host, &events)?, kind, stream, tags })
    }
}

impl EventSink {
    /// Appends events of the type `kind` to `scope`.
    pub fn new(scope: &Scope, kind: impl Into<Text>) -> Self {
        Self { scope: scope.clone(), kind: kind.into(), stream: None, tags: Vec::new() }
    }

    /// Puts each event into a stream.
    pub fn stream(self, stream: impl Into<Text>) -> Self {
        Self { stream: Some(stream.into()), ..self }
    }

    /// Adds a tag to each event.
    pub fn tag(mut self, tag: impl Into<Text>) -> Self {
        self.tags.push(tag.into());
        self
    }

    fn event(&self, message: &Message, id: Option<&String>) -> Result<NewEvent, Failure> {
        let kind = self.kind.of(message)?;
        let (schema, (tags, subject)) = match message.event_schema(&kind) {
            Some(schema) => (schema, message.event_labels()),
            // Without a type that says otherwise, a copy of personal data is personal too.
            None => {
                let inherited = || (Vec::new(), message.event_labels().1);
                (1, first_labels(&kind, message.payload()).unwrap_or_else(inherited))
            }
        };
        let event = NewEvent::new(kind, message.payload().clone()).schema(schema);
        let mut event =
            subject.into_iter().fold(tags.iter().fold(event, NewEvent::tag), NewEvent::subject);
        if let Some(stream) = &self.stream {
            event = event.stream(stream.of(message)?);
        }
        for tag in &self.tags {
            event = event.tag(tag.of(message)?);
        }
        Ok(id.into_iter().fold(event, NewEvent::id))
    }

    async fn append(&self, batch: Batch) -> Result<(), Failure> {
        let mut ids = BTreeSet::new();
        let identified = batch.iter().map(|it| (it, batch.idempotency_key(it).map(keys::stored)));
        let mut new: Vec<_> = identified.collect();
        // Without its data, it would be an event that no reader can decode.
        new.retain(|(message, _)| !message.is_forgotten_event());
        new.retain(|(_, id)| id.as_ref().is_none_or(|id| ids.insert(id.clone())));
        while !new.is_empty() {
            let events = new.iter().map(|(message, id)| self.event(message, id.as_ref()));
            match self.scope.append(events.collect::<Result<Vec<_>, _>>()?).await {
                Ok(_) => break,
                // The store refuses a batch that it has in part, or whose data has changed.
                Err(EventError::Conflict(Conflict::Id { id, .. })) => ids.remove(&id),
                Err(error) => return Err(classify(error)),
            };
            for chunk in Vec::from_iter(ids.clone()).chunks(LOOKUPS) {
                let found = try_join_all(chunk.iter().map(|id| self.scope.find(id))).await;
                for event in found.map_err(Failure::unavailable)?.into_iter().flatten() {
                    ids.remove(&*event.id());
                }
            }
            new.retain(|(_, id)| id.as_ref().is_none_or(|id| ids.contains(id)));
        }
        Ok(())
    }
}

impl Sink for EventSink {
    fn describe(&self) -> Description {
        let acknowledgement = "the event is on the disks of a majority, or committed in PostgreSQL; \
            its id drops a repeated message for as long as the event exists; a message without a \
            position or id may be stored twice";
        Description::new("events", self.scope.name(), acknowledgement)
    }

    fn write(&self, batch: Batch) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(self.append(batch))
    }
}

/// Returns the tags and the subject of plain JSON of the first schema version, if it is an event type of this program.
fn first_labels(kind: &str, json: &[u8]) -> Option<Labels> {
    let event = Linked::named(kind)?;
    (event.labels)(&upcast(event.upcasters, 1, json).ok()?).ok()
}

fn classify(error: EventError) -> Failure {
    match error {
        EventError::Invalid(_) | EventError::TooLarge { .. } | EventError::Conflict(_) => {
            Failure::rejected(error)
        }
        error => Failure::unavailable(error),
    }
}

pub(super) fn check_text(text: &str) -> Result<(), String> {
    let is_valid =
        (1..=TEXT_BYTES_MAX).contains(&text.len()) && !text.bytes().any(|it| it.is_ascii_control());
    is_valid.then_some(()).ok_or_else(|| {
        format!(
            "invalid type, stream or tag {text:.80?}: use 1 to {TEXT_BYTES_MAX} bytes without control \
             characters"
        )
    })
}

pub(super) fn open_scope(host: &Host, name: &str) -> Result<Scope, String> {
    let store = host.get::<EventsCapability>().map_err(|why| why.to_string())?.store();
    store.scope(name).map_err(|why| why.to_string())
}
