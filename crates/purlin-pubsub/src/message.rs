//! Publications, their headers, and the messages that subscribers receive.

use std::{fmt, sync::Arc};

use bytes::Bytes;
use purlin_core::{HlcTimestamp, NodeId, text::parse_hex};
use purlin_host::shape::{Trailer, portable};

use crate::topic::Topic;

/// The most headers one message may carry.
pub const HEADERS_MAX: usize = 16;

/// The maximum total size of a message's headers: names, values and three bytes of overhead per
/// header.
///
/// Use headers for routing and decoding. Put content in the payload.
pub const HEADERS_BYTES_MAX: usize = 1024;

/// The header that says how to decode the payload.
pub const CONTENT_TYPE: &str = "content-type";

/// The header that holds the conflation key. A conflating subscription keeps only the newest
/// message per key.
pub const KEY: &str = "key";

/// The header that describes the type of a typed payload.
pub(crate) const SHAPE: &str = "purlin-shape";

/// A message to publish: a payload and, optionally, a few small headers.
///
/// Anything that turns into [`Bytes`] turns into a publication without headers. The payload is
/// not copied for local subscribers.
///
/// ```
/// # mod purlin { pub use purlin_pubsub as pubsub; }
/// use purlin::pubsub::Publication;
/// let quote = Publication::new("101.25").content_type("text/plain").key("EUR/CHF");
/// assert_eq!(quote.payload(), "101.25");
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Publication {
    payload: Bytes,
    headers: Headers,
}

impl Publication {
    /// A publication of `payload` without headers.
    #[must_use]
    pub fn new(payload: impl Into<Bytes>) -> Self {
        Self { payload: payload.into(), headers: Headers::default() }
    }

    /// Sets the payload's content type, such as `application/json`.
    #[must_use]
    pub fn content_type(self, content_type: &str) -> Self {
        self.header(CONTENT_TYPE, content_type)
    }

    /// The key under which a conflating subscription keeps only the newest message. Without it,
    /// such a subscription keeps the newest message of the topic.
    #[must_use]
    pub fn key(self, key: &str) -> Self {
        self.header(KEY, key)
    }

    /// Adds a header, or replaces the one of that name. Bounds are checked when publishing.
    #[must_use]
    pub fn header(mut self, name: &str, value: &str) -> Self {
        // A program may copy the headers of a message of another type.
        if name != SHAPE || self.headers.get(SHAPE).is_none() {
            self.headers.set(name, value);
        }
        if self.headers.check().is_err() {
            self.move_shape_into_payload();
        }
        self
    }

    /// Leaves all space for headers to the program.
    fn move_shape_into_payload(&mut self) {
        if let Some(signature) = self.headers.get(SHAPE).and_then(parse_hex) {
            self.headers.0.retain(|(name, _)| **name != *SHAPE);
            if Trailer::of(&self.payload).is_none() {
                self.payload = portable::with_signature(self.payload.to_vec(), &signature).into();
            }
        }
    }

    /// The payload.
    #[must_use]
    pub fn payload(&self) -> &Bytes {
        &self.payload
    }

    /// The headers, in the order they were added.
    #[must_use]
    pub fn headers(&self) -> &Headers {
        &self.headers
    }

    pub(crate) fn into_parts(self) -> (Bytes, Headers) {
        (self.payload, self.headers)
    }
}

impl<T: Into<Bytes>> From<T> for Publication {
    fn from(payload: T) -> Self {
        Self::new(payload)
    }
}

/// Small name-value pairs that accompany a payload, limited by [`HEADERS_MAX`] and
/// [`HEADERS_BYTES_MAX`].
///
/// Names are compared byte for byte and are lower case by convention.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Headers(Vec<(Box<str>, Box<str>)>);

