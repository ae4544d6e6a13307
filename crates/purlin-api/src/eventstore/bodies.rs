//! The JSON bodies of these endpoints.

use base64::{Engine as _, engine::general_purpose::STANDARD};
pub use purlin_work_engine::Json as RawJson;
use serde::{Deserialize, Serialize, de::IgnoredAny};

use super::Expectation;
use crate::objects;

/// The most levels of arrays and objects in `data` and `metadata` of a response. Many parsers stop at 128.
pub const NESTING_MAX: usize = 100;

/// The scopes of the event store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct EventScopes {
    /// `replicated` or `postgres`. Null if the node has neither Raft nor a database.
    pub backend: Option<String>,
    /// The scopes in order of name. `default` is always listed.
    pub scopes: Vec<EventScope>,
}

/// A set of events with one total order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct EventScope {
    /// The name.
    pub name: String,
    /// The greatest position. Null if the scope is unavailable.
    pub head: Option<u64>,
    /// Why the scope is unavailable.
    pub error: Option<String>,
}

/// An event to append or import.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct EventInput {
    /// The type.
    #[serde(rename = "type")]
    pub kind: String,
    /// The stream, in which the event gets the next version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stream: Option<String>,
    /// Up to 32 tags, by which queries and conditions find the event.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// Any JSON. The store keeps its bytes. The default is `null`.
    #[serde(default)]
    pub data: RawJson,
    /// The data as bytes in base64 (RFC 4648, padded). It overrides `data`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_base64: Option<String>,
    /// An id that is unique in the scope, which makes the request safe to repeat. Default: a UUID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The version of the data's schema. The default is 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schema: Option<u32>,
    /// The id of the event or request that caused this event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub causation: Option<String>,
    /// The id that all events of one business process share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub correlation: Option<String>,
    /// JSON that describes the event. It is never encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata: Option<RawJson>,
    /// Encrypts the data with this subject's key, so that it can be forgotten.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    /// A W3C trace context. The default of an append is that of the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traceparent: Option<String>,
    /// Only for an import: the position to keep.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<u64>,
    /// Only for an import, with `position`: the version to keep.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// Only for an import: when the source stored the event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at_ms: Option<u64>,
    /// Only for an import: the source has forgotten the subject.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub forgotten: bool,
}

/// A stored event.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct StoredEvent {
    /// The position in the scope's order, from 1. Positions may have gaps.
    pub position: u64,
    /// The stream.
    pub stream: Option<String>,
    /// The version in the stream, from 1. Null without a stream.
    pub version: Option<u64>,
    /// The type.
    #[serde(rename = "type")]
    pub kind: String,
    /// The tags.
    pub tags: Vec<String>,
    /// The data. It is `null` if the bytes are not JSON of at most 100 levels, or if the subject is forgotten.
    pub data: RawJson,
    /// The exact bytes, if `data` cannot hold them, or if they have line breaks or outer white space.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_base64: Option<String>,
    /// The id.
    pub id: String,
    /// The version of the data's schema.
    pub schema: u32,
    /// When the event was stored. Only positions give the order.
    pub at_ms: u64,
    /// The id of the event or request that caused this event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub causation: Option<String>,
    /// The id that all events of one business process share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub correlation: Option<String>,
    /// JSON that describes the event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata: Option<RawJson>,
    /// The subject with whose key the data is stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    /// The W3C trace context of the append.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traceparent: Option<String>,
    /// Whether the data is lost because its subject was forgotten.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub forgotten: bool,
}

/// One alternative of a query. An event must meet all its requirements.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct EventFilter {
    /// The event has one of these types. Any type matches if there is none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub types: Vec<String>,
    /// The event has all of these tags.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// The event is in this stream.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stream: Option<String>,
    /// The name of the event's stream begins with this text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// The event has this causation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub causation: Option<String>,
    /// The event has this correlation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub correlation: Option<String>,
}

/// Refuses an append if an event after a position matches a query.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct AppendCondition {
    /// The alternatives. An empty list matches all events.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(deserialize_with = "objects::list")]
    pub query: Vec<EventFilter>,
    /// The `position` of the read on which the append is based. The default 0 checks all events.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<u64>,
    /// The scope of that read. Any other than that of the append is refused with `cross_scope`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<String>,
}

/// Events to append, and the conditions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct AppendRequest {
    /// The events, in order.
    #[serde(deserialize_with = "objects::list")]
    pub events: Vec<EventInput>,
    /// A version, `"none"`, `"exists"` or `"any"` for the one stream of the events. An object gives
    /// such a value for each stream that it names.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Value>))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expect: Option<Expectation>,
    /// A condition on the stored events.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "objects::optional")]
    pub unless: Option<AppendCondition>,
}

/// The result of an append.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct AppendReport {
    /// The position of the first event.
    pub first: u64,
    /// The position of the last event.
    pub last: u64,
    /// The version of the last event in its stream. Null if it has no stream.
    pub version: Option<u64>,
    /// The number of events that this request stored. It is 0 for a repetition.
    pub stored: u64,
}

