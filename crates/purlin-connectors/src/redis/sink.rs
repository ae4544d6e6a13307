//! Appends batches to a stream.

use std::{
    path::Path,
    sync::{Mutex, PoisonError},
};

use purlin_pipeline_engine::{Batch, Batching, BoxFuture, Description, Failure, Sink};
use redis::{Pipeline, aio::MultiplexedConnection};
use serde::Deserialize;

use super::{SCHEMES, Sent, check_stream, client, connect, entry::Fields};
use crate::Connection;

const TRIM: &str = concat!(include_str!("record.lua"), include_str!("trim.lua"));
/// Redis closes a connection that sends a longer value, unless `proto-max-bulk-len` was raised.
const MESSAGE_BYTES_MAX: usize = 512 << 20;
/// A batch is sent in parts, so that Redis works while the next part is encoded.
const PARTS_MAX: usize = 8;
const PART_MESSAGES_MIN: usize = 128;

/// Appends to a Redis stream, which it creates if necessary.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[must_use]
pub struct RedisSink {
    #[serde(rename = "redis")]
    stream: String,
    #[serde(flatten)]
    connection: Connection,
    #[serde(flatten)]
    fields: Fields,
    trim_to: Option<u64>,
    /// A write takes a connection, and returns it only if it succeeds.
    #[serde(skip)]
    idle: Mutex<Vec<MultiplexedConnection>>,
}

impl RedisSink {
    /// Appends to `stream`.
    pub fn new(stream: impl Into<String>, connection: Connection) -> Self {
        let (fields, idle) = Default::default();
        Self { stream: stream.into(), connection, fields, trim_to: None, idle }
    }

    /// Sets the field that holds the payload. Default `payload`.
    pub fn payload_field(mut self, name: impl Into<String>) -> Self {
        self.fields.payload_field = name.into();
        self
    }

    /// Sets the field that holds the key. Default `key`.
    pub fn key_field(mut self, name: impl Into<String>) -> Self {
        self.fields.key_field = name.into();
        self
    }

    /// Trims the stream to about `entries` before each write. An entry that a consumer group has not
    /// acknowledged is never trimmed, so the stream can be longer.
    pub fn trim_to(self, entries: u64) -> Self {
        Self { trim_to: Some(entries), ..self }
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
        if self.trim_to == Some(0) {
            return Err("trim_to must be above 0".to_owned());
        }
        check_stream(&self.stream).and_then(|()| self.fields.check())
    }

    async fn append(&self, batch: &Batch) -> Result<(), Failure> {
        self.check().map_err(Failure::unavailable)?;
        if let Some(size) = batch.iter().map(|it| it.size()).find(|it| *it > MESSAGE_BYTES_MAX) {
            let why = format!("message of {size} bytes exceeds limit {MESSAGE_BYTES_MAX}");
            return Err(Failure::rejected(why));
        }
        let idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let mut redis = match idle {
            Some(redis) => redis,
            None => connect(&client(&self.connection).await?).await?,
        };
        // Trimming comes first as a command of its own. If it is refused, no entry is written again and again.
        if let Some(entries) = self.trim_to {
            let mut trim = redis::cmd("EVAL");
            trim.arg(TRIM).arg(1).arg(&self.stream).arg(entries);
            trim.exec_async(&mut redis).await.map_err(|why| self.unavailable("trim", &why))?;
        }
        let mut parts = Vec::new();
        for part in batch.chunks(batch.len().div_ceil(PARTS_MAX).max(PART_MESSAGES_MIN)) {
            let (mut commands, mut redis) = (Pipeline::with_capacity(part.len()), redis.clone());
            for message in part {
                commands.add_command(self.fields.append(&self.stream, message));
            }
            parts.push(Sent::new(async move { commands.exec_async(&mut redis).await }).await);
        }
        for part in parts {
            part.answer().await.map_err(|why| self.unavailable("append to", &why))?;
        }
        self.idle.lock().unwrap_or_else(PoisonError::into_inner).push(redis);
        Ok(())
    }

    fn unavailable(&self, verb: &str, error: &redis::RedisError) -> Failure {
        // The error of a pipeline repeats the answer to each command.
        let first =
            error.clone().into_server_errors().and_then(|all| Some(all.first()?.1.to_string()));
        let why = first.unwrap_or_else(|| error.to_string());
        Failure::unavailable(format!("cannot {verb} the stream {}: {why}", self.stream))
    }
}

impl Sink for RedisSink {
    fn describe(&self) -> Description {
        let meaning = "the primary has the entry in memory; it is on disk only with `appendfsync \
                       always`, and replicas may lack it";
        Description::new("redis", &self.stream, meaning)
    }

    fn batching(&self) -> Batching {
        let mut batching = Batching::default();
        batching.size = 2_000;
        batching
    }

    fn write(&self, batch: Batch) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move { self.append(&batch).await })
    }
}
