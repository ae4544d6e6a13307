//! A message, and its conversion to and from the values of steps.

use std::sync::Arc;

use bytes::Bytes;
use purlin_core::event_types::{Labels, Linked, upcast};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::Failure;

/// The size of a message with its key and headers, in bytes. A larger one fails before the first step.
pub const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// The headers that describe an event in the payload.
const TYPE: &str = "event-type";
const SCHEMA: &str = "event-schema";
const TAG: &str = "event-tag";
const SUBJECT: &str = "event-subject";
const FORGOTTEN: &str = "event-forgotten";

/// A payload with an optional key, id and headers. Cheap to clone. The pipeline changes none of its bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Message(pub(crate) Arc<Parts>);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Parts {
    payload: Bytes,
    key: Option<Bytes>,
    id: Option<String>,
    headers: Vec<(String, Bytes)>,
    origin: Option<Origin>,
}

/// Where a message was read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Origin {
    /// The partition of the source.
    pub partition: Arc<str>,
    /// The position in that partition.
    pub position: u64,
    /// Whether the message has the same position when it is delivered again.
    pub is_stable: bool,
}

impl Message {
    /// Creates a message.
    #[must_use]
    pub fn new(payload: impl Into<Bytes>) -> Self {
        Self(Arc::new(Parts { payload: payload.into(), ..Parts::default() }))
    }

    /// Replaces the payload.
    #[must_use]
    pub fn with_payload(self, payload: impl Into<Bytes>) -> Self {
        self.change(|parts| parts.payload = payload.into())
    }

    /// Sets the key. Messages with the same key share a lane, unless the pipeline defines its lanes.
    #[must_use]
    pub fn with_key(self, key: impl Into<Bytes>) -> Self {
        self.change(|parts| parts.key = Some(key.into()))
    }

    /// Sets the producer's unique id, by which a sink can recognise a repeated message.
    #[must_use]
    pub fn with_id(self, id: impl Into<String>) -> Self {
        self.change(|parts| parts.id = Some(id.into()))
    }

    /// Adds a header. A name may occur several times.
    #[must_use]
    pub fn with_header(self, name: impl Into<String>, value: impl Into<Bytes>) -> Self {
        self.change(|parts| parts.headers.push((name.into(), value.into())))
    }

    /// Keeps only the headers whose name passes `keep`.
    #[must_use]
    pub fn retain_headers(self, keep: impl Fn(&str) -> bool) -> Self {
        self.change(|parts| parts.headers.retain(|(name, _)| keep(name)))
    }

    /// Sets the origin. For Purlin's own crates.
    #[doc(hidden)]
    #[must_use]
    pub fn with_origin(self, partition: Arc<str>, position: u64, is_stable: bool) -> Self {
        self.change(|parts| parts.origin = Some(Origin { partition, position, is_stable }))
    }

    /// Returns the payload.
    #[must_use]
    pub fn payload(&self) -> &Bytes {
        &self.0.payload
    }

    /// Returns the key.
    #[must_use]
    pub fn key(&self) -> Option<&Bytes> {
        self.0.key.as_ref()
    }

    /// Returns the producer's id.
    #[must_use]
    pub fn id(&self) -> Option<&str> {
        self.0.id.as_deref()
    }

    /// Returns the headers, in order.
    #[must_use]
    pub fn headers(&self) -> &[(String, Bytes)] {
        &self.0.headers
    }

    /// Returns the first header called `name`, in any letter case.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&Bytes> {
        self.headers().iter().find(|it| it.0.eq_ignore_ascii_case(name)).map(|it| &it.1)
    }

    /// Returns where the message was read, unless it was not read from a source.
    #[must_use]
    pub fn origin(&self) -> Option<&Origin> {
        self.0.origin.as_ref()
    }

    /// Returns a text that is the same for each delivery of this message: its partition and position, or
    /// else its id. Use it as an idempotency key.
    #[must_use]
    pub fn identity(&self) -> Option<String> {
        match self.origin().filter(|origin| origin.is_stable) {
            Some(Origin { partition, position, .. }) => Some(format!("{partition}:{position}")),
            None => self.0.id.clone(),
        }
    }

    /// Returns the size of the payload, key, id and headers, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        let headers = self.headers().iter().map(|(name, value)| name.len() + value.len());
        let names = self.key().map_or(0, Bytes::len) + self.id().map_or(0, str::len);
        self.payload().len() + names + headers.sum::<usize>()
    }

    /// Returns the schema version of the payload, if the headers say that it is an event of the type `kind`. For Purlin's
    /// own crates.
    #[doc(hidden)]
    #[must_use]
    pub fn event_schema(&self, kind: &str) -> Option<u32> {
        let schema =
            self.header(SCHEMA).filter(|_| self.header(TYPE).is_some_and(|it| it == kind))?;
        str::from_utf8(schema).ok()?.parse().ok()
    }

    /// Returns the tags and the subject in the headers. For Purlin's own crates.
    #[doc(hidden)]
    #[must_use]
    pub fn event_labels(&self) -> Labels {
        let text = |value: &Bytes| String::from_utf8_lossy(value).into_owned();
        let tags = self.headers().iter().filter(|(name, _)| name.eq_ignore_ascii_case(TAG));
        (tags.map(|(_, tag)| text(tag)).collect(), self.header(SUBJECT).map(text))
    }

    /// Whether the payload is what remains of an event whose subject was forgotten. For Purlin's own crates.
    #[doc(hidden)]
    #[must_use]
    pub fn is_forgotten_event(&self) -> bool {
        self.payload().is_empty() && self.header(FORGOTTEN).is_some()
    }

    /// Returns the message with the headers that describe its value after the upcasters of `event`.
    pub(crate) fn upcast_as(&self, event: &Linked) -> Self {
        let message = self.clone();
        if self.event_schema(event.name).is_none_or(|it| it as usize == event.schema()) {
            return message;
        }
        let others = message.retain_headers(|name| !name.eq_ignore_ascii_case(SCHEMA));
        others.with_header(SCHEMA, event.schema().to_string())
    }

    /// Refuses the stored event of another type, even if it has the fields of `event`.
    pub(crate) fn check_type(&self, event: &Linked) -> Result<(), Failure> {
        self.header(TYPE).filter(|kind| **kind != event.name).map_or(Ok(()), |kind| {
            let (kind, name) = (String::from_utf8_lossy(kind), event.name);
            Err(Failure::rejected(format!(
                "the event has the type {kind:?}, not {name}: narrow the source's query"
            )))
        })
    }

    fn change(mut self, change: impl FnOnce(&mut Parts)) -> Self {
        change(Arc::make_mut(&mut self.0));
        self
    }
}