/// A page of events.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct EventPage {
    /// The events.
    pub events: Vec<StoredEvent>,
    /// The value of `after` for the next page, or of `before` with `backward`. Null on the last page.
    pub next: Option<u64>,
    /// The position up to which the scope was read. Use it in a condition, or to subscribe.
    pub position: u64,
}

/// An event and its related events. It omits events that the token's grants do not cover.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct EventGraph {
    /// The event.
    pub event: StoredEvent,
    /// Its cause, the cause of that event, and so on.
    pub ancestors: Vec<StoredEvent>,
    /// The events that it has caused, directly or not, in order of position.
    pub descendants: Vec<StoredEvent>,
    /// The other events with the same correlation, in order of position.
    pub correlated: Vec<StoredEvent>,
    /// Whether a list was cut short. Each holds up to 100 events and about 1 MiB of data.
    pub truncated: bool,
}

/// A page of streams.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct EventStreams {
    /// The streams.
    pub streams: Vec<EventStream>,
    /// The value of `after` for the next page. Null on the last page.
    pub next: Option<String>,
}

/// The state of a stream.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct EventStream {
    /// The name.
    pub name: String,
    /// The version of the last event that was appended.
    pub version: u64,
    /// The number of events that it still has.
    pub events: u64,
    /// Whether it was deleted.
    pub deleted: bool,
}

/// The result of deleting or truncating a stream.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct RemovedEvents {
    /// The number of events that this request removed.
    pub removed: u64,
}

/// The state of an aggregate.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct AggregateState {
    /// The name of its stream.
    pub stream: String,
    /// The version of the last event that was applied.
    pub version: u64,
    /// The state.
    pub state: RawJson,
}

/// The result of forgetting a subject.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct ForgottenSubject {
    /// Whether the subject had a key.
    pub existed: bool,
}

/// Events from another store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct EventImport {
    /// The events, in order.
    #[serde(deserialize_with = "objects::list")]
    pub events: Vec<EventInput>,
    /// Ignored, so that a page of a read is a valid body.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<u64>,
    /// Ignored, like `next`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<u64>,
}

/// The result of an import.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct ImportedEvents {
    /// The number of new events.
    pub stored: u64,
    /// The number of events whose ids were already stored.
    pub skipped: u64,
}

/// The definition of a persistent subscription. An omitted field has its default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SubscriptionDefinition {
    /// The alternatives that select its events. An empty list selects all events.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(deserialize_with = "objects::list")]
    pub query: Vec<EventFilter>,
    /// 1 to 64; default 1. A lane has one claimed batch at a time. The events of a stream share a lane.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lanes: Option<u32>,
    /// Chooses the lane by an event's first tag that begins with this text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lane_tag: Option<String>,
    /// The most events in one batch: 1 to 10,000; default 100.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub batch: Option<u32>,
    /// How often an event is tried alone before `on_failure` applies; default 10.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tries: Option<u32>,
    /// `park` (the default), `retry` or `skip`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_failure: Option<String>,
    /// How long a claim lasts: 100 to 86,400,000; default 30,000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ack_within_ms: Option<u64>,
    /// A new subscription starts after this position; default 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<u64>,
    /// In place of `after`: a new subscription starts after the events that are already stored.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub only_new: bool,
}

/// The persistent subscriptions and projections of a scope.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct EventSubscriptions {
    /// The subscriptions, in order of name.
    pub subscriptions: Vec<EventSubscription>,
}

/// The state of a subscription, or of one generation of a projection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct EventSubscription {
    /// The name. That of a projection is `NAME@GENERATION`.
    pub name: String,
    /// Whether it belongs to a projection.
    pub projection: bool,
    /// Whether it builds a read model that will replace the live one.
    pub rebuilding: bool,
    /// The query, in words.
    pub query: String,
    /// The position up to which no event is waiting.
    pub position: u64,
    /// The number of positions from the oldest waiting event to the head.
    pub behind: u64,
    /// The age of the oldest waiting event, or 0 if there is none.
    pub lag_ms: u64,
    /// The number of parked events.
    pub dead_letters: u64,
    /// The lanes.
    pub lanes: Vec<SubscriptionLane>,
}

/// The state of one lane of a subscription.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct SubscriptionLane {
    /// The checkpoint.
    pub position: u64,
    /// The consumer that has claimed a batch.
    pub holder: Option<String>,
    /// The first event of the batch that failed last, unless the lane has succeeded since.
    pub failing: Option<u64>,
    /// How often that event has failed alone.
    pub tries: u32,
    /// The cause of that failure.
    pub error: Option<String>,
}

/// A claimed batch. If the wait ended without one, `events` is empty and the other fields are null.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct ClaimedEvents {
    /// The events, in order.
    pub events: Vec<StoredEvent>,
    /// The text that `ack` and `fail` need.
    pub receipt: Option<String>,
    /// The number of the lane, from 0.
    pub lane: Option<u32>,
    /// The fencing token. Each later batch of the same lane has a greater one.
    pub token: Option<u64>,
}

