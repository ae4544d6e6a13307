//! A stored event.

pub(crate) mod body;
mod new;

use std::{borrow::Cow, fmt};

use bytes::Bytes;
use purlin_core::{TraceContext, WallTime};

use self::body::{Body, Field, put_varint, take_varint};
pub use self::new::NewEvent;
pub(crate) use self::new::Origin;
use crate::{EventError, EventType};

/// A stored event. Cheap to clone, but it shares the memory of its page, so copy what you keep.
#[derive(Clone, PartialEq, Eq)]
pub struct Event {
    pub(crate) position: u64,
    pub(crate) stamp: Stamp,
    pub(crate) body: Body<Bytes>,
    pub(crate) is_forgotten: bool,
}

/// What the store adds to an event besides its position. A row is the stamp and then the body.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Stamp {
    /// 0 without a stream.
    pub(crate) version: u64,
    pub(crate) at_ms: u64,
    /// The random half of an assigned id.
    pub(crate) nonce: u64,
}

impl Stamp {
    pub(crate) fn put(self, into: &mut Vec<u8>) {
        put_varint(into, self.version);
        put_varint(into, self.at_ms);
        into.extend(self.nonce.to_le_bytes());
    }

    /// Splits a row into its stamp and its body.
    pub(crate) fn split(mut row: &[u8]) -> Option<(Self, &[u8])> {
        let (version, at_ms) = (take_varint(&mut row)?, take_varint(&mut row)?);
        let (nonce, body) = row.split_first_chunk()?;
        Some((Self { version, at_ms, nonce: u64::from_le_bytes(*nonce) }, body))
    }
}

/// Returns the id of an event whose author gave none: a UUID of version 8. It ends with the position,
/// so it needs no index.
pub(crate) fn assigned_id(nonce: u64, position: u64) -> String {
    let (first, second, third) = (nonce >> 32, nonce >> 16 & 0xffff, nonce & 0xfff);
    format!("{first:08x}-{second:04x}-8{third:03x}-8000-{position:012x}")
}

/// Returns a nonce that gives `id`, if the store has assigned it.
pub(crate) fn nonce_in(id: &str, position: u64) -> Option<u64> {
    let part = |range| u64::from_str_radix(id.get(range)?, 16).ok();
    let nonce = part(0..8)? << 32 | part(9..13)? << 16 | part(15..18)?;
    (assigned_id(nonce, position) == id).then_some(nonce)
}

/// Returns the position in `id`, if it has the form of an assigned id.
pub(crate) fn position_in(id: &str) -> Option<u64> {
    u64::from_str_radix(id.get(18..)?.strip_prefix("-8000-")?, 16).ok()
}

impl Event {
    /// `row` must be a part of `page`, whose memory the event shares.
    pub(crate) fn from_row(position: u64, row: &[u8], page: &Bytes) -> Option<Self> {
        let (stamp, body) = Stamp::split(row)?;
        Some(Self {
            position,
            stamp,
            body: Body::parse(page.slice_ref(body))?,
            is_forgotten: false,
        })
    }

    /// Returns the position as a varint, and then the row.
    pub(crate) fn to_row(&self) -> Vec<u8> {
        let mut row = Vec::new();
        put_varint(&mut row, self.position);
        self.stamp.put(&mut row);
        row.extend_from_slice(&self.body.bytes);
        row
    }

    /// Returns the position in the scope's order, from 1. Positions may have gaps.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.position
    }

    /// Returns the id, which is unique in the scope.
    #[must_use]
    pub fn id(&self) -> Cow<'_, str> {
        let assigned = || assigned_id(self.stamp.nonce, self.position).into();
        self.body.text(Field::Id).map_or_else(assigned, Cow::Borrowed)
    }

    /// Returns the type.
    #[must_use]
    pub fn kind(&self) -> &str {
        self.body.text(Field::Kind).unwrap_or_default()
    }

    /// Returns the version of the data's schema.
    #[must_use]
    pub fn schema(&self) -> u32 {
        self.body.schema
    }

    /// Returns the stream, if the event is in one.
    #[must_use]
    pub fn stream(&self) -> Option<&str> {
        self.body.text(Field::Stream)
    }

    /// Returns the version in the stream, from 1. It is 0 for an event without a stream.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.stamp.version
    }

    /// Lists the tags.
    pub fn tags(&self) -> impl Iterator<Item = &str> {
        self.body.tags()
    }

    /// Returns the bytes that were appended. They are empty if the event [is forgotten](Self::is_forgotten).
    #[must_use]
    pub fn data(&self) -> &[u8] {
        self.body.field(Field::Data)
    }

    /// Returns when the event was stored. Only positions give the order.
    #[must_use]
    pub fn at(&self) -> WallTime {
        WallTime::from_millis(self.stamp.at_ms)
    }

    /// Returns the id of the event or request that caused this event.
    #[must_use]
    pub fn causation(&self) -> Option<&str> {
        self.body.text(Field::Causation)
    }

    /// Returns the id that all events of one business process share.
    #[must_use]
    pub fn correlation(&self) -> Option<&str> {
        self.body.text(Field::Correlation)
    }

    /// Returns the trace context of the append.
    #[must_use]
    pub fn trace(&self) -> Option<TraceContext> {
        self.body.text(Field::Trace)?.parse().ok()
    }

    /// Returns the metadata, as JSON.
    #[must_use]
    pub fn metadata(&self) -> Option<&str> {
        self.body.text(Field::Metadata)
    }

    /// Returns the subject with whose key the data is stored.
    #[must_use]
    pub fn subject(&self) -> Option<&str> {
        self.body.text(Field::Subject)
    }

    /// Whether the data is lost because its subject was forgotten.
    #[must_use]
    pub fn is_forgotten(&self) -> bool {
        self.is_forgotten
    }

    /// Whether the event has the type `E`.
    #[must_use]
    pub fn is<E: EventType>(&self) -> bool {
        self.body.field(Field::Kind) == E::NAME.as_bytes()
    }

    /// Decodes the data, after the upcasters from its schema version.
    ///
    /// # Errors
    /// [`EventError::Undecodable`], also if the event has another type or is forgotten.
    pub fn decode<E: EventType>(&self) -> Result<E, EventError> {
        let decoded = match self.is::<E>() {
            _ if self.is_forgotten => Err("its subject was forgotten".to_owned()),
            true => crate::typed::decode(self.schema(), self.data()),
            false => Err(format!("it has the type {:?}", self.kind())),
        };
        decoded.map_err(|why| {
            let (position, kind) = (self.position, E::NAME);
            EventError::Undecodable(format!("cannot decode event {position} as {kind}: {why}"))
        })
    }

    pub(crate) fn replace(&mut self, field: Field, value: &[u8]) {
        self.body = Body::parse(self.body.with(field, value).into()).expect("it was just encoded");
    }
}

impl fmt::Debug for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The data may be personal.
        f.debug_struct("Event")
            .field("position", &self.position)
            .field("kind", &self.kind())
            .field("stream", &self.stream())
            .field("version", &self.version())
            .finish_non_exhaustive()
    }
}