impl Headers {
    /// The value of the header called `name`.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(n, _)| **n == *name).map(|(_, value)| &**value)
    }

    /// Names and values, in the order they were added.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (&**name, &**value))
    }

    /// How many headers there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are no headers.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the size that counts against [`HEADERS_BYTES_MAX`].
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.0.iter().map(|(name, value)| name.len() + value.len() + 3).sum()
    }

    pub(crate) fn set(&mut self, name: &str, value: &str) {
        match self.0.iter_mut().find(|(n, _)| **n == *name) {
            Some((_, old)) => *old = value.into(),
            None => self.0.push((name.into(), value.into())),
        }
    }

    pub(crate) fn check(&self) -> Result<(), HeadersError> {
        if self.len() > HEADERS_MAX {
            return Err(HeadersError::TooMany { headers: self.len() });
        }
        if let Some((name, _)) =
            self.iter().find(|(name, _)| name.is_empty() || name.len() > usize::from(u8::MAX))
        {
            return Err(HeadersError::Name { name: name.to_owned() });
        }
        let bytes = self.bytes();
        if bytes > HEADERS_BYTES_MAX {
            return Err(HeadersError::TooLarge { bytes });
        }
        Ok(())
    }
}

impl fmt::Debug for Headers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

/// Why the publisher's headers were refused. Nothing was sent. Shorten the headers and retry.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HeadersError {
    /// There are more than [`HEADERS_MAX`] headers.
    #[error("{headers} headers exceed limit {HEADERS_MAX}")]
    TooMany {
        /// The number of headers.
        headers: usize,
    },
    /// The total size exceeds [`HEADERS_BYTES_MAX`].
    #[error("headers of {bytes} bytes exceed limit {HEADERS_BYTES_MAX}")]
    TooLarge {
        /// The total size in bytes, including overhead.
        bytes: usize,
    },
    /// A name that is empty or above 255 bytes.
    #[error("header name {name:?} has {} bytes, needs 1 to 255", name.len())]
    Name {
        /// The name.
        name: String,
    },
}

/// A published message. Clones share one allocation, and so do all subscribers of a node.
#[derive(Clone)]
pub struct Message(Arc<Envelope>);

struct Envelope {
    topic: Topic,
    payload: Bytes,
    headers: Headers,
    /// The size of the payload and the headers.
    bytes: usize,
    publisher: NodeId,
    published_at: HlcTimestamp,
}

impl Message {
    pub(crate) fn new(
        topic: Topic,
        payload: Bytes,
        headers: Headers,
        publisher: NodeId,
        published_at: HlcTimestamp,
    ) -> Self {
        let bytes = payload.len() + headers.bytes();
        Self(Arc::new(Envelope { topic, payload, headers, bytes, publisher, published_at }))
    }

    /// The topic it was published under.
    #[must_use]
    pub fn topic(&self) -> &Topic {
        &self.0.topic
    }

    /// Returns the payload.
    #[must_use]
    pub fn payload(&self) -> &Bytes {
        &self.0.payload
    }

    /// Returns the headers.
    #[must_use]
    pub fn headers(&self) -> &Headers {
        &self.0.headers
    }

    /// Returns the payload's content type, if the publisher set one.
    #[must_use]
    pub fn content_type(&self) -> Option<&str> {
        self.headers().get(CONTENT_TYPE)
    }

    /// What a conflating subscription groups by: the `key` header, or else the topic.
    #[must_use]
    pub fn conflation_key(&self) -> &str {
        self.headers().get(KEY).unwrap_or_else(|| self.topic().as_str())
    }

    /// The node it was published on.
    #[must_use]
    pub fn publisher(&self) -> &NodeId {
        &self.0.publisher
    }

    /// Returns the publish time on the publisher's hybrid logical clock. One publisher's timestamps
    /// increase, and a reply has a later timestamp than the message that it answers.
    #[must_use]
    pub fn published_at(&self) -> HlcTimestamp {
        self.0.published_at
    }

    /// Returns the size of the payload and headers, which counts against a subscription's byte
    /// limit.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.0.bytes
    }
}

impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Message")
            .field("topic", self.topic())
            .field("publisher", self.publisher())
            .field("published_at", &self.published_at())
            .field("headers", self.headers())
            .field("payload_bytes", &self.payload().len())
            .finish()
    }
}