/// The acknowledgement of a batch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BatchAck {
    /// The receipt of the claim.
    pub receipt: String,
}

/// The failure of a batch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BatchFailure {
    /// The receipt of the claim.
    pub receipt: String,
    /// The cause, which the status and a dead letter show.
    pub error: String,
    /// The failure is not the events' fault, such as an outage, so it never parks an event.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub temporary: bool,
}

/// A page of dead letters.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct ParkedEvents {
    /// The dead letters.
    pub dead_letters: Vec<ParkedEvent>,
    /// The value of `after` for the next page. Null on the last page.
    pub next: Option<u64>,
}

/// A dead letter: an event that a subscription has parked.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct ParkedEvent {
    /// The event's position.
    pub position: u64,
    /// How often it has failed.
    pub tries: u32,
    /// The cause of the last failure.
    pub error: String,
    /// When it was parked.
    pub at_ms: u64,
}

/// The result of an operator's action on a subscription.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct SubscriptionChange {
    /// The number of dead letters that were replayed, discarded or parked. 1 for the other actions.
    pub changed: u64,
}

/// Returns the fields `data` and `data_base64` for `bytes`.
fn encode(bytes: &[u8]) -> (RawJson, Option<String>) {
    let text = std::str::from_utf8(bytes).ok();
    let json = text.filter(|text| serde_json::from_str::<IgnoredAny>(text).is_ok());
    let json = json.filter(|json| !crate::is_nested_beyond(json.as_bytes(), NESTING_MAX));
    // An embedded value loses its outer white space, and must fit on one line of a stream or a file.
    let is_exact = json.is_some_and(|it| it.trim().len() == it.len() && !it.contains(['\n', '\r']));
    (json.map_or("null", str::trim).into(), (!is_exact).then(|| STANDARD.encode(bytes)))
}

fn decode(data: &RawJson, base64: Option<&str>) -> Option<Vec<u8>> {
    base64.map_or_else(|| Some(data.as_bytes().to_vec()), |text| STANDARD.decode(text).ok())
}

impl EventInput {
    /// Creates an event of the type `kind`. The store keeps the bytes of `data`, which is usually JSON.
    #[must_use]
    pub fn new(kind: impl Into<String>, data: impl AsRef<[u8]>) -> Self {
        let (data, data_base64) = encode(data.as_ref());
        let data = if data_base64.is_some() { RawJson::default() } else { data };
        Self { kind: kind.into(), data, data_base64, ..Self::default() }
    }

    /// Puts the event into a stream.
    #[must_use]
    pub fn stream(self, stream: impl Into<String>) -> Self {
        Self { stream: Some(stream.into()), ..self }
    }

    /// Adds a tag.
    #[must_use]
    pub fn tag(mut self, tag: impl Into<String>) -> Self {
        self.tags.push(tag.into());
        self
    }

    /// Sets the id, which makes the append safe to repeat.
    #[must_use]
    pub fn id(self, id: impl Into<String>) -> Self {
        Self { id: Some(id.into()), ..self }
    }

    /// Returns the bytes of the data, or `None` if `data_base64` is invalid.
    #[must_use]
    pub fn bytes(&self) -> Option<Vec<u8>> {
        decode(&self.data, self.data_base64.as_deref())
    }
}

impl StoredEvent {
    /// Sets `data`, and also `data_base64` if `data` cannot keep the bytes.
    pub fn set_bytes(&mut self, bytes: &[u8]) {
        (self.data, self.data_base64) = encode(bytes);
    }

    /// Returns the bytes that were appended, or `None` if they are forgotten or `data_base64` is invalid.
    #[must_use]
    pub fn bytes(&self) -> Option<Vec<u8>> {
        decode(&self.data, self.data_base64.as_deref()).filter(|_| !self.forgotten)
    }
}

impl EventFilter {
    /// Selects the events of one stream.
    #[must_use]
    pub fn stream(stream: impl Into<String>) -> Self {
        Self { stream: Some(stream.into()), ..Self::default() }
    }

    /// Selects the events with this tag.
    #[must_use]
    pub fn tag(tag: impl Into<String>) -> Self {
        Self { tags: vec![tag.into()], ..Self::default() }
    }
}

impl AppendRequest {
    /// Creates a request without conditions.
    #[must_use]
    pub fn new(events: impl IntoIterator<Item = EventInput>) -> Self {
        Self { events: events.into_iter().collect(), ..Self::default() }
    }

    /// Requires a version of the one stream of the events.
    #[must_use]
    pub fn expect(self, expected: impl Into<super::Expected>) -> Self {
        Self { expect: Some(Expectation::One(expected.into())), ..self }
    }

    /// Fails if an event after the position `after` matches one of the alternatives in `query`.
    #[must_use]
    pub fn unless(self, query: impl IntoIterator<Item = EventFilter>, after: u64) -> Self {
        let (query, after) = (query.into_iter().collect(), Some(after));
        Self { unless: Some(AppendCondition { query, after, scope: None }), ..self }
    }
}
