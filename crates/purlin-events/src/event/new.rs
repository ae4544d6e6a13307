//! An event before it is stored.

use bytes::Bytes;
use purlin_core::{TraceContext, WallTime};

use super::body::{self, FIELDS, Field};
use crate::{Event, EventError, EventType, limits::check_text};

/// An event that is not stored yet. An invalid value is reported by the append.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct NewEvent {
    /// The text fields, by [`Field`]. The data has a field of its own.
    texts: [String; FIELDS],
    data: Bytes,
    schema: u32,
    pub(crate) origin: Origin,
    pub(crate) path: TypePath,
    error: Option<Box<EventError>>,
}

/// See [`EventType::PATH`]. It is not stored, so events that differ only in it are equal.
#[derive(Debug, Clone, Copy, Default, Eq)]
pub(crate) struct TypePath(pub(crate) Option<&'static str>);

impl PartialEq for TypePath {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

/// What an imported event keeps from its source.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Origin {
    pub(crate) position: Option<u64>,
    pub(crate) version: Option<u64>,
    pub(crate) at_ms: Option<u64>,
    pub(crate) is_forgotten: bool,
}

impl NewEvent {
    /// Creates an event of the type `kind`. The store keeps the bytes of `data`, which is usually JSON.
    pub fn new(kind: impl Into<String>, data: impl Into<Bytes>) -> Self {
        let (texts, origin, path) = Default::default();
        let event = Self { texts, data: data.into(), schema: 1, origin, path, error: None };
        event.set("the type", Field::Kind, kind.into())
    }

    /// Encodes a typed event, with its schema version, tags and subject.
    pub fn of<E: EventType>(event: &E) -> Self {
        // An event that no reader can decode would stop every subscription.
        let checked = |data: Vec<u8>| crate::typed::read::<E>(&data).map(|_| data);
        let (data, error) =
            match serde_json::to_vec(&purlin_backend::json::Canonical(event)).and_then(checked) {
                Ok(data) => (data, None),
                Err(error) => (
                    Vec::new(),
                    Some(format!("cannot write {} as JSON and read it back: {error}", E::NAME)),
                ),
            };
        let mut new = Self::new(E::NAME, data).schema(crate::typed::schema_of::<E>());
        new.path = TypePath(E::PATH);
        new.error = error.map(|error| Box::new(EventError::Invalid(error))).or(new.error);
        let new = event.tags().iter().fold(new, Self::tag);
        event.subject().into_iter().fold(new, Self::subject)
    }

    /// Puts the event into a stream, in which it gets the next version.
    pub fn stream(self, stream: impl Into<String>) -> Self {
        self.set("the stream", Field::Stream, stream.into())
    }

    /// Adds a tag, by which queries and conditions find the event.
    pub fn tag(mut self, tag: impl AsRef<str>) -> Self {
        let tag = tag.as_ref();
        self.note(check_text("a tag", tag));
        let tags = &mut self.texts[Field::Tags as usize];
        if !tags.split_terminator('\n').any(|other| other == tag) {
            tags.reserve(tag.len() + 1);
            tags.extend([tag, "\n"]);
        }
        self
    }

    /// Sets the id, which makes the append safe to repeat. Without one, the store assigns a UUID.
    ///
    /// Ids that sort by time, such as UUIDs of version 7, are much cheaper to store than random ones.
    pub fn id(self, id: impl Into<String>) -> Self {
        self.set("the id", Field::Id, id.into())
    }

    /// Sets the version of the data's schema. The default is 1.
    pub fn schema(self, schema: u32) -> Self {
        let invalid = || Box::new(EventError::Invalid("a schema version begins at 1".to_owned()));
        Self { schema, error: self.error.or_else(|| (schema == 0).then(invalid)), ..self }
    }

    /// Sets the id of the event or request that caused this event.
    pub fn causation(self, id: impl Into<String>) -> Self {
        self.set("the causation", Field::Causation, id.into())
    }

    /// Sets the id that all events of one business process share.
    pub fn correlation(self, id: impl Into<String>) -> Self {
        self.set("the correlation", Field::Correlation, id.into())
    }

    /// Takes the causation and the correlation from `cause`.
    pub fn caused_by(self, cause: &Event) -> Self {
        let id = cause.id();
        self.correlation(cause.correlation().unwrap_or(&id)).causation(&*id)
    }

    /// Sets the trace context. The default is that of the current span, if traces are exported.
    pub fn trace(self, trace: TraceContext) -> Self {
        self.set("the trace", Field::Trace, trace.to_string())
    }

    /// Attaches JSON that describes the event. It is never encrypted.
    pub fn metadata(mut self, json: impl Into<String>) -> Self {
        let json = json.into();
        let parsed = serde_json::from_str(&json).map(|serde::de::IgnoredAny| ());
        self.note(parsed.map_err(|why| EventError::Invalid(format!("invalid metadata: {why}"))));
        self.texts[Field::Metadata as usize] = json;
        self
    }

    /// Encrypts the data with the key of `subject`, so that [`Scope::forget`](crate::Scope::forget)
    /// can make it unreadable. The other fields are not encrypted.
    pub fn subject(self, subject: impl Into<String>) -> Self {
        self.set("the subject", Field::Subject, subject.into())
    }

    /// Sets the time at which the source of an [import](crate::Scope::import) stored the event.
    pub fn imported_at(mut self, at: WallTime) -> Self {
        self.origin.at_ms = Some(at.as_millis());
        self
    }

    /// Makes an [import](crate::Scope::import) keep the event's position, and its version in its stream.
    pub fn imported_from(mut self, position: u64, version: Option<u64>) -> Self {
        (self.origin.position, self.origin.version) = (Some(position), version);
        self
    }

    /// Marks an imported event whose subject its source has forgotten.
    pub fn imported_forgotten(mut self) -> Self {
        (self.origin.is_forgotten, self.data) = (true, Bytes::new());
        self
    }

    fn set(mut self, what: &str, field: Field, text: String) -> Self {
        self.note(check_text(what, &text));
        self.texts[field as usize] = text;
        self
    }

    fn note(&mut self, checked: Result<(), EventError>) {
        if let Err(error) = checked {
            self.error.get_or_insert_with(|| Box::new(error));
        }
    }

    pub(crate) fn text(&self, field: Field) -> Option<&str> {
        Some(&*self.texts[field as usize]).filter(|text| !text.is_empty())
    }

    /// Appends the body to `into`. `stream` replaces the event's own, and `trace` is its default.
    pub(crate) fn encode(
        &self,
        into: &mut Vec<u8>,
        stream: Option<&str>,
        trace: &str,
    ) -> Result<(), EventError> {
        if let Some(error) = &self.error {
            return Err((**error).clone());
        }
        let mut fields = self.texts.each_ref().map(String::as_bytes);
        fields[Field::Data as usize] = &self.data;
        fields[Field::Stream as usize] =
            stream.or_else(|| self.text(Field::Stream)).unwrap_or("").as_bytes();
        fields[Field::Trace as usize] = self.text(Field::Trace).unwrap_or(trace).as_bytes();
        body::put(into, self.schema, &fields);
        Ok(())
    }

    /// Returns the body.
    pub(crate) fn body(&self) -> Result<Bytes, EventError> {
        let mut bytes = Vec::new();
        self.encode(&mut bytes, None, "").map(|()| bytes.into())
    }
}
