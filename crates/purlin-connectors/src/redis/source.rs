//! Reads a stream as a consumer of a group.

use std::{path::Path, time::Duration};

use purlin_core::text::parse_duration;
use purlin_pipeline_engine::{
    Acks, BoxFuture, Description, Failure, Feed, Notation, Placement, Source,
};
use serde::{Deserialize, Deserializer, de::Error as _};

use super::{SCHEMES, check_stream, entry::Fields, session};
use crate::Connection;

const CLAIM_AFTER: Duration = Duration::from_secs(15);
const CLAIM_AFTER_MIN: Duration = Duration::from_millis(500);

/// Reads a Redis stream. Each node is a consumer of one group, so Redis divides the entries.
///
/// ```
/// use purlin_connectors::{Connection, RedisSource};
///
/// let orders = RedisSource::new("orders", Connection::url_file("redis.url")).group("billing");
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
#[must_use]
pub struct RedisSource {
    #[serde(rename = "redis")]
    pub(super) stream: String,
    #[serde(flatten)]
    pub(super) connection: Connection,
    #[serde(flatten)]
    pub(super) fields: Fields,
    pub(super) group: Option<String>,
    #[serde(default)]
    pub(super) start_at_end: bool,
    #[serde(default = "default_claim_after", deserialize_with = "duration")]
    pub(super) claim_after: Duration,
}

impl RedisSource {
    /// Reads `stream`. Creates the stream and the group if necessary.
    pub fn new(stream: impl Into<String>, connection: Connection) -> Self {
        let (stream, fields) = (stream.into(), Fields::default());
        Self {
            stream,
            connection,
            fields,
            group: None,
            start_at_end: false,
            claim_after: CLAIM_AFTER,
        }
    }

    /// Sets the consumer group, which only this pipeline may use. Default: the pipeline's name.
    pub fn group(self, group: impl Into<String>) -> Self {
        Self { group: Some(group.into()), ..self }
    }

    /// Makes a new group skip the entries that the stream already has.
    pub fn start_at_end(self) -> Self {
        Self { start_at_end: true, ..self }
    }

    /// Sets the field that holds the payload. Default `payload`. An entry without this field becomes a JSON
    /// object of all its fields.
    pub fn payload_field(mut self, name: impl Into<String>) -> Self {
        self.fields.payload_field = name.into();
        self
    }

    /// Sets the field that holds the key. Default `key`.
    pub fn key_field(mut self, name: impl Into<String>) -> Self {
        self.fields.key_field = name.into();
        self
    }

    /// Sets how long a consumer may be disconnected before another takes its pending entries. Default 15 s.
    pub fn claim_after(self, claim_after: Duration) -> Self {
        Self { claim_after, ..self }
    }

    /// Resolves relative paths against `dir`. Reads no file.
    ///
    /// # Errors
    /// An option is invalid.
    pub fn checked(self, dir: &Path) -> Result<Self, String> {
        self.check()?;
        Ok(Self { connection: self.connection.checked(dir, SCHEMES)?, ..self })
    }

    fn check(&self) -> Result<(), String> {
        if self.group.as_ref().is_some_and(String::is_empty) {
            return Err("group must not be empty".to_owned());
        }
        if self.claim_after < CLAIM_AFTER_MIN {
            return Err(format!("claim_after must be at least {CLAIM_AFTER_MIN:?}"));
        }
        check_stream(&self.stream).and_then(|()| self.fields.check())
    }
}

impl Source for RedisSource {
    fn describe(&self) -> Description {
        let meaning = "the entry is no longer pending in the group; it stays in the stream";
        Description::new("redis", &self.stream, meaning)
    }

    fn placement(&self) -> Placement {
        Placement::AnyNode
    }

    fn notation(&self) -> Notation {
        Notation::StreamId
    }

    fn run(&self, feed: Feed, acks: Acks) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            self.check().map_err(Failure::unavailable)?;
            session::run(self, feed, acks).await
        })
    }
}

fn default_claim_after() -> Duration {
    CLAIM_AFTER
}

fn duration<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    let text = String::deserialize(from)?;
    parse_duration(&text)
        .ok_or_else(|| D::Error::custom(format!("invalid duration {text:?}: write \"15s\"")))
}