/// What the first step takes: a [`Message`], any type that its payload holds as JSON, or [`Received`].
pub trait Input: Sized + Send + 'static {
    /// Reads `message`.
    ///
    /// # Errors
    /// The message is not a value of this type.
    fn decode(message: &Message) -> Result<Self, Failure>;

    /// Returns the event type as which the payload is read.
    #[doc(hidden)]
    #[must_use]
    fn event_type() -> Option<&'static Linked> {
        None
    }
}

/// What a sink takes: a [`Message`], or any type that becomes its payload as JSON.
pub trait Output {
    /// Returns the message for a sink. `source` is the message that was read.
    ///
    /// # Errors
    /// The value cannot be encoded.
    fn encode(&self, source: &Message) -> Result<Message, Failure>;
}

/// A decoded value together with its message.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Received<T> {
    /// The value.
    pub value: T,
    /// The message, with its key, headers and identity.
    pub message: Message,
}

impl Input for Message {
    fn decode(message: &Message) -> Result<Self, Failure> {
        Ok(message.clone())
    }
}

impl<T: Input> Input for Received<T> {
    fn decode(message: &Message) -> Result<Self, Failure> {
        Ok(Self { value: T::decode(message)?, message: message.clone() })
    }

    fn event_type() -> Option<&'static Linked> {
        T::event_type()
    }
}

impl<T: DeserializeOwned + Send + 'static> Input for T {
    fn decode(message: &Message) -> Result<Self, Failure> {
        let refuse = |why| Failure::rejected(format!("cannot decode the payload: {why}"));
        let stored = Linked::of::<T>().and_then(|it| Some((it, message.event_schema(it.name)?)));
        let json = match stored {
            Some((event, schema)) => upcast(event.upcasters, schema, message.payload())
                .map_err(|why| refuse(format!("{}: {why}", event.name)))?,
            None => message.payload()[..].into(),
        };
        purlin_core::read_json!(&json).map_err(|why| match message.header(FORGOTTEN) {
            Some(_) => refuse("the subject of the event was forgotten".to_owned()),
            None => refuse(why.to_string()),
        })
    }

    fn event_type() -> Option<&'static Linked> {
        Linked::of::<T>()
    }
}

impl Output for Message {
    fn encode(&self, source: &Message) -> Result<Message, Failure> {
        if self.origin().is_some() {
            return Ok(self.clone());
        }
        Ok(self.clone().change(|parts| {
            parts.origin = source.0.origin.clone();
            parts.id = parts.id.take().or_else(|| source.0.id.clone());
        }))
    }
}

impl<T: Serialize> Output for T {
    fn encode(&self, source: &Message) -> Result<Message, Failure> {
        let payload = serde_json::to_vec(self)
            .map_err(|why| Failure::rejected(format!("cannot encode the value: {why}")))?;
        let message = source.clone().with_payload(payload);
        let Some(event) = Linked::of::<T>() else { return Ok(message) };
        let (tags, subject) = (event.labels)(message.payload()).map_err(|why| {
            Failure::rejected(format!(
                "cannot write {} as JSON and read it back: {why}",
                event.name
            ))
        })?;
        let headers =
            [(TYPE, event.name.to_owned()), (SCHEMA, event.schema().to_string())].into_iter();
        let headers = headers
            .chain(tags.into_iter().map(|it| (TAG, it)))
            .chain(subject.map(|it| (SUBJECT, it)));
        let is_kept = |name: &str| {
            ![TYPE, SCHEMA, TAG, SUBJECT].iter().any(|it| it.eq_ignore_ascii_case(name))
        };
        Ok(headers
            .fold(message.retain_headers(is_kept), |it, (name, value)| it.with_header(name, value)))
    }
}
